"""Key rotation and conversion of a closed database. `open` takes the key as `encryption_key`."""

from __future__ import annotations

import os
from typing import Any, Optional, Union

from ._native import ffi, lib
from .errors import check
from .settings import as_path


def key_arguments(key: Optional[bytes]) -> tuple[Any, int]:
    """The pointer and the length of an encryption key."""
    if key is None:
        return ffi.NULL, 0
    if not isinstance(key, (bytes, bytearray, memoryview)):
        raise TypeError(f"an encryption key must be bytes, not {type(key).__name__}")
    buffer = ffi.from_buffer(key)
    return buffer, len(buffer)


def rotate_key(path: Union[str, os.PathLike[str]], *, old_key: bytes, new_key: bytes) -> None:
    """Replaces the encryption key of a closed database or a backup, without rewriting its data.

    If it is interrupted, call it again.
    """
    check(lib.corering_rotate_key(as_path(path), *key_arguments(old_key), *key_arguments(new_key)))


def convert(
    path: Union[str, os.PathLike[str]],
    new_path: Union[str, os.PathLike[str]],
    *,
    old_key: Optional[bytes] = None,
    new_key: Optional[bytes],
) -> None:
    """Encrypts, decrypts or re-encrypts a closed database by copying it.

    `new_path` must be missing or empty. A key of None means "not encrypted". If the call is
    interrupted, `new_path` does not open; call it again.
    """
    check(lib.corering_convert(as_path(path), as_path(new_path), *key_arguments(old_key), *key_arguments(new_key)))
