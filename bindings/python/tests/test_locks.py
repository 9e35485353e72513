"""Sessions, locks, guards, and the recipes built on them."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import corering
import pytest
from corering import aio, keeping, recipes
from corering._native import ffi, lib
from corering.errors import error

from .backends import until
from .conftest import SMALL

#: Renewed after a third of its length, which leaves a stalled thread three seconds.
TTL = 4.5


def eventually(holds: Callable[[], bool]) -> None:
    end = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.002)


def time_left(db: corering.Database, name: str, token: int) -> float:
    (left,) = [part.left for part in db.lock_info(name) if part.token == token]
    assert left is not None
    return left


def wait_for_renewal(db: corering.Database, name: str, token: int) -> None:
    """Waits until the remaining time of a hold grows. Fails if the hold ends first."""
    before = time_left(db, name, token)
    while (left := time_left(db, name, token)) <= before + 0.25:
        before = left
        time.sleep(0.01)


def test_a_session_is_notified_of_lost_locks(db: corering.Database) -> None:
    with db.session() as session:
        assert session.next_loss(timeout=0) is None
        lock = session.lock("leased", lease=0.02)
        assert lock.acquire()
        assert session.next_loss(timeout=30) == corering.Loss(b"leased", lock.token)
        with session.lock("given", ttl=10):
            pass
        assert session.next_loss(timeout=0.01) is None
        db.kill_session(session.id)
        with pytest.raises(corering.NoSessionError):
            session.next_loss()
        session.detach()


def test_a_task_is_notified_of_lost_locks(tmp_path: Path) -> None:
    async def main() -> None:
        async with await aio.open(tmp_path / "db", **SMALL) as db:
            with db._db.session() as session:
                waiting = asyncio.ensure_future(db.next_loss(session))
                await asyncio.sleep(0.01)
                assert not waiting.done()
                # A cancelled task does not consume a loss notification.
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
                async with db.lock("leased", session=session, lease=0.3) as lock:
                    assert await db.next_loss(session) == corering.Loss(b"leased", lock.token)

    asyncio.run(main())


def test_a_lock_is_held_in_its_block_and_guards_writes(db: corering.Database) -> None:
    with db.session() as other:
        with db.lock("name", ttl=10) as lock:
            assert lock.token > 0 and lock.held and lock.name == b"name"
            db.put(b"k", b"held", guard=lock)
            assert db.put_if(b"k", b"if", corering.Condition.present(), guard=lock)
            assert db.incr(b"n", guard=[lock, lock]) == 1 and db.delete(b"n", guard=lock)
            with db.batch(guard=lock) as batch:
                batch[b"k"] = b"batch"
            assert all(db.execute([corering.Operation.put(b"k", b"many")], guard=lock))
            (part,) = db.lock_info("name")
            assert part.token == lock.token and part.mode == "exclusive" and part.left is not None and part.left <= 10
            with pytest.raises(corering.LockHeldError) as held, other.lock("name", blocking=False):
                pass
            assert held.value.retryable
            with pytest.raises(corering.LockTimeoutError), other.lock("name", timeout=0.02):
                pass
            assert not other.lock("name").acquire(blocking=False) and not other.lock("name").acquire(timeout=0.01)
            stale = type("Stale", (), {"name": lock.name, "token": lock.token})()
        assert not lock.held and db.lock_info("name") == []
        for write in (
            lambda: db.put(b"k", b"stale", guard=stale),
            lambda: db.put_if(b"k", b"stale", corering.Condition.absent(), guard=stale),
            lambda: db.incr(b"n", guard=stale),
            lambda: db.delete(b"k", guard=stale),
        ):
            with pytest.raises(corering.FencedError):
                write()
        (result,) = db.execute([corering.Operation.get(b"k")], guard=stale)
        assert isinstance(result.error, corering.FencedError)
        assert db[b"k"] == b"many"
        with pytest.raises(corering.NotHeldError):
            lock.release()
        with other.lock("name") as again:
            assert again.token > stale.token


def test_modes(db: corering.Database) -> None:
    with db.session() as a, db.session() as b:
        with a.lock("l", mode="shared") as one, b.lock("l", mode="shared", timeout=5) as two:
            assert one.token < two.token
            with pytest.raises(corering.LockTimeoutError):
                one.upgrade(timeout=0.02)
            two.downgrade()
            two.release()
            before = one.token
            one.upgrade()
            assert one.token > before and [part.count for part in db.lock_info("l")] == [1]
            one.downgrade()
            assert two.acquire()
        with a.semaphore("s", 3, units=2), b.semaphore("s", 3):
            with pytest.raises(corering.LockHeldError), db.semaphore("s", 3, blocking=False):
                pass
            with pytest.raises(corering.OtherPermitsError), db.semaphore("s", 4):
                pass
    wrongs: list[Callable[[], corering.Lock]] = [
        lambda: db.lock("l", mode="odd"),
        lambda: db.lock("l", timeout=-1),
        lambda: db.lock("l", timeout=1, blocking=False),
        lambda: db.semaphore("s", 0),
        lambda: db.lock(""),
    ]
    for wrong in wrongs:
        with pytest.raises(ValueError):
            wrong().acquire()


def test_threads_with_sessions_exclude_each_other(db: corering.Database) -> None:
    tokens: list[int] = []
    db.put(b"n", b"0")

    def add() -> None:
        with db.session() as session:
            for _ in range(25):
                with session.lock("n") as lock:
                    db.put(b"n", b"%d" % (int(db[b"n"]) + 1), guard=lock)
                    tokens.append(lock.token)

    threads = [threading.Thread(target=add) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert db[b"n"] == b"100" and tokens == sorted(set(tokens))


def test_a_lease_that_is_not_renewed_is_lost(db: corering.Database) -> None:
    with db.session() as other:
        with db.lock("renewed", lease=3600) as renewed:
            eventually(lambda: time_left(db, "renewed", renewed.token) < 3599.5)
            began = time.monotonic()
            renewed.renew()
            assert time_left(db, "renewed", renewed.token) > 3599.9 - (time.monotonic() - began)
        lock = db.lock("l", lease=0.05)
        lock.take(0)
        with other.lock("l", timeout=30):
            with pytest.raises(corering.FencedError):
                db.put(b"k", b"late", guard=lock)
            with pytest.raises((corering.LeaseExpiredError, corering.NotHeldError)):
                lock.renew()


def test_a_ttl_is_kept_alive_and_a_lease_is_not(db: corering.Database) -> None:
    with db.session() as other, db.session() as own:
        leased = db.lock("leased", lease=1)
        assert leased.acquire()
        with db.lock("name", ttl=TTL) as lock, own.semaphore("permits", 2, units=2, ttl=TTL) as permits:
            # After a reentrant acquire and one release, the lock is still held.
            assert lock.acquire()
            lock.release()
            wait_for_renewal(db, "name", lock.token)
            wait_for_renewal(db, "name", lock.token)
            wait_for_renewal(db, "permits", permits.token)
            assert not other.lock("name").acquire(blocking=False)
            assert not other.semaphore("permits", 2).acquire(blocking=False)
            assert db.put(b"k", b"held", guard=[lock, permits]) > 0 and lock.lost is None
            (part,) = db.lock_info("name")
            assert part.token == lock.token and part.left is not None and 0 < part.left <= TTL
        # This lock's renewal is due after those of the released ones.
        with own.lock("later", ttl=TTL) as later:
            wait_for_renewal(db, "later", later.token)
        for held in (lock, permits):
            # A released lock is no longer renewed.
            assert not held.held and held.lost is None
        assert db.lock_info("name") == [] and db.lock_info("leased") == []
        with other.lock("leased", blocking=False), pytest.raises(corering.FencedError):
            db.put(b"k", b"late", guard=leased)
    with pytest.raises(ValueError):
        db.lock("name", ttl=1, lease=1)


def test_a_ttl_is_kept_alive_through_an_upgrade(db: corering.Database) -> None:
    with db.session() as a, db.session() as b, a.lock("l", mode="shared", ttl=TTL) as one:
        two = b.lock("l", mode="shared")
        assert two.acquire()
        shared_token = one.token
        upgrade = threading.Thread(target=one.upgrade)
        upgrade.start()
        eventually(lambda: len(db.lock_info("l")) == 3)
        wait_for_renewal(db, "l", shared_token)
        assert len(db.lock_info("l")) == 3, "it keeps its share while it waits"
        two.release()
        upgrade.join()
        wait_for_renewal(db, "l", one.token)
        (part,) = db.lock_info("l")
        assert part.token == one.token and part.mode == "exclusive" and one.lost is None


def test_a_lock_is_lost_when_its_session_is_closed(db):
    with db.session() as session:
        held, released = session.lock(b"held"), session.lock(b"released")
        with released:
            assert held.acquire() and held.lost is None
    assert isinstance(held.lost, corering.NoSessionError) and released.lost is None


def test_a_lock_that_cannot_be_kept_alive_is_lost(db: corering.Database) -> None:
    # Locks of a session without a keep-alive thread are not renewed.
    idle = db.session(keep_alive=False)
    lock = idle.lock("l", ttl=0.05)
    assert lock.acquire()
    eventually(lambda: db.lock_info("l") == [])
    # Neither are locks whose object was dropped. A failed renewal is reported as a loss.
    session = db.session()
    session.lock("forgotten", ttl=0.05).acquire()
    eventually(lambda: db.lock_info("forgotten") == [])
    lock = session.lock("l", ttl=TTL)
    assert lock.acquire() and lock.lost is None
    again = db.session(key=session.key, keep_alive=False).lock("l")
    assert again.acquire() and again.release() and lock.lost is None
    same = db.session(key=session.key, keep_alive=False).lock("l")
    same.granted(lock.token)
    same.release()
    eventually(lambda: isinstance(lock.lost, corering.NotHeldError))
    assert lock.acquire() and lock.lost is None and db.put(b"k", b"v", guard=lock) > 0
    db.kill_session(session.id)
    eventually(lambda: isinstance(lock.lost, (corering.NoSessionError, corering.NotHeldError)))


PAUSED = """
import sys, time, corering
with corering.open(sys.argv[1], shards=2) as db, db.session() as session:
    lock = session.lock("l", ttl=1)
    lock.acquire()
    print("held", flush=True)
    sys.stdin.readline()
    try:
        db.put(b"k", b"late", guard=lock)
    except corering.FencedError:
        print("fenced", flush=True)
    while lock.lost is None:
        time.sleep(0.002)
    print(session.lost, flush=True)
