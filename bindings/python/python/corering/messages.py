"""Forwards the engine's log messages to `logging`.

Guards: no thread is started. The messages wait in the library's queue until one of the program's
own calls, or its event loop, forwards them.
"""

from __future__ import annotations

import logging
import time
from typing import Any

from ._native import ffi, lib
from .errors import last_error

logger = logging.getLogger("corering")
# A program that does not configure logging gets no output on stderr.
logger.addHandler(logging.NullHandler())

#: Successful calls poll at most this often, because each poll releases the GIL.
_POLL_SECONDS = 0.05


class Messages:
    """The message queue of one database."""

    def __init__(self, db: Any, path: str) -> None:
        self._db, self._path = db, path
        self._next_poll = 0.0

    def check(self, status: int) -> int:
        """Like `errors.check`, and forwards messages after a failure or when a poll is due."""
        if status < 0:
            # First, because the next call into the library replaces the error's text.
            error = last_error(status)
            self.forward()
            try:
                raise error
            finally:
                # Avoids a cycle through the traceback, which would keep the database open.
                del error
        if time.monotonic() >= self._next_poll:
            self.forward()
        return status

    def forward(self) -> bool:
        """Logs all queued messages. Returns false if the database is closed or inherited."""
        self._next_poll = time.monotonic() + _POLL_SECONDS
        raw = ffi.new("corering_message *")
        while (status := lib.corering_next_message(self._db, 0, raw)) == lib.CORERING_OK:
            if raw.dropped:
                logger.warning("%s: %d messages were dropped because the queue was full", self._path, raw.dropped)
            text = ffi.string(raw.text).decode("utf-8", "replace")
            extra = {"database": self._path, "engine_time": raw.time_ms / 1000}
            logger.log(raw.level, "%s: %s", self._path, text, extra=extra)
        return bool(status == lib.CORERING_END)
