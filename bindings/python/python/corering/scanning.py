"""Scans: iterators over a range, which can also seek and step back.

Guards: entries are read ahead, but the program sees the positions that it would see without that.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Callable, Optional

from ._native import ffi, lib
from .errors import Error, check, error
from .settings import BytesLike, Entry, FullEntry, Value, as_bytes, from_unix_ms

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    E = TypeVar("E", default=Entry)
else:
    from typing import TypeVar

    E = TypeVar("E")

T = TypeVar("T")

#: A scan reads few entries at first, for callers that need only a few, and then many at once.
_FIRST_READ, _LATER_READS = 16, 256

_ABSENT = 2**64 - 1


def new_rows() -> Any:
    rows = lib.crpy_rows_new()
    if rows == ffi.NULL:
        raise MemoryError
    return ffi.gc(rows, lib.crpy_rows_free)


def split_rows(rows: Any) -> Iterator[Optional[bytes]]:
    """Splits a row buffer into its byte strings."""
    count = rows.count
    if count == 0:
        return
    data: bytes = ffi.unpack(rows.data, rows.len) if rows.len > 0 else b""
    at = 0
    for length in ffi.unpack(rows.lens, count):
        if length == _ABSENT:
            yield None
        else:
            yield data[at : at + length]
            at += length


def open_scan(call: Any, handle: Any, options: Any, limit: Optional[int], owner: Any, full: bool) -> Scan[Any]:
    """Opens a scan with `corering_scan` or `corering_tx_scan`."""
    iterator = ffi.new("corering_iterator **")
    check(call(handle, options, iterator))
    scan: Scan[Any] = Scan(iterator[0], owner)
    scan._limit = scan._left = math.inf if limit is None else limit
    scan._is_transactional = call is lib.corering_tx_scan
    if full:
        scan._metadata = ffi.new("uint64_t[]", 2 * _LATER_READS)
    return scan


class Scan(Iterator[E]):
    """An iterator over a range, and a cursor. For one thread at a time.

    It is freed when closed or garbage-collected, and also when exhausted unless `seek`, `seek_back`
    or `prev` was called. Directions follow the order of the scan: with `reverse`, "after" means a
    smaller key.
    """

    _limit: float = math.inf
    #: How many more entries may be read before the next seek.
    _left: float = math.inf
    _is_transactional = False
    _is_cursor = False
    #: The library's iterator may be ahead of `_ready`. It stays so if a signal handler raises meanwhile.
    _is_moving = False
    #: For `full` scans: the version and the expiry of each row.
    _metadata: Any = ffi.NULL

    def __init__(self, iterator: Any, of: Any = None) -> None:
        self._iterator = iterator
        #: Keeps the database, snapshot or transaction alive as long as the scan.
        self._owner = of
        #: The keys and values of the last read, and its entries that were not returned yet.
        self._cells: list[Any] = []
        self._ready: Iterator[Any] = iter(())
        self._rows: Any = None
        self._rows_per_read = _FIRST_READ

    def __iter__(self) -> Scan[E]:
        return self

    def __next__(self) -> E:
        entry: E
        for entry in self._ready:
            return entry
        if not self._fill():
            self._reached_end()
            raise StopIteration
        entry = next(self._ready)
        return entry

    def seek(self, key: Optional[BytesLike] = None) -> bool:
        """Finds the first entry at or after `key`, or the first of the range. Returns whether there
        is one; otherwise the scan is at its end.

        The next `next` or `prev` returns that entry, and later ones step from there. The scan keeps
        its view and its range, and its `limit` starts again.
        """
        return self._seek(key, lib.CORERING_SEEK_FIRST if key is None else lib.CORERING_SEEK_AT_OR_AFTER)

    def seek_back(self, key: Optional[BytesLike] = None) -> bool:
        """Like `seek`, but finds the last entry at or before `key`, or the last of the range. If
        there is none, the scan is at its start.
        """
        return self._seek(key, lib.CORERING_SEEK_LAST if key is None else lib.CORERING_SEEK_AT_OR_BEFORE)

    def prev(self) -> Optional[E]:
        """Steps back and returns the entry before the one returned last, or None at the start. At
        the end of the range, it returns the last entry. `limit` does not apply.
        """
        self._become_cursor()
        return self._move(self._step_back)

    def _step_back(self) -> Optional[E]:
        raw = ffi.new("corering_entry *")
        ahead = list(self._ready)
        # They are still needed if the move fails.
        self._ready = iter(ahead)
        if unread := len(ahead):
            # The library's iterator is ahead: move it back to the entry that was returned last.
            left, key = self._left + unread, self._cells[max(0, len(self._cells) - 2 * unread - 2)]
            if self._move_to(key, lib.CORERING_SEEK_AT_OR_AFTER):
                check(lib.corering_iterator_next(self._iterator, raw))
            self._left = left
        self._rows_per_read = 1
        if check(lib.corering_iterator_prev(self._iterator, raw)) == lib.CORERING_END:
            return None
        key, value = ffi.buffer(raw.key, raw.key_len)[:], ffi.buffer(raw.value, raw.value_len)[:]
        entry: Any = _full_entry(key, value, raw.version, raw.expires_at_ms) if self._metadata else Entry(key, value)
        found: E = entry
        return found

    def _become_cursor(self) -> None:
        if self._iterator == ffi.NULL:
            raise error(lib.CORERING_ERROR_CLOSED, "the scan is closed or exhausted; after a seek(), a scan stays open at its end")
        self._is_cursor = True

    def _seek(self, key: Optional[BytesLike], mode: int) -> bool:
        self._become_cursor()
        key = b"" if key is None else as_bytes(key)
        self._is_moving = False
        return self._move(lambda: self._move_to(key, mode))

    def _move(self, step: Callable[[], T]) -> T:
        if self._is_moving:
            raise error(lib.CORERING_ERROR_CLOSED, "the scan was interrupted and has lost its position; seek, or begin another")
        self._is_moving = True
        try:
            result = step()
        except Error:
            self._is_moving = False
            raise
        self._is_moving = False
        return result

    def _move_to(self, key: bytes, mode: int) -> bool:
        status = check(lib.corering_iterator_seek(self._iterator, key, len(key), mode))
        self._cells, self._ready, self._left, self._rows_per_read = [], iter(()), self._limit, 1
        return bool(status == lib.CORERING_OK)

    def _fill(self) -> bool:
        return self._move(self._read_entries)

    def _read_entries(self) -> bool:
        if not self._read():
            return False
        self._cells = cells = list(split_rows(self._rows))
        if self._metadata:
            numbers = ffi.unpack(self._metadata, len(cells))
            self._ready = map(_full_entry, cells[::2], cells[1::2], numbers[::2], numbers[1::2])
        else:
            self._ready = map(Entry._make, zip(cells[::2], cells[1::2]))
        return True

    def _read(self) -> bool:
        """Fetches the next rows, up to about a megabyte."""
        if self._iterator == ffi.NULL or not self._left:
            return False
        if self._rows is None:
            self._rows = new_rows()
        self._cells = []
        status = check(lib.crpy_fill(self._iterator, min(self._rows_per_read, self._left), self._rows, self._metadata))
        self._left -= self._rows.count // 2
        # A transaction's cursor does not read ahead, so that each step sees all earlier writes and
        # adds only its own key to the read set.
        if not (self._is_cursor and self._is_transactional):
            self._rows_per_read = _FIRST_READ if self._rows_per_read < _FIRST_READ else _LATER_READS
        return bool(status != lib.CORERING_END)

    def count(self) -> int:
        """Consumes the remaining entries and returns their number."""
        count = sum(1 for _ in self._ready)
        while self._move(self._read):
            count += self._rows.count // 2
        self._reached_end()
        return count

    def _reached_end(self) -> None:
        if not self._is_cursor:
            self.close()

    def close(self) -> None:
        """Frees the iterator and discards the remaining entries."""
        iterator, self._iterator = self._iterator, ffi.NULL
        self._cells, self._ready, self._owner = [], iter(()), None
        if iterator != ffi.NULL:
            lib.corering_iterator_free(iterator)

    def __enter__(self) -> Scan[E]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __copy__(self) -> Scan[E]:
        """A second object would free the handle of this one."""
        return self

    def __del__(self) -> None:
        if getattr(self, "_iterator", None) is not None:
            self.close()


class Column(map):  # type: ignore[type-arg]
    """The keys or the values of a scan, with the methods of a generator. A generator would end at an
    error, as if it were complete.
    """

    _scan: Scan[Any]

    def __new__(cls, field: str, scan: Scan[Any]) -> Column:
        column = super().__new__(cls, operator.attrgetter(field), scan)
        column._scan = scan
        return column

    def send(self, _: object) -> Any:
        return next(self)

    def throw(self, *what: Any) -> Any:
        self.close()
        nothing: Any = (None for _ in ())
        return nothing.throw(*what)

    def close(self) -> None:
        self._scan.close()


def _full_entry(key: Any, value: Any, version: int, expires_at_ms: int) -> FullEntry:
    return FullEntry(key, Value(value, version, from_unix_ms(expires_at_ms)))
