"""redis-py in Cluster mode against three nodes with four groups."""

from __future__ import annotations

from pathlib import Path

import grown
import pytest
import redis
from demo import HOST, call, until


def test_a_cluster_client_uses_all_leaders_and_counts_each_key_once(tmp_path: Path) -> None:
    keys = sorted(f"key:{number}" for number in range(100))
    with grown.running(tmp_path, 3) as ports:
        until("all lead", lambda: all("cluster_size:3" in call(port, "CLUSTER", "INFO") for port in ports))
        with redis.RedisCluster(HOST, ports[1], decode_responses=True) as client:
            client.mset_nonatomic({key: key for key in keys})
            assert client.mget_nonatomic(keys) == keys
            assert sorted(client.scan_iter()) == sorted(client.keys(target_nodes=client.PRIMARIES)) == keys
            assert len(client.cluster_shards()) == len(client.cluster_nodes()) == 3
            assert client.cluster_countkeysinslot(client.keyslot(keys[0])) == 1
            counts = {node.port: call(node.port, "DBSIZE") for node in client.get_primaries()}
            assert sum(counts.values()) == call(ports[2], "DBSIZE") == 100 and min(counts.values()) > 10
            owner = client.get_node_from_key(keys[0]).port
            for port in counts.keys() - {owner}:
                with pytest.raises(redis.ResponseError, match=f"{HOST}:{owner}"):
                    call(port, "GET", keys[0])
            grown.administer(ports[0], "drain", "2")
            assert client.mget_nonatomic(keys) == [client.get(key) for key in keys] == keys
            assert sorted(client.scan_iter()) == keys
