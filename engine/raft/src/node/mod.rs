//! A Raft node: connects the state machine to its disk, its clock and its peers, under one lock
//! that is never held across I/O.
//!
//! Guards: messages are sent in the order in which the state machine produced them, and only after
//! the state that they promise is durable.
//! Leaves to the caller: delivering incoming frames ([`RaftNode::on_frame`]), because the
//! connections also carry other traffic.

mod disk_tasks;
mod peers;
mod startup;

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::event::Event as Flag;
use corering_runtime::peers::{NodeId, PeerTransport, ReceivedFrame};
use corering_runtime::{Clock, Executor, Host, LocalFuture};
use parking_lot::Mutex;

use self::peers::Peer;
use self::startup::OpenedStore;
pub use self::startup::RaftTasks;
use super::disk_health::DiskHealth;
use super::entry_index::EntryIndex;
use super::events::EventCursor;
use super::group_time::{ClockAgreement, ClockSamples, GroupTime, SAMPLE_WAIT_NS};
use super::lease::Lease;
use super::store::{RaftStore, RecoveredStore};
use super::{
    Algorithm, CommittedEntries, DiskProbe, ENTRY_LEN_MAX, FeatureLevel, LogId, LogIndex, LogPin, Member, Members,
    RaftError, RaftEvent, RaftGroup, RaftStatus, ReplicaId, Term,
};
use crate::format::member::MemberRecord;
use crate::format::peer::{ClockReadings, Frame};
use crate::protocol::{Consensus, Entry, InitialState, LeaderState, Message, Payload, RaftLog, Timeouts};

/// The settings of a Raft node.
#[derive(Clone, Copy, Debug)]
pub struct RaftOptions {
    /// A dead leader is replaced within about this time.
    pub failover: Duration,
    /// Whether the leader uses a lease to serve reads without a round trip. If not,
    /// [`RaftGroup::has_lease`] is always false, and each reply needs a [read
    /// index](RaftGroup::read_index) check.
    pub leases: bool,
    /// The maximum size of a log segment.
    pub segment_bytes: u64,
    /// How much of the log stays in memory, beyond the unflushed entries, for replicas that lag or
    /// are receiving a snapshot.
    pub retained_memory_bytes: u64,
    /// The total size of the log's segments up to which they are retained for such replicas. At
    /// most a quarter of the available disk space is used.
    pub retained_disk_bytes: u64,
    /// How much of the log stays on disk for [`RaftGroup::read_committed`], even if no replica
    /// lags.
    pub history_bytes: u64,
}

impl Default for RaftOptions {
    fn default() -> RaftOptions {
        RaftOptions {
            failover: Duration::from_millis(700),
            leases: true,
            segment_bytes: 32 << 20,
            retained_memory_bytes: 64 << 20,
            retained_disk_bytes: 4 << 30,
            history_bytes: 0,
        }
    }
}

/// A replica's Raft node. See the module documentation and [`RaftGroup`].
pub struct RaftNode {
    shared: Arc<NodeShared>,
}

struct NodeShared {
    algorithm: Algorithm,
    cluster: u64,
    id: ReplicaId,
    options: RaftOptions,
    /// By the boot clock.
    opened_at: u64,
    /// No earlier process has run this replica, so none has supported a lease.
    is_first_run: bool,
    quarantine: Option<Error>,
    lease: Lease,
    watermark: AtomicU64,
    clock: Arc<GroupTime>,
    entry_index: Arc<Mutex<EntryIndex>>,
    peers: Arc<dyn PeerTransport>,
    state: Mutex<NodeState>,
    /// These wake the writer, the reader, the event consumer and the ticker (for an earlier
    /// deadline).
    wake_writer: Flag,
    wake_reader: Flag,
    wake_events: Flag,
    wake_ticker: Flag,
}

