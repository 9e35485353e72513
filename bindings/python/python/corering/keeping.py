"""The keep-alive thread of a database, which renews its sessions and their locks.

Guards: the thread runs only while there are sessions, does not keep their owners from being
garbage-collected, and never waits for the disk. It is a real thread under gevent too.
"""

from __future__ import annotations

import contextlib
import functools
import math
import threading
import time
import weakref
from typing import TYPE_CHECKING, Any, Callable, Optional

from ._native import ffi, lib
from .errors import Error, error, last_error
from .greenlets import start_daemon_thread, unpatched

if TYPE_CHECKING:
    from .holding import Hold


class KeepAliveThread:
    """Serves all `KeepAlive`s in each pass. A pass also renews what is halfway to its renewal time, so
    more sessions do not mean more passes.
    """

    def __init__(self, db: Any) -> None:
        self.db = db
        self.renew_lock()
        #: Released to wake the thread.
        self._asleep = unpatched("_thread", "allocate_lock")()
        self._keep_alives: set[KeepAlive] = set()
        #: Keys of the sessions that are to be ended.
        self._retired: list[Any] = []
        self._wake_at = math.inf
        self._running = False
        #: The start of the first renewal since the last one that was answered.
        self.unanswered_since = math.inf

    def ask(self, renew: Callable[..., int], *arguments: object) -> int:
        self.unanswered_since = min(self.unanswered_since, time.monotonic())
        status = renew(self.db, *arguments)
        if status >= 0 or _is_permanent_error(status):
            self.unanswered_since = math.inf
        return status

    def renew_lock(self) -> None:
        # Reentrant, since the garbage collector may run while it is held and call `KeepAlive.stop`.
        self.lock = unpatched("_thread", "RLock")()

    def add(self, keeper: KeepAlive, due: float) -> None:
        with self.lock:
            if not self._running:
                start_daemon_thread(self._run, "corering-session")
                self._running = True
            self._keep_alives.add(keeper)
            self.wake(due)

    def remove(self, keeper: KeepAlive, ends_session: bool = False) -> None:
        with self.lock:
            if keeper in self._keep_alives:
                self._keep_alives.discard(keeper)
                if ends_session:
                    self._retired.append(keeper.key)
                if ends_session or not self._keep_alives:
                    self.wake(0)

    def wake(self, due: float) -> None:
        """Schedules a pass no later than `due`."""
        with self.lock:
            if due < self._wake_at:
                self._wake_at = due
                with contextlib.suppress(RuntimeError):
                    self._asleep.release()

    def _run(self) -> None:
        while True:
            while (left := self._wake_at - time.monotonic()) > 0 and (self._keep_alives or self._retired):
                self._asleep.acquire(timeout=min(left, threading.TIMEOUT_MAX))
            with self.lock:
                self._wake_at = math.inf
                keep_alives = self._keep_alives.copy()
                retired, self._retired = self._retired, []
                if not keep_alives and not retired:
                    self._running = False
                    return
            if retired:
                # Ending a session waits for the disk. If no thread can start, as during interpreter
                # exit, the sessions expire instead.
                with contextlib.suppress(RuntimeError):
                    start_daemon_thread(functools.partial(self._end, retired), "corering-session-end")
            self.wake(min((keeper.renew_due() for keeper in keep_alives), default=math.inf))

    def _end(self, keys: list[Any]) -> None:
        for key in keys:
            lib.corering_session_end(self.db, key)


class KeepAlive:
    """Keeps one session alive, and its held locks that have a ttl: each is renewed at least three times in its ttl."""

    def __init__(self, thread: KeepAliveThread, key: Any, ttl: float) -> None:
        self._thread, self.key, self._ttl = thread, key, ttl
        self._opened_at = time.monotonic()
        self._due = self._opened_at + ttl / 3
        self.lost: Optional[Error] = None
        #: When each hold is due for renewal. A hold without references can never be released, so it
        #: is no longer renewed.
        self._held: weakref.WeakKeyDictionary[Hold, float] = weakref.WeakKeyDictionary()
        self._is_active = False

    def start(self) -> None:
        self._is_active = True
        self._thread.add(self, self._due)

    def stop(self, ends_session: bool = False) -> None:
        self._is_active = False
        self._thread.remove(self, ends_session)

    def overdue(self, hold: Optional[Hold] = None) -> Optional[Error]:
        """An error while renewals have had no answer for the time to live of the session, or of `hold`."""
        since, ttl = (self._opened_at, self._ttl) if hold is None else (hold.granted_at, hold.ttl or math.inf)
        if self._is_active and time.monotonic() > max(since, self._thread.unanswered_since) + ttl:
            return error(lib.CORERING_ERROR_DISCONNECTED, f"no renewal was answered for {ttl:g} s, so others may hold the lock")
        return None

    def hold(self, hold: Hold, ttl: float) -> None:
        with self._thread.lock:
            self._held[hold] = due = time.monotonic() + ttl / 3
            if self._is_active:
                self._thread.wake(due)

    def untrack(self, hold: Hold) -> None:
        with self._thread.lock:
            self._held.pop(hold, None)

    def renew_due(self) -> float:
        """Renews what is at least halfway to its renewal time. Returns the next due time."""
        if not self._is_active:
            return math.inf
        now = time.monotonic()
        if now >= self._due - self._ttl / 6:
            status = self._thread.ask(lib.corering_session_keep_alive, self.key)
            if _is_permanent_error(status):
                # Unless it was closed meanwhile.
                if self._is_active:
                    self.lost = error(status, "the session could not be kept alive")
                self.stop()
                return math.inf
            self._due = now + self._ttl / 3
        with self._thread.lock:
            due = [(hold, hold.token) for hold, at in self._held.items() if now >= at - (hold.ttl or 0.0) / 6]
            for hold, _ in due:
                self._held[hold] = now + (hold.ttl or 0.0) / 3
            next_due = min([self._due, *self._held.values()])
        for hold, token in due:
            self._renew(hold, token)
        return next_due

    def _renew(self, hold: Hold, token: int) -> None:
        status = self._thread.ask(lib.corering_lock_renew, self.key, hold.name, len(hold.name), token, ffi.NULL)
        if _is_permanent_error(status):
            lost = last_error(status)
            with self._thread.lock:
                # The lock is lost, unless it was released meanwhile or an upgrade changed its
                # token.
                if hold in self._held and hold.token == token and not hold.upgrading:
                    del self._held[hold]
                    hold.lost = lost


def _is_permanent_error(status: int) -> bool:
    return status < 0 and not lib.corering_status_is_retryable(status)
