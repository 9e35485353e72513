"""redis-py keeps a cache of its own, with hiredis reading the replies and invalidations of RESP3."""

import time

import redis
from redis.cache import CacheConfig
from redis.utils import HIREDIS_AVAILABLE

FLAGS = ["--redis-version", "7.4.0"]


def test_reads_stay_in_the_client_until_another_writes(port: int) -> None:
    assert HIREDIS_AVAILABLE
    with redis.Redis(port=port) as other, redis.Redis(port=port, protocol=3, cache_config=CacheConfig()) as caching:
        other.set("colour", "red")
        assert [caching.get("colour") for _ in range(5)] == [b"red"] * 5
        assert other.info("commandstats")["cmdstat_get"]["calls"] == 1
        other.set("colour", "blue")
        began = time.monotonic()
        while caching.get("colour") != b"blue":
            assert time.monotonic() - began < 30
