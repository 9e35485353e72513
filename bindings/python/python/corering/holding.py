"""What sessions hold, and which session a thread takes the locks of `Database.lock` for."""

from __future__ import annotations

import threading
import weakref
from typing import TYPE_CHECKING, Callable, Optional

from .errors import Error

if TYPE_CHECKING:
    from .locks import Session


class Hold:
    """A lock as one session has taken it by one `Lock` object."""

    __slots__ = ("__weakref__", "lost", "name", "session", "times", "token", "ttl", "upgrading")

    def __init__(self, session: Session, name: bytes, ttl: Optional[float]) -> None:
        self.session, self.name, self.ttl = session, name, ttl
        self.token = 0
        self.times = 0
        self.upgrading = False
        self.lost: Optional[Error] = None


class Parties:
    """The sessions behind `Database.lock` and `Database.semaphore`: one for each thread, and one more for each further time that a
    thread takes permits of one semaphore, since a session that takes a semaphore again is given no more of it.

    A session goes to another thread once its own has ended and nothing of it is held."""

    #: Sessions kept for threads to come.
    IDLE_MAX = 8

    def __init__(self, make: Callable[[], Session]) -> None:
        self._make = make
        self._own = threading.local()
        #: Kept also while no object has them: a lock that was taken and forgotten stays taken.
        self._all: set[Session] = set()
        self._idle: list[Session] = []
        # Reentrant, since a thread's end may come while the collector runs.
        self._changes = threading.RLock()

    def now(self) -> Optional[Session]:
        """The calling thread's session, if it has one."""
        seat: Optional[_Seat] = getattr(self._own, "seat", None)
        return seat.session if seat is not None else None

    def of_thread(self) -> Session:
        """The calling thread's session, made anew if it was lost."""
        own = self.now()
        if own is None or own.lost is not None:
            own = self._new()
            self._own.seat = _Seat(self, own)
        return own

    def for_permits(self, name: bytes) -> Session:
        """One that neither holds nor awaits permits of the semaphore; they are to be entered by `begin`."""
        own = self.of_thread()
        return self._new() if name in own.permits else own

    def begin(self, session: Session, name: bytes, counts: bool) -> None:
        """It is about to take something."""
        with self._changes:
            session.uses += 1
            if counts:
                session.permits.add(name)

    def end(self, session: Session, name: bytes) -> None:
        """It has not taken it, or has given it back."""
        with self._changes:
            session.uses -= 1
            session.permits.discard(name)
            self._rest(session)

    def leave(self, session: Session) -> None:
        """Its thread has ended, or has another one."""
        with self._changes:
            session.seated = False
            self._rest(session)

    def close(self) -> None:
        """Ends them all."""
        with self._changes:
            every = list(self._all)
            self._all.clear()
            self._idle.clear()
        for session in every:
            session.end_quietly()

    def _new(self) -> Session:
        with self._changes:
            while self._idle:
                session = self._idle.pop()
                if session.lost is None:
                    return session
                self._all.discard(session)
        session = self._make()
        with self._changes:
            self._all.add(session)
        return session

    def _rest(self, session: Session) -> None:
        if session.seated or session.uses > 0:
            return
        if session.lost is None and len(self._idle) < self.IDLE_MAX:
            self._idle.append(session)
        else:
            self._all.discard(session)
            session.retire()


class _Seat:
    """A thread's place at a session. It goes with the thread."""

    def __init__(self, parties: Parties, session: Session) -> None:
        self.session = session
        session.seated = True
        # Not by a strong reference: the thread's own variables belong to the parties.
        self._leave = weakref.WeakMethod(parties.leave)

    def __del__(self) -> None:
        leave = self._leave()
        if leave is not None:
            leave(self.session)
