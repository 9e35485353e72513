"""redis-py in Cluster mode and in Sentinel mode, against `corering cluster demo`."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis
from demo import COMMAND, HOST, Demo, call, running, until
from redis.cluster import LoadBalancingStrategy
from redis.crc import key_slot

FAILOVERS = int(os.environ.get("CORERING_TEST_TAKE_OVERS", "2"))
#: Appends the next number. It is idempotent, because clients resend what a dead node did not answer.
APPEND = "if redis.call('llen', KEYS[1]) == tonumber(ARGV[1]) then redis.call('rpush', KEYS[1], ARGV[1]) end return ARGV[1]"


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    with running(tmp_path_factory.mktemp("demo")) as started:
        yield started


def sentinel_of(demo: Demo) -> redis.Sentinel:
    return redis.Sentinel([(HOST, port) for port in demo.ports], min_other_sentinels=2)


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_cluster_client_sees_one_primary_and_counts_each_key_once(demo: Demo, protocol: int) -> None:
    leader = demo.leader()
    with redis.RedisCluster(HOST, demo.ports[1], protocol=protocol) as client:
        assert [node.port for node in client.get_primaries()] == [leader] and len(client.get_replicas()) == 2
        keys = [b"", b"123456789", b"{a}b", b"{}{a}", b"x{{a}}", b"}a{", b"\xff{b}{c}"]
        assert [client.cluster_keyslot(key) for key in keys] == [key_slot(key) for key in keys]
        client.flushall()
        client.mset_nonatomic(dict.fromkeys(keys, 1))
        assert client.dbsize() == len(keys) and sorted(client.scan_iter()) == sorted(keys)
        assert len(client.cluster_shards()) == 1 and len(client.cluster_nodes()) == 3
    strategy = LoadBalancingStrategy.ROUND_ROBIN_REPLICAS
    with redis.RedisCluster(HOST, leader, protocol=protocol, load_balancing_strategy=strategy) as client:
        until("a replica has the key", lambda: client.get("{a}b") == b"1")
    primary, *replicas = call(leader, "CLUSTER", "SHARDS")[0]["nodes"]
    assert (primary["port"], primary["role"], primary["health"]) == (leader, "master", "online")
    assert [line.split()[0] for line in call(leader, "CLUSTER", "REPLICAS", primary["id"])] == [node["id"] for node in replicas]


def test_a_sentinel_client_finds_the_leader_and_its_replicas(demo: Demo) -> None:
    leader, sentinel = demo.leader(), sentinel_of(demo)
    call(leader, "CONFIG", "SET", "sentinel-master-names", "mymaster orders")
    assert sentinel.discover_master("orders") == (HOST, leader)
    assert sorted(port for _, port in sentinel.discover_slaves("orders")) == [port for port in demo.ports if port != leader]
    for port in demo.ports:
        assert call(port, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "any") == [HOST, str(leader)]
        assert call(port, "SENTINEL", "MASTER", "any")["flags"] == "master"
        assert len(call(port, "SENTINEL", "SENTINELS", "any")) == 2
        assert call(port, "SENTINEL", "CKQUORUM", "any").startswith("OK 3 usable")


def test_each_surviving_node_announces_the_new_leader_once(demo: Demo) -> None:
    former = demo.leader()
    call(former, "CONFIG", "SET", "sentinel-master-names", "mymaster")
    survivors = [port for port in demo.ports if port != former]
    for port in survivors:
        call(port, "SENTINEL", "MASTER", "any")
    with ExitStack() as stack:
        listeners = [stack.enter_context(redis.Redis(HOST, port, decode_responses=True).pubsub()) for port in survivors]
        for listener in listeners:
            listener.subscribe("+switch-master")
            until("it has subscribed", listener.get_message)
        with demo.leader_down():
            messages = [until("the announcement", listener.get_message)["data"] for listener in listeners for _ in range(2)]
        assert messages == [f"{name} {HOST} {former} {HOST} {demo.leader()}" for name in ("any", "mymaster")] * 2
        assert [listener.get_message() for listener in listeners] == [None, None]


def test_both_modes_work_through_failovers(demo: Demo) -> None:
    sha = call(demo.leader(), "SCRIPT", "LOAD", APPEND)
    clients = {"cluster": redis.RedisCluster(HOST, demo.ports[0]), "sentinel": sentinel_of(demo).master_for("mymaster")}
    done, errors, stop = dict.fromkeys(clients, 0), dict.fromkeys(clients, 0), threading.Event()

    def work(mode: str) -> None:
        while not stop.wait(0.005):
            number = b"%d" % done[mode]
            try:
                assert clients[mode].evalsha(sha, 1, mode, number) == number
                assert clients[mode].pipeline().set(f"last:{mode}", number).lindex(mode, -1).execute() == [True, number]
                done[mode] += 1
            except redis.ConnectionError:
                errors[mode] += 1

    def await_progress() -> None:
        before = dict(done)
        until("both work", lambda: any(w.done() and w.result() for w in workers) or all(done[m] > before[m] + 5 for m in done))

    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(work, mode) for mode in clients]
        try:
            for failover in range(FAILOVERS):
                await_progress()
                with demo.leader_down():
                    await_progress()
                if failover % 10 == 0:
                    demo.transfer()
        finally:
            stop.set()
    for worker, (mode, client) in zip(workers, clients.items()):
        worker.result()
        assert client.lrange(mode, 0, done[mode] - 1) == [b"%d" % number for number in range(done[mode])]
        client.close()
    print(f"{FAILOVERS} failovers: rounds {done}, connection errors {errors}")


def test_the_demo_refuses_busy_ports_and_leaves_nothing_after_ctrl_c(tmp_path: Path) -> None:
    with running(tmp_path) as demo:
        second = subprocess.run([*COMMAND, "--port", str(demo.ports[0])], capture_output=True, text=True, timeout=60, check=False)
        assert second.returncode == 1 and "choose others with --port" in second.stderr
        demo.process.send_signal(signal.SIGINT)
        assert demo.process.wait(60) == 0
        assert not any(Path(f"/proc/{pid}").exists() for pid in demo.pids().values())
        assert list(tmp_path.iterdir()) == [demo.output]
