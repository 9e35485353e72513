"""What a completion queue has accepted takes effect, and in order, also while the shards stall."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

import corering
import pytest
from corering import aio

LARGE = os.urandom(50_000)


async def write_batch(db: aio.AsyncDatabase, key: bytes) -> None:
    async with db.batch() as batch:
        for suffix in b"abcd":
            batch.put(key + bytes([suffix]), LARGE if suffix == ord("a") else b"batch")


@pytest.mark.parametrize("is_shared", [False, True])
def test_later_operations_do_not_overtake_a_batch_over_shards(tmp_path: Path, is_shared: bool) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "db", shards=2, memory_bytes=32 << 20, shared=is_shared) as db:
            for first in range(0, 1_000, 50):
                keys = [b"%d" % number for number in range(first, first + 50)]
                await asyncio.gather(*(call for key in keys for call in (write_batch(db, key), db.put(key + b"a", b"later"))))
                assert await db.multi_get([key + b"a" for key in keys]) == [b"later"] * len(keys)
            assert db.database.stats().stalls > 0

    asyncio.run(main())


@pytest.mark.parametrize("capacity", [1, 7])
def test_writes_that_wait_for_room_keep_their_order(db: corering.Database, capacity: int) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db, capacity=capacity) as adb:
            tasks = []
            for number in range(300):
                tasks.append(asyncio.ensure_future(adb.incr(b"n", durability="none")))
                if number > 50:
                    await asyncio.sleep(0.0001 * (number % 3))
                if number % 10 == 9:
                    tasks[number // 2].cancel()
            counts = [count for count in await asyncio.gather(*tasks, return_exceptions=True) if isinstance(count, int)]
            assert len(counts) >= 270 and counts == sorted(counts)

    asyncio.run(main())


@pytest.mark.parametrize("is_shared", [False, True])
def test_later_operations_do_not_overtake_a_commit(tmp_path: Path, is_shared: bool) -> None:
    async def commit(db: aio.AsyncDatabase, key: bytes, is_committing: asyncio.Event) -> None:
        async with db.transaction() as tx:
            tx.put(key, LARGE)
            is_committing.set()

    async def main() -> None:
        async with aio.open(tmp_path / "db", shards=2, memory_bytes=8 << 20, shared=is_shared) as db:
            for key in (b"%d" % number for number in range(100)):
                is_committing = asyncio.Event()
                fillers = [asyncio.ensure_future(db.put(b"filler%d" % number, LARGE * 4)) for number in range(10)]
                committed = asyncio.ensure_future(commit(db, key, is_committing))
                await is_committing.wait()
                await asyncio.gather(db.put(key, b"later"), committed, *fillers)
                assert await db.get(key) == b"later"

    asyncio.run(main())


@pytest.mark.parametrize("is_sequential", [False, True])
def test_a_blocking_write_follows_the_queued_operations_of_its_thread(tmp_path: Path, is_sequential: bool) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "db", shards=2, memory_bytes=32 << 20) as db:
            for first in range(0, 1_000, 50):
                keys = [b"%d" % number for number in range(first, first + 50)]
                batches = [asyncio.ensure_future(write_batch(db, key)) for key in keys]
                for _ in range(3):
                    await asyncio.sleep(0)
                version = db.database.put_sequential(b"last", b"")[1] if is_sequential else db.database.put(b"last", b"")
                await asyncio.gather(*batches)
                written = [db.database.get_value(key + b"a") for key in keys]
                assert all(value is not None and value.version < version for value in written)

    asyncio.run(main())


def test_close_lets_the_writes_of_cancelled_tasks_take_effect(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "db", shards=2) as db:
            tasks = [asyncio.ensure_future(db.put(b"%d" % key, LARGE * 2)) for key in range(400)]
            await asyncio.sleep(0)
            for task in tasks:
                task.cancel()

    asyncio.run(main())
    with corering.open(tmp_path / "db") as db:
        assert len(db) == 400


@pytest.mark.parametrize("retry", ["aflush", "end of block", "aflush without a block"])
@pytest.mark.parametrize("cancelled", ["waiting for room", "in flight", "failing"])
def test_a_batch_whose_flush_was_cancelled_is_committed_once(db: corering.Database, cancelled: str, retry: str) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db, capacity=1) as adb, contextlib.AsyncExitStack() as stack:
            batch = adb.batch() if retry == "aflush without a block" else await stack.enter_async_context(adb.batch())
            await adb.put(b"n", b"text" if cancelled == "failing" else b"0")
            first = batch.incr(b"n")
            ahead = [asyncio.ensure_future(adb.put(b"k", b"")) for _ in range(9 if cancelled == "waiting for room" else 0)]
            flush = asyncio.ensure_future(batch.aflush())
            await asyncio.sleep(0)
            assert flush.cancel()
            await asyncio.gather(flush, *ahead, return_exceptions=True)
            if cancelled == "failing":
                await adb.put(b"n", b"0")
            batch.incr(b"n", 10)
            if retry != "end of block":
                await batch.aflush()
        assert first.result == 1

    asyncio.run(main())
    assert db[b"n"] == b"11"
