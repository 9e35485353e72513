"""`Database.lock` and `Database.semaphore` behave between threads like their `threading` counterparts."""

from __future__ import annotations

import gc
import threading
import time
from collections.abc import Callable

import corering
import pytest
from corering.holding import Parties


def in_threads(count: int, work: Callable[[], object]) -> None:
    threads = [threading.Thread(target=work) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()


@pytest.mark.parametrize("shared", [True, False], ids=["one lock object", "an object for each time"])
def test_threads_exclude_each_other(db: corering.Database, shared: bool) -> None:
    lock = db.lock("counter")
    db[b"n"] = b"0"

    def add() -> None:
        for _ in range(25):
            with lock if shared else db.lock("counter") as held:
                db.put(b"n", b"%d" % (int(db[b"n"]) + 1), guard=held)

    in_threads(4, add)
    assert db[b"n"] == b"100" and not lock.held and db.locks() == []


def test_a_semaphore_limits_concurrent_holders(db: corering.Database) -> None:
    inside, most = 0, 0
    count, full = threading.Lock(), threading.Event()

    def enter() -> None:
        nonlocal inside, most
        with db.semaphore("three", 3):
            with count:
                inside += 1
                most = max(most, inside)
                if inside == 3:
                    full.set()
            full.wait(30)
            time.sleep(0.02)
            with count:
                inside -= 1

    in_threads(8, enter)
    assert most == 3
    # Permits are not reentrant: one thread can acquire several, and other threads can release them.
    permits = db.semaphore("three", 3)
    assert [permits.acquire(blocking=False) for _ in range(4)] == [True, True, True, False]
    in_threads(2, permits.release)
    assert permits.acquire(blocking=False) and permits.acquire(blocking=False) and not permits.acquire(blocking=False)
    for _ in range(3):
        permits.release()
    with pytest.raises(corering.NotHeldError):
        permits.release()
    assert db.locks() == []


def test_a_lock_is_reentrant_and_any_thread_can_release_it(db: corering.Database) -> None:
    lock = db.lock("l")
    with lock, db.lock("l") as again, db.lock("l", mode="shared"):
        assert again.token == lock.token
    assert lock.acquire()
    other: list[bool] = []
    in_threads(1, lambda: other.append(db.lock("l", blocking=False).acquire()))
    assert other == [False]
    in_threads(1, lambda: other.append(lock.release()))
    assert other == [False, True] and not lock.held and db.locks() == []


def test_threads_share_a_shared_lock_by_one_object(db: corering.Database) -> None:
    lock, all_in = db.lock("l", mode="shared"), threading.Barrier(3)
    tokens: list[int] = []

    def read() -> None:
        with lock:
            all_in.wait(60)
            tokens.append(lock.token)
            all_in.wait(60)

    in_threads(3, read)
    assert len(set(tokens)) == 3 and db.locks() == []


def test_a_lock_outlives_the_thread_that_took_it(db: corering.Database) -> None:
    lock = db.lock("l")
    in_threads(1, lock.acquire)
    in_threads(1, lambda: db.lock("forgotten").acquire())
    gc.collect()
    assert not db.lock("l", blocking=False).acquire() and not db.lock("forgotten", blocking=False).acquire()
    assert lock.release() and db.lock("l", blocking=False).acquire()


def test_sessions_of_finished_threads_are_reused(db: corering.Database) -> None:
    def take() -> None:
        with db.lock("l"):
            pass

    for _ in range(20):
        in_threads(1, take)
    assert len(db.sessions()) == 1
    in_threads(Parties.IDLE_MAX + 12, take)
    end = time.monotonic() + 30
    while len(db.sessions()) > Parties.IDLE_MAX:
        assert time.monotonic() < end
        time.sleep(0.01)


def test_a_deadlock_between_threads_is_reported(db: corering.Database) -> None:
    both, told = threading.Barrier(2), []

    def take(first: str, second: str) -> None:
        try:
            with db.lock(first):
                both.wait(60)
                with db.lock(second):
                    pass
        except corering.DeadlockError as error:
            told.append(error)

    threads = [threading.Thread(target=take, args=names) for names in (("a", "b"), ("b", "a"))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert len(told) == 1
