"""The loop of saga workers and of checkers of prepared messages."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable
from typing import Any, Callable, TypeVar

from .errors import ClosedError, Error, OutcomeUnknownError
from .messages import logger

T = TypeVar("T")

_RETRY_SECONDS = 1.0


def _should_retry(error: Error) -> bool:
    if isinstance(error, ClosedError):
        return False
    # What a worker may have claimed is offered again after its timeout.
    if not error.retryable and not isinstance(error, OutcomeUnknownError):
        raise error
    logger.warning("a worker will retry: %s", error)
    return True


def repeat(step: Callable[[], bool]) -> None:
    """Calls `step` until it returns false or the database is closed. Outlasts a full disk."""
    while True:
        try:
            if not step():
                return
        except Error as error:
            if not _should_retry(error):
                return
            time.sleep(_RETRY_SECONDS)


async def repeat_async(step: Callable[[], Awaitable[bool]]) -> None:
    while True:
        try:
            if not await step():
                return
        except Error as error:
            if not _should_retry(error):
                return
            await asyncio.sleep(_RETRY_SECONDS)


def finished(result: Any) -> Any:
    """Refuses the result of a callback that has not done its work yet."""
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(f"{result!r} was returned: run async functions with the database of corering.aio")
    return result


def refuse_generator(function: Any) -> None:
    """Refuses a callback whose body would not run when it is called."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function!r} is a generator function, so a call would not run its body")


def refuse_pending(result: T) -> T:
    """Like `finished`, for a callback that is called only for its effects."""
    if inspect.iscoroutine(result):
        result.close()
    elif not inspect.isgenerator(result) and not inspect.isasyncgen(result):
        return result
    raise TypeError(f"{result!r} was returned, and has not run")


async def awaited(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result
