"""The read API shared by databases and snapshots: gets, scans and the mapping protocol."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from typing import Any, Optional, TypeVar, Union, overload

from ._native import ffi, lib
from .errors import check, last_error
from .settings import BytesLike, Entry, Value, as_bytes, from_unix_ms

T = TypeVar("T")

_get = lib.crpy_get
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

    @overload
    def get(self, key: BytesLike, default: None = None, *, keyspace: int = 0) -> Optional[bytes]: ...
    @overload
    def get(self, key: BytesLike, default: T, *, keyspace: int = 0) -> Union[bytes, T]: ...
    def get(self, key: BytesLike, default: Any = None, *, keyspace: int = 0) -> Any:
        """The value of a key, or `default`."""
        key = as_bytes(key)
        while True:
            buffer = _buffer
            data = buffer.data
            found = lib.crpy_get_into(
                self._db, key, len(key), keyspace, self._snapshot, data, buffer.capacity, ffi.NULL
            )
            if found >= 0:
                return _unpack(data, found)
            if found == _MISSING:
                return default
            self._grow(found, key, keyspace)

    def _grow(self, found: int, key: bytes, keyspace: int) -> None:
        if found != _TOO_SMALL:
            raise last_error(found)
        value = self.get_value(key, keyspace=keyspace)
        _buffer.resize(max(2 * _buffer.capacity, len(value.data) if value is not None else 0))

    def get_value(self, key: BytesLike, *, keyspace: int = 0) -> Optional[Value]:
        """The value of a key with its version and expiry, or None."""
        key = as_bytes(key)
        options = ffi.new("corering_read_options *", [ffi.sizeof("corering_read_options"), keyspace, 0, self._snapshot])
        value = ffi.new("corering_value *")
        if check(lib.corering_get(self._db, key, len(key), options, value)) == lib.CORERING_NOT_FOUND:
            return None
        try:
            return Value(bytes(ffi.buffer(value.data, value.len)), value.version, from_unix_ms(value.expires_at_ms))
        finally:
            lib.corering_value_free(value)

    def multi_get(self, keys: Iterable[BytesLike], *, keyspace: int = 0) -> list[Optional[bytes]]:
        """Returns the values of many keys, in their order; None for a missing key."""
        key_bytes = [as_bytes(key) for key in keys]
        lens = ffi.new("size_t[]", [len(key) for key in key_bytes])
        rows = _rows()
        status = lib.crpy_multi_get(
            self._db, b"".join(key_bytes), lens, len(key_bytes), keyspace, self._snapshot, rows
        )
        check(status)
        return list(_split_rows(rows))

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
        keyspace: int = 0,
        strings_only: bool = False,
        keys_only: bool = False,
    ) -> Scan:
        """Iterates over entries in key order, on a consistent view.

        The range is the keys with `prefix`, the keys from `lower` (inclusive) to `upper`
        (exclusive), or all keys. `reverse` starts at the end of the range and does not change its
        bounds. `strings_only` skips the collections of Redis clients (see `type`). With
        `keys_only`, every value is empty and none is copied.
        """
        options, kept = range_options(
            prefix=prefix,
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
        if options is None:
            return Scan(ffi.NULL)
        options.snapshot = self._snapshot
        iterator = ffi.new("corering_iterator **")
        check(lib.corering_scan(self._db, options, iterator))
        del kept
        return Scan(iterator[0], self)

    def __getitem__(self, key: BytesLike) -> bytes:
        value = self.get(key)
        if value is None:
            raise KeyError(key)
        return value

    def __contains__(self, key: object) -> bool:
        return isinstance(key, (bytes, bytearray, memoryview)) and self.exists(key)

    def exists(self, key: BytesLike, *, keyspace: int = 0) -> bool:
        """Whether the key exists. Like `key in db`, but for any keyspace."""
        return self.type(key, keyspace=keyspace) is not None

    def type(self, key: BytesLike, *, keyspace: int = 0) -> Optional[str]:
        """Returns the type of a key, or None if it is missing.

        Programs write only `"string"`. Redis clients also create collections: `"hash"`, `"list"`,
        `"set"`, `"zset"` and `"stream"`. Gets and scans return internal bytes for a collection;
        writing them back destroys it.
        """
        key = as_bytes(key)
        found = ffi.new("uint32_t *")
        options = ffi.new("corering_read_options *", [ffi.sizeof("corering_read_options"), keyspace, 0, self._snapshot])
        if check(lib.corering_key_type(self._db, key, len(key), options, found)) == lib.CORERING_NOT_FOUND:
            return None
        return _TYPE_NAMES.get(found[0], "other")

    def __len__(self) -> int:
        """How many keys keyspace 0 has. It counts them, which takes as long as reading them."""
        with self.scan(keys_only=True) as entries:
            return entries.count()

    def __bool__(self) -> bool:
        """True, also if it is empty: `if db:` asks whether there is a database."""
        return True

    def __iter__(self) -> Iterator[bytes]:
        return self.keys()

    def __reversed__(self) -> Iterator[bytes]:
        return (entry.key for entry in self.scan(reverse=True, keys_only=True))

    def keys(self) -> Iterator[bytes]:
        """All keys of keyspace 0, in order."""
        return (entry.key for entry in self.scan(keys_only=True))

    def values(self) -> Iterator[bytes]:
        """All values of keyspace 0, in the order of their keys."""
        return (entry.value for entry in self.scan())

    def items(self) -> Scan:
        """All entries of keyspace 0, in the order of their keys."""
        return self.scan()


def range_options(
    *,
    prefix: Optional[BytesLike] = None,
    lower: Optional[BytesLike] = None,
    upper: Optional[BytesLike] = None,
    lower_exclusive: bool = False,
    upper_inclusive: bool = False,
    reverse: bool = False,
    limit: Optional[int] = None,
    keyspace: int = 0,
    strings_only: bool = False,
    keys_only: bool = False,
) -> tuple[Any, list[Any]]:
    """Returns a corering_scan_options (None if `limit` is 0), and the objects that must live as
    long as it is in use.
    """
    options = ffi.new("corering_scan_options *")
    lib.corering_scan_options_init(options, ffi.sizeof("corering_scan_options"))
    options.keyspace = keyspace
    options.flags = (
        (lib.CORERING_SCAN_REVERSE if reverse else 0)
        | (lib.CORERING_SCAN_LOWER_EXCLUSIVE if lower_exclusive else 0)
        | (lib.CORERING_SCAN_UPPER_INCLUSIVE if upper_inclusive else 0)
        | (lib.CORERING_SCAN_STRINGS_ONLY if strings_only else 0)
        | (lib.CORERING_SCAN_KEYS_ONLY if keys_only else 0)
        | lib.CORERING_SCAN_SHORT_FILLS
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
        if limit == 0:
            return None, kept
        options.limit = limit
    return options, kept


def _rows() -> Any:
    rows = lib.crpy_rows_new()
    if rows == ffi.NULL:
        raise MemoryError
    return ffi.gc(rows, lib.crpy_rows_free)


_ABSENT = 2**64 - 1


def _split_rows(rows: Any) -> Iterator[Optional[bytes]]:
    """Splits a row buffer into its byte strings."""
    count = rows.count
    if count == 0:
        return
    data: bytes = _unpack(rows.data, rows.len) if rows.len > 0 else b""
    at = 0
    for length in _unpack(rows.lens, count):
        if length == _ABSENT:
            yield None
        else:
            yield data[at : at + length]
            at += length


class Scan(Iterator[Entry]):
    """An iterator over a range. For one thread at a time. It is freed when exhausted, closed or
    garbage-collected.
    """

    def __init__(self, iterator: Any, of: Any = None) -> None:
        self._iterator = iterator
        #: Keeps the database, snapshot or transaction alive as long as the scan.
        self._owner = of
        self._ready: Iterator[Entry] = iter(())
        self._rows: Any = None
        self._rows_per_read = 16

    def __iter__(self) -> Scan:
        return self

    def __next__(self) -> Entry:
        for entry in self._ready:
            return entry
        if not self._fill():
            self.close()
            raise StopIteration
        return next(self._ready)

    def _fill(self) -> bool:
        if not self._read():
            return False
        cells = list(_split_rows(self._rows))
        self._ready = map(Entry._make, zip(cells[::2], cells[1::2]))
        return True

    def _read(self) -> bool:
        """Fetches the next rows: a few at first, for callers that read only a few, then many at
        once, up to about a megabyte.
        """
        if self._iterator == ffi.NULL:
            return False
        if self._rows is None:
            self._rows = _rows()
        status = check(lib.crpy_fill(self._iterator, self._rows_per_read, self._rows))
        self._rows_per_read = 256
        return bool(status != lib.CORERING_END)

    def count(self) -> int:
        """Consumes the remaining entries and returns their number."""
        count = sum(1 for _ in self._ready)
        while self._read():
            count += self._rows.count // 2
        self.close()
        return count

    def close(self) -> None:
        """Frees the iterator and discards the remaining entries."""
        iterator, self._iterator = self._iterator, ffi.NULL
        self._ready, self._owner = iter(()), None
        if iterator != ffi.NULL:
            lib.corering_iterator_free(iterator)

    def __enter__(self) -> Scan:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if getattr(self, "_iterator", None) is not None:
            self.close()
