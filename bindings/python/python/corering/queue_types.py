"""The arguments and results of a message queue's calls."""

from __future__ import annotations

import datetime
from dataclasses import dataclass
from typing import Any, NamedTuple, Optional

from .calls import Name, bytes_of, pause_ms, text_of, time_of
from .keyspaces import encode_name
from .settings import Buffer, Span, as_value


@dataclass(frozen=True)
class NewMessage:
    """A message with the options of `MessageQueue.send`, for `send_many`."""

    body: Buffer
    delay: Span = 0
    dedup_id: Optional[Name] = None
    ordering_key: Optional[Name] = None

    def _fields(self) -> dict[str, Any]:
        return {
            "body": as_value(self.body),
            "delay_ms": pause_ms(self.delay, "delay"),
            "dedup_id": None if self.dedup_id is None else encode_name(self.dedup_id),
            "ordering_key": None if self.ordering_key is None else encode_name(self.ordering_key),
        }


class Sent(NamedTuple):
    """The result of a send."""

    id: int
    #: Nothing was sent, and `id` is that of the earlier message.
    is_duplicate: bool


class Receipt(NamedTuple):
    """Identifies one delivery of a message, until its visibility timeout ends."""

    id: int
    token: int


@dataclass(frozen=True)
class Message:
    """A received message."""

    receipt: Receipt
    body: bytes
    ordering_key: Optional[str]
    #: The number of this delivery, from 1.
    attempt: int
    sent_at: datetime.datetime

    @property
    def id(self) -> int:
        return self.receipt.id


@dataclass(frozen=True)
class DeadLetter:
    """A message in the dead-letter queue."""

    id: int
    body: bytes
    ordering_key: Optional[str]
    attempts: int
    sent_at: datetime.datetime
    #: Why its last attempt failed.
    reason: str


@dataclass(frozen=True)
class Undecided:
    """A prepared message that was neither committed nor rolled back in time."""

    transaction_id: str
    body: bytes
    #: The number of this check, from 1.
    check: int
    prepared_at: datetime.datetime


@dataclass(frozen=True)
class QueueStats:
    """The state and settings of a queue."""

    #: The sum of `ready`, `in_flight`, `delayed` and `blocked`.
    depth: int
    ready: int
    in_flight: int
    delayed: int
    #: Messages that wait for an earlier one of their ordering key.
    blocked: int
    prepared: int
    dead: int
    oldest_age_ms: int
    #: The longest time for which a ready message has been deliverable.
    lag_ms: int
    #: This and the next three are totals since the queue was created.
    sent: int
    delivered: int
    acknowledged: int
    dead_lettered: int
    #: This and the following are the settings of `MessageQueue.configure`.
    visibility_ms: int
    max_attempts: int
    backoff_ms: int
    backoff_max_ms: int
    dedup_window_ms: int


def _each(reply: Any) -> list[Any]:
    return [reply.messages[at] for at in range(reply.count)]


def _content(raw: Any) -> tuple[bytes, Optional[str], int, datetime.datetime]:
    return bytes_of(raw.body), text_of(raw.ordering_key) or None, raw.attempt, time_of(raw.sent_ms)


def sent(reply: Any) -> list[Sent]:
    return [Sent(raw.id, raw.is_duplicate) for raw in reply.sent[0 : reply.count]]


def messages(reply: Any) -> list[Message]:
    return [Message(Receipt(raw.receipt.id, raw.receipt.token), *_content(raw)) for raw in _each(reply)]


def dead_letters(reply: Any) -> list[DeadLetter]:
    return [DeadLetter(raw.receipt.id, *_content(raw), text_of(raw.reason)) for raw in _each(reply)]


def undecided(reply: Any) -> list[Undecided]:
    return [Undecided(text_of(raw.transaction_id), bytes_of(raw.body), raw.attempt, time_of(raw.sent_ms)) for raw in _each(reply)]


def stats(reply: Any) -> Optional[QueueStats]:
    if not (raw := reply.mq_stats):
        return None
    return QueueStats(*(getattr(raw if hasattr(raw, name) else raw.settings, name) for name in QueueStats.__dataclass_fields__))
