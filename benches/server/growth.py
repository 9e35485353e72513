"""Grows a cluster from three nodes to five and shrinks it back, under a bank workload and `corering chaos`, each node in its own network.

    python3 benches/server/growth.py [--program FILE] [--seconds N] [--megabytes N] [--no-chaos] [--tagged] [-- SERVER FLAGS]

It fails if a client sees an error, if the accounts' sum changes, or if an acknowledged transfer is lost or doubled. It reports the longest
pause of a split, each node's share, and the cost of a commit over two groups. Needs root, iproute2 and nftables.
"""

from __future__ import annotations

import argparse
import os
import random
import socket
import statistics
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from hosts import Host, enter_own_network, hosts
from servers import BUILT, print_table

from groups import processor_seconds

PORT = 7400
ACCOUNTS = 32


class Connection:
    def __init__(self, host: Host) -> None:
        self.file = socket.create_connection((host.address, PORT), timeout=60).makefile("rwb")

    def call(self, *lines: str) -> Any:
        """Sends inline commands, and returns the last reply."""
        self.file.write("".join(f"{line}\r\n" for line in lines).encode())
        self.file.flush()
        return [self.read() for _ in lines][-1]

    def read(self) -> Any:
        line = self.file.readline()
        if line[:1] in (b"", b"-"):
            raise RuntimeError(line.decode() or "the connection was closed")
        if line[:1] == b"*":
            return [self.read() for _ in range(int(line[1:]))]
        if line[:1] == b"$":
            return None if int(line[1:]) < 0 else self.file.read(int(line[1:]) + 2)[:-2].decode()
        return line[1:-2].decode()


class Cluster:
    def __init__(self, program: Path, flags: list[str], stack: ExitStack) -> None:
        self.program, self.flags, self.stack = program, flags, stack
        self.home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.hosts = stack.enter_context(hosts(range(1, 6)))
        self.pids: list[int] = []

    def tool(self, *words: object) -> list[str]:
        return [*map(str, (self.program, *words, "--host", self.hosts[0].address, "--port", PORT))]

    def admin(self, *words: object) -> str:
        return subprocess.run(self.tool("cluster", *words), stdout=subprocess.PIPE, text=True, check=True).stdout

    def add_node(self) -> None:
        node, host = len(self.pids), self.hosts[len(self.pids)]
        join = ["--join", self.admin("invite").split("--join ")[1].split()[0]] if node else []
        flags = ["--dir", self.home / str(node), "--bind", host.address, "--port", PORT, "--protected-mode", "no", "--chaos", "yes"]
        with (self.home / f"{node}.log").open("w") as log:
            server = subprocess.Popen(host.command(self.program, "serve", *flags, *self.flags, *join), stdout=log, stderr=log)
        self.stack.callback(self.stack.enter_context(server).kill)
        self.pids.append(server.pid)
        while server.poll() is None:
            try:
                Connection(host).call("PING")
                return
            except (OSError, RuntimeError):
                time.sleep(0.1)
        raise RuntimeError(f"node {node} has exited")

    def groups(self) -> list[dict[str, Any]]:
        return [fields(group) for group in fields(Connection(self.hosts[0]).call("CLUSTER STATUS"))["groups"]]

    @contextmanager
    def chaos(self) -> Iterator[None]:
        """Node 2 gets the faults, and has no clients."""
        with subprocess.Popen(self.tool("chaos", "--every", "5s", "--for", "2s", "--node", 2, "stop,kill,cut")) as chaos:
            try:
                yield
                assert chaos.poll() is None, "corering chaos has exited"
            finally:
                chaos.kill()


def fields(flat: list[Any]) -> dict[str, Any]:
    return dict(zip(flat[::2], flat[1::2]))


@contextmanager
def clients(at: Sequence[Host], request: Callable[[Connection], object], pause_s: float = 0) -> Iterator[list[float]]:
    """Repeats a request at each of these hosts. Yields the list of the latencies so far."""
    is_over = threading.Event()
    latencies: list[float] = []

    def run(connection: Connection) -> None:
        while not is_over.wait(pause_s):
            started = time.monotonic()
            request(connection)
            latencies.append(time.monotonic() - started)

    with ThreadPoolExecutor(len(at)) as pool:
        running = [pool.submit(run, Connection(host)) for host in at]
        try:
            yield latencies
        finally:
            is_over.set()
            for client in running:
                client.result()


