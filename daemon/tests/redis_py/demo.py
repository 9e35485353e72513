"""Runs `corering cluster demo` and makes its leader fail."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import redis

HOST = "127.0.0.1"
COMMAND = [os.environ["CORERING_TEST_SERVER"], "cluster", "demo"]


def until(what: str, attempt: Callable[[], Any]) -> Any:
    """Returns the first result that is true."""
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        with suppress(redis.ConnectionError, redis.TimeoutError, redis.exceptions.ClusterDownError):
            if result := attempt():
                return result
        time.sleep(0.05)
    raise AssertionError(f"timed out: {what}")


def call(port: int, *words: object) -> Any:
    """Returns the unparsed RESP3 reply."""
    connection = redis.Connection(host=HOST, port=port, protocol=3, decode_responses=True, socket_timeout=30)
    try:
        connection.send_command(*words)
        return connection.read_response()
    finally:
        connection.disconnect()


@dataclass
class Demo:
    process: subprocess.Popen[bytes]
    output: Path

    def pids(self) -> dict[int, int]:
        """The latest process of each node, by its port."""
        return {int(port): int(pid) for port, pid in re.findall(r":(\d+), process (\d+)\n", self.output.read_text())}

    @property
    def ports(self) -> list[int]:
        return list(self.pids())

    def leader(self) -> int:
        """Returns the leader's port, once all nodes name it and two live replicas."""

        def agreed() -> int | None:
            views = [call(port, "CLUSTER", "SLOTS")[0] for port in self.ports]
            return views[0][2][1] if all(len(view) == 5 and view == views[0] for view in views) else None

        return until("the cluster is whole", agreed)

    def transfer(self) -> None:
        former = self.leader()
        # A node that has just restarted may not be eligible yet, but the third one is.
        assert call(former, "SENTINEL", "FAILOVER", "mymaster") == "OK"
        until("another node leads", lambda: self.leader() != former)

    @contextmanager
    def leader_down(self, spared: int | None = None) -> Iterator[None]:
        """Kills the leader and keeps it down. If that is `spared`, another node becomes the leader first."""
        while (leader := self.leader()) == spared:
            self.transfer()
        pid = self.pids()[leader]
        self.process.send_signal(signal.SIGSTOP)
        try:
            os.kill(pid, signal.SIGKILL)
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)
        until("the node has restarted", lambda: self.pids()[leader] != pid)


@contextmanager
def running(home: Path) -> Iterator[Demo]:
    output = home / "demo.txt"
    with output.open("wb") as out:
        process = subprocess.Popen([*COMMAND, "--port", "0"], env={**os.environ, "TMPDIR": str(home)}, stdout=out, stderr=out)
    try:
        until("the demo is ready", lambda: process.poll() is not None or "is ready" in output.read_text())
        assert process.poll() is None, output.read_text()
        yield Demo(process, output)
    finally:
        process.terminate()
        process.wait()
