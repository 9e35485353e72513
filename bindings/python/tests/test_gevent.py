"""A greenlet that waits lets the one run that it waits for."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from .backends import grown

#: A program of its own, because gevent patches the whole interpreter.
PROGRAM = """
from gevent import monkey
monkey.patch_all()
import sys, time, corering, gevent
from corering.django import CoreringCache

def hold(manager):
    with manager:
        time.sleep(0.05)

def update(tx):
    tx.get_for_update(b"key")
    time.sleep(0.05)
    tx.put(b"key", b"")

def load():
    loads.append(None)
    time.sleep(0.05)
    return b""

def watch():
    with db.watch(key=b"watched") as changes:
        assert changes.next(timeout=20)

def receive():
    assert db.queue("q").receive(timeout=20)

def claim():
    assert saga.claim(timeout=20)

def lose():
    assert session.next_loss(timeout=20)

with corering.open(sys.argv[1], shards=2, shared=sys.argv[2] == "True") as db, db.session(ttl=600) as session:
    loads, saga = [], db.saga("s").step("a")
    django = CoreringCache("", {"OPTIONS": {"database": lambda: db}})
    for pair in [
        [lambda: hold(db.lock("lock", timeout=20))] * 2,
        [lambda: hold(db.semaphore("semaphore", 1, timeout=20))] * 2,
        [lambda: db.transact(update, timeout=20)] * 2,
        [lambda: db.cache(1).get_or_load(b"k", load, timeout=20)] * 2,
        [lambda: django.get_or_set("k", load)] * 2,
        [watch, lambda: db.put(b"watched", b"")],
        [receive, lambda: db.queue("q").send(b"")],
        [claim, saga.start],
        [lose, session.lock("leased", lease=0.05).acquire],
    ]:
        gevent.joinall([gevent.spawn(call) for call in pair], raise_error=True)
    assert len(loads) == 2
"""


POOL = """
from gevent import monkey
monkey.patch_all()
import sys, time, corering, gevent

def increment(tx):
    count = int(tx.get_for_update(b"key") or 0)
    time.sleep(0.002)
    tx.put(b"key", b"%d" % (count + 1))

def work():
    for _ in range(10):
        with db.lock("lock", timeout=60):
            count = int(db.get(b"locked") or 0)
            time.sleep(0.002)
            db.put(b"locked", b"%d" % (count + 1))
        # An older transaction that asks later takes the key, so a retry is needed.
        db.transact(increment, timeout=60)
        assert not db.queue("empty").receive(timeout=0.005)

with corering.open(sys.argv[1], shards=2, shared=sys.argv[2] == "True") as db:
    for job in [gevent.get_hub().threadpool.spawn(work) for _ in range(4)] + [gevent.spawn(work) for _ in range(2)]:
        job.get()
    assert db.get(b"locked") == db.get(b"key") == b"60"
"""

BATCH = """
from gevent import monkey
monkey.patch_all()
import signal, sys, threading, time, corering, gevent

locked = threading.Event()

def hold():
    with db.transaction(timeout=20) as tx:
        tx.get_for_update(b"k0")
        locked.set()
        time.sleep(0.05)
        tx.put(b"k0", b"1")

def write():
    locked.wait()
    with db.batch() as batch:
        counts = [batch.incr(b"k%d" % number) for number in range(12)]
    assert [count.result for count in counts] == [2] + [1] * 11 and batch.version

def share():
    for _ in range(10):
        shared.incr(b"shared")
        shared.flush()

def in_handler(*_):
    with db.batch() as batch:
        batch.put(b"signal", b"%r" % db.queue("empty").receive(timeout=0.05))

with corering.connect(sys.argv[1]) as db:
    gevent.joinall([gevent.spawn(hold), gevent.spawn(write)], raise_error=True)
    shared = db.batch()
    gevent.joinall([gevent.spawn(share) for _ in range(5)], raise_error=True)
    assert db.get(b"shared") == b"50"
    signal.signal(signal.SIGALRM, in_handler)
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    while db.get(b"signal") != b"[]":
        time.sleep(0.3)
"""

KEEP_ALIVE = """
from gevent import monkey
monkey.patch_all()
import sys, corering

with corering.open(sys.argv[1], shards=1) as db, db.session(ttl=2) as session, session.lock("job") as lock:
    monkey.get_original("time", "sleep")(4)
    db.put(b"key", b"", guard=lock)
"""


def run(program: str, *arguments: object) -> None:
    done = subprocess.run([sys.executable, "-c", program, *map(str, arguments)], capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("shared", [False, True])
def test_a_wait_lets_other_greenlets_run(tmp_path: Path, shared: bool) -> None:
    run(PROGRAM, tmp_path, shared)


@pytest.mark.parametrize("shared", [False, True])
def test_the_threads_of_the_pool_wait_beside_greenlets(tmp_path: Path, shared: bool) -> None:
    run(POOL, tmp_path, shared)


def test_a_batch_over_groups_yields_and_loses_nothing(tmp_path: Path) -> None:
    with grown(tmp_path / "db") as node:
        run(BATCH, node.url)


def test_a_session_outlasts_a_call_that_does_not_yield(tmp_path: Path) -> None:
    run(KEEP_ALIVE, tmp_path)


UNPATCHED_THREADS = """
from gevent import monkey
monkey.patch_all(thread=False)
import sys, time, corering, gevent

def hold(lock, most):
    with lock, lock:
        inside.append(lock.token)
        time.sleep(0.02)
        assert len(inside) <= most
        inside.remove(lock.token)

with corering.open(sys.argv[1], shards=1) as db:
    inside, shared = [], db.lock("l", mode="shared")
    for locks, most in ([db.lock("l"), db.lock("l")], 1), ([db.lock("l")] * 2, 1), ([shared] * 2, 2):
        gevent.joinall([gevent.spawn(hold, lock, most) for lock in locks], raise_error=True)
    for _ in range(30):
        gevent.spawn(hold, shared, 1).get()
    assert not db.locks() and len(db.sessions()) < 10
"""


def test_greenlets_exclude_each_other_without_patched_threads(tmp_path: Path) -> None:
    run(UNPATCHED_THREADS, tmp_path)
