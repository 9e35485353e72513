//! The leader's periodic work on health reports: it sets the write quota, frees its own disk, and
//! starts repairs.
//!
//! Guards: the quota is set before the first write of a term. A voter is demoted only after a quorum
//! of the remaining ones has stored a new entry, because a node that has just died, or whose disk has just
//! begun to hang, still looks as if it were up. No step relies on a replica whose disk is faulty.
//! Leaves to `space.rs`, `full_disk.rs` and `repair.rs`: the decisions.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::ids::ShardId;
use corering_raft::{LogIndex, RaftStatus, ReplicaId};

use super::full_disk::Disks;
use super::leader::LeaderContext;
use super::monitor::{HealthMonitor, SLOW_TICKS, TICK};
use super::repair::{self, RepairStep};
use super::space::{Admission, QuotaLimit};
use crate::shard::table_manager::disk_budget::DiskBudget;

/// Why a replica must give up its leadership or its vote.
enum Cause {
    Damage,
    FullDisk,
    /// As a follower, it stops if the next flush fails too.
    FailedFlushes,
}

pub(super) struct Supervisor {
    context: Rc<LeaderContext>,
    monitor: Arc<HealthMonitor>,
    disk_budget: Arc<DiskBudget>,
    admission: Admission,
    voters_wanted: usize,
    /// The commit index at the previous tick.
    recent: LogIndex,
    /// A replica to be rebuilt, and the last log index when it was first seen as a learner.
    rebuild: Option<(ReplicaId, LogIndex)>,
    has_started_transfer: bool,
    /// For how many ticks a voter has been known to be damaged.
    damaged_ticks: u32,
    /// The entry that tests the voters for a demotion that has been due at every tick since.
    test_entry: Option<LogIndex>,
}

impl Supervisor {
    pub(super) fn new(
        context: Rc<LeaderContext>,
        monitor: Arc<HealthMonitor>,
        disk_budget: Arc<DiskBudget>,
        voters_wanted: usize,
    ) -> Supervisor {
        monitor.note_serving();
        let (status, admission) = (context.group.status(), Admission::default());
        let mut supervisor = Supervisor {
            context,
            monitor,
            disk_budget,
            admission,
            voters_wanted,
            recent: status.commit_index,
            rebuild: None,
            has_started_transfer: false,
            damaged_ticks: 0,
            test_entry: None,
        };
        supervisor.limit_writes(&status);
        supervisor
    }

    /// Runs until this replica loses leadership.
    pub(super) async fn run(mut self) {
        for tick in 0u64.. {
            self.context.executor.sleep(self.monitor.until_tick()).await;
            let status = self.context.group.status();
            if status.term != self.context.term || status.leader != Some(status.id) {
                break;
            }
            let is_slow_tick = tick.is_multiple_of(SLOW_TICKS);
            self.free_own_disk(is_slow_tick);
            self.limit_writes(&status);
            if is_slow_tick {
                self.monitor.note_flushes(self.context.entries.cannot_flush());
            }
            // An open forgets the damage of a table, so only the table's removal shows that it has ended.
            if is_slow_tick
                && !self.context.report_damage()
                && self.monitor.damaged_table().is_some_and(|path| !self.context.entries.has_table(&path))
            {
                self.monitor.forget_damage();
            }
            let commit_index = status.commit_index;
            self.repair(&repair::without_progress_of(status, &self.context.group.faulty_disks()), is_slow_tick);
            self.recent = commit_index;
        }
        self.monitor.allow_rebuild(None);
        self.monitor.note_refusal(None);
        self.monitor.note_flushes(false);
    }

    fn free_own_disk(&self, is_slow_tick: bool) {
        let LeaderContext { unflushed, entries, .. } = &*self.context;
        self.context.compact_log();
        let space = self.monitor.space(unflushed.borrow().bytes());
        self.disk_budget.reserve_for_log(space.reserved_from_compaction());
        // Makes all shards compact away deleted data.
        self.disk_budget.set_refusing_puts(ShardId(0), space.is_low());
        let overdue = unflushed.borrow_mut().fit_to_space(space, is_slow_tick);
        overdue.into_iter().for_each(|through| entries.flush_through(through));
    }

