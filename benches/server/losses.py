"""Kills, pauses and partitions leaders while 100 clients write, for Corering and for Redis with Sentinel. A second Corering cluster
runs under `corering chaos` at the same time. Prints benches/results/LOSSES.md.

    python3 benches/server/losses.py [--program FILE] [--take-overs N] [--redis-take-overs N] [--chaos-minutes N] [--judges FILE]

Each node has a network namespace. Needs root, iproute2, nftables and redis-server. Exits with status 1 if Corering fails a check.
`--judges` names the daemon's test binary, which `cargo test --workspace --test all --no-run` prints. Its clients record and check
histories during the run (daemon/tests/all/cluster_history.rs).
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, TypeVar

from cluster import NODES, READY_S, percentile
from hosts import Host, enter_own_network, hosts
from servers import BUILT, environment, print_table, processor
from writers import FAILED, Connection, Holds, OurHolds, Pushes, RedisHolds, StreamEntries, Strings, Transactions, Writes, connected

PORT, SENTINEL = 6380, 26380
WRITERS = 100
#: A writer's mean pause between writes, and how long it waits for a reply before it reconnects.
PAUSE_S, PATIENCE_S = 0.1, 3.0
#: The mean pause in the chaos run, which is the longest run.
CHAOS_PAUSE_S = 0.4
LOSSES = ("kill", "stop", "cut")
FAULTS = ("lost", "duplicated", "partially applied", "duplicate token", "stale holder")
T = TypeVar("T")


class Servers(ABC):
    name: str
    holds: Callable[[str], Holds]
    #: The reply timeout of the client that probes for the new leader.
    retry_s: float

    def __init__(self, places: Sequence[Host], home: Path, program: Path) -> None:
        self.hosts, self.home, self.program = places, home, program
        self.servers: dict[int, subprocess.Popen[bytes]] = {}
        self.others: list[subprocess.Popen[bytes]] = []

    def spawn(self, node: int, *words: object) -> subprocess.Popen[bytes]:
        with (self.home / f"{node}.log").open("ab") as log:
            return subprocess.Popen(self.hosts[node].command(*words), env=environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def end(self) -> None:
        for process in (*self.servers.values(), *self.others):
            process.kill()
            process.wait()

    async def ask(self, node: int, port: int, *words: object) -> Any:
        async with connected(self.hosts[node].address, port) as server:
            return await asyncio.wait_for(server.call(*words), PATIENCE_S)

    async def until(self, attempt: Callable[[], Awaitable[T | None]], pause_s: float = 0.05) -> T:
        """Retries `attempt` until it returns something other than None without failing."""
        began = time.monotonic()
        while time.monotonic() - began < READY_S:
            with suppress(*FAILED):
                if (result := await attempt()) is not None:
                    return result
            await asyncio.sleep(pause_s)
        logs = "\n".join(log.read_text()[-2000:] for log in sorted(self.home.glob("*.log")))
        raise RuntimeError(f"{self.name} did not become ready:\n{logs}")

    async def connection(self, node: int) -> AbstractAsyncContextManager[Connection]:
        """Returns a connection for a client that is configured with this node."""
        return connected(self.hosts[node].address, PORT)

    @abstractmethod
    def start(self, node: int) -> None: ...

    @abstractmethod
    async def found(self) -> None:
        """Starts the nodes for the first time."""

    @abstractmethod
    async def leader(self) -> int | None:
        """Returns the leader, if the other nodes are ready for a failover."""


class Ours(Servers):
    name = "Corering"
    holds = OurHolds
    start_arguments: Sequence[str] = ()
    # The node closes the connection when the leader changes.
    retry_s = PATIENCE_S

    def start(self, node: int, *flags: str) -> None:
        place = ["--bind", self.hosts[node].address, "--port", PORT, "--dir", self.home / str(node)]
        settings = ["--shards", 2, "--protected-mode", "no", "--chaos", "yes"]
        self.servers[node] = self.spawn(node, self.program, "serve", *place, *settings, *flags)

    async def found(self) -> None:
        self.start(0)
        invitation = await self.until(lambda: self.ask(0, PORT, "CLUSTER", "START", *self.start_arguments))
        for node in range(1, NODES):
            self.start(node, "--join", invitation)

    async def leader(self) -> int | None:
        def fields(words: list[Any]) -> dict[str, Any]:
            return dict(zip(words[::2], words[1::2]))

        nodes = {node["address"]: node for node in map(fields, fields(await self.ask(0, PORT, "CLUSTER", "STATUS"))["nodes"])}
        known = [nodes.get(f"{host.address}:{PORT}") for host in self.hosts]
        near = [node["does"] for node in known if node and node["does"] != "follows" and node["behind"] in range(10)]
        return near.index("leads") if len(near) == NODES else None


class OursWithPaxos(Ours):
    name = "Corering with Paxos"
    start_arguments = ("CONSENSUS", "paxos")


class Sentinels(Servers):
    name = "Redis with Sentinel"
    holds = RedisHolds
    retry_s = 0.1

    def start(self, node: int) -> None:
        self.servers[node] = self.spawn(node, "redis-server", self.home / str(node) / "redis.conf")

    async def found(self) -> None:
        first = f"{self.hosts[0].address} {PORT}"
        for node, host in enumerate(self.hosts):
            home = self.home / str(node)
            home.mkdir()
            both = [f"bind {host.address}", "protected-mode no", f"dir {home}"]
            server = [f"port {PORT}", 'save ""', "appendonly yes", "appendfsync always", "repl-diskless-sync-delay 0"]
            (home / "redis.conf").write_text("\n".join([*both, *server, f"replicaof {first}" if node else ""]))
            watch = [f"monitor one {first} 2", "down-after-milliseconds one 700", "failover-timeout one 3000"]
            (home / "sentinel.conf").write_text("\n".join([*both, f"port {SENTINEL}", *(f"sentinel {line}" for line in watch)]))
            self.start(node)
            self.others.append(self.spawn(node, "redis-server", home / "sentinel.conf", "--sentinel"))

    async def master(self, node: int) -> str:
        return str((await self.ask(node, SENTINEL, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "one"))[0])

    async def connection(self, node: int) -> AbstractAsyncContextManager[Connection]:
        return connected(await self.master(node), PORT)

    async def leader(self) -> int | None:
        addresses, named = [host.address for host in self.hosts], {await self.master(node) for node in range(NODES)}
        leader = addresses.index(min(named))
        replicas = [await self.ask(node, SENTINEL, "SENTINEL", "REPLICAS", "one") for node in range(NODES)]
        are_ready = all(sum("ok" in replica and "slave" in replica for replica in seen) == NODES - 1 for seen in replicas)
        are_online = (await self.ask(leader, PORT, "INFO", "replication")).count("state=online") == NODES - 1
        return leader if len(named) == 1 and are_ready and are_online else None


async def keep_writing(servers: Servers, node: int, writes: Writes, pause_s: float) -> None:
    numbers = count()
    while True:
        with suppress(*FAILED):
            async with await servers.connection(node) as server:
                for number in numbers:
                    await asyncio.wait_for(writes.attempt(server, number), PATIENCE_S)
                    await asyncio.sleep(random.uniform(0, 2 * pause_s))
        await asyncio.sleep(pause_s)


async def take_over(servers: Servers, loss: str) -> float:
    """Returns the seconds from the leader's failure until another node acknowledges a write. Then restores the failed node."""
    await servers.until(servers.leader)
    await asyncio.sleep(random.uniform(0.2, 0.4))
    leader = await servers.until(servers.leader)
    other, process, host = (leader + random.randrange(1, NODES)) % NODES, servers.servers[leader], servers.hosts[leader]

    async def write() -> float | None:
        async with await servers.connection(other) as server:
            await asyncio.wait_for(server.call("SET", "probe", 1), servers.retry_s)
            # A partitioned Redis master keeps acknowledging writes.
            return time.perf_counter() if server.writer.get_extra_info("peername")[0] != host.address else None

    began = time.perf_counter()
    if loss == "cut":
        await asyncio.to_thread(host.cut)
    else:
        process.send_signal(signal.SIGKILL if loss == "kill" else signal.SIGSTOP)
        # The leader may still reply until the signal takes effect.
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    pause = await servers.until(write, pause_s=0.005) - began
    if loss == "cut":
        await asyncio.to_thread(host.heal)
    elif loss == "stop":
        process.send_signal(signal.SIGCONT)
    else:
        process.wait()
        servers.start(leader)
    return pause


