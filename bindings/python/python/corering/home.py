"""The handle of an open database as its objects know it, and waits during which signal handlers run.

Guards: a call of the main thread that waits for others (for a lock, a change, a key) ends when a signal's handler raises, such as for
Ctrl-C, and what was granted in that moment is given back. The library's own calls go on after a signal, so the wait is for the
descriptor of a completion queue, as Python waits for anything else.
"""

from __future__ import annotations

import select
import threading
import time
from typing import Any, Callable, Optional

from ._native import ffi, lib
from .errors import Error, check
from .keeping import KeeperThread
from .operations import Result, result

#: Most waits are over in this time, and then cost one call.
_AT_ONCE_MS = 5

#: Of a submission, as the program's own.
_TAG = 0


class Home:
    """What the objects of one database share."""

    def __init__(self, db: Any) -> None:
        self.db = db
        self.keeper_thread = KeeperThread(db)
        self._idle: list[_Queue] = []

    @staticmethod
    def hears_signals() -> bool:
        """Python runs the handlers of signals in its main thread alone; every other one can wait in the library."""
        return threading.current_thread() is threading.main_thread()

    def wait(self, submit: Callable[[Any], int], timeout_ms: Optional[int] = None) -> Optional[Result]:
        """Sends one operation off by `submit(queue)` and waits for its completion; none came within `timeout_ms`."""
        queue = self._queue()
        check(submit(queue.raw))
        # After a timeout or an exception the queue has a completion to come: it is given up with it.
        if not queue.wait(timeout_ms):
            return None
        return self._taken(queue)

    def wait_for_lock(self, submit: Callable[[Any], int], grant: Any) -> None:
        """As `wait`, for a corering_grant. If a signal's handler raises, the wait has left its place in the line, and `grant` has a token
        if the lock was granted before: the caller's to give back."""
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
        answer = self._taken(queue)
        if answer.error is not None:
            raise answer.error

    def _queue(self) -> _Queue:
        # The handler of a signal may wait as well, while this thread does.
        try:
            queue = self._idle.pop()
        except IndexError:
            return _Queue(self.db)
        queue.count[0] = 0
        return queue

    def _taken(self, queue: _Queue) -> Result:
        done = result(queue.result[0])
        self._idle.append(queue)
        return done


class _Queue:
    """A completion queue for one operation at a time."""

    def __init__(self, db: Any) -> None:
        made = ffi.new("corering_queue **")
        check(lib.corering_queue_new(db, 1, made))
        self.raw = ffi.gc(made[0], lib.corering_queue_free)
        self.result = ffi.new("corering_result *")
        #: 1 once the completion is in `result`.
        self.count = ffi.new("size_t *")
        self._accepted = ffi.new("size_t *")
        self._poll: Optional[select.poll] = None

    def wait(self, timeout_ms: Optional[int]) -> bool:
        """Until there is a completion; false if none came in time."""
        # What nobody else has is granted in the call that asks for it; waiting would first see to the work of others.
        check(lib.corering_queue_reap(self.raw, self.result, 1, self.count))
        if not self.count[0]:
            self._look(_AT_ONCE_MS if timeout_ms is None else min(_AT_ONCE_MS, timeout_ms))
        end = None if timeout_ms is None else time.monotonic() + timeout_ms / 1000
        while not self.count[0]:
            left = None if end is None else max(0.0, end - time.monotonic()) * 1000
            in_time = bool(self._readable().poll(left))
            check(lib.corering_queue_reap(self.raw, self.result, 1, self.count))
            if not in_time:
                return bool(self.count[0])
        return True

    def cancel(self) -> None:
        """Ends a wait for a lock and takes its completion, if anything was submitted."""
        while lib.corering_queue_cancel(self.raw, _TAG) == lib.CORERING_ERROR_BUSY:
            time.sleep(0.001)
        if not self.count[0]:
            self._look(int(lib.CORERING_WAIT_FOREVER))

    def _look(self, wait_ms: int) -> None:
        check(
            lib.corering_queue_submit_and_wait(
                self.raw, ffi.NULL, 0, ffi.NULL, self._accepted, wait_ms, self.result, 1, self.count
            )
        )

    def _readable(self) -> select.poll:
        if self._poll is None:
            fd = ffi.new("int32_t *")
            check(lib.corering_queue_fd(self.raw, fd))
            self._poll = select.poll()
            self._poll.register(int(fd[0]), select.POLLIN)
        return self._poll
