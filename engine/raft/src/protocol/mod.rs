//! Raft (Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", 2014) as a
//! deterministic state machine.
//!
//! Guards: the same calls produce the same state and the same messages. There is no I/O, clock or
//! random source. The caller passes the time, in nanoseconds of a clock that also runs during
//! system suspend, and an initial random seed.
//! Crash leaves: the [`WriteRequest`]s that were written. [`Raft::new`] continues from them.
//!
//! Extensions to the paper:
//!
//! - PreVote (Ongaro's thesis, 9.6).
//! - Leader leases, backed by a no-vote period after each contact with a leader (`election.rs`).
//! - Joint consensus that the leader leaves automatically.
//! - Asynchronous log writes: new entries are accepted while a write is in flight.

mod config;
mod election;
mod follower;
mod leader;
mod lease;
mod log;
mod message;
mod progress;
#[cfg(test)]
mod random_walk;
#[cfg(test)]
mod timing;

use std::collections::BTreeSet;

pub use config::Membership;
pub use leader::LeaderState;
pub use log::{Entry, Payload, RaftLog};
pub use message::Message;

use corering_base::canary::{Canary, planted};

use super::{LogId, LogIndex, ReplicaId, Term};

const MS: u64 = 1_000_000;

/// Raft's timeouts, in nanoseconds. All derive from the failover time, within which a dead leader
/// is replaced.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Timeouts {
    /// The interval between the leader's heartbeats.
    pub heartbeat_interval: u64,
    /// No other replica can become leader for this long after a heartbeat that a quorum
    /// acknowledged was sent.
    pub lease: u64,
    /// Also the no-vote period: a replica grants no vote for this long after contact with a leader,
    /// and after startup. A leader steps down after this long without a quorum (CheckQuorum).
    pub election_min: u64,
    /// The election timeout is chosen at random between `election_min` and this.
    pub election_max: u64,
    /// Unacknowledged entries are sent again after this time.
    pub resend: u64,
}

impl Timeouts {
    /// The timeouts for a failover within about `failover`.
    pub fn from_failover(failover: std::time::Duration) -> Timeouts {
        let failover_ns = u64::try_from(failover.as_nanos()).unwrap_or(u64::MAX).clamp(70 * MS, 3_600_000 * MS);
        Timeouts {
            heartbeat_interval: failover_ns / 14,
            lease: failover_ns * 5 / 14,
            election_min: failover_ns / 2,
            election_max: failover_ns,
            resend: failover_ns / 7,
        }
    }

    /// These timeouts, shortened as needed for a follower that reports this no-vote period.
    fn for_follower(self, no_vote: u64) -> Timeouts {
        let from_ns = |failover| Timeouts::from_failover(std::time::Duration::from_nanos(failover));
        let follower = match no_vote {
            // Release 2d3b80d reports none. Safety assumes the shortest timeout, liveness the
            // default.
            0 => Timeouts { lease: from_ns(0).lease, ..from_ns(700 * MS) },
            _ => from_ns(no_vote.saturating_mul(2)),
        };
        let lease = if planted(Canary::LeaseByOwnTimeout) { self.lease } else { self.lease.min(follower.lease) };
        Timeouts { heartbeat_interval: self.heartbeat_interval.min(follower.heartbeat_interval), lease, ..self }
    }
}

/// The current term and vote. They must be durable before a vote is sent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct HardState {
    pub term: Term,
    pub vote: Option<ReplicaId>,
}

