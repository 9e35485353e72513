"""An open database."""

from __future__ import annotations

import datetime
import functools
import itertools
import os
import threading
import warnings
import weakref
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Callable, Optional, TypeVar, Union, overload

from . import settings
from ._native import Target, check_interrupts_in_this_thread, ffi, lib
from .batch import Batch as Batch
from .caching import Cache
from .calls import Name, list_names
from .compiled import compiled, new_target
from .deadlines import cleans_up
from .encryption import key_arguments
from .errors import CorruptError, check, error
from .holding import Parties
from .home import Home
from .keyspaces import Keyspace, encode_name, list_keyspaces, open_keyspace
from .loading import Load, LoadProgress
from .locks import (
    DEFAULT_TTL,
    Lock,
    LockEntry,
    LockPart,
    Session,
    SessionInfo,
    SessionKey,
    lock_info,
    lock_list,
    lock_name,
    new_lock,
    new_semaphore,
    new_session,
    session_list,
)
from .operations import Operation, Result, run
from .prepared import PreparedTransaction, commit_prepared, list_prepared, rollback_prepared
from .queues import MessageQueue
from .ranges import Bounds, delete_options
from .reading import Reader
from .sagas import Saga, SagaOptions, forget_barrier, list_barriers
from .settings import (
    RAISES,
    Buffer,
    BytesLike,
    Condition,
    DurabilityLike,
    Entries,
    Entry,
    Guards,
    KeyspaceLike,
    PutIf,
    Restored,
    Span,
    Stats,
    as_bytes,
    as_path,
    as_value,
    keyspace_number,
    pairs,
    read_options,
    write_options,
)
from .snapshot import Snapshot as Snapshot
from .transactions import How, Transaction, fate, refuse_coroutine, transact
from .watching import Watch, new_watch

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec, Unpack

    P = ParamSpec("P")

T = TypeVar("T")

_put = lib.crpy_put
_open = lib.corering_open


def own_label() -> bytes:
    """The label of the session that holds the calling thread's locks."""
    label = f"python, process {os.getpid()}, {threading.current_thread().name}"
    return label.encode("utf-8", "replace")[: lib.CORERING_SESSION_LABEL_MAX]


_remote_databases: weakref.WeakValueDictionary[int, Database] = weakref.WeakValueDictionary()


def _after_fork() -> None:
    """A child must not share its parent's sessions, or its locks would exclude nobody."""
    check_interrupts_in_this_thread()
    for db in list(_remote_databases.values()):
        # A thread of the parent may have held this lock, which the sessions' finalizers take.
        db._home.keep_alive_thread.renew_lock()
        db._home.reset()
        db._session_pool.reset()


os.register_at_fork(after_in_child=_after_fork)


