"""Compares three Corering nodes with three etcd nodes on one machine: durable puts, failover time, and snapshot transfer to a new node.

    cargo build --release -p corering -p corering-benches --bin corering --bin floor
    python3 benches/server/cluster.py [--program FILE] [--seconds N] [--take-overs N] [--gigabytes N] [puts] [take_overs] [filling]

Needs redis-cli and etcd (Debian: redis-tools, etcd-server). The same client loop drives all clusters, over RESP or gRPC.
`filling` needs space for one copy of the database in /dev/shm and two on disk.
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import random
import re
import selectors
import signal
import socket
import struct
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import count, islice
from pathlib import Path
from statistics import median
from typing import TypeVar

from servers import BUILT, Server, environment, print_table, processor

HOST = "127.0.0.1"
NODES = 3
ROUNDS = 3
VALUE_LEN = 100
#: Values per bulk-load request, and the length of each.
BULK, BULK_LEN = 250, 4000
#: Duration in seconds of a baseline measurement, with no background work.
PLAIN_S = 15
#: A cluster that is not ready by then has failed.
READY_S = 60
HEADINGS = {"puts": "Puts", "take_overs": "Failover", "filling": "Snapshot transfer"}
Rows = Iterator[list[str]]
T = TypeVar("T")
C = TypeVar("C", bound="Cluster")


class Writer(ABC):
    """A connection with at most one put in flight. A failed put raises OSError."""

    def __init__(self, port: int, timeout_s: float) -> None:
        self.socket = socket.create_connection((HOST, port), timeout_s)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.unread = b""

    def close(self) -> None:
        self.socket.close()

    def receive(self) -> bool:
        """Reads once. Returns true if the put was acknowledged."""
        received = self.socket.recv(4096)
        if not received:
            raise ConnectionError("the server closed the connection")
        self.unread += received
        return self.is_answered()

    def put(self, key: bytes) -> None:
        self.send(key)
        while not self.receive():
            pass

    @abstractmethod
    def send(self, key: bytes) -> None: ...

    @abstractmethod
    def is_answered(self) -> bool: ...


class RespWriter(Writer):
    def send(self, key: bytes) -> None:
        self.socket.sendall(b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n%s\r\n" % (len(key), key, VALUE_LEN, random.randbytes(VALUE_LEN)))

    def is_answered(self) -> bool:
        if not self.unread.endswith(b"\r\n"):
            return False
        reply, self.unread = self.unread, b""
        if reply != b"+OK\r\n":
            raise ConnectionError(reply)
        return True


class GrpcWriter(Writer):
    """The subset of HTTP/2 (RFC 9113) that etcd's Put needs. The JSON gateway would add a hop inside etcd."""

    DATA, HEADERS, RESET, SETTINGS, PING, GO_AWAY, WINDOW = 0, 1, 3, 4, 6, 7, 8
    END_STREAM, ACK, END_HEADERS = 1, 1, 4
    FIELDS = b"".join(
        b"\0%c%s%c%s" % (len(name), name, len(value), value)
        for name, value in (
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":path", b"/etcdserverpb.KV/Put"),
            (b":authority", HOST.encode()),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
        )
    )

    def __init__(self, port: int, timeout_s: float) -> None:
        super().__init__(port, timeout_s)
        self.streams = count(1, 2)
        self.has_message = False
        window = self.frame(self.WINDOW, 0, 0, struct.pack(">I", 1 << 30))
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + self.frame(self.SETTINGS, 0, 0, b"") + window)

    @staticmethod
    def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
        return struct.pack(">IBI", len(body) << 8 | kind, flags, stream) + body

    def send(self, key: bytes) -> None:
        # Fields 1 and 2 of PutRequest. Both are shorter than 128 bytes, so a length is one byte.
        message = b"\x0a%c%s\x12%c%s" % (len(key), key, VALUE_LEN, random.randbytes(VALUE_LEN))
        stream, self.has_message = next(self.streams), False
        data = self.frame(self.DATA, self.END_STREAM, stream, struct.pack(">BI", 0, len(message)) + message)
        self.socket.sendall(self.frame(self.HEADERS, self.END_HEADERS, stream, self.FIELDS) + data)

    def is_answered(self) -> bool:
        has_ended = False
        while len(self.unread) >= 9 and len(self.unread) >= (end := 9 + int.from_bytes(self.unread[:3], "big")):
            kind, flags, body = self.unread[3], self.unread[4], self.unread[9:end]
            self.unread = self.unread[end:]
            if kind in (self.SETTINGS, self.PING) and not flags & self.ACK:
                self.socket.sendall(self.frame(kind, self.ACK, 0, body if kind == self.PING else b""))
            self.has_message |= kind == self.DATA
            has_ended |= kind == self.HEADERS and bool(flags & self.END_STREAM)
            # A call that fails ends without a message.
            if kind in (self.RESET, self.GO_AWAY) or (has_ended and not self.has_message):
                raise ConnectionError("etcd refused the put")
        return has_ended


