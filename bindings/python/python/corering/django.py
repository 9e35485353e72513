"""A cache backend for Django (docs/python.md). `import corering` does not import this module.

Only one process can have a directory open. In any other, each cache call raises `LockedError`.
"""

from __future__ import annotations

import atexit
import contextlib
import inspect
import math
import os
import pickle
import threading
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Callable, Optional

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from .caching import Cache
from .connecting import connect
from .database import Database, open_database
from .errors import (
    BatchTooLargeError,
    CacheFullError,
    DeniedError,
    DisconnectedError,
    InvalidArgumentError,
    LockedError,
    LockTimeoutError,
    OutcomeUnknownError,
    WrongStateError,
)
from .keyspaces import Keyspace
from .messages import logger
from .operations import Operation
from .settings import Condition

# The keys whose defaults the caller is computing. A nested call must not wait for its own lease.
_loading: ContextVar[tuple[bytes, ...]] = ContextVar("loading", default=())
#: How long a nested `get_or_set` waits if that might deadlock, in seconds.
_NESTED_WAIT = 1

_DEFAULTS: dict[str, Any] = {
    "keyspace": "django",
    "limit_bytes": 1 << 30,
    "policy": "allkeys-lru",
    "durability": "none",
    "open": {},
    "database": None,
    "ignore_errors": False,
}
#: The default `timeout` of a connection, in seconds. A request cannot wait long for its cache.
_TIMEOUT = 2
#: The longest time to live of a refill.
_TTL_MAX = 100 * 365 * 86_400


@dataclass
class _Directory:
    mutex: threading.Lock = field(default_factory=threading.Lock)
    db: Optional[Database] = None
    #: The arguments that opened `db`.
    options: dict[str, Any] = field(default_factory=dict)


#: By process and path. Django creates a backend for each thread and gives them no common owner,
#: but a directory can be opened only once. A URL has a connection for each set of arguments.
_directories: dict[tuple[int, str, str], _Directory] = {}


@dataclass
class _Space:
    """A keyspace that this process has opened. It must not refer to its database."""

    number: int
    #: The largest limit of the aliases that have used it.
    limit: float


#: By database and name, so that a backend for each ASGI request costs no round trips.
_spaces: weakref.WeakKeyDictionary[Database, dict[str, _Space]] = weakref.WeakKeyDictionary()


def _is_url(location: str) -> bool:
    return "://" in str(location)


def _resolved(location: str) -> str:
    return location if _is_url(location) or not location else os.path.realpath(location)


def _limit(options: Mapping[str, Any]) -> float:
    limit = options.get("limit_bytes", _DEFAULTS["limit_bytes"])
    return math.inf if limit is None else limit


def _key_digits(key: bytes) -> bytes:
    return bytes(key).hex().encode() if len(key) == 32 else bytes(key).strip().lower()


def _check_same_options(path: str, wanted: Mapping[str, Any], opened: Mapping[str, Any]) -> None:
    """Refuses an alias that would lose a protection, because another has opened its directory without it."""
    inspect.signature(open_database).bind(path, **wanted)
    normalised: dict[str, Callable[[Any], object]] = {"encryption_key": _key_digits, "read_only": bool, "keep_log": os.path.realpath}
    for name, normalise in normalised.items():
        if wanted.get(name) and (not opened.get(name) or normalise(wanted[name]) != normalise(opened[name])):
            raise ImproperlyConfigured(f"another alias has opened {path} with a different {name}; give all its aliases the same 'open'")


def _open_shared(path: str, options: dict[str, Any]) -> Database:
    pid, is_url = os.getpid(), _is_url(path)
    directory = _directories.setdefault((pid, _resolved(path), repr(sorted(options.items())) if is_url else ""), _Directory())
    with directory.mutex:
        if directory.db is None or directory.db.closed:
            try:
                directory.db = db = connect(path, **{"timeout": _TIMEOUT, **options}) if is_url else open_database(path, **options)
            except LockedError as cause:
                advice = "For several processes, set OPTIONS to {'open': {'shared': True}}, or LOCATION to a corering:// URL"
                raise LockedError(f"{cause}. {advice}", cause.status) from None
            atexit.register(lambda: db.close() if os.getpid() == pid else None)
            directory.options = options
        if not is_url and options != directory.options:
            _check_same_options(path, options, directory.options)
        return directory.db


