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
use corering_format::fate::{FATES, TAGS, fate_key, tag_of};
use corering_lsm::range::Range;
use corering_txn::lock::Guard;
use corering_txn::stats::Transactions;
use corering_txn::{TxError, TxLife, TxNumber};

use super::transaction::{Key, TransactionId};
use super::{Client, Isolation, Keys, Snapshot, Transaction, TransactionOptions, WriteOptions};
use crate::shard::joint::{Joint, JointProgram, Reads};
use crate::shard::tx::TxWrite;
use crate::shard::{Request, Tx};

/// The random backoff of [`Client::transact`] is below a bound that starts here and doubles with
/// each attempt, up to `BACKOFF_MAX`.
const PAUSE_FIRST: Duration = Duration::from_micros(50);
const PAUSE_MAX: Duration = Duration::from_millis(5);

/// The outcome of a transaction; see [`Client::fate`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// The transaction committed with this commit number.
    Committed(CommitTs),
    /// The transaction did not commit, or wrote nothing.
    NotCommitted,
}

/// The conditions that are validated at commit.
pub(super) struct Check {
    pub isolation: Isolation,
    pub view: Option<Arc<Snapshot>>,
    pub reads: BTreeMap<Key, Option<CommitTs>>,
    pub scans: Vec<Range>,
    pub expires: Expiry,
    pub kept: BTreeSet<Key>,
    pub life: Arc<TxLife>,
}

/// A transaction that is ready to commit.
pub(super) struct Attempted {
    pub check: Check,
    pub writes: BTreeMap<Key, TxWrite>,
    /// The shards on which it holds key locks.
    pub places: BTreeSet<ShardId>,
}

impl Check {
    fn run(&self, tx: &Tx<'_>, writes: &BTreeMap<Key, TxWrite>) -> Result<()> {
        let refuse = |refusal| Err(Error::Tx(refusal));
        if self.life.is_wounded() {
            return refuse(TxError::Wounded);
        }
        if !planted(Canary::SkipReadCheck) {
            self.check_reads(tx)?;
        }
        for key @ (keyspace, name) in writes.keys() {
            if tx.is_kept_by_other(*keyspace, name, self.life.number)? {
                return refuse(TxError::Kept { key: name[..].into() });
            }
            if !self.kept.contains(key) && self.was_written_since(tx, key)? {
                return refuse(TxError::Changed { key: name[..].into() });
            }
        }
        Ok(())
    }

    /// Records the conflicting keys, which the next attempt locks first.
    fn note_lost(&self, tx: &Tx<'_>, writes: &BTreeMap<Key, TxWrite>) -> Result<()> {
        let is_kept = |(keyspace, name): &Key| tx.is_kept_by_other(*keyspace, name, self.life.number);
        for (key, seen) in self.checked_reads() {
            if !still_reads(tx, key, seen)? || is_kept(key)? {
                self.life.lose(key.0, &key.1);
            }
        }
        for key in writes.keys() {
            if is_kept(key)? || self.was_written_since(tx, key)? {
                self.life.lose(key.0, &key.1);
            }
        }
        Ok(())
    }

    /// Returns the reads that must be validated.
    fn checked_reads(&self) -> impl Iterator<Item = (&Key, &Option<CommitTs>)> {
        let all = self.isolation == Isolation::StrictSerializable;
        self.reads.iter().filter(move |(key, _)| all || self.kept.contains(key))
    }

    /// Returns whether the key was written after the transaction's snapshot. Only snapshot
    /// isolation checks this.
    fn was_written_since(&self, tx: &Tx<'_>, (keyspace, name): &Key) -> Result<bool> {
        match (self.isolation, &self.view) {
            (Isolation::Snapshot, Some(view)) => Ok(tx.last_change(*keyspace, name)? > view.mark(tx.shard_of(name))),
            (Isolation::Snapshot, None) | (Isolation::StrictSerializable, _) => Ok(false),
        }
    }

    /// Checks that all reads and scans would return the same results now.
    fn check_reads(&self, tx: &Tx<'_>) -> Result<()> {
        let refuse = |refusal| Err(Error::Tx(refusal));
        for (key, seen) in self.checked_reads() {
            if !still_reads(tx, key, seen)? {
                return refuse(TxError::Changed { key: key.1[..].into() });
            }
        }
        if self.isolation == Isolation::StrictSerializable {
            let since = |shard| self.view.as_ref().map_or(CommitTs::MAX, |view| view.mark(shard));
            for range in &self.scans {
                if tx.has_changed(range, since)? {
                    return refuse(TxError::RangeChanged);
                }
            }
            if self.expires.is_past(tx.now_ms()) {
                return refuse(TxError::RangeChanged);
            }
        }
        Ok(())
    }
}

