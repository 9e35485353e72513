#!/usr/bin/env python3
"""Measures what encryption at rest costs, with `corering bench` at default settings.

Plain and encrypted runs take turns to go first, each in a new database, and the table shows their medians. The aim
is a cost of at most 10 % for durable puts and hot gets.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import tempfile
from pathlib import Path

CASES = {
    "durable puts, 1 writer": "put",
    "durable puts, 16 writers": "put --threads 16",
    "durable puts, 2 writers with 64 in flight": "put --threads 2 --pipeline 64",
    "hot gets from SSTables": "get",
    "puts without sync": "put --durability none",
}


def rate(command: list[str], home: str, seconds: float) -> float:
    with tempfile.TemporaryDirectory(dir=home) as database:
        command = [*command, "--dir", database, "--json"]
        if "get" in command:
            # The first run loads the keys. The second reads each one before it starts measuring.
            subprocess.check_output([*command, "--ops", "1"])
        report = json.loads(subprocess.check_output([*command, "--duration", str(seconds)]))
        return float(report["results"][0]["per_second"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the program `corering`")
    parser.add_argument("--dir", default=".", help="a directory on the disk to measure")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--keys", type=int, default=1_000_000)
    args = parser.parse_args()
    print("| operations per second | plain | encrypted | cost | cost by round |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory(dir=args.dir) as home:
        key = str(Path(home) / "encryption.key")
        subprocess.check_output([args.program, "encryption", "generate", key])
        for name, flags in CASES.items():
            command = [args.program, "bench", *flags.split(), "--keys", str(args.keys)]
            commands = (command, [*command, "--encryption-key-file", key])
            orders = [(-1) ** number for number in range(args.rounds)]
            rounds = [[rate(each, home, args.seconds) for each in commands[::order]][::order] for order in orders]
            plain, encrypted = (statistics.median(pair[side] for pair in rounds) for side in (0, 1))
            costs = ", ".join(f"{1 - after / before:.0%}" for before, after in rounds)
            print(f"| {name} | {plain:,.0f} | {encrypted:,.0f} | {1 - encrypted / plain:.1%} | {costs} |", flush=True)


if __name__ == "__main__":
    main()
