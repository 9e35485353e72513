"""The example that copies RocksDB and LMDB databases."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Optional

import corering
import lmdb
import rocksdict

EXAMPLE = Path(__file__).parent.parent / "examples" / "copy_database.py"

DATA: dict[Optional[str], dict[bytes, bytes]] = {
    # One value has the size of LMDB's record of a named database.
    None: {b"\x00\xff": b"", b"plain": b"x" * 48, b"z": bytes(range(256)) * 1000},
    "users": {b"%05d" % n: b"user %d" % n for n in range(12000)},
    "größen": {b"plain": b"other"},
    "empty": {},
}


def copy(*arguments: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, EXAMPLE, *map(str, arguments)], capture_output=True, text=True, timeout=600, check=False)


def assert_copies(kind: str, tmp_path: Path) -> None:
    done = copy(kind, tmp_path / "source", tmp_path / "copy")
    assert done.stdout == "copied 12004 entries\n", done.stderr
    assert copy(kind, tmp_path / "source", tmp_path / "copy").returncode != 0, "a second run leaves the copy alone"
    with corering.open(tmp_path / "copy", read_only=True) as db:
        assert {name: dict(db.items() if name is None else db.keyspace(name).items()) for name in [None, *db.keyspaces()]} == DATA
    assert copy(kind, tmp_path / "missing", tmp_path / "other").returncode != 0
    assert not (tmp_path / "missing").exists() and not (tmp_path / "other").exists()


def write_rocksdb(path: Path) -> None:
    options = rocksdict.Options(raw_mode=True)
    db = rocksdict.Rdict(str(path), options)
    for name, entries in DATA.items():
        family = db if name is None else db.create_column_family(name, options)
        for key, value in entries.items():
            family[key] = value
        family.flush()
    del family
    db.close()


def test_column_families_become_keyspaces(tmp_path: Path) -> None:
    write_rocksdb(tmp_path / "source")
    assert_copies("rocksdb", tmp_path)


def test_a_damaged_source_gives_no_partial_copy(tmp_path: Path) -> None:
    write_rocksdb(tmp_path / "source")
    table = max((tmp_path / "source").glob("*.sst"), key=lambda path: path.stat().st_size)
    data = bytearray(table.read_bytes())
    data[len(data) // 2] ^= 0xFF
    table.write_bytes(data)
    done = copy("rocksdb", tmp_path / "source", tmp_path / "copy")
    assert done.returncode != 0 and "checksum" in done.stderr and list((tmp_path / "copy").iterdir()) == []


def test_named_databases_become_keyspaces(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path / "source"), max_dbs=4, sync=False) as env:
        for name, entries in DATA.items():
            with env.begin(env.open_db(None if name is None else name.encode()), write=True) as tx:
                for key, value in entries.items():
                    tx.put(key, value)
    assert_copies("lmdb", tmp_path)


def test_another_order_needs_the_unsorted_flag(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path / "source"), max_dbs=1) as env, env.begin(env.open_db(b"r", reverse_key=True), write=True) as tx:
        tx.put(b"ab", b"1")
        tx.put(b"ba", b"2")
    assert "InvalidArgumentError" in copy("lmdb", tmp_path / "source", tmp_path / "copy").stderr
    assert copy("lmdb", tmp_path / "source", tmp_path / "copy", "--unsorted").stdout == "copied 2 entries\n"


def test_duplicate_keys_are_refused(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path / "source"), max_dbs=1) as env, env.begin(env.open_db(b"d", dupsort=True), write=True) as tx:
        tx.put(b"k", b"1")
        tx.put(b"k", b"2")
    done = copy("lmdb", tmp_path / "source", tmp_path / "copy", "--unsorted")
    assert done.returncode != 0 and "several values" in done.stderr
