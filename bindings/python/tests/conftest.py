from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import corering
import pytest

from .backends import BACKEND, Server, cluster, grown, three_grown

#: Small sizes, so that tests reach sealed memtables and several segments.
SMALL: dict[str, Any] = {
    "shards": 2,
    "memtable_bytes": 1 << 20,
    "segment_bytes": 1 << 20,
}


@pytest.fixture
def db(tmp_path: Path) -> Iterator[corering.Database]:
    with contextlib.ExitStack() as stack:
        path = tmp_path / "db"
        if BACKEND == "directory":
            opened = corering.open(path, **SMALL)
        elif BACKEND == "shared":
            # The first handle is the owner, so all calls of the second use the socket.
            stack.callback(shutil.rmtree, path)
            stack.enter_context(corering.open(path, shared=True, **SMALL))
            opened = corering.open(path, shared=True, **SMALL)
        elif BACKEND == "server":
            opened = corering.connect(stack.enter_context(contextlib.closing(Server(path))).url)
        elif BACKEND == "grown":
            opened = corering.connect(stack.enter_context(grown(path)).url)
        elif BACKEND == "three-grown":
            opened = corering.connect(stack.enter_context(three_grown(path)).url)
        else:
            assert BACKEND == "cluster"
            nodes = stack.enter_context(cluster(path))
            opened = corering.connect(nodes.url)
            nodes.fail_over()
            opened.sync()
        with opened:
            yield opened


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Tests that open their own directories are the same for every backend."""
    if BACKEND != "directory":
        items[:] = [item for item in items if "db" in item.fixturenames or not item.path.name.startswith("test_")]
    items[:] = [item for item in items if all(BACKEND in mark.args for mark in item.iter_markers("backends"))]
