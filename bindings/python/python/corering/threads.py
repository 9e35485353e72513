"""The threads in which `corering.aio` makes blocking calls.

Guards: a call that another task may be waiting for, such as a step of a transaction that holds a
key, never waits for a thread. The loop's default executor is not used, because it is bounded and
the program may fill it with waits of its own.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from typing import Callable, Optional, TypeVar

T = TypeVar("T")

#: The most threads for reads, and the most other threads that are kept after a burst.
THREADS_MAX = 32


class Threads:
    """Two pools, whose threads start on demand. Cancelling a future does not stop a call that has started."""

    def __init__(self) -> None:
        self._readers: Optional[ThreadPoolExecutor] = None
        self._others: Optional[ThreadPoolExecutor] = None
        self._running = 0
        self._is_large = False

    def read(self, call: Callable[[], T]) -> asyncio.Future[T]:
        """For a call that waits only for the disk or the server. These may queue behind each other."""
        self._readers = self._readers or ThreadPoolExecutor(THREADS_MAX, "corering-read")
        return asyncio.get_running_loop().run_in_executor(self._readers, call)

    def run(self, call: Callable[[], T]) -> asyncio.Future[T]:
        """Starts `call` at once, in a new thread if none is idle."""
        self._others = self._others or ThreadPoolExecutor(sys.maxsize, "corering-call")
        future = asyncio.get_running_loop().run_in_executor(self._others, call)
        self._running += 1
        self._is_large |= self._running > THREADS_MAX
        future.add_done_callback(self._finished)
        return future

    def _finished(self, _: object) -> None:
        self._running -= 1
        # A pool never shrinks, so it is replaced after a burst.
        if self._is_large and not self._running:
            self.stop()

    def stop(self) -> None:
        """Lets the threads end after the calls that were submitted. A later call starts new ones."""
        for pool in (self._readers, self._others):
            if pool is not None:
                pool.shutdown(wait=False)
        self._readers = self._others = None
        self._is_large = False


async def in_new_thread(call: Callable[[], T]) -> T:
    """For a call that belongs to no open database."""
    threads = Threads()
    try:
        return await threads.run(call)
    finally:
        threads.stop()


def unlogged(work: Awaitable[T]) -> asyncio.Future[T]:
    """A future whose error asyncio does not log, although its task may be cancelled and never read it."""
    future = asyncio.ensure_future(work)
    future.add_done_callback(lambda _: future.cancelled() or future.exception())
    return future


def shield(work: Awaitable[T]) -> asyncio.Future[T]:
    """Like `asyncio.shield`, which logs an error that follows a cancellation."""
    inner = unlogged(work)
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def finish(_: object) -> None:
        if outer.done() or inner.cancelled():
            outer.cancel()
        elif (cause := inner.exception()) is not None:
            outer.set_exception(cause)
        else:
            outer.set_result(inner.result())

    inner.add_done_callback(finish)
    return outer