"""


def test_a_process_that_is_stopped_loses_its_lock(tmp_path: Path) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", PAUSED, str(tmp_path / "db")],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert holder.stdout is not None and holder.stdout.readline() == "held\n"
    holder.send_signal(signal.SIGSTOP)
    os.waitpid(holder.pid, os.WUNTRACED)
    time.sleep(1.5)  # Longer than the ttl.
    holder.send_signal(signal.SIGCONT)
    said, _ = holder.communicate("\n", timeout=60)
    assert said == "fenced\nNone\n" and holder.returncode == 0


@pytest.mark.parametrize("permits", [0, 2])
def test_a_killed_pooled_session_fails_one_acquire_at_most(db: corering.Database, permits: int) -> None:
    lock = db.semaphore("l", permits) if permits else db.lock("l")
    with lock:
        killed = lock.session.id
    db.kill_session(killed)
    with contextlib.suppress(corering.NoSessionError), lock:
        pass
    with lock:
        assert lock.session.id != killed


@pytest.mark.parametrize("holds_another", [False, True])
def test_the_expiry_of_a_pooled_session_fails_an_acquire_only_if_it_cost_a_lock(db, holds_another):
    lock, other = db.lock("l", timeout=30), db.lock("other")
    assert not holds_another or other.acquire()
    with lock:
        expired = lock.session
    # The state after a pause of the process, before the keep-alive thread has noticed it.
    with db._home.keep_alive_thread.lock:
        db.kill_session(expired.id)
        expired._keep_alive._lease.renewed_at -= 60
        with pytest.raises(corering.NoSessionError) if holds_another else contextlib.nullcontext():
            assert lock.acquire() and lock.session is not expired


def test_dropping_a_lock_that_is_being_renewed_is_logged(db, caplog):
    with db.lock("released", ttl=60):
        pass
    with db.session() as session:
        ended = session.lock("ended", ttl=60)
        assert ended.acquire()
    del ended
    assert db.lock("lease", lease=60).acquire() and db.lock("plain").acquire() and db.lock("dropped", ttl=60).acquire()
    assert [record.args for record in caplog.records if "was dropped" in record.msg] == [(b"dropped",)]


def test_a_leader_resigns_after_its_block_and_is_warned_of_a_campaign_that_is_left(db):
    with db.session() as a, db.session() as b:
        first, second = recipes.Election(db, a, "e"), recipes.Election(db, b, "e")
        with pytest.raises(KeyError), first.leading(b"a"):
            raise KeyError
        assert first.leader() is None
        outer = second.campaign(b"b", timeout=0)
        with pytest.warns(RuntimeWarning, match="another campaign"):
            second.resign(second.campaign(b"b, moved"))
        second.resign(outer)
        with first.leading(b"a", timeout=0):
            assert second.leader() == b"a"


def test_a_leaders_block_releases_the_lock_although_it_cannot_delete_the_key(db, monkeypatch):
    def time_out(*_, **__):
        raise TimeoutError

    with db.session() as session:
        with pytest.raises(TimeoutError), recipes.Election(db, session, "e").leading(b"a"):
            monkeypatch.setattr(type(db), "delete", time_out)
        assert db.lock_info("e") == []


def test_a_lost_shared_lock_cannot_be_upgraded(db: corering.Database) -> None:
    with db.session() as a, db.session() as b:
        lock = a.lock("l", mode="shared", lease=0.02)
        assert lock.acquire()
        eventually(lambda: db.lock_info("l") == [])
        with pytest.raises(corering.NotHeldError, match="lost"):
            lock.upgrade(timeout=5)
        assert db.lock_info("l") == [] and isinstance(lock.lost, corering.NotHeldError)
        with b.lock("l", blocking=False) as other:
            assert other.token > lock.token
        with pytest.raises(corering.NotHeldError):
            lock.release()
        with a.lock("l", mode="shared", lease=60) as held:
            held.upgrade()
            (part,) = db.lock_info("l")
            assert part.mode == "exclusive" and part.left is not None and part.left <= 60


@pytest.mark.backends("directory")
def test_a_lock_is_changed_and_released_as_durably_as_it_was_acquired(db: corering.Database) -> None:
    with db.session() as session:
        with session.lock("l", durability="none"):
            pass
        before = db.stats().flushes
        for _ in range(50):
            with session.lock("l", durability="none") as lock:
                lock.downgrade()
                lock.upgrade()
        assert db.stats().flushes - before < 25


def test_a_session_lives_while_it_is_kept_alive(db: corering.Database) -> None:
    kept, left = db.session(ttl=TTL, label="kept"), db.session(ttl=1.5, keep_alive=False)
    lock = kept.lock("l")
    assert lock.acquire()
    # A later session with the same ttl expires unless it is kept alive.
    db.session(ttl=TTL, keep_alive=False).detach()
    eventually(lambda: len(db.sessions()) <= 1)
    assert kept.lost is None and db.put(b"k", b"v", guard=lock) > 0
    with pytest.raises(corering.NoSessionError):
        left.keep_alive()
    assert [session.label for session in db.sessions()] == [b"kept"]
    with pytest.raises(corering.WrongSecretError):
        db.session(key=corering.SessionKey(kept.id, bytes(16)))
    db.kill_session(kept.id)
    eventually(lambda: isinstance(kept.lost, corering.NoSessionError))
    with pytest.raises(corering.FencedError):
        db.put(b"k", b"w", guard=lock)


def test_a_deadlock_is_reported_to_one_waiter(db: corering.Database) -> None:
    a, b = db.session(), db.session()
    assert a.lock("1").acquire() and b.lock("2").acquire()
    outcomes: list[str] = []

    def cross(lock: corering.Lock) -> None:
        try:
            lock.take(30000)
            outcomes.append("granted")
        except corering.DeadlockError as error:
            assert error.retryable
            outcomes.append("deadlock")
            lock.session.close()

    threads = [threading.Thread(target=cross, args=[lock]) for lock in (a.lock("2"), b.lock("1"))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert outcomes == ["deadlock", "granted"]
    a.close()
    b.close()


HOLDER = """
import os, sys, time, corering
db = corering.open(sys.argv[1], shards=2)
session = db.session(ttl=60)
lock = session.lock("l")
lock.acquire()
print(session.key.id, session.key.secret.hex(), lock.token, flush=True)
time.sleep(60)
"""


def test_a_lock_survives_a_kill_and_its_session_resumes(tmp_path: Path) -> None:
    path = tmp_path / "db"
    holder = subprocess.Popen([sys.executable, "-c", HOLDER, str(path)], stdout=subprocess.PIPE, text=True)
    assert holder.stdout is not None
    id_, secret, token = holder.stdout.readline().split()
    holder.kill()
    holder.wait()
    holder.stdout.close()
    with corering.open(path, **SMALL) as db:
        with pytest.raises(corering.LockHeldError), db.lock("l", blocking=False):
            pass
        session = db.session(ttl=60, key=corering.SessionKey(int(id_), bytes.fromhex(secret)))
        lock = session.lock("l")
        assert lock.acquire() and lock.token == int(token) and db.put(b"k", b"v", guard=lock) > 0
        session.close()
        with db.lock("l", blocking=False) as new:
            assert new.token > int(token)


def test_locks_of_coroutines(tmp_path: Path) -> None:
    async def main() -> None:
        async with await aio.open(tmp_path / "db", **SMALL) as db:
            await db.put(b"n", b"0")

            async def add() -> None:
                for _ in range(10):
                    async with db.lock("n") as lock:
                        number = int(await db.get(b"n") or b"")
                        await db.put(b"n", b"%d" % (number + 1), guard=lock)

            await asyncio.wait_for(asyncio.gather(*(add() for _ in range(4))), 60)
            assert await db.get(b"n") == b"40"
            async with db.semaphore("s", 1):
                waiting = asyncio.create_task(db.lock("s2").__aenter__())
                await waiting
                cancelled = asyncio.create_task(db.lock("s2").__aenter__())
                while len(db._db.lock_info("s2")) < 2:
                    await asyncio.sleep(0.002)
                cancelled.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await cancelled
                assert len(db._db.lock_info("s2")) == 1, "a cancelled wait leaves no trace"
                with pytest.raises(corering.LockHeldError):
                    async with db.lock("s2", blocking=False):
                        pass
                waiting.result().session.close()
            assert db._db.sessions() == []

    asyncio.run(main())


def simulate_machine_crash(path: Path, lease_ms: int) -> None:
    """Simulates a machine crash with an unsynced lock held, by editing both superblock copies."""
    copies = bytearray(path.read_bytes())
    record = copies[: 24 + 144]
    record[16:24] = (int.from_bytes(record[16:24], "little") + 1).to_bytes(8, "little")
    record[24 + 48 : 24 + 56] = lease_ms.to_bytes(8, "little")
    record[24 + 56] ^= 1
    record[8:12] = zlib.crc32(record[12:]).to_bytes(4, "little")
    for at in (0, 1 << 20):
        copies[at : at + len(record)] = record
    path.write_bytes(copies)


def test_after_the_machine_was_stopped_no_lock_is_granted_for_a_while(tmp_path: Path) -> None:
    corering.open(tmp_path / "db", **SMALL).close()
    simulate_machine_crash(tmp_path / "db" / "superblock", 3_600_000)
    with corering.open(tmp_path / "db", **SMALL) as db, db.session() as session:
        with pytest.raises(corering.LockNotYetError, match=r"\d ms yet") as raised, session.lock("l", blocking=False):
            pass
        assert raised.value.retryable and raised.value.name == "lock_not_yet"
        assert not session.lock("l").acquire(blocking=False)
    corering.open(tmp_path / "brief", **SMALL).close()
    simulate_machine_crash(tmp_path / "brief" / "superblock", 1000)
    with corering.open(tmp_path / "brief", **SMALL) as db, db.session() as session, session.lock("l", timeout=20):
        assert session.lock("m").acquire(blocking=False)


def test_all_locks_are_listed(db: corering.Database) -> None:
    assert db.locks() == []
    with db.session() as session, db.session() as other:
        for n in range(200):
            session.lock(b"%d" % n, mode="shared", durability="none").acquire()
        other.lock("7", mode="shared").acquire()
        found = {lock.name: (lock.holders, lock.waiters) for lock in db.locks()}
        assert len(db.locks()) == len(found) == 200 and found[b"7"] == (2, 0) and found[b"8"] == (1, 0)
        assert {info.id for info in db.sessions()} == {session.id, other.id}
    assert db.locks() == []


def test_lock_events_are_counted(db: corering.Database) -> None:
    with db.session() as a, db.session() as b:
        a.lock("l").acquire()
        assert not b.lock("l").acquire(blocking=False) and not b.lock("l").acquire(timeout=0.01)
        stats = db.stats()
        assert (stats.lock_sessions, stats.lock_names, stats.lock_holds, stats.lock_waiters) == (2, 1, 1, 0)
        assert (stats.lock_grants, stats.lock_refused, stats.lock_timeouts, stats.lock_waits) == (1, 1, 1, 1)
        assert 10 <= stats.lock_wait_ms_max == stats.lock_wait_ms_total
        assert stats.lock_orphaned == 0
    stats = db.stats()
    assert (stats.lock_sessions, stats.lock_holds, stats.lock_orphaned, stats.lock_expired) == (0, 0, 1, 0)


def test_a_cancelled_task_gives_up_its_wait_and_nothing_else(tmp_path: Path) -> None:
    async def main() -> None:
        async with await aio.open(tmp_path / "db", **SMALL) as db:
            with db._db.session() as session, db._db.session() as holder:

                async def enter() -> None:
                    async with db.lock("l", session=session):
                        pass

                async with db.lock("other", session=session) as other:
                    held = holder.lock("l")
                    held.acquire()
                    waiting = [asyncio.create_task(enter()) for _ in range(2)]
                    while len(db._db.lock_info("l")) < 3:
                        await asyncio.sleep(0.002)
                    waiting[0].cancel()
                    with pytest.raises(asyncio.CancelledError):
                        await waiting[0]
                    assert len(db._db.lock_info("l")) == 2
                    held.release()
                    await waiting[1]
                    assert await db.put(b"k", b"v", guard=other) > 0, "its session lives"

                # The grant arrives while the task is being cancelled.
                for _ in range(50):
                    held.acquire()
                    task = asyncio.create_task(enter())
                    while len(db._db.lock_info("l")) < 2:
                        await asyncio.sleep(0)
                    release = asyncio.get_running_loop().run_in_executor(None, held.release)
                    task.cancel()
                    await asyncio.gather(task, release, return_exceptions=True)
                    assert db._db.lock_info("l") == []

    asyncio.run(main())


def test_a_ttl_of_coroutines_is_kept_alive(tmp_path: Path) -> None:
    async def main() -> None:
        async with await aio.open(tmp_path / "db", **SMALL) as db:
            async with db.lock("leased", lease=1) as leased, db.lock("name", ttl=TTL) as lock:
                # These waits block the event loop, which the renewals do not need.
                wait_for_renewal(db._db, "name", lock.token)
                eventually(lambda: db._db.lock_info("leased") == [])
                with pytest.raises(corering.LockHeldError):
                    async with db.lock("name", blocking=False):
                        pass
                assert await db.put(b"k", b"held", guard=lock) > 0 and lock.lost is None
                with pytest.raises(corering.FencedError):
                    await db.put(b"k", b"late", guard=leased)
            assert db._db.sessions() == []

    asyncio.run(main())


def test_recipes(db: corering.Database) -> None:
    with db.session() as a, db.session() as b, db.session() as c:
        of_a, of_b = recipes.Election(db, a, "boss"), recipes.Election(db, b, "boss")
        assert of_a.leader() is None
        first = of_a.campaign(b"a")
        assert of_b.leader() == b"a"
        with pytest.raises(corering.LockTimeoutError):
            of_b.campaign(b"b", timeout=0.02)
        campaign = threading.Thread(target=lambda: of_b.campaign(b"b"))
        campaign.start()
        eventually(lambda: len(db.lock_info("boss")) == 2)
        a.close()  # simulates a crash
        campaign.join()
        assert of_b.leader() == b"b"
        with pytest.raises(corering.FencedError):
            db.put(b"k", b"of the old leader", guard=first)

        of_b_rw, of_c_rw = recipes.ReadWriteLock(b, "rw"), recipes.ReadWriteLock(c, "rw")
        with of_b_rw.read() as by_b:
            with of_c_rw.read() as by_c:
                upgrades = threading.Thread(target=lambda: by_b.upgrade(timeout=30))
                upgrades.start()
                eventually(lambda: len(db.lock_info("rw")) == 3)
                with pytest.raises(corering.DeadlockError):
                    by_c.upgrade(timeout=30)
            upgrades.join()
            assert [part.mode for part in db.lock_info("rw")] == ["exclusive"]
            assert not of_c_rw.write().acquire(blocking=False)
        with of_c_rw.write():
            pass

        barrier = recipes.Barrier("gate")
        with db.session() as keeper:
            assert barrier.wait(c)
            closed = barrier.close(keeper)
            assert not barrier.wait(c, timeout=0.02)
            passes = threading.Thread(target=lambda: barrier.wait(c))
            passes.start()
            eventually(lambda: len(db.lock_info("gate")) == 2)
            closed.release()
            passes.join(30)
            assert not passes.is_alive()


def test_a_task_upgrades_while_the_other_holders_run(db: corering.Database) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb, adb.lock("a", mode="shared") as lock:
            async with adb.lock("a", mode="shared"):
                with pytest.warns(RuntimeWarning, match="await db.upgrade"), pytest.raises(corering.LockTimeoutError):
                    lock.upgrade(timeout=0.01)
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(adb.upgrade(lock), 0.05)
                shared, upgrade = lock.token, asyncio.create_task(adb.upgrade(lock))
                await asyncio.sleep(0.05)
                assert not upgrade.done()
            await upgrade
            assert lock.token > shared and [part.mode for part in await adb.lock_info("a")] == ["exclusive"]
            await adb.put(b"k", b"", guard=lock)

    asyncio.run(main())


@pytest.mark.parametrize("steps", range(4))
def test_a_cancelled_upgrade_leaves_the_lock_shared(db: corering.Database, steps: int) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb, adb.lock("a", mode="shared") as lock:
            upgrade = asyncio.create_task(adb.upgrade(lock))
            await asyncio.sleep(0)
            until(lambda: db.lock_info("a")[0].mode == "exclusive")
            for _ in range(steps):
                await asyncio.sleep(0)
            upgrade.cancel()
            await asyncio.wait([upgrade])
            assert [part.mode for part in db.lock_info("a")] == ["shared" if upgrade.cancelled() else "exclusive"]

    asyncio.run(main())


def test_closing_passes_no_held_lock_to_a_waiter(tmp_path: Path) -> None:
    with corering.open(tmp_path, **SMALL) as db, ThreadPoolExecutor(8) as pool:
        assert db.lock("a").acquire()
        own_sessions = [db.session().lock("a") for _ in range(4)]
        waits = [pool.submit(lock.acquire) for lock in [*own_sessions, *[db.lock("a")] * 4]]
        until(lambda: db.stats().lock_waiters == len(waits))
        db.close()
    assert [type(wait.exception()) for wait in waits] == [corering.ClosedError] * len(waits)


@pytest.mark.parametrize("how", ["nested", "upgraded", "downgraded", "task"])
def test_a_shared_hold_follows_an_upgrade_through_another_object(db: corering.Database, how: str) -> None:
    async def in_task() -> None:
        async with corering.aio.AsyncDatabase(db).lock("a", session=session):
            pass

    with db.session() as session:
        with session.lock("a", mode="exclusive" if how == "downgraded" else "shared") as outer:
            before = outer.token
            if how == "downgraded":
                outer.downgrade()
            if how == "task":
                asyncio.run(in_task())
            else:
                with session.lock("a", mode="shared" if how == "upgraded" else "exclusive") as inner:
                    if how == "upgraded":
                        inner.upgrade()
            assert outer.token > before
            db.put(b"key", b"value", guard=outer)
        assert db.lock_info("a") == []


def test_an_expired_shared_hold_gets_no_later_token(db: corering.Database) -> None:
    with db.session() as session:
        expired = session.lock("a", mode="shared", lease=0.05)
        expired.acquire()
        with db.lock("a"):
            pass
        with session.lock("a"), session.lock("a") as later:
            assert expired.token < later.token
            with pytest.raises(corering.NotHeldError):
                expired.upgrade()


def test_listings_read_no_freed_memory(tmp_path: Path) -> None:
    program = """
