#!/usr/bin/env python3
"""Runs the C, C++ and Python tests and examples of each release against this build.

The sources come from git; each directory in daemon/tests/released/ is named after a release's commit. C is compiled with the release's
header, which tests ABI compatibility. C++ is compiled with the current headers, which tests source compatibility. A release's
`exceptions.json` lists what cannot pass, each with its reason: either a replacement in a source file or a Python test to skip.

Usage: python3 scripts/released-test.py BUILT PYTHON
BUILT contains libcorering.so and corering; PYTHON has the package and pytest installed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RELEASED = ROOT / "daemon" / "tests" / "released"
# These are not standalone tests: a Rust test prepares their data, or starts and kills them, or they are a library.
DRIVEN = ("backend", "crash", "cursors", "history", "types")
VECTORS = "engine/tests/tuple_vectors.txt"
TIMEOUT_SECONDS = 600


class Failed(Exception):
    """A command did not succeed."""


def run(command: list[str | Path], cwd: Path) -> str:
    done = subprocess.run(
        command, cwd=cwd, check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", timeout=TIMEOUT_SECONDS
    )
    if done.returncode != 0:
        raise Failed(f"{command[0]} exited with status {done.returncode}\n{done.stdout[-6000:]}{done.stderr[-6000:]}")
    return done.stdout


def compile_and_run(source: Path, tree: Path, library: Path) -> str:
    is_cpp = source.suffix == ".cpp"
    compiler: list[str | Path] = ["c++", "-std=c++17", f"-I{ROOT}/include"] if is_cpp else ["cc", "-std=c11", "-O1", f"-I{tree}/include"]
    flags = ["-D_GNU_SOURCE", "-Wall", "-Wextra", "-Werror", "-pthread", f"-L{library}", f"-Wl,-rpath,{library}"]
    with tempfile.TemporaryDirectory(dir=tree) as name:
        work = Path(name)
        run([*compiler, *flags, source, "-lcorering", "-o", work / "program"], work)
        arguments = {"tuple": [work, tree / VECTORS], "tuples": [tree / VECTORS]}.get(source.stem, [work])
        run([work / "program", *arguments], work)
    return "passed"


def run_pytest(python: str, tree: Path, left_out: list[str]) -> str:
    deselected = [f"--deselect={test}" for test in left_out]
    return run([python, "-m", "pytest", "-q", *deselected], tree / "bindings" / "python").splitlines()[-1]


def checks_of(release: Path, tree: Path, library: Path, python: str) -> dict[str, Callable[[], str]]:
    """Unpacks a release's tests into `tree`."""
    paths = ["README.md", "include", "bindings/c", "bindings/cpp", VECTORS]
    paths += [f"bindings/python/{name}" for name in ("tests", "examples", "README.md", "pyproject.toml")]
    paths = run(["git", "ls-tree", "--name-only", release.name, *paths], ROOT).split()
    tree.mkdir()
    run(["git", "archive", f"--output={tree}/sources.tar", release.name, *paths], ROOT)
    run(["tar", "-xf", "sources.tar"], tree)
    left_out = []
    for exception in json.loads((release / "exceptions.json").read_text()):
        if not exception["why"]:
            raise Failed(f"{exception} has no reason")
        if "test" in exception:
            left_out.append(exception["test"])
            continue
        file = tree / exception["file"]
        if exception["old"] not in file.read_text():
            raise Failed(f"{exception['file']} does not contain: {exception['old']}")
        file.write_text(file.read_text().replace(exception["old"], exception["new"]))
    checks: dict[str, Callable[[], str]] = {f"{release.name} Python": partial(run_pytest, python, tree, left_out)}
    for source in sorted(tree.glob("bindings/c*/*/*.c*")):
        if source.parent.name in ("tests", "examples") and source.stem not in DRIVEN:
            checks[f"{release.name} {source.relative_to(tree)}"] = partial(compile_and_run, source, tree, library)
    return checks


def passes(name: str, check: Callable[[], str]) -> bool:
    try:
        print(f"{name}: {check()}", flush=True)
    except (Failed, subprocess.TimeoutExpired) as failure:
        print(f"{name}: FAILED: {failure}", flush=True)
        return False
    return True


def main() -> int:
    built, python = Path(sys.argv[1]).resolve(), sys.argv[2]
    os.environ["CORERING_TEST_SERVER"] = str(built / "corering")
    with tempfile.TemporaryDirectory(prefix="corering-released-") as name:
        work = Path(name)
        for link in ("libcorering.so", "libcorering.so.0"):
            (work / link).symlink_to(built / "libcorering.so")
        checks: dict[str, Callable[[], str]] = {}
        for release in sorted(path for path in RELEASED.iterdir() if path.is_dir()):
            if subprocess.run(["git", "cat-file", "-e", release.name], cwd=ROOT, check=False, capture_output=True).returncode == 0:
                checks |= checks_of(release, work / release.name, work, python)
                continue
            skipped = f"SKIPPED released-{release.name}: this clone lacks the commit"
            print(skipped)
            with Path(os.environ.get("CORERING_TEST_SKIPS", os.devnull)).open("a") as skips:
                print(skipped, file=skips)
        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
            return 0 if all(list(pool.map(passes, checks, checks.values()))) else 1


if __name__ == "__main__":
    sys.exit(main())
