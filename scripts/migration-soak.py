#!/usr/bin/env python3
"""Moves keys of all types from a live Redis and a live Valkey under writes, and compares them afterwards.

It then times `corering import` against the source's own load of the same RDB file, and fails above twice that time. The limit applies
from a million keys on. Five million keys need about 3 GB of memory and 3 GB in TMPDIR.

Usage: . scripts/test-env.sh && python3 scripts/migration-soak.py CORERING [KEYS]      (default: 5,000,000)
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

RATIO_MAX = 2
ROUNDS = 3
PAGE = 1000

# Creates or changes the keys ARGV[1] to ARGV[2]. Half are strings. Most collections have up to 8 elements, one in 1,000 has 200, and the
# first of each type has ARGV[4].
WRITE = """
local call, round = redis.call, tonumber(ARGV[3])
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) do
    local key, kind, row = 'key:' .. n, n % 10, math.floor(n / 10)
    local text = redis.sha1hex(n .. ':' .. round)
    if kind < 5 then
        if kind == 0 then call('INCRBY', key, n) else call('APPEND', key, text .. redis.sha1hex(text):sub(1, n % 41)) end
    else
        local len = round > 0 and 1 or row == 0 and tonumber(ARGV[4]) or row % 1000 == 0 and 200 or 1 + row % 8
        for i = 1, len do
            local item = text:sub(1 + i % 28, 12 + i % 28) .. i
            if kind == 5 then call('HSET', key, 'f' .. i, item)
            elseif kind == 6 then call('RPUSH', key, item)
            elseif kind == 7 then call('SADD', key, item)
            elseif kind == 8 then call('ZINCRBY', key, (n + i * 37) % 1000 / 4, item)
            else call('XADD', key, '*', 'f', item) end
        end
        if kind == 5 and row % 20 == 0 then call('HEXPIRE', key, 90000, 'FIELDS', 1, 'f1') end
        if kind == 9 and row % 20 == 0 then
            redis.pcall('XGROUP', 'CREATE', key, 'g', 0)
            call('XREADGROUP', 'GROUP', 'g', 'c', 'COUNT', 2, 'STREAMS', key, '>')
        end
    end
    if n % 7 == 0 then call('EXPIRE', key, 90000) end
    if round > 0 and row > 0 and n % 13 == 0 then call('PEXPIRE', key, n % 50) end