struct NodeState {
    raft: Consensus,
    events: EventCursor,
    /// May include members that are not in this log's membership yet.
    peers: BTreeMap<ReplicaId, Peer>,
    /// See [`RaftNode::note_members`].
    announced: (LogIndex, Members),
    /// Replicas of another algorithm or release, whose rejection was logged.
    rejected: BTreeSet<ReplicaId>,
    outbox: Vec<(NodeId, Frame)>,
    is_sending: bool,
    /// Entries up to this index are in tables, and may be compacted.
    compactable_index: LogIndex,
    /// See [`LogPin::pinned_after`].
    pins: Vec<Weak<LogIndex>>,
    /// Whether any segments are retained; they may no longer be needed.
    has_retained_segments: bool,
    /// When to save the extent of the log, unless another write comes first.
    save_extent_at: Option<u64>,
    clock_samples: ClockSamples,
    /// The last term in which this replica was leader and established the group time.
    group_time_term: Option<Term>,
    disk: DiskHealth,
    failed: Option<Error>,
    is_failure_reported: bool,
    is_closed: bool,
    /// The writer task has finished.
    is_writer_done: bool,
    /// Tasks that wait for a state change, as in `ready_to_propose` and `read_index`.
    waiters: Vec<Waker>,
}

impl NodeState {
    fn is_stopped(&self) -> bool {
        self.failed.is_some() || self.is_closed
    }

    /// The announced members of other nodes that the log lacks. A leader's log lacks none.
    fn missed_members(&self) -> impl Iterator<Item = &Member> {
        let ((commit_index, announced), raft) = (&self.announced, &self.raft);
        let is_behind = raft.log().last_index() < *commit_index;
        announced.iter().filter(move |member| is_behind && member.id != raft.id() && raft.member(member.id).is_none())
    }

    /// Entries after this index are pinned.
    fn pinned_after(&mut self) -> LogIndex {
        self.pins.retain(|pin| pin.strong_count() > 0);
        self.pins.iter().filter_map(Weak::upgrade).map(|from| *from).min().unwrap_or(LogIndex(u64::MAX))
    }

    fn has_group_time(&self) -> bool {
        self.group_time_term.is_some() && self.group_time_term == self.raft.leader_term()
    }

    /// The parts of the state whose change wakes waiters and the event consumer.
    fn observable(&self) -> (Term, Option<ReplicaId>, [LogIndex; 2], [bool; 4], Option<usize>) {
        let raft = &self.raft;
        let needing_snapshot = raft.leader_state().map(|leader_state| leader_state.needing_snapshot().count());
        let states = [raft.is_ready_to_propose(), raft.needs_snapshot(), self.has_group_time(), self.is_stopped()];
        (raft.term(), raft.leader(), [raft.commit_index(), raft.durable_index()], states, needing_snapshot)
    }

    /// Its change wakes only the waiters, because no event depends on it.
    fn quorum_acked_round(&self) -> Option<u64> {
        self.raft.leader_state().map(LeaderState::quorum_acked_round)
    }
}

impl RaftNode {
    /// Starts the node in a directory that [`super::store::Bootstrap`] has initialized. Its tasks
    /// run on `executor`, whose thread should have no other long-running work.
    pub fn open(
        host: &Arc<dyn Host>,
        peers: Arc<dyn PeerTransport>,
        executor: &Rc<dyn Executor>,
        options: RaftOptions,
    ) -> Result<RaftNode> {
        let (node, tasks) = RaftNode::load(host, peers, options)?;
        tasks.spawn(executor);
        Ok(node)
    }

