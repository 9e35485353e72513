"""The second phase of a two-phase commit."""

from __future__ import annotations

import datetime
import struct
from dataclasses import dataclass
from typing import Any

from ._native import ffi, lib
from .calls import Name, time_of
from .errors import check
from .keyspaces import encode_name
from .updates import take_results

_ENTRY = struct.Struct("=QB")


@dataclass(frozen=True)
class PreparedTransaction:
    """A transaction that waits for its coordinator's decision."""

    name: str
    prepared_at: datetime.datetime


def list_prepared(db: Any) -> list[PreparedTransaction]:
    value = ffi.new("corering_value *")
    check(lib.corering_prepared_list(db, value))
    data = take_results(value)
    found, at = [], 0
    while at < len(data):
        unix_ms, length = _ENTRY.unpack_from(data, at)
        at += _ENTRY.size + length
        name = data[at - length : at].decode("utf-8", "surrogateescape")
        found.append(PreparedTransaction(name, time_of(unix_ms)))
    return found


def commit_prepared(db: Any, name: Name) -> int:
    raw, version = encode_name(name), ffi.new("uint64_t *")
    check(lib.corering_prepared_commit(db, raw, len(raw), version))
    return int(version[0])


def rollback_prepared(db: Any, name: Name) -> bool:
    raw = encode_name(name)
    return bool(check(lib.corering_prepared_rollback(db, raw, len(raw))) != lib.CORERING_NOT_FOUND)
