"""Behaviour that long-running programs rely on: restarts, large values, late releases, many tasks."""

from __future__ import annotations

import asyncio
import decimal
import errno
import fractions
import pickle
import signal
import subprocess
import sys
import threading
import time
import tracemalloc
from pathlib import Path
from typing import Any, Callable

import corering
import pytest
from corering import Condition, Operation, aio

from .conftest import SMALL


def eventually(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.mark.backends("directory", "shared")
def test_a_snapshot_keeps_what_expires_while_it_is_open(db: corering.Database) -> None:
    ttl = 0.2
    while True:
        with db.batch() as batch:
            batch.put(b"head", b"1", ttl=ttl).put(b"body", b"1", ttl=ttl)
        with db.snapshot() as then, db.transaction(read_only=True) as tx:
            if b"head" in then and b"head" in tx and b"body" in db:
                eventually(lambda: b"body" not in db)
                db.compact()
                assert then[b"body"] == tx[b"body"] == b"1" and len(then) == len(list(tx.scan())) == 2
                return
        ttl *= 2  # The machine was too slow: the keys expired before they were seen.


KILLED = """
import os, sys, asyncio, corering
db = corering.open(sys.argv[1], shards=2)
db.lock("thread", lease=3600).acquire()
db.semaphore("permits", 1).acquire()
own = db.session(ttl=3600, transient=True)
db.put(b"ephemeral", b"", session=own)
db.session(ttl=3600).lock("stored").acquire()
handed_on = db.session(ttl=3600, transient=True)
handed_on.lock("detached").acquire()
handed_on.detach()
async def main():
    async with corering.aio.AsyncDatabase(db).lock("task"):
        os.kill(os.getpid(), 9)
asyncio.run(main())
"""


def test_locks_of_a_killed_process_are_free_unless_its_session_is_resumable(tmp_path: Path) -> None:
    ended = subprocess.run([sys.executable, "-c", KILLED, tmp_path / "db"], timeout=120, check=False)
    assert ended.returncode == -signal.SIGKILL
    with corering.open(tmp_path / "db") as db:
        assert sorted(entry.name for entry in db.locks()) == [b"detached", b"stored"]
        assert b"ephemeral" not in db and len(db.sessions()) == 2


def test_the_session_of_a_thread_can_be_detached(tmp_path: Path) -> None:
    with corering.open(tmp_path / "db", **SMALL) as db:
        lock = db.lock("l")
        assert lock.acquire()
        key = lock.session.detach()
    with corering.open(tmp_path / "db", **SMALL) as db, db.session(key=key):
        assert [entry.name for entry in db.locks()] == [b"l"]


def test_the_end_of_a_block_repeats_no_commit(db: corering.Database) -> None:
    with db.batch() as batch:
        version = batch.put(b"k", b"old").commit()
        db[b"k"] = b"new"
    assert db[b"k"] == b"new" and batch.version == version
    with db.batch() as batch:
        version = batch.put(b"k", b"old").commit()
        db[b"k"] = b"new"
        batch.put(b"later", b"1")
    assert (db[b"k"], db[b"later"]) == (b"new", b"1") and (batch.version or 0) > version
    with db.batch() as batch:
        batch.put(b"first", b"1").commit()
        batch.clear()
        batch.delete(b"first")
    assert b"first" not in db
    with batch:
        batch.put(b"again", b"1")
    assert b"again" in db


def test_batches_and_transactions_put_ephemeral_keys(db: corering.Database) -> None:
    with db.session() as session:
        with db.batch() as batch:
            batch.put(b"a", b"", session=session).put(b"stays", b"")
        with db.transaction() as tx:
            tx.put(b"b", b"", session=session)
            assert tx.put_if(b"c", b"", Condition.absent(), session=session)
            assert not tx.put_if(b"stays", b"", Condition.absent(), session=session)
        assert len(db) == 4
    assert list(db) == [b"stays"]


def test_any_numeric_type_is_accepted_as_a_duration_or_count(db: corering.Database, tmp_path: Path) -> None:
    class Two:
        def __index__(self) -> int:
            return 2

        def __le__(self, other: int) -> bool:
            return other >= 2

        __int__ = __index__

    spans: list[Any] = [decimal.Decimal("60.5"), fractions.Fraction(121, 2)]
    for span in spans:
        db.put(b"k", b"v", ttl=span)
        found = db.get_value(b"k")
        assert found is not None and found.expires_at is not None
    shards: Any = Two()
    with corering.open(tmp_path / "other", shards=shards) as other:
        assert other.shards == 2


def test_an_expired_deadline_allows_one_attempt(db: corering.Database) -> None:
    with db.session() as one, db.session() as other:
        assert one.lock("l").acquire(timeout=-0.001)
        assert not other.lock("l").acquire(timeout=-0.001)


def test_scans_hold_few_large_values_at_a_time(db: corering.Database) -> None:
    size, count = 1 << 20, 24
    db.update((b"%02d" % n, bytes(size)) for n in range(count))

    def peak(run: Callable[[], int]) -> int:
        tracemalloc.start()
        try:
            assert run() == count
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(lambda: len(list(db))) < size and peak(lambda: len(list(reversed(db)))) < size
    assert peak(lambda: sum(len(entry.value) for entry in db.scan()) // size) < 6 * size
    assert peak(lambda: db.transact(lambda tx: sum(len(entry.value) for entry in tx.scan()) // size)) < 6 * size

    def clear() -> int:
        db.clear()
        return count - len(db)

    assert peak(clear) < size


def test_a_release_is_false_however_long_ago_the_lease_ran_out(db: corering.Database) -> None:
    lock = db.lock("l", lease=0.02)
    assert lock.acquire()
    eventually(lambda: db.lock_info("l") == [])
    assert not lock.release() and not lock.held
    with lock:
        eventually(lambda: db.lock_info("l") == [])


def test_an_os_error_carries_its_errno(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(corering.IoError) as raised:
        corering.open(tmp_path / "file" / "db")
    for error in (raised.value, pickle.loads(pickle.dumps(raised.value))):
        assert error.errno == errno.ENOTDIR and "file" in str(error)


def test_asyncio_has_every_call_of_a_database() -> None:
    assert [name for name in dir(corering.Database) if name[0] != "_" and not hasattr(aio.AsyncDatabase, name)] == []


def test_the_calls_of_asyncio(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "db", **SMALL) as db:
            assert await db.incr(b"rate", ttl=3600) == 1
            (result,) = await db.execute([Operation.incr(b"other", 2, ttl=3600)])
            assert result.integer == 2 and db.database[b"other"] == b"2"
            for key in (b"rate", b"other"):
                found = await db.get_value(key)
                assert found is not None and found.expires_at is not None
                assert await db.put_if(key, b"0", Condition.version(found.version))
            async with db.session(label="worker") as session:
                key, _ = await db.put_sequential(b"job/", b"", session=session)
                assert await db.key_session(key) == session.id and await db.type(key) == "string"
                async with db.lock("l", session=session):
                    assert len(await db.lock_info("l")) == len(await db.locks()) == len(await db.sessions()) == 1
            assert not await db.exists(key) and await db.type(key) is None
            await db.kill_session((await db.session()).id)
            assert await db.sessions() == []
            await db.clear()
            await db.update({b"a": b"1", b"b": b"2"})
            assert await db.setdefault(b"c", b"3") == b"3" and await db.pop(b"a") == b"1" and await db.pop(b"a", None) is None
            assert [key async for key in db.keys()] == [b"b", b"c"]  # noqa: SIM118 (not a dict)
            assert [value async for value in db.values()] == [b"2", b"3"]
            await db.checkpoint()
            await db.compact()
            assert (await db.stats()).tables > 0 and await db.report() == db.database.report()
        assert db.closed
        with pytest.raises(corering.ClosedError):
            await db.compact()

    asyncio.run(main())


def test_batches_in_asyncio(db: corering.Database) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            async with adb.batch() as batch:
                batch.put(b"k", b"first")
            assert db[b"k"] == b"first" and batch.version
            async with adb.batch() as batch:
                await adb.commit(batch.put(b"k", b"old"))
                await adb.put(b"k", b"new")
            with pytest.raises(KeyError):
                async with adb.batch() as batch:
                    batch.put(b"k", b"given up")
                    raise KeyError
            with db.lock("l") as lock:
                stale = type("Stale", (), {"name": lock.name, "token": lock.token})()
            with pytest.raises(corering.FencedError):
                await adb.commit(db.batch(guard=stale).put(b"k", b"fenced"))
            assert db[b"k"] == b"new"

    asyncio.run(main())


def test_waiting_tasks_use_neither_threads_nor_write_slots(db: corering.Database) -> None:
    def keep_alive_threads() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if thread.name == "corering-session"}

    async def main() -> None:
        before = keep_alive_threads()
        async with aio.AsyncDatabase(db, capacity=2) as adb:

            async def listen() -> None:
                async with adb.watch(key=b"k") as watch:
                    await watch.next()

            async def lock() -> None:
                async with adb.lock("l", durability="none"):
                    pass

            async with adb.lock("l"):
                tasks = [asyncio.ensure_future(task()) for task in [listen, lock] * 30]
                while len(await adb.lock_info("l")) < 31:
                    await asyncio.sleep(0.01)
                assert len(keep_alive_threads() - before) == 1
                await asyncio.gather(*(adb.put(b"k", b"v") for _ in range(10)))
            await asyncio.gather(*tasks)
        eventually(lambda: keep_alive_threads() <= before)

    asyncio.run(asyncio.wait_for(main(), 120))
