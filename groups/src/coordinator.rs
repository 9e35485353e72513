//! The coordinator of a commit over groups. It is a group's leader, and its own commit is the decision.
//!
//! ```text
//!  key (0xfe00):  | decision/ | coordinating group: 2 | number: 8 |     value:  | count: 4 | group: 2 ... |
//! ```
//!
//! Guards: a transaction has happened exactly if its decision is committed. One that is not running
//! at the present leader can never write it (law 23). The decision stays until all participants have
//! applied their drafts (law 24).
//! Crash leaves: decisions, which the next leader delivers, and prepared participants, which ask.

pub(crate) mod interactive;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use corering_engine::mailbox::Mailbox;
use corering_engine::runtime::peers::FRAME_LEN_MAX;
use corering_engine::runtime::{Executor, LocalFuture};
use corering_engine::wire::Wire;
use corering_engine::{Durability, Error, Expiry, Keyspace, Kind, Result, ScanRange, Tx, WriteOptions, wire_structs};
use futures_lite::future::{or, poll_once};
use parking_lot::Mutex;

use crate::canary::{Canary, planted};
use crate::frames::{Call, TxnStep};
use crate::run_ahead::{AHEAD_BYTES, RanAhead};
use crate::tasks::{join_all, run_each, timeout};
use crate::{CallError, CallResult, GroupId, Groups, Leader};

const PREFIX: &[u8] = corering_engine::prepared::DECISION_PREFIX;
/// A command and its reply must each fit into a frame.
const PAYLOAD_LEN_MAX: usize = FRAME_LEN_MAX - 2 * AHEAD_BYTES;
/// While commits keep coming, at least this many decisions are deleted together.
const DELETE_BATCH_MIN: usize = 8;

pub(crate) fn check_payload(bytes: Vec<u8>) -> CallResult {
    let too_long =
        || CallError::Failed("a command or reply that passes between groups must be below 16 MiB".to_owned());
    (bytes.len() <= PAYLOAD_LEN_MAX).then_some(bytes).ok_or_else(too_long)
}

/// One attempt of a transaction. Its number is random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TxnId {
    pub coordinator: GroupId,
    pub number: u64,
}

wire_structs! {
    TxnId { coordinator, number }
}

impl TxnId {
    fn decision_key(self) -> Vec<u8> {
        [PREFIX, &self.to_wire()].concat()
    }
}

#[derive(Default)]
pub(crate) struct Coordinator {
    running: Mutex<BTreeSet<u64>>,
    ended: Mailbox<EndedTxn>,
    /// The decisions that all participants have applied.
    delivered: Mailbox<TxnId>,
}

struct EndedTxn {
    id: TxnId,
    groups: Vec<GroupId>,
    /// `None`: the database knows.
    has_committed: Option<bool>,
}

/// One attempt of a transaction, in the groups other than the coordinator's. The caller keeps the
/// draft of its own group. Dropping this has the others commit or roll back.
///
/// After any error the attempt has had no effect, and must be dropped.
pub struct Transaction {
    pub(crate) groups: Arc<Groups>,
    leader: Arc<Leader>,
    pub(crate) executor: Rc<dyn Executor>,
    pub(crate) id: TxnId,
    /// The token of each group's draft. Zero if it has none yet.
    pub(crate) drafts: BTreeMap<GroupId, u64>,
    pub(crate) ahead: RanAhead,
    has_committed: Option<bool>,
}

/// What the coordinator must add to its own commit, which must be at `sync`.
pub struct DecisionRecord {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    number: u64,
    leader: Arc<Leader>,
}

impl DecisionRecord {
    /// The daemon's keyspace for metadata, which a split leaves in both halves.
    pub const KEYSPACE: Keyspace = Keyspace::OF_DAEMON[0];

    /// `tx` must hold the shard of the key.
    pub fn write(&self, tx: &mut Tx<'_>) -> Result<()> {
        if !self.leader.coordinator.running.lock().contains(&self.number) || !self.leader.is_open_to(self.number) {
            return Err(corering_engine::prepared::INTENT_CONFLICT);
        }
        tx.put(DecisionRecord::KEYSPACE, &self.key, &self.value, Kind::BYTES, Expiry::NEVER)
    }
}

