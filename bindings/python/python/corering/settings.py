"""Option and result types: durability, conditions, durations, guards and statistics."""

from __future__ import annotations

import datetime
import math
import operator
import os
import re
import weakref
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Optional, Protocol, Union, cast

from ._native import ffi, lib
from .errors import error
from .warning import warn

#: The types accepted as bytes.
BytesLike = Union[bytes, bytearray, memoryview]


def as_bytes(data: BytesLike) -> bytes:
    """Converts to bytes. Rejects str, because the encoding is the program's choice."""
    if isinstance(data, bytes):
        return data
    if isinstance(data, (bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"bytes are needed, not {type(data).__name__}; encode text first")


class Buffer(Protocol):
    """The types accepted as a value: any object with the buffer protocol, such as a NumPy array."""

    def __buffer__(self, flags: int, /) -> memoryview: ...


def as_value(data: Buffer) -> bytes:
    """Converts a value to bytes. The elements of an array are stored in C order."""
    if isinstance(data, bytes):
        return data
    try:
        # NumPy's text scalars are both str and buffers.
        view = None if isinstance(data, str) else memoryview(data)
    except TypeError:
        view = None
    if view is None:
        raise TypeError(f"bytes are needed, not {type(data).__name__}; encode text first")
    with view:
        # In the format of a structure, field names stand between colons.
        if "O" in "".join(view.format.split(":")[::2]):
            raise TypeError("bytes are needed, not an array of references to objects")
        return view.tobytes()


class _KeysAndItems(Protocol):
    def keys(self) -> Iterable[bytes]: ...
    def __getitem__(self, key: bytes, /) -> Buffer: ...


_Pairs = Iterable[tuple[BytesLike, Buffer]]

#: What `dict.update` takes: a mapping, or pairs of key and value.
Entries = Union[_KeysAndItems, _Pairs]

#: Stands for a default that was not given.
RAISES: Any = object()


def pairs(entries: Any) -> _Pairs:
    """Iterates over `Entries`."""
    if hasattr(entries, "items"):
        return cast(_Pairs, entries.items())
    if hasattr(entries, "keys"):
        return ((key, entries[key]) for key in entries.keys())  # noqa: SIM118 (it may not be iterable)
    return cast(_Pairs, entries)


def as_path(path: Union[str, os.PathLike[str]], refused_schemes: Sequence[bytes] = ()) -> bytes:
    """Encodes a path for the library. Warns of `host:port` and of a URL, unless the library refuses its scheme."""
    directory = os.fsencode(path)
    if b"\0" in directory:
        raise ValueError(f"the path {path!r} has a zero byte")
    advice = "but is used as a local path; begin it with ./ if that is intended. For a server, use corering.connect('corering://host:port')"
    if (url := re.match(rb"([A-Za-z][A-Za-z0-9+.-]*)://", directory)) and url[1] not in refused_schemes:
        # Without the rest of the URL, which may hold a password.
        warn(f"the path {url[0].decode()}... looks like a URL, {advice}")
    elif address := re.fullmatch(rb"(?:[^/]*[@,])?((?:[A-Za-z0-9.-]+|\[[0-9A-Fa-f:]+\]):[0-9]{4,5})", directory):
        warn(f"the path ...{address[1].decode()} looks like a server's address, {advice}")
    return directory


class NamedKeyspace:
    """The identity of a named keyspace: the base of `Keyspace` and `AsyncKeyspace`."""

    def __init__(self, db: Any, name: str, number: int) -> None:
        self._db = db
        self.name = name
        #: Its number, as in `Change.keyspace`. It stays the same until the keyspace is dropped.
        self.number = number

    def __repr__(self) -> str:
        return f"<corering.{type(self).__name__} {self.name!r}>"


#: A named keyspace, or a keyspace number.
KeyspaceLike = Union[int, NamedKeyspace]


def keyspace_number(keyspace: KeyspaceLike, db: Any) -> int:
    """The number of a keyspace of the database handle `db`."""
    if type(keyspace) is int:
        return keyspace
    if isinstance(keyspace, NamedKeyspace):
        if keyspace._db != db:
            raise error(lib.CORERING_ERROR_INVALID_ARGUMENT, f"the keyspace {keyspace.name!r} belongs to another database object")
        return keyspace.number
    if not hasattr(keyspace, "__index__"):
        raise TypeError(f"keyspace is a number or the result of db.keyspace(name), not {keyspace!r}")
    return operator.index(keyspace)


def read_options(db: Any, keyspace: KeyspaceLike, snapshot: Any = ffi.NULL, flags: int = 0) -> Any:
    """A corering_read_options."""
    return ffi.new("corering_read_options *", [ffi.sizeof("corering_read_options"), keyspace_number(keyspace, db), 0, snapshot, flags])


@dataclass(frozen=True)
class Durability:
    """When a write is acknowledged. At every level, killing the process loses no acknowledged
    write.
    """

    level: int
    interval_ms: int = 0

    @staticmethod
    def sync() -> Durability:
        """Once it is durable on disk."""
        return Durability(lib.CORERING_DURABILITY_SYNC)

    @staticmethod
    def interval(seconds: float) -> Durability:
        """At once; durable within `seconds`."""
        return Durability(lib.CORERING_DURABILITY_INTERVAL, max(1, round(seconds * 1000)))

    @staticmethod
    def none() -> Durability:
        """At once; durable when a later sync covers it."""
        return Durability(lib.CORERING_DURABILITY_NONE)


#: A level, or the name of one that needs no number: "sync" or "none".
DurabilityLike = Union[Durability, str]


def as_durability(given: DurabilityLike) -> Durability:
    if isinstance(given, Durability):
        return given
    if given == "sync":
        return Durability.sync()
    if given == "none":
        return Durability.none()
    raise ValueError(f"{given!r} is not a durability level: use 'sync', 'none', or Durability.interval(seconds)")


@dataclass(frozen=True)
class Condition:
    """What a conditional write requires of the current value."""

    kind: int
    expected: bytes = b""
    version_: int = 0

    @staticmethod
    def absent() -> Condition:
        """The key does not exist."""
        return Condition(lib.CORERING_IF_ABSENT)

    @staticmethod
    def present() -> Condition:
        """The key exists."""
        return Condition(lib.CORERING_IF_PRESENT)

    @staticmethod
    def equal(value: Buffer) -> Condition:
        """The value is exactly this."""
        return Condition(lib.CORERING_IF_EQUAL, as_value(value))

    @staticmethod
    def version(version: int) -> Condition:
        """The value was written by exactly this commit."""
        return Condition(lib.CORERING_IF_VERSION, b"", version)

    def fill(self, place: Any) -> Any:
        """Fills a corering_condition. The result must live as long as that is in use."""
        kept = ffi.from_buffer(self.expected)
        place.kind = self.kind
        place.expected = kept
        place.expected_len = len(self.expected)
        place.version = self.version_
        return kept


@dataclass(frozen=True)
class PutIf:
    """The outcome of a conditional write. True if it was written."""

    done: bool
    #: The commit version; if refused, the version of the current value, or 0 if there is none.
    version: int

    def __bool__(self) -> bool:
        return self.done


class Value(NamedTuple):
    """A value with its version and expiry."""

    data: bytes
    #: The commit that wrote it, for `Condition.version`.
    version: int
    #: When it expires.
    expires_at: Optional[datetime.datetime]


class Entry(NamedTuple):
    """A key and its value."""

    key: bytes
    value: bytes


class FullEntry(NamedTuple):
    """A key, and its value with version and expiry."""

    key: bytes
    value: Value


class Estimate(NamedTuple):
    """The approximate size of a range."""

    keys: int
    #: The total length of the keys and values, before compression.
    bytes: int


@dataclass(frozen=True)
class Stats:
    """Counters since the database was opened, and current gauges; see corering_stats in corering.h.
    """

    shards: int
    writes: int
    write_bytes: int
    flushes: int
    flushed_bytes: int
    checkpoints: int
    merges: int
    stalls: int
    undurable_bytes: int
    replay_bytes: int
    log_file_bytes: int
    memory_bytes: int
    sealed_memtables: int
    tables: int
    table_bytes: int
    waiting: int
    snapshots: int
    tx_begun: int
    tx_committed: int
    tx_rolled_back: int
    tx_aborted_changed: int
    tx_aborted_kept: int
    tx_aborted_wounded: int
    tx_aborted_too_old: int
    tx_failed: int
    tx_waits: int
    tx_open: int
    tx_oldest_ms: int
    tx_retried: int
    tx_age_ms_total: int
    tx_age_ms_max: int
    lock_sessions: int
    lock_names: int
    lock_holds: int
    lock_waiters: int
    lock_grants: int
    lock_refused: int
    lock_waits: int
    lock_wait_ms_total: int
    lock_wait_ms_max: int
    lock_timeouts: int
    lock_cancelled: int
    lock_deadlocks: int
    lock_expired: int
    lock_orphaned: int
    lock_fenced: int
    backup_lost_ranges: int = 0
    keep_log_gap: int = 0
    keep_log_lag_ms: int = 0


@dataclass(frozen=True)
class Restored:
    """The recovery point of a restore: every commit of the original up to `version`, which was its
    state at `time`.
    """

    version: int
    time: datetime.datetime


#: A duration. A plain number is in seconds.
Span = Union[float, datetime.timedelta]


#: A thousand years. A longer duration comes from wrong units or a bad subtraction.
SPAN_SECONDS_MAX = 1000 * 366 * 86400


def seconds_of(span: Span, what: str) -> float:
    """Converts a duration to seconds. `what` names it in the error for a wrong type."""
    if isinstance(span, datetime.timedelta):
        return span.total_seconds()
    # Any kind of number, such as a Decimal or one of NumPy's; text has no `__float__`.
    if hasattr(span, "__float__"):
        return float(span)
    raise TypeError(f"{what} is a number of seconds or a timedelta, not {span!r}")


def milliseconds(span: Span, what: str = "ttl") -> int:
    """Converts a positive duration to milliseconds."""
    seconds = seconds_of(span, what)
    if not 0 < seconds <= SPAN_SECONDS_MAX:
        raise ValueError(f"{what} is {span}; give more than zero seconds and at most a thousand years")
    return max(1, round(seconds * 1000))


def wait_ms(timeout: Optional[Span], what: str = "timeout") -> int:
    """Converts a timeout to milliseconds. None waits forever; zero does not wait."""
    if timeout is None:
        return int(lib.CORERING_WAIT_FOREVER)
    seconds = seconds_of(timeout, what)
    if math.isnan(seconds):
        raise ValueError(f"{what} is {timeout}")
    return int(lib.CORERING_WAIT_FOREVER) if seconds > SPAN_SECONDS_MAX else max(0, math.ceil(seconds * 1000))


def unix_ms(at: datetime.datetime) -> int:
    if not isinstance(at, datetime.datetime):
        raise TypeError(f"expires_at is a datetime with a time zone, not {at!r}; for seconds from now give ttl")
    if at.tzinfo is None:
        raise ValueError("expires_at needs a time zone, such as datetime.now(timezone.utc) has")
    return max(1, round(at.timestamp() * 1000))


def from_unix_ms(ms: int) -> Optional[datetime.datetime]:
    if ms == 0:
        return None
    epoch = datetime.datetime(1970, 1, 1, tzinfo=datetime.timezone.utc)
    try:
        return epoch + datetime.timedelta(milliseconds=ms)
    except OverflowError:
        return datetime.datetime.max.replace(tzinfo=datetime.timezone.utc)


class Guard(Protocol):
    """A lock that a write depends on: its name and fencing token. `Lock` implements this."""

    @property
    def name(self) -> bytes: ...
    @property
    def token(self) -> int: ...


#: One guard, or several that must all hold.
Guards = Union[Guard, Sequence[Guard]]

class SessionLike(Protocol):
    """A session that owns ephemeral keys. `Session` implements this."""

    _key: Any


#: Keeps alive the objects that an options struct points to.
_kept: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()


def guard_list(guard: Optional[Guards]) -> list[Guard]:
    return [] if guard is None else list(guard) if isinstance(guard, Sequence) else [guard]


def guards_of(guard: Guards) -> tuple[Any, int, Any]:
    """Returns an array of corering_guard, its length, and the objects that must live as long as it
    is in use.
    """
    given = guard_list(guard)
    guards = ffi.new("corering_guard[]", len(given))
    names = [ffi.from_buffer(one.name) for one in given]
    for place, one, name in zip(guards, given, names):
        place.name, place.name_len, place.token = name, len(one.name), one.token
    return guards, len(given), names


def _put_guards(options: Any, guard: Guards) -> None:
    guards, count, names = guards_of(guard)
    options.guards, options.guards_len = guards, count
    _kept[options] = (guards, names)


def write_options(
    ttl: Optional[Span],
    expires_at: Optional[datetime.datetime],
    durability: Optional[DurabilityLike],
    keyspace: int,
    guard: Optional[Guards] = None,
    session: Optional[SessionLike] = None,
) -> Any:
    """A corering_write_options; null if all of it is the default."""
    if ttl is None and expires_at is None and durability is None and keyspace == 0 and guard is None and session is None:
        return ffi.NULL
    options = ffi.new("corering_write_options *")
    lib.corering_write_options_init(options, ffi.sizeof("corering_write_options"))
    options.keyspace = keyspace
    if ttl is not None:
        options.ttl_ms = milliseconds(ttl)
    if expires_at is not None:
        options.expires_at_ms = unix_ms(expires_at)
    if durability is not None:
        level = as_durability(durability)
        options.durability = level.level
        options.interval_ms = level.interval_ms
    if guard is not None:
        _put_guards(options, guard)
    if session is not None:
        options.session = session._key
        _kept.setdefault(options, ())
        _kept[options] = (_kept[options], session)
    return options
