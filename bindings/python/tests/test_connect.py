"""What only a connection has: logins, TLS, deadlines, failovers and read levels."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Callable

import corering
import corering.aio
import pytest
from corering._native import ffi, lib
from corering.recipes import DoubleBarrier, Group, Mirror, Registry

from .backends import Server, cluster, free_port, grown, tool, until


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with contextlib.closing(Server(tmp_path / "db", "--unixsocket", tmp_path / "s")) as started:
        yield started


def test_redis_clients_see_the_same_keys_and_not_the_directory(server: Server, tmp_path: Path) -> None:
    with corering.connect(f"unix://{tmp_path}/s") as db:
        db[b"a"] = b"1"
        assert server.command("INCR", "a") == 2 and server.command("SADD", "set", "x") == 1
        assert (db[b"a"], db.type(b"set"), len(db), server.command("DBSIZE")) == (b"2", "set", 2, 2)
        calls: list[Callable[[], object]] = [db.compact, db.checkpoint, db.report, lambda: db.backup(tmp_path / "b")]
        for call in calls:
            with pytest.raises(corering.UnsupportedError):
                call()
        with pytest.raises(ValueError, match="connect"):
            corering.open(server.url)
        with pytest.raises(ValueError):
            db.put(b"k", b"", keyspace=0xFE00)


def test_an_estimate_has_the_members_of_large_collections(server: Server) -> None:
    members = [f"{number:050}" for number in range(3000)]
    server.command("HSET", "hash", *(word for member in members for word in (member, "")))
    server.command("SADD", "set", *members)
    server.command("RPUSH", "list", *members)
    server.command("ZADD", "zset", *(word for member in members for word in ("1", member)))
    with corering.connect(server.url) as db:
        for key in (b"hash", b"set", b"list", b"zset"):
            assert 120_000 < db.estimate(prefix=key).bytes < 190_000, key


@pytest.mark.parametrize("is_grown", [False, True])
def test_a_multi_get_beyond_the_servers_reply_memory_is_refused(tmp_path: Path, is_grown: bool) -> None:
    with grown(tmp_path / "db") if is_grown else contextlib.closing(Server(tmp_path / "db")) as server:
        server.command("CONFIG", "SET", "reply-memory-max", "1mb")
        with corering.connect(server.url) as db:
            keys, value = [b"%d" % number for number in range(30)], b"v" * 100_000
            db.update(dict.fromkeys(keys, value) | {b"long": value * 20})
            for source in (db, db.snapshot()):
                with pytest.raises(corering.BatchTooLargeError, match="reply-memory-max"):
                    source.multi_get(keys)
                assert source.multi_get(keys[:10]) == [value] * 10
                assert source.multi_get([b"long"]) == [value * 20]


def test_a_login_comes_from_the_options_the_url_or_the_environment(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    server.command("ACL", "SETUSER", "ann", "on", ">p@ss", "~*", "+@all")
    server.command("CONFIG", "SET", "requirepass", "other")
    for login in ["", "ann:wrong@"]:
        with pytest.raises(corering.DeniedError):
            corering.connect(f"corering://{login}{server.address}")
    with corering.connect(f"corering://ann:p%40ss@{server.address}") as db:
        assert db.path == server.url
    corering.connect(f"corering://ann:wrong@{server.address}", password="p@ss").close()
    monkeypatch.setenv("CORERING_CLIENT_PASSWORD", "other")
    corering.connect(server.url).close()


def test_a_double_barrier_works_without_the_right_to_transactions(server: Server) -> None:
    server.command("ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all", "-tx.commit")
    with corering.connect(server.url, user="app", password="pw") as db, db.session() as session:
        assert not DoubleBarrier(db, session, "two", 2).enter(0.05) and len(db) == 0
        assert DoubleBarrier(db, session, "one", 1).enter(60)


def test_calls_need_the_permissions_of_their_commands(server: Server) -> None:
    server.command("ACL", "SETUSER", "app", "on", ">pw", "~app:*", "+@all", "-incrby", "-select")
    with corering.connect(server.url, user="app", password="pw") as db:

        def batch(key: bytes) -> None:
            with db.batch() as writes:
                writes.put(key, b"")

        def load(key: bytes) -> None:
            with db.load() as entries:
                entries.put(key, b"")

        calls: list[Callable[[bytes], object]] = [
            db.get,
            db.delete,
            db.count,
            db.delete_range,
            batch,
            load,
            lambda key: db.put(key, b""),
            lambda key: db.multi_get([b"app:a", key]),
            lambda key: list(db.scan(key)),
            lambda key: db.snapshot().get(key),
            lambda key: db.transact(lambda tx: tx.get(key)),
            lambda key: db.transact(lambda tx: tx.put(key, b"")),
            lambda key: db.watch(key).close(),
            lambda key: db.lock(key).acquire(),
            lambda key: db.queue(key).send(b""),
        ]
        for call in calls:
            call(b"app:")
            with pytest.raises(corering.DeniedError):
                call(b"app")
        with pytest.raises(corering.DeniedError):
            db.incr(b"app:n")
        with pytest.raises(corering.DeniedError):
            db.get(b"app:n", keyspace=1)
        assert "incrby" in str(server.command("ACL", "LOG"))

        with db.watch(b"app:") as watch:
            server.command("ACL", "SETUSER", "app", "resetkeys")
            server.command("SET", "app:secret", "1")
            with pytest.raises(corering.DeniedError):
                watch.next(10)
        server.command("ACL", "DELUSER", "app")
        with pytest.raises(corering.DeniedError):
            db.stats()


def test_a_rule_allows_a_call_as_it_allows_the_command(server: Server) -> None:
    server.command("ACL", "SETUSER", "app", "on", ">pw", "%W~k", "~own", "+@all", "-select", "+select|1")
    with corering.connect(server.url, user="app", password="pw") as db:
        assert db.get(b"own", keyspace=1) is None and db.type(b"k") is None
        for call in lambda: db.get(b"own", keyspace=2), lambda: db.get(b"k"), lambda: db.type(b"other"):
            with pytest.raises(corering.DeniedError):
                call()


def test_tls_verifies_both_sides(tmp_path: Path) -> None:
    def certificate(name: str) -> tuple[Path, Path]:
        files = tmp_path / f"{name}.crt", tmp_path / f"{name}.key"
        request = ["openssl", "req", "-x509", "-nodes", "-newkey", "ed25519", "-addext", "basicConstraints=CA:FALSE", "-subj"]
        subprocess.run([*request, f"/CN={name}", "-out", str(files[0]), "-keyout", str(files[1])], check=True, capture_output=True)
        return files

    own, client = certificate("server"), certificate("client")
    flags = ["--tls", "yes", "--tls-cert-file", own[0], "--tls-key-file", own[1], "--tls-ca-cert-file", client[0]]
    with contextlib.closing(Server(tmp_path / "db", *flags)) as server:
        url = f"corerings://{server.address}"
        identity: dict[str, Any] = {"cert_file": client[0], "key_file": client[1]}
        with corering.connect(url, ca_file=own[0], **identity) as db:
            db[b"large"] = value = os.urandom(8 << 20)
            assert db[b"large"] == value
        with pytest.raises(corering.DeniedError):
            corering.connect(url, ca_file=client[0], **identity)
        with pytest.raises(corering.DeniedError):
            corering.connect(url, ca_file=own[0])
        with pytest.raises(corering.DeniedError, match="corerings://"):
            corering.connect(server.url)
        with pytest.raises(ValueError):
            corering.connect(server.url, ca_file=own[0])


def test_an_error_says_whether_the_write_may_have_happened(server: Server) -> None:
    with corering.connect(server.url) as db:
        # On a busy machine, the reply that ends the wait can miss the deadline.
        for _ in range(10):
            with corering.deadline(0.5), contextlib.suppress(corering.OutcomeUnknownError):
                assert not db.queue("empty").receive(timeout=600)
                break
        else:
            pytest.fail("the wait never ended in time")
        server.freeze()
        with corering.deadline(0.1), corering.deadline(600), pytest.raises(corering.DisconnectedError) as failure:
            db.get(b"n")
        assert failure.value.retryable
        with corering.deadline(0.1), pytest.raises(corering.OutcomeUnknownError) as unknown:
            db.incr(b"n")
        assert unknown.value.may_have_committed
        server.process.send_signal(signal.SIGCONT)
        assert db.incr(b"n") == 2
        server.kill()
        # The kernel may close the socket a moment after the process has gone.
        with corering.deadline(1), pytest.raises(corering.DisconnectedError):
            db.get(b"n")
        with corering.deadline(0.1), pytest.raises(corering.DisconnectedError) as failure:
            db.incr(b"n")
        assert not failure.value.may_have_committed
        with pytest.raises(corering.DisconnectedError):
            corering.connect(server.url)
        server.start()
        assert db.incr(b"n") == 3
        server.process.terminate()
        assert server.process.wait(5) == 0


def test_the_event_loop_runs_while_the_server_does_not_answer(server: Server) -> None:
    async def main() -> None:
        async with corering.aio.connect(server.url) as db:
            server.process.send_signal(signal.SIGSTOP)
            calls = asyncio.gather(db.get(b"missing"), *(db.incr(b"n") for _ in range(2000)))
            await asyncio.sleep(0.1)
            server.process.send_signal(signal.SIGCONT)
            assert await calls == [None, *range(1, 2001)]

    asyncio.run(main())


@pytest.mark.parametrize(("session_ttl", "lock_ttl"), [(2, None), (600, 2)])
def test_a_lock_counts_as_lost_while_its_renewals_get_no_answer(server: Server, session_ttl: int, lock_ttl: int | None) -> None:
    with corering.connect(server.url, timeout=600) as db, db.session(ttl=session_ttl) as session:
        with session.lock("name", ttl=lock_ttl) as lock:
            server.kill()
            lost = until(lambda: lock.lost)
            server.start()
            until(lambda: lock.lost is None)
        assert isinstance(lost, corering.DisconnectedError)


def test_a_lock_counts_as_lost_before_its_ttl_can_end_at_the_server(server: Server) -> None:
    with corering.connect(server.url) as db, db.lock("name", ttl=6) as lock:
        server.kill()
        time.sleep(6)
        lost = lock.lost
        server.start()
    assert isinstance(lost, corering.DisconnectedError)


def test_no_awaited_call_blocks_the_event_loop(server: Server) -> None:
    async def enter(manager: Any) -> None:
        async with manager:
            pass

    async def main() -> None:
        async with corering.aio.connect(server.url) as db, db.transaction() as tx, db.watch(b"w") as watch:
            cache = db.cache(await db.keyspace("cache"))
            server.freeze()
            calls = asyncio.gather(
                *(db.pop(b"a", None), tx.get(b"b"), tx.get(b"c"), db.transact(lambda tx: tx.get(b"d"))),
                *(enter(db.lock("e")), cache.get_or_load(b"f", bytes), watch.next(), db.put(b"w", b"")),
            )
            # A call that blocked the loop would time out before the server continues.
            await asyncio.sleep(0.1)
            server.process.send_signal(signal.SIGCONT)
            assert (await calls)[:6] == [None] * 5 + [b""]

    asyncio.run(main())


@pytest.mark.parametrize("next_sync", ["awaited", "blocking"])
def test_the_loss_that_a_cancelled_sync_has_found_is_raised_by_the_next(server: Server, next_sync: str) -> None:
    async def main() -> None:
        async with corering.aio.connect(server.url, durability="none") as db:
            await db.put(b"a", b"1")
            server.close()
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(db.sync(), 0.2)
            server.start()
            assert await db.get(b"a") is None
            await db.put(b"b", b"1", durability="sync")
            with pytest.raises(corering.OutcomeUnknownError):
                await (db.sync() if next_sync == "awaited" else asyncio.to_thread(db.database.sync))
            await db.sync()

    asyncio.run(main())


def test_queued_syncs_report_a_loss_until_one_is_reaped(server: Server) -> None:
    async def main() -> None:
        async with corering.aio.connect(server.url, durability="none") as db:
            await db.put(b"a", b"1")
            server.close()
            server.start()
            sync = corering.Operation(lib.CORERING_OP_SYNC, b"")
            abandoned = corering.aio.AsyncDatabase(db.database)
            assert abandoned._send(sync, ffi.NULL, 0) == 0 and select.select([abandoned._fd], [], [], 60)[0]
            abandoned._end()
            with pytest.raises(corering.OutcomeUnknownError):
                await db._run(sync, None)
            await db._run(sync, None)

    asyncio.run(main())


def test_a_deadline_does_not_pass_for_a_granted_lock(server: Server) -> None:
    with corering.connect(server.url) as db, db.session() as holder, holder.lock("a"):
        lock = db.lock("a")
        with corering.deadline(0.5), pytest.raises(corering.Error):
            lock.acquire()


def test_a_keyspace_of_a_replaced_database_does_not_become_another(server: Server) -> None:
    with corering.connect(server.url) as db:
        users = db.keyspace("users")
        users[b"a"] = b"user"
        server.kill()
        server.start()
        assert users[b"a"] == b"user"
        server.close()
        server.start()
        with corering.connect(server.url) as other:
            orders = other.keyspace("orders")
            orders[b"a"] = b"order"
            calls: list[Callable[[], object]] = [users.clear, lambda: users.get(b"a"), lambda: db.keyspace("orders")]
            for call in calls:
                with pytest.raises(ValueError, match="restored or replaced"):
                    call()
            assert (orders.number, orders[b"a"], db.incr(b"n")) == (users.number, b"order", 1)


@pytest.mark.parametrize("stranger_is_cluster", [False, True])
def test_a_handle_skips_another_database_at_the_address_of_a_node(tmp_path: Path, stranger_is_cluster: bool) -> None:
    with cluster(tmp_path / "cluster") as nodes, corering.connect(nodes.leader().url) as db:
        db[b"k"] = b"own"
        # It leads, unless there was an election. Any other node would join again.
        first = nodes.nodes[0]
        first.close()
        first.start()
        if stranger_is_cluster:
            tool("cluster", "start", "--url", f"redis://{first.address}")
        db[b"n"] = b"1"
        assert db[b"k"] == b"own" and first.command("DBSIZE") == 0


@pytest.mark.parametrize("reads", ["strong", "any"])
def test_a_new_handle_follows_no_redirect_into_another_database(tmp_path, reads):
    with cluster(tmp_path, lambda path, *flags: Server(path, *flags, "--failover", 3000)) as nodes:
        leader = nodes.leader()
        follower = next(node for node in nodes.nodes if node is not leader)
        leader.command("SET", "k", "own")
        leader.kill()
        with contextlib.closing(Server(tmp_path / "other", port=leader.port)) as stranger:
            with corering.connect(follower.url, reads=reads, timeout=60) as db:
                db[b"n"] = b"1"
            assert stranger.command("DBSIZE") == 0 and nodes.leader().command("DBSIZE") == 2


def test_a_watch_outlasts_a_restart_but_ends_at_another_database(server: Server) -> None:
    with corering.connect(server.url) as db, db.watch(prefix=b"") as watch, Mirror(db, b"") as mirror:
        for key in (b"before", b"after"):
            server.kill()
            server.start()
            db[key] = b""
            event = watch.next(30)
            assert event is not None and [change.key for change in event.changes] == [key] and mirror.next(30)
        server.close()
        server.start()
        db[b"other"] = b""
        with pytest.raises(corering.CompactedError, match="another database"):
            watch.next(30)
        assert mirror.next(30) and list(mirror.entries) == [b"other"]


@pytest.mark.parametrize("copy_is_closed", [False, True])
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("case", ["an event is lost", "and the copy is written", "the snapshot is lost"])
def test_a_watch_ends_at_an_earlier_copy(server: Server, tmp_path: Path, copy_is_closed: bool, is_killed: bool, case: str) -> None:
    def stop(is_clean: bool) -> None:
        server.process.send_signal(signal.SIGTERM if is_clean else signal.SIGKILL)
        server.process.wait()

    server.command("SET", "kept", "")
    stop(copy_is_closed)
    shutil.copytree(server.path, tmp_path / "copy", ignore=shutil.ignore_patterns("control"))
    server.start()
    stop(not is_killed)
    server.start()
    server.command("SET", "lost", "")
    with corering.connect(server.url) as db, db.watch(prefix=b"") as watch, Mirror(db, b"") as mirror:
        if case != "the snapshot is lost":
            db[b"lost"] = b""
            assert watch.next(30) and mirror.next(30)
        server.close()
        if case == "and the copy is written":
            with corering.open(tmp_path / "copy") as copy:
                for _ in range(5):
                    copy[b"kept"] = b"again"
        (tmp_path / "copy").rename(server.path)
        server.start()
        db[b"new"] = b""
        with pytest.raises(corering.CompactedError):
            watch.next(30)
        assert mirror.next(30) and sorted(mirror.entries) == [b"kept", b"new"]


def test_a_watch_outlasts_a_restart_after_any_kind_of_change(server: Server) -> None:
    with corering.connect(server.url) as db, db.watch(prefix=b"k") as watch:
        changes: list[Callable[[], object]] = [
            lambda: db.update({b"k%d" % key: b"" for key in range(9)}),
            lambda: db.delete_range(b"k"),
            lambda: server.command("RPUSH", "klist", *range(9000)),
            lambda: server.command("RPUSH", "klist", "more"),
            lambda: db.delete(b"klist"),
        ]
        for change in changes:
            change()
            assert watch.next(30)
            server.kill()
            server.start()
            assert db.put(b"other", b"") and watch.next(0.2) is None
        assert db.put(b"k", b"") and watch.next(30)


@pytest.mark.parametrize("reads", ["strong", "any"])
@pytest.mark.parametrize("stranger", ["single", "cluster", "at its address"])
def test_a_handle_does_not_leave_its_single_server(server: Server, tmp_path: Path, stranger: str, reads: Any) -> None:
    with contextlib.closing(Server(tmp_path / "other")) as other:
        if stranger == "cluster":
            tool("cluster", "start", "--url", f"redis://{other.address}")
        other.kill()
        with corering.connect(f"{server.url},{other.address}", reads=reads) as db:
            db[b"k"] = b"v"
            server.kill()
            if stranger == "at its address":
                server.path.rename(tmp_path / "own")
                server.start()
            else:
                other.start()
            with corering.deadline(2), pytest.raises(corering.DisconnectedError, match="another database"):
                db.get(b"k")
            if stranger == "at its address":
                shutil.rmtree(other.path)
                (tmp_path / "own").rename(other.path)
            (other if stranger == "at its address" else server).start()
            assert db[b"k"] == b"v"


@pytest.mark.parametrize("knows_the_others", [False, True])
def test_a_handle_follows_its_single_server_into_a_cluster(tmp_path: Path, knows_the_others: bool) -> None:
    with contextlib.ExitStack() as stack:
        handles: list[corering.Database] = []
        ports = {name: free_port() for name in "012"}

        def start(path: Path, *flags: object) -> Server:
            node = Server(path, *flags, port=ports[path.name])
            if not flags:
                others = [ports["1"], ports["2"]] if knows_the_others else [free_port()]
                handles.append(stack.enter_context(corering.connect(node.url + "".join(f",127.0.0.1:{port}" for port in others))))
                handles[0][b"k"] = b"v"
            return node

        nodes = stack.enter_context(cluster(tmp_path / "cluster", start))
        if knows_the_others:
            nodes.nodes[0].kill()
        else:
            nodes.fail_over()
        assert handles[0][b"k"] == b"v"


@pytest.mark.parametrize("use", ["calls", "idle", "reads beside a broken link to the leader", "idle beside a broken link to the leader"])
def test_a_handle_learns_of_nodes_that_join(tmp_path: Path, use: str) -> None:
    with contextlib.ExitStack() as stack:
        first: list[Server] = []
        handles: list[corering.Database] = []

        def start(path: Path, *flags: object) -> Server:
            if flags and not handles:
                handles.append(stack.enter_context(corering.connect(first[0].url, reads="any")))
                if "broken" in use:
                    first[0].kill()
                    first[0].start()
                if use.startswith("idle beside"):
                    until(lambda: first[0].command("ROLE")[0] == "master")
                    assert handles[0].get(b"n") is None
            first.append(Server(path, *flags))
            return first[-1]

        stack.enter_context(cluster(tmp_path / "cluster", start))
        (db,) = handles
        # The server looks for new nodes once a second.
        with corering.connect(first[0].url) as other:
            assert (db if use == "calls" else other).queue("empty").receive(timeout=3) == []
        if use.startswith("reads"):
            assert db.get(b"n") is None
        first[0].kill()
        assert db.incr(b"n") == 1


def test_a_watch_that_has_all_changes_outlasts_the_start_of_a_cluster(server: Server) -> None:
    with corering.connect(server.url) as db, db.watch(prefix=b"k") as watch:
        missed = db.put(b"other", b"")
        db[b"k1"] = b""
        assert watch.next(30)
        tool("cluster", "start", "--url", f"redis://{server.address}")
        db[b"k2"] = b""
        event = watch.next(30)
        assert event is not None and [change.key for change in event.changes] == [b"k2"]
        with pytest.raises(corering.CompactedError), db.watch(prefix=b"k", since=missed) as late:
            late.next(30)


def test_a_resumed_watch_learns_its_progress_before_a_whole_poll_has_passed(server: Server) -> None:
    def seconds_to_catch_up() -> float:
        version = db.put(b"other", b"")
        server.command("CLIENT", "KILL", "TYPE", "normal")
        began = time.monotonic()
        until(lambda: watch.progress >= version)
        return time.monotonic() - began

    with corering.connect(server.url) as db, db.watch(prefix=b"k") as watch:
        # A poll lasts a second. A busy machine may need several tries.
        assert any(seconds_to_catch_up() < 0.7 for _ in range(20))


def test_the_copy_of_a_killed_database_repeats_no_fencing_token(server: Server, tmp_path: Path) -> None:
    def token() -> int:
        with corering.connect(server.url) as db, db.lock("l") as lock:
            return lock.token

    before = token()
    server.kill()
    shutil.copytree(server.path, tmp_path / "copy", ignore=shutil.ignore_patterns("control"))
    server.start()
    lost = token()
    server.close()
    (tmp_path / "copy").rename(server.path)
    server.start()
    assert before < lost < token()


def test_calls_with_short_deadlines_leave_a_frozen_leader(tmp_path: Path) -> None:
    def succeeds(call: Callable[[], object]) -> bool:
        for _ in range(60):
            with corering.deadline(0.5), contextlib.suppress(corering.DisconnectedError):
                call()
                return True
        return False

    with cluster(tmp_path) as nodes, corering.connect(nodes.url) as db:
        nodes.leader().freeze()
        assert succeeds(lambda: db.get(b"k"))
        assert succeeds(lambda: corering.connect(nodes.url).close())


def test_every_kind_of_call_takes_effect_once_through_failovers(tmp_path: Path) -> None:
    # The URL names only a follower.
    with cluster(tmp_path) as nodes, corering.connect(nodes.nodes[1].url) as db, db.watch(b"n") as watch:
        stop, jobs = threading.Event(), db.queue("jobs")

        def fenced() -> None:
            with db.lock("lock") as lock:
                db.put(b"locked", b"%d" % (int(db.get(b"locked", b"0")) + 1), guard=lock)

        def queued() -> None:
            jobs.send(b"job")
            [message] = jobs.receive(timeout=30)
            assert message.attempt == 1
            jobs.ack(message)

        def watched() -> None:
            number, event = db.incr(b"n"), watch.next(30)
            assert event is not None and event.changes[0].value == b"%d" % number

        def transacted() -> None:
            db.transact(lambda tx: tx.put(b"tx", b"%d" % (int(tx.get(b"tx") or 0) + 1)))

        steps: list[Callable[[], object]] = [watched, fenced, fenced, transacted, transacted, queued]
        counts = [0] * len(steps)

        def repeat(index: int) -> None:
            while not stop.is_set():
                steps[index]()
                counts[index] += 1

        def progress() -> None:
            before = list(counts)
            until(lambda: any(worker.done() for worker in workers) or all(now > then + 3 for now, then in zip(counts, before)))

        with ThreadPoolExecutor(len(steps)) as pool:
            workers = [pool.submit(repeat, index) for index in range(len(steps))]
            try:
                for number in range(int(os.environ.get("CORERING_TEST_FAILOVERS", "3"))):
                    progress()
                    leader = nodes.leader()
                    leader.process.send_signal(fault := [signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM][number % 3])
                    progress()
                    if fault == signal.SIGSTOP:
                        leader.process.send_signal(signal.SIGCONT)
                    else:
                        leader.process.wait()
                        leader.start()
            finally:
                stop.set()
        assert [worker.exception() for worker in workers] == [None] * len(steps)
        assert [int(db[key]) for key in (b"n", b"locked", b"tx")] == [counts[0], sum(counts[1:3]), sum(counts[3:5])]
        stats = jobs.stats()
        assert stats is not None and (stats.sent, stats.acknowledged) == (counts[5], counts[5])


def test_a_follower_serves_reads_below_the_strong_level(tmp_path: Path) -> None:
    with cluster(tmp_path) as nodes, contextlib.ExitStack() as stack:
        url = nodes.nodes[1].url
        strong = stack.enter_context(corering.connect(url))
        own = stack.enter_context(corering.connect(url, reads="own"))
        any_ = stack.enter_context(corering.connect(url, reads="any"))
        fresh = stack.enter_context(corering.connect(url, reads="stale", max_staleness=0))
        for _ in range(30):
            assert own.incr(b"n") == int(own[b"n"])
            assert strong.incr(b"n") == int(fresh[b"n"])
        nodes.nodes[0].kill()
        nodes.nodes[2].kill()
        late = stack.enter_context(corering.connect(url, reads="any"))
        assert 0 < int(any_[b"n"]) <= int(late[b"n"]) <= 60 and late.shards == strong.shards
        for db in (strong, fresh):
            with corering.deadline(0.2), pytest.raises(corering.DisconnectedError):
                db.get(b"n")


@pytest.mark.parametrize("has_callback", [False, True])
def test_a_lost_connection_does_not_replace_the_outcome_of_a_load(server: Server, has_callback: bool) -> None:
    def restart() -> None:
        server.kill()
        server.start()

    with corering.connect(server.url) as db:
        with db.load(progress=repr if has_callback else None) as load:
            load.put(b"key", b"value")
            load.commit()
            restart()
            assert load.progress.phase == "committed"
        assert (load.progress.phase, load.progress.entries, load.progress.bytes, db[b"key"]) == ("committed", 1, 8, b"value")
        with pytest.raises(ZeroDivisionError), db.load() as load:
            restart()
            raise ZeroDivisionError
        with pytest.raises(corering.DisconnectedError, match="timed out"), db.load() as load:
            server.freeze()
            try:
                with corering.deadline(1):
                    load.commit()
            finally:
                restart()
        assert load.progress.phase == "failed"


@pytest.mark.parametrize("fault", [Server.kill, Server.freeze])
def test_cancelled_waits_end_while_the_server_is_away(server: Server, fault: Callable[[Server], None]) -> None:
    async def run() -> None:
        async with corering.aio.connect(server.url, timeout=2) as db:
            db.database.session(ttl=100).lock("held").acquire()

            async def acquire() -> None:
                async with db.lock("held"):
                    raise AssertionError("the lock has another holder")

            waits = [asyncio.ensure_future(wait) for wait in (db.queue("empty").receive(), acquire())]
            while not db.database.stats().lock_waiters:
                await asyncio.sleep(0.01)
            fault(server)
            for wait in waits:
                wait.cancel()
            await asyncio.wait(waits, timeout=30)
            ended = [wait.cancelled() for wait in waits]
            server.kill()
            server.start()
        assert ended == [True, True]

    asyncio.run(run())


def test_a_batch_does_not_hide_a_flush_with_an_unknown_outcome(server: Server) -> None:
    with corering.connect(server.url) as db:
        with pytest.raises(corering.OutcomeUnknownError, match="earlier commit"), db.batch() as batch:
            batch.put(b"k", b"v")
            server.freeze()
            with corering.deadline(0.2), pytest.raises(corering.OutcomeUnknownError):
                batch.flush()
            server.kill()
            server.start()
        with pytest.raises(corering.OutcomeUnknownError, match="earlier commit"):
            batch.flush()
        batch.commit()
        batch.put(b"l", b"w").flush()
        assert dict(db.items()) == {b"k": b"v", b"l": b"w"}


def test_recipes_read_again_if_the_connection_ends_meanwhile(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    def cut_after_next(name: str) -> None:
        method, cuts = getattr(corering.Database, name), [True]

        def call(*arguments: Any, **options: Any) -> object:
            opened = method(*arguments, **options)
            if cuts and cuts.pop():
                assert server.command("CLIENT", "KILL", "TYPE", "normal") >= 1
            return opened

        monkeypatch.setattr(corering.Database, name, call)

    with corering.connect(server.url) as db, db.session() as session:
        group, registry = Group(db, "g"), Registry(db)
        members = {group.join(session): b""}
        registry.register(session, "web", "1", b"host")
        cut_after_next("snapshot")
        assert next(group.watch()) == members
        cut_after_next("scan")
        assert group.members() == members
        cut_after_next("scan")
        assert registry.discover("web") == {b"1": b"host"}


def test_a_mirror_reads_again_after_an_outage_beyond_the_timeout(server: Server) -> None:
    with corering.connect(server.url, timeout=3) as db, Mirror(db, b"") as mirror:
        server.kill()
        for _ in ("the watch ends", "the new snapshot fails"):
            with pytest.raises(corering.DisconnectedError):
                mirror.next(30)
        server.start()
        server.command("SET", "k", "v")
        assert mirror.next(30) and mirror.entries == {b"k": b"v"}


def test_a_mirror_reads_again_once_its_right_returns(server):
    server.command("ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all")
    with corering.connect(server.url, user="app", password="pw") as db, Mirror(db, b"") as mirror:
        server.command("ACL", "SETUSER", "app", "resetkeys")
        server.command("SET", "k", "v")
        for _ in ("the watch ends", "a new one is refused"):
            with pytest.raises(corering.DeniedError):
                mirror.next(30)
        server.command("ACL", "SETUSER", "app", "~*")
        assert mirror.next(30) and mirror.entries == {b"k": b"v"}


def test_transact_retries_if_a_split_ends_it_inside_savepoints(tmp_path: Path) -> None:
    keys = [b"k%d" % number for number in range(32)]
    attempts: list[None] = []

    def work(tx: corering.Transaction) -> None:
        attempts.append(None)
        for key in keys:
            tx.put(key, b"first")
        with contextlib.suppress(KeyError), tx.savepoint(), tx.savepoint():
            for group in [0, 4096] if len(attempts) == 1 else []:
                tool("cluster", "split", group, "--url", f"redis://{node.address}")
            raise KeyError
        tx.put(b"last", b"")

    with grown(tmp_path / "db") as node, corering.connect(node.url) as db:
        db.transact(work, timeout=120)
        assert (len(attempts) > 1, len(db)) == (True, len(keys) + 1)


@pytest.mark.parametrize("change", [("SETUSER", "app", "resetkeys"), ("DELUSER", "app")])
def test_a_wait_takes_nothing_once_its_revocation_is_acknowledged(server: Server, change: tuple[str, ...]) -> None:
    with ThreadPoolExecutor() as pool, corering.connect(server.url) as admin:
        for name in "abcde":
            server.command("ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all")
            with corering.connect(f"corering://app:pw@{server.address}") as db:
                with admin.lock(name):
                    waits: list[Any] = [pool.submit(db.queue(name).receive, timeout=30), pool.submit(db.lock(name).acquire)]
                    until(lambda: any(lock.waiters for lock in admin.locks()))
                    server.command("ACL", *change)
                    admin.queue(name).send(b"secret")
                assert all(isinstance(wait.exception(), corering.Error) for wait in waits)
                assert admin.lock_info(name) == [] and len(admin.queue(name).receive(timeout=0)) == 1


def test_an_upgrade_with_an_unknown_outcome_can_be_repeated(server: Server) -> None:
    with corering.connect(server.url) as db:
        with db.lock("a", mode="shared", ttl=6) as lock:
            server.freeze()
            with corering.deadline(0.3), pytest.raises(corering.OutcomeUnknownError):
                lock.upgrade()
            server.process.send_signal(signal.SIGCONT)
            until(lambda: lock.lost)
            lock.upgrade()
            assert lock.lost is None
        until(lambda: db.lock_info("a") == [])


def test_a_repeated_upgrade_does_not_take_the_first_attempt_for_its_lost_share(server: Server) -> None:
    with corering.connect(server.url) as db:
        lock = db.lock("a", mode="shared", lease=2)
        lock.acquire()
        until(lambda: db.lock_info("a") == [])
        server.freeze()
        with corering.deadline(0.3), pytest.raises(corering.OutcomeUnknownError):
            lock.upgrade()
        threading.Timer(0.3, server.process.send_signal, [signal.SIGCONT]).start()
        with pytest.raises(corering.NotHeldError):
            lock.upgrade()


def test_overlapping_deadlines_end_with_their_blocks(server: Server) -> None:
    with corering.connect(server.url) as db:
        with contextlib.ExitStack() as later, corering.deadline(0.01):
            later.enter_context(corering.deadline(0.01))
        time.sleep(0.02)
        assert db.incr(b"n") == 1


def test_blocks_clean_up_after_their_deadline(server: Server) -> None:
    def pass_deadline() -> bytes:
        late.enter_context(corering.deadline(0))
        return b"late"

    with corering.connect(server.url) as db:
        late = contextlib.ExitStack()
        # If the rollback's reply is slow, the whole transaction fails instead.
        with contextlib.suppress(corering.ConflictError), db.transaction() as tx, pytest.raises(corering.Error), late, tx.savepoint():
            tx.put(b"undone", b"")
            tx.put(b"refused", pass_deadline())
        assert b"undone" not in db

        for fails_in_block in True, False:
            with pytest.raises(corering.DisconnectedError), late, db.transaction(timeout=600) as tx:
                tx.get_for_update(b"locked")
                pass_deadline()
                if fails_in_block:
                    tx.get(b"refused")
            with db.transaction(timeout=20) as other:
                assert other.get_for_update(b"locked") is None

        with db.watch(key=b"ephemeral") as changes:
            with contextlib.suppress(corering.Error), late, db.session(ttl=600) as session:
                db.put(b"ephemeral", b"", session=session)
                pass_deadline()
            assert all(changes.next(timeout=20) for _ in range(2))


@pytest.mark.parametrize("has_sought", [False, True])
def test_a_cursor_stays_in_place_when_a_move_fails(server: Server, has_sought: bool) -> None:
    with corering.connect(server.url) as db:
        db.update({bytes([n]): b"" for n in range(100)})
        for last in range(1, 40):
            for step in 1, -1:
                scan = db.scan()
                assert not has_sought or scan.seek()
                assert [next(scan).key[0] for _ in range(last + 1)][-1] == last
                for move in scan.seek_back, scan.prev:
                    with corering.deadline(0), pytest.raises(corering.DisconnectedError):
                        move()
                assert (next(scan) if step == 1 else scan.prev()) == (bytes([last + step]), b"")


@pytest.mark.parametrize("interface", ["library", "redis"])
def test_a_transaction_cannot_commit_once_it_was_reported_as_not_committed(server: Server, interface: str) -> None:
    with corering.connect(server.url) as db, corering.connect(server.url) as other:
        with pytest.raises(corering.TransactionEndedError), db.transaction() as tx:
            tx.put(b"k", b"v")
            assert (other.fate(tx.id) if interface == "library" else server.command("TX.FATE", tx.id.hex())) is None
        assert b"k" not in db


def test_a_user_who_may_not_list_sessions_can_resume_one(server: Server) -> None:
    server.command("ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all", "-session.list")
    with corering.connect(server.url, user="app", password="pw") as db:
        with pytest.raises(corering.DeniedError):
            db.sessions()
        with db.session(key=db.session(ttl=60).detach(), ttl=60) as session:
            session.keep_alive()


def renew_now(session: corering.Session) -> None:
    for renewal in session._keep_alive.renewals():
        renewal.lease.due = 0
    session._home.keep_alive_thread.wake(0)


@pytest.mark.parametrize("rule", ["-lock.renew", "-@all"])
def test_a_denied_renewal_is_repeated(server: Server, rule: str) -> None:
    server.command("ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all")
    with corering.connect(server.url, user="app", password="pw") as db, db.session(ttl=600) as session, session.lock("l", ttl=600) as lock:
        server.command("ACL", "SETUSER", "app", rule)
        renew_now(session)
        assert isinstance(until(lambda: lock.lost), corering.DeniedError)
        server.command("ACL", "SETUSER", "app", "+@all")
        until(lambda: lock.lost is None)


def test_a_lock_whose_release_was_denied_is_not_renewed_again(server: Server) -> None:
    server.command("ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all")
    with corering.connect(server.url, user="app", password="pw") as db:
        with pytest.raises(corering.DeniedError), db.session(ttl=600).lock("l") as lock:
            server.command("ACL", "SETUSER", "app", "-@all")
            renew_now(lock.session)
            until(lambda: lock.lost)
        assert isinstance(until(lambda: lock.session._keep_alive.lost), corering.DeniedError)
