"""examples/order ends fully done or fully compensated, although its processes are killed at every step."""

from __future__ import annotations

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path

import corering
import pytest

RUN = Path(__file__).parent.parent / "examples" / "order" / "run.py"
STEPS = ["shop reserve", "shop invoice", "shop charge", "bank charge"]


def points(phase: str) -> set[str]:
    return {f"{step} {phase} {when}" for step in STEPS for when in ("before", "after")}


def column(path: Path, query: str) -> list[int]:
    with contextlib.closing(sqlite3.connect(path)) as connection:
        return [row[0] for row in connection.execute(query)]


@pytest.mark.parametrize(
    "option, state, kills",
    [
        (
            "--price=30",
            ("completed", b"9", [30], [70], [b"invoice 7"]),
            points("action") | {"shop ship action before", "shop ship action after"},
        ),
        ("--address=", ("compensated", b"10", [30, -30], [100], []), points("action") | points("compensate") | {"shop ship action before"}),
        (
            "--price=500",
            ("compensated", b"10", [500, -500], [100], []),
            (points("action") - {"bank charge action before"}) | points("compensate"),
        ),
    ],
    ids=["shipped", "refunded", "declined"],
)
def test_each_effect_happens_once(tmp_path: Path, option: str, state: object, kills: set[str]) -> None:
    data = tmp_path / "order"
    with subprocess.Popen([sys.executable, str(RUN), str(data), "--kill", option], stdout=subprocess.PIPE, text=True) as process:
        try:
            output, _ = process.communicate(timeout=600)
        finally:
            process.send_signal(signal.SIGINT)
    assert process.returncode == 0
    assert set(os.listdir(data / "crashes")) == kills | {"shop start before", "shop start after"}
    assert output.count("was killed") == len(kills) + 2
    entries = column(data / "ledger.sqlite", "SELECT amount FROM entries")
    balances = column(data / "bank.sqlite", "SELECT balance FROM accounts")
    with corering.open(data / "shop") as db:
        shipments = [message.body for message in db.queue("shipments").receive(10, timeout=0)]
        assert (db.saga("order").wait("7", timeout=0).state, db[b"stock"], entries, balances, shipments) == state
