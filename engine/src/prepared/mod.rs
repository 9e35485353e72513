//! Prepared transactions: the participant's side of two-phase commit (docs/internals/prepared.md).
//!
//! A prepare stores a transaction's writes and reads in one record. Until a resolve applies or
//! discards the record, its keys are under *intents*. A call that meets an intent fails without
//! effect; the engine never waits for one.
//!
//! Leaves to `shard/prepared.rs`: building and applying a record.

mod intents;
pub(crate) mod record;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace};

pub use self::intents::IntentSet;
pub(crate) use self::intents::Intents;
#[doc(hidden)]
pub use self::record::Record;
use crate::{Guard, ScanRange, TransactionId};

/// Maximum length of a prepared transaction's name.
pub const NAME_LEN_MAX: usize = 255;
/// Maximum number of prepared transactions. A check for intents visits each of them.
pub const PREPARED_MAX: usize = 1024;
/// For this long after a resolve, a repeated one gets the same result, and the name cannot be used.
pub const OUTCOME_TTL_MS: u64 = 10 * 60 * 1000;

/// Starts the key under which a group stores its decision on a transaction over groups.
#[doc(hidden)]
pub const DECISION_PREFIX: &[u8] = b"decision/";

const HELD: &str = "a prepared transaction holds a key that this call uses";
/// The error of a call that meets an intent, outside a snapshot or transaction.
pub const INTENT_CONFLICT: Error = Error::Busy { queue: HELD, limit: 0 };

/// Returns whether the error is [`INTENT_CONFLICT`].
pub fn is_intent_conflict(error: &Error) -> bool {
    matches!(error, Error::Busy { queue: HELD, .. })
}

/// The arguments of [`Client::prepare`](crate::Client::prepare).
#[derive(Clone, Debug, Default)]
pub struct Prepare {
    /// Identifies the transaction until it is resolved.
    pub name: Vec<u8>,
    /// Stored for the coordinator. Unless it is empty, only
    /// [`Client::resolve`](crate::Client::resolve) ends the transaction.
    pub coordinator: Vec<u8>,
    /// Checked at the prepare. Their locks are not granted anew until the resolve.
    pub guards: Vec<Guard>,
}

impl Prepare {
    /// The prepare fills in the time and the number of writes.
    pub(crate) fn info(&self, transaction: Option<TransactionId>) -> PreparedInfo {
        let (name, coordinator) = (self.name.clone(), self.coordinator.clone());
        PreparedInfo { name, coordinator, transaction, prepared_ms: 0, writes: 0 }
    }
}

/// What must not change until a prepared transaction is resolved, besides the keys that it writes.
#[derive(Clone, Debug, Default)]
pub struct ReadSet {
    /// The keys that it has read.
    pub keys: Vec<(Keyspace, Vec<u8>)>,
    /// The ranges that it has scanned.
    pub ranges: Vec<ScanRange>,
    /// The earliest expiry of a value that the scans returned.
    pub ranges_expire: Expiry,
}

/// The coordinator's decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Apply the writes.
    Commit,
    /// Discard the writes.
    Rollback,
}

/// The result of [`Client::resolve`](crate::Client::resolve).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Resolved<T> {
    /// The commit that resolved the transaction. `None` after the rollback of an unknown name.
    pub version: Option<CommitTs>,
    /// The result of the caller's function, if this call resolved the transaction.
    pub value: Option<T>,
}

/// A prepared transaction, as [`Client::prepared`](crate::Client::prepared) lists it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PreparedInfo {
    /// See [`Prepare::name`].
    pub name: Vec<u8>,
    /// See [`Prepare::coordinator`].
    pub coordinator: Vec<u8>,
    /// Set if it was a [`Transaction`](crate::Transaction).
    pub transaction: Option<TransactionId>,
    /// The time of the prepare, in Unix milliseconds.
    pub prepared_ms: u64,
    /// The number of the program's keys and ranges that it writes.
    pub writes: u64,
}

impl PreparedInfo {
    /// For a transaction over groups: adds the writes of its other parts. The claim of its name and the
    /// decision are not the program's.
    #[doc(hidden)]
    pub fn count_writes_over_groups(&mut self, parts: &[PreparedInfo]) {
        let others = Vec::from_iter(parts.iter().filter(|it| it.transaction == self.transaction).map(|it| it.writes));
        self.writes = (self.writes + others.iter().sum::<u64>()).saturating_sub(1 + u64::from(!others.is_empty()));
    }
}

/// Checks the length of a prepared transaction's name.
pub fn check_name(name: &[u8]) -> Result<()> {
    match name.len() {
        1..=NAME_LEN_MAX => Ok(()),
        len => Err(Error::invalid(format!("a prepared transaction's name has 1 to {NAME_LEN_MAX} bytes, not {len}"))),
    }
}
