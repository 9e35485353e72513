"""Coordination recipes built from locks, ephemeral keys and watches: leader election, a read-write
lock, barriers, group membership and a service registry.

The recipes are short because they rely on the engine: lock queues are fair, a session's time to
live detects a dead member, fencing tokens stop a stale holder's writes, and a watch misses no
change.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import time
from collections.abc import Iterator
from typing import Callable, Optional, TypeVar, Union

from .database import Database
from .deadlines import cleans_up, deadline
from .errors import CompactedError, DeniedError, DisconnectedError, Error, LaggedError, NoSessionError
from .locks import Lock, Session, lock_name
from .settings import BytesLike, as_bytes
from .snapshot import Snapshot
from .transactions import Transaction
from .warning import warn
from .watching import Event

#: A snapshot of several groups has a version below this.
_GROUP_VERSIONS_END = 1 << 48
_READ_ATTEMPTS = 5

_S = TypeVar("_S")
_T = TypeVar("_T")


def _read_whole(begin: Callable[[], contextlib.AbstractContextManager[_S]], read: Callable[[_S], _T]) -> _T:
    """Starts over if a snapshot or scan ends with its connection. In an outage, `begin` raises."""
    for _ in range(_READ_ATTEMPTS - 1):
        with begin() as source, contextlib.suppress(DisconnectedError):
            return read(source)
    with begin() as source:
        return read(source)


def _entries(db: Database, prefix: bytes) -> dict[bytes, bytes]:
    return _read_whole(lambda: db.scan(prefix=prefix), lambda scan: dict(scan))


def _is_nested(prefix: bytes, key: bytes) -> bool:
    return b"/" in key[len(prefix) :]


class Mirror:
    """A local copy of the keys under a prefix, kept current by a watch. `entries` passes through
    every state in order, unless the watch ends. Then `next` reads all keys again. For one thread.

    Unless `recursive`, it omits the keys that have a slash after the prefix.
    """

    def __init__(self, db: Database, prefix: BytesLike, *, recursive: bool = True) -> None:
        self._db, self._prefix, self._is_recursive = db, as_bytes(prefix), recursive
        self._is_closed = False
        self._begin()

    def _admits(self, key: bytes) -> bool:
        return self._is_recursive or not _is_nested(self._prefix, key)

    def _read(self, view: Snapshot) -> tuple[int, dict[bytes, bytes]]:
        return view.version, {key: value for key, value in view.scan(prefix=self._prefix) if self._admits(key)}

    def _begin(self) -> None:
        self._must_begin = True
        #: An event stays here until it is applied, so that an interruption does not lose it.
        self._event: Optional[Event] = None
        self._watch = self._db.watch(prefix=self._prefix)
        self._seen, self.entries = _read_whole(self._db.snapshot, self._read)
        if self._seen < _GROUP_VERSIONS_END:
            # Events cannot be compared with that version, but a watch can start from it.
            with self._watch:
                self._watch = self._db.watch(prefix=self._prefix, since=self._seen)
        self._must_begin = False

    def next(self, timeout: Optional[float] = None) -> bool:
        """Waits for the next change and applies it. Returns false on timeout."""
        end = None if timeout is None else time.monotonic() + timeout
        while self._is_closed or not self._must_begin:
            try:
                if self._event is None:
                    self._event = self._watch.next(None if end is None else max(0.0, end - time.monotonic()))
            except LaggedError:
                lagged = self._watch
                self._watch = self._db.watch(prefix=self._prefix, since=lagged.progress)
                lagged.close()
                continue
            except CompactedError:
                self._must_begin = True
                continue
            except (DeniedError, DisconnectedError):
                self._must_begin = True
                raise
            if self._event is None:
                return False
            is_new = self._event.version > self._seen
            changes = [change for change in self._event.changes if is_new and (change.is_range or self._admits(change.key))]
            for change in changes:
                if change.is_range:
                    for key in list(filter(change.covers, self.entries)):
                        del self.entries[key]
                elif change.value is None:
                    self.entries.pop(change.key, None)
                else:
                    self.entries[change.key] = change.value
            self._event = None
            if changes:
                return True
        self._watch.close()
        self._begin()
        return True

    def close(self) -> None:
        self._is_closed = True
        self._watch.close()

    def __enter__(self) -> Mirror:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Election:
    """Leader election: one leader at a time among the candidates for a name, in order of arrival.
    """

    def __init__(self, db: Database, session: Session, name: Union[str, BytesLike]) -> None:
        self._db, self._session = db, session
        self._name = lock_name(name)
        self._key = self._name + b"/leader"
        self._published_token = 0
        #: The locks that `campaign` has returned with that token.
        self._campaigns: list[Lock] = []

    def campaign(self, who: bytes, timeout: Optional[float] = None) -> Lock:
        """Waits to become the leader, and publishes `who` as its identity. Guard every leader-only
        write with the returned lock, which is already held; for a `with` block, use `leading`.

        The lock is reentrant, so each campaign of a session needs its own `resign`.
        """
        lock = self._session.lock(self._name)
        lock.take(lock.wait_ms(True, timeout))
        try:
            # The key is deleted with the session that wrote it last, not with an earlier leader's.
            self._db.put(self._key, who, guard=lock, session=self._session)
        except BaseException:
            # The caller never gets the lock, so it could not resign.
            with contextlib.suppress(Error), deadline(1):
                if lock.token != self._published_token:
                    self._db.delete(self._key, guard=lock)
            with contextlib.suppress(Error):
                lock.release()
            raise
        self._campaigns = [*(other for other in self._campaigns if other.held and other.token == lock.token), lock]
        self._published_token = lock.token
        return lock

    def resign(self, lock: Lock) -> None:
        """Gives up the leadership. There is no leader until the next candidate takes over."""
        self._db.delete(self._key, guard=lock)
        lock.release()
        self._campaigns = [other for other in self._campaigns if other.held]
        if self._campaigns:
            warn("the session has won another campaign of this election, so nobody is elected until it resigns from that too")

    @contextlib.contextmanager
    def leading(self, who: bytes, timeout: Optional[float] = None) -> Iterator[Lock]:
        """Campaigns, and resigns at the end of the `with` block."""
        lock = self.campaign(who, timeout)
        try:
            yield lock
        finally:
            try:
                cleans_up(self.resign)(lock)
            finally:
                # Unlike the delete of the key, a release goes on in the background after a timeout.
                if lock.held:
                    with contextlib.suppress(Error):
                        lock.release()

    def leader(self) -> Optional[bytes]:
        """The current leader, or None. One that released its lock without `resign` is shown until
        the next takes over.
        """
        return self._db.get(self._key)

    def observe(self, timeout: Optional[float] = None) -> Iterator[Optional[bytes]]:
        """Yields the leader, now and after each change. Stops after `timeout` seconds without a
        change.
        """
        with Mirror(self._db, self._key) as mirror:
            last = mirror.entries.get(self._key)
            yield last
            while mirror.next(timeout):
                leader = mirror.entries.get(self._key)
                if leader != last:
                    last = leader
                    yield leader


class ReadWriteLock:
    """Many readers or one writer. Writers do not starve: later readers wait behind them. A reader's
    lock has `upgrade`.
    """

    def __init__(self, session: Session, name: Union[str, BytesLike]) -> None:
        self._session, self._name = session, lock_name(name)

    def read(self, timeout: Optional[float] = None) -> Lock:
        """The readers' lock, not yet acquired: use it in a `with` block."""
        return self._session.lock(self._name, mode="shared", timeout=timeout)

    def write(self, timeout: Optional[float] = None) -> Lock:
        """The writer's lock, not yet acquired: use it in a `with` block."""
        return self._session.lock(self._name, timeout=timeout)


