"""Sagas and TCC: their definition, calls and workers (docs/sagas.md).

Guards: a task is reported as done only if its handler has returned. A worker without a handler for
it reports a failure, so that another worker gets it or the run is parked.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Callable, Optional, TypedDict, TypeVar

from . import saga_types
from ._native import lib
from .calls import (
    Array,
    Call,
    Name,
    Service,
    awaitable,
    blocking,
    deferred,
    flag,
    give_back,
    give_back_async,
    names_of,
    nothing,
    optional_ms,
    pause_ms,
    run,
    run_async,
)
from .errors import InvalidArgumentError, StaleError, UnknownIdError, error
from .keyspaces import encode_name
from .messages import logger
from .saga_types import PermanentFailure, Run, SagaStats, Started, Task
from .settings import RAISES, Buffer, DurabilityLike, Span, as_value, wait_ms
from .working import awaited, finished, refuse_generator, refuse_pending, repeat, repeat_async

if TYPE_CHECKING:
    from .database import Database

T = TypeVar("T")
S = TypeVar("S", bound="_Saga")
Handler = Callable[[Task], object]

_OMITTED: Any = RAISES


class SagaOptions(TypedDict, total=False):
    """The options of `Database.saga`."""

    tcc: bool
    backoff: Optional[Span]
    backoff_max: Optional[Span]
    park_after: Optional[int]
    timeout: Optional[Span]
    retention: Optional[Span]
    durability: Optional[DurabilityLike]


def _attempts(count: Optional[int], what: str) -> Optional[int]:
    if count is not None and count < 1:
        raise ValueError(f"{what} is {count}; it must be at least 1")
    return count


class _Saga(Service):
    def __init__(
        self,
        db: Database,
        name: Name,
        *,
        tcc: bool = False,
        backoff: Optional[Span] = None,
        backoff_max: Optional[Span] = None,
        park_after: Optional[int] = None,
        timeout: Optional[Span] = None,
        retention: Optional[Span] = None,
        durability: Optional[DurabilityLike] = None,
    ) -> None:
        super().__init__(db, durability)
        self.name, self._name, self._is_tcc = name, encode_name(name), tcc
        self._steps: dict[str, dict[str, Any]] = {}
        self._handlers: dict[tuple[str, str], Handler] = {}
        self._plan = {
            "backoff_ms": pause_ms(backoff, "backoff", zero=1),
            "backoff_max_ms": pause_ms(backoff_max, "backoff_max", zero=1),
            "park_after": _attempts(park_after, "park_after"),
            "timeout_ms": optional_ms(timeout, "timeout"),
            "retention_ms": optional_ms(retention, "retention"),
        }

    def __repr__(self) -> str:
        return f"<corering.{type(self).__name__} {self.name!r} {list(self._steps)}>"

    def step(
        self: S,
        name: str,
        action: Handler = _OMITTED,
        *,
        compensate: Optional[Handler] = _OMITTED,
        confirm: Optional[Handler] = _OMITTED,
        timeout: Optional[Span] = None,
        max_attempts: Optional[int] = None,
        retired: bool = False,
    ) -> S:
        """Appends a step, and returns the saga. Each handler gets the `Task`, and may be called more
        than once. `action` returns bytes or None, which later tasks find in `task.results`.

        `compensate` is required, and in a TCC so is `confirm`; None says that there is nothing to
        do. Code that only starts runs, or uses `claim`, passes no handler at all.

        An attempt has `timeout` seconds (30), and the action has `max_attempts` (5). A `retired`
        step is left out of new runs, and is still worked for older ones.
        """
        if not isinstance(name, str):
            raise TypeError(f"the name of a step is a str, not {type(name).__name__}")
        if name in self._steps:
            raise ValueError(f"two steps are named {name!r}")
        phases = {"action": action, "compensate": compensate, "confirm": confirm}
        given = {phase: nothing if handler is None else handler for phase, handler in phases.items() if handler is not _OMITTED}
        if "confirm" in given and not self._is_tcc:
            raise TypeError("confirm needs db.saga(name, tcc=True)")
        for phase in phases if given else ():
            if not callable(given.get(phase)) and (phase != "confirm" or self._is_tcc):
                raise TypeError(f"the step {name!r} needs {phase}=function, or None if there is nothing to do")
            refuse_generator(given.get(phase))
            if isinstance(self, Saga) and inspect.iscoroutinefunction(given.get(phase)):
                raise TypeError(f"the step {name!r} has an async function, which needs the database of corering.aio")
        limits = {"timeout_ms": optional_ms(timeout, "timeout"), "max_attempts": _attempts(max_attempts, "max_attempts")}
        if not retired:
            self._steps[name] = {"name": encode_name(name), **limits}
        self._handlers.update({(name, phase): handler for phase, handler in given.items()})
        return self

    def _call(self, kind: int, decode: Callable[[Any], T], **fields: Any) -> Call[T]:
        return Call("saga", {"kind": kind, "saga": self._name, **fields}, decode)

    def _change(self, kind: int, id: Name, **fields: Any) -> Call[None]:
        return self._call(kind, nothing, id=encode_name(id), **self._level, **fields)

    def _start(self, input: Buffer = b"", *, id: Optional[Name] = None) -> Call[Started]:
        """Starts a run, unless one with this `id` exists. Without an id, it gets a unique one."""
        plan = {"steps": Array("corering_saga_step", list(self._steps.values())), "steps_len": len(self._steps), **self._plan}
        fields = {"id": None if id is None else encode_name(id), "flags": lib.CORERING_SAGA_TCC if self._is_tcc else 0, **self._level}
        return self._call(lib.CORERING_SAGA_START, saga_types.started, data=as_value(input), plan=plan, **fields)

    def _claim(self, count: int = 1, *, timeout: Optional[Span] = None) -> Call[list[Task]]:
        """Claims the tasks of up to `count` runs, for a worker loop of your own. It waits for the
        first one indefinitely, or returns an empty list after `timeout` seconds.
        """
        call = self._call(lib.CORERING_SAGA_CLAIM, saga_types.tasks, count=count, wait_ms=wait_ms(timeout), **self._level)
        call.undo = lambda tasks: [self._release(task) for task in tasks]
        return call

    def _release(self, task: Task) -> Call[None]:
        call = self._change(lib.CORERING_SAGA_RELEASE, task.id, token=task.token)
        call.fallback = self._interrupted([task])
        return call

    def _complete(self, task: Task, result: Buffer = b"") -> Call[None]:
        """Reports that a task has succeeded. Later tasks get the `result` of an action."""
        return self._change(lib.CORERING_SAGA_COMPLETE, task.id, token=task.token, data=as_value(result))

    def _fail(self, task: Task, reason: Name = "", *, permanent: bool = False) -> Call[None]:
        """Reports that a task has failed. Unless that is `permanent`, it is retried while it has attempts left."""
        flags = lib.CORERING_SAGA_PERMANENT if permanent else 0
        return self._change(lib.CORERING_SAGA_FAIL, task.id, token=task.token, data=encode_name(reason), flags=flags)

    def _extend(self, task: Task, timeout: Optional[Span] = None) -> Call[None]:
        """Restarts the timeout of a claimed task, with `timeout` or that of its step."""
        return self._change(lib.CORERING_SAGA_EXTEND, task.id, token=task.token, timeout_ms=optional_ms(timeout, "timeout"))

    def _abort(self, id: Name, reason: Name = "") -> Call[None]:
        """Makes a run compensate. Raises `WrongStateError` once all its actions have succeeded."""
        return self._change(lib.CORERING_SAGA_ABORT, id, data=encode_name(reason))

    def _resume(self, id: Name, *, skip: bool = False) -> Call[None]:
        """Gives the task of a parked run new attempts, or with `skip` counts it as done by hand."""
        return self._change(lib.CORERING_SAGA_RESUME, id, flags=lib.CORERING_SAGA_SKIP if skip else 0)

    def _get(self, id: Name) -> Call[Optional[Run]]:
        """Returns a run, or None."""
        return self._call(lib.CORERING_SAGA_GET, lambda reply: next(iter(saga_types.runs(reply)), None), id=encode_name(id))

    def _outcome(self, id: Name, timeout: Optional[Span]) -> Call[list[Run]]:
        return self._call(lib.CORERING_SAGA_GET, saga_types.runs, id=encode_name(id), wait_ms=wait_ms(timeout))

    def _settled(self, id: Name, found: list[Run]) -> Run:
        if not found:
            raise error(lib.CORERING_ERROR_UNKNOWN_ID, f"the saga {self.name!r} has no run {id!r}")
        if found[0].state not in ("completed", "compensated", "parked"):
            raise TimeoutError(f"the run {id!r} has not ended yet")
        return found[0]

    def _runs(self, count: int = 100, *, after: Name = "", parked: bool = False) -> Call[list[Run]]:
        """Lists up to `count` unfinished runs, or only `parked` ones, whose ids follow `after`. It
        stops early once it has 4 MiB.
        """
        flags = lib.CORERING_SAGA_ONLY_PARKED if parked else 0
        return self._call(lib.CORERING_SAGA_RUNS, saga_types.runs, id=encode_name(after), count=count, flags=flags)

    def _stats(self) -> Call[Optional[SagaStats]]:
        """Returns the saga's state, in constant time; None if it does not exist."""
        return self._call(lib.CORERING_SAGA_STATS, saga_types.stats)

    def _delete(self, *, force: bool = False) -> Call[bool]:
        """Deletes the saga, and returns whether it existed. Unfinished runs raise `WrongStateError`;
        with `force` they are deleted without compensation.
        """
        return self._call(lib.CORERING_SAGA_DELETE, flag, flags=lib.CORERING_SAGA_FORCE if force else 0)

    start_in = deferred(_start, bool, "whether the run is new")
    complete_in = deferred(_complete, nothing)

    # -- the parts of a worker --

    def _next_task(self, timeout: Optional[Span]) -> Call[list[Task]]:
        if not self._handlers:
            raise ValueError(f"this object of the saga {self.name!r} has no handlers; add them with step()")
        return self._claim(timeout=timeout)

    def _handle(self, task: Task) -> object:
        if (task.step, task.phase) not in self._handlers:
            raise LookupError(f"this worker has no {task.phase} handler for the step {task.step!r}")
        return self._handlers[task.step, task.phase](task)

    def _succeeded(self, task: Task, result: Any) -> Call[None]:
        if task.phase != "action":
            refuse_pending(result)
            return self._complete(task)
        try:
            return self._complete(task, b"" if result is None else result)
        except TypeError:
            return self._failed(task, TypeError(f"an action returns bytes or None, not {type(result).__name__}"), permanent=True)

    def _failed(self, task: Task, cause: Exception, *, permanent: bool = False) -> Call[None]:
        is_declared = isinstance(cause, PermanentFailure)
        reason = str(cause) if is_declared and cause.args else f"{type(cause).__name__}: {cause}"
        level = logging.INFO if is_declared and task.phase == "action" else logging.WARNING
        logger.log(level, "saga %r, run %r: %s of %r failed", self.name, task.id, task.phase, task.step, exc_info=cause)
        return self._fail(task, reason.encode("utf-8", "replace"), permanent=permanent or is_declared)

    def _interrupted(self, tasks: list[Task]) -> list[Call[Any]]:
        return [self._fail(task, "the worker was interrupted") for task in tasks]

    @contextlib.contextmanager
    def _working_on(self, task: Task) -> Iterator[None]:
        deadline = time.monotonic() + task.timeout
        try:
            yield
        except (StaleError, UnknownIdError):
            # Before the deadline, the handler has reported the task itself, or the saga was deleted.
            if time.monotonic() >= deadline:
                logger.warning("saga %r, run %r: %s of %r outlasted its timeout", self.name, task.id, task.phase, task.step)