@dataclass
class Outcome:
    #: One row of failover times per kind of failure, and one row of anomaly counts.
    times: list[list[str]] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    judged: str = ""
    is_wrong: bool = False


async def lose_leaders(take_overs: int, servers: Servers, outcome: Outcome) -> str:
    pauses: dict[str, list[float]] = {loss: [] for loss in LOSSES}
    for nth in range(take_overs):
        loss = LOSSES[nth % len(LOSSES)]
        pauses[loss].append(await take_over(servers, loss))
        if nth % 100 == 99:
            print(f"{servers.name}: {nth + 1} of {take_overs} failovers", file=sys.stderr)
    for loss, seen in pauses.items():
        outcome.times.append([loss, servers.name, str(len(seen)), *(f"{percentile(seen, part):.2f}" for part in (50, 90, 99, 100))])
    return f"{take_overs:,} failovers"


async def have_chaos(minutes: float, servers: Servers, _: Outcome) -> str:
    words = ["chaos", "--host", servers.hosts[0].address, "--port", PORT, "--every", "4s", "--for", "3s", "stop,kill,cut,slow-disk,lead"]
    with tempfile.TemporaryFile() as said:
        chaos = subprocess.Popen(servers.hosts[0].command(servers.program, *words), env=environment(), stdout=said)
        servers.others.append(chaos)
        await asyncio.sleep(60 * minutes)
        assert chaos.poll() is None, "`corering chaos` exited early"
        chaos.kill()
        said.seek(0)
        return f"{said.read().count(b' at node '):,} faults of `corering chaos` in {minutes:g} minutes"


