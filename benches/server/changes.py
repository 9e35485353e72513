"""What changes of large values cost, beside redis-server. Prints benches/results/CHANGES.md.

    python3 benches/server/changes.py [the name of a table ...]
"""

from __future__ import annotations

import random
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from statistics import median

from servers import ANY, BUILT, VALUE, Server, print_table, processor, serving

ENTRIES = 100_000
ROUNDS = 5
#: What fills a collection, if its number stands for ANY, and changes it then.
CHANGES = {
    "ZADD": f"ZADD c {ANY} element:{ANY}",
    "HSET": f"HSET c element:{ANY} {VALUE}",
    "LPUSH": f"LPUSH c {VALUE}",
    "SADD": f"SADD c element:{ANY}",
    "XADD": f"XADD c * f {VALUE}",
}
Rows = Iterator[list[str]]


def ours(*flags: str, durable: bool = False) -> AbstractContextManager[Server]:
    return serving([BUILT, "serve", "--durability", "sync" if durable else "none", *flags])


def theirs(*, durable: bool = False) -> AbstractContextManager[Server]:
    return serving(["redis-server", "--save", "", "--appendonly", "yes" if durable else "no", "--appendfsync", "always"])


def fill(server: Server, request: str, entries: int) -> None:
    server.send(["DEL c", *(request.replace(ANY, f"{number:012}") for number in range(entries))])


