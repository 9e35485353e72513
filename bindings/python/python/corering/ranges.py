"""Key ranges, as scans, counts and range deletes take them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Optional, TypedDict

from ._native import ffi, lib
from .settings import BytesLike, KeyspaceLike, as_bytes, keyspace_number

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Bounds(TypedDict, total=False):
    """The keyword arguments that limit a range; see `Database.scan`."""

    lower: Optional[BytesLike]
    upper: Optional[BytesLike]
    lower_exclusive: bool
    upper_inclusive: bool


class Selection(Bounds, total=False):
    """The keyword arguments that select entries of one keyspace; see `Database.scan`."""

    reverse: bool
    limit: Optional[int]
    strings_only: bool


class ScanOptions(Selection, total=False):
    """The keyword arguments of `Database.scan`, except `full`."""

    keyspace: KeyspaceLike
    keys_only: bool


def range_options(
    db: Any,
    prefix: Optional[BytesLike] = None,
    *,
    lower: Optional[BytesLike] = None,
    upper: Optional[BytesLike] = None,
    lower_exclusive: bool = False,
    upper_inclusive: bool = False,
    reverse: bool = False,
    limit: Optional[int] = None,
    keyspace: KeyspaceLike = 0,
    strings_only: bool = False,
    keys_only: bool = False,
) -> tuple[Any, list[Any]]:
    """Returns a corering_scan_options, and the objects that must live as long as it is in use. The
    library reads a `limit` of 0 as none, so the caller must handle that.
    """
    options = ffi.new("corering_scan_options *")
    lib.corering_scan_options_init(options, ffi.sizeof("corering_scan_options"))
    options.keyspace = keyspace_number(keyspace, db)
    options.flags = (
        (lib.CORERING_SCAN_REVERSE if reverse else 0)
        | (lib.CORERING_SCAN_LOWER_EXCLUSIVE if lower_exclusive else 0)
        | (lib.CORERING_SCAN_UPPER_INCLUSIVE if upper_inclusive else 0)
        | (lib.CORERING_SCAN_STRINGS_ONLY if strings_only else 0)
        | (lib.CORERING_SCAN_KEYS_ONLY if keys_only else 0)
        | lib.CORERING_SCAN_SHORT_FILLS
        | lib.CORERING_SCAN_ALL_KEYS
    )
    kept: list[Any] = []
    for name, bound in (("prefix", prefix), ("lower", lower), ("upper", upper)):
        if bound is not None:
            data = as_bytes(bound)
            kept.append(ffi.new("char[]", data))
            setattr(options, name, kept[-1])
            setattr(options, name + "_len", len(data))
    if limit is not None:
        if limit < 0:
            raise ValueError("limit must not be negative")
        options.limit = limit
    return options, kept


def bounds_options(db: Any, prefix: Optional[BytesLike], keyspace: KeyspaceLike, **bounds: Unpack[Bounds]) -> tuple[Any, list[Any]]:
    """Like `range_options`, for a call that applies to the whole range."""
    for name in bounds.keys() - Bounds.__annotations__.keys():
        raise TypeError(f"unexpected keyword argument {name!r}: this call applies to the whole range")
    return range_options(db, prefix, keyspace=keyspace, **bounds)


def delete_options(db: Any, prefix: Optional[BytesLike], keyspace: KeyspaceLike, **bounds: Unpack[Bounds]) -> tuple[Any, list[Any]]:
    """Like `bounds_options`, but a missing argument must not delete everything."""
    options = bounds_options(db, prefix, keyspace, **bounds)
    if prefix is None and bounds.get("lower") is None and bounds.get("upper") is None:
        raise ValueError('delete_range needs a prefix, lower or upper; to delete all keys, pass the prefix b""')
    return options
