"""Blocking gets and puts per second through `corering.connect` and through redis-py, in alternating
rounds against one server on this host. It overwrites the keys bench:0 to bench:999.

Usage: python bench_remote.py PORT
"""

from __future__ import annotations

import os
import sys
import time
from typing import Callable

import corering
import redis

KEYS = [b"bench:%d" % number for number in range(1000)]
ROUNDS = 10


def seconds(call: Callable[..., object], is_put: bool) -> float:
    calls = [(key, os.urandom(100)) if is_put else (key,) for key in KEYS]
    start = time.perf_counter()
    for arguments in calls:
        call(*arguments)
    return time.perf_counter() - start


def compare(name: str, *calls: Callable[..., object]) -> None:
    rounds = [[seconds(call, name == "put") for call in calls] for _ in range(ROUNDS)]
    own, peer = (len(KEYS) * ROUNDS / sum(times) for times in zip(*rounds))
    print(f"{name}: corering {own:.0f}/s, redis-py {peer:.0f}/s")


if __name__ == "__main__":
    with corering.connect(f"corering://127.0.0.1:{sys.argv[1]}") as db, redis.Redis("127.0.0.1", int(sys.argv[1])) as client:
        compare("put", db.put, client.set)
        compare("get", db.get, client.get)
