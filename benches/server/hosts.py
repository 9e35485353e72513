"""Simulates hosts on one machine: network namespaces on a bridge, inside an isolated namespace. Needs root, iproute2 and nftables."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

NET = "10.0.0"
CLIENTS = f"{NET}.254"
MARK = "BENCH_HAS_OWN_NETWORK"


def run(*words: object, given: str = "") -> None:
    subprocess.run([*map(str, words)], input=given, text=True, check=True)


def enter_own_network() -> None:
    """Re-executes this program in an empty network namespace and creates the bridge there. Both vanish with the last process."""
    if missing := [name for name in ("unshare", "nsenter", "ip", "nft") if not shutil.which(name)]:
        sys.exit(f"not found: {', '.join(missing)}. Run: apt-get install util-linux iproute2 nftables")
    if os.environ.pop(MARK, None) != str(os.getpid()):
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], {**os.environ, MARK: str(os.getpid())})
    run("ip", "-batch", "-", given=f"link add hub type bridge\naddress add {CLIENTS}/24 dev hub\nlink set hub up\n")


@dataclass
class Host:
    address: str
    #: The process that keeps the host's namespace alive.
    pid: int

    def command(self, *words: object) -> list[str]:
        """Returns a command line that runs `words` on this host, with no intermediate process."""
        return ["nsenter", f"--net=/proc/{self.pid}/ns/net", *map(str, words)]

    def cut(self) -> None:
        """Partitions this host from the other hosts by dropping packets. Clients can still reach it."""
        chains = "".join(
            f"chain {hook} {{ type filter hook {hook} priority 0; ip {other} != {{ {CLIENTS}, {self.address} }} drop; }}\n"
            for hook, other in (("input", "saddr"), ("output", "daddr"))
        )
        run(*self.command("nft", "-f", "-"), given=f"table ip cut {{\n{chains}}}\n")

    def heal(self) -> None:
        run(*self.command("nft", "delete", "table", "ip", "cut"))


@contextmanager
def hosts(numbers: range) -> Iterator[Sequence[Host]]:
    with ExitStack() as stack:
        made = []
        for number in numbers:
            # The process exits when its stdin closes, so it also exits if this program is killed.
            words = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
            keeper = stack.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert keeper.stdout and keeper.stdout.readline(), "cannot create a network namespace"
            host = Host(f"{NET}.{number}", keeper.pid)
            run("ip", "link", "add", f"to{number}", "up", "master", "hub", "type", "veth", "peer", "name", "own", "netns", host.pid)
            run(*host.command("ip", "-batch", "-"), given=f"address add {host.address}/24 dev own\nlink set own up\nlink set lo up\n")
            made.append(host)
        yield made