impl Transaction {
    pub fn new(groups: Arc<Groups>, leader: Arc<Leader>, executor: Rc<dyn Executor>) -> Transaction {
        let id = TxnId { coordinator: leader.group, number: groups.root.host.random_u64().max(1) };
        leader.coordinator.running.lock().insert(id.number);
        Transaction {
            groups,
            leader,
            executor,
            id,
            drafts: BTreeMap::new(),
            ahead: RanAhead::default(),
            has_committed: Some(false),
        }
    }

    /// The groups that it has called.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.drafts.keys().copied()
    }

    async fn call<T: for<'a> Wire<'a>>(&self, group: GroupId, step: TxnStep) -> CallResult<T> {
        self.groups.call(&*self.executor, group, Call::Txn { id: self.id, step }).await
    }

    async fn call_all(&self, step: impl Fn(u64) -> TxnStep) -> CallResult<()> {
        let calls = self
            .drafts
            .iter()
            .filter(|(_, token)| **token != 0)
            .map(|(group, token)| self.call::<()>(*group, step(*token)));
        join_all(calls).await.into_iter().collect()
    }

    /// Holds back all other requests in these groups and in its own, for at most half a failover
    /// timeout. The common order of the groups prevents deadlocks.
    pub async fn reserve(&mut self, mut groups: BTreeSet<GroupId>) -> CallResult<()> {
        groups.insert(self.leader.group);
        for group in groups.into_iter().filter(|group| !group.is_root()) {
            self.drafts.entry(group).or_default();
            self.call::<()>(group, TxnStep::Reserve).await?;
        }
        Ok(())
    }

    /// Passes each command to [`Draft::run`](crate::Draft::run) in its group, all at once. The groups
    /// must differ.
    pub async fn run(&mut self, commands: Vec<(GroupId, Vec<u8>)>) -> CallResult<Vec<Vec<u8>>> {
        if let [(group, command)] = &commands[..]
            && let Some(reply) = self.ahead.take(*group, command)
        {
            return Ok(vec![reply?]);
        }
        let mut steps = Vec::new();
        for (group, command) in commands {
            if group == self.leader.group {
                // The map does not show this group's split yet.
                return Err(CallError::Unavailable);
            }
            steps.push((
                group,
                TxnStep::Run { token: *self.drafts.entry(group).or_default(), command: check_payload(command)? },
            ));
        }
        let this = &*self;
        let results = join_all(
            steps
                .into_iter()
                .map(|(group, step)| async move { (group, this.call::<(u64, Vec<u8>)>(group, step).await) }),
        )
        .await;
        let replies = results.into_iter().map(|(group, result)| {
            let (token, reply) = result?;
            self.drafts.insert(group, token);
            Ok(reply)
        });
        Vec::from_iter(replies).into_iter().collect()
    }

    /// Checks that all reads in the other groups still hold. With the same check in its own group,
    /// that commits a transaction which writes nothing.
    pub async fn validate(&self) -> CallResult<()> {
        if planted(Canary::SkipValidation) {
            return Ok(());
        }
        self.call_all(|token| TxnStep::Validate { token }).await?;
        Ok(self.leader.client.let_in().await?)
    }

    /// Prepares all drafts. Returns `None` if there are none, so that an ordinary commit will do.
    pub async fn prepare(&mut self) -> CallResult<Option<DecisionRecord>> {
        self.ahead.check_used_up()?;
        if self.drafts.values().all(|token| *token == 0) {
            return Ok(None);
        }
        self.call_all(|token| TxnStep::Prepare { token }).await?;
        self.has_committed = None;
        let (key, value) = (self.id.decision_key(), Vec::from_iter(self.groups()).to_wire());
        Ok(Some(DecisionRecord { key, value, number: self.id.number, leader: Arc::clone(&self.leader) }))
    }

    /// Reports that the decision is committed, which saves looking it up.
    pub fn committed(mut self) {
        self.has_committed.get_or_insert(true);
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        let Coordinator { running, ended, .. } = &self.leader.coordinator;
        running.lock().remove(&self.id.number);
        if !self.drafts.is_empty() {
            ended.send(EndedTxn { id: self.id, groups: self.groups().collect(), has_committed: self.has_committed });
        }
    }
}

