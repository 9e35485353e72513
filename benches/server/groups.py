"""Measures what several Raft groups cost when all share one machine: three nodes with eight groups, beside three with one.

    python3 benches/server/groups.py [--program FILE] [--beside FILE] [--seconds N] [--rounds N]

The writers are spread over the nodes, and each waits for its durable 100-byte put. Prints medians. Needs redis-cli.
"""

from __future__ import annotations

import argparse
import os
import re
import selectors
import statistics
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from cluster import READY_S, Ours, RespWriter, key, running
from servers import BUILT, print_table, processor

WRITERS = (0, 8, 64, 512)


def processor_seconds(pids: list[int]) -> float:
    """Returns the user and system time of these processes."""
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(stat[11]) + int(stat[12]) for stat in fields) / os.sysconf("SC_CLK_TCK")


def mean_status(pids: list[int], name: str) -> float:
    return sum(int(re.findall(rf"{name}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) for pid in pids) / len(pids)


def put_for(seconds: float, ports: list[int], writers: int) -> int:
    """Returns the number of acknowledged puts."""

    def send(writer: RespWriter) -> None:
        writer.socket.sendall(b"SET %s %s\r\n" % (key(), os.urandom(50).hex().encode()))

    puts, deadline = 0, time.monotonic() + seconds
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        for nth in range(writers):
            writer = stack.enter_context(closing(RespWriter(ports[nth % len(ports)], READY_S)))
            selector.register(writer.socket, selectors.EVENT_READ, writer)
            send(writer)
        while (left := deadline - time.monotonic()) > 0:
            for ready, _ in selector.select(left):
                if ready.data.receive():
                    puts += 1
                    send(ready.data)
    return puts


def measure(program: Path, grows: bool, seconds: float) -> Iterator[tuple[int, list[float]]]:
    """Yields the number of writers, with the puts per second and the nodes' busy cores, mean threads and mean MiB."""
    with running(Ours, program) as cluster:
        cluster.until(cluster.leader)
        for command in ("grow", "balance") if grows else ():
            subprocess.run([program, "cluster", command, "--port", str(cluster.ports[0])], capture_output=True, check=True)
        pids = [process.pid for process in cluster.processes.values()]
        put_for(1, cluster.ports, 8)
        for writers in WRITERS:
            before = processor_seconds(pids)
            puts = put_for(seconds, cluster.ports, writers)
            cores = (processor_seconds(pids) - before) / seconds
            yield writers, [puts / seconds, cores, mean_status(pids, "Threads"), mean_status(pids, "VmRSS") / 1024]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path, default=BUILT, help="the daemon [default: the release build]")
    parser.add_argument("--seconds", type=float, default=5, help="duration of each row [default: 5]")
    parser.add_argument("--beside", type=Path, help="another build, which runs with one group")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    setups = [("1, other build", options.beside, False), ("1", options.program, False), ("8", options.program, True)]
    samples: dict[tuple[str, int], list[list[float]]] = defaultdict(list)
    for name, program, grows in setups * options.rounds:
        for writers, sample in measure(program, grows, options.seconds) if program else ():
            samples[name, writers].append(sample)
    rows = [["groups", "writers", "puts/s", "processor time of all nodes", "threads per node", "MiB per node"]]
    for (name, writers), rounds in samples.items():
        rate, cores, threads, memory = map(statistics.median, zip(*rounds))
        cost = f"{cores / rate * 1e6:.0f} us per put" if writers else f"{cores:.0%} of a core"
        rows.append([name, str(writers), f"{rate:,.0f}", cost, f"{threads:.0f}", f"{memory:.0f}"])
    print(f"{processor()}\n")
    print_table(rows)


if __name__ == "__main__":
    main()
