"""Other programs that listen on loopback for the length of a test."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def listening(command: Callable[[int], list[str]], home: Path) -> Iterator[int]:
    """Runs what `command` makes of a free port, and gives the port once it is open."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    log = home / f"{port}.log"
    with open(log, "wb") as out:
        process = subprocess.Popen(command(port), cwd=home, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
    try:
        began = time.monotonic()
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    break
            assert process.poll() is None and time.monotonic() - began < 60, log.read_text()
            time.sleep(0.01)
        yield port
    finally:
        process.kill()
        process.wait()
