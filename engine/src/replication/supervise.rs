//! The leader's periodic work on health reports: it sets the write quota, frees its own disk, and starts repairs.
//!
//! Guards: the quota is set before the first write of a term.
//! Leaves to `space.rs` and `repair.rs`: the decisions.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::ids::ShardId;
use corering_raft::{CopyId, Index, Status};

use super::lead::Leading;
use super::monitor::{Monitor, SLOW_TICKS, TICK};
use super::repair::{self, Step};
use super::space::{Admission, Limit};
use crate::shard::keeper::room::DiskRoom;

pub(super) struct Supervisor {
    leading: Rc<Leading>,
    monitor: Arc<Monitor>,
    room: Arc<DiskRoom>,
    admission: Admission,
    /// The commit index at the previous tick.
    recent: Index,
    /// A replica to be rebuilt, and the last log index when it was first seen as a learner.
    refill: Option<(CopyId, Index)>,
    has_handed_over: bool,
}

impl Supervisor {
    pub(super) fn new(leading: Rc<Leading>, monitor: Arc<Monitor>, room: Arc<DiskRoom>) -> Supervisor {
        let (status, admission) = (leading.group.status(), Admission::default());
        let mut supervisor = Supervisor {
            leading,
            monitor,
            room,
            admission,
            recent: status.agreed,
            refill: None,
            has_handed_over: false,
        };
        supervisor.limit_writes(&status);
        supervisor
    }

    /// Runs until this replica loses leadership.
    pub(super) async fn run(mut self) {
        for tick in 0u64.. {
            self.leading.executor.sleep(TICK).await;
            let status = self.leading.group.status();
            if status.term != self.leading.term || status.leader != Some(status.id) {
                break;
            }
            let is_slow_tick = tick.is_multiple_of(SLOW_TICKS);
            self.free_own_disk(is_slow_tick);
            self.limit_writes(&status);
            if is_slow_tick {
                self.leading.report_damage();
            }
            self.repair(&status);
            self.recent = status.agreed;
        }
        self.monitor.allow_refill(None);
    }

    fn free_own_disk(&self, is_slow_tick: bool) {
        let Leading { unsaved, entries, .. } = &*self.leading;
        self.leading.compact_log();
        let space = self.monitor.space(unsaved.borrow().bytes());
        self.room.set_log_need(space.closed_to_compaction());
        // Makes all shards compact away deleted data.
        self.room.refuses(ShardId(0), space.is_low());
        let overdue = unsaved.borrow_mut().fit(space, is_slow_tick);
        overdue.into_iter().for_each(|through| entries.save(through));
    }

    fn limit_writes(&mut self, status: &Status) {
        let Leading { entries, applied, unsaved, proposed, .. } = &*self.leading;
        self.monitor.note_applied(applied.get(), unsaved.borrow().bytes());
        let ((last, spent), drawn) = (proposed.get(), entries.quota.drawn());
        self.admission.mark(last, spent);
        if drawn > spent {
            // A write that another shard rejected has used quota, and nothing else may trigger the
            // proposal that accounts for it.
            entries.wanted.set();
        }
        let was_full = self.admission.is_full();
        let Some(Limit { bytes, node }) = self.admission.limit(drawn, &self.monitor.reports(status)) else { return };
        entries.quota.set_limit(bytes, format!("the disk of node {node}").into());
        match (was_full, self.admission.is_full()) {
            (false, true) => {
                tracing::error!(%node, "a node's disk is full: writes are refused; reads and deletes continue")
            }
            (true, false) => tracing::info!("all nodes have free disk space again: writes resume"),
            (false, false) | (true, true) => {}
        }
    }

    fn repair(&mut self, status: &Status) {
        let group = &self.leading.group;
        let step = repair::next(status, &self.monitor.damaged(status), self.recent);
        let waiting = self.refill.take();
        // A step that Raft rejects is retried at the next tick.
        match step {
            // Only once: a second transfer would restart the timeout after which the leader steps
            // down.
            Some(Step::HandOver(heir)) if !self.has_handed_over => {
                self.has_handed_over = group.hand_over(status.term, Some(heir)).is_ok();
                if self.has_handed_over {
                    tracing::warn!("transferring leadership, because a table of this replica is damaged");
                }
            }
            Some(Step::Demote(members)) => {
                let demoted =
                    status.members.iter().zip(&members).find(|(old, new)| old != new).map(|(old, _)| old.node);
                if let (Some(node), Ok(_)) = (demoted, group.change(status, members)) {
                    tracing::warn!(%node, "a replica has a damaged table: it has no vote until it is rebuilt from a snapshot");
                }
            }
            Some(Step::Refill(id)) => {
                self.refill = waiting.filter(|(of, _)| *of == id).or(Some((id, status.log.1)));
            }
            Some(Step::HandOver(_)) | None => {}
        }
        self.monitor.allow_refill(self.refill.filter(|(_, end)| status.agreed >= *end).map(|(id, _)| id));
    }
}
