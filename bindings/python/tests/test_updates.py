"""Blind updates: on the database, in batches and in transactions."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import itertools
import sys
from typing import Any, Optional

import corering
import pytest
from corering import Condition, Operation, aio


def expiry(db: corering.Database, key: bytes) -> Optional[datetime.datetime]:
    value = db.get_value(key)
    assert value is not None
    return value.expires_at


def test_single_updates(db: corering.Database) -> None:
    assert db.append(b"k", b"ab") == 2 and db.append(b"k", b"c") == 3
    assert db.expire(b"k", 1000) and expiry(db, b"k") is not None and db[b"k"] == b"abc"
    assert db.expire(b"k") and expiry(db, b"k") is None and not db.expire(b"missing", 1)
    assert not db.delete_if(b"k", Condition.equal(b"ab")) and db.delete_if(b"k", Condition.equal(b"abc")) and b"k" not in db


def test_updates_as_operations(db: corering.Database) -> None:
    operations = [Operation.append(b"k", b"ab"), Operation.expire(b"k", 1000), Operation.delete_if(b"k", Condition.absent())]
    appended, expired, refused, numbered = db.execute([*operations, Operation.put_sequential(b"s", b"v")])
    assert appended.integer == 2 and expired and expiry(db, b"k") and not refused and db[numbered.value or b""] == b"v"


@pytest.mark.parametrize("kind", ["batch", "transaction"])
def test_results_arrive_with_the_commit(db: corering.Database, kind: str) -> None:
    db.update({b"n": b"5", b"old": b"x", b"ttl": b""})
    with getattr(db, kind)() as writes:
        results = [
            writes.incr(b"n", -7),
            writes.append(b"log", b"abc"),
            writes.delete_if(b"old", Condition.equal(b"x")),
            writes.expire(b"ttl", 1000),
            writes.expire(b"missing", 1000),
        ]
        key = writes.put_sequential(b"outbox/", b"mail")
        with pytest.raises(RuntimeError, match="not committed"):
            _ = key.result
    assert [update.result for update in results] == [-2, 3, True, True, False]
    assert db[key.result] == b"mail" and b"old" not in db and expiry(db, b"ttl") is not None


@pytest.mark.parametrize("kind", ["batch", "transaction"])
def test_a_failed_condition_writes_nothing(db: corering.Database, kind: str) -> None:
    with pytest.raises(corering.ConditionFailedError), getattr(db, kind)() as writes:
        count = writes.incr(b"n")
        writes.delete_if(b"k", Condition.present())
    assert len(db) == 0 and not count.done


def test_the_end_of_a_block_does_not_repeat_an_increment(db: corering.Database) -> None:
    with db.batch() as batch:
        dropped = batch.incr(b"n", 100)
        batch.clear()
        assert batch.nbytes == 0
        first = batch.incr(b"n")
        assert batch.put(b"k", bytes(1000)).nbytes > 1000
        batch.commit()
        second = batch.incr(b"n", 10)
    assert (dropped.done, first.result, second.result, db[b"n"]) == (False, 1, 11, b"11")


def test_a_savepoint_discards_updates(db: corering.Database) -> None:
    with db.transaction() as tx:
        updates = []
        for by in (1, 10):
            updates.append(tx.incr(b"n", by))
            with tx.savepoint() as savepoint:
                updates.append(tx.incr(b"n", 100))
                savepoint.rollback()
    assert [update.result if update.done else None for update in updates] == [1, None, 11, None]


def test_increments_do_not_conflict(db: corering.Database) -> None:
    transactions = [db.transaction(durability="none") for _ in range(64)]
    counts = [tx.incr(b"n") for tx in transactions]
    for tx in transactions:
        tx.commit()
    assert [count.result for count in counts] == list(range(1, 65))


def test_a_commit_that_repeats_updates_warns_and_a_flush_repeats_none(db: corering.Database) -> None:
    with db.batch() as batch:
        batch.put(b"k", b"").commit()
        batch.incr(b"n")
        batch.commit()
        with pytest.warns(RuntimeWarning, match="flush") as caught:
            batch.commit()
        assert db[b"n"] == b"2" and caught[0].filename == __file__
        for expected in (3, 4):
            count = batch.incr(b"n")
            assert batch.flush() == batch.version and count.result == expected and len(batch) == 0
        batch.incr(b"n")

    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb, adb.batch() as batch:
            for expected in (6, 7):
                count = batch.incr(b"n")
                assert await batch.aflush() and count.result == expected
            batch.incr(b"n")
            await adb.commit(batch)
            with pytest.warns(RuntimeWarning, match="flush"):
                await adb.commit(batch)

    asyncio.run(main())
    assert db[b"n"] == b"9"


def test_tasks_that_share_a_batch_lose_and_repeat_nothing(db: corering.Database) -> None:
    async def add(batch: aio.AsyncBatch, task: int) -> list[corering.Deferred[int]]:
        counts = []
        for number in range(20):
            counts.append(batch.put(b"%d:%d" % (task, number), b"").incr(b"n"))
            await (batch.aflush() if number % 5 == task else asyncio.sleep(0))
        return counts

    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            async with adb.batch() as batch:
                counts = await asyncio.gather(*(add(batch, task) for task in range(5)))
            assert sorted(count.result for of_task in counts for count in of_task) == list(range(1, 101))

    asyncio.run(main())
    assert len(list(db.keys())) == 101


@pytest.mark.parametrize("has_committed", [False, True])
def test_a_failed_flush_keeps_the_writes_that_were_added_meanwhile(db: corering.Database, has_committed: bool) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb, adb.batch() as batch:
            if has_committed:
                batch.put(b"first", b"")
                await adb.commit(batch)
            await adb.put(b"n", b"no number")
            batch.incr(b"n")
            flush = asyncio.ensure_future(batch.aflush())
            await asyncio.sleep(0)
            batch.put(b"meanwhile", b"")
            with pytest.raises(corering.Error, match="integer"):
                await flush
            await adb.delete(b"n")

    asyncio.run(main())
    assert db[b"n"] == b"1" and b"meanwhile" in db


@pytest.mark.parametrize("is_awaited", [False, True])
@pytest.mark.parametrize("handler", ["flush", "incr", "put"])
def test_a_signal_handler_that_uses_the_batch_loses_and_repeats_nothing(db: corering.Database, handler: str, is_awaited: bool) -> None:
    """A profile function stands for the handler, which runs at each call and return in turn."""

    async def run(adb: aio.AsyncDatabase, at: int) -> bool:
        batch, events, expected = adb.batch(durability="none"), itertools.count(), {b"one": b"1", b"two": b"1"}

        def interrupt(*_: Any) -> None:
            if next(events) == at:
                with contextlib.suppress(corering.BusyError):
                    getattr(batch, handler)(*{"flush": [], "incr": [b"own"], "put": [b"own", b"1"]}[handler])
                    expected.update({} if handler == "flush" else {b"own": b"1"})

        sys.setprofile(interrupt)
        try:
            batch.put(b"one", b"1").incr(b"two")
            await batch.aflush() if is_awaited else batch.flush()
        finally:
            sys.setprofile(None)
        batch.flush()
        assert dict(db.items()) == expected, at
        db.clear()
        return next(events) > at

    async def main() -> int:
        async with aio.AsyncDatabase(db) as adb:
            at = 0
            while await run(adb, at):
                at += 1
            return at

    assert asyncio.run(main()) > 20


@pytest.mark.parametrize("target", ["batch", "committed batch", "transaction"])
@pytest.mark.parametrize("handler", ["flush", "commit", "incr", "raise"])
def test_each_update_gets_its_own_result_despite_a_signal_handler(db: corering.Database, target: str, handler: str) -> None:
    def run(at: int) -> bool:
        events, updates = itertools.count(), {}
        writes: Any = db.transaction(durability="none") if target == "transaction" else db.batch(durability="none")

        def incr(by: int) -> None:
            updates[by] = writes.incr(b"%d/%d" % (at, by), by)

        def interrupt(*_: Any) -> None:
            if next(events) != at:
                return
            if handler == "raise":
                raise KeyboardInterrupt
            if handler == "incr":
                incr(4)
            elif target != "transaction":
                with contextlib.suppress(*[corering.BusyError] if target == "committed batch" else []):
                    getattr(writes, handler)()

        with writes:
            if target == "committed batch":
                writes.commit()
            with contextlib.suppress(KeyboardInterrupt):
                sys.setprofile(interrupt)
                try:
                    incr(1)
                    writes.put(b"%d/put" % at, b"")
                finally:
                    sys.setprofile(None)
            incr(2)
            incr(3)
        assert all(update.result == int(db[b"%d/%d" % (at, by)]) == by for by, update in updates.items()), at
        assert handler == "raise" or b"%d/put" % at in db, at
        return next(events) > at

    assert next(at for at in itertools.count() if not run(at)) > 10


def test_an_interrupted_flush_gives_its_results_or_stays_in_doubt(db: corering.Database) -> None:
    def run(at: int) -> bool:
        events, batch = itertools.count(), db.batch(durability="none")
        update = batch.incr(b"%d" % at)

        def interrupt(*_: Any) -> None:
            if next(events) == at:
                raise KeyboardInterrupt

        with contextlib.suppress(KeyboardInterrupt):
            sys.setprofile(interrupt)
            try:
                batch.flush()
            finally:
                sys.setprofile(None)
        with contextlib.suppress(corering.OutcomeUnknownError, corering.BusyError):
            batch.flush()
            assert update.result == int(db[b"%d" % at]) == 1, at
        return next(events) > at

    assert next(at for at in itertools.count() if not run(at)) > 10


def test_a_batch_warns_if_a_block_commits_the_writes_of_another(db: corering.Database) -> None:
    batch = db.batch()
    with contextlib.suppress(KeyError), batch:
        batch.incr(b"n")
        raise KeyError
    with pytest.warns(match="writes of another block"), batch:
        batch.incr(b"n")
    batch.clear()
    with batch:
        batch.incr(b"n")
        batch.flush()
    with batch, pytest.warns(match="writes of another block"), batch:
        pass
    assert db[b"n"] == b"3"


def test_a_refused_update_does_not_shift_the_results(db: corering.Database) -> None:
    for writes in db.batch(), db.transaction():
        with writes:
            with pytest.raises(corering.KeyTooLargeError):
                writes.incr(bytes(1 << 20))
            update = writes.incr(b"n")
        assert update.result == int(db[b"n"])