end
"""
# Hashes the values and expiry times of the keys ARGV[1] to ARGV[2].
DIGEST = """
local call, all = redis.call, {}
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) do
    local key, kind, value = 'key:' .. n, n % 10
    if kind < 5 then value = call('GET', key)
    elseif kind == 5 then
        local flat = call('HGETALL', key)
        value = {}
        for i = 1, #flat, 2 do value[#value + 1] = flat[i] .. '=' .. flat[i + 1] end
        table.sort(value)
        value = {value, call('HPEXPIRETIME', key, 'FIELDS', 1, 'f1')}
    elseif kind == 6 then value = call('LRANGE', key, 0, -1)
    elseif kind == 7 then value = call('SMEMBERS', key) table.sort(value)
    elseif kind == 8 then value = call('ZRANGE', key, 0, -1, 'WITHSCORES')
    else
        value = call('XRANGE', key, '-', '+')
        if #value > 0 and n % 200 == 9 then value = {value, call('XPENDING', key, 'g')} end
    end
    all[#all + 1] = {value, call('PEXPIRETIME', key)}
end
return redis.sha1hex(cmsgpack.pack(all))
"""


class Client:
    def __init__(self, port: int) -> None:
        self.port = port
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=600)
        self.replies = self.socket.makefile("rb")

    def call(self, *args: object) -> Any:
        words = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        return self.reply()

    def reply(self) -> Any:
        line = self.replies.readline()
        kind, rest = line[:1], line[1:-2]
        if kind == b"$":
            return None if rest == b"-1" else self.replies.read(int(rest) + 2)[:-2]
        if kind == b"*":
            return [self.reply() for _ in range(int(rest))]
        if kind not in (b"+", b":"):
            raise RuntimeError(line)
        return int(rest) if kind == b":" else rest

    def info(self, section: str) -> dict[str, str]:
        return dict(re.findall(r"(\w+):(.*)\r", self.call("INFO", section).decode()))


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 1800
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


@contextmanager
def server(command: list[str], log: Path) -> Iterator[Client]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    environment = {**os.environ, "LC_ALL": "C"}
    with log.open("w") as out, subprocess.Popen([*command, "--port", str(port)], stdout=out, stderr=out, env=environment) as process:
        try:
            until(lambda: process.poll() is not None or re.search("Ready to accept|ready on", log.read_text()))
            assert process.poll() is None, log.read_text()
            yield Client(port)
        finally:
            process.kill()


def digests(client: Client, keys: int) -> list[object]:
    pages = [client.call("EVAL", DIGEST, 0, first, min(first + PAGE, keys) - 1) for first in range(0, keys, PAGE)]
    return [*pages, client.call("DBSIZE")]


def compare(found: list[object], expected: list[object]) -> None:
    different = [page * PAGE for page in range(len(found)) if found[page] != expected[page]]
    assert not different, f"{found[-1]} keys of {expected[-1]}; the pages that start at these keys differ: {different[:20]}"


def keep_writing(client: Client, keys: int, stop: threading.Event) -> int:
    rounds = 0
    while not stop.wait(0.002):
        rounds += 1
        first = rounds * 104_729 % (keys - 20)
        client.call("EVAL", WRITE, 0, first, first + 19, rounds)
    return 20 * rounds


def catch_up(replica: Client, source: Client) -> None:
    offset = int(source.info("replication")["master_repl_offset"])

    def has_arrived() -> bool:
        info = replica.info("replication")
        assert info["master_link_stopped"] == "0", info["master_link_error"]
        return info["master_link_status"] == "up" and int(info["slave_repl_offset"]) >= offset

    until(has_arrived)


def move(source: Client, replica: Client, keys: int) -> list[object]:
    stop, began = threading.Event(), time.monotonic()
    with ThreadPoolExecutor() as pool:
        writes = pool.submit(keep_writing, Client(source.port), keys, stop)
        try:
            replica.call("REPLICAOF", "127.0.0.1", source.port)
            catch_up(replica, source)
            print(f"  snapshot loaded after {time.monotonic() - began:.1f} s", flush=True)
            assert source.call("CLIENT", "KILL", "TYPE", "replica") == 1
            until(lambda: source.info("stats")["sync_partial_ok"] == "1")
            catch_up(replica, source)
        finally:
            stop.set()
        written = writes.result()
        catch_up(replica, source)
        replica.call("REPLICAOF", "NO", "ONE")
        print(f"  moved after {time.monotonic() - began:.1f} s, with {written:,} keys changed meanwhile and one broken link", flush=True)
        # The shortest expiry times must have passed on both sides.
        time.sleep(0.1)
        expected = pool.submit(digests, source, keys)
        compare(digests(replica, keys), expected.result())
    print(f"  {expected.result()[-1]:,} keys compare equal", flush=True)
    return expected.result()


def run(corering: str, program: str, keys: int, home: Path) -> float:
    data, dump, log = home / "data", home / "dump.rdb", home / "source.log"
    serve = [corering, "serve", "--dir", str(data)]
    redis = [program, "--dir", str(home), "--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", "0"]
    # A new stream reserves a whole node, which would take 2 GB at the default size.
    redis += ["--repl-backlog-size", "256mb", "--stream-node-max-bytes", "512"]
    with server(redis, log) as source, server(serve, home / "log") as replica:
        for first in range(0, keys, PAGE):
            source.call("EVAL", WRITE, 0, first, min(first + PAGE, keys) - 1, 0, keys // 50)
        expected = move(source, replica, keys)
        source.call("SAVE")
    loads, imports = [], []
    for _ in range(ROUNDS):
        with server(redis, log):
            loads.append(float(re.findall(r"DB loaded from disk: ([\d.]+)", log.read_text())[0]))
        shutil.rmtree(data)
        began = time.monotonic()
        subprocess.run([corering, "import", dump, "--dir", data], check=True, stdout=subprocess.DEVNULL)
        imports.append(round(time.monotonic() - began, 3))
    ratio = statistics.median(imports) / max(statistics.median(loads), 0.001)
    print(f"  {dump.stat().st_size >> 20} MiB: own load {loads} s, import {imports} s, ratio of medians {ratio:.2f}", flush=True)
    with server(serve, home / "log") as imported:
        compare(digests(imported, keys), expected)
    print("  the imported keys compare equal", flush=True)
    return ratio


def main() -> None:
    programs = [os.environ.get(name, "") for name in ("CORERING_TEST_REDIS_8", "CORERING_TEST_VALKEY")]
    if len(sys.argv) not in (2, 3) or not all(programs):
        sys.exit(__doc__)
    keys, ratios = int(sys.argv[2]) if len(sys.argv) == 3 else 5_000_000, []
    for program in programs:
        print(f"{Path(program).name}, {keys:,} keys", flush=True)
        with tempfile.TemporaryDirectory() as home:
            ratios.append(run(sys.argv[1], program, keys, Path(home)))
    if keys >= 1_000_000 and max(ratios) > RATIO_MAX:
        sys.exit(f"the import takes more than {RATIO_MAX} times as long as the source's own load")


if __name__ == "__main__":
    main()