/// The state with which a replica starts, as read from its disk.
pub struct InitialState {
    pub id: ReplicaId,
    pub hard_state: HardState,
    /// The membership, and the index of its entry. Later memberships are in the log.
    pub config: (LogIndex, Membership),
    pub log: RaftLog,
    /// The commit index recorded on disk.
    pub commit_index: LogIndex,
    pub timeouts: Timeouts,
    /// Seeds the election timeouts. It must differ between replicas.
    pub seed: u64,
    /// How many bytes of entries are retained in memory for lagging replicas.
    pub retained_bytes_max: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Role {
    Follower {
        leader: Option<ReplicaId>,
    },
    /// Collects pre-votes for the next term.
    PreCandidate {
        granted: BTreeSet<ReplicaId>,
        /// The votes of its candidacy in the current term, if that timed out. A late vote may still
        /// win it.
        votes: Option<BTreeSet<ReplicaId>>,
    },
    Candidate {
        granted: BTreeSet<ReplicaId>,
    },
    Leader(LeaderState),
}

/// A write in flight.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct InFlightWrite {
    hard_state: HardState,
    /// Up to this index, the log still equals what the write contains.
    through: LogIndex,
    /// Messages to send once the write is durable.
    on_durable: Vec<(ReplicaId, Message)>,
}

/// The next state to persist. All of it must be durable before [`Raft::on_write_durable`] is
/// called.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct WriteRequest {
    /// Written first, if it changed.
    pub hard_state: Option<HardState>,
    /// The entries follow `prev`, and replace everything that the log has after it.
    pub prev: LogId,
    pub entries: Vec<Entry>,
    pub commit_index: LogIndex,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Raft {
    id: ReplicaId,
    timeouts: Timeouts,
    /// The disk is too slow for a leader.
    is_disk_slow: bool,
    hard_state: HardState,
    role: Role,
    log: RaftLog,
    commit_index: LogIndex,
    /// The local log is durable up to this index.
    durable_index: LogIndex,
    /// Entries up to this index were submitted for writing. Truncation lowers it.
    submitted_index: LogIndex,
    submitted_hard_state: HardState,
    in_flight: Option<InFlightWrite>,
    /// As reported by the leader: some replica may lack the entries after this index. They are
    /// retained in case this replica becomes leader.
    needed_after: LogIndex,
    /// Entries after this index can be read from disk, even if they are no longer in memory.
    on_disk_after: LogIndex,
    /// Replicas that need such entries, each with the last index that it has.
    disk_reads: Vec<(ReplicaId, LogIndex)>,
    /// Memberships by the index of their entry, from the oldest that a truncation could restore.
    configs: Vec<(LogIndex, Membership)>,
    /// This replica neither votes nor campaigns before this time.
    no_vote_until: u64,
    /// When this replica cast a vote that is not durable yet.
    voted_at: Option<u64>,
    /// Added to the election timeout, so that an election outlasts the writes of its votes.
    vote_grace: u64,
    /// The time spent waiting for a leader. A process pause adds only a bounded step.
    election_elapsed: u64,
    election_timeout: u64,
    ticked_at: u64,
    rng_state: u64,
    retained_bytes_max: u64,
    outbox: Vec<(ReplicaId, Message)>,
    /// Messages to send once all state that is pending now is durable.
    after_write: Vec<(ReplicaId, Message)>,
    /// The leader has compacted the next entries that this replica needs, or will not send them
    /// again.
    needs_snapshot: bool,
    /// See [`Raft::quarantine`].
    is_quarantined: bool,
    violation: Option<&'static str>,
}

