"""Idioms that users of dict, sqlite3 or asyncio try first."""

from __future__ import annotations

import asyncio
import copy
import datetime
import gc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import corering
import pytest
from corering import aio

from .conftest import SMALL


def test_a_database_is_a_dict_of_bytes(db: corering.Database) -> None:
    assert len(db) == 0 and bool(db), "an empty database is a database"
    db.update({b"a": b"1", b"b": b"2"})
    db.update([(b"c", b"3")])
    assert len(db) == 3 and list(reversed(db)) == [b"c", b"b", b"a"]
    assert db.pop(b"a") == b"1" and db.pop(b"a", None) is None and db.pop(b"a", b"d") == b"d"
    with pytest.raises(KeyError):
        db.pop(b"a")
    assert db.setdefault(b"a", b"new") == b"new" and db.setdefault(b"a", b"other") == b"new"
    assert db.exists(b"a") and not db.exists(b"a", keyspace=1)
    assert [entry.key for entry in db.scan(b"a")] == [b"a"]
    with db.watch(b"a") as watch, db.snapshot() as before:
        db.update({b"%d" % n: b"" for n in range(1000)})
        db.put(b"kept", b"", keyspace=1)
        assert len(before) == 3 and len(db) == 1003
        db.clear()
        event = watch.next(timeout=30)
        assert event is not None and [change.key for change in event.changes] == [b"a"]
    assert len(db) == 0 and db.exists(b"kept", keyspace=1)


def test_text_is_refused_wherever_a_key_is_wanted(db: corering.Database) -> None:
    db[b"a"] = b"1"
    wanted: list[Callable[[Any], object]] = [
        lambda key: db[key],
        lambda key: db.get(key),
        lambda key: db.pop(key),
        lambda key: db.scan(key),
        lambda key: db.watch(key),
        lambda key: db.exists(key),
        lambda key: db.transact(lambda tx: tx.__delitem__(key)),
    ]
    for want in wanted:
        with pytest.raises(TypeError, match="bytes are needed, not str"):
            want("a")
    for other in ("a", None):
        assert other not in db and db.transact(lambda tx: other not in tx), "same as dict"  # noqa: B023 (called at once)


def test_errors_name_invalid_durations(db: corering.Database) -> None:
    wrongs: list[tuple[type[Exception], str, dict[str, Any]]] = [
        (TypeError, "ttl is a number of seconds or a timedelta, not '5'", {"ttl": "5"}),
        (ValueError, "ttl is -1", {"ttl": -1}),
        (ValueError, "ttl is nan", {"ttl": float("nan")}),
        (ValueError, "thousand years", {"ttl": 1e30}),
        (TypeError, "expires_at is a datetime", {"expires_at": 1900000000}),
        (ValueError, "time zone", {"expires_at": datetime.datetime(2030, 1, 1)}),
    ]
    for kind, text, options in wrongs:
        with pytest.raises(kind, match=text):
            db.put(b"k", b"v", **options)
    with pytest.raises(TypeError, match="timeout is a number"):
        db.lock("l", timeout="5")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="timeout is a number"):
        db.watch().next(timeout="5")  # type: ignore[arg-type]
    assert b"k" not in db
    with db.lock("l", timeout=datetime.timedelta(seconds=5)) as lock:
        assert lock.acquire(True, -1), "same as threading"
        lock.release()


def test_live_objects_keep_their_database_open(tmp_path: Path) -> None:
    def opened() -> corering.Database:
        return corering.open(tmp_path / "db", **SMALL)

    def and_closed() -> None:
        gc.collect()
        with opened():
            pass

    with opened() as db:
        db[b"k"] = b"v"
    with pytest.warns(ResourceWarning, match="was not closed"):
        assert list(opened().scan()) == [(b"k", b"v")]
        and_closed()
        with opened().transaction() as tx:
            tx[b"k"] = b"w"
        and_closed()
        with opened().snapshot() as snapshot:
            assert snapshot[b"k"] == b"w"
        del snapshot
        with opened().lock("l") as lock:
            assert lock.held
        del lock
        assert opened().watch().next(timeout=0) is None
        opened().batch().put(b"k", b"x").commit()
        and_closed()


