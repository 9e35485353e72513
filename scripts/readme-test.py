#!/usr/bin/env python3
"""Runs what README.md shows.

Every ```c, ```cpp and ```python block is a whole program: it is compiled against the library of this build (Python: run
where scripts/python-test.sh installed the wheel), run in a new directory, and must print exactly what its comments
`prints: ...` say. Every ```console block is typed into a shell while the daemon serves: after each `$ ` line comes what
redis-cli answers. `make` and `cargo bench` in ```sh blocks must name what exists.

A console block that begins with `$ redis-cli -p 6380` alone is one connection, with commands behind its prompt. Long numbers and ids
that are others each time are put into the commands that follow.

Of the pages in EXAMPLES the console blocks with redis-cli are run in the same way, and programs that say what they print.
The tutorial's program also runs on `corering cluster demo`, before and after its leader is killed. So do the Rust example
and the commands that grow a cluster.

Usage: python3 scripts/readme-test.py [README.md]      CARGO_TARGET_DIR and CORERING_PYTHON as one would think.
"""

from __future__ import annotations

import itertools
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
BUILT = TARGET / "debug"
PYTHON = os.environ.get("CORERING_PYTHON", str(TARGET / "python-test/clean/bin/python"))
# The daemon takes every variable of this name for a setting.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("CORERING_")}
PATIENCE_SECONDS = 60
WANTED = ("c", "python", "console", "sh")
PAGES = ("tutorial", "c-abi", "cpp", "python", "embedded", "porting", "locks", "transactions", "two-phase-commit", "watch", "security")
EXAMPLES = tuple(f"docs/{page}.md" for page in PAGES)
# The first shell block of each runs on the tutorial's cluster, in this order.
GROWTH_EXAMPLES = ("docs/groups.md", "docs/groups-operations.md")
ASK = "redis-cli -p 6380"
PROMPT = "127.0.0.1:6380> "
# Numbers of commits, ids and secrets.
OPAQUE = re.compile(r"\b(?:\d{13,}|[0-9a-f]{16,})\b")


class Wrong(Exception):
    """What the README says is not so."""


def blocks(text: str) -> Iterator[tuple[str, int, str]]:
    """(language, first line's number, code) of each fenced block."""
    for found in re.finditer(r"^```(\w*)\n(.*?)^```$", text, flags=re.DOTALL | re.MULTILINE):
        yield found[1], text.count("\n", 0, found.start()) + 2, found[2]


