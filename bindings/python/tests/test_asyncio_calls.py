"""Keyspaces, cursors, blind updates, loads and queued lock calls in asyncio."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import gc
import threading
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any, Callable

import corering
import pytest
from corering import Condition, aio

from .backends import until
from .conftest import SMALL


def run(db: corering.Database, test: Callable[[aio.AsyncDatabase], Awaitable[None]]) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            await asyncio.wait_for(test(adb), 300)

    asyncio.run(main())


def no_thread(*_: object) -> None:
    raise AssertionError("a call left the event loop's thread")


@pytest.mark.backends("directory")
def test_writes_sessions_and_releases_use_the_queue(db: corering.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(adb: aio.AsyncDatabase) -> None:
        monkeypatch.setattr(concurrent.futures.ThreadPoolExecutor, "submit", no_thread)
        session = await adb.session(label="worker", ttl=600)
        assert [(info.id, info.label, info.ttl) for info in db.sessions()] == [(session.id, b"worker", 600)]
        async with adb.lock("l", session=session) as lock:
            key, version = await adb.put_sequential(b"s/", b"v", session=session)
            assert db.get_value(key) == (b"v", version, None) and db.key_session(key) == session.id
            assert await adb.append(b"k", b"ab", guard=lock) == 2
        assert not lock.held and db.lock_info("l") == []
        async with adb.lock("l", session=session, lease=0.02):
            while db.lock_info("l"):
                await asyncio.sleep(0.01)
        assert await adb.expire(b"k", 1000) and not await adb.expire(b"missing")
        assert not await adb.delete_if(b"k", Condition.absent()) and await adb.delete_if(b"k", Condition.present())
        async with adb.batch() as batch:
            first = batch.incr(b"n")
        async with adb.transaction() as tx:
            second = tx.incr(b"n")
        assert (first.result, second.result) == (1, 2)
        assert await adb.delete_range(b"s/") > version and list(db) == [b"n"]
        session.close()

    run(db, test)


def test_a_lock_is_released_after_the_queue_has_closed(db: corering.Database) -> None:
    async def test(adb: aio.AsyncDatabase) -> None:
        async with adb.session() as session:
            async with adb.lock("l", session=session):
                await adb.close()
            assert db.lock_info("l") == []

    run(db, test)


def test_a_released_lock_is_not_lost(db):
    async def test(adb):
        async with adb.lock("own") as lock:
            assert lock.held
        assert lock.lost is None and not lock.held and lock.token

    run(db, test)


def test_keyspaces(db: corering.Database) -> None:
    async def test(adb: aio.AsyncDatabase) -> None:
        users = await adb.keyspace("users")
        await users.update({b"a": b"1", b"b": b"2", b"c": b"3"})
        assert await users.incr(b"a") == 2 and await users.setdefault(b"d", b"4") == b"4"
        assert await users.get_buffer(b"a") == memoryview(b"2")
        assert await users.pop(b"b") == b"2" and await users.popitem() == (b"a", b"2")
        assert [key async for key in users.keys(lower=b"d")] == [b"d"] and db.get(b"c", keyspace=users) == b"3"
        async with adb.transaction() as tx:
            assert await tx.count(keyspace=users) == await users.count() == (await users.estimate()).keys == 2
        await users.clear()
        assert await users.count() == await adb.count() == 0 and await adb.keyspaces() == ["users"]
        assert await adb.drop_keyspace("users")
        with pytest.raises(corering.InvalidArgumentError):
            await users.put(b"k", b"v")

    run(db, test)


def test_cursors(db: corering.Database) -> None:
    db.update((b"%02d" % n, b"v") for n in range(50))

    async def test(adb: aio.AsyncDatabase) -> None:
        async with adb.transaction() as tx:
            for scan in (adb.scan(full=True), tx.scan(full=True)):
                async with scan as cursor:
                    assert await cursor.seek(b"475") and [entry.key async for entry in cursor] == [b"48", b"49"]
                    assert await cursor.prev() == (b"49", db.get_value(b"49"))
                    assert await cursor.seek_back(b"005") and await cursor.next() == (b"00", db.get_value(b"00"))
                    assert await cursor.prev() is None

    run(db, test)


def test_loads(db: corering.Database) -> None:
    async def entries() -> AsyncIterator[tuple[bytes, bytes]]:
        for n in range(100):
            yield b"c%03d" % n, bytes(30000)

    async def test(adb: aio.AsyncDatabase) -> None:
        seen: list[corering.LoadProgress] = []
        async with adb.load(sorted=True, progress=seen.append) as load:
            await asyncio.gather(*(load.put(b"a%03d" % n, bytes(30000)) for n in range(100)))
            await load.update((b"b%03d" % n, bytes(30000)) for n in range(100))
            await load.update(entries())
            assert len(db) == 0
        assert len(db) == seen[-1].entries == 300 and seen[-1].phase == "committed" and load.version

        with pytest.raises(corering.ClosedError, match="CancelledError"):
            async with adb.load() as load:
                task = asyncio.ensure_future(load.update((b"d%03d" % n, bytes(30000)) for n in range(100)))
                await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
        assert len(db) == 300

    run(db, test)


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_cancelled_task_leaves_no_session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_shared: bool) -> None:
    # The sessions must not expire instead.
    monkeypatch.setitem(aio.AsyncDatabase._open_session.__kwdefaults__, "ttl", 3600)

    async def test(adb: aio.AsyncDatabase) -> None:
        for opening in adb.session(), adb.lock("held"):
            task = asyncio.ensure_future(opening.__aenter__())
            await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
        while adb._open:
            await asyncio.sleep(0.01)

    with corering.open(tmp_path, shared=True, **SMALL) as owner, owner.session(ttl=3600) as holder, holder.lock("held"):
        opened = corering.open(tmp_path, shared=True, **SMALL) if is_shared else contextlib.nullcontext(owner)
        with opened as db:
            run(db, test)
            until(lambda: [session.id for session in owner.sessions()] == [holder.id])


@pytest.mark.parametrize("call", ["get", "scan", "cursor", "session"])
def test_a_call_that_fails_after_its_cancellation_logs_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, call: str
) -> None:
    started, cancelled = threading.Event(), threading.Event()

    def fail(*_: Any) -> None:
        started.set()
        cancelled.wait(300)
        raise corering.ClosedError("closed meanwhile", 0)

    async def use(adb: aio.AsyncDatabase) -> None:
        if call == "get":
            async with adb.transaction() as tx:
                monkeypatch.setattr(tx, "_get", fail)
                await tx.get(b"k")
        elif call == "session":
            async with adb.session() as session:
                monkeypatch.setattr(session, "close", fail)
        else:
            monkeypatch.setattr(corering.Scan, "_fill", fail)
            async with adb.scan() as cursor:
                await (cursor if call == "cursor" else adb.keys()).__anext__()

    async def test(adb: aio.AsyncDatabase) -> None:
        task = asyncio.ensure_future(use(adb))
        await asyncio.to_thread(started.wait, 300)
        task.cancel()
        await asyncio.sleep(0.01)
        cancelled.set()
        await asyncio.wait([task])
        assert task.cancelled()
        await asyncio.sleep(0.1)

    with corering.open(tmp_path, shared=True, **SMALL), corering.open(tmp_path, shared=True, **SMALL) as guest:
        run(guest, test)
    monkeypatch.undo()
    gc.collect()
    assert [record.message for record in caplog.records if "closed meanwhile" in str(record.exc_info)] == []
