//! Admits reads at a follower, and requests the read indexes that they need.
//!
//! Guards: the follower is fresh as of the time at which it *requested* a read index, once its
//! watermark has reached that index (law 13) and is not ahead of the leader's (law 11). All reads
//! that wait share one request.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::now::Now;
use corering_base::pending::{Completer, Pending, pending};
use corering_raft::{FeatureLevel, LogIndex, RaftGroup};
use corering_runtime::Clock;
use corering_runtime::peers::{NodeId, PeerTransport};
use parking_lot::{Mutex, MutexGuard};

use super::clock::{LeaderTimes, ReadClock};
use super::level::{Condition, Freshness};
use super::{BUSY_TICK, ReplicaReads, nanos};
use crate::client::Client;
use crate::engine::Engine;
use crate::replication::format::read_index::{CommitNotice, ReadFrame, ReadIndex, ReadIndexRequest};
use crate::shard::follower_view::ReaderRequests;

/// A read that has waited for this long is better served by the leader.
const WAIT_NS_MAX: u64 = 500_000_000;
/// The follower counts as having readers for this long after a read.
const READERS_NS: u64 = 5_000_000_000;
/// An idle follower asks at this interval, to keep its clock near the leader's.
const IDLE_REQUEST_NS: u64 = 1_000_000_000;
const UNREACHED_MAX: usize = 64;
const NOT_FRESH: Error = Error::Busy { queue: "this replica is behind its leader, or has none", limit: 0 };

/// Read access to one opening of a follower's replica.
///
/// If the replica becomes leader, reads that were admitted can finish on its last state. The reader
/// retains the memory and the files of that state, so it should not be kept between reads.
pub struct FollowerReader {
    engine: Engine,
    client: Client,
    id: u64,
    group: Arc<dyn RaftGroup>,
    peers: Arc<dyn PeerTransport>,
    clock: Arc<ReadClock>,
    requests: Arc<ReaderRequests>,
    /// Zero until there is a consistent state.
    watermark: AtomicU64,
    /// When the last reached read index was requested. Zero: there is none.
    fresh_ns: AtomicU64,
    /// When the last request was sent.
    asked_ns: AtomicU64,
    /// There was a read since the last tick.
    was_read: AtomicBool,
    has_readers: AtomicBool,
    /// The follower has a state that is no candidate yet, so a tick must wake it.
    pub(super) has_unpublished: AtomicBool,
    state: Mutex<ReaderState>,
}

#[derive(Default)]
struct ReaderState {
    /// The highest commit that a leader has announced as visible, and a log entry that covers it.
    announced: Option<(CommitTs, LogIndex)>,
    /// The watermark is here, or is moving here.
    target: CommitTs,
    /// Applied commits wait for an announcement.
    is_held_back: bool,
    /// Read indexes beyond the watermark, oldest first.
    unreached: VecDeque<ReadIndex>,
    times: LeaderTimes,
    waiters: Vec<WaitingRead>,
    last_read_ns: u64,
    /// A read has timed out. Others do not wait until the follower has caught up.
    is_lagging: bool,
    is_retired: bool,
}

struct WaitingRead {
    condition: Condition,
    deadline_ns: u64,
    reply: Completer<()>,
}

impl ReaderState {
    fn answered_ns(&self) -> u64 {
        self.times.received.map_or(0, |(index, _)| index.asked_ns)
    }
}

impl FollowerReader {
    pub(super) fn new(
        reads: &ReplicaReads,
        engine: Engine,
        clock: Arc<ReadClock>,
        requests: Arc<ReaderRequests>,
    ) -> FollowerReader {
        FollowerReader {
            client: engine.client(),
            id: engine.host().random_u64(),
            engine,
            group: Arc::clone(&reads.group),
            peers: Arc::clone(&reads.peers),
            clock,
            requests,
            watermark: AtomicU64::new(0),
            fresh_ns: AtomicU64::new(0),
            asked_ns: AtomicU64::new(0),
            was_read: AtomicBool::new(false),
            has_readers: AtomicBool::new(false),
            has_unpublished: AtomicBool::new(true),
            state: Mutex::default(),
        }
    }

    /// A read-only client, valid while this reader lives. Gets, snapshots, scans and atomic
    /// operations that only read work as on a leader. Writes, locks, queues and watches do not.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The read-only engine of [`FollowerReader::client`], which can make backups.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Readers see exactly the commits up to this one.
    pub fn version(&self) -> CommitTs {
        CommitTs(self.watermark.load(Ordering::SeqCst))
    }

