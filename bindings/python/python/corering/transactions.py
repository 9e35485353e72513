"""Transactions: atomic reads and writes of any keys."""

from __future__ import annotations

import contextlib
import datetime
import inspect
import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, Callable, Literal, Optional, TypeVar, Union, overload

from ._native import ffi, lib
from .calls import Name, optional_ms
from .deadlines import cleans_up
from .errors import ConflictError, Error, TransactionTooOldError, check
from .home import Home
from .keyspaces import encode_name
from .locks import Session
from .operations import Result
from .ranges import Selection, range_options
from .saga_types import Verdict, phase_number
from .scanning import Scan, open_scan
from .settings import (
    Buffer,
    BytesLike,
    Condition,
    DurabilityLike,
    FullEntry,
    Guards,
    KeyspaceLike,
    Span,
    Value,
    as_bytes,
    as_durability,
    as_value,
    from_unix_ms,
    guards_of,
    keyspace_number,
    milliseconds,
    read_options,
    write_options,
)
from .updates import Deferred, Updates, buffering_function, call_and_record, resolve, take_results
from .working import refuse_generator

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

_ISOLATIONS = {"strict": lib.CORERING_ISOLATION_STRICT, "snapshot": lib.CORERING_ISOLATION_SNAPSHOT}
#: What the library uses for a `timeout_ms` of 0.
_DEFAULT_TIMEOUT_MS = 60_000


@dataclass(frozen=True)
class Usage:
    """A transaction's resource usage and limits."""

    write_bytes: int
    write_bytes_max: int
    reads: int
    reads_max: int
    age_ms: int
    age_ms_max: int


@dataclass(frozen=True)
class How:
    """Transaction options; see `Database.transaction`."""

    isolation: str = "strict"
    durability: Optional[DurabilityLike] = None
    read_only: bool = False
    timeout: Optional[Span] = None
    remember: Optional[Span] = None
    guard: Optional[Guards] = None

    def options(self, again: int) -> Any:
        options = ffi.new("corering_tx_options *")
        check(lib.corering_tx_options_init(options, ffi.sizeof("corering_tx_options")))
        if self.isolation not in _ISOLATIONS:
            raise ValueError(f"{self.isolation!r} is not an isolation level: use 'strict' or 'snapshot'")
        options.isolation = _ISOLATIONS[self.isolation]
        if self.durability is not None:
            level = as_durability(self.durability)
            options.durability, options.interval_ms = level.level, level.interval_ms
        if self.read_only:
            options.flags |= lib.CORERING_TX_READ_ONLY
        if self.timeout is not None:
            options.timeout_ms = milliseconds(self.timeout, "timeout")
        if self.remember in (0, datetime.timedelta(0)):
            options.flags |= lib.CORERING_TX_NO_FATE
        elif self.remember is not None:
            options.remember_ms = milliseconds(self.remember, "remember")
        options.again = again
        return options


