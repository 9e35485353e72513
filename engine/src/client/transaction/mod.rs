//! Atomic transactions over any keys (docs/transactions.md).
//!
//! Guards: a transaction reads one consistent state, with all earlier acknowledged writes and
//! nothing that a crash could undo. Its writes are buffered until the commit, which takes effect
//! only if its reads are still valid.

pub(super) mod cursor;
mod emptied;
mod parts;
mod range_deletes;
mod reads;
mod savepoints;
mod updates;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, ShardId};
use corering_base::options::{BATCH_BYTES_MAX, Durability};
use corering_base::pending::Pending;
use corering_lsm::range::Range;
use corering_txn::lock::Guard;
use corering_txn::{TxError, TxNumber, TxStatus};

pub use self::updates::UpdateResults;

use self::updates::DeferredOps;
use super::commit::{DeferredCommit, FirstPhase, PreparedCommit, Validation};
use super::range_set::RangeSet;
use super::{Client, Snapshot, WriteOptions};
use crate::prepared::Prepare;
use crate::receipts::RequestId;
use crate::shard::tx::TxWrite;

/// Maximum number of keys and ranges that a transaction may read. This keeps validation quick.
const READS_MAX: usize = 1 << 20;
/// Maximum total bytes of the keys read.
const READ_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// Maximum bytes of writes, including the undo data of savepoints. It leaves space for the commit
/// outcome record.
const WRITE_BYTES_MAX: usize = BATCH_BYTES_MAX - 256;
const GUARDS_MAX: usize = 1000;
const SAVEPOINTS_MAX: usize = 10_000;

/// The isolation level of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Isolation {
    /// Transactions appear to run one at a time, in an order that is consistent with real time.
    #[default]
    StrictSerializable,
    /// Snapshot isolation: the transaction reads one snapshot, and commits only if the keys that it
    /// writes are unchanged since. Write skew is possible: two transactions that read each other's
    /// keys may both commit.
    Snapshot,
}

/// Options for [`Client::begin`] and [`Client::transact`].
#[derive(Clone, Debug)]
pub struct TransactionOptions {
    /// The isolation level. Default: [`Isolation::StrictSerializable`].
    pub isolation: Isolation,
    /// The durability level. With `None` the engine's level applies. A cross-shard commit is always
    /// durable when it is acknowledged.
    pub durability: Option<Durability>,
    /// Refuse writes. A read-only transaction never waits for another and is never aborted by
    /// another, but its timeout still applies.
    pub read_only: bool,
    /// The transaction is aborted once it has been open for this long. Must not be zero. Default:
    /// 60 seconds.
    pub timeout: Duration,
    /// How long after the commit [`Client::fate`] can report its outcome. Zero disables this and
    /// saves a write. Default: 10 minutes.
    pub remember: Duration,
    /// For a retry, the [`Transaction::number`] of the previous attempt. The retry keeps that age,
    /// and the older transaction wins a conflict.
    pub again: Option<TxNumber>,
}

impl Default for TransactionOptions {
    fn default() -> TransactionOptions {
        TransactionOptions {
            isolation: Isolation::StrictSerializable,
            durability: None,
            read_only: false,
            timeout: Duration::from_secs(60),
            remember: Duration::from_secs(600),
            again: None,
        }
    }
}

/// The unique id of a transaction, for [`Client::fate`].
///
/// Its upper 48 bits are the Unix time in milliseconds until which the outcome is at least
/// available. The other 80 bits are random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TransactionId(pub u128);

const RANDOM_BITS: u32 = 80;
/// After a set-back of the clock by up to this, outcomes are kept that much longer. After a larger one, a
/// missing outcome proves nothing.
const SET_BACK_MS_MAX: u64 = 24 * 3_600_000;

impl TransactionId {
    #[doc(hidden)]
    pub fn new(until_ms: u64, random: impl Fn() -> u64) -> TransactionId {
        let random = u128::from(random()) << 64 | u128::from(random());
        let until = u128::from(until_ms.min((1 << (128 - RANDOM_BITS)) - 1));
        TransactionId(until << RANDOM_BITS | random >> (128 - RANDOM_BITS))
    }

    /// Returns a time in Unix milliseconds. Before it, a missing outcome record proves that the
    /// transaction did not commit.
    pub fn until_ms(self) -> u64 {
        (self.0 >> RANDOM_BITS) as u64
    }
}

