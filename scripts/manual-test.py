#!/usr/bin/env python3
"""Runs the commands of the manual's pages verbatim. The pages of each list run in order and share their state.

Each ```sh block runs as one script, and must print the text of its `# prints: ...` comments. Cron jobs that a page installs must succeed
without output, because cron would mail it. A page without any tested block fails.

Everything runs in a temporary directory. System paths (/etc/corering, /usr/local, ...) are mapped into it, and ports are replaced by free
ones. Stubs replace `make` (installs the existing build), `sudo` (runs the command) and `systemctl` (runs the unit's ExecStart).

Usage: python3 scripts/manual-test.py      The debug build is taken from CARGO_TARGET_DIR, by default target/.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BUILT = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "debug"
# The order matters: later pages use the service that the first one starts.
PAGES = ("docs/start.md", "docs/backup.md")
# These pages assume a running server without TLS or a password, so they get their own.
PLAIN_PAGES = ("docs/queues.md", "docs/sagas.md", "docs/console.md", "docs/migration.md", "docs/encryption.md")
PLAIN_SERVER = """make install
touch /etc/corering/secrets.env
systemctl start corering
redis-cli -p 6380 --rdb dump.rdb
"""
# System paths that the pages use.
PLACES = ("/etc/corering", "/etc/cron.d", "/usr/local", "/var/lib", "/var/backups", "/run/corering", "/tmp/restored")
PORTS = ("6380", "9121")
PATIENCE_SECONDS = 120

# Stubs for programs that need root or the host's systemd.
SUDO = """#!/bin/bash
while [[ $1 == -* ]]; do [[ $1 == -u ]] && shift; shift; done
exec "$@"
"""
CHOWN = """#!/bin/bash
exit 0
"""
INSTALL = """#!/bin/bash
args=()
while (($#)); do
    case $1 in -o | -g) shift ;; *) args+=("$1") ;; esac
    shift
done
exec @INSTALL@ "${args[@]}"
"""
MAKE = """#!/bin/bash
set -e
case ${1:-} in
    "") ;;
    run) exec @MAKE@ --dry-run -C @ROOT@ run > /dev/null ;;
    install)
        PREFIX=@PLACE@/usr/local SYSCONFDIR=@PLACE@/etc CORERING_BUILT=@BUILT@ sh @ROOT@/scripts/install.sh install > /dev/null
        sed -i @SED@ @PLACE@/etc/corering/corering.toml @PLACE@/usr/local/lib/systemd/system/corering.service
        if command -v systemd-analyze > /dev/null; then
            systemd-analyze verify --man=no @PLACE@/usr/local/lib/systemd/system/corering.service
        fi
        ;;
    *) exec @MAKE@ --dry-run -C @ROOT@ "$@" > /dev/null ;;
esac
"""
SYSTEMCTL = """#!/bin/bash
set -e
unit=@PLACE@/usr/local/lib/systemd/system/corering.service
pid=@PLACE@/pid
stop() {
    [ -e "$pid" ] || return 0
    kill "$(cat "$pid")"
    tail --pid="$(cat "$pid")" -f /dev/null
    rm "$pid"
}
start() {
    mkdir -p @PLACE@/var/lib/corering @PLACE@/run/corering
    set -a
    # shellcheck disable=SC1090
    . "$(sed -n 's/^EnvironmentFile=-//p' "$unit")"
    set +a
    cd @PLACE@/var/lib/corering
    # shellcheck disable=SC2046
    setsid $(sed -n 's/^ExecStart=//p' "$unit") > @PLACE@/log 2>&1 < /dev/null &
    echo $! > "$pid"
    for ((tries = 0; tries < 600; tries++)); do
        (: < "/dev/tcp/127.0.0.1/@PORT@") 2> /dev/null && return 0
        kill -0 "$(cat "$pid")" || break
        sleep 0.1
    done
    cat @PLACE@/log >&2
    exit 1
}
case "$*" in
    "enable --now corering" | "start corering") start ;;
    "restart corering") stop && start ;;
    "stop corering") stop ;;
    *) echo "the test knows no systemctl $*" >&2 && exit 1 ;;
esac
"""


class Wrong(Exception):
    """The manual does not match the actual behaviour."""


def free_ports(count: int) -> list[str]:
    """Returns unused ports. They are bound at the same time, so that they differ."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [str(taken.getsockname()[1]) for taken in sockets]
    for taken in sockets:
        taken.close()
    return ports


