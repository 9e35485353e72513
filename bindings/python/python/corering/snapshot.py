"""Snapshots: consistent read views of a database."""

from __future__ import annotations

from typing import Any

from ._native import ffi, lib
from .compiled import new_target
from .errors import check
from .reading import Reader


class Snapshot(Reader):
    """A consistent read view of the whole database. Close it after use: it retains the values
    overwritten since it was taken.
    """

    def __init__(self, db: Any, keeps: Any = None) -> None:
        self._db = db
        self._owner = keeps
        self._check = check if keeps is None else keeps._check
        out = ffi.new("corering_snapshot **")
        check(lib.corering_snapshot_new(db, out))
        self._snapshot = out[0]
        self._target = new_target(Snapshot, self._check, db, snapshot=out[0])

    @property
    def version(self) -> int:
        """The version of the last commit that is visible in the snapshot."""
        version = ffi.new("uint64_t *")
        check(lib.corering_snapshot_version(self._snapshot, version))
        return int(version[0])

    def close(self) -> None:
        """A second close does nothing."""
        snapshot = self._snapshot
        if snapshot is not None and not self._closed:
            self._closed = True
            check(lib.corering_snapshot_free(snapshot))

    _closed = False

    def __enter__(self) -> Snapshot:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __copy__(self) -> Snapshot:
        """A second object would free the handle of this one."""
        return self

    def __del__(self) -> None:
        if not self._closed and self._snapshot != ffi.NULL:
            lib.corering_snapshot_free(self._snapshot)