impl Leader {
    pub(crate) async fn outcome(&self, id: TxnId) -> CallResult<Option<bool>> {
        self.client.let_in().await?;
        if self.coordinator.running.lock().contains(&id.number) && !planted(Canary::AbortWhileRunning) {
            return Ok(None);
        }
        // As an atomic operation, it waits for a decision that is in flight.
        let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        let read = self
            .client
            .run(&id.decision_key(), options, move |tx| tx.version(DecisionRecord::KEYSPACE, &id.decision_key()));
        // A damaged block may hide a decision or none. Only an operator lets it count as one.
        Ok(Some(self.client.unless_lost(read.await)?.is_none_or(|version| version.is_some())))
    }

    async fn load_decisions(&self) -> Result<()> {
        let client = self.client.ignoring_intents().skipping_damaged_blocks();
        let snapshot = client.snapshot_async().await?;
        let mut records = client.scan_once(&snapshot, ScanRange::prefix(DecisionRecord::KEYSPACE, PREFIX)).await?;
        while let Some((key, value)) = records.next_ref()? {
            let decoded = TxnId::from_wire(&key[PREFIX.len()..]).zip(Vec::<GroupId>::from_wire(value.bytes));
            let (id, mut groups) =
                decoded.ok_or_else(|| Error::invalid("the decision of a transaction is malformed"))?;
            // A split has copied it from the parent, which delivers it.
            groups.retain(|_| id.coordinator == self.group);
            self.coordinator.ended.send(EndedTxn { id, groups, has_committed: Some(true) });
        }
        Ok(())
    }
}

impl Groups {
    #[allow(clippy::async_yields_async, reason = "`run_each` runs the future")]
    pub(crate) async fn finish_transactions<T>(&self, leader: &Leader, executor: &dyn Executor) -> T {
        if let Err(CallError::Failed(error)) = leader.load_decisions().await.map_err(CallError::from) {
            tracing::warn!(group = %leader.group, %error, "cannot list the decisions of earlier leaders; they are kept");
        }
        let deliver = run_each(async || {
            Box::pin(self.finish(leader, leader.coordinator.ended.receive().await, executor)) as LocalFuture<'_, ()>
        });
        let delete = run_each(async || {
            let batch = self.next_delete_batch(leader, executor).await;
            let deletes = join_all(batch.into_iter().map(|id| self.delete_decision(leader, id, executor)));
            Box::pin(async { drop(deletes.await) }) as LocalFuture<'_, ()>
        });
        or(deliver, delete).await
    }

    async fn finish(&self, leader: &Leader, EndedTxn { id, groups, has_committed }: EndedTxn, executor: &dyn Executor) {
        let outcome = if has_committed.is_some() { Ok(has_committed) } else { leader.outcome(id).await };
        let Ok(Some(commits)) = outcome else { return };
        // A participant that misses an abort asks.
        let repeats = commits && !planted(Canary::ForgetDecisionEarly);
        let deliver = |group| async move {
            while self.call::<()>(executor, group, Call::Txn { id, step: TxnStep::Resolve { commits } }).await.is_err()
                && repeats
            {
                executor.sleep(self.tick()).await;
            }
        };
        join_all(groups.into_iter().map(deliver)).await;
        if commits {
            leader.coordinator.delivered.send(id);
        }
    }

    /// The deletes of a batch share a log entry.
    async fn next_delete_batch(&self, leader: &Leader, executor: &dyn Executor) -> Vec<TxnId> {
        let delivered = &leader.coordinator.delivered;
        let mut batch = vec![delivered.receive().await];
        while batch.len() < DELETE_BATCH_MIN
            && let Some(id) = timeout(executor, self.config.raft.failover / 2, delivered.receive()).await
        {
            batch.push(id);
        }
        executor.sleep(self.tick() / 4).await;
        while let Some(id) = poll_once(delivered.receive()).await {
            batch.push(id);
        }
        batch
    }

    /// If the delete is lost, the next leader delivers the decision again.
    async fn delete_decision(&self, leader: &Leader, id: TxnId, executor: &dyn Executor) {
        let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
        while leader.client.delete(DecisionRecord::KEYSPACE, &id.decision_key(), options).await.is_err() {
            executor.sleep(self.config.raft.failover).await;
        }
    }
}
