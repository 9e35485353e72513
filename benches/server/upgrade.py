"""Upgrades a cluster of an earlier release node by node while 100 clients write, with failovers while the versions are mixed.

    python3 benches/server/upgrade.py RELEASED [--program FILE] [--grow]

RELEASED is a daemon built from commit 2d3b80d or 517011c. Needs what losses.py needs, except Redis.
Exits with status 1 if a check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path

from cluster import NODES, READY_S
from hosts import enter_own_network
from losses import FAULTS, LOSSES, PORT, Ours, Outcome, Servers, run, take_over
from servers import BUILT, environment, print_table


async def reports_upgrade(servers: Servers, expected: bool) -> bool | None:
    """Returns true once the leader's warning that members cannot change is there, or gone, as expected."""
    return ("members cannot change" in str(await servers.ask(0, PORT, "CLUSTER", "STATUS"))) == expected or None


async def downgrade_a_follower(servers: Servers, released: Path) -> None:
    """The status must say why an upgraded cluster rejects the node."""
    leader = await servers.until(servers.leader)
    node = (leader + 1) % NODES

    async def reports_rejection(expected: bool) -> bool | None:
        return ("no longer accepts" in str(await servers.ask(leader, PORT, "CLUSTER", "STATUS"))) == expected or None

    for program in (released, servers.program):
        servers.servers[node].kill()
        await asyncio.to_thread(servers.servers[node].wait, READY_S)
        servers.program = program
        servers.start(node)
        await servers.until(partial(reports_rejection, program == released))


def grow(servers: Servers) -> None:
    host = servers.hosts[0]
    for step in ("grow", "balance"):
        command = host.command(servers.program, "cluster", step, "--host", host.address, "--port", PORT)
        subprocess.run(command, env=environment(), stdout=subprocess.DEVNULL, check=True)


async def upgrade(program: Path, grows: bool, servers: Servers, _: Outcome) -> str:
    released = servers.program
    is_0_1 = "0.1.0" in await asyncio.to_thread(lambda: subprocess.check_output([released, "--version"], text=True))
    if grows:
        await asyncio.to_thread(grow, servers)
    programs = [released] * NODES
    failovers: Counter[str] = Counter()

    async def await_leader(node: int) -> int | None:
        if await servers.leader() == node:
            return node
        # The cluster numbers its nodes in the order in which they joined.
        members = (await servers.ask(0, PORT, "CLUSTER", "STATUS"))[1]
        [number] = [member[1] for member in members if f"{servers.hosts[node].address}:{PORT}" in member]
        await servers.ask(0, PORT, "CLUSTER", "LEAD", number)
        return None

    for node in range(NODES):
        await servers.until(servers.leader)
        servers.servers[node].terminate()
        status = await asyncio.to_thread(servers.servers[node].wait, READY_S)
        assert status == 0, f"node {node} exited with status {status}"
        servers.program = programs[node] = program
        servers.start(node)
        await servers.until(partial(servers.ask, node, PORT, "SET", "probe", 1))
        # Each node fails as the leader in each way.
        for leader in range(NODES):
            for loss in LOSSES:
                await servers.until(partial(await_leader, leader), pause_s=0.5)
                await servers.until(partial(reports_upgrade, servers, is_0_1 and leader <= node < NODES - 1))
                # A killed leader restarts with its own version.
                servers.program = programs[leader]
                await take_over(servers, loss)
                successor = await servers.until(servers.leader)
                failovers[" to ".join("new" if at <= node else "old" for at in (leader, successor))] += 1
    if is_0_1:
        await downgrade_a_follower(servers, released)
    return "failovers: " + ", ".join(f"{count} {kind}" for kind, count in sorted(failovers.items()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("released", type=Path, help="the daemon of the earlier release")
    parser.add_argument("--grow", action="store_true", help="split the cluster into several groups first")
    parser.add_argument("--program", type=Path, default=BUILT, help="the new daemon [default: the release build]")
    options = parser.parse_args()
    enter_own_network()
    outcome = asyncio.run(run(Ours, 1, options.released, partial(upgrade, options.program, options.grow), None))
    print_table([["system", "injected faults", "acknowledged writes", *FAULTS], outcome.faults])
    sys.exit(int(outcome.is_wrong))


if __name__ == "__main__":
    main()
