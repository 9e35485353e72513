"""Message queues (docs/queues.md)."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Awaitable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Callable, Optional, TypeVar, Union

from . import queue_types
from ._native import lib
from .calls import Array, Call, Name, Service, awaitable, blocking, deferred, flag, nothing, number, optional_ms, pause_ms, run, run_async
from .errors import ClosedError
from .keyspaces import encode_name
from .messages import logger
from .queue_types import DeadLetter, Message, NewMessage, QueueStats, Receipt, Sent, Undecided
from .settings import Buffer, DurabilityLike, Span, wait_ms
from .working import awaited, finished, repeat, repeat_async

if TYPE_CHECKING:
    from .database import Database

T = TypeVar("T")
Delivery = Union[Message, Receipt]


def _receipt(delivery: Delivery) -> Receipt:
    if not isinstance(delivery, (Message, Receipt)):
        raise TypeError(f"a Message or its receipt is needed, not {type(delivery).__name__}")
    return delivery.receipt if isinstance(delivery, Message) else delivery


def _array(field: str, of: str, items: list[Any]) -> dict[str, Any]:
    return {field: Array(of, items), "count": len(items)}


def _outgoing(messages: Iterable[NewMessage]) -> dict[str, Any]:
    return _array("messages", "corering_mq_new_message", [message._fields() for message in messages])


def _selection(ids: Optional[Iterable[int]], count: Optional[int]) -> dict[str, Any]:
    if ids is None:
        return {"count": 1000 if count is None else count}
    if count is not None:
        raise ValueError("pass either ids or count, not both")
    return _array("ids", "uint64_t", list(ids))


class _Queue(Service):
    def __init__(self, db: Database, name: Name, durability: Optional[DurabilityLike]) -> None:
        super().__init__(db, durability)
        self.name, self._name = name, encode_name(name)

    def __repr__(self) -> str:
        return f"<corering.{type(self).__name__} {self.name!r}>"

    def _call(self, kind: int, decode: Callable[[Any], T], **fields: Any) -> Call[T]:
        return Call("mq", {"kind": kind, "queue": self._name, **fields}, decode)

    def _write(self, kind: int, decode: Callable[[Any], T], **fields: Any) -> Call[T]:
        return self._call(kind, decode, **self._level, **fields)

    def _configure(
        self,
        *,
        visibility: Optional[Span] = None,
        max_attempts: Optional[int] = None,
        backoff: Optional[Span] = None,
        backoff_max: Optional[Span] = None,
        dedup_window: Optional[Span] = None,
    ) -> Call[None]:
        """Stores the given settings, and keeps the others.

        A received message is hidden for `visibility` (30 s). It becomes a dead letter after
        `max_attempts` deliveries (10; 0: never). The pause after a rejection doubles from `backoff`
        (1 s) to `backoff_max` (300 s). A `dedup_id` is remembered for `dedup_window` (300 s).
        """
        given = [
            (lib.CORERING_MQ_SET_VISIBILITY, "visibility_ms", optional_ms(visibility, "visibility")),
            (lib.CORERING_MQ_SET_MAX_ATTEMPTS, "max_attempts", max_attempts),
            (lib.CORERING_MQ_SET_BACKOFF, "backoff_ms", pause_ms(backoff, "backoff")),
            (lib.CORERING_MQ_SET_BACKOFF_MAX, "backoff_max_ms", pause_ms(backoff_max, "backoff_max")),
            (lib.CORERING_MQ_SET_DEDUP_WINDOW, "dedup_window_ms", optional_ms(dedup_window, "dedup_window")),
        ]
        changes = sum(change for change, _, value in given if value is not None)
        return self._write(lib.CORERING_MQ_CONFIGURE, nothing, changes=changes, settings={name: value for _, name, value in given})

    def _send(self, body: Buffer, *, delay: Span = 0, dedup_id: Optional[Name] = None, ordering_key: Optional[Name] = None) -> Call[Sent]:
        """Sends a message of up to 16 MiB, to be delivered after `delay` seconds.

        A later send with the same `dedup_id`, within the deduplication window, sends nothing.
        Messages with the same `ordering_key` are delivered in order, one at a time.
        """
        message = _outgoing([NewMessage(body, delay, dedup_id, ordering_key)])
        return self._write(lib.CORERING_MQ_SEND, lambda reply: queue_types.sent(reply)[0], **message)

    def _send_many(self, messages: Iterable[Union[Buffer, NewMessage]]) -> Call[list[Sent]]:
        """Sends 1 to 1000 messages, in order and atomically."""
        outgoing = _outgoing(one if isinstance(one, NewMessage) else NewMessage(one) for one in messages)
        return self._write(lib.CORERING_MQ_SEND, queue_types.sent, **outgoing)

    def _poll(self, kind: int, decode: Callable[[Any], T], count: int, timeout: Optional[Span], visibility: Optional[Span]) -> Call[T]:
        return self._write(kind, decode, count=count, wait_ms=wait_ms(timeout), visibility_ms=optional_ms(visibility, "visibility"))

    def _receive(self, count: int = 1, *, timeout: Optional[Span] = None, visibility: Optional[Span] = None) -> Call[list[Message]]:
        """Receives up to `count` messages, and hides them for `visibility` or the queue's setting.

        It waits for the first one indefinitely, or returns an empty list after `timeout` seconds.
        """
        call = self._poll(lib.CORERING_MQ_RECEIVE, queue_types.messages, count, timeout, visibility)
        call.undo = lambda found: [self._release(message) for message in found]
        return call

    def _release(self, message: Message) -> Call[None]:
        call = self._write(lib.CORERING_MQ_RELEASE, nothing, receipt=message.receipt)
        call.fallback = [self._reject(message, delay=0, reason="the receive was cancelled")]
        return call

    def _ack(self, messages: Union[Delivery, Iterable[Delivery]]) -> Call[None]:
        """Deletes a received message, or up to 1000. If one raises `StaleError`, none is deleted."""
        receipts = [_receipt(messages)] if isinstance(messages, (Message, Receipt)) else [_receipt(one) for one in messages]
        return self._write(lib.CORERING_MQ_ACK, nothing, **_array("receipts", "corering_mq_receipt", receipts))

    def _reject(self, message: Delivery, *, delay: Optional[Span] = None, retry: bool = True, reason: Name = "") -> Call[bool]:
        """Ends a delivery as failed, and returns whether the message will be delivered again.

        That happens after `delay` or the queue's backoff. Without `retry`, or after its last
        attempt, it becomes a dead letter, which keeps `reason`.
        """
        if delay is not None and not retry:
            raise ValueError("pass either delay or retry=False, not both")
        when = lib.CORERING_MQ_RETRY_BACKOFF if delay is None else lib.CORERING_MQ_RETRY_AFTER
        how = {"retry": when if retry else lib.CORERING_MQ_RETRY_NEVER, "delay_ms": pause_ms(delay, "delay")}
        return self._write(lib.CORERING_MQ_REJECT, flag, receipt=_receipt(message), reason=encode_name(reason), **how)

    def _extend(self, message: Delivery, visibility: Optional[Span] = None) -> Call[None]:
        """Restarts the visibility timeout of a delivery."""
        return self._write(lib.CORERING_MQ_EXTEND, nothing, receipt=_receipt(message), visibility_ms=optional_ms(visibility, "visibility"))

    def _prepare(
        self,
        transaction_id: Name,
        body: Buffer,
        *,
        check_after: Optional[Span] = None,
        delay: Span = 0,
        dedup_id: Optional[Name] = None,
        ordering_key: Optional[Name] = None,
    ) -> Call[bool]:
        """Stores a message that only `commit` sends. Without a decision after `check_after`, by
        default the visibility timeout, a checker gets it.

        Returns false if the id is prepared or committed already. Raises `WrongStateError` if it was
        rolled back.
        """
        message, check_ms = _outgoing([NewMessage(body, delay, dedup_id, ordering_key)]), pause_ms(check_after, "check_after", zero=1)
        return self._write(lib.CORERING_MQ_PREPARE, flag, transaction_id=encode_name(transaction_id), visibility_ms=check_ms, **message)

    def _commit(self, transaction_id: Name) -> Call[Sent]:
        """Sends a prepared message, once. Raises `UnknownIdError`, or `WrongStateError` after a rollback."""
        return self._write(lib.CORERING_MQ_COMMIT, lambda reply: queue_types.sent(reply)[0], transaction_id=encode_name(transaction_id))

    def _rollback(self, transaction_id: Name) -> Call[bool]:
        """Discards a prepared message, and returns whether there was one. Raises `WrongStateError` after a commit."""
        return self._write(lib.CORERING_MQ_ROLLBACK, flag, transaction_id=encode_name(transaction_id))

    def _check(self, count: int = 1, *, timeout: Optional[Span] = None, visibility: Optional[Span] = None) -> Call[list[Undecided]]:
        """Like `receive`, for prepared messages whose decision is overdue. See `run_checker`."""
        return self._poll(lib.CORERING_MQ_CHECK, queue_types.undecided, count, timeout, visibility)

    def _dead_letters(self, count: int = 100, *, after: int = 0) -> Call[list[DeadLetter]]:
        """Lists up to `count` dead letters with ids above `after`. It stops early once it has 4 MiB."""
        return self._call(lib.CORERING_MQ_DEAD_LETTERS, queue_types.dead_letters, count=count, after=after)

    def _redrive(self, ids: Optional[Iterable[int]] = None, *, count: Optional[int] = None) -> Call[int]:
        """Sends dead letters again, and returns their number: those with `ids`, or the oldest
        `count` (1000), up to 4 MiB.
        """
        return self._write(lib.CORERING_MQ_REDRIVE, number, **_selection(ids, count))

    def _discard(self, ids: Optional[Iterable[int]] = None, *, count: Optional[int] = None) -> Call[int]:
        """Like `redrive`, but deletes the dead letters."""
        return self._write(lib.CORERING_MQ_DISCARD, number, **_selection(ids, count))

    def _stats(self) -> Call[Optional[QueueStats]]:
        """Returns the queue's state, in constant time; None if it does not exist."""
        return self._call(lib.CORERING_MQ_STATS, queue_types.stats)

    def _purge(self) -> Call[int]:
        """Deletes all messages, including dead and prepared ones, and returns their number."""
        return self._call(lib.CORERING_MQ_PURGE, number)

    def _delete(self) -> Call[bool]:
        """Deletes the queue with its messages and settings, and returns whether it existed."""
        return self._call(lib.CORERING_MQ_DELETE, flag)

    def _decision(self, message: Undecided, has_committed: object) -> Call[Any]:
        if not isinstance(has_committed, bool):
            raise TypeError(f"a checker returns True, False or None, not {type(has_committed).__name__}")
        return self._commit(message.transaction_id) if has_committed else self._rollback(message.transaction_id)

    @contextlib.contextmanager
    def _checking(self, message: Undecided) -> Iterator[None]:
        try:
            yield
        except ClosedError:
            raise
        except Exception:
            logger.exception("queue %r: the check of %r failed", self.name, message.transaction_id)

    send_in = deferred(_send, int, "the message's id")
    ack_in = deferred(_ack, nothing)
    reject_in = deferred(_reject, bool)