    /// Returns whether a read may run now.
    pub fn admits(&self, Freshness(condition): Freshness) -> bool {
        // Tested before it is set, so that the readers of all cores can share its cache line.
        if !self.was_read.load(Ordering::Relaxed) {
            self.was_read.store(true, Ordering::Relaxed);
            if !self.has_readers.swap(true, Ordering::Relaxed) {
                self.request_read_index(self.state.lock());
                self.requests.wake.set();
            }
        }
        if let Condition::ReadIndex { refresh_ns, .. } = condition
            && self.asked_ns.load(Ordering::Relaxed) < refresh_ns
        {
            self.request_unless_in_flight(self.state.lock());
        }
        self.satisfies(condition)
    }

    /// Resolves when a read may run. It fails if no leader gives read indexes, if the follower does
    /// not catch up within half a second, or if the requested version does not exist.
    pub fn admit(&self, freshness: Freshness) -> Pending<()> {
        if self.admits(freshness) {
            return Pending::ready(Ok(()));
        }
        let has_leader = self.leader().is_some();
        let mut state = self.state.lock();
        if let Some(outcome) = self.outcome(freshness.0) {
            return Pending::ready(outcome);
        }
        if state.is_lagging || state.is_retired || !has_leader {
            return Pending::ready(Err(NOT_FRESH));
        }
        let ((reply, admitted), condition) = (pending(None), freshness.0);
        state.waiters.push(WaitingRead { condition, deadline_ns: self.clock.boot_ns() + WAIT_NS_MAX, reply });
        if condition.decided_from_ns() > state.answered_ns() {
            self.request_unless_in_flight(state);
        }
        admitted
    }

    fn satisfies(&self, condition: Condition) -> bool {
        match condition {
            Condition::ReadIndex { asked_ns, .. } => self.fresh_ns.load(Ordering::SeqCst) >= asked_ns,
            Condition::Version { version, .. } => self.version() >= version,
        }
    }

    /// `None`: the read must wait. The caller holds the state.
    fn outcome(&self, condition: Condition) -> Option<Result<()>> {
        if self.satisfies(condition) {
            return Some(Ok(()));
        }
        let is_decided = self.fresh_ns.load(Ordering::SeqCst) >= condition.decided_from_ns();
        is_decided.then(|| Err(Error::invalid("the version is newer than the last commit")))
    }

    /// The node to ask. Once one leader has announced a commit, the watermark depends on all later
    /// ones doing so, which the feature level ensures.
    fn leader(&self) -> Option<NodeId> {
        let status = (self.group.feature_level() >= FeatureLevel::EVERY_NODE_SERVES).then(|| self.group.status())?;
        let leader = status.leader.filter(|leader| *leader != status.id)?;
        status.members.iter().find(|member| member.id == leader).map(|member| member.node)
    }

    fn request_unless_in_flight(&self, state: MutexGuard<'_, ReaderState>) {
        if state.answered_ns() >= self.asked_ns.load(Ordering::Relaxed) {
            self.request_read_index(state);
        }
    }

    fn request_read_index(&self, state: MutexGuard<'_, ReaderState>) {
        let asked_ns = self.clock.boot_ns().max(1);
        self.asked_ns.store(asked_ns, Ordering::Relaxed);
        drop(state);
        if let Some(leader) = self.leader() {
            let request = ReadIndexRequest { reader: self.id, asked_ns, subscribe: self.has_readers() };
            // The next tick repeats it.
            let _ = self.peers.send(leader, ReadFrame::Request(request).encode().into());
        }
    }

    pub(super) fn on_notice(&self, notice: CommitNotice) {
        if notice.reader != self.id {
            return;
        }
        let mut state = self.state.lock();
        let announced = Some((notice.shown, notice.committed.index));
        let is_new = announced > state.announced;
        state.announced = state.announced.max(announced);
        if let Some(mut index) = notice.reply.filter(|index| index.asked_ns > state.answered_ns()) {
            let now_ns = self.clock.boot_ns();
            state.times.received = Some((index, now_ns));
            if planted(Canary::FreshFromReply) {
                index.asked_ns = now_ns;
            }
            state.unreached.truncate(UNREACHED_MAX - 1);
            state.unreached.push_back(index);
        }
        self.release_waiters(state);
        self.group.learn_commit(notice.committed);
        if is_new {
            self.requests.wake.set();
        }
    }

