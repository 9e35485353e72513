"""Operations of queues, sagas and caches as data, and the three ways to run one: blocking, in an
event loop, or in the commit of a transaction or batch.

Guards: if an interrupted or cancelled wait has already won a message, task or lease, that is given
back at once instead of after its timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import functools
import time
from collections.abc import Coroutine, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Callable, Generic, NamedTuple, Optional, TypeVar, Union

from ._native import ffi, lib
from .deadlines import cleans_up
from .errors import BusyError, ClosedError, Error, ProtocolError, check, error
from .keyspaces import encode_name
from .operations import Result, ServiceResult
from .settings import BytesLike, DurabilityLike, Span, as_durability, milliseconds, seconds_of
from .updates import Deferred, Updates

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    from .completions import Completions
    from .database import Database

    P = ParamSpec("P")

T = TypeVar("T")
S = TypeVar("S", bound="Service")

#: A name or an id. Text is encoded as UTF-8.
Name = Union[str, BytesLike]

BUSY_PAUSE_SECONDS = 0.01


class Array(NamedTuple):
    """A field that points to an array of a C type."""

    of: str
    items: Sequence[Any]


@dataclass
class Call(Generic[T]):
    """The fields of a `corering_<service>_op`, and the conversion of its corering_reply."""

    service: str
    fields: dict[str, Any]
    decode: Callable[[Any], T]
    #: Returns the calls that give back a result which nobody will use.
    undo: Callable[[T], Sequence[Call[Any]]] = lambda _: ()
    #: For a call that gives something back: what to send to a server that is too old for it.
    fallback: Sequence[Call[Any]] = ()

    def to_c(self, kept: list[Any]) -> Any:
        """`kept` must live as long as the result is in use."""
        struct = f"corering_{self.service}_op"
        return ffi.new(struct + " *", {"struct_size": ffi.sizeof(struct), **_to_c(self.fields, kept)})

    def submit(self, queue: Any, tag: int) -> int:
        kept: list[Any] = []
        return int(getattr(lib, f"corering_{self.service}_submit")(queue, self.to_c(kept), tag))

    def finish(self, done: Result) -> T:
        if done.error is not None:
            raise done.error
        assert isinstance(done, ServiceResult)
        return self.decode(ffi.cast("corering_reply *", done.reply.data))


def _to_c(field: Any, kept: list[Any]) -> Any:
    if isinstance(field, dict):
        return {name: _to_c(value, kept) for name, value in field.items() if value is not None}
    if isinstance(field, bytes):
        kept.append(ffi.from_buffer(field))
        return (kept[-1], len(field))
    if isinstance(field, Array):
        kept.append(ffi.new(field.of + "[]", [_to_c(item, kept) for item in field.items]))
        return kept[-1]
    return field


def bytes_of(raw: Any) -> bytes:
    return bytes(ffi.buffer(raw.data, raw.len)) if raw.len else b""


def text_of(raw: Any) -> str:
    return bytes_of(raw).decode("utf-8", "surrogateescape")


def time_of(unix_ms: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(unix_ms / 1000, datetime.timezone.utc)


def nothing(_: object) -> None:
    return None


def flag(reply: Any) -> bool:
    return bool(reply.number)


def number(reply: Any) -> int:
    return int(reply.number)


def optional_ms(span: Optional[Span], what: str) -> Optional[int]:
    return None if span is None else milliseconds(span, what)


def pause_ms(span: Optional[Span], what: str, zero: int = 0) -> Optional[int]:
    """Like `optional_ms`, for a duration that may be zero."""
    return zero if span is not None and seconds_of(span, what) == 0 else optional_ms(span, what)


def run(db: Database, call: Call[T]) -> T:
    if call.fields.get("wait_ms") and db._home.must_poll():
        return _run_interruptibly(db, call)
    kept: list[Any] = []
    reply = ffi.new("corering_reply *")
    try:
        db._check(getattr(lib, f"corering_{call.service}_call")(db._db, call.to_c(kept), reply))
        return call.decode(reply)
    except BaseException as cause:
        if reply.token and not isinstance(cause, Error):
            give_back(db, call.undo(call.decode(reply)))
        raise
    finally:
        lib.corering_reply_free(reply)


def _run_interruptibly(db: Database, call: Call[T]) -> T:
    queue = db._home._queue()
    try:
        check(call.submit(queue.raw, 0))
        queue.wait(None)
        # Decoded while the queue owns the reply, so that the handler below can still take it.
        raw = queue.result[0]
        found = [call.decode(ffi.cast("corering_reply *", raw.value.data))] if raw.status >= 0 else []
    except BaseException:
        with contextlib.suppress(Error):
            queue.cancel()
            if queue.count[0]:
                give_back(db, call.undo(call.finish(db._home._take_result(queue))))
        raise
    done = db._home._take_result(queue)
    return found[0] if found else call.finish(done)


@cleans_up
def give_back(db: Database, calls: Iterable[Call[Any]]) -> None:
    """Ignores errors, because a timeout has the same effect as these calls."""
    for call in calls:
        with contextlib.suppress(Error):
            try:
                run(db, call)
            except ProtocolError:
                give_back(db, call.fallback)


async def run_async(queue: Completions, call: Call[T]) -> T:
    deadline = time.monotonic() + call.fields.get("wait_ms", 0) / 1000
    while True:
        try:
            return await _run_once(queue, call)
        except BusyError:
            # The queue's capacity does not limit waits, so a burst of them can fill a shard's inbox.
            if time.monotonic() >= deadline:
                raise
        await asyncio.sleep(BUSY_PAUSE_SECONDS)


async def _run_once(queue: Completions, call: Call[T]) -> T:
    if "wait_ms" not in call.fields:
        return call.finish(await queue._submit(lambda tag: call.submit(queue._queue, tag)))
    tag, outcome = await queue._begin(lambda tag: call.submit(queue._queue, tag))
    queue._cancellable.add(tag)
    try:
        found = call.finish(await asyncio.shield(outcome))
    except asyncio.CancelledError:
        await queue._cancel(tag)
        await asyncio.shield(_undo(queue, call, outcome))
        raise
    finally:
        queue._cancellable.discard(tag)
    if queue._closing:
        await give_back_async(queue, call.undo(found))
        raise error(lib.CORERING_ERROR_CLOSED, "the asynchronous database is closed")
    return found


async def _undo(queue: Completions, call: Call[T], outcome: asyncio.Future[Result]) -> None:
    with contextlib.suppress(Error):
        await give_back_async(queue, call.undo(call.finish(await outcome)))


async def give_back_async(queue: Completions, calls: Iterable[Call[Any]]) -> None:
    for call in calls:
        with contextlib.suppress(Error):
            try:
                await run_async(queue, call)
            except ProtocolError:
                await give_back_async(queue, call.fallback)
            except ClosedError:
                # The database may outlive its completion queue.
                await queue._clean_up(functools.partial(give_back, queue._db, [call]))


def names_of(reply: Any) -> list[str]:
    return [text_of(reply.names[at]) for at in range(reply.count)]


def list_names(db: Database, service: str, kind: int, field: str) -> list[str]:
    names = [""]
    while found := run(db, Call(service, {"kind": kind, field: encode_name(names[-1]), "count": 1000}, names_of)):
        names += found
    return names[1:]


class Service:
    """A queue, saga or cache. Its private methods build calls, and the functions below turn each
    into a public method, so that the blocking and the asyncio class cannot differ.
    """

    _queue: Completions

    def __init__(self, db: Database, durability: Optional[DurabilityLike]) -> None:
        self._db, self._durability = db, durability
        level = None if durability is None else as_durability(durability)
        self._level: dict[str, Any] = {} if level is None else {"durability": level.level, "interval_ms": level.interval_ms}

    def _on(self: S, queue: Completions) -> S:
        self._queue = queue
        return self


def _named_after(build: Callable[..., Any], method: Any) -> None:
    functools.update_wrapper(method, build)
    method.__name__ = method.__qualname__ = build.__name__.lstrip("_")


def blocking(build: Callable[Concatenate[S, P], Call[T]]) -> Callable[Concatenate[S, P], T]:
    def method(self: S, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(self._db, build(self, *args, **kwargs))

    _named_after(build, method)
    return method


def awaitable(build: Callable[Concatenate[S, P], Call[T]]) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]:
    async def method(self: S, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await run_async(self._queue, build(self, *args, **kwargs))

    _named_after(build, method)
    return method


def deferred(
    build: Callable[Concatenate[S, P], Call[Any]], convert: Callable[[int], T], result: str = "the same"
) -> Callable[Concatenate[S, Updates, P], Deferred[T]]:
    def method(self: S, tx: Updates, /, *args: P.args, **kwargs: P.kwargs) -> Deferred[T]:
        if not isinstance(tx, Updates):
            raise TypeError(f"the first argument is a transaction or a batch, not {type(tx).__name__}")
        if tx._db != self._db._db:
            raise error(lib.CORERING_ERROR_INVALID_ARGUMENT, "the transaction or batch belongs to another database")
        call = build(self, *args, **kwargs)
        call.fields.update(durability=None, interval_ms=None)
        kept: list[Any] = []
        return tx._add_update(call.service, convert, call.to_c(kept))

    name = build.__name__.lstrip("_")
    method.__name__ = method.__qualname__ = name + "_in"
    method.__doc__ = (
        f"Like `{name}`, in the commit of the transaction or batch `tx` and at its durability.\n\n"
        f"If it is refused, the commit raises and writes nothing. The deferred result is {result}."
    )
    return method
