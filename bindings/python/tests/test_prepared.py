"""Prepared transactions: embedded, over a connection, and as commands of a server and a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import corering
import corering.aio
import pytest
import redis

from .backends import Server, cluster, free_port, until


def test_keys_are_held_until_the_decision(db: corering.Database) -> None:
    with db.transaction() as tx:
        tx.get(b"read")
        count = tx.incr(b"count", 5)
        tx.prepare("zäh")
    [listed] = db.prepared()
    assert (listed.name, count.result, db.get(b"read")) == ("zäh", 5, None)
    assert abs(listed.prepared_at.timestamp() - time.time()) < 3600
    with pytest.raises(corering.BusyError, match="prepared"):
        db.get(b"count")
    with pytest.raises(corering.BusyError, match="prepared"):
        db.multi_get([b"read", b"count"])
    with pytest.raises(corering.BusyError, match="prepared"):
        db.put(b"read", b"")
    with pytest.raises(corering.ConflictError), db.transaction() as tx:
        tx.put(b"count", b"")
    assert db.commit_prepared("zäh") == db.commit_prepared("zäh") > 0
    assert (db[b"count"], db.prepared(), db.rollback_prepared("unknown")) == (b"5", [], False)
    with pytest.raises(corering.WrongStateError):
        db.rollback_prepared("zäh")
    with pytest.raises(corering.UnknownIdError):
        db.commit_prepared("unknown")


def test_a_failed_prepare_commits_nothing(db: corering.Database) -> None:
    db.rollback_prepared("used")
    for name, error in [
        ("", corering.InvalidArgumentError),
        ("n" * 256, corering.InvalidArgumentError),
        ("used", corering.WrongStateError),
        ("stale", corering.ConflictError),
    ]:
        with db.transaction() as tx:
            tx.put(b"k", tx.get(b"stale", b""))
            db.put(name.encode(), b"changed")
            with pytest.raises(error):
                tx.prepare(name)
    assert (db.get(b"k"), db.prepared()) == (None, [])


def test_a_failed_prepare_holds_no_key(db: corering.Database) -> None:
    for prefix in (b"%d:" % attempt for attempt in range(150)):
        with db.transaction() as tx:
            tx.get(prefix + b"stale")
            for suffix in (b"a", b"b", b"c", b"d"):
                tx.put(prefix + suffix, b"1")
            db.put(prefix + b"stale", b"changed")
            with pytest.raises(corering.ConflictError):
                tx.prepare(prefix)
        assert list(db.scan(prefix)) == [(prefix + b"stale", b"changed")]


def test_a_message_is_sent_by_the_commit(db: corering.Database) -> None:
    queue = db.queue("q")
    for name, resolve in [(b"dropped", db.rollback_prepared), (b"sent", db.commit_prepared)]:
        with db.transaction() as tx:
            queue.send_in(tx, name)
            tx.prepare(name)
        with pytest.raises(corering.BusyError):
            queue.send(b"other")
        assert resolve(name)
    assert [message.body for message in queue.receive(9, timeout=0)] == [b"sent"]


def test_a_reader_who_knows_of_a_decision_never_sees_the_state_before_it(db: corering.Database) -> None:
    keys, decided = [b"a", b"b", b"c"], [0]

    def coordinate() -> None:
        for number in range(1, 101):
            with db.transaction() as tx:
                for key in keys:
                    tx.incr(key, 1)
                tx.prepare(str(number))
            decided[0] = number
            db.commit_prepared(str(number))

    with ThreadPoolExecutor() as pool:
        coordinator = pool.submit(coordinate)
        while not coordinator.done():
            time.sleep(0.0001)  # Leaves the interpreter lock to the coordinator.
            known = decided[0]
            with contextlib.suppress(corering.BusyError):
                assert int(db.get(b"b", b"0")) >= known
            with contextlib.suppress(corering.ConflictError), db.snapshot() as snapshot:
                [seen] = {int(snapshot.get(key, b"0")) for key in keys}
                assert seen >= known
        coordinator.result()


def test_asyncio(tmp_path: Path) -> None:
    async def main() -> None:
        async with corering.aio.open(tmp_path / "db", shards=2) as db:
            for name in (b"a", b"b"):
                async with db.transaction() as tx:
                    tx.put(name, b"v")
                    await tx.prepare(name)
            assert [prepared.name for prepared in await db.prepared()] == ["a", "b"]
            assert await db.commit_prepared("a") and await db.rollback_prepared("b")
            assert [await db.get(b"a"), await db.get(b"b")] == [b"v", None]

    asyncio.run(main())


def client_of(server: Server, **options: Any) -> Any:
    return redis.Redis(server.host, server.port, decode_responses=True, single_connection_client=True, **options)


def prepare(server: Server, name: str, key: str) -> None:
    with client_of(server) as client:
        tx = client.execute_command("TX.BEGIN")
        client.execute_command("TX.SET", tx, key, "10")
        assert client.execute_command("TX.PREPARE", tx, name) == "OK"


def answers(server: Server) -> bool:
    """An open port proves nothing after a restart: a killed server's listener lingers for a moment."""
    try:
        return bool(server.command("PING"))
    except redis.ConnectionError:
        return False


