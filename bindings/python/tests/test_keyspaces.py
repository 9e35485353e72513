"""Named keyspaces, range deletes, counts and estimates."""

from __future__ import annotations

from collections.abc import MutableMapping
from pathlib import Path
from typing import Any, Callable

import corering
import pytest
from corering import Condition, Operation, aio
from corering.recipes import Mirror

from .backends import BACKEND, ONE_GROUP
from .conftest import SMALL


def changes(watch: corering.Watch) -> tuple[corering.Change, ...]:
    event = watch.next(timeout=60)
    assert event is not None
    return event.changes


def test_keyspaces_are_created_listed_and_dropped(tmp_path: Path) -> None:
    with corering.open(tmp_path, **SMALL) as db:
        assert db.keyspaces() == []
        with pytest.raises(KeyError, match="users"):
            db.keyspace("users", must_exist=True)
        users = db.keyspace("users")
        users[b"k"], db.keyspace(b"\xff")[b"k"], db.keyspace("ä")[b"k"] = b"1", b"2", b"3"
        assert isinstance(users, MutableMapping) and b"k" not in db and repr(users) == "<corering.Keyspace 'users'>"
        for name in ("users", "", "x" * 256):
            with pytest.raises(ValueError):
                db.keyspace(name, must_not_exist=True)
    with corering.open(tmp_path, **SMALL) as db:
        assert [db.keyspace(name)[b"k"] for name in db.keyspaces()] == [b"1", b"3", b"2"]
        users = db.keyspace("users")
        assert db.drop_keyspace("users") and not db.drop_keyspace("users") and db.keyspace("users") == {}
        stale: list[Callable[[], object]] = [lambda: users[b"k"], lambda: users.put(b"k", b""), lambda: len(users), users.clear]
        for call in stale:
            with pytest.raises(corering.InvalidArgumentError):
                call()


def calls_with(db: corering.Database, keyspace: Any) -> list[Callable[[], object]]:
    """Calls that each leave one new key in `keyspace`."""

    def batch() -> None:
        with db.batch() as writes:
            writes.put(b"batch", b"", keyspace=keyspace)

    def load() -> None:
        with db.load() as bulk:
            bulk.put(b"load", b"", keyspace=keyspace)

    return [
        lambda: db.put(b"put", b"v", keyspace=keyspace),
        lambda: db.incr(b"incr", keyspace=keyspace),
        lambda: db.update({b"update": b""}, keyspace=keyspace),
        lambda: db.execute([Operation.put(b"execute", b"", keyspace=keyspace)]),
        lambda: db.transact(lambda tx: tx.append(b"tx", b"v", keyspace=keyspace)),
        batch,
        load,
    ]


def test_a_keyspace_is_an_argument_everywhere(db: corering.Database) -> None:
    users = db.keyspace("users")
    with db.watch(keyspace=users) as watch:
        for call in calls_with(db, users):
            call()
        assert changes(watch)[0].keyspace == users.number
    assert len(users) == 7 and len(db) == 0
    with db.snapshot() as snapshot, db.transaction() as tx:
        for reader in (db, snapshot, tx):
            assert reader.get(b"put", keyspace=users) == b"v" and reader.count(keyspace=users) == 7
            assert list(reader.scan(b"p", keyspace=users)) == [(b"put", b"v")]
        assert snapshot.multi_get([b"put"], keyspace=users) == [b"v"] and tx.get_for_update(b"put", keyspace=users) == b"v"


def test_a_name_or_another_databases_keyspace_is_refused(db: corering.Database, tmp_path: Path) -> None:
    with corering.open(tmp_path / "other", **SMALL) as other:
        own, foreign = db.keyspace("own"), other.keyspace("foreign")
        for wrong, error in ((foreign, corering.InvalidArgumentError), ("own", TypeError)):
            for call in calls_with(db, wrong):
                with pytest.raises(error, match="keyspace"):
                    call()
        assert not own


def test_the_calls_of_a_keyspace(db: corering.Database) -> None:
    space = db.keyspace("space")
    space.update({b"a": b"1", b"b": b"2", b"c": b"3"})
    assert space.incr(b"a") == 2 and space.append(b"b", b"x") == 2 and space.expire(b"b", 1000)
    assert space.put_if(b"d", b"4", Condition.absent()) and space.delete_if(b"d", Condition.equal(b"4"))
    assert space.get_buffer(b"a") == memoryview(b"2") and space.multi_get([b"c", b"d"]) == [b"3", None]
    assert space.keys() == {b"a", b"b", b"c"} and list(space.keys(lower=b"b")) == [b"b", b"c"]
    assert list(reversed(space)) == [b"c", b"b", b"a"] and b"3" in space.values() and (b"c", b"3") in space.items()
    assert space.estimate() == (3, 7) and space.count(upper=b"c") == 2
    key, _ = space.put_sequential(b"s", b"")
    space.delete_range(upper=b"c")
    assert space.popitem() == (b"c", b"3") and space == {key: b""} and len(db) == 0
    assert [name for name in dir(space) if name[0] != "_" and not hasattr(aio.AsyncKeyspace, name)] == ["name", "number"]


