"""The Django cache backend."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import corering
import pytest
from corering.django import CoreringCache
from django.core.cache import CacheHandler, CacheKeyWarning
from django.core.exceptions import ImproperlyConfigured

from .conftest import SMALL


@pytest.fixture
def caches(tmp_path: Path) -> Iterator[Any]:
    options = {"limit_bytes": 100_000, "open": SMALL}
    handler = CacheHandler({"default": {"BACKEND": "corering.django.CoreringCache", "LOCATION": tmp_path / "cache", "OPTIONS": options}})
    with handler["default"].database:
        yield handler


def test_the_contract_of_base_cache(caches: Any) -> None:
    cache = caches["default"]
    assert cache.add("é", None) and not cache.add("é", 1) and cache.get("é", 5) is None and "é" in cache
    assert cache.set_many({"a": 1, 2: [2]}) == [] and cache.get_many(["a", 2, "é", "x"]) == {"a": 1, 2: [2], "é": None}
    assert cache.incr("a", 2**70) == 2**70 + 1 and cache.decr("a", 2**70) == 1
    assert cache.incr_version("a") == 2 and cache.get("a") is None and cache.get("a", version=2) == 1
    assert cache.delete(2) and not cache.delete(2) and not cache.touch(2)
    assert cache.get_or_set("b", 1) == cache.get_or_set("b", lambda: 2) == 1
    assert cache.get_or_set("c", lambda: cache.set("c", "newer")) == "newer"
    with pytest.raises(ValueError, match="not found"):
        cache.incr("x")
    with pytest.warns(CacheKeyWarning):
        cache.get("a b")
    assert cache.set_many({"b": bytes(200_000), "c": 1}) == ["b"] and cache.get_many("bc") == {"c": 1}
    cache.close()
    cache.clear()
    assert "c" not in cache


def test_timeouts(caches: Any) -> None:
    cache = caches["default"]
    space = cache.database.keyspace("django")
    cache.set_many(dict.fromkeys("abcd", 1))
    expiry = space.get_value(b":1:a").expires_at
    assert 200 < expiry.timestamp() - time.time() < 301
    assert cache.incr("a") and space.get_value(b":1:a").expires_at == expiry
    assert cache.touch("a", None) and space.get_value(b":1:a").expires_at is None
    cache.set("b", 2, 0)
    assert cache.set_many({"c": 2}, -1) == [] and cache.touch("d", 0) and cache.add("e", 1, 0) and cache.get_or_set("f", int, 0) == 0
    assert list(space) == [b":1:a"]


def test_threads_and_tasks_load_once_and_count_exactly(caches: Any) -> None:
    loads = itertools.count()

    def hit(_: int) -> None:
        caches["default"].get_or_set("n", lambda: next(loads))
        caches["default"].incr("n")

    async def main() -> None:
        await asyncio.gather(*(caches["default"].adecr("n") for _ in range(20)))
        assert await caches["default"].aget_or_set("n", int) == 80

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(hit, range(100)))
    asyncio.run(main())
    assert next(loads) == 1


@pytest.mark.backends("directory", "shared")
def test_a_second_process_is_told_what_to_do(db: corering.Database) -> None:
    code = "import sys, corering; assert 'django' not in sys.modules; import corering.django as d; d.CoreringCache(sys.argv[1], {}).get(1)"
    done = subprocess.run([sys.executable, "-c", code, db.path], capture_output=True, text=True, timeout=120, check=False)
    assert "LockedError" in done.stderr and "shared" in done.stderr


def test_options(db: corering.Database) -> None:
    CoreringCache("", {"OPTIONS": {"database": lambda: db, "keyspace": "mine"}, "KEY_PREFIX": "p"}).set("k", 1)
    assert list(db.keyspace("mine")) == [b"p:1:k"]
    for location, options in [("", {}), (db.path, {"MAX_ENTRIES": 5})]:
        with pytest.raises(ImproperlyConfigured):
            CoreringCache(location, {"OPTIONS": options})
