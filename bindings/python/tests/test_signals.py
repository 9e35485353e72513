"""Signal handlers run while a call waits, and an interrupted call leaves no state behind."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import corering
import pytest
from corering import recipes


@pytest.fixture
def db_and_holder(db: corering.Database) -> Iterator[tuple[corering.Database, corering.Session]]:
    with db.session(ttl=60) as holder:
        holder.lock("held").acquire()
        yield db, holder


def with_lock(db: corering.Database, _: corering.Session) -> None:
    with db.lock("held"):
        pass


def for_update(db: corering.Database, _: corering.Session) -> None:
    with db.transaction() as tx:
        tx.get_for_update(b"kept")


def loop(db: corering.Database, _: corering.Session) -> None:
    with db.watch(b"nothing") as watch:
        for _event in watch:
            pass


WAITS: dict[str, Callable[[corering.Database, corering.Session], Any]] = {
    "with lock": with_lock,
    "acquire": lambda db, own: own.lock("held", timeout=60).acquire(),
    "semaphore": lambda db, own: db.semaphore("full", 1).acquire(),
    "for event in watch": loop,
    "watch.next": lambda db, own: db.watch().next(timeout=60),
    "next_loss": lambda db, own: own.next_loss(),
    "get_for_update": for_update,
    "campaign": lambda db, own: recipes.Election(db, own, "held").campaign(b"me"),
    "barrier": lambda db, own: recipes.Barrier("held").wait(own),
}


@pytest.mark.parametrize("what", WAITS)
def test_ctrl_c_ends_a_wait(db_and_holder: tuple[corering.Database, corering.Session], what: str) -> None:
    db, holder = db_and_holder
    holder.semaphore("full", 1).acquire()
    older = db.transaction()
    older.get_for_update(b"kept")
    heard: list[float] = []
    before = signal.signal(signal.SIGUSR1, lambda *_: heard.append(time.monotonic()))

    def poke() -> None:
        time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGUSR1)
        end = time.monotonic() + 30
        while not heard and time.monotonic() < end:
            time.sleep(0.01)
        time.sleep(0.15)
        interrupted.append(time.monotonic())
        os.kill(os.getpid(), signal.SIGINT)

    interrupted: list[float] = []
    poker = threading.Thread(target=poke)
    try:
        with db.session() as own:
            spent = time.process_time()
            with pytest.raises(KeyboardInterrupt):
                poker.start()
                WAITS[what](db, own)
            assert time.monotonic() - interrupted[0] < 10 and heard[0] < interrupted[0], "a handler that returns does not end the wait"
            assert time.process_time() - spent < 0.15, "it sleeps while it waits"
            poker.join()
            assert [(lock.holders, lock.waiters) for lock in db.locks()] == [(1, 0), (1, 0)]
    finally:
        signal.signal(signal.SIGUSR1, before)
        older.rollback()


class Alarm(Exception):
    pass


class RaisingHandler:
    """A signal handler that raises only while `armed`, so that it cannot interrupt the test's checks."""

    def __init__(self, number: int) -> None:
        self.number, self.armed, self.rung = number, False, 0

    def ring(self, *_: object) -> None:
        if self.armed:
            self.armed = False
            self.rung += 1
            raise Alarm

    def __enter__(self) -> RaisingHandler:
        self.before = signal.signal(self.number, self.ring)
        return self

    def __exit__(self, *_: object) -> None:
        signal.signal(self.number, self.before)


def test_a_grant_that_races_with_an_interrupt_is_released(db: corering.Database) -> None:
    lock = db.lock("l", durability="none")
    with db.session() as holder, RaisingHandler(signal.SIGUSR1) as handler:
        held = holder.lock("l", durability="none")
        for n in range(60):
            assert held.acquire()

            def release_and_signal(pause: float = n % 6 * 0.0002) -> None:
                while len(db.lock_info("l")) < 2:
                    time.sleep(0.0005)
                held.release()
                time.sleep(pause)
                os.kill(os.getpid(), signal.SIGUSR1)

            other = threading.Thread(target=release_and_signal)
            other.start()
            taken = False
            try:
                handler.armed = True
                taken = lock.acquire()
                handler.armed = False
            except Alarm:
                pass
            other.join()
            assert lock.held == taken and len(db.lock_info("l")) == taken
            if taken:
                lock.release()
    assert db.locks() == []


