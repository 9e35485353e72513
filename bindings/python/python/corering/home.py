"""State shared by the objects of one database, and waits that signals can interrupt.

Guards: when the main thread waits (for a lock, a change or a key) and a signal handler raises, as
for Ctrl-C, the wait ends, and a lock granted at that moment is released. The library's own calls
are not interrupted by signals, so the main thread polls a completion queue's descriptor instead.
So do greenlets, for which gevent's `select.poll` lets the others run.
"""

from __future__ import annotations

import select
import threading
import time
import weakref
from typing import Any, Callable, Optional

from ._native import ffi, lib
from .deadlines import cleans_up
from .errors import Error, check
from .greenlets import is_cooperative, may_yield, new_poll
from .keeping import KeepAliveThread
from .messages import Messages
from .operations import Result, result
from .syncing import Syncs

#: Most waits end within this time, and then cost one call.
_FAST_WAIT_MS = 5

#: The `user_data` of every submission.
_TAG = 0


class Home:
    """What the objects of one database share."""

    def __init__(self, db: Any, path: str) -> None:
        self.db = db
        self.messages = Messages(db, path)
        #: Closing ends the threads' sessions, whose locks must not pass to a waiter of this database.
        self.is_closing = False
        #: By keyspace and name: a digest of the last memoized function's variables, and that function if it lives.
        self.memoized: dict[tuple[int, str], tuple[bytes, Callable[[], object]]] = {}
        self.reset()

    def reset(self) -> None:
        """Starts without watches, queues and sessions, as a forked child must."""
        #: The open watches.
        self.watches: weakref.WeakSet[object] = weakref.WeakSet()
        #: Completion queues, by the id of their event loop.
        self.loop_queues: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.keep_alive_thread = KeepAliveThread(self.db)
        self.syncs = Syncs()
        self._idle: list[_Queue] = []

    @staticmethod
    def must_poll() -> bool:
        """Whether a wait must not block in the library: the main thread runs the signal handlers,
        and under gevent any thread runs other greenlets.
        """
        return threading.current_thread() is threading.main_thread() or is_cooperative()

    def wait(self, submit: Callable[[Any], int], timeout_ms: Optional[int] = None) -> Optional[Result]:
        """Submits one operation with `submit(queue)` and waits for its completion. Returns None on
        timeout.
        """
        queue = self._queue()
        check(submit(queue.raw))
        # After a timeout or an exception a completion is still pending, so the queue is not reused.
        if not queue.wait(timeout_ms):
            return None
        return self._take_result(queue)

    def complete(self, submit: Callable[[Any], int]) -> Result:
        """Like `wait`, without a timeout. Raises the operation's error."""
        done = self.wait(submit)
        assert done is not None, "the wait has no timeout"
        if done.error is not None:
            raise done.error
        return done

    def wait_for_lock(self, submit: Callable[[Any], int], grant: Any) -> None:
        """Like `wait`, for a corering_grant. If a signal handler raises, the wait is cancelled.
        `grant` then has a token if the lock was granted first, and the caller must release it.
        """
        queue = self._queue()
        try:
            check(submit(queue.raw))
            queue.wait(None)
        except Error:
            raise
        except BaseException:
            queue.cancel()
            raise
        finally:
            done = queue.result[0]
            if queue.count[0] and done.status == lib.CORERING_OK:
                grant.count, grant.token = done.integer, done.version
        outcome = self._take_result(queue)
        if outcome.error is not None:
            raise outcome.error

    def _queue(self) -> _Queue:
        # A pool, because a signal handler may start a wait of its own during this thread's wait.
        try:
            queue = self._idle.pop()
        except IndexError:
            return _Queue(self.db)
        queue.count[0] = 0
        return queue

    def _take_result(self, queue: _Queue) -> Result:
        done = result(queue.result[0])
        self._idle.append(queue)
        return done


class _Queue:
    """A completion queue for one operation at a time."""

    def __init__(self, db: Any) -> None:
        out = ffi.new("corering_queue **")
        check(lib.corering_queue_new(db, 1, out))
        self.raw = ffi.gc(out[0], lib.corering_queue_free)
        self.result = ffi.new("corering_result *")
        #: 1 once the completion is in `result`.
        self.count = ffi.new("size_t *")
        self._accepted = ffi.new("size_t *")

    def wait(self, timeout_ms: Optional[int]) -> bool:
        """Waits for the completion. Returns false on timeout."""
        # An uncontended lock is granted during submission. Reap first, because waiting would start
        # by doing other threads' work.
        check(lib.corering_queue_reap(self.raw, self.result, 1, self.count))
        if not self.count[0]:
            # Even a short wait would stop the other greenlets.
            fast_ms = 0 if may_yield() else _FAST_WAIT_MS
            self._wait_in_library(fast_ms if timeout_ms is None else min(fast_ms, timeout_ms))
        end = None if timeout_ms is None else time.monotonic() + timeout_ms / 1000
        while not self.count[0]:
            left = None if end is None else max(0.0, end - time.monotonic()) * 1000
            in_time = bool(self._readable().poll(left))
            check(lib.corering_queue_reap(self.raw, self.result, 1, self.count))
            if not in_time:
                return bool(self.count[0])
        return True

    @cleans_up
    def cancel(self) -> None:
        """Cancels a lock or service wait and reaps its completion, if anything was submitted."""
        while lib.corering_queue_cancel(self.raw, _TAG) == lib.CORERING_ERROR_BUSY:
            time.sleep(0.001)
        if not self.count[0]:
            self._wait_in_library(int(lib.CORERING_WAIT_FOREVER))

    def _wait_in_library(self, wait_ms: int) -> None:
        check(
            lib.corering_queue_submit_and_wait(
                self.raw, ffi.NULL, 0, ffi.NULL, self._accepted, wait_ms, self.result, 1, self.count
            )
        )

    def _readable(self) -> select.poll:
        fd, poll = ffi.new("int32_t *"), new_poll()
        check(lib.corering_queue_fd(self.raw, fd))
        poll.register(int(fd[0]), select.POLLIN)
        return poll
