"""Several processes on one directory."""

from __future__ import annotations

import contextlib
import json
import os
import pickle
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import corering
import pytest

from .backends import Server, tool, until
from .conftest import SMALL

OPEN = f"import corering, os, sys\ndb = corering.open('db', shared=True, **{SMALL})\n"


@contextlib.contextmanager
def running(script: str, home: Path) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", script], cwd=home, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        yield process


@pytest.mark.parametrize("end", ["db.close()", "os.kill(os.getpid(), 9)", "os.kill(os.getpid(), 9) if os.fork() else sys.stdin.read()"])
def test_another_process_takes_over_when_the_owner_ends(tmp_path: Path, end: str) -> None:
    with running(f"{OPEN}print(flush=True)\ninput()\n{end}", tmp_path) as owner:
        db = corering.open(tmp_path / "db", shared=True, **SMALL)
        with db, db.lock("held") as lock, db.watch(b"n") as watch:
            db.incr(b"n", durability="none")
            assert owner.stdin is not None
            os.write(owner.stdin.fileno(), b"\n")
            owner.wait()
            # A forked child of the owner keeps its socket open until this test ends.
            assert db.incr(b"n", guard=lock) == 2
            assert [event.changes[0].value for _, event in zip(range(2), watch)] == [b"1", b"2"]


@pytest.mark.parametrize("backend", ["shared", "server"])
def test_a_forked_child_has_its_own_connection_and_locks(tmp_path: Path, backend: str) -> None:
    script = """
lock = db.lock("a")
with lock:
    if os.fork() == 0:
        assert db.incr(b"n") == 1 and not lock.acquire(timeout=0.05) and db.lock("b").acquire()
        db.close()
        os._exit(0)
    assert os.wait()[1] == 0 and db.incr(b"n", guard=lock) == 2 and not db.lock_info("b")
db.close()
"""
    with contextlib.closing(Server(tmp_path / "server")) as server:
        start = OPEN if backend == "shared" else f"import corering, os\ndb = corering.connect({server.url!r})"
        subprocess.run([sys.executable, "-c", start + script], cwd=tmp_path, check=True)


def test_the_tools_work_beside_a_shared_directory(tmp_path: Path) -> None:
    path = tmp_path / ("deep" * 40)
    with corering.open(path, shared=True, **SMALL) as db, db.lock("job") as lock:
        db[b"k"] = b"v"
        assert f"token {lock.token}" in tool("locks", path)
        assert json.loads(tool("stat", path, "--json"))["lock_holds"] == 1
        tool("backup", path, tmp_path / "image")
        with pytest.raises(corering.LockedError):
            corering.open(path)
    corering.restore(tmp_path / "image", tmp_path / "restored")
    with corering.open(tmp_path / "restored") as db:
        assert db[b"k"] == b"v" and not (tmp_path / "restored/shared").exists()
        with corering.deadline(0.3), pytest.raises(corering.LockedError):
            corering.open(tmp_path / "restored", shared=True)


@pytest.mark.parametrize(("directory", "expected"), [(0o755, 0o600), (0o775, 0o620)])
def test_only_writers_of_the_directory_may_connect(tmp_path: Path, directory: int, expected: int) -> None:
    corering.open(tmp_path, **SMALL).close()
    tmp_path.chmod(directory)
    descriptors = len(os.listdir("/proc/self/fd"))
    with corering.open(tmp_path, shared=True, **SMALL):
        assert (tmp_path / "shared").stat().st_mode & 0o777 == expected
    assert len(os.listdir("/proc/self/fd")) <= descriptors


@pytest.mark.parametrize("flags", [[], ["--preload"]])
def test_a_counter_under_gunicorn_is_exact(tmp_path: Path, flags: list[str]) -> None:
    application = "import flask\napp = flask.Flask('app')\napp.get('/')(lambda: str(db.incr(b'n')))\n"
    (tmp_path / "app.py").write_text(OPEN + application)
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        command = [sys.executable, "-m", "gunicorn", "-w", "4", "-b", f"fd://{listener.fileno()}", *flags, "app:app"]
        seen: list[int] = []

        def start() -> subprocess.Popen[bytes]:
            master = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]))
            stack.callback(master.terminate)
            return master

        def visit() -> None:
            client = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with client.open(f"http://127.0.0.1:{listener.getsockname()[1]}/") as reply:
                seen.append(int(reply.read()))

        master, pool = start(), stack.enter_context(ThreadPoolExecutor(4))
        visits = [pool.submit(visit) for _ in range(600)]
        until(lambda: len(seen) >= 100)
        master.send_signal(signal.SIGHUP)
        assert not any(done.exception() for done in visits)
        visits = [pool.submit(visit) for _ in range(600)]
        until(lambda: len(seen) >= 700)
        owner = int(until(lambda: (tmp_path / "db/LOCK").read_text().strip()))
        os.kill(owner, signal.SIGKILL)
        assert (owner == master.pid) == bool(flags)
        if flags:
            # The workers of a killed master finish their requests and exit.
            start()
        # A killed worker takes its own request with it, which may have been counted.
        failed = sum(done.exception() is not None for done in visits)
        assert failed <= (0 if flags else 1)
        visit()
        assert len(set(seen)) == len(seen) <= seen[-1] <= len(seen) + failed


