"""Blind updates and range deletes, as batches and transactions buffer them until the commit."""

from __future__ import annotations

import datetime
import functools
import itertools
from typing import TYPE_CHECKING, Any, Callable, Generic, Optional, TypeVar

from ._native import ffi, lib
from .errors import check
from .locks import Session
from .ranges import Bounds, delete_options
from .settings import Buffer, BytesLike, Condition, KeyspaceLike, Span, as_bytes, as_value, keyspace_number, write_options

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

_OK = lib.CORERING_OK


class Deferred(Generic[T]):
    """The result of a blind update in a batch or a transaction, which is known after the commit."""

    def __init__(self, convert: Callable[[int], T]) -> None:
        self._convert = convert
        self._number: Optional[int] = None

    @property
    def done(self) -> bool:
        """Whether `result` is available."""
        return self._number is not None

    @property
    def result(self) -> T:
        """The result. Raises `RuntimeError` unless the update was committed."""
        if self._number is None:
            raise RuntimeError("the update has no result: it is not committed yet, or was discarded")
        return self._convert(self._number)

    def __repr__(self) -> str:
        return f"<corering.Deferred {repr(self.result) if self.done else 'without a result'}>"


def resolve(updates: list[Deferred[Any]], results: Optional[bytes]) -> None:
    """Gives each update its number from the results of a commit."""
    for update, number in zip(updates, memoryview(results or b"").cast("q")):
        update._number = number


def take_results(value: Any) -> bytes:
    """Copies and frees the corering_value that holds the results of a commit or a listing."""
    if not value.owner:
        return b""
    try:
        return bytes(ffi.buffer(value.data, value.len))
    finally:
        lib.corering_value_free(value)


@functools.cache
def buffering_function(target: str, name: str) -> Any:
    """The C function that adds the update or service operation `name` to a "batch" or "tx"."""
    return getattr(lib, f"corering_{name}_in_{target}" if name in ("mq", "saga", "cache") else f"corering_{target}_{name}")


def call_and_record(call: Any, arguments: tuple[Any, ...], records: list[T], record: T) -> None:
    """Calls a `buffering_function`, and appends `record` if it succeeds.

    Results are matched with updates by position, so no signal handler may run between the two steps.
    These iterators do both without executing bytecode.
    """
    recorded = map({_OK: record}.__getitem__, itertools.starmap(call, (arguments,)))
    try:
        records += recorded
        return
    except KeyError as other:
        status = other.args[0]
    check(status)


class Updates:
    """The writes that batches and transactions have in common.

    A blind update is computed by the commit, from the latest value. It is not a read, so
    transactions that only update a key do not conflict. If one fails, the commit raises and writes
    nothing.
    """

    _db: Any

    def _add(self, name: str, arguments: tuple[Any, ...], update: Optional[Deferred[Any]] = None) -> None:
        """Calls the `buffering_function` of `name`."""
        raise NotImplementedError

    def _add_update(self, name: str, convert: Callable[[int], T], *arguments: Any) -> Deferred[T]:
        update = Deferred(convert)
        self._add(name, arguments, update)
        return update

    def incr(
        self,
        key: BytesLike,
        by: int = 1,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
        session: Optional[Session] = None,
    ) -> Deferred[int]:
        """A blind update like `Database.incr`. Its result is the new number."""
        key = as_bytes(key)
        options = write_options(ttl, expires_at, None, keyspace_number(keyspace, self._db), None, session)
        return self._add_update("incr", int, key, len(key), by, options)

    def append(
        self,
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
        session: Optional[Session] = None,
    ) -> Deferred[int]:
        """A blind update like `Database.append`. Its result is the new length."""
        key, value = as_bytes(key), as_value(value)
        options = write_options(ttl, expires_at, None, keyspace_number(keyspace, self._db), None, session)
        return self._add_update("append", int, key, len(key), value, len(value), options)

    def put_sequential(
        self,
        prefix: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
        session: Optional[Session] = None,
    ) -> Deferred[bytes]:
        """A blind update like `Database.put_sequential`. Its result is the new key, which a
        transaction's own reads do not see.
        """
        start, value = as_bytes(prefix), as_value(value)
        options = write_options(ttl, expires_at, None, keyspace_number(keyspace, self._db), None, session)
        arguments = (start, len(start), value, len(value), options)
        return self._add_update("put_sequential", lambda number: b"%b%020d" % (start, number), *arguments)

    def delete_if(self, key: BytesLike, condition: Condition, *, keyspace: KeyspaceLike = 0) -> Deferred[bool]:
        """A blind update that removes a key. Unless `condition` holds at the commit, the commit
        raises `ConditionFailedError`. Its result is whether the key existed.
        """
        key = as_bytes(key)
        raw_condition = ffi.new("corering_condition *")
        kept = condition.fill(raw_condition)
        options = write_options(None, None, None, keyspace_number(keyspace, self._db))
        update = self._add_update("delete_if", bool, key, len(key), raw_condition, options)
        del kept
        return update

    def expire(
        self, key: BytesLike, ttl: Optional[Span] = None, *, expires_at: Optional[datetime.datetime] = None, keyspace: KeyspaceLike = 0
    ) -> Deferred[bool]:
        """A blind update like `Database.expire`. Its result is whether the key existed."""
        key = as_bytes(key)
        options = write_options(ttl, expires_at, None, keyspace_number(keyspace, self._db))
        return self._add_update("expire", bool, key, len(key), options)

    def delete_range(self, prefix: Optional[BytesLike] = None, *, keyspace: KeyspaceLike = 0, **bounds: Unpack[Bounds]) -> None:
        """Like `Database.delete_range`. It covers earlier writes of this batch or transaction, but
        not later ones. It is not a read: it also deletes keys that others write before the commit.
        """
        options, kept = delete_options(self._db, prefix, keyspace, **bounds)
        self._add("delete_range", (options,))
        del kept
