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
        try:
            for key in list(VALUES)[-20:]:
                ResidentReader(db).get(key)
        except corering.BusyError as error:
            assert "not in memory" in str(error)
        else:
            pytest.skip("this file system keeps its files in memory")
        asyncio.run(main(db))