impl std::fmt::Display for TransactionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A point in a transaction to which its writes can be rolled back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Savepoint(pub u64);

/// A transaction's resource usage and limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Usage {
    /// Bytes of buffered writes, including the undo data of savepoints.
    pub write_bytes: u64,
    /// The limit of `write_bytes`.
    pub write_bytes_max: u64,
    /// Number of keys and ranges read.
    pub reads: u64,
    /// The limit of `reads`.
    pub reads_max: u64,
    /// Milliseconds since the transaction began.
    pub age_ms: u64,
    /// The timeout in milliseconds.
    pub age_ms_max: u64,
}

pub(super) type Key = (Keyspace, Vec<u8>);

/// An open transaction; see [`Client::begin`] and [`Client::transact`]. Dropping it rolls it back.
///
/// Reads see one snapshot and the transaction's own writes. Writes are buffered until
/// [`Transaction::commit`]. Conflicts, timeouts and exceeded limits are reported as [`Error::Tx`].
pub struct Transaction {
    client: Client,
    id: TransactionId,
    status: Arc<TxStatus>,
    options: TransactionOptions,
    begun_ms: u64,
    /// The snapshot, taken at the first read.
    view: Option<Arc<Snapshot>>,
    /// The version of each key read, or `None` if it had no value.
    reads: BTreeMap<Key, Option<CommitTs>>,
    scans: Vec<Range>,
    /// The earliest expiry of any value that a scan returned.
    expires: Expiry,
    writes: BTreeMap<Key, TxWrite>,
    deferred: DeferredOps,
    deleted_ranges: range_deletes::DeletedRanges,
    emptied: emptied::EmptiedRanges,
    /// Created on first use.
    results: Option<UpdateResults>,
    /// Total bytes of the keys in `reads`.
    read_bytes: usize,
    write_bytes: usize,
    /// Each savepoint, with the undo data of the writes between it and the next one.
    savepoints: Vec<(Savepoint, Undo)>,
    /// Total bytes of undo data.
    undo_bytes: usize,
    next_savepoint: u64,
    guards: Vec<Guard>,
    /// The keys that are locked until the transaction ends, and their shards.
    locked: BTreeSet<Key>,
    lock_shards: BTreeSet<ShardId>,
    ended: Option<&'static str>,
}

impl Client {
    /// Begins a transaction. [`Client::transact`] also commits it and retries after conflicts.
    ///
    /// Fails with [`Error::InvalidArgument`] if the timeout is zero.
    pub fn begin(&self, options: TransactionOptions) -> Result<Transaction> {
        self.check_open()?;
        if options.timeout.is_zero() {
            return Err(Error::invalid("a transaction's timeout must be at least 1 ms"));
        }
        let remember_ms = options.remember.as_millis().try_into().unwrap_or(u64::MAX);
        let now = self.shared.clock.now();
        let from_ms = Some(now.latest_ms()).filter(|latest| latest - now.unix_ms <= SET_BACK_MS_MAX);
        let id = TransactionId::new(from_ms.unwrap_or(now.unix_ms).saturating_add(remember_ms), &self.shared.random);
        let begun_ms = self.now_ms();
        let deadline_ms = begun_ms.saturating_add(options.timeout.as_millis().try_into().unwrap_or(u64::MAX));
        let status = self.shared.transactions.begin(options.again, begun_ms, deadline_ms)?;
        Ok(Transaction {
            client: self.clone(),
            id,
            status,
            options,
            begun_ms,
            view: None,
            reads: BTreeMap::new(),
            scans: Vec::new(),
            expires: Expiry::NEVER,
            writes: BTreeMap::new(),
            deferred: DeferredOps::default(),
            deleted_ranges: Default::default(),
            emptied: Default::default(),
            results: None,
            read_bytes: 0,
            write_bytes: 0,
            savepoints: Vec::new(),
            undo_bytes: 0,
            next_savepoint: 1,
            guards: Vec::new(),
            locked: BTreeSet::new(),
            lock_shards: BTreeSet::new(),
            ended: None,
        })
    }
}

impl Transaction {
    /// Returns the id with which [`Client::fate`] looks up the outcome.
    pub fn id(&self) -> TransactionId {
        self.id
    }

