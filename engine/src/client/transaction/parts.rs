//! A transaction as one group's part of a transaction over several (docs/internals/remote-calls.md).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::options::Durability;
use corering_base::pending::Pending;
use corering_format::catalog::{ALLOCATION_KEY, CATALOG};
use corering_txn::TxError;

use super::{Isolation, Key, Transaction, TransactionId};
use crate::client::commit::{FirstPhase, Validation};
use crate::client::{Keys, Snapshot, WriteOptions, keyspaces};
use crate::prepared::Prepare;
use crate::shard::call::Call;
use crate::shard::deferred::Deferred;
use crate::shard::{Tx, UpdateResult};

#[doc(hidden)]
impl Transaction {
    /// Takes the id and the age of the whole transaction.
    pub fn adopt(&mut self, id: TransactionId, age: Duration) {
        (self.id, self.begun_ms) = (id, self.begun_ms.saturating_sub(age.as_millis() as u64));
    }

    /// Returns the snapshot of its reads. If it has none yet, that is `given` or else a new one.
    pub fn pin(&mut self, given: Option<Snapshot>) -> Arc<Snapshot> {
        self.view = self.view.take().or(given.map(Arc::new));
        self.view()
    }

    /// Fails unless all that it has read is unchanged since its snapshot, at any isolation level.
    pub fn validate_reads(&self) -> Pending<()> {
        self.validate(self.reads.keys(), 0)
    }

    /// Like [`Transaction::validate_reads`], for some keys.
    pub fn validate_keys(&self, keys: &[(Keyspace, Vec<u8>)]) -> Pending<()> {
        self.validate(keys.iter(), self.scans.len())
    }

    /// Like [`Transaction::validate_reads`], for the latest scan.
    pub fn validate_last_scan(&self) -> Pending<()> {
        self.validate([].iter(), self.scans.len().saturating_sub(1))
    }

    fn validate<'k>(&self, keys: impl Iterator<Item = &'k Key>, first_scan: usize) -> Pending<()> {
        let Some(view) = self.view.clone() else { return Pending::ready(Ok(())) };
        let unlocked = keys.filter(|key| !self.locked.contains(key));
        let validation = Validation {
            isolation: Isolation::StrictSerializable,
            view: Some(Arc::clone(&view)),
            reads: unlocked.filter_map(|key| Some((key.clone(), *self.reads.get(key)?))).collect(),
            scans: self.scans[first_scan..].to_vec(),
            scanned: Default::default(),
            expires: self.expires,
            locked: BTreeSet::new(),
            status: Arc::clone(&self.status),
        };
        self.client.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| {
            tx.is_transaction = true;
            validation.check_reads(tx)?;
            // A key that is still missing may have existed in between.
            for ((keyspace, key), _) in validation.reads.iter().filter(|(_, version)| version.is_none()) {
                if tx.last_change(*keyspace, key)? > view.read_ts(tx.shard_of(key)) {
                    return Err(Error::Tx(TxError::Changed { key: key[..].into() }));
                }
            }
            Ok(())
        })
    }

    /// Like [`Transaction::call`], for any kind of result.
    pub fn call_for_result(&mut self, call: Call<UpdateResult>) -> Result<usize> {
        self.check_writable()?;
        self.defer_with_result(Deferred::Call(call))
    }

    /// Adds a call without a result, and makes the commit durable.
    pub fn call_durably(&mut self, call: Call<()>) -> Result<()> {
        self.check()?;
        self.options.durability = Some(Durability::Sync);
        self.defer(Deferred::Effect(call))
    }

    /// Like [`Transaction::prepare`], for a coordinator within the cluster.
    pub fn prepare_part(&mut self, prepare: Prepare) -> Pending<CommitTs> {
        let prepare = Prepare { guards: self.guards.clone(), ..prepare };
        let dropped = Arc::clone(&self.client.shared.dropped_keyspaces);
        self.options.durability = Some(Durability::Sync);
        self.finish(None, Some(Box::new(FirstPhase { prepare, id: self.id, dropped })))
    }

    /// Opens a named keyspace at the commit. The result is its number, which depends only on the
    /// catalog and on `occupied`.
    pub fn open_keyspace(&mut self, name: Vec<u8>, must_be_new: bool, occupied: BTreeSet<Keyspace>) -> Result<usize> {
        self.change_catalog(move |tx| Ok(keyspaces::open(tx, &name, must_be_new, &occupied)?.0.into()))
    }

    /// Drops a named keyspace at the commit. The result is 1 if it existed.
    pub fn drop_keyspace(&mut self, name: Vec<u8>) -> Result<usize> {
        self.change_catalog(move |tx| keyspaces::remove(tx, &name).map(i64::from))
    }

    /// Stores or removes a cache's limit at the commit. It always writes, so that two such
    /// transactions over groups conflict in each of them.
    pub fn set_cache_limit(&mut self, keyspace: Keyspace, limit: Option<crate::CacheLimit>) -> Result<usize> {
        let store = self.client.limit_change(keyspace, limit, true)?;
        self.change_catalog(move |tx| store(tx).map(|()| 0))
    }

    fn change_catalog(&mut self, change: impl Fn(&mut Tx<'_>) -> Result<i64> + Send + Sync + 'static) -> Result<usize> {
        self.lock_shards.extend((0..self.client.shard_count()).map(ShardId));
        self.call_for_result(Call::new((CATALOG, ALLOCATION_KEY.into()), 0, change).map(UpdateResult::Number))
    }
}