class Saga(_Saga):
    """A saga or TCC. Get one from `Database.saga`, and add its steps. Threads may then share it.

    `complete`, `fail` and `extend` raise `StaleError` once the task has timed out or was reported.
    A change of a run that does not exist raises `UnknownIdError`.
    """

    start = blocking(_Saga._start)
    claim = blocking(_Saga._claim)
    complete = blocking(_Saga._complete)
    fail = blocking(_Saga._fail)
    extend = blocking(_Saga._extend)
    abort = blocking(_Saga._abort)
    resume = blocking(_Saga._resume)
    get = blocking(_Saga._get)
    runs = blocking(_Saga._runs)
    stats = blocking(_Saga._stats)
    delete = blocking(_Saga._delete)

    def wait(self, id: Name, *, timeout: Optional[Span] = None) -> Run:
        """Waits until workers have ended or parked a run. Raises `TimeoutError` after `timeout` seconds."""
        return self._settled(id, run(self._db, self._outcome(id, timeout)))

    def work(self, *, idle_timeout: Optional[Span] = None) -> None:
        """Works on tasks in this thread, until the database is closed or none was ready for
        `idle_timeout`. A task that waits for its backoff is not ready.
        """
        repeat(lambda: self.work_one(timeout=idle_timeout))

    def work_one(self, *, timeout: Optional[Span] = None) -> bool:
        """Claims a task, calls its handler and reports the outcome. Returns false after `timeout`.

        A handler's exception is logged, and the task is retried unless it is a `PermanentFailure`.
        """
        for task in (tasks := run(self._db, self._next_task(timeout))):
            with self._working_on(task):
                try:
                    report = self._succeeded(task, finished(self._handle(task)))
                except Exception as cause:
                    report = self._failed(task, cause)
                except BaseException:
                    give_back(self._db, self._interrupted(tasks))
                    raise
                try:
                    run(self._db, report)
                except InvalidArgumentError as too_large:
                    run(self._db, self._failed(task, too_large, permanent=True))
        return bool(tasks)


