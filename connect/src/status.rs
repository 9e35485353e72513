//! Status codes. A number never changes its meaning.

use crate::engine::services::Refusal;
use crate::engine::{Error, LockError, TxError};

/// The outcome of a call. Zero: success. Positive: success with a special result. Negative: an
/// error. These numbers are stable; later versions may add more.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(i32)]
pub enum corering_status {
    /// Done.
    CORERING_OK = 0,
    /// There is no such key.
    CORERING_NOT_FOUND = 1,
    /// The condition of a conditional write does not hold; nothing was written.
    CORERING_REFUSED = 2,
    /// The iterator has no further entry.
    CORERING_END = 3,
    /// The caller's buffer is too short; the length that it needs was written.
    CORERING_BUFFER_TOO_SMALL = 4,
    /// A check found damage, or a salvage could not copy all data; the report has the details.
    CORERING_DAMAGED = 5,
    /// The value before a change is not known.
    CORERING_UNAVAILABLE = 6,
    /// An argument is invalid; nothing was done.
    CORERING_ERROR_INVALID_ARGUMENT = -1,
    /// The handle is null, of another kind, or was never issued.
    CORERING_ERROR_INVALID_HANDLE = -2,
    /// The handle, or the database behind it, was closed.
    CORERING_ERROR_CLOSED = -3,
    /// The handle belongs to the process that this one was forked from. The exceptions are a
    /// shared or connected database, and a read through one opened with CORERING_OPEN_READ_ONLY.
    CORERING_ERROR_FORKED = -4,
    /// The program was compiled for an ABI that this library does not have.
    CORERING_ERROR_ABI_MISMATCH = -5,
    /// The limit on open handles is reached.
    CORERING_ERROR_TOO_MANY_HANDLES = -6,
    /// The library hit an internal error; the call may or may not have taken effect.
    CORERING_ERROR_PANIC = -7,
    /// The key is longer than CORERING_KEY_LEN_MAX.
    CORERING_ERROR_KEY_TOO_LARGE = -8,
    /// The value is longer than CORERING_VALUE_LEN_MAX.
    CORERING_ERROR_VALUE_TOO_LARGE = -9,
    /// The atomic batch exceeds the engine's size limit.
    CORERING_ERROR_BATCH_TOO_LARGE = -10,
    /// No longer returned: batches and transactions may span any shards.
    CORERING_ERROR_CROSS_SHARD = -11,
    /// An increment found a value that is not a decimal 64-bit integer.
    CORERING_ERROR_NOT_AN_INTEGER = -12,
    /// An increment would leave the range of 64-bit integers.
    CORERING_ERROR_OVERFLOW = -13,
    /// A queue is full; nothing was done; the same call may succeed later.
    CORERING_ERROR_BUSY = -14,
    /// The disk is full; nothing was done; the same call may succeed once space is freed.
    CORERING_ERROR_NO_SPACE = -15,
    /// A shard has failed permanently; the write may or may not be present after the next open.
    CORERING_ERROR_POISONED = -16,
    /// The directory is open in another process, or by another handle of this one.
    CORERING_ERROR_LOCKED = -17,
    /// Data on disk is corrupt; the message names the file and the byte offset.
    CORERING_ERROR_CORRUPT = -18,
    /// The directory has a format that this version cannot read.
    CORERING_ERROR_INCOMPATIBLE = -19,
    /// The kernel, the container or a limit does not allow what the engine needs; the message says what to do.
    CORERING_ERROR_UNSUPPORTED = -20,
    /// The operating system refused an operation; the message says which, and on what file.
    CORERING_ERROR_IO = -21,
    /// Others hold the lock and the call did not request a wait; the same call may succeed later.
    CORERING_ERROR_LOCK_HELD = -22,
    /// The lock was not granted in the time given; the same call may succeed later.
    CORERING_ERROR_LOCK_TIMEOUT = -23,
    /// The session does not hold the lock.
    CORERING_ERROR_NOT_HELD = -24,
    /// The token is not the one by which the session holds the lock.
    CORERING_ERROR_WRONG_TOKEN = -25,
    /// The lease has expired; the lock must be acquired again.
    CORERING_ERROR_LEASE_EXPIRED = -26,
    /// A guard of the write has lost its lock; nothing was written.
    CORERING_ERROR_FENCED = -27,
    /// The session does not exist or has ended.
    CORERING_ERROR_NO_SESSION = -28,
    /// The secret is not the session's.
    CORERING_ERROR_WRONG_SECRET = -29,
    /// This request failed in order to break a deadlock; the message names the sessions; the same
    /// call may succeed later.
    CORERING_ERROR_DEADLOCK = -30,
    /// The semaphore is in use with another number of permits.
    CORERING_ERROR_OTHER_PERMITS = -31,
    /// The requested changes are no longer retained; `corering_watch_progress` returns the earliest
    /// version to watch from.
    CORERING_ERROR_COMPACTED = -32,
    /// The watch was dropped because its consumer fell behind; `corering_watch_progress` returns
    /// the version to resume from.
    CORERING_ERROR_LAGGED = -33,
    /// Locks are not granted yet after a machine crash, and the call did not request a wait; the
    /// message gives the remaining time; the same call may succeed then.
    CORERING_ERROR_LOCK_NOT_YET = -34,
    /// Another transaction changed what this one read, or locked a key that it writes; nothing was
    /// done; retry it.
    CORERING_ERROR_CONFLICT = -40,
    /// The transaction has already been committed, rolled back or ended.
    CORERING_ERROR_TRANSACTION_ENDED = -41,
    /// The transaction was open for longer than its timeout; nothing was done.
    CORERING_ERROR_TRANSACTION_TOO_OLD = -42,
    /// The call would exceed the transaction's size limit and had no effect; the transaction is
    /// still open.
    CORERING_ERROR_TRANSACTION_TOO_LARGE = -43,
    /// The savepoint is not in this transaction, or was removed by a rollback to an earlier one;
    /// the transaction is still open.
    CORERING_ERROR_NO_SAVEPOINT = -44,
    /// A write in a read-only transaction, which is still open; or a write, session or compaction in a database that was opened with
    /// CORERING_OPEN_READ_ONLY.
    CORERING_ERROR_READ_ONLY = -45,
    /// The condition of a conditional delete in a batch or a transaction does not hold; nothing was
    /// written; the message names the key.
    CORERING_ERROR_CONDITION_FAILED = -50,
    /// The receipt or task token has timed out or was used already; nothing was written.
    CORERING_ERROR_STALE = -60,
    /// The prepared message or the run does not exist; nothing was written.
    CORERING_ERROR_UNKNOWN_ID = -61,
    /// The call contradicts an earlier decision or the run's state; nothing was written.
    CORERING_ERROR_WRONG_STATE = -62,
    /// The keyspace is at its cache limit, and its policy cannot evict enough; nothing was written.
    CORERING_ERROR_CACHE_FULL = -63,
    /// The server was not reached in time, or a snapshot, iterator or load ended with its
    /// connection. Nothing was written.
    CORERING_ERROR_DISCONNECTED = -70,
    /// A write was sent, but its reply did not arrive in time. It may have happened, or happen later.
    CORERING_ERROR_OUTCOME_UNKNOWN = -71,
    /// A password or certificate was refused, or the user lacks a permission. Nothing was written.
    CORERING_ERROR_DENIED = -72,
    /// The server's reply is malformed. Nothing was written: a write gets OUTCOME_UNKNOWN instead.
    CORERING_ERROR_PROTOCOL = -73,
    /// The encryption key is wrong or missing, or the data is not encrypted. Nothing is damaged.
    CORERING_ERROR_WRONG_KEY = -90,
}

