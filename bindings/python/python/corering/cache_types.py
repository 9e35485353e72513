"""The results of a cache's calls."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Optional

from ._native import lib
from .calls import bytes_of

_POLICY = "CORERING_POLICY_"
#: The eviction policies, by their names in Redis.
POLICIES = {name.removeprefix(_POLICY).lower().replace("_", "-"): getattr(lib, name) for name in dir(lib) if name.startswith(_POLICY)}
_STATES = {getattr(lib, "CORERING_LOOKUP_" + name.upper()): name for name in ("hit", "load", "stale", "busy")}


@dataclass(frozen=True)
class Lookup:
    """The result of `Cache.lookup`."""

    #: "hit"; "load": the caller holds the lease, and must fill or abandon the key; "stale" or
    #: "busy": another caller is loading it, and there is an old value or none.
    state: str
    value: Optional[bytes]
    #: For "load": the lease.
    token: int


@dataclass(frozen=True)
class KeyAccess:
    """The recorded accesses of a key."""

    #: It saturates, and decays as the cache's keys are replaced.
    count: int
    idle_ms: int


@dataclass(frozen=True)
class CacheStats:
    """The state of a cache. Without a limit it is not measured. Counters start when the database is opened."""

    limit_bytes: Optional[int]
    policy: str
    #: The keys are being measured. Until then the sizes are inexact, and the limit is not enforced.
    is_measuring: bool
    used_bytes: int
    keys: int
    evicted_keys: int
    evicted_bytes: int
    refused_writes: int
    #: This and the following cover all keyspaces.
    leases_granted: int
    refills_stored: int
    refills_refused: int
    stale_hits: int


def lookup(reply: Any) -> Lookup:
    return Lookup(_STATES[reply.number], bytes_of(reply.data) if reply.data.data else None, reply.token)


def access(reply: Any) -> Optional[KeyAccess]:
    return KeyAccess(reply.number, reply.idle_ms) if reply.number or reply.idle_ms else None


def stats(reply: Any) -> CacheStats:
    limit, policy, *rest = (getattr(reply.cache_stats, name) for name in CacheStats.__dataclass_fields__)
    return CacheStats(limit or None, next(name for name, number in POLICIES.items() if number == policy), *rest)
