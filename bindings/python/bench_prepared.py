"""Measures a two-phase commit beside a put, and what prepared transactions cost other reads.

Usage: python bench_prepared.py DIRECTORY|corering://HOST:PORT [ROUNDS]
"""

from __future__ import annotations

import os
import sys
import timeit

import corering


def main(place: str, rounds: int) -> None:
    with corering.connect(place) if "://" in place else corering.open(place) as db:

        def prepare() -> bytes:
            with db.transaction() as tx:
                tx.put(name := os.urandom(16), os.urandom(100))
                tx.prepare(name)
            return name

        for label, call in [
            ("put", lambda: db.put(os.urandom(16), os.urandom(100))),
            ("prepare and commit", lambda: db.commit_prepared(prepare())),
        ]:
            print(f"{label}: {timeit.timeit(call, number=rounds) / rounds * 1e6:.1f} us")
        db.put(b"free", os.urandom(100))
        for count in (0, 1, 100):
            names = [prepare() for _ in range(count)]
            print(f"get beside {count} prepared: {timeit.timeit(lambda: db.get(b'free'), number=10 * rounds) / rounds * 1e5:.2f} us")
            for name in names:
                db.rollback_prepared(name)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 5000)
