"""One workload of one Python library; prints its result as a line of JSON.

Usage: bench.py corering|lmdb|rocksdict|call WORKLOAD DIR VALUES_FILE KEYS WARM_SECONDS SECONDS

WORKLOAD is put_durable, put_nowait or get; or, in forked workers, pool_get, pool_get_100k or pool_buffer.
VALUES_FILE holds distinct values of 100 bytes, concatenated.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import itertools
import json
import multiprocessing
import operator
import os
import pathlib
import random
import struct
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from typing import Any

VALUE_LEN = 100
SCATTER = 0x9E3779B97F4A7C15
WORKERS = 4
LARGE_VALUE_LEN = 100_000
# A data set of large values has this many times fewer keys.
KEYS_PER_LARGE_VALUE = 200
# Calls between two readings of the clock while the rate is measured.
CHUNK_ROWS = 100

Rows = list[tuple[bytes, bytes]]
# Makes one call for each row.
Loop = Callable[[Rows], None]


def key(i: int) -> bytes:
    return struct.pack(">QQ", i * SCATTER & 0xFFFFFFFFFFFFFFFF, i)


def read_rows(get: Callable[[bytes], Any], rows: Rows) -> None:
    for name, _ in rows:
        # Reads the value, and raises if the key is missing.
        get(name)[-1]


class Store:
    settings: str
    put: Callable[[bytes, bytes], Any]
    get: Callable[[bytes], Any]

    def put_rows(self, rows: Rows) -> None:
        put = self.put
        for name, value in rows:
            put(name, value)

    def get_rows(self, rows: Rows) -> None:
        read_rows(self.get, rows)

    def compact(self) -> None:
        """Only an LSM tree has something to compact."""

    def close(self) -> None:
        """Only a database has something to close."""


class EmptyCall(Store):
    """The limit: the same loops around C functions that return at once."""

    settings = "os.fspath for a get, operator.is_ for a put"

    def __init__(self, directory: str, durable: bool) -> None:
        self.put, self.get = operator.is_, os.fspath


class Corering(Store):
    def __init__(self, directory: str, durable: bool) -> None:
        import corering

        self.settings = "durability=" + ("sync" if durable else "none")
        self.db = corering.open(directory, durability="sync" if durable else "none")
        self.put, self.get = self.db.put, self.db.get

    def compact(self) -> None:
        self.db.compact()

    def close(self) -> None:
        self.db.close()


class Lmdb(Store):
    def __init__(self, directory: str, durable: bool) -> None:
        import lmdb

        self.settings = "sync=True" if durable else "sync=False"
        self.settings += "; a write transaction for each put, a read transaction for each get"
        self.env = lmdb.open(directory, map_size=8 << 30, sync=durable)

    def put_rows(self, rows: Rows) -> None:
        begin = self.env.begin
        for name, value in rows:
            with begin(write=True) as transaction:
                transaction.put(name, value)

    def get_rows(self, rows: Rows) -> None:
        begin = self.env.begin
        for name, _ in rows:
            with begin() as transaction:
                transaction.get(name)[-1]

    def close(self) -> None:
        self.env.close()


class Rocksdict(Store):
    def __init__(self, directory: str, durable: bool) -> None:
        from rocksdict import Options, Rdict, WriteOptions

        self.settings = "raw mode; WriteOptions.sync=" + str(durable)
        self.db = Rdict(directory, Options(raw_mode=True))
        options = WriteOptions()
        options.sync = durable
        self.db.set_write_options(options)
        self.put, self.get = self.db.put, self.db.get

    def compact(self) -> None:
        self.db.flush()
        self.db.compact_range(None, None)

    def close(self) -> None:
        self.db.close()


SYSTEMS = {"corering": Corering, "lmdb": Lmdb, "rocksdict": Rocksdict, "call": EmptyCall}


@dataclasses.dataclass
class Timing:
    """What one process counted. Times are on a clock that all processes share."""

    first_ns: int
    last_ns: int
    operations: int
    cpu_seconds: float
    latencies_ns: collections.Counter[int]


def time_loop(loop: Loop, rows: Rows, warm: float, seconds: float) -> Timing:
    """Measures the rate first and the latencies afterwards: timing a call costs more than a get does."""
    clock = time.perf_counter_ns
    chunks = itertools.cycle([rows[at : at + CHUNK_ROWS] for at in range(0, len(rows), CHUNK_ROWS)])

    def repeat(run: Loop, duration: float) -> int:
        operations, until = 0, clock() + duration * 1e9
        while operations == 0 or clock() < until:
            chunk = next(chunks)
            run(chunk)
            operations += len(chunk)
        return operations

    def time_each(chunk: Rows) -> None:
        for row in chunk:
            single = [row]
            began = clock()
            loop(single)
            took = clock() - began
            # Three digits are enough.
            digits = max(took.bit_length() - 10, 0)
            timing.latencies_ns[took >> digits << digits] += 1

    repeat(loop, warm)
    first, cpu = clock(), time.process_time()
    operations = repeat(loop, seconds)
    timing = Timing(first, clock(), operations, time.process_time() - cpu, collections.Counter())
    repeat(time_each, seconds / 2)
    return timing


def load(db: Store, keys: int, values: list[bytes]) -> Rows:
    rows = list(zip(sorted(map(key, range(keys))), itertools.cycle(values)))
    db.put_rows(rows)
    db.compact()
    return rows


def draw_keys(keys: int, seed: int) -> list[bytes]:
    """New objects, which lie in memory in the order of their use and are not shared with a parent process."""
    return [key(i) for i in random.Random(seed).choices(range(keys), k=100_000)]


def measure_single(
    system: str, what: str, directory: str, values: list[bytes], keys: int, warm: float, seconds: float
) -> tuple[str, list[Timing]]:
    db = SYSTEMS[system](directory, what == "put_durable")
    if what == "get":
        loop, rows = db.get_rows, [(name, b"") for name in draw_keys(keys, 1)]
        loop(load(db, keys, values)[::8])
    else:
        loop, rows = db.put_rows, list(zip(draw_keys(keys, 1), itertools.cycle(values)))
    timing = time_loop(loop, rows, warm, seconds)
    db.close()
    return db.settings, [timing]


def open_shared(system: str, directory: str, buffers: bool) -> tuple[str, Callable[[], Callable[[bytes], Any]]]:
    """Opens a data set read-only. Returns the settings, and a function that gives a forked worker its getter."""
    if system == "call":
        return EmptyCall.settings, lambda: os.fspath
    if system == "lmdb":
        import lmdb

        env = lmdb.open(directory, readonly=True, lock=False)
        return "readonly=True, lock=False; one read transaction for each worker", lambda: env.begin(buffers=buffers).get
    import corering

    db = corering.open(directory, read_only=True)
    return "read_only=True", lambda: db.get_buffer if buffers else db.get


def measure_pool(
    system: str, what: str, directory: str, values: list[bytes], keys: int, warm: float, seconds: float
) -> tuple[str, list[Timing]]:
    if what != "pool_get":
        keys //= KEYS_PER_LARGE_VALUE
        values = [random.Random(i).randbytes(LARGE_VALUE_LEN) for i in range(keys)]
    db = SYSTEMS[system](directory, False)
    stored = load(db, keys, values)
    db.close()
    # Keep the kernel's writeback out of the measurement.
    os.sync()
    settings, getter = open_shared(system, directory, what == "pool_buffer")
    context = multiprocessing.get_context("fork")
    ready = context.Barrier(WORKERS)

    def work(seed: int, results: Connection) -> None:
        try:
            get, rows = getter(), [(name, b"") for name in draw_keys(keys, seed)]
            # Also warms this process's caches and page tables.
            for name, value in stored[::8] if what == "pool_get" else stored:
                if bytes(get(name)) != value and system != "call":
                    raise AssertionError("a value differs from the one that was put")
            ready.wait()
            results.send(time_loop(functools.partial(read_rows, get), rows, warm, seconds))
        except Exception as error:
            results.send(repr(error))

    pipes = []
    for seed in range(WORKERS):
        receiver, sender = context.Pipe(duplex=False)
        context.Process(target=work, args=(seed, sender), daemon=True).start()
        sender.close()
        pipes.append(receiver)
    timings = []
    while pipes:
        for pipe in wait(pipes):
            result = pipe.recv()
            if not isinstance(result, Timing):
                raise RuntimeError(f"a worker failed: {result}")
            timings.append(result)
            pipes.remove(pipe)
    return settings, timings


def main() -> None:
    system, what, directory = sys.argv[1:4]
    pool = pathlib.Path(sys.argv[4]).read_bytes()
    values = [pool[at : at + VALUE_LEN] for at in range(0, len(pool), VALUE_LEN)]
    keys, warm, seconds = int(sys.argv[5]), float(sys.argv[6]), float(sys.argv[7])
    measure = measure_pool if what.startswith("pool_") else measure_single
    settings, timings = measure(system, what, directory, values, keys, warm, seconds)
    counts = sum((timing.latencies_ns for timing in timings), collections.Counter())
    operations = sum(timing.operations for timing in timings)
    took_ns = max(timing.last_ns for timing in timings) - min(timing.first_ns for timing in timings)
    print(
        json.dumps(
            {
                "settings": settings,
                "operations": operations,
                "per_second": operations / (took_ns / 1e9),
                "cpu_us": sum(timing.cpu_seconds for timing in timings) * 1e6 / operations,
                "latencies_ns": sorted(counts.items()),
            }
        )
    )


main()