class Bank:
    def __init__(self, is_tagged: bool) -> None:
        self.accounts = [f"{'{bank}' if is_tagged else 'bank'}:{number}" for number in range(ACCOUNTS)]
        self.transfers: list[list[str]] = []

    def balances(self, connection: Connection) -> list[int]:
        return [int(balance or 0) for balance in connection.call(f"MGET {' '.join(self.accounts)}")]

    def work(self, connection: Connection) -> None:
        if random.random() < 0.1:
            assert sum(self.balances(connection)) == 0, "the sum has changed"
        else:
            source, target = transfer = random.sample(self.accounts, 2)
            connection.call("MULTI", f"DECR {source}", f"INCR {target}", "EXEC")
            self.transfers.append(transfer)

    def check(self, connection: Connection) -> None:
        sent, received = map(Counter, zip(*self.transfers))
        assert self.balances(connection) == [received[name] - sent[name] for name in self.accounts], "a transfer was lost or doubled"


def put(connection: Connection, size: int = 100) -> None:
    connection.call(f"SET {os.urandom(8).hex()} {os.urandom(size // 2).hex()}")


def print_shares(cluster: Cluster, seconds: float) -> None:
    with clients([*cluster.hosts] * 4, put) as latencies:
        before = [processor_seconds([pid]) for pid in cluster.pids]
        time.sleep(seconds)
        used = [processor_seconds([pid]) - start for pid, start in zip(cluster.pids, before)]
    groups, rows = cluster.groups(), [["node", "replicas", "leads", "MB of tables", "processor time, of the mean"]]
    for node, time_s in enumerate(used):
        sizes = [int(group["table_bytes"]) for group in groups if str(node) in group["voters"]]
        leads = sum(group["leader"] == str(node) for group in groups)
        rows.append([str(node), str(len(sizes)), str(leads), f"{sum(sizes) / 1e6:.1f}", f"{time_s / statistics.mean(used):.0%}"])
    print(f"5 nodes, {len(groups)} groups, 20 writers: {len(latencies) / seconds:,.0f} puts/s")
    print_table(rows)


def print_commit_cost(cluster: Cluster, seconds: float) -> None:
    """For each node, alternates runs of puts and of commits over two groups. The tags `a` and `b` are in different halves of the slots."""
    rows = [["client at node", "put, median us", "commit over two groups, median us", "in puts"]]
    for node, host in enumerate(cluster.hosts[: len(cluster.pids)]):
        connection, deadline = Connection(host), time.monotonic() + seconds
        latencies: dict[str, list[float]] = {"SET {a}# #": [], "MSET {a}# # {b}# #": []}
        while time.monotonic() < deadline:
            for command, times in latencies.items():
                for _ in range(20):
                    started = time.monotonic()
                    connection.call(command.replace("#", os.urandom(16).hex()))
                    times.append(time.monotonic() - started)
        one, two = map(statistics.median, latencies.values())
        rows.append([str(node), f"{one * 1e6:,.0f}", f"{two * 1e6:,.0f}", f"{two / one:.2f}"])
    print_table(rows)


def measure(cluster: Cluster, options: argparse.Namespace) -> None:
    cluster.add_node()
    connection, bank, survivors = Connection(cluster.hosts[0]), Bank(options.tagged), cluster.hosts[:2]
    for _ in range(100 * options.megabytes):
        put(connection, 10_000)
    cluster.admin("start")
    cluster.add_node()
    cluster.add_node()
    while cluster.admin().count(" votes ") < 2:
        time.sleep(0.1)
    with clients(survivors, put, 0.01) as latencies:
        cluster.admin("grow")
        cluster.admin("balance")
    print(f"longest put during the splits into {len(cluster.groups())} groups: {max(latencies):.2f} s")
    if not options.tagged:
        print_commit_cost(cluster, options.seconds)
    for is_growing in (True, False):
        with clients([*survivors] * 2, bank.work, 0.02) as latencies, ExitStack() if options.no_chaos else cluster.chaos():
            for node in (3, 4):
                if is_growing:
                    cluster.add_node()
                else:
                    cluster.admin("remove", node)
            cluster.admin("balance")
        bank.check(Connection(cluster.hosts[0]))
        print(f"{'grew' if is_growing else 'shrank'}: {len(latencies):,} requests without an error, the longest {max(latencies):.2f} s")
        if is_growing:
            time.sleep(5)
            cluster.admin("balance")
            print_shares(cluster, options.seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path, default=BUILT)
    parser.add_argument("--seconds", type=float, default=10, help="length of each measurement")
    parser.add_argument("--megabytes", type=int, default=50, help="data that is loaded first")
    parser.add_argument("--no-chaos", action="store_true")
    parser.add_argument("--tagged", action="store_true", help="keep all accounts in one group")
    parser.add_argument("flags", nargs="*", help="further flags of the servers")
    options = parser.parse_args()
    enter_own_network()
    with ExitStack() as stack:
        cluster = Cluster(options.program, options.flags, stack)
        try:
            measure(cluster, options)
        except BaseException:
            for log in sorted(cluster.home.glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-12:], sep="\n")
            raise


if __name__ == "__main__":
    main()
