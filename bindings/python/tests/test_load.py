"""Bulk loads."""

from __future__ import annotations

import array
import datetime
import random
import threading
import time
import tracemalloc

import corering
import pytest

from .backends import ONE_GROUP

ENTRIES = [(b"%06d" % n, b"%0100d" % n) for n in range(20000)]


@pytest.mark.parametrize("is_sorted", [True, False])
def test_a_load_is_one_commit_with_progress(db: corering.Database, is_sorted: bool) -> None:
    entries = ENTRIES if is_sorted else random.Random(1).sample(ENTRIES, len(ENTRIES))
    db.update({b"000001": b"replaced", b"kept": b""})
    seen: list[tuple[corering.LoadProgress, threading.Thread]] = []
    with db.load(sorted=is_sorted, progress=lambda progress: seen.append((progress, threading.current_thread()))) as load:
        load.update(iter(entries[:10000]))
        for key, value in entries[10000:]:
            load[key] = value
        assert db.count() == 2 and load.progress.phase == "receiving" and seen
    assert list(db.scan()) == [*ENTRIES, (b"kept", b"")]
    versions = {entry.value.version for entry in db.scan(b"0", full=True)}
    assert max(versions) == load.version and len(versions) <= (1 if ONE_GROUP else 4)
    assert seen[-1][0] == load.progress == corering.LoadProgress("committed", 20000, 2120000, 2120000, 2120000)
    assert {thread for _, thread in seen} == {threading.current_thread()}


def test_keyspaces_expiries_and_repeated_keys(db: corering.Database) -> None:
    other = db.keyspace("other")
    with db.load() as load:
        load.put(b"a", b"first")
        load.update({b"a": array.array("B", b"other")}, keyspace=other)
        load.put(b"b", b"", ttl=1000)
        load.update([(b"a", b"last")])
        assert load.commit() == load.commit()
        with pytest.raises(corering.InvalidArgumentError, match="already committed"):
            load.put(b"late", b"")
    assert [(key, value.data, bool(value.expires_at)) for key, value in db.scan(full=True)] == [(b"a", b"last", False), (b"b", b"", True)]
    assert other == {b"a": b"other"}


def test_a_ttl_runs_by_the_clock_of_the_database(db: corering.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    now, fixed = time.time(), datetime.datetime(2100, 1, 1, tzinfo=datetime.timezone.utc)
    monkeypatch.setattr(time, "time_ns", lambda: int((now - 86400) * 1e9))
    with db.load() as load:
        load.put(b"over", b"", ttl=0.001)
        load.put(b"ttl", b"", ttl=3600)
        load.put(b"plain", b"")
        load.put(b"fixed", b"", expires_at=fixed)
        time.sleep(0.01)
    expiries = {key: value.expires_at for key, value in db.scan(full=True)}
    assert abs(expiries.pop(b"ttl").timestamp() - now - 3600) < 600
    assert expiries == {b"plain": None, b"fixed": fixed}


@pytest.mark.parametrize("bad", [b"", b"~" * 70000], ids=["unsorted", "oversized"])
def test_a_bad_entry_fails_the_load_even_if_its_error_is_caught(db: corering.Database, bad: bytes) -> None:
    with pytest.raises(ValueError, match="the load has failed"), db.load(sorted=True) as load, pytest.raises(ValueError):
        load.update([*ENTRIES[:10], (bad, b""), *ENTRIES[10:]])
    assert len(db) == 0


def test_an_update_that_raises_halfway_fails_the_load(db: corering.Database) -> None:
    with pytest.raises(corering.ClosedError, match="the load has failed"), db.load() as load, pytest.raises(TypeError):
        load.update([(b"a", b"1"), (b"b", None), (b"c", b"3")])  # type: ignore[list-item]
    assert len(db) == 0


def test_an_exception_or_a_close_discards_the_load(db: corering.Database) -> None:
    with pytest.raises(ZeroDivisionError), db.load() as load:
        load.update(ENTRIES)
        raise ZeroDivisionError
    with db.load() as load:
        load[b"k"] = b"v"
        load.close()
    with pytest.raises(corering.ClosedError):
        load.commit()
    assert len(db) == 0


def test_a_load_buffers_little(db: corering.Database) -> None:
    tracemalloc.start()
    try:
        with db.load(sorted=True) as load:
            load.update((b"%03d" % n, bytes(100000)) for n in range(200))
        assert tracemalloc.get_traced_memory()[1] < 5 << 20
    finally:
        tracemalloc.stop()
    assert len(db) == 200