impl Raft {
    pub fn new(initial: InitialState, now: u64) -> Raft {
        let InitialState {
            id,
            mut hard_state,
            config,
            log,
            commit_index,
            timeouts,
            seed: rng_state,
            retained_bytes_max,
        } = initial;
        // Entries in the log came from a leader of their term, so the term is at least that.
        if log.last().term > hard_state.term {
            hard_state = HardState { term: log.last().term, vote: None };
        }
        let mut configs = vec![config];
        let first = log.compacted().index.next();
        for index in (first.max(configs[0].0.next()).0..=log.last_index().0).map(LogIndex) {
            if let Some(Entry { payload: Payload::Membership(config), .. }) = log.entry(index) {
                configs.push((index, config.clone()));
            }
        }
        let is_sole_voter = configs.last().is_some_and(|(_, config)| config.is_sole_voter(id));
        let last = log.last_index();
        let mut raft = Raft {
            id,
            timeouts,
            is_disk_slow: false,
            hard_state,
            role: Role::Follower { leader: None },
            commit_index: commit_index.clamp(log.compacted().index, last),
            durable_index: last,
            submitted_index: last,
            submitted_hard_state: hard_state,
            log,
            in_flight: None,
            needed_after: LogIndex::ZERO,
            on_disk_after: LogIndex(u64::MAX),
            disk_reads: Vec::new(),
            configs,
            no_vote_until: now,
            voted_at: None,
            vote_grace: 0,
            election_elapsed: 0,
            election_timeout: 0,
            ticked_at: now,
            rng_state,
            retained_bytes_max,
            outbox: Vec::new(),
            after_write: Vec::new(),
            needs_snapshot: false,
            is_quarantined: false,
            violation: None,
        };
        raft.withhold_votes(now, timeouts.election_min);
        raft.reset_election_timer();
        if is_sole_voter {
            raft.election_timeout = 0;
        }
        raft
    }

    /// After startup, withholds votes for this long: the lease of a leader that this replica
    /// followed may still be valid.
    pub fn withhold_votes(&mut self, now: u64, period: u64) {
        if !self.config().is_sole_voter(self.id) && !planted(Canary::VoteRightAfterRestart) {
            self.no_vote_until = self.no_vote_until.max(now.saturating_add(period));
        }
    }

    /// Marks a replica that may have lost acknowledged entries or votes. From now on it sends
    /// nothing, and it [needs a snapshot](Raft::needs_snapshot) once it hears from a leader.
    pub fn quarantine(&mut self) {
        self.is_quarantined = true;
    }

    /// Advances the timers. Call it at the time that [`Raft::next_tick_at`] returns.
    pub fn tick(&mut self, now: u64) {
        // A suspended or paused replica received nothing, but the leader may still have been
        // sending.
        self.election_elapsed += now.saturating_sub(self.ticked_at).min(2 * self.timeouts.heartbeat_interval);
        self.ticked_at = now;
        match &self.role {
            Role::Leader(_) => self.tick_leader(now),
            Role::Follower { .. } | Role::PreCandidate { .. } | Role::Candidate { .. } => {
                let is_due =
                    self.election_elapsed >= self.election_timeout + self.vote_grace && now >= self.no_vote_until;
                if is_due && self.voted_at.is_none() && !self.is_quarantined {
                    self.start_pre_vote(now);
                }
            }
        }
    }

    /// When [`Raft::tick`] must be called next.
    pub fn next_tick_at(&self) -> u64 {
        let next_heartbeat = self.ticked_at + self.timeouts.heartbeat_interval;
        match &self.role {
            Role::Leader(leader_state) => leader_state.next_tick_at().min(next_heartbeat),
            _ if self.is_quarantined => next_heartbeat,
            _ => (self.ticked_at
                + (self.election_timeout + self.vote_grace).saturating_sub(self.election_elapsed).max(MS))
            .min(next_heartbeat),
        }
    }