class TransactionBase(Updates):
    """The common base of blocking and asyncio transactions. For one thread at a time."""

    def __init__(self, home: Home, how: How, again: int = 0, keeps: Any = None) -> None:
        """`keeps` is an object that must live as long as the transaction."""
        self._home, self._owner = home, keeps
        self._db = home.db
        #: Each blind update, with a pointer to the index of its result.
        self._added: list[tuple[Deferred[Any], Any]] = []
        self._open = True
        self._committed = False
        self._has_written = False
        self._deadline = math.inf
        self._begin(how, again)

    def _begin(self, how: How, again: int) -> None:
        out = ffi.new("corering_tx **")
        options = how.options(again)
        check(lib.corering_tx_begin(self._db, options, out))
        self._deadline = time.monotonic() + (options.timeout_ms or _DEFAULT_TIMEOUT_MS) / 1000
        self._tx = ffi.gc(out[0], lib.corering_tx_free)
        if how.guard is not None:
            self.guard(how.guard)

    @property
    def id(self) -> bytes:
        """A permanently unique id of 16 bytes, for `Database.fate`."""
        id = ffi.new("corering_tx_id *")
        check(lib.corering_tx_get_id(self._tx, id))
        return bytes(ffi.buffer(id.bytes))

    @property
    def number(self) -> int:
        """Its age: smaller is older."""
        number = ffi.new("uint64_t *")
        check(lib.corering_tx_number(self._tx, number))
        return int(number[0])

    @property
    def open(self) -> bool:
        """Neither committed nor rolled back by the program."""
        return self._open

    def _value(self, call: Any, key: BytesLike, keyspace: KeyspaceLike) -> Optional[Value]:
        key = as_bytes(key)
        options = read_options(self._db, keyspace)
        value = ffi.new("corering_value *")
        if check(call(self._tx, key, len(key), options, value)) == lib.CORERING_NOT_FOUND:
            return None
        try:
            return Value(bytes(ffi.buffer(value.data, value.len)), value.version, from_unix_ms(value.expires_at_ms))
        finally:
            lib.corering_value_free(value)

    def _get(self, call: Any, key: BytesLike, default: Any, keyspace: KeyspaceLike) -> Any:
        found = self._value(call, key, keyspace)
        return default if found is None else found.data

    def _put(
        self,
        key: BytesLike,
        value: Buffer,
        ttl: Optional[Span],
        expires_at: Optional[datetime.datetime],
        keyspace: KeyspaceLike,
        session: Optional[Session] = None,
    ) -> None:
        key, value = as_bytes(key), as_value(value)
        options = write_options(ttl, expires_at, None, keyspace_number(keyspace, self._db), None, session)
        check(lib.corering_tx_put(self._tx, key, len(key), value, len(value), options))
        self._has_written = True

    def put(
        self,
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
        session: Optional[Session] = None,
    ) -> None:
        """Stores a value when the transaction commits. With a `session`, the key is deleted when
        the session ends.
        """
        self._put(key, value, ttl, expires_at, keyspace, session)

    def delete(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> None:
        """Removes a key when the transaction commits. It does not report whether the key existed,
        since that would be a read: use `key in tx`.
        """
        key = as_bytes(key)
        check(lib.corering_tx_delete(self._tx, key, len(key), write_options(None, None, None, keyspace_number(keyspace, self._db))))
        self._has_written = True

    def put_if(
        self,
        key: BytesLike,
        value: Buffer,
        condition: Condition,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        keyspace: KeyspaceLike = 0,
        session: Optional[Session] = None,
    ) -> bool:
        """Stores a value if `condition` holds for what the transaction sees, which must then still hold at the commit."""
        key, value = as_bytes(key), as_value(value)
        asked = ffi.new("corering_condition *")
        kept = condition.fill(asked)
        options = write_options(ttl, expires_at, None, keyspace_number(keyspace, self._db), None, session)
        status = check(lib.corering_tx_put_if(self._tx, key, len(key), value, len(value), asked, options))
        del kept
        self._has_written = True
        return bool(status == lib.CORERING_OK)

    def _add(self, name: str, arguments: tuple[Any, ...], update: Optional[Deferred[Any]] = None) -> None:
        call = buffering_function("tx", name)
        if update is None:
            check(call(self._tx, *arguments))
        else:
            index = ffi.new("size_t *")
            call_and_record(call, (self._tx, *arguments, index), self._added, (update, index))
        self._has_written = True

    @property
    def _updates(self) -> list[Deferred[Any]]:
        updates: list[Deferred[Any]] = []
        for update, index in self._added:
            # This drops the updates that were rolled back to a savepoint.
            updates[index[0] :] = [update]
        return updates

    def _count(self, prefix: Optional[BytesLike], keyspace: KeyspaceLike, range_: Selection) -> int:
        options, kept = range_options(self._db, prefix, keyspace=keyspace, **range_)
        if range_.get("limit") == 0:
            return 0
        count = ffi.new("uint64_t *")
        check(lib.corering_tx_count(self._tx, options, count))
        del kept
        return int(count[0])

    def barrier(self, id: Name, phase: str, *, retention: Optional[Span] = None) -> Verdict:
        """Makes repeated and reordered calls of a saga's step harmless: do the work only
        `if tx.barrier(task.barrier_id, task.phase):`, and commit in any case.

        Its state is kept for `retention`, which must outlast the run, or else for ever. Raises
        `WrongStateError` for a confirm without its action, or both a confirm and a compensation.
        """
        raw, verdict = encode_name(id), ffi.new("uint32_t *")
        check(lib.corering_tx_barrier(self._tx, raw, len(raw), phase_number(phase), optional_ms(retention, "retention") or 0, verdict))
        return Verdict(verdict[0])

    def guard(self, guard: Guards) -> None:
        """The commit takes effect only if these locks are held at that moment, else it fails with `FencedError`."""
        guards, count, kept = guards_of(guard)
        check(lib.corering_tx_guard(self._tx, guards, count))
        del kept

    @contextlib.contextmanager
    def savepoint(self) -> Iterator[Savepoint]:
        """Creates a savepoint. An exception that leaves the block rolls back only the writes made
        in it.
        """
        number = ffi.new("uint64_t *")
        check(lib.corering_tx_savepoint(self._tx, number))
        place = Savepoint(self, int(number[0]))
        try:
            yield place
        except BaseException:
            with contextlib.suppress(Error):
                place.rollback()
                place.release()
            raise
        place.release()

    def usage(self) -> Usage:
        """Returns the transaction's resource usage and limits."""
        raw = ffi.new("corering_tx_usage *")
        raw.struct_size = ffi.sizeof("corering_tx_usage")
        check(lib.corering_tx_get_usage(self._tx, raw))
        return Usage(**{name: getattr(raw, name) for name in Usage.__dataclass_fields__})

    def rollback(self) -> None:
        """Ends the transaction and discards its writes."""
        self._open = False
        check(lib.corering_tx_rollback(self._tx))
        self._owner = None

    @contextlib.contextmanager
    def _committing(self) -> Iterator[None]:
        """Wraps a commit. `_committed` ends up true if it succeeded or its outcome is unknown."""
        before, self._committed = self._committed, True
        try:
            yield
        except Error as error:
            self._committed = before or error.may_have_committed
            raise

    def _may_retry(self, error: Error) -> bool:
        """Whether nothing was done because of contention. A full disk is retryable too, but not
        immediately.

        Raises if the attempt has outlasted its timeout. Its key locks have then ended, so every
        retry could lose them to another transaction again.
        """
        if self._committed:
            return False
        if isinstance(error, ConflictError) and time.monotonic() > self._deadline:
            message = "the transaction had a conflict, and is not retried because it has exceeded its timeout"
            raise TransactionTooOldError(message, lib.CORERING_ERROR_TRANSACTION_TOO_OLD) from error
        return error.status in (lib.CORERING_ERROR_CONFLICT, lib.CORERING_ERROR_BUSY)

    def _prepare(self, name: Name) -> None:
        # Whatever fails, the end of the block must not commit in one phase.
        try:
            raw, results = encode_name(name), ffi.new("corering_value *")
            with self._committing():
                self._home.messages.check(lib.corering_tx_prepare(self._tx, raw, len(raw), results))
            resolve(self._updates, take_results(results))
        finally:
            self._abandon()

    def _abandon(self) -> None:
        """Rolls back at the end of a block, if the transaction is still open."""
        if self._open:
            self._open = False
            self._roll_back_quietly()
        # A finished transaction does not keep the database open.
        self._owner = None

    @cleans_up
    def _roll_back_quietly(self) -> None:
        with contextlib.suppress(Error):
            check(lib.corering_tx_rollback(self._tx))


class Savepoint:
    """A point in a transaction to roll back to."""

    def __init__(self, of: TransactionBase, number: int) -> None:
        self._transaction, self._number = of, number
        self._open = True

    def rollback(self) -> None:
        """Discards the writes made since the savepoint. Reads stay in the read set."""
        check(lib.corering_tx_rollback_to(self._transaction._tx, self._number))

    def release(self) -> None:
        """Releases the savepoint and keeps the writes."""
        if self._open:
            self._open = False
            check(lib.corering_tx_release(self._transaction._tx, self._number))


class Transaction(TransactionBase):
    """A transaction. Get one from `Database.transaction`. As a context manager, it commits at the
    end of the block, and rolls back on an exception.
    """

    #: The commit version, once it has committed; 0 if it wrote nothing.
    version: Optional[int] = None

    @overload
    def get(self, key: BytesLike, default: None = None, *, keyspace: KeyspaceLike = 0) -> Optional[bytes]: ...
    @overload
    def get(self, key: BytesLike, default: T, *, keyspace: KeyspaceLike = 0) -> Union[bytes, T]: ...
    def get(self, key: BytesLike, default: Any = None, *, keyspace: KeyspaceLike = 0) -> Any:
        """The value as the transaction sees it, own writes included, or `default`."""
        return self._get(lib.corering_tx_get, key, default, keyspace)

    def get_value(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[Value]:
        """The value with its version and expiry, or None."""
        return self._value(lib.corering_tx_get, key, keyspace)

    @overload
    def get_for_update(self, key: BytesLike, default: None = None, *, keyspace: KeyspaceLike = 0) -> Optional[bytes]: ...
    @overload
    def get_for_update(self, key: BytesLike, default: T, *, keyspace: KeyspaceLike = 0) -> Union[bytes, T]: ...
    def get_for_update(self, key: BytesLike, default: Any = None, *, keyspace: KeyspaceLike = 0) -> Any:
        """Locks the key and returns its latest value. No other transaction can change or lock the
        key until this one ends.
        """
        if not self._home.must_poll():
            return self._get(lib.corering_tx_get_for_update, key, default, keyspace)
        key = as_bytes(key)
        options = read_options(self._db, keyspace)
        found = self._wait(
            lambda queue: int(lib.corering_queue_get_for_update(queue, self._tx, key, len(key), options, 0))
        )
        return default if found.value is None else found.value

    def _wait_turn(self) -> None:
        if self._home.must_poll():
            self._wait(lambda queue: int(lib.corering_queue_wait_turn(queue, self._tx, 0)))
        else:
            check(lib.corering_tx_wait_turn(self._tx))

    def _wait(self, submit: Callable[[Any], int]) -> Result:
        """Waits for a key lock. If a signal interrupts the wait, the transaction may still get the
        lock, and then holds it until it ends.
        """
        return self._home.complete(submit)

    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[False] = False, **range_: Any) -> Scan: ...
    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[True], **range_: Any) -> Scan[FullEntry]: ...
    def scan(self, prefix: Optional[BytesLike] = None, **range_: Any) -> Scan[Any]:
        """Like `Database.scan`, as the transaction sees it, read a page at a time."""
        return scan(self, prefix, **range_)

    def count(self, prefix: Optional[BytesLike] = None, *, keyspace: KeyspaceLike = 0, **range_: Unpack[Selection]) -> int:
        """Like `Database.count`, as the transaction sees it. The range counts as read."""
        return self._count(prefix, keyspace, range_)

    def __getitem__(self, key: BytesLike) -> bytes:
        found = self._value(lib.corering_tx_get, key, 0)
        if found is None:
            raise KeyError(key)
        return found.data

    def __setitem__(self, key: BytesLike, value: Buffer) -> None:
        self._put(key, value, None, None, 0)

    def __delitem__(self, key: BytesLike) -> None:
        if as_bytes(key) not in self:
            raise KeyError(key)
        self.delete(key)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, (bytes, bytearray, memoryview)) and self._value(lib.corering_tx_get, key, 0) is not None

    def commit(self) -> int:
        """Commits, and returns the commit version once it is durable and visible on all shards; 0
        if it wrote nothing.
        """
        self._open = False
        version, results = ffi.new("uint64_t *"), ffi.new("corering_value *")
        with self._committing():
            self._home.messages.check(lib.corering_tx_commit_results(self._tx, version, results))
        resolve(self._updates, take_results(results))
        self.version = int(version[0])
        return self.version

    def prepare(self, name: Name) -> None:
        """The first phase of a two-phase commit: validates the transaction, stores it durably under
        `name`, and ends it. Its keys are held, also over restarts, until `Database.commit_prepared`
        or `Database.rollback_prepared`. Raises what `commit` does, or `WrongStateError` for a used name.
        """
        self._prepare(name)

    def __enter__(self) -> Transaction:
        return self

    def __exit__(
        self, kind: Optional[type[BaseException]], error: Optional[BaseException], trace: Optional[TracebackType]
    ) -> None:
        if kind is None and self._open:
            self.commit()
        self._abandon()