def run(command: list[str], cwd: Path) -> str:
    done = subprocess.run(
        command,
        check=False,
        cwd=cwd,
        env=ENVIRONMENT,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=PATIENCE_SECONDS,
    )
    if done.returncode != 0:
        raise Wrong(f"{command} ended with {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


def promised(code: str) -> list[str]:
    """The lines that comments say are printed."""
    return re.findall(r"(?://|#|/\*) prints: (.*?)(?: \*/)?$", code, flags=re.MULTILINE)


def compare(code: str, output: str) -> None:
    said, printed = promised(code), output.splitlines()
    if not said:
        raise Wrong("nothing says what it prints (a comment `prints: ...`)")
    if said != printed:
        raise Wrong(f"the comments say {said}, printed was {printed}")


def run_compiled(code: str, work: Path, suffix: str, compiler: list[str]) -> None:
    library = work / "lib"
    library.mkdir()
    # The names that the linker and the loader look for.
    for name in ("libcorering.so", "libcorering.so.0"):
        (library / name).symlink_to(BUILT / "libcorering.so")
    source = work / f"snippet{suffix}"
    source.write_text(code)
    flags = ["-Wall", "-Wextra", "-Werror", f"-I{ROOT}/include", f"-L{library}", f"-Wl,-rpath,{library}"]
    run([*compiler, *flags, str(source), "-lcorering", "-o", str(work / "snippet")], work)
    compare(code, run([str(work / "snippet")], work))


def run_c(code: str, work: Path) -> None:
    run_compiled(code, work, ".c", ["cc", "-std=c11"])


def run_cpp(code: str, work: Path) -> None:
    run_compiled(code, work, ".cpp", ["c++", "-std=c++17"])


def run_python(code: str, work: Path) -> None:
    if not Path(PYTHON).exists():
        raise Wrong(f"{PYTHON} is missing: run scripts/python-test.sh first, or name an interpreter in CORERING_PYTHON")
    compare(code, run([PYTHON, "-W", "error", "-c", code], work))


class Daemon:
    """The program serving on a free port, in `work`."""

    def __init__(self, work: Path) -> None:
        self.log = work / "log"
        port_file = work / "port"
        arguments = ["serve", "--dir", str(work / "data"), "--port", "0", "--port-file", str(port_file)]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [str(BUILT / "corering"), *arguments], env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        began = time.monotonic()
        while not (port_file.exists() and port_file.read_text().strip().isdigit()):
            if self.process.poll() is not None or time.monotonic() - began > PATIENCE_SECONDS:
                self.process.kill()
                self.process.wait()
                raise Wrong(f"the daemon does not serve:\n{self.said()}")
            time.sleep(0.02)
        self.port = port_file.read_text().strip()

    def said(self) -> str:
        return self.log.read_text()

    def end(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        try:
            status = self.process.wait(PATIENCE_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            raise Wrong(f"the daemon did not end at SIGTERM:\n{self.said()}") from None
        if status != 0:
            raise Wrong(f"the daemon ended with {status} at SIGTERM:\n{self.said()}")


def run_connection(lines: list[str], port: str) -> None:
    """Commands behind a prompt and what they answer, all by one redis-cli."""
    starts = [n for n, line in enumerate(lines) if line.startswith(PROMPT)]
    known: dict[str, str] = {}
    with subprocess.Popen(
        ["redis-cli", "--no-raw", "-p", port], env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as client:
        assert client.stdin and client.stdout
        for start, end in zip(starts, [*starts[1:], len(lines)]):
            typed = OPAQUE.sub(lambda found: known.get(found[0], found[0]), lines[start].removeprefix(PROMPT))
            client.stdin.write(typed + "\n")
            client.stdin.flush()
            for expected in lines[start + 1 : end]:
                answered = client.stdout.readline().rstrip("\n")
                known.update(zip(OPAQUE.findall(expected), OPAQUE.findall(answered)))
                if OPAQUE.sub("", answered) != OPAQUE.sub("", expected):
                    client.kill()
                    raise Wrong(f"`{typed}` answers {answered!r}, the text says {expected!r}")
        client.stdin.close()


def run_console(code: str, work: Path) -> None:
    lines = code.splitlines()
    starts = [n for n, line in enumerate(lines) if line.startswith("$ ")]
    if not starts or starts[0] != 0:
        raise Wrong("a console block begins with a line `$ command`")
    daemon = Daemon(work)
    try:
        for start, end in zip(starts, [*starts[1:], len(lines)]):
            typed, expected = lines[start][2:], lines[start + 1 : end]
            if typed == ASK:
                run_connection(expected, daemon.port)
                continue
            if not typed.startswith("redis-cli -p 6380 "):
                raise Wrong(f"`{typed}` is no call of redis-cli on the port that the daemon has by default")
            # --no-raw: as it answers on a terminal.
            command = typed.replace("redis-cli -p 6380", f"redis-cli --no-raw -p {daemon.port}", 1)
            answered = run(["bash", "-c", command], work).splitlines()
            if answered != expected:
                raise Wrong(f"`{typed}` answers {answered}, the text says {expected}")
    except BaseException:
        daemon.process.kill()
        daemon.process.wait()
        raise
    daemon.end()


def run_sh(code: str, _work: Path) -> None:
    for line in code.splitlines():
        command = line.split("#")[0].strip()
        if command.startswith("make"):
            run(["bash", "-c", command.replace("make", "make --dry-run", 1)], ROOT)
        package = re.search(r"^cargo \w+ .*-p (\S+)", command)
        if package:
            run(["cargo", "pkgid", package[1]], ROOT)


RUNNERS: dict[str, Callable[[str, Path], None]] = {"c": run_c, "cpp": run_cpp, "python": run_python, "console": run_console, "sh": run_sh}


def links(text: str, readme: Path) -> Iterator[str]:
    for target in re.findall(r"\]\(([^)#]+?)(?:#[^)]*)?\)", text):
        if "://" not in target and not (readme.parent / target).exists():
            yield target


def run_examples(page: Path) -> int:
    """How many examples of a page are wrong."""
    failures = 0
    for language, line, code in blocks(page.read_text()):
        if not (code.startswith(f"$ {ASK}") or promised(code)) or language not in RUNNERS:
            continue
        with tempfile.TemporaryDirectory(prefix="corering-readme-") as work:
            try:
                RUNNERS[language](code, Path(work))
                print(f"{page.name}:{line}: {language}: ok")
            except (Wrong, subprocess.TimeoutExpired, OSError) as wrong:
                failures += 1
                print(f"{page.name}:{line}: {language}: {wrong}", file=sys.stderr)
    return failures


def run_growth(port: str, work: Path) -> None:
    """Grows the demo cluster and backs it up as the manual shows, with the Rust example before and after."""
    tickets = [str(BUILT / "examples/tickets"), f"corering://127.0.0.1:{port}"]
    compare("// prints: ticket 1", run(tickets, work))
    for page in GROWTH_EXAMPLES:
        code = next(code for language, _, code in blocks((ROOT / page).read_text()) if language == "sh")
        script = f'PATH="{BUILT}:$PATH"\n' + code.replace("6380", port).replace("redis-cli", "redis-cli -e")
        run(["bash", "-e", "-c", script], work)
    compare("// prints: ticket 2", run(tickets, work))
    # The backup is from before the second ticket.
    compare("// prints: ticket 2", run([tickets[0], "restored"], work))


def run_on_demo(code: str, work: Path) -> None:
    """Runs the tutorial's program on the demo cluster, kills the leader, runs it again, and grows the cluster."""
    program = str(BUILT / "corering")
    arguments = [program, "cluster", "demo", "--port", "0"]
    with subprocess.Popen(arguments, env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as demo:
        try:
            assert demo.stdout
            # The demo exits if a node does not start in time.
            banner = "".join(itertools.takewhile(lambda line: "is ready" not in line, demo.stdout))
            nodes = re.findall(r"^node \d: 127\.0\.0\.1:(\d+), process (\d+)$", banner, flags=re.MULTILINE)
            if len(nodes) != 3 or demo.poll() is not None:
                raise Wrong(f"the demo did not start three nodes:\n{banner}")
            shop = [PYTHON, "-W", "error", "-c", code, f"corering://127.0.0.1:{nodes[1][0]}"]
            compare(code, run(shop, work))
            status = run([program, "cluster", "--port", nodes[1][0]], work)
            leader = re.search(r"^(\d) .* leads ", status, flags=re.MULTILINE)
            if not leader:
                raise Wrong(f"the status shows no leader:\n{status}")
            killed = int(leader[1])
            os.kill(int(nodes[killed][1]), signal.SIGKILL)
            # On a loaded machine, an election may have made node 1 the leader.
            if killed == 1:
                shop[-1] = f"corering://127.0.0.1:{nodes[0][0]}"
            compare(code.replace("prints: shipped 1", "prints: shipped 2"), run(shop, work))
            run_growth(shop[-1].rpartition(":")[2], work)
        finally:
            demo.terminate()
            demo.communicate(timeout=PATIENCE_SECONDS)


def run_tutorial_on_cluster() -> int:
    """Returns 1 if the tutorial's steps on a cluster fail, else 0."""
    code = next(code for language, _, code in blocks((ROOT / "docs/tutorial.md").read_text()) if language == "python")
    with tempfile.TemporaryDirectory(prefix="corering-readme-") as work:
        try:
            run_on_demo(code, Path(work))
        except (Wrong, subprocess.TimeoutExpired, OSError) as wrong:
            print(f"tutorial.md: cluster: {wrong}", file=sys.stderr)
            return 1
    print("tutorial.md: cluster: ok")
    return 0


def main() -> int:
    readme = Path(sys.argv[1]).resolve() if len(sys.argv) > 1 else ROOT / "README.md"
    text = readme.read_text()
    failures = 0
    seen: set[str] = set()
    for language, line, code in blocks(text):
        seen.add(language)
        if language not in RUNNERS:
            continue
        with tempfile.TemporaryDirectory(prefix="corering-readme-") as work:
            try:
                RUNNERS[language](code, Path(work))
                print(f"{readme.name}:{line}: {language}: ok")
            except (Wrong, subprocess.TimeoutExpired, OSError) as wrong:
                failures += 1
                print(f"{readme.name}:{line}: {language}: {wrong}", file=sys.stderr)
    for language in WANTED:
        if language not in seen:
            failures += 1
            print(f"{readme.name}: there is no {language} block", file=sys.stderr)
    for target in links(text, readme):
        failures += 1
        print(f"{readme.name}: {target} does not exist", file=sys.stderr)
    if len(sys.argv) == 1:
        failures += sum(run_examples(ROOT / page) for page in EXAMPLES)
        failures += run_tutorial_on_cluster()
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
