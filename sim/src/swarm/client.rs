//! A simulated client: runs the operations that the swarm configuration enables and checks every
//! result against the oracles.
//!
//! Guards: an error is accepted only if a fault, a limit or a close explains it (`world.rs`). A
//! rejected operation must have had no effect.
//!
//! `write.rs` and `read.rs` have the single-shard operations, `cross_shard.rs` the cross-shard
//! ones, `locking.rs` sessions and locks, `ephemeral.rs` ephemeral and sequential keys, and
//! `watching.rs` watches.

mod cross_shard;
mod ephemeral;
mod locking;
mod read;
mod watching;
mod write;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use corering_engine::runtime::Executor;
use corering_engine::{
    Client, CommitTs, Durability, Engine, Error, Expiry, Keyspace, Pending, SessionKey, Snapshot, TxNumber, Value,
    Watch, WriteOptions,
};
use corering_simulator::Rng;

use super::config::Op;
use super::model::{Content, KeyState, View, WriteId};
use super::world::{Outcome, World};

/// The state of one simulated client.
pub struct SimClient {
    pub world: Rc<World>,
    pub engine: Engine,
    pub client: Client,
    pub executor: Rc<dyn Executor>,
    pub rng: Rng,
    /// The keys that only this client writes.
    pub own_keys: Vec<usize>,
    number: usize,
    views: Vec<(Snapshot, View)>,
    sessions: Vec<SessionKey>,
    /// Ephemeral keys whose value is indeterminate.
    indeterminate_keys: BTreeSet<Vec<u8>>,
    watch: Option<Watch>,
    /// The number (age) of the transaction that last lost a conflict.
    lost_txn: Option<TxNumber>,
}

type Found = Option<Value>;

impl SimClient {
    pub fn new(world: &Rc<World>, engine: &Engine, number: usize, rng: Rng) -> SimClient {
        let each = world.config.keys_per_client;
        SimClient {
            world: Rc::clone(world),
            engine: engine.clone(),
            client: engine.client(),
            executor: world.sim.executor("client's timer"),
            rng,
            own_keys: (number * each..(number + 1) * each).collect(),
            number,
            views: Vec::new(),
            sessions: Vec::new(),
            indeterminate_keys: BTreeSet::new(),
            watch: None,
            lost_txn: None,
        }
    }

    pub async fn run_workload(mut self) -> Result<(), String> {
        let total: u64 = self.world.config.ops.iter().map(|(_, weight)| weight).sum();
        for _ in 0..self.world.config.ops_per_client {
            if self.world.closing.get() && self.rng.one_in(3) {
                break;
            }
            let mut at = self.rng.below(total);
            let ops = self.world.config.ops.clone();
            let chosen = ops.iter().find(|(_, weight)| {
                let hit = at < *weight;
                at = at.saturating_sub(*weight);
                hit
            });
            let (op, _) = *chosen.expect("the weights add up to the total");
            self.run_op(op).await?;
        }
        self.end_watch().await
    }

    async fn run_op(&mut self, run_op: Op) -> Result<(), String> {
        if self.own_keys.is_empty() && run_op.writes_own_key() {
            return Ok(());
        }
        let name = match run_op {
            Op::Put => self.put(Expiry::NEVER).await.map(|()| "put"),
            Op::PutExpiring => {
                let expiry = self.near_expiry();
                self.put(expiry).await.map(|()| "put with expiry")
            }
            Op::PutIf => self.put_if().await.map(|()| "put_if"),
            Op::Delete => self.delete().await.map(|()| "delete"),
            Op::Batch => self.batch().await.map(|()| "batch"),
            Op::Program => self.run_program().await.map(|()| "run"),
            Op::CrossShardBatch => self.cross_shard_batch().await.map(|()| "cross-shard batch"),
            Op::CrossShardProgram => self.cross_shard_program().await.map(|()| "cross-shard program"),
            Op::Transaction => self.transact().await.map(|()| "transaction"),
            Op::ReadOnlyTransaction => self.read_only_transaction().await.map(|()| "read-only transaction"),
            Op::Burst => self.burst().await.map(|()| "burst"),
            Op::Incr => self.increment().await.map(|()| "incr"),
            Op::Get => self.get().map(|()| "get"),
            Op::MultiGet => self.multi_get().map(|()| "multi_get"),
            Op::TakeSnapshot => self.take_snapshot().await.map(|()| "snapshot"),
            Op::ReadSnapshot => self.read_snapshot().map(|()| "get_at"),
            Op::Scan => self.scan_now().await.map(|()| "scan"),
            Op::ScanSnapshot => self.scan_snapshot().await.map(|()| "scan of a held snapshot"),
            Op::Sync => self.sync().await.map(|()| "sync"),
            Op::Checkpoint => self.checkpoint().await.map(|()| "checkpoint"),
            Op::Compact => self.compact().await.map(|()| "compaction"),
            Op::Pause => self.pause().await.map(|()| "pause"),
            Op::Session => self.session_op().await.map(|()| "session"),
            Op::Lock => self.lock_op().await.map(|()| "lock"),
            Op::GuardedWrite => self.guarded_write().await.map(|()| "guarded write"),
            Op::EphemeralKey => self.ephemeral_op().await.map(|()| "ephemeral key"),
            Op::SequentialKey => self.sequential_op().await.map(|()| "sequential key"),
            Op::Watch => self.watch_op().await.map(|()| "watch"),
        }?;
        self.world.stats.borrow_mut().record_op(name);
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.client.clock().wall_ms()
    }

