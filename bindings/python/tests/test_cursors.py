"""Scans that seek and step back."""

from __future__ import annotations

import contextlib
import random
from typing import Optional, Union

import corering
import pytest

KEYS = [b"%03d" % n for n in range(0, 600, 2)]


class Model:
    """A cursor over a list."""

    def __init__(self, reverse: bool, limit: Optional[int]) -> None:
        self.keys, self.reverse = sorted(KEYS, reverse=reverse), reverse
        self.limit = self.left = limit or 10**9
        self.at, self.sought = -1, False

    def seek(self, key: Optional[bytes], back: bool) -> bool:
        fits = [n for n, other in enumerate(self.keys) if key is None or other == key or (other > key) == (self.reverse == back)]
        self.at = max(fits, default=-1) if back else min(fits, default=len(self.keys))
        self.left, self.sought = self.limit, bool(fits)
        return self.sought

    def step(self, by: int) -> Optional[bytes]:
        if by > 0 and not self.left:
            return None
        self.at, self.sought = min(max(self.at + (0 if self.sought else by), -1), len(self.keys)), False
        if not 0 <= self.at < len(self.keys):
            return None
        self.left -= by > 0
        return self.keys[self.at]


@pytest.mark.parametrize("source", ["database", "snapshot", "transaction"])
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("limit", [None, 25])
def test_a_cursor_moves_as_over_a_list(db: corering.Database, source: str, reverse: bool, limit: Optional[int]) -> None:
    db.update((key, key) for key in KEYS)
    rng, model = random.Random(1), Model(reverse, limit)
    with contextlib.ExitStack() as stack:
        reader: Union[corering.Database, corering.Snapshot, corering.Transaction] = db
        if source != "database":
            reader = stack.enter_context(db.snapshot()) if source == "snapshot" else stack.enter_context(db.transaction())
        scan = stack.enter_context(reader.scan(reverse=reverse, limit=limit))
        # The first step back comes while entries are read ahead.
        for move in ["next", "prev", *rng.choices(["next", "prev", "seek", "seek_back"], [3, 3, 1, 1], k=300)]:
            if move.startswith("seek"):
                key = rng.choice([None, b"", b"~", b"%03d" % rng.randrange(600), b"%03d" % rng.randrange(600)])
                assert getattr(scan, move)(key) == model.seek(key, move == "seek_back")
                continue
            for _ in range(rng.choice([1, 2, 3, 20])):
                entry = next(scan, None) if move == "next" else scan.prev()
                expected = model.step(1 if move == "next" else -1)
                assert entry == (expected and (expected, expected))


def test_only_a_cursor_stays_open_at_its_end(db: corering.Database) -> None:
    db.update({b"a": b"", b"b": b""})
    scan = db.scan()
    assert len(list(scan)) == 2
    with pytest.raises(corering.ClosedError, match="seek"):
        scan.prev()
    with db.scan() as scan:
        assert scan.seek() and scan.count() == 2 and scan.prev() == (b"b", b"")


def test_a_transactions_cursor_sees_its_writes_and_ends_with_it(db: corering.Database) -> None:
    db.update({b"a": b"", b"c": b"", b"e": b""})
    with db.transaction() as tx:
        scan = tx.scan()
        assert scan.seek() and next(scan).key == b"a" and next(scan).key == b"c"
        tx[b"d"] = b""
        assert next(scan).key == b"d"
    with pytest.raises(corering.TransactionEndedError):
        next(scan)


def test_full_scans_have_versions_and_expiries(db: corering.Database) -> None:
    with db.batch() as batch:
        for n, key in enumerate(KEYS):
            batch.put(key, key, ttl=1000 + n if n % 2 else None)
    expected = [(key, db.get_value(key)) for key in KEYS]
    assert list(db.scan(full=True)) == expected == db.transact(lambda tx: list(tx.scan(full=True)))
    with db.scan(full=True) as scan:
        assert scan.seek_back() and scan.prev() == expected[-1]
