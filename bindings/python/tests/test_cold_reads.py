"""Reads in asyncio do not wait for the disk in the event loop's thread."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import corering
import pytest
from corering import aio
from corering.resident import ResidentReader

VALUES = {b"%03d" % key: os.urandom(40_000 if key % 2 else 9_000) for key in range(300)}


def open_cold(path: Path) -> corering.Database:
    with corering.open(path, shards=1) as db:
        db.update(VALUES)
        db.compact()
    for table in path.glob("shard-*/tables/*.table"):
        with table.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return corering.open(path)


def require_cold(db: corering.Database) -> None:
    try:
        for key in list(VALUES)[-20:]:
            ResidentReader(db).get(key)
    except corering.BusyError as error:
        assert "not in memory" in str(error)
    else:
        pytest.skip("this file system keeps its files in memory")


def test_cold_keys_are_read_through_the_queue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loads = []
    load = aio.AsyncDatabase._load

    async def counted_load(adb: aio.AsyncDatabase, key: bytes, keyspace: int) -> None:
        loads.append(key)
        await load(adb, key, keyspace)

    async def main(db: corering.Database) -> None:
        async with aio.AsyncDatabase(db) as adb:
            keys = list(VALUES)[:100]
            assert await asyncio.gather(*map(adb.get, keys)) == [VALUES[key] for key in keys]
            assert await adb.exists(b"120") and await adb.type(b"140") == "string"
            assert bytes(await adb.get_buffer(b"161") or b"") == VALUES[b"161"] and await adb.get(bytearray(b"181")) == VALUES[b"181"]
            assert await adb.get_value(b"201") == db.get_value(b"201")
            assert await adb.multi_get([b"240", b"absent", b"261"]) == [VALUES[b"240"], None, VALUES[b"261"]]
            cold = len(loads)
            assert cold > 0
            assert [await adb.get(key) for key in keys] == [VALUES[key] for key in keys] and len(loads) == cold

    monkeypatch.setattr(aio.AsyncDatabase, "_load", counted_load)
    with open_cold(tmp_path / "db") as db:
        require_cold(db)
        asyncio.run(main(db))


@pytest.mark.parametrize("method", ["get", "get_value", "get_for_update"])
def test_a_transaction_loads_a_cold_key_before_it_reads(tmp_path, monkeypatch, method):
    loads, load = [], aio.AsyncDatabase._load
    monkeypatch.setattr(aio.AsyncDatabase, "_load", lambda adb, key, keyspace: loads.append(key) or load(adb, key, keyspace))

    async def main(db):
        async with aio.AsyncDatabase(db) as adb, adb.transaction() as tx:
            for key in list(VALUES)[:100]:
                assert await getattr(tx, method)(key) in (VALUES[key], db.get_value(key))

    with open_cold(tmp_path / "db") as db:
        require_cold(db)
        asyncio.run(main(db))
    assert loads


def test_queued_updates_of_cold_keys_keep_their_order(tmp_path: Path) -> None:
    async def main(db: corering.Database) -> None:
        async with aio.AsyncDatabase(db) as adb:
            for key in list(VALUES)[:60]:
                calls = [adb.append(key, b"1"), adb.put(key, b"2"), adb.append(key, b"3"), adb.incr(key)]
                first, _, second, number = await asyncio.gather(*calls)
                assert (first, second, number) == (len(VALUES[key]) + 1, 2, 24)
            assert all(await asyncio.gather(*map(adb.delete, list(VALUES)[60:])))

    with open_cold(tmp_path / "db") as db:
        asyncio.run(main(db))
        assert dict(db.items()) == dict.fromkeys(list(VALUES)[:60], b"24")


def test_another_handle_of_a_shared_directory_scans_and_updates_cold_keys(tmp_path: Path) -> None:
    open_cold(tmp_path / "db").close()
    with corering.open(tmp_path / "db", shared=True), corering.open(tmp_path / "db", shared=True) as db:
        rows = list(VALUES.items())
        assert list(db.scan(b"0")) == rows[:100]
        assert list(db.scan(b"1", reverse=True)) == rows[100:200][::-1]
        assert [db.append(key, b"!") for key, _ in rows[200:]] == [len(value) + 1 for _, value in rows[200:]]


def test_a_blocking_write_follows_the_queued_updates_of_their_thread(tmp_path: Path) -> None:
    async def main(db: corering.Database) -> None:
        async with aio.AsyncDatabase(db) as adb:
            for key in list(VALUES)[:100]:
                deleted = asyncio.ensure_future(adb.delete(key))
                await asyncio.sleep(0)
                await asyncio.sleep(0)
                db.put(key, b"later")
                assert await deleted and db.get(key) == b"later"

    with open_cold(tmp_path / "db") as db:
        asyncio.run(main(db))