    pub(super) fn tick(&self) {
        let (mut state, now_ns) = (self.state.lock(), self.clock.boot_ns());
        if self.was_read.swap(false, Ordering::Relaxed) {
            state.last_read_ns = now_ns;
        } else if now_ns >= state.last_read_ns + READERS_NS {
            self.has_readers.store(false, Ordering::Relaxed);
        }
        let has_work = self.has_readers() || state.is_held_back || self.has_unpublished.load(Ordering::Relaxed);
        let is_busy = self.has_readers() || state.announced.is_none();
        self.release_waiters(state);
        let interval_ns = if is_busy { nanos(BUSY_TICK) / 2 } else { IDLE_REQUEST_NS };
        if now_ns >= self.asked_ns.load(Ordering::Relaxed) + interval_ns {
            self.request_read_index(self.state.lock());
        }
        if has_work {
            self.requests.wake.set();
        }
    }

    /// From notices, and from heartbeats, so that a follower without readers need not ask.
    fn shown_by_leader(&self, state: &ReaderState) -> Option<CommitTs> {
        state.announced.map(|(shown, _)| shown.max(CommitTs(self.group.announced_watermark())))
    }

    /// Updates the freshness, answers the reads that it decides, and asks again for the others.
    fn release_waiters(&self, mut state: MutexGuard<'_, ReaderState>) {
        let is_confirmed = self.shown_by_leader(&state).is_some_and(|shown| state.target <= shown)
            || planted(Canary::ShowBeforeLeader);
        while is_confirmed && state.unreached.front().is_some_and(|index| index.commit <= self.version()) {
            state.times.reached = state.unreached.pop_front();
        }
        // Before the freshness, so that an admitted read has the time of its read index.
        self.clock.set(state.times);
        let (fresh_ns, now_ns) = (state.times.reached.map_or(0, |index| index.asked_ns), self.clock.boot_ns());
        self.fresh_ns.store(fresh_ns, Ordering::SeqCst);
        let mut decided = Vec::new();
        for waiter in std::mem::take(&mut state.waiters) {
            match self.outcome(waiter.condition) {
                Some(outcome) => decided.push((waiter.reply, outcome)),
                None if now_ns >= waiter.deadline_ns || state.is_retired => {
                    state.is_lagging = true;
                    decided.push((waiter.reply, Err(NOT_FRESH)));
                }
                None => state.waiters.push(waiter),
            }
        }
        state.is_lagging &= now_ns.saturating_sub(fresh_ns) >= WAIT_NS_MAX / 2;
        if state.waiters.iter().any(|waiter| waiter.condition.decided_from_ns() > state.answered_ns()) {
            self.request_unless_in_flight(state);
        } else {
            drop(state);
        }
        decided.into_iter().for_each(|(reply, outcome)| reply.complete(outcome));
    }

    pub(super) fn is_readable(&self) -> bool {
        self.version() > CommitTs::ZERO
    }

    pub(super) fn has_readers(&self) -> bool {
        self.has_readers.load(Ordering::Relaxed)
    }

    pub(super) fn announced(&self) -> Option<(CommitTs, LogIndex)> {
        self.state.lock().announced
    }

    /// Chooses the next watermark among ascending candidates, and returns its position. Until the
    /// first announcement any will do, because no read that needs a read index was admitted.
    pub(super) fn choose_watermark(&self, candidates: impl ExactSizeIterator<Item = CommitTs>) -> Option<usize> {
        let mut state = self.state.lock();
        let limit = self.shown_by_leader(&state).filter(|_| !planted(Canary::ShowBeforeLeader));
        let count = candidates.len();
        let chosen = candidates.take_while(|at| limit.is_none_or(|shown| *at <= shown)).enumerate().last();
        state.is_held_back = chosen.map_or(0, |(position, _)| position + 1) < count;
        let (position, at) = chosen?;
        state.target = at;
        Some(position)
    }

    /// Reports that the shards show the chosen watermark, whose proposal has the time `now`.
    pub(super) fn on_watermark(&self, now: Now) {
        let mut state = self.state.lock();
        state.times.at_watermark = now;
        self.clock.set(state.times);
        self.watermark.store(state.target.0, Ordering::SeqCst);
        self.release_waiters(state);
    }

    /// Reports that the watermark will not move again.
    pub(super) fn retire(&self) {
        self.requests.close();
        let mut state = self.state.lock();
        state.is_retired = true;
        self.release_waiters(state);
    }
}
