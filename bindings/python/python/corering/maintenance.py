"""Check, salvage and destroy of a closed database."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any, Optional, Union

from . import errors
from ._native import ffi, lib
from .encryption import key_arguments
from .settings import as_path

_KINDS = {
    lib.CORERING_FINDING_DAMAGE: "damage",
    lib.CORERING_FINDING_NOTE: "note",
    lib.CORERING_FINDING_LOSS: "loss",
    lib.CORERING_FINDING_KEPT: "kept",
}


@dataclass(frozen=True)
class Finding:
    """One entry of a `Report`."""

    #: From `check`: `"damage"` or a harmless `"note"`. From `salvage`: `"loss"`. From `destroy`:
    #: `"kept"`, for a file that is not the database's.
    kind: str
    #: The file or directory; empty if unknown.
    path: str
    #: For damage and losses: the byte offset in the file.
    offset: int
    text: str
    #: For a loss: the first and last (keyspace number, key) that may be affected, both inclusive;
    #: None if unknown. Long keys may be truncated.
    first: Optional[tuple[int, bytes]]
    last: Optional[tuple[int, bytes]]


@dataclass(frozen=True)
class Report:
    """The result of `check`, `salvage` or `destroy`. True if it has no damage and no loss."""

    #: Damage and losses come first.
    findings: tuple[Finding, ...]
    #: The number of findings that are damage or losses.
    problems: int
    #: Check and salvage: the number of shards.
    shards: int
    #: Check: SSTables checked. Destroy: files removed.
    files: int
    #: Check: bytes read.
    bytes_read: int
    #: Salvage: keys in the new database.
    keys: int

    def __bool__(self) -> bool:
        return self.problems == 0


def check(path: Union[str, os.PathLike[str]], *, encryption_key: Optional[bytes] = None) -> Report:
    """Verifies every checksum of a database or a backup, and changes nothing.

    Damage is reported, not raised. Raises `LockedError` if the database is open for writing.
    """
    raw = ffi.new("corering_report *")
    errors.check(lib.corering_check_with_key(as_path(path), *key_arguments(encryption_key), raw))
    return _take_report(raw)


def salvage(
    path: Union[str, os.PathLike[str]],
    new_path: Union[str, os.PathLike[str]],
    *,
    encryption_key: Optional[bytes] = None,
) -> Report:
    """Copies the intact data of a closed database or a backup into a new database.

    `new_path` must be missing or empty, and `path` is not changed. A key whose newest version is
    damaged is lost; an older value never takes its place. After an exception, destroy `new_path`
    before trying again.
    """
    raw = ffi.new("corering_report *")
    errors.check(lib.corering_salvage_with_key(as_path(path), as_path(new_path), *key_arguments(encryption_key), raw))
    return _take_report(raw)


def destroy(path: Union[str, os.PathLike[str]]) -> Optional[Report]:
    """Deletes a closed database, even a damaged one. Returns None if `path` is missing or empty.

    The directory and any other files in it stay. Raises `InvalidArgumentError` if it holds no
    database, and `LockedError` if the database is open.
    """
    raw = ffi.new("corering_report *")
    if errors.check(lib.corering_destroy(as_path(path), raw)) == lib.CORERING_NOT_FOUND:
        return None
    return _take_report(raw)


def _take_report(raw: Any) -> Report:
    try:
        findings = tuple(_finding(raw.findings[index]) for index in range(raw.findings_len))
        return Report(findings, raw.problems, raw.shards, raw.files, raw.bytes, raw.keys)
    finally:
        lib.corering_report_free(raw)


def _finding(raw: Any) -> Finding:
    return Finding(
        _KINDS.get(raw.kind, "other"),
        os.fsdecode(ffi.string(raw.path)),
        raw.offset,
        ffi.string(raw.text).decode("utf-8", "replace"),
        _position(raw.first_keyspace, raw.first_key),
        _position(raw.last_keyspace, raw.last_key),
    )


def _position(keyspace: int, key: Any) -> Optional[tuple[int, bytes]]:
    return None if key.data == ffi.NULL else (keyspace, ffi.buffer(key.data, key.len)[:])
