//! Transaction commit: validation, the retry loop, and the lookup of commit outcomes.
//!
//! Guards: a commit takes effect only if the transaction's reads are still valid at that moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Kind, ShardId};
use corering_base::pending::{Completer, Pending};
use corering_format::commit_outcome::{COMMIT_OUTCOMES, TAGS, outcome_key, tag_of};
use corering_lsm::range::Range;
use corering_txn::lock::Guard;
use corering_txn::stats::Transactions;
use corering_txn::{TxError, TxNumber, TxStatus};

use super::range_set::RangeSet;
use super::transaction::{Key, TransactionId, UpdateResults};
use super::{Client, Isolation, Keys, Snapshot, Transaction, TransactionOptions, WriteOptions};
use crate::ScanRange;
use crate::prepared::{Prepare, ReadSet};
use crate::receipts::{Receipt, RequestId};
use crate::shard::cross_shard::{CrossShardOp, CrossShardProgram, ReadScope};
use crate::shard::deferred::Deferred;
use crate::shard::dropped_keyspaces::DroppedKeyspaces;
use crate::shard::tx::TxWrite;
use crate::shard::{Tx, UpdateResult};

/// The random backoff of [`Client::transact`] is below a bound that starts here and doubles with
/// each attempt, up to `BACKOFF_MAX`.
const BACKOFF_FIRST: Duration = Duration::from_micros(50);
const BACKOFF_MAX: Duration = Duration::from_millis(5);

/// The outcome of a transaction; see [`Client::fate`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// The transaction committed with this commit number.
    Committed(CommitTs),
    /// The transaction did not commit, or wrote nothing.
    NotCommitted,
}

/// The conditions that are validated at commit.
pub(super) struct Validation {
    pub isolation: Isolation,
    pub view: Option<Arc<Snapshot>>,
    pub reads: BTreeMap<Key, Option<CommitTs>>,
    pub scans: Vec<Range>,
    /// The union of `scans` under snapshot isolation, which checks only the keys that are written too.
    pub scanned: RangeSet,
    pub expires: Expiry,
    pub locked: BTreeSet<Key>,
    pub status: Arc<TxStatus>,
}

/// A transaction that is ready to commit.
pub(super) struct PreparedCommit {
    pub validation: Validation,
    pub writes: BTreeMap<Key, TxWrite>,
    pub deferred: Option<Box<DeferredCommit>>,
    /// The shards on which it holds key locks.
    pub shards: BTreeSet<ShardId>,
    pub request: Option<Box<RequestId>>,
    pub first_phase: Option<Box<FirstPhase>>,
}

/// Makes a commit store a prepared record instead of its writes.
pub(super) struct FirstPhase {
    pub prepare: Prepare,
    pub id: TransactionId,
    pub dropped: Arc<DroppedKeyspaces>,
}

/// The deferred operations of a commit. They precede its buffered writes.
pub(super) struct DeferredCommit {
    ops: Vec<Deferred>,
    shards: BTreeSet<ShardId>,
    /// The keys that are validated like those of buffered writes.
    written: BTreeSet<Key>,
    /// The keys that the transaction only updates, and has not read.
    blind: BTreeSet<Key>,
    /// The parts of [`Validation::scanned`] that it deletes by range.
    deleted_scans: Vec<Range>,
    /// The results of the latest execution.
    results: Vec<UpdateResult>,
    receiver: UpdateResults,
}

impl DeferredCommit {
    pub fn new(client: &Client, ops: Vec<Deferred>, receiver: UpdateResults) -> DeferredCommit {
        let mut shards = BTreeSet::new();
        ops.iter().for_each(|op| op.add_shards(&client.shared.ring, &mut shards));
        DeferredCommit {
            ops,
            shards,
            written: BTreeSet::new(),
            blind: BTreeSet::new(),
            deleted_scans: Vec::new(),
            results: Vec::new(),
            receiver,
        }
    }

    fn classify_keys(&mut self, validation: &Validation) {
        for op in &self.ops {
            let Some(key) = op.key().map(|(keyspace, key)| (keyspace, key.to_vec())) else { continue };
            let is_blind = !op.overwrites() && !validation.has_read(&key);
            if is_blind { &mut self.blind } else { &mut self.written }.insert(key);
        }
        if validation.isolation == Isolation::Snapshot {
            let ranges =
                self.ops.iter().filter_map(|op| if let Deferred::DeleteRange(it) = op { Some(it) } else { None });
            let deleted = RangeSet::new(ranges);
            self.written.extend(validation.reads.keys().filter(|key| deleted.contains(key.0, &key.1)).cloned());
            self.deleted_scans = deleted.intersection(&validation.scanned);
        }
    }

