"""The base of results that are both awaitables and async context managers or iterables."""

from __future__ import annotations

from collections.abc import Coroutine, Generator
from typing import Any, Callable, Optional, TypeVar

T = TypeVar("T")


class Starting(Coroutine[Any, Any, T]):
    """A coroutine that is created only when it is awaited."""

    def __init__(self, begin: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._begin = begin
        self._begun: Optional[Coroutine[Any, Any, T]] = None

    def _coroutine(self) -> Coroutine[Any, Any, T]:
        if self._begun is None:
            self._begun = self._begin()
        return self._begun

    def send(self, value: Any) -> Any:
        return self._coroutine().send(value)

    def throw(self, *what: Any) -> Any:
        return self._coroutine().throw(*what)

    def close(self) -> None:
        if self._begun is not None:
            self._begun.close()

    def __await__(self) -> Generator[Any, Any, T]:
        return self._coroutine().__await__()