def _dump(value: object) -> bytes:
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


class CoreringCache(BaseCache):  # type: ignore[misc]
    """Django's cache API on a keyspace with a size limit. The directory is opened at first use.

    `add`, `incr` and `decr` are atomic. Concurrent calls of `get_or_set` compute the default once.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._location, self._options = location, {**_DEFAULTS, **params.get("OPTIONS", {})}
        if unknown := sorted(self._options.keys() - _DEFAULTS.keys()):
            raise ImproperlyConfigured(f"CoreringCache has no option {unknown[0]!r}; it has {', '.join(_DEFAULTS)}")
        if isinstance(location, (list, tuple)) and location:
            raise ImproperlyConfigured("CoreringCache takes one LOCATION; name several nodes as corering://host1,host2")
        if bool(location) == (self._options["database"] is not None):
            raise ImproperlyConfigured("CoreringCache needs either a directory or URL as LOCATION or the option 'database'")
        self._durability = self._options["durability"]
        self._has_own_limit = bool({"limit_bytes", "policy"} & params.get("OPTIONS", {}).keys())
        self._opened: Optional[tuple[int, Database]] = None
        self._keyspace: Optional[Keyspace] = None

    @property
    def database(self) -> Database:
        """The open database, whose other keyspaces the program may use."""
        if self._opened is None or self._opened[0] != os.getpid() or self._opened[1].closed:
            source = self._options["database"]
            if source is None:
                db = _open_shared(self._location, self._options["open"])
            else:
                db = (import_string(source) if isinstance(source, str) else source)()
                if self._options["open"].get("encryption_key") and not db._is_encrypted:
                    raise ImproperlyConfigured("the option 'open' does not apply to a 'database'; open that with the encryption_key")
            self._opened = (os.getpid(), db)
        return self._opened[1]

    @property
    def _space(self) -> Keyspace:
        db, name = self.database, self._options["keyspace"]
        known = _spaces.get(db) or _spaces.setdefault(db, {})
        space = known.get(name)
        if space is None or space.limit < _limit(self._options):
            space = known[name] = self._open_space(db, name, sets_limit=self._has_own_limit or space is not None)
        if self._keyspace is None or self._keyspace.number != space.number or self._keyspace._database is not db:
            self._keyspace = Keyspace(db, name, space.number)
        return self._keyspace

    @property
    def _cache(self) -> Cache:
        return self.database.cache(self._space, durability=self._durability)

    def _open_space(self, db: Database, name: str, *, sets_limit: bool) -> _Space:
        """Stores the largest limit of the keyspace's aliases, so that none evicts the keys of another."""
        keyspace = db.keyspace(name)
        options = max([*self._aliases(), self._options], key=_limit)
        limit, policy, cache = options["limit_bytes"], options["policy"], db.cache(keyspace)
        try:
            stats = cache.stats()
            differs = stats.limit_bytes != limit or (limit is not None and stats.policy != policy)
            # The default does not replace a limit that an operator has set.
            if differs and (sets_limit or _limit(options) > _limit(self._options) or stats.limit_bytes is None):
                cache.set_limit(limit, policy)
        except DeniedError as cause:
            logger.warning("the limit of the keyspace %r was not set (%s); an administrator can set it with Cache.set_limit", name, cause)
        return _Space(keyspace.number, _limit(options))

    def _aliases(self) -> Iterator[dict[str, Any]]:
        """The options of the aliases in `CACHES` that have this keyspace."""
        for params in settings.CACHES.values() if settings.configured else ():
            options = {**_DEFAULTS, **params.get("OPTIONS", {})}
            if (
                all(options[name] == self._options[name] for name in ("keyspace", "database"))
                and _resolved(str(params.get("LOCATION", ""))) == _resolved(self._location)
                and issubclass(import_string(params["BACKEND"]), CoreringCache)
            ):
                yield options

    @contextlib.contextmanager
    def _calling(self) -> Iterator[None]:
        """With `ignore_errors`, ends the block if the database is out of reach. The code after it returns a miss."""
        try:
            yield
        except (DisconnectedError, OutcomeUnknownError, WrongStateError) as cause:
            if not self._options["ignore_errors"]:
                raise
            logger.warning("a call of the Django cache failed: %s", cause)
        except InvalidArgumentError as cause:
            # The keyspace may have been dropped, or its database replaced, so the next call opens it again.
            known = _spaces.get(self._opened[1], {}).pop(self._options["keyspace"], None) if self._opened else None
            if not (self._options["ignore_errors"] and known is not None and "keyspace" in str(cause)):
                raise
            logger.warning("a call of the Django cache failed: %s", cause)

    def _key(self, key: Any, version: Optional[int]) -> bytes:
        return str(self.make_and_validate_key(key, version=version)).encode("utf-8", "surrogatepass")

    def _ttl(self, timeout: Any) -> Optional[float]:
        """None never expires, and zero expires at once."""
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if timeout is None else min(max(0.0, float(timeout)), _TTL_MAX)

    def get(self, key: Any, default: Any = None, version: Optional[int] = None) -> Any:
        found = None
        with self._calling():
            found = self._space.get(self._key(key, version))
        return default if found is None else pickle.loads(found)

    def get_many(self, keys: Iterable[Any], version: Optional[int] = None) -> dict[Any, Any]:
        keys = list(keys)
        found: list[Optional[bytes]] = []
        with self._calling():
            found = self._space.multi_get([self._key(key, version) for key in keys])
        return {key: pickle.loads(value) for key, value in zip(keys, found) if value is not None}

    def has_key(self, key: Any, version: Optional[int] = None) -> bool:
        with self._calling():
            return self._key(key, version) in self._space
        return False

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> None:
        """If the value does not fit into the cache, the key is deleted."""
        raw, ttl = self._key(key, version), self._ttl(timeout)
        with self._calling():
            if ttl != 0:
                with contextlib.suppress(CacheFullError):
                    self._space.put(raw, _dump(value), ttl=ttl, durability=self._durability)
                    return
            self._cache.invalidate(raw)

    def set_many(self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> list[Any]:
        """Returns the keys whose values did not fit. They are deleted."""
        ttl = self._ttl(timeout)
        if ttl == 0:
            self.delete_many(data, version)
            return []
        try:
            with self._calling():
                space = self._space
                with self.database.batch(durability=self._durability) as batch:
                    for key, value in data.items():
                        batch.put(self._key(key, version), _dump(value), ttl=ttl, keyspace=space)
                return []
        except (CacheFullError, BatchTooLargeError):
            for key, value in data.items():
                self.set(key, value, timeout, version)
            return [key for key in data if not self.has_key(key, version)]
        return list(data)

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> bool:
        raw, ttl = self._key(key, version), self._ttl(timeout)
        with self._calling(), contextlib.suppress(CacheFullError):
            if ttl == 0:
                return raw not in self._space
            return bool(self._space.put_if(raw, _dump(value), Condition.absent(), ttl=ttl, durability=self._durability))
        return False

    def get_or_set(self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> Any:
        ttl = self._ttl(timeout)
        raw, loaded = self._key(key, version), None
        if ttl == 0 or not callable(default) or raw in _loading.get():
            return super().get_or_set(key, default, timeout, version)
        failures: list[Exception] = []

        def load() -> bytes:
            outer = _loading.set((*_loading.get(), raw))
            try:
                return _dump(default())
            except Exception as cause:
                failures.append(cause)
                raise
            finally:
                _loading.reset(outer)

        # Every cycle of waits includes one for a key below a key that the waiter is loading.
        wait = _NESTED_WAIT if any(raw < outer for outer in _loading.get()) else None
        with self._calling():
            try:
                loaded = self._cache.get_or_load(raw, load, ttl=ttl, timeout=wait)
            except LockTimeoutError:
                if failures or wait is None:
                    raise
                # Not stored: without the lease, a delete meanwhile would go unnoticed.
                loaded = load()
            # As in Django's own backends, a value that was set meanwhile wins.
            loaded = self._space.get(raw, loaded)
        if failures:
            # `ignore_errors` does not cover the program's own calls.
            raise failures.pop()
        return default() if loaded is None else pickle.loads(loaded)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> bool:
        raw, ttl = self._key(key, version), self._ttl(timeout)
        with self._calling():
            return self._cache.invalidate(raw) if ttl == 0 else self._space.expire(raw, ttl, durability=self._durability)
        return False

    def incr(self, key: Any, delta: int = 1, version: Optional[int] = None) -> Any:
        """Keeps the key's expiry."""
        with self._calling():
            raw, space = self._key(key, version), self._space
            while (old := space.get_value(raw)) is not None:
                new = pickle.loads(old.data) + delta
                if space.put_if(raw, _dump(new), Condition.version(old.version), expires_at=old.expires_at, durability=self._durability):
                    return new
        raise ValueError(f"Key '{key}' not found")

    def incr_version(self, key: Any, delta: int = 1, version: Optional[int] = None) -> int:
        """Raises `ValueError`, and keeps the old version, if the cache has no room even for moving the value."""
        version = self.version if version is None else version
        value = self.get(key, self._missing_key, version=version)
        if value is self._missing_key:
            raise ValueError(f"Key '{key}' not found")
        self.set(key, value, version=version + delta)
        if self._ttl(DEFAULT_TIMEOUT) != 0 and not self.has_key(key, version + delta):
            self._move(self._key(key, version), self._key(key, version + delta))
        self.delete(key, version=version)
        return version + delta

    def _move(self, old: bytes, new: bytes) -> None:
        """One commit, which needs no room for two copies."""
        with self._calling():
            space = self._space
            if (value := space.get(old)) is not None:
                try:
                    with self.database.batch(durability=self._durability) as batch:
                        batch.delete(old, keyspace=space).put(new, value, ttl=self._ttl(DEFAULT_TIMEOUT), keyspace=space)
                except CacheFullError as cause:
                    raise ValueError(f"the cache has no room for {new!r}") from cause

    def delete(self, key: Any, version: Optional[int] = None) -> bool:
        with self._calling():
            return self._cache.invalidate(self._key(key, version))
        return False

    def delete_many(self, keys: Iterable[Any], version: Optional[int] = None) -> None:
        with self._calling():
            space = self._space
            deletes = [Operation.delete(self._key(key, version), keyspace=space) for key in keys]
            for done in self.database.execute(deletes, durability=self._durability):
                if done.error is not None:
                    raise done.error

    def clear(self) -> None:
        """Empties the keyspace, whatever the `KEY_PREFIX` is."""
        with self._calling():
            self._cache.clear()

    # The base class composes these of several calls, which would lose the guarantees above, or
    # take a round trip for each key.

    async def aincr(self, key: Any, delta: int = 1, version: Optional[int] = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aincr_version(self, key: Any, delta: int = 1, version: Optional[int] = None) -> int:
        return await sync_to_async(self.incr_version)(key, delta, version)

    async def aget_or_set(self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> Any:
        return await sync_to_async(self.get_or_set)(key, default, timeout, version)

    async def aset_many(self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def aget_many(self, keys: Iterable[Any], version: Optional[int] = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def adelete_many(self, keys: Iterable[Any], version: Optional[int] = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)