    /// Checks the key locks of the blind updates by the wound-wait rule. A younger holder loses:
    /// its commit finds that the key has changed.
    ///
    /// The conflict is not recorded. Otherwise the retry would lock the key and make every other
    /// blind update conflict in turn. The retry keeps its age, so it eventually wins.
    fn check_locks(&self, tx: &Tx<'_>, number: TxNumber) -> Result<()> {
        for (keyspace, key) in &self.blind {
            if tx.is_locked_by_older(*keyspace, key, number)? {
                return Err(Error::Tx(TxError::Kept { key: key[..].into() }));
            }
        }
        Ok(())
    }

    fn resolve(&mut self, tx: &mut Tx<'_>) -> Result<()> {
        self.results.clear();
        for op in &self.ops {
            self.results.extend(op.resolve(tx, None)?);
        }
        Ok(())
    }
}

impl Validation {
    fn has_read(&self, key: &Key) -> bool {
        self.reads.contains_key(key) || self.scanned.contains(key.0, &key.1)
    }

    fn run<'k>(&self, tx: &Tx<'_>, written: impl Iterator<Item = &'k Key>) -> Result<()> {
        let fail = |error| Err(Error::Tx(error));
        if self.status.is_wounded() {
            return fail(TxError::Wounded);
        }
        if !planted(Canary::SkipReadCheck) {
            self.check_reads(tx)?;
        }
        for key @ (keyspace, name) in written {
            if tx.is_locked_by_other(*keyspace, name, self.status.number)? {
                return fail(TxError::Kept { key: name[..].into() });
            }
            // A lock gives a get the latest value, but a scan still shows that of the snapshot.
            let is_scanned = || self.scanned.contains(*keyspace, name);
            if self.has_changed(tx, key)? && (!self.locked.contains(key) || is_scanned()) {
                return fail(TxError::Changed { key: name[..].into() });
            }
        }
        Ok(())
    }

    /// Records the conflicting keys, which the next attempt locks first.
    fn record_conflicts<'k>(&self, tx: &Tx<'_>, written: impl Iterator<Item = &'k Key>) -> Result<()> {
        let is_locked = |(keyspace, name): &Key| tx.is_locked_by_other(*keyspace, name, self.status.number);
        for (key, seen) in self.checked_reads() {
            if !is_read_current(tx, key, seen)? || is_locked(key)? {
                self.status.record_conflict(key.0, &key.1);
            }
        }
        for key in written {
            if is_locked(key)? || self.has_changed(tx, key)? {
                self.status.record_conflict(key.0, &key.1);
            }
        }
        Ok(())
    }

    /// Returns the reads that must be validated.
    fn checked_reads(&self) -> impl Iterator<Item = (&Key, &Option<CommitTs>)> {
        let all = self.isolation == Isolation::StrictSerializable;
        self.reads.iter().filter(move |(key, _)| all || self.locked.contains(key))
    }

    /// Returns whether the key was written after the transaction's snapshot, or was read and has
    /// expired since. Only snapshot isolation checks this.
    fn has_changed(&self, tx: &Tx<'_>, key @ (keyspace, name): &Key) -> Result<bool> {
        let (Isolation::Snapshot, Some(view)) = (self.isolation, &self.view) else { return Ok(false) };
        Ok(tx.last_change(*keyspace, name)? > view.read_ts(tx.shard_of(name))
            || self.has_read(key) && tx.has_expired_since(*keyspace, name, view.now(tx.shard_of(name)).unix_ms)?)
    }

    fn check_ranges(&self, tx: &Tx<'_>, ranges: &[Range]) -> Result<()> {
        let since = |shard| self.view.as_ref().map_or(CommitTs::MAX, |view| view.read_ts(shard));
        for range in ranges {
            if tx.has_changed(range, since)? {
                return Err(Error::Tx(TxError::RangeChanged));
            }
        }
        Ok(())
    }

    /// Checks that all reads and scans would return the same results now.
    pub(super) fn check_reads(&self, tx: &Tx<'_>) -> Result<()> {
        let fail = |error| Err(Error::Tx(error));
        for (key, seen) in self.checked_reads() {
            if !is_read_current(tx, key, seen)? {
                return fail(TxError::Changed { key: key.1[..].into() });
            }
        }
        if self.isolation == Isolation::StrictSerializable {
            self.check_ranges(tx, &self.scans)?;
            if self.expires.is_past(tx.now_ms()) {
                return fail(TxError::RangeChanged);
            }
            tx.depend_on_expiry(None, self.expires);
        }
        Ok(())
    }
}

