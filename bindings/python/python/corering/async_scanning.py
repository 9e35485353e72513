"""Scans and cursors for asyncio. Import them from `corering.aio`."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any, Callable, Optional, TypeVar

from .scanning import E, Scan
from .settings import BytesLike
from .starting import Starting
from .threads import shield, unlogged

if TYPE_CHECKING:
    from .aio import AsyncDatabase

T = TypeVar("T")


class AsyncScan(Starting[Scan[E]]):
    """The result of `AsyncDatabase.scan`. `async for` reads without blocking the loop, and
    `async with` gives an `AsyncCursor`. `await` returns a `Scan`.
    """

    __module__ = "corering.aio"

    def __init__(self, db: AsyncDatabase, make: Callable[[], Scan[E]]) -> None:
        #: Starts a call in another thread.
        self._start: Callable[[Callable[[], Any]], asyncio.Future[Any]] = db._threads.read
        self._make: Callable[[], Scan[E]] = make
        super().__init__(self._scan)

    async def _scan(self) -> Scan[E]:
        scan: Scan[E] = await self._start(self._make)
        return scan

    def __aiter__(self) -> AsyncIterator[E]:
        return _Entries(self._make, self._start, None)

    def _each(self, select: Callable[[E], T]) -> AsyncIterator[T]:
        return _Entries(self._make, self._start, select)

    async def __aenter__(self) -> AsyncCursor[E]:
        self._cursor: AsyncCursor[E] = AsyncCursor(await self._scan(), self._start)
        return self._cursor

    async def __aexit__(self, *_: object) -> None:
        self._cursor._close()


class _Entries(AsyncIterator[T]):
    """The iterator of `async for`. A generator would end at a cancelled step, as if it were complete."""

    def __init__(
        self, make: Callable[[], Scan[E]], start: Callable[[Callable[[], Any]], asyncio.Future[Any]], select: Optional[Callable[[E], T]]
    ) -> None:
        self._pages = _pages(make, select)
        self._start = start
        self._ready: Iterator[T] = iter(())
        #: Reads the next page, and outlives a cancelled step.
        self._reading: Optional[asyncio.Future[Optional[Iterator[T]]]] = None

    async def __anext__(self) -> T:
        while (entry := next(self._ready, None)) is None:
            reading = self._reading = self._reading or unlogged(self._start(functools.partial(next, self._pages, None)))
            await asyncio.wait([reading])
            # The end and an error are final.
            if (page := reading.result()) is None:
                raise StopAsyncIteration
            self._ready, self._reading = page, None
        return entry

    async def aclose(self) -> None:
        """The scan closes once no thread reads from it."""
        self._pages, self._ready, self._reading = iter(()), iter(()), None


def _pages(make: Callable[[], Scan[E]], select: Optional[Callable[[E], Any]]) -> Iterator[Iterator[Any]]:
    with contextlib.closing(make()) as scan:
        while scan._fill():
            yield scan._ready if select is None else map(select, scan._ready)


class AsyncCursor(AsyncIterator[E]):
    """A scan of one task that can seek and step back: `async with db.scan() as cursor:`. It reads
    in another thread. After a cancelled call, its position is unspecified until the next seek.
    """

    __module__ = "corering.aio"

    def __init__(self, scan: Scan[E], start: Optional[Callable[[Callable[[], Any]], asyncio.Future[Any]]] = None) -> None:
        self._scan: Scan[E] = scan
        self._start = start or (lambda call: asyncio.get_running_loop().run_in_executor(None, call))
        #: The last call in another thread, which outlives a cancelled task.
        self._running: Optional[asyncio.Future[Any]] = None

    async def seek(self, key: Optional[BytesLike] = None) -> bool:
        """Like `Scan.seek`."""
        return await self._in_thread(lambda: self._scan.seek(key))

    async def seek_back(self, key: Optional[BytesLike] = None) -> bool:
        """Like `Scan.seek_back`."""
        return await self._in_thread(lambda: self._scan.seek_back(key))

    async def prev(self) -> Optional[E]:
        """Like `Scan.prev`."""
        return await self._in_thread(self._scan.prev)

    async def next(self) -> Optional[E]:
        """The next entry, or None at the end."""
        await self._settle()
        entry: Optional[E] = next(self._scan._ready, None)
        if entry is None and await self._in_thread(self._scan._fill):
            entry = next(self._scan._ready)
        return entry

    async def __anext__(self) -> E:
        entry = await self.next()
        if entry is None:
            raise StopAsyncIteration
        return entry

    async def _settle(self) -> None:
        if self._running is not None and not self._running.done():
            await asyncio.wait([self._running])

    async def _in_thread(self, call: Callable[[], T]) -> T:
        await self._settle()
        self._running = running = self._start(call)
        result: T = await shield(running)
        return result

    def _close(self) -> None:
        """Closes the scan once no call is running, because closing would wait for that call."""
        if self._running is None or self._running.done():
            self._scan.close()
        else:
            self._running.add_done_callback(lambda _: self._scan.close())