use corering_status::*;

impl corering_status {
    /// Every status, in the order of the header.
    pub const ALL: [corering_status; 57] = [
        CORERING_OK,
        CORERING_NOT_FOUND,
        CORERING_REFUSED,
        CORERING_END,
        CORERING_BUFFER_TOO_SMALL,
        CORERING_DAMAGED,
        CORERING_UNAVAILABLE,
        CORERING_ERROR_INVALID_ARGUMENT,
        CORERING_ERROR_INVALID_HANDLE,
        CORERING_ERROR_CLOSED,
        CORERING_ERROR_FORKED,
        CORERING_ERROR_ABI_MISMATCH,
        CORERING_ERROR_TOO_MANY_HANDLES,
        CORERING_ERROR_PANIC,
        CORERING_ERROR_KEY_TOO_LARGE,
        CORERING_ERROR_VALUE_TOO_LARGE,
        CORERING_ERROR_BATCH_TOO_LARGE,
        CORERING_ERROR_CROSS_SHARD,
        CORERING_ERROR_NOT_AN_INTEGER,
        CORERING_ERROR_OVERFLOW,
        CORERING_ERROR_BUSY,
        CORERING_ERROR_NO_SPACE,
        CORERING_ERROR_POISONED,
        CORERING_ERROR_LOCKED,
        CORERING_ERROR_CORRUPT,
        CORERING_ERROR_INCOMPATIBLE,
        CORERING_ERROR_UNSUPPORTED,
        CORERING_ERROR_IO,
        CORERING_ERROR_LOCK_HELD,
        CORERING_ERROR_LOCK_TIMEOUT,
        CORERING_ERROR_NOT_HELD,
        CORERING_ERROR_WRONG_TOKEN,
        CORERING_ERROR_LEASE_EXPIRED,
        CORERING_ERROR_FENCED,
        CORERING_ERROR_NO_SESSION,
        CORERING_ERROR_WRONG_SECRET,
        CORERING_ERROR_DEADLOCK,
        CORERING_ERROR_OTHER_PERMITS,
        CORERING_ERROR_COMPACTED,
        CORERING_ERROR_LAGGED,
        CORERING_ERROR_LOCK_NOT_YET,
        CORERING_ERROR_CONFLICT,
        CORERING_ERROR_TRANSACTION_ENDED,
        CORERING_ERROR_TRANSACTION_TOO_OLD,
        CORERING_ERROR_TRANSACTION_TOO_LARGE,
        CORERING_ERROR_NO_SAVEPOINT,
        CORERING_ERROR_READ_ONLY,
        CORERING_ERROR_CONDITION_FAILED,
        CORERING_ERROR_STALE,
        CORERING_ERROR_UNKNOWN_ID,
        CORERING_ERROR_WRONG_STATE,
        CORERING_ERROR_CACHE_FULL,
        CORERING_ERROR_DISCONNECTED,
        CORERING_ERROR_OUTCOME_UNKNOWN,
        CORERING_ERROR_DENIED,
        CORERING_ERROR_PROTOCOL,
        CORERING_ERROR_WRONG_KEY,
    ];

