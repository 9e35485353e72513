//! Cross-shard client operations: batches, programs and transactions.
//!
//! Guards: a commit's reads match the state just before its timestamp. A transaction reads one
//! consistent state. A rejected operation has no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use corering_engine::{
    CommitTs, Durability, Error, Expiry, Isolation, Keys, Keyspace, Kind, Savepoint, ScanRange, Transaction,
    TransactionOptions, Value, WriteOptions,
};

use super::{Found, SimClient};
use crate::swarm::model::{Content, KeyState, View};
use crate::swarm::world::Outcome;

/// A read, with the time against which it evaluated expiry.
struct Read {
    key: usize,
    found: Found,
    now_ms: u64,
    /// The key was locked, so at any isolation level the value must be unchanged at commit.
    locked: bool,
}

/// An open transaction as seen by its client.
struct OpenTxn {
    tx: Transaction,
    /// A consistent state whose timestamp is unknown.
    view: View,
    /// Reads that must still be valid at commit.
    reads: Vec<Read>,
    /// Locked keys, which are read at their latest value and not from the view.
    locked: BTreeSet<usize>,
    writes: BTreeMap<usize, KeyState>,
    savepoints: Vec<(Savepoint, BTreeMap<usize, KeyState>)>,
}

/// Whether a transaction continues after one of its steps.
#[derive(PartialEq, Eq)]
enum TxnFlow {
    Continue,
    Ended,
}

impl SimClient {
    /// A random subset of this client's keys, on any shards.
    fn random_own_keys(&mut self) -> Vec<usize> {
        let first = self.random_own_key();
        let others: Vec<usize> = self.own_keys.iter().copied().filter(|key| *key != first).collect();
        std::iter::once(first).chain(others.into_iter().filter(|_| self.rng.coin())).collect()
    }

    pub(super) async fn cross_shard_batch(&mut self) -> Result<(), String> {
        let keys = self.random_own_keys();
        self.batch_of(keys).await
    }

    /// Atomically reads keys of any client and writes this client's keys.
    pub(super) async fn cross_shard_program(&mut self) -> Result<(), String> {
        let level = self.level();
        let changes: Vec<(usize, KeyState)> =
            self.random_own_keys().into_iter().map(|key| (key, self.new_state())).collect();
        let read: Vec<usize> = (0..self.rng.below(4)).map(|_| self.random_key()).collect();
        let floors = self.world.model.borrow().floors();
        let id = self.invoke_write(level, changes.clone());
        let read_names: Vec<_> = read.iter().map(|key| self.name(*key)).collect();
        let names: Vec<_> = changes.iter().map(|(key, _)| self.name(*key)).collect();
        let all: Vec<&[u8]> = read_names.iter().chain(&names).map(|(_, name)| &name[..]).collect();
        let declared_keys = Keys::Of(&all);
        let writes: Vec<_> = names
            .iter()
            .zip(&changes)
            .map(|(name, (_, state))| {
                (name.clone(), state.as_ref().map(|content| (content.bytes.to_vec(), content.expiry)))
            })
            .collect();
        let names_to_read = read_names.clone();
        let pending = self.client.run_over_commit(
            declared_keys,
            Vec::new(),
            WriteOptions { durability: Some(level), ..WriteOptions::default() },
            move |tx| {
                let get =
                    |(keyspace, name): &(Keyspace, Vec<u8>)| Ok(tx.get(*keyspace, name)?.map(|value| value.to_value()));
                let found = names_to_read.iter().map(get).collect::<Result<Vec<Found>, Error>>()?;
                for ((keyspace, name), write) in &writes {
                    match write {
                        Some((bytes, expiry)) => tx.put(*keyspace, name, bytes, Kind::BYTES, *expiry)?,
                        None => tx.delete(*keyspace, name)?,
                    }
                }
                Ok((found, tx.now_ms()))
            },
            |(found, now_ms), commit| (found, now_ms, commit),
        );
        let result = self.wait_for(pending).await;
        let done = result.as_ref().ok().cloned();
        self.complete_write(id, "cross-shard program", result.map(|(_, _, commit)| Some(commit)))?;
        let Some((found, now_ms, commit)) = done else { return Ok(()) };
        let reads = read.into_iter().zip(found).map(|(key, found)| Read { key, found, now_ms, locked: false });
        self.check_reads_of(commit, floors, reads.collect()).map_err(|e| format!("cross-shard program: {e}"))
    }

