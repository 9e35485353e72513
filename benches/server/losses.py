"""Leaders are killed, stopped and cut off while 100 clients write: ours, and Redis with Sentinel. Another cluster of ours has
`corering chaos` meanwhile. Prints benches/results/LOSSES.md.

    python3 benches/server/losses.py [--program FILE] [--take-overs N] [--redis-take-overs N] [--chaos-minutes N] [--judges FILE]

Each node has a network namespace. Needs root, iproute2, nftables and redis-server. Ends with 1 if anything of ours is wrong.
The judges are the program of the daemon's tests, which `cargo test --workspace --test all --no-run` names: its clients record histories
meanwhile (daemon/tests/all/cluster_history.rs).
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
#: Of a writer between two writes, on average; and for an answer, before it connects again.
PAUSE_S, PATIENCE_S = 0.1, 3.0
#: The same pause under chaos, which lasts longest.
CHAOS_PAUSE_S = 0.4
LOSSES = ("kill", "stop", "cut")
FAULTS = ("lost", "done twice", "half done", "token twice", "stale holder")
T = TypeVar("T")


class Servers(ABC):
    name: str
    holds: Callable[[str], Holds]
    #: How long the client that looks for the next leader waits for an answer.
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
        """The first result of an attempt that neither fails nor gives None."""
        began = time.monotonic()
        while time.monotonic() - began < READY_S:
            with suppress(*FAILED):
                if (result := await attempt()) is not None:
                    return result
            await asyncio.sleep(pause_s)
        logs = "\n".join(log.read_text()[-2000:] for log in sorted(self.home.glob("*.log")))
        raise RuntimeError(f"{self.name} does not serve:\n{logs}")

    async def connection(self, node: int) -> AbstractAsyncContextManager[Connection]:
        """Of a client that knows this node."""
        return connected(self.hosts[node].address, PORT)

    @abstractmethod
    def start(self, node: int) -> None: ...

    @abstractmethod
    async def found(self) -> None:
        """Starts the nodes for the first time."""

    @abstractmethod
    async def leader(self) -> int | None:
        """The node that leads, if the others are ready to take over."""


class Ours(Servers):
    name = "ours"
    holds = OurHolds
    # The node ends the connection when another one leads.
    retry_s = PATIENCE_S

    def start(self, node: int, *flags: str) -> None:
        place = ["--bind", self.hosts[node].address, "--port", PORT, "--dir", self.home / str(node)]
        settings = ["--shards", 2, "--protected-mode", "no", "--chaos", "yes"]
        self.servers[node] = self.spawn(node, self.program, "serve", *place, *settings, *flags)

    async def found(self) -> None:
        self.start(0)
        invitation = await self.until(lambda: self.ask(0, PORT, "CLUSTER", "START"))
        for node in range(1, NODES):
            self.start(node, "--join", invitation)

    async def leader(self) -> int | None:
        def fields(words: list[Any]) -> dict[str, Any]:
            return dict(zip(words[::2], words[1::2]))

        nodes = {node["address"]: node for node in map(fields, fields(await self.ask(0, PORT, "CLUSTER", "STATUS"))["nodes"])}
        known = [nodes.get(f"{host.address}:{PORT}") for host in self.hosts]
        near = [node["does"] for node in known if node and node["does"] != "follows" and node["behind"] in range(10)]
        return near.index("leads") if len(near) == NODES else None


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
    """Seconds from the loss of the leader until a write is answered by another node. The lost node is brought back."""
    await servers.until(servers.leader)
    await asyncio.sleep(random.uniform(0.2, 0.4))
    leader = await servers.until(servers.leader)
    other, process, host = (leader + random.randrange(1, NODES)) % NODES, servers.servers[leader], servers.hosts[leader]

    async def write() -> float | None:
        async with await servers.connection(other) as server:
            await asyncio.wait_for(server.call("SET", "probe", 1), servers.retry_s)
            # A master that is cut off goes on answering.
            return time.perf_counter() if server.writer.get_extra_info("peername")[0] != host.address else None

    began = time.perf_counter()
    if loss == "cut":
        await asyncio.to_thread(host.cut)
    else:
        process.send_signal(signal.SIGKILL if loss == "kill" else signal.SIGSTOP)
        # Until the signal has had its effect, the leader may still answer.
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
    #: A row for each kind of loss, and the row of faults.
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
            print(f"{servers.name}: {nth + 1} of {take_overs} take-overs", file=sys.stderr)
    for loss, seen in pauses.items():
        outcome.times.append([loss, servers.name, str(len(seen)), *(f"{percentile(seen, part):.2f}" for part in (50, 90, 99, 100))])
    return f"{take_overs:,} take-overs"


async def have_chaos(minutes: float, servers: Servers, _: Outcome) -> str:
    words = ["chaos", "--host", servers.hosts[0].address, "--port", PORT, "--every", "4s", "--for", "3s", "stop,kill,cut,slow-disk,lead"]
    with tempfile.TemporaryFile() as said:
        chaos = subprocess.Popen(servers.hosts[0].command(servers.program, *words), env=environment(), stdout=said)
        servers.others.append(chaos)
        await asyncio.sleep(60 * minutes)
        assert chaos.poll() is None, "`corering chaos` has ended"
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
    # A cancel may be swallowed by a wait that has just ended.
    while any([writer.cancel() for writer in writers]):
        await asyncio.sleep(PAUSE_S)
    await asyncio.sleep(PATIENCE_S)
    faults: Counter[str] = Counter()
    async with await servers.connection(leader) as server:
        for writes in (*own, *locks):
            assert writes.answered, f"{servers.name} has answered no write of {writes.key}"
            faults += await writes.faults(server)
    figures = (sum(len(writes.answered) for writes in (*own, *locks)), *(faults[fault] for fault in FAULTS))
    outcome.faults = [servers.name, troubles, *(f"{figure:,}" for figure in figures)]
    if judges:
        outcome.judged = f"- {troubles}: {'REFUSED' if outcome.is_wrong else 'accepted'}. {outcome.judged}."
    outcome.is_wrong |= faults.total() > 0
    return outcome


async def run(kind: type[Servers], first: int, program: Path, disturb: Disturb, judges: Path | None, pause_s: float = PAUSE_S) -> Outcome:
    with hosts(range(first, first + NODES)) as places, tempfile.TemporaryDirectory(dir=os.environ.get("CORERING_BENCH_DIR")) as home:
        servers = kind(places, Path(home), program)
        try:
            return await measure(servers, disturb, judges, pause_s)
        except (RuntimeError, AssertionError, *FAILED):
            # The other clusters go on.
            traceback.print_exc()
            return Outcome(faults=[servers.name, "BROKE OFF", "", *("" for _ in FAULTS)], is_wrong=True)
        finally:
            servers.end()


async def report(options: argparse.Namespace) -> int:
    runs = [
        run(Ours, 1, options.program, partial(lose_leaders, options.take_overs), options.judges),
        run(Ours, 21, options.program, partial(have_chaos, options.chaos_minutes), options.judges, CHAOS_PAUSE_S),
        run(Sentinels, 11, options.program, partial(lose_leaders, options.redis_take_overs), None),
    ]
    *ours, theirs = await asyncio.gather(*runs)
    print("# What the loss of a leader costs\n\nMade by `python3 benches/server/losses.py`, all clusters at the same time.")
    print(f"Three nodes each, in network namespaces; all of them and the clients share one disk and {processor()}.")
    print(f"Others' programs included, {os.getloadavg()[2]:.1f} threads ran or waited to in the last quarter of an hour.")
    print(f"\n## Faults\n\n{WRITERS} clients at all nodes write strings, lists, streams, transactions over six keys, and under locks.")
    print("Counted in the end: answered writes that are not there, and the like. Redis has `appendfsync always`, and no `WAIT`.\n")
    print_table([["system", "troubles", "answered writes", *FAULTS], *(one.faults for one in (*ours, theirs))])
    if options.judges:
        print("\nFurther clients of ours record histories, which the judges of `proof/` check:\n", *(one.judged for one in ours), sep="\n")
    print("\n## Pauses\n\nSeconds until another node answers a write. A cut parts the leader from the other nodes, not from its clients.")
    print("Its time includes the start of the program that makes it.")
    print("`failover` and `down-after-milliseconds` are 700.\n")
    print_table([["loss", "system", "take-overs", "p50", "p90", "p99", "max"], *ours[0].times, *theirs.times])
    return int(any(one.is_wrong for one in ours))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path, default=BUILT, help="our daemon [default: the release build]")
    parser.add_argument("--take-overs", type=int, default=2000, help="of ours, a good second each [default: 2000]")
    parser.add_argument("--redis-take-overs", type=int, default=30, help="some twenty seconds each [default: 30]")
    parser.add_argument("--chaos-minutes", type=float, default=60, help="of `corering chaos`, at a cluster of its own [default: 60]")
    parser.add_argument("--judges", type=Path, help="the program of the daemon's tests [default: no histories are judged]")
    options = parser.parse_args()
    if min(options.take_overs, options.redis_take_overs) < len(LOSSES):
        parser.error(f"give {len(LOSSES)} take-overs at least, one of each kind")
    enter_own_network()
    sys.exit(asyncio.run(report(options)))


if __name__ == "__main__":
    main()