fn still_reads(tx: &Tx<'_>, (keyspace, name): &Key, seen: &Option<CommitTs>) -> Result<bool> {
    Ok(tx.stored(*keyspace, name)?.map(|value| value.version) == *seen)
}

struct Commit {
    check: Check,
    writes: BTreeMap<Key, TxWrite>,
    transactions: Arc<Transactions>,
    completer: Completer<CommitTs>,
    mark: u64,
}

impl JointProgram for Commit {
    fn run(&mut self, tx: &mut Tx<'_>) -> Result<()> {
        tx.set_mark(self.mark);
        if let Err(refused) = self.check.run(tx, &self.writes) {
            if let Err(error) = self.check.note_lost(tx, &self.writes) {
                tracing::debug!(%error, "cannot determine the conflicting keys of a transaction");
            }
            // Once the conflict is reported, an immediate retry must see the conflicting writes.
            if self.check.scans.is_empty() {
                let keys = self.check.reads.keys().chain(self.writes.keys());
                tx.refused_for(keys.map(|(keyspace, key)| (*keyspace, &key[..])));
            }
            return Err(refused);
        }
        self.writes.iter().try_for_each(|((keyspace, key), write)| tx.write_own(*keyspace, key, write))
    }

    fn done(self: Box<Self>, result: Result<CommitTs>) {
        // Release its key locks, in case the commit never reached its shards.
        self.check.life.end();
        self.transactions.ended(self.check.life.number, result.as_ref().map(drop));
        self.completer.complete(result);
    }
}

impl Client {
    pub(super) fn commit(&self, attempted: Attempted, guards: Vec<Guard>, options: WriteOptions) -> Pending<CommitTs> {
        let Attempted { check, writes, mut places } = attempted;
        let read = check.checked_reads().map(|(key, _)| key);
        places.extend(read.chain(writes.keys()).map(|(_, key)| self.shard_of(key)));
        if check.isolation == Isolation::StrictSerializable && !check.scans.is_empty() {
            places.extend(self.places(Keys::All).unwrap_or_default());
        }
        let guards = match self.guards_at(guards) {
            Ok(guards) => guards,
            Err(error) => return Pending::ready(Err(error)),
        };
        let places: Vec<ShardId> = places.into_iter().collect();
        let (completer, answer) = self.joint_pending(&places, &guards);
        let ends = Some(check.life.number);
        let transactions = Arc::clone(&self.shared.transactions);
        let program = Box::new(Commit { check, writes, transactions, completer, mark: self.mark });
        let level = self.level_of(options.durability);
        self.attempt(Joint { places, guards, program, level, reads: Reads::Visible, ends });
        answer
    }

    /// Adds the record of the transaction's commit outcome to its writes.
    pub(super) fn remember(&self, id: TransactionId, time: Duration, writes: &mut BTreeMap<Key, TxWrite>) {
        // Prefer a shard that it already writes to, if one has a tag. Otherwise this adds a shard.
        let tag = writes.keys().find_map(|(_, key)| tag_of(&self.shared.ring, self.shard_of(key))).unwrap_or(0);
        let until = self.shared.clock.wall_ms().saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let trace = TxWrite::Put { value: Vec::new(), kind: Kind::BYTES, expiry: Expiry::at_ms(until), owner: None };
        writes.insert((FATES, fate_key(tag, id.0).to_vec()), trace);
    }

    /// Looks up the outcome of a transaction whose commit result was lost, even across a restart.
    /// The transaction must no longer be in progress.
    ///
    /// Fails with [`TxError::Forgotten`] if there is no record of it and
    /// [`TransactionOptions::remember`] has passed.
    pub fn fate(&self, id: TransactionId) -> Pending<Fate> {
        let client = self.clone();
        // Wait for all commits in flight.
        self.on_every_shard(|reply| Request::Fence { reply }).then(move |()| {
            for tag in 0..TAGS {
                if let Some(trace) = client.get(FATES, &fate_key(tag, id.0))? {
                    return Ok(Fate::Committed(trace.version));
                }
            }
            match client.shared.clock.wall_ms().checked_sub(id.until_ms()) {
                Some(past_ms) => Err(Error::Tx(TxError::Forgotten { past_ms })),
                None => Ok(Fate::NotCommitted),
            }
        })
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
            let by_itself = transaction.was_committed();
            let done = value.and_then(|value| Ok((value, transaction.commit().wait()?)));
            match done {
                Err(error) if error.is_lost_race() && !by_itself => {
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
        if number.is_some_and(|number| self.shared.transactions.has_turn(number)) {
            return Duration::ZERO;
        }
        let most = PAUSE_FIRST.saturating_mul(1 << attempt.min(16)).min(PAUSE_MAX);
        let nanos = u64::try_from(most.as_nanos()).unwrap_or(u64::MAX).max(1);
        Duration::from_nanos((self.shared.random)() % nanos)
    }
}
