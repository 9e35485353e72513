"""A cache backend for Django (docs/python.md). `import corering` does not import this module.

Only one process can have a directory open. In any other, each cache call raises `LockedError`.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import pickle
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Optional

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from .caching import Cache
from .connecting import connect
from .database import Database, open_database
from .errors import BatchTooLargeError, CacheFullError, LockedError
from .keyspaces import Keyspace
from .settings import Condition

_DEFAULTS: dict[str, Any] = {
    "keyspace": "django",
    "limit_bytes": 1 << 30,
    "policy": "allkeys-lru",
    "durability": "none",
    "open": {},
    "database": None,
}
#: The longest time to live of a refill.
_TTL_MAX = 100 * 365 * 86_400


@dataclass
class _Directory:
    mutex: threading.Lock = field(default_factory=threading.Lock)
    db: Optional[Database] = None


#: By process and path. Django creates a backend for each thread and gives them no common owner,
#: but a directory can be opened only once.
_directories: dict[tuple[int, str], _Directory] = {}


def _open_shared(path: str, options: dict[str, Any]) -> Database:
    pid = os.getpid()
    is_url = "://" in str(path)
    directory = _directories.setdefault((pid, path if is_url else os.path.realpath(path)), _Directory())
    with directory.mutex:
        if directory.db is None or directory.db.closed:
            try:
                directory.db = db = connect(path, **options) if is_url else open_database(path, **options)
            except LockedError as cause:
                advice = "For several processes, set OPTIONS to {'open': {'shared': True}}, or LOCATION to a corering:// URL"
                raise LockedError(f"{cause}. {advice}", cause.status) from None
            atexit.register(lambda: db.close() if os.getpid() == pid else None)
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
        if bool(location) == (self._options["database"] is not None):
            raise ImproperlyConfigured("CoreringCache needs either a directory or URL as LOCATION or the option 'database'")
        self._durability = self._options["durability"]
        self._opened: Optional[tuple[int, Keyspace]] = None

    @property
    def database(self) -> Database:
        """The open database, whose other keyspaces the program may use."""
        return self._space._database

    @property
    def _space(self) -> Keyspace:
        if self._opened is None or self._opened[0] != os.getpid() or self._opened[1]._database.closed:
            self._opened = (os.getpid(), self._open())
        return self._opened[1]

    @property
    def _cache(self) -> Cache:
        return self.database.cache(self._space, durability=self._durability)

    def _open(self) -> Keyspace:
        source, limit, policy = (self._options[name] for name in ("database", "limit_bytes", "policy"))
        if source is None:
            db = _open_shared(self._location, self._options["open"])
        else:
            db = (import_string(source) if isinstance(source, str) else source)()
        space = db.keyspace(self._options["keyspace"])
        stats = db.cache(space).stats()
        if stats.limit_bytes != limit or (limit is not None and stats.policy != policy):
            db.cache(space).set_limit(limit, policy)
        return space

    def _key(self, key: Any, version: Optional[int]) -> bytes:
        return str(self.make_and_validate_key(key, version=version)).encode("utf-8", "surrogatepass")

    def _ttl(self, timeout: Any) -> Optional[float]:
        """None never expires, and zero expires at once."""
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if timeout is None else min(max(0.0, float(timeout)), _TTL_MAX)

    def get(self, key: Any, default: Any = None, version: Optional[int] = None) -> Any:
        found = self._space.get(self._key(key, version))
        return default if found is None else pickle.loads(found)

    def has_key(self, key: Any, version: Optional[int] = None) -> bool:
        return self._key(key, version) in self._space

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> None:
        """If the value does not fit into the cache, the key is deleted."""
        raw, ttl = self._key(key, version), self._ttl(timeout)
        if ttl != 0:
            with contextlib.suppress(CacheFullError):
                self._space.put(raw, _dump(value), ttl=ttl, durability=self._durability)
                return
        self.delete(key, version)

    def set_many(self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> list[Any]:
        """Returns the keys whose values did not fit. They are deleted."""
        ttl, space = self._ttl(timeout), self._space
        if ttl == 0:
            self.delete_many(data, version)
            return []
        try:
            with self.database.batch(durability=self._durability) as batch:
                for key, value in data.items():
                    batch.put(self._key(key, version), _dump(value), ttl=ttl, keyspace=space)
        except (CacheFullError, BatchTooLargeError):
            for key, value in data.items():
                self.set(key, value, timeout, version)
            return [key for key in data if not self.has_key(key, version)]
        return []

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> bool:
        raw, ttl = self._key(key, version), self._ttl(timeout)
        if ttl == 0:
            return raw not in self._space
        try:
            return bool(self._space.put_if(raw, _dump(value), Condition.absent(), ttl=ttl, durability=self._durability))
        except CacheFullError:
            return False

    def get_or_set(self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> Any:
        ttl = self._ttl(timeout)
        if ttl == 0 or not callable(default):
            return super().get_or_set(key, default, timeout, version)
        raw = self._key(key, version)
        loaded = self._cache.get_or_load(raw, lambda: _dump(default()), ttl=ttl)
        # As in Django's own backends, a value that was set meanwhile wins.
        return pickle.loads(self._space.get(raw, loaded))

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> bool:
        ttl = self._ttl(timeout)
        return self.delete(key, version) if ttl == 0 else self._space.expire(self._key(key, version), ttl, durability=self._durability)

    def incr(self, key: Any, delta: int = 1, version: Optional[int] = None) -> Any:
        """Keeps the key's expiry."""
        raw, space = self._key(key, version), self._space
        while (old := space.get_value(raw)) is not None:
            new = pickle.loads(old.data) + delta
            if space.put_if(raw, _dump(new), Condition.version(old.version), expires_at=old.expires_at, durability=self._durability):
                return new
        raise ValueError(f"Key '{key}' not found")

    def delete(self, key: Any, version: Optional[int] = None) -> bool:
        return self._cache.invalidate(self._key(key, version))

    def clear(self) -> None:
        """Empties the keyspace, whatever the `KEY_PREFIX` is."""
        self._cache.clear()

    # The base class composes these of several calls, which would lose the guarantees above.

    async def aincr(self, key: Any, delta: int = 1, version: Optional[int] = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_or_set(self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> Any:
        return await sync_to_async(self.get_or_set)(key, default, timeout, version)

    async def aset_many(self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: Optional[int] = None) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)
