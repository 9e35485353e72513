"""Encryption at rest."""

from __future__ import annotations

import os
import pickle
from pathlib import Path

import corering
import pytest

KEY, OTHER = os.urandom(32), os.urandom(32).hex().encode()


def test_an_encrypted_database_is_converted_rotated_restored_and_salvaged(tmp_path: Path) -> None:
    plain, home = tmp_path / "plain", tmp_path / "encrypted"
    with corering.open(plain, shards=1) as db:
        db.put(b"TopSecret", b"TopSecret")
    corering.convert(plain, home / "db", new_key=KEY)
    corering.rotate_key(home / "db", old_key=KEY, new_key=OTHER)
    for wrong in (None, KEY):
        with pytest.raises(corering.WrongKeyError):
            corering.open(home / "db", encryption_key=wrong)
    with corering.open(home / "db", encryption_key=OTHER, shared=True) as db:
        db.backup(home / "backup")
    assert corering.check(home / "backup", encryption_key=OTHER)
    corering.restore(home / "backup", home / "restored", encryption_key=OTHER)
    assert corering.salvage(home / "restored", home / "salvaged", encryption_key=OTHER)
    with corering.open(home / "salvaged", encryption_key=OTHER, read_only=True) as db:
        assert db.get(b"TopSecret") == b"TopSecret"
        with pytest.raises(TypeError, match="encrypted"):
            pickle.dumps(db)
    assert not any(b"TopSecret" in path.read_bytes() for path in home.rglob("*") if path.is_file())


def test_an_invalid_key_creates_no_database(tmp_path: Path) -> None:
    for key in (b"", b"password"):
        with pytest.raises(corering.InvalidArgumentError):
            corering.open(tmp_path / "db", encryption_key=key)
    with pytest.raises(TypeError):
        corering.open(tmp_path / "db", encryption_key="a" * 32)  # type: ignore[arg-type]
    assert not (tmp_path / "db").exists()
