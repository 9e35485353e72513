"""Compares the public API with that of each release: C, C++, Python, Rust and the daemon.

    python3 scripts/surface take --built DIR --python PYTHON --rustdoc DIR > surface.json
    python3 scripts/surface compare --built DIR --python PYTHON --rustdoc DIR

`compare` checks every release in daemon/tests/released/ and prints the names that the build removed (-) or changed (~). It exits with
status 1 unless `accepted.json`, beside the release's `surface.json`, lists each of them with its new value and a reason. The --built
directory contains libcorering.so and corering, from any profile; PYTHON has the package installed.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

import c_names
import cpp_names
import daemon_names
import python_names
import rust_names

ROOT = Path(__file__).resolve().parent.parent.parent
RELEASED = ROOT / "daemon" / "tests" / "released"


def take(built: Path, python: str, rustdoc: Path) -> dict[str, str]:
    include = ROOT / "include"
    return {
        **c_names.header(include / "corering.h"),
        **c_names.library(built / "libcorering.so"),
        **cpp_names.take(include),
        **python_names.take(python),
        **rust_names.take(rustdoc),
        **daemon_names.take(built / "corering"),
    }


def is_same(name: str, one: str | None, other: str | None) -> bool:
    if name.startswith("rust.") and one is not None and other is not None:
        return rust_names.comparable(one) == rust_names.comparable(other)
    return one == other


def compare(release: Path, now: dict[str, str]) -> int:
    """Returns the number of removed or changed names without a reason, plus stale accepted entries."""
    released: dict[str, str] = json.loads((release / "surface.json").read_text())
    accepted: dict[str, dict[str, str | None]] = json.loads((release / "accepted.json").read_text())
    failures = 0
    for name in sorted(released):
        current = now.get(name)
        if is_same(name, current, released[name]):
            continue
        if name in accepted and is_same(name, current, accepted[name]["now"]) and accepted[name]["why"]:
            continue
        failures += 1
        print(f"- {name}: {released[name]}" if current is None else f"~ {name}: {released[name]} -> {current}")
    for name in sorted(name for name in accepted if is_same(name, now.get(name), released.get(name))):
        failures += 1
        print(f"accepted.json names {name}, which has not changed")
    added = len(now.keys() - released.keys())
    print(f"{release.name}: {len(released)} names, {failures} removed or changed without a reason, {len(accepted)} with one, {added} added")
    return failures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("take", "compare"))
    parser.add_argument("--built", type=Path, required=True)
    parser.add_argument("--python", required=True)
    parser.add_argument("--rustdoc", type=Path, required=True)
    args = parser.parse_args()
    now = take(args.built.resolve(), args.python, args.rustdoc)
    if args.what == "take":
        json.dump(now, sys.stdout, indent=0, sort_keys=True, ensure_ascii=False)
        print()
        return 0
    releases = sorted(path for path in RELEASED.iterdir() if path.is_dir())
    return 1 if sum(compare(release, now) for release in releases) else 0


if __name__ == "__main__":
    sys.exit(main())
