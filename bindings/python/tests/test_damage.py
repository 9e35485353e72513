"""A damaged block fails whatever would otherwise omit its keys."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Generator
from pathlib import Path
from typing import Any, Callable

import corering
import pytest
import redis

from .backends import Server

KEYS = 2000
CALLS: dict[str, Callable[[corering.Database, Path], Any]] = {
    "len": lambda db, _: len(db),
    "count": lambda db, _: db.count(b"0"),
    "scan": lambda db, _: len(list(db.scan())),
    "reverse": lambda db, _: len(list(db.scan(reverse=True))),
    "snapshot": lambda db, _: len(list(db.snapshot().scan())),
    "transaction": lambda db, _: db.transact(lambda tx: len(list(tx.scan()))),
    "backup": lambda db, home: db.backup(home / "image"),
}


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    with corering.open(tmp_path / "db", shards=1) as db:
        db.update({b"%05d" % n: random.Random(n).randbytes(100) for n in range(KEYS)})
        db.compact()
    with max(tmp_path.glob("db/**/*.table"), key=lambda table: table.stat().st_size).open("r+b") as file:
        file.seek(100_000)
        file.write(b"XXXX")
    return tmp_path / "db"


@pytest.mark.parametrize("shared", [False, True])
def test_calls_on_all_keys_fail_unless_told_to_skip_the_block(damaged: Path, shared: bool) -> None:
    with corering.open(damaged, shared=shared) as db:
        for call in CALLS.values():
            with pytest.raises(corering.CorruptError, match="were lost with a damaged block"):
                call(db, damaged.parent)
        assert len(list(db.scan(b"000"))) == len(list(db.scan(b"019"))) == 100
    with corering.open(damaged, shared=shared, skip_damaged_blocks=True) as db:
        counts = {name: call(db, damaged.parent) for name, call in CALLS.items()}
        del counts["backup"]
        assert len(set(counts.values())) == 1 and KEYS - 100 < counts["len"] < KEYS


def test_a_shared_handle_does_not_inherit_skipping_from_the_owner(damaged: Path) -> None:
    with corering.open(damaged, shared=True, skip_damaged_blocks=True) as owner:
        with pytest.raises(corering.Error, match="set skip_damaged_blocks here too"):
            corering.open(damaged, shared=True)
        with corering.open(damaged, shared=True, skip_damaged_blocks=True) as guest:
            assert len(guest) == len(owner)


def test_a_range_delete_covers_the_lost_keys(damaged: Path) -> None:
    with corering.open(damaged) as db:
        db.delete_range(b"00")
        assert len(list(db.scan())) == KEYS - 1000


@pytest.mark.parametrize("reverse", [False, True])
def test_every_scan_reaches_the_damaged_block(damaged: Path, reverse: bool) -> None:
    def keys_before(source: Any) -> list[bytes]:
        keys: list[bytes] = []
        with pytest.raises(corering.CorruptError):
            keys.extend(key for key, _ in source.scan(reverse=reverse))
        return keys

    with corering.open(damaged) as db:
        expected = keys_before(db)
        assert len(expected) > 500 and db.transact(keys_before) == expected
    with corering.open(damaged, shared=True), corering.open(damaged, shared=True) as guest:
        assert keys_before(guest) == guest.transact(keys_before) == expected


def test_compaction_does_not_undo_a_damaged_range_delete(tmp_path: Path) -> None:
    with corering.open(tmp_path, shards=1) as db:
        db.update({b"a%d" % n: random.Random(n).randbytes(100) for n in range(KEYS)})
        db.checkpoint()
        db.delete_range(b"a1")
        db.checkpoint()
        with max(tmp_path.glob("**/*.table")).open("r+b") as file:
            file.seek(30)
            file.write(b"XXXX")
        db.delete_range(b"x")
        db.compact()
        assert db.get(b"a1") is None


def damage_value(directory, value):
    damaged = 0
    for table in directory.glob("**/*.table"):
        # A compaction's inputs are deleted in the background.
        with contextlib.suppress(FileNotFoundError), table.open("r+b") as file:
            if (at := file.read().find(value)) >= 0:
                file.seek(at)
                file.write(b"XXXX")
                damaged += 1
    assert damaged


@pytest.mark.parametrize("skips", [False, True])
def test_an_earlier_count_does_not_hide_lost_keys(tmp_path, skips):
    entries = {b"%05d" % n: random.Random(n).randbytes(1200) for n in range(KEYS)}
    with corering.open(tmp_path, shards=1, skip_damaged_blocks=skips) as db:
        db.update(entries)
        db.compact()
        assert len(db) == KEYS
        damage_value(tmp_path, entries[b"01000"])
        db.compact()
        with contextlib.nullcontext() if skips else pytest.raises(corering.CorruptError):
            assert len(db) == len(list(db.scan())) < KEYS


@pytest.mark.parametrize("is_reopened", [False, True])
@pytest.mark.parametrize("size", [3000, 64_000, 5_000_000])
def test_verified_reads_detect_damage_after_the_first_verification(tmp_path, size, is_reopened):
    value = random.Random(0).randbytes(size)
    with contextlib.ExitStack() as stack:
        db = stack.enter_context(corering.open(tmp_path, shards=1))
        db[b"k"] = value
        db.compact()
        if is_reopened:
            db.close()
            db = stack.enter_context(corering.open(tmp_path))
            assert db[b"k"] == value
        damage_value(tmp_path, value)
        reads = db.get, lambda key: db.multi_get([key])[0], lambda key: dict(db.scan())[key]
        for call in *reads, lambda key: db.append(key, b"") and db[key]:
            # The block cache may have an intact copy.
            with contextlib.suppress(corering.CorruptError) if is_reopened else pytest.raises(corering.CorruptError):
                is_intact = call(b"k") == value
                assert is_intact


@pytest.mark.parametrize("size", [3000, 64_000, 5_000_000])
def test_a_server_does_not_store_later_damage_by_default(tmp_path, size):
    value = random.Random(0).randbytes(size)
    with corering.open(tmp_path / "db", shards=2) as db:
        db[b"k"] = value
        db.compact()
    with contextlib.closing(Server(tmp_path / "db")) as server, redis.Redis(server.host, server.port) as client:
        assert client.get("k") == value
        damage_value(server.path, value)
        try:
            is_intact = client.expire("k", 9999) and client.get("k") == value
        except redis.ResponseError as error:
            assert ".table" in str(error)
        else:
            assert is_intact


@pytest.mark.parametrize("origin", ["checkpoint", "compact", "load", "reopen"])
def test_verified_reads_do_not_depend_on_a_stored_filter(tmp_path, origin):
    # A smaller load would write no table.
    entries = {b"%05d" % n: random.Random(n).randbytes(1200) for n in range(KEYS)}
    with contextlib.ExitStack() as stack:
        db = stack.enter_context(corering.open(tmp_path, shards=1))
        with db.load() if origin == "load" else contextlib.nullcontext(db) as target:
            target.update(entries.items())
        if origin == "reopen":
            db.checkpoint()
            db.close()
            db = stack.enter_context(corering.open(tmp_path))
        elif origin != "load":
            getattr(db, origin)()
        with max(tmp_path.glob("**/*.table")).open("r+b") as file:
            stored = file.read()
            file.seek(stored.index(entries[max(entries)]) // 4096 * 4096 + 4096)
            file.write(bytes(len(stored) - file.tell()))
        assert sum(db.get(key) != entries[key] for key in list(entries)[:-100]) == 0


@pytest.mark.parametrize("at_owner", [False, True])
@pytest.mark.parametrize("at_guest", [False, True])
def test_a_guest_warns_if_the_owner_does_not_verify_reads(tmp_path, caplog, at_owner, at_guest):
    with corering.open(tmp_path, shared=True, verify_reads=at_owner), corering.open(tmp_path, shared=True, verify_reads=at_guest) as guest:
        guest.put(b"key", b"value")
    assert any("verify_reads has no effect" in text for text in caplog.messages) == (at_guest and not at_owner)


def test_clear_with_a_watch_covers_the_lost_keys(damaged: Path) -> None:
    with corering.open(damaged) as db, db.watch(b""):
        db.clear()
        assert list(db) == []


def test_keys_and_values_do_not_look_complete_after_an_error(damaged: Path) -> None:
    with corering.open(damaged) as db:
        space = corering.Keyspace(db, "", 0)
        columns: list[Any] = [db.keys(), db.values(), reversed(db), iter(space.keys()), iter(space.values())]
        for column in columns:
            assert isinstance(column, Generator) and column.send(None)
            for _ in range(2):
                with pytest.raises(corering.CorruptError):
                    list(column)
            with pytest.raises(KeyError):
                column.throw(KeyError())
            column.close()
            assert list(column) == []
