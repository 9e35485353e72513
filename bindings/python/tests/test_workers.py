"""Data sets for worker processes: buffers, fork and pickling."""

from __future__ import annotations

import array
import ctypes
import gc
import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import corering
import pytest

from .conftest import SMALL


def test_any_buffer_is_a_value(db: corering.Database) -> None:
    numbers = array.array("i", range(6))
    grid = memoryview(numbers).cast("B").cast("i", (2, 3))
    for value in (numbers, grid, (ctypes.c_int * 6)(*numbers)):
        db[b"k"] = value
        db.update({b"batch": value})
        db.transact(lambda tx: tx.put(b"tx", value))  # noqa: B023 (called at once)
        assert db.multi_get([b"k", b"batch", b"tx"]) == [numbers.tobytes()] * 3
        assert db.delete_if(b"k", corering.Condition.equal(value))
    db[b"strided"] = memoryview(b"abcdef")[::2]
    assert db[b"strided"] == b"ace"
    wrong: Any
    for wrong in (memoryview((ctypes.py_object * 1)()), [1, 2], 3):
        with pytest.raises(TypeError, match="bytes are needed"):
            db[b"k"] = wrong


@pytest.mark.parametrize("flushed", [False, True])
def test_a_buffer_outlives_its_key_and_its_database(tmp_path: Path, flushed: bool) -> None:
    value = os.urandom(100000)
    with corering.open(tmp_path, **SMALL) as db:
        db.update({b"k": value, b"empty": b""})
        if flushed:
            db.checkpoint()
        view = db.get_buffer(b"k")
        assert view is not None and view.readonly
        assert db.get_buffer(b"empty") == memoryview(b"") and db.get_buffer(b"missing") is None
        part = view[10:]
        view.release()
        with db.snapshot() as before:
            db[b"k"] = b"new"
            assert before.get_buffer(b"k") == memoryview(value)
        db.compact()
    corering.destroy(tmp_path)
    del view, db
    gc.collect()
    assert bytes(part) == value[10:]


@pytest.mark.parametrize("read_only", [False, True])
def test_a_buffer_is_freed_with_its_last_reference(tmp_path: Path, read_only: bool) -> None:
    with corering.open(tmp_path, **SMALL) as db:
        db[b"k"] = os.urandom(100000)
        db.checkpoint()
    with corering.open(tmp_path, read_only=read_only) as db:
        view = db.get_buffer(b"k")
    assert str(tmp_path) in Path("/proc/self/maps").read_text(), "the view points into the mapped table"
    del view
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


POOL = """
import multiprocessing, sys, corering

def start(database):
    global db
    db = database

def read(n):
    images = db.keyspace("images")
    with db.snapshot() as snapshot:
        counts = (len(db), len(images), db.estimate().keys, db.keyspaces(), snapshot[b"k"])
    return counts, bytes(images.get_buffer(b"%d" % n)), next(images.scan(lower=b"%d" % n)).value

if __name__ == "__main__":
    with corering.open("data", read_only=True) as db:
        pool = multiprocessing.get_context(sys.argv[1]).Pool(2, start, (db,))
        results = pool.map(read, range(10))
        pool.close()
        pool.join()
        assert results == [read(n) for n in range(10)] and results[3] == ((1, 10, 1, ["images"], b"v"), b"image 3", b"image 3")
"""


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_pool_reads_a_read_only_database(tmp_path: Path, method: str) -> None:
    with corering.open(tmp_path / "data", **SMALL) as db:
        db[b"k"] = b"v"
        db.keyspace("images").update((b"%d" % n, b"image %d" % n) for n in range(10))
    (tmp_path / "pool.py").write_text(POOL)
    command = [sys.executable, "-W", "error::ResourceWarning", "pool.py", method]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_only_an_open_read_only_database_is_pickled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with corering.open("data", **SMALL) as db:
        db.keyspace("space")[b"k"] = b"v"
        with pytest.raises(TypeError, match="read_only"):
            pickle.dumps(db)
    with corering.open("data", read_only=True) as db:
        monkeypatch.chdir("/")
        assert pickle.loads(pickle.dumps(db.keyspace("space"))) == {b"k": b"v"}
        with pytest.raises(KeyError):
            db.keyspace("missing")
    with pytest.raises(corering.ClosedError):
        pickle.dumps(db)
    # The unpickled copy has closed itself.
    corering.open(tmp_path / "data", **SMALL).close()


def test_a_shared_database_is_pickled_with_its_options(tmp_path: Path) -> None:
    code = "import pickle, sys; db = pickle.load(sys.stdin.buffer); print(db.keyspace('new').incr(b'n'), db.shards)"
    command = [sys.executable, "-W", "error", "-c", code]
    with corering.open(tmp_path / "db", shared=True, durability=corering.Durability.interval(1), **SMALL) as db:
        pickled = pickle.dumps(db)
        assert subprocess.check_output(command, input=pickled, timeout=120) == b"1 2\n"
    # Now the copy is the owner.
    assert subprocess.check_output(command, input=pickled, timeout=120) == b"2 2\n"
    corering.destroy(tmp_path / "db")
    with pytest.raises(corering.Error):
        pickle.loads(pickled)


def test_a_read_only_database_changes_none_of_its_own_records_and_unlocks_at_its_close(tmp_path: Path) -> None:
    with corering.open(tmp_path, **SMALL) as db:
        db[b"k"] = b"v"
        session = db.session(ttl=3600).detach()
    with corering.open(tmp_path, read_only=True) as db:
        kept = db.snapshot(), db.scan(), db.transaction()
        with pytest.raises(corering.ReadOnlyError):
            kept[2].barrier("b", "action")
        with pytest.raises(corering.ReadOnlyError):
            db.kill_session(session.id)
        view = db.get_buffer(b"k")
    with corering.open(tmp_path) as db:
        assert view is not None and bytes(view) == db[b"k"]
