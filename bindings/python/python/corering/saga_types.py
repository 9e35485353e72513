"""The runs, tasks and barrier verdicts of sagas."""

from __future__ import annotations

import datetime
import enum
from dataclasses import dataclass
from typing import Any, NamedTuple, Optional

from ._native import lib
from .calls import bytes_of, text_of, time_of

_PHASES = {getattr(lib, "CORERING_PHASE_" + name.upper()): name for name in ("action", "confirm", "compensate")}
_STATES = {
    getattr(lib, "CORERING_RUN_" + name.upper()): name
    for name in ("running", "confirming", "compensating", "parked", "completed", "compensated")
}


class PermanentFailure(Exception):
    """Raise it in a saga's step to prevent retries. After an action the run compensates; after a
    confirm or compensation it is parked.
    """


class Verdict(enum.Enum):
    """What a participant must do at a barrier. Only `PROCEED` is true. In every case it commits,
    and reports success.
    """

    PROCEED = lib.CORERING_VERDICT_PROCEED
    #: The work was done before.
    REPEATED = lib.CORERING_VERDICT_REPEATED
    #: The compensation's action has not run, and now never will.
    NOTHING_TO_COMPENSATE = lib.CORERING_VERDICT_NOTHING_TO_COMPENSATE
    #: The action's compensation came first.
    ALREADY_COMPENSATED = lib.CORERING_VERDICT_ALREADY_COMPENSATED

    def __bool__(self) -> bool:
        return self is Verdict.PROCEED


class Started(NamedTuple):
    """The result of a start."""

    id: str
    #: Nothing was started, because a run with this id exists.
    is_duplicate: bool


@dataclass(frozen=True)
class Run:
    """A run of a saga, and its current task."""

    id: str
    #: "running", "confirming", "compensating", "parked", "completed" or "compensated".
    state: str
    step: str
    #: "action", "confirm" or "compensate".
    phase: str
    #: The number of claims of the current task.
    attempt: int
    input: bytes
    #: The result of each action that has succeeded, by step name. A failed action has none, but is
    #: still compensated.
    results: dict[str, bytes]
    #: Why the run compensates, or empty.
    cause: str
    #: Why the last attempt of the current task failed, or empty.
    last_error: str
    started_at: datetime.datetime


@dataclass(frozen=True)
class Task(Run):
    """A claim on one `phase` of one `step` of the run `id`."""

    token: int
    #: The duration of the claim, in seconds.
    timeout: float
    #: The id for the participant's barrier. It is the same in all phases and attempts of the step.
    barrier_id: str


@dataclass(frozen=True)
class SagaStats:
    """The state of a saga."""

    #: Runs that have neither ended nor been parked.
    active: int
    #: Active runs that wait for a worker.
    ready: int
    claimed: int
    parked: int
    #: The longest time for which a run has waited for a worker.
    lag_ms: int
    #: This and the following are totals since the saga was created.
    started: int
    completed: int
    compensated: int
    failed_attempts: int


def phase_number(phase: str) -> int:
    for number, name in _PHASES.items():
        if name == phase:
            return int(number)
    raise ValueError(f"{phase!r} is not a phase: use 'action', 'confirm' or 'compensate'")


def _fields(raw: Any) -> dict[str, Any]:
    return {
        **{name: text_of(getattr(raw, name)) for name in ("id", "step", "cause", "last_error")},
        "state": _STATES[raw.state],
        "phase": _PHASES[raw.phase],
        "attempt": raw.attempt,
        "input": bytes_of(raw.input),
        "results": {text_of(raw.results[at].step): bytes_of(raw.results[at].data) for at in range(raw.results_len)},
        "started_at": time_of(raw.started_ms),
    }


def started(reply: Any) -> Started:
    return Started(text_of(reply.data), not reply.number)


def runs(reply: Any) -> list[Run]:
    return [Run(**_fields(reply.runs[at])) for at in range(reply.count)]


def tasks(reply: Any) -> list[Task]:
    claimed = (reply.runs[at] for at in range(reply.count))
    return [Task(**_fields(raw), token=raw.token, timeout=raw.timeout_ms / 1000, barrier_id=text_of(raw.barrier_id)) for raw in claimed]


def stats(reply: Any) -> Optional[SagaStats]:
    return SagaStats(*(getattr(reply.saga_stats, name) for name in SagaStats.__dataclass_fields__)) if reply.saga_stats else None