class MessageQueue(_Queue):
    """A durable message queue. Get one from `Database.queue`. Threads may share it.

    `ack`, `reject` and `extend` raise `StaleError` once the visibility timeout has ended, or the
    delivery was acknowledged or rejected.
    """

    configure = blocking(_Queue._configure)
    send = blocking(_Queue._send)
    send_many = blocking(_Queue._send_many)
    receive = blocking(_Queue._receive)
    ack = blocking(_Queue._ack)
    reject = blocking(_Queue._reject)
    extend = blocking(_Queue._extend)
    prepare = blocking(_Queue._prepare)
    commit = blocking(_Queue._commit)
    rollback = blocking(_Queue._rollback)
    check = blocking(_Queue._check)
    dead_letters = blocking(_Queue._dead_letters)
    redrive = blocking(_Queue._redrive)
    discard = blocking(_Queue._discard)
    stats = blocking(_Queue._stats)
    purge = blocking(_Queue._purge)
    delete = blocking(_Queue._delete)

    def run_checker(self, decide: Callable[[Undecided], Optional[bool]], *, idle_timeout: Optional[Span] = None) -> None:
        """Decides overdue prepared messages in this thread, until the database is closed or there
        was none for `idle_timeout`.

        `decide` returns True to commit and False to roll back. After None, or an exception, which
        is logged, the message is checked again when the visibility timeout has passed.
        """
        if inspect.iscoroutinefunction(decide):
            raise TypeError("decide is an async function, which needs the database of corering.aio")

        def check_one() -> bool:
            for message in (found := self.check(timeout=idle_timeout)):
                with self._checking(message):
                    if (answer := finished(decide(message))) is not None:
                        run(self._db, self._decision(message, answer))
            return bool(found)

        repeat(check_one)