def free_ports(wanted: int) -> list[int]:
    """Returns free ports below the ephemeral range, so that no connection takes one while its node is down."""

    def is_free(port: int) -> bool:
        with suppress(OSError), socket.create_server((HOST, port)):
            return True
        return False

    return list(islice(filter(is_free, count(random.randrange(29_000, 32_000))), wanted))


class Cluster(ABC):
    name: str
    writer: Callable[[int, float], Writer]
    #: How long a client waits for a reply during a failover before it reconnects.
    retry_s: float

    def __init__(self, home: Path, program: Path) -> None:
        self.home, self.program = home, program
        ports = free_ports(2 * NODES)
        self.ports, self.peer_ports = ports[:NODES], ports[NODES:]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, node: int, *flags: str) -> None:
        with (self.home / f"{node}.log").open("ab") as log:
            words = [*map(str, self.command(node)), *flags]
            self.processes[node] = subprocess.Popen(words, env=environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self, node: int) -> None:
        process = self.processes.pop(node)
        process.kill()
        process.wait()

    def until(self, attempt: Callable[[], T | None], pause_s: float = 0.05) -> T:
        """Retries `attempt` until it returns something other than None without failing."""
        began = time.monotonic()
        while time.monotonic() - began < READY_S:
            with suppress(OSError, subprocess.CalledProcessError, http.client.HTTPException):
                if (result := attempt()) is not None:
                    return result
            time.sleep(pause_s)
        logs = "\n".join(log.read_text()[-2000:] for log in sorted(self.home.glob("*.log")))
        raise RuntimeError(f"{self.name} did not become ready:\n{logs}")

    @abstractmethod
    def command(self, node: int) -> Sequence[object]: ...

    @abstractmethod
    def found(self) -> None:
        """Starts the nodes for the first time."""

    @abstractmethod
    def leader(self) -> int | None:
        """Returns the leader, if all three nodes are voters and have caught up."""


class Ours(Cluster):
    name = "Corering"
    writer = RespWriter
    # The node closes the connection when the leader changes.
    retry_s = 5.0
    start_arguments: Sequence[str] = ()

    def command(self, node: int) -> Sequence[object]:
        ports = ["--port", self.ports[node], "--cluster-port", self.peer_ports[node]]
        return [self.program, "serve", "--bind", HOST, "--dir", self.home / str(node), *ports]

    def ask(self, node: int, *words: str) -> str:
        return Server(self.processes[node].pid, self.ports[node], self.home / str(node)).tool("redis-cli", *words)

    def found(self) -> None:
        self.start(0)
        invitation = self.until(lambda: self.ask(0, "CLUSTER", "START", *self.start_arguments)).strip()
        for node in range(1, NODES):
            self.start(node, "--join", invitation)

    def leader(self) -> int | None:
        status = self.ask(0, "CLUSTER", "STATUS")
        whole = {int(port): does for port, does in re.findall(r":(\d+)\nversion\n.*\ndoes\n(leads|votes)\nbehind\n0\n", status)}
        roles = [whole.get(port) for port in self.ports]
        return roles.index("leads") if all(roles) else None


