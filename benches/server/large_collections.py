"""Measures writes to one large collection beside Redis and Valkey: in pipelines, in a script, and on three nodes.

    python3 benches/server/large_collections.py [--program FILE] [--rounds N] [pipelines] [durable] [scripts] [cluster]

The systems take turns. Each figure is the median of its rounds, and each ratio is that of the figures. The rows named `limit` have the same
clients and no collection. scripts/prepare.sh installs the peers.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from changes import CHANGES, ENTRIES, Rows
from cluster import Ours, running
from servers import ANY, BUILT, VALUE, Server, print_table, processor, serving

PEERS = BUILT.parents[1] / "peers-conda"
REQUESTS = {**CHANGES, "ZPOPMIN": "ZPOPMIN c", "limit: SET": f"SET key:{ANY} {VALUE}", "limit: INCR": f"INCR counter:{ANY}"}
#: The arguments after the key that add entry `i`, whose name is `e`. The order of the scores differs from that of the names.
FILLS = {"HSET": "e, v", "ZADD": f"i * 7919 % {ENTRIES}, e", "SADD": "e", "LPUSH": "v"}
SCRIPT_WRITES = 50_000
SCRIPT_CALLS = {"HSET": "'hset', 'c', 'f' .. i, i", "ZADD": "'zadd', 'c', i, 'm' .. i", "SADD": "'sadd', 'c', i"}


def run_script(server: Server, source: str) -> None:
    if (reply := server.tool("redis-cli", "EVAL", f"{source} return 1", 0)) != "1\n":
        raise RuntimeError(reply)


def cpu_ms(server: Server) -> float:
    return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{server.pid}/task").glob("*/schedstat")) / 1e6


def wait_until_idle(server: Server) -> None:
    """Keeps a server's background work out of the next turn."""
    for _ in range(100):
        before = cpu_ms(server)
        time.sleep(0.02)
        if cpu_ms(server) - before < 2:
            return


def rate(name: str, server: Server) -> float:
    """Returns thousands of requests per second. Pops take the collection from 1.5 to 0.5 times its size."""
    filler, entries = ("ZADD", ENTRIES * 3 // 2) if name == "ZPOPMIN" else (name, ENTRIES)
    # HSET and ZADD only replace entries, so their next round finds the collection ready.
    size = {"HSET": "HLEN", "ZADD": "ZCARD"}.get(name)
    if filler in FILLS and not (size and server.tool("redis-cli", size, "c") == f"{ENTRIES}\n"):
        entry = f"local e = string.format('element:%012d', i) local v = e .. '{'v' * 80}'"
        run_script(server, f"redis.call('del', 'c') for i = 0, {entries - 1} do {entry} redis.call('{filler}', 'c', {FILLS[filler]}) end")
    # Adding an existing member would be a no-op.
    measured = server.rate(REQUESTS[name], requests=ENTRIES, among=2 * ENTRIES if name == "SADD" else ENTRIES, pipeline=16)
    wait_until_idle(server)
    return measured / 1000


def script_ms(name: str, server: Server) -> float:
    server.send(["DEL c"])
    before = cpu_ms(server)
    run_script(server, f"for i = 1, {SCRIPT_WRITES} do redis.call({SCRIPT_CALLS[name]}) end")
    wait_until_idle(server)
    return cpu_ms(server) - before


def medians(measure: Callable[[Server], float], servers: Sequence[Server], rounds: int) -> list[float]:
    return [median(own) for own in zip(*([measure(server) for server in servers] for _ in range(rounds)), strict=True)]


@contextmanager
def systems(args: argparse.Namespace, *, durable: bool) -> Iterator[list[Server]]:
    # Without a rewrite of the append-only file, whose child process would run during other turns.
    flags = ["--save", "", "--appendonly", "yes" if durable else "no", "--appendfsync", "always", "--auto-aof-rewrite-percentage", 0]
    commands = [[args.program, "serve", "--durability", "sync" if durable else "none"], [args.redis, *flags], [args.valkey, *flags]]
    with ExitStack() as stack:
        yield [stack.enter_context(serving(command)) for command in commands]


def pipelines(args: argparse.Namespace, *, durable: bool = False) -> Rows:
    yield [f"{'durable' if durable else 'not durable'}, 1,000 requests/s", "Corering", "Redis", "Valkey", "over the faster peer"]
    with systems(args, durable=durable) as servers:
        for name in ("HSET", "ZADD", "ZPOPMIN", "SADD", "LPUSH", "limit: SET"):
            rates = medians(partial(rate, name), servers, args.rounds)
            yield [name, *(f"{each:.0f}" for each in rates), f"{rates[0] / max(rates[1:]):.2f}"]


def scripts(args: argparse.Namespace) -> Rows:
    yield [f"a script with {SCRIPT_WRITES:,} writes, ms of processor time", "Corering", "Redis", "Valkey", "over Redis (less is better)"]
    with systems(args, durable=False) as servers:
        for name in SCRIPT_CALLS:
            times = medians(partial(script_ms, name), servers, args.rounds)
            yield [name, *(f"{each:.0f}" for each in times), f"{times[0] / times[1]:.2f}"]


def cluster(args: argparse.Namespace) -> Rows:
    yield ["durable, 1,000 requests/s", "three nodes", "one node", "ratio"]
    with running(Ours, args.program) as nodes, serving([args.program, "serve"]) as alone:
        node = nodes.until(nodes.leader)
        leader = Server(nodes.processes[node].pid, nodes.ports[node], nodes.home)
        for name in ("limit: INCR", "HSET", "ZADD"):
            three, one = medians(partial(rate, name), [leader, alone], args.rounds)
            yield [name, f"{three:.0f}", f"{one:.0f}", f"{three / one:.2f}"]


def main() -> None:
    tables: dict[str, Callable[[argparse.Namespace], Rows]] = {
        "pipelines": pipelines,
        "durable": partial(pipelines, durable=True),
        "scripts": scripts,
        "cluster": cluster,
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path, default=BUILT)
    parser.add_argument("--redis", default=PEERS / "redis-8.8/bin/redis-server")
    parser.add_argument("--valkey", default=PEERS / "valkey-9.1/bin/valkey-server")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("tables", nargs="*")
    args = parser.parse_args()
    if set(args.tables) - set(tables):
        parser.error(f"the tables are {', '.join(tables)}")
    print(f"Servers and clients share {processor()}.")
    for name in args.tables or tables:
        print()
        print_table(tables[name](args))


if __name__ == "__main__":
    main()
