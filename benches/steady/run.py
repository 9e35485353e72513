#!/usr/bin/env python3
"""Measures the steady state: a database that was loaded and overwritten, and may exceed memory. Prints Markdown. 1 MB is 10^6 bytes."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import cold_gets
import compare
import endurance
from programs import BUILD, TARGET
from results import CONFIGS, PHASES, Config, Refused

STORES = ["corering", "rocksdb"]


def positive_integer(text: str) -> int:
    if int(text) <= 0:
        raise ValueError(text)
    return int(text)


def positive_number(text: str) -> float:
    if not 0 < float(text) < float("inf"):
        raise ValueError(text)
    return float(text)


def add_shared_options(mode: argparse.ArgumentParser, *, configs: list[str], seconds: float, memory_mb: int = 700) -> None:
    mode.add_argument("--configs", nargs="+", choices=CONFIGS, default=configs, help=f"value sizes (default: {' '.join(configs)})")
    mode.add_argument("--data-mb", type=positive_number, help="size of the keys and values (default: 576 for 128b, else 2000)")
    mode.add_argument("--memory-mb", type=positive_integer, help=f"memory limit, where there is one (default: {memory_mb})")
    mode.add_argument("--seconds", type=positive_number, default=seconds, help="duration of a timed phase (default: %(default)s)")
    mode.add_argument("--library", type=Path, default=TARGET / "release", help="libcorering.so or its directory (default: target/release)")
    mode.add_argument("--dir", type=Path, default=os.environ.get("CORERING_BENCH_DIR") or TARGET / "bench-data",
                      help="directory for the databases, on a real disk (default: CORERING_BENCH_DIR, or target/bench-data)")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    modes = parser.add_subparsers(dest="mode", required=True)

    mode = modes.add_parser("compare", help=compare.__doc__, description=compare.__doc__)
    mode.set_defaults(run=compare.run)
    add_shared_options(mode, configs=list(CONFIGS), seconds=6)
    mode.add_argument("--rounds", type=positive_integer, default=3, help="rounds, each in a new database (default: %(default)s)")
    mode.add_argument("--stores", nargs="+", choices=STORES, default=STORES, help="stores to run (default: both)")
    mode.add_argument("--phases", nargs="+", choices=PHASES, default=list(PHASES), metavar="PHASE",
                      help=f"any of {', '.join(PHASES)} (default: all); load always runs, and batch never with 64kb")
    mode.add_argument("--pause", type=positive_number, default=10, help="idle seconds before the later reads (default: %(default)s)")
    mode.add_argument("--rocksdb", type=Path, default=os.environ.get("ROCKSDB_PREFIX") or None, metavar="PREFIX",
                      help="RocksDB's installation (default: ROCKSDB_PREFIX, or conda-forge's, installed under target/ by micromamba)")
    mode.add_argument("--cache-mb", type=positive_integer,
                      help="RocksDB's block cache (default: a quarter of the memory limit, or twice the data without a limit)")
    mode.add_argument("--save", type=Path, metavar="DIR", help="write the raw results of each store that runs to DIR/STORE.json")
    mode.add_argument("--load", type=Path, action="append", default=[], metavar="FILE",
                      help="use a store's saved results instead of running it; may be repeated")

    mode = modes.add_parser("cold-gets", help=cold_gets.__doc__, description=cold_gets.__doc__)
    mode.set_defaults(run=cold_gets.run)
    add_shared_options(mode, configs=["1kb"], seconds=6, memory_mb=cold_gets.MEMORY_MB)
    mode.add_argument("--rounds", type=positive_integer, default=3, help="rounds on one database (default: %(default)s)")

    mode = modes.add_parser("endurance", help=endurance.__doc__, description=endurance.__doc__)
    mode.set_defaults(run=endurance.run)
    add_shared_options(mode, configs=["1kb"], seconds=1800)
    return parser.parse_args()


def resized(config: Config, args: argparse.Namespace) -> Config:
    memory_mb = None if config.memory_mb is None else args.memory_mb or config.memory_mb
    if args.data_mb is None:
        return Config(config.value_bytes, config.keys, memory_mb)
    return Config.sized(value_bytes=config.value_bytes, data_mb=args.data_mb, memory_mb=memory_mb)


def main() -> None:
    args = parse_arguments()
    configs = {name: resized(CONFIGS[name], args) for name in args.configs}
    try:
        args.dir.mkdir(parents=True, exist_ok=True)
        BUILD.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=BUILD) as build_dir:
            args.run(args, configs, Path(build_dir))
    except (Refused, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"steady: {error}")


if __name__ == "__main__":
    main()
