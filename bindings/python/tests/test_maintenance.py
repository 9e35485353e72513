"""Check, salvage, destroy, and the engine's log messages."""

from __future__ import annotations

import asyncio
import logging
import random
import threading
from pathlib import Path

import corering
import pytest
from corering import aio

from .conftest import SMALL

ENTRIES = {b"%04d" % n: random.Random(n).randbytes(200) for n in range(2000)}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    with corering.open(tmp_path / "db", **SMALL) as db:
        db.update(ENTRIES)
        db.checkpoint()
    return tmp_path / "db"


def damage(path: Path) -> Path:
    table = max(path.rglob("*.table"), key=lambda table: table.stat().st_size)
    data = bytearray(table.read_bytes())
    data[len(data) // 3] ^= 0xFF
    table.write_bytes(data)
    return table


def test_check_finds_damage_and_salvage_names_the_loss(path: Path, tmp_path: Path) -> None:
    clean = corering.check(path)
    assert clean and clean.shards == 2 and clean.files >= 2 and clean.bytes_read > 400000
    table = damage(path)
    report = corering.check(path)
    assert not report and (report.findings[0].kind, report.findings[0].path) == ("damage", str(table))
    salvaged = corering.salvage(path, tmp_path / "new")
    loss = salvaged.findings[0]
    assert not salvaged and loss.kind == "loss" and loss.first is not None and loss.last is not None
    with corering.open(tmp_path / "new") as db:
        kept = dict(db.items())
    assert kept.items() < ENTRIES.items() and len(kept) == salvaged.keys > 1500
    assert all(loss.first <= (0, key) <= loss.last for key in ENTRIES.keys() - kept.keys())


def test_destroy_removes_only_a_closed_database(path: Path, tmp_path: Path) -> None:
    with corering.open(path, **SMALL):
        for call in (corering.check, corering.destroy):
            with pytest.raises(corering.LockedError):
                call(path)
    with pytest.raises(corering.InvalidArgumentError):
        corering.destroy(tmp_path)
    (path / "notes").touch()
    report = corering.destroy(path)
    assert report and report.files > 2 and [(found.kind, found.path) for found in report.findings] == [("kept", str(path / "notes"))]
    assert list(path.iterdir()) == [path / "notes"] and corering.destroy(tmp_path / "missing") is None


def test_maintenance_in_asyncio(path: Path, tmp_path: Path) -> None:
    async def main() -> None:
        assert await aio.check(path) and (await aio.salvage(path, tmp_path / "new")).keys == 2000
        assert await aio.destroy(path) and await aio.destroy(path) is None

    asyncio.run(main())


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if (record.name, record.levelno) == ("corering", logging.ERROR)]


def test_messages_reach_logging_without_a_thread(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    table = damage(path)
    caplog.set_level(logging.INFO, "corering")
    threads = set(threading.enumerate())
    with corering.open(path, **SMALL) as db:
        assert caplog.records[0].getMessage().startswith(f"{path}: ")
        with pytest.raises(corering.CorruptError, match=table.name):
            for key in ENTRIES:
                db.get(key)
        assert table.name in errors(caplog)[0] and set(threading.enumerate()) <= threads


def test_an_idle_event_loop_forwards_messages(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    damage(path)

    async def main() -> None:
        async with aio.open(path, **SMALL) as db:
            await aio.AsyncDatabase(db.database).close()
            # A transaction's reads do not forward messages.
            with pytest.raises(corering.CorruptError), db.database.transaction() as tx:
                for key in ENTRIES:
                    tx.get(key)
            assert not errors(caplog)
            while not errors(caplog):
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(main(), 120))


@pytest.mark.parametrize("shards", [2, 3])
def test_no_watch_resumes_from_a_version_that_a_restore_has_lost(tmp_path: Path, shards: int) -> None:
    with corering.open(tmp_path / "db", shards=2) as db:
        db.put(b"k", b"1")
        db.backup(tmp_path / "image")
        lost = db.put(b"k", b"2")
    corering.restore(tmp_path / "image", tmp_path / "new")
    with corering.open(tmp_path / "new", shards=shards) as db, pytest.raises(corering.CompactedError):
        db.watch(key=b"k", since=lost).next(timeout=20)
