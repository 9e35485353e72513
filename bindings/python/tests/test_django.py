"""The Django cache backend."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import subprocess
import sys
import threading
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

from .backends import Server, tool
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
    started = time.monotonic()
    assert cache.get_or_set("nested", lambda: cache.get_or_set("nested", lambda: 1) + 1) == 1
    assert time.monotonic() - started < 15, "it waited for its own lease"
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


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with contextlib.closing(Server(tmp_path / "db")) as started:
        yield started


def test_an_application_user_needs_no_right_to_set_the_limit(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    rules = "~* +@read +@write +@transaction +calls +select +waitaof -@dangerous"
    server.command("ACL", "SETUSER", "app", "on", ">p", *rules.split())
    for _ in range(3):
        cache = CoreringCache(f"corering://app:p@{server.address}", {"OPTIONS": {"open": {"timeout": 60}}})
        assert cache.set_many({"a": 1, "b": 2}) == [] and cache.incr("a") == cache.get_or_set("c", lambda: 2) == 2
        assert cache.touch("a") and cache.delete("c") and cache.add("c", 3)
        cache.delete_many("bc")
        assert cache.get_many("abc") == {"a": 2}
    with cache.database:
        server.command("ACL", "SETUSER", "app", "+flushdb")
        cache.clear()
        assert cache.get("a") is None and ["was not set" in message for message in caplog.messages] == [True]


def test_the_limit_of_an_operator_is_kept(db: corering.Database) -> None:
    def limit_after_a_request(name: str, **options: object) -> object:
        CoreringCache("", {"OPTIONS": {"database": lambda: db, "keyspace": name, **options}}).get("k")
        return db.cache(db.keyspace(name)).stats().limit_bytes

    assert limit_after_a_request("new") == 1 << 30 and limit_after_a_request("own", limit_bytes=7000) == 7000
    for name in ("own", "limited"):
        db.cache(db.keyspace(name)).set_limit(5000)
    assert limit_after_a_request("own", limit_bytes=7000) == limit_after_a_request("limited") == 5000


def test_a_dropped_keyspace_is_opened_again(db: corering.Database) -> None:
    cache = CoreringCache("", {"OPTIONS": {"database": lambda: db}})
    assert cache.add("k", 1) and db.drop_keyspace("django")
    with pytest.raises(corering.InvalidArgumentError):
        cache.get("k")
    assert cache.add("k", 1)


ALIASES = """
import sys
from django.conf import settings
from django.core.cache import caches

def alias(**options):
    return {"BACKEND": "corering.django.CoreringCache", "LOCATION": sys.argv[1], "OPTIONS": options}

