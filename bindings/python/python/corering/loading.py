"""Bulk loads: any number of puts as one commit.

Guards: entries reach the library in chunks. If a chunk fails or is interrupted, the load can no
longer commit, so a commit never lacks entries that were accepted.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import datetime
import time
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, replace
from types import TracebackType
from typing import TYPE_CHECKING, Any, Callable, Optional

from ._native import ffi, lib
from .deadlines import cleans_up
from .errors import Error, check, error
from .settings import (
    Buffer,
    BytesLike,
    Entries,
    KeyspaceLike,
    Span,
    as_bytes,
    as_value,
    keyspace_number,
    milliseconds,
    pairs,
    unix_ms,
    write_options,
)

if TYPE_CHECKING:
    from .database import Database

_CHUNK_BYTES = 1 << 20
#: What an entry counts towards a chunk's size, besides its key and value.
_ENTRY_BYTES = 128
_LONG_AGO_MS = 1
#: How often a commit reports its progress.
PROGRESS_SECONDS = 0.1

_PHASES = {
    lib.CORERING_LOAD_RECEIVING: "receiving",
    lib.CORERING_LOAD_MERGING: "merging",
    lib.CORERING_LOAD_COMMITTING: "committing",
    lib.CORERING_LOAD_COMMITTED: "committed",
    lib.CORERING_LOAD_FAILED: "failed",
}


@dataclass(frozen=True)
class LoadProgress:
    """The progress of a load. Byte counts are those of keys and values, before compression."""

    #: `"receiving"`, `"merging"`, `"committing"`, `"committed"` or `"failed"`.
    phase: str
    #: The entries and bytes that the engine has received, including repeated keys.
    entries: int
    bytes: int
    #: The parts of `bytes` that have left the engine's buffers, and that the commit has merged.
    written_bytes: int
    merged_bytes: int


class Chunk:
    """Consecutive entries of one keyspace."""

    def __init__(self, keyspace: int) -> None:
        self.keyspace = keyspace
        #: Key, value, key, value.
        self.cells: list[bytes] = []
        #: Expiry times by the index of the entry.
        self.expiries: dict[int, int] = {}
        #: Likewise the ends of ttls, by the monotonic clock: the database may have another time than this machine.
        self.ttl_ends: dict[int, int] = {}
        self.size = 0


class LoadBase:
    """The common base of blocking and asyncio loads."""

    #: The commit version, once it has committed; 0 if it was empty.
    version: Optional[int] = None

    def __init__(self, db: Database, is_sorted: bool, progress: Optional[Callable[[LoadProgress], object]]) -> None:
        self._database, self._callback = db, progress
        self._is_sorted = is_sorted
        self._load: Any = None
        self._chunk = Chunk(0)
        #: The status and the message for further puts, once the load has ended.
        self._ended: Optional[tuple[int, str]] = None
        #: The progress as far as this object knows it without asking.
        self._known = LoadProgress("receiving", 0, 0, 0, 0)
        #: The progress at `close`.
        self._final: Optional[LoadProgress] = None
        if self._begins_at_once(db):
            self._begin()

    @staticmethod
    def _begins_at_once(db: Database) -> bool:
        return True

    def _begin(self) -> None:
        if self._load is None:
            options, out = ffi.new("corering_load_options *"), ffi.new("corering_load **")
            check(lib.corering_load_options_init(options, ffi.sizeof("corering_load_options")))
            options.flags = lib.CORERING_LOAD_SORTED if self._is_sorted else 0
            check(lib.corering_load_begin(self._database._db, options, out))
            self._load = ffi.gc(out[0], lib.corering_load_free)

    @property
    def progress(self) -> LoadProgress:
        """The progress so far. Any thread may read it, also during and after the commit. Once the
        connection is lost, it counts what was sent, and stays `"committing"` if the outcome is unknown.
        """
        if self._load is None:
            return self._known
        raw = ffi.new("corering_load_stats *")
        raw.struct_size = ffi.sizeof("corering_load_stats")
        status = lib.corering_load_progress(self._load, raw)
        if self._final is not None:
            return self._final
        if status < 0 and self._database._remote:
            # This error says nothing about the commit, and must not replace its outcome.
            return self._known
        check(status)
        return LoadProgress(_PHASES.get(raw.phase, "other"), raw.entries, raw.bytes, raw.written_bytes, raw.merged_bytes)

    def _check_open(self) -> None:
        if self._ended is not None:
            raise error(*self._ended)

    def _add(
        self, key: BytesLike, value: Buffer, ttl: Optional[Span], expires_at: Optional[datetime.datetime], keyspace: KeyspaceLike
    ) -> Optional[Chunk]:
        """Buffers an entry. Returns the previous chunk if the entry began a new one."""
        self._check_open()
        key, value, number = as_bytes(key), as_value(value), keyspace_number(keyspace, self._database._db)
        if ttl is not None and expires_at is not None:
            raise ValueError("pass either ttl or expires_at, not both")
        expiry = 0 if expires_at is None else unix_ms(expires_at)
        ttl_end = None if ttl is None else time.monotonic_ns() // 10**6 + milliseconds(ttl)
        chunk, full = self._chunk, None
        if chunk.keyspace != number or chunk.size >= _CHUNK_BYTES:
            full, chunk = self._take_chunk(number), self._chunk
        if expiry:
            chunk.expiries[len(chunk.cells) // 2] = expiry
        elif ttl_end is not None:
            chunk.ttl_ends[len(chunk.cells) // 2] = ttl_end
        chunk.cells += (key, value)
        chunk.size += len(key) + len(value) + _ENTRY_BYTES
        return full

    def _add_many(self, entries: Entries, keyspace: KeyspaceLike) -> Iterator[Chunk]:
        """Buffers entries, and yields each chunk that is complete."""
        self._check_open()
        number = keyspace_number(keyspace, self._database._db)
        for key, value in pairs(entries):
            chunk = self._chunk
            if type(key) is bytes and type(value) is bytes and chunk.keyspace == number and chunk.size < _CHUNK_BYTES:
                chunk.cells += (key, value)
                chunk.size += len(key) + len(value) + _ENTRY_BYTES
            elif (full := self._add(key, value, None, None, number)) is not None:
                yield full

    def _take_chunk(self, next_keyspace: int = 0) -> Chunk:
        chunk, self._chunk = self._chunk, Chunk(next_keyspace)
        return chunk

    def _send(self, chunk: Chunk) -> None:
        """Passes a chunk to the library. Blocks while the disk is behind."""
        self._begin()
        if not chunk.cells:
            return
        count = len(chunk.cells) // 2
        if chunk.ttl_ends:
            self._put_each(chunk)
        else:
            self._put_all(chunk)
        size = chunk.size - count * _ENTRY_BYTES
        self._known = replace(self._known, entries=self._known.entries + count, bytes=self._known.bytes + size)

    def _put_each(self, chunk: Chunk) -> None:
        options, cells = write_options(1, None, None, chunk.keyspace), iter(chunk.cells)
        for index, (key, value) in enumerate(zip(cells, cells)):
            end = chunk.ttl_ends.get(index)
            options.ttl_ms = 0 if end is None else max(end - time.monotonic_ns() // 10**6, 0)
            options.expires_at_ms = chunk.expiries.get(index, 0) if end is None or options.ttl_ms else _LONG_AGO_MS
            self._database._check(lib.corering_load_put(self._load, key, len(key), value, len(value), options))

    def _put_all(self, chunk: Chunk) -> None:
        count = len(chunk.cells) // 2
        lens = ffi.from_buffer("uint64_t[]", array("Q", map(len, chunk.cells)))
        expiries = ffi.new("uint64_t[]", count)
        for index, expiry in chunk.expiries.items():
            expiries[index] = expiry
        options = write_options(None, None, None, chunk.keyspace)
        self._database._check(lib.crpy_load_put(self._load, b"".join(chunk.cells), lens, expiries, count, options))

    @contextlib.contextmanager
    def _failing(self) -> Iterator[None]:
        """Ends the load if the block raises."""
        self._check_open()
        try:
            yield
        except BaseException as cause:
            if self.version is None:
                status = cause.status if isinstance(cause, Error) else lib.CORERING_ERROR_CLOSED
                self._ended = (status, f"the load has failed: {str(cause) or type(cause).__name__}")
                if not lib.corering_status_may_have_committed(status):
                    self._known = replace(self._known, phase="failed")
            raise

    @contextlib.contextmanager
    def _committing(self) -> Iterator[None]:
        with self._failing():
            self._ended = (lib.CORERING_ERROR_INVALID_ARGUMENT, "the load is already committed; begin another")
            yield

    def _commit(self) -> int:
        version = ffi.new("uint64_t *")
        self._known = replace(self._known, phase="committing")
        self._database._check(lib.corering_load_commit(self._load, version))
        self._known = replace(self._known, phase="committed")
        self.version = int(version[0])
        return self.version

    @cleans_up
    def _close(self) -> None:
        if self._final is None:
            self._ended = self._ended or (lib.CORERING_ERROR_CLOSED, "the load is closed")
            self._final = self.progress
            self._take_chunk()
            if self._load is not None:
                ffi.release(self._load)


class Load(LoadBase):
    """A bulk load. Get one from `Database.load`. For one thread at a time.

    As a context manager, it commits at the end of the block, and is discarded on an exception.
    Entries are buffered, so a bad one, such as an unsorted or oversized key, may raise in a later
    call or at the commit. The load has then failed, and writes nothing.
    """

    def put(
        self,
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
    ) -> None:
        """Adds an entry. A `ttl` counts from this call."""
        full = self._add(key, value, ttl, expires_at, keyspace)
        if full is not None:
            self._flush(full)

    def __setitem__(self, key: BytesLike, value: Buffer) -> None:
        self.put(key, value)

    def update(self, entries: Entries, /, *, keyspace: KeyspaceLike = 0) -> None:
        """Adds a mapping, or an iterable of pairs of any length. Faster than `put` for each. Any
        exception fails the load, because only some of the entries were added.
        """
        with self._failing():
            for chunk in self._add_many(entries, keyspace):
                self._flush(chunk)

    def _report(self) -> None:
        if self._callback is not None:
            self._callback(self.progress)

    def _flush(self, chunk: Chunk) -> None:
        with self._failing():
            self._send(chunk)
        self._report()

    def commit(self) -> int:
        """Makes all entries durable and visible at once, and returns the commit version. A second
        call returns the same version. An exception from the progress callback does not stop a
        commit that has begun; `version` tells whether it succeeded.
        """
        if self.version is not None:
            return self.version
        self._flush(self._take_chunk())
        with self._committing():
            if self._callback is None:
                return self._commit()
            # The commit blocks, so it runs in a thread while this one calls the callback.
            with concurrent.futures.ThreadPoolExecutor(1, "corering-load") as pool:
                commit = pool.submit(self._commit)
                while concurrent.futures.wait([commit], PROGRESS_SECONDS).not_done:
                    self._report()
            version = commit.result()
        self._report()
        return version

    def close(self) -> None:
        """Frees the load, and discards it unless it was committed. A second close does nothing."""
        self._close()

    def __enter__(self) -> Load:
        return self

    def __exit__(self, kind: Optional[type[BaseException]], error: Optional[BaseException], trace: Optional[TracebackType]) -> None:
        try:
            if kind is None and self._final is None:
                self.commit()
        finally:
            self.close()