class OursWithPaxos(Ours):
    name = "Corering with Paxos"
    start_arguments = ("CONSENSUS", "paxos")


class Etcd(Cluster):
    name = "etcd"
    writer = GrpcWriter
    # etcd waits seven seconds on a put that it forwarded to a failed leader.
    retry_s = 0.1

    def command(self, node: int) -> Sequence[object]:
        clients, peers = f"http://{HOST}:{self.ports[node]}", [f"http://{HOST}:{port}" for port in self.peer_ports]
        return [
            *("etcd", "--name", node, "--data-dir", self.home / str(node), "--logger", "zap", "--log-level", "error"),
            *("--listen-client-urls", clients, "--advertise-client-urls", clients),
            *("--listen-peer-urls", peers[node], "--initial-advertise-peer-urls", peers[node]),
            *("--initial-cluster", ",".join(f"{other}={url}" for other, url in enumerate(peers))),
        ]

    def found(self) -> None:
        for node in range(NODES):
            self.start(node)

    def leader(self) -> int | None:
        states = []
        for port in self.ports:
            with closing(http.client.HTTPConnection(HOST, port, timeout=5)) as connection:
                connection.request("POST", "/v3/maintenance/status", "{}")
                states.append(json.load(connection.getresponse()))
        if len({(state.get("leader"), state.get("raftIndex")) for state in states}) > 1 or "leader" not in states[0]:
            return None
        return [state["header"]["member_id"] for state in states].index(states[0]["leader"])


class Floor(Cluster):
    """The lower bound: processes that only write a block and reply (benches/floor)."""

    name = "lower bound"
    writer = RespWriter

    def command(self, node: int) -> Sequence[object]:
        return [self.program.with_name("floor"), self.ports[node], self.home / str(node), *(self.ports[1:] if node == 0 else ())]

    def found(self) -> None:
        for node in reversed(range(NODES)):
            self.start(node)
            self.until(partial(socket.create_connection, (HOST, self.ports[node]))).close()

    def leader(self) -> int | None:
        return 0


@contextmanager
def running(kind: type[C], program: Path, *, is_founded: bool = True) -> Iterator[C]:
    with tempfile.TemporaryDirectory(dir=os.environ.get("CORERING_BENCH_DIR")) as home:
        cluster = kind(Path(home), program)
        try:
            if is_founded:
                cluster.found()
            yield cluster
        finally:
            for node in list(cluster.processes):
                cluster.kill(node)


def key() -> bytes:
    return b"key:%012d" % random.randrange(100_000)


def load(cluster: Cluster, node: int, writers: int, seconds: float) -> list[float]:
    """Returns the latency in seconds of each put. Each writer waits for its reply before the next put."""
    times: list[float] = []
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        sent = {}
        for writer in [stack.enter_context(closing(cluster.writer(cluster.ports[node], READY_S))) for _ in range(writers)]:
            writer.put(key())
            selector.register(writer.socket, selectors.EVENT_READ, writer)
            sent[writer] = 0.0
        began = time.perf_counter()
        for writer in sent:
            sent[writer] = time.perf_counter()
            writer.send(key())
        while time.perf_counter() - began < seconds:
            for ready, _ in selector.select(seconds):
                if ready.data.receive():
                    now = time.perf_counter()
                    times.append(now - sent[ready.data])
                    sent[ready.data] = now
                    ready.data.send(key())
    return times