class AsyncMessageQueue(_Queue):
    """Like `MessageQueue`. Get one from `AsyncDatabase.queue`. The `*_in` methods are not awaited."""

    configure = awaitable(_Queue._configure)
    send = awaitable(_Queue._send)
    send_many = awaitable(_Queue._send_many)
    receive = awaitable(_Queue._receive)
    ack = awaitable(_Queue._ack)
    reject = awaitable(_Queue._reject)
    extend = awaitable(_Queue._extend)
    prepare = awaitable(_Queue._prepare)
    commit = awaitable(_Queue._commit)
    rollback = awaitable(_Queue._rollback)
    check = awaitable(_Queue._check)
    dead_letters = awaitable(_Queue._dead_letters)
    redrive = awaitable(_Queue._redrive)
    discard = awaitable(_Queue._discard)
    stats = awaitable(_Queue._stats)
    purge = awaitable(_Queue._purge)
    delete = awaitable(_Queue._delete)

    async def run_checker(
        self, decide: Callable[[Undecided], Union[Optional[bool], Awaitable[Optional[bool]]]], *, idle_timeout: Optional[Span] = None
    ) -> None:
        """Like `MessageQueue.run_checker`. `decide` may be a coroutine function."""

        async def check_one() -> bool:
            for message in (found := await self.check(timeout=idle_timeout)):
                with self._checking(message):
                    if (answer := await awaited(decide(message))) is not None:
                        await run_async(self._queue, self._decision(message, answer))
            return bool(found)

        await repeat_async(check_one)
