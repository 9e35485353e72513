"""examples/two_phase_commit.py keeps PostgreSQL and Corering consistent, although it is killed at every step."""

from __future__ import annotations

import glob
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import corering
import psycopg
import pytest

from .backends import until

EXAMPLE = Path(__file__).parent.parent / "examples" / "two_phase_commit.py"


@pytest.fixture
def postgres() -> Iterator[str]:
    """A server on a Unix socket. `CORERING_TEST_POSTGRES` names the folder of its programs."""
    programs = Path(os.environ.get("CORERING_TEST_POSTGRES") or max(glob.glob("/usr/lib/postgresql/*/bin")))
    # PostgreSQL refuses to run as root.
    user = "nobody" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        if user:
            shutil.chown(home, user)
        options = ["--no-sync", "--no-locale", "-Eutf8", "-Atrust", "-Upostgres"]
        subprocess.run([programs / "initdb", *options, home], user=user, cwd=home, check=True)
        settings = ["--listen_addresses=", "--max_prepared_transactions=4"]
        with subprocess.Popen([programs / "postgres", "-D", home, "-k", home, *settings], user=user, cwd=home) as server:
            try:
                until(lambda: subprocess.call([programs / "pg_isready", "-q", "-h", home, "-Upostgres"]) == 0)
                yield f"host={home} user=postgres"
            finally:
                server.send_signal(signal.SIGINT)


def test_both_commit_or_neither(postgres: str, tmp_path: Path) -> None:
    def run(*options: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, str(EXAMPLE), postgres, str(tmp_path / "db"), *options]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=300, check=False)

    def in_doubt() -> tuple[int, int]:
        with psycopg.connect(postgres) as connection, corering.open(tmp_path / "db", shards=2) as db:
            return connection.execute("SELECT FROM pg_prepared_xacts").rowcount, len(db.prepared())

    for step, prepared, moved in [
        ("work", (0, 0), 0),
        ("prepare-postgres", (1, 0), 0),
        ("prepare-corering", (1, 1), 0),
        ("decide", (1, 1), 10),
        ("resolve-postgres", (0, 1), 20),
        ("resolve-corering", (0, 0), 30),
        ("forget", (0, 0), 40),
    ]:
        assert (run("--amount=10", "--die-after", step).returncode, in_doubt()) == (-signal.SIGKILL, prepared), step
        if prepared == (1, 1):
            # The recovery is killed too.
            assert (run("--die-after=resolve-postgres").returncode, in_doubt()) == (-signal.SIGKILL, (0, 1)), step
        assert run().stdout == f"alice {100 - moved}, bob {moved}\n", step
    assert run("--amount=61").returncode == 1
    assert (run("--amount=60").stdout, in_doubt()) == ("alice 0, bob 100\n", (0, 0))
