//! What interactive transactions need beyond a plain commit over groups: results that are known only
//! at the prepare, and decisions that an outside coordinator takes (docs/internals/remote-calls.md).

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use corering_engine::runtime::Executor;
use corering_engine::wire::Wire;
use corering_engine::{LockLost, Result, Tx};

use super::{DecisionRecord, EndedTxn, PREFIX, Transaction, TxnId};
use crate::frames::{Call, Message, TxnStep};
use crate::gate::NOBODY;
use crate::tasks::join_all;
use crate::{CallResult, GroupId, Groups, Leader, RunningCommit};

/// The decision that an outside coordinator's commit has applied.
pub struct OutsideDecision(EndedTxn);

impl OutsideDecision {
    /// Looks among the writes of a resolve.
    pub fn find(tx: &Tx<'_>) -> Result<Option<OutsideDecision>> {
        let mut found = None;
        tx.each_written(&mut Vec::new(), |keyspace, key| {
            if keyspace == DecisionRecord::KEYSPACE {
                found = found.or(key.strip_prefix(PREFIX).and_then(TxnId::from_wire));
            }
        });
        let Some(id) = found else { return Ok(None) };
        let groups = tx.get(DecisionRecord::KEYSPACE, &id.decision_key())?.and_then(|it| Wire::from_wire(it.bytes));
        Ok(groups.map(|groups| OutsideDecision(EndedTxn { id, groups, has_committed: Some(true) })))
    }

    /// The resolve must be committed.
    pub fn deliver(self, leader: &Leader) {
        leader.coordinator.ended.send(self.0);
    }
}

impl Transaction {
    /// Keeps the pauses of snapshots from aborting its commit.
    pub async fn start_commit(&self) -> RunningCommit {
        self.leader.start_commit(self.id.number, &*self.executor).await
    }

    /// After the prepare: returns a group's [`Draft::report`](crate::Draft::report).
    pub async fn report(&self, group: GroupId) -> CallResult {
        self.call(group, TxnStep::Report).await
    }
}

impl Leader {
    /// Runs a prepare for an outside coordinator, unless a split or a pause is coming (laws 18, 27).
    pub async fn prepare_outside<T>(&self, prepare: impl Future<Output = Result<T>>) -> Result<T> {
        self.gate.prepares_in_flight.fetch_add(1, SeqCst);
        let is_refused = self.gate.refuses_prepares.load(SeqCst) || !self.is_open_to(NOBODY);
        let prepared = if is_refused { Err(corering_engine::prepared::INTENT_CONFLICT) } else { prepare.await };
        self.gate.prepares_in_flight.fetch_sub(1, SeqCst);
        prepared
    }
}

impl Groups {
    pub fn cluster_id(&self) -> u64 {
        self.config.cluster
    }

    pub fn failover_timeout(&self) -> Duration {
        self.config.raft.failover
    }

    /// Has all groups ask for the outcomes of their prepared transactions now, not at their next tick.
    pub async fn settle(&self, executor: &dyn Executor) {
        let groups = Vec::from_iter(self.slot_map().ranges().iter().copied().map(GroupId::of));
        join_all(groups.into_iter().map(|group| self.call::<()>(executor, group, Call::Settle))).await;
    }

    /// Passes the notice of a lost lock to its session in the root group, or loses it.
    pub fn report_lock_lost(&self, lost: &LockLost) {
        if let Some((leader, _)) = self.leader_of(GroupId::ROOT) {
            self.send(leader, Message::Call { id: 0, group: GroupId::ROOT, call: Call::LockLost(lost.clone()) });
        }
    }
}
