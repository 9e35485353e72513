"""The read API shared by databases and snapshots: gets, scans and the mapping protocol."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Callable, Literal, Optional, TypeVar, Union, overload

from ._native import ffi, lib
from .compiled import compiled
from .ranges import Bounds, ScanOptions, Selection, bounds_options, range_options
from .scanning import Column, new_rows, open_scan, split_rows
from .scanning import Scan as Scan
from .settings import (
    BytesLike,
    Estimate,
    FullEntry,
    KeyspaceLike,
    Value,
    as_bytes,
    from_unix_ms,
    keyspace_number,
    read_options,
)

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

_unpack = ffi.unpack
_MISSING = lib.CRPY_NOT_FOUND
_TOO_SMALL = lib.CRPY_TOO_SMALL

#: The names that Redis's TYPE command uses.
_TYPE_NAMES = {
    lib.CORERING_TYPE_STRING: "string",
    lib.CORERING_TYPE_HASH: "hash",
    lib.CORERING_TYPE_LIST: "list",
    lib.CORERING_TYPE_SET: "set",
    lib.CORERING_TYPE_SORTED_SET: "zset",
    lib.CORERING_TYPE_STREAM: "stream",
}


class _Buffer(threading.local):
    """The buffer that gets copy values into. Thread-local, because another thread may run between
    the call and the copy.
    """

    def __init__(self) -> None:
        self.resize(4096)

    def resize(self, capacity: int) -> None:
        self.data: Any = ffi.new("char[]", capacity)
        self.capacity = capacity


_buffer = _Buffer()


class Reader:
    """Reads of one database, as it is now or as of a snapshot."""

    _db: Any
    _snapshot: Any = ffi.NULL
    _read_flags = 0
    #: Raises for a status below zero, and forwards the engine's messages.
    _check: Callable[[int], int]

    @overload
    def get(self, key: BytesLike, default: None = None, *, keyspace: KeyspaceLike = 0) -> Optional[bytes]: ...
    @overload
    def get(self, key: BytesLike, default: T, *, keyspace: KeyspaceLike = 0) -> Union[bytes, T]: ...
    @compiled
    def get(self, key: BytesLike, default: Any = None, *, keyspace: KeyspaceLike = 0) -> Any:
        """The value of a key, or `default`. Runs in this thread and waits for no write."""
        key, keyspace = as_bytes(key), keyspace_number(keyspace, self._db)
        while True:
            buffer = _buffer
            data = buffer.data
            found = lib.crpy_get_into(
                self._db, key, len(key), keyspace, self._snapshot, self._read_flags, data, buffer.capacity, ffi.NULL
            )
            if found >= 0:
                return _unpack(data, found)
            if found == _MISSING:
                return default
            self._grow(found, key, keyspace)

    def _grow(self, found: int, key: bytes, keyspace: int) -> None:
        if found != _TOO_SMALL:
            self._check(found)
        value = self.get_value(key, keyspace=keyspace)
        _buffer.resize(max(2 * _buffer.capacity, len(value.data) if value is not None else 0))

    def get_value(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[Value]:
        """The value of a key with its version and expiry, or None."""
        key = as_bytes(key)
        options = read_options(self._db, keyspace, self._snapshot, self._read_flags)
        value = ffi.new("corering_value *")
        if self._check(lib.corering_get(self._db, key, len(key), options, value)) == lib.CORERING_NOT_FOUND:
            return None
        try:
            return Value(bytes(ffi.buffer(value.data, value.len)), value.version, from_unix_ms(value.expires_at_ms))
        finally:
            lib.corering_value_free(value)

    @compiled
    def get_buffer(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[memoryview]:
        """The value of a key as a read-only `memoryview`, without a copy; None if it is missing.

        The bytes stay valid and unchanged as long as anything refers to them, such as a slice or
        `numpy.frombuffer`, even after an overwrite or `close`. Until then their shard's memtables
        and SSTables cannot be freed, so copy what you keep for long.
        """
        key = as_bytes(key)
        options = read_options(self._db, keyspace, self._snapshot, self._read_flags)
        value = ffi.new("corering_value *")
        if self._check(lib.corering_get_pinned(self._db, key, len(key), options, value)) == lib.CORERING_NOT_FOUND:
            return None
        data = ffi.gc(value.data, lambda _: lib.corering_value_free(value))
        return memoryview(ffi.buffer(data, value.len)).toreadonly()

    def multi_get(self, keys: Iterable[BytesLike], *, keyspace: KeyspaceLike = 0) -> list[Optional[bytes]]:
        """Returns the values of many keys, in their order; None for a missing key."""
        key_bytes = [as_bytes(key) for key in keys]
        lens = ffi.new("size_t[]", [len(key) for key in key_bytes])
        rows = new_rows()
        status = lib.crpy_multi_get(
            self._db, b"".join(key_bytes), lens, len(key_bytes), keyspace_number(keyspace, self._db), self._snapshot, self._read_flags, rows
        )
        self._check(status)
        return list(split_rows(rows))

    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[False] = False, **range_: Unpack[ScanOptions]) -> Scan: ...
    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[True], **range_: Unpack[ScanOptions]) -> Scan[FullEntry]: ...
    def scan(
        self,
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
        full: bool = False,
    ) -> Scan[Any]:
        """Iterates over entries in key order, on a consistent view.

        The range is the keys with `prefix`, the keys from `lower` (inclusive) to `upper`
        (exclusive), or all keys. `reverse` starts at the end of the range and does not change its
        bounds. `strings_only` skips the collections of Redis clients (see `type`). With
        `keys_only`, every value is empty and none is copied. With `full`, every value is a `Value`,
        with version and expiry. The result is also a cursor: see `Scan.seek` and `Scan.prev`.
        """
        options, kept = range_options(
            self._db,
            prefix,
            lower=lower,
            upper=upper,
            lower_exclusive=lower_exclusive,
            upper_inclusive=upper_inclusive,
            reverse=reverse,
            limit=limit,
            keyspace=keyspace,
            strings_only=strings_only,
            keys_only=keys_only,
        )
        options.snapshot = self._snapshot
        scan = open_scan(lib.corering_scan, self._db, options, limit, self, full)
        del kept
        return scan

    def count(self, prefix: Optional[BytesLike] = None, *, keyspace: KeyspaceLike = 0, **range_: Unpack[Selection]) -> int:
        """The exact number of entries that `scan` would return. It visits each key, but reads no
        value.

        All of keyspace 0 is usually visited only once. The engine then maintains its count, which
        costs each later write to it a lookup.
        """
        options, kept = range_options(self._db, prefix, keyspace=keyspace, **range_)
        if range_.get("limit") == 0:
            return 0
        options.snapshot = self._snapshot
        count = ffi.new("uint64_t *")
        self._check(lib.corering_count(self._db, options, count))
        del kept
        return int(count[0])

    def estimate(self, prefix: Optional[BytesLike] = None, *, keyspace: KeyspaceLike = 0, **bounds: Unpack[Bounds]) -> Estimate:
        """Estimates the number of keys in a range and their size with values, usually within 20 %.

        The bounds are those of `scan`. It costs a few thousand gets, however large the range is.
        """
        options, kept = bounds_options(self._db, prefix, keyspace, **bounds)
        options.snapshot = self._snapshot
        keys, size = ffi.new("uint64_t *"), ffi.new("uint64_t *")
        self._check(lib.corering_estimate(self._db, options, keys, size))
        del kept
        return Estimate(keys[0], size[0])

    # The operators are not compiled, so that they call a patched `get` or `exists`.
    def __getitem__(self, key: BytesLike) -> bytes:
        value = self.get(key)
        if value is None:
            raise KeyError(key)
        return value

    def __contains__(self, key: object) -> bool:
        return isinstance(key, (bytes, bytearray, memoryview)) and self.exists(key)

    @compiled
    def exists(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> bool:
        """Whether the key exists. Like `key in db`, but for any keyspace."""
        return self.type(key, keyspace=keyspace) is not None

    def type(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[str]:
        """Returns the type of a key, or None if it is missing.

        Programs write only `"string"`. Redis clients also create collections: `"hash"`, `"list"`,
        `"set"`, `"zset"` and `"stream"`. Gets and scans return internal bytes for a collection;
        writing them back destroys it.
        """
        key = as_bytes(key)
        found = ffi.new("uint32_t *")
        options = read_options(self._db, keyspace, self._snapshot, self._read_flags)
        if self._check(lib.corering_key_type(self._db, key, len(key), options, found)) == lib.CORERING_NOT_FOUND:
            return None
        return _TYPE_NAMES.get(found[0], "other")

    def __len__(self) -> int:
        """The number of keys in keyspace 0; see `count`."""
        return self.count()

    def __bool__(self) -> bool:
        """True, also if it is empty: `if db:` asks whether there is a database."""
        return True

    def __iter__(self) -> Iterator[bytes]:
        return self.keys()

    def __reversed__(self) -> Iterator[bytes]:
        return Column("key", self.scan(reverse=True, keys_only=True))

    def keys(self, prefix: Optional[BytesLike] = None, *, keyspace: KeyspaceLike = 0, **range_: Unpack[Selection]) -> Iterator[bytes]:
        """The keys that `scan` would return, by default all of keyspace 0. It reads no value."""
        return Column("key", self.scan(prefix, keyspace=keyspace, keys_only=True, **range_))

    def values(self) -> Iterator[bytes]:
        """All values of keyspace 0, in the order of their keys."""
        return Column("value", self.scan())

    def items(self) -> Scan:
        """All entries of keyspace 0, in the order of their keys."""
        return self.scan()