Disturb = Callable[[Servers, Outcome], Awaitable[str]]


async def measure(servers: Servers, disturb: Disturb, judges: Path | None, pause_s: float) -> Outcome:
    await servers.found()
    await servers.until(servers.leader)
    kinds = (Strings, Pushes, StreamEntries, Transactions)
    own: list[Writes] = [kinds[who % len(kinds)](f"writer:{who}:") for who in range(WRITERS * 4 // 5)]
    locks = [servers.holds(f"lock:{number}") for number in range(WRITERS // 20)]
    writers = [asyncio.create_task(keep_writing(servers, who % NODES, writes, pause_s)) for who, writes in enumerate([*own, *locks * 4])]
    outcome, judging = Outcome(), None
    if judges:
        nodes = {"CORERING_TEST_NODES": ",".join(f"{host.address}:{PORT}" for host in servers.hosts)}
        judging = subprocess.Popen([judges, "cluster_history::", "--nocapture"], env=nodes, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        servers.others.append(judging)
    troubles = await disturb(servers, outcome)
    if judging:
        said, _ = await asyncio.to_thread(judging.communicate)
        outcome.judged = "".join(re.findall(r"judged: (.*)", said.decode()))
        outcome.is_wrong = judging.returncode != 0 or not outcome.judged
    leader = await servers.until(servers.leader)
    for writer in writers:
        if writer.done():
            writer.result()
    # A wait that has just finished may swallow a cancellation.
    while any([writer.cancel() for writer in writers]):
        await asyncio.sleep(PAUSE_S)
    await asyncio.sleep(PATIENCE_S)
    faults: Counter[str] = Counter()
    async with await servers.connection(leader) as server:
        for writes in (*own, *locks):
            assert writes.answered, f"{servers.name} acknowledged no write to {writes.key}"
            faults += await writes.faults(server)
    figures = (sum(len(writes.answered) for writes in (*own, *locks)), *(faults[fault] for fault in FAULTS))
    outcome.faults = [servers.name, troubles, *(f"{figure:,}" for figure in figures)]
    if judges:
        outcome.judged = f"- {troubles}: {'REJECTED' if outcome.is_wrong else 'accepted'}. {outcome.judged}."
    outcome.is_wrong |= faults.total() > 0
    return outcome


async def run(kind: type[Servers], first: int, program: Path, disturb: Disturb, judges: Path | None, pause_s: float = PAUSE_S) -> Outcome:
    with hosts(range(first, first + NODES)) as places, tempfile.TemporaryDirectory(dir=os.environ.get("CORERING_BENCH_DIR")) as home:
        servers = kind(places, Path(home), program)
        try:
            return await measure(servers, disturb, judges, pause_s)
        except (RuntimeError, AssertionError, *FAILED):
            # The other clusters continue.
            traceback.print_exc()
            return Outcome(faults=[servers.name, "ABORTED", "", *("" for _ in FAULTS)], is_wrong=True)
        finally:
            servers.end()


async def report(options: argparse.Namespace) -> int:
    kind = OursWithPaxos if options.consensus == "paxos" else Ours
    runs = [
        run(kind, 1, options.program, partial(lose_leaders, options.take_overs), options.judges),
        run(kind, 21, options.program, partial(have_chaos, options.chaos_minutes), options.judges, CHAOS_PAUSE_S),
        run(Sentinels, 11, options.program, partial(lose_leaders, options.redis_take_overs), None),
    ]
    *ours, theirs = await asyncio.gather(*runs)
    print("# Cost of a leader failure\n\nGenerated by `python3 benches/server/losses.py`, with all clusters running at once.")
    print(f"Each cluster has three nodes in network namespaces. All nodes and clients share one disk and {processor()}.")
    print(f"The 15-minute load average, including other programs, was {os.getloadavg()[2]:.1f}.")
    print(f"\n## Anomalies\n\n{WRITERS} clients on all nodes write strings, lists, streams, six-key transactions and lock-guarded values.")
    print("A final check counts lost acknowledged writes and other anomalies. Redis uses `appendfsync always` without `WAIT`.\n")
    print_table([["system", "injected faults", "acknowledged writes", *FAULTS], *(one.faults for one in (*ours, theirs))])
    if options.judges:
        print("\nAdditional Corering clients record histories for the checkers in `proof/`:\n", *(one.judged for one in ours), sep="\n")
    print("\n## Failover time\n\nSeconds until another node acknowledges a write.")
    print("`cut` partitions the leader from the other nodes, but not from its clients; its time includes starting `nft`.")
    print("`failover` and `down-after-milliseconds` are both 700 ms.\n")
    print_table([["fault", "system", "failovers", "p50", "p90", "p99", "max"], *ours[0].times, *theirs.times])
    return int(any(one.is_wrong for one in ours))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path, default=BUILT, help="the Corering daemon [default: the release build]")
    parser.add_argument("--consensus", choices=("raft", "paxos"), default="raft", help="Corering's algorithm [default: raft]")
    parser.add_argument("--take-overs", type=int, default=2000, help="Corering failovers, just over 1 s each [default: 2000]")
    parser.add_argument("--redis-take-overs", type=int, default=30, help="Redis failovers, about 20 s each [default: 30]")
    parser.add_argument("--chaos-minutes", type=float, default=60, help="duration of `corering chaos`, on its own cluster [default: 60]")
    parser.add_argument("--judges", type=Path, help="the daemon's test binary [default: histories are not checked]")
    options = parser.parse_args()
    if min(options.take_overs, options.redis_take_overs) < len(LOSSES):
        parser.error(f"at least {len(LOSSES)} failovers are needed, one of each kind")
    enter_own_network()
    sys.exit(asyncio.run(report(options)))


if __name__ == "__main__":
    main()
