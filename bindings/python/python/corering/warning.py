"""Warnings about calls that work, but probably do not do what the program means."""

from __future__ import annotations

import inspect
import warnings


def warn(message: str) -> None:
    """Issues a `RuntimeWarning` at the program's line that called the package."""
    frame, level = inspect.currentframe(), 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in ("corering", "contextlib"):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)
