"""The syncs of a connected database.

Guards: the library reports a possible loss of writes only once. If the task that waited for that
sync was cancelled, the next sync raises the error.
"""

from __future__ import annotations

import threading
from typing import Callable, Optional

from .errors import OutcomeUnknownError


class Syncs:
    def __init__(self) -> None:
        #: Each is set when a task's sync has ended.
        self._running: list[threading.Event] = []
        self._unreported: Optional[OutcomeUnknownError] = None

    def run(self, sync: Callable[[], object]) -> None:
        """Syncs in the caller's thread."""
        self.report(self._attempt(sync, list(self._running)))

    def run_for_task(self, sync: Callable[[], object]) -> Optional[OutcomeUnknownError]:
        """Syncs in another thread. The task passes the result to `report`, unless it is cancelled."""
        earlier, ended = list(self._running), threading.Event()
        self._running.append(ended)
        try:
            return self._attempt(sync, earlier)
        finally:
            self._running.remove(ended)
            ended.set()

    def report(self, loss: Optional[OutcomeUnknownError]) -> None:
        if loss is not None:
            if self._unreported is loss:
                self._unreported = None
            raise loss

    def _attempt(self, sync: Callable[[], object], earlier: list[threading.Event]) -> Optional[OutcomeUnknownError]:
        loss = None
        try:
            sync()
        except OutcomeUnknownError as error:
            self._unreported = loss = error
        for ended in earlier:
            ended.wait()
        return self._unreported or loss