    /// The part of [`RaftNode::open`] that blocks on the disk. The tasks may run on another thread.
    pub fn load(
        host: &Arc<dyn Host>,
        peers: Arc<dyn PeerTransport>,
        options: RaftOptions,
    ) -> Result<(RaftNode, RaftTasks)> {
        let (timeouts, clock) = (Timeouts::from_failover(options.failover), host.clock());
        let (mut store, record, log, commit_index, quarantine) = match startup::open(&host.fs(), options.segment_bytes)?
        {
            OpenedStore::Intact(recovered) => {
                let RecoveredStore { store, log, commit_index } = *recovered;
                let record = store.record().clone();
                (Some(store), record, log, commit_index, None)
            }
            OpenedStore::Quarantined { record, members, cause } => {
                let record = MemberRecord { config: (LogIndex::ZERO, members), ..*record };
                (None, record, RaftLog::starting_after(LogId::default()), LogIndex::ZERO, Some(cause))
            }
        };
        let promised = store.as_mut().map_or(Ok(0), |store| store.record_no_vote_period(timeouts.election_min))?;
        let start = InitialState {
            id: record.id,
            algorithm: record.algorithm,
            feature_level: record.group_level,
            hard_state: record.hard_state,
            config: record.config,
            log,
            commit_index,
            timeouts,
            seed: host.random_u64(),
            retained_bytes_max: options.retained_memory_bytes,
        };
        let opened_at = clock.boot_ns();
        let (mut raft, entry_index) =
            (Consensus::new(start, opened_at)?, store.as_ref().map(RaftStore::entry_index).unwrap_or_default());
        if let Some(store) = &mut store {
            startup::check_build(store, &raft)?;
        }
        if !planted(Canary::ForgetLongerTimeout) {
            raft.withhold_votes(opened_at, promised);
        }
        if quarantine.is_some() {
            raft.quarantine();
        }
        raft.set_on_disk_after(entry_index.lock().starts_after());
        let state = NodeState {
            raft,
            events: EventCursor::default(),
            peers: BTreeMap::new(),
            announced: Default::default(),
            rejected: BTreeSet::new(),
            outbox: Vec::new(),
            is_sending: false,
            compactable_index: LogIndex::ZERO,
            pins: Vec::new(),
            has_retained_segments: false,
            save_extent_at: None,
            clock_samples: ClockSamples::default(),
            group_time_term: None,
            disk: DiskHealth::default(),
            failed: None,
            is_failure_reported: false,
            is_closed: false,
            is_writer_done: false,
            waiters: Vec::new(),
        };
        let shared = Arc::new(NodeShared {
            algorithm: record.algorithm,
            cluster: record.cluster,
            id: record.id,
            options,
            opened_at,
            is_first_run: record.no_vote_ns == 0 && quarantine.is_none(),
            quarantine,
            lease: Lease::default(),
            watermark: AtomicU64::new(0),
            clock: Arc::new(GroupTime::new(clock)),
            entry_index,
            peers,
            state: Mutex::new(state),
            wake_writer: Flag::default(),
            wake_reader: Flag::default(),
            wake_events: Flag::default(),
            wake_ticker: Flag::default(),
        });
        Ok((RaftNode { shared: Arc::clone(&shared) }, RaftTasks { shared, store }))
    }

    /// Lets this replica notice a faulty disk while it has no entry to write.
    pub fn use_disk_probe(&self, probe: Arc<DiskProbe>) {
        self.shared.state.lock().disk.probe = probe;
    }

    /// Lets a new group elect its first leader without an election timeout. Must be repeated, since
    /// the other replicas may not run yet. Returns false once it has no effect.
    pub fn hasten_first_election(&self) -> bool {
        self.shared.is_first_run && self.shared.update(|state, now| state.raft.hasten_first_election(now))
    }

    /// Handles an incoming Raft frame. Any other frame is rejected without effect.
    pub fn on_frame(&self, on_frame: &ReceivedFrame) -> std::result::Result<(), String> {
        let frame = Frame::decode(&on_frame.frame).map_err(|damage| format!("byte {}: {}", damage.at, damage.what))?;
        if (frame.cluster, frame.to) != (self.shared.cluster, self.shared.id) {
            return Err(format!("the frame is addressed to replica {} of cluster {:016x}", frame.to, frame.cluster));
        }
        self.shared.update(|state, now| {
            self.shared.check_sender(state, &frame).inspect_err(|cause| {
                if state.rejected.insert(frame.from) {
                    tracing::warn!(node = %on_frame.from, "rejecting the frames of a node: {cause}");
                }
            })?;
            let is_current = self.shared.record_frame(state, now, on_frame.from, &frame);
            match frame.message {
                _ if !is_current => {}
                Message::Heartbeat { term, .. } if term >= state.raft.term() => {
                    self.announce_watermark(frame.watermark);
                    self.shared.clock.adopt(frame.clocks, now)
                }
                Message::HeartbeatReply { term, sent_at, .. } if state.raft.leader_term() == Some(term) => {
                    state.clock_samples.record(&self.shared.clock, frame.from, frame.clocks, sent_at, now);
                }
                _ => {}
            }
            state.raft.step(now, frame.from, frame.message);
            Ok(())
        })
    }

