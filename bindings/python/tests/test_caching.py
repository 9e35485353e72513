"""Cache limits, refills and memoization."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import datetime
import functools
import inspect
import itertools
import json
import string
import subprocess
import sys
import threading
import warnings
from pathlib import Path
from typing import Any, Callable

import corering
import pytest
from corering import aio
from django.utils.datastructures import MultiValueDict

from .backends import until


def test_a_limit_evicts_or_refuses(db: corering.Database) -> None:
    pages = db.keyspace("pages")
    cache = db.cache(pages, durability="none")
    cache.set_limit(100_000, "allkeys-lfu")
    for n in range(400):
        cache.get_or_load(b"%d" % n, lambda: bytes(1000))
    stats = cache.stats()
    assert (stats.limit_bytes, stats.policy, stats.refills_stored) == (100_000, "allkeys-lfu", 400)
    assert stats.evicted_keys > 0 and stats.used_bytes < 200_000
    cache.set_limit(1000, "noeviction")
    with pytest.raises(corering.CacheFullError):
        pages[b"k"] = bytes(5000)
    for _ in range(2):
        assert cache.get_or_load(b"k", lambda: bytes(5000), timeout=0) == bytes(5000)
    cache.set_limit(1 << 30)
    assert pages.setdefault(b"hot", b"v") == pages[b"hot"] and cache.access(b"hot")
    cache.set_limit(None)
    assert cache.stats().limit_bytes is None and cache.access(b"hot") is None


def test_a_value_beyond_the_limit_is_refused_and_evicts_nothing(db: corering.Database) -> None:
    cache, large = db.cache(0), bytes(2 << 20)
    cache.set_limit(1 << 20, "allkeys-lru")
    keys = [b"%d" % n for n in range(100, 200)]
    for key in keys:
        db[key] = b"small"

    def in_batch() -> None:
        with db.batch() as batch:
            for key in keys:
                batch.put(key, large if key == keys[-1] else b"other")

    def in_transaction() -> None:
        with db.transaction() as tx:
            tx.put(b"large", large)

    def beside_range_delete() -> None:
        with db.batch() as batch:
            batch.delete_range(b"absent")
            batch.put(b"large", large)

    def prepared() -> None:
        with db.transaction() as tx:
            tx.put(b"large", large)
            tx.prepare("large")

    writes: list[Callable[[], object]] = [
        lambda: db.put(b"large", large),
        lambda: db.setdefault(b"large", large),
        lambda: db.append(b"large", large),
        lambda: db.put_sequential(b"{large}", large),
        lambda: db.batch().put(b"large", large).commit(),
        beside_range_delete,
        in_batch,
        in_transaction,
        prepared,
    ]
    for write in writes:
        with pytest.raises(corering.CacheFullError):
            write()
    assert cache.get_or_load(b"large", lambda: large) == large
    assert cache.stats().evicted_keys == 0 and list(db.items()) == [(key, b"small") for key in keys]


def test_no_limit_refuses_a_load(db: corering.Database) -> None:
    db.cache(0).set_limit(1000, "noeviction")
    for first in (100, 200):
        with db.load() as load:
            load.update((b"%d" % n, bytes(100)) for n in range(first, first + 100))
    assert len(list(db.items())) == 200


def test_an_invalidation_refuses_the_refill(db: corering.Database) -> None:
    cache = db.cache(0)

    def load() -> bytes:
        with pytest.raises(TimeoutError):
            cache.get_or_load(b"k", bytes, timeout=0.01)
        with db.transaction() as tx:
            cache.invalidate_in(tx, b"k")
        return b"old"

    assert cache.get_or_load(b"k", load) == b"old" and b"k" not in db
    with pytest.raises(ZeroDivisionError):
        cache.get_or_load(b"k", lambda: bytes(1 // 0))
    assert cache.get_or_load(b"k", bytes, timeout=0) == b"" and cache.invalidate(b"k", stale=600)
    assert cache.get_or_load(b"k", lambda: cache.get_or_load(b"k", load, stale=3600) + b"new", ttl=600, stale=3600) == b"new"
    assert cache.lookup(b"k", stale=3600) == corering.Lookup("hit", b"new", 0)


@pytest.mark.parametrize("first_load, count", [("succeeds", 10_000), ("fails", 10), ("is cancelled", 10)])
def test_tasks_that_miss_one_key_share_one_load(db: corering.Database, first_load: str, count: int) -> None:
    loads = []

    async def load() -> bytes:
        loads.append(threading.active_count())
        if len(loads) == 1 and first_load == "fails":
            raise OSError
        if len(loads) == 1 and first_load == "is cancelled" and (task := asyncio.current_task()):
            task.cancel()
        return await asyncio.sleep(0.01, b"v")

    async def main() -> list[Any]:
        async with aio.AsyncDatabase(db) as adb:
            misses = (adb.cache(1).get_or_load(b"k", load, lease=3600, timeout=120) for _ in range(count))
            return await asyncio.gather(*misses, return_exceptions=True)

    threads, failed = threading.active_count(), first_load != "succeeds"
    assert asyncio.run(main()).count(b"v") == count - failed
    assert len(loads) == 1 + failed and max(loads) <= threads


def test_memoize_keys_depend_only_on_types_and_values(db: corering.Database) -> None:
    calls = itertools.count()

    @db.cache(1).memoize(name="f", serializer=json)
    def f(a: object, b: int = 2) -> int:
        return next(calls)

    assert f(1) == f(1, 2) == f(b=2, a=1) == 0 and f({"x": 1, "y": 2}) == f({"y": 2, "x": 1})
    distinct = [
        1,
        1.0,
        True,
        "1",
        b"1",
        (1,),
        [1],
        {1},
        None,
        ("a", "b"),
        ("ab",),
        Path("1"),
        corering.Verdict(1),
        corering.KeyAccess(1, 1),
    ]
    assert len(set(map(f, distinct))) == len(distinct)
    assert f.cache_key({"x", "y", "z"}).hex()[-16:] == "324d6dcae88b7777"
    assert f.invalidate(a=1) and f(1) != 0
    db.put(b"other", b"", keyspace=1)
    f.cache_clear()
    assert list(db.keys(keyspace=1)) == [b"other"]
    with pytest.raises(TypeError, match="key=function"):
        f(object())
    with pytest.raises(TypeError, match="name="):
        db.cache(1).memoize()(lambda: 1)

    def closure() -> int:
        return next(calls)

    def plain(n: int) -> int:
        return n + 1

    with pytest.raises(TypeError, match="name="):
        db.cache(1).memoize()(closure)
    assert db.cache(1).memoize()(plain)(1) == 2
    with pytest.warns(RuntimeWarning, match="all objects of its type; pass name="):
        db.cache(1).memoize()({}.get)
    with pytest.warns(RuntimeWarning, match="all objects of its type; pass name="):
        db.cache(1).memoize()(functools.lru_cache(string.Template("$a").safe_substitute))


def successor(n: int) -> int:
    return n + 1


def test_memoize_warns_of_a_wrapper_that_has_the_name_of_another_function(db: corering.Database) -> None:
    def scaled(factor: int) -> Callable[[Callable[[int], int]], Callable[[int], int]]:
        return lambda function: functools.wraps(function)(lambda n: factor * function(n))

    with pytest.warns(RuntimeWarning, match="the function that it wraps; pass name="):
        db.cache(1).memoize()(scaled(2)(successor))
    with warnings.catch_warnings():
        warnings.simplefilter("error")

        @db.cache(1).memoize()
        @scaled(2)
        def decorated(n: int) -> int:
            return n

        assert (decorated(3), db.cache(1).memoize(name="triple")(scaled(3)(successor))(1)) == (6, 6)


def test_memoize_tells_the_functions_of_two_scripts_apart(tmp_path: Path) -> None:
    def run(*arguments: str) -> str:
        return subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, text=True, timeout=120).strip()

    def program(constant: object = None) -> str:
        return (
            "import corering, os\n"
            f"def load():\n    return os.urandom(8).hex() or [{constant!r}, lambda: ..., 1 in {{1, 2}}]\n"
            "with corering.open('db', shards=1) as db:\n    print(db.cache(1).memoize()(load)())\n"
        )

    for path in "first.py", "second.py", "a/first.py", "a/__main__.py", "b/__main__.py":
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(program())
    (tmp_path / "runner.py").write_text("import sys\nexec(sys.argv[1])")
    programs = [
        [["first.py"], [str(tmp_path / "first.py")], ["-c", "import runpy; runpy.run_path('first.py')"]],
        [["-m", "first"], ["-c", "import first"]],
        [["second.py"], ["-c", "import runpy; runpy.run_path('second.py', run_name='__main__')"]],
        [["a/first.py"]],
        [["a"], ["a/__main__.py"]],
        [["b"]],
        [["-c", program(1)]] * 2,
        [["-c", program(2)], ["runner.py", program(2)]],
        [["runner.py", program(3)]],
    ]
    results = [{run(*arguments) for arguments in ways} for ways in programs]
    assert [len(it) for it in results] == [1] * len(programs) and len(set().union(*results)) == len(programs)


def test_a_read_only_database_returns_the_loaded_value(tmp_path: Path) -> None:
    corering.open(tmp_path / "closed").close()
    with corering.open(tmp_path / "closed", read_only=True) as db:
        assert db.cache(1).get_or_load(b"k", lambda: b"first") == b"first"
        assert db.cache(1).get_or_load(b"k", lambda: b"second", timeout=0) == b"second"


def test_a_memoized_coroutine_works_in_any_loop(db: corering.Database) -> None:
    calls = []

    class Users:
        @db.cache(1).memoize(name="find", ttl=600, key=lambda _, id: id)
        async def find(self, id: int) -> None:
            calls.append(id)

    async def main() -> None:
        await asyncio.gather(*(Users().find(7) for _ in range(20)))
        assert await Users.find.invalidate(None, 7)
        await Users.find.cache_clear()

    for _ in range(2):
        asyncio.run(main())
    assert calls == [7, 7] and inspect.iscoroutinefunction(Users.find)


async def pop_in_asyncio(db: corering.Database) -> None:
    async with aio.AsyncDatabase(db) as adb:
        await adb.pop(b"k", None)


DELETES: dict[str, Callable[[corering.Database], object]] = {
    "delete": lambda db: db.delete(b"k"),
    "pop": lambda db: db.pop(b"k", None),
    "pop in asyncio": lambda db: asyncio.run(pop_in_asyncio(db)),
    "clear": lambda db: db.clear(),
    "delete_range": lambda db: db.delete_range(b"k"),
    "batch": lambda db: db.batch().delete(b"k").commit(),
    "transaction": lambda db: db.transact(lambda tx: tx.delete(b"k")),
}


@pytest.mark.parametrize("is_watched", [False, True])
def test_a_delete_that_finds_nothing_refuses_the_refill(db: corering.Database, is_watched: bool) -> None:
    cache = db.cache(0)
    with db.watch(b"other") if is_watched else contextlib.nullcontext():
        for name, delete in DELETES.items():
            token = cache.lookup(b"k").token
            delete(db)
            assert not cache.fill(b"k", token, b"old"), name


def test_memoize_sees_what_a_subclass_hides(db: corering.Database) -> None:
    class Rounded(float):
        def __str__(self) -> str:
            return f"{self:.0f}"

    class Head(list[int]):
        def __iter__(self) -> Any:
            return iter(self[:1])

    class Slotted(str):
        __slots__ = ("unit",)

    @dataclasses.dataclass
    class Point:
        x: int

    @dataclasses.dataclass
    class Query:
        owner: dataclasses.InitVar[str]

        def __post_init__(self, owner: str) -> None:
            self.tenant = owner

    def with_unit(kind: Any, *arguments: object, unit: object) -> object:
        value = kind(*arguments)
        value.unit = unit
        return value

    row: Any = collections.namedtuple
    pairs: list[tuple[object, object]] = [
        (MultiValueDict({"id": [1, 9]}), MultiValueDict({"id": [2, 9]})),
        (Query("a"), Query("b")),
        (row("Row", "payer payee")(1, 2), row("Row", "payee payer")(1, 2)),
        (Rounded(1.1), Rounded(1.2)),
        (Head([1, 2]), Head([1, 3])),
        (with_unit(Slotted, unit="m"), with_unit(Slotted, unit="s")),
    ]
    plain: Any
    for plain in (1, 1.0, "", b"", (), [], set(), {}, collections.OrderedDict(), datetime.timedelta(), Point(1)):
        kind, arguments = type("Subclass", (type(plain),), {}), (1,) if isinstance(plain, Point) else ()
        pairs.append((with_unit(kind, *arguments, unit="m"), with_unit(kind, *arguments, unit="s")))
    key = db.cache(1).memoize(name="f")(lambda value: None).cache_key
    for one, other in pairs:
        assert key(one) != key(other), type(one).__mro__
    assert key(MultiValueDict({"id": [1, 9]})) == key(pairs[0][0])
    with pytest.raises(TypeError, match="key=function"):
        key(with_unit(Slotted, unit=object()))


def test_waiters_load_together_after_two_loads_have_failed(db: corering.Database) -> None:
    count, loads = 8, itertools.count(1)

    async def main() -> list[object]:
        async with aio.AsyncDatabase(db) as adb:
            cache, together = adb.cache(1), asyncio.Event()

            async def load() -> bytes:
                if (number := next(loads)) == 1:
                    raise OSError
                if number == count:
                    together.set()
                await asyncio.wait_for(together.wait(), 30)
                return b"v"

            first = await cache.lookup(b"k", lease=600)
            calls = asyncio.gather(*(cache.get_or_load(b"k", load) for _ in range(count)), return_exceptions=True)
            await asyncio.sleep(0)
            # The calls for one key run in order, so all the others wait by now.
            assert (await cache.lookup(b"k", timeout=0)).state == "busy"
            await cache.abandon(b"k", first.token)
            return list(await calls)

    assert sorted(type(result).__name__ for result in asyncio.run(main())) == ["OSError"] + ["bytes"] * (count - 1)
    assert db.get(b"k", keyspace=1) == b"v"


def test_an_invalidation_follows_the_put_of_its_transaction(db: corering.Database) -> None:
    with db.transaction() as tx:
        tx.put(b"before", b"v")
        db.cache(0).invalidate_in(tx, b"before")
        db.cache(0).invalidate_in(tx, b"after")
        tx.put(b"after", b"v")
    assert list(db.keys()) == [b"after"]


def test_an_expiry_in_the_past_refuses_a_running_fill(db: corering.Database) -> None:
    token = db.cache(0).lookup(b"k").token
    assert not db.expire(b"k", expires_at=datetime.datetime(2020, 1, 1, tzinfo=datetime.timezone.utc))
    assert not db.cache(0).fill(b"k", token, b"stale")


@pytest.mark.backends("directory", "server")
def test_the_keys_of_a_prepared_transaction_can_be_evicted_afterwards(db: corering.Database) -> None:
    db.update({b"%d" % number: bytes(1000) for number in range(100)})
    tx = db.transaction()
    for key in list(db.keys()):
        tx.delete(key)
    tx.prepare("p")
    db.cache(0).set_limit(50_000)
    assert db.rollback_prepared("p")
    until(lambda: len(db) < 50)


def test_a_loader_does_not_wait_for_its_own_lease(db: corering.Database) -> None:
    cache = db.cache(0)
    assert cache.get_or_load(b"k", lambda: cache.get_or_load(b"k", lambda: b"inner") + b"!", ttl=600, stale=600) == db[b"k"] == b"inner!"
    cache.invalidate(b"k", stale=600)
    assert cache.get_or_load(b"k", lambda: cache.get_or_load(b"k", bytes, stale=600) + b"!", stale=600) == b"inner!!"

    async def main() -> None:
        async with corering.aio.AsyncDatabase(db) as adb:

            async def load() -> bytes:
                return await adb.cache(0).get_or_load(b"a", lambda: b"inner") + b"!"

            assert await adb.cache(0).get_or_load(b"a", load) == db[b"a"] == b"inner!"

    asyncio.run(main())


@pytest.mark.parametrize("factors", [(2, 3), ([2], [3]), (lambda: 2, lambda: 3), (int, float)])
def test_memoize_warns_of_two_closures_with_one_name(db: corering.Database, factors: tuple[object, object]) -> None:
    calls: list[int] = []

    def define(factor: object, keyspace: int = 1) -> Callable[[int], object]:
        mutex = threading.Lock()

        def local(n: int) -> int:
            return n

        @functools.wraps(local)
        def wrapper(n: int) -> object:
            with mutex:
                calls.append(n)
                return repr(factor), local(n)

        return db.cache(keyspace).memoize()(wrapper)

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        first = define(factors[0])
        assert first(1) == define(factors[0])(1) != define(factors[1], keyspace=2)(1)
        calls.pop()
    with pytest.warns(RuntimeWarning, match="a different closure of that name; pass name="):
        define(factors[1])


@pytest.mark.parametrize("timeout", [None, 0])
def test_an_interrupt_at_any_call_before_the_load_ends_the_lease(db: corering.Database, timeout: Any) -> None:
    cache, left = db.cache(1), 0

    def interrupt(frame: Any, event: str, _: object) -> None:
        nonlocal left
        if event in ("call", "c_return") and frame.f_globals["__name__"].startswith("corering") and (left := left - 1) == 0:
            raise KeyboardInterrupt

    def load() -> bytes:
        sys.setprofile(None)
        return b"loaded"

    for step in itertools.count(1):
        key, left = b"%d" % step, step
        with contextlib.suppress(KeyboardInterrupt):
            sys.setprofile(interrupt)
            cache.get_or_load(key, load, lease=600, timeout=timeout)
            break
        assert cache.lookup(key, timeout=0).state == "load", step


def test_an_interrupt_after_the_lookup_of_a_task_ends_the_lease(db: corering.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    class Interrupt(BaseException):
        pass

    async def interrupted(*arguments: Any) -> None:
        monkeypatch.undo()
        await corering.calls._run_once(*arguments)
        raise Interrupt

    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            monkeypatch.setattr(corering.calls, "_run_once", interrupted)
            with pytest.raises(Interrupt):
                await adb.cache(1).get_or_load(b"k", bytes, lease=600)

    asyncio.run(main())
    assert db.cache(1).lookup(b"k", timeout=0).state == "load"
