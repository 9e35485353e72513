"""Atomic write batches."""

from __future__ import annotations

import contextlib
import datetime
import threading
from collections.abc import Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Optional

from ._native import ffi, lib
from .deadlines import has_deadline
from .errors import BusyError, Error, OutcomeUnknownError, check
from .greenlets import is_cooperative, may_yield
from .locks import Session
from .settings import (
    Buffer,
    BytesLike,
    DurabilityLike,
    Guards,
    KeyspaceLike,
    Span,
    as_bytes,
    as_value,
    keyspace_number,
    write_options,
)
from .updates import Deferred, Updates, buffering_function, call_and_record, resolve, take_results
from .warning import warn

if TYPE_CHECKING:
    import asyncio

    from .operations import Result

_NO_LOCK: contextlib.AbstractContextManager[Any] = contextlib.nullcontext()


def _earlier_outcome_unknown() -> OutcomeUnknownError:
    message = "an earlier commit of this batch has an unknown outcome: commit() repeats its writes, and clear() drops them"
    return OutcomeUnknownError(message, lib.CORERING_ERROR_OUTCOME_UNKNOWN)


class Writes:
    """A corering_batch, and the blind updates in it."""

    def __init__(self, db: Any) -> None:
        out = ffi.new("corering_batch **")
        check(lib.corering_batch_new(db, out))
        self.raw = ffi.gc(out[0], lib.corering_batch_free)
        self.updates: list[Deferred[Any]] = []

    def add(self, name: str, arguments: tuple[Any, ...], update: Optional[Deferred[Any]]) -> None:
        call = buffering_function("batch", name)
        if update is None:
            check(call(self.raw, *arguments))
        else:
            call_and_record(call, (self.raw, *arguments, ffi.NULL), self.updates, update)

    def clear(self) -> None:
        check(lib.corering_batch_clear(self.raw))
        # In place, because an interrupted `add` may refer to the list.
        self.updates.clear()

    def __len__(self) -> int:
        count = ffi.new("size_t *")
        check(lib.corering_batch_len(self.raw, count))
        return int(count[0])


