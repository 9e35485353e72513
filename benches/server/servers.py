"""Starts the Corering daemon or redis-server on loopback, and drives it with redis-cli and redis-benchmark."""

from __future__ import annotations

import csv
import os
import re
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUILT = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release" / "corering"
PATIENCE_S = 600
#: redis-benchmark replaces this with a twelve-digit number.
ANY = "__rand_int__"
VALUE = ANY + "v" * 88


def processor() -> str:
    """Returns the CPU count and model."""
    name = "".join(re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[:1])
    return f"{os.cpu_count()} processors ({name})"


def environment() -> dict[str, str]:
    """Returns the environment for a benchmarked server, without inherited server settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("CORERING_", "ETCD_"))}


def print_table(rows: Iterable[Sequence[str]]) -> None:
    """Prints a Markdown table, each row as soon as it is available. The first row is the header."""
    for nth, row in enumerate(rows):
        print(f"| {' | '.join(row)} |" + ("\n" + "|---" * len(row) + "|" if nth == 0 else ""), flush=True)


@dataclass
class Server:
    pid: int
    port: int
    data: Path

    def tool(self, name: str, *words: object, given: str = "") -> str:
        command = [name, "-h", "127.0.0.1", "-p", str(self.port), *map(str, words)]
        return subprocess.run(command, input=given, capture_output=True, text=True, check=True, timeout=PATIENCE_S).stdout

    def send(self, lines: Iterable[str]) -> None:
        """Sends the requests in one pipeline. Raises if any fails."""
        self.tool("redis-cli", "--pipe", "--pipe-timeout", 0, given="".join(f"{line}\r\n" for line in lines))

    def rate(self, request: str, *, requests: int, among: int, pipeline: int = 1, clients: int = 50) -> float:
        """Returns the throughput in requests per second."""
        said = self.tool("redis-benchmark", "--csv", "-n", requests, "-r", among, "-P", pipeline, "-c", clients, *request.split())
        return float(list(csv.reader(said.splitlines()))[-1][1])

    def written(self) -> int:
        """Returns the bytes that the server has written to disk so far."""
        return int(dict(line.split(": ") for line in Path(f"/proc/{self.pid}/io").read_text().splitlines())["write_bytes"])


@contextmanager
def serving(command: Sequence[object]) -> Iterator[Server]:
    """Runs the command with a free port and an empty data directory."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with tempfile.TemporaryDirectory(dir=os.environ.get("CORERING_BENCH_DIR")) as data, tempfile.TemporaryFile() as log:
        words = [*map(str, command), "--bind", "127.0.0.1", "--port", str(port), "--dir", data]
        process = subprocess.Popen(words, env=environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            began = time.monotonic()
            while subprocess.run(["redis-cli", "-p", str(port), "PING"], capture_output=True, check=False).stdout != b"PONG\n":
                if process.poll() is not None or time.monotonic() - began > PATIENCE_S:
                    log.seek(0)
                    raise RuntimeError(f"{words[0]} did not become ready:\n{log.read().decode()}")
                time.sleep(0.05)
            yield Server(process.pid, port, Path(data))
        finally:
            process.kill()
            process.wait()