    fn limit_writes(&mut self, status: &RaftStatus) {
        let LeaderContext { entries, applied, unflushed, proposed, .. } = &*self.context;
        self.monitor.note_applied(applied.get(), unflushed.borrow().bytes());
        let ((last, spent), used) = (proposed.get(), entries.quota.drawn());
        self.admission.mark(last, spent);
        if used > spent {
            // A write that another shard rejected has used quota, and nothing else may trigger the
            // proposal that accounts for it.
            entries.wanted.set();
        }
        let was_full = self.admission.is_full();
        let mut reports = self.monitor.reports(status);
        let ignored = Vec::from_iter(Disks { status, reports: &reports }.ignored_learners().map(|it| it.id));
        reports.retain(|(_, report)| !ignored.contains(&report.from));
        let taken = used + entries.quota.reserved();
        let Some(QuotaLimit { bytes, node }) = self.admission.limit(taken, &reports) else { return };
        let disk_of = |node| format!("the disk of node {node}").into();
        entries.quota.set_limit(bytes, disk_of(node));
        let followers = reports.iter().filter(|(_, report)| report.from != status.id);
        let lowest = followers.map(|(node, report)| (self.admission.limit_of(report), *node)).min();
        entries.quota.set_follower_limit(lowest.map(|(bytes, node)| (bytes, disk_of(node))));
        self.monitor.note_refusal(self.admission.is_full().then_some(node));
        match (was_full, self.admission.is_full()) {
            (false, true) => {
                tracing::error!(name: "fault starts", %node, "a node's disk is full: writes are refused; reads and deletes continue")
            }
            (true, false) => tracing::info!("the voters have free disk space again: writes resume"),
            (false, false) | (true, true) => {}
        }
    }

    fn repair(&mut self, status: &RaftStatus, is_slow_tick: bool) {
        let group = &self.context.group;
        let damaged = self.monitor.damaged(status);
        let has_damaged_voter = status.members.iter().any(|it| it.is_voter && damaged.contains(&it.id));
        let known_for = TICK * self.damaged_ticks;
        self.damaged_ticks = if has_damaged_voter { self.damaged_ticks.saturating_add(1) } else { 0 };
        let is_safe = |step: &RepairStep| match step {
            RepairStep::Demote(next) => repair::can_rely_on(next, &self.monitor.stopping(), known_for),
            RepairStep::TransferLeadership(_) | RepairStep::Rebuild(_) => true,
        };
        let (step, cause) = match repair::next_step(status, &damaged, self.recent).filter(is_safe) {
            // It may stop afterwards, so the others must have a quorum without it.
            None if is_slow_tick && self.monitor.cannot_flush() && repair::can_spare_leader(status, self.recent) => {
                let target = repair::transfer_target(status, &damaged, self.recent);
                (target.map(RepairStep::TransferLeadership), Cause::FailedFlushes)
            }
            None => {
                let disks = Disks { status, reports: &self.monitor.reports(status) };
                (disks.next_step(self.voters_wanted, self.recent, &self.monitor.stopping()), Cause::FullDisk)
            }
            step => (step, Cause::Damage),
        };
        let test_entry = self.test_entry.take();
        let is_confirmed =
            |next| test_entry.is_some_and(|at| repair::has_stored(status, next, &self.monitor.stopping(), at));
        let step = match step {
            Some(RepairStep::Demote(ref next)) if !is_confirmed(next) => {
                let append = || group.change_members(status, status.members.clone()).ok().map(|id| id.index);
                self.test_entry = test_entry.or_else(append);
                None
            }
            step => step,
        };
        let waiting = self.rebuild.take();
        // A step that Raft rejects is retried at the next tick.
        match step {
            // Only once: a second transfer would restart the timeout after which the leader steps
            // down.
            Some(RepairStep::TransferLeadership(target)) if !self.has_started_transfer => {
                self.has_started_transfer = group.transfer_leadership(status.term, Some(target)).is_ok();
                match cause {
                    _ if !self.has_started_transfer => {}
                    Cause::Damage => {
                        tracing::warn!("transferring leadership, because a table of this replica is damaged")
                    }
                    Cause::FailedFlushes => {
                        tracing::error!("transferring leadership, because this replica cannot write its tables")
                    }
                    Cause::FullDisk => {
                        tracing::warn!("transferring leadership, because this node's disk is nearly full")
                    }
                }
            }
            Some(RepairStep::Demote(members)) => {
                let demoted =
                    status.members.iter().zip(&members).find(|(old, new)| old != new).map(|(old, _)| old.node);
                match (demoted, group.change_members(status, members), cause) {
                    (Some(node), Ok(_), Cause::Damage) => {
                        tracing::warn!(%node, "a replica has a damaged table: it has no vote until it is rebuilt from a snapshot")
                    }
                    (Some(node), Ok(_), Cause::FullDisk) => {
                        tracing::error!(%node, "a node's disk is nearly full: writes go on without its vote until it has space")
                    }
                    (None, ..) | (_, Err(_), _) | (.., Cause::FailedFlushes) => {}
                }
            }
            Some(RepairStep::Rebuild(id)) => {
                self.rebuild = waiting.filter(|(of, _)| *of == id).or(Some((id, status.log_range.1)));
            }
            Some(RepairStep::TransferLeadership(_)) | None => {}
        }
        self.monitor.allow_rebuild(self.rebuild.filter(|(_, end)| status.commit_index >= *end).map(|(id, _)| id));
    }
}