@pytest.mark.parametrize("change", ["link", "rename", "destroy", "delete"])
def test_a_handle_stays_with_its_database_or_fails(tmp_path: Path, change: str) -> None:
    for name in "first", "second":
        with corering.open(tmp_path / name, **SMALL) as db:
            db[b"name"] = name.encode()
    (tmp_path / "db").symlink_to("first")
    with running(f"{OPEN}print(flush=True)\ninput()", tmp_path) as owner, corering.open(tmp_path / "db", shared=True, **SMALL) as db:
        assert db[b"name"] == b"first"
        owner.kill()
        owner.wait()
        if change == "link":
            (tmp_path / "db").unlink()
            (tmp_path / "db").symlink_to("second")
            assert db[b"name"] == b"first"
        elif change == "rename":
            (tmp_path / "first").rename(tmp_path / "old")
            (tmp_path / "second").rename(tmp_path / "first")
            with pytest.raises(corering.Error, match="holds another database"):
                db.get(b"name")
        elif change == "destroy":
            with pytest.raises(corering.LockedError):
                corering.destroy(tmp_path / "first")
            with pytest.raises(corering.LockedError):
                corering.convert(tmp_path / "first", tmp_path / "copy", new_key=os.urandom(32))
            assert db[b"name"] == b"first"
            db.close()
            assert corering.destroy(tmp_path / "first") is not None
        else:
            shutil.rmtree(tmp_path / "first")
            (tmp_path / "first").mkdir()
            with pytest.raises(corering.Error, match="was deleted"):
                db.get(b"name")


@pytest.mark.parametrize(("owners", "own"), [(None, b"k" * 32), (b"k" * 32, None), (b"k" * 32, b"x" * 32)])
def test_each_process_needs_the_key_of_the_database(tmp_path: Path, owners: bytes | None, own: bytes | None) -> None:
    with corering.open(tmp_path, shared=True, encryption_key=owners, **SMALL) as owner:
        with pytest.raises(corering.WrongKeyError):
            corering.open(tmp_path, shared=True, encryption_key=own, **SMALL)
        with corering.open(tmp_path, shared=True, encryption_key=owners, **SMALL) as second:
            second[b"k"] = b"v"
        assert owner[b"k"] == b"v"


@pytest.mark.parametrize("end", ["os.kill(os.getpid(), 9)", "os._exit(0)"])
def test_a_transient_session_ends_at_the_first_open_after_its_process(tmp_path: Path, end: str) -> None:
    script = """
ended = db.session(ttl=3600, transient=True)
session, handed_on = db.session(ttl=3600, transient=True), db.session(ttl=3600, transient=True)
ended.close()
assert session.lock("job").acquire() and handed_on.lock("kept").acquire()
handed_on.detach()
"""
    subprocess.run([sys.executable, "-c", OPEN + script + end], cwd=tmp_path, check=False)
    with corering.open(tmp_path / "db", shared=True, **SMALL) as db:
        assert db.lock_info("kept") and not db.lock_info("job")
        with db.lock("job"):
            pass
    assert not list((tmp_path / "db").glob("shared*"))


def test_key_locks_end_with_their_process_although_its_child_lives(tmp_path: Path) -> None:
    script = """
if not os.fork():
    sys.stdin.read()
    os._exit(0)
tx = db.transaction(timeout=3600)
tx.get_for_update(b"k")
print(flush=True)
input()
"""
    with corering.open(tmp_path / "db", shared=True, **SMALL) as db, running(OPEN + script, tmp_path) as holder:
        holder.kill()
        db.transact(lambda tx: tx.get_for_update(b"k"))


