"""Message queues, and the waits that all services share."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

import corering
import pytest
from corering import aio

from .backends import until


def test_options_of_a_send_take_effect(db: corering.Database) -> None:
    jobs = db.queue("jobs", durability="none")
    assert jobs.stats() is None and jobs.receive(timeout=0.01) == [] and db.queues() == []
    assert [jobs.send(b"", dedup_id="x", ordering_key="é") for _ in range(2)] == [(1, False), (1, True)]
    jobs.send_many([corering.NewMessage(b"next", ordering_key="é"), corering.NewMessage(b"late", delay=3600), b"free"])
    found = jobs.receive(10, visibility=3600)
    assert {(one.body, one.ordering_key, one.attempt) for one in found} == {(b"", "é", 1), (b"free", None, 1)}
    assert abs(found[0].sent_at.timestamp() - time.time()) < 600
    assert (stats := jobs.stats()) and (stats.depth, stats.in_flight, stats.delayed, stats.blocked) == (4, 2, 1, 1)
    jobs.extend(found[0].receipt)
    jobs.ack(found)
    assert db.queues() == ["jobs"] and jobs.purge() == 2 and jobs.delete() and not jobs.delete()
    for options in list[dict[str, Any]]([{"dedup_id": ""}, {"ordering_key": b""}, {"delay": -1}]):
        with pytest.raises(ValueError):
            jobs.send(b"", **options)


def test_dead_letters_are_listed_and_sent_again(db: corering.Database) -> None:
    jobs = db.queue("jobs")
    jobs.configure(max_attempts=2, backoff=0)
    assert (stats := jobs.stats()) and (stats.max_attempts, stats.backoff_ms, stats.visibility_ms) == (2, 0, 30_000)
    jobs.send(b"a")
    assert [jobs.reject(jobs.receive()[0], reason="bad") for _ in range(2)] == [True, False]
    assert [(one.id, one.body, one.attempts, one.reason) for one in jobs.dead_letters()] == [(1, b"a", 2, "bad")]
    assert jobs.discard([9]) == 0 and jobs.redrive([1]) == 1
    assert not jobs.reject(jobs.receive()[0], retry=False) and jobs.discard() == 1


@pytest.mark.parametrize("kind", ["batch", "transaction"])
def test_a_stale_receipt_fails_the_whole_commit(db: corering.Database, kind: str, tmp_path: Path) -> None:
    jobs = db.queue("jobs", durability="none")
    with getattr(db, kind)() as tx:
        count, sent = tx.incr(b"n", 5), jobs.send_in(tx, b"a")
        assert jobs.receive(timeout=0) == []
    (message,) = jobs.receive()
    assert (count.result, sent.result) == (5, message.id)
    for outcome in list[Any]([contextlib.nullcontext(), pytest.raises(corering.StaleError)]):
        with outcome, getattr(db, kind)() as tx:
            tx.incr(b"n")
            jobs.ack_in(tx, message)
    assert db[b"n"] == b"6"
    with corering.open(tmp_path / "other", shards=1) as other, pytest.raises(ValueError, match="another database"):
        jobs.send_in(getattr(other, kind)(), b"")


@pytest.mark.parametrize("is_async", [False, True])
def test_a_checker_acts_only_on_a_decision(db: corering.Database, is_async: bool) -> None:
    jobs = db.queue("jobs")
    answers: dict[str, Any] = {"yes": True, "no": False, "unsure": None, "wrong": []}
    waiting = {*answers, "raises"}
    for name in waiting:
        assert jobs.prepare(name, name.encode(), check_after=0)

    def decide(message: corering.Undecided) -> Any:
        waiting.discard(message.transaction_id)
        return answers[message.transaction_id]

    async def check() -> None:
        async with aio.AsyncDatabase(db) as adb:
            await adb.queue("jobs").run_checker(lambda message: asyncio.sleep(0, decide(message)), idle_timeout=0)

    while waiting:
        asyncio.run(check()) if is_async else jobs.run_checker(decide, idle_timeout=0)
    assert [one.body for one in jobs.receive(9)] == [b"yes"] and (stats := jobs.stats()) and stats.prepared == 3
    with pytest.raises(corering.WrongStateError):
        jobs.commit("no")
    with pytest.raises(corering.UnknownIdError):
        jobs.commit("other")


def test_a_signal_interrupts_each_wait(db: corering.Database) -> None:
    jobs, cache, saga = db.queue("jobs"), db.cache(1), db.saga("s").step("a", print, compensate=None, timeout=3600)
    cache.lookup(b"k", lease=3600)
    saga.start(id="7")
    saga.claim()
    waits: list[Callable[[], object]] = [
        jobs.receive,
        jobs.check,
        saga.work,
        lambda: saga.wait("7"),
        lambda: cache.get_or_load(b"k", bytes),
    ]
    previous = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        for wait in waits:
            with pytest.raises(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, 0.1)
                wait()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
    jobs.send(b"a")
    assert jobs.receive(timeout=60)[0].attempt == 1


def test_a_cancelled_receive_keeps_no_message(db: corering.Database) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db, capacity=1) as adb:
            jobs = adb.queue("jobs")
            for has_won in (False, True):
                if has_won:
                    await jobs.send(b"a")
                waiting = asyncio.create_task(jobs.receive(visibility=3600))
                await asyncio.sleep(0)
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
            (message,) = await jobs.receive(timeout=60)
            assert message.attempt == 1
            async with adb.transaction() as tx:
                jobs.ack_in(tx, message)
            waiting = asyncio.create_task(jobs.receive())
            assert await adb.queues() == ["jobs"]
        with pytest.raises(corering.ClosedError):
            await waiting

    asyncio.run(main())


@pytest.mark.backends("directory")
def test_a_read_only_database_can_be_inspected(db: corering.Database) -> None:
    db.queue("jobs").send(b"a")
    db.saga("s").step("a").start(id="7")
    db.close()
    with corering.open(db.path, read_only=True) as again:
        assert again.queue("jobs").stats() and again.queue("jobs").dead_letters() == [] and again.saga("s").get("7")
        with pytest.raises(corering.ReadOnlyError):
            again.queue("jobs").receive()


@pytest.mark.parametrize("name", ["MessageQueue", "Saga", "Cache"])
def test_asyncio_has_the_same_methods(name: str) -> None:
    def methods(of: type) -> dict[str, list[str]]:
        return {name: list(inspect.signature(method).parameters) for name, method in inspect.getmembers(of) if name[0] != "_"}

    assert methods(getattr(corering, name)) == methods(getattr(aio, "Async" + name))


@pytest.mark.parametrize("ending", ["cancel", "close"])
def test_a_message_that_nobody_saw_costs_no_attempt(db: corering.Database, ending: str) -> None:
    jobs = db.queue("jobs")
    jobs.configure(max_attempts=1)
    sent = jobs.send_many([b"a", b"b"])

    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            waiting = asyncio.create_task(adb.queue("jobs").receive(2, visibility=3600))
            await asyncio.sleep(0)
            # The loop is busy while the messages are delivered.
            until(lambda: (stats := jobs.stats()) and stats.in_flight == 2)
            if ending == "cancel":
                waiting.cancel()
            else:
                await adb.close()
            with pytest.raises((asyncio.CancelledError, corering.ClosedError)):
                await waiting

    asyncio.run(main())
    assert jobs.dead_letters() == [] and [(got.id, got.attempt) for got in jobs.receive(2, timeout=0)] == [(one.id, 1) for one in sent]


def test_a_generator_may_reuse_its_buffer(db: corering.Database) -> None:
    def chunks() -> Iterator[bytearray]:
        buffer = bytearray(1)
        for byte in b"ab":
            buffer[0] = byte
            yield buffer

    async def read() -> object:
        async with aio.AsyncDatabase(db) as adb:
            return await adb.multi_get(chunks())  # type: ignore[arg-type]

    db.queue("jobs").send_many(chunks())
    assert [message.body for message in db.queue("jobs").receive(2)] == [b"a", b"b"]
    db.update((chunk, chunk) for chunk in chunks())
    assert db.multi_get(chunks()) == asyncio.run(read()) == [b"a", b"b"]