def blocks(text: str) -> Iterator[tuple[str, int, str]]:
    """(language, first line's number, code) of each fenced block."""
    for found in re.finditer(r"^```(\w*)\n(.*?)^```$", text, flags=re.DOTALL | re.MULTILINE):
        yield found[1], text.count("\n", 0, found.start()) + 2, found[2]


class Place:
    """A temporary root that holds the mapped system paths and the stubs."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.changes = [(name, f"{place}{name}") for name in PLACES] + list(zip(PORTS, free_ports(len(PORTS)), strict=True))
        for name in ("etc/corering", "etc/cron.d", "usr/local/bin", "var/lib", "var/backups", "run", "home", "bin"):
            (place / name).mkdir(parents=True)
        for name, text in {"sudo": SUDO, "chown": CHOWN, "install": INSTALL, "make": MAKE, "systemctl": SYSTEMCTL}.items():
            self.program(name, text)
        paths = f"{place}/bin:{place}/usr/local/bin:{os.environ['PATH']}"
        kept = {name: value for name, value in os.environ.items() if not name.startswith("CORERING_")}
        self.environment = {**kept, "PATH": paths, "HOME": str(place / "home")}

    def here(self, text: str) -> str:
        """Replaces system paths and ports with those of the test."""
        for old, new in self.changes:
            text = re.sub(rf"(?<![\w/.]){re.escape(old)}(?!\d)", new, text)
        return text

    def program(self, name: str, text: str) -> None:
        # The same replacements as sed arguments, for the installed files.
        sed = " ".join(f"-e 's|{old}|{new}|g'" for old, new in self.changes if old in ("/var/lib", "/run/corering", "/var/backups", *PORTS))
        values = {
            "PLACE": str(self.place),
            "ROOT": str(ROOT),
            "BUILT": str(BUILT),
            "PORT": self.changes[len(PLACES)][1],
            "SED": sed,
            "MAKE": shutil.which("make") or "make",
            "INSTALL": shutil.which("install") or "install",
        }
        path = self.place / "bin" / name
        path.write_text(re.sub(r"@([A-Z]+)@", lambda found: values[found[1]], text))
        path.chmod(0o755)

    def run(self, code: str) -> None:
        """Runs one block with the variables that earlier blocks exported."""
        before = f"[ ! -e {self.place}/env ] || . {self.place}/env\nset -e\ncd {self.place}/home\n"
        after = f"\nexport -p > {self.place}/env\n"
        done = subprocess.run(
            ["bash", "-c", before + self.here(code) + after],
            check=False,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_SECONDS,
        )
        if done.returncode != 0:
            raise Wrong(f"ended with {done.returncode}\n{done.stdout}{done.stderr}")
        printed = done.stdout.splitlines()
        for promised in re.findall(r"# prints: (.*)$", code, flags=re.MULTILINE):
            if promised not in printed:
                raise Wrong(f"should print {promised!r}, printed {printed}")

    def run_cron(self) -> None:
        """Runs the installed cron jobs as cron would."""
        for table in (self.place / "etc/cron.d").iterdir():
            for line in table.read_text().splitlines():
                # The first five fields are the schedule, and the sixth is the user.
                command = ["env", "-i", "PATH=/usr/bin:/bin", "sh", "-c", line.split(maxsplit=6)[6]]
                done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=PATIENCE_SECONDS)
                if done.returncode != 0 or done.stdout or done.stderr:
                    raise Wrong(f"cron would mail of `{line}`: status {done.returncode}, {done.stdout}{done.stderr}")

    def end(self) -> None:
        """Kills the server that a page has started."""
        pid = self.place / "pid"
        if pid.exists():
            os.kill(int(pid.read_text()), signal.SIGKILL)


def count_failures(pages: tuple[str, ...], setup: str = "") -> int:
    failures = 0
    with tempfile.TemporaryDirectory(prefix="corering-manual-") as work:
        place = Place(Path(work))
        try:
            place.run(setup)
            for page in pages:
                tested = [block for block in blocks((ROOT / page).read_text()) if block[0] == "sh"]
                if not tested:
                    failures += 1
                    print(f"{page}: no block to test", file=sys.stderr)
                for _, line, code in tested:
                    try:
                        place.run(code)
                        if "/etc/cron.d/" in code:
                            place.run_cron()
                        print(f"{page}:{line}: ok")
                    except (Wrong, subprocess.SubprocessError, OSError) as wrong:
                        failures += 1
                        print(f"{page}:{line}: {wrong}", file=sys.stderr)
        finally:
            place.end()
    return failures


def main() -> int:
    failures = count_failures(PAGES) + count_failures(PLAIN_PAGES, PLAIN_SERVER)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
