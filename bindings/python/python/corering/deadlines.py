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