    /// The members, followed by those whose removal has not taken effect yet. Frames must reach all
    /// of them.
    pub fn connected_members(&self) -> Members {
        let state = self.shared.state.lock();
        let raft = &state.raft;
        let leaving = raft.quorum_config().all_members().filter(|member| raft.config().member(member.id).is_none());
        raft.config().all_members().chain(leaving).chain(state.missed_members()).cloned().collect()
    }

    /// Notes the members of a leader that has committed `commit_index`. Until this log gets there,
    /// which a full disk prevents, the status lists them too. They count in no quorum.
    pub fn note_members(&self, commit_index: LogIndex, members: Members) {
        let announced = &mut self.shared.state.lock().announced;
        if commit_index >= announced.0 {
            *announced = (commit_index, members);
        }
    }

    /// Leader only: the new voters of a change that is not complete. The group
    /// cannot rely on them yet, because it still needs a quorum of the old voters.
    pub fn incoming_voters(&self) -> Vec<ReplicaId> {
        let raft = &self.shared.state.lock().raft;
        let (at, committed) = raft.config_at(raft.commit_index());
        // Followers keep the joint membership until they learn that the next one is committed.
        let (_, before) = raft.config_at(LogIndex(at.0.saturating_sub(1)));
        let committed = if before.outgoing.is_some() && raft.is_finishing_change() { before } else { committed };
        let old = committed.outgoing.as_ref().unwrap_or(&committed.members);
        let is_new =
            |id: &ReplicaId| raft.leader_term().is_some() && !old.iter().any(|old| old.id == *id && old.is_voter);
        raft.config().members.iter().filter(|member| member.is_voter).map(|member| member.id).filter(is_new).collect()
    }

    pub fn algorithm(&self) -> Algorithm {
        self.shared.algorithm
    }

    /// Whether the latest membership may not be in effect for good yet, so that a replica which it
    /// removes may still be needed. Always true on a follower.
    pub fn is_changing_members(&self) -> bool {
        self.shared.state.lock().raft.is_changing_members()
    }

    /// Why this replica takes no part in its group, if its log was unusable at startup. It reports
    /// [`RaftEvent::NeedsSnapshot`] once it hears from a leader.
    pub fn quarantine_cause(&self) -> Option<Error> {
        self.shared.quarantine.clone()
    }

    /// See [`Consensus::awaits_recovery`].
    pub fn awaits_recovery(&self) -> bool {
        self.shared.state.lock().raft.awaits_recovery()
    }

    /// See [`Consensus::is_storing_acceptance`].
    pub fn is_storing_acceptance(&self) -> bool {
        self.shared.state.lock().raft.is_storing_acceptance()
    }

    /// Resolves when this replica has heard from a leader and needs a snapshot from it.
    pub fn await_needs_snapshot(&self) -> LocalFuture<'static, ()> {
        self.shared.wait_for(|state| state.raft.needs_snapshot().then_some(()))
    }

    /// For each other member, the time since its last frame, or else since startup. Followers
    /// exchange frames only while there is no leader.
    pub fn last_heard(&self) -> Vec<(ReplicaId, Duration)> {
        let (state, now) = (self.shared.state.lock(), self.shared.clock.boot_ns());
        let heard_at = |id| state.peers.get(&id).map_or(self.shared.opened_at, |peer| peer.heard_at);
        let others = state.raft.config().members.iter().filter(|member| member.id != self.shared.id);
        others.map(|member| (member.id, Duration::from_nanos(now.saturating_sub(heard_at(member.id))))).collect()
    }

    /// How far this node's clock is ahead of the group time.
    pub fn clock_skew_ms(&self) -> i64 {
        self.shared.clock.skew_ms()
    }

    /// Stops taking part in the group. Uncommitted entries stay in the log.
    pub fn close(&self) {
        self.shared.update(|state, _| state.is_closed = true);
        self.shared.wake_all();
    }

    /// Like [`RaftNode::close`], and resolves once the files are released, so that they can be
    /// opened again.
    pub fn shutdown(&self) -> LocalFuture<'static, ()> {
        self.close();
        self.shared.wait_for(|state| state.is_writer_done.then_some(()))
    }
}

impl Drop for RaftNode {
    fn drop(&mut self) {
        self.close();
    }
}

