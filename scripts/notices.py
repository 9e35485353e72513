#!/usr/bin/env python3
"""Writes packaging/THIRD-PARTY.txt: the licences of all third-party code in the daemon and the libraries.

    notices.py            writes the file
    notices.py --check    exits with status 1 if the file is out of date

It reads cargo's package metadata and the licence files in each package's source, including those of bundled C libraries.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / "packaging" / "THIRD-PARTY.txt"
#: The distributed packages; the rest of the workspace is for tests and benchmarks.
SHIPPED = ("corering", "corering-ffi")
PLATFORM = "x86_64-unknown-linux-gnu"
#: Packages that contribute only C sources, which build scripts compile.
C_SOURCES = {"lua-src"}
#: Matches the start of the Apache licence, which is shipped once as a separate file.
APACHE = re.compile(r"\s*Apache License\s+Version 2\.0, January 2004")
LICENCE_FILE = re.compile(r"^(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE)([-._].*)?$", re.IGNORECASE)
#: Directories whose files are not compiled into the binaries.
NOT_SHIPPED = {"tests", "test", "benches", "examples", "third_party_tests", "fuzz", "docs", "doc", "contrib", "programs"}

HEADER = """\
Third-party software in Corering
================================

The program `corering` and the libraries `libcorering` contain the packages below. Each is under the licence that its line names;
the texts follow, but for that of the Apache License 2.0, which is in LICENSE-APACHE. The source of a package is at
https://crates.io/crates/NAME/VERSION, also for those under the Mozilla Public License, which are used unchanged.
"""


def packages() -> list[dict[str, Any]]:
    """Returns the packages linked into the shipped binaries, and those that only provide C sources for them."""
    command = ["cargo", "metadata", "--format-version", "1", "--locked", "--filter-platform", PLATFORM]
    found = json.loads(subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout)
    # Use `cargo tree`, because `cargo metadata` also resolves the features that only tests enable.
    command = ["cargo", "tree", "--locked", "--target", PLATFORM, "--prefix", "none", "--format", "{p}"]
    command += [word for name in SHIPPED for word in ("--package", name)]

    def tree(edges: str) -> set[tuple[str, str]]:
        listing = subprocess.run([*command, "--edges", edges], cwd=ROOT, check=True, capture_output=True, text=True)
        return set(re.findall(r"^(\S+) v(\S+)", listing.stdout, re.MULTILINE))

    linked, built = tree("normal,no-proc-macro"), tree("normal,build,no-proc-macro")
    wanted = linked | {(name, version) for name, version in built if name in C_SOURCES}
    outside = [package for package in found["packages"] if package["source"] is not None]
    return sorted(
        (package for package in outside if (package["name"], package["version"]) in wanted),
        key=lambda package: (package["name"], package["version"]),
    )


def licence_texts(package: dict[str, Any]) -> list[str]:
    root = Path(package["manifest_path"]).parent
    texts = []
    for path in sorted(root.rglob("*")):
        inside = path.relative_to(root)
        if LICENCE_FILE.match(path.name) and path.is_file() and not NOT_SHIPPED.intersection(inside.parts):
            lines = path.read_text(encoding="utf-8", errors="replace").strip().splitlines()
            if not APACHE.match("\n".join(lines[:3])):
                texts.append("\n".join(line.rstrip() for line in lines))
    return texts


def notices() -> str:
    lines, users = [], defaultdict(list)
    for package in packages():
        name = f"{package['name']} {package['version']}"
        people = ", ".join(re.sub(r" *<[^>]*>", "", author) for author in package["authors"])
        lines.append(f"{name}: {package['license'] or 'see its text'}" + (f" ({people})" if people else ""))
        for text in dict.fromkeys(licence_texts(package)):
            users[text].append(name)
    parts = [HEADER, "\n".join(lines), ""]
    for text, names in users.items():
        parts += ["-" * 100, "The text of " + ", ".join(names), "", text, ""]
    return "\n".join(parts)


def main() -> int:
    text = notices()
    if "--check" not in sys.argv[1:]:
        TARGET.write_text(text, encoding="utf-8")
        return 0
    if TARGET.exists() and TARGET.read_text(encoding="utf-8") == text:
        return 0
    print(f"{TARGET.relative_to(ROOT)} does not match Cargo.lock: run python3 scripts/notices.py", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
