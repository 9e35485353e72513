"""Limits the memory of a child process, page cache included, with a cgroup (v1 or v2)."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

MOUNT = Path("/sys/fs/cgroup")


class NoCgroup(Exception):
    """This process cannot create a memory cgroup, or cannot move a child into it."""


def placement() -> tuple[Path, str, str]:
    """Returns the parent for a new cgroup, and the names of its files that limit memory and turn off swapping."""
    # A line is "5:memory:/path" with v1, and "0::/path" with v2.
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    own = {controller: Path(path.lstrip("/")) for _, controllers, path in lines for controller in controllers.split(",")}
    if "memory" in own:
        return MOUNT / "memory" / own["memory"], "memory.limit_in_bytes", "memory.swappiness"
    if "" in own:
        # In v2, a cgroup that has processes cannot have children with limits, so the new one is a sibling.
        return MOUNT / own[""].parent, "memory.max", "memory.swap.max"
    raise NoCgroup("/proc/self/cgroup lists no memory controller")


@contextmanager
def memory_limit(megabytes: int | None) -> Iterator[list[str]]:
    """Yields the words to put before a command so that it runs under the limit. `None` means no limit."""
    if megabytes is None:
        yield []
        return
    with ExitStack() as cleanup:
        try:
            parent, limit, swap = placement()
            group = parent / f"corering-steady-{os.getpid()}"
            group.mkdir()
            cleanup.callback(group.rmdir)
            # "r+" does not create the file, which would hide that this is no cgroup file system.
            with (group / limit).open("r+") as file:
                file.write(str(megabytes * 10**6))
            if (group / swap).exists():
                (group / swap).write_text("0")
        except OSError as error:
            raise NoCgroup(f"cannot create a memory cgroup: {error}") from error
        enter = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
        trial = subprocess.run([*enter, "true"], capture_output=True, text=True, check=False)
        if trial.returncode != 0:
            raise NoCgroup(f"cannot enter a memory cgroup: {trial.stderr.strip()}")
        yield enter