def test_range_deletes_follow_the_bounds_of_scans(db: corering.Database) -> None:
    entries = {key: b"" for key in (b"", b"a", b"a1", b"b", b"c", b"\xff")}
    ranges: list[dict[str, Any]] = [
        {"prefix": b"a"},
        {"prefix": b""},
        {"upper": b""},
        {"lower": b"a1", "upper": b"c"},
        {"lower": b"c", "upper": b"a"},
        {"lower": b"a", "lower_exclusive": True, "upper": b"c", "upper_inclusive": True},
    ]
    for range_ in ranges:
        db.update(entries)
        doomed = set(db.keys(**range_))
        assert db.count(**range_) == db.estimate(**range_).keys == len(doomed)
        db.delete_range(**range_)
        assert set(db) == entries.keys() - doomed and len(db) == len(entries) - len(doomed)


def test_a_slip_deletes_nothing(db: corering.Database) -> None:
    db[b"k"] = b"v"
    with pytest.raises(ValueError, match="needs a prefix"):
        db.delete_range(None, lower=None)
    with pytest.raises(TypeError, match="limit"):
        db.delete_range(b"k", limit=0)  # type: ignore[call-arg]
    assert b"k" in db


def test_range_deletes_in_batches_and_transactions(db: corering.Database) -> None:
    db.update({b"a1": b"", b"b1": b"", b"c1": b""})
    with db.batch() as batch:
        batch.put(b"a2", b"").delete_range(b"a")
        batch.put(b"a3", b"").commit()
        batch.delete_range(b"c")
    with db.transaction() as tx:
        tx.delete_range(b"b")
        assert tx.count() == 1 and b"b1" in db
    assert list(db) == [b"a3"]


def test_clear_is_one_write_unless_somebody_watches(db: corering.Database, tmp_path: Path) -> None:
    entries = {b"%04d" % n: b"" for n in range(1000)}
    db.update(entries)
    with db.watch() as watch:
        db.clear()
        seen = [(change.key, change.is_range) for _ in range(1 if ONE_GROUP else 4) for change in changes(watch)]
        assert (seen if ONE_GROUP else sorted(seen))[:2] == [(b"0000", False), (b"0001", False)]

    def bytes_to_clear(count: int) -> int:
        db.update(list(entries.items())[:count])
        assert len(db) == count
        before = db.stats().write_bytes
        db.clear()
        assert len(db) == 0
        return db.stats().write_bytes - before

    # The records of a commit over groups do not depend on the number of keys.
    overhead = 0 if ONE_GROUP else bytes_to_clear(16)
    assert bytes_to_clear(1000) - overhead < 1000
    with corering.open(tmp_path / "history", history_bytes=1 << 20, **SMALL) as other:
        since = other.put(b"k", b"v")
        other.clear()
        with other.watch(since=since) as watch:
            assert [(change.key, change.is_range) for change in changes(watch)] == [(b"k", False)]


def test_watches_and_mirrors_see_range_deletes(db: corering.Database) -> None:
    db.update({b"a1": b"", b"a2": b"", b"a3": b""})
    with db.watch() as everything, db.watch(key=b"a2") as one, Mirror(db, b"a") as mirror:
        version = db.delete_range(lower=b"a2")
        if ONE_GROUP:
            assert changes(everything) == (corering.Change(b"a2", None, version, None, 0, is_range=True, upper=None),)
            assert changes(one) == (corering.Change(b"a2", None, version, None, 0),)
        else:
            with pytest.raises(corering.CompactedError, match="several groups"):
                changes(everything)
            assert [(change.key, change.value) for change in changes(one)] == [(b"a2", None)]
        assert mirror.next(60) and mirror.entries == {b"a1": b""}


def test_a_watch_of_a_range_with_previous_values(db: corering.Database) -> None:
    first = db.put(b"b", b"old")
    with db.watch(lower=b"b", upper=b"d", previous=True) as watch:
        db.update(dict.fromkeys([b"a", b"b", b"c", b"d"], b"new"))
        # Of four groups, b and c are in different ones; of two, in the same.
        both = changes(watch) + changes(watch) if BACKEND == "grown" else changes(watch)
        seen = {change.key: (change.previous, change.previous_known) for change in both}
        assert seen == {b"b": ((b"old", first, None), True), b"c": (None, True)}
    refused: list[dict[str, Any]] = [{"prefix": b"a", "upper": b"b"}, {"upper": b""}, {"lower": b"b", "upper": b"a"}]
    for wrong in refused:
        with pytest.raises(ValueError):
            db.watch(**wrong)