class Batch(Updates):
    """An atomic write batch: all of its writes take effect or none, across any shards.

    The end of a `with` block commits the writes that no `commit` in the block has committed. Blind
    updates, such as `incr`, return a `Deferred` that has its result after the commit.
    """

    #: The version of the last commit; None before the first.
    version: Optional[int] = None

    def __init__(
        self,
        db: Any,
        durability: Optional[DurabilityLike] = None,
        guard: Optional[Guards] = None,
        keeps: Any = None,
    ) -> None:
        self._owner = keeps
        self._durability = durability
        self._guard = guard
        self._db = db
        self._check = check if keeps is None else keeps._check
        self._batch = Writes(db)
        self._in_block = False
        #: Whether the batch still has the writes of a block that failed, or the blind updates of any that has ended.
        self._has_earlier_block = False
        #: After a flush, or a commit within a block: a second batch with the writes that were added since.
        self._uncommitted: Optional[Writes] = None
        #: While such a call runs: the one that `_uncommitted` becomes again if the call fails.
        self._if_failed: Optional[Writes] = None
        #: Whether a write is being added to `_batch` and its copies.
        self._is_copying = False
        #: Greenlets that share the batch commit one after another.
        self._lock = threading.Lock() if is_cooperative() else _NO_LOCK
        #: The threads or greenlets that are in a blocking commit, or wait for their turn.
        self._committers: set[int] = set()
        #: Such a call, if it may or may not have taken effect.
        self._in_doubt: Optional[Literal["flush", "commit"]] = None
        #: If its task was cancelled: its completion, its updates, and whether it had all earlier writes.
        self._cancelled: Optional[tuple[asyncio.Future[Result], list[Deferred[Any]], bool]] = None

    def put(
        self,
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
        session: Optional[Session] = None,
    ) -> Batch:
        """Adds a put. With a `session`, the key is deleted when the session ends."""
        key, value = as_bytes(key), as_value(value)
        options = write_options(ttl, expires_at, None, keyspace_number(keyspace, self._db), None, session)
        if self._uncommitted is not None:
            self._add_to_all("put", (key, len(key), value, len(value), options))
            return self
        check(lib.corering_batch_put(self._batch.raw, key, len(key), value, len(value), options))
        if self._uncommitted is not None:
            for copy in self._copies():
                check(lib.corering_batch_put(copy.raw, key, len(key), value, len(value), options))
        return self

    def delete(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Batch:
        """Adds a delete."""
        key = as_bytes(key)
        options = write_options(None, None, None, keyspace_number(keyspace, self._db))
        if self._uncommitted is not None:
            self._add_to_all("delete", (key, len(key), options))
            return self
        check(lib.corering_batch_delete(self._batch.raw, key, len(key), options))
        if self._uncommitted is not None:
            for copy in self._copies():
                check(lib.corering_batch_delete(copy.raw, key, len(key), options))
        return self

    def _add(self, name: str, arguments: tuple[Any, ...], update: Optional[Deferred[Any]] = None) -> None:
        if self._committers:
            self._refuse_reentry()
        if self._uncommitted is not None:
            self._add_to_all(name, arguments, update)
            return
        self._batch.add(name, arguments, update)
        # A signal handler may have committed the batch meanwhile, with or without this update.
        if self._uncommitted is not None and not (update and update.done):
            for copy in self._copies():
                copy.add(name, arguments, update)

    def _add_to_all(self, name: str, arguments: tuple[Any, ...], update: Optional[Deferred[Any]] = None) -> None:
        was_copying = self._is_copying
        try:
            self._is_copying = True
            for writes in (self._batch, *self._copies()):
                writes.add(name, arguments, update)
        finally:
            self._is_copying = was_copying

    def _copies(self) -> list[Writes]:
        return [copy for copy in (self._uncommitted, self._if_failed) if copy is not None]

    def __setitem__(self, key: BytesLike, value: Buffer) -> None:
        self.put(key, value)

    def __delitem__(self, key: BytesLike) -> None:
        self.delete(key)

    def __len__(self) -> int:
        return len(self._batch)

    @property
    def nbytes(self) -> int:
        """The size of the batch, as it counts towards the limit of 128 MiB."""
        size = ffi.new("size_t *")
        check(lib.corering_batch_bytes(self._batch.raw, size))
        return int(size[0])

    def clear(self) -> None:
        """Discards all writes in the batch."""
        self._batch.clear()
        self._has_earlier_block = False
        self._uncommitted = self._if_failed = self._in_doubt = self._cancelled = None

    def commit(self) -> int:
        """Commits all writes atomically and returns the commit version. The batch keeps its writes,
        so a second commit repeats them. To commit in parts, use `flush`.
        """
        with self._turn():
            return self._commit(self._batch)

    def flush(self) -> int:
        """Commits what the end of the block would, removes that from the batch, and returns the commit version.
        If its outcome is unknown, later flushes and the end of the block raise until a `commit` or a `clear`.
        """
        with self._turn():
            return self._commit(self._unflushed(), is_flush=True)

    def _turn(self) -> contextlib.AbstractContextManager[None]:
        return self._alone()

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        self._refuse_reentry()
        if self._is_copying:
            raise BusyError("a write is being added to the batch by the code that this call has interrupted", lib.CORERING_ERROR_BUSY)
        caller = threading.get_ident()
        try:
            self._committers.add(caller)
            with self._lock:
                yield
        finally:
            self._committers.discard(caller)

    def _refuse_reentry(self) -> None:
        """A signal handler cannot tell whether the commit that it has interrupted includes its updates."""
        if threading.get_ident() in self._committers:
            raise BusyError("the batch is being committed by the code that this call has interrupted", lib.CORERING_ERROR_BUSY)

    def _unflushed(self) -> Writes:
        if self._in_doubt:
            raise _earlier_outcome_unknown()
        return self._pending()

    def _pending(self) -> Writes:
        return self._batch if self._uncommitted is None else self._uncommitted

    def _commit(self, writes: Writes, *, is_flush: bool = False) -> int:
        options = write_options(None, None, self._durability, 0, self._guard)
        self._warn_if_repeated(writes)
        updates = list(writes.updates)
        with self._committing(is_flush):
            version, results = self._submit(writes, options)
            # Before the commit counts as complete, because a signal handler may raise.
            resolve(updates, results)
            self.version = version
        return version

    def _submit(self, writes: Writes, options: Any) -> tuple[int, Optional[bytes]]:
        """Returns the commit's version and the results of its updates."""
        if self._owner is not None and self._owner._remote and may_yield() and not has_deadline():
            # A batch over groups waits for key locks, which another greenlet may hold.
            done = self._owner._home.complete(lambda queue: int(lib.corering_queue_submit_batch(queue, writes.raw, options, 0)))
            return done.version, done.value
        version, results = ffi.new("uint64_t *"), ffi.new("corering_value *")
        self._check(lib.corering_batch_commit_results(writes.raw, options, version, results))
        return int(version[0]), take_results(results)

    def _warn_if_repeated(self, writes: Writes) -> None:
        if len(writes.updates) > len(self._pending().updates):
            warn("this commit repeats the increments and other updates of an earlier one; to commit a batch in parts, use flush()")

    @contextlib.contextmanager
    def _committing(self, is_flush: bool) -> Iterator[None]:
        """Wraps a commit, so that a flush or the end of the block repeats it only if it is known to
        have failed. The writes that other tasks add meanwhile are left for the next one.
        """
        before, later = (self._uncommitted, self._in_doubt), None
        if self._in_block or is_flush:
            self._if_failed, later = self._uncommitted, Writes(self._db)
            self._uncommitted, self._in_doubt = later, "flush" if is_flush else self._in_doubt or "commit"
        try:
            yield
        except Error as error:
            # Unless the batch was cleared meanwhile.
            if not error.may_have_committed and self._uncommitted is later:
                self._uncommitted, self._in_doubt = before
            raise
        finally:
            self._if_failed = None
        if is_flush and self._uncommitted is not None:
            # In place if possible: a signal handler's flush may have interrupted a call that adds to it.
            self._batch.clear()
            self._has_earlier_block = False
            if len(self._uncommitted):
                self._batch = self._uncommitted
        if is_flush or not self._in_block:
            self._uncommitted = None
        self._in_doubt = self._cancelled = None

    def _leave_block(self, *, commits: bool) -> Optional[Writes]:
        """The writes that are still to be committed, or None."""
        uncommitted, self._in_block = self._uncommitted, False
        self._has_earlier_block |= not commits or bool(self._batch.updates)
        if self._in_doubt == "flush":
            if commits:
                raise _earlier_outcome_unknown()
            return None
        self._uncommitted = self._in_doubt = self._cancelled = None
        writes = self._batch if uncommitted is None else uncommitted
        return writes if commits and (len(writes) or (uncommitted is None and self.version is None)) else None

    def _enter_block(self) -> None:
        if self._in_block or (self._has_earlier_block and len(self)):
            warn("this block also commits the writes of another block, even of a failed one; call db.batch() for each block")
        self._in_block = True

    def __enter__(self) -> Batch:
        self._enter_block()
        return self

    def __exit__(
        self, kind: Optional[type[BaseException]], error: Optional[BaseException], trace: Optional[TracebackType]
    ) -> None:
        with self._turn():
            writes = self._leave_block(commits=kind is None)
            if writes is not None:
                self._commit(writes)