    /// Checks that the reads match the state left by the commits before this one.
    fn check_reads_of(&self, commit: CommitTs, floors: Vec<usize>, reads: Vec<Read>) -> Result<(), String> {
        let mut model = self.world.model.borrow_mut();
        let mut before = model.view_before(floors, commit);
        let now_ms = self.now_ms();
        reads.iter().try_for_each(|read| {
            // A value that was written after the read and had expired by the commit is not a
            // change.
            let now_ms = if read.found.is_none() { now_ms } else { read.now_ms };
            model.check_view_read(&mut before, read.key, read.found.as_ref(), now_ms)
        })
    }

    /// A new value, or `None` for a delete.
    fn new_state(&mut self) -> KeyState {
        if self.rng.one_in(3) {
            return None;
        }
        let expiry = if self.rng.one_in(5) { self.near_expiry() } else { Expiry::NEVER };
        Some(self.new_content(expiry))
    }

    fn begin_transaction(&mut self, options: TransactionOptions) -> Result<Option<(OpenTxn, Vec<usize>)>, String> {
        let floors = self.world.model.borrow().floors();
        let begun = self.client.begin(options);
        let Outcome::Done(tx) = self.world.classify("begin", begun)? else { return Ok(None) };
        let view = self.world.model.borrow().view(floors.clone(), None);
        let (reads, locked, writes) = (Vec::new(), BTreeSet::new(), BTreeMap::new());
        let txn = OpenTxn { tx, view, reads, locked, writes, savepoints: Vec::new() };
        Ok(Some((txn, floors)))
    }

    /// Runs a transaction of a few steps, then commits or rolls back.
    pub(super) async fn transact(&mut self) -> Result<(), String> {
        let level = self.level();
        let isolation = *self.rng.pick(&[Isolation::StrictSerializable, Isolation::Snapshot]);
        // Sometimes retries a transaction that lost a conflict.
        let again = self.lost_txn.take().filter(|_| self.rng.one_in(2));
        let options = TransactionOptions { isolation, durability: Some(level), again, ..TransactionOptions::default() };
        let Some((mut txn, floors)) = self.begin_transaction(options)? else { return Ok(()) };
        if self.wait_turn(&mut txn).await? == TxnFlow::Ended {
            return Ok(());
        }
        for _ in 0..self.rng.between(1, 8) {
            if self.step(&mut txn).await? == TxnFlow::Ended {
                return Ok(());
            }
            if self.rng.one_in(4) {
                let us = *self.rng.pick(&[1, 30, 500]);
                self.executor.sleep(Duration::from_micros(us)).await;
            }
        }
        if self.rng.one_in(8) {
            return self.world.classify("rollback", txn.tx.rollback()).map(drop);
        }
        self.commit(txn, level, isolation, floors).await
    }

    async fn commit(
        &mut self,
        txn: OpenTxn,
        level: Durability,
        isolation: Isolation,
        floors: Vec<usize>,
    ) -> Result<(), String> {
        let OpenTxn { mut tx, reads, writes, .. } = txn;
        if writes.is_empty() {
            let pending = tx.commit();
            let result = self.wait_for(pending).await;
            return self.world.classify("read-only commit", result).map(drop);
        }
        let id = self.invoke_write(level, writes.into_iter().collect());
        let pending = tx.commit();
        let result = self.wait_for(pending).await;
        self.lost_txn = result.as_ref().is_err_and(Error::is_lost_race).then(|| tx.number());
        let done = result.as_ref().ok().copied();
        self.complete_write(id, "commit", result.map(Some))?;
        let Some(commit) = done else { return Ok(()) };
        // Under snapshot isolation, unlocked reads may be stale by the commit.
        let is_validated = |read: &Read| read.locked || isolation == Isolation::StrictSerializable;
        let reads = reads.into_iter().filter(is_validated).collect();
        self.check_reads_of(commit, floors, reads).map_err(|e| format!("a commit: {e}"))
    }

