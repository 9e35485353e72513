"""The second phase of a two-phase commit."""

from __future__ import annotations

import datetime
import struct
from dataclasses import dataclass
from typing import Any

from ._native import ffi, lib
from .calls import Name
from .errors import check
from .keyspaces import encode_name

_ENTRY = struct.Struct("=QB")


@dataclass(frozen=True)
class PreparedTransaction:
    """A transaction that waits for its coordinator's decision."""

    name: str
    prepared_at: datetime.datetime


def list_prepared(db: Any) -> list[PreparedTransaction]:
    value = ffi.new("corering_value *")
    check(lib.corering_prepared_list(db, value))
    try:
        data: bytes = ffi.buffer(value.data, value.len)[:] if value.len else b""
    finally:
        lib.corering_value_free(value)
    found, at = [], 0
    while at < len(data):
        unix_ms, length = _ENTRY.unpack_from(data, at)
        at += _ENTRY.size + length
        name = data[at - length : at].decode("utf-8", "surrogateescape")
        found.append(PreparedTransaction(name, datetime.datetime.fromtimestamp(unix_ms / 1000, datetime.timezone.utc)))
    return found


def commit_prepared(db: Any, name: Name) -> int:
    raw, version = encode_name(name), ffi.new("uint64_t *")
    check(lib.corering_prepared_commit(db, raw, len(raw), version))
    return int(version[0])


def rollback_prepared(db: Any, name: Name) -> bool:
    raw = encode_name(name)
    return bool(check(lib.corering_prepared_rollback(db, raw, len(raw))) != lib.CORERING_NOT_FOUND)
