"""An election by a fenced lock under partitions, with each node and candidate in a network namespace.

scripts/backends.sh runs this in a new namespace, which holds the bridge between them.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path

import corering

from .backends import Server, cluster, until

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


def test_no_stale_leader_writes(tmp_path: Path) -> None:
    assert not subprocess.check_output(["ip", "link", "show", "up"]), "this test needs a network namespace of its own"
    ip("link set lo up", "link add hub up type bridge", "link add island up type bridge", "address add 10.57.0.100/24 dev hub")
    with contextlib.ExitStack() as stack:

        def spawn(*command: str) -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            return process

        def machine(number: int) -> tuple[str, ...]:
            holder = spawn("unshare", "--net", "sh", "-c", "echo; exec sleep 3600")
            assert holder.stdout is not None and holder.stdout.readline()
            ip(f"link add port{number} up master hub type veth peer name eth0 netns {holder.pid}")
            enter = ("nsenter", "--net", "--target", str(holder.pid))
            ip("link set lo up", "link set eth0 up", f"address add 10.57.0.{number + 1}/24 dev eth0", wrapper=enter)
            return enter

        def node(path: Path, *flags: str) -> Server:
            number = int(path.name)
            return Server(path, "--protected-mode", "no", *flags, host=f"10.57.0.{number + 1}", wrapper=machine(number))

        nodes = stack.enter_context(cluster(tmp_path, node))
        db = stack.enter_context(corering.connect(nodes.url))
        candidates = [spawn(*machine(number), sys.executable, "-c", CANDIDATE, nodes.url, str(number)) for number in (3, 4)]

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
