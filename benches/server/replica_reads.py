"""Measures reads at a follower of three local nodes: what each level costs the leader, and how old the follower's data is.

    cargo build --release -p corering
    python3 benches/server/replica_reads.py [--program FILE] [--reads N] [--writes N]

Needs redis-cli and redis-benchmark (Debian: redis-tools). The last column subtracts the nodes' idle work, such as heartbeats.
"""

from __future__ import annotations

import argparse
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster import HOST, NODES, Ours, percentile, running
from servers import BUILT, print_table, processor

KEYS = 10_000
IDLE_S = 10
LEVELS = ["STRONG", "STALE 0", "STALE 5", "STALE 100", "OWN", "ANY"]


@contextmanager
def connect(port: int) -> Iterator[Callable[[str], str]]:
    """Yields a function that runs a command whose reply is a single value."""
    with socket.create_connection((HOST, port)) as stream, stream.makefile("r") as replies:

        def call(line: str) -> str:
            stream.sendall(f"{line}\r\n".encode())
            reply = replies.readline().strip()
            if not reply or reply.startswith("-"):
                raise RuntimeError(f"{line[:40]}: {reply or 'the connection was closed'}")
            return replies.readline().strip() if reply.startswith("$") and reply != "$-1" else reply[1:]

        yield call


def processor_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def measure(pids: list[int], work: Callable[[], object]) -> tuple[float, list[float]]:
    """Returns the seconds that `work` took, and the share of a processor that each process used meanwhile."""
    before, began = [processor_seconds(pid) for pid in pids], time.monotonic()
    work()
    seconds = time.monotonic() - began
    return seconds, [(processor_seconds(pid) - before[nth]) / seconds for nth, pid in enumerate(pids)]


def cost(port: int, pids: list[int], idle: list[float], level: str, reads: int) -> list[str]:
    """`pids` and `idle` have the leader first, and then the follower."""
    load = f"redis-benchmark -h {HOST} -p {port} -c 50 -n {reads} -r {KEYS} READ {level} GET key:__rand_int__"
    seconds, (leader, follower) = measure(pids, lambda: subprocess.run(load.split(), check=True, stdout=subprocess.DEVNULL))
    per_read = [f"{used * seconds / reads * 1e6:.2f}" for used in (follower, leader)]
    shares = [leader / (leader + follower), (leader - idle[0]) / (leader + follower - sum(idle))]
    return [level, f"{reads / seconds:,.0f}", *per_read, *(f"{share:.1%}" for share in shares)]


def ages(write: Callable[[str], str], read: Callable[[str], str], writes: int) -> Iterator[float]:
    """Yields the milliseconds from each acknowledgement to the reply of the first read that has the write."""
    for _ in range(writes):
        value = write("INCR counter")
        acknowledged = time.monotonic()
        while read("READ ANY GET counter") != value:
            pass
        yield (time.monotonic() - acknowledged) * 1e3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path, default=BUILT)
    parser.add_argument("--reads", type=int, default=300_000, help="reads for each level")
    parser.add_argument("--writes", type=int, default=5_000, help="writes whose age is measured")
    options = parser.parse_args()
    with running(Ours, options.program) as cluster:
        leader = cluster.until(cluster.leader)
        follower = (leader + 1) % NODES
        with connect(cluster.ports[leader]) as write, connect(cluster.ports[follower]) as read:
            for first in range(0, KEYS, 100):
                write("MSET " + " ".join(f"key:{key:012} {os.urandom(50).hex()}" for key in range(first, first + 100)))
            pids = [cluster.processes[node].pid for node in (leader, follower)]
            _, idle = measure(pids, lambda: time.sleep(IDLE_S))
            print(f"{processor()}; GET by 50 clients of one follower. The idle leader uses {idle[0]:.1%} of a processor.\n")
            heading = ["level", "reads/s", "follower µs/read", "leader µs/read", "leader's share", "above idle"]
            print_table([heading, *(cost(cluster.ports[follower], pids, idle, level, options.reads) for level in LEVELS)])
            measured = list(ages(write, read, options.writes))
        if cluster.until(cluster.leader) != leader:
            raise SystemExit("The leader changed during the run, so these figures are invalid.")
    print(f"\nA write is readable there after {percentile(measured, 50):.2f} ms (p50), {percentile(measured, 99):.2f} ms (p99).")


if __name__ == "__main__":
    main()