def change(server: Server, name: str, pipeline: int) -> float:
    requests = ENTRIES if pipeline > 1 else ENTRIES // 4
    if name == "PING":
        return server.rate(name, requests=requests, among=1, pipeline=pipeline)
    if name == "ZPOPMIN":
        fill(server, CHANGES["ZADD"], ENTRIES + requests // 2)
        return server.rate("ZPOPMIN c", requests=requests, among=ENTRIES, pipeline=pipeline)
    fill(server, CHANGES[name], ENTRIES)
    # A member that is there would change nothing.
    among = 2 * ENTRIES if name == "SADD" else ENTRIES
    return server.rate(CHANGES[name], requests=requests, among=among, pipeline=pipeline)


def collections() -> Rows:
    """Requests a second of 50 clients at one collection of 100,000 entries. `ZADD` gives a member another score;
    up to half of `SADD`'s members are new.
    Durable is `sync` beside Redis's `always`; else it is `none` beside no persistence.
    `PING` is the limit of these clients without a pipeline."""
    yield ["request", "pipeline", "durable", "ours", "Redis", "ours is"]
    for pipeline, durable in ((16, False), (16, True), (1, True)):
        with ours(durable=durable) as one, theirs(durable=durable) as other:
            for name in ("ZADD", "HSET", "SADD", *(("LPUSH", "ZPOPMIN") if pipeline > 1 else ("PING",))):
                rounds = [(change(one, name, pipeline), change(other, name, pipeline)) for _ in range(ROUNDS)]
                rates = [f"{median(side) / 1000:.0f}k" for side in zip(*rounds)]
                yield [name, str(pipeline), "yes" if durable else "no", *rates, f"{median(a / b for a, b in rounds):.2f}"]


def microseconds(server: Server, request: str, among: int = 1) -> float:
    """Of a client that waits for each answer."""
    return 1e6 / median(server.rate(request, requests=2000, among=among, clients=1) for _ in range(ROUNDS))


def sizes() -> Rows:
    """Microseconds of ours for a request in pipelines of 16, by the entries of the collection. `DEL` is one whole round trip."""
    yield ["entries", "HSET", "ZADD", "XADD", "LPUSH", "LRANGE of 100", "DEL"]
    for entries in (10_000, 100_000, 1_000_000):
        with ours() as server, socket.create_connection(("127.0.0.1", server.port)) as connection:
            row = []
            for name in ("HSET", "ZADD", "XADD", "LPUSH"):
                fill(server, CHANGES[name], entries)
                row.append(1e6 / server.rate(CHANGES[name], requests=min(entries, ENTRIES), among=entries, pipeline=16))
            row.append(1e6 / server.rate(f"LRANGE c {entries // 2} {entries // 2 + 99}", requests=10_000, among=1, pipeline=16))
            began = time.perf_counter()
            connection.sendall(b"DEL c\r\n")
            assert connection.recv(16) == b":1\r\n"
            yield [f"{entries:,}", *(f"{each:.1f}" for each in (*row, (time.perf_counter() - began) * 1e6))]


def latencies() -> Rows:
    """Microseconds for a request of one client, with its round trip, not durable. There are 300,000 keys, and as many were deleted."""
    yield ["request", "ours", "Redis"]
    with ours() as one, theirs() as other:
        for server in (one, other):
            server.send([*(f"SET key:{n} x" for n in range(600_000)), *(f"DEL key:{n}" for n in range(0, 600_000, 2)), "DBSIZE"])
            server.tool("redis-cli", "-x", "SET", "ten-mb", given="\x01" * 10_000_000)
            server.tool("redis-cli", "-x", "SET", "one-mb", given="x" * 1_000_000)
        # Redis takes no number with zeros before it, so these are not made by redis-benchmark.
        yield ["SETBIT in 10 MB", *(f"{set_bits(server):.0f}" for server in (one, other))]
        requests = {"APPEND to 1 MB": f"APPEND one-mb {VALUE}", "DBSIZE": "", "RANDOMKEY": "", "INFO keyspace": "", "PING": ""}
        for name, request in requests.items():
            yield [name, *(f"{microseconds(server, request or name):.0f}" for server in (one, other))]


def set_bits(server: Server) -> float:
    times = []
    with socket.create_connection(("127.0.0.1", server.port)) as connection:
        for byte in random.Random(1).sample(range(10_000_000), 3000):
            began = time.perf_counter()
            connection.sendall(b"SETBIT ten-mb %d 1\r\n" % (8 * byte))
            assert connection.recv(16) == b":0\r\n"
            times.append(time.perf_counter() - began)
    return median(times) * 1e6


def disk() -> Rows:
    """Bytes of ours on the disk."""
    yield ["what", "bytes"]
    with ours("--shards", "1", durable=True) as server:
        yield ["an empty database of one shard", f"{bytes_in(server.data):,}"]
        yield ["written for a durable `ZADD` of 20 bytes in pipelines, with tables", f"{written(server, 5 * ENTRIES):,}"]
    with ours("--shards", "1", "--memtable-bytes", "1gb", durable=True) as server:
        yield ["the same without tables: journal and log, the limit", f"{written(server, ENTRIES):,}"]
    draw = random.Random(1).randrange
    order = '{{"id":{},"customer":{},"state":"shipped","items":[{{"sku":"A-{}","count":{}}}],"currency":"EUR","cents":{}}}'
    orders = [f"SET order:{n} '{order.format(n, draw(10**6), draw(10**4), draw(9), draw(10**5))}'" for n in range(ENTRIES)]
    for codec in ("none", "lz4", "zstd"):
        with ours("--shards", "1", "--compression", codec) as server:
            server.send([*orders, "SAVE"])
            yield [f"tables of 100,000 generated orders in JSON, `{codec}`", f"{sum(map(bytes_in, server.data.glob('*/tables'))):,}"]


def written(server: Server, requests: int) -> int:
    """Bytes for each of so many new scores."""
    fill(server, CHANGES["ZADD"], ENTRIES)
    before = server.written()
    server.rate(CHANGES["ZADD"], requests=requests, among=ENTRIES, pipeline=16)
    return (server.written() - before) // requests


def bytes_in(directory: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file())


def main() -> None:
    tables: list[Callable[[], Rows]] = [collections, sizes, latencies, disk]
    redis = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout.split()[2][2:]
    print("# What a change costs\n\nMade by `make bench WORKLOADS=changes`. Each table is of one run.")
    print(f"Servers and clients share {processor()}. Redis {redis}. Compared by medians of {ROUNDS} rounds.")
    for table in (table for table in tables if table.__name__ in sys.argv[1:] or not sys.argv[1:]):
        print(f"\n## {table.__name__.capitalize()}\n\n{' '.join(str(table.__doc__).split())}\n")
        print_table(table())


if __name__ == "__main__":
    main()
