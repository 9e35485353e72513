//! The calls of two-phase commit, and the checks that reads on the calling thread make for intents.
//!
//! Guards: a prepare and a resolve are durable when they are acknowledged. In a cluster, no record
//! is written before all members honour it.

use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::options::Durability;
use corering_base::pending::Pending;

use super::{Client, Keys, WriteOptions};
use crate::prepared::{
    Decision, INTENT_CONFLICT, IntentSet, Intents, Prepare, PreparedInfo, ReadSet, Resolved, check_name,
};
use crate::shard::prepared::Resolution;
use crate::shard::{ShardView, Tx};

fn durable() -> WriteOptions {
    WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() }
}

impl Client {
    /// Runs `f` as [`Client::run_over`] does on all keys, but prepares its writes instead of
    /// committing them. `f` lists what it has read. Most programs use
    /// [`Transaction::prepare`](crate::Transaction::prepare).
    pub fn prepare<T: Send + 'static>(
        &self,
        prepare: Prepare,
        mut f: impl FnMut(&mut Tx<'_>, &mut ReadSet) -> Result<T> + Send + 'static,
    ) -> Pending<T> {
        if let Err(error) = self.check_two_phase(&prepare.name) {
            return Pending::ready(Err(error));
        }
        let dropped = Arc::clone(&self.shared.dropped_keyspaces);
        self.run_over(Keys::All, prepare.guards.clone(), durable(), move |tx| {
            let mut reads = ReadSet::default();
            let value = f(tx, &mut reads)?;
            tx.prepare(prepare.info(None), &prepare.guards, reads, &dropped).map(|()| value)
        })
    }

    /// Commits a prepared transaction, and returns the commit number. It can be repeated.
    ///
    /// The [refusal](Error::refusal) is `NotFound` for an unknown name, and `WrongState` after a
    /// rollback.
    pub fn commit_prepared(&self, name: impl AsRef<[u8]>) -> Pending<CommitTs> {
        self.resolve_outside(name.as_ref(), Decision::Commit).then(|done| Ok(done.version.unwrap_or_default()))
    }

    /// Rolls a prepared transaction back. It can be repeated. Returns false for an unknown name,
    /// whose prepare then fails if it is still on its way.
    ///
    /// The [refusal](Error::refusal) is `WrongState` after a commit.
    pub fn rollback_prepared(&self, name: impl AsRef<[u8]>) -> Pending<bool> {
        self.resolve_outside(name.as_ref(), Decision::Rollback).then(|done| Ok(done.version.is_some()))
    }

    fn resolve_outside(&self, name: &[u8], decision: Decision) -> Pending<Resolved<()>> {
        let owned = name.to_vec();
        self.resolve(name, decision, move |tx| tx.check_outside_coordinator(&owned))
    }

    /// Commits or rolls back any prepared transaction. `after` runs in the same commit, and sees its
    /// writes. If `after` fails, the transaction stays prepared.
    pub fn resolve<T: Send + 'static>(
        &self,
        name: impl AsRef<[u8]>,
        decision: Decision,
        mut after: impl FnMut(&mut Tx<'_>) -> Result<T> + Send + 'static,
    ) -> Pending<Resolved<T>> {
        let name = name.as_ref().to_vec();
        if let Err(error) = self.check_two_phase(&name) {
            return Pending::ready(Err(error));
        }
        let run = move |tx: &mut Tx<'_>| {
            let resolution = tx.resolve(&name, decision)?;
            Ok((resolution, matches!(resolution, Resolution::Now).then(|| after(tx)).transpose()?))
        };
        let intents = Arc::clone(&self.shared.shards[0].view.intents);
        self.run_over_commit(Keys::All, Vec::new(), durable(), run, move |(resolution, value), commit| {
            let version = match resolution {
                Resolution::Now => Some(commit),
                Resolution::Earlier(version) => Some(version),
                Resolution::UnknownName => None,
            };
            // Resolves hold all shards, so the earlier ones are visible too.
            intents.retire(version.unwrap_or_default());
            Resolved { version, value }
        })
    }

    /// Lists the prepared transactions, oldest first. The list is durable when it is returned.
    pub fn prepared(&self) -> Pending<Vec<PreparedInfo>> {
        self.run_over(Keys::All, Vec::new(), WriteOptions::default(), |tx| {
            let mut all: Vec<PreparedInfo> = tx.intents.list().cloned().collect();
            all.sort_unstable_by(|a, b| (a.prepared_ms, &a.name).cmp(&(b.prepared_ms, &b.name)));
            Ok(all)
        })
    }

    /// Returns whether any transaction is prepared, or being prepared.
    #[inline]
    pub fn has_intents(&self) -> bool {
        self.shared.shards.first().is_some_and(|shard| shard.view.intents.any())
    }

    /// Returns the intents that now hold against this client, for a caller that waits for them.
    pub fn intents(&self) -> IntentSet {
        self.intent_index().map(Intents::current).unwrap_or_default()
    }

    /// Returns a client whose gets, snapshots and scans do not fail at an intent. They see the
    /// committed state, without a prepared transaction that its coordinator may have committed.
    pub fn ignoring_intents(&self) -> Client {
        Client { ignores_intents: true, ..self.clone() }
    }

    fn intent_index(&self) -> Option<&Intents> {
        self.shared.shards.first().filter(|_| !self.ignores_intents).map(|shard| &*shard.view.intents)
    }

    pub(super) fn check_two_phase(&self, name: &[u8]) -> Result<()> {
        self.check_open().and_then(|()| self.shared.check_writable()).and_then(|()| check_name(name))?;
        if self.proposer().is_some_and(|proposer| !proposer.group.honours_intents()) {
            let what = "prepared transactions need this version on every node of the cluster; finish the upgrade";
            return Err(Error::Unsupported { what: what.to_owned() });
        }
        Ok(())
    }

    /// Takes a snapshot with the intents that stand at its moment.
    #[inline(always)]
    pub(super) fn with_intents<T>(&self, take_snapshot: impl Fn(IntentSet) -> T) -> T {
        let index = self.intent_index();
        loop {
            let prepares = index.map(Intents::prepares);
            let snapshot = take_snapshot(index.map(Intents::current).unwrap_or_default());
            if index.map(Intents::prepares) == prepares {
                return snapshot;
            }
        }
    }

    /// Returns the view of a key's shard, unless the key is held against readers.
    #[inline(always)]
    pub(super) fn view_for_read(&self, keyspace: Keyspace, key: &[u8]) -> Result<&ShardView> {
        let view = &*self.handle_of(key).view;
        if view.intents.any() && self.is_held(view, keyspace, key) { Err(INTENT_CONFLICT) } else { Ok(view) }
    }

    #[cold]
    #[inline(never)]
    fn is_held(&self, view: &ShardView, keyspace: Keyspace, key: &[u8]) -> bool {
        !self.ignores_intents
            && self.check_open().is_ok()
            && view.intents.current().holds_read(keyspace, key, view.visible(), &*self.shared.clock)
    }
}
