"""One workload of one Python library; prints its result as a line of JSON.

Usage: bench.py corering|lmdb|rocksdict WORKLOAD DIR VALUES_FILE KEYS WARM_SECONDS SECONDS

WORKLOAD is put_durable, put_nowait or get; or, in forked workers, pool_get, pool_get_100k or pool_buffer.
VALUES_FILE holds distinct values of 100 bytes, concatenated.
"""

from __future__ import annotations

import collections
import dataclasses
import json
import multiprocessing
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

Step = Callable[[bytes, bytes], None]
Rows = list[tuple[bytes, bytes]]


def key(i: int) -> bytes:
    return struct.pack(">QQ", i * SCATTER & 0xFFFFFFFFFFFFFFFF, i)


class Corering:
    def __init__(self, directory: str, durable: bool) -> None:
        import corering

        self.settings = "durability=" + ("sync" if durable else "none")
        self.db = corering.open(directory, durability="sync" if durable else "none")
        self.put, self.get = self.db.put, self.db.get

    def compact(self) -> None:
        self.db.compact()

    def close(self) -> None:
        self.db.close()


class Lmdb:
    def __init__(self, directory: str, durable: bool) -> None:
        import lmdb

        self.settings = "sync=True" if durable else "sync=False"
        self.settings += "; a write transaction for each put, a read transaction for each get"
        self.env = lmdb.open(directory, map_size=8 << 30, sync=durable)

    def put(self, name: bytes, value: bytes) -> None:
        with self.env.begin(write=True) as transaction:
            transaction.put(name, value)

    def get(self, name: bytes) -> bytes:
        with self.env.begin() as transaction:
            return transaction.get(name)

    def compact(self) -> None:
        """A B-tree has nothing to compact."""

    def close(self) -> None:
        self.env.close()


class Rocksdict:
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


SYSTEMS = {"corering": Corering, "lmdb": Lmdb, "rocksdict": Rocksdict}


@dataclasses.dataclass
class Timing:
    """What one process counted. Times are on a clock that all processes share."""

    first_ns: int
    last_ns: int
    cpu_seconds: float
    latencies_ns: collections.Counter[int]


def time_steps(step: Step, rows: Rows, warm: float, seconds: float) -> Timing:
    counts: collections.Counter[int] = collections.Counter()
    clock = time.perf_counter_ns
    began = clock()
    counting_from, until = began + int(warm * 1e9), began + int((warm + seconds) * 1e9)
    operations, cpu, first, before = 0, 0.0, 0, began
    while before < until or operations == 0:
        for name, value in rows:
            step(name, value)
            now = clock()
            if first:
                operations += 1
                took = now - before
                # Three digits are enough.
                digits = max(took.bit_length() - 10, 0)
                counts[took >> digits << digits] += 1
            elif now >= counting_from:
                first, cpu = now, time.process_time()
            before = now
            if now >= until and operations:
                break
    return Timing(first, before, time.process_time() - cpu, counts)


def load(db: Corering | Lmdb | Rocksdict, keys: int, values: list[bytes]) -> None:
    for i, name in enumerate(sorted(map(key, range(keys)))):
        db.put(name, values[i % len(values)])
    db.compact()


def measure_single(
    system: str, what: str, directory: str, values: list[bytes], keys: int, warm: float, seconds: float
) -> tuple[str, list[Timing]]:
    db = SYSTEMS[system](directory, what == "put_durable")
    numbers = random.Random(1)
    # Drawing keys is not what is measured.
    rows = [(key(numbers.randrange(keys)), values[i % len(values)]) for i in range(min(keys, 100_000))]
    if what == "get":
        load(db, keys, values)
        get = db.get

        def step(name: bytes, value: bytes) -> None:
            if len(get(name)) != VALUE_LEN:
                raise AssertionError("a key that was put is not there")
    else:
        put = db.put

        def step(name: bytes, value: bytes) -> None:
            put(name, value)

    timing = time_steps(step, rows, warm, seconds)
    db.close()
    return db.settings, [timing]


def open_shared(system: str, directory: str, buffers: bool) -> tuple[str, Callable[[], Callable[[bytes], Any]]]:
    """Opens a data set read-only. Returns the settings, and a function that gives a forked worker its getter."""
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
    load(db, keys, values)
    db.close()
    # Keep the kernel's writeback out of the measurement.
    os.sync()
    stored = [(name, values[i % len(values)]) for i, name in enumerate(sorted(map(key, range(keys))))]
    settings, getter = open_shared(system, directory, what == "pool_buffer")
    context = multiprocessing.get_context("fork")
    ready = context.Barrier(WORKERS)

    def work(seed: int, results: Connection) -> None:
        try:
            get, rows = getter(), random.Random(seed).choices(stored, k=100_000)

            def step(name: bytes, value: bytes) -> None:
                found = get(name)
                if len(found) != len(value) or found[-1] != value[-1]:
                    raise AssertionError("a value differs from the one that was put")

            # Warm this process's caches and page tables.
            for name, value in stored[::16] if what == "pool_get" else stored:
                step(name, value)
            ready.wait()
            results.send(time_steps(step, rows, warm, seconds))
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
    operations = sum(counts.values())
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
