"""Deadlines for the calls on connected and shared databases."""

from __future__ import annotations

import contextlib
import functools
import math
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, Callable, TypeVar, cast

from ._native import lib
from .errors import DisconnectedError, OutcomeUnknownError, check
from .settings import Span, seconds_of

F = TypeVar("F", bound=Callable[..., Any])

#: How long each step of a clean-up waits for the server after Ctrl-C.
_CLEAN_UP_SECONDS = 1


class _Deadline(threading.local):
    def __init__(self) -> None:
        #: The ends of the open blocks. Those of coroutines and generators close in any order.
        self.ends: list[float] = []

    @property
    def at(self) -> float:
        return min(self.ends, default=math.inf)

    def apply(self) -> None:
        left = max(0.0, self.at - time.monotonic())
        check(lib.corering_set_deadline(lib.CORERING_WAIT_FOREVER if left == math.inf else math.ceil(left * 1000)))


_deadline = _Deadline()


@contextlib.contextmanager
def deadline(within: Span) -> Iterator[None]:
    """Limits the total time of this thread's calls on connected and shared databases in a `with`
    block. An inner block cannot extend it. Coroutines share a thread, so they use `asyncio.wait_for`.
    """
    ends, end = _deadline.ends, time.monotonic() + seconds_of(within, "the deadline")
    ends.append(end)
    try:
        _deadline.apply()
        yield
    finally:
        ends.remove(end)
        _deadline.apply()


def has_deadline() -> bool:
    return bool(_deadline.ends) and _deadline.at != math.inf


def cleans_up(function: F) -> F:
    """Decorates a function that releases something. During a `KeyboardInterrupt`, a silent server
    neither holds it up nor replaces that exception. The release then ends in the background, or by
    a timeout at the server.
    """

    @functools.wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        if not isinstance(sys.exc_info()[1], KeyboardInterrupt):
            return function(*args, **kwargs)
        with deadline(_CLEAN_UP_SECONDS), contextlib.suppress(DisconnectedError, OutcomeUnknownError):
            return function(*args, **kwargs)
        return None

    return cast(F, run)
