"""Clusters under partitions and broken links, with each node and candidate in a network namespace.

scripts/backends.sh runs this in a new namespace, which holds the bridge between them.
"""

from __future__ import annotations

import contextlib
import functools
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import corering
import pytest
import redis

from .backends import Server, cluster, tool, until

# It never asks whether it still leads, so only the fence stops it.
CANDIDATE = """
import corering, sys, time
db = corering.connect(sys.argv[1], timeout=120)
while True:
    try:
        with db.session(ttl=6) as session, session.lock("leader") as lock:
            try:
                while True:
                    db.append(b"log", f"{lock.token}:{sys.argv[2]} ".encode(), guard=lock)
                    time.sleep(0.05)
            except corering.FencedError:
                db.incr(b"fenced")
    except corering.NoSessionError:
        pass
"""


def ip(*commands: str, wrapper: tuple[str, ...] = ()) -> None:
    subprocess.run([*wrapper, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Network(contextlib.ExitStack):
    """Machines with the numbers `first` and up, on a bridge."""

    def __init__(self, first: int) -> None:
        super().__init__()
        self.first = first
        self.wrappers: dict[int, tuple[str, ...]] = {}

    def spawn(self, *command: str) -> subprocess.Popen[bytes]:
        process = self.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        self.callback(process.kill)
        return process

    def host(self, number: int) -> str:
        return f"10.57.0.{self.first + number + 1}"

    def machine(self, number: int) -> tuple[str, ...]:
        holder = self.spawn("unshare", "--net", "sh", "-c", "echo; exec sleep 3600")
        assert holder.stdout is not None and holder.stdout.readline()
        ip(f"link add port{self.first + number} up mtu 9000 master hub type veth peer name eth0 mtu 9000 netns {holder.pid}")
        enter = self.wrappers[number] = ("nsenter", "--net", "--target", str(holder.pid))
        ip("link set lo up", "link set eth0 up", f"address add {self.host(number)}/24 dev eth0", wrapper=enter)
        return enter

    def node(self, path: Path, *flags: str) -> Server:
        number = int(path.name)
        return Server(path, "--protected-mode", "no", *flags, host=self.host(number), wrapper=self.machine(number))


@pytest.fixture(scope="module", autouse=True)
def bridges() -> None:
    assert not subprocess.check_output(["ip", "link", "show", "up"]), "these tests need a network namespace of their own"
    ip("link set lo up", "link add hub up type bridge", "link add island up type bridge", "address add 10.57.0.100/24 dev hub")


@pytest.mark.parametrize("is_grown", [False, True])
def test_a_broken_link_at_a_leader_is_only_a_pause(tmp_path: Path, is_grown: bool) -> None:
    with Network(20 if is_grown else 10) as network:
        nodes = network.enter_context(cluster(tmp_path, network.node))
        for step in ("grow", "balance") if is_grown else ():
            tool("cluster", step, "--url", f"redis://{nodes.nodes[0].address}")
        leader = nodes.nodes.index(nodes.leader())
        other = (leader + 1) % 3
        db, keys = network.enter_context(corering.connect(nodes.url)), [b"%d" % key for key in range(30)]
        db.update(dict.fromkeys(keys, b""))
        for one, two in ((leader, other), (other, leader)):
            ip(f"route add blackhole {network.host(two)}", wrapper=network.wrappers[one])
        end = time.monotonic() + 15
        while time.monotonic() < end:
            assert db.multi_get(keys) == [b""] * len(keys)
            time.sleep(0.1)
        assert nodes.leader() is nodes.nodes[3 - leader - other]
        assert [node.command("INCR", "n") for node in nodes.nodes] == [1, 2, 3]


def test_a_group_that_does_not_answer_costs_only_its_own_locks(tmp_path: Path) -> None:
    with Network(30) as network:
        nodes = network.enter_context(cluster(tmp_path, network.node))
        for step in "grow", "balance":
            tool("cluster", step, "--url", f"redis://{nodes.nodes[0].address}")
        session = network.enter_context(corering.connect(nodes.url)).session(ttl=12)
        locks = [session.lock(f"lock{number}", ttl=12) for number in range(12)]
        assert all(lock.acquire() for lock in locks)
        silent = network.wrappers[(nodes.nodes.index(nodes.leader()) + 1) % 3]
        ip("route add blackhole 10.57.0.100", wrapper=silent)
        time.sleep(25)
        lost = [lock.lost is not None for lock in locks]
        ip("route del blackhole 10.57.0.100", wrapper=silent)
        assert session.lost is None and any(lost) and not all(lost)
        until(lambda: not any(isinstance(lock.lost, corering.DisconnectedError) for lock in locks))
        assert [lock.lost is not None for lock in locks] == lost


def test_chaos_waits_while_a_link_between_followers_is_broken(tmp_path: Path) -> None:
    with Network(40) as network:
        nodes = network.enter_context(cluster(tmp_path, lambda path, *flags: network.node(path, "--chaos", "yes", *flags)))
        leader = nodes.leader()
        one, two = (number for number, node in enumerate(nodes.nodes) if node is not leader)
        ip(f"route add blackhole {network.host(two)}", wrapper=network.wrappers[one])
        url = ["--url", f"redis://{leader.address}"]
        until(lambda: "0 of them can fail" in tool("cluster", *url))
        chaos = network.spawn(os.environ["CORERING_TEST_SERVER"], "chaos", "kill", "--count", "1", *url)
        assert chaos.stdout is not None and any(b"a link between voters is broken" in line for line in chaos.stdout)


def test_a_user_is_deleted_at_a_node_that_misses_the_root_leader(tmp_path: Path) -> None:
    with Network(60) as network:
        nodes = network.enter_context(cluster(tmp_path, network.node))
        for step in ("grow", "balance"):
            tool("cluster", step, "--url", f"redis://{nodes.nodes[0].address}")
        leader = nodes.nodes.index(nodes.leader())
        nodes.nodes[leader].command("ACL", "SETUSER", "gone")
        ip(f"route add blackhole {network.host((leader + 1) % 3)}", wrapper=network.wrappers[leader])
        nodes.nodes[leader].command("ACL", "DELUSER", "gone")
        assert "gone" not in nodes.nodes[(leader + 1) % 3].command("ACL", "USERS")


SYN = "tcp flags & (syn|ack) == syn"


@pytest.mark.parametrize("is_grown", [False, True])
@pytest.mark.parametrize(("packets", "links"), [(SYN, 1), (SYN, 2), (SYN, 3), ("meta length > 8950", 1), ("meta length > 8950", 2)])
def test_leaders_avoid_links_that_open_no_new_connections(tmp_path: Path, is_grown: bool, packets: str, links: int) -> None:
    with Network(100 + 3 * links + 20 * is_grown + 40 * (packets == SYN)) as network:
        nodes = network.enter_context(cluster(tmp_path, network.node))
        for step in ("grow", "balance") if is_grown else ():
            tool("cluster", step, "--url", f"redis://{nodes.nodes[0].address}")
        leader = nodes.nodes.index(nodes.leader())
        one, two = (leader + 1) % 3, (leader + 2) % 3
        for link in [(leader, one), (leader, two), (one, two)][:links]:
            for here, there in (link, link[::-1]):
                chain = f"type filter hook input priority 0; ip saddr {network.host(there)} {packets} drop;"
                subprocess.run([*network.wrappers[here], "nft", f"table ip t {{ chain c {{ {chain} }}; }}"], check=True)

        def leads() -> bool:
            return bool(nodes.nodes[leader].command("ROLE")[0] == "master")

        if links == 3:
            # A transfer would only end the connections that still work.
            time.sleep(20)
            assert leads() and "is broken" not in "".join(node.path.with_suffix(".log").read_text() for node in nodes.nodes)
            return
        until(lambda: not leads())
        for node in (one, two):
            for key in range(30):
                until(functools.partial(stores, nodes.nodes[node], f"key{key}"))


@pytest.mark.parametrize(
    ("first", "revocation", "seconds", "is_slow"),
    [(70, "off", 2, False), (73, "resetkeys", 10, False), (76, "resetpass", 10, False), (79, "off", 15, True)],
)
def test_a_node_that_missed_a_revocation_does_not_lead_by_the_old_rights(tmp_path, first, revocation, seconds, is_slow):
    with Network(first) as network, ThreadPoolExecutor(24) as pool:
        nodes = network.enter_context(cluster(tmp_path, network.node))
        for step in ("grow", "balance"):
            tool("cluster", step, "--url", f"redis://{nodes.nodes[0].address}")
        leader = nodes.leader()
        stale, other = (number for number, node in enumerate(nodes.nodes) if node is not leader)
        leader.command("ACL", "SETUSER", "app", "on", ">word", "~*", "+@all")

        # Its Raft connections stay open. Its poll of the catalog ends with the term, and it can open no other.
        chain = f"type filter hook output priority 0; oifname eth0 {SYN} reject with tcp reset;"
        subprocess.run([*network.wrappers[stale], "nft", f"table ip t {{ chain c {{ {chain} }}; }}"], check=True)

        def revoke():
            with contextlib.suppress(redis.RedisError):
                return leader.command("ACL", "SETUSER", "app", revocation)

        def write(key):
            host, port = nodes.nodes[stale].address.split(":")
            while time.monotonic() < end:
                with contextlib.suppress(redis.RedisError), redis.Redis(host, int(port), username="app", password="word") as app:
                    app.set(key, 1)
                time.sleep(0.1)

        tool("cluster", "lead", str(other), "--url", f"redis://{leader.address}")
        time.sleep(1)
        for number in range(60 if is_slow else 0):
            leader.command("SCRIPT", "LOAD", f"return {number} -- {os.urandom(50_000).hex()}")
        old_users = leader.command("ACL", "LIST")
        until(revoke)
        assert nodes.nodes[stale].command("ACL", "LIST") == old_users != leader.command("ACL", "LIST")
        leader.process.kill()
        if is_slow:
            # It learns that it is behind, but copying the scripts outlasts a new leader's wait.
            subprocess.run(f"tc qdisc add dev port{first + stale} root tbf rate 10mbit burst 64k latency 50ms".split(), check=True)
            subprocess.run([*network.wrappers[stale], "nft", "flush ruleset"], check=True)
        end = time.monotonic() + seconds + 2
        writes = pool.map(write, range(24))
        time.sleep(seconds)
        subprocess.run([*network.wrappers[stale], "nft", "flush ruleset"], check=True)
        list(writes)
        assert nodes.nodes[other].command("EXISTS", *map(str, range(24))) == 0


def test_a_new_leader_does_not_send_the_scripts_again(tmp_path):
    with Network(82) as network:
        nodes = network.enter_context(cluster(tmp_path, network.node))
        leader = nodes.leader()
        successor, follower = (node for node in nodes.nodes if node is not leader)
        shas = [leader.command("SCRIPT", "LOAD", f"return {number} -- {os.urandom(50_000).hex()}") for number in range(40)]

        def received():
            return int(Path(f"/proc/{follower.process.pid}/net/dev").read_text().split("eth0:")[1].split()[0])

        before = received()
        tool("cluster", "lead", str(nodes.nodes.index(successor)), "--url", f"redis://{leader.address}")
        follower.command("ACL", "SETUSER", "later")
        assert "later" in follower.command("ACL", "USERS") and received() - before < 2_000_000
        tool("cluster", "lead", str(nodes.nodes.index(follower)), "--url", f"redis://{leader.address}")
        assert [follower.command("EVALSHA", sha, "0") for sha in shas] == list(range(40))


def stores(node: Server, key: str) -> bool:
    with contextlib.suppress(redis.RedisError):
        return bool(node.command("SET", key, "v" * 5000))
    return False


def test_no_stale_leader_writes(tmp_path: Path) -> None:
    with Network(0) as network:
        nodes = network.enter_context(cluster(tmp_path, network.node))
        db = network.enter_context(corering.connect(nodes.url))
        candidates = [
            network.spawn(*network.machine(number), sys.executable, "-c", CANDIDATE, nodes.url, str(number)) for number in (3, 4)
        ]

        def log() -> list[tuple[int, ...]]:
            assert all(candidate.poll() is None for candidate in candidates)
            return [tuple(map(int, entry.split(b":"))) for entry in db.get(b"log", b"").split()]

        def partition(with_node: bool) -> None:
            elected, fenced = until(log)[-1][1], db.get(b"fenced")
            isolated = [elected, nodes.nodes.index(nodes.leader())] if with_node else [elected]
            ip(*(f"link set port{number} master island" for number in isolated))
            until(lambda: log()[-1][1] != elected)
            ip(*(f"link set port{number} master hub" for number in isolated))
            until(lambda: db.get(b"fenced") != fenced)

        for with_node in (False, True, False, True):
            partition(with_node)
        entries = log()
        assert entries == sorted(entries) and len(set(entries)) == len({token for token, _ in entries}) >= 5