impl NodeShared {
    /// Runs `f` on the state, then sends the resulting messages and wakes the affected tasks.
    fn update<T>(&self, f: impl FnOnce(&mut NodeState, u64) -> T) -> T {
        let mut state = self.state.lock();
        let (before, acked, deadline) = (state.observable(), state.quorum_acked_round(), state.raft.next_tick_at());
        let now = self.clock.boot_ns();
        let value = f(&mut state, now);
        if !state.has_group_time() {
            self.update_group_time(&mut state, now);
        }
        self.queue_messages(&mut state);
        let may_hold_lease = self.options.leases && !state.is_stopped();
        self.lease.set(state.raft.term(), if may_hold_lease { state.raft.lease_until(now) } else { 0 });
        let has_changed = state.observable() != before;
        let (has_write, has_reads, is_sooner) =
            (state.raft.has_pending_write(), state.raft.has_disk_reads(), state.raft.next_tick_at() < deadline);
        let wakes_waiters = has_changed || state.quorum_acked_round() != acked;
        let waiters = if wakes_waiters { std::mem::take(&mut state.waiters) } else { Vec::new() };
        drop(state);
        self.flush_outbox();
        if has_write {
            self.wake_writer.set();
        }
        if has_reads {
            self.wake_reader.set();
        }
        if has_changed {
            self.wake_events.set();
        }
        if is_sooner {
            self.wake_ticker.set();
        }
        waiters.into_iter().for_each(Waker::wake);
        value
    }

    /// Updates the group time on the leader. A new leader waits for a quorum of clocks that agree.
    /// If they disagree, it waits for one lease duration.
    fn update_group_time(&self, state: &mut NodeState, now: u64) {
        let Some(leader_state) = state.raft.leader_state() else {
            state.clock_samples = ClockSamples::default();
            return;
        };
        let wait_ns = match state.clock_samples.update_group_time(&self.clock, self.id, state.raft.config()) {
            ClockAgreement::Agree => 0,
            ClockAgreement::Disagree => Timeouts::from_failover(self.options.failover).lease,
            ClockAgreement::NoQuorum => SAMPLE_WAIT_NS,
        };
        if now.saturating_sub(leader_state.elected_at()) >= wait_ns {
            state.group_time_term = state.raft.leader_term();
        }
    }

    fn queue_messages(&self, state: &mut NodeState) {
        if let Some(reason) = state.raft.violation().filter(|_| state.failed.is_none()) {
            state.failed = Some(Error::invalid(format!(
                "this replica cannot continue because a consensus invariant was violated: {reason}"
            )));
        }
        for (to, message) in state.raft.take_messages() {
            let known = state.raft.member(to).map(|member| member.node);
            if let Some(node) =
                known.or_else(|| state.peers.get(&to).map(|peer| peer.node)).filter(|_| !state.is_stopped())
            {
                let carries_clocks = matches!(message, Message::Heartbeat { .. } | Message::HeartbeatReply { .. });
                let clocks = if carries_clocks { self.clock.readings() } else { ClockReadings::default() };
                let is_reply = matches!(message, Message::HeartbeatReply { .. });
                let write_ns = if is_reply { state.disk.reported_write_ns(self.clock.monotonic_ns()) } else { 0 };
                state.outbox.push((
                    node,
                    Frame {
                        algorithm: self.algorithm,
                        build_level: FeatureLevel::CURRENT,
                        group_level: state.raft.feature_level(),
                        cluster: self.cluster,
                        from: self.id,
                        to,
                        message,
                        clocks,
                        write_ns,
                        watermark: self.watermark.load(Ordering::SeqCst),
                    },
                ));
            }
        }
    }

    /// Sends the outbox, unless another thread is sending. That thread then sends these frames too.
    fn flush_outbox(&self) {
        loop {
            let mut state = self.state.lock();
            if state.is_sending || state.outbox.is_empty() {
                return;
            }
            let frames = std::mem::take(&mut state.outbox);
            state.is_sending = true;
            drop(state);
            for (node, frame) in frames {
                // A rejected frame is treated as lost, and is sent again.
                let _ = self.peers.send(node, frame.encode().into());
            }
            self.state.lock().is_sending = false;
        }
    }

    fn wake_all(&self) {
        let waiters = std::mem::take(&mut self.state.lock().waiters);
        waiters.into_iter().for_each(Waker::wake);
        [&self.wake_writer, &self.wake_reader, &self.wake_events, &self.wake_ticker].into_iter().for_each(Flag::set);
    }