@pytest.mark.parametrize("kind", ["scan", "snapshot", "load", "transaction"])
def test_a_closing_owner_lets_others_finish(tmp_path: Path, kind: str) -> None:
    keys = [b"%05d" % n for n in range(9000)]
    script = f"{OPEN}print(flush=True)\ninput()\nprint(flush=True)\ndb.close()"
    with running(script, tmp_path) as owner, corering.open(tmp_path / "db", shared=True, **SMALL) as db:
        db.update(dict.fromkeys(keys, b"v"))

        def close_owner() -> None:
            assert owner.stdin is not None and owner.stdout is not None
            os.write(owner.stdin.fileno(), b"\n")
            owner.stdout.readline()
            assert all(db[key] for key in keys[:500])

        if kind == "scan":
            with db.scan() as scan:
                close_owner()
                assert [entry.key for entry in scan] == keys
        elif kind == "snapshot":
            with db.snapshot() as snapshot:
                close_owner()
                assert snapshot.scan().count() == len(keys)
        elif kind == "load":
            with db.load() as load:
                close_owner()
                load.put(keys[0], b"loaded")
        else:
            with db.transaction() as tx:
                assert tx[keys[0]] == b"v"
                close_owner()
                tx[keys[0]] = b"written"
        assert owner.wait() == 0 and len(db) == len(keys)


@pytest.mark.parametrize(("written", "reverse"), [(b"other", False), (b"other", True), (b"k08000", False)])
def test_a_scan_continues_at_the_next_owner_unless_its_range_has_changed(tmp_path: Path, written: bytes, reverse: bool) -> None:
    keys = sorted((b"k%05d" % n for n in range(9000)), reverse=reverse)
    with running(f"{OPEN}print(flush=True)\ninput()", tmp_path) as owner, corering.open(tmp_path / "db", shared=True, **SMALL) as db:
        db.update(dict.fromkeys(keys, b"v"))
        scan = db.scan(b"k", reverse=reverse)
        seen = [next(scan).key for _ in range(100)]
        db[written] = b"new"
        owner.kill()
        owner.wait()
        with pytest.raises(corering.DisconnectedError) if written in keys else contextlib.nullcontext():
            assert seen + [entry.key for entry in scan] == keys


def test_a_closing_owner_does_not_wait_for_ended_transactions(tmp_path: Path) -> None:
    script = f"{OPEN}print(flush=True)\ninput()\nimport time\nbegan = time.monotonic()\ndb.close()\nprint(time.monotonic() - began)"
    with running(script, tmp_path) as owner, corering.open(tmp_path / "db", shared=True, **SMALL) as db:
        assert owner.stdin is not None and owner.stdout is not None
        committed, rolled_back = db.transaction(), db.transaction()
        committed.put(b"k", b"v")
        committed.commit()
        rolled_back.rollback()
        os.write(owner.stdin.fileno(), b"\n")
        while owner.poll() is None:
            assert db[b"k"] == b"v"
        assert float(owner.stdout.readline()) < 9, "it has waited until its limit of 10 s"


@pytest.mark.parametrize("is_owner", [False, True])
def test_a_read_only_handle_sees_the_writes_of_others_and_makes_none(tmp_path: Path, is_owner: bool) -> None:
    with pytest.raises(corering.Error):
        corering.open(tmp_path / "db", shared=True, read_only=True)
    corering.open(tmp_path / "db", **SMALL).close()
    with pytest.raises(corering.InvalidArgumentError, match="shards"):
        corering.open(tmp_path / "db", shared=True, read_only=True, shards=3)
    with contextlib.ExitStack() as stack:
        opened = {it: stack.enter_context(corering.open(tmp_path / "db", shared=True, read_only=it)) for it in (is_owner, not is_owner)}
        reader, writer = opened[True], opened[False]
        writer[b"k"] = writer.keyspace("named")[b"k"] = b"1"
        writer.queue("q").send(b"m")
        copy = stack.enter_context(pickle.loads(pickle.dumps(reader)))
        assert reader[b"k"] == copy[b"k"] == reader.keyspace("named")[b"k"] == reader.transact(lambda tx: tx.get(b"k")) == b"1"
        assert list(reader) == [b"k"] and reader.queues() == ["q"] and reader.locks() == []
        for write in [
            lambda: copy.put(b"k", b"2"),
            lambda: reader.put(b"k", b"2"),
            lambda: reader.incr(b"k"),
            lambda: reader.update({b"k": b"2"}),
            lambda: reader.transact(lambda tx: tx.put(b"k", b"2")),
            lambda: reader.transact(lambda tx: tx.get_for_update(b"k")),
            lambda: reader.delete_range(b"k"),
            lambda: reader.load().__enter__(),
            lambda: reader.lock("a").acquire(),
            lambda: reader.queue("q").receive(timeout=1),
            lambda: reader.cache(1).lookup(b"k"),
            lambda: reader.keyspace("new", must_not_exist=True),
            lambda: reader.drop_keyspace("named"),
            reader.compact,
        ]:
            with pytest.raises(corering.ReadOnlyError):
                write()
        assert writer[b"k"] == b"1" and writer.keyspaces() == ["named"]