def test_no_change_is_lost_by_an_interrupt(db: corering.Database) -> None:
    def write() -> None:
        for n in range(200):
            with db.batch(durability="none") as batch:
                for part in range(3):
                    batch[b"%d/%d" % (n, part)] = b""
            time.sleep(0.001)

    seen: list[bytes] = []
    writer = threading.Thread(target=write)
    with db.watch() as watch, RaisingHandler(signal.SIGALRM) as handler:
        writer.start()
        calls = 0
        while len(seen) < 600:
            event = None
            # Every second call is uninterrupted, so that a slow machine makes progress.
            calls += 1
            if calls % 2:
                signal.setitimer(signal.ITIMER_REAL, 0.0002 * (calls % 9 + 1))
            try:
                handler.armed = calls % 2 == 1
                event = watch.next(timeout=60)
                handler.armed = False
            except Alarm:
                pass
            if event is not None:
                seen += [change.key for change in event.changes]
        signal.setitimer(signal.ITIMER_REAL, 0)
        writer.join()
        assert len(set(seen)) == 600 and handler.rung > 0


def test_an_interrupted_scan_or_mirror_has_no_gap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with corering.open(tmp_path / "db") as db, recipes.Mirror(db, b"") as mirror:
        db.update({b"%03d" % key: b"" for key in range(900)})
        db.delete_range(b"8")
        scan = db.scan()
        assert mirror.next(30)
        with monkeypatch.context() as patch:
            patch.setattr("corering.scanning.split_rows", interrupt)
            patch.setattr(corering.Change, "covers", interrupt)
            for call in (scan.__next__, mirror.next):
                with pytest.raises(KeyboardInterrupt):
                    call()
        for step in (scan.__next__, scan.prev, scan.count):
            with pytest.raises(corering.ClosedError, match="interrupted"):
                step()
        assert scan.seek() and mirror.next(0) and dict(scan) == mirror.entries and len(mirror.entries) == 800


def interrupt_within(function: str, events: Iterator[int], at: int) -> None:
    """A profile function stands for the handler. It raises at one of the calls and returns within a function."""

    def interrupt(frame: Any, event: str, _: object) -> None:
        # A handler runs at the start of a function, and after a call of a C function.
        if event in ("call", "c_return") and is_within(frame.f_back if event == "call" else frame) and next(events) == at:
            raise KeyboardInterrupt

    def is_within(frame: Any) -> bool:
        return frame is not None and (frame.f_code.co_name == function or is_within(frame.f_back))

    sys.setprofile(interrupt)


def test_an_interrupted_upgrade_leaves_the_lock_shared(db: corering.Database) -> None:
    def run(at: int) -> bool:
        events = itertools.count()
        with db.lock("l", mode="shared", durability="none") as lock:
            try:
                interrupt_within("upgrade", events, at)
                lock.upgrade()
            except KeyboardInterrupt:
                assert [(part.mode, part.count) for part in db.lock_info("l")] == [("shared", 1)], at
                db.put(b"k", b"v", guard=lock, durability="none")
            finally:
                sys.setprofile(None)
        assert not lock.held and db.lock_info("l") == [], at
        return next(events) > at

    assert next(at for at in itertools.count() if not run(at)) > 10


@pytest.mark.parametrize("outer", ["none", "same object", "other object"])
def test_an_interrupted_release_is_finished(db: corering.Database, outer: str) -> None:
    def run(at: int) -> bool:
        lock, events = db.lock("l", durability="none"), itertools.count()
        with {"none": contextlib.nullcontext(), "same object": lock, "other object": db.lock("l", durability="none")}[outer]:
            try:
                with contextlib.suppress(KeyboardInterrupt), lock:
                    interrupt_within("_release", events, at)
            finally:
                sys.setprofile(None)
            assert [part.count for part in db.lock_info("l")] == ([] if outer == "none" else [1]), at
        assert not lock.held and db.lock_info("l") == [], at
        return next(events) > at

    assert next(at for at in itertools.count() if not run(at)) > 10
