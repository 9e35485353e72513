"""Measures eviction: hit rates beside Redis, the size under sustained writes, and the cost for gets.

    python3 benches/server/eviction.py [--program PROGRAM] [--redis PROGRAM] [hits] [size] [gets]

Exits with status 1 if LRU is over 2 points behind Redis, LFU is not ahead of it, the size strays over 5 % from the limit, or a get takes
over 5 % more instructions.
"""

from __future__ import annotations

import argparse
import itertools
import random
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from servers import ANY, BUILT, VALUE, Server, print_table, serving

KEYS = 100_000
REQUESTS = 300_000
PIPELINE = 50
ENTRY_BYTES = len("key:000000000000") + len(VALUE)
#: Space for about a tenth of the keys.
REDIS_DATA_BYTES = 2_000_000
#: Redis's LRU clock counts seconds, so a faster replay would lower its hit rate.
REDIS_REQUESTS_PER_S = 5000


def trace(*, has_scans: bool) -> list[int]:
    """Returns requests with Zipf exponent 0.99. With scans, a third of them are runs of 10,000 keys that are read only once."""
    rng = random.Random(0)
    keys = rng.choices(rng.sample(range(KEYS), KEYS), [rank**-0.99 for rank in range(1, KEYS + 1)], k=REQUESTS)
    return [KEYS + nth if has_scans and nth // 10_000 % 3 == 1 else key for nth, key in enumerate(keys)]


def info(server: Server, field: str) -> int:
    return int(re.findall(rf"^{field}:(\d+)", server.tool("redis-cli", "INFO", "memory", "stats"), re.MULTILINE)[0])


def replay(server: Server, keys: list[int], requests_per_s: float) -> tuple[float, float]:
    """Gets each key, and sets it after a miss. Returns the hit rate in percent and the mean number of keys, after a warm-up."""
    hits, sizes, began = [], [], time.monotonic()
    with socket.create_connection(("127.0.0.1", server.port)) as connection, connection.makefile("rb") as replies:
        for start in range(0, len(keys), PIPELINE):
            time.sleep(max(0, began + start / requests_per_s - time.monotonic()))
            batch = keys[start : start + PIPELINE]
            connection.sendall("".join(f"GET key:{key:012}\r\n" for key in batch).encode())
            missed = [key for key in batch if replies.readline() == b"$-1\r\n" or not replies.readline()]
            connection.sendall("".join(f"SET key:{key:012} {VALUE}\r\n" for key in missed).encode() + b"DBSIZE\r\n")
            if any(replies.readline() != b"+OK\r\n" for _ in missed):
                raise RuntimeError("a SET failed")
            sizes.append(int(replies.readline()[1:]))
            hits.append(100 * (1 - len(missed) / len(batch)))
    warm = len(hits) * 3 // 10
    return statistics.mean(hits[warm:]), statistics.mean(sizes[warm:])


def cache(program: Path, limit: int, policy: str) -> list[object]:
    return [program, "serve", "--shards", 2, "--durability", "none", "--maxmemory", limit, "--maxmemory-policy", policy]


def hit_rates(program: Path, redis: str) -> bool:
    traces = {"Zipf": trace(has_scans=False), "Zipf with scans": trace(has_scans=True)}
    cases = list(itertools.product(traces, ["allkeys-lru", "allkeys-lfu"]))

    def on_redis(case: tuple[str, str]) -> tuple[float, float]:
        with serving([redis, "--save", "", "--maxmemory-policy", case[1]]) as server:
            server.tool("redis-cli", "CONFIG", "SET", "maxmemory", info(server, "used_memory") + REDIS_DATA_BYTES)
            return replay(server, traces[case[0]], REDIS_REQUESTS_PER_S)

    with ThreadPoolExecutor(len(cases)) as pool:
        peers = dict(zip(cases, pool.map(on_redis, cases)))
    rows, holds = [["trace", "policy", "Redis", "Corering", "Corering, sampling SSTables"]], True
    for (name, policy), (peer_rate, resident) in peers.items():
        results = []
        # Small memtables leave no memory for a list of the keys, as in a cache that is larger than RAM.
        for flags in ([], ["--memtable-bytes", "1mb"]):
            with serving([*cache(program, int(resident * ENTRY_BYTES), policy), *flags]) as server:
                results.append(replay(server, traces[name], float("inf")))
        holds &= all(rate > peer_rate - (2 if policy == "allkeys-lru" else 0) for rate, _ in results)
        rows.append([name, policy, *(f"{rate:.1f} % ({keys:,.0f} keys)" for rate, keys in [(peer_rate, resident), *results])])
    print_table(rows)
    return holds


def sizes(program: Path) -> bool:
    rows, holds = [["limit", "SET/s of new keys", "least size", "greatest size"]], True
    for limit in (5_000_000, 60_000_000):
        with serving(cache(program, limit, "allkeys-lru")) as server, ThreadPoolExecutor(1) as pool:
            rate = pool.submit(server.rate, f"SET key:{ANY} {VALUE}", requests=1_500_000, among=10**9, pipeline=16)
            seen: list[float] = []
            while not rate.done():
                if seen or info(server, "evicted_keys"):
                    seen.append(100 * info(server, "maxmemory_used") / limit)
                time.sleep(0.05)
            rows.append([f"{limit // 10**6} MB", f"{rate.result():,.0f}", f"{min(seen):.1f} %", f"{max(seen):.1f} %"])
            holds &= all(abs(size - 100) <= 5 for size in seen)
    print_table(rows)
    return holds


def get_cost(program: Path) -> bool:
    requests, counts = 32_000, []
    with tempfile.TemporaryDirectory() as home:
        callgrind = ["valgrind", "--tool=callgrind", "--fair-sched=yes", f"--callgrind-out-file={home}/out"]
        with serving([*callgrind, program, "serve", "--shards", 1, "--durability", "none"]) as server:
            for number, (pipeline, limit) in enumerate(itertools.product([1, 16], ["NONE", "1gb allkeys-lfu"]), 1):
                server.send([f"CACHE.LIMIT 0 {limit}", *(f"SET key:{key:012} {VALUE}" for key in range(1000))])
                for order in ("--zero", "--dump"):
                    server.rate(f"GET key:{ANY}", requests=requests, among=1000, pipeline=pipeline)
                    subprocess.run(["callgrind_control", order, str(server.pid)], capture_output=True, check=True)
                [total] = re.findall(r"^totals: (\d+)", Path(f"{home}/out.{number}").read_text(), re.MULTILINE)
                counts.append(int(total) / requests)
    pairs = {"GET": counts[:2], "GET, pipelined": counts[2:]}
    rows = [[name, f"{off:,.0f}", f"{on:,.0f}", f"{on / off - 1:+.1%}"] for name, (off, on) in pairs.items()]
    print_table([["instructions", "no limit", "with a limit", "change"], *rows])
    return all(on <= off * 1.05 for off, on in pairs.values())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path, default=BUILT)
    parser.add_argument("--redis", default="redis-server")
    parser.add_argument("parts", nargs="*")
    args = parser.parse_args()
    parts = {
        "hits": lambda: hit_rates(args.program, args.redis),
        "size": lambda: sizes(args.program),
        "gets": lambda: get_cost(args.program),
    }
    if set(args.parts) - set(parts):
        parser.error(f"the parts are {', '.join(parts)}")
    results = [parts[name]() for name in args.parts or parts]
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
