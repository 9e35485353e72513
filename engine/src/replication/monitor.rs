//! Exchanges health reports between the replicas of a group: free disk space, damage in tables, and
//! how much of the log is applied.
//!
//! Guards: a report counts only if its sender is a member. Reports may be lost or late, so they are
//! repeated.
//! Leaves to `space.rs`, `full_disk.rs`, `repair.rs` and `apply_lag.rs`: what the leader does with them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corering_base::error::Error;
use corering_base::event::Event;
use corering_raft::format::peer::{appends_entries, demands_snapshot};
use corering_raft::{LogIndex, Member, RaftGroup, RaftOptions, RaftStatus, ReplicaId};
use corering_runtime::peers::{NodeId, PeerTransport, ReceivedFrame};
use corering_runtime::{Clock, Executor, Fs, Host, TaskClass};
use parking_lot::Mutex;

use super::apply_lag::{self, AppliedHistory, PendingTerm};
use super::full_disk::Disks;
use super::space::SpaceBudget;
use super::{repair, until_next_period};
use crate::replication::format::health::HealthReport;
use crate::shard::follower::is_table_damage;

/// The interval of reports to the leader.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// Other replicas get every tenth report, so that a new leader already has one. Costly checks run
/// at the same rate.
pub(super) const SLOW_TICKS: u64 = 10;
/// The free space of a replica that has been silent for this long no longer limits writes.
const REPORT_TTL: Duration = Duration::from_secs(5);
/// How long a replica that cannot run waits for permission to be rebuilt from a snapshot.
const REBUILD_WAIT_TICKS: u64 = 300;

/// See the module documentation. Each node has one, for the lifetime of its Raft node.
pub struct HealthMonitor {
    group: Arc<dyn RaftGroup>,
    peers: Arc<dyn PeerTransport>,
    fs: Arc<dyn Fs>,
    clock: Arc<dyn Clock>,
    raft_options: RaftOptions,
    replicas_on_disk: AtomicU64,
    /// The bytes of entries that this replica may accept until the next tick. Only a learner has a
    /// limit, because the leader watches the disks of the voters.
    entry_bytes_left: AtomicU64,
    own: Mutex<OwnHealth>,
    /// The last report from each node, and its arrival time.
    received: Mutex<BTreeMap<NodeId, (HealthReport, u64)>>,
    applied_history: Mutex<AppliedHistory>,
    /// Set at each [`TICK`], to wake the follower task.
    pub(super) tick: Event,
}

#[derive(Default)]
struct OwnHealth {
    /// The last applied entry, and the bytes of log up to it that are not in tables. `None` until
    /// the replica has applied any.
    applied: Option<(LogIndex, u64)>,
    /// Whether `applied` is from the tables that are open now.
    is_open: bool,
    pending_term: Option<PendingTerm>,
    is_damaged: bool,
    /// The table in which damage was found last.
    damaged_table: Option<PathBuf>,
    rebuild: Option<ReplicaId>,
    refuses_writes_for: Option<NodeId>,
    cannot_flush: bool,
    stopping: Vec<NodeId>,
    holds_promotions: bool,
}

impl HealthMonitor {
    /// `raft_options`: the options with which the Raft node was opened.
    pub fn new(
        host: &Arc<dyn Host>,
        group: Arc<dyn RaftGroup>,
        peers: Arc<dyn PeerTransport>,
        raft_options: RaftOptions,
    ) -> Arc<HealthMonitor> {
        let (own, received, applied_history, tick) = Default::default();
        Arc::new(HealthMonitor {
            group,
            peers,
            fs: host.fs(),
            clock: host.clock(),
            raft_options,
            replicas_on_disk: 1.into(),
            entry_bytes_left: u64::MAX.into(),
            own,
            received,
            applied_history,
            tick,
        })
    }

    /// Sends reports from this executor until the monitor is dropped.
    pub fn start(self: &Arc<Self>, executor: &Rc<dyn Executor>) {
        let (monitor, sleeper) = (Arc::downgrade(self), Rc::clone(executor));
        let report = async move {
            for tick in 0u64.. {
                let Some(monitor) = monitor.upgrade() else { return };
                monitor.send(tick.is_multiple_of(SLOW_TICKS));
                let reports = monitor.reports(&monitor.group.status());
                monitor.applied_history.lock().record(&reports);
                monitor.tick.set();
                let pause = monitor.until_tick();
                drop(monitor);
                sleeper.sleep(pause).await;
            }
        };
        executor.spawn(TaskClass::Foreground, Box::pin(report));
    }

