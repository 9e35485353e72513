"""An open database."""

from __future__ import annotations

import datetime
import functools
import itertools
import os
import threading
import warnings
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Callable, Optional, TypeVar, Union, overload

from . import settings
from ._native import ffi, lib
from .batch import Batch as Batch
from .errors import check, last_error
from .holding import Parties
from .home import Home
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
from .reading import _MISSING, Reader, _buffer, _get, _unpack
from .settings import BytesLike, Condition, DurabilityLike, Guards, PutIf, Restored, Span, Stats, as_bytes, write_options
from .snapshot import Snapshot as Snapshot
from .transactions import How, Transaction, fate, refuse_coroutine, transact
from .watching import Watch, new_watch

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    P = ParamSpec("P")

T = TypeVar("T")

#: Stands for a default that was not given.
_RAISES: Any = object()

_put = lib.crpy_put
_open = lib.corering_open


def own_label() -> bytes:
    """The label of the session that holds the calling thread's locks."""
    label = f"python, process {os.getpid()}, {threading.current_thread().name}"
    return label.encode("utf-8", "replace")[: lib.CORERING_SESSION_LABEL_MAX]


class Database(Reader):
    """An open database. Any number of threads may use it at the same time. Get one from `corering.open`."""

    def __init__(self, handle: Any, path: str) -> None:
        self._db = handle
        self._home = home = Home(handle)
        self._path = path
        self._open = True
        # The sessions must not reference this object, which owns them.
        self._session_pool = Parties(lambda: new_session(home, DEFAULT_TTL, own_label(), True, None, transient=True))

    # -- fast paths: no options, bytes in and bytes out --

    @overload
    def get(self, key: BytesLike, default: None = None, *, keyspace: int = 0) -> Optional[bytes]: ...
    @overload
    def get(self, key: BytesLike, default: T, *, keyspace: int = 0) -> Union[bytes, T]: ...
    def get(self, key: BytesLike, default: Any = None, *, keyspace: int = 0) -> Any:
        """The value of a key, or `default`. Runs in this thread and waits for no write."""
        if type(key) is bytes and keyspace == 0:
            data = _buffer.data
            found = _get(self._db, key, len(key), data, _buffer.capacity)
            if found >= 0:
                return _unpack(data, found)
            if found == _MISSING:
                return default
        return super().get(key, default, keyspace=keyspace)

    def put(
        self,
        key: BytesLike,
        value: BytesLike,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: int = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> int:
        """Stores a value, and returns its version once it is as durable as requested. With a
        `session`, the key is deleted when the session ends.
        """
        key, value = as_bytes(key), as_bytes(value)
        options = write_options(ttl, expires_at, durability, keyspace, guard, session)
        if options == ffi.NULL:
            done: int = _put(self._db, key, len(key), value, len(value))
            if done < 0:
                raise last_error(done)
            return done
        version = ffi.new("uint64_t *")
        check(lib.corering_put(self._db, key, len(key), value, len(value), options, version))
        return int(version[0])

    def __setitem__(self, key: BytesLike, value: BytesLike) -> None:
        key, value = as_bytes(key), as_bytes(value)
        done = _put(self._db, key, len(key), value, len(value))
        if done < 0:
            raise last_error(done)

    def __delitem__(self, key: BytesLike) -> None:
        if not self.delete(key):
            raise KeyError(key)

    def delete(
        self,
        key: BytesLike,
        *,
        durability: Optional[DurabilityLike] = None,
        keyspace: int = 0,
        guard: Optional[Guards] = None,
    ) -> bool:
        """Removes a key and returns whether it existed."""
        key = as_bytes(key)
        existed = ffi.new("bool *")
        options = write_options(None, None, durability, keyspace, guard)
        check(lib.corering_delete(self._db, key, len(key), options, existed))
        return bool(existed[0])

    def put_if(
        self,
        key: BytesLike,
        value: BytesLike,
        condition: Condition,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: int = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> PutIf:
        """Stores a value if `condition` holds for the current value."""
        key, value = as_bytes(key), as_bytes(value)
        raw_condition = ffi.new("corering_condition *")
        kept = condition.fill(raw_condition)
        version = ffi.new("uint64_t *")
        options = write_options(ttl, expires_at, durability, keyspace, guard, session)
        status = check(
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
        keyspace: int = 0,
        guard: Optional[Guards] = None,
        session: Optional[Session] = None,
    ) -> int:
        """Adds to a decimal integer; a missing key counts as 0. An expiry applies only to a new
        key.
        """
        key = as_bytes(key)
        number = ffi.new("int64_t *")
        options = write_options(ttl, expires_at, durability, keyspace, guard, session)
        check(lib.corering_incr(self._db, key, len(key), by, options, number))
        return int(number[0])

    def put_sequential(
        self,
        prefix: BytesLike,
        value: BytesLike,
        *,
        ttl: Optional[Span] = None,
        expires_at: Optional[datetime.datetime] = None,
        durability: Optional[DurabilityLike] = None,
        keyspace: int = 0,
        session: Optional[Session] = None,
    ) -> tuple[bytes, int]:
        """Stores a value under a new sequential key, and returns the key and its version.

        The key is `prefix` followed by a 20-digit number. The number is larger than that of any
        earlier sequential key, and is never reused.
        """
        prefix, value = as_bytes(prefix), as_bytes(value)
        capacity = len(prefix) + 20
        key, length, version = ffi.new("char[]", capacity), ffi.new("size_t *"), ffi.new("uint64_t *")
        options = write_options(ttl, expires_at, durability, keyspace, None, session)
        check(
            lib.corering_put_sequential(
                self._db, prefix, len(prefix), value, len(value), options, key, capacity, length, version
            )
        )
        return bytes(ffi.buffer(key, length[0])), int(version[0])

    # -- dict methods --

    @overload
    def pop(self, key: BytesLike) -> bytes: ...
    @overload
    def pop(self, key: BytesLike, default: T) -> Union[bytes, T]: ...
    def pop(self, key: BytesLike, default: Any = _RAISES) -> Any:
        """Atomically removes a key and returns its value. For a missing key, returns `default` or
        raises `KeyError`.
        """

        def take(tx: Transaction) -> Optional[bytes]:
            found = tx.get_for_update(key)
            if found is not None:
                tx.delete(key)
            return found

        found = self.transact(take)
        if found is None and default is _RAISES:
            raise KeyError(key)
        return default if found is None else found

    def setdefault(self, key: BytesLike, default: BytesLike) -> bytes:
        """Returns the value of a key, after storing `default` if the key is missing."""
        while True:
            if self.put_if(key, default, Condition.absent()):
                return as_bytes(default)
            found = self.get(key)
            if found is not None:
                return found

    def update(
        self, entries: Union[Mapping[bytes, BytesLike], Iterable[tuple[BytesLike, BytesLike]]] = (), /
    ) -> None:
        """Stores many values atomically."""
        with self.batch() as batch:
            for key, value in entries.items() if isinstance(entries, Mapping) else entries:
                batch.put(key, value)

    def clear(self, *, keyspace: int = 0) -> None:
        """Removes all current keys, a few hundred at a time. Not atomic: others may see a partial
        result.
        """
        with self.scan(keyspace=keyspace, keys_only=True) as entries:
            while chunk := list(itertools.islice(entries, 256)):
                with self.batch() as batch:
                    for entry in chunk:
                        batch.delete(entry.key, keyspace=keyspace)

    # -- watches --

    def watch(
        self,
        prefix: Optional[BytesLike] = None,
        *,
        key: Optional[BytesLike] = None,
        since: Optional[int] = None,
        limit_bytes: int = 0,
        keyspace: int = 0,
    ) -> Watch:
        """Watches a key, a prefix or all keys: delivers every change, in commit order.

        It starts now, or after the version `since`. It fails with `LaggedError` if more than
        `limit_bytes` (default 32 MiB) of changes are unread.
        """
        return new_watch(self._home, key, prefix, since, limit_bytes, keyspace, self)

    def key_session(self, key: BytesLike, *, keyspace: int = 0) -> Optional[int]:
        """Returns the id of the session that owns an ephemeral key; None if the key is missing or
        not ephemeral.
        """
        key = as_bytes(key)
        options = ffi.new("corering_read_options *", [ffi.sizeof("corering_read_options"), keyspace, 0, ffi.NULL])
        found = ffi.new("uint64_t *")
        status = check(lib.corering_key_session(self._db, key, len(key), options, found))
        return None if status == lib.CORERING_NOT_FOUND else int(found[0])

    # -- many at once --

    def batch(self, *, durability: Optional[DurabilityLike] = None, guard: Optional[Guards] = None) -> Batch:
        """Creates an atomic write batch. `with db.batch() as b: b.put(…)` commits at the end of the
        block.
        """
        return Batch(self._db, durability, guard, self)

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
        for all sessions of the database.

        A session outlives its process: each open of the database restarts its `ttl` and its leases.
        A `transient` session instead ends at the next open, with its locks and keys, unless its
        `key` was read.
        """
        label = label.encode() if isinstance(label, str) else label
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
        check(lib.corering_session_kill(self._db, id))

    # -- database-wide operations --

    def sync(self) -> None:
        """Makes all previously acknowledged writes durable."""
        check(lib.corering_sync(self._db))

    def checkpoint(self) -> None:
        """Flushes the memtables to SSTables and trims the write-ahead log."""
        check(lib.corering_checkpoint(self._db))

    def compact(self) -> None:
        """Runs a full compaction, which drops overwritten, deleted and expired entries.

        This frees their disk space, and a table read then searches one sorted run. Blocks while the
        whole database is rewritten.
        """
        check(lib.corering_compact(self._db))

    def backup(self, dest: Union[str, os.PathLike[str]]) -> None:
        """Takes a consistent online backup into the directory `dest`, for `corering.restore`.

        The directory must be missing, be empty, or hold an earlier backup. An earlier backup stays
        valid until the new one is complete, and the files that it already has are not copied again.
        """
        check(lib.corering_backup(self._db, as_path(dest)))

    def stats(self, shard: Optional[int] = None) -> Stats:
        """Counters of one shard, or of all together."""
        raw = ffi.new("corering_stats *")
        raw.struct_size = ffi.sizeof("corering_stats")
        check(lib.corering_get_stats(self._db, lib.CORERING_ALL_SHARDS if shard is None else shard, raw))
        return Stats(**{name: getattr(raw, name) for name in Stats.__dataclass_fields__})

    def report(self) -> str:
        """Returns the recovery report of the open."""
        buffer = ffi.new("char[]", 65536)
        check(lib.corering_open_report(self._db, buffer, 65536, ffi.NULL))
        text: bytes = ffi.string(buffer)
        return text.decode("utf-8", "replace")

    @property
    def shards(self) -> int:
        count = ffi.new("uint32_t *")
        check(lib.corering_shard_count(self._db, count))
        return int(count[0])

    @property
    def path(self) -> str:
        return self._path

    @property
    def closed(self) -> bool:
        return not self._open

    def close(self) -> None:
        """Makes all acknowledged writes durable and stops the threads. A second close does nothing.
        """
        if self._open:
            self._session_pool.close()
            self._open = False
            check(lib.corering_close(self._db))

    def __enter__(self) -> Database:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if getattr(self, "_open", False):
            self._open = False
            warnings.warn(f"the database {self._path} was not closed", ResourceWarning, source=self, stacklevel=2)
            lib.corering_close(self._db)

    def __repr__(self) -> str:
        return f"<corering.Database {self._path!r}{'' if self._open else ', closed'}>"


def as_path(path: Union[str, os.PathLike[str]]) -> bytes:
    """Encodes a path for the library."""
    directory = os.fsencode(path)
    if b"\0" in directory:
        raise ValueError(f"the path {path!r} has a zero byte")
    return directory


def restore(
    image: Union[str, os.PathLike[str]],
    path: Union[str, os.PathLike[str]],
    *,
    log: Optional[Union[str, os.PathLike[str]]] = None,
    until: Optional[datetime.datetime] = None,
) -> Restored:
    """Restores the backup `image` into the directory `path`, which must be missing or empty.

    With `log`, the log archive that was passed as `keep_log`, later commits are replayed up to
    `until`, or to the end of the log. The result is an independent database: its versions and
    fencing tokens are greater than all of the original's.
    """
    if until is not None and until.tzinfo is None:
        raise ValueError("until has no time zone: give one, such as datetime.timezone.utc")
    until_ms = 0 if until is None else max(1, int(until.timestamp() * 1000))
    kept = ffi.NULL if log is None else as_path(log)
    version, time_ms = ffi.new("uint64_t *"), ffi.new("uint64_t *")
    check(lib.corering_restore_reached(as_path(image), kept, until_ms, as_path(path), version, time_ms))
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
    memtable_bytes: Optional[int] = None,
    segment_bytes: Optional[int] = None,
    inbox_len: Optional[int] = None,
    history_bytes: Optional[int] = None,
    memory_bytes: Optional[int] = None,
    keep_log: Optional[Union[str, os.PathLike[str]]] = None,
    compression: str = "lz4",
) -> Database:
    """Opens the database in a directory, creating it if it does not exist. Close it, or use `with`.

    One process at a time can have a directory open; others reach it through the server `corering`.

    - `shards`: the number of shards, each with its own thread and files. An existing database is
      resharded to this number.
    - `durability`: the default for writes. `"sync"`: on disk when they return.
      `Durability.interval(seconds)`: at most that much later. `"none"`: when a later sync covers
      them.
    - `must_exist`, `must_not_exist`: refuse to create a new database, or to open an existing one.
    - `pin_threads`: pins each shard's thread to its own processor.
    - `read_only`: changes nothing in the directory, which may be on a read-only file system, and
      rejects writes and locks. Several processes may read at the same time, while none has it open
      for writing.
    - `memtable_bytes`: the size at which a shard's memtable is flushed to an SSTable.
    - `segment_bytes`: the size of each file of the write-ahead log.
    - `inbox_len`: how many requests may queue for a shard before more are rejected with
      `BusyError`.
    - `memory_bytes`: the memory budget of all shards, which bounds the memtables not yet flushed.
      Writers stall when it is used up.
    - `history_bytes`: how much of each shard's log is retained beyond what recovery needs, for
      watches that start in the past.
    - `keep_log`: the directory of the log archive, with which `restore` can roll a backup forward
      to any second.
    - `compression`: for new tables: `"lz4"`, `"zstd"` (smaller, slower) or `"none"`.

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
    directory = as_path(path)
    # Kept until the call has returned: the options only point to it.
    log = ffi.NULL if keep_log is None else ffi.new("char[]", as_path(keep_log))
    options.keep_log = log
    handle = ffi.new("corering_db **")
    check(_open(lib.CORERING_ABI_VERSION, directory, options, handle))
    return Database(handle[0], os.fspath(path))