    /// Returns the number to pass as [`TransactionOptions::again`] when retrying.
    pub fn number(&self) -> TxNumber {
        self.status.number
    }

    /// Adds a guard: the commit takes effect only if the guard's fencing token holds its lock at
    /// that moment. A transaction can have up to 1000 guards.
    pub fn guard(&mut self, guard: Guard) -> Result<()> {
        self.check()?;
        corering_txn::lock::check_name(&guard.name)?;
        check_limit("guards", self.guards.len() + 1, GUARDS_MAX)?;
        self.guards.push(guard);
        Ok(())
    }

    /// Returns the current resource usage and limits.
    pub fn usage(&self) -> Usage {
        Usage {
            write_bytes: (self.write_bytes + self.deferred.bytes + self.undo_bytes) as u64,
            write_bytes_max: WRITE_BYTES_MAX as u64,
            reads: (self.reads.len() + self.scans.len()) as u64,
            reads_max: READS_MAX as u64,
            age_ms: self.age_ms(),
            age_ms_max: self.options.timeout.as_millis() as u64,
        }
    }

    /// Commits and ends the transaction. The result is the commit number, or zero if nothing was
    /// written. It is ready once the commit is durable and visible on all shards.
    ///
    /// # Errors
    ///
    /// If [`Error::may_have_committed`] holds, the outcome is unknown until the database is
    /// reopened. Any other error means that the transaction had no effect.
    pub fn commit(&mut self) -> Pending<CommitTs> {
        self.commit_for(None)
    }

    /// Like [`Transaction::commit`]. A commit that writes includes a receipt for `request`, with the
    /// results of the blind updates.
    pub fn commit_for(&mut self, request: Option<RequestId>) -> Pending<CommitTs> {
        self.finish(request, None)
    }

    /// The first phase of a two-phase commit: validates the transaction, stores it durably under
    /// `name`, and ends it. Its keys are held, also over restarts, until [`Client::commit_prepared`] or
    /// [`Client::rollback_prepared`].
    ///
    /// It fails as a commit does, or with the [refusal](Error::refusal) `WrongState` if the name is in
    /// use.
    pub fn prepare(&mut self, name: impl AsRef<[u8]>) -> Pending<()> {
        self.prepare_for(name.as_ref(), None).then(|_| Ok(()))
    }

    /// Like [`Transaction::prepare`], with a receipt as [`Transaction::commit_for`] writes it. The result
    /// is the commit number of the prepared record.
    pub fn prepare_for(&mut self, name: &[u8], request: Option<RequestId>) -> Pending<CommitTs> {
        if let Err(error) = self.client.check_two_phase(name) {
            return Pending::ready(self.rollback().and(Err(error)));
        }
        let prepare = Prepare { name: name.to_vec(), coordinator: Vec::new(), guards: self.guards.clone() };
        let dropped = Arc::clone(&self.client.shared.dropped_keyspaces);
        self.options.durability = Some(Durability::Sync);
        self.finish(request, Some(Box::new(FirstPhase { prepare, id: self.id, dropped })))
    }

    fn finish(&mut self, request: Option<RequestId>, first_phase: Option<Box<FirstPhase>>) -> Pending<CommitTs> {
        if let Err(error) = self.check() {
            return Pending::ready(Err(error));
        }
        let prepares = first_phase.is_some();
        self.ended = Some(if prepares { PREPARED } else { COMMITTED });
        if !prepares
            && self.writes.is_empty()
            && self.deferred.is_empty()
            && self.locked.is_empty()
            && self.guards.is_empty()
        {
            // It read one consistent snapshot, so there is nothing to validate.
            self.client.shared.transactions.ended(self.status.number, Ok(()));
            self.release_key_locks();
            return Pending::ready(Ok(CommitTs::ZERO));
        }
        let guards = std::mem::take(&mut self.guards);
        let deferred = (!self.deferred.is_empty()).then(|| {
            let ops = self.take_deferred();
            Box::new(DeferredCommit::new(&self.client, ops, self.results.get_or_insert_default().clone()))
        });
        let mut writes = std::mem::take(&mut self.writes);
        if (!writes.is_empty() || deferred.is_some()) && !self.options.remember.is_zero() {
            self.client.add_outcome_record(self.id, self.options.remember, &mut writes, deferred.as_deref());
        }
        let prepared = PreparedCommit {
            request: request.filter(|_| prepares || !writes.is_empty() || deferred.is_some()).map(Box::new),
            first_phase,
            validation: Validation {
                isolation: self.options.isolation,
                view: self.view.take(),
                reads: std::mem::take(&mut self.reads),
                scanned: match self.options.isolation {
                    Isolation::Snapshot => RangeSet::new(self.scans.iter()),
                    Isolation::StrictSerializable => RangeSet::default(),
                },
                scans: std::mem::take(&mut self.scans),
                expires: self.expires,
                locked: std::mem::take(&mut self.locked),
                status: Arc::clone(&self.status),
            },
            writes,
            deferred,
            shards: std::mem::take(&mut self.lock_shards),
        };
        self.client.commit(prepared, guards, WriteOptions { durability: self.options.durability, ..Default::default() })
    }

