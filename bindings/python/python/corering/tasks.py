"""The asynchronous batches, sessions, watches, transactions and locks. Import them from `corering.aio`."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Coroutine
from types import TracebackType
from typing import TYPE_CHECKING, Any, Callable, Literal, Optional, TypeVar, Union, overload

from ._native import lib
from .async_scanning import AsyncScan
from .batch import Batch
from .errors import BusyError, ClosedError, InvalidHandleError
from .locks import Lock, Session
from .operations import Result
from .ranges import Selection
from .settings import (
    BytesLike,
    DurabilityLike,
    FullEntry,
    Guards,
    KeyspaceLike,
    Value,
    as_bytes,
    read_options,
)
from .starting import Starting
from .threads import shield
from .transactions import How, TransactionBase, scan
from .updates import resolve
from .watching import Event, Watch

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from .aio import AsyncDatabase

T = TypeVar("T")


class AsyncBatch(Batch):
    """A batch, which the tasks of one loop may share. `async with` commits it without blocking the loop.
    A plain `with`, `commit` and `flush` block the loop.
    """

    def __init__(self, db: AsyncDatabase, durability: Optional[DurabilityLike], guard: Optional[Guards]) -> None:
        super().__init__(db._db._db, durability, guard, db._db)
        self._async_db = db

    @functools.cached_property
    def _async_turn(self) -> asyncio.Lock:
        """Created in a coroutine, because Python 3.9 binds it to a loop at once."""
        return asyncio.Lock()

    def _turn(self) -> contextlib.AbstractContextManager[None]:
        if "_async_turn" in vars(self) and self._async_turn.locked():
            raise BusyError("the batch is being flushed by a task", lib.CORERING_ERROR_BUSY)
        return super()._turn()

    async def aflush(self) -> int:
        """Like `flush`, without blocking the loop. Writes that are added meanwhile stay in the batch."""
        async with self._async_turn:
            await self._await_cancelled_commit()
            return await self._async_db._commit(self, self._unflushed(), is_flush=True)

    async def _await_cancelled_commit(self) -> None:
        """The batch counts the writes of such a commit as committed, so it must learn of a failure."""
        if self._cancelled is None:
            return
        outcome, updates, is_first = self._cancelled
        done = await asyncio.shield(outcome)
        if done.error is None:
            resolve(updates, done.value)
            self.version = done.version
        elif done.error.may_have_committed or not is_first:
            raise done.error
        else:
            self._uncommitted = None
        self._in_doubt = self._cancelled = None

    async def __aenter__(self) -> AsyncBatch:
        self._enter_block()
        return self

    async def __aexit__(
        self, kind: Optional[type[BaseException]], error: Optional[BaseException], trace: Optional[TracebackType]
    ) -> None:
        try:
            if kind is None:
                async with self._async_turn:
                    await self._await_cancelled_commit()
        except BaseException:
            self._leave_block(commits=False)
            raise
        writes = self._leave_block(commits=kind is None)
        if writes is not None:
            await self._async_db._commit(self, writes)


class OpeningSession(Starting[Session]):
    """The result of `AsyncDatabase.session`: an awaitable, and an async context manager that closes
    the session.
    """

    def __init__(self, db: AsyncDatabase, begin: Callable[[], Coroutine[Any, Any, Session]]) -> None:
        self._db = db
        super().__init__(begin)

    async def __aenter__(self) -> Session:
        self._session = await self
        return self._session

    async def __aexit__(self, *_: object) -> None:
        await self._db._clean_up(self._session.close)


class AsyncWatch:
    """A watch of one task: `async for` waits without a thread."""

    def __init__(self, db: AsyncDatabase, watch: Watch) -> None:
        self._db, self._watch = db, watch
        db._watches.add(self)

    async def next(self) -> Event:
        """The next event."""
        while True:
            event = self._watch.next(timeout=0)
            if event is not None:
                return event
            handle = self._watch._watch
            await self._db._await(lambda at: int(lib.corering_queue_watch(self._db._queue, handle, at)))  # noqa: B023 (called at once)

    @property
    def progress(self) -> int:
        """Like `Watch.progress`."""
        return self._watch.progress

    def close(self) -> None:
        """Closes the watch and wakes a task that waits on it."""
        self._watch.close()

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Event:
        try:
            return await self.next()
        except (ClosedError, InvalidHandleError):
            raise StopAsyncIteration from None

    async def __aenter__(self) -> AsyncWatch:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class AsyncTransaction(TransactionBase):
    """A transaction of one task.

    Reads may suspend, and writes do not. Cancelling the task inside the block rolls the transaction
    back. A task that is cancelled during the commit does not learn the outcome: call
    `AsyncDatabase.fate`.
    """

    #: The commit version, once it has committed; 0 if it wrote nothing.
    version: Optional[int] = None

    def __init__(self, db: AsyncDatabase, how: How, again: int = 0) -> None:
        super().__init__(db._db._home, how, again, db._db)
        self._async_db = db

    async def _call(self, call: Callable[[], T]) -> T:
        """Makes a call that blocks only on a connected or shared database."""
        return call()

    async def _queue(self, send: Callable[[int], int], *, is_wait: bool) -> Result:
        """Submits a request to the completion queue, and waits for its result."""
        return await (self._async_db._await if is_wait else self._async_db._submit)(send)

    @overload
    async def get(self, key: BytesLike, default: None = None, *, keyspace: KeyspaceLike = 0) -> Optional[bytes]: ...
    @overload
    async def get(self, key: BytesLike, default: T, *, keyspace: KeyspaceLike = 0) -> Union[bytes, T]: ...
    async def get(self, key: BytesLike, default: Any = None, *, keyspace: KeyspaceLike = 0) -> Any:
        """The value as the transaction sees it, own writes included, or `default`."""
        await self._async_db._make_resident(key, keyspace)
        return await self._call(lambda: self._get(lib.corering_tx_get, key, default, keyspace))

    async def get_value(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[Value]:
        """The value with its version and expiry, or None."""
        await self._async_db._make_resident(key, keyspace)
        return await self._call(lambda: self._value(lib.corering_tx_get, key, keyspace))

    @overload
    async def get_for_update(self, key: BytesLike, default: None = None, *, keyspace: KeyspaceLike = 0) -> Optional[bytes]: ...
    @overload
    async def get_for_update(self, key: BytesLike, default: T, *, keyspace: KeyspaceLike = 0) -> Union[bytes, T]: ...
    async def get_for_update(self, key: BytesLike, default: Any = None, *, keyspace: KeyspaceLike = 0) -> Any:
        """Locks the key and returns its latest value. No other transaction can change or lock the
        key until this one ends.
        """
        key = as_bytes(key)
        await self._async_db._make_resident(key, keyspace)
        options = read_options(self._db, keyspace)
        queue = self._async_db._queue

        def send(at: int) -> int:
            return int(lib.corering_queue_get_for_update(queue, self._tx, key, len(key), options, at))

        found = (await self._queue(send, is_wait=True)).value
        return default if found is None else found

    async def _wait_turn(self) -> None:
        queue = self._async_db._queue
        await self._queue(lambda at: int(lib.corering_queue_wait_turn(queue, self._tx, at)), is_wait=True)

    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[False] = False, **range_: Any) -> AsyncScan: ...
    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[True], **range_: Any) -> AsyncScan[FullEntry]: ...
    def scan(self, prefix: Optional[BytesLike] = None, **range_: Any) -> AsyncScan[Any]:
        """Like `AsyncDatabase.scan`, as the transaction sees it, read a page at a time."""
        entries: AsyncScan[Any] = AsyncScan(self._async_db, lambda: scan(self, prefix, **range_))
        entries._start = self._async_db._threads.run
        return entries

    async def count(self, prefix: Optional[BytesLike] = None, *, keyspace: KeyspaceLike = 0, **range_: Unpack[Selection]) -> int:
        """Like `Transaction.count`, in another thread."""
        return await self._async_db._in_thread(lambda: self._count(prefix, keyspace, range_))

    async def commit(self) -> int:
        """Commits, and returns the commit version once it is durable and visible on all shards; 0
        if it wrote nothing.
        """
        queue = self._async_db._queue
        with self._committing():
            done = await self._queue(lambda at: self._send(queue, at), is_wait=False)
        resolve(self._updates, done.value)
        self.version = done.version
        return done.version

    async def prepare(self, name: Union[str, BytesLike]) -> None:
        """Like `Transaction.prepare`, in another thread. After a cancellation, roll the name back."""
        await self._async_db._in_thread(lambda: self._prepare(name))

    def _send(self, queue: Any, at: int) -> int:
        status = int(lib.corering_queue_commit(queue, self._tx, at))
        if status != lib.CORERING_ERROR_BUSY:
            self._open = False
        return status

    async def __aenter__(self) -> AsyncTransaction:
        return self

    async def __aexit__(
        self, kind: Optional[type[BaseException]], error: Optional[BaseException], trace: Optional[TracebackType]
    ) -> None:
        try:
            if kind is None and self._open:
                await self.commit()
        except GeneratorExit:
            # The coroutine is being destroyed, and can no longer await.
            self._open = False
            raise
        finally:
            if self._open:
                await self._call(self._abandon)
            else:
                self._abandon()


class RemoteTransaction(AsyncTransaction):
    """On a connected or shared database, awaited calls make their round trips in another thread. The
    transaction therefore begins at `async with`, or else at its first use.
    """

    def _begin(self, how: How, again: int) -> None:
        self._arguments = how, again
        self._turn = asyncio.Lock()
        #: How many calls run, or wait for their turn.
        self._calls = 0

    @functools.cached_property
    def _tx(self) -> Any:
        super()._begin(*self._arguments)
        return self.__dict__["_tx"]

    @property
    def open(self) -> bool:
        # A commit may still be on its way to another thread.
        return self._open and not self._committed

    async def _call(self, call: Callable[[], T]) -> T:
        """Runs one call at a time, each to its end even if the task is cancelled."""

        async def run() -> T:
            try:
                async with self._turn:
                    # A transaction that has not begun holds nothing, so it may queue for a thread.
                    threads = self._async_db._threads
                    return await (threads.run if "_tx" in self.__dict__ else threads.read)(call)
            finally:
                self._calls -= 1

        self._calls += 1
        return await shield(run())

    async def _queue(self, send: Callable[[int], int], *, is_wait: bool) -> Result:
        if self._has_written and not is_wait and not self._calls:
            # The loop's own thread submits the commit, so that later writes follow it.
            return await super()._queue(send, is_wait=False)
        # With several groups, the first submission begins the transaction at the server.
        return await self._async_db._submit_from(self._call, send, is_wait=is_wait)

    async def __aenter__(self) -> AsyncTransaction:
        if "_tx" not in self.__dict__:
            await self._call(functools.partial(super()._begin, *self._arguments))
        return self


class AsyncLock:
    """A lock or semaphore for `async with`. Tasks may share it: each block has its own hold.

    Cancelling a task while it waits cancels the wait, and releases a grant that arrived at the same
    time.
    """

    def __init__(self, db: AsyncDatabase, session: Optional[Session], make: Callable[[Session], Lock]) -> None:
        self._db = db
        self._session = session
        self._make = make
        #: The holds and the tasks that took them, oldest first.
        self._holds: list[tuple[Optional[asyncio.Task[Any]], Lock]] = []

    async def __aenter__(self) -> Lock:
        session = self._session
        if session is None and self._db._db._remote:
            session = await self._db.session(transient=True)
        elif session is None:
            # Does not wait: a transient session is not stored.
            session = self._db._db.session(transient=True)
        try:
            lock = self._make(session)
            await self._db._acquire(lock)
        except BaseException:
            if self._session is None:
                # Its error must not replace a cancellation.
                await self._db._clean_up(session.end_quietly)
            raise
        self._holds.append((asyncio.current_task(), lock))
        return lock

    async def __aexit__(self, *_: object) -> None:
        if not self._holds:
            return
        # A block may end in another task, as in a fixture or a generator. It then ends the oldest hold,
        # which is nobody's successor. Of holds that can coexist, it prefers that of a finished task.
        own = [hold for hold in self._holds if hold[0] is asyncio.current_task()]
        finished = [hold for hold in self._holds if not hold[1]._is_exclusive and (hold[0] is None or hold[0].done())]
        hold = own[-1] if own else (finished or self._holds)[0]
        self._holds.remove(hold)
        lock = hold[1]
        if self._session is None:
            # Ending the session releases the lock, in one write.
            lock._is_released = True
            await self._db._clean_up(lock.session.close)
        else:
            await shield(self._db._release(lock))


# Show these classes under the module that exports them.
for _class in (AsyncBatch, AsyncLock, AsyncTransaction, AsyncWatch):
    _class.__module__ = "corering.aio"
