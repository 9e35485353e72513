//! Transaction errors.

use std::fmt;

/// Why a transaction failed. It had no effect and has ended, unless the variant says otherwise.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxError {
    /// A key in its read set changed before it could commit.
    Changed { key: Box<[u8]> },
    /// A range that it scanned has changed.
    RangeChanged,
    /// Another transaction holds a key lock on a key that it writes.
    Kept { key: Box<[u8]> },
    /// An older transaction took one of its key locks (wound-wait).
    Wounded,
    /// It had already ended.
    Ended { how: &'static str },
    /// It exceeded its timeout.
    TooOld { age_ms: u64, max_ms: u64 },
    /// It would exceed a size limit. It is still open, and the last call had no effect.
    TooLarge { what: &'static str, used: u64, max: u64 },
    /// The savepoint does not exist, or no longer does. The transaction is still open.
    NoSavepoint { number: u64 },
    /// A write in a read-only transaction. The transaction is still open.
    ReadOnly,
    /// The retention time of its commit outcome has passed. Whether it committed is unknown.
    Forgotten { past_ms: u64 },
}

impl TxError {
    /// Whether a retry of the transaction may succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(self, TxError::Changed { .. } | TxError::RangeChanged | TxError::Kept { .. } | TxError::Wounded)
    }

    /// The label value for metrics.
    pub fn word(&self) -> &'static str {
        match self {
            TxError::Changed { .. } => "changed",
            TxError::RangeChanged => "range_changed",
            TxError::Kept { .. } => "kept",
            TxError::Wounded => "wounded",
            TxError::Ended { .. } => "ended",
            TxError::TooOld { .. } => "too_old",
            TxError::TooLarge { .. } => "too_large",
            TxError::NoSavepoint { .. } => "no_savepoint",
            TxError::ReadOnly => "read_only",
            TxError::Forgotten { .. } => "forgotten",
        }
    }
}

impl fmt::Display for TxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TxError::Changed { key } => {
                write!(f, "the key \"{}\" was changed since the transaction read it; run it again", key.escape_ascii())
            }
            TxError::RangeChanged => f.write_str("a range was changed since the transaction scanned it; run it again"),
            TxError::Kept { key } => {
                write!(
                    f,
                    "another transaction has locked the key \"{}\" until it ends; run this one again",
                    key.escape_ascii()
                )
            }
            TxError::Wounded => {
                f.write_str("an older transaction took a key lock from this one to avoid a deadlock; run it again")
            }
            TxError::Ended { how } => write!(f, "the transaction has ended: {how}; begin another"),
            TxError::TooOld { age_ms, max_ms } => {
                write!(f, "the transaction was open for {age_ms} ms; at most {max_ms} are allowed; it had no effect")
            }
            TxError::TooLarge { what, used, max } => {
                write!(f, "the transaction has {used} {what}; at most {max} are allowed; split it")
            }
            TxError::NoSavepoint { number } => {
                write!(f, "savepoint {number} is not in this transaction, or was discarded by a rollback")
            }
            TxError::ReadOnly => f.write_str("the transaction is read only"),
            TxError::Forgotten { past_ms } => write!(
                f,
                "the outcome of this transaction expired {past_ms} ms ago; whether it committed is no longer known"
            ),
        }
    }
}
