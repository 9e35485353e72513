"""The asyncio API, built on a completion queue.

Writes are submitted to the queue, the event loop polls its descriptor, and completions resolve
futures. Reads need no other thread and wait for no write, so they run directly in the event loop's
thread; those of a connected or shared database run in another thread (threads.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import functools
import os
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, Callable, Literal, Optional, TypeVar, Union, overload

from . import connecting, maintenance
from ._native import ffi, lib
from .async_keyspaces import AsyncKeyspace as AsyncKeyspace
from .async_loading import AsyncLoad as AsyncLoad
from .async_scanning import AsyncCursor as AsyncCursor
from .async_scanning import AsyncScan as AsyncScan
from .batch import Writes
from .caching import AsyncCache as AsyncCache
from .calls import Name
from .completions import Completions, closed_error
from .database import Batch, Database, Snapshot, open_database
from .errors import BusyError, ClosedError, DeniedError, Error, NotHeldError
from .loading import LoadProgress
from .locks import DEFAULT_TTL, Lock, LockEntry, LockPart, Loss, Session, SessionInfo, SessionKey, session_options
from .maintenance import Report
from .operations import Operation, Result
from .prepared import PreparedTransaction
from .queues import AsyncMessageQueue as AsyncMessageQueue
from .ranges import Bounds, Selection
from .reading import Reader
from .resident import ResidentReader
from .sagas import AsyncSaga as AsyncSaga
from .sagas import SagaOptions
from .settings import (
    RAISES,
    Buffer,
    BytesLike,
    Condition,
    DurabilityLike,
    Entries,
    Entry,
    Estimate,
    FullEntry,
    Guards,
    KeyspaceLike,
    PutIf,
    Span,
    Stats,
    Value,
    as_bytes,
    guard_list,
    milliseconds,
    pairs,
    write_options,
)
from .starting import Starting
from .tasks import AsyncBatch as AsyncBatch
from .tasks import AsyncLock as AsyncLock
from .tasks import AsyncTransaction as AsyncTransaction
from .tasks import AsyncWatch as AsyncWatch
from .tasks import OpeningSession, RemoteTransaction
from .threads import in_new_thread
from .transactions import How, pause
from .updates import Deferred, resolve

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec, Unpack

    P = ParamSpec("P")

T = TypeVar("T")


class AsyncDatabase(Completions):
    """A database for coroutines of one event loop. Get one from `corering.aio.open`, or wrap one:
    `AsyncDatabase(db)`.

    At most `capacity` writes are in flight; further ones wait. Tasks that wait for a lock, a key or
    a change do not count.
    """

    def __init__(self, db: Database, *, capacity: int = 1024, owns: bool = False) -> None:
        super().__init__(db, capacity)
        self._owns = owns
        # A subclass may override the reads.
        self._resident: Reader = ResidentReader(db) if db.__class__ is Database else db
        self._transaction_class = RemoteTransaction if db._remote else AsyncTransaction
        self._watches: weakref.WeakSet[AsyncWatch] = weakref.WeakSet()
        self._shutdown: Optional[asyncio.Task[None]] = None

    @property
    def database(self) -> Database:
        """The same database for threads and for code that is not asynchronous. Its writes block."""
        return self._db

    @property
    def path(self) -> str:
        return self._db.path

    @property
    def shards(self) -> int:
        return self._db.shards

    @property
    def closed(self) -> bool:
        return self._closing or self._db.closed

    # -- reads --

    @overload
    async def get(self, key: BytesLike, default: None = None, *, keyspace: KeyspaceLike = 0) -> Optional[bytes]: ...
    @overload
    async def get(self, key: BytesLike, default: T, *, keyspace: KeyspaceLike = 0) -> Union[bytes, T]: ...
    async def get(self, key: BytesLike, default: Any = None, *, keyspace: KeyspaceLike = 0) -> Any:
        """Returns the value of a key, or `default`. Sees every acknowledged write."""
        if self._db._remote:
            return await self._read(lambda: self._db.get(key, default, keyspace=keyspace))
        try:
            return self._resident.get(key, default, keyspace=keyspace)
        except BusyError:
            await self._load(key, keyspace)
        return self._db.get(key, default, keyspace=keyspace)

    async def get_value(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[Value]:
        """The value of a key with its version and expiry, or None."""
        if self._db._remote:
            return await self._read(lambda: self._db.get_value(key, keyspace=keyspace))
        try:
            return self._resident.get_value(key, keyspace=keyspace)
        except BusyError:
            await self._load(key, keyspace)
        return self._db.get_value(key, keyspace=keyspace)

    async def get_buffer(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[memoryview]:
        """Like `Database.get_buffer`."""
        if self._db._remote:
            return await self._read(lambda: self._db.get_buffer(key, keyspace=keyspace))
        try:
            return self._resident.get_buffer(key, keyspace=keyspace)
        except BusyError:
            await self._load(key, keyspace)
        return self._db.get_buffer(key, keyspace=keyspace)

    async def exists(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> bool:
        """Whether there is such a key."""
        if self._db._remote:
            return await self._read(lambda: self._db.exists(key, keyspace=keyspace))
        try:
            return self._resident.exists(key, keyspace=keyspace)
        except BusyError:
            await self._load(key, keyspace)
        return self._db.exists(key, keyspace=keyspace)

    async def type(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[str]:
        """Like `Database.type`."""
        if self._db._remote:
            return await self._read(lambda: self._db.type(key, keyspace=keyspace))
        try:
            return self._resident.type(key, keyspace=keyspace)
        except BusyError:
            await self._load(key, keyspace)
        return self._db.type(key, keyspace=keyspace)

    async def multi_get(self, keys: list[BytesLike], *, keyspace: KeyspaceLike = 0) -> list[Optional[bytes]]:
        """Returns the values of many keys, in their order; None for a missing key."""
        keys = [as_bytes(key) for key in keys]
        if not self._db._remote:
            with contextlib.suppress(BusyError):
                return self._resident.multi_get(keys, keyspace=keyspace)
        return await self._read(lambda: self._db.multi_get(keys, keyspace=keyspace))

    async def _load(self, key: BytesLike, keyspace: KeyspaceLike) -> None:
        """Reads a key from the disk while other tasks run. The read that follows reports any error."""
        if asyncio.get_running_loop() is self._loop:
            with contextlib.suppress(Error):
                await self._run(Operation.get(key, keyspace=keyspace), None)

    async def _make_resident(self, key: BytesLike, keyspace: KeyspaceLike) -> None:
        """Precedes a read that cannot fail instead of waiting for the disk."""
        if not self._db._remote:
            with contextlib.suppress(Error):
                try:
                    self._resident.get_buffer(key, keyspace=keyspace)
                except BusyError:
                    await self._load(key, keyspace)

    async def snapshot(self) -> Snapshot:
        """Takes a snapshot of the whole database, in another thread because it may wait for a
        write.
        """
        return await self._threads.read(self._db.snapshot)

    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[False] = False, **range_: Any) -> AsyncScan: ...
    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[True], **range_: Any) -> AsyncScan[FullEntry]: ...
    def scan(self, prefix: Optional[BytesLike] = None, **range_: Any) -> AsyncScan[Any]:
        """Like `Database.scan`. `async for key, value in db.scan():` reads in another thread, a few
        hundred entries at a time. Awaiting it instead returns a `Scan`, which reads in the event
        loop's thread. `async with` gives a cursor.
        """
        return AsyncScan(self, lambda: self._db.scan(prefix, **range_))

    async def count(self, prefix: Optional[BytesLike] = None, *, keyspace: KeyspaceLike = 0, **range_: Unpack[Selection]) -> int:
        """Like `Database.count`, in another thread."""
        return await self._read(lambda: self._db.count(prefix, keyspace=keyspace, **range_))

    async def estimate(self, prefix: Optional[BytesLike] = None, *, keyspace: KeyspaceLike = 0, **bounds: Unpack[Bounds]) -> Estimate:
        """Like `Database.estimate`, in another thread."""
        return await self._read(lambda: self._db.estimate(prefix, keyspace=keyspace, **bounds))

    def keys(self, prefix: Optional[BytesLike] = None, *, keyspace: KeyspaceLike = 0, **range_: Unpack[Selection]) -> AsyncIterator[bytes]:
        """Like `Database.keys`, for `async for`."""
        return self.scan(prefix, keyspace=keyspace, keys_only=True, **range_)._each(lambda entry: entry.key)

    def values(self) -> AsyncIterator[bytes]:
        """All values of keyspace 0, in the order of their keys."""
        return self.scan()._each(lambda entry: entry.value)

    def items(self) -> AsyncScan:
        """All entries of keyspace 0, in the order of their keys."""
        return self.scan()

    # -- writes --

    async def put(
        self,
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> int:
        """Stores a value, and returns its version once it is as durable as requested. With a
        `session`, the key is deleted when the session ends.
        """
        operation = Operation.put(key, value, ttl=ttl, expires_at=expires_at, keyspace=keyspace)
        return (await self._run(operation, durability, guard, session)).version

    async def delete(
        self,
        key: BytesLike,
        *,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
    ) -> bool:
        """Removes a key and returns whether it existed."""
        return (await self._run(Operation.delete(key, keyspace=keyspace), durability, guard)).integer == 1

    async def put_if(
        self,
        key: BytesLike,
        value: Buffer,
        condition: Condition,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> PutIf:
        """Stores a value if `condition` holds for the current value."""
        operation = Operation.put(
            key, value, condition=condition, ttl=ttl, expires_at=expires_at, keyspace=keyspace
        )
        done = await self._run(operation, durability, guard, session)
        return PutIf(bool(done), done.version)

    async def incr(
        self,
        key: BytesLike,
        by: int = 1,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> int:
        """Adds to a decimal integer; a missing key counts as 0. An expiry applies only to a new
        key.
        """
        operation = Operation.incr(key, by, ttl=ttl, expires_at=expires_at, keyspace=keyspace)
        return (await self._run(operation, durability, guard, session)).integer

    async def put_sequential(
        self,
        prefix: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        session: Optional[Session] = None,
    ) -> tuple[bytes, int]:
        """Like `Database.put_sequential`."""
        operation = Operation.put_sequential(prefix, value, ttl=ttl, expires_at=expires_at, keyspace=keyspace)
        done = await self._run(operation, durability, None, session)
        return b"%b%020d" % (operation.key, done.integer), done.version

    async def append(
        self,
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> int:
        """Like `Database.append`."""
        operation = Operation.append(key, value, ttl=ttl, expires_at=expires_at, keyspace=keyspace)
        return (await self._run(operation, durability, guard, session)).integer

    async def expire(
        self,
        key: BytesLike,
        ttl: Optional[Span] = None,
        *,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
    ) -> bool:
        """Like `Database.expire`."""
        return bool(await self._run(Operation.expire(key, ttl, expires_at=expires_at, keyspace=keyspace), durability, guard))

    async def delete_if(
        self,
        key: BytesLike,
        condition: Condition,
        *,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
    ) -> bool:
        """Like `Database.delete_if`."""
        return bool(await self._run(Operation.delete_if(key, condition, keyspace=keyspace), durability, guard))

    async def delete_range(
        self,
        prefix: Optional[BytesLike] = None,
        *,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        **bounds: Unpack[Bounds],
    ) -> int:
        """Like `Database.delete_range`."""
        batch = self.batch(durability=durability, guard=guard)
        batch.delete_range(prefix, keyspace=keyspace, **bounds)
        return await self.commit(batch)

    async def execute(
        self,
        operations: Iterable[Operation],
        *,
        durability: Optional[DurabilityLike] = None,
        guard: Optional[Guards] = None,
    ) -> list[Result]:
        """Like `Database.execute`, in another thread."""
        given = list(operations)
        return await self._in_thread(lambda: self._db.execute(given, durability=durability, guard=guard))

    @overload
    async def pop(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> bytes: ...
    @overload
    async def pop(self, key: BytesLike, default: T, *, keyspace: KeyspaceLike = 0) -> Union[bytes, T]: ...
    async def pop(self, key: BytesLike, default: Any = RAISES, *, keyspace: KeyspaceLike = 0) -> Any:
        """Like `Database.pop`."""

        async def take(tx: AsyncTransaction) -> Optional[bytes]:
            found = await tx.get_for_update(key, keyspace=keyspace)
            if found is not None:
                await tx._call(lambda: tx.delete(key, keyspace=keyspace))
            return found

        while (found := await self.transact(take)) is None:
            if await self.delete_if(key, Condition.absent(), keyspace=keyspace):
                if default is RAISES:
                    raise KeyError(key)
                return default
        return found

    async def popitem(self, *, keyspace: KeyspaceLike = 0) -> Entry:
        """Like `Database.popitem`, in another thread."""
        return await self._in_thread(lambda: self._db.popitem(keyspace=keyspace))

    async def setdefault(self, key: BytesLike, default: Buffer, *, keyspace: KeyspaceLike = 0) -> bytes:
        """Like `Database.setdefault`, in another thread."""
        return await self._in_thread(lambda: self._db.setdefault(key, default, keyspace=keyspace))

    async def update(self, entries: Entries = (), /, *, keyspace: KeyspaceLike = 0) -> None:
        """Stores many values atomically."""
        async with self.batch() as batch:
            for key, value in pairs(entries):
                batch.put(key, value, keyspace=keyspace)

    async def clear(self, *, keyspace: KeyspaceLike = 0) -> None:
        """Like `Database.clear`, in another thread."""
        await self._in_thread(lambda: self._db.clear(keyspace=keyspace))

    async def commit(
        self, batch: Batch, *, durability: Optional[DurabilityLike] = None, guard: Optional[Guards] = None
    ) -> int:
        """Commits a batch atomically and returns the commit version. `durability` overrides the
        batch's own; `guard` must hold in addition to the batch's own.
        """
        return await self._commit(batch, batch._batch, durability, guard)

    async def _commit(
        self,
        batch: Batch,
        writes: Writes,
        durability: Optional[DurabilityLike] = None,
        guard: Optional[Guards] = None,
        *,
        is_flush: bool = False,
    ) -> int:
        guards = [*guard_list(batch._guard), *guard_list(guard)]
        options = write_options(None, None, batch._durability if durability is None else durability, 0, guards or None)
        batch._warn_if_repeated(writes)
        is_first = batch._uncommitted is None
        updates: list[Deferred[Any]] = []

        def send(at: int) -> int:
            # In one step with the submission, so that what a signal handler adds is in this commit or the next.
            with contextlib.suppress(BusyError), batch._alone(), contextlib.ExitStack() as attempt:
                attempt.enter_context(batch._committing(is_flush))
                self._db._check(lib.corering_queue_submit_batch(self._queue, writes.raw, options, at))
                updates.extend(writes.updates)
                committing.enter_context(attempt.pop_all())
                return int(lib.CORERING_OK)
            return int(lib.CORERING_ERROR_BUSY)

        with contextlib.ExitStack() as committing:
            _, outcome = await self._begin_in_turn(send)
            try:
                done = await asyncio.shield(outcome)
            except asyncio.CancelledError:
                batch._cancelled = (outcome, updates, is_first) if batch._in_block or is_flush else None
                raise
            if done.error is not None:
                raise done.error
            resolve(updates, done.value)
            batch.version = done.version
        return done.version

    async def sync(self) -> None:
        """Makes all previously acknowledged writes durable."""
        if self._db._remote:
            # With several groups, submitting a sync blocks until the earlier writes are done.
            syncs = self._db._home.syncs
            syncs.report(await self._in_thread(lambda: syncs.run_for_task(self._db._sync)))
        else:
            await self._run(Operation(lib.CORERING_OP_SYNC, b""), None)

    async def backup(self, dest: Union[str, os.PathLike[str]]) -> None:
        """Like `Database.backup`, in another thread."""
        await self._threads.run(lambda: self._db.backup(dest))

    async def checkpoint(self) -> None:
        """Like `Database.checkpoint`, in another thread."""
        await self._in_thread(self._db.checkpoint)

    async def compact(self) -> None:
        """Like `Database.compact`, in another thread."""
        await self._in_thread(self._db.compact)

    async def stats(self, shard: Optional[int] = None) -> Stats:
        """Like `Database.stats`, in another thread."""
        return await self._read(lambda: self._db.stats(shard))

    async def report(self) -> str:
        """Returns the recovery report of the open."""
        if self._db._remote:
            return await self._read(self._db.report)
        return self._db.report()

    async def log_messages(self) -> None:
        """Like `Database.log_messages`. The event loop already does this as each message arrives."""
        self._db.log_messages()

    def batch(self, *, durability: Optional[DurabilityLike] = None, guard: Optional[Guards] = None) -> AsyncBatch:
        """Creates an atomic write batch. `async with db.batch() as b:` commits at the end of the
        block. You can also pass it to `commit`.
        """
        return AsyncBatch(self, durability, guard)

    def load(self, *, sorted: bool = False, progress: Optional[Callable[[LoadProgress], object]] = None) -> AsyncLoad:
        """Like `Database.load`, for `async with db.load() as load:`."""
        return AsyncLoad(self, sorted, progress)

    # -- named keyspaces --

    async def keyspace(self, name: Union[str, BytesLike], *, must_exist: bool = False, must_not_exist: bool = False) -> AsyncKeyspace:
        """Like `Database.keyspace`, in another thread."""
        found = await self._in_thread(lambda: self._db.keyspace(name, must_exist=must_exist, must_not_exist=must_not_exist))
        return AsyncKeyspace(self, found.name, found.number)

    async def keyspaces(self) -> list[str]:
        """Like `Database.keyspaces`, in another thread."""
        return await self._read(self._db.keyspaces)

    async def drop_keyspace(self, name: Union[str, BytesLike]) -> bool:
        """Like `Database.drop_keyspace`, in another thread."""
        return await self._in_thread(lambda: self._db.drop_keyspace(name))

    # -- transactions --

    def transaction(self, **how: Any) -> AsyncTransaction:
        """Like `Database.transaction`, for `async with db.transaction() as tx:`."""
        return self._transaction_class(self, How(**how))

    async def transact(self, f: Callable[[AsyncTransaction], Awaitable[T]], **how: Any) -> T:
        """Like `Database.transact`, for a coroutine function."""
        given = How(**how)
        again = attempt = 0
        while True:
            tx = self._transaction_class(self, given, again)
            try:
                async with tx:
                    again = tx.number
                    if attempt > 0:
                        await tx._wait_turn()
                    outcome = await f(tx)
                return outcome
            except Error as error:
                if not tx._may_retry(error):
                    raise
            backoff = functools.partial(pause, self._db._db, again, attempt)
            await asyncio.sleep(await self._read(backoff) if self._db._remote else backoff())
            attempt += 1

    def transactional(
        self, f: Callable[Concatenate[AsyncTransaction, P], Awaitable[T]]
    ) -> Callable[P, Coroutine[Any, Any, T]]:
        """Like `Database.transactional`, for a coroutine function."""

        @functools.wraps(f)
        async def run_it(*args: P.args, **kwargs: P.kwargs) -> T:
            return await self.transact(lambda tx: f(tx, *args, **kwargs))

        return run_it

    async def fate(self, id: bytes) -> Optional[int]:
        """Like `Database.fate`."""
        return await self._threads.run(lambda: self._db.fate(id))

    async def prepared(self) -> list[PreparedTransaction]:
        """Like `Database.prepared`."""
        return await self._read(self._db.prepared)

    async def commit_prepared(self, name: Name) -> int:
        """Like `Database.commit_prepared`."""
        return await self._in_thread(lambda: self._db.commit_prepared(name))

    async def rollback_prepared(self, name: Name) -> bool:
        """Like `Database.rollback_prepared`."""
        return await self._in_thread(lambda: self._db.rollback_prepared(name))

    # -- locks --

    def session(self, **how: Any) -> OpeningSession:
        """Like `Database.session`: `async with db.session() as session:`, or `session = await db.session()`."""
        return OpeningSession(self, lambda: self._open_session(**how))

    async def _open_session(
        self,
        *,
        ttl: Span = DEFAULT_TTL,
        label: Union[str, bytes] = b"",
        keep_alive: bool = True,
        key: Optional[SessionKey] = None,
        transient: bool = False,
    ) -> Session:
        if key is not None:
            return await self._in_thread(lambda: self._db.session(ttl=ttl, keep_alive=keep_alive, key=key, transient=transient))
        options, kept = session_options(milliseconds(ttl), label, transient)
        _, outcome = await self._begin_in_turn(lambda at: int(lib.corering_queue_session_open(self._queue, options, at)))
        del kept

        def opened(done: Result, keep_alive: bool) -> Session:
            raw = ffi.new("corering_session *")
            ffi.buffer(raw)[:] = done.value
            return Session(self._db._home, raw, options.ttl_ms / 1000, keep_alive, self._db)

        def discard(_: object) -> None:
            if not outcome.cancelled() and outcome.result().error is None:
                opened(outcome.result(), keep_alive=True).retire()

        try:
            done = await asyncio.shield(outcome)
        except asyncio.CancelledError:
            # In the background, so that a silent server does not delay the cancellation.
            outcome.add_done_callback(discard)
            raise
        if done.error is not None:
            raise done.error
        session = opened(done, keep_alive)
        session._transient = transient
        return session

    async def sessions(self) -> list[SessionInfo]:
        """Lists the live sessions."""
        if self._db._remote:
            return await self._read(self._db.sessions)
        return self._db.sessions()

    async def kill_session(self, id: int) -> None:
        """Like `Database.kill_session`, in another thread. A task can also use it to end its own
        session outside a `with` block, since `session.close` blocks.
        """
        await self._in_thread(lambda: self._db.kill_session(id))

    async def key_session(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[int]:
        """Like `Database.key_session`, in another thread."""
        return await self._read(lambda: self._db.key_session(key, keyspace=keyspace))

    async def lock_info(self, name: Union[str, BytesLike]) -> list[LockPart]:
        """Like `Database.lock_info`, in another thread."""
        return await self._read(lambda: self._db.lock_info(name))

    async def locks(self) -> list[LockEntry]:
        """Like `Database.locks`, in another thread."""
        return await self._read(self._db.locks)

    def lock(self, name: Union[str, BytesLike], *, session: Optional[Session] = None, **how: Any) -> AsyncLock:
        """Like `Database.lock`, for `async with db.lock(name) as lock:`.

        Each lock has its own session, so tasks exclude each other too. One thread renews all
        sessions, and locks that have a `ttl`, even while the loop is busy. Pass `session` to
        acquire the lock for an existing session instead.
        """
        return AsyncLock(self, session, lambda session: session.lock(name, **how))

    def semaphore(
        self, name: Union[str, BytesLike], permits: int, *, session: Optional[Session] = None, **how: Any
    ) -> AsyncLock:
        """Like `Database.semaphore`, for `async with`."""
        return AsyncLock(self, session, lambda session: session.semaphore(name, permits, **how))

    async def upgrade(self, lock: Lock, timeout: Optional[Span] = None) -> None:
        """Like `Lock.upgrade`, while other tasks run. A cancelled wait leaves the lock shared."""
        hold = lock._upgradable()

        async def undo(token: int) -> None:
            await self._clean_up(lambda: lock._undo_upgrade(hold, token))

        done = await self._wait_for_grant(hold.session, lock.name, lock._upgrade_options(timeout), undo)
        hold.token = done.version
        finishing = self._threads.run(lambda: lock._finish_upgrade(hold, done.integer, ffi.new("uint32_t *")))

        async def downgrade() -> None:
            with contextlib.suppress(Error):
                await finishing
                await self._clean_up(lambda: lock._downgrade(hold))

        try:
            await asyncio.shield(finishing)
        except asyncio.CancelledError:
            await asyncio.shield(downgrade())
            raise

    async def _acquire(self, lock: Lock) -> None:
        async def undo(token: int) -> None:
            lock.granted(token)
            with contextlib.suppress(Error):
                await self._release(lock)

        lock._loop_thread = threading.current_thread()
        lock.granted((await self._wait_for_grant(lock.session, lock.name, lock.options(), undo)).version)

    async def _wait_for_grant(self, session: Session, name: bytes, options: Any, undo: Callable[[int], Awaitable[None]]) -> Result:
        """If the task is cancelled but the grant comes first, `undo` gets its token."""

        async def cancel() -> None:
            await self._cancel(at)
            if (late := await outcome).error is None:
                upgrade.granted(late.version, late.integer)
                await undo(late.version)
            upgrade.failed(late.error)

        def send(at: int) -> int:
            return int(lib.corering_queue_acquire(self._queue, session._key, name, len(name), options, at))

        with session._upgrade_of(name) as upgrade:
            at, outcome = await self._begin(send)
            self._cancellable.add(at)
            try:
                done = await asyncio.shield(outcome)
            except asyncio.CancelledError:
                await asyncio.shield(cancel())
                raise
            finally:
                self._cancellable.discard(at)
            if done.error is not None:
                raise closed_error() if self._closing else done.error
            upgrade.granted(done.version, done.integer)
        if self._db._home.is_closing:
            await undo(done.version)
            raise closed_error()
        return done

    async def _release(self, lock: Lock) -> None:
        """Like `Lock.release`, for a lock of a `Session`, through the queue."""
        with lock._mutex:
            hold = lock._held()
            lock._decrement_hold(hold)
        session, name = hold.session, lock.name

        def send(at: int) -> int:
            return int(lib.corering_queue_release(self._queue, session._key, name, len(name), hold.release_token(), lock._options, at))

        try:
            for _ in range(hold.surplus((await self._submit(send)).integer)):
                await self._clean_up(lambda: session._release_grant(name, 0))
        except NotHeldError:
            if not lock._may_have_expired(hold):
                raise
        except DeniedError:
            session._keep_alive.has_stranded_lock = True
            raise
        except ClosedError:
            if self._db.closed:
                raise
            # Only the queue is closed. The session lives on, and must not keep the lock.
            await self._clean_up(lambda: session._release_grant(name, hold.release_token()))

    async def next_loss(self, session: Session) -> Loss:
        """Like `Session.next_loss`, but waits without a thread: `await db.next_loss(lock.session)`.
        Only one task at a time may wait per session.
        """
        while True:
            take = functools.partial(session.next_loss, timeout=0)
            loss = await self._read(take) if self._db._remote else take()
            if loss is not None:
                return loss
            key = session._key
            await self._await(lambda at: int(lib.corering_queue_lost(self._queue, key, at)))  # noqa: B023 (called at once)

    # -- queues, sagas and caches --

    def queue(self, name: Name, *, durability: Optional[DurabilityLike] = None) -> AsyncMessageQueue:
        """Like `Database.queue`."""
        return AsyncMessageQueue(self._db, name, durability)._on(self)

    async def queues(self) -> list[str]:
        """Like `Database.queues`, in another thread."""
        return await self._read(self._db.queues)

    def saga(self, name: Name, **options: Unpack[SagaOptions]) -> AsyncSaga:
        """Like `Database.saga`."""
        return AsyncSaga(self._db, name, **options)._on(self)

    async def sagas(self) -> list[str]:
        """Like `Database.sagas`, in another thread."""
        return await self._read(self._db.sagas)

    async def barriers(self, count: int = 1000, *, after: Name = "") -> list[str]:
        """Like `Database.barriers`, in another thread."""
        return await self._read(lambda: self._db.barriers(count, after=after))

    async def forget_barrier(self, id: Name) -> bool:
        """Like `Database.forget_barrier`, in another thread."""
        return await self._in_thread(lambda: self._db.forget_barrier(id))

    def cache(self, keyspace: KeyspaceLike, *, durability: Optional[DurabilityLike] = None) -> AsyncCache:
        """Like `Database.cache`."""
        return AsyncCache(self._db, keyspace, durability)._on(self)

    # -- watches --

    def watch(self, prefix: Optional[BytesLike] = None, **what: Any) -> AsyncWatch:
        """Like `Database.watch`, for `async with db.watch(...) as watch:` and `async for event in watch:`."""
        return AsyncWatch(self, self._db.watch(prefix, **what))

    # -- closing --

    async def close(self) -> None:
        """Waits for the writes in flight, then closes the queue. Also closes the database if
        `corering.aio.open` opened it. Tasks that wait for a lock, a loss, a key or a change get a
        `ClosedError` at once.

        If the task is cancelled, closing goes on, and a second call waits for its end.
        """
        if self._shutdown is None or self._shutdown.cancelled():
            self._closing = True
            self._shutdown = asyncio.ensure_future(self._close())
        if not self._shutdown.done():
            await asyncio.shield(self._shutdown)

    async def _close(self) -> None:
        """Can be repeated, because the end of `asyncio.run` cancels it."""
        for watch in list(self._watches):
            watch.close()
        # Another loop cannot wait for these futures.
        if asyncio.get_running_loop() is self._loop:
            for at in list(self._waits):
                # Its completion is ignored if it still arrives.
                waiting = self._open.pop(at, None)
                if waiting is not None and not waiting.done():
                    waiting.set_exception(closed_error())
            for at in list(self._cancellable):
                await self._cancel(at)
            while in_flight := {future for future in self._open.values() if not future.done()}:
                await asyncio.wait(in_flight)
        self._end()
        if self._owns:
            await in_new_thread(self._db.close)

    async def __aenter__(self) -> AsyncDatabase:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Opening(Starting[AsyncDatabase]):
    """The result of `open`: an awaitable, and an async context manager that closes the database."""

    async def __aenter__(self) -> AsyncDatabase:
        self._db = await self
        return self._db

    async def __aexit__(self, *_: object) -> None:
        await self._db.close()


def open(path: Union[str, os.PathLike[str]], *, capacity: int = 1024, **options: Any) -> Opening:
    """Opens a database with the options of `corering.open`.

    Use `async with corering.aio.open(path) as db:` or `db = await corering.aio.open(path)`. It
    opens in another thread, since there may be a log to replay. At most `capacity` writes are in
    flight.
    """

    async def begin() -> AsyncDatabase:
        db = await in_new_thread(lambda: open_database(path, **options))
        return AsyncDatabase(db, capacity=capacity, owns=True)

    return Opening(begin)


def connect(url: str, *, capacity: int = 1024, **options: Any) -> Opening:
    """Like `open`, for a server or a cluster, with the options of `corering.connect`."""

    async def begin() -> AsyncDatabase:
        return AsyncDatabase(await in_new_thread(lambda: connecting.connect(url, **options)), capacity=capacity, owns=True)

    return Opening(begin)


async def check(path: Union[str, os.PathLike[str]]) -> Report:
    """Like `corering.check`, in another thread."""
    return await in_new_thread(lambda: maintenance.check(path))


async def salvage(path: Union[str, os.PathLike[str]], new_path: Union[str, os.PathLike[str]]) -> Report:
    """Like `corering.salvage`, in another thread."""
    return await in_new_thread(lambda: maintenance.salvage(path, new_path))


async def destroy(path: Union[str, os.PathLike[str]]) -> Optional[Report]:
    """Like `corering.destroy`, in another thread."""
    return await in_new_thread(lambda: maintenance.destroy(path))
