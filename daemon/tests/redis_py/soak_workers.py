"""Celery and RQ workers keep working through failovers without a restart. Run by `make soak`."""

from __future__ import annotations

import importlib
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import redis
import rq
from demo import HOST, running, until

FAILOVERS = 20
JOBS = 5
PROGRAMS = Path(__file__).parent / "programs"
#: Submits a job that adds 1 to a number, and returns a function that polls its result.
Submit = Callable[[int], Callable[[], object]]


def celery_queue(_: int) -> tuple[list[str], Submit]:
    tasks = importlib.import_module("celery_app")

    def submit(number: int) -> Callable[[], object]:
        job = tasks.add.delay(number, 1)
        return lambda: job.result

    return ["celery", "-A", "celery_app", "worker", "--pool", "solo", "--loglevel", "info"], submit


def rq_queue(port: int) -> tuple[list[str], Submit]:
    queue = rq.Queue(connection=redis.Redis(HOST, port))
    return ["rq.cli", "worker", "--url", f"redis://{HOST}:{port}"], lambda number: queue.enqueue("rq_jobs.add", number, 1).return_value


@pytest.mark.parametrize("connect", [celery_queue, rq_queue])
def test_a_worker_finishes_every_job(
    connect: Callable[[int], tuple[list[str], Submit]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(tmp_path) as demo, (tmp_path / "worker.log").open("wb") as log:
        port = demo.ports[2]
        monkeypatch.setenv("PORT", str(port))
        monkeypatch.syspath_prepend(PROGRAMS)
        arguments, submit = connect(port)
        worker = subprocess.Popen([sys.executable, "-m", *arguments], cwd=PROGRAMS, stdout=log, stderr=log)
        try:
            assert until("the worker runs", submit(0)) == 1
            for failover in range(FAILOVERS):
                if demo.leader() == port:
                    demo.transfer()
                # The worker is busy with these when the leader dies.
                jobs = [submit(number) for number in range(JOBS)]
                with demo.leader_down(spared=port):
                    jobs += [submit(number) for number in range(JOBS, 2 * JOBS)]
                    assert [until(f"a job of failover {failover} ends", job) for job in jobs] == list(range(1, 2 * JOBS + 1))
            assert worker.poll() is None
        finally:
            worker.kill()
            worker.wait()