    pub fn step(&mut self, now: u64, from: ReplicaId, message: Message) {
        if self.is_quarantined {
            self.needs_snapshot |= matches!(message, Message::Heartbeat { term, .. } if term >= self.hard_state.term);
            return;
        }
        match message {
            Message::PreVote { term, last } => self.on_pre_vote(now, from, term, last),
            Message::RequestVote { term, last, is_transfer } => {
                self.on_request_vote(now, from, term, last, is_transfer)
            }
            Message::PreVoteGranted { term } => self.on_pre_vote_granted(now, from, term),
            Message::VoteGranted { term } => self.on_vote_granted(now, from, term),
            Message::StaleTerm { term } => self.observe_term(term),
            Message::TimeoutNow { term } => self.on_timeout_now(now, from, term),
            Message::Heartbeat { term, sent_at, commit_index, needed_after } => {
                if self.accept_leader(now, from, term) {
                    self.on_heartbeat(from, sent_at, commit_index, needed_after);
                }
            }
            Message::AppendEntries { term, prev, commit_index, entries } => {
                if self.accept_leader(now, from, term) {
                    self.on_append_entries(from, prev, commit_index, entries);
                }
            }
            Message::LogCompacted { term, compacted } => {
                if self.accept_leader(now, from, term) {
                    self.needs_snapshot = compacted.index > self.commit_index && !self.log.contains(compacted);
                }
            }
            Message::HeartbeatReply { term, sent_at, no_vote } => {
                self.on_heartbeat_reply(now, from, term, sent_at, no_vote)
            }
            Message::AppendAccepted { term, through } => self.on_append_accepted(now, from, term, through),
            Message::AppendRejected { term, rejected, hint } => {
                self.on_append_rejected(now, from, term, rejected, hint)
            }
        }
    }

    /// Whether [`Raft::take_write`] would return a request.
    pub fn has_pending_write(&self) -> bool {
        let is_new = self.hard_state != self.submitted_hard_state
            || self.submitted_index < self.log.last_index()
            || !self.after_write.is_empty();
        is_new && self.in_flight.is_none()
    }

    /// Returns the next state to persist, unless a write is in flight or nothing is pending.
    pub fn take_write(&mut self) -> Option<WriteRequest> {
        if !self.has_pending_write() {
            return None;
        }
        let hard_state = (self.hard_state != self.submitted_hard_state).then_some(self.hard_state);
        let entries = self.log.entries_after(self.submitted_index, WRITE_BYTES_MAX);
        let prev =
            LogId { term: self.log.term_at(self.submitted_index).unwrap_or_default(), index: self.submitted_index };
        self.submitted_index = LogIndex(self.submitted_index.0 + entries.len() as u64);
        self.submitted_hard_state = self.hard_state;
        // Acknowledgements of later entries wait for the write of those entries.
        let after_write = std::mem::take(&mut self.after_write);
        let (on_durable, after_write) =
            after_write.into_iter().partition(|(_, message)| self.is_covered_by_write(message));
        self.after_write = after_write;
        self.in_flight = Some(InFlightWrite { hard_state: self.hard_state, through: self.submitted_index, on_durable });
        Some(WriteRequest { hard_state, prev, entries, commit_index: self.commit_index })
    }

    /// Whether a message acknowledges only entries that were submitted for writing.
    fn is_covered_by_write(&self, message: &Message) -> bool {
        !matches!(message, Message::AppendAccepted { through, .. } if *through > self.submitted_index)
    }

    /// Reports that the request from [`Raft::take_write`] is durable.
    pub fn on_write_durable(&mut self, now: u64) {
        let Some(in_flight) = self.in_flight.take() else { return };
        self.durable_index = self.durable_index.max(in_flight.through);
        self.outbox.extend(in_flight.on_durable);
        if in_flight.hard_state == self.hard_state {
            self.on_hard_state_durable(now);
        }
        self.maybe_commit(now);
    }

    /// Takes the messages to send now, in order.
    pub fn take_messages(&mut self) -> Vec<(ReplicaId, Message)> {
        std::mem::take(&mut self.outbox)
    }

    /// Compacts the in-memory log up to `through`, limited to committed and durable entries.
    /// Entries that a lagging replica needs are retained unless they are too large. So are entries
    /// after `pinned_after`, for a snapshot transfer.
    pub fn compact_log(&mut self, through: LogIndex, pinned_after: LogIndex) {
        let through = through.min(self.commit_index).min(self.durable_index);
        let limit = |from: LogIndex| {
            let fits = self.log.size_between(from, through) <= self.retained_bytes_max;
            if fits { through.min(from) } else { through }
        };
        let through = limit(self.needed_after()).min(limit(pinned_after));
        self.log.compact(through);
        let compacted = self.log.compacted().index;
        let effective = self.configs.partition_point(|(index, _)| *index <= compacted);
        self.configs.drain(..effective.saturating_sub(1));
    }

