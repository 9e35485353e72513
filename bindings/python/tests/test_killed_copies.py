"""The files of a killed process do not pass for a copy that was made of an open database."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
from pathlib import Path

import corering

# Its records are too long for a slot of a new log buffer, so at times only the journal has one.
WRITER = """
import corering, os, signal, sys, threading, time
db = corering.open(sys.argv[1], shards=2, durability="sync")
def keep_writing(name):
    while True:
        with db.batch() as batch:
            for key in range(8):
                batch.put(b"%d" % key, b"v" * (30_000 if key == name else 1))
        time.sleep(0.004)
db.update({b"%d" % key: b"v" for key in range(8)})
for name in range(int(sys.argv[2])):
    threading.Thread(target=keep_writing, args=(name,)).start()
time.sleep(float(sys.argv[3]))
os.kill(os.getpid(), signal.SIGKILL)
"""


def write_and_kill(path: Path, threads: int, seconds: float) -> None:
    command = [sys.executable, "-c", WRITER, str(path), str(threads), str(seconds)]
    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL


def test_a_copy_that_is_made_after_a_kill_opens(tmp_path: Path) -> None:
    for millis in range(10, 210, 20):
        write_and_kill(tmp_path / f"db{millis}", 3, millis / 1000)
        shutil.copytree(tmp_path / f"db{millis}", tmp_path / f"copy{millis}")
        with corering.open(tmp_path / f"copy{millis}") as db:
            assert len(db) == 8


def test_a_read_only_open_accepts_the_markers_that_a_power_loss_leaves(tmp_path: Path) -> None:
    write_and_kill(tmp_path / "db", 0, 0.1)
    (tmp_path / "db/shard-0001/pulse").write_bytes(b"")
    with corering.open(tmp_path / "db", read_only=True) as db:
        assert len(db) == 8
