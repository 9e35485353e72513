"""Moves money from an account in PostgreSQL to one in Corering, atomically.

Usage: python two_phase_commit.py POSTGRES_URL DIRECTORY [--amount N] [--die-after STEP]

PostgreSQL needs `max_prepared_transactions` above 0. Each run first resolves what earlier runs have
left. The decision is a key in Corering: a transfer without one is rolled back (presumed abort).
"""

from __future__ import annotations

import argparse
import os
import signal
import uuid
from typing import Any, Callable

import corering
import psycopg

PREFIX = "transfer-"
DECISIONS = b"decisions/"
STEPS = ["work", "prepare-postgres", "prepare-corering", "decide", "resolve-postgres", "resolve-corering", "forget"]


def decision_key(name: str) -> bytes:
    return DECISIONS + name.encode()


def transfer(postgres: psycopg.Connection[Any], db: corering.Database, amount: int, done: Callable[[str], None]) -> None:
    name = PREFIX + uuid.uuid4().hex
    try:
        with db.transaction() as tx:
            postgres.execute("BEGIN")
            postgres.execute("UPDATE accounts SET balance = balance - %s WHERE name = 'alice'", [amount])
            tx.put(b"bob", b"%d" % (int(tx.get(b"bob", b"0")) + amount))
            done("work")
            postgres.execute(f"PREPARE TRANSACTION '{name}'")
            done("prepare-postgres")
            tx.prepare(name)
            done("prepare-corering")
    except (psycopg.Error, corering.Error):
        postgres.execute("ROLLBACK")
        resolve(postgres, db, done)
        raise
    # The commit point. If this put fails, only the next run can tell whether it is durable.
    db.put(decision_key(name), b"commit", durability="sync")
    done("decide")
    resolve(postgres, db, done)


def resolve(postgres: psycopg.Connection[Any], db: corering.Database, done: Callable[[str], None]) -> None:
    """The second phase, which is also the recovery."""
    decided = {key for key, _ in db.scan(DECISIONS)}
    ours = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database() AND gid ~ %s"
    for (name,) in postgres.execute(ours, [f"^{PREFIX}[0-9a-f]+$"]).fetchall():
        postgres.execute(f"{'COMMIT' if decision_key(name) in decided else 'ROLLBACK'} PREPARED '{name}'")
        done("resolve-postgres")
    for name in [prepared.name for prepared in db.prepared() if prepared.name.startswith(PREFIX)]:
        if decision_key(name) in decided:
            db.commit_prepared(name)
        else:
            db.rollback_prepared(name)
        done("resolve-corering")
    for key in decided:
        db.delete(key)
        done("forget")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("postgres")
    parser.add_argument("directory")
    parser.add_argument("--amount", type=int, default=0)
    parser.add_argument("--die-after", choices=STEPS)
    arguments = parser.parse_args()

    def done(step: str) -> None:
        if step == arguments.die_after:
            os.kill(os.getpid(), signal.SIGKILL)

    with psycopg.connect(arguments.postgres, autocommit=True) as postgres:
        # Waits until the previous coordinator's connection has ended, so that none of its statements is in flight.
        postgres.execute("SELECT pg_advisory_lock(hashtext(%s))", [PREFIX])
        with corering.open(arguments.directory, shards=2) as db:
            resolve(postgres, db, done)
            postgres.execute("CREATE TABLE IF NOT EXISTS accounts (name text PRIMARY KEY, balance int CHECK (balance >= 0))")
            postgres.execute("INSERT INTO accounts VALUES ('alice', 100) ON CONFLICT DO NOTHING")
            if arguments.amount:
                transfer(postgres, db, arguments.amount, done)
            [(alice,)] = postgres.execute("SELECT balance FROM accounts WHERE name = 'alice'")
            print(f"alice {alice}, bob {int(db.get(b'bob', b'0'))}")


if __name__ == "__main__":
    main()
