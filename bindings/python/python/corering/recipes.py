"""Coordination recipes built from locks, ephemeral keys and watches: leader election, a read-write
lock, barriers, group membership and a service registry.

The recipes are short because they rely on the engine: lock queues are fair, a session's time to
live detects a dead member, fencing tokens stop a stale holder's writes, and a watch misses no
change.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Optional, Union

from .database import Database
from .errors import CompactedError, DisconnectedError, Error, LaggedError
from .locks import Lock, Session, lock_name
from .settings import BytesLike, as_bytes
from .watching import Event

#: A snapshot of several groups has a version below this.
_GROUP_VERSIONS_END = 1 << 48


class Mirror:
    """A local copy of the keys under a prefix, kept current by a watch. `entries` passes through
    every state in order, unless the watch ends. Then `next` reads all keys again. For one thread.
    """

    def __init__(self, db: Database, prefix: BytesLike) -> None:
        self._db, self._prefix = db, as_bytes(prefix)
        self._is_closed = False
        self._begin()

    def _begin(self) -> None:
        self._must_begin = True
        #: An event stays here until it is applied, so that an interruption does not lose it.
        self._event: Optional[Event] = None
        self._watch = self._db.watch(prefix=self._prefix)
        with self._db.snapshot() as view:
            self._seen = view.version
            self.entries: dict[bytes, bytes] = dict(view.scan(prefix=self._prefix))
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
            except DisconnectedError:
                self._must_begin = True
                raise
            if self._event is None:
                return False
            is_new = self._event.version > self._seen
            for change in self._event.changes if is_new else ():
                if change.is_range:
                    for key in list(filter(change.covers, self.entries)):
                        del self.entries[key]
                elif change.value is None:
                    self.entries.pop(change.key, None)
                else:
                    self.entries[change.key] = change.value
            self._event = None
            if is_new:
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

    def campaign(self, who: bytes, timeout: Optional[float] = None) -> Lock:
        """Waits to become the leader, and publishes `who` as its identity. Release the lock to
        resign, and guard every leader-only write with it.
        """
        lock = self._session.lock(self._name)
        lock.take(lock.wait_ms(True, timeout))
        try:
            # The key is deleted with the session that wrote it last, not with an earlier leader's.
            self._db.put(self._key, who, guard=lock, session=self._session)
        except BaseException:
            # The caller never gets the lock, so it could not resign.
            with contextlib.suppress(Error):
                lock.release()
            raise
        return lock

    def resign(self, lock: Lock) -> None:
        """Gives up the leadership. There is no leader until the next candidate takes over."""
        self._db.delete(self._key, guard=lock)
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
    that dies counts as having left.
    """

    def __init__(self, db: Database, session: Session, name: Union[str, BytesLike], parties: int) -> None:
        self._db, self._session, self._parties = db, session, parties
        self._prefix = lock_name(name) + b"/party/"
        self._mirror: Optional[Mirror] = None
        self._own_key = b""

    def enter(self, timeout: Optional[float] = None) -> bool:
        """Waits until all participants have entered. Returns false on timeout. A participant that
        times out just as the last one arrives may have been counted.
        """
        end = None if timeout is None else time.monotonic() + timeout
        self._end_round()
        mirror = Mirror(self._db, self._prefix)
        self._own_key, _ = self._db.put_sequential(self._prefix, b"", session=self._session)
        # The mirror sees every state, including the one in which all had arrived and none had left.
        while self._own_key not in mirror.entries or len(mirror.entries) < self._parties:
            left = None if end is None else end - time.monotonic()
            if (left is not None and left <= 0) or not mirror.next(left):
                self._db.delete(self._own_key)
                mirror.close()
                return False
        self._round = set(mirror.entries)
        self._mirror = mirror
        return True

    def leave(self, timeout: Optional[float] = None) -> bool:
        """Waits until all participants that entered together have left. Returns false on timeout, and
        can then be called again.
        """
        if self._mirror is None:
            raise ValueError("leave() requires a successful enter()")
        end = None if timeout is None else time.monotonic() + timeout
        self._db.delete(self._own_key)
        while self._round & self._mirror.entries.keys():
            if not self._mirror.next(None if end is None else max(end - time.monotonic(), 0)):
                return False
        self._end_round()
        return True

    def _end_round(self) -> None:
        if self._mirror is not None:
            self._mirror.close()
            self._mirror = None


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
        return dict(self._db.scan(prefix=self._prefix))

    def watch(self, timeout: Optional[float] = None) -> Iterator[dict[bytes, bytes]]:
        """Yields the members, now and after each change. Stops after `timeout` seconds without a
        change.
        """
        return _states(self._db, self._prefix, timeout)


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
        return _strip_prefix(self._service_prefix(service), dict(self._db.scan(prefix=self._service_prefix(service))))

    def watch(self, service: Union[str, BytesLike], timeout: Optional[float] = None) -> Iterator[dict[bytes, bytes]]:
        """Yields the instances, now and after each change. Stops after `timeout` seconds without a
        change.
        """
        prefix = self._service_prefix(service)
        return (_strip_prefix(prefix, state) for state in _states(self._db, prefix, timeout))


def _states(db: Database, prefix: bytes, timeout: Optional[float]) -> Iterator[dict[bytes, bytes]]:
    with Mirror(db, prefix) as mirror:
        yield dict(sorted(mirror.entries.items()))
        while mirror.next(timeout):
            yield dict(sorted(mirror.entries.items()))


def _strip_prefix(prefix: bytes, entries: dict[bytes, bytes]) -> dict[bytes, bytes]:
    return {key[len(prefix) :]: value for key, value in entries.items()}
