#!/usr/bin/env python3
"""Measures durable send, receive and acknowledge beside Redis streams and PostgreSQL with SKIP LOCKED, and with a large backlog.

Each client sends a batch of 100-byte messages, receives a batch and acknowledges it. All three steps wait for the disk. Redis runs with
`appendfsync always`, and only acknowledges: it does not delete the entries. PostgreSQL runs prepared statements from pgbench. All other
settings are the defaults. The systems take turns, and each figure is the median of the rounds, in messages per second.
Ratios are over Redis and over PostgreSQL. Three durable SETs for each batch show the limit that the network and the disk set.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from servers import BUILT, PATIENCE_S, ROOT, print_table, processor, serving

#: Clients, and messages in a batch.
SHAPES = ((1, 1), (50, 1), (50, 10), (8, 100))
TABLE = """DROP TABLE IF EXISTS q;
CREATE TABLE q (id bigserial PRIMARY KEY, visible timestamptz NOT NULL DEFAULT now(), attempts int NOT NULL DEFAULT 0, body text)"""
CYCLE = r"""INSERT INTO q (body) SELECT rpad(random()::text, 100) FROM generate_series(1, {batch});
WITH taken AS (
    UPDATE q SET visible = now() + interval '30 s', attempts = attempts + 1
    WHERE id = ANY (ARRAY(SELECT id FROM q WHERE visible <= now() ORDER BY id LIMIT {batch} FOR UPDATE SKIP LOCKED)) RETURNING id, body
) SELECT coalesce(array_agg(id), ARRAY[]::bigint[]) AS ids, coalesce(string_agg(body, ''), '') AS bodies FROM taken \gset
DELETE FROM q WHERE id = ANY (:ids::bigint[]);
"""

#: Returns the messages per second, given the clients, the batch and the seconds.
Measure = Callable[[int, int, int], float]


def run(*words: object, user: str | None = None) -> str:
    command = list(map(str, words))
    return subprocess.run(command, user=user, cwd="/", check=True, stdout=subprocess.PIPE, text=True, timeout=PATIENCE_S).stdout


def scratch() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(dir=os.environ.get("CORERING_BENCH_DIR"))


@contextmanager
def postgres(programs: Path) -> Iterator[Measure]:
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = ["-h", "127.0.0.1", "-p", str(probe.getsockname()[1])]
    with scratch() as data:
        if user:
            shutil.chown(data, user)
        run(programs / "initdb", "--no-sync", "-A", "trust", "-U", "postgres", data, user=user)
        run(programs / "pg_ctl", "-D", data, "-l", f"{data}/log", "-o", " ".join([*address, "-k", data]), "start", user=user)

        def measure(clients: int, batch: int, seconds: int) -> float:
            script = Path(data, "cycle.sql")
            script.write_text(CYCLE.format(batch=batch))
            login = [*address, "-U", "postgres"]
            run(programs / "psql", *login, "-c", f"SET client_min_messages = error; {TABLE}")
            report = run(programs / "pgbench", *login, "-n", "-M", "prepared", "-c", clients, "-T", seconds, "-f", script, "postgres")
            return float(re.findall(r"tps = ([\d.]+)", report)[0]) * batch

        try:
            yield measure
        finally:
            run(programs / "pg_ctl", "-D", data, "-m", "immediate", "stop", user=user)


def load(program: Path, mode: str, target: object, *shape: int) -> float:
    return float(run(program, mode, target, *shape, 0))


def new_server(program: Path, mode: str, command: Sequence[object], *shape: int) -> float:
    """Each turn has its own server, so that no background work of one system runs during the turn of another."""
    with serving(command) as server:
        if mode == "stream":
            server.tool("redis-cli", "XGROUP", "CREATE", "q", "g", "$", "MKSTREAM")
        return load(program, mode, server.port, *shape)


def embedded(program: Path, *shape: int) -> float:
    with scratch() as data:
        return load(program, "embedded", data, *shape)


def medians(systems: Sequence[Measure], clients: int, batch: int, options: argparse.Namespace) -> list[float]:
    rounds = [[measure(clients, batch, options.seconds) for measure in systems] for _ in range(options.rounds)]
    return [median(rates) for rates in zip(*rounds, strict=True)]


def peer_rows(program: Path, options: argparse.Namespace) -> Iterator[list[str]]:
    yield ["clients", "batch", "Redis", "PostgreSQL", "server", "ratios", "three SETs", "ratios", "embedded", "ratios"]
    redis = partial(new_server, program, "stream", [options.redis, "--appendonly", "yes", "--appendfsync", "always", "--save", ""])
    with postgres(options.postgres) as table:
        served = [partial(new_server, program, mode, [options.corering, "serve"]) for mode in ("mq", "floor")]
        systems: list[Measure] = [redis, table, *served, partial(embedded, program)]
        for clients, batch in SHAPES:
            streams, sql, *ours = medians(systems, clients, batch, options)
            cells = [cell for rate in ours for cell in (f"{rate:,.0f}", f"{rate / streams:.2f}; {rate / sql:.1f}")]
            yield [str(clients), str(batch), f"{streams:,.0f}", f"{sql:,.0f}", *cells]


def backlog_rows(program: Path, options: argparse.Namespace) -> Iterator[list[str]]:
    yield ["clients", "batch", "no backlog", f"backlog of {options.backlog:,}", "ratio", "anonymous MiB without; with"]
    with ExitStack() as stack:
        servers = [stack.enter_context(serving([options.corering, "serve"])) for _ in range(2)]
        run(program, "mq", servers[1].port, 1, 1, 0, options.backlog)
        for clients, batch in SHAPES:
            empty, full = medians([partial(load, program, "mq", server.port) for server in servers], clients, batch, options)
            kib = [re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{server.pid}/status").read_text())[0] for server in servers]
            memory = "; ".join(str(int(size) >> 10) for size in kib)
            yield [str(clients), str(batch), f"{empty:,.0f}", f"{full:,.0f}", f"{full / empty:.2f}", memory]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--corering", type=Path, default=BUILT, help="the daemon, with libcorering.a beside it")
    parser.add_argument("--redis", default="redis-server")
    parser.add_argument("--postgres", type=Path, help="the directory with initdb and pgbench; without it, only the backlog is measured")
    parser.add_argument("--backlog", type=int, default=10_000_000, help="0 skips that table")
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print(processor())
    with scratch() as work:
        program, library = Path(work, "queue_load"), options.corering.resolve().with_name("libcorering.a")
        source = ROOT / "benches/server/queue_load.c"
        run("cc", "-O2", "-Wall", "-Werror", "-I", ROOT / "include", source, library, "-pthread", "-lm", "-o", program)
        if options.postgres:
            print_table(peer_rows(program, options))
        if options.backlog:
            print_table(backlog_rows(program, options))


if __name__ == "__main__":
    main()
