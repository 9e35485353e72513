"""Connects the hot methods to their compiled versions (src/method.c).

Guards: a compiled version handles only `bytes` arguments and the most common options. The Python
body handles every other call, so a change to its behaviour must also be made in src/calls.c.
"""

from __future__ import annotations

from typing import Any, Callable, TypeVar, cast

from ._native import Method, Target, ffi

F = TypeVar("F", bound=Callable[..., Any])


def compiled(function: F) -> F:
    """Decorates a method that has a compiled version. That runs for objects with a `_target`."""
    return cast(F, Method(function, function.__qualname__))


def new_target(
    owner_class: type,
    check: Callable[[int], int],
    db: Any,
    *,
    snapshot: Any = ffi.NULL,
    keyspace: int = 0,
    read_only: bool = False,
    read_flags: int = 0,
) -> Target:
    """Creates an object's `_target`. `check` must not refer to that object, because the garbage
    collector does not look into a target.
    """
    return Target(owner_class, check, int(ffi.cast("uintptr_t", db)), int(ffi.cast("uintptr_t", snapshot)), keyspace, read_only, read_flags)
