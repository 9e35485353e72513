"""Sessions, and the locks that they hold."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
import weakref
from dataclasses import dataclass
from typing import Any, Callable, NamedTuple, Optional, Union

from ._native import ffi, lib
from .deadlines import cleans_up, has_deadline
from .errors import (
    ClosedError,
    DeniedError,
    Error,
    LockHeldError,
    LockNotYetError,
    LockTimeoutError,
    NoSessionError,
    NotHeldError,
    WrongTokenError,
    check,
    error,
)
from .greenlets import current_id
from .holding import Blocks, Hold, Parties, Tenure, Upgrade
from .home import Home
from .keeping import KeepAlive
from .looking import LockEntry as LockEntry
from .looking import LockPart as LockPart
from .looking import SessionInfo as SessionInfo
from .looking import lock_info as lock_info
from .looking import lock_list as lock_list
from .looking import session_list as session_list
from .messages import logger
from .settings import BytesLike, DurabilityLike, Span, as_bytes, as_durability, milliseconds, seconds_of, wait_ms
from .warning import warn

#: How a lock is taken: "exclusive" or "shared".
_MODES = {"exclusive": lib.CORERING_LOCK_EXCLUSIVE, "shared": lib.CORERING_LOCK_SHARED}

#: The time to live of the sessions that a database creates for its locks.
DEFAULT_TTL = 10.0

_SHARE_LOST = "the shared lock was lost before the upgrade and is not held; acquire it again"
_AMBIGUOUS = "several threads acquire this lock object, so another thread may get the wrong hold; call db.lock for each hold"

#: A hold count that no release reports.
_NOT_CALLED = 0xFFFF_FFFF

#: The hold to release, if there is one, and the blocks that stay open.
_Choice = tuple[Optional[Hold], list[Hold]]


class SessionKey(NamedTuple):
    """The credentials for resuming a session, in this process or in another after the database is
    reopened. Keep them secret.
    """

    id: int
    secret: bytes

    def __repr__(self) -> str:
        return f"SessionKey(id={self.id}, secret=<hidden>)"


@dataclass(frozen=True)
class Loss:
    """A hold that ended without being released: its lease expired, or its session ended."""

    name: bytes
    #: The fencing token, which no longer permits writes.
    token: int


def lock_name(name: Union[str, BytesLike]) -> bytes:
    """Converts a lock name to bytes. A str is encoded as UTF-8."""
    return name.encode() if isinstance(name, str) else as_bytes(name)


class Session:
    """The owner of locks. Get one from `Database.session`; it ends with its `with` block, or on
    `close`.

    Its locks do not provide mutual exclusion between threads that share the session.
    """

    def __init__(self, home: Home, key: Any, ttl: float, keep_alive: bool, keeps: Any = None) -> None:
        self._home, self._db = home, home.db
        self._owner = keeps
        self._pid = os.getpid()
        self._key: Any = key
        self._keep_alive = KeepAlive(home.keep_alive_thread, key, ttl)
        #: Whether the session ends at the next open of the database.
        self._transient = False
        self._closed = False
        self._is_detached = False
        #: Losses that were fetched, but not returned because a signal handler raised.
        self._undelivered_losses: list[Loss] = []
        #: Its holds, by name.
        self._holds: dict[bytes, list[weakref.ref[Hold]]] = {}
        self._blocks: Blocks = {}
        # Bookkeeping of the session pool, `Parties`.
        self.uses, self.thread_bound, self.permits = 0, False, set[bytes]()
        if keep_alive:
            self._keep_alive.start()
        self._stop = weakref.finalize(self, self._keep_alive.stop)

    @property
    def key(self) -> SessionKey:
        """The credentials for `Database.session(key=…)`. Reading them makes a transient session
        outlive restarts, which waits for the disk.
        """
        if self._transient:
            with contextlib.suppress(NoSessionError, ClosedError):
                check(lib.corering_session_persist(self._db, self._key))
            self._transient = False
        high, low = self._key.secret
        return SessionKey(self._key.id, int(high).to_bytes(8, "big") + int(low).to_bytes(8, "big"))

    @property
    def is_inherited(self) -> bool:
        """Whether it belongs to the process that this one was forked from. Closing it then does nothing."""
        return self._pid != os.getpid()

    @property
    def id(self) -> int:
        return int(self._key.id)

    @property
    def lost(self) -> Optional[Error]:
        """The error with which the keep-alive failed, or None. See `Lock.lost`."""
        return self._keep_alive.lost or self._keep_alive.overdue()

    def next_loss(self, timeout: Optional[Span] = None) -> Optional[Loss]:
        """Waits for the next hold that the session lost. Returns None after `timeout` seconds.

        Losses are recorded from the first call. Raises `NoSessionError` once the session has ended,
        which loses all its holds.
        """
        longest = wait_ms(timeout)
        if longest == 0 or not self._home.must_poll():
            return self._take_loss(longest)
        end = None if timeout is None else time.monotonic() + longest / 1000
        while True:
            # Return it at once: a signal handler that raises in between would drop it.
            loss = self._take_loss(0)
            if loss is not None:
                return loss
            left = None if end is None else max(0, round((end - time.monotonic()) * 1000))
            if left == 0:
                return None
            self._home.wait(lambda queue: int(lib.corering_queue_lost(queue, self._key, 0)), left)

    def _take_loss(self, longest: int) -> Optional[Loss]:
        if self._undelivered_losses:
            return self._undelivered_losses.pop(0)
        raw = ffi.new("corering_loss *")
        loss: Optional[Loss] = None
        try:
            if check(lib.corering_session_lost(self._db, self._key, longest, raw)) == lib.CORERING_END:
                return None
            loss = Loss(bytes(ffi.buffer(raw.name, raw.name_len)), int(raw.token))
            return loss
        except BaseException:
            if raw.token:
                self._undelivered_losses.append(loss or Loss(bytes(ffi.buffer(raw.name, raw.name_len)), int(raw.token)))
            raise

    def _note_hold(self, hold: Hold, is_renewed: bool) -> None:
        name = hold.name
        # A program may drop a lock with a lease, and never release it.
        reference = weakref.ref(hold, lambda _: self._note_drop(name, is_renewed))
        with self._home.keep_alive_thread.lock:
            self._forget_hold(name, hold)
            self._holds.setdefault(name, []).append(reference)

    def _note_drop(self, name: bytes, was_renewed: bool) -> None:
        self._forget_hold(name)
        if was_renewed and self._keep_alive.is_active and not self.is_inherited:
            logger.warning("the lock %r expires after its ttl, because its object was dropped; keep the object until the release", name)

    def _forget_hold(self, name: bytes, hold: Optional[Hold] = None) -> None:
        with self._home.keep_alive_thread.lock:
            if others := [it for it in self._holds.get(name, ()) if it() not in (hold, None)]:
                self._holds[name] = others
            else:
                self._holds.pop(name, None)

    def _holds_on(self, name: bytes) -> list[Hold]:
        with self._home.keep_alive_thread.lock:
            return [hold for it in self._holds.get(name, ()) if (hold := it())]

    def _upgrade_of(self, name: bytes) -> Upgrade:
        return Upgrade([hold for hold in self._holds_on(name) if hold.was_shared])

    def _request_grant(self, name: bytes, options: Any, grant: Any) -> None:
        """Acquires a lock. `grant` has a token if it was granted, even if a signal handler raised
        afterwards.
        """
        if name not in self._holds:
            return self._await_grant(name, options, grant)
        with self._upgrade_of(name) as upgrade:
            try:
                return self._await_grant(name, options, grant)
            finally:
                upgrade.granted(int(grant.token), grant.count)

    def _await_grant(self, name: bytes, options: Any, grant: Any) -> None:
        try:
            if options.wait_ms == 0 or not self._home.must_poll():
                check(lib.corering_lock_acquire(self._db, self._key, name, len(name), options, grant))
            else:
                self._home.wait_for_lock(
                    lambda queue: int(lib.corering_queue_acquire(queue, self._key, name, len(name), options, 0)), grant
                )
        except NoSessionError:
            if not self._home.is_closing:
                raise
        if self._home.is_closing:
            raise error(lib.CORERING_ERROR_CLOSED, "the database is closed")

    @cleans_up
    def _release_grant(self, name: bytes, token: int) -> None:
        """Releases a grant that was never reported to the caller."""
        lib.corering_lock_release(self._db, self._key, name, len(name), token, ffi.NULL, ffi.NULL, ffi.NULL)

    def keep_alive(self) -> None:
        """Restarts the session's time to live. A thread does this automatically. With
        `keep_alive=False` the program must call it, and also `renew` the locks that have a ttl.
        """
        check(lib.corering_session_keep_alive(self._db, self._key))

    def lock(
        self,
        name: Union[str, BytesLike],
        *,
        mode: str = "exclusive",
        ttl: Optional[Span] = None,
        lease: Optional[Span] = None,
        timeout: Optional[Span] = None,
        blocking: bool = True,
        durability: Optional[DurabilityLike] = None,
    ) -> Lock:
        """Returns a lock of this session, not yet acquired; see `Database.lock`. It is reentrant
        for the session, from any thread.
        """
        return new_lock(self, name, mode, ttl, lease, timeout, blocking, durability)

    def semaphore(
        self,
        name: Union[str, BytesLike],
        permits: int,
        *,
        units: int = 1,
        ttl: Optional[Span] = None,
        lease: Optional[Span] = None,
        timeout: Optional[Span] = None,
        blocking: bool = True,
        durability: Optional[DurabilityLike] = None,
    ) -> Lock:
        """Returns a semaphore; see `Database.semaphore`. The session holds `units` of `permits`
        once, however often it acquires them.
        """
        return new_semaphore(self, name, permits, units, ttl, lease, timeout, blocking, durability)

    def detach(self) -> SessionKey:
        """Stops the keep-alive without ending the session, and returns its key for
        `Database.session(key=…)`.

        The session lives on for its time to live. So do its locks that have a ttl, which are not
        renewed until they are acquired again.
        """
        key = self.key
        self._is_detached = True
        self._closed = True
        self._stop()
        return key

    @cleans_up
    def close(self) -> None:
        """Ends the session, with all its holds and waits. A second close does nothing."""
        if not self._closed and not self.is_inherited:
            self._closed = True
            self._stop()
            check(lib.corering_session_end(self._db, self._key))

    def end_quietly(self) -> None:
        """Like `close`, but ignores errors, since the session may already have ended."""
        with contextlib.suppress(Error):
            self.close()

    def retire(self) -> None:
        """Like `close`, but in the background."""
        self._closed = True
        self._keep_alive.stop(ends_session=True)

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<corering.Session {self.id:016x}{', closed' if self._closed else ''}>"


class Lock:
    """A lock, held within `with lock:`, or from `acquire` to `release`. Pass it to a write as its
    `guard`.

    Threads may share a lock from `Database.lock`, like a `threading.Lock`: each thread has its own
    hold. A thread that passes the lock on to other threads needs an object of its own.
    """

    def __init__(
        self,
        of: Union[Session, Parties],
        name: bytes,
        mode: int,
        permits: int,
        units: int,
        ttl: Optional[Span],
        lease: Optional[Span],
        timeout: Optional[Span],
        blocking: bool,
        durability: Optional[DurabilityLike],
        keeps: Any = None,
    ) -> None:
        if timeout is not None and (seconds_of(timeout, "timeout") < 0 or not blocking):
            raise ValueError("timeout must not be negative, and requires blocking=True")
        if ttl is not None and lease is not None:
            raise ValueError("pass either ttl (renewed automatically) or lease (not renewed), not both")
        self.name = name
        self._session_source = of
        self._owner = keeps
        self._timeout, self._blocking = timeout, blocking
        #: The thread of the event loop, if a task has acquired it.
        self._loop_thread: Optional[threading.Thread] = None
        #: In the order in which they were taken.
        self._holds: list[Hold] = []
        #: It was released by ending its own session. Its token stays readable.
        self._is_released = False
        #: The hold of each open `with` block.
        self._open_blocks: list[Hold] = []
        #: The first two threads that have acquired it.
        self._acquirers: set[object] = set()
        # Reentrant, because of signal handlers.
        self._mutex = threading.RLock()
        self._options = ffi.new("corering_lock_options *")
        check(lib.corering_lock_options_init(self._options, ffi.sizeof("corering_lock_options")))
        self._options.mode, self._options.permits, self._options.units = mode, permits, units
        self._is_exclusive: bool = mode == lib.CORERING_LOCK_EXCLUSIVE
        #: The lease in seconds, which the keep-alive thread renews; None: no automatic renewal.
        self.ttl: Optional[float] = None
        if ttl is not None:
            self._options.lease_ms = milliseconds(ttl)
            self.ttl = self._options.lease_ms / 1000
        elif lease is not None:
            self._options.lease_ms = milliseconds(lease, "lease")
        if durability is not None:
            level = as_durability(durability)
            self._options.durability, self._options.interval_ms = level.level, level.interval_ms

    def _hold(self) -> Optional[Hold]:
        """The calling thread's hold, or else the latest one, since any thread may release the lock.
        """
        holds = list(self._holds)
        if isinstance(self._session_source, Parties) and len(holds) > 1:
            own_session, thread = self._session_source.current(), self._thread()
            holds.sort(key=lambda hold: (hold.session is own_session, hold.thread is thread))
        return holds[-1] if holds else None

    def _held(self) -> Hold:
        hold = self._hold()
        if hold is None:
            raise error(lib.CORERING_ERROR_NOT_HELD, "the lock was not acquired through this object")
        return hold

    def _thread(self) -> object:
        return self._session_source.thread() if isinstance(self._session_source, Parties) else None

    def _guarding_hold(self) -> Optional[Hold]:
        """A thread without a hold may work for any of them, so it must not get a successor's token."""
        hold = self._hold()
        return next(iter(list(self._holds)), hold) if hold and hold.thread is not self._thread() else hold

    @property
    def token(self) -> int:
        """The fencing token: larger than that of every earlier grant."""
        hold = self._guarding_hold() or self._held()
        if len(self._acquirers) > 1 and hold.thread is not self._thread():
            warn(_AMBIGUOUS)
        return hold.token

    @property
    def held(self) -> bool:
        """Whether it was acquired and not released. Only the store knows whether it was lost
        meanwhile, so guard your writes.
        """
        return bool(self._holds) and not self._is_released

    @property
    def lost(self) -> Optional[Error]:
        """The error with which renewing the lock or its session failed, or None. A loss is detected
        with a delay. A `DisconnectedError` means that no renewal was answered for a ttl; it goes away if
        the lock turns out to be held still. So does a `DeniedError`, if the permission returns within the ttl.
        A `LeaseExpiredError` means that the `lease` has ended, by this process's clock.
        Nothing is detected after `Session.detach`.
        """
        hold = self._guarding_hold()
        if hold is not None:
            if self.held and hold.session._closed and not (hold.session._is_detached or hold.lost or hold.session.lost):
                return error(lib.CORERING_ERROR_NO_SESSION, "the lock's session was closed")
            return hold.lost or hold.session.lost or (hold.session._keep_alive.overdue(hold) if self.held else None)
        return self._session_source.lost if isinstance(self._session_source, Session) else None

    @property
    def session(self) -> Session:
        """The session that holds it, or that would if the calling thread acquired it."""
        hold = self._hold()
        if hold is not None:
            return hold.session
        return self._session_source if isinstance(self._session_source, Session) else self._session_source.thread_session()

    def wait_ms(self, blocking: Optional[bool], timeout: Optional[Span]) -> int:
        wanted = self._blocking if blocking is None else blocking
        if not wanted:
            return 0
        # As in `threading`, -1 means no timeout.
        if timeout == -1:
            return int(lib.CORERING_WAIT_FOREVER)
        longest = self._timeout if timeout is None else timeout
        return wait_ms(longest)

    def options(self) -> Any:
        """The corering_lock_options of one call."""
        return self._options_with_wait(self.wait_ms(None, None))

    def _options_with_wait(self, longest: int) -> Any:
        options = ffi.new("corering_lock_options *", self._options[0])
        options.wait_ms = longest
        return options

    def granted(self, token: int) -> None:
        """Records a grant that its session obtained by other means."""
        self._enter(self.session, token)

    def _enter(self, session: Session, token: int) -> None:
        tenure = next((hold.tenure for hold in session._holds_on(self.name) if hold.token == token), None) or Tenure()
        tenure.restart()
        tenure.lease = max(tenure.lease, self._options.lease_ms / 1000 or math.inf)
        with self._mutex:
            hold = next((hold for hold in self._holds if hold.session is session), None)
            if hold is None:
                hold = Hold(session, self.name)
                hold.thread = self._thread()
                self._holds.append(hold)
            hold.token, hold.tenure, hold.lost, hold.is_superseded = token, tenure, None, False
            hold.count += 1
            if len(self._acquirers) < 2:
                self._acquirers.add(hold.thread)
            hold.was_shared |= self._options.mode == lib.CORERING_LOCK_SHARED
        session._note_hold(hold, is_renewed=bool(self.ttl))
        if self.ttl:
            session._keep_alive.hold(hold, self.ttl)

    def _enter_block(self, session: Session, token: int) -> None:
        """A block that re-enters or upgrades an outer one relies on what that has read."""
        blocks, thread = self._session_source._blocks, current_id()
        around = blocks.get((thread, self.name), [])
        for outer in [hold for block in around for hold in (block, *self._holds) if hold.session is block.session]:
            if outer.token != token and (outer in self._holds or (outer.was_shared and self._is_exclusive)):
                raise error(lib.CORERING_ERROR_NOT_HELD, "the lock was lost in the outer `with` block")
        self._enter(session, token)
        with self._mutex, session._home.keep_alive_thread.lock:
            hold = next((hold for hold in self._holds if hold.session is session), None)
            if hold is not None and hold.block is None:
                hold.block = thread, hold.count
                blocks.setdefault((thread, self.name), []).append(hold)

    def _leave_block(self, hold: Hold, thread: int) -> None:
        blocks, key = self._session_source._blocks, (thread, self.name)
        with hold.session._home.keep_alive_thread.lock:
            blocks[key], hold.block = [other for other in blocks.get(key, ()) if other is not hold], None
            if not blocks[key]:
                del blocks[key]

    def _decrement_hold(self, hold: Hold) -> bool:
        """Decrements the hold count, and returns true if it reached zero. Renewal stops before the
        release, because a renewal after it would count as a loss.
        """
        hold.count -= 1
        return self._settle_hold(hold)

    def _settle_hold(self, hold: Hold) -> bool:
        """The rest of `_decrement_hold`. It can be repeated if a signal handler has raised."""
        if hold.block and hold.count < hold.block[1]:
            self._leave_block(hold, hold.block[0])
        if hold.count > 0:
            return False
        if hold in self._holds:
            self._holds.remove(hold)
        hold.session._forget_hold(self.name, hold)
        hold.session._keep_alive.untrack(hold)
        return True

    def _end_use(self, session: Session) -> None:
        if isinstance(self._session_source, Parties):
            self._session_source.end(session, self.name)

    def acquire(self, blocking: Optional[bool] = None, timeout: Optional[Span] = None) -> bool:
        """Acquires the lock, which is reentrant. Returns false if others hold it, on timeout, or if
        locks are not granted yet after a machine crash. A wait without a timeout raises if a
        `corering.deadline` ends it, because its caller need not check the result.
        """
        wait_ms = self.wait_ms(blocking, timeout)
        try:
            self.take(wait_ms)
        except (LockHeldError, LockNotYetError, LockTimeoutError):
            if wait_ms == lib.CORERING_WAIT_FOREVER and has_deadline():
                raise
            return False
        return True

    def take(self, wait_ms: int) -> None:
        """Like `acquire`, but raises on failure."""
        self._take(wait_ms, is_block=False)

    def _take(self, wait_ms: int, is_block: bool) -> None:
        is_semaphore = self._options.mode == lib.CORERING_LOCK_SEMAPHORE
        parties = self._session_source if isinstance(self._session_source, Parties) else None
        if parties is None:
            session = self.session
            if session.is_inherited:
                raise error(lib.CORERING_ERROR_FORKED, "the session belongs to the parent process")
        else:
            session = parties.semaphore_session(self.name) if is_semaphore else parties.thread_session()
            parties.begin(session, self.name, is_semaphore)
        grant = ffi.new("corering_grant *")
        before = sum(hold.count for hold in self._holds if hold.session is session)
        began = time.monotonic()
        try:
            session._request_grant(self.name, self._options_with_wait(wait_ms), grant)
            # Each acquire of a pool's semaphore is a hold of its own.
            if is_block and not (is_semaphore and parties):
                self._enter_block(session, int(grant.token))
            else:
                self._enter(session, int(grant.token))
            if is_block:
                with self._mutex:
                    self._open_blocks += [hold for hold in self._holds if hold.session is session]
        except BaseException as cause:
            may_repeat = False
            if parties and isinstance(cause, NoSessionError):
                # An expiry that has cost no lock is of no concern to the caller, unlike a kill.
                may_repeat = session.uses == 1 and session._keep_alive.has_expired()
                # The pool then replaces the session.
                session._keep_alive.note_end(lib.CORERING_ERROR_NO_SESSION)
            # A signal handler may have raised after the grant. A lock that the caller never got
            # must not stay held.
            if grant.token:
                session._release_grant(self.name, int(grant.token))
            with self._mutex:
                for hold in [hold for hold in self._holds if hold.session is session and hold.count > before]:
                    self._decrement_hold(hold)
            self._end_use(session)
            if not may_repeat:
                raise
            if wait_ms not in (0, lib.CORERING_WAIT_FOREVER):
                wait_ms = max(1, wait_ms - round(1000 * (time.monotonic() - began)))
            self._take(wait_ms, is_block)

    @cleans_up
    def release(self) -> bool:
        """Releases the lock, with the durability that it was acquired with. Any thread may release
        it.

        Returns false if the lease had already expired, however long ago, so that others may have
        held the lock since.
        """
        holds = list(self._holds)
        is_ambiguous = self._is_exclusive and max(len(holds), len(self._acquirers)) > 1
        if is_ambiguous and holds and all(hold.thread is not self._thread() for hold in holds):
            warn(_AMBIGUOUS)
        return self._release(self._hold_to_release)

    def _holds_outside(self, blocks: list[Hold]) -> list[Hold]:
        return [hold for hold in self._holds if hold.count > blocks.count(hold)]

    def _hold_to_release(self) -> _Choice:
        """Spares other threads' `with` blocks if it can, because those release their own holds."""
        hold = self._held()
        return hold if hold.thread is self._thread() else [hold, *self._holds_outside(self._open_blocks)][-1], self._open_blocks

    def _hold_of_block(self) -> _Choice:
        """For the end of a `with` block. If its hold was released early, another thread's is no substitute."""
        thread, blocks = self._thread(), list(self._open_blocks)
        if not blocks:
            return self._held(), blocks
        own = [at for at, hold in enumerate(blocks) if hold.thread is thread]
        # A block may end in another thread, as in a generator. The oldest hold is nobody's successor.
        ended = blocks.pop(own[-1] if own else next((at for at, hold in enumerate(blocks) if hold.count), 0))
        for hold in (ended, *reversed(self._holds)):
            if hold.count and hold.thread is ended.thread:
                return hold, blocks
        # With several holders, the release inside the block may have been on behalf of another.
        if not self._is_exclusive and (others := self._holds_outside(blocks)):
            return others[0], blocks
        return None, blocks

    def _release(self, choose: Callable[[], _Choice]) -> bool:
        """If a signal handler raises, the release is finished first."""
        hold: Optional[Hold] = None
        is_chosen = is_last = False
        try:
            left, expired = ffi.new("uint32_t *", _NOT_CALLED), ffi.new("bool *")
            with self._mutex:
                # Two threads that release at once each decrement the count once.
                (hold, self._open_blocks), is_chosen = choose(), True
                if hold is None:
                    raise error(lib.CORERING_ERROR_NOT_HELD, "the lock was released inside its `with` block")
                # Not in a call, because signal handlers run at calls.
                hold.count -= 1
                is_last = hold.count == 0
                self._settle_hold(hold)
            session, name = hold.session, self.name
            if session.is_inherited:
                raise error(lib.CORERING_ERROR_FORKED, "the lock is held by the parent process")
            check(lib.corering_lock_release(session._db, session._key, name, len(name), hold.release_token(), self._options, left, expired))
            for _ in range(hold.surplus(left[0])):
                session._release_grant(name, 0)
        except NotHeldError:
            if hold is None or not self._may_have_expired(hold):
                raise
            return False
        except Error as cause:
            if hold is not None and isinstance(cause, DeniedError):
                hold.session._keep_alive.has_stranded_lock = True
            raise
        except BaseException:
            if not is_chosen:
                with contextlib.suppress(Error):
                    cleans_up(self._release)(choose)
            elif hold is not None:
                with self._mutex:
                    self._settle_hold(hold)
                # Repeating the final release is harmless.
                if left[0] == _NOT_CALLED or (is_last and left[0] == 0):
                    hold.session._release_grant(self.name, hold.release_token())
            raise
        finally:
            if hold is not None and not hold.session.is_inherited:
                self._end_use(hold.session)
        return not expired[0]

    def _may_have_expired(self, hold: Hold) -> bool:
        """Whether an expired lease explains that the engine no longer has this hold. A hold that
        `upgrade` reported as lost no longer belongs to this object.
        """
        return bool(self._options.lease_ms) and str(hold.lost) != _SHARE_LOST

    def renew(self) -> None:
        """Renews the lease. A lock with a ttl is renewed automatically."""
        hold = self._held()
        session = hold.session
        check(lib.corering_lock_renew(session._db, session._key, self.name, len(self.name), hold.token, ffi.NULL))
        hold.tenure.restart()

    def downgrade(self) -> None:
        """Downgrades from exclusive to shared without releasing the lock."""
        self._downgrade(self._held())

    def _downgrade(self, hold: Hold) -> None:
        session, name = hold.session, self.name
        check(
            lib.corering_lock_downgrade(session._db, session._key, name, len(name), hold.token, self._options, ffi.NULL)
        )
        for other in session._holds_on(name):
            other.was_shared |= other.token == hold.token

    def upgrade(self, timeout: Optional[Span] = None) -> None:
        """Upgrades from shared to exclusive, which gives the lock a new token.

        Waits for the other holders, and keeps the shared hold meanwhile. Raises `NotHeldError` if
        the shared hold was lost: others may have held the lock since, and it is not held now.
        """
        if self._loop_thread is threading.current_thread():
            warn("Lock.upgrade blocks the event loop, and so the other holders; use `await db.upgrade(lock)`")
        hold = self._upgradable()
        grant, left = ffi.new("corering_grant *"), ffi.new("uint32_t *", _NOT_CALLED)
        try:
            hold.session._request_grant(self.name, self._upgrade_options(timeout), grant)
            hold.token = int(grant.token)
            self._finish_upgrade(hold, grant.count, left)
        except BaseException as cause:
            # A signal handler may have raised after the grant.
            if grant.token and left[0] == _NOT_CALLED:
                self._undo_upgrade(hold, int(grant.token))
            elif grant.token and not isinstance(cause, NotHeldError):
                # The engine may still count the shared hold.
                hold.tenure.unknown_upgrades += left[0] == 0
                with contextlib.suppress(Error):
                    cleans_up(self._downgrade)(hold)
            raise

    def _upgradable(self) -> Hold:
        """The hold, unless the session has a later one, which the engine would upgrade in its place."""
        hold = self._held()
        if hold.is_superseded or any(other.token > hold.token for other in hold.session._holds_on(self.name)):
            raise error(lib.CORERING_ERROR_NOT_HELD, _SHARE_LOST)
        return hold

    def _upgrade_options(self, timeout: Optional[Span]) -> Any:
        options = self._options_with_wait(self.wait_ms(True, timeout))
        options.mode = lib.CORERING_LOCK_EXCLUSIVE
        return options

    @cleans_up
    def _undo_upgrade(self, hold: Hold, token: int) -> None:
        """Goes back to the shared hold, from a grant that the caller does not learn of."""
        hold.token = token
        hold.session._release_grant(self.name, token)
        with contextlib.suppress(Error):
            self._downgrade(hold)

    def _finish_upgrade(self, hold: Hold, count: int, left: Any) -> None:
        """The shared hold and the grant are one hold with a count of two, so this releases it once.
        If the shared hold was lost, that releases the lock.
        """
        session, name = hold.session, self.name
        check(lib.corering_lock_release(session._db, session._key, name, len(name), hold.token, self._options, left, ffi.NULL))
        # The grant's count may include an earlier request with an unknown outcome, which was undone since.
        if count < 2 or left[0] == 0:
            session._keep_alive.untrack(hold)
            # Two instances, because a raised exception refers to this object through its traceback.
            hold.lost = error(lib.CORERING_ERROR_NOT_HELD, _SHARE_LOST)
            raise error(lib.CORERING_ERROR_NOT_HELD, _SHARE_LOST)
        hold.tenure.restart()
        if self.ttl and isinstance(hold.lost, WrongTokenError):
            # An earlier upgrade with an unknown outcome had replaced the token.
            hold.lost = None
            session._keep_alive.hold(hold, self.ttl)

    def __enter__(self) -> Lock:
        self._take(self.wait_ms(None, None), is_block=True)
        return self

    @cleans_up
    def __exit__(self, *_: object) -> None:
        self._release(self._hold_of_block)

    def __repr__(self) -> str:
        hold = self._hold()
        return f"<corering.Lock {self.name!r}{'' if hold is None else f', token {hold.token}'}>"