    /// Ends the transaction and discards its writes. Fails with [`TxError::Ended`] if it has
    /// already ended.
    pub fn rollback(&mut self) -> Result<()> {
        if let Some(how) = self.ended {
            return Err(Error::Tx(TxError::Ended { how }));
        }
        self.end("it was rolled back");
        self.client.shared.transactions.rolled_back(self.status.number);
        Ok(())
    }

    /// Fails if the transaction has ended or must abort. Other operations check this first.
    pub fn check_open(&mut self) -> Result<()> {
        self.check()
    }

    /// Returns whether the transaction has not yet been committed, rolled back or aborted.
    pub fn is_open(&self) -> bool {
        self.ended.is_none()
    }

    /// Returns whether [`Transaction::commit`] or [`Transaction::prepare`] was called. Only that
    /// call's result says whether it succeeded.
    pub fn was_committed(&self) -> bool {
        matches!(self.ended, Some(COMMITTED | PREPARED))
    }

    // -- internals

    fn end(&mut self, how: &'static str) {
        self.ended = Some(how);
        self.view = None;
        self.reads.clear();
        self.writes.clear();
        self.deferred = DeferredOps::default();
        self.savepoints.clear();
        self.release_key_locks();
    }

    /// Releases all key locks.
    fn release_key_locks(&mut self) {
        // Lock requests that are still in an inbox now lock nothing. The release therefore need not
        // queue behind them, which matters because a full inbox may be waiting for this thread.
        self.status.end();
        for shard in std::mem::take(&mut self.lock_shards) {
            self.client.shared.shards[shard.index()].with_core(|core| core.release_key_locks(self.status.number));
        }
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.client.shared.clock.wall_ms()
    }

    fn age_ms(&self) -> u64 {
        self.client.now_ms().saturating_sub(self.begun_ms)
    }

    fn check(&mut self) -> Result<()> {
        self.client.check_open()?;
        if let Some(how) = self.ended {
            return Err(Error::Tx(TxError::Ended { how }));
        }
        let (age_ms, max_ms) = (self.age_ms(), self.options.timeout.as_millis() as u64);
        // A waiter takes the key locks at the timeout. A retry would only lose them again.
        let is_wounded = self.status.is_wounded();
        if age_ms > max_ms || is_wounded && age_ms == max_ms {
            Err(self.abort(TxError::TooOld { age_ms, max_ms }, "it exceeded its timeout"))
        } else if is_wounded {
            Err(self.abort(TxError::Wounded, "an older transaction needed its keys"))
        } else {
            Ok(())
        }
    }

    /// Ends the transaction with an error.
    fn abort(&mut self, tx_error: TxError, how: &'static str) -> Error {
        self.end(how);
        let error = Error::Tx(tx_error);
        self.client.shared.transactions.ended(self.status.number, Err(&error));
        error
    }
}

/// The end reason of a transaction whose commit was requested.
const COMMITTED: &str = "its commit was already requested";
const PREPARED: &str = "its prepare was already requested";

/// The undo data of a savepoint: the previous buffered write of each key, or `None` if there was
/// none.
type Undo = BTreeMap<Key, Option<TxWrite>>;

fn check_limit(what: &'static str, used: usize, max: usize) -> Result<()> {
    if used <= max {
        return Ok(());
    }
    Err(Error::Tx(TxError::TooLarge { what, used: used as u64, max: max as u64 }))
}

impl Drop for Transaction {
    fn drop(&mut self) {
        let _ = self.rollback();
    }
}
