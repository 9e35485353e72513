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
    """Of the session that a thread takes locks for."""
    label = f"python, process {os.getpid()}, {threading.current_thread().name}"
    return label.encode("utf-8", "replace")[: lib.CORERING_SESSION_LABEL_MAX]


class Database(Reader):
    """An open database. Any number of threads may use it at the same time. Get one from `corering.open`."""

    def __init__(self, handle: Any, path: str) -> None:
        self._db = handle
        self._home = home = Home(handle)
        self._path = path
        self._open = True
        # Their sessions do not keep this object, which keeps them.
        self._parties = Parties(lambda: new_session(home, DEFAULT_TTL, own_label(), True, None, transient=True))

    # -- the hot ones: no options, bytes in and bytes out --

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
        """Stores a value; returns its version once it is as durable as asked for. With a `session`, the key goes when that ends."""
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
        """Removes a key; says whether it was there."""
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
        """Stores a value if `condition` holds for what is there."""
        key, value = as_bytes(key), as_bytes(value)
        asked = ffi.new("corering_condition *")
        kept = condition.fill(asked)
        version = ffi.new("uint64_t *")
        options = write_options(ttl, expires_at, durability, keyspace, guard, session)
        status = check(
            lib.corering_put_if(self._db, key, len(key), value, len(value), asked, options, version)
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
        """Adds to a decimal number, 0 if there is none; a time to live is for a key that is new."""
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
        """Stores a value under a new key, `prefix` and 20 digits: a number larger than those of all keys made so before, which
        never comes again. Returns the key and its version."""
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

    # -- as a dict has them --

    @overload
    def pop(self, key: BytesLike) -> bytes: ...
    @overload
    def pop(self, key: BytesLike, default: T) -> Union[bytes, T]: ...
    def pop(self, key: BytesLike, default: Any = _RAISES) -> Any:
        """Removes a key and returns its value; `default`, or a `KeyError`, if it is not there. Of two that pop a key one gets it."""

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
        """The value of a key, which is `default` from now on if there was none."""
        while True:
            if self.put_if(key, default, Condition.absent()):
                return as_bytes(default)
            found = self.get(key)
            if found is not None:
                return found

    def update(
        self, entries: Union[Mapping[bytes, BytesLike], Iterable[tuple[BytesLike, BytesLike]]] = (), /
    ) -> None:
        """Stores many values, all or none."""
        with self.batch() as batch:
            for key, value in entries.items() if isinstance(entries, Mapping) else entries:
                batch.put(key, value)

    def clear(self, *, keyspace: int = 0) -> None:
        """Removes the keys that there are, some hundred at a time: others may see a part of them gone."""
        with self.scan(keyspace=keyspace, keys_only=True) as entries:
            while some := list(itertools.islice(entries, 256)):
                with self.batch() as batch:
                    for entry in some:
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
        """Every change of a key, of the keys with a prefix, or of all keys, in the order of commits: from now on, or after the version
        `since`. It is cut off if more than `limit_bytes` (32 MiB) wait."""
        return new_watch(self._home, key, prefix, since, limit_bytes, keyspace, self)

    def key_session(self, key: BytesLike, *, keyspace: int = 0) -> Optional[int]:
        """The session that a key goes with; None if it is not there or stays."""
        key = as_bytes(key)
        options = ffi.new("corering_read_options *", [ffi.sizeof("corering_read_options"), keyspace, 0, ffi.NULL])
        found = ffi.new("uint64_t *")
        status = check(lib.corering_key_session(self._db, key, len(key), options, found))
        return None if status == lib.CORERING_NOT_FOUND else int(found[0])

    # -- many at once --

    def batch(self, *, durability: Optional[DurabilityLike] = None, guard: Optional[Guards] = None) -> Batch:
        """Writes that take effect together: `with db.batch() as b: b.put(…)` commits at the end of the block."""
        return Batch(self._db, durability, guard, self)

    def execute(
        self,
        operations: Iterable[Operation],
        *,
        durability: Optional[DurabilityLike] = None,
        guard: Optional[Guards] = None,
    ) -> list[Result]:
        """Independent operations, one hop for each shard; each has its own result, in their order."""
        return run(self._db, operations, write_options(None, None, durability, 0, guard))

    def snapshot(self) -> Snapshot:
        """One state of the whole database, kept for reading."""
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
        """Reads and writes of any keys, all or nothing: `with db.transaction() as tx:` commits at the end of the block, and rolls back
        if an exception leaves it. A `ConflictError` says that others were faster: `transact` runs it again then.

        `isolation` is `"strict"` (as if each had run alone) or `"snapshot"`. It is ended after `timeout` (a minute). Its `fate` can
        be asked for the time `remember` (ten minutes; 0: not at all, which saves a write)."""
        return Transaction(self._home, How(isolation, durability, read_only, timeout, remember, guard), keeps=self)

    def transact(self, f: Callable[[Transaction], T], **how: Any) -> T:
        """Runs `f` in a transaction and commits it, again and again until that succeeds; returns what `f` returned. Any exception but
        that others were faster ends it, and so does an outcome that nobody knows (`may_have_committed`), and any exception after `f`
        committed the transaction by itself: it is not run twice then.
        Settings are those of `transaction`."""
        return transact(self._home, f, How(**how), self)

    def transactional(self, f: Callable[Concatenate[Transaction, P], T]) -> Callable[P, T]:
        """Makes a function of a transaction one that runs in `transact`: `@db.transactional`, `def move(tx, …)`, then `move(…)`."""
        refuse_coroutine(f)

        @functools.wraps(f)
        def run_it(*args: P.args, **kwargs: P.kwargs) -> T:
            return self.transact(lambda tx: f(tx, *args, **kwargs))

        return run_it

    def fate(self, id: bytes) -> Optional[int]:
        """The commit of a transaction that is over, also in an earlier opening; None if it did not happen or wrote nothing.
        `TransactionTooOldError`: it is longer ago than it was to be remembered, and nobody knows."""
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
        """A new holder of locks, which ends when it was not kept alive for `ttl` seconds; one daemon thread does that for all
        sessions of the database. With the `key` of an earlier one: goes on with that.

        A session outlives its process: each opening of the database begins its `ttl` and its leases anew. A `transient` one ends at the
        next opening instead, with its locks and keys, unless its `key` was asked for."""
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
        """A lock, held within `with db.lock(name) as lock:`, `"exclusive"` or `"shared"`. Waits `timeout` seconds for it, or as long as
        it takes, or, not `blocking`, not at all.

        It is held until it is released or its session ends. With a `ttl` its lease is so many seconds, and the thread that keeps the
        session alive renews it three times in each: it is lost (`Lock.lost`, and what it guards is refused) only if that cannot, such as
        when the process was stopped for longer. A `lease` is not renewed by itself: it is lost after so many seconds, unless the program
        calls `renew`. If the process is killed, the lock is free at the next opening of the database.

        Threads exclude each other, whether they share the lock object or each make one of the same name. The thread that holds a lock
        may take it again, as a `threading.RLock`; any thread may release it, as a `threading.Lock`. Threads that wait for each other in
        a circle are told so: one of them gets a `DeadlockError`. For other holders than threads there is `session`."""
        return new_lock(self._parties, name, mode, ttl, lease, timeout, blocking, durability, self)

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
        """As `lock`: `units` of `permits`, of which everybody who uses the name says the same number. Each time that they are taken counts,
        also by one thread, as with a `threading.Semaphore`, and any thread may release them by the same object."""
        return new_semaphore(self._parties, name, permits, units, ttl, lease, timeout, blocking, durability, self)

    def lock_info(self, name: Union[str, BytesLike]) -> list[LockPart]:
        """Who holds a lock, then who waits for it, in their order."""
        return lock_info(self._db, lock_name(name))

    def locks(self) -> list[LockEntry]:
        """The locks that are held or waited for, in no order; `lock_info` tells by whom."""
        return lock_list(self._db)

    def sessions(self) -> list[SessionInfo]:
        """The sessions that live."""
        return session_list(self._db)

    def kill_session(self, id: int) -> None:
        """Ends a session of which only the number is known."""
        check(lib.corering_session_kill(self._db, id))

    # -- all of it --

    def sync(self) -> None:
        """Makes durable everything that was answered before."""
        check(lib.corering_sync(self._db))

    def checkpoint(self) -> None:
        """Writes what is in memory as sorted tables and trims the log."""
        check(lib.corering_checkpoint(self._db))

    def compact(self) -> None:
        """Writes everything anew, without what was replaced, deleted or has expired.

        The disk space of that becomes free, and reads of tables look in one place. Blocks for as long as it takes to write the database.
        """
        check(lib.corering_compact(self._db))

    def backup(self, dest: Union[str, os.PathLike[str]]) -> None:
        """Makes an image of this moment in the directory `dest`, while the database serves; `corering.restore` makes a database of it.

        The directory is missing, empty, or has an earlier image. That stays whole until the new one is, and what it has already is not
        copied again.
        """
        check(lib.corering_backup(self._db, as_path(dest)))

    def stats(self, shard: Optional[int] = None) -> Stats:
        """Counters of one shard, or of all together."""
        raw = ffi.new("corering_stats *")
        raw.struct_size = ffi.sizeof("corering_stats")
        check(lib.corering_get_stats(self._db, lib.CORERING_ALL_SHARDS if shard is None else shard, raw))
        return Stats(**{name: getattr(raw, name) for name in Stats.__dataclass_fields__})

    def report(self) -> str:
        """What the opening found and did."""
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
        """Everything answered becomes durable, the threads end. A second close does nothing."""
        if self._open:
            self._parties.close()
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
    """A path as the library takes it."""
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
    """Makes a database in the directory `path`, which is missing or empty, of an image that `Database.backup` made.

    With `log`, the directory that was given as `keep_log`, it goes on from the image by what was committed since: to the end of that, or
    `until` a moment. The database is one of its own: its versions and fencing tokens are above all of the old one's.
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
    """Opens the database in a directory, and makes it if there is none. Close it, or use `with`.

    One process at a time can have a directory open; others reach it through the server `corering`.

    - `shards`: how many parts the keys are spread over, each with a thread and files of its own; a database that exists is changed to
      this number.
    - `durability`: of writes that do not say it themselves: `"sync"`, on the disk when they return; `Durability.interval(seconds)`, at
      most so much later; `"none"`, when something else makes them so.
    - `must_exist`, `must_not_exist`: refuses to make a new database, or to open an old one.
    - `pin_threads`: each shard's thread stays on a processor of its own.
    - `read_only`: changes nothing in the directory, which may lie on a read-only file system, and refuses writes and locks; several
      processes may read it at the same time, while none has it open to write.
    - `memtable_bytes`: memory for new entries of each shard, which are then written as a sorted table.
    - `segment_bytes`: the size of each file of the log.
    - `inbox_len`: how many requests may wait for a shard before others are refused with `BusyError`.
    - `memory_bytes`: memory for all shards, which bounds what waits to be written as tables; writers wait when it is full.
    - `history_bytes`: how much of each shard's log is kept beyond what recovery needs, for watches from further back.
    - `keep_log`: a directory in which every commit is kept, too, so that `restore` can go on from an image to any second.
    - `compression`: of tables that are written from now on: `"lz4"`, `"zstd"` (smaller, slower) or `"none"`.

    What is not given is chosen by the engine."""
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
                raise TypeError(f"{name} is a whole number, not {number!r}")
            if number <= 0:
                raise ValueError(f"{name} is {number}; give a number above zero, or None for the engine's choice")
            setattr(options, name, number)
    directory = as_path(path)
    # Kept until the call has returned: the options only point to it.
    log = ffi.NULL if keep_log is None else ffi.new("char[]", as_path(keep_log))
    options.keep_log = log
    handle = ffi.new("corering_db **")
    check(_open(lib.CORERING_ABI_VERSION, directory, options, handle))
    return Database(handle[0], os.fspath(path))