class Database(Reader):
    """An open database. Any number of threads may use it at the same time. Get one from `corering.open`
    or `corering.connect`.

    One that was opened with `read_only` can be read in a forked child, and is pickled as its path.
    So is a `shared` one.
    """

    #: For a read-only or shared database: the absolute path and the options with which a copy is opened.
    _reopen: Optional[tuple[str, dict[str, Any]]] = None
    _keeps_history = False
    _is_encrypted = False
    #: The process that is expected to call `close`; None for an unpickled copy.
    _closer_pid: Optional[int] = None

    def __init__(self, handle: Any, path: str, *, read_only: bool = False, remote: bool = False) -> None:
        self._db = handle
        self._read_only = read_only
        #: Connected or shared: any call may wait for another process.
        self._remote = remote
        self._home = home = Home(handle, path)
        self._check = home.messages.check
        self._target = new_target(Database, self._check, handle, read_only=read_only)
        self._closer_pid = os.getpid()
        self._path = path
        self._open = True
        # The sessions must not reference this object, which owns them.
        self._session_pool = Parties(lambda: new_session(home, DEFAULT_TTL, own_label(), True, None, transient=True))
        if remote:
            _remote_databases[id(self)] = self

    def _keyspace_target(self, number: int) -> Optional[Target]:
        """None for a subclass, whose keyspaces must call its overrides."""
        return new_target(Keyspace, self._check, self._db, keyspace=number, read_only=self._read_only) if type(self) is Database else None

    # -- writes --

    @compiled
    def put(
        self,
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> int:
        """Stores a value, and returns its version once it is as durable as requested. With a
        `session`, the key is deleted when the session ends.
        """
        key, value = as_bytes(key), as_value(value)
        options = write_options(ttl, expires_at, durability, keyspace_number(keyspace, self._db), guard, session)
        if options == ffi.NULL:
            return self._check(_put(self._db, key, len(key), value, len(value)))
        version = ffi.new("uint64_t *")
        self._check(lib.corering_put(self._db, key, len(key), value, len(value), options, version))
        return int(version[0])

    @compiled
    def __setitem__(self, key: BytesLike, value: Buffer) -> None:
        key, value = as_bytes(key), as_value(value)
        self._check(_put(self._db, key, len(key), value, len(value)))

    def __delitem__(self, key: BytesLike) -> None:
        if not self.delete(key):
            raise KeyError(key)

    def delete(
        self,
        key: BytesLike,
        *,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
    ) -> bool:
        """Removes a key and returns whether it existed."""
        key = as_bytes(key)
        existed = ffi.new("bool *")
        options = write_options(None, None, durability, keyspace_number(keyspace, self._db), guard)
        self._check(lib.corering_delete(self._db, key, len(key), options, existed))
        return bool(existed[0])

    def put_if(
        self,
        key: BytesLike,
        value: Buffer,
        condition: Condition,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> PutIf:
        """Stores a value if `condition` holds for the current value."""
        key, value = as_bytes(key), as_value(value)
        raw_condition = ffi.new("corering_condition *")
        kept = condition.fill(raw_condition)
        version = ffi.new("uint64_t *")
        options = write_options(ttl, expires_at, durability, keyspace_number(keyspace, self._db), guard, session)
        status = self._check(
            lib.corering_put_if(self._db, key, len(key), value, len(value), raw_condition, options, version)
        )
        del kept
        return PutIf(status == lib.CORERING_OK, version[0])

    def incr(
        self,
        key: BytesLike,
        by: int = 1,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> int:
        """Adds to a decimal integer; a missing key counts as 0. An expiry applies only to a new
        key.
        """
        key = as_bytes(key)
        number = ffi.new("int64_t *")
        options = write_options(ttl, expires_at, durability, keyspace_number(keyspace, self._db), guard, session)
        self._check(lib.corering_incr(self._db, key, len(key), by, options, number))
        return int(number[0])

    def put_sequential(
        self,
        prefix: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        session: Optional[Session] = None,
    ) -> tuple[bytes, int]:
        """Stores a value under a new sequential key, and returns the key and its version.

        The key is `prefix` followed by a 20-digit number. The number is larger than that of any
        earlier sequential key, and is never reused.
        """
        prefix, value = as_bytes(prefix), as_value(value)
        capacity = len(prefix) + 20
        key, length, version = ffi.new("char[]", capacity), ffi.new("size_t *"), ffi.new("uint64_t *")
        options = write_options(ttl, expires_at, durability, keyspace_number(keyspace, self._db), None, session)
        self._check(
            lib.corering_put_sequential(
                self._db, prefix, len(prefix), value, len(value), options, key, capacity, length, version
            )
        )
        return bytes(ffi.buffer(key, length[0])), int(version[0])

    def append(
        self,
        key: BytesLike,
        value: Buffer,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> int:
        """Appends to the value of a key, and returns its new length. A missing key is created; an
        expiry and a `session` apply only then.
        """
        key, value = as_bytes(key), as_value(value)
        length = ffi.new("size_t *")
        options = write_options(ttl, expires_at, durability, keyspace_number(keyspace, self._db), guard, session)
        self._check(lib.corering_append(self._db, key, len(key), value, len(value), options, length))
        return int(length[0])

    def expire(
        self,
        key: BytesLike,
        ttl: Optional[Span] = None,
        *,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
    ) -> bool:
        """Sets the expiry of a key and keeps its value. Without `ttl` and `expires_at`, removes the
        expiry. Returns whether the key existed.
        """
        key = as_bytes(key)
        options = write_options(ttl, expires_at, durability, keyspace_number(keyspace, self._db), guard)
        return bool(self._check(lib.corering_expire(self._db, key, len(key), options)) == lib.CORERING_OK)

    def delete_if(
        self,
        key: BytesLike,
        condition: Condition,
        *,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
    ) -> bool:
        """Removes a key if `condition` holds for its current value, and returns whether it held."""
        key = as_bytes(key)
        raw_condition = ffi.new("corering_condition *")
        kept = condition.fill(raw_condition)
        options = write_options(None, None, durability, keyspace_number(keyspace, self._db), guard)
        status = self._check(lib.corering_delete_if(self._db, key, len(key), raw_condition, options, ffi.NULL, ffi.NULL))
        del kept
        return bool(status == lib.CORERING_OK)

    def delete_range(
        self,
        prefix: Optional[BytesLike] = None,
        *,
        durability: Optional[DurabilityLike] = None,
        keyspace: KeyspaceLike = 0,
        guard: Optional[Guards] = None,
        **bounds: Unpack[Bounds],
    ) -> int:
        """Atomically deletes the keys with `prefix`, or from `lower` (inclusive) to `upper`
        (exclusive), and returns the commit version. The prefix `b""` selects all keys.

        The time does not depend on the number of keys; compaction frees their space later. A watch
        gets one `Change` with `is_range`.
        """
        range_, kept = delete_options(self._db, prefix, keyspace, **bounds)
        version = ffi.new("uint64_t *")
        self._check(lib.corering_delete_range(self._db, range_, write_options(None, None, durability, 0, guard), version))
        del kept
        return int(version[0])

    # -- dict methods --

    @overload
    def pop(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> bytes: ...
    @overload
    def pop(self, key: BytesLike, default: T, *, keyspace: KeyspaceLike = 0) -> Union[bytes, T]: ...
    def pop(self, key: BytesLike, default: Any = RAISES, *, keyspace: KeyspaceLike = 0) -> Any:
        """Atomically removes a key and returns its value. For a missing key, returns `default` or
        raises `KeyError`.
        """

        def take(tx: Transaction) -> Optional[bytes]:
            found = tx.get_for_update(key, keyspace=keyspace)
            if found is not None:
                tx.delete(key, keyspace=keyspace)
            return found

        while (found := self.transact(take)) is None:
            # A delete that finds nothing writes nothing, but refuses the key's pending refills.
            if self.delete_if(key, Condition.absent(), keyspace=keyspace):
                if default is RAISES:
                    raise KeyError(key)
                return default
        return found

    def popitem(self, *, keyspace: KeyspaceLike = 0) -> Entry:
        """Atomically removes the entry with the smallest key and returns it. Raises `KeyError` if
        there is none.
        """
        while True:
            with self.scan(keyspace=keyspace, limit=1, full=True) as scan:
                first = next(scan, None)
            if first is None:
                raise KeyError("popitem(): the keyspace is empty")
            if self.delete_if(first.key, Condition.version(first.value.version), keyspace=keyspace):
                return Entry(first.key, first.value.data)

    def setdefault(self, key: BytesLike, default: Buffer, *, keyspace: KeyspaceLike = 0) -> bytes:
        """Returns the value of a key, after storing `default` if the key is missing."""
        while True:
            if self.put_if(key, default, Condition.absent(), keyspace=keyspace):
                return as_value(default)
            found = self.get(key, keyspace=keyspace)
            if found is not None:
                return found

    def update(self, entries: Entries = (), /, *, keyspace: KeyspaceLike = 0) -> None:
        """Stores many values atomically."""
        with self.batch() as batch:
            for key, value in pairs(entries):
                batch.put(key, value, keyspace=keyspace)

    def clear(self, *, keyspace: KeyspaceLike = 0) -> None:
        """Removes all keys of a keyspace, with one atomic range delete.

        While a watch is open, or with `history_bytes`, it instead deletes a few hundred keys at a
        time, so that watches get a change for each key. Others may then see a partial result.
        From a damaged block on, a range delete removes the rest. `delete_range(b"")` is always atomic.
        """
        if not (self._home.watches or self._keeps_history):
            self.delete_range(b"", keyspace=keyspace)
            return
        # Before the scan, which then sees every refill that was not refused.
        self.cache(keyspace).revoke_refills()
        try:
            with self.scan(keyspace=keyspace, keys_only=True) as entries:
                while chunk := list(itertools.islice(entries, 256)):
                    with self.batch() as batch:
                        for entry in chunk:
                            batch.delete(entry.key, keyspace=keyspace)
        except CorruptError:
            self.delete_range(b"", keyspace=keyspace)

    # -- named keyspaces --

    def keyspace(self, name: Union[str, BytesLike], *, must_exist: bool = False, must_not_exist: bool = False) -> Keyspace:
        """Returns the keyspace with this name of 1 to 255 bytes, and creates it durably if it is
        missing.

        With `must_exist`, and in a read-only database, a missing one raises `KeyError`. With
        `must_not_exist`, an existing one raises `InvalidArgumentError`. Names get the numbers from
        32768 up, so a program that also chooses numbers should stay below that.
        """
        return open_keyspace(self, name, must_exist or (self._read_only and not must_not_exist), must_not_exist)

    def keyspaces(self) -> list[str]:
        """The names of the named keyspaces, in order."""
        return list_keyspaces(self._db)

    def drop_keyspace(self, name: Union[str, BytesLike]) -> bool:
        """Deletes a named keyspace with all its keys, in constant time. Returns whether it existed."""
        raw = encode_name(name)
        return bool(self._check(lib.corering_keyspace_drop(self._db, raw, len(raw))) == lib.CORERING_OK)

    # -- queues, sagas and caches --

    def queue(self, name: Name, *, durability: Optional[DurabilityLike] = None) -> MessageQueue:
        """Returns the message queue with this name of 1 to 255 bytes. Its first write creates it."""
        return MessageQueue(self, name, durability)

    def queues(self) -> list[str]:
        """The names of the message queues, in order."""
        return list_names(self, "mq", lib.CORERING_MQ_LIST, "queue")

    def saga(self, name: Name, **options: Unpack[SagaOptions]) -> Saga:
        """Returns a new definition of the saga with this name; add its steps with `Saga.step`.

        With `tcc`, each step is confirmed once all actions have succeeded. The pause after a failure
        doubles from `backoff` (1 s) to `backoff_max` (300 s). A run compensates unless its actions
        succeed within `timeout` (no limit). It is parked after `park_after` attempts (10) of a
        confirm or compensation. An ended run is remembered for `retention` (7 days). Each run keeps
        the steps and settings with which it started.
        """
        return Saga(self, name, **options)

    def sagas(self) -> list[str]:
        """The names of the sagas, in order."""
        return list_names(self, "saga", lib.CORERING_SAGA_LIST, "saga")

    def barriers(self, count: int = 1000, *, after: Name = "") -> list[str]:
        """Lists up to `count` barrier ids that follow `after`, in order."""
        return list_barriers(self, count, after)

    def forget_barrier(self, id: Name) -> bool:
        """Deletes the state of a barrier whose run has ended, and returns whether it existed."""
        return forget_barrier(self, id)

    def cache(self, keyspace: KeyspaceLike, *, durability: Optional[DurabilityLike] = None) -> Cache:
        """Returns the cache calls of a keyspace: `db.cache(db.keyspace("pages"))`."""
        return Cache(self, keyspace, durability)

    # -- watches --

    def watch(
        self,
        prefix: Optional[BytesLike] = None,
        *,
        key: Optional[BytesLike] = None,
        since: Optional[int] = None,
        limit_bytes: int = 0,
        keyspace: KeyspaceLike = 0,
        lower: Optional[BytesLike] = None,
        upper: Optional[BytesLike] = None,
        previous: bool = False,
    ) -> Watch:
        """Watches a key, a prefix, the keys from `lower` (inclusive) to `upper` (exclusive), or all
        keys: delivers every change, in commit order.

        It starts now, or after the version `since`. It fails with `LaggedError` if more than
        `limit_bytes` (default 32 MiB) of changes are unread. With `previous`, each change has the
        value before it, which costs every write to a watched key a read.
        """
        return new_watch(self._home, key, prefix, since, limit_bytes, keyspace, self, lower, upper, previous)

    def key_session(self, key: BytesLike, *, keyspace: KeyspaceLike = 0) -> Optional[int]:
        """Returns the id of the session that owns an ephemeral key; None if the key is missing or
        not ephemeral.
        """
        key = as_bytes(key)
        options = read_options(self._db, keyspace)
        found = ffi.new("uint64_t *")
        status = self._check(lib.corering_key_session(self._db, key, len(key), options, found))
        return None if status == lib.CORERING_NOT_FOUND else int(found[0])

    # -- many at once --

    def batch(self, *, durability: Optional[DurabilityLike] = None, guard: Optional[Guards] = None) -> Batch:
        """Creates an atomic write batch. `with db.batch() as b: b.put(…)` commits at the end of the
        block.
        """
        return Batch(self._db, durability, guard, self)

    def load(self, *, sorted: bool = False, progress: Optional[Callable[[LoadProgress], object]] = None) -> Load:
        """Begins a bulk load: puts of any total size that become durable and visible as one commit.
        `with db.load() as load: load.update(entries)` commits at the end of the block.

        With `sorted`, the keys of each keyspace must ascend strictly, and are written only once.
        Otherwise the last put of a key wins, and the load needs twice its size on disk. `progress`
        is called in this thread after each megabyte or so, and periodically during the commit.

        A watch whose `limit_bytes` cannot hold the load's keys ends with `CompactedError`.
        """
        return Load(self, sorted, progress)

    def execute(
        self,
        operations: Iterable[Operation],
        *,
        durability: Optional[DurabilityLike] = None,
        guard: Optional[Guards] = None,
    ) -> list[Result]:
        """Executes independent operations, with one request per shard. Returns one result per
        operation, in order.
        """
        return run(self._db, operations, write_options(None, None, durability, 0, guard))

    def snapshot(self) -> Snapshot:
        """Takes a snapshot: a consistent read view of the whole database."""
        return Snapshot(self._db, self)

    # -- transactions --

    def transaction(
        self,
        *,
        isolation: str = "strict",
        durability: Optional[DurabilityLike] = None,
        read_only: bool = False,
        timeout: Optional[Span] = None,
        remember: Optional[Span] = None,
        guard: Optional[Guards] = None,
    ) -> Transaction:
        """Begins a transaction over any keys.

        `with db.transaction() as tx:` commits at the end of the block, and rolls back on an
        exception. A `ConflictError` means that a concurrent transaction won; `transact` retries in
        that case.

        `isolation` is `"strict"` (strictly serializable) or `"snapshot"`. The transaction is
        aborted after `timeout` (default: a minute). `fate` can report its commit outcome for the
        duration `remember` (default: ten minutes; 0 disables this, which saves a write).
        """
        return Transaction(self._home, How(isolation, durability, read_only, timeout, remember, guard), keeps=self)

    def transact(self, f: Callable[[Transaction], T], **how: Any) -> T:
        """Runs `f` in a transaction, commits it, and returns the result of `f`. Retries on
        contention.

        Any other exception propagates. So does any exception after an unknown outcome
        (`may_have_committed`) or after `f` itself committed, so that committed work never runs
        twice. The options are those of `transaction`.
        """
        return transact(self._home, f, How(**how), self)

    def transactional(self, f: Callable[Concatenate[Transaction, P], T]) -> Callable[P, T]:
        """Decorates a function so that it runs in `transact`: `@db.transactional`,
        `def move(tx, …)`, then `move(…)`.
        """
        refuse_coroutine(f)

        @functools.wraps(f)
        def run_it(*args: P.args, **kwargs: P.kwargs) -> T:
            return self.transact(lambda tx: f(tx, *args, **kwargs))

        return run_it

    def fate(self, id: bytes) -> Optional[int]:
        """Returns the commit version of a finished transaction, also after the database was
        reopened.

        Returns None if it did not commit or wrote nothing. Raises `TransactionTooOldError` if its
        `remember` period has passed and the outcome is unknown.
        """
        return fate(self._db, id)

    def prepared(self) -> list[PreparedTransaction]:
        """The transactions that `Transaction.prepare` has stored and nobody has resolved, oldest first."""
        return list_prepared(self._db)

    def commit_prepared(self, name: Name) -> int:
        """Commits a prepared transaction, and returns the commit version. It can be repeated. Raises
        `UnknownIdError` for an unknown name, and `WrongStateError` after a rollback.
        """
        return commit_prepared(self._db, name)

    def rollback_prepared(self, name: Name) -> bool:
        """Rolls a prepared transaction back; False if the name is unknown. It can be repeated. Raises
        `WrongStateError` after a commit.
        """
        return rollback_prepared(self._db, name)

    # -- locks --

    def session(
        self,
        *,
        ttl: Span = DEFAULT_TTL,
        label: Union[str, bytes] = b"",
        keep_alive: bool = True,
        key: Optional[SessionKey] = None,
        transient: bool = False,
    ) -> Session:
        """Creates a session, which owns locks, or resumes the one with this `key`.

        It ends after `ttl` seconds without a keep-alive. One daemon thread sends the keep-alives
        for all sessions of the database. With a `key`, the session keeps its own ttl, and the shorter
        of the two sets their rate. A user who may not list sessions must repeat the session's ttl.

        A session outlives its process: each open of the database restarts its `ttl` and its leases.
        A `transient` session instead ends at the next open, with its locks and keys, unless its
        `key` was read.
        """
        return new_session(self._home, ttl, label, keep_alive, key, self, transient)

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
        """Returns an `"exclusive"` or `"shared"` lock, held within `with db.lock(name) as lock:`.

        Acquiring waits up to `timeout` seconds, indefinitely without one, and not at all if
        `blocking` is false.

        The lock is held until it is released or its session ends. With a `ttl`, it has a lease of
        that many seconds, which the keep-alive thread renews three times per `ttl`. It is lost only
        if renewal fails, for example because the process was paused for longer. `Lock.lost` is then
        set, and guarded writes are rejected. A `lease` is not renewed automatically: the lock is
        lost after that many seconds unless the program calls `renew`. If the process is killed, the
        lock is free at the next open of the database.

        Threads exclude each other, whether they share the lock object or each create one with the
        same name. The lock is reentrant like a `threading.RLock`, and any thread may release it
        like a `threading.Lock`. If threads deadlock, one of them gets a `DeadlockError`. For
        holders other than threads, use `session`.
        """
        return new_lock(self._session_pool, name, mode, ttl, lease, timeout, blocking, durability, self)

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
        """Like `lock`, but takes `units` out of `permits`.

        All users of the name must pass the same `permits`. As with a `threading.Semaphore`, every
        acquire counts, even by the same thread, and any thread may release through the same object.
        """
        return new_semaphore(self._session_pool, name, permits, units, ttl, lease, timeout, blocking, durability, self)

    def lock_info(self, name: Union[str, BytesLike]) -> list[LockPart]:
        """Lists the holders of a lock, then its waiters in order."""
        return lock_info(self._db, lock_name(name))

    def locks(self) -> list[LockEntry]:
        """Lists the locks that are held or waited for, in no particular order. See `lock_info` for
        details.
        """
        return lock_list(self._db)

    def sessions(self) -> list[SessionInfo]:
        """Lists the live sessions."""
        return session_list(self._db)

    def kill_session(self, id: int) -> None:
        """Ends a session by its id, without its secret."""
        self._check(lib.corering_session_kill(self._db, id))

    # -- database-wide operations --

    def sync(self) -> None:
        """Makes all previously acknowledged writes durable."""
        self._home.syncs.run(self._sync)

    def _sync(self) -> None:
        self._check(lib.corering_sync(self._db))

    def checkpoint(self) -> None:
        """Flushes the memtables to SSTables and trims the write-ahead log."""
        self._check(lib.corering_checkpoint(self._db))

    def compact(self) -> None:
        """Runs a full compaction, which drops overwritten, deleted and expired entries.

        This frees their disk space, and a table read then searches one sorted run. Blocks while the
        whole database is rewritten.
        """
        self._check(lib.corering_compact(self._db))

    def backup(self, dest: Union[str, os.PathLike[str]]) -> None:
        """Takes a consistent online backup into the directory `dest`, for `corering.restore`.

        The directory must be missing, be empty, or hold an earlier backup. An earlier backup stays
        valid until the new one is complete, and the files that it already has are not copied again.
        """
        self._check(lib.corering_backup(self._db, as_path(dest)))

    def stats(self, shard: Optional[int] = None) -> Stats:
        """Counters of one shard, or of all together."""
        raw = ffi.new("corering_stats *")
        raw.struct_size = ffi.sizeof("corering_stats")
        self._check(lib.corering_get_stats(self._db, lib.CORERING_ALL_SHARDS if shard is None else shard, raw))
        return Stats(**{name: getattr(raw, name) for name in Stats.__dataclass_fields__})

    def report(self) -> str:
        """Returns the recovery report of the open."""
        buffer = ffi.new("char[]", 65536)
        self._check(lib.corering_open_report(self._db, buffer, 65536, ffi.NULL))
        text: bytes = ffi.string(buffer)
        return text.decode("utf-8", "replace")

    def log_messages(self) -> None:
        """Passes the engine's queued messages to the logger "corering" of `logging`.

        Opening, closing, writes and failed calls do this too. A program that is idle for long, or
        only reads, can call it from a timer.
        """
        self._home.messages.forward()

    @property
    def shards(self) -> int:
        count = ffi.new("uint32_t *")
        self._check(lib.corering_shard_count(self._db, count))
        return int(count[0])

    @property
    def path(self) -> str:
        return self._path

    @property
    def closed(self) -> bool:
        return not self._open

    @cleans_up
    def close(self) -> None:
        """Makes all acknowledged writes durable and stops the threads. A second close does nothing.
        """
        if self._open:
            self._home.is_closing = True
            self._session_pool.close()
            self._open = False
            try:
                self.log_messages()
            finally:
                check(lib.corering_close(self._db))

    def __reduce__(self) -> tuple[Any, ...]:
        if self._reopen is None:
            raise TypeError("only a database that was opened with read_only=True or shared=True can be pickled")
        if self._is_encrypted:
            raise TypeError("an encrypted database cannot be pickled, because the pickle would hold its key")
        if not self._open:
            raise error(lib.CORERING_ERROR_CLOSED, "a closed database cannot be pickled")
        return (_open_copy, self._reopen)

    def __enter__(self) -> Database:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if getattr(self, "_open", False):
            self._open = False
            if self._closer_pid == os.getpid():
                warnings.warn(f"the database {self._path} was not closed", ResourceWarning, source=self, stacklevel=2)
            lib.corering_close(self._db)

    def __repr__(self) -> str:
        return f"<corering.Database {self._path!r}{'' if self._open else ', closed'}>"


def restore(
    image: Union[str, os.PathLike[str]],
    path: Union[str, os.PathLike[str]],
    *,
    log: Optional[Union[str, os.PathLike[str]]] = None,
    until: Optional[datetime.datetime] = None,
    encryption_key: Optional[bytes] = None,
) -> Restored:
    """Restores the backup `image` into the directory `path`, which must be missing or empty.

    With `log`, the log archive that was passed as `keep_log`, later commits are replayed up to
    `until`, or to the end of the log. The result is an independent database: its versions and
    fencing tokens are greater than all of the original's.
    """
    if until is not None and not hasattr(until, "tzinfo"):
        raise TypeError(f"until is a datetime with a time zone, not {until!r}")
    if until is not None and until.tzinfo is None:
        raise ValueError("until has no time zone: give one, such as datetime.timezone.utc")
    until_ms = 0 if until is None else max(1, int(until.timestamp() * 1000))
    kept = ffi.NULL if log is None else as_path(log)
    version, time_ms = ffi.new("uint64_t *"), ffi.new("uint64_t *")
    key = key_arguments(encryption_key)
    check(lib.corering_restore_with_key(as_path(image), kept, until_ms, as_path(path), *key, version, time_ms))
    return Restored(version[0], datetime.datetime.fromtimestamp(time_ms[0] / 1000, datetime.timezone.utc))


def open_database(
    path: Union[str, os.PathLike[str]],
    *,
    shards: Optional[int] = None,
    durability: DurabilityLike = "sync",
    must_exist: bool = False,
    must_not_exist: bool = False,
    pin_threads: bool = False,
    read_only: bool = False,
    shared: bool = False,
    memtable_bytes: Optional[int] = None,
    segment_bytes: Optional[int] = None,
    inbox_len: Optional[int] = None,
    history_bytes: Optional[int] = None,
    memory_bytes: Optional[int] = None,
    keep_log: Optional[Union[str, os.PathLike[str]]] = None,
    compression: str = "lz4",
    encryption_key: Optional[bytes] = None,
    skip_damaged_blocks: bool = False,
    verify_reads: bool = True,
) -> Database:
    """Opens the database in a directory, creating it if it does not exist. Close it, or use `with`.

    Unless it is `shared`, one process at a time can have a directory open.

    - `shards`: the number of shards, each with its own thread and files. An existing database is
      resharded to this number.
    - `durability`: the default for writes. `"sync"`: on disk when they return.
      `Durability.interval(seconds)`: at most that much later. `"none"`: when a later sync covers
      them.
    - `must_exist`, `must_not_exist`: refuse to create a new database, or to open an existing one.
    - `pin_threads`: pins each shard's thread to its own processor.
    - `read_only`: changes nothing in the directory, which may be on a read-only file system, and
      rejects writes and locks. Several processes may read at the same time, while none has it open
      for writing. The object can be read in a forked child, and is pickled as its path.
    - `shared`: any number of processes, and their forked children, use the directory together. One
      of them runs the engine with its options and serves the others; when it is gone, another takes
      over. With `read_only`, the object only rejects writes and locks.
    - `memtable_bytes`: the size at which a shard's memtable is flushed to an SSTable.
    - `segment_bytes`: the maximum size of each file of the write-ahead log.
    - `inbox_len`: how many requests may queue for a shard before more are rejected with
      `BusyError`.
    - `memory_bytes`: the memory budget of all shards, which bounds the memtables not yet flushed.
      Writers stall when it is used up.
    - `history_bytes`: how much of each shard's log is retained beyond what recovery needs, for
      watches that start in the past.
    - `keep_log`: the directory of the log archive, with which `restore` can roll a backup forward
      to any second.
    - `compression`: for new tables: `"lz4"`, `"zstd"` (smaller, slower) or `"none"`.
    - `encryption_key`: 32 random bytes, or 64 hexadecimal digits as bytes. A database that is created
      with a key is encrypted at rest, and raises `WrongKeyError` unless it is opened with that key.
    - `skip_damaged_blocks`: scans, counts and backups omit the keys of a damaged block, instead of
      raising `CorruptError`.
    - `verify_reads`: verifies uncompressed blocks whenever they enter the block cache. With `False`
      they are verified once: reads beyond the cache are faster, but can return later damage.

    The engine chooses defaults for omitted options.
    """
    codecs = {"lz4": 0, "zstd": lib.CORERING_OPEN_COMPRESS_ZSTD, "none": lib.CORERING_OPEN_COMPRESS_NONE}
    if compression not in codecs:
        raise ValueError(f"compression is {compression!r}; give 'lz4', 'zstd' or 'none'")
    options = ffi.new("corering_options *")
    check(lib.corering_options_init(options, ffi.sizeof("corering_options")))
    level = settings.as_durability(durability)
    options.durability = level.level
    options.interval_ms = level.interval_ms
    options.flags = (
        (lib.CORERING_OPEN_MUST_EXIST if must_exist else 0)
        | (lib.CORERING_OPEN_MUST_NOT_EXIST if must_not_exist else 0)
        | (lib.CORERING_OPEN_PIN_THREADS if pin_threads else 0)
        | (lib.CORERING_OPEN_READ_ONLY if read_only else 0)
        | (lib.CORERING_OPEN_SHARED if shared else 0)
        | (lib.CORERING_OPEN_SKIP_DAMAGED_BLOCKS if skip_damaged_blocks else 0)
        | (0 if verify_reads else lib.CORERING_OPEN_NO_VERIFY_READS)
        | codecs[compression]
    )
    given = {
        "shards": shards,
        "memtable_bytes": memtable_bytes,
        "segment_bytes": segment_bytes,
        "inbox_len": inbox_len,
        "history_bytes": history_bytes,
        "memory_bytes": memory_bytes,
    }
    for name, number in given.items():
        if number is not None:
            if not hasattr(number, "__index__"):
                raise TypeError(f"{name} must be an integer, not {number!r}")
            if number <= 0:
                raise ValueError(f"{name} is {number}; it must be above zero, or None for the default")
            setattr(options, name, number)
    directory = as_path(path, refused_schemes=(b"corering", b"corerings", b"unix"))
    # Kept until the call has returned: the options only point to it.
    log = ffi.NULL if keep_log is None else ffi.new("char[]", as_path(keep_log))
    options.keep_log = log
    key = key_arguments(encryption_key)
    options.encryption_key, options.encryption_key_len = key
    handle = ffi.new("corering_db **")
    check(_open(lib.CORERING_ABI_VERSION, directory, options, handle))
    db = Database(handle[0], os.fspath(path), read_only=read_only, remote=shared)
    db._keeps_history = history_bytes is not None
    db._is_encrypted = encryption_key is not None
    inherited = {**given, "skip_damaged_blocks": skip_damaged_blocks, "verify_reads": verify_reads}
    if shared:
        # The copy may become the owner, so it needs all options.
        archive = None if keep_log is None else os.path.abspath(keep_log)
        same = {"durability": level, "pin_threads": pin_threads, "keep_log": archive, "compression": compression}
        db._reopen = (os.path.realpath(path), {**inherited, **same, "shared": True, "must_exist": True, "read_only": read_only})
    elif read_only:
        db._reopen = (os.path.realpath(path), {**inherited, "read_only": True})
    db.log_messages()
    return db


def _open_copy(path: str, options: dict[str, Any]) -> Database:
    """Unpickles a database. The copy closes silently when it is garbage-collected."""
    db = open_database(path, **options)
    db._closer_pid = None
    return db
