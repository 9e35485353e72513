"""The completion queue and the message descriptor of an `AsyncDatabase`, polled by its event loop."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable
from typing import Any, Callable, Optional, TypeVar

from ._native import ffi, lib
from .admission import Admission
from .calls import BUSY_PAUSE_SECONDS
from .database import Database
from .errors import BusyError, ClosedError, check, last_error
from .locks import Session
from .operations import Operation, Result, result
from .settings import DurabilityLike, Guards, write_options
from .threads import Threads, shield

T = TypeVar("T")

_REAP_BATCH = 256

#: Makes a blocking call in another thread, and finishes it even if the task is cancelled.
Runner = Callable[[Callable[[], Any]], Awaitable[Any]]


class Completions:
    """Submits requests to a completion queue, and resolves a future for each."""

    def __init__(self, db: Database, capacity: int) -> None:
        self._db = db
        self._loop = asyncio.get_running_loop()
        self._capacity = capacity
        self._threads = Threads()
        queue = ffi.new("corering_queue **")
        check(lib.corering_queue_new(db._db, capacity, queue))
        self._queue: Any = queue[0]
        fd = ffi.new("int32_t *")
        check(lib.corering_queue_fd(self._queue, fd))
        self._fd = int(fd[0])
        self._results = ffi.new("corering_result[]", _REAP_BATCH)
        self._count = ffi.new("size_t *")
        self._open: dict[int, asyncio.Future[Result]] = {}
        self._admission = Admission()
        #: Tags in `_open` of waits on other parties, such as another transaction, and of lock and
        #: service waits, which can be cancelled.
        self._waits: set[int] = set()
        self._cancellable: set[int] = set()
        self._next = 0
        self._closing = False
        self._closed = False
        self._loop.add_reader(self._fd, self._reap)
        check(lib.corering_message_fd(db._db, fd))
        # A duplicate, because the database may be closed first, or be wrapped twice in one loop.
        self._message_file = open(os.dup(fd[0]), "rb", buffering=0)  # noqa: SIM115 (closed by `_stop_messages`)
        self._loop.add_reader(self._message_file, self._forward_messages)

    @staticmethod
    def _of_running_loop(db: Database) -> Completions:
        """The queue for coroutines that have no `AsyncDatabase`. It lives as long as the loop is open."""
        loop = id(asyncio.get_running_loop())
        queue: Optional[Completions] = db._home.loop_queues.get(loop)
        if queue is None:
            queue = db._home.loop_queues[loop] = Completions(db, 1024)
        return queue

    def _forward_messages(self) -> None:
        if not self._db._home.messages.forward():
            self._stop_messages()

    def _stop_messages(self) -> None:
        if not self._message_file.closed:
            self._loop.remove_reader(self._message_file)
            self._message_file.close()

    def _end(self) -> None:
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._fd)
            self._stop_messages()
            self._threads.stop()
            self._admission.wake(1)
            check(lib.corering_queue_free(self._queue))

    def __copy__(self) -> Completions:
        """A second object would free the handle of this one."""
        return self

    def __del__(self) -> None:
        if not getattr(self, "_closed", True):
            # The loop's reader kept this object alive, so the loop is gone too.
            lib.corering_queue_free(self._queue)
            if hasattr(self, "_message_file"):
                self._message_file.close()

    async def _in_thread(self, call: Callable[[], T]) -> T:
        if self._closing:
            raise closed_error()
        return await self._threads.run(call)

    async def _read(self, call: Callable[[], T]) -> T:
        """Like `_in_thread`, for a call that `Threads.read` may take."""
        if self._closing:
            raise closed_error()
        return await self._threads.read(call)

    async def _clean_up(self, call: Callable[[], T]) -> T:
        """Like `_in_thread`, but also after `close`, and to its end even if the task is cancelled."""
        return await shield(self._threads.run(call))

    def _check_usable(self) -> None:
        if self._closing:
            raise closed_error()
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("the database belongs to another event loop; use AsyncDatabase(db.database) in this one")

    async def _run(
        self,
        operation: Operation,
        durability: Optional[DurabilityLike],
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> Result:
        options = write_options(None, None, durability, 0, guard, session)
        return await self._submit(lambda at: self._send(operation, options, at))

    async def _submit(self, send: Callable[[int], int]) -> Result:
        at, outcome = await self._begin_in_turn(send)
        try:
            done = await outcome
        except asyncio.CancelledError:
            if at in self._open:
                # The write goes on, and `close` waits for it.
                self._open[at] = self._loop.create_future()
            raise
        if done.error is not None:
            raise done.error
        return done

    async def _await(self, send: Callable[[int], int]) -> Result:
        """Like `_submit`, for a wait that depends on others and may never end."""
        at, outcome = await self._begin(send)
        self._waits.add(at)
        try:
            done = await outcome
        finally:
            self._waits.discard(at)
        if done.error is not None:
            raise done.error
        return done

    async def _submit_from(self, runner: Runner, send: Callable[[int], int], *, is_wait: bool) -> Result:
        """Like `_submit` or `_await`, for a submission that may block. Only the submission takes a thread."""
        self._check_usable()
        at, self._next = self._next, self._next + 1
        # First, because the completion may be reaped before the runner returns.
        self._open[at] = outcome = self._loop.create_future()
        if is_wait:
            self._waits.add(at)
        try:
            while True:
                try:
                    await runner(lambda: check(send(at)))
                    break
                except BusyError:
                    await asyncio.sleep(BUSY_PAUSE_SECONDS)
                    self._check_usable()
            done: Result = await outcome
        finally:
            self._waits.discard(at)
            self._open.pop(at, None)
            if not outcome.cancel() and not outcome.cancelled():
                # Marks the error of `close` as retrieved.
                outcome.exception()
        if done.error is not None:
            raise done.error
        return done

    def _begin_in_turn(self, send: Callable[[int], int]) -> Awaitable[tuple[int, asyncio.Future[Result]]]:
        """Submits a request once the queue has a free slot."""
        self._check_usable()
        return self._admission.enter(lambda: self._try_begin(send))

    async def _begin(self, send: Callable[[int], int]) -> tuple[int, asyncio.Future[Result]]:
        """Submits a wait, which needs no slot."""
        while (begun := self._try_begin(send)) is None:
            await asyncio.sleep(BUSY_PAUSE_SECONDS)
        return begun

    def _try_begin(self, send: Callable[[int], int]) -> Optional[tuple[int, asyncio.Future[Result]]]:
        """Submits a request, unless the queue is full. Returns its tag and the future of its completion."""
        self._check_usable()
        at = self._next
        status = send(at)
        if status == lib.CORERING_ERROR_BUSY:
            return None
        if status < 0:
            raise last_error(status)
        self._next = at + 1
        future: asyncio.Future[Result] = self._loop.create_future()
        self._open[at] = future
        return at, future

    async def _cancel(self, at: int) -> None:
        while lib.corering_queue_cancel(self._queue, at) == lib.CORERING_ERROR_BUSY:
            await asyncio.sleep(0.001)

    def _send(self, operation: Operation, options: Any, at: int) -> int:
        op = ffi.new("corering_op *")
        kept: list[Any] = []
        operation.fill(op, kept, self._db._db)
        op.user_data = at
        return int(lib.corering_queue_submit(self._queue, op, 1, options, self._count))

    def _reap(self) -> None:
        check(lib.corering_queue_reap(self._queue, self._results, _REAP_BATCH, self._count))
        for at in range(self._count[0]):
            raw = self._results[at]
            future = self._open.pop(raw.user_data, None)
            done = result(raw)
            # The caller may have been cancelled. Its write took effect anyway.
            if future is not None and not future.done():
                future.set_result(done)
        self._admission.wake(self._count[0])


def closed_error() -> ClosedError:
    return ClosedError("the asynchronous database is closed", lib.CORERING_ERROR_CLOSED)