def test_a_synchronous_transaction_rejects_an_async_function(db: corering.Database) -> None:
    async def move(tx: corering.Transaction) -> None:
        tx[b"k"] = b"v"

    with pytest.raises(TypeError, match="move is an async function"):
        _ = db.transactional(move)
    with pytest.raises(TypeError, match="corering.aio"):
        _ = db.transact(move)
    with pytest.raises(TypeError, match="corering.aio"):
        _ = db.transact(lambda tx: move(tx))
    assert b"k" not in db


def test_a_path_with_a_zero_byte_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="zero byte"):
        corering.open(f"{tmp_path}/a\0b")
    assert list(tmp_path.iterdir()) == []


def test_the_help_names_every_option() -> None:
    import inspect

    text = corering.open.__doc__ or ""
    assert all(f"`{option}`" in text for option in list(inspect.signature(corering.open).parameters)[1:])


def test_opening_and_scanning_in_asyncio(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "db", **SMALL) as db:
            await asyncio.gather(*(db.put(b"%03d" % n, b"v") for n in range(600)))
            assert [key async for key, _ in db.scan()] == [b"%03d" % n for n in range(600)]
            assert [key async for key, _ in db.scan(b"00", limit=3)] == [b"000", b"001", b"002"]
            assert len(list(await db.scan(b"1"))) == 100
            async with db.transaction() as tx:
                tx.put(b"1999", b"own")
                assert len([key async for key, _ in tx.scan(b"1")]) == 101
        # APIs that require a coroutine get one.
        task = asyncio.create_task(aio.open(tmp_path / "db", **SMALL))
        async with await task as db:
            assert await db.get(b"000") == b"v"

    asyncio.run(main())


def test_closing_in_asyncio_ends_pending_waits(tmp_path: Path) -> None:
    async def main(db: corering.Database) -> None:
        adb = aio.AsyncDatabase(db)
        with db.session() as holder, db.session() as own, db.transaction() as older:
            holder.lock("l").acquire()
            older.get_for_update(b"k")

            async def lock(session: Any) -> None:
                async with adb.lock("l", session=session):
                    pass

            async def key() -> None:
                async with adb.transaction() as tx:
                    await tx.get_for_update(b"k")

            async def change() -> None:
                await adb.watch(b"x").next()

            waits = [lock(own), lock(None), key(), change(), adb.next_loss(own)]
            tasks = [asyncio.ensure_future(wait) for wait in waits]
            while len(db.lock_info("l")) < 3:
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.05)
            await asyncio.wait_for(adb.close(), 20)
            told = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), 20)
            assert all(isinstance(error, (corering.ClosedError, corering.InvalidHandleError)) for error in told), told
            assert len(db.lock_info("l")) == 1, "no wait is left behind"
            with pytest.raises(corering.ClosedError):
                await adb.put(b"k", b"v")

    with corering.open(tmp_path / "db", **SMALL) as db:
        asyncio.run(main(db))


def test_a_path_that_looks_like_a_url_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.warns(RuntimeWarning, match="looks like a URL") as caught, corering.open("redis://:secret@host", **SMALL) as db:
        db[b"k"] = b"v"
    assert "secret" not in str(caught[0].message) and caught[0].filename == __file__
    with corering.open("./redis://:secret@host") as db:
        assert db[b"k"] == b"v"
        (tmp_path / "s3:").mkdir()
        with pytest.warns(RuntimeWarning, match="s3://"):
            db.backup("s3://bucket")
    for address in ("localhost:6380", "10.0.0.7:11211", "[::1]:6380", "db1:6380,db2:6380", "ann:secret@db1:6380"):
        with pytest.warns(RuntimeWarning, match="looks like a server's address") as caught:
            corering.open(address, **SMALL).close()
        assert "secret" not in str(caught[0].message)
    for path in ("./localhost:6380", "backup-12:30"):
        corering.open(path, **SMALL).close()


def test_dropping_a_copy_closes_nothing(db: corering.Database) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            copy.copy(adb)
            await adb.put(b"k", b"new")

    db[b"k"] = b"old"
    with db.snapshot() as snapshot, db.scan() as scan, db.watch() as watch:
        for original in (snapshot, scan, watch):
            copy.copy(original)
        asyncio.run(main())
        assert snapshot[b"k"] == next(scan).value == b"old" and watch.next(timeout=60)
