"""Measures what many Raft groups on one disk cost: eight three-node clusters beside one, with the same number of writers in all.

    python3 benches/server/groups.py [--program FILE] [--seconds N]

Each writer waits for its durable 100-byte put. Needs redis-cli.
"""

from __future__ import annotations

import argparse
import os
import re
import selectors
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from cluster import READY_S, Ours, RespWriter, key, running
from servers import BUILT, print_table, processor

WRITERS = (8, 64)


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


def measure(program: Path, groups: int, seconds: float) -> Iterator[list[str]]:
    with ExitStack() as stack:
        clusters = [stack.enter_context(running(Ours, program)) for _ in range(groups)]
        led = [(cluster, cluster.until(cluster.leader)) for cluster in clusters]
        ports = [cluster.ports[leader] for cluster, leader in led]
        leaders = [cluster.processes[leader].pid for cluster, leader in led]
        followers = [process.pid for cluster in clusters for process in cluster.processes.values() if process.pid not in leaders]
        roles = (leaders, followers)
        put_for(1, ports, groups)
        for writers in (0, *WRITERS):
            before = [processor_seconds(pids) for pids in roles]
            puts = put_for(seconds, ports, writers)
            used = [(processor_seconds(pids) - start) / len(pids) for pids, start in zip(roles, before)]
            yield [
                str(groups),
                str(writers),
                f"{puts / seconds:,.0f}",
                " / ".join(f"{each * groups / puts * 1e6:.0f} us" if puts else f"{each / seconds:.1%}" for each in used),
                " / ".join(f"{mean_status(pids, 'Threads'):.0f}" for pids in roles),
                " / ".join(f"{mean_status(pids, 'VmRSS') / 1024:.0f}" for pids in roles),
            ]
        assert all(cluster.until(cluster.leader) == leader for cluster, leader in led), "a leader changed during the run"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path, default=BUILT, help="the daemon [default: the release build]")
    parser.add_argument("--seconds", type=float, default=5, help="duration of each row [default: 5]")
    options = parser.parse_args()
    print(f"{processor()}. Pairs are one leader / one follower.\n")
    header = ["clusters", "writers", "puts/s", "processor time per put, or share of a core when idle", "threads", "resident MiB"]
    print_table([header, *(row for groups in (1, 8) for row in measure(options.program, groups, options.seconds))])


if __name__ == "__main__":
    main()
