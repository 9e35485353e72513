"""Bulk loads for asyncio. Import them from `corering.aio`."""

from __future__ import annotations

import asyncio
import datetime
from collections.abc import AsyncIterable
from types import TracebackType
from typing import TYPE_CHECKING, Callable, Optional, Union

from .loading import PROGRESS_SECONDS, Chunk, LoadBase, LoadProgress
from .settings import Buffer, BytesLike, Entries, KeyspaceLike, Span

if TYPE_CHECKING:
    from .aio import AsyncDatabase
    from .database import Database


class AsyncLoad(LoadBase):
    """Like `Load`, for `async with`. The library's work runs in another thread, and the progress
    callback in the event loop.

    Cancelling a task that waits in `put` or `update` fails the load. A commit that has begun is
    completed; `version` tells whether it succeeded.
    """

    __module__ = "corering.aio"

    def __init__(self, db: AsyncDatabase, is_sorted: bool, progress: Optional[Callable[[LoadProgress], object]]) -> None:
        super().__init__(db.database, is_sorted, progress)
        self._async_db = db
        #: Keeps the chunks of concurrent tasks in order.
        self._sending = asyncio.Lock()

    @staticmethod
    def _begins_at_once(db: Database) -> bool:
        """A connected or shared database needs a round trip, which the first chunk makes."""
        return not db._remote

    async def _report(self) -> None:
        if self._callback is not None:
            self._callback(await self._async_db._threads.run(lambda: self.progress) if self._database._remote else self.progress)

    async def put(
        self,
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
    ) -> None:
        """Like `Load.put`."""
        full = self._add(key, value, ttl, expires_at, keyspace)
        if full is not None:
            await self._flush(full)

    async def update(self, entries: Union[Entries, AsyncIterable[tuple[BytesLike, Buffer]]], /, *, keyspace: KeyspaceLike = 0) -> None:
        """Like `Load.update`, and also takes an asynchronous iterable."""
        with self._failing():
            if isinstance(entries, AsyncIterable):
                async for key, value in entries:
                    await self.put(key, value, keyspace=keyspace)
            else:
                for chunk in self._add_many(entries, keyspace):
                    await self._flush(chunk)

    async def _flush(self, chunk: Chunk) -> None:
        with self._failing():
            async with self._sending:
                self._check_open()
                await self._async_db._in_thread(lambda: self._send(chunk))
        await self._report()

    async def commit(self) -> int:
        """Like `Load.commit`."""
        if self.version is not None:
            return self.version
        await self._flush(self._take_chunk())
        # Other tasks may have added entries meanwhile.
        while self._chunk.cells or self._sending.locked():
            await self._flush(self._take_chunk())
        with self._committing():
            commit = self._async_db._threads.run(self._commit)
            try:
                while (await asyncio.wait([commit], timeout=PROGRESS_SECONDS))[1]:
                    await self._report()
            finally:
                await asyncio.wait([commit])
            version = commit.result()
        await self._report()
        return version

    async def close(self) -> None:
        """Like `Load.close`."""
        await self._async_db._clean_up(self._close)

    async def __aenter__(self) -> AsyncLoad:
        return self

    async def __aexit__(self, kind: Optional[type[BaseException]], error: Optional[BaseException], trace: Optional[TracebackType]) -> None:
        try:
            if kind is None and self._final is None:
                await self.commit()
        finally:
            await self.close()
