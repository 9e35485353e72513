"""Starts our daemon or redis-server on loopback, and asks it by redis-cli and redis-benchmark."""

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
#: redis-benchmark puts a number of twelve digits in its place.
ANY = "__rand_int__"
VALUE = ANY + "v" * 88


def processor() -> str:
    """How many there are, and which."""
    name = "".join(re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[:1])
    return f"{os.cpu_count()} processors ({name})"


def environment() -> dict[str, str]:
    """For a server that is measured: without settings that happen to be in ours."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("CORERING_", "ETCD_"))}


def print_table(rows: Iterable[Sequence[str]]) -> None:
    """In Markdown, each row as soon as it is there. The first is the head."""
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
        """Requests in one pipeline. None may fail."""
        self.tool("redis-cli", "--pipe", "--pipe-timeout", 0, given="".join(f"{line}\r\n" for line in lines))

    def rate(self, request: str, *, requests: int, among: int, pipeline: int = 1, clients: int = 50) -> float:
        """Requests a second."""
        said = self.tool("redis-benchmark", "--csv", "-n", requests, "-r", among, "-P", pipeline, "-c", clients, *request.split())
        return float(list(csv.reader(said.splitlines()))[-1][1])

    def written(self) -> int:
        """Bytes that it has given to the disk so far."""
        return int(dict(line.split(": ") for line in Path(f"/proc/{self.pid}/io").read_text().splitlines())["write_bytes"])


@contextmanager
def serving(command: Sequence[object]) -> Iterator[Server]:
    """Runs the command with a port and an empty directory of its own."""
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
                    raise RuntimeError(f"{words[0]} does not serve:\n{log.read().decode()}")
                time.sleep(0.05)
            yield Server(process.pid, port, Path(data))
        finally:
            process.kill()
            process.wait()
