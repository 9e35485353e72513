"""Queues of tasks, caches and an exporter that people use with Redis, unchanged."""

from __future__ import annotations

import os
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path

import redis
from processes import listening

PROGRAMS = Path(__file__).parent / "programs"


def run(port: int, program: str) -> list[str]:
    environment = {**os.environ, "PORT": str(port)}
    done = subprocess.run(
        [sys.executable, program], cwd=PROGRAMS, env=environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_rq(port: int) -> None:
    assert run(port, "rq_client.py") == ["[1, 2, 3, 4, 5, 2]", "failed 1 6"]


def test_huey(port: int) -> None:
    assert run(port, "huey_client.py") == ["[1, 2, 3, 4, 5]", "3"]


def test_celery(port: int, tmp_path: Path) -> None:
    environment = {**os.environ, "PORT": str(port)}
    command = [sys.executable, "-m", "celery", "-A", "celery_app", "worker", "--pool", "solo", "--loglevel", "warning"]
    with open(tmp_path / "worker", "wb") as log:
        worker = subprocess.Popen(command, cwd=PROGRAMS, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        assert run(port, "celery_client.py") == ["[0, 2, 4, 6, 8]", "7", "20", "7"], (tmp_path / "worker").read_text()
    finally:
        worker.terminate()
        worker.wait()


def test_django_cacheops(port: int) -> None:
    austen, joyce = "['Emma', 'Persuasion']", "['Ulysses']"
    assert run(port, "cacheops_client.py") == [
        f"({austen}, 1) ({austen}, 0) ({joyce}, 1) ({joyce}, 0)",
        f"(['Emma', 'Lady Susan', 'Persuasion'], 1) ({joyce}, 0)",
        "49 49 [7]",
        f"({joyce}, 1) 49 [7, 7]",
    ]


def test_django_cache_and_sessions(port: int) -> None:
    assert run(port, "django_client.py") == [
        "True False 42 {'a': [1], 'b': 'two'}",
        "None True kept",
        "1 2 1 3",
        "gone 1",
        "1 1 2",
    ]


def test_hiredis_keeps_a_cache_of_its_own(port: int, tmp_path: Path) -> None:
    program = tmp_path / "hiredis_cache"
    subprocess.run(["cc", "-Wall", "-Wextra", "-Werror", PROGRAMS / "hiredis_cache.c", "-lhiredis", "-o", program], check=True)
    said = subprocess.run([program, str(port)], capture_output=True, text=True, timeout=120, check=True).stdout
    assert said.splitlines() == ["read red", "forget colour", "read blue", "forget colour", "read nothing", "forget all"]


def test_prometheus_exporter(port: int, tmp_path: Path) -> None:
    def exporter(own: int) -> list[str]:
        looks = ["-check-keys=db0=jobs", "-check-streams=db0=events", "-export-client-list", "-include-config-metrics"]
        return ["prometheus-redis-exporter", f"-redis.addr=127.0.0.1:{port}", f"-web.listen-address=127.0.0.1:{own}", *looks]

    with redis.Redis(port=port) as client, listening(exporter, tmp_path) as own:
        client.set("a", 1, ex=1000)
        client.rpush("jobs", 1, 2, 3)
        client.xadd("events", {"f": "v"})
        client.xgroup_create("events", "workers", "0")
        client.xreadgroup("workers", "one", {"events": ">"})
        page = HTTPConnection("127.0.0.1", own, timeout=60)
        page.request("GET", "/metrics")
        lines = page.getresponse().read().decode().splitlines()
        page.close()
    found = {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines if not line.startswith("#"))}
    expected = {
        "redis_up": 1,
        'redis_exporter_last_scrape_error{err=""}': 0,
        'redis_db_keys{db="db0"}': 3,
        'redis_db_keys_expiring{db="db0"}': 1,
        'redis_commands_total{cmd="rpush"}': 1,
        'redis_key_size{db="db0",key="jobs"}': 3,
        'redis_stream_group_messages_pending{db="db0",group="workers",stream="events"}': 1,
        "redis_connected_clients": 2,
    }
    assert {name: found.get(name) for name in expected} == expected
    assert min(found[name] for name in ("redis_memory_used_bytes", "redis_config_maxclients", "redis_net_input_bytes_total")) > 0
    assert "level=error" not in (tmp_path / f"{own}.log").read_text()
