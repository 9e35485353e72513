"""Corering: a thread-per-core storage engine, inside the process.

    import corering

    with corering.open("data") as db:
        db[b"greeting"] = b"hello"          # durable when it returns
        print(db[b"greeting"])
        for key, value in db.scan(prefix=b"user:"):
            ...

Keys and values are bytes. Every object except `Scan`, `Batch`, `Load` and `Transaction` is
thread-safe. Every call releases the GIL. `corering.aio` has the same API for asyncio.
"""

from __future__ import annotations

from . import aio as aio
from . import recipes as recipes
from ._native import ffi as _ffi
from ._native import lib as _lib
from .cache_types import CacheStats, KeyAccess, Lookup
from .caching import Cache
from .connecting import connect
from .database import Batch, Database, Snapshot, restore
from .database import open_database as open
from .deadlines import deadline
from .encryption import convert, rotate_key
from .errors import (
    AbiMismatchError,
    BatchTooLargeError,
    BusyError,
    CacheFullError,
    ClosedError,
    CompactedError,
    ConditionFailedError,
    ConflictError,
    CorruptError,
    CrossShardError,
    DeadlockError,
    DeniedError,
    DisconnectedError,
    Error,
    FencedError,
    ForkedError,
    IncompatibleError,
    IncrementOverflowError,
    InvalidArgumentError,
    InvalidHandleError,
    IoError,
    KeyTooLargeError,
    LaggedError,
    LeaseExpiredError,
    LockedError,
    LockError,
    LockHeldError,
    LockNotYetError,
    LockTimeoutError,
    NoSavepointError,
    NoSessionError,
    NoSpaceError,
    NotAnIntegerError,
    NotHeldError,
    OtherPermitsError,
    OutcomeUnknownError,
    PanicError,
    PoisonedError,
    ProtocolError,
    ReadOnlyError,
    StaleError,
    TooManyHandlesError,
    TransactionEndedError,
    TransactionError,
    TransactionTooLargeError,
    TransactionTooOldError,
    UnknownIdError,
    UnsupportedError,
    ValueTooLargeError,
    WrongKeyError,
    WrongSecretError,
    WrongStateError,
    WrongTokenError,
)
from .keyspaces import Keyspace
from .loading import Load, LoadProgress
from .locks import Lock, LockEntry, LockPart, Loss, Session, SessionInfo, SessionKey
from .maintenance import Finding, Report, check, destroy, salvage
from .operations import Operation, Result
from .prepared import PreparedTransaction
from .queue_types import DeadLetter, Message, NewMessage, QueueStats, Receipt, Sent, Undecided
from .queues import MessageQueue
from .saga_types import PermanentFailure, Run, SagaStats, Started, Task, Verdict
from .sagas import Saga
from .scanning import Scan
from .settings import Condition, Durability, Entry, Estimate, FullEntry, PutIf, Restored, Stats, Value
from .sql_barrier import SqlBarrier
from .transactions import Savepoint, Transaction, Usage
from .tuples import pack, pack_range, unpack
from .updates import Deferred
from .watching import Change, Event, Watch

__version__: str = _ffi.string(_lib.corering_version()).decode()

KEY_LEN_MAX: int = _lib.CORERING_KEY_LEN_MAX
VALUE_LEN_MAX: int = _lib.CORERING_VALUE_LEN_MAX

__all__ = [
    "KEY_LEN_MAX",
    "VALUE_LEN_MAX",
    "AbiMismatchError",
    "Batch",
    "BatchTooLargeError",
    "BusyError",
    "Cache",
    "CacheFullError",
    "CacheStats",
    "Change",
    "ClosedError",
    "CompactedError",
    "Condition",
    "ConditionFailedError",
    "ConflictError",
    "CorruptError",
    "CrossShardError",
    "Database",
    "DeadLetter",
    "DeadlockError",
    "Deferred",
    "DeniedError",
    "DisconnectedError",
    "Durability",
    "Entry",
    "Error",
    "Estimate",
    "Event",
    "FencedError",
    "Finding",
    "ForkedError",
    "FullEntry",
    "IncompatibleError",
    "IncrementOverflowError",
    "InvalidArgumentError",
    "InvalidHandleError",
    "IoError",
    "KeyAccess",
    "KeyTooLargeError",
    "Keyspace",
    "LaggedError",
    "LeaseExpiredError",
    "Load",
    "LoadProgress",
    "Lock",
    "LockEntry",
    "LockError",
    "LockHeldError",
    "LockNotYetError",
    "LockPart",
    "LockTimeoutError",
    "LockedError",
    "Lookup",
    "Loss",
    "Message",
    "MessageQueue",
    "NewMessage",
    "NoSavepointError",
    "NoSessionError",
    "NoSpaceError",
    "NotAnIntegerError",
    "NotHeldError",
    "Operation",
    "OtherPermitsError",
    "OutcomeUnknownError",
    "PanicError",
    "PermanentFailure",
    "PoisonedError",
    "PreparedTransaction",
    "ProtocolError",
    "PutIf",
    "QueueStats",
    "ReadOnlyError",
    "Receipt",
    "Report",
    "Restored",
    "Result",
    "Run",
    "Saga",
    "SagaStats",
    "Savepoint",
    "Scan",
    "Sent",
    "Session",
    "SessionInfo",
    "SessionKey",
    "Snapshot",
    "SqlBarrier",
    "StaleError",
    "Started",
    "Stats",
    "Task",
    "TooManyHandlesError",
    "Transaction",
    "TransactionEndedError",
    "TransactionError",
    "TransactionTooLargeError",
    "TransactionTooOldError",
    "Undecided",
    "UnknownIdError",
    "UnsupportedError",
    "Usage",
    "Value",
    "ValueTooLargeError",
    "Verdict",
    "Watch",
    "WrongKeyError",
    "WrongSecretError",
    "WrongStateError",
    "WrongTokenError",
    "aio",
    "check",
    "connect",
    "convert",
    "deadline",
    "destroy",
    "open",
    "pack",
    "pack_range",
    "recipes",
    "restore",
    "rotate_key",
    "salvage",
    "unpack",
]