def percentile(values: Sequence[float], percent: int) -> float:
    return sorted(values)[min(len(values) * percent // 100, len(values) - 1)]


def puts(options: argparse.Namespace) -> Rows:
    """Durable 100-byte puts; each writer waits for its reply. The clusters run in alternating rounds, and each figure is the median of the
    rounds. The client is one Python thread: near 100 % CPU it is the bottleneck. The lower bound is three processes that each write a
    block and reply once two have written it, without TLS."""
    yield ["writers", "node", "cluster", "puts/s", "p50, us", "p99, us", "client CPU", "ratio to etcd"]
    kinds: Sequence[type[Cluster]] = (Ours, OursWithPaxos, Etcd, Floor)
    with ExitStack() as stack:
        ours, paxos, etcd, floor = (stack.enter_context(running(kind, options.program)) for kind in kinds)
        for writers, place in ((1, "the leader"), (1, "a follower"), (64, "the leader")):
            rounds: dict[Cluster, list[tuple[float, ...]]] = {ours: [], paxos: [], etcd: []}
            if (writers, place) == (1, "the leader"):
                rounds[floor] = []
            for cluster in [*rounds] * ROUNDS:
                node, used = (cluster.until(cluster.leader) + (place == "a follower")) % NODES, time.process_time()
                times = load(cluster, node, writers, options.seconds)
                share = (time.process_time() - used) / options.seconds
                rounds[cluster].append((len(times) / options.seconds, percentile(times, 50) * 1e6, percentile(times, 99) * 1e6, share))
            medians = {cluster: [median(column) for column in zip(*figures)] for cluster, figures in rounds.items()}
            for cluster, (rate, p50, p99, share) in medians.items():
                cells = [f"{figure:,.0f}" for figure in (rate, p50, p99)]
                yield [str(writers), place, cluster.name, *cells, f"{share:.0%}", f"{rate / medians[etcd][0]:.2f}"]


def take_over(cluster: Cluster, loss: signal.Signals) -> float:
    """Returns the seconds from signalling the leader until another node acknowledges a put. Then restores the failed node."""
    leader = cluster.until(cluster.leader)
    port = cluster.ports[(leader + random.randrange(1, NODES)) % NODES]

    def put() -> float:
        with closing(cluster.writer(port, cluster.retry_s)) as writer:
            writer.put(key())
        return time.perf_counter()

    # The leader fails between puts, at a random time after its last heartbeat or election.
    lost_at = time.perf_counter() + random.uniform(0.2, 0.4)
    while cluster.until(put) < lost_at:
        time.sleep(0.005)
    if cluster.until(cluster.leader) != leader:
        return take_over(cluster, loss)
    process, began = cluster.processes[leader], time.perf_counter()
    process.send_signal(loss)
    # The leader may still reply until the signal takes effect.
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    pause = cluster.until(put, pause_s=0.002) - began
    if loss == signal.SIGKILL:
        cluster.kill(leader)
        cluster.start(leader)
    else:
        process.send_signal(signal.SIGCONT)
    return pause


def take_overs(options: argparse.Namespace) -> Rows:
    """Seconds from the leader's failure until another node acknowledges a put. Both systems use their default timeouts: an election
    starts after 0.35 to 0.7 s in Corering, and after 1 to 2 s in etcd."""
    yield ["signal to leader", "cluster", "failovers", "p50", "p90", "p99", "max"]
    for loss in (signal.SIGKILL, signal.SIGSTOP):
        for kind in (Ours, OursWithPaxos, Etcd):
            with running(kind, options.program) as cluster:
                pauses = [take_over(cluster, loss) for _ in range(options.take_overs)]
            yield [loss.name, kind.name, str(len(pauses)), *(f"{percentile(pauses, percent):.2f}" for percent in (50, 90, 99, 100))]


def load_bulk(ours: Ours, gigabytes: float) -> None:
    """Loads random values into the first node. Returns when compaction has finished."""
    with closing(ours.until(partial(RespWriter, ours.ports[0], READY_S))) as writer:
        for number in range(int(gigabytes * 1e9) // (BULK * BULK_LEN)):
            keys = (b"bulk:%07d:%03d" % (number, nth) for nth in range(BULK))
            words = [b"MSET", *(word for name in keys for word in (name, random.randbytes(BULK_LEN)))]
            writer.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
            while not writer.receive():
                pass
    data, written = Server(ours.processes[0].pid, ours.ports[0], ours.home / "0"), -1
    while written != (written := data.written()):
        time.sleep(3)


def fill(ours: Ours, node: int, second: Callable[[], list[float]]) -> tuple[list[list[float]], list[list[float]]]:
    """Joins the node. Returns put latencies, grouped by second, during the snapshot transfer and while the node was paused."""
    ours.start(node, "--join", ours.ask(0, "CLUSTER", "INVITE").strip())
    goes_on, stands = [], []
    while "joined the cluster" not in (ours.home / f"{node}.log").read_text():
        goes_on.append(second())
        if len(goes_on) % 3 == 1:
            ours.processes[node].send_signal(signal.SIGSTOP)
            # The leader keeps sending until the socket buffers are full.
            time.sleep(0.1)
            stands.append(second())
            ours.processes[node].send_signal(signal.SIGCONT)
    ours.until(lambda: ours.ask(0, "CLUSTER", "STATUS").count("behind\n0\n") == 2 or None)
    return goes_on, stands


def filling(options: argparse.Namespace) -> Rows:
    """Eight clients write durable puts to a database of random values. First a backup is created with hard links and read in full to verify
    it. Then a new node receives a snapshot, twice. An in-memory directory simulates a separate disk; the node still shares the CPUs. The
    node is paused every fourth second, which gives a baseline from the same minutes."""

    def row(state: str, seconds: list[list[float]], gigabytes: float = 0) -> list[str]:
        times = [took for second in seconds for took in second]
        rates = (len(seconds), gigabytes * 1e3 / len(seconds), len(times) / len(seconds))
        return [state, *(f"{figure:,.0f}" for figure in (*rates, percentile(times, 50) * 1e6, percentile(times, 99) * 1e6))]

    yield ["background work", "seconds", "MB/s", "puts/s", "p50, us", "p99, us"]
    with running(Ours, options.program, is_founded=False) as ours:
        second = partial(load, ours, 0, 8, 1)
        ours.start(0)
        load_bulk(ours, options.gigabytes)
        ours.ask(0, "CLUSTER", "START")
        ours.until(lambda: ours.ask(0, "SET", "ready", "1") == "OK\n" or None)
        yield row("none", [second() for _ in range(PLAIN_S)])
        with subprocess.Popen([ours.program, "backup", ours.home / "0", ours.home / "image"], stdout=subprocess.DEVNULL) as backup:
            meanwhile = [second()]
            while backup.poll() is None:
                meanwhile.append(second())
            yield row("backup", meanwhile, options.gigabytes)
        assert backup.returncode == 0, "the backup failed"
        for node, place, parent in ((1, "in memory", Path("/dev/shm")), (2, "on the same disk", ours.home)):
            with tempfile.TemporaryDirectory(dir=parent) as directory:
                (ours.home / str(node)).symlink_to(directory)
                yield row("none", [second() for _ in range(PLAIN_S)])
                goes_on, stands = fill(ours, node, second)
                yield row(f"snapshot transfer, {place}", goes_on, options.gigabytes)
                yield row("new node paused", stands)
                yield row("new node replicating", [second() for _ in range(PLAIN_S)])
                ours.kill(node)
            removed = ours.ask(0, "CLUSTER", "REMOVE", f"{HOST}:{ours.ports[node]}")
            assert removed == "OK\n", removed


def main() -> None:
    tables = {table.__name__: table for table in (puts, take_overs, filling)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", default=list(tables), help="puts, take_overs, filling [default: all]")
    parser.add_argument("--program", type=Path, default=BUILT, help="the Corering daemon [default: the release build]")
    parser.add_argument("--seconds", type=float, default=3, help="duration of each round of puts [default: 3]")
    parser.add_argument("--take-overs", type=int, default=100, help="failovers per cluster and signal [default: 100]")
    parser.add_argument("--gigabytes", type=float, default=10, help="database size for the snapshot transfer [default: 10]")
    options = parser.parse_args()
    if not set(options.tables) <= set(tables):
        parser.error(f"the tables are {', '.join(tables)}")
    etcd = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout.split()[2]
    print("# A three-node cluster compared with etcd\n\nGenerated by `python3 benches/server/cluster.py`. Each table comes from one run.")
    print(f"All nodes and the client share one disk and {processor()}. etcd {etcd}.")
    for name in options.tables:
        print(f"\n## {HEADINGS[name]}\n\n{' '.join(str(tables[name].__doc__).split())}\n")
        print_table(tables[name](options))


if __name__ == "__main__":
    main()
