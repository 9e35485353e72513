"""Watches: every change of a key, prefix or range, in commit order."""

from __future__ import annotations

import datetime
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Optional

from ._native import ffi, lib
from .errors import ClosedError, InvalidHandleError, check
from .home import Home
from .settings import (
    BytesLike,
    KeyspaceLike,
    Span,
    Value,
    as_bytes,
    from_unix_ms,
    keyspace_number,
    wait_ms,
)


@dataclass(frozen=True)
class Change:
    """What happened to a key, or to a range of keys."""

    key: bytes
    #: None: the key was deleted.
    value: Optional[bytes]
    #: The commit that made the change.
    version: int
    #: When the value expires. The expiry is reported as a further event.
    expires_at: Optional[datetime.datetime]
    keyspace: int
    #: Whether this is a range delete: of the keys from `key` (inclusive) to `upper` (exclusive;
    #: None: no bound), clipped to the watch. A watch of one key gets an ordinary delete instead.
    is_range: bool = False
    upper: Optional[bytes] = None
    #: For a watch with `previous`: the value before the change; None if the key did not exist.
    previous: Optional[Value] = None
    #: False if `previous` is not known: it was not requested, this is a range delete, or the change
    #: was replayed from the log.
    previous_known: bool = False

    def covers(self, key: bytes) -> bool:
        """Whether this change applies to `key`."""
        if not self.is_range:
            return key == self.key
        return self.key <= key and (self.upper is None or key < self.upper)


@dataclass(frozen=True)
class Event:
    """All changes that one commit made to what is watched."""

    version: int
    changes: tuple[Change, ...]


class Watch(Iterator[Event]):
    """A blocking iterator over events, which ends when the watch or its database is closed. For one
    thread at a time.

    It raises `LaggedError` if its consumer falls behind, and `CompactedError` if it starts too far
    back. In both cases `progress` is the version to watch from.
    """

    _has_previous = False

    def __init__(self, handle: Any, home: Home, keeps: Any = None) -> None:
        self._watch = handle
        self._home, self._owner = home, keeps
        home.watches.add(self)
        self._version = ffi.new("uint64_t *")
        #: The changes read so far of the current event, their number, and the buffer for the next
        #: one. The tuple is replaced as a whole, and a change stays in its buffer until then, so
        #: nothing is lost if a signal handler raises in between.
        self._partial_event: tuple[list[Change], int, Any] = ([], 0, ffi.new("corering_change *"))

    def next(self, timeout: Optional[Span] = None) -> Optional[Event]:
        """Returns the next event, or None after `timeout` seconds. A timeout of 0 does not wait."""
        longest = wait_ms(timeout)
        if longest == 0 or not self._home.must_poll():
            return self._next(self._watch, longest)
        handle = self._watch
        end = None if timeout is None else time.monotonic() + longest / 1000
        while True:
            # Return it at once: a signal handler that raises in between would drop it.
            event = self._next(handle, 0)
            if event is not None:
                return event
            left = None if end is None else max(0, round((end - time.monotonic()) * 1000))
            if left == 0:
                return None
            self._home.wait(lambda queue: int(lib.corering_queue_watch(queue, handle, 0)), left)

    def _next(self, handle: Any, longest: int) -> Optional[Event]:
        while True:
            changes, count, raw = self._partial_event
            if raw.version == 0 and check(lib.corering_watch_next(handle, longest, raw)) == lib.CORERING_END:
                return None
            change = self._change(handle, raw)
            changes[count:] = [change]
            if raw.flags & lib.CORERING_CHANGE_MORE:
                self._partial_event = (changes, count + 1, ffi.new("corering_change *"))
                continue
            event = Event(change.version, tuple(changes))
            self._partial_event = ([], 0, ffi.new("corering_change *"))
            return event

    def _change(self, handle: Any, raw: Any) -> Change:
        key = bytes(ffi.buffer(raw.key, raw.key_len)) if raw.key_len else b""
        value = bytes(ffi.buffer(raw.value, raw.value_len)) if raw.value_len else b""
        if raw.flags & lib.CORERING_CHANGE_RANGE:
            return Change(key, None, raw.version, None, raw.keyspace, is_range=True, upper=value or None)
        previous, known = self._previous(handle) if self._has_previous else (None, False)
        stored = None if raw.flags & lib.CORERING_CHANGE_DELETED else value
        return Change(key, stored, raw.version, from_unix_ms(raw.expires_at_ms), raw.keyspace, previous=previous, previous_known=known)

    def _previous(self, handle: Any) -> tuple[Optional[Value], bool]:
        raw = ffi.new("corering_change *")
        status = check(lib.corering_watch_previous(handle, raw))
        if status != lib.CORERING_OK:
            return None, status == lib.CORERING_NOT_FOUND
        return Value(bytes(ffi.buffer(raw.value, raw.value_len)), raw.version, from_unix_ms(raw.expires_at_ms)), True

    @property
    def progress(self) -> int:
        """The version up to which all changes were read. It advances even if the watched keys do
        not change. A new watch from it misses nothing.
        """
        check(lib.corering_watch_progress(self._watch, self._version))
        return int(self._version[0])

    def close(self) -> None:
        """Closes the watch and wakes a thread that waits on it. A second close does nothing."""
        watch, self._watch = self._watch, ffi.NULL
        self._partial_event = ([], 0, ffi.new("corering_change *"))
        if watch != ffi.NULL:
            lib.corering_watch_free(watch)
            self._home.watches.discard(self)

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Event:
        try:
            event = self.next()
        except (ClosedError, InvalidHandleError):
            # InvalidHandleError means that it was closed, possibly by another thread, before the
            # call read the handle.
            raise StopIteration from None
        assert event is not None
        return event

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __copy__(self) -> Watch:
        """A second object would free the handle of this one."""
        return self

    def __del__(self) -> None:
        if getattr(self, "_watch", ffi.NULL) != ffi.NULL:
            self.close()