def metrics(port: int) -> list[float]:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/metrics")
        return [float(line.split()[1]) for line in connection.getresponse() if line.startswith(b"corering_prepared_")]


def test_commands_wait_for_a_transaction_that_survived_a_kill(tmp_path: Path) -> None:
    port = free_port()
    flags = ["--metrics", f"127.0.0.1:{port}", "--notify-keyspace-events", "KA"]
    with contextlib.closing(Server(tmp_path / "db", *flags)) as server, ThreadPoolExecutor(4) as pool:
        prepare(server, "t", "k")
        server.kill()
        server.start()
        until(lambda: answers(server))
        with pytest.raises(redis.exceptions.TryAgainError, match="prepared"):
            server.command("FLUSHALL")
        [listed], [count, age] = server.command("TX.PREPARED"), metrics(port)
        assert (listed["name"], listed["writes"], count) == ("t", 1, 1) and min(listed["age-ms"] / 1000, age) > 4
        server.command("ACL", "SETUSER", "narrow", "on", ">secret", "+@all", "~own:*")
        with client_of(server, username="narrow", password="secret") as narrow, pytest.raises(redis.exceptions.NoPermissionError):
            narrow.execute_command("TX.ROLLBACKPREPARED", "t")
        with corering.connect(f"corering://narrow:secret@{server.address}") as db, pytest.raises(corering.DeniedError):
            db.commit_prepared("t")
        with client_of(server) as client, client.pubsub() as events:
            events.subscribe("__keyspace@0__:k")
            until(events.get_message)
            commands: list[list[object]] = [["MGET", "k", "x"], ["KEYS", "*"], ["EVAL", "return redis.call('get', KEYS[1])", 1, "k"]]
            waiting = [pool.submit(server.command, *command) for command in commands]
            waiting.append(pool.submit(client.pipeline().setnx("k", 1).execute))
            until(lambda: client.info("clients")["blocked_clients"] == 4)
            assert server.command("TX.COMMITPREPARED", "t") > 0
            assert [reply.result() for reply in waiting] == [["10", None], ["k"], "10", [False]]
            assert until(events.get_message)["data"] == "set"
        assert metrics(port) == [0, 0]


def test_a_cluster_resolves_after_a_failover(tmp_path: Path) -> None:
    with cluster(tmp_path) as nodes, corering.connect(nodes.url) as db, ThreadPoolExecutor() as pool:
        db.put(b"a", b"old")
        prepare(nodes.nodes[1], "by command", "a")
        with db.transaction() as tx:
            tx.put(b"b", b"new")
            tx.prepare("by call")
        former = nodes.leader()
        nodes.fail_over()
        leader = nodes.leader()
        follower = next(node for node in nodes.nodes if node not in (former, leader))
        assert {prepared.name for prepared in db.prepared()} == {"by command", "by call"}
        until(lambda: follower.command("READ", "ANY", "GET", "a") == "old")
        fresh = pool.submit(follower.command, "READ", "STALE", 0, "MGET", "a")
        until(lambda: follower.command("INFO", "clients")["blocked_clients"] == 1)
        assert db.commit_prepared("by command") == follower.command("TX.COMMITPREPARED", "by command")
        assert (fresh.result(), follower.command("TX.ROLLBACKPREPARED", "by call"), db.get(b"b")) == (["10"], 1, None)


@pytest.mark.backends("grown", "three-grown")
@pytest.mark.parametrize("size", [10, 10_000])
def test_a_load_over_groups_waits_only_for_its_own_keys(db: corering.Database, size: int) -> None:
    for key in ("5", "5 is not loaded"):
        with db.transaction() as tx:
            tx.put(key.encode(), b"prepared")
            tx.prepare(key)
    load = db.load()
    load.update((b"%d" % n, bytes(size)) for n in range(600))
    with ThreadPoolExecutor() as pool:
        committed = pool.submit(load.commit)
        assert wait([committed], timeout=1).not_done
        db.commit_prepared("5")
        committed.result()
    db.commit_prepared("5 is not loaded")
    assert (len(db), db[b"5"]) == (601, bytes(size))


@pytest.mark.backends("grown", "three-grown")
@pytest.mark.parametrize("size", [10, 10_000])
def test_a_load_that_one_group_refuses_commits_in_none(db: corering.Database, size: int) -> None:
    with db.transaction() as tx:
        tx.put(b"5", b"prepared")
        tx.prepare("holder")
    load = db.load()
    load.update((b"%d" % n, bytes(size)) for n in range(600))
    with pytest.raises(corering.BusyError):
        load.commit()
    db.commit_prepared("holder")
    assert dict(db) == {b"5": b"prepared"}
