"""Measures commands through a follower of three local nodes, beside the same commands at the leader.

    cargo build --release -p corering
    python3 benches/server/forwarding.py [--rounds N] [PROGRAM ...]

Needs redis-cli and redis-benchmark (Debian: redis-tools). Several programs run in alternating rounds, and each figure is the median.
"""

from __future__ import annotations

import argparse
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from cluster import HOST, NODES, Ours, running
from servers import BUILT, print_table, processor

SET, GET = f"SET key:__rand_int__ {'__rand_int__' * 8}", "GET key:__rand_int__"
# The command, the clients, their pipeline depth, and the requests of a round.
LOADS = [(SET, 1, 1, 300), (SET, 50, 1, 5_000), (SET, 50, 16, 60_000), (GET, 50, 1, 20_000), (GET, 50, 16, 160_000)]


def rates(cluster: Ours, command: str, clients: int, pipeline: int, requests: int) -> Iterator[float]:
    """Yields the rate at the leader, and then that at a follower."""
    leader = cluster.until(cluster.leader)
    for node in (leader, (leader + 1) % NODES):
        load = f"redis-benchmark --csv -h {HOST} -p {cluster.ports[node]} -c {clients} -P {pipeline} -n {requests} -r 100000 {command}"
        report = subprocess.run(load.split(), check=True, capture_output=True, text=True).stdout
        yield float(report.splitlines()[-1].split('","')[1])


def rows(programs: list[Path], rounds: int) -> Iterator[list[str]]:
    yield ["command", "clients", "pipeline", "program", "at the leader", "through a follower", "ratio"]
    with ExitStack() as stack:
        clusters = [stack.enter_context(running(Ours, program)) for program in programs]
        for load in LOADS:
            measured = [[list(rates(cluster, *load)) for cluster in clusters] for _ in range(rounds)]
            for nth, program in enumerate(programs):
                leader, follower = (median(figures[nth][place] for figures in measured) for place in (0, 1))
                shape = [load[0].split()[0], str(load[1]), str(load[2]), program.name]
                yield [*shape, f"{leader:,.0f}", f"{follower:,.0f}", f"{follower / leader:.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="*", type=Path, default=[BUILT])
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    print(f"{processor()}; requests per second.\n")
    print_table(rows(options.programs, options.rounds))


if __name__ == "__main__":
    main()