    /// The status with this number, if there is one.
    pub fn from_number(number: i32) -> Option<corering_status> {
        Self::ALL.into_iter().find(|status| *status as i32 == number)
    }

    pub fn is_error(self) -> bool {
        (self as i32) < 0
    }

    /// A name without the prefix, for logs.
    pub fn name(self) -> &'static std::ffi::CStr {
        match self {
            CORERING_OK => c"ok",
            CORERING_NOT_FOUND => c"not_found",
            CORERING_REFUSED => c"refused",
            CORERING_END => c"end",
            CORERING_BUFFER_TOO_SMALL => c"buffer_too_small",
            CORERING_DAMAGED => c"damaged",
            CORERING_UNAVAILABLE => c"unavailable",
            CORERING_ERROR_INVALID_ARGUMENT => c"invalid_argument",
            CORERING_ERROR_INVALID_HANDLE => c"invalid_handle",
            CORERING_ERROR_CLOSED => c"closed",
            CORERING_ERROR_FORKED => c"forked",
            CORERING_ERROR_ABI_MISMATCH => c"abi_mismatch",
            CORERING_ERROR_TOO_MANY_HANDLES => c"too_many_handles",
            CORERING_ERROR_PANIC => c"panic",
            CORERING_ERROR_KEY_TOO_LARGE => c"key_too_large",
            CORERING_ERROR_VALUE_TOO_LARGE => c"value_too_large",
            CORERING_ERROR_BATCH_TOO_LARGE => c"batch_too_large",
            CORERING_ERROR_CROSS_SHARD => c"cross_shard",
            CORERING_ERROR_NOT_AN_INTEGER => c"not_an_integer",
            CORERING_ERROR_OVERFLOW => c"overflow",
            CORERING_ERROR_BUSY => c"busy",
            CORERING_ERROR_NO_SPACE => c"no_space",
            CORERING_ERROR_POISONED => c"poisoned",
            CORERING_ERROR_LOCKED => c"locked",
            CORERING_ERROR_CORRUPT => c"corrupt",
            CORERING_ERROR_INCOMPATIBLE => c"incompatible",
            CORERING_ERROR_UNSUPPORTED => c"unsupported",
            CORERING_ERROR_IO => c"io",
            CORERING_ERROR_LOCK_HELD => c"lock_held",
            CORERING_ERROR_LOCK_TIMEOUT => c"lock_timeout",
            CORERING_ERROR_NOT_HELD => c"not_held",
            CORERING_ERROR_WRONG_TOKEN => c"wrong_token",
            CORERING_ERROR_LEASE_EXPIRED => c"lease_expired",
            CORERING_ERROR_FENCED => c"fenced",
            CORERING_ERROR_NO_SESSION => c"no_session",
            CORERING_ERROR_WRONG_SECRET => c"wrong_secret",
            CORERING_ERROR_DEADLOCK => c"deadlock",
            CORERING_ERROR_OTHER_PERMITS => c"other_permits",
            CORERING_ERROR_COMPACTED => c"compacted",
            CORERING_ERROR_LAGGED => c"lagged",
            CORERING_ERROR_LOCK_NOT_YET => c"lock_not_yet",
            CORERING_ERROR_CONFLICT => c"conflict",
            CORERING_ERROR_TRANSACTION_ENDED => c"transaction_ended",
            CORERING_ERROR_TRANSACTION_TOO_OLD => c"transaction_too_old",
            CORERING_ERROR_TRANSACTION_TOO_LARGE => c"transaction_too_large",
            CORERING_ERROR_NO_SAVEPOINT => c"no_savepoint",
            CORERING_ERROR_READ_ONLY => c"read_only",
            CORERING_ERROR_CONDITION_FAILED => c"condition_failed",
            CORERING_ERROR_STALE => c"stale",
            CORERING_ERROR_UNKNOWN_ID => c"unknown_id",
            CORERING_ERROR_WRONG_STATE => c"wrong_state",
            CORERING_ERROR_CACHE_FULL => c"cache_full",
            CORERING_ERROR_DISCONNECTED => c"disconnected",
            CORERING_ERROR_OUTCOME_UNKNOWN => c"outcome_unknown",
            CORERING_ERROR_DENIED => c"denied",
            CORERING_ERROR_PROTOCOL => c"protocol",
            CORERING_ERROR_WRONG_KEY => c"wrong_key",
        }
    }

    /// Nothing was done, and the same call may succeed later.
    pub fn is_retryable(self) -> bool {
        matches!(
            self,
            CORERING_ERROR_BUSY
                | CORERING_ERROR_NO_SPACE
                | CORERING_ERROR_LOCK_HELD
                | CORERING_ERROR_LOCK_TIMEOUT
                | CORERING_ERROR_DEADLOCK
                | CORERING_ERROR_LOCK_NOT_YET
                | CORERING_ERROR_CONFLICT
                | CORERING_ERROR_DISCONNECTED
        )
    }

    /// As [`Error::is_lost_race`].
    pub fn is_lost_race(self) -> bool {
        matches!(self, CORERING_ERROR_CONFLICT | CORERING_ERROR_BUSY)
    }

    /// Whether the write may have committed although it was not acknowledged.
    pub fn may_have_committed(self) -> bool {
        matches!(self, CORERING_ERROR_POISONED | CORERING_ERROR_PANIC | CORERING_ERROR_OUTCOME_UNKNOWN)
    }
}