def new_lock(
    of: Union[Session, Parties],
    name: Union[str, BytesLike],
    mode: str,
    ttl: Optional[Span],
    lease: Optional[Span],
    timeout: Optional[Span],
    blocking: bool,
    durability: Optional[DurabilityLike],
    keeps: Any = None,
) -> Lock:
    if mode not in _MODES:
        raise ValueError(f"{mode!r} is not a lock mode: use 'exclusive' or 'shared'")
    return Lock(of, lock_name(name), _MODES[mode], 0, 0, ttl, lease, timeout, blocking, durability, keeps)


def new_semaphore(
    of: Union[Session, Parties],
    name: Union[str, BytesLike],
    permits: int,
    units: int,
    ttl: Optional[Span],
    lease: Optional[Span],
    timeout: Optional[Span],
    blocking: bool,
    durability: Optional[DurabilityLike],
    keeps: Any = None,
) -> Lock:
    if not 1 <= units <= permits:
        raise ValueError(f"{units} units of {permits} permits: units must be between 1 and permits")
    mode = lib.CORERING_LOCK_SEMAPHORE
    return Lock(of, lock_name(name), mode, permits, units, ttl, lease, timeout, blocking, durability, keeps)


def new_session(
    home: Home,
    ttl: Span,
    label: Union[str, bytes],
    keep_alive: bool,
    key: Optional[SessionKey],
    keeps: Any = None,
    transient: bool = False,
) -> Session:
    """`keeps` is an object that must live as long as the session."""
    db, ms = home.db, milliseconds(ttl)
    raw = ffi.new("corering_session *")
    if key is not None:
        if transient:
            raise ValueError("only a new session can be transient; give no key")
        raw.id = key.id
        raw.secret = [int.from_bytes(key.secret[:8], "big"), int.from_bytes(key.secret[8:], "big")]
        check(lib.corering_session_keep_alive(db, raw))
        if keep_alive:
            # The user may lack the permission to list sessions.
            with contextlib.suppress(Error):
                ms = min([ms, *(round(it.ttl * 1000) for it in session_list(db) if it.id == key.id)])
    else:
        options, kept = session_options(ms, label, transient)
        check(lib.corering_session_open(db, options, raw))
        del kept
    session = Session(home, raw, ms / 1000, keep_alive, keeps)
    session._transient = transient
    return session


def session_options(ttl_ms: int, label: Union[str, bytes], transient: bool) -> tuple[Any, Any]:
    """Returns a corering_session_options, and the object that must live as long as it is in use."""
    kept = ffi.from_buffer(label.encode() if isinstance(label, str) else label)
    options = ffi.new("corering_session_options *")
    check(lib.corering_session_options_init(options, ffi.sizeof("corering_session_options")))
    options.ttl_ms, options.label, options.label_len = ttl_ms, kept, len(kept)
    options.flags = lib.CORERING_SESSION_TRANSIENT if transient else 0
    return options, kept
