"""Kills the process the first time that it reaches each point."""

import os
import signal
from pathlib import Path


def crash_once(point: str) -> None:
    """Does nothing unless the directory `crashes` exists, where it records the points."""
    try:
        Path("crashes", point).touch(exist_ok=False)
    except (FileExistsError, FileNotFoundError):
        return
    os.kill(os.getpid(), signal.SIGKILL)
