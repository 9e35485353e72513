"""Deadlines for the calls on connected and shared databases."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Iterator

from ._native import lib
from .errors import check
from .settings import Span, seconds_of


class _Deadline(threading.local):
    at = math.inf

    def set(self, at: float) -> None:
        left = max(0.0, at - time.monotonic())
        check(lib.corering_set_deadline(lib.CORERING_WAIT_FOREVER if left == math.inf else math.ceil(left * 1000)))
        self.at = at


_deadline = _Deadline()


@contextlib.contextmanager
def deadline(within: Span) -> Iterator[None]:
    """Limits the total time of this thread's calls on connected and shared databases in a `with`
    block. An inner block cannot extend it. Coroutines share a thread, so they use `asyncio.wait_for`.
    """
    outer = _deadline.at
    _deadline.set(min(outer, time.monotonic() + seconds_of(within, "the deadline")))
    try:
        yield
    finally:
        _deadline.set(outer)


def has_deadline() -> bool:
    return _deadline.at != math.inf