    pub(super) fn until_tick(&self) -> Duration {
        until_next_period(&*self.clock, TICK)
    }

    /// Consumes a frame if it is a health report, or would need space that is lacking. Other frames are for Raft.
    pub fn on_frame(&self, on_frame: &ReceivedFrame) -> bool {
        let Some(report) = HealthReport::decode(&on_frame.frame) else { return !self.has_space_for(&on_frame.frame) };
        self.received.lock().insert(on_frame.from, (report, self.clock.monotonic_ns()));
        true
    }

    fn has_space_for(&self, frame: &[u8]) -> bool {
        if demands_snapshot(frame) {
            // It would discard its data for a snapshot that fills the disk and fails.
            return self.entry_bytes_left.load(Ordering::Relaxed) >= 2 * self.raft_options.segment_bytes;
        }
        // The last frame may exceed the limit, so that a long one is not refused for ever.
        let take = |left: u64| (left > 0).then(|| left.saturating_sub(frame.len() as u64));
        !appends_entries(frame) || self.entry_bytes_left.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    /// The nodes whose replicas have too little space to vote, or to accept writes.
    pub fn full_nodes(&self) -> Vec<NodeId> {
        let status = self.group.status();
        let disks = Disks { status: &status, reports: &self.reports(&status) };
        status.members.iter().filter(|member| disks.is_short(member)).map(|member| member.node).collect()
    }

    /// The node whose full disk makes this replica, as the leader, refuse writes.
    pub fn refuses_writes_for(&self) -> Option<NodeId> {
        self.own.lock().refuses_writes_for
    }

    pub(super) fn note_refusal(&self, full: Option<NodeId>) {
        self.own.lock().refuses_writes_for = full;
    }

    /// At the leader: whether its flushes keep failing, other than for lack of space.
    pub fn cannot_flush(&self) -> bool {
        self.own.lock().cannot_flush
    }

    pub(super) fn note_flushes(&self, are_failing: bool) {
        self.own.lock().cannot_flush = are_failing;
    }

    /// Names the nodes that an operator may stop at any time. No demotion relies on their votes.
    pub fn note_stopping(&self, nodes: &[NodeId]) {
        nodes.clone_into(&mut self.own.lock().stopping);
    }

    /// See [`note_stopping`](Self::note_stopping).
    pub fn stopping(&self) -> Vec<NodeId> {
        self.own.lock().stopping.clone()
    }

    /// While this is set, no learner becomes a voter.
    pub fn hold_promotions(&self, is_held: bool) {
        self.own.lock().holds_promotions = is_held;
    }

    /// The learners that must not be promoted: all while that is held, or else those that are damaged, or whose disks
    /// would stop writes.
    pub(super) fn unfit_to_vote(&self, status: &RaftStatus) -> Vec<ReplicaId> {
        if self.own.lock().holds_promotions {
            return status.members.iter().filter(|member| !member.is_voter).map(|member| member.id).collect();
        }
        let disks = Disks { status, reports: &self.reports(status) };
        let full = disks.ignored_learners().filter(|learner| disks.is_short(learner));
        full.map(|learner| learner.id).chain(self.damaged(status)).chain(self.group.faulty_disks()).collect()
    }

    /// The replicas that would keep clients waiting if they became the leader. Only a leader's answer is current.
    pub fn lagging(&self, status: &RaftStatus) -> Vec<ReplicaId> {
        let reports = self.reports(status);
        self.applied_history.lock().lagging(&reports)
    }

    /// Whether this replica was elected over a second ago, and is still applying its log. A leader that
    /// cannot commit its first entry does not serve either, but for another reason.
    pub fn keeps_clients_waiting(&self, status: &RaftStatus) -> bool {
        let is_overdue = |pending: PendingTerm| pending.term == status.term && pending.ticks > SLOW_TICKS;
        status.leader == Some(status.id)
            && status.commit_index.min(status.durable_index) >= status.log_range.1
            && self.own.lock().pending_term.is_some_and(is_overdue)
    }

    /// Must be called at each tick while this replica applies its log.
    pub(super) fn hand_over_if_lagging(&self, status: &RaftStatus) {
        if status.leader != Some(status.id) {
            return;
        }
        let pending = self.own.lock().pending_term.filter(|pending| pending.term == status.term);
        let mut pending = pending.unwrap_or(PendingTerm::new(status.term));
        pending.ticks += 1;
        if pending.may_hand_over()
            && let Some(successor) = self.successor_if_lagging(status)
            && self.group.transfer_leadership(status.term, Some(successor)).is_ok()
        {
            pending.has_started_transfer = true;
            tracing::info!("transferring leadership, because this replica is still applying its log");
        }
        self.own.lock().pending_term = Some(pending);
    }

    fn successor_if_lagging(&self, status: &RaftStatus) -> Option<ReplicaId> {
        let mut unfit = Some(self.lagging(status)).filter(|lagging| lagging.contains(&status.id))?;
        let full = self.full_nodes();
        unfit.extend(status.members.iter().filter(|member| full.contains(&member.node)).map(|member| member.id));
        unfit.extend(self.damaged(status).into_iter().chain(self.group.faulty_disks()));
        apply_lag::successor(status, &self.reports(status), &unfit, &self.stopping())
    }

    pub(super) fn note_serving(&self) {
        self.own.lock().pending_term = None;
    }

    /// Whether every other replica that reports has a damaged table, so that none can provide a
    /// snapshot.
    pub fn are_others_damaged(&self) -> bool {
        let received = self.received.lock();
        !received.is_empty() && received.values().all(|(report, _)| report.is_damaged)
    }

    /// Whether a damaged table was found in this replica.
    pub fn is_damaged(&self) -> bool {
        self.own.lock().is_damaged
    }

    /// Whether this replica has yet to open its tables for the first time, and so may not know of their damage.
    pub fn is_opening(&self) -> bool {
        let own = self.own.lock();
        own.applied.is_none() && !own.is_damaged
    }

    /// For a replica that could not be opened or has stopped with `error`. Returns true once it may
    /// discard its data and [fetch a snapshot](super::fetch_snapshot). Returns false if the error
    /// is not about a table, or if no healthy leader has allowed that within half a minute. The time in
    /// which a drain holds up the repair does not count, because the quorum then needs this vote.
    pub async fn await_rebuild_permission(&self, error: &Error, executor: &dyn Executor) -> bool {
        if !is_table_damage(error) {
            return false;
        }
        let (mut transferred_in, mut ticks) = (None, 0);
        while ticks < REBUILD_WAIT_TICKS {
            // The supervisor of a promotion that has failed sees no tables, and so may forget the damage.
            self.note_damage(error);
            let status = self.group.status();
            if self.may_rebuild() || status.members.len() == 1 {
                break;
            }
            // This replica may win an election, but cannot serve.
            if status.leader == Some(status.id) && transferred_in != Some(status.term) {
                let target = repair::transfer_target(&status, &self.damaged(&status), status.commit_index);
                transferred_in = self.group.transfer_leadership(status.term, target).is_ok().then_some(status.term);
            }
            let is_other_voter = |member: &&Member| member.is_voter && member.id != status.id;
            let stopping = self.stopping();
            ticks += u64::from(!status.members.iter().filter(is_other_voter).any(|it| stopping.contains(&it.node)));
            executor.sleep(TICK).await;
        }
        self.may_rebuild()
    }

    fn send(&self, to_all: bool) {
        let status = self.group.status();
        let (report, space) = self.own_report(&status);
        let is_learner = status.members.iter().any(|member| member.id == status.id && !member.is_voter);
        self.entry_bytes_left.store(if is_learner { space.entry_bytes_max() } else { u64::MAX }, Ordering::Relaxed);
        let frame: Arc<[u8]> = report.encode().into();
        let to_all = to_all || report.is_damaged || report.rebuild.is_some();
        for member in status.members.iter().filter(|member| member.id != status.id) {
            if to_all || Some(member.id) == status.leader {
                // The next tick sends a newer one.
                let _ = self.peers.send(member.node, Arc::clone(&frame));
            }
        }
    }

    fn own_report(&self, status: &RaftStatus) -> (HealthReport, SpaceBudget) {
        let OwnHealth { applied, is_open, is_damaged, rebuild, .. } = *self.own.lock();
        let (applied, unflushed) = applied.unwrap_or((status.commit_index, 0));
        let space = self.space(unflushed);
        let rebuild = rebuild.filter(|_| status.leader == Some(status.id));
        let (headroom, resume) = (space.headroom(), space.resume());
        (HealthReport { from: status.id, applied, headroom, resume, is_damaged, is_opening: !is_open, rebuild }, space)
    }

    pub(super) fn space(&self, unflushed: u64) -> SpaceBudget {
        SpaceBudget::of(self.fs.space(), &self.raft_options, unflushed, self.replicas_on_disk.load(Ordering::Relaxed))
    }

    /// Limits this replica to its share of the free space.
    pub fn share_disk(&self, replicas: usize) {
        self.replicas_on_disk.store(replicas.max(1) as u64, Ordering::Relaxed);
    }

    /// The free bytes that remain on this disk after the reserves of `replicas` with such logs.
    pub fn spare_bytes(&self, log: &RaftOptions, replicas: usize) -> u64 {
        let replicas = replicas.max(1) as u64;
        SpaceBudget::of(self.fs.space(), log, 0, replicas).spare() * replicas
    }

    pub(super) fn note_applied(&self, applied: LogIndex, unflushed: u64) {
        let mut own = self.own.lock();
        (own.applied, own.is_open) = (Some((applied, unflushed)), true);
    }

    pub(super) fn note_closing(&self) {
        self.own.lock().is_open = false;
    }

    pub(super) fn note_damage(&self, error: &Error) {
        let mut own = self.own.lock();
        own.damaged_table = match error {
            Error::Corrupt { path, .. } if path.extension().is_some_and(|end| end == "table") => Some(path.clone()),
            _ => None,
        };
        if !std::mem::replace(&mut own.is_damaged, true) {
            tracing::error!(%error, "this replica has a damaged table; it will be rebuilt from a snapshot once a healthy leader allows it");
            drop(own);
            // Before it hands over, or the next leader could hand the group back.
            self.send(true);
        }
    }

    pub(super) fn damaged_table(&self) -> Option<PathBuf> {
        self.own.lock().damaged_table.clone()
    }

    /// The keys of the damaged blocks were written or deleted again, and compacted.
    pub(super) fn forget_damage(&self) {
        let mut own = self.own.lock();
        (own.is_damaged, own.damaged_table) = (false, None);
        tracing::info!("this replica no longer has a damaged table");
    }

    pub(super) fn allow_rebuild(&self, replica: Option<ReplicaId>) {
        self.own.lock().rebuild = replica;
    }

    /// Whether the leader allows this replica to discard its data.
    pub(super) fn may_rebuild(&self) -> bool {
        let allows = |status: RaftStatus| {
            let mut reports = self.reports(&status).into_iter();
            reports.any(|(_, report)| Some(report.from) == status.leader && report.rebuild == Some(status.id))
        };
        self.is_damaged() && allows(self.group.status())
    }

    /// The recent reports of the members, including this replica's.
    pub(super) fn reports(&self, status: &RaftStatus) -> Vec<(NodeId, HealthReport)> {
        let (own, now) = (self.own_report(status).0, self.clock.monotonic_ns());
        let received = self.received.lock();
        let recent = |node| {
            let (report, at) = received.get(&node)?;
            (Duration::from_nanos(now.saturating_sub(*at)) < REPORT_TTL).then_some(*report)
        };
        let reports = status.members.iter().filter_map(|member| {
            let report = if member.id == status.id { own } else { recent(member.node)? };
            (report.from == member.id).then_some((member.node, report))
        });
        reports.collect()
    }

    /// The replicas whose last report showed damage, however old it is: they send none while they
    /// are rebuilt.
    pub fn damaged(&self, status: &RaftStatus) -> Vec<ReplicaId> {
        let own = self.is_damaged().then_some(status.id);
        let received = self.received.lock();
        received.values().filter(|(report, _)| report.is_damaged).map(|(report, _)| report.from).chain(own).collect()
    }
}
