"""Watches: every change of a key, or of the keys with a prefix, in the order of commits."""

from __future__ import annotations

import datetime
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Optional

from ._native import ffi, lib
from .errors import ClosedError, InvalidHandleError, check
from .home import Home
from .settings import BytesLike, Span, as_bytes, from_unix_ms, wait_ms


@dataclass(frozen=True)
class Change:
    """What happened to a key."""

    key: bytes
    #: None: the key is gone.
    value: Optional[bytes]
    #: The commit that did it.
    version: int
    #: When the value ceases to exist, of which an event tells then.
    expires_at: Optional[datetime.datetime]
    keyspace: int


@dataclass(frozen=True)
class Event:
    """All changes that one commit made to what is watched."""

    version: int
    changes: tuple[Change, ...]


class Watch(Iterator[Event]):
    """Iterate over it for what comes; it waits, and ends when it or its database is closed. For one thread at a time.

    A watch that is not taken from is cut off (`LaggedError`), one from too far back is refused (`CompactedError`): in both
    cases `progress` tells from where to watch again."""

    def __init__(self, handle: Any, home: Home, keeps: Any = None) -> None:
        self._watch = handle
        self._home, self._keeps = home, keeps
        self._version = ffi.new("uint64_t *")
        #: The changes of an event that are taken, how many they are, and where the next one arrives. Always set as a whole, and a change
        #: stays where it arrived until then: the handler of a signal may raise in between, and nothing is lost by that.
        self._taken: tuple[list[Change], int, Any] = ([], 0, ffi.new("corering_change *"))

    def next(self, timeout: Optional[Span] = None) -> Optional[Event]:
        """The next event; None if there was none within `timeout` seconds. 0 only looks."""
        longest = wait_ms(timeout)
        if longest == 0 or not self._home.hears_signals():
            return self._next(self._watch, longest)
        handle = self._watch
        end = None if timeout is None else time.monotonic() + longest / 1000
        while True:
            # Returned at once: a handler that raises in between would take it along.
            event = self._next(handle, 0)
            if event is not None:
                return event
            left = None if end is None else max(0, round((end - time.monotonic()) * 1000))
            if left == 0:
                return None
            self._home.wait(lambda queue: int(lib.corering_queue_watch(queue, handle, 0)), left)

    def _next(self, handle: Any, longest: int) -> Optional[Event]:
        while True:
            changes, count, raw = self._taken
            if raw.version == 0 and check(lib.corering_watch_next(handle, longest, raw)) == lib.CORERING_END:
                return None
            gone = raw.flags & lib.CORERING_CHANGE_DELETED
            change = Change(
                bytes(ffi.buffer(raw.key, raw.key_len)) if raw.key_len else b"",
                None if gone else bytes(ffi.buffer(raw.value, raw.value_len)) if raw.value_len else b"",
                int(raw.version),
                from_unix_ms(raw.expires_at_ms),
                int(raw.keyspace),
            )
            changes[count:] = [change]
            if raw.flags & lib.CORERING_CHANGE_MORE:
                self._taken = (changes, count + 1, ffi.new("corering_change *"))
                continue
            event = Event(change.version, tuple(changes))
            self._taken = ([], 0, ffi.new("corering_change *"))
            return event

    @property
    def progress(self) -> int:
        """Everything up to this version was taken, also if nothing has changed for long: a watch from it loses nothing."""
        check(lib.corering_watch_progress(self._watch, self._version))
        return int(self._version[0])

    def close(self) -> None:
        """Ends it; who waits for it is told. A second close does nothing."""
        watch, self._watch = self._watch, ffi.NULL
        self._taken = ([], 0, ffi.new("corering_change *"))
        if watch != ffi.NULL:
            lib.corering_watch_free(watch)

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Event:
        try:
            event = self.next()
        except (ClosedError, InvalidHandleError):
            # The second if it was closed, also by another thread, before the call read the handle.
            raise StopIteration from None
        assert event is not None
        return event

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if getattr(self, "_watch", ffi.NULL) != ffi.NULL:
            self.close()


def new_watch(
    home: Home,
    key: Optional[BytesLike],
    prefix: Optional[BytesLike],
    since: Optional[int],
    limit_bytes: int,
    keyspace: int,
    keeps: Any = None,
) -> Watch:
    """`keeps` is an object that is to live as long as the watch's."""
    if key is not None and prefix is not None:
        raise ValueError("give a key or a prefix")
    options = ffi.new("corering_watch_options *")
    check(lib.corering_watch_options_init(options, ffi.sizeof("corering_watch_options")))
    watched = as_bytes(key if key is not None else prefix if prefix is not None else b"")
    kept = ffi.from_buffer(watched)
    options.keyspace, options.limit_bytes = keyspace, limit_bytes
    options.key, options.key_len = kept, len(watched)
    options.flags = 0 if key is not None else lib.CORERING_WATCH_PREFIX
    if since is not None:
        options.flags |= lib.CORERING_WATCH_FROM
        setattr(options, "from", since)
    handle = ffi.new("corering_watch **")
    check(lib.corering_watch_new(home.db, options, handle))
    return Watch(handle[0], home, keeps)