def scan(tx: TransactionBase, prefix: Optional[BytesLike], *, full: bool = False, **range_: Any) -> Scan[Any]:
    options, kept = range_options(tx._db, prefix, **range_)
    opened = open_scan(lib.corering_tx_scan, tx._tx, options, range_.get("limit"), tx, full)
    del kept
    return opened


def fate(db: Any, id: bytes) -> Optional[int]:
    if len(id) != 16:
        raise ValueError(f"the id of a transaction has 16 bytes, not {len(id)}")
    raw = ffi.new("corering_tx_id *")
    ffi.buffer(raw.bytes)[:] = id
    version = ffi.new("uint64_t *")
    done = check(lib.corering_tx_fate(db, raw, version)) != lib.CORERING_NOT_FOUND
    return int(version[0]) if done else None


def pause(db: Any, again: int, attempt: int) -> float:
    """The backoff before a retry, in seconds; 0 if the transaction will wait for its turn."""
    nanoseconds = ffi.new("uint64_t *")
    check(lib.corering_tx_pause_ns(db, again, attempt, nanoseconds))
    return float(nanoseconds[0]) / 1e9


def refuse_coroutine(f: Any) -> None:
    refuse_generator(f)
    if inspect.iscoroutinefunction(f):
        name = getattr(f, "__qualname__", repr(f))
        raise TypeError(f"{name} is an async function, which only the database of corering.aio can run in a transaction")


def transact(home: Home, f: Callable[[Transaction], T], how: How, keeps: Any) -> T:
    refuse_coroutine(f)
    again = attempt = 0
    while True:
        tx = Transaction(home, how, again, keeps)
        again = tx.number
        try:
            with tx:
                if attempt > 0:
                    tx._wait_turn()
                answer = f(tx)
                if inspect.iscoroutine(answer):
                    # The coroutine has not run, so a commit now would lack its writes.
                    answer.close()
                    raise TypeError(f"{answer!r} was returned: run async functions with the database of corering.aio")
            return answer
        except Error as error:
            if not tx._may_retry(error):
                raise
        time.sleep(pause(home.db, again, attempt))
        attempt += 1
