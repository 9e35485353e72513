"""Listings of a database's sessions and locks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Optional

from ._native import ffi, lib
from .errors import check

_MODE_NAMES = {
    lib.CORERING_LOCK_EXCLUSIVE: "exclusive",
    lib.CORERING_LOCK_SHARED: "shared",
    lib.CORERING_LOCK_SEMAPHORE: "semaphore",
}


@dataclass(frozen=True)
class SessionInfo:
    """A live session."""

    id: int
    label: bytes
    ttl: float
    #: Seconds until it expires without a keep-alive.
    left: float


@dataclass(frozen=True)
class LockEntry:
    """A lock that is held or waited for."""

    name: bytes
    #: The number of holders and of waiters.
    holders: int
    waiters: int


@dataclass(frozen=True)
class LockPart:
    """A session that holds a lock or waits for it."""

    session: int
    #: A holder's fencing token; None for a waiter.
    token: Optional[int]
    mode: str
    permits: int
    units: int
    #: The session's reentrant hold count.
    count: int
    #: For a holder: seconds left on its lease; None if it lasts as long as the session.
    left: Optional[float]
    #: For a waiter: seconds waited so far.
    waited: float


def fetch_array(kind: str, call: Any) -> list[Any]:
    """Returns the array that `call` fills, retrying with a larger one until everything fits. The elements
    are copies, because an array's element does not keep the array alive.
    """
    capacity, count = 16, ffi.new("size_t *")
    while True:
        array = ffi.new(f"{kind}[]", capacity)
        if check(call(array, capacity, count)) != lib.CORERING_BUFFER_TOO_SMALL:
            return [ffi.new(f"{kind} *", array[at])[0] for at in range(count[0])]
        capacity = int(count[0])


def session_list(db: Any) -> list[SessionInfo]:
    found = fetch_array("corering_session_info", lambda *array: lib.corering_session_list(db, *array))
    return [
        SessionInfo(raw.id, bytes(ffi.buffer(raw.label, raw.label_len)), raw.ttl_ms / 1000, raw.left_ms / 1000)
        for raw in found
    ]


def lock_list(db: Any) -> list[LockEntry]:
    locks: list[LockEntry] = []
    page = ffi.new("corering_lock_entry[]", 64)
    count, cursor = ffi.new("size_t *"), ffi.new("uint64_t *")
    while True:
        check(lib.corering_lock_scan(db, cursor[0], page, 64, count, cursor))
        found = (page[at] for at in range(count[0]))
        locks.extend(LockEntry(bytes(ffi.buffer(raw.name, raw.name_len)), raw.holders, raw.waiters) for raw in found)
        if cursor[0] == 0:
            return locks


def lock_info(db: Any, name: bytes) -> list[LockPart]:
    found = fetch_array("corering_lock_part", lambda *array: lib.corering_lock_info(db, name, len(name), *array))
    return [
        LockPart(
            raw.session,
            raw.token or None,
            _MODE_NAMES.get(raw.mode, "unknown"),
            raw.permits,
            raw.units,
            raw.count,
            None if raw.token == 0 or raw.left_ms == lib.CORERING_WAIT_FOREVER else raw.left_ms / 1000,
            raw.waited_ms / 1000,
        )
        for raw in found
    ]