class AsyncSaga(_Saga):
    """Like `Saga`, with handlers that may be coroutine functions. Get one from `AsyncDatabase.saga`.
    `step` and the `*_in` methods are not awaited.
    """

    start = awaitable(_Saga._start)
    claim = awaitable(_Saga._claim)
    complete = awaitable(_Saga._complete)
    fail = awaitable(_Saga._fail)
    extend = awaitable(_Saga._extend)
    abort = awaitable(_Saga._abort)
    resume = awaitable(_Saga._resume)
    get = awaitable(_Saga._get)
    runs = awaitable(_Saga._runs)
    stats = awaitable(_Saga._stats)
    delete = awaitable(_Saga._delete)

    async def wait(self, id: Name, *, timeout: Optional[Span] = None) -> Run:
        """Like `Saga.wait`."""
        return self._settled(id, await run_async(self._queue, self._outcome(id, timeout)))

    async def work(self, *, idle_timeout: Optional[Span] = None) -> None:
        """Like `Saga.work`. Run it in several asyncio tasks to work on several runs at once."""
        await repeat_async(lambda: self.work_one(timeout=idle_timeout))

    async def work_one(self, *, timeout: Optional[Span] = None) -> bool:
        """Like `Saga.work_one`. A cancelled handler counts as a failed attempt."""
        for task in (tasks := await run_async(self._queue, self._next_task(timeout))):
            with self._working_on(task):
                try:
                    report = self._succeeded(task, await awaited(self._handle(task)))
                except Exception as cause:
                    report = self._failed(task, cause)
                except asyncio.CancelledError:
                    await asyncio.shield(give_back_async(self._queue, self._interrupted(tasks)))
                    raise
                try:
                    await run_async(self._queue, report)
                except InvalidArgumentError as too_large:
                    await run_async(self._queue, self._failed(task, too_large, permanent=True))
        return bool(tasks)


def list_barriers(db: Database, count: int, after: Name) -> list[str]:
    return run(db, Call("saga", {"kind": lib.CORERING_SAGA_BARRIERS, "saga": encode_name(after), "count": count}, names_of))


def forget_barrier(db: Database, id: Name) -> bool:
    return run(db, Call("saga", {"kind": lib.CORERING_SAGA_FORGET, "saga": encode_name(id)}, flag))