#: Each stops the other process with `stop()`, which sends SIGINT a moment later.
INTERRUPTED = [
    "stop(); db.put(b'k', b'')",
    "stop(); list(db)",
    "stop(); open_it()",
    "stop(); db.queue('q').receive()",
    "with db.lock('a'): stop()",
    "with db.lock('a'): stop(); db.lock('b').acquire()",
    "with db.session(), db.lock('a'), db.transaction() as tx: tx.get_for_update(b'k'); stop(); tx.get(b'l')",
    "with db.load() as load: stop(); load.put(b'k', b'')",
]


@pytest.mark.parametrize("backend", ["shared", "server"])
def test_ctrl_c_ends_a_program_that_waits_for_a_stopped_process(tmp_path: Path, backend: str) -> None:
    with contextlib.ExitStack() as stack:
        if backend == "shared":
            other = stack.enter_context(running(f"{OPEN}print(flush=True)\ninput()", tmp_path))
            stack.callback(other.kill)
            opening = "corering.open('db', shared=True)"
        else:
            server = stack.enter_context(contextlib.closing(Server(tmp_path / "server")))
            other, opening = server.process, f"corering.connect({server.url!r})"
        start = f"""
import corering, os, signal, threading
signal.signal(signal.SIGINT, signal.default_int_handler)
open_it = lambda: {opening}
def stop():
    print(flush=True)
    input()
    threading.Timer(0.3, os.kill, [os.getpid(), signal.SIGINT]).start()
with open_it() as db:
"""
        scripts = [f"{start}    {line}".replace("'a'", f"'a{number}'") for number, line in enumerate(INTERRUPTED)]
        waiting = [stack.enter_context(running(script, tmp_path)) for script in scripts]
        other.send_signal(signal.SIGSTOP)
        os.waitpid(other.pid, os.WUNTRACED)
        for process in waiting:
            assert process.stdin is not None
            stack.callback(process.kill)
            os.write(process.stdin.fileno(), b"\n")
        # The calls would time out after 30 s.
        deadline = time.monotonic() + 25
        assert [process.wait(deadline - time.monotonic()) for process in waiting] == [-signal.SIGINT] * len(waiting)


@pytest.mark.parametrize(("kept", "cause"), [(None, "no"), ("other", "another"), ("link/archive", None)])
def test_a_guest_warns_if_the_owner_does_not_write_its_archive(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, kept: str | None, cause: str | None
) -> None:
    (tmp_path / "link").symlink_to(tmp_path)
    path, archive = tmp_path / "db", tmp_path / "archive"
    with corering.open(path, shared=True, keep_log=kept and tmp_path / kept), corering.open(path, shared=True, keep_log=archive) as guest:
        guest.put(b"key", b"value")
    expected = [f"{cause} keep_log"] if cause else []
    assert [text.rpartition(" has ")[2] for text in caplog.messages if "receives no commits" in text] == expected


def test_the_socket_has_the_acl_of_its_directory(tmp_path):
    # user::rwx, user:1234:rwx, group::r-x, mask::rwx, other::---
    entries = [(1, 7, -1), (2, 7, 1234), (4, 5, -1), (16, 7, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    try:
        os.setxattr(tmp_path, "system.posix_acl_access", acl)
    except OSError:
        pytest.skip("this file system has no ACLs")
    with corering.open(tmp_path, shared=True, **SMALL):
        assert os.getxattr(tmp_path / "shared", "system.posix_acl_access") == acl


def test_the_socket_follows_the_rights_of_its_directory(tmp_path):
    def mode():
        return (tmp_path / "shared").stat().st_mode & 0o777

    tmp_path.chmod(0o770)
    with corering.open(tmp_path, shared=True, **SMALL) as owner:
        assert mode() == 0o620
        tmp_path.chmod(0o750)
        with corering.open(tmp_path, shared=True, **SMALL) as guest:
            assert mode() == 0o600
            guest[b"k"] = b"v"
        assert owner[b"k"] == b"v"
        tmp_path.chmod(0o777)
        deadline = time.monotonic() + 30
        while mode() != 0o622:
            assert time.monotonic() < deadline
            time.sleep(0.05)


def test_the_key_is_checked_for_a_process_that_cannot_read_the_keyring(tmp_path):
    with corering.open(tmp_path, shared=True, encryption_key=b"k" * 32, **SMALL):
        # Root could read any file, but it cannot read a directory.
        (tmp_path / "keyring").unlink()
        (tmp_path / "keyring").mkdir()
        with pytest.raises(corering.WrongKeyError, match="another key"):
            corering.open(tmp_path, shared=True, encryption_key=b"x" * 32, **SMALL)
        corering.open(tmp_path, shared=True, encryption_key=b"k" * 32, **SMALL).close()
