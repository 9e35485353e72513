"""Runs the same phases on Corering and RocksDB in turn."""

from __future__ import annotations

import sys
import tempfile
from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path

import programs
from memory_limit import NoCgroup, memory_limit
from results import PHASES, Config, Refused, Results, Series
from tables import print_comparison

# The batch phase measures the cost of a commit, which larger values would hide.
BATCH_VALUE_BYTES_MAX = 1024


def cache_mb(config: Config) -> int:
    """RocksDB's block cache: all data if memory is unlimited, else a quarter of the limit, leaving space for memtables and page cache."""
    return max(32, round(2 * config.data_mb)) if config.memory_mb is None else config.memory_mb // 4


def load_saved(paths: list[Path], configs: Mapping[str, Config]) -> dict[str, Results]:
    stores = {}
    for path in paths:
        results = Results.load(path)
        for name, series in results.series.items():
            if name in configs and series.config != configs[name]:
                raise Refused(f"{path} has '{series.config}', but this run has '{configs[name]}': match --data-mb and --memory-mb")
        stores[results.store] = results
    return stores


def run_round(args: Namespace, program: Path, results: Results, name: str, config: Config) -> None:
    """Adds one round in a new database to `results`."""
    phases = [phase for phase in PHASES if phase == "load" or phase in args.phases]
    if config.value_bytes > BATCH_VALUE_BYTES_MAX:
        phases = [phase for phase in phases if phase != "batch"]
    cache = args.cache_mb or cache_mb(config)
    with memory_limit(config.memory_mb) as limited, tempfile.TemporaryDirectory(prefix="steady-", dir=args.dir) as home:
        arguments = {
            "dir": Path(home) / "db",
            "keys": config.keys,
            "value_bytes": config.value_bytes,
            "cache_bytes": cache * 10**6,
            "phases": ",".join(phases),
            "seconds": args.seconds,
            "pause_seconds": args.pause,
        }
        records = dict(programs.records([*limited, str(program)], arguments))
    method = f"{args.seconds:g} s per timed phase; a pause of {args.pause:g} s"
    if results.store == "rocksdb":
        method += f"; a block cache of {cache:,} MB"
    results.series.setdefault(name, Series(config, method)).rounds.append(records)
    if args.save:
        results.save(args.save)


def build(args: Namespace, store: str, into: Path) -> Path:
    if store == "corering":
        return programs.build_for_corering("phases", args.library, into)
    return programs.build_for_rocksdb(programs.find_rocksdb(args.rocksdb), into)


def run(args: Namespace, configs: Mapping[str, Config], build_dir: Path) -> None:
    stores = load_saved(args.load, configs)
    built = {store: build(args, store, build_dir) for store in args.stores if store not in stores}
    stores.update({store: Results(store, programs.version(program)) for store, program in built.items()})
    for name, config in configs.items():
        try:
            for number in range(args.rounds):
                # The stores take turns to go first, because a disk can be slower after heavy writes.
                for store in sorted(built, reverse=number % 2 == 1):
                    print(f"steady: {config}: {stores[store].version}, round {number + 1} of {args.rounds}", file=sys.stderr)
                    run_round(args, built[store], stores[store], name, config)
        except NoCgroup as error:
            print(f"Skipped '{config}': {error}\n")
    print_comparison(dict(sorted(stores.items())), list(configs))
