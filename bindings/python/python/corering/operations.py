"""Independent operations that are submitted together, for `Database.execute`."""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Optional

from ._native import ffi, lib
from .errors import Error, check, error
from .settings import (
    Buffer,
    BytesLike,
    Condition,
    KeyspaceLike,
    Span,
    as_bytes,
    as_value,
    keyspace_number,
    milliseconds,
    unix_ms,
)


@dataclass(frozen=True)
class Operation:
    """One operation; make it with one of the functions below."""

    kind: int
    key: bytes
    value: bytes = b""
    condition: Optional[Condition] = None
    by: int = 0
    ttl: Optional[Span] = None
    expires_at: Optional[datetime.datetime] = None
    keyspace: KeyspaceLike = 0

    @staticmethod
    def get(key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Operation:
        return Operation(lib.CORERING_OP_GET, as_bytes(key), keyspace=keyspace)

    @staticmethod
    def put(
        key: BytesLike,
        value: Buffer,
        *,
        condition: Optional[Condition] = None,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
    ) -> Operation:
        kind = lib.CORERING_OP_PUT if condition is None else lib.CORERING_OP_PUT_IF
        return Operation(kind, as_bytes(key), as_value(value), condition, 0, ttl, expires_at, keyspace)

    @staticmethod
    def delete(key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Operation:
        return Operation(lib.CORERING_OP_DELETE, as_bytes(key), keyspace=keyspace)

    @staticmethod
    def incr(
        key: BytesLike,
        by: int = 1,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
    ) -> Operation:
        """An expiry applies only to a new key."""
        return Operation(lib.CORERING_OP_INCR, as_bytes(key), by=by, ttl=ttl, expires_at=expires_at, keyspace=keyspace)

    @staticmethod
    def append(
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
    ) -> Operation:
        """Like `Database.append`. The result's `integer` is the new length."""
        return Operation(lib.CORERING_OP_APPEND, as_bytes(key), as_value(value), ttl=ttl, expires_at=expires_at, keyspace=keyspace)

    @staticmethod
    def put_sequential(
        prefix: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
    ) -> Operation:
        """Like `Database.put_sequential`. The result's `value` is the new key."""
        kind = lib.CORERING_OP_PUT_SEQUENTIAL
        return Operation(kind, as_bytes(prefix), as_value(value), ttl=ttl, expires_at=expires_at, keyspace=keyspace)

    @staticmethod
    def delete_if(key: BytesLike, condition: Condition, *, keyspace: KeyspaceLike = 0) -> Operation:
        """Like `Database.delete_if`. The result is true if the condition held."""
        return Operation(lib.CORERING_OP_DELETE_IF, as_bytes(key), condition=condition, keyspace=keyspace)

    @staticmethod
    def expire(
        key: BytesLike, ttl: Optional[Span] = None, *, expires_at: Optional[datetime.datetime] = None, keyspace: KeyspaceLike = 0
    ) -> Operation:
        """Like `Database.expire`. The result is true if the key existed."""
        return Operation(lib.CORERING_OP_EXPIRE, as_bytes(key), ttl=ttl, expires_at=expires_at, keyspace=keyspace)

    def fill(self, place: Any, kept: list[Any], db: Any = None) -> None:
        """Fills a corering_op for the database handle `db`. `kept` must live as long as that is in use."""
        key, value = ffi.from_buffer(self.key), ffi.from_buffer(self.value)
        kept += [key, value]
        place.kind, place.keyspace = self.kind, keyspace_number(self.keyspace, db)
        place.key, place.key_len = key, len(self.key)
        place.value, place.value_len = value, len(self.value)
        place.delta = self.by
        if self.condition is not None:
            kept.append(self.condition.fill(place.condition))
        if self.ttl is not None:
            place.ttl_ms = milliseconds(self.ttl)
        if self.expires_at is not None:
            place.expires_at_ms = unix_ms(self.expires_at)


@dataclass(frozen=True)
class Result:
    """The outcome of one operation. True unless it failed, was refused or found nothing."""

    #: The value that a get found, or the key that a sequential put created.
    value: Optional[bytes] = None
    #: The commit version; for a refused put, the version of the current value.
    version: int = 0
    #: The new number of an increment; the new length after an append; 1 if a deleted key existed.
    integer: int = 0
    #: The error, if it failed.
    error: Optional[Error] = None
    status: int = 0

    def __bool__(self) -> bool:
        return self.status == 0


@dataclass(frozen=True)
class ServiceResult(Result):
    """The completion of a queue, saga or cache operation."""

    #: The corering_value that holds its corering_reply. It is freed with this object.
    reply: Any = None


def result(raw: Any) -> Result:
    """Converts a corering_result and frees its value."""
    if raw.kind == lib.CORERING_OP_SERVICE and raw.status >= 0:
        return ServiceResult(status=raw.status, reply=ffi.gc(ffi.new("corering_value *", raw.value), lib.corering_value_free))
    data = bytes(ffi.buffer(raw.value.data, raw.value.len)) if raw.value.data != ffi.NULL else None
    lib.corering_value_free(ffi.addressof(raw, "value"))
    status: int = raw.status
    if status < 0:
        return Result(error=error(status, (data or b"").decode("utf-8", "replace"), raw.integer), status=status)
    return Result(value=data, version=raw.version, integer=raw.integer, status=status)


def run(db: Any, operations: Iterable[Operation], options: Any) -> list[Result]:
    given = list(operations)
    ops = ffi.new("corering_op[]", len(given))
    results = ffi.new("corering_result[]", len(given))
    kept: list[Any] = []
    for place, operation in zip(ops, given):
        operation.fill(place, kept, db)
    check(lib.corering_execute(db, ops, len(given), options, results))
    return [result(raw) for raw in results]