import corering, sys
with corering.open(sys.argv[1], shards=1) as db:
    locks = [db.session(ttl=600, label="label").lock("a", mode="shared") for _ in range(30)]
    assert all(lock.acquire() for lock in locks)
    assert [(part.mode, part.count) for part in db.lock_info("a")] == [("shared", 1)] * 30
    assert [session.label for session in db.sessions()] == [b"label"] * 30
"""
    subprocess.run([sys.executable, "-c", program, tmp_path / "db"], env={**os.environ, "MALLOC_PERTURB_": "165"}, check=True)


def test_an_inner_downgrade_and_upgrade_keep_the_outer_hold(db: corering.Database) -> None:
    with db.lock("a") as outer:
        with db.lock("a") as inner:
            inner.downgrade()
            inner.upgrade()
        db.put(b"k", b"v", guard=outer)
    assert db.lock_info("a") == []


def test_a_session_forgets_the_locks_that_a_program_drops(db: corering.Database) -> None:
    with db.session() as session:
        assert all(session.lock(mode, mode=mode, lease=1).acquire() for mode in ("shared", "exclusive"))
        assert not session._holds


@pytest.mark.parametrize("mode", ["shared", "exclusive"])
def test_an_inner_block_does_not_revive_a_lost_lock(db: corering.Database, mode: str) -> None:
    with contextlib.ExitStack() as stack:
        for _ in range(2):
            outer = stack.enter_context(db.lock("a", mode=mode, lease=0.05))
            eventually(lambda: db.lock_info("a") == [])
            inner = db.lock("a") if mode == "shared" else outer
            with pytest.raises(corering.NotHeldError, match="outer"), inner:
                pass
            assert db.lock_info("a") == []
    with inner:
        assert inner.held


@pytest.mark.parametrize("take", ["acquire", "__enter__"])
def test_a_helper_thread_does_not_guard_with_the_next_holders_token(db: corering.Database, take: str) -> None:
    lock = db.lock("l", lease=0.05)
    getattr(lock, take)()
    with ThreadPoolExecutor(1) as rival, ThreadPoolExecutor(1) as helper:
        assert helper.submit(lambda: lock.token).result() == lock.token
        assert rival.submit(lock.acquire).result()
        with pytest.warns(RuntimeWarning, match="for each hold"):
            assert helper.submit(lambda: lock.token).result() == lock.token < rival.submit(lambda: lock.token).result()
        with pytest.warns(RuntimeWarning, match="for each hold"), pytest.raises(corering.FencedError):
            helper.submit(lambda: db.put(b"k", b"stale", guard=lock)).result()
        with pytest.warns(RuntimeWarning, match="for each hold"):
            helper.submit(lock.release).result()


def test_a_second_release_warns_that_it_may_free_a_successors_hold(db: corering.Database) -> None:
    lock = db.lock("l")
    assert lock.acquire() and lock.release()
    with ThreadPoolExecutor(1) as rival:
        assert rival.submit(lock.acquire).result()
        with pytest.warns(RuntimeWarning, match="for each hold"):
            lock.release()


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
def test_a_block_releases_only_its_own_hold(db: corering.Database, kind: str) -> None:
    lock = db.lock("l") if kind == "lock" else db.semaphore("l", 1)
    with ThreadPoolExecutor(1) as rival:
        with pytest.raises(corering.NotHeldError), lock:
            lock.release()
            rival.submit(lock.__enter__).result()
        assert not lock.acquire(blocking=False)
        with pytest.warns(RuntimeWarning, match="for each hold"):
            db.put(b"k", b"late", guard=lock)
        lock.__exit__()
        with lock:
            lock.release()
            lock.acquire()
        assert db.lock_info("l") == []


@pytest.mark.parametrize("by_helper", [False, True])
def test_a_permit_may_be_returned_during_another_block(db: corering.Database, by_helper: bool) -> None:
    permits = db.semaphore("s", 2)
    with ThreadPoolExecutor(1) as producer, ThreadPoolExecutor(1) as helper:
        producer.submit(permits.acquire).result()
        with permits:
            assert helper.submit(permits.release).result() if by_helper else permits.release()
    assert db.lock_info("s") == []


def test_a_block_that_ends_in_another_task_spares_its_successor(db: corering.Database) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb:
            lock = adb.lock("l")
            await adb.kill_session((await lock.__aenter__()).session.id)
            successor = await asyncio.create_task(lock.__aenter__())
            await asyncio.gather(lock.__aexit__(), return_exceptions=True)
            await adb.put(b"k", b"v", guard=successor)
            await lock.__aexit__()
            assert await adb.lock_info("l") == []

    asyncio.run(main())


def test_a_session_key_does_not_print_its_secret(db: corering.Database) -> None:
    with db.session() as session:
        assert repr(session.key) == str(session.key) == f"SessionKey(id={session.id}, secret=<hidden>)"


@pytest.mark.parametrize(("given", "expected"), [(600, 60), (30, 30)])
def test_a_resumed_session_is_renewed_in_time_for_its_own_ttl(db: corering.Database, given: float, expected: float) -> None:
    with db.session(key=db.session(ttl=60).detach(), ttl=given) as session:
        assert session._keep_alive._lease.ttl == expected


@pytest.mark.parametrize("silent", [5, 12, 140])
@pytest.mark.parametrize("stagger", [0, 3])
def test_unanswered_renewals_let_no_other_lock_expire(silent: int, stagger: float) -> None:
    """Runs in a process of its own, because the simulated clock would reach other keep-alive threads."""
    program = f"from {__name__} import simulate_renewals; simulate_renewals({silent}, {stagger})"
    subprocess.run([sys.executable, "-c", program], cwd=Path(__file__).parent.parent, check=True)


def simulate_renewals(silent: int, stagger: float) -> None:
    clock = SimpleNamespace(now=0.0, wait_ms=0)
    vars(keeping).update(
        time=SimpleNamespace(monotonic=lambda: clock.now),
        lib=SimpleNamespace(corering_set_deadline=functools.partial(setattr, clock, "wait_ms")),
    )

    def send(lease: keeping._Lease, is_answered: bool) -> bool:
        assert not is_answered or clock.now < lease.renewed_at + lease.ttl
        clock.now += 0.002 if is_answered else clock.wait_ms / 1000
        return is_answered

    renewals = []
    for is_answered in [True] + [False] * (silent - 2) + [True, False, False, True]:
        lease = keeping._Lease(10)
        renewals.append(keeping._Renewal(lease, bool(renewals), functools.partial(send, lease, is_answered)))
        clock.now += stagger / (silent + 3)
    while clock.now < 60:
        assert clock.now < renewals[-1].lease.renewed_at + 10
        due = keeping.KeepAliveThread(None)._run_pass(renewals)
        clock.now = max(clock.now, due)


def test_a_lock_is_lost_when_its_lease_ends(db: corering.Database) -> None:
    lock = db.lock("l", lease=0.05)
    assert lock.acquire()
    eventually(lambda: db.lock_info("l") == [])
    eventually(lambda: isinstance(lock.lost, corering.LeaseExpiredError))
    assert not lock.release() and lock.lost is None


def test_a_task_does_not_lose_a_lock_that_it_has_released(db: corering.Database) -> None:
    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb, adb.lock("l", lease=0.05) as lock:
            eventually(lambda: isinstance(lock.lost, corering.LeaseExpiredError))
        assert lock.lost is None

    asyncio.run(main())


def test_a_lease_that_was_extended_is_not_reported_as_lost(db: corering.Database) -> None:
    with db.lock("l", mode="shared", lease=600) as lock:
        for extend in lock.renew, lock.upgrade, db.lock("l", lease=0.001).acquire:
            lock._held().tenure.restarted_at -= 600
            assert lock.lost is not None
            extend()
            time.sleep(0.002)
            assert lock.lost is None
    with db.lock("unlimited"), db.lock("unlimited", lease=0.001) as inner:
        time.sleep(0.002)
        assert inner.lost is None


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("outcome", ["not applied", "applied", "undone", "superseded"])
def test_a_lock_is_released_after_an_upgrade_with_an_unknown_outcome(
    db: corering.Database, monkeypatch: pytest.MonkeyPatch, outcome: str, is_async: bool
) -> None:
    def lose_reply(name: bytes, options: Any, _: Any) -> None:
        monkeypatch.undo()
        grant = ffi.new("corering_grant *")
        if outcome != "not applied":
            session._await_grant(name, options, grant)
        for _ in range({"undone": 1, "superseded": 2}.get(outcome, 0)):
            session._release_grant(name, grant.token)
        raise error(lib.CORERING_ERROR_OUTCOME_UNKNOWN, "no reply")

    def upgrade(lock: corering.Lock) -> None:
        monkeypatch.setattr(session, "_await_grant", lose_reply)
        with pytest.raises(corering.OutcomeUnknownError):
            lock.upgrade()
        assert outcome != "superseded" or later.acquire()

    async def main() -> None:
        async with aio.AsyncDatabase(db) as adb, adb.lock("l", mode="shared", session=session) as lock:
            await asyncio.to_thread(upgrade, lock)

    with db.session() as session:
        later = session.lock("l")
        with pytest.raises(corering.WrongTokenError) if outcome == "superseded" else contextlib.nullcontext():
            if is_async:
                asyncio.run(main())
            else:
                with session.lock("l", mode="shared") as lock:
                    upgrade(lock)
        assert len(db.lock_info("l")) == later.held
