"""Awaited calls neither block the event loop nor wait for a thread that others have taken."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import inspect
import selectors
import signal
import threading
from collections.abc import Awaitable, Iterator
from pathlib import Path
from typing import Any, Callable, Optional

import corering
import pytest
from corering import Condition, Operation, aio
from corering.threads import THREADS_MAX

from .backends import Server, grown
from .conftest import SMALL
from .test_asyncio_calls import run


class NoExecutor(concurrent.futures.ThreadPoolExecutor):
    def submit(self, *args: Any, **kwargs: Any) -> Any:
        raise AssertionError("a call used the loop's default executor")


@pytest.fixture(params=["one group", "four groups"])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server]:
    with contextlib.closing(Server(tmp_path / "db")) if request.param == "one group" else grown(tmp_path / "db") as started:
        yield started


async def inside(manager: Any, body: Callable[[Any], Awaitable[object]] = lambda _: asyncio.sleep(0)) -> None:
    async with manager as entered:
        await body(entered)


async def drain(entries: Any) -> None:
    async for _ in entries:
        pass


async def failing(kind: type[Exception], call: Awaitable[object]) -> None:
    with pytest.raises(kind):
        await call


async def every_call(db: aio.AsyncDatabase, tmp_path: Path) -> dict[str, Callable[[], Awaitable[object]]]:
    """Prepares a call of each coroutine method, and of each object that has its own."""
    await db.update({b"%03d" % n: b"v" for n in range(100)})
    session, ended, killed = await db.session(ttl=600), await db.session(ttl=600), await db.session(ttl=600)
    await db.kill_session(ended.id)
    names = ("get", "get_value", "get_for_update", "count", "scan", "commit", "prepare", "rollback")
    begun = {name: await db.transaction().__aenter__() for name in names}
    await begun["rollback"].get(b"r")
    cursor = await db.scan().__aenter__()
    return {
        "get": lambda: db.get(b"k"),
        "get_value": lambda: db.get_value(b"k"),
        "get_buffer": lambda: db.get_buffer(b"k"),
        "exists": lambda: db.exists(b"k"),
        "type": lambda: db.type(b"k"),
        "multi_get": lambda: db.multi_get([b"k", b"l"]),
        "snapshot": db.snapshot,
        "scan": lambda: drain(db.scan()),
        "cursor": lambda: cursor.seek(b"050"),
        "count": db.count,
        "estimate": db.estimate,
        "put": lambda: db.put(b"put", b""),
        "delete": lambda: db.delete(b"delete"),
        "put_if": lambda: db.put_if(b"put_if", b"", Condition.absent()),
        "incr": lambda: db.incr(b"incr"),
        "put_sequential": lambda: db.put_sequential(b"put_sequential", b""),
        "append": lambda: db.append(b"append", b""),
        "expire": lambda: db.expire(b"expire", 600),
        "delete_if": lambda: db.delete_if(b"delete_if", Condition.present()),
        "delete_range": lambda: db.delete_range(b"range", keyspace=3),
        "execute": lambda: db.execute([Operation.incr(b"execute")]),
        "pop": lambda: db.pop(b"099"),
        "popitem": db.popitem,
        "setdefault": lambda: db.setdefault(b"setdefault", b""),
        "update": lambda: db.update({b"update 1": b"", b"update 2": b""}),
        "clear": lambda: db.clear(keyspace=1),
        "commit": lambda: db.commit(db.batch().put(b"commit", b"")),
        "sync": db.sync,
        "backup": lambda: failing(corering.UnsupportedError, db.backup(tmp_path / "backup")),
        "checkpoint": lambda: failing(corering.UnsupportedError, db.checkpoint()),
        "compact": lambda: failing(corering.UnsupportedError, db.compact()),
        "report": lambda: failing(corering.UnsupportedError, db.report()),
        "stats": db.stats,
        "log_messages": db.log_messages,
        "load": lambda: inside(db.load(progress=repr), lambda load: load.put(b"load", b"", keyspace=4)),
        "keyspace": lambda: db.keyspace("new"),
        "keyspaces": db.keyspaces,
        "drop_keyspace": lambda: db.drop_keyspace("missing"),
        "transact": lambda: db.transact(lambda tx: tx.get_for_update(b"transact")),
        "a transaction without a block": lambda: db.transaction().get_for_update(b"without a block"),
        "tx.get": lambda: begun["get"].get(b"k"),
        "tx.get_value": lambda: begun["get_value"].get_value(b"k"),
        "tx.get_for_update": lambda: begun["get_for_update"].get_for_update(b"for update"),
        "tx.count": lambda: begun["count"].count(b"{none}"),
        "tx.scan": lambda: drain(begun["scan"].scan(b"{none}")),
        "tx.commit": begun["commit"].commit,
        "tx.prepare": lambda: begun["prepare"].prepare("prepared"),
        "tx.rollback": lambda: begun["rollback"].__aexit__(KeyError, KeyError(), None),
        "fate": lambda: db.fate(begun["rollback"].id),
        "prepared": db.prepared,
        "commit_prepared": lambda: failing(corering.UnknownIdError, db.commit_prepared("unknown")),
        "rollback_prepared": lambda: db.rollback_prepared("missing"),
        "session": lambda: inside(db.session()),
        "sessions": db.sessions,
        "kill_session": lambda: db.kill_session(killed.id),
        "key_session": lambda: db.key_session(b"k"),
        "lock": lambda: inside(db.lock("a")),
        "a lock of a session": lambda: inside(db.lock("b", session=session)),
        "upgrade": lambda: inside(db.lock("c", mode="shared"), db.upgrade),
        "lock_info": lambda: db.lock_info("a"),
        "locks": db.locks,
        "next_loss": lambda: failing(corering.NoSessionError, db.next_loss(ended)),
        "queue": lambda: db.queue("q").receive(timeout=0.01),
        "queues": db.queues,
        "saga": lambda: db.saga("s").step("a").start(),
        "sagas": db.sagas,
        "barriers": db.barriers,
        "forget_barrier": lambda: db.forget_barrier("b"),
        "cache": lambda: db.cache(2).get_or_load(b"k", bytes),
        "cache.clear": db.cache(5).clear,
    }


@contextlib.contextmanager
def silent(server: Server) -> Iterator[None]:
    """Stops the server, and fails if the block waits for it."""
    rescue = threading.Timer(20, server.process.send_signal, [signal.SIGCONT])
    server.freeze()
    rescue.start()
    try:
        yield
        assert rescue.is_alive(), "the event loop waited for the server"
    finally:
        rescue.cancel()
        server.process.send_signal(signal.SIGCONT)


def test_no_awaited_call_waits_for_the_server_in_the_loop(server: Server, tmp_path: Path) -> None:
    class Selector(selectors.DefaultSelector):
        """Lets the server run only while the loop is idle."""

        def select(self, timeout: Optional[float] = None) -> Any:
            if timeout == 0:
                return super().select(0)
            stopped.close()
            events = super().select(timeout)
            stopped.enter_context(silent(server))
            return events

    async def main() -> None:
        async with aio.connect(server.url) as db:
            calls = await every_call(db, tmp_path)
            methods = {name for name, _ in inspect.getmembers(aio.AsyncDatabase, inspect.iscoroutinefunction) if not name.startswith("_")}
            assert methods - calls.keys() == {"close"}
            for name, call in calls.items():
                print(name)
                await call()

    with contextlib.ExitStack() as stopped, contextlib.closing(asyncio.SelectorEventLoop(Selector())) as loop:
        loop.set_default_executor(NoExecutor())
        loop.run_until_complete(main())


@pytest.mark.parametrize("is_cursor", [False, True])
def test_a_cancelled_scan_does_not_wait_for_a_silent_server(server: Server, is_cursor: bool) -> None:
    async def main() -> None:
        async with aio.connect(server.url, timeout=600) as db:
            await db.update({b"%05d" % n: bytes(1000) for n in range(5000)})
            frozen = asyncio.Event()

            async def read(entries: Any) -> None:
                async for _ in entries:
                    if not frozen.is_set():
                        stopped.enter_context(silent(server))
                        frozen.set()

            with contextlib.ExitStack() as stopped:
                task = asyncio.ensure_future(inside(db.scan(), read) if is_cursor else read(db.scan()))
                await frozen.wait()
                # Lets the task reach a read that needs the server.
                await asyncio.sleep(0.5)
                task.cancel()
                await asyncio.wait([task])
            assert task.cancelled()

    asyncio.run(main())


def test_tasks_that_wait_for_a_key_leave_its_holder_a_thread(db: corering.Database) -> None:
    async def test(adb: aio.AsyncDatabase) -> None:
        asyncio.get_running_loop().set_default_executor(NoExecutor())
        await adb.put(b"job", b"1")
        async with adb.transaction() as tx:
            await tx.get_for_update(b"job")
            pops = asyncio.gather(*(adb.pop(b"job", None) for _ in range(2 * THREADS_MAX)))
            while (await adb.stats()).tx_waits < 2 * THREADS_MAX:
                await asyncio.sleep(0.01)
            assert await tx.get(b"other") is None and await adb.get(b"other") is None
        assert (await pops).count(b"1") == 1

    run(db, test)


@pytest.mark.backends("directory")
def test_a_call_gets_a_thread_however_many_are_blocked(db: corering.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    count = 3 * THREADS_MAX
    all_started = threading.Barrier(count, timeout=120)
    monkeypatch.setattr(db, "execute", lambda *_, **__: all_started.wait())

    async def test(adb: aio.AsyncDatabase) -> None:
        before = set(threading.enumerate())
        await asyncio.gather(*(adb.execute([]) for _ in range(count)))
        while len(set(threading.enumerate()) - before) > THREADS_MAX:
            await asyncio.sleep(0.01)

    run(db, test)


def test_tasks_that_share_a_semaphore_each_release_their_own_permit(db: corering.Database) -> None:
    async def test(adb: aio.AsyncDatabase) -> None:
        semaphore, entered, leave = adb.semaphore("slots", 2), asyncio.Event(), asyncio.Event()

        async def work() -> None:
            async with semaphore as permit:
                entered.set()
                await leave.wait()
                assert [part.token for part in await adb.lock_info("slots")] == [permit.token]

        async with semaphore:
            later = asyncio.ensure_future(work())
            await entered.wait()
        # A block that begins and ends in other tasks.
        await asyncio.ensure_future(semaphore.__aenter__())
        await asyncio.ensure_future(semaphore.__aexit__())
        leave.set()
        await later
        async with semaphore, semaphore:
            assert len(await adb.lock_info("slots")) == 2
        assert await adb.lock_info("slots") == []

    run(db, test)


@pytest.mark.parametrize("in_another_loop", [False, True])
def test_a_second_close_finishes_a_cancelled_one(tmp_path: Path, in_another_loop: bool) -> None:
    async def main() -> aio.AsyncDatabase:
        db = await aio.open(tmp_path, **SMALL)
        puts = [asyncio.ensure_future(db.put(b"%d" % n, b"v")) for n in range(500)]
        closing = asyncio.ensure_future(db.close())
        await asyncio.sleep(0)
        closing.cancel()
        if not in_another_loop:
            await db.close()
            assert db.database.closed and all(await asyncio.gather(*puts))
        return db

    asyncio.run(asyncio.run(main()).close())
    corering.open(tmp_path, **SMALL).close()


def test_a_write_in_another_loop_is_refused_before_it_is_made(db: corering.Database) -> None:
    async def test(adb: aio.AsyncDatabase) -> None:
        async def commit() -> None:
            async with adb.transaction() as tx:
                tx.incr(b"n")

        for write in (adb.incr(b"n"), adb.update({b"n": b"1"}), adb.queue("q").send(b""), commit()):
            with pytest.raises(RuntimeError, match="another event loop"):
                await asyncio.to_thread(asyncio.run, write)
        await adb.sync()
        assert b"n" not in db and db.queues() == []

    run(db, test)


@pytest.mark.parametrize("method", ["scan", "keys", "values"])
def test_an_iterator_goes_on_after_cancelled_steps(db: corering.Database, method: str) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            entries, found, cancelled = getattr(adb, method)().__aiter__(), [], 0
            while True:
                step = asyncio.ensure_future(entries.__anext__())
                await asyncio.sleep(0)
                cancelled += step.cancel()
                await asyncio.wait([step])
                try:
                    found.append(await entries.__anext__() if step.cancelled() else step.result())
                except StopAsyncIteration:
                    break
            assert cancelled > 1 and found == list(getattr(db, method)())

    db.update({b"%04d" % key: b"%d" % key for key in range(3000)})
    asyncio.run(main())