    async fn wait_turn(&mut self, txn: &mut OpenTxn) -> Result<TxnFlow, String> {
        let Outcome::Done(turn) = self.world.classify("turn", txn.tx.turn())? else { return Ok(TxnFlow::Ended) };
        for pending in turn {
            let result = self.wait_for(pending).await;
            let Outcome::Done(()) = self.world.classify("wait for the turn", result)? else {
                return Ok(TxnFlow::Ended);
            };
        }
        Ok(TxnFlow::Continue)
    }

    async fn step(&mut self, txn: &mut OpenTxn) -> Result<TxnFlow, String> {
        match self.rng.below(12) {
            0..=3 => self.txn_read(txn),
            4 => self.txn_lock(txn).await,
            5 => self.txn_scan(txn).await,
            6..=9 => self.txn_write(txn),
            10 => {
                let result = txn.tx.savepoint();
                let Outcome::Done(savepoint) = self.world.classify("savepoint", result)? else {
                    return Ok(TxnFlow::Ended);
                };
                txn.savepoints.push((savepoint, txn.writes.clone()));
                Ok(TxnFlow::Continue)
            }
            _ => self.txn_rollback_to_savepoint(txn),
        }
    }

    fn txn_read(&mut self, txn: &mut OpenTxn) -> Result<TxnFlow, String> {
        let key = self.random_key();
        let (keyspace, name) = self.name(key);
        let now_ms = self.now_ms();
        let result = txn.tx.get(keyspace, &name);
        let Outcome::Done(found) = self.world.classify("get in a transaction", result)? else {
            return Ok(TxnFlow::Ended);
        };
        if txn.locked.contains(&key) {
            self.check_locked_read(txn, Read { key, found, now_ms, locked: true })?;
        } else {
            self.check_txn_read(txn, Read { key, found, now_ms, locked: false })?;
        }
        Ok(TxnFlow::Continue)
    }

    fn check_txn_read(&self, txn: &mut OpenTxn, read: Read) -> Result<(), String> {
        if let Some(own) = txn.writes.get(&read.key) {
            return check_own_write(own, read.found.as_ref())
                .map_err(|e| format!("a transaction reads its own write: {e}"));
        }
        txn.view.take_at(read.now_ms);
        let mut model = self.world.model.borrow_mut();
        model
            .check_view_read(&mut txn.view, read.key, read.found.as_ref(), read.now_ms)
            .map_err(|e| format!("in a transaction: {e}"))?;
        txn.reads.push(read);
        Ok(())
    }

    fn check_locked_read(&self, txn: &mut OpenTxn, read: Read) -> Result<(), String> {
        if let Some(own) = txn.writes.get(&read.key) {
            return check_own_write(own, read.found.as_ref()).map_err(|e| format!("a locked key: {e}"));
        }
        self.world.model.borrow_mut().check_read(read.key, read.found.as_ref(), read.now_ms)?;
        txn.reads.push(read);
        Ok(())
    }

    /// Locks a key of any client and reads its latest value.
    async fn txn_lock(&mut self, txn: &mut OpenTxn) -> Result<TxnFlow, String> {
        let key = self.random_key();
        let (keyspace, name) = self.name(key);
        let locked = txn.tx.get_for_update_async(keyspace, &name).await;
        let now_ms = self.now_ms();
        let Outcome::Done(found) = self.world.classify("get_for_update", locked)? else { return Ok(TxnFlow::Ended) };
        // A key that the transaction has written is not read here, so after a rollback to a
        // savepoint it is read from the view.
        if !txn.writes.contains_key(&key) {
            txn.locked.insert(key);
        }
        self.check_locked_read(txn, Read { key, found, now_ms, locked: true })?;
        Ok(TxnFlow::Continue)
    }

