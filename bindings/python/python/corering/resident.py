"""Reads for an event loop, which must not wait for the disk."""

from __future__ import annotations

from ._native import lib
from .compiled import new_target
from .database import Database
from .reading import Reader


class ResidentReader(Reader):
    """Reads what is in memory. A read of anything else raises `BusyError`."""

    _read_flags = lib.CORERING_READ_NO_WAIT

    def __init__(self, db: Database) -> None:
        self._db = db._db
        self._check = db._check
        self._target = new_target(ResidentReader, db._check, db._db, read_only=db._read_only, read_flags=self._read_flags)