fn is_read_current(tx: &Tx<'_>, (keyspace, name): &Key, seen: &Option<CommitTs>) -> Result<bool> {
    Ok(tx.stored(*keyspace, name)?.map(|value| value.version) == *seen)
}

struct CommitProgram {
    validation: Validation,
    writes: BTreeMap<Key, TxWrite>,
    deferred: Option<Box<DeferredCommit>>,
    transactions: Arc<Transactions>,
    completer: Completer<CommitTs>,
    writer_tag: u64,
    request: Option<Box<RequestId>>,
    first_phase: Option<Box<FirstPhase>>,
}

impl CommitProgram {
    /// What the validation and the deferred operations depend on.
    fn read_set(&self) -> ReadSet {
        let mut reads = ReadSet::default();
        reads.keys.extend(self.validation.checked_reads().map(|(key, _)| key.clone()));
        for op in self.deferred.iter().flat_map(|deferred| &deferred.ops) {
            let key = op.named_key();
            reads.keys.extend(key.map(|(keyspace, key)| (keyspace, key.to_vec())));
        }
        if self.validation.isolation == Isolation::StrictSerializable {
            for Range { keyspace, lower, upper, .. } in self.validation.scans.iter().cloned() {
                reads.ranges.push(ScanRange { keyspace, lower, upper, reverse: false });
            }
            reads.ranges_expire = self.validation.expires;
        }
        reads
    }
}

impl CrossShardProgram for CommitProgram {
    fn run(&mut self, tx: &mut Tx<'_>) -> Result<()> {
        tx.set_writer_tag(self.writer_tag);
        tx.is_transaction = true;
        let written = self.writes.keys().chain(self.deferred.iter().flat_map(|deferred| &deferred.written));
        if let Err(conflict) = self.validation.run(tx, written.clone()) {
            if let Err(error) = self.validation.record_conflicts(tx, written.clone()) {
                tracing::debug!(%error, "cannot determine the conflicting keys of a transaction");
            }
            // Once the conflict is reported, an immediate retry must see the conflicting writes.
            if self.validation.scans.is_empty() {
                let keys = self.validation.reads.keys().chain(written);
                tx.set_conflicting_keys(keys.map(|(keyspace, key)| (*keyspace, &key[..])));
            }
            return Err(conflict);
        }
        if let Some(deferred) = &mut self.deferred {
            self.validation.check_ranges(tx, &deferred.deleted_scans)?;
            deferred.check_locks(tx, self.validation.status.number)?;
            deferred.resolve(tx)?;
        }
        self.writes.iter().try_for_each(|((keyspace, key), write)| tx.apply_buffered(*keyspace, key, write))?;
        if let Some(phase) = &self.first_phase {
            tx.prepare(phase.prepare.info(Some(phase.id)), &phase.prepare.guards, self.read_set(), &phase.dropped)?;
        }
        if let Some(request) = &self.request {
            let results = self.deferred.as_ref().map_or(&[][..], |deferred| &deferred.results);
            tx.put_receipt(&Receipt::of_updates(**request, results));
        }
        Ok(())
    }

    fn done(self: Box<Self>, result: Result<CommitTs>) {
        // Release its key locks, in case the commit never reached its shards.
        self.validation.status.end();
        self.transactions.ended(self.validation.status.number, result.as_ref().map(drop));
        if let (Ok(_), Some(deferred)) = (&result, self.deferred) {
            deferred.receiver.publish(deferred.results);
        }
        self.completer.complete(result);
    }
}