class Barrier:
    """A barrier that blocks all waiters until its holder, in any session, opens it or dies."""

    def __init__(self, name: Union[str, BytesLike]) -> None:
        self._name = lock_name(name)

    def close(self, keeper: Session) -> Lock:
        """Closes the barrier until the returned lock is released."""
        lock = keeper.lock(self._name)
        lock.acquire()
        return lock

    def wait(self, waiter: Session, timeout: Optional[float] = None) -> bool:
        """Waits until the barrier is open. Returns false on timeout."""
        lock = waiter.lock(self._name, mode="shared", timeout=timeout)
        if not lock.acquire():
            return False
        lock.release()
        return True


class DoubleBarrier:
    """A double barrier: `parties` participants enter together and leave together. A participant
    that dies counts as present until its session ends, and then as having left; so restart one only after
    its session's ttl. After an exception, repeat the call. A new participant also counts those that are
    inside; from its second round on, it counts only those that wait.
    """

    # A participant's key is empty while it waits. It then has a mark and the participants of its round,
    # and stays until all of them have left. So one that has missed changes still learns that it may pass.
    _INSIDE, _LEFT = b"+", b"-"

    #: Seconds for which the own key may be missing before it is written again.
    _RECHECK = 1.0

    def __init__(self, db: Database, session: Session, name: Union[str, BytesLike], parties: int) -> None:
        self._db, self._session, self._parties = db, session, parties
        self._prefix = lock_name(name) + b"/party/"
        self._mirror: Optional[Mirror] = None
        self._name = b""
        self._round: list[bytes] = []
        self._has_left = False
        self._is_new = True

    def enter(self, timeout: Optional[float] = None) -> bool:
        """Waits until all participants have entered. Returns false on timeout, and has then not been
        counted, provided that the users may run transactions. Raises `NoSessionError` if the session ends.
        """
        end = math.inf if timeout is None else time.monotonic() + timeout
        if self._mirror is not None:
            self._withdraw()
        # A repeated call writes the same key, because the first may have written it.
        self._name = self._name or os.urandom(10).hex().encode()
        own_key, recheck_at = self._prefix + self._name, -math.inf
        with contextlib.ExitStack() as unless_entered:
            mirror = unless_entered.enter_context(Mirror(self._db, self._prefix, recursive=False))
            while True:
                is_missing = own_key not in mirror.entries
                if recheck_at == -math.inf or (is_missing and time.monotonic() >= recheck_at):
                    self._db.put(own_key, b"", session=self._session)
                    recheck_at = time.monotonic() + self._RECHECK
                self._round, self._has_left = self._listed_round(mirror.entries), False
                left = end - time.monotonic()
                if not self._round and (left <= 0 or self._new_round(mirror.entries)):
                    self._round = self._settle(mirror, withdraws=left <= 0)
                if self._round:
                    break
                if left <= 0:
                    self._name = b""
                    return False
                mirror.next(min(left, self._RECHECK))
            self._mark(self._INSIDE)
            unless_entered.pop_all()
        self._mirror, self._is_new = mirror, False
        return True

    def leave(self, timeout: Optional[float] = None) -> bool:
        """Waits until all participants that entered together have left. Returns false on timeout, and
        can then be called again.
        """
        if self._mirror is None:
            raise ValueError("leave() requires a successful enter()")
        end = math.inf if timeout is None else time.monotonic() + timeout
        if not self._has_left:
            with contextlib.suppress(NoSessionError):
                self._mark(self._LEFT)
            self._has_left = True
        while not self._have_all_left(self._mirror):
            left = max(end - time.monotonic(), 0)
            if not self._mirror.next(min(left, self._RECHECK)) and left <= self._RECHECK:
                return False
        self._withdraw()
        return True

    def _have_all_left(self, mirror: Mirror) -> bool:
        keys = [self._prefix + name for name in self._round]
        if any(mirror.entries.get(key, self._LEFT)[:1] != self._LEFT for key in keys):
            return False
        # With several groups, the mirror can learn of the round before it learns of a participant's key.
        missing = (self._db.get(key) for key in keys if key not in mirror.entries)
        return all(mark is None or mark[:1] == self._LEFT for mark in missing)

    def _mark(self, mark: bytes) -> None:
        self._db.put(self._prefix + self._name, mark + b" ".join(self._round), session=self._session)

    def _settle(self, mirror: Mirror, *, withdraws: bool) -> list[bytes]:
        try:
            return self._db.transact(functools.partial(self._decide, withdraws=withdraws))
        except DeniedError:
            if not (found := self._new_round(mirror.entries)):
                self._db.delete(self._prefix + self._name)
            return found

    def _decide(self, tx: Transaction, *, withdraws: bool) -> list[bytes]:
        """Returns the round, or none. Rounds begin and participants withdraw only here, so none is counted and gives up too."""
        own_key = self._prefix + self._name
        entries = {key: listed for key, listed in tx.scan(prefix=self._prefix) if not _is_nested(self._prefix, key)}
        if found := self._listed_round(entries):
            return found
        if found := self._new_round(entries):
            tx.put(own_key, self._INSIDE + b" ".join(found), session=self._session)
        elif withdraws:
            tx.delete(own_key)
        return found

    def _listed_round(self, entries: dict[bytes, bytes]) -> list[bytes]:
        """The round in which this participant was counted, or none."""
        return next((listed[1:].split() for listed in entries.values() if self._name in listed), [])

    def _new_round(self, entries: dict[bytes, bytes]) -> list[bytes]:
        """The participants with which this one may begin a round, or none."""
        counted = (b"", self._INSIDE) if self._is_new else (b"",)
        present = [key[len(self._prefix) :] for key, listed in entries.items() if listed[:1] in counted]
        return present if self._name in present and len(present) >= self._parties else []

    def _withdraw(self) -> None:
        self._db.delete(self._prefix + self._name)
        mirror, self._mirror, self._name = self._mirror, None, b""
        if mirror is not None:
            mirror.close()


