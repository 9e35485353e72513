"""Checks that a cluster keeps its users and functions when it is upgraded node by node from a build without the catalog.

    python3 benches/server/upgrade_users.py OLD [--program FILE]

OLD is a daemon built from commit 2d3b80d. Needs redis-cli. Exits with status 1 if a check fails.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from cluster import NODES, Ours, running
from servers import BUILT


class WithUsers(Ours):
    def command(self, node: int) -> Sequence[object]:
        return [*super().command(node), "--user", "app on >secret +@all", "--user", "old on"]

    def expect(self, node: int, request: str, reply: str) -> None:
        self.until(lambda: self.ask(node, *request.split()).split() == reply.split() or None)

    def restart(self, node: int) -> None:
        self.kill(node)
        self.start(node)
        self.expect(node, "FCALL seven 0", "7")
        self.expect(node, "AUTH app secret", "OK")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, help="the daemon of an earlier release")
    parser.add_argument("--program", type=Path, default=BUILT, help="the new daemon [default: the release build]")
    options = parser.parse_args()
    with running(WithUsers, options.old) as cluster:
        library = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)"
        cluster.ask(cluster.until(cluster.leader), "FUNCTION", "LOAD", library)
        cluster.program = options.program
        for node in range(NODES - 1):
            cluster.restart(node)
        while cluster.until(cluster.leader) != 0:
            cluster.until(lambda: cluster.ask(0, "CLUSTER", "LEAD", f"127.0.0.1:{cluster.ports[0]}"))
        # Changes at an upgraded leader become part of the first catalog.
        cluster.expect(0, "ACL SETUSER mixed on", "OK")
        sha = cluster.ask(0, "SCRIPT", "LOAD", "return 8").strip()
        cluster.restart(NODES - 1)
        cluster.until(lambda: "now apply to all nodes" in (cluster.home / "0.log").read_text() or None)
        cluster.expect(1, "ACL DELUSER old", "1")
        for node in range(NODES):
            cluster.restart(node)
            cluster.expect(node, "ACL USERS", "app default mixed")
            cluster.expect(node, f"EVALSHA {sha} 0", "8")
    print("users, scripts and functions were kept")


if __name__ == "__main__":
    main()
