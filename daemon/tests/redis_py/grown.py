"""Runs local nodes with four groups and slot ports. As a program, it serves until its input ends."""

from __future__ import annotations

import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

SERVER = os.environ["CORERING_TEST_SERVER"]


def free_ports(count: int) -> list[int]:
    """They are below the ephemeral range, so that no connection takes one."""
    ports: set[int] = set()
    while len(ports) < count:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", random.SystemRandom().randrange(30_100, 32_700)))
            ports.add(probe.getsockname()[1])
    return list(ports)


def administer(port: int, *words: str) -> str:
    """Repeats `corering cluster` until the node is ready for it."""
    deadline = time.monotonic() + 90
    command = [SERVER, "cluster", *words, "--port", str(port)]
    while (ran := subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)).returncode:
        assert time.monotonic() < deadline, ran.stderr
        time.sleep(0.1)
    return ran.stdout


@contextmanager
def running(home: Path, nodes: int, flags: Sequence[str] = ()) -> Iterator[list[int]]:
    """Yields the client ports."""
    ports = free_ports(3 * nodes)
    common = ["--shards", "2", "--groups-per-node", str(4 // nodes), *flags]
    common += ["--failover", os.environ.get("CORERING_TEST_FAILOVER_MS", "1500")]
    with ExitStack() as stack:
        for node in range(nodes):
            port, cluster_port, slot_port = map(str, ports[node::nodes])
            own = ["--dir", str(home / port), "--port", port, "--cluster-port", cluster_port, "--slot-port", slot_port]
            log = stack.enter_context((home / f"{port}.log").open("wb"))
            server = subprocess.Popen([SERVER, "serve", *own, *common], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            stack.enter_context(server)
            stack.callback(server.kill)
            if node == 0:
                words = administer(ports[0], "start").split()
                common += ["--join", words[words.index("--join") + 1]]
            administer(ports[node], "invite")
        administer(ports[0], "grow")
        administer(ports[0], "balance")
        yield ports[:nodes]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory, running(Path(directory), int(sys.argv[1])) as client_ports:
        print(*client_ports, flush=True)
        sys.stdin.read()
