"""Watches, ephemeral and sequential keys, and the recipes built on them."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import corering
import pytest
from corering import aio, recipes

from .backends import ONE_GROUP
from .conftest import SMALL
from .test_locks import eventually


def test_changes_come_in_order_and_together(db: corering.Database) -> None:
    with db.watch(prefix=b"{t}") as watch, db.watch(key=b"one") as one:
        versions = [db.put(b"{t}1", b"a"), db.put(b"one", b""), db.put(b"{t}2", b"b")]
        with db.batch() as batch:
            batch.put(b"{t}1", b"c").delete(b"{t}2").put(b"x{t}", b"other")
        first, second, third = next(watch), next(watch), next(watch)
        assert [first.version, second.version] == [versions[0], versions[2]]
        assert [(change.key, change.value) for change in third.changes] == [(b"{t}1", b"c"), (b"{t}2", None)]
        assert all(change.version == third.version and change.keyspace == 0 for change in third.changes)
        assert watch.next(timeout=0) is None and watch.next(timeout=0.01) is None
        event = one.next(timeout=10)
        assert event is not None and event.changes[0].value == b""
        if not ONE_GROUP:
            with pytest.raises(corering.CompactedError, match="several groups"):
                db.watch(prefix=b"", since=versions[1])
            return
        eventually(lambda: one.progress >= third.version)
        with db.watch(prefix=b"", since=versions[1]) as again:
            assert next(again).version == versions[2]
        with pytest.raises(corering.InvalidArgumentError):
            db.watch(since=2**62)
        with pytest.raises(ValueError):
            db.watch(key=b"a", prefix=b"b")


def test_a_watch_resumes_after_a_restart(tmp_path: Path) -> None:
    with corering.open(tmp_path, **SMALL) as db:
        first = db.put(b"a", b"1")
        later = [db.put(b"a", str(n).encode()) for n in range(20)]
    with corering.open(tmp_path, **SMALL) as db, db.watch(since=first) as watch:
        assert [next(watch).version for _ in later] == later


def test_a_lagging_watcher_learns_where_to_resume(db: corering.Database) -> None:
    with db.watch(limit_bytes=5000) as watch:
        versions = [db.put(b"k", b"x" * 500) for _ in range(100)]
        with pytest.raises(corering.LaggedError):
            while event := watch.next(timeout=20):
                versions.remove(event.version)
        resume = watch.progress
    with db.watch(since=resume) as again:
        for version in (version for version in versions if version > resume):
            assert next(again).version == version


def test_closing_ends_a_waiting_iteration(db: corering.Database) -> None:
    watch = db.watch()
    seen: list[corering.Event] = []
    thread = threading.Thread(target=lambda: seen.extend(watch))
    thread.start()
    version = db.put(b"k", b"v")
    eventually(lambda: len(seen) == 1)
    watch.close()
    thread.join(30)
    assert not thread.is_alive() and seen[0].version == version
    watch.close()


def test_ephemeral_and_sequential_keys(db: corering.Database) -> None:
    with db.session() as session, db.session() as other:
        db.put(b"e", b"1", session=session)
        assert db.put_if(b"f", b"1", corering.Condition.absent(), session=session)
        assert db.incr(b"n", session=session) == 1 and db.incr(b"n") == 2
        assert db.key_session(b"e") == session.id and db.key_session(b"n") == session.id
        keys = [db.put_sequential(b"s-", b"v", session=session)[0] for _ in range(5)]
        assert keys == sorted(set(keys)) and all(len(key) == 22 for key in keys)
        db.put(b"f", b"2", session=other)
        db.put(b"e2", b"1", session=session)
        db[b"e2"] = b"ordinary"
        assert db.key_session(b"e2") is None and db.key_session(b"missing") is None
        session.close()
        assert [db.get(key) for key in (b"e", b"n", *keys)] == [None] * 7
        assert (db[b"f"], db[b"e2"]) == (b"2", b"ordinary")
        with pytest.raises(corering.NoSessionError):
            db.put(b"e", b"1", session=session)
        assert db.put_sequential(b"s-", b"v")[0] > keys[-1]


def test_asyncio_watches(tmp_path: Path) -> None:
    async def main() -> None:
        async with await aio.open(tmp_path, **SMALL) as db:
            seen: list[bytes | None] = []

            async def follow() -> None:
                async with db.watch(prefix=b"k") as watch:
                    watching.set()
                    async for event in watch:
                        seen.append(event.changes[0].value)
                        if len(seen) == 50:
                            return

            watching = asyncio.Event()
            task = asyncio.create_task(follow())
            idle = asyncio.create_task(db.watch(key=b"never").next())
            await asyncio.wait_for(watching.wait(), 30)
            for n in range(50):
                await db.put(b"k%d" % (n % 3), str(n).encode())
            await asyncio.wait_for(task, 30)
            assert seen == [str(n).encode() for n in range(50)]
            idle.cancel()
            left = db.watch(key=b"left")
            waiting = asyncio.create_task(left.next())
            await asyncio.sleep(0.01)
        with pytest.raises(corering.Error):
            await waiting

    asyncio.run(main())


def in_thread(run: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=run)
    thread.start()
    return thread


def test_an_election_is_observed(db: corering.Database) -> None:
    with db.session() as a, db.session() as b:
        first, second = recipes.Election(db, a, "e"), recipes.Election(db, b, "e")
        leaders = first.observe(timeout=30)
        assert next(leaders) is None
        lock = first.campaign(b"a")
        assert next(leaders) == b"a"
        next_one = in_thread(lambda: second.campaign(b"b"))
        first.resign(lock)
        next_one.join()
        assert next(leaders) is None and next(leaders) == b"b" and second.leader() == b"b"
        db.kill_session(b.id)
        assert next(leaders) is None
        b.detach()


def test_a_double_barrier_is_entered_and_left_together(db: corering.Database) -> None:
    parties, rounds = 4, 5
    inside: list[int] = []
    wrong: list[str] = []

    def party(number: int) -> None:
        with db.session() as session:
            barrier = recipes.DoubleBarrier(db, session, "b", parties)
            for turn in range(rounds):
                if number == 0:
                    time.sleep(0.01)
                if not barrier.enter(timeout=60):
                    wrong.append(f"{number} did not enter round {turn}")
                    return
                inside.append(turn)
                if not barrier.leave(timeout=60):
                    wrong.append(f"{number} did not leave round {turn}")
                if inside.count(turn) != parties:
                    wrong.append(f"{number} left round {turn} before all had entered")

    threads = [in_thread(functools.partial(party, number)) for number in range(parties)]
    for thread in threads:
        thread.join(120)
    assert wrong == [] and len(inside) == parties * rounds
    with db.session() as session:
        barrier = recipes.DoubleBarrier(db, session, "b", 2)
        assert not barrier.enter(timeout=0.02) and list(db.scan(prefix=b"b/")) == []
        with pytest.raises(ValueError):
            barrier.leave()
        other = recipes.DoubleBarrier(db, session, "b", 2)
        entering = in_thread(other.enter)
        assert barrier.enter(timeout=60)
        entering.join()
        assert not barrier.leave(timeout=0.02) and not barrier.leave(timeout=0)
        assert other.leave(timeout=60) and barrier.leave(timeout=60)


def test_a_group_and_a_registry_follow_their_members(db: corering.Database) -> None:
    group, registry = recipes.Group(db, "g"), recipes.Registry(db)
    states, places = group.watch(timeout=30), registry.watch("web", timeout=30)
    assert next(states) == {} and next(places) == {}
    with db.session() as a, db.session() as b:
        first = group.join(a, b"a")
        assert list(next(states).values()) == [b"a"]
        second = group.join(b, b"b")
        assert list(next(states).values()) == [b"a", b"b"] == list(group.members().values())
        registry.register(a, "web", "1", b"host1:80")
        assert next(places) == {b"1": b"host1:80"} == registry.discover("web")
        registry.register(a, "web", "1", b"host1:81")
        assert next(places) == {b"1": b"host1:81"}
        registry.register(b, "db", "1", b"host2:1")
        a.close()
        assert list(next(states)) == [second] and next(places) == {}
        assert group.leave(second) and not group.leave(first) and next(states) == {}
        assert registry.withdraw("db", "1") and not registry.withdraw("db", "1")
        with pytest.raises(ValueError):
            registry.discover("a/b")


def test_recipes_with_nested_names_do_not_see_each_other(db: corering.Database) -> None:
    outer, inner = recipes.Group(db, "g"), recipes.Group(db, "g/member")
    with db.session() as session:
        inner.join(session)
        states = outer.watch(timeout=30)
        assert next(states) == outer.members() == {}
        inner.join(session)
        member = outer.join(session)
        assert next(states) == outer.members() == {member: b""} and len(inner.members()) == 2
        assert recipes.DoubleBarrier(db, session, "b/party", 1).enter(30)
        assert not recipes.DoubleBarrier(db, session, "b", 2).enter(0.2)


def interrupt_once(monkeypatch: pytest.MonkeyPatch, owner: type, method: str) -> None:
    def call(*arguments: object, **options: object) -> None:
        monkeypatch.undo()
        if method == "put":
            getattr(owner, method)(*arguments, **options)
        raise KeyboardInterrupt

    monkeypatch.setattr(owner, method, call)


@pytest.mark.parametrize("step", [(corering.Database, "put"), (recipes.Mirror, "next")])
def test_an_interrupted_entry_to_a_double_barrier_can_be_repeated(
    db: corering.Database, monkeypatch: pytest.MonkeyPatch, step: tuple[type, str]
) -> None:
    with db.session() as session:
        one, other = (recipes.DoubleBarrier(db, session, "b", 2) for _ in range(2))
        interrupt_once(monkeypatch, *step)
        with pytest.raises(KeyboardInterrupt):
            one.enter()
        assert not one.enter(0.2)

        # This time the other passes meanwhile, and begins to leave.
        interrupt_once(monkeypatch, *step)
        with pytest.raises(KeyboardInterrupt):
            one.enter()
        assert other.enter(30) and not other.leave(0.05)
        assert one.enter(30) and one.leave(30)
        assert not one.enter(0.2), "a participant of the last round was counted"
        assert other.leave(30) and list(db.scan(prefix=b"b/")) == []


def test_an_interrupted_campaign_leaves_no_leader(db: corering.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    with db.session() as session:
        election = recipes.Election(db, session, "e")
        interrupt_once(monkeypatch, corering.Database, "put")
        with pytest.raises(KeyboardInterrupt):
            election.campaign(b"one")
        assert election.leader() is None and not db.locks()
        election.campaign(b"one")
        interrupt_once(monkeypatch, corering.Database, "put")
        with pytest.raises(KeyboardInterrupt):
            election.campaign(b"one")
        assert election.leader() == b"one" and len(db.locks()) == 1


def test_a_double_barrier_outlasts_the_death_of_a_participant(db: corering.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    with db.session() as session, db.session() as dying:
        absent, other, dead, late = (recipes.DoubleBarrier(db, own, "b", 3) for own in (session, session, dying, session))
        interrupt_once(monkeypatch, corering.Database, "put")
        with pytest.raises(KeyboardInterrupt):
            absent.enter()
        entering = in_thread(functools.partial(dead.enter, 60))
        assert other.enter(60)
        entering.join()
        dying.close()
        assert not other.leave(0.05) and not late.enter(0.2)
        assert absent.enter(60) and absent.leave(60) and other.leave(60)


def test_a_double_barrier_gets_back_in_step_after_a_restart(db: corering.Database) -> None:
    with db.session() as session, db.session() as dying:
        one, dead, restarted = (recipes.DoubleBarrier(db, own, "b", 2) for own in (session, dying, session))
        entering = in_thread(functools.partial(dead.enter, 60))
        assert one.enter(60)
        entering.join()
        dying.close()
        assert restarted.enter(60) and one.leave(60)
        assert not one.enter(0.2), "a participant that is inside was counted for the next round"
        assert restarted.leave(60)
        entering = in_thread(functools.partial(restarted.enter, 60))
        assert one.enter(60)
        entering.join()


def test_a_wait_at_a_double_barrier_ends_with_its_session(db: corering.Database) -> None:
    def end_session() -> None:
        next(filter(None, recipes._states(db, b"b/", 60, recursive=True)))
        db.kill_session(session.id)

    session = db.session()
    ending = in_thread(end_session)
    with pytest.raises(corering.NoSessionError):
        recipes.DoubleBarrier(db, session, "b", 2).enter(60)
    ending.join()
    with contextlib.suppress(corering.NoSessionError):
        session.close()


MEMBER = """
import sys, time
import corering
from corering import recipes
db = corering.open(sys.argv[1], shards=2)
session = db.session(ttl=3)
recipes.Group(db, "g").join(session, b"killed")
recipes.Registry(db).register(session, "web", "1", b"gone:80")
recipes.Election(db, session, "e").campaign(b"killed")
stays = db.session(ttl=3600, keep_alive=False)
recipes.Group(db, "g").join(stays, b"stays")
print("in", flush=True)
time.sleep(600)
"""


def test_a_killed_member_is_removed_after_its_ttl(tmp_path: Path) -> None:
    child = subprocess.Popen([sys.executable, "-c", MEMBER, str(tmp_path)], stdout=subprocess.PIPE)
    assert child.stdout is not None and child.stdout.readline() == b"in\n"
    child.send_signal(signal.SIGKILL)
    child.wait()
    child.stdout.close()
    with corering.open(tmp_path, shards=2) as db, db.session() as session:
        group, election = recipes.Group(db, "g"), recipes.Election(db, session, "e")
        for members in group.watch(timeout=30):
            if list(members.values()) == [b"stays"]:
                break
        else:
            pytest.fail("the member was not removed")
        # Each shard deletes its own ephemeral keys.
        eventually(lambda: recipes.Registry(db).discover("web") == {})
        # The member's lock is free by now, or will be soon.
        lock = election.campaign(b"next", timeout=30)
        assert election.leader() == b"next"
        election.resign(lock)


def test_a_prepared_transaction_delays_only_the_expiry_of_its_own_keys(db: corering.Database) -> None:
    with db.watch(prefix=b"{t}") as watch:
        db.put(b"{t}held", b"", ttl=2)
        tx = db.transaction()
        tx.put(b"{t}held", b"new")
        tx.prepare("p")
        db.put(b"{t}free", b"", ttl=2.5)
        changes = (change for event in iter(lambda: watch.next(timeout=20), None) for change in event.changes)
        assert any(change.key == b"{t}free" and change.value is None for change in changes)
        db.rollback_prepared("p")


def test_an_expiry_that_was_shortened_between_two_watches_is_reported(db: corering.Database) -> None:
    with db.watch(key=b"k") as watch:
        db.put(b"k", b"", ttl=3600)
        next(watch)
    version = db.put(b"k", b"", ttl=0.5)
    time.sleep(0.1)
    with db.watch(key=b"k", since=version) as watch:
        event = watch.next(timeout=20)
        assert event and event.changes[0].value is None


def test_a_participant_that_was_counted_does_not_time_out(db: corering.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    def last_arrives(_: recipes.Mirror, timeout: float) -> bool:
        monkeypatch.undo()
        assert last.enter(60)
        time.sleep(timeout)
        return False

    with db.session() as session:
        first, last = (recipes.DoubleBarrier(db, session, "b", 2) for _ in range(2))
        monkeypatch.setattr(recipes.Mirror, "next", last_arrives)
        assert first.enter(1)
        assert not first.leave(0) and last.leave(60) and first.leave(60)


def test_a_participant_that_has_withdrawn_is_not_counted(db: corering.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    def withdraw_unseen(mirror: recipes.Mirror, timeout: float) -> bool:
        monkeypatch.undo()
        db.delete(b"b/party/other")
        return mirror.next(timeout)

    with db.session() as session:
        db.put(b"b/party/other", b"")
        monkeypatch.setattr(recipes.Mirror, "next", withdraw_unseen)
        assert not recipes.DoubleBarrier(db, session, "b", 2).enter(1)
        assert list(db.scan(prefix=b"b/")) == []