    /// Some replica may lack the entries after this index.
    pub fn needed_after(&self) -> LogIndex {
        self.leader_state().map_or(self.needed_after, LeaderState::needed_after)
    }

    /// Sets the index after which entries can be read from disk. `None`: none can.
    pub fn set_on_disk_after(&mut self, on_disk_after: Option<LogIndex>) {
        self.on_disk_after = on_disk_after.unwrap_or(LogIndex(u64::MAX));
    }

    /// Entries after this index can be sent, from memory or from disk.
    pub fn retained_after(&self) -> LogIndex {
        self.on_disk_after.min(self.log.compacted().index)
    }

    /// Sets whether this replica's disk is too slow for a leader. If so, it campaigns later than
    /// the others.
    pub fn set_disk_slow(&mut self, _now: u64, is_disk_slow: bool) {
        self.is_disk_slow = is_disk_slow;
    }

    pub fn id(&self) -> ReplicaId {
        self.id
    }

    pub fn term(&self) -> Term {
        self.hard_state.term
    }

    pub fn log(&self) -> &RaftLog {
        &self.log
    }

    pub fn commit_index(&self) -> LogIndex {
        self.commit_index
    }

    pub fn durable_index(&self) -> LogIndex {
        self.durable_index
    }

    /// The latest membership in the log, committed or not.
    pub fn config(&self) -> &Membership {
        &self.configs.last().expect("there is always a membership").1
    }

    /// The membership as of this index, and the index of its entry.
    pub fn config_at(&self, index: LogIndex) -> &(LogIndex, Membership) {
        let later = self.configs.partition_point(|(at, _)| *at <= index);
        &self.configs[later.saturating_sub(1)]
    }

    pub fn leader(&self) -> Option<ReplicaId> {
        match &self.role {
            Role::Follower { leader } => *leader,
            Role::Leader(_) => Some(self.id),
            Role::PreCandidate { .. } | Role::Candidate { .. } => None,
        }
    }

    /// The term in which this replica is leader, even if it may not serve yet.
    pub fn leader_term(&self) -> Option<Term> {
        matches!(self.role, Role::Leader(_)).then_some(self.hard_state.term)
    }

    pub fn leader_state(&self) -> Option<&LeaderState> {
        if let Role::Leader(leader_state) = &self.role { Some(leader_state) } else { None }
    }

    /// Whether this replica lacks entries that its leader has compacted, or has lost entries that
    /// it once had.
    pub fn needs_snapshot(&self) -> bool {
        self.needs_snapshot
    }

    /// The Raft invariant that was violated, if any, as by messages of another group. The replica
    /// must then stop.
    pub fn violation(&self) -> Option<&'static str> {
        self.violation
    }

    fn reset_election_timer(&mut self) {
        // SplitMix64.
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut random = (self.rng_state ^ (self.rng_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        random = (random ^ (random >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.election_timeout = self.timeouts.election_min
            + (random ^ (random >> 31)) % (self.timeouts.election_max - self.timeouts.election_min);
        if self.is_disk_slow {
            self.election_timeout += self.timeouts.election_max;
        }
        (self.election_elapsed, self.vote_grace) = (0, 0);
    }

    /// Becomes a follower if `term` is newer. The leader of that term will announce itself.
    fn observe_term(&mut self, term: Term) {
        if term > self.hard_state.term {
            self.hard_state = HardState { term, vote: None };
            self.become_follower(None);
        }
    }

    fn become_follower(&mut self, leader: Option<ReplicaId>) {
        if matches!(self.role, Role::Leader(_)) {
            self.reset_election_timer();
        }
        self.role = Role::Follower { leader };
    }
}

/// The maximum size of the entries in one write.
const WRITE_BYTES_MAX: u64 = 16 << 20;
