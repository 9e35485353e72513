"""Sagas, their workers and the barriers."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Callable, Optional

import corering
import pytest
from corering import Task, aio

from .backends import until


def finish(worker: corering.Saga, id: str) -> corering.Run:
    while (stats := worker.stats()) and stats.active:
        worker.work(idle_timeout=0.005)
    return worker.wait(id, timeout=0)


def charge(task: Task) -> bytes:
    if task.attempt == 1:
        raise OSError("unreachable")
    if task.input == b"poor":
        raise corering.PermanentFailure("declined")
    return task.results["hold"] + b" paid"


@pytest.mark.parametrize("is_async", [False, True])
def test_a_tcc_confirms_in_order_or_cancels_in_reverse(db: corering.Database, is_async: bool) -> None:
    log: list[Task] = []

    def define(of: Any, hold: Callable[[Task], object]) -> Any:
        ends = {"confirm": log.append, "compensate": log.append}
        return of.saga("pay", tcc=True, backoff=0).step("hold", hold, **ends).step("charge", charge, **ends)

    async def main() -> list[corering.Run]:
        async with aio.AsyncDatabase(db) as adb:
            pay = define(adb, lambda _: asyncio.sleep(0, b"seat"))
            worker = asyncio.create_task(pay.work())
            runs = [await pay.wait((await pay.start(who)).id, timeout=120) for who in (b"rich", b"poor")]
        await worker
        return runs

    if is_async:
        rich, poor = asyncio.run(main())
    else:
        with ThreadPoolExecutor() as pool, db:
            pay = define(db, lambda _: b"seat")
            worker = pool.submit(pay.work)
            rich, poor = (pay.wait(pay.start(who).id, timeout=120) for who in (b"rich", b"poor"))
        worker.result()
    assert (rich.state, rich.results["charge"], poor.state, poor.cause) == ("completed", b"seat paid", "compensated", "declined")
    assert [f"{task.phase} {task.step}" for task in log] == ["confirm hold", "confirm charge", "compensate charge", "compensate hold"]


def test_a_compensation_that_did_not_run_is_never_done(db: corering.Database) -> None:
    old = db.saga("s", backoff=0, park_after=2).step("gone", max_attempts=1)
    with db.batch() as batch:
        started = old.start_in(batch, id="7")
    assert started.result and old.start(id="7").is_duplicate and db.sagas() == ["s"]
    run = finish(db.saga("s").step("other", print, compensate=None), "7")
    assert (run.state, run.phase) == ("parked", "compensate") and "no compensate handler" in run.last_error
    assert old.runs(parked=True) == [run] and old.runs(after="7") == []
    with pytest.raises(corering.WrongStateError):
        old.delete()
    old.resume("7")
    assert finish(db.saga("s").step("gone", print, compensate=lambda _: asyncio.sleep(0)), "7").state == "parked"
    old.resume("7")
    assert finish(db.saga("s").step("gone", print, compensate=None, retired=True), "7").state == "compensated"


def test_an_operator_aborts_and_skips(db: corering.Database) -> None:
    saga = db.saga("s").step("a")
    saga.start(id="7")
    saga.fail(saga.claim()[0])
    with pytest.raises(TimeoutError):
        saga.wait("7", timeout=0.01)
    saga.abort("7", "unwanted")
    saga.fail(saga.claim()[0], permanent=True)
    saga.resume("7", skip=True)
    assert saga.wait("7").cause == "unwanted" and saga.start() and saga.delete(force=True) and saga.get("7") is None
    with pytest.raises(corering.UnknownIdError):
        saga.wait("7")


def test_a_worker_outlives_a_stale_token(db: corering.Database) -> None:
    def slow(task: Task) -> bytes:
        saga.extend(task, 0.001)
        saga.complete(saga.claim(timeout=120)[0], b"successor")
        return b"late"

    saga: corering.Saga = db.saga("s", backoff=0).step("a", slow, compensate=None)
    assert finish(saga, saga.start().id).results == {"a": b"successor"}


@pytest.mark.parametrize("result", [7, bytes(2 << 20)], ids=["type", "size"])
def test_a_result_that_cannot_be_stored_compensates(db: corering.Database, result: object) -> None:
    saga = db.saga("s").step("a", lambda _: result, compensate=lambda _: result)
    run = finish(saga, saga.start().id)
    assert run.state == "compensated" and "bytes" in run.cause


def test_incomplete_definitions_are_refused(db: corering.Database) -> None:
    cases: list[tuple[bool, dict[str, Any]]] = [
        (False, {}),
        (True, {"compensate": None}),
        (False, {"compensate": None, "confirm": print}),
        (False, {"compensate": asyncio.sleep}),
    ]
    for tcc, handlers in cases:
        with pytest.raises(TypeError):
            db.saga("s", tcc=tcc).step("a", print, **handlers)
    with pytest.raises(ValueError, match="no handlers"):
        db.saga("s").step("a").work()


def test_a_cancelled_worker_gives_its_task_back(db: corering.Database) -> None:
    async def main() -> None:
        async def hang(_: Task) -> None:
            worker.cancel()
            await asyncio.Event().wait()

        async with aio.AsyncDatabase(db) as adb:
            saga = adb.saga("s", backoff=0).step("a", hang, compensate=None, timeout=3600)
            worker = asyncio.create_task(saga.work())
            await saga.start()
            await asyncio.wait([worker])
            assert worker.cancelled() and (await saga.claim(timeout=60))[0].attempt == 2

    asyncio.run(main())


def test_both_barriers_agree_on_every_sequence(db: corering.Database) -> None:
    def verdict(enter: Callable[..., corering.Verdict], *arguments: object) -> Optional[corering.Verdict]:
        with contextlib.suppress(corering.WrongStateError):
            return enter(*arguments)
        return None

    barrier, seen = corering.SqlBarrier(), set()
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        barrier.create_table(connection)
        for sequence in itertools.product(["action", "confirm", "compensate"], repeat=4):
            for phase in sequence:
                with connection, db.transaction(durability="none") as tx:
                    seen.add(expected := verdict(tx.barrier, str(sequence), phase))
                    assert verdict(barrier.enter, connection, str(sequence), phase) is expected, sequence
        assert seen == {None, *corering.Verdict} and barrier.prune(connection, 3600) == 0
        connection.execute("UPDATE corering_barrier SET updated_ms = 0")
        assert barrier.prune(connection, 3600) == 81
        connection.isolation_level = None
        with pytest.raises(ValueError, match="autocommit"):
            barrier.enter(connection, "id", "action")
        connection.execute("BEGIN")
        assert barrier.enter(connection, "id", "action")


def generator(_: object) -> Any:
    yield


async def async_generator(_: object) -> Any:
    yield


@pytest.mark.parametrize("function", [generator, async_generator])
def test_a_generator_function_is_refused_as_a_callback(db: corering.Database, function: Any) -> None:
    for phase in ("action", "compensate", "confirm"):
        handlers: dict[str, Any] = {"action": None, "compensate": None, "confirm": None, phase: function}
        with pytest.raises(TypeError, match="generator function"):
            db.saga("s", tcc=True).step("a", **handlers)
    for decorate in (db.transact, db.transactional):
        with pytest.raises(TypeError, match="generator function"):
            decorate(function)


def test_a_compensation_that_has_not_run_parks_its_run(db: corering.Database) -> None:
    def fail(_: Task) -> None:
        raise corering.PermanentFailure

    async def forgets_to_await(_: Task) -> object:
        return asyncio.sleep(0)

    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            handlers: list[Callable[[Task], object]] = [lambda task: generator(task), lambda task: async_generator(task), forgets_to_await]
            for number, handler in enumerate(handlers):
                saga = adb.saga(f"async {number}", park_after=1).step("a", fail, compensate=handler)
                await saga.start(id="1")
                assert await saga.work_one() and await saga.work_one()
                assert (await saga.wait("1", timeout=0)).state == "parked"

    saga = db.saga("blocking", park_after=1).step("a", fail, compensate=lambda task: generator(task))
    saga.start(id="1")
    assert saga.work_one() and saga.work_one() and saga.wait("1", timeout=0).state == "parked"
    asyncio.run(main())


def test_a_task_that_nobody_saw_costs_no_attempt(db: corering.Database) -> None:
    saga = db.saga("s").step("a", max_attempts=1)
    saga.start(id="7")

    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            waiting = asyncio.create_task(adb.saga("s").claim())
            await asyncio.sleep(0)
            # The loop is busy while the task is delivered.
            until(lambda: (stats := saga.stats()) and stats.claimed == 1)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting

    asyncio.run(main())
    assert [(task.phase, task.attempt) for task in saga.claim(timeout=0)] == [("action", 1)]


def test_barriers_can_be_listed_and_forgotten(db: corering.Database) -> None:
    ids = [f"s:{number:02}" for number in range(30)]

    def passes(id: str) -> bool:
        return db.transact(lambda tx: bool(tx.barrier(id, "action")))

    assert all(map(passes, ids)) and db.barriers() == ids and db.barriers(5, after=ids[9]) == ids[10:15]
    assert [db.forget_barrier(id) for id in [*ids[1:], ids[1]]] == [True] * 29 + [False]
    assert db.barriers() == ids[:1] and [passes(id) for id in ids[:2]] == [False, True]
