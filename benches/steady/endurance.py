"""Shows Corering's latency, memory and disk space over a long run of overwrites and reads."""

from __future__ import annotations

import tempfile
from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path

import programs
from memory_limit import NoCgroup, memory_limit
from results import Config, Round
from tables import number, print_header, print_row

# The last four are the peaks within an interval.
COLUMNS = {
    "end_seconds": "until second",
    "puts_per_second": "puts/s",
    "put_p99_us": "put p99, us",
    "put_max_ms": "slowest put, ms",
    "reads_per_second": "reads/s",
    "read_max_ms": "slowest read, ms",
    "tables": "SSTables",
    "resident_mb": "resident MB",
    "anonymous_mb": "anonymous MB",
    "disk_mb": "disk MB",
}
SUMMARY = ("put_max_ms", "tables", "resident_mb", "anonymous_mb", "disk_mb")


def measure(args: Namespace, program: Path, config: Config) -> None:
    """Prints each interval when it ends, so that an interrupted run still has results."""
    records: Round = {}
    with memory_limit(config.memory_mb) as limited, tempfile.TemporaryDirectory(prefix="steady-", dir=args.dir) as home:
        print(f"## Overwrites and reads for {args.seconds:g} s: {config}\n")
        print_header(list(COLUMNS.values()))
        arguments = {"dir": Path(home) / "db", "keys": config.keys, "value_bytes": config.value_bytes, "seconds": args.seconds}
        for name, figures in programs.records([*limited, str(program)], arguments):
            records[name] = figures
            if name != "reopen":
                print_row(number(figures[figure]) for figure in COLUMNS)
    reopen = records.pop("reopen")
    maxima = {figure: number(max(interval[figure] for interval in records.values())) for figure in SUMMARY}
    print_row({**dict.fromkeys(COLUMNS, ""), "end_seconds": "maximum", **maxima}.values())
    print(f"\nClosing took {number(reopen['close_ms'])} ms. Reopening and one get took {number(reopen['open_ms'])} ms.\n")


def run(args: Namespace, configs: Mapping[str, Config], build_dir: Path) -> None:
    program = programs.build_for_corering("endurance", args.library, build_dir)
    for config in configs.values():
        try:
            measure(args, program, config)
        except NoCgroup as error:
            print(f"Skipped '{config}': {error}\n")