others = {"apart": alias(limit_bytes=None, keyspace="apart"), "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
settings.configure(CACHES={"small": alias(limit_bytes=1000), "large": alias(limit_bytes=9000), **others})
caches["small"].get("k")
db = caches["small"].database
print(db.cache(db.keyspace("django")).stats().limit_bytes)
"""


def test_aliases_of_one_keyspace_share_the_largest_limit(db: corering.Database, tmp_path: Path) -> None:
    for limit, expected in [(5000, 5000), (9000, 9000), (1000, 9000)]:
        CoreringCache("", {"OPTIONS": {"database": lambda: db, "limit_bytes": limit}}).get("k")
        assert db.cache(db.keyspace("django")).stats().limit_bytes == expected
    # Also in a process that never uses the larger alias.
    assert subprocess.check_output([sys.executable, "-c", ALIASES, tmp_path / "cache"], text=True, timeout=120) == "9000\n"


def test_many_keys_take_one_call_and_refuse_refills(db: corering.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = CoreringCache("", {"OPTIONS": {"database": lambda: db}})
    cache.set_many({"a": 1, "b": None})
    assert cache.get_or_set("c", lambda: cache.delete_many("c")) is None and "c" not in cache
    for name in ("get", "delete", "aget", "adelete"):
        monkeypatch.setattr(cache, name, None)
    assert asyncio.run(cache.aget_many(iter("abc"))) == {"a": 1, "b": None}
    asyncio.run(cache.adelete_many(iter("ac")))
    cache.delete_many([])
    assert cache.get_many("abc") == {"b": None} and cache.get_many([]) == {}


def test_a_server_that_is_down_is_an_error_or_a_miss(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise corering.DisconnectedError("of the program", 0)

    timeouts = []

    def connect(url: str, timeout: float) -> corering.Database:
        timeouts.append(timeout)
        return corering.connect(url, timeout=60)

    monkeypatch.setattr("corering.django.connect", connect)
    strict, cache = CoreringCache(server.url, {}), CoreringCache(server.url, {"OPTIONS": {"ignore_errors": True}})
    with pytest.raises(corering.DisconnectedError, match="of the program"):
        cache.get_or_set("k", fail)
    assert timeouts == [2] and strict.add("k", 1)
    server.kill()
    # First on the open connection, and then when connecting fails.
    for _ in range(2):
        with corering.deadline(0.1):
            with pytest.raises(corering.DisconnectedError):
                strict.get("k")
            assert (cache.get("k", 5), cache.get_many("k"), cache.get_or_set("k", int), cache.get_or_set("k", 3)) == (5, {}, 0, 3)
            assert not any([cache.has_key("k"), cache.add("k", 1), cache.touch("k"), cache.delete("k")])
            assert cache.set_many({"k": 1}) == ["k"]
            cache.set("k", 1)
            cache.delete_many("k")
            cache.clear()
            with pytest.raises(ValueError, match="not found"):
                cache.incr("k")
        with contextlib.suppress(corering.DisconnectedError):
            cache.database.close()


@pytest.mark.parametrize("option", [{"encryption_key": bytes(range(32))}, {"read_only": True}, {"keep_log": "archive"}])
def test_an_alias_does_not_lose_a_protection_of_its_directory(caches: Any, tmp_path: Path, option: dict[str, Any]) -> None:
    with pytest.raises(ImproperlyConfigured, match=next(iter(option))):
        CoreringCache(str(tmp_path / "cache"), {"OPTIONS": {"open": option}}).set("k", 1)
    assert CoreringCache(str(tmp_path / "cache"), {}).add("k", 2) and caches["default"].get("k") == 2


def test_each_alias_of_a_server_has_its_own_user(server: Server) -> None:
    server.command("ACL", "SETUSER", "reader", "on", ">p", "%R~*", "+@read", "+calls", "+select")
    admin, reader, wrong = (
        CoreringCache(f"corering://{server.address}", {"OPTIONS": {"open": {"timeout": 60, **login}}})
        for login in ({}, {"user": "reader", "password": "p"}, {"user": "reader", "password": "q"})
    )
    with admin.database, reader.database:
        assert admin.add("k", 1) and reader.get("k") == 1
        for refused in lambda: reader.set("k", 2), lambda: wrong.get("k"):
            with pytest.raises(corering.DeniedError):
                refused()


def test_a_replaced_server_is_a_miss(server):
    cache = CoreringCache(server.url, {"OPTIONS": {"ignore_errors": True}})
    assert cache.add("k", 1)
    server.close()
    server.start()
    assert cache.get("k", 5) == 5 and cache.add("k", 2)
    cache.database.close()


def test_a_replaced_cluster_is_an_error_or_a_miss(server: Server) -> None:
    tool("cluster", "start", "--url", f"redis://{server.address}")
    strict, cache = CoreringCache(server.url, {}), CoreringCache(server.url, {"OPTIONS": {"ignore_errors": True}})
    with corering.deadline(60):
        strict.set("k", 1)
    server.close()
    server.start()
    with pytest.raises(corering.WrongStateError):
        strict.get("k")
    assert cache.get("k", 5) == 5
    with contextlib.suppress(corering.Error):
        cache.database.close()


@pytest.mark.backends("directory", "shared", "server")
@pytest.mark.parametrize("is_awaited", [False, True])
def test_incr_version_does_not_lose_its_value_in_a_full_cache(db: corering.Database, is_awaited: bool) -> None:
    cache = CoreringCache("", {"OPTIONS": {"database": lambda: db, "limit_bytes": 100_000, "policy": "noeviction"}})
    cache.set("k", bytes(60_000))
    assert (asyncio.run(cache.aincr_version("k")) if is_awaited else cache.incr_version("k")) == 2
    assert cache.get("k", version=2) == bytes(60_000) and not cache.has_key("k")


def test_defaults_that_need_each_other_do_not_wait_for_their_leases(caches: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(corering.Cache, "get_or_load", functools.partialmethod(corering.Cache.get_or_load, lease=3600))
    both = threading.Barrier(2, timeout=300)

    def get(own: str, other: str) -> Any:
        def default() -> Any:
            both.wait()
            return caches["default"].get_or_set(other, lambda: 1)

        return caches["default"].get_or_set(own, default)

    with ThreadPoolExecutor() as pool:
        try:
            assert list(pool.map(get, "ab", "ba", timeout=60)) == [1, 1]
        finally:
            caches["default"].set_many({"a": 0, "b": 0})


def test_a_default_that_has_stopped_waiting_does_not_outlive_a_delete(caches: Any) -> None:
    cache = caches["default"]

    def stale() -> str:
        cache.delete("price")
        return "old"

    assert cache._cache.lookup(cache._key("price", None), lease=3600).state == "load"
    assert cache.get_or_set("zone", lambda: cache.get_or_set("price", stale)) == "old"
    assert cache.get("price") is None