impl From<&Error> for corering_status {
    fn from(error: &Error) -> corering_status {
        match error {
            Error::InvalidArgument { .. } if error.is_read_only() => CORERING_ERROR_READ_ONLY,
            Error::InvalidArgument { .. } if error.is_condition_failed() => CORERING_ERROR_CONDITION_FAILED,
            Error::InvalidArgument { .. } if error.is_cache_full() => CORERING_ERROR_CACHE_FULL,
            Error::InvalidArgument { .. } if error.is_wrong_key() => CORERING_ERROR_WRONG_KEY,
            Error::InvalidArgument { .. } => match error.refusal() {
                Some((Refusal::Stale, _)) => CORERING_ERROR_STALE,
                Some((Refusal::NotFound, _)) => CORERING_ERROR_UNKNOWN_ID,
                Some((Refusal::WrongState, _)) => CORERING_ERROR_WRONG_STATE,
                None => CORERING_ERROR_INVALID_ARGUMENT,
            },
            Error::KeyTooLarge { .. } => CORERING_ERROR_KEY_TOO_LARGE,
            Error::ValueTooLarge { .. } => CORERING_ERROR_VALUE_TOO_LARGE,
            Error::BatchTooLarge { .. } => CORERING_ERROR_BATCH_TOO_LARGE,
            Error::CrossShard { .. } => CORERING_ERROR_CROSS_SHARD,
            Error::NotAnInteger => CORERING_ERROR_NOT_AN_INTEGER,
            Error::Overflow => CORERING_ERROR_OVERFLOW,
            Error::Busy { .. } => CORERING_ERROR_BUSY,
            Error::NoSpace { .. } => CORERING_ERROR_NO_SPACE,
            Error::Poisoned(_) => CORERING_ERROR_POISONED,
            Error::Closed => CORERING_ERROR_CLOSED,
            Error::Compacted { .. } => CORERING_ERROR_COMPACTED,
            Error::Lagged { .. } => CORERING_ERROR_LAGGED,
            Error::Locked { .. } => CORERING_ERROR_LOCKED,
            Error::Corrupt { .. } => CORERING_ERROR_CORRUPT,
            Error::Incompatible { .. } => CORERING_ERROR_INCOMPATIBLE,
            Error::Unsupported { .. } => CORERING_ERROR_UNSUPPORTED,
            Error::Io { .. } if crate::engine::ColdRange::of(error).is_some() => CORERING_ERROR_BUSY,
            Error::Io { .. } if error.is_refused_for_space() => CORERING_ERROR_NO_SPACE,
            Error::Io { .. } => CORERING_ERROR_IO,
            Error::Lock(refusal) => refusal.into(),
            Error::Tx(refusal) => refusal.into(),
        }
    }
}