def new_watch(
    home: Home,
    key: Optional[BytesLike],
    prefix: Optional[BytesLike],
    since: Optional[int],
    limit_bytes: int,
    keyspace: KeyspaceLike,
    keeps: Any,
    lower: Optional[BytesLike],
    upper: Optional[BytesLike],
    previous: bool,
) -> Watch:
    """`keeps` is an object that must live as long as the watch."""
    if key is not None and prefix is not None:
        raise ValueError("pass either a key or a prefix, not both")
    is_range = lower is not None or upper is not None
    if is_range and (key is not None or prefix is not None):
        raise ValueError("lower and upper cannot be combined with a key or a prefix")
    end = b"" if upper is None else as_bytes(upper)
    if upper is not None and not end:
        raise ValueError("upper is empty, so no key is below it; pass None for no bound")
    options = ffi.new("corering_watch_options *")
    check(lib.corering_watch_options_init(options, ffi.sizeof("corering_watch_options")))
    watched = as_bytes(next((given for given in (key, prefix, lower) if given is not None), b""))
    kept, kept_end = ffi.from_buffer(watched), ffi.from_buffer(end)
    options.keyspace, options.limit_bytes = keyspace_number(keyspace, home.db), limit_bytes
    options.key, options.key_len = kept, len(watched)
    options.upper, options.upper_len = kept_end, len(end)
    options.flags = 0 if key is not None else lib.CORERING_WATCH_RANGE if is_range else lib.CORERING_WATCH_PREFIX
    if previous:
        options.flags |= lib.CORERING_WATCH_PREVIOUS
    if since is not None:
        options.flags |= lib.CORERING_WATCH_FROM
        setattr(options, "from", since)
    handle = ffi.new("corering_watch **")
    check(lib.corering_watch_new(home.db, options, handle))
    watch = Watch(handle[0], home, keeps)
    watch._has_previous = previous
    return watch
