"""Runs the C and C++ suites against `CORERING_TEST_BACKEND`. scripts/backends.sh compiles them."""

from __future__ import annotations

import contextlib
import os
import subprocess
from pathlib import Path
from typing import Union

import pytest
import redis

from .backends import BACKEND, Cluster, Server, cluster, grown, three_grown

BUILT = Path(os.environ["CORERING_TEST_PROGRAMS"])


def seed_collections(url: str) -> None:
    """Writes what ffi/tests/all/cursors.rs does."""
    with redis.Redis.from_url(url.replace("corering", "redis").split(",")[0], db=1) as client:
        client.setrange("d", 1 << 20, "x")
        for key in "aceg":
            client.rpush(key, "entry")


@pytest.mark.parametrize("name", sorted(program.name for program in BUILT.glob("*.test")))
def test_suite(name: str, tmp_path: Path) -> None:
    served: dict[str, Union[Server, Cluster]] = {}
    environment = {**os.environ, "LD_PRELOAD": str(BUILT / "backend.so")}
    pipe = subprocess.PIPE
    with contextlib.ExitStack() as stack, contextlib.ExitStack() as servers:
        program = subprocess.Popen([BUILT / name, tmp_path], cwd=tmp_path, env=environment, stdin=pipe, stdout=pipe, text=True)
        stack.enter_context(program)
        assert program.stdout is not None
        path = ""
        for line in program.stdout:
            if line.startswith("open "):
                path, home = line, tmp_path / f"served-{len(served)}"
                if name == "embedded.cpp.test" and path not in served:
                    # It uses a dozen databases in turn, too many to keep running.
                    servers.close()
                if BACKEND == "server" and path not in served:
                    served[path] = servers.enter_context(contextlib.closing(Server(home)))
                elif BACKEND == "cluster" and path not in served:
                    served[path] = servers.enter_context(cluster(home))
                elif BACKEND == "grown" and path not in served:
                    served[path] = servers.enter_context(grown(home))
                elif BACKEND == "three-grown" and path not in served:
                    served[path] = servers.enter_context(three_grown(home))
                if name == "cursors.c.test" and served:
                    seed_collections(served[path].url)
                elif name == "cursors.c.test":
                    writer = Server(Path(line.removeprefix("open ").strip()))
                    seed_collections(writer.url)
                    writer.kill()
                print(served[path].url if served else BACKEND, file=program.stdin, flush=True)
            elif line == "connected\n":
                if BACKEND == "cluster" and isinstance(nodes := served[path], Cluster):
                    nodes.fail_over()
                print("go", file=program.stdin, flush=True)
        assert program.wait() == 0 and path