impl Client {
    pub(super) fn commit(
        &self,
        prepared: PreparedCommit,
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Pending<CommitTs> {
        let PreparedCommit { validation, writes, mut deferred, mut shards, request, first_phase } = prepared;
        if let Some(deferred) = &mut deferred {
            deferred.classify_keys(&validation);
            shards.append(&mut deferred.shards);
        }
        // Deferred operations read the latest state, which may not be durable yet.
        let reads = if deferred.is_some() { ReadScope::Latest } else { ReadScope::Visible };
        let read = validation.checked_reads().map(|(key, _)| key);
        shards.extend(read.chain(writes.keys()).map(|(_, key)| self.shard_of(key)));
        if first_phase.is_some()
            || validation.isolation == Isolation::StrictSerializable && !validation.scans.is_empty()
        {
            shards.extend(self.shards_of_keys(Keys::All).unwrap_or_default());
        }
        let guards = match self.route_guards(guards) {
            Ok(guards) => guards,
            Err(error) => return Pending::ready(Err(error)),
        };
        let shards: Vec<ShardId> = shards.into_iter().collect();
        let (completer, mut result) = self.cross_shard_pending(&shards, &guards);
        let releases_locks_of = Some(validation.status.number);
        let transactions = Arc::clone(&self.shared.transactions);
        let program = Box::new(CommitProgram {
            validation,
            writes,
            deferred,
            transactions,
            completer,
            writer_tag: self.writer_tag,
            request,
            first_phase,
        });
        let level = self.level_of(options.durability);
        result.will_retry =
            !self.try_execute(CrossShardOp { key_shards: shards, guards, program, level, reads, releases_locks_of });
        result
    }

    /// Adds the record of the transaction's commit outcome to its writes.
    pub(super) fn add_outcome_record(
        &self,
        id: TransactionId,
        time: Duration,
        writes: &mut BTreeMap<Key, TxWrite>,
        deferred: Option<&DeferredCommit>,
    ) {
        // Prefer a shard that it already writes to, if one has a tag. Otherwise this adds a shard.
        let updated = deferred.into_iter().flat_map(|deferred| deferred.shards.iter().copied());
        let mut shards = writes.keys().map(|(_, key)| self.shard_of(key)).chain(updated);
        let tag = shards.find_map(|shard| tag_of(&self.shared.ring, shard)).unwrap_or(0);
        let until = self.shared.clock.wall_ms().saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        // The clock may have been set back since the transaction began.
        let until = until.max(id.until_ms());
        let outcome = TxWrite::Put { value: Vec::new(), kind: Kind::BYTES, expiry: Expiry::at_ms(until), owner: None };
        writes.insert((COMMIT_OUTCOMES, outcome_key(tag, id.0).to_vec()), outcome);
    }

    /// Looks up the outcome of a transaction whose commit result was lost, even across a restart.
    /// The transaction must no longer be in progress.
    ///
    /// Fails with [`TxError::Forgotten`] if there is no record of it and
    /// [`TransactionOptions::remember`] has passed.
    pub fn fate(&self, id: TransactionId) -> Pending<Fate> {
        let client = self.clone();
        self.fence().then(move |()| {
            for tag in 0..TAGS {
                if let Some(outcome) = client.get(COMMIT_OUTCOMES, &outcome_key(tag, id.0))? {
                    return Ok(Fate::Committed(outcome.version));
                }
            }
            match client.shared.clock.now().latest_ms().checked_sub(id.until_ms()) {
                Some(past_ms) => Err(Error::Tx(TxError::Forgotten { past_ms })),
                None => Ok(Fate::NotCommitted),
            }
        })
    }

    pub(crate) fn receipt_tags(&self) -> impl Iterator<Item = &crate::receipts::Tag> {
        self.shared.shards.iter().map(|handle| handle.view.services.receipt_tag(&self.shared.ring, handle.view.id))
    }

    /// Runs `f` in a transaction and commits it, retrying after conflicts. Returns the result of
    /// `f` and the commit number. Blocks, also for the backoff between attempts.
    ///
    /// Only errors for which [`Error::is_lost_race`] holds are retried. An error that
    /// [`Error::may_have_committed`] is returned, and so is any error after `f` has called `commit`
    /// itself. The writes are therefore never applied twice.
    pub fn transact<T>(
        &self,
        options: TransactionOptions,
        mut f: impl FnMut(&mut Transaction) -> Result<T>,
    ) -> Result<(T, CommitTs)> {
        let mut options = options;
        let mut attempt = 0;
        loop {
            let mut transaction = self.begin(options.clone())?;
            options.again = Some(transaction.number());
            let value = transaction.wait_turn().and_then(|()| f(&mut transaction));
            // If `f` called `commit`, its writes may have taken effect and must not be repeated.
            let committed_by_f = transaction.was_committed();
            let done = value.and_then(|value| Ok((value, transaction.commit().wait()?)));
            match done {
                Err(error) if error.is_lost_race() && !committed_by_f => {
                    drop(transaction);
                    self.shared.clock.pause(self.pause(options.again, attempt));
                    attempt += 1;
                }
                done => return done,
            }
        }
    }

    /// Returns the backoff before the next attempt of a transaction that has failed `attempt` times
    /// before. It is zero if that attempt will wait for its conflicting keys instead
    /// ([`Transaction::turn`]).
    pub fn pause(&self, number: Option<TxNumber>, attempt: u32) -> Duration {
        if number.is_some_and(|number| self.shared.transactions.has_conflict_keys(number)) {
            return Duration::ZERO;
        }
        let bound = BACKOFF_FIRST.saturating_mul(1 << attempt.min(16)).min(BACKOFF_MAX);
        let nanos = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX).max(1);
        Duration::from_nanos((self.shared.random)() % nanos)
    }
}