impl From<&TxError> for corering_status {
    fn from(refusal: &TxError) -> corering_status {
        match refusal {
            TxError::Changed { .. } | TxError::RangeChanged | TxError::Kept { .. } | TxError::Wounded => {
                CORERING_ERROR_CONFLICT
            }
            TxError::Ended { .. } => CORERING_ERROR_TRANSACTION_ENDED,
            TxError::TooOld { .. } | TxError::Forgotten { .. } => CORERING_ERROR_TRANSACTION_TOO_OLD,
            TxError::TooLarge { .. } => CORERING_ERROR_TRANSACTION_TOO_LARGE,
            TxError::NoSavepoint { .. } => CORERING_ERROR_NO_SAVEPOINT,
            TxError::ReadOnly => CORERING_ERROR_READ_ONLY,
        }
    }
}

impl From<&LockError> for corering_status {
    fn from(refusal: &LockError) -> corering_status {
        match refusal {
            LockError::Held => CORERING_ERROR_LOCK_HELD,
            LockError::NotYet { .. } => CORERING_ERROR_LOCK_NOT_YET,
            LockError::TimedOut => CORERING_ERROR_LOCK_TIMEOUT,
            LockError::NotHeld => CORERING_ERROR_NOT_HELD,
            LockError::WrongToken { .. } => CORERING_ERROR_WRONG_TOKEN,
            LockError::Expired => CORERING_ERROR_LEASE_EXPIRED,
            LockError::Fenced { .. } => CORERING_ERROR_FENCED,
            LockError::NoSession { .. } => CORERING_ERROR_NO_SESSION,
            LockError::WrongSecret { .. } => CORERING_ERROR_WRONG_SECRET,
            LockError::Deadlock { .. } => CORERING_ERROR_DEADLOCK,
            LockError::OtherPermits { .. } => CORERING_ERROR_OTHER_PERMITS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_of_the_engine_keeps_its_predicates() {
        let busy = Error::Busy { queue: "inbox", limit: 2 };
        let full = Error::NoSpace { path: "x".into() };
        let cause = crate::engine::Poisoned {
            shard: crate::engine::ShardId(0),
            stage: crate::engine::Stage::Sync,
            cause: "EIO".into(),
        };
        let id = crate::engine::SessionId(1);
        let token = crate::engine::FencingToken(1);
        let locks = [
            LockError::Held,
            LockError::NotYet { left_ms: 1 },
            LockError::TimedOut,
            LockError::NotHeld,
            LockError::WrongToken { current: token },
            LockError::Expired,
            LockError::Fenced { token, current: None },
            LockError::NoSession { id },
            LockError::WrongSecret { id },
            LockError::Deadlock { cycle: vec![id] },
            LockError::OtherPermits { permits: 1 },
        ];
        let plain = [busy, full, Error::Poisoned(cause.into()), Error::Closed, Error::Overflow, Error::NotAnInteger];
        let transactions = [
            TxError::Changed { key: b"k".as_slice().into() },
            TxError::RangeChanged,
            TxError::Kept { key: b"k".as_slice().into() },
            TxError::Wounded,
            TxError::Ended { how: "its commit was already requested" },
            TxError::TooOld { age_ms: 2, max_ms: 1 },
            TxError::TooLarge { what: "reads", used: 2, max: 1 },
            TxError::NoSavepoint { number: 1 },
            TxError::ReadOnly,
            TxError::Forgotten { past_ms: 1 },
        ];
        let refusals = locks.map(Error::Lock).into_iter().chain(transactions.map(Error::Tx));
        for error in plain.into_iter().chain(refusals) {
            let status = corering_status::from(&error);
            assert_eq!(status.is_retryable(), error.is_retryable(), "{status:?}");
            assert_eq!(status.may_have_committed(), error.may_have_committed(), "{status:?}");
        }
    }

    #[test]
    fn names_and_numbers_are_one_to_one() {
        for status in corering_status::ALL {
            assert_eq!(corering_status::from_number(status as i32), Some(status));
            assert_eq!(corering_status::ALL.iter().filter(|other| other.name() == status.name()).count(), 1);
        }
        assert_eq!(corering_status::from_number(-1000), None);
    }
}
