"""The keep-alive thread of a database, which renews its sessions and their locks.

Guards: the thread runs only while there are sessions, does not keep their owners from being
garbage-collected, and never waits for the disk. It is a real thread under gevent too. A group of a cluster
that does not answer delays the renewals of sessions by at most about half a ttl.
"""

from __future__ import annotations

import contextlib
import functools
import math
import threading
import time
import weakref
from typing import TYPE_CHECKING, Any, Callable, NamedTuple, Optional

from ._native import ffi, lib
from .errors import Error, error, last_error
from .greenlets import start_daemon_thread, unpatched

if TYPE_CHECKING:
    from .holding import Hold

#: The shortest time for which the first renewal of a pass waits for a server, in seconds.
_WAIT_MIN = 1.0
#: The shortest wait of any renewal.
_SHARE_MIN = 0.01
#: A failed renewal is repeated sooner, so that its lease outlasts an outage that ends in time.
_RETRY_AFTER = 0.25


class _Lease:
    """The renewals of a session or a hold."""

    def __init__(self, ttl: float) -> None:
        self.ttl = ttl
        #: When the last successful renewal was sent. The server counts the ttl from a later time.
        self.renewed_at = time.monotonic()
        self.due = self.renewed_at + ttl / 3
        self.has_failed = False
        #: The error of a denied renewal, until one succeeds.
        self.denied: Optional[Error] = None

    def has_expired(self) -> bool:
        return time.monotonic() > self.renewed_at + self.ttl

    def is_ended_by(self, status: int) -> bool:
        """Records the status of a renewal. A denied one is repeated for the ttl, because the permission may return."""
        if status >= 0:
            self.denied = None
        elif status == lib.CORERING_ERROR_DENIED:
            self.denied = last_error(status)
            return self.has_expired()
        return status < 0 and not lib.corering_status_is_retryable(status)


class _Renewal(NamedTuple):
    lease: _Lease
    is_lock: bool
    #: Returns whether it succeeded.
    send: Callable[[], bool]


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
        #: Whether a renewal may be waiting for its turn or its reply.
        self.is_busy = False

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
                self.is_busy = False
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
            self.is_busy = True
            self.wake(self._run_pass([renewal for keeper in keep_alives for renewal in keeper.renewals()]))

    def _run_pass(self, renewals: list[_Renewal]) -> float:
        """Returns the next due time. Once a renewal has failed, the others wait less for their replies:
        the locks that have not failed divide the time that is left, so that each gets its turn before it expires.
        """
        started = time.monotonic()
        wait = max(_WAIT_MIN, min((renewal.lease.ttl for renewal in renewals), default=0) / 3)
        end, short_wait = started + 1.5 * wait, wait / 5
        due = [it for it in renewals if it.lease.due - it.lease.ttl / 6 <= started]
        untried = [it.lease.renewed_at + it.lease.ttl for it in due if not it.lease.has_failed]
        turns_end = min([end, *(expiry for expiry in untried if expiry > started)])
        has_failure = any(it.lease.has_failed for it in renewals)
        for turn, (lease, is_lock, send) in enumerate(sorted(due, key=lambda it: (it.lease.has_failed, it.is_lock, it.lease.due))):
            if (now := time.monotonic()) < end:
                is_shared = has_failure and is_lock and not lease.has_failed
                share = max(_SHARE_MIN, (turns_end - now) / (len(untried) - turn + 1)) if is_shared else wait
                lib.corering_set_deadline(math.ceil(1000 * min(wait, share)))
                if is_renewed := send():
                    lease.renewed_at, lease.due = now, now + lease.ttl / 3
                else:
                    has_failure, wait, lease.due = True, short_wait, now + min(lease.ttl / 3, _RETRY_AFTER)
                lease.has_failed = not is_renewed
        return min((renewal.lease.due for renewal in renewals), default=math.inf)

    def _end(self, keys: list[Any]) -> None:
        for key in keys:
            lib.corering_session_end(self.db, key)


class KeepAlive:
    """Keeps one session alive, and its held locks that have a ttl: each is renewed at least three times in its ttl."""

    def __init__(self, thread: KeepAliveThread, key: Any, ttl: float) -> None:
        self._thread, self.key, self._lease = thread, key, _Lease(ttl)
        self.lost: Optional[Error] = None
        #: A hold without references can never be released, so it is no longer renewed.
        self._held: weakref.WeakKeyDictionary[Hold, _Lease] = weakref.WeakKeyDictionary()
        self.is_active = False
        #: A release was denied. That lock ends only with the session, so a denied renewal is then final.
        self.has_stranded_lock = False

    def start(self) -> None:
        self.is_active = True
        self._thread.add(self, self._lease.due)

    def stop(self, ends_session: bool = False) -> None:
        self.is_active = False
        self._thread.remove(self, ends_session)

    def has_expired(self) -> bool:
        """Whether the session's time to live has passed since its last renewal."""
        return self._lease.has_expired()

    def overdue(self, hold: Optional[Hold] = None) -> Optional[Error]:
        """An error while renewals of the session, or of `hold`, are denied, or none has succeeded for its time to live.
        Also once the lease has ended of a hold that is not renewed automatically.
        """
        lease = self._lease if hold is None else self._held.get(hold)
        if hold and not (lease and self.is_active) and not hold.session._is_detached and hold.tenure.has_expired():
            return error(lib.CORERING_ERROR_LEASE_EXPIRED, f"the lease of {hold.tenure.lease:g} s has ended")
        if lease and self.is_active and (denied := lease.denied):
            return denied
        if lease and self.is_active and (self._thread.is_busy or lease.has_failed) and lease.has_expired():
            return error(lib.CORERING_ERROR_DISCONNECTED, f"no renewal was answered for {lease.ttl:g} s, so others may hold the lock")
        return None

    def hold(self, hold: Hold, ttl: float) -> None:
        with self._thread.lock:
            self._held[hold] = lease = _Lease(ttl)
            if self.is_active:
                self._thread.wake(lease.due)

    def untrack(self, hold: Hold) -> None:
        with self._thread.lock:
            self._held.pop(hold, None)

    def renewals(self) -> list[_Renewal]:
        with self._thread.lock:
            locks = [_Renewal(lease, True, functools.partial(self._renew, hold, lease)) for hold, lease in self._held.items()]
        return [_Renewal(self._lease, False, self._renew_session), *locks]

    def _renew_session(self) -> bool:
        if not self.is_active:
            return True
        gives_up = self.has_stranded_lock and self._lease.denied is not None
        status: int = lib.CORERING_ERROR_DENIED if gives_up else lib.corering_session_keep_alive(self._thread.db, self.key)
        if gives_up or self._lease.is_ended_by(status):
            self.note_end(status)
        return status >= 0

    def note_end(self, status: int) -> None:
        """Records the loss of the session, unless it was closed meanwhile."""
        if self.is_active:
            self.lost = error(status, "the session could not be kept alive")
        self.stop()

    def _renew(self, hold: Hold, lease: _Lease) -> bool:
        token = hold.token
        if not self.is_active or hold not in self._held:
            return True
        status: int = lib.corering_lock_renew(self._thread.db, self.key, hold.name, len(hold.name), token, ffi.NULL)
        if status >= 0:
            hold.tenure.restart()
        if lease.is_ended_by(status):
            lost = last_error(status)
            with self._thread.lock:
                # An upgrade replaces the token, and restarts the lease itself.
                if hold not in self._held or hold.token != token or hold.upgrading:
                    return hold not in self._held or bool(status == lib.CORERING_ERROR_WRONG_TOKEN)
                hold.lost = lost
                del self._held[hold]
        return status >= 0