    /// Scans a whole keyspace, including the transaction's own writes.
    async fn txn_scan(&mut self, txn: &mut OpenTxn) -> Result<TxnFlow, String> {
        let keyspace = Keyspace(self.rng.below(2) as u16);
        let reverse = self.rng.coin();
        let scan = txn.tx.scan_async(ScanRange { reverse, ..ScanRange::all(keyspace) }, usize::MAX).await;
        let now_ms = self.now_ms();
        let Outcome::Done(entries) = self.world.classify("scan in a transaction", scan)? else {
            return Ok(TxnFlow::Ended);
        };
        txn.view.take_at(now_ms);
        let mut found: BTreeMap<Vec<u8>, Value> = entries.into_iter().map(|e| (e.key, e.value)).collect();
        let names = self.world.model.borrow().names().to_vec();
        for (key, (_, name)) in names.iter().enumerate().filter(|(_, (key_keyspace, _))| *key_keyspace == keyspace) {
            self.check_txn_read(txn, Read { key, found: found.remove(name), now_ms, locked: false })?;
        }
        match found.keys().next() {
            None => Ok(TxnFlow::Continue),
            Some(unexpected) => Err(format!("a scan in a transaction found {unexpected:?}, which was never written")),
        }
    }

    fn txn_write(&mut self, txn: &mut OpenTxn) -> Result<TxnFlow, String> {
        let key = self.random_own_key();
        let (keyspace, name) = self.name(key);
        let state = if self.rng.one_in(3) { None } else { Some(self.new_content(Expiry::NEVER)) };
        let done = match &state {
            Some(content) => txn.tx.put(keyspace, &name, &content.bytes),
            None => txn.tx.delete(keyspace, &name),
        };
        let Outcome::Done(()) = self.world.classify("write in a transaction", done)? else { return Ok(TxnFlow::Ended) };
        txn.writes.insert(key, state);
        Ok(TxnFlow::Continue)
    }

    fn txn_rollback_to_savepoint(&mut self, txn: &mut OpenTxn) -> Result<TxnFlow, String> {
        if txn.savepoints.is_empty() {
            return Ok(TxnFlow::Continue);
        }
        let at = self.rng.index(txn.savepoints.len());
        txn.savepoints.truncate(at + 1);
        let (savepoint, writes) = txn.savepoints[at].clone();
        let result = txn.tx.rollback_to(savepoint);
        let Outcome::Done(()) = self.world.classify("rollback_to", result)? else { return Ok(TxnFlow::Ended) };
        txn.writes = writes;
        Ok(TxnFlow::Continue)
    }

    /// Runs a read-only transaction, which must see one consistent state despite concurrent
    /// commits.
    pub(super) async fn read_only_transaction(&mut self) -> Result<(), String> {
        let options = TransactionOptions { read_only: true, ..TransactionOptions::default() };
        let Some((mut txn, _)) = self.begin_transaction(options)? else { return Ok(()) };
        for _ in 0..self.rng.between(2, 12) {
            if self.txn_read(&mut txn)? == TxnFlow::Ended {
                return Ok(());
            }
            if self.rng.one_in(3) {
                let us = *self.rng.pick(&[1, 30, 500]);
                self.executor.sleep(Duration::from_micros(us)).await;
            }
        }
        if self.rng.coin() {
            self.txn_scan(&mut txn).await?;
        }
        Ok(())
    }
}

/// Checks that a transaction reads its own write.
fn check_own_write(own: &KeyState, found: Option<&Value>) -> Result<(), String> {
    let bytes = |content: &Content| content.bytes.to_vec();
    let (expected, found) = (own.as_ref().map(bytes), found.map(|value| value.bytes.clone()));
    if expected == found { Ok(()) } else { Err(format!("found {found:?}, expected {expected:?}")) }
}
