"""Daemon API: flags (also as TOML keys and environment variables), exit codes, commands, settings, INFO fields, metrics, JSON reports.

The daemon is started in a new directory on free ports of 127.0.0.1, and stopped afterwards.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from text import words

TIMEOUT_SECONDS = 60


class Redis:
    """A connection that speaks RESP2."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT_SECONDS)
        self.stream = self.socket.makefile("rb")

    def read(self) -> Any:
        line = self.stream.readline().rstrip(b"\r\n")
        kind, rest = line[:1], line[1:].decode()
        if kind in b"+-":
            return rest
        if kind == b":":
            return int(rest)
        if kind == b"$":
            return None if rest == "-1" else self.stream.read(int(rest) + 2)[:-2].decode("utf-8", "replace")
        return [self.read() for _ in range(int(rest))]

    def request(self, *arguments: str) -> Any:
        sent = b"".join(b"$%d\r\n%s\r\n" % (len(word.encode()), word.encode()) for word in arguments)
        self.socket.sendall(b"*%d\r\n%s" % (len(arguments), sent))
        return self.read()

    def pairs(self, *arguments: str) -> Iterator[tuple[Any, Any]]:
        flat = self.request(*arguments)
        return zip(flat[::2], flat[1::2])


def flags(program: Path, *command: str) -> dict[str, str]:
    wide = {**os.environ, "COLUMNS": "400"}
    text = subprocess.run([program, *command, "--help"], check=True, capture_output=True, text=True, env=wide).stdout
    path = "daemon." + (" ".join(command) or "corering")
    names = {}
    for flag, value, rest in re.findall(r"^ +(?:-\w, )?(--[\w-]+)(?: (<[^>]+>))?((?:.*)(?:\n {10,}\S.*)*)", text, flags=re.MULTILINE):
        default = re.search(r"\[default: (.*?)\]", words(rest))
        names[f"{path} {flag}"] = words(f"{value} {'= ' + default[1] if default else ''}")
        if command == ("serve",) and flag not in ("--help", "--config"):
            key = flag[2:].replace("-", "_")
            names[f"toml.{key}"] = names[f"environment.CORERING_{key.upper()}"] = value
    for sub in re.findall(r"^  (\w+)  ", text.partition("Commands:")[2].partition("Options:")[0], flags=re.MULTILINE):
        if sub != "help":
            names["daemon." + " ".join((*command, sub))] = "subcommand"
            names.update(flags(program, *command, sub))
    for code, meaning in re.findall(r"(\d+) ([^;.]+)", words(text.partition("Exit status:")[2])):
        names[f"{path} exit {code}"] = meaning
    return names


@contextmanager
def serving(program: Path, work: Path) -> Iterator[tuple[Redis, Path]]:
    """Starts the daemon, and yields a connection and the path of its log."""
    log, port = work / "log", work / "port"
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CORERING_")}
    where = ["--dir", str(work / "data"), "--port", "0", "--port-file", str(port), "--metrics", "127.0.0.1:0"]
    with log.open("w") as log_file:
        command = [str(program), "serve", *where, "--shards", "2", "--log-format", "json"]
        server = subprocess.Popen(command, stdout=log_file, stderr=log_file, env=environment)
    try:
        started = time.monotonic()
        while not (port.exists() and port.read_text().strip()):
            if server.poll() is not None or time.monotonic() - started > TIMEOUT_SECONDS:
                raise SystemExit(f"surface: the daemon does not start: {log.read_text()}")
            time.sleep(0.02)
        yield Redis(int(port.read_text())), log
    finally:
        server.send_signal(signal.SIGTERM)
        server.wait(TIMEOUT_SECONDS)


def commands(redis: Redis) -> dict[str, str]:
    names = {}
    for name, arity, command_flags, first, last, step, *_ in redis.request("COMMAND"):
        names[f"command.{name}"] = f"arity {arity} keys {first} {last} {step} {' '.join(sorted(command_flags))}"
    for name, flat in redis.pairs("COMMAND", "DOCS"):
        doc = dict(zip(flat[::2], flat[1::2]))
        if doc.get("syntax"):
            names[f"command.{name}.syntax"] = str(doc["syntax"])
        names.update({f"command.{sub}": "subcommand" for sub in (doc.get("subcommands") or [])[::2]})
    return names


def metrics(log: Path) -> dict[str, str]:
    at = re.search(r"127\.0\.0\.1:(\d+)/metrics|metrics[^\"]*?127\.0\.0\.1:(\d+)", log.read_text())
    if not at:
        raise SystemExit("surface: the log does not say where metrics are")
    with urllib.request.urlopen(f"http://127.0.0.1:{at[1] or at[2]}/metrics", timeout=TIMEOUT_SECONDS) as response:
        text = response.read().decode()
    kinds = dict(re.findall(r"^# TYPE (\S+) (\S+)", text, flags=re.MULTILINE))
    labels: dict[str, set[str]] = {name: set() for name in kinds}
    for name, inside in re.findall(r"^([a-z_]+)(?:\{(.*?)\})? ", text, flags=re.MULTILINE):
        base = name if name in kinds else re.sub(r"_(bucket|sum|count)$", "", name)
        labels.setdefault(base, set()).update(re.findall(r"(\w+)=\"", inside or ""))
    return {f"metric.{name}": words(f"{kind} {' '.join(sorted(labels[name]))}") for name, kind in kinds.items()}


def fields(value: Any, path: str) -> dict[str, str]:
    """Returns the field names of a JSON report. Only the first element of a list is inspected."""
    inside = value.items() if isinstance(value, dict) else [("[]", item) for item in value[:1]] if isinstance(value, list) else []
    names = {}
    for key, item in inside:
        names[f"{path}.{key}"] = type(item).__name__
        names.update(fields(item, f"{path}.{key}"))
    return names


def take(program: Path) -> dict[str, str]:
    names = flags(program)
    with tempfile.TemporaryDirectory() as home:
        work = Path(home)
        with serving(program, work) as (redis, log):
            names.update(commands(redis))
            names.update({f"config.{name}": "setting" for name, _ in redis.pairs("CONFIG", "GET", "*")})
            for line in redis.request("INFO", "everything").splitlines():
                if ":" in line and not line.startswith("#"):
                    names["info." + re.sub(r"\d+", "N", line.partition(":")[0])] = "field"
            for command in (["SESSION.OPEN"], ["LOCK.ACQUIRE", "l"], ["SET", "k", "v"], ["GET", "k"]):
                redis.request(*command)
            names.update(metrics(log))
        for report in ("stat", "check"):
            command = [str(program), report, "--json", str(work / "data")]
            stdout = subprocess.run(command, check=True, capture_output=True, text=True).stdout
            names.update(fields(json.loads(stdout), f"json.{report}"))
    return names
