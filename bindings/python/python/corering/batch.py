"""Atomic write batches."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Iterator
from types import TracebackType
from typing import Any, Optional

from ._native import ffi, lib
from .errors import Error, check
from .locks import Session
from .settings import BytesLike, DurabilityLike, Guards, Span, as_bytes, write_options


class Batch:
    """An atomic write batch: all of its writes take effect or none, across any shards.

    The end of a `with` block commits the writes that no `commit` in the block has committed.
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
        self._batch = _new_batch(db)
        self._in_block = False
        #: After a commit within a block: a second batch with the writes that were added since.
        self._uncommitted: Any = None

    def put(
        self,
        key: BytesLike,
        value: BytesLike,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: int = 0,
        session: Optional[Session] = None,
    ) -> Batch:
        """Adds a put. With a `session`, the key is deleted when the session ends."""
        key, value = as_bytes(key), as_bytes(value)
        options = write_options(ttl, expires_at, None, keyspace, None, session)
        check(lib.corering_batch_put(self._batch, key, len(key), value, len(value), options))
        if self._uncommitted is not None:
            check(lib.corering_batch_put(self._uncommitted, key, len(key), value, len(value), options))
        return self

    def delete(self, key: BytesLike, *, keyspace: int = 0) -> Batch:
        """Adds a delete."""
        key = as_bytes(key)
        options = write_options(None, None, None, keyspace)
        check(lib.corering_batch_delete(self._batch, key, len(key), options))
        if self._uncommitted is not None:
            check(lib.corering_batch_delete(self._uncommitted, key, len(key), options))
        return self

    def __setitem__(self, key: BytesLike, value: BytesLike) -> None:
        self.put(key, value)

    def __delitem__(self, key: BytesLike) -> None:
        self.delete(key)

    def __len__(self) -> int:
        return _len(self._batch)

    def clear(self) -> None:
        """Discards all writes in the batch."""
        check(lib.corering_batch_clear(self._batch))
        self._uncommitted = None

    def commit(self) -> int:
        """Commits all writes atomically and returns the commit version. The batch keeps its writes.
        """
        return self._commit(self._batch)

    def _commit(self, writes: Any) -> int:
        version = ffi.new("uint64_t *")
        options = write_options(None, None, self._durability, 0, self._guard)
        with self._committing():
            check(lib.corering_batch_commit(writes, options, version))
        self.version = int(version[0])
        return self.version

    @contextlib.contextmanager
    def _committing(self) -> Iterator[None]:
        """Wraps a commit, so that the end of the block repeats it only if it is known to have
        failed.
        """
        before = self._uncommitted
        if self._in_block:
            self._uncommitted = _new_batch(self._db)
        try:
            yield
        except Error as error:
            if not error.may_have_committed:
                self._uncommitted = before
            raise

    def _leave_block(self) -> Any:
        """The writes that are still to be committed, or None."""
        uncommitted, self._uncommitted, self._in_block = self._uncommitted, None, False
        writes = self._batch if uncommitted is None else uncommitted
        return writes if _len(writes) or (uncommitted is None and self.version is None) else None

    def __enter__(self) -> Batch:
        self._in_block = True
        return self

    def __exit__(
        self, kind: Optional[type[BaseException]], error: Optional[BaseException], trace: Optional[TracebackType]
    ) -> None:
        writes = self._leave_block()
        if kind is None and writes is not None:
            self._commit(writes)


def _new_batch(db: Any) -> Any:
    out = ffi.new("corering_batch **")
    check(lib.corering_batch_new(db, out))
    return ffi.gc(out[0], lib.corering_batch_free)


def _len(batch: Any) -> int:
    count = ffi.new("size_t *")
    check(lib.corering_batch_len(batch, count))
    return int(count[0])