class Group:
    """Group membership. Members join with some data, and are removed when they leave or their
    session ends.
    """

    def __init__(self, db: Database, name: Union[str, BytesLike]) -> None:
        self._db = db
        self._prefix = lock_name(name) + b"/member/"

    def join(self, session: Session, about: BytesLike = b"") -> bytes:
        """Joins; returns the member's key, for `leave`."""
        key, _ = self._db.put_sequential(self._prefix, about, session=session)
        return key

    def leave(self, member: bytes) -> bool:
        """Leaves the group. Returns false if the member was already gone."""
        return self._db.delete(member)

    def members(self) -> dict[bytes, bytes]:
        """Returns the members' keys and data, in the order in which they joined."""
        return {key: about for key, about in _entries(self._db, self._prefix).items() if not _is_nested(self._prefix, key)}

    def watch(self, timeout: Optional[float] = None) -> Iterator[dict[bytes, bytes]]:
        """Yields the members, now and after each change. Stops after `timeout` seconds without a
        change.
        """
        return _states(self._db, self._prefix, timeout, recursive=False)


class Registry:
    """Service discovery: the addresses of each service's live instances."""

    def __init__(self, db: Database, name: Union[str, BytesLike] = b"services") -> None:
        self._db = db
        self._prefix = lock_name(name) + b"/"

    def _service_prefix(self, service: Union[str, BytesLike]) -> bytes:
        given = lock_name(service)
        if b"/" in given:
            raise ValueError("a service name must not contain a slash")
        return self._prefix + given + b"/"

    def register(self, session: Session, service: Union[str, BytesLike], instance: Union[str, BytesLike], at: BytesLike) -> None:
        """Registers an instance's address. Registering it again replaces the address."""
        self._db.put(self._service_prefix(service) + lock_name(instance), at, session=session)

    def withdraw(self, service: Union[str, BytesLike], instance: Union[str, BytesLike]) -> bool:
        """Removes an instance. Returns false if it was already gone."""
        return self._db.delete(self._service_prefix(service) + lock_name(instance))

    def discover(self, service: Union[str, BytesLike]) -> dict[bytes, bytes]:
        """Returns the instances of a service and their addresses."""
        return _strip_prefix(self._service_prefix(service), _entries(self._db, self._service_prefix(service)))

    def watch(self, service: Union[str, BytesLike], timeout: Optional[float] = None) -> Iterator[dict[bytes, bytes]]:
        """Yields the instances, now and after each change. Stops after `timeout` seconds without a
        change.
        """
        prefix = self._service_prefix(service)
        return (_strip_prefix(prefix, state) for state in _states(self._db, prefix, timeout, recursive=True))


def _states(db: Database, prefix: bytes, timeout: Optional[float], *, recursive: bool) -> Iterator[dict[bytes, bytes]]:
    with Mirror(db, prefix, recursive=recursive) as mirror:
        yield dict(sorted(mirror.entries.items()))
        while mirror.next(timeout):
            yield dict(sorted(mirror.entries.items()))


def _strip_prefix(prefix: bytes, entries: dict[bytes, bytes]) -> dict[bytes, bytes]:
    return {key[len(prefix) :]: value for key, value in entries.items()}