    fn fail(&self, error: Error) {
        tracing::error!(%error, copy = %self.id, "this replica has failed and no longer takes part in the cluster");
        self.update(|state, _| state.failed = Some(error));
        self.wake_all();
    }

    /// Resolves when `f` returns a value. `f` is called again after each state change.
    fn wait_for<T: 'static>(
        self: &Arc<Self>,
        mut f: impl FnMut(&mut NodeState) -> Option<T> + 'static,
    ) -> LocalFuture<'static, T> {
        let shared = Arc::clone(self);
        Box::pin(poll_fn(move |cx| {
            let mut state = shared.state.lock();
            if let Some(value) = f(&mut state) {
                return Poll::Ready(value);
            }
            state.waiters.push(cx.waker().clone());
            Poll::Pending
        }))
    }
}

/// Drives the timers of the state machine.
async fn tick(shared: Arc<NodeShared>, executor: Rc<dyn Executor>) {
    loop {
        let deadline = shared.update(|state, now| {
            if now >= state.raft.next_tick_at() {
                shared.check_disk(state, now);
                shared.check_feature_level(state);
                shared.update_group_time(state, now);
                state.raft.tick(now);
                // If the disk has failed, so does this write, and that stops the replica.
                if state.disk.probe.take_failure() {
                    state.save_extent_at = Some(now);
                }
                if state.has_retained_segments || state.save_extent_at.is_some_and(|at| now >= at) {
                    shared.wake_writer.set();
                }
            }
            (!state.is_stopped()).then(|| state.raft.next_tick_at().saturating_sub(now))
        });
        let Some(deadline) = deadline else { return };
        let sleep = executor.sleep(Duration::from_nanos(deadline));
        futures_lite::future::or(sleep, shared.wake_ticker.wait()).await;
    }
}

impl RaftGroup for RaftNode {
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> std::result::Result<LogId, RaftError> {
        assert!((1..=ENTRY_LEN_MAX).contains(&entry.len()), "an entry of {} bytes", entry.len());
        self.shared.update(|state, now| {
            if state.is_stopped() {
                return Err(RaftError::NotLeader { leader: None });
            }
            let log_id = state.raft.propose(now, term, Payload::Data(entry))?;
            state.events.record_proposal(log_id);
            Ok(log_id)
        })
    }

