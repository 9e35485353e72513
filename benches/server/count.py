"""Counts the daemon's instructions per request with callgrind, and compares them with benches/instructions.toml.

    python3 benches/server/count.py [PROGRAM]

All threads are counted, so results vary by a few percent between runs. Exits with status 1 if a count is over 5 % above the file's.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from servers import ANY, BUILT, ROOT, VALUE, serving

TOLERANCE = 0.05
KEYS = 1000
REQUESTS = 16_000
#: Each request with its pipeline depth.
COUNTED = {
    "set": (f"SET key:{ANY} {VALUE}", 1),
    "get": (f"GET key:{ANY}", 1),
    "set_pipelined": (f"SET key:{ANY} {VALUE}", 16),
    "get_pipelined": (f"GET key:{ANY}", 16),
    "mset_pipelined": (f"MSET key:{ANY} {VALUE} key:{ANY} {VALUE}", 16),
    "hset_pipelined": (f"HSET hash field:{ANY} {VALUE}", 16),
}


def count(program: Path) -> dict[str, float]:
    counted = {}
    with tempfile.TemporaryDirectory() as home:
        callgrind = ["valgrind", "--tool=callgrind", "--fair-sched=yes", f"--callgrind-out-file={home}/out"]
        with serving([*callgrind, program, "serve", "--shards", 1, "--durability", "none"]) as server:
            for number, (name, (request, pipeline)) in enumerate(COUNTED.items(), 1):
                # The first pass is a warm-up.
                for order in ("--zero", "--dump"):
                    server.rate(request, requests=REQUESTS, among=KEYS, pipeline=pipeline)
                    subprocess.run(["callgrind_control", order, str(server.pid)], capture_output=True, check=True)
                [total] = re.findall(r"^totals: (\d+)", Path(f"{home}/out.{number}").read_text(), re.MULTILINE)
                counted[name] = int(total) / REQUESTS
    return counted


def main() -> int:
    table = (ROOT / "benches/instructions.toml").read_text().partition("[server]")[2]
    expected = {name: float(number) for name, number in re.findall(r"^(\w+) = ([\d.]+)", table, re.MULTILINE)}
    counted = count(Path(sys.argv[1]) if len(sys.argv) > 1 else BUILT)
    for name, instructions in counted.items():
        print(f"{name} = {instructions:.0f}  # expected: {expected.get(name, 0):.0f}")
    return any(instructions > expected.get(name, 0) * (1 + TOLERANCE) for name, instructions in counted.items())


if __name__ == "__main__":
    sys.exit(main())
