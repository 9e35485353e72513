"""Lock holds, and the pool of per-thread sessions behind `Database.lock`."""

from __future__ import annotations

import threading
import time
import weakref
from typing import TYPE_CHECKING, Callable, Optional

from .errors import Error, OutcomeUnknownError
from .greenlets import new_local

if TYPE_CHECKING:
    from .locks import Session


class Tenure:
    """What the `Hold`s have in common that the engine counts as one reentrant hold."""

    __slots__ = ("lease", "restarted_at", "unknown_upgrades")

    def __init__(self) -> None:
        #: The longest lease that was requested, in seconds. Infinite after a request without one.
        self.lease = 0.0
        #: Each may have replaced the token, and added to the engine's hold count.
        self.unknown_upgrades = 0
        self.restart()

    def restart(self) -> None:
        """Call it after the reply, so that the lease does not end here before it does in the engine."""
        self.restarted_at = time.monotonic()

    def has_expired(self) -> bool:
        return 0 < self.lease <= time.monotonic() - self.restarted_at


class Hold:
    """One session's hold on a lock, through one `Lock` object."""

    __slots__ = (
        "__weakref__", "block", "count", "is_superseded", "lost", "name", "session", "tenure", "thread", "token", "upgrading", "was_shared",
    )

    def __init__(self, session: Session, name: bytes) -> None:
        self.session, self.name = session, name
        #: See `Parties.thread`. `None` for a lock of a `Session`, which all threads hold together.
        self.thread: object = None
        self.token = 0
        self.tenure = Tenure()
        self.count = 0
        #: The thread and the count, if it has an entry in `Blocks`.
        self.block: Optional[tuple[int, int]] = None
        self.upgrading = False
        #: Only then can an upgrade replace its token.
        self.was_shared = False
        #: It was lost, and the session has acquired the lock again.
        self.is_superseded = False
        self.lost: Optional[Error] = None

    def release_token(self) -> int:
        """Zero, which is whatever the session holds, if the token is in doubt and the session has no later hold."""
        if not self.tenure.unknown_upgrades or self.is_superseded:
            return self.token
        return self.token if any(other.token > self.token for other in self.session._holds_on(self.name)) else 0

    def surplus(self, left: int) -> int:
        """How much of the engine's hold count `left` after a release is due to unknown upgrades, once no object holds the lock."""
        return min(left, self.tenure.unknown_upgrades) if self.tenure.unknown_upgrades and not self.session._holds_on(self.name) else 0


#: The holds of the open `with` blocks, by thread and lock name.
Blocks = dict[tuple[int, bytes], list[Hold]]


class Upgrade:
    """Surrounds a request that may replace the token of a session's shared holds on one lock."""

    def __init__(self, holds: list[Hold]) -> None:
        self.holds = holds

    def __enter__(self) -> Upgrade:
        for hold in self.holds:
            hold.upgrading = True
        return self

    def granted(self, token: int, count: int) -> None:
        """With a count of one, they were lost before."""
        for hold in self.holds:
            if count > 1:
                hold.token = max(hold.token, token)
                hold.tenure.restart()
            elif token > hold.token:
                hold.is_superseded = True
                hold.session._forget_hold(hold.name, hold)

    def failed(self, cause: object) -> None:
        if isinstance(cause, OutcomeUnknownError):
            for tenure in {hold.tenure for hold in self.holds}:
                tenure.unknown_upgrades += 1

    def __exit__(self, _: object, cause: object, __: object) -> None:
        self.failed(cause)
        for hold in self.holds:
            hold.upgrading = False


class Parties:
    """The session pool behind `Database.lock` and `Database.semaphore`.

    Each thread has one session. A thread that acquires the same semaphore again gets an extra
    session, because a reentrant acquire takes no more permits. Under gevent, each greenlet
    counts as a thread.

    A session is reused by another thread once its own thread has ended and it holds nothing.
    """

    #: The most idle sessions that are kept for future threads.
    IDLE_MAX = 8

    def __init__(self, make: Callable[[], Session]) -> None:
        self._create_session = make
        self.reset()

    def reset(self) -> None:
        """Forgets all sessions without ending them."""
        self._local = new_local()
        self._blocks: Blocks = {}
        #: Strong references, so that a lock that was acquired and forgotten stays held.
        self._all: set[Session] = set()
        self._idle: list[Session] = []
        # Reentrant, since the garbage collector may run a thread's cleanup while this is held.
        self._mutex = threading.RLock()

    def thread(self) -> object:
        """Identifies the calling thread. Unlike its number and its session, this is never reused."""
        return self._local.__dict__.setdefault("thread", object())

    def current(self) -> Optional[Session]:
        """The calling thread's session, if it has one."""
        binding: Optional[_ThreadBinding] = getattr(self._local, "binding", None)
        return binding.session if binding is not None else None

    def thread_session(self) -> Session:
        """The calling thread's session, replaced if it was lost."""
        own_session = self.current()
        if own_session is None or own_session._keep_alive.lost is not None:
            own_session = self._new()
            self._local.binding = _ThreadBinding(self, own_session)
        return own_session

    def semaphore_session(self, name: bytes) -> Session:
        """A session that neither holds nor awaits permits of this semaphore. The caller registers
        them with `begin`.
        """
        own_session = self.thread_session()
        return self._new() if name in own_session.permits else own_session

    def begin(self, session: Session, name: bytes, is_semaphore: bool) -> None:
        """Records that the session is about to acquire a lock."""
        with self._mutex:
            session.uses += 1
            if is_semaphore:
                session.permits.add(name)

    def end(self, session: Session, name: bytes) -> None:
        """Records that the acquire failed, or that the lock was released."""
        with self._mutex:
            session.uses -= 1
            session.permits.discard(name)
            self._recycle_if_idle(session)

    def leave(self, session: Session) -> None:
        """Records that the session's thread has ended, or now uses another session."""
        if session.is_inherited:
            return
        with self._mutex:
            session.thread_bound = False
            self._recycle_if_idle(session)

    def close(self) -> None:
        """Ends all sessions."""
        with self._mutex:
            sessions = list(self._all)
            self._all.clear()
            self._idle.clear()
        for session in sessions:
            session.end_quietly()

    def _new(self) -> Session:
        with self._mutex:
            while self._idle:
                session = self._idle.pop()
                if session._keep_alive.lost is None:
                    return session
                self._all.discard(session)
        session = self._create_session()
        with self._mutex:
            self._all.add(session)
        return session

    def _recycle_if_idle(self, session: Session) -> None:
        if session.thread_bound or session.uses > 0:
            return
        if session._keep_alive.lost is None and len(self._idle) < self.IDLE_MAX:
            self._idle.append(session)
        else:
            self._all.discard(session)
            session.retire()


class _ThreadBinding:
    """Binds a session to a thread. It is destroyed when the thread ends."""

    def __init__(self, parties: Parties, session: Session) -> None:
        self.session = session
        session.thread_bound = True
        # A weak reference avoids a cycle: `Parties` owns the thread-local storage.
        self._leave = weakref.WeakMethod(parties.leave)

    def __del__(self) -> None:
        leave = self._leave()
        if leave is not None:
            leave(self.session)
