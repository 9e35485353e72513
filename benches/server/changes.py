"""Measures the cost of updating large values, compared with redis-server. Prints benches/results/CHANGES.md.

    python3 benches/server/changes.py [table ...]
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
#: The request that fills a collection (with ANY replaced by the entry's number) and then updates it.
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
    # Adding an existing member would be a no-op.
    among = 2 * ENTRIES if name == "SADD" else ENTRIES
    return server.rate(CHANGES[name], requests=requests, among=among, pipeline=pipeline)


def collections() -> Rows:
    """Requests per second from 50 clients on one collection of 100,000 entries. `ZADD` changes a member's score;
    up to half of `SADD`'s members are new.
    Durable rows compare `sync` with Redis's `appendfsync always`; the others compare `none` with no persistence.
    `PING` shows the limit of these clients without pipelining."""
    yield ["request", "pipeline", "durable", "Corering", "Redis", "ratio"]
    for pipeline, durable in ((16, False), (16, True), (1, True)):
        with ours(durable=durable) as one, theirs(durable=durable) as other:
            for name in ("ZADD", "HSET", "SADD", *(("LPUSH", "ZPOPMIN") if pipeline > 1 else ("PING",))):
                rounds = [(change(one, name, pipeline), change(other, name, pipeline)) for _ in range(ROUNDS)]
                rates = [f"{median(side) / 1000:.0f}k" for side in zip(*rounds)]
                yield [name, str(pipeline), "yes" if durable else "no", *rates, f"{median(a / b for a, b in rounds):.2f}"]


def microseconds(server: Server, request: str, among: int = 1) -> float:
    """Returns the latency for one client that waits for each reply."""
    return 1e6 / median(server.rate(request, requests=2000, among=among, clients=1) for _ in range(ROUNDS))


def sizes() -> Rows:
    """Corering's time per request in microseconds, at pipeline depth 16, by collection size. `DEL` is one full round trip."""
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
    """Round-trip latency in microseconds for one client, without durability. There are 300,000 keys; another 300,000 were deleted."""
    yield ["request", "Corering", "Redis"]
    with ours() as one, theirs() as other:
        for server in (one, other):
            server.send([*(f"SET key:{n} x" for n in range(600_000)), *(f"DEL key:{n}" for n in range(0, 600_000, 2)), "DBSIZE"])
            server.tool("redis-cli", "-x", "SET", "ten-mb", given="\x01" * 10_000_000)
            server.tool("redis-cli", "-x", "SET", "one-mb", given="x" * 1_000_000)
        # Redis rejects numbers with leading zeros, so redis-benchmark cannot generate these requests.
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
    """Corering's disk usage and write volume."""
    yield ["what", "bytes"]
    with ours("--shards", "1", durable=True) as server:
        yield ["an empty database with one shard", f"{bytes_in(server.data):,}"]
        yield ["written per pipelined durable `ZADD` of 20 bytes, including SSTables", f"{written(server, 5 * ENTRIES):,}"]
    with ours("--shards", "1", "--memtable-bytes", "1gb", durable=True) as server:
        yield ["the same without SSTables: journal and log only, the lower bound", f"{written(server, ENTRIES):,}"]
    draw = random.Random(1).randrange
    order = '{{"id":{},"customer":{},"state":"shipped","items":[{{"sku":"A-{}","count":{}}}],"currency":"EUR","cents":{}}}'
    orders = [f"SET order:{n} '{order.format(n, draw(10**6), draw(10**4), draw(9), draw(10**5))}'" for n in range(ENTRIES)]
    for codec in ("none", "lz4", "zstd"):
        with ours("--shards", "1", "--compression", codec) as server:
            server.send([*orders, "SAVE"])
            yield [f"SSTables of 100,000 generated JSON orders, `{codec}`", f"{sum(map(bytes_in, server.data.glob('*/tables'))):,}"]


def written(server: Server, requests: int) -> int:
    """Returns the bytes written to disk per score update."""
    fill(server, CHANGES["ZADD"], ENTRIES)
    before = server.written()
    server.rate(CHANGES["ZADD"], requests=requests, among=ENTRIES, pipeline=16)
    return (server.written() - before) // requests


def bytes_in(directory: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file())


def main() -> None:
    tables: list[Callable[[], Rows]] = [collections, sizes, latencies, disk]
    redis = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout.split()[2][2:]
    print("# Cost of updating large values\n\nGenerated by `make bench WORKLOADS=changes`. Each table comes from one run.")
    print(f"Servers and clients share {processor()}. Redis {redis}. Comparisons use the median of {ROUNDS} rounds.")
    for table in (table for table in tables if table.__name__ in sys.argv[1:] or not sys.argv[1:]):
        print(f"\n## {table.__name__.capitalize()}\n\n{' '.join(str(table.__doc__).split())}\n")
        print_table(table())


if __name__ == "__main__":
    main()
