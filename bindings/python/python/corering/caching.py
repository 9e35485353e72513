"""Caches: size limits, and refills under a lease (docs/cache.md).

Guards: a load that fails, is cancelled, is interrupted or cannot be stored releases its lease.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import pickle
from collections.abc import Awaitable, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Callable, Optional, TypeVar, Union

from . import cache_types
from ._native import lib
from .cache_types import POLICIES, CacheStats, KeyAccess, Lookup
from .calls import (
    Call,
    Service,
    awaitable,
    blocking,
    deferred,
    flag,
    give_back,
    give_back_async,
    nothing,
    optional_ms,
    pause_ms,
    run,
    run_async,
)
from .errors import Error, error
from .memoizing import Memoizer, Serializer
from .messages import logger
from .settings import Buffer, BytesLike, DurabilityLike, KeyspaceLike, Span, as_bytes, as_value, keyspace_number, wait_ms
from .working import awaited, finished

if TYPE_CHECKING:
    from .database import Database

T = TypeVar("T")

_NOT_STORED = "a loaded value was not cached: %s"

#: The database, keyspace and key of each load that the caller runs within. A task inherits them and
#: may outlive a load, whose list is therefore emptied at its end.
_loads: ContextVar[tuple[list[object], ...]] = ContextVar("loads", default=())


def _value_of(found: Lookup) -> bytes:
    if found.value is None:
        raise error(lib.CORERING_ERROR_LOCK_TIMEOUT, "timed out while another caller was loading the key")
    return found.value


class _Cache(Service):
    def __init__(self, db: Database, keyspace: KeyspaceLike, durability: Optional[DurabilityLike]) -> None:
        super().__init__(db, durability)
        self._keyspace = keyspace_number(keyspace, db._db)

    def _call(self, kind: int, decode: Callable[[Any], T], **fields: Any) -> Call[T]:
        return Call("cache", {"kind": kind, "keyspace": self._keyspace, **fields}, decode)

    def _write(self, kind: int, key: BytesLike, **fields: Any) -> Call[bool]:
        return self._call(kind, flag, key=as_bytes(key), **self._level, **fields)

    def _is_loading(self, key: BytesLike) -> bool:
        return [id(self._db), self._keyspace, bytes(as_bytes(key))] in _loads.get()

    @contextlib.contextmanager
    def _loading(self, key: BytesLike) -> Iterator[None]:
        load: list[object] = [id(self._db), self._keyspace, bytes(as_bytes(key))]
        _loads.set((*filter(None, _loads.get()), load))
        try:
            yield
        finally:
            load.clear()

    def _set_limit(self, limit_bytes: Optional[int], policy: str = "allkeys-lru") -> Call[None]:
        """Stores a limit on the size of the keyspace's keys and values; None removes it.

        `policy` is one of Redis's, and applies to every key of the keyspace, however it was written.
        A write for which it cannot evict enough raises `CacheFullError`.
        """
        if policy not in POLICIES:
            raise ValueError(f"{policy!r} is not an eviction policy: use one of {', '.join(POLICIES)}")
        if limit_bytes is not None and limit_bytes < 1:
            raise ValueError(f"limit_bytes is {limit_bytes}; give at least 1, or None for no limit")
        return self._call(lib.CORERING_CACHE_SET_LIMIT, nothing, limit_bytes=limit_bytes, policy=POLICIES[policy] if limit_bytes else 0)

    def _stats(self) -> Call[CacheStats]:
        """Returns the limit, the size and the counters, in constant time."""
        return self._call(lib.CORERING_CACHE_STATS, cache_types.stats)

    def _access(self, key: BytesLike) -> Call[Optional[KeyAccess]]:
        """Returns the recorded accesses of a key. There are none without a limit, and old ones are forgotten."""
        return self._call(lib.CORERING_CACHE_ACCESS, cache_types.access, key=as_bytes(key))

    def _lookup(self, key: BytesLike, *, stale: Span = 0, lease: Optional[Span] = None, timeout: Optional[Span] = None) -> Call[Lookup]:
        """The first half of `get_or_load`: reads a key, and takes its lease if it is missing or stale."""
        times = {"stale_ms": pause_ms(stale, "stale"), "lease_ms": optional_ms(lease, "lease"), "wait_ms": wait_ms(timeout)}
        call = self._call(lib.CORERING_CACHE_LOOKUP, cache_types.lookup, key=as_bytes(key), **times)
        call.undo = lambda found: [self._abandon(key, found.token)] if found.state == "load" else []
        return call

    @staticmethod
    def _noting_lease(lookup: Call[Lookup], unused: list[Call[Any]]) -> Call[Lookup]:
        """Adds the call that ends the lease to `unused` before the lookup returns, since a signal handler may raise in between."""

        def decode(reply: Any) -> Lookup:
            found = lookup.decode(reply)
            unused[:] = lookup.undo(found)
            return found

        return dataclasses.replace(lookup, decode=decode)

    def _fill(self, key: BytesLike, token: int, value: Buffer, *, ttl: Optional[Span] = None, stale: Span = 0) -> Call[bool]:
        """Stores a loaded value. Returns false instead if the key was written or invalidated since the lookup."""
        times = {"ttl_ms": optional_ms(ttl, "ttl"), "stale_ms": pause_ms(stale, "stale")}
        return self._write(lib.CORERING_CACHE_FILL, key, token=token, value=as_value(value), **times)

    def _abandon(self, key: BytesLike, token: int) -> Call[bool]:
        """Ends a lease after a failed load, and returns whether it was valid."""
        return self._write(lib.CORERING_CACHE_ABANDON, key, token=token)

    def _invalidate(self, key: BytesLike, *, stale: Span = 0) -> Call[bool]:
        """Deletes a key, or keeps it for at most `stale` seconds, and refuses its refills that have
        begun. Returns whether it existed.
        """
        return self._write(lib.CORERING_CACHE_INVALIDATE, key, stale_ms=pause_ms(stale, "stale"))

    def _revoke_refills(self) -> Call[None]:
        """Refuses all refills of the keyspace that have begun."""
        return self._call(lib.CORERING_CACHE_REVOKE, nothing)

    invalidate_in = deferred(_invalidate, bool)

    def memoize(
        self,
        *,
        ttl: Optional[Span] = None,
        stale: Span = 0,
        lease: Optional[Span] = None,
        name: Optional[str] = None,
        key: Optional[Callable[..., object]] = None,
        serializer: Serializer = pickle,
    ) -> Memoizer:
        """Returns a decorator that caches a function's or coroutine function's results with
        `get_or_load`. Exceptions are not cached.

        The cache key consists of `name`, by default the function's module and qualified name, and a
        digest of the arguments that is the same in every process. A lambda or closure must be given
        a name. For arguments other than plain data, such as `self`, pass a `key` function that
        takes the same arguments and returns plain data.

        `serializer` has `dumps` and `loads`, like `json`. With `pickle`, any writer of the
        keyspace can run code in this program.
        """
        self._lookup(b"", stale=stale, lease=lease)
        optional_ms(ttl, "ttl")
        cache = Cache(self._db, self._keyspace, self._durability)
        return Memoizer(cache, self._for_running_loop, name, key, serializer, {"ttl": ttl, "stale": stale, "lease": lease})

    def _for_running_loop(self) -> AsyncCache:
        if isinstance(self, AsyncCache):
            return self
        from .completions import Completions

        return AsyncCache(self._db, self._keyspace, self._durability)._on(Completions._of_running_loop(self._db))


class Cache(_Cache):
    """A keyspace used as a cache. Get one from `Database.cache`. Threads may share it.

    Its keys are ordinary keys, which the keyspace's own methods read, write and delete.
    """

    set_limit = blocking(_Cache._set_limit)
    stats = blocking(_Cache._stats)
    access = blocking(_Cache._access)
    lookup = blocking(_Cache._lookup)
    fill = blocking(_Cache._fill)
    abandon = blocking(_Cache._abandon)
    invalidate = blocking(_Cache._invalidate)
    revoke_refills = blocking(_Cache._revoke_refills)

    def get_or_load(
        self,
        key: BytesLike,
        load: Callable[[], Buffer],
        *,
        ttl: Optional[Span] = None,
        stale: Span = 0,
        lease: Optional[Span] = None,
        timeout: Optional[Span] = None,
    ) -> bytes:
        """Returns the cached value, or calls `load` and caches its result.

        Concurrent callers wait for that load; after `lease` seconds (30) one of them takes over, and
        after `timeout` they raise `LockTimeoutError`. The value is fresh for `ttl`. For `stale` more
        seconds, one caller reloads it while the others get the old value.

        If the load fails, one waiter takes over. If that fails too, the others call `load` at once.

        A value that cannot be stored, or was invalidated during the load, is still returned. If a
        loader asks for its own key without a `timeout`, the inner `load` runs at once, uncached.
        """
        if not stale and (value := self._db.get(key, keyspace=self._keyspace)) is not None:
            return value
        optional_ms(ttl, "ttl")
        is_nested = timeout is None and self._is_loading(key)
        lookup = self._lookup(key, stale=stale, lease=lease, timeout=0 if is_nested else timeout)
        unused: list[Call[Any]] = []
        try:
            found = run(self._db, self._noting_lease(lookup, unused))
            if is_nested and found.state == "busy":
                return as_value(finished(load()))
            if found.state != "load":
                return _value_of(found)
            with self._loading(key):
                value = as_value(finished(load()))
            try:
                self.fill(key, found.token, value, ttl=ttl, stale=stale)
                unused.clear()
            except Error as cause:
                logger.warning(_NOT_STORED, cause)
            return value
        finally:
            if unused:
                give_back(self._db, unused)

    def clear(self, prefix: BytesLike = b"") -> None:
        """Atomically invalidates all keys of the keyspace, or those with `prefix`."""
        self._db.delete_range(prefix, keyspace=self._keyspace, durability=self._durability)


class AsyncCache(_Cache):
    """Like `Cache`. Get one from `AsyncDatabase.cache`. `memoize` and `invalidate_in` are not awaited."""

    set_limit = awaitable(_Cache._set_limit)
    stats = awaitable(_Cache._stats)
    access = awaitable(_Cache._access)
    lookup = awaitable(_Cache._lookup)
    fill = awaitable(_Cache._fill)
    abandon = awaitable(_Cache._abandon)
    invalidate = awaitable(_Cache._invalidate)
    revoke_refills = awaitable(_Cache._revoke_refills)

    async def get_or_load(
        self,
        key: BytesLike,
        load: Callable[[], Union[Buffer, Awaitable[Buffer]]],
        *,
        ttl: Optional[Span] = None,
        stale: Span = 0,
        lease: Optional[Span] = None,
        timeout: Optional[Span] = None,
    ) -> bytes:
        """Like `Cache.get_or_load`. `load` may be a coroutine function."""
        if not stale and not self._db._remote and (value := self._db.get(key, keyspace=self._keyspace)) is not None:
            return value
        optional_ms(ttl, "ttl")
        is_nested = timeout is None and self._is_loading(key)
        lookup = self._lookup(key, stale=stale, lease=lease, timeout=0 if is_nested else timeout)
        unused: list[Call[Any]] = []
        try:
            found = await run_async(self._queue, self._noting_lease(lookup, unused))
            if is_nested and found.state == "busy":
                return as_value(await awaited(load()))
            if found.state != "load":
                return _value_of(found)
            with self._loading(key):
                value = as_value(await awaited(load()))
            try:
                await self.fill(key, found.token, value, ttl=ttl, stale=stale)
                unused.clear()
            except Error as cause:
                logger.warning(_NOT_STORED, cause)
            return value
        except GeneratorExit:
            # The coroutine is being destroyed, and can no longer await.
            unused.clear()
            raise
        finally:
            if unused:
                await asyncio.shield(give_back_async(self._queue, unused))

    async def clear(self, prefix: BytesLike = b"") -> None:
        """Like `Cache.clear`, in another thread."""
        await self._queue._in_thread(lambda: Cache(self._db, self._keyspace, self._durability).clear(prefix))
