"""The order in which tasks enter a full completion queue.

Guards: no request is submitted while an earlier one still waits for a slot.
"""

from __future__ import annotations

import asyncio
import collections
import itertools
from typing import Callable, Optional, TypeVar

T = TypeVar("T")


class Admission:
    """The tasks that wait for a slot, first come first served."""

    def __init__(self) -> None:
        #: Each task keeps its place until it has submitted. Its future is done once it was woken.
        self._places: collections.OrderedDict[object, asyncio.Future[None]] = collections.OrderedDict()

    async def enter(self, submit: Callable[[], Optional[T]]) -> T:
        """Calls `submit` in its turn, and again whenever a slot is free, until it returns something."""
        if not self._places and (submitted := submit()) is not None:
            return submitted
        place = object()
        try:
            while True:
                self._places[place] = woken = asyncio.get_running_loop().create_future()
                await woken
                if next(iter(self._places)) is place and (submitted := submit()) is not None:
                    return submitted
        finally:
            del self._places[place]
            self.wake(1)

    def wake(self, count: int) -> None:
        """Wakes the first `count` tasks. They run in their order."""
        for woken in itertools.islice(self._places.values(), count):
            if not woken.done():
                woken.set_result(None)
