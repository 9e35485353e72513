"""Normalises whitespace, so that line breaks do not count as differences."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path


def words(text: str) -> str:
    return re.sub(r"\s+", " ", text).strip()


def output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout
