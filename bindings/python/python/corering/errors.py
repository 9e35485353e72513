"""The exception classes: one for each error status of the C ABI."""

from __future__ import annotations

from typing import ClassVar

from ._native import ffi, lib


class Error(Exception):
    """The base of all errors. Branch on the class, `retryable` or `may_have_committed`; the message
    is for people.
    """

    #: The status number from corering.h, which is stable across versions.
    status: int

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status

    @property
    def name(self) -> str:
        """The status's name, such as "busy"."""
        text: bytes = ffi.string(lib.corering_status_name(self.status))
        return text.decode()

    @property
    def retryable(self) -> bool:
        """Nothing was done, and the same call may succeed later."""
        return bool(lib.corering_status_is_retryable(self.status))

    @property
    def may_have_committed(self) -> bool:
        """The write was not acknowledged, but may still have committed."""
        return bool(lib.corering_status_may_have_committed(self.status))

    def __reduce__(self) -> tuple[type[Error], tuple[str, int], dict[str, object]]:
        return (type(self), (str(self), self.status), {"errno": self.errno} if isinstance(self, OSError) else {})


class InvalidArgumentError(Error, ValueError):
    """An argument is invalid; nothing was done."""


class InvalidHandleError(Error):
    """An object that was never opened."""


class ClosedError(Error):
    """The object, or its database, was closed."""


class ForkedError(Error):
    """The object belongs to the process that this one was forked from; open the database in this one."""


class AbiMismatchError(Error):
    """The package and its library have incompatible versions."""


class TooManyHandlesError(Error, MemoryError):
    """The limit on open objects is reached, or memory has run out."""


class PanicError(Error):
    """The library hit an internal error."""


class KeyTooLargeError(Error, ValueError):
    """The key is longer than 64 KiB."""


class ValueTooLargeError(Error, ValueError):
    """The value is longer than 512 MiB."""


class BatchTooLargeError(Error, ValueError):
    """The atomic batch exceeds the engine's size limit."""


class CrossShardError(Error, ValueError):
    """No longer raised: batches and transactions may span any shards."""


class NotAnIntegerError(Error, ValueError):
    """An increment found a value that is not a decimal 64-bit integer."""


class IncrementOverflowError(Error, OverflowError):
    """An increment would leave the range of 64-bit integers."""


class BusyError(Error):
    """A queue is full, or a batch is being committed; nothing was done; try again."""


class NoSpaceError(Error, OSError):
    """The disk is full; nothing was done; free some space and retry."""


class PoisonedError(Error):
    """A shard has failed permanently; the write may or may not be present after the next open."""


class LockedError(Error):
    """The directory is open in another process, or by another object of this one."""


class CorruptError(Error):
    """Data on disk is corrupt."""


class IncompatibleError(Error):
    """The directory has a format that this version cannot read."""


class UnsupportedError(Error):
    """The kernel, the container or a limit does not allow what the engine needs; the text says what to do."""


class IoError(Error, OSError):
    """The operating system refused an operation; `errno` is its error number."""


class LockError(Error):
    """A lock, session or guard request was rejected; nothing was done."""


class LockHeldError(LockError):
    """Others hold the lock, and the call did not request a wait."""


class LockNotYetError(LockError):
    """Locks are not granted yet after a machine crash, and the call did not request a wait. The
    message gives the remaining time.
    """


class LockTimeoutError(LockError, TimeoutError):
    """The lock was not granted in the time given."""


class NotHeldError(LockError):
    """The session does not hold the lock."""


class WrongTokenError(LockError):
    """The session holds the lock by another token."""


class LeaseExpiredError(LockError):
    """The lease has expired; the lock must be acquired again."""


class FencedError(LockError):
    """A guard of the write has lost its lock; nothing was written."""


class NoSessionError(LockError):
    """The session does not exist or has ended."""


class WrongSecretError(LockError):
    """The secret is not the session's."""


class DeadlockError(LockError):
    """This request failed in order to break a deadlock. The message names the sessions."""


class OtherPermitsError(LockError, ValueError):
    """The semaphore is in use with another number of permits."""


class TransactionError(Error):
    """A transaction, or a part of it, was refused; nothing of that was done."""


class ConflictError(TransactionError):
    """Another transaction changed what this one read, or locked a key that it writes. Retry, as
    `Database.transact` does.
    """


class TransactionEndedError(TransactionError):
    """The transaction has already been committed, rolled back or ended."""


class TransactionTooOldError(TransactionError, TimeoutError):
    """The transaction was open for longer than its timeout."""


class TransactionTooLargeError(TransactionError, ValueError):
    """The call would exceed the transaction's size limit and had no effect; the transaction is
    still open.
    """


class NoSavepointError(TransactionError, ValueError):
    """The savepoint was released, or removed by a rollback to an earlier one; the transaction is
    still open.
    """


class ReadOnlyError(TransactionError, InvalidArgumentError):
    """A write in a read-only transaction, which is still open, or in a database that was opened with `read_only`."""


class ConditionFailedError(Error):
    """The condition of a `delete_if` in a batch or a transaction did not hold; nothing was written."""


class StaleError(Error):
    """The receipt or task token has timed out or was used already; nothing was written."""


class UnknownIdError(Error):
    """The prepared message or the run does not exist; nothing was written."""


class WrongStateError(Error):
    """The call contradicts an earlier decision or the run's state; nothing was written."""


class WrongKeyError(Error):
    """The encryption key is wrong or missing, or the data is not encrypted. Nothing is damaged."""


class CacheFullError(Error):
    """The keyspace is at its cache limit, and its policy cannot evict enough; nothing was written."""


class CompactedError(Error):
    """The requested changes are no longer retained. The watch's `progress` is the earliest version
    to watch from.
    """


class LaggedError(Error):
    """The watch was dropped because its consumer fell behind. Its `progress` is the version to
    resume from.
    """


class DisconnectedError(Error):
    """The server was not reached in time, or a snapshot, scan or load ended with its connection;
    nothing was written.
    """


class OutcomeUnknownError(Error):
    """A write was sent, but its reply did not arrive in time. It may have happened, or happen later."""


class DeniedError(Error):
    """A password or certificate was refused, or the user lacks a permission."""


class ProtocolError(Error):
    """The server's reply is malformed; nothing was written."""


class _Classes:
    """The exception class of each status."""

    by_status: ClassVar[dict[int, type[Error]]] = {
        lib.CORERING_ERROR_INVALID_ARGUMENT: InvalidArgumentError,
        lib.CORERING_ERROR_INVALID_HANDLE: InvalidHandleError,
        lib.CORERING_ERROR_CLOSED: ClosedError,
        lib.CORERING_ERROR_FORKED: ForkedError,
        lib.CORERING_ERROR_DISCONNECTED: DisconnectedError,
        lib.CORERING_ERROR_OUTCOME_UNKNOWN: OutcomeUnknownError,
        lib.CORERING_ERROR_DENIED: DeniedError,
        lib.CORERING_ERROR_PROTOCOL: ProtocolError,
        lib.CORERING_ERROR_ABI_MISMATCH: AbiMismatchError,
        lib.CORERING_ERROR_TOO_MANY_HANDLES: TooManyHandlesError,
        lib.CORERING_ERROR_PANIC: PanicError,
        lib.CORERING_ERROR_KEY_TOO_LARGE: KeyTooLargeError,
        lib.CORERING_ERROR_VALUE_TOO_LARGE: ValueTooLargeError,
        lib.CORERING_ERROR_BATCH_TOO_LARGE: BatchTooLargeError,
        lib.CORERING_ERROR_CROSS_SHARD: CrossShardError,
        lib.CORERING_ERROR_NOT_AN_INTEGER: NotAnIntegerError,
        lib.CORERING_ERROR_OVERFLOW: IncrementOverflowError,
        lib.CORERING_ERROR_BUSY: BusyError,
        lib.CORERING_ERROR_NO_SPACE: NoSpaceError,
        lib.CORERING_ERROR_POISONED: PoisonedError,
        lib.CORERING_ERROR_LOCKED: LockedError,
        lib.CORERING_ERROR_CORRUPT: CorruptError,
        lib.CORERING_ERROR_INCOMPATIBLE: IncompatibleError,
        lib.CORERING_ERROR_UNSUPPORTED: UnsupportedError,
        lib.CORERING_ERROR_IO: IoError,
        lib.CORERING_ERROR_LOCK_HELD: LockHeldError,
        lib.CORERING_ERROR_LOCK_NOT_YET: LockNotYetError,
        lib.CORERING_ERROR_LOCK_TIMEOUT: LockTimeoutError,
        lib.CORERING_ERROR_NOT_HELD: NotHeldError,
        lib.CORERING_ERROR_WRONG_TOKEN: WrongTokenError,
        lib.CORERING_ERROR_LEASE_EXPIRED: LeaseExpiredError,
        lib.CORERING_ERROR_FENCED: FencedError,
        lib.CORERING_ERROR_NO_SESSION: NoSessionError,
        lib.CORERING_ERROR_WRONG_SECRET: WrongSecretError,
        lib.CORERING_ERROR_DEADLOCK: DeadlockError,
        lib.CORERING_ERROR_OTHER_PERMITS: OtherPermitsError,
        lib.CORERING_ERROR_CONFLICT: ConflictError,
        lib.CORERING_ERROR_TRANSACTION_ENDED: TransactionEndedError,
        lib.CORERING_ERROR_TRANSACTION_TOO_OLD: TransactionTooOldError,
        lib.CORERING_ERROR_TRANSACTION_TOO_LARGE: TransactionTooLargeError,
        lib.CORERING_ERROR_NO_SAVEPOINT: NoSavepointError,
        lib.CORERING_ERROR_READ_ONLY: ReadOnlyError,
        lib.CORERING_ERROR_CONDITION_FAILED: ConditionFailedError,
        lib.CORERING_ERROR_COMPACTED: CompactedError,
        lib.CORERING_ERROR_LAGGED: LaggedError,
        lib.CORERING_ERROR_STALE: StaleError,
        lib.CORERING_ERROR_UNKNOWN_ID: UnknownIdError,
        lib.CORERING_ERROR_WRONG_STATE: WrongStateError,
        lib.CORERING_ERROR_CACHE_FULL: CacheFullError,
        lib.CORERING_ERROR_WRONG_KEY: WrongKeyError,
    }


def error(status: int, message: str, errno: int = 0) -> Error:
    """The exception for a status; a plain `Error` for one unknown to this version."""
    exception = _Classes.by_status.get(status, Error)(message, status)
    if errno and isinstance(exception, OSError):
        exception.errno = errno
    return exception


def last_error(status: int) -> Error:
    """The exception for the status that this thread's last call returned."""
    buffer = ffi.new("char[]", 512)
    needed = ffi.new("size_t *")
    if lib.corering_error_message(buffer, 512, needed) == lib.CORERING_BUFFER_TOO_SMALL:
        buffer = ffi.new("char[]", needed[0] + 1)
        lib.corering_error_message(buffer, needed[0] + 1, needed)
    text: bytes = ffi.string(buffer)
    return error(status, text.decode("utf-8", "replace"), lib.corering_error_errno())


def check(status: int) -> int:
    """Raises for a status below zero."""
    if status < 0:
        raise last_error(status)
    return status