    fn near_expiry(&mut self) -> Expiry {
        let in_ms = *self.rng.pick(&[0, 1, 5, 50, 1_000, 60_000]);
        Expiry::at_ms(self.now_ms() + in_ms)
    }

    fn level(&mut self) -> Durability {
        *self.rng.pick(&self.world.config.levels)
    }

    fn options(&self, level: Durability, expiry: Expiry) -> WriteOptions {
        WriteOptions { durability: Some(level), expiry, session: None }
    }

    fn random_own_key(&mut self) -> usize {
        *self.rng.pick(&self.own_keys)
    }

    fn random_key(&mut self) -> usize {
        self.rng.index(self.world.model.borrow().names().len())
    }

    fn name(&self, key: usize) -> (Keyspace, Vec<u8>) {
        self.world.model.borrow().names()[key].clone()
    }

    fn shard_of(&self, key: usize) -> u16 {
        self.client.shard_of(&self.name(key).1).0
    }

    fn new_content(&mut self, expiry: Expiry) -> Content {
        let len = *self.rng.pick(&self.world.config.value_lens);
        self.world.content(len, expiry)
    }

    fn invoke_write(&mut self, level: Durability, changes: Vec<(usize, KeyState)>) -> WriteId {
        let shards: BTreeSet<u16> = changes.iter().map(|(key, _)| self.shard_of(*key)).collect();
        // A cross-shard write is always durable before it is acknowledged or visible.
        let durable_on_ack = level == Durability::Sync || shards.len() > 1;
        for (key, state) in &changes {
            if let Some(content) = state {
                let (keyspace, name) = self.name(*key);
                self.world.watches.borrow_mut().on_invoke(content.number(), keyspace, name);
            }
        }
        let mut model = self.world.model.borrow_mut();
        let id = model.on_invoke(shards.into_iter().collect(), durable_on_ack, changes);
        model.in_flight_ms.insert(id, self.now_ms()..=u64::MAX);
        id
    }

    /// Waits for a result. Sometimes helps to flush first, as a blocking caller would.
    async fn wait_for<T>(&mut self, mut pending: Pending<T>) -> Result<T, Error> {
        if self.rng.one_in(self.world.config.help_one_in) {
            pending.help();
        }
        pending.await
    }

    fn complete_write(
        &mut self,
        id: WriteId,
        what: &str,
        result: Result<Option<CommitTs>, Error>,
    ) -> Result<(), String> {
        match self.world.classify(what, result)? {
            Outcome::Done(commit) => self.ack_write(id, commit).map_err(|e| format!("{what}: {e}")),
            Outcome::Rejected => self.reject_write(id).map_err(|e| format!("{what}: {e}")),
            Outcome::Unknown => {
                // The values of these keys are now indeterminate, so later writes to them could not
                // be checked.
                let keys = self.world.model.borrow_mut().on_indeterminate(id);
                self.own_keys.retain(|key| !keys.contains(key));
                Ok(())
            }
        }
    }

    fn end_flight(&self, id: WriteId) {
        self.world
            .model
            .borrow_mut()
            .in_flight_ms
            .entry(id)
            .and_modify(|times| *times = *times.start()..=self.now_ms());
    }

    fn ack_write(&self, id: WriteId, commit: Option<CommitTs>) -> Result<(), String> {
        let (durable_on_ack, changes) = self.world.model.borrow().changes_of(id);
        self.end_flight(id);
        self.world.model.borrow_mut().on_ack(id, commit)?;
        let Some(commit) = commit else { return Ok(()) };
        changes.into_iter().try_for_each(|(key, state)| {
            let (keyspace, name) = self.name(key);
            let number = state.map(|content| content.number());
            self.world.watches.borrow_mut().on_ack(commit, keyspace, name, number, durable_on_ack)
        })
    }

    /// Records that the write was rejected and had no effect.
    fn reject_write(&self, id: WriteId) -> Result<(), String> {
        let (_, changes) = self.world.model.borrow().changes_of(id);
        self.end_flight(id);
        self.world.model.borrow_mut().on_reject(id)?;
        let numbers = changes.into_iter().filter_map(|(_, state)| state.map(|content| content.number()));
        numbers.into_iter().try_for_each(|number| self.world.watches.borrow_mut().on_reject(number))
    }

    async fn sync(&mut self) -> Result<(), String> {
        let sync_point = self.world.begin_sync();
        let pending = self.client.sync();
        let result = self.wait_for(pending).await;
        if matches!(self.world.classify("sync", result)?, Outcome::Done(())) {
            self.world.finish_sync(sync_point);
        }
        Ok(())
    }

    async fn checkpoint(&mut self) -> Result<(), String> {
        let sync_point = self.world.begin_sync();
        let pending = self.engine.checkpoint_async();
        let result = self.wait_for(pending).await;
        if self.world.classify_maintenance("checkpoint", result)? {
            self.world.finish_sync(sync_point);
        }
        Ok(())
    }

    async fn compact(&mut self) -> Result<(), String> {
        let sync_point = self.world.begin_sync();
        let result = self.engine.compact_async().await;
        if self.world.classify_maintenance("compaction", result)? {
            self.world.finish_sync(sync_point);
        }
        Ok(())
    }

    async fn pause(&mut self) -> Result<(), String> {
        if self.rng.one_in(self.world.config.jump_one_in) {
            let by = *self.rng.pick(&[1, 100, 10_000]);
            self.world.sim.jump_wall_ms(by as i64);
            self.world.jumped_ms.set(self.world.jumped_ms.get() + by);
        }
        let us = *self.rng.pick(&[1, 100, 5_000, 300_000, 2_000_000]);
        self.executor.sleep(Duration::from_micros(us)).await;
        Ok(())
    }
}