    fn ready_to_propose(&self, term: Term) -> LocalFuture<'static, std::result::Result<(), RaftError>> {
        self.shared.wait_for(move |state| match state.raft.leader_term() {
            Some(current) if current == term && !state.is_stopped() => {
                state.raft.is_ready_to_propose().then_some(Ok(()))
            }
            _ => Some(Err(RaftError::NotLeader { leader: state.raft.leader() })),
        })
    }

    fn next_event(&self, applied: LogIndex) -> LocalFuture<'static, RaftEvent> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            loop {
                {
                    let mut state = shared.state.lock();
                    if let Some(error) = state.failed.clone().filter(|_| !state.is_failure_reported) {
                        state.is_failure_reported = true;
                        return RaftEvent::Failed { error };
                    }
                    let has_group_time = state.has_group_time();
                    let NodeState { raft, events, .. } = &mut *state;
                    if let Some(event) = events.next_event(raft, applied, has_group_time) {
                        return event;
                    }
                }
                shared.wake_events.wait().await;
            }
        })
    }

    fn has_lease(&self, term: Term) -> bool {
        self.shared.lease.is_valid(term, || self.shared.clock.boot_ns())
    }

    fn read_index(&self, term: Term) -> LocalFuture<'static, std::result::Result<(), RaftError>> {
        let round = self.shared.update(|state, now| state.raft.start_read_index(now, term));
        self.shared.wait_for(move |state| {
            if state.is_stopped() {
                return Some(Err(RaftError::NotLeader { leader: None }));
            }
            let confirmed = round.clone().and_then(|round| state.raft.is_read_index_confirmed(term, round));
            confirmed.map(|confirmed| confirmed.then_some(())).transpose()
        })
    }

    fn learn_commit(&self, committed: LogId) {
        self.shared.update(|state, now| state.raft.learn_commit(now, committed));
    }

    fn announce_watermark(&self, watermark: u64) {
        self.shared.watermark.fetch_max(watermark, Ordering::SeqCst);
    }

    fn announced_watermark(&self) -> u64 {
        self.shared.watermark.load(Ordering::SeqCst)
    }

    fn compact_log(&self, through: LogIndex) {
        self.shared.update(|state, _| state.compactable_index = state.compactable_index.max(through));
        self.shared.wake_writer.set();
    }

    fn retained_after(&self) -> LogIndex {
        let state = self.shared.state.lock();
        // The protocol learns of a removed segment only at the end of the writer's round.
        let (compacted, on_disk) = (state.raft.log().compacted().index, self.shared.entry_index.lock().starts_after());
        state.raft.retained_after().max(on_disk.map_or(compacted, |on_disk| on_disk.min(compacted)))
    }

    fn read_committed(
        &self,
        executor: &Rc<dyn Executor>,
        after: LogIndex,
    ) -> LocalFuture<'static, Option<CommittedEntries>> {
        let (shared, executor) = (Arc::clone(&self.shared), Rc::clone(executor));
        Box::pin(async move {
            let (_, entries) = disk_tasks::read_committed(&shared, &*executor, after).await?;
            let last = LogIndex(after.0 + entries.len() as u64);
            let bytes = |entry: Entry| if let Payload::Data(bytes) = entry.payload { Some(bytes) } else { None };
            Some((entries.into_iter().filter_map(bytes).collect(), last))
        })
    }

    fn clock(&self) -> Option<Arc<dyn Clock>> {
        Some(Arc::clone(&self.shared.clock) as Arc<dyn Clock>)
    }

    fn feature_level(&self) -> FeatureLevel {
        self.shared.state.lock().raft.feature_level()
    }

    fn pin_log(&self) -> LogPin {
        let mut state = self.shared.state.lock();
        let log_id = state.raft.log().compacted();
        let members = state.raft.config_at(log_id.index).1.members.clone();
        let pinned_after = Arc::new(log_id.index);
        state.pins.push(Arc::downgrade(&pinned_after));
        LogPin { log_id, members, pinned_after }
    }

    fn transfer_leadership(&self, term: Term, to: Option<ReplicaId>) -> std::result::Result<(), RaftError> {
        self.shared.update(|state, now| {
            let faulty = self.shared.faulty_disks(state);
            let is_healthy = |id| to.is_none_or(|to| to == id) && !faulty.contains(&id);
            let started = state.raft.transfer_leadership_among(now, term, is_healthy);
            started.or_else(|_| state.raft.transfer_leadership(now, term, to))
        })
    }

    fn faulty_disks(&self) -> Vec<ReplicaId> {
        self.shared.faulty_disks(&self.shared.state.lock())
    }

    fn distant_replicas(&self) -> Vec<ReplicaId> {
        self.shared.state.lock().raft.distant_followers()
    }

    fn late_replicas(&self) -> Vec<ReplicaId> {
        self.shared.state.lock().raft.late_followers()
    }

    fn change_members(&self, seen: &RaftStatus, members: Members) -> std::result::Result<LogId, RaftError> {
        self.shared.update(|state, now| {
            if state.raft.config().members != seen.members {
                return Err(RaftError::InvalidMembership { reason: "the membership was changed concurrently" });
            }
            state.raft.change_members(now, seen.term, members)
        })
    }

    fn status(&self) -> RaftStatus {
        let state = self.shared.state.lock();
        let raft = &state.raft;
        let now = self.shared.clock.boot_ns();
        RaftStatus {
            id: raft.id(),
            term: raft.term(),
            leader: raft.leader(),
            members: raft.config().members.iter().chain(state.missed_members()).cloned().collect(),
            log_range: (raft.log().compacted().index.next(), raft.log().last_index()),
            durable_index: raft.durable_index(),
            commit_index: raft.commit_index(),
            match_indexes: raft
                .leader_state()
                .map(|leader_state| leader_state.match_indexes().collect())
                .unwrap_or_default(),
            since_last_contact: raft
                .leader_state()
                .map(|leader_state| leader_state.since_last_contact(now).collect())
                .unwrap_or_default(),
        }
    }
}
