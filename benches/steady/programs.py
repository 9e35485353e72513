"""Compiles and runs the benchmark programs."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from results import Figures, Refused

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
BUILD = TARGET / "bench-steady"
COMPILER = [os.environ.get("CXX", "g++"), "-std=c++17", "-O2", "-Wall", "-Wextra", "-pthread"]


def find_rocksdb(given: Path | None) -> Path:
    """Returns RocksDB's prefix. Without a given one, it installs conda-forge's package once."""
    prefix = given.resolve() if given else TARGET / "peers-conda" / "rocksdb"
    header = prefix / "include/rocksdb/c.h"
    if not given and not header.exists():
        if not shutil.which("micromamba"):
            raise Refused("no RocksDB: pass --rocksdb PREFIX, set ROCKSDB_PREFIX, or put micromamba on PATH to install it")
        channel = ["--override-channels", "--channel", "conda-forge"]
        subprocess.run(["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix), *channel, "rocksdb>=11"],
                       stdout=sys.stderr, check=True)
    if not header.exists():
        raise Refused(f"{prefix} is not a RocksDB prefix: {header} does not exist")
    return prefix


def compile_source(name: str, include: Path = ROOT / "include", headers: Sequence[str] = ("corering.h",)) -> Path:
    """Returns the object file. It is reused unless the command, the source, a local header or one of `headers` has changed."""
    source, output, stamp = HERE / f"{name}.cpp", BUILD / f"{name}.o", BUILD / f"{name}.sha256"
    command = [*COMPILER, f"-I{include}", "-c", str(source), "-o", str(output)]
    inputs = [source, *sorted(HERE.glob("*.hpp")), *(include / header for header in headers)]
    digest = hashlib.sha256(repr(command).encode() + b"".join(path.read_bytes() for path in inputs)).hexdigest()
    if not (output.exists() and stamp.exists() and stamp.read_text() == digest):
        stamp.unlink(missing_ok=True)
        subprocess.run(command, check=True)
        stamp.write_text(digest)
    return output


def link(program: Path, objects: Sequence[Path], libraries: Sequence[str], library_dir: Path) -> Path:
    # Unlike the default RUNPATH, an RPATH takes precedence over LD_LIBRARY_PATH.
    search = [f"-L{library_dir}", f"-Wl,--disable-new-dtags,-rpath,{library_dir}"]
    subprocess.run([*COMPILER, *map(str, [*objects, compile_source("measure")]), *search, *libraries, "-o", str(program)], check=True)
    return program


def build_for_corering(main: str, library: Path, into: Path) -> Path:
    """Links against a copy of `library`, so that a rebuild during the run does not change what is measured."""
    if library.is_dir():
        library /= "libcorering.so"
    if not library.is_file():
        raise Refused(f"{library} does not exist: run `make`, or pass --library")
    soname = re.search(r"SONAME\s+(\S+)", subprocess.check_output(["objdump", "-p", str(library)], text=True))
    copy = into / (soname[1] if soname else library.name)
    shutil.copyfile(library, copy)
    return link(into / f"corering-{main}", [compile_source(main), compile_source("corering_store")], [f"-l:{copy.name}"], into)


def build_for_rocksdb(prefix: Path, into: Path) -> Path:
    store = compile_source("rocksdb_store", prefix / "include", ["rocksdb/c.h", "rocksdb/version.h"])
    return link(into / "rocksdb-phases", [compile_source("phases"), store], ["-lrocksdb"], prefix / "lib")


def version(program: Path) -> str:
    return subprocess.check_output([str(program), "--version"], text=True).strip()


def records(command: Sequence[str], arguments: Mapping[str, object]) -> Iterator[tuple[str, Figures]]:
    """Runs a program and yields the name and figures of each record as it is printed."""
    words = [*command, *(f"{name}={value}" for name, value in arguments.items())]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                figures = json.loads(line)
                yield figures.pop("name"), figures
        except BaseException:
            process.kill()
            process.wait()
            raise
    if process.returncode != 0:
        raise subprocess.CalledProcessError(process.returncode, " ".join(words))
