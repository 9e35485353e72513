"""Servers and clusters for the tests. `CORERING_TEST_SERVER` names the program `corering`."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Callable, Optional, TypeVar

import redis

T = TypeVar("T")

#: What the `db` fixture is: directory, shared, server, cluster, grown (one node with four groups) or three-grown.
BACKEND = os.environ.get("CORERING_TEST_BACKEND", "directory")
#: Each of several groups has its own versions, and its own order of changes (docs/connect.md).
ONE_GROUP = not BACKEND.endswith("grown")
_SMALL = ["--shards", "2", "--memtable-bytes", "1mb", "--segment-bytes", "1mb"]


def until(find: Callable[[], Optional[T]]) -> T:
    for _ in range(3000):
        if found := find():
            return found
        time.sleep(0.02)
    raise AssertionError("the condition never held")


# Drawn without repetition, because a port is not bound until its server starts.
_PORTS = itertools.cycle(random.SystemRandom().sample(range(30_000, 32_700), 2700))


def free_port() -> int:
    """A port below the ephemeral range, which no connection takes while its node is down."""
    while True:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port := next(_PORTS)))
            return port


def tool(*arguments: object) -> str:
    return subprocess.check_output([os.environ["CORERING_TEST_SERVER"], *map(str, arguments)], text=True)


class Server:
    def __init__(self, path: Path, *flags: object, host: str = "127.0.0.1", port: int = 0, wrapper: Sequence[str] = ()) -> None:
        self.path, self.host, self.port = path, host, port or free_port()
        self.address = f"{host}:{self.port}"
        self.url = f"corering://{self.address}"
        self._port_file = path.with_suffix(".port")
        own = ["--dir", path, "--bind", host, "--port", self.port, "--cluster-port", free_port(), "--port-file", self._port_file]
        self._command = [*wrapper, os.environ["CORERING_TEST_SERVER"], "serve", *map(str, [*own, *_SMALL, *flags])]
        self.start()

    def start(self) -> None:
        # The kernel may close the listener of a killed server a moment after the process has gone.
        until(lambda: not self._accepts())
        self._port_file.unlink(missing_ok=True)
        log = self.path.with_suffix(".log")
        with log.open("a") as out:
            self.process = subprocess.Popen(self._command, stdout=out, stderr=out)

        def is_ready() -> bool:
            assert self.process.poll() is None, log.read_text()
            # The port accepts connections before the other sockets exist.
            return self._port_file.exists()

        until(is_ready)

    def _accepts(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self.host, self.port)) == 0

    def command(self, *words: object) -> Any:
        client: Any = redis.Redis(self.host, self.port, protocol=3, decode_responses=True)
        with client:
            return client.execute_command(*words)

    def freeze(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        self.kill()
        shutil.rmtree(self.path)


class Cluster:
    def __init__(self, nodes: list[Server]) -> None:
        self.nodes = nodes
        self.url = "corering://" + ",".join(node.address for node in nodes)

    def leader(self) -> Server:
        running = [node for node in self.nodes if node.process.poll() is None]
        return until(lambda: next((node for node in running if node.command("ROLE")[0] == "master"), None))

    def fail_over(self) -> None:
        """Kills the leader, and starts it again once another node leads."""
        former = self.leader()
        former.kill()
        self.leader()
        former.start()


@contextlib.contextmanager
def cluster(path: Path, start: Callable[..., Server] = Server) -> Iterator[Cluster]:
    with contextlib.ExitStack() as stack:
        path.mkdir(exist_ok=True)
        nodes = [stack.enter_context(contextlib.closing(start(path / "0")))]
        invitation = tool("cluster", "start", "--url", f"redis://{nodes[0].address}").split("--join")[1].split()[0]
        nodes += [stack.enter_context(contextlib.closing(start(path / name, "--join", invitation))) for name in "12"]
        until(lambda: sum(node["does"] != "follows" for node in nodes[0].command("CLUSTER", "STATUS")["nodes"]) == 3)
        yield Cluster(nodes)


@contextlib.contextmanager
def grown(path: Path) -> Iterator[Server]:
    with contextlib.closing(Server(path, "--groups-per-node", 4)) as node:
        for subcommand in "start", "grow", "balance":
            output = tool("cluster", subcommand, "--url", f"redis://{node.address}")
        assert "4 groups" in output
        yield node


@contextlib.contextmanager
def three_grown(path: Path) -> Iterator[Cluster]:
    """Three nodes with two groups. Each node leads one of them or the root group."""

    def start(home: Path, *flags: object) -> Server:
        return Server(home, "--groups-per-node", 0, "--failover", 1500, *flags)

    with cluster(path, start) as nodes:
        first = nodes.nodes[0]
        url = ["--url", f"redis://{first.address}"]
        for arguments in ["grow"], ["split", "0"], ["balance"]:
            tool("cluster", *arguments, *url)

        def idle_nodes() -> set[int]:
            return {0, 1, 2} - {group["leader"] for group in first.command("CLUSTER", "STATUS")["groups"]}

        (idle,) = until(lambda: found if len(found := idle_nodes()) == 1 else None)
        tool("cluster", "lead", idle, *url)
        yield nodes
