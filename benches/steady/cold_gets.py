"""Compares one thread's queued cold gets with fio's random reads at the same depth."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path

import programs
from memory_limit import NoCgroup, memory_limit
from results import Config, Figures, Round, Series
from tables import PHASE_FIGURES, number, print_header, print_row

DEPTH = 64
# The default memory limit. It holds about a tenth of the default data after compression.
MEMORY_MB = 128


def evict(database: Path) -> int:
    """Drops the files from the page cache, where they would not count against the limit. Returns their size."""
    files = [path for path in database.rglob("*") if path.is_file()]
    for path in files:
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return sum(path.stat().st_size for path in files)


def fio(directory: str, file_bytes: int, seconds: float) -> Figures:
    command = ["fio", "--name=fio", "--filename=fio.data", f"--size={file_bytes}", "--rw=randread", "--bs=4k", "--direct=1"]
    command += ["--ioengine=io_uring", f"--iodepth={DEPTH}", "--time_based", f"--runtime={round(seconds * 1000)}ms"]
    subprocess.run([*command, "--output-format=json", "--output=fio.json"], cwd=directory, check=True)
    # Notes can precede the JSON.
    report = (Path(directory) / "fio.json").read_text()
    reads = json.loads(report[report.index("{") :])["jobs"][0]["read"]
    latency = reads["clat_ns"]
    return {"per_second": reads["iops"], "p99_us": latency["percentile"]["99.000000"] / 1e3, "max_ms": latency["max"] / 1e6}


def measure(args: Namespace, program: Path, config: Config) -> Series:
    series = Series(config, f"{args.seconds:g} s each")
    with memory_limit(config.memory_mb) as limited, tempfile.TemporaryDirectory(prefix="steady-", dir=args.dir) as home:
        database = Path(home) / "db"
        arguments = {"dir": database, "keys": config.keys, "value_bytes": config.value_bytes, "depth": DEPTH, "seconds": args.seconds}
        list(programs.records([str(program)], {**arguments, "step": "load"}))
        for _ in range(args.rounds):
            file_bytes = evict(database)
            records: Round = dict(programs.records([*limited, str(program)], {**arguments, "step": "get"}))
            if shutil.which("fio"):
                records["fio"] = fio(home, file_bytes, args.seconds)
            series.rounds.append(records)
    return series


def report(series: Series) -> None:
    print(f"## One thread with {DEPTH} reads in flight: {series.config}\n")
    print_header(["", *PHASE_FIGURES.values()])
    for record, title in {"cold-gets": "Corering: gets through a completion queue", "fio": "fio: direct random reads of 4 KiB"}.items():
        if series.has(record):
            figures = series.rounds[0][record]
            print_row([title, *(number(series.median(record, figure)) if figure in figures else "" for figure in PHASE_FIGURES)])
    print(f"\nRounds: {len(series.rounds)}; {series.method}.")
    if series.has("fio"):
        print(f"Corering's rate over fio's: {series.median('cold-gets', 'per_second') / series.median('fio', 'per_second'):.2f}.")
    else:
        print("No comparison: fio is not installed.")
    if series.median("cold-gets", "read_bytes") < 0.75 * 4096:
        print("Many gets were not cold: they read less than a page on average. Raise --data-mb or lower --memory-mb.")
    print()


def run(args: Namespace, configs: Mapping[str, Config], build_dir: Path) -> None:
    program = programs.build_for_corering("cold_gets", args.library, build_dir)
    for config in configs.values():
        cold = Config(config.value_bytes, config.keys, args.memory_mb or MEMORY_MB)
        try:
            report(measure(args, program, cold))
        except NoCgroup as error:
            print(f"Skipped '{cold}': {error}\n")
