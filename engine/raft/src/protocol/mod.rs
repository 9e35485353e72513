//! A replica's consensus protocol as a deterministic state machine.
//!
//! Guards: the same calls produce the same state and the same messages. There is no I/O, clock or
//! random source. The caller passes the time, in nanoseconds of a clock that also runs during
//! system suspend, and an initial random seed.
//! Crash leaves: the [`WriteRequest`]s that were written. [`Consensus::new`] continues from them.
//! Leaves to `raft_rs/` or `paxos/`: who wins an election, which entries a log keeps, and what is
//! committed. Timers, heartbeats, leases and leadership transfer are here, and the same for both.

mod algorithm;
mod config;
mod election_timer;
mod leader;
mod lease;
mod log;
mod message;
mod paxos;
#[cfg(feature = "raft-rs")]
mod raft_rs;
#[cfg(test)]
mod random_walk;
#[cfg(test)]
mod scenarios;
mod state;
mod timeouts;
mod upgrade;

pub use algorithm::Algorithm;
pub use config::Membership;
pub use leader::LeaderState;
pub use log::{Entry, Payload, RaftLog};
pub use message::Message;
pub use state::{HardState, WriteRequest};
pub use timeouts::{Timeouts, next_multiple};
pub use upgrade::UPGRADE_IN_PROGRESS;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};

use self::algorithm::{Core, Role};
use self::election_timer::ElectionTimer;
use self::state::ReplicaState;
use super::{FeatureLevel, LogId, LogIndex, Member, ReplicaId, TERM_GAP, Term};

/// The state with which a replica starts, as read from its disk.
pub struct InitialState {
    pub id: ReplicaId,
    pub algorithm: Algorithm,
    pub feature_level: FeatureLevel,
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

pub struct Consensus {
    core: Box<dyn Core>,
    timeouts: Timeouts,
    timer: ElectionTimer,
    /// Present while the core is leader.
    leader_state: Option<LeaderState>,
    feature_level: FeatureLevel,
    /// As reported by the leader: some replica may lack the entries after this index. They are
    /// retained in case this replica becomes leader.
    needed_after: LogIndex,
    retained_bytes_max: u64,
    /// The leader has compacted the next entries that this replica needs, or will not send them
    /// again.
    needs_snapshot: bool,
    /// See [`Consensus::quarantine`].
    is_quarantined: bool,
}

impl Consensus {
    pub fn new(initial: InitialState, now: u64) -> Result<Consensus> {
        let InitialState { algorithm, feature_level, timeouts, seed, retained_bytes_max, .. } = initial;
        let mut consensus = Consensus {
            core: algorithm.start(ReplicaState::new(initial)).map_err(Error::invalid)?,
            timeouts,
            timer: ElectionTimer::new(timeouts, seed, now),
            leader_state: None,
            feature_level,
            needed_after: LogIndex::ZERO,
            retained_bytes_max,
            needs_snapshot: false,
            is_quarantined: false,
        };
        consensus.withhold_votes(now, timeouts.election_min);
        if consensus.is_sole_voter() {
            consensus.timer.expire_within(0);
        }
        Ok(consensus)
    }

    fn is_sole_voter(&self) -> bool {
        self.config().is_sole_voter(self.id()) && self.quorum_config().is_sole_voter(self.id())
    }

    /// For a replica's first run only. Before the first term no lease exists, so it may vote at once.
    /// The first member campaigns. Returns false after that time.
    pub fn hasten_first_election(&mut self, now: u64) -> bool {
        let is_new = self.term() == Term::default();
        if is_new {
            self.timer.allow_votes_from(now);
            if self.config().members.first().is_some_and(|first| first.id == self.id()) {
                self.timer.expire_within(0);
            }
        }
        is_new
    }

    /// After startup, withholds votes for this long: the lease of a leader that this replica
    /// followed may still be valid.
    pub fn withhold_votes(&mut self, now: u64, period: u64) {
        if !self.is_sole_voter() && !planted(Canary::VoteRightAfterRestart) {
            self.timer.withhold_votes_until(now.saturating_add(period));
        }
    }

    /// Marks a replica that may have lost acknowledged entries or votes. From now on it sends
    /// nothing, and it [needs a snapshot](Consensus::needs_snapshot) once it hears from a leader.
    pub fn quarantine(&mut self) {
        self.is_quarantined = true;
    }

    /// Whether this replica has accepted a recovery of its group, and still has the log from before it. It then neither
    /// campaigns nor votes, because the earlier voters would be a second quorum.
    pub fn awaits_recovery(&self) -> bool {
        self.is_after_recovery(self.term())
    }

    /// Whether it [awaits a recovery](Consensus::awaits_recovery), but would vote again after a crash.
    pub fn is_storing_acceptance(&self) -> bool {
        self.awaits_recovery() && !self.is_after_recovery(self.state().durable_term()) && !self.is_quarantined
    }

    fn is_after_recovery(&self, term: Term) -> bool {
        term.0.saturating_sub(self.log().last().term.0) >= TERM_GAP / 2
    }

    /// Calls the core, then updates the timers and the leader's state from what it did.
    fn drive(&mut self, now: u64, call: impl FnOnce(&mut dyn Core)) {
        let before = self.state().hard_state;
        call(&mut *self.core);
        let hard_state = self.state().hard_state;
        if hard_state != before && hard_state.vote.is_some() {
            self.timer.on_vote_cast(now);
        }
        if self.core.role() == Role::Leader {
            self.update_leader_state(now);
        } else if self.leader_state.take().is_some() {
            self.timer.reset();
        }
    }

    /// Advances the timers. Call it at the time that [`Consensus::next_tick_at`] returns.
    pub fn tick(&mut self, now: u64) {
        self.timer.advance(now);
        self.drive(now, |core| core.tick(now));
        if self.leader_state.is_some() {
            self.tick_leader(now);
        } else if self.timer.is_due(now) && !self.is_quarantined {
            self.campaign(now);
        }
    }

    /// When [`Consensus::tick`] must be called next.
    pub fn next_tick_at(&self) -> u64 {
        let latest = next_multiple(self.timer.ticked_at(), self.timeouts.heartbeat_interval);
        match &self.leader_state {
            Some(leader_state) => leader_state.next_heartbeat_at.min(latest),
            None if self.is_quarantined => latest,
            None => self.timer.deadline().min(latest),
        }
    }

    fn campaign(&mut self, now: u64) {
        self.timer.reset();
        let has_retired = planted(Canary::RetireBeforeCommit) && !self.config().is_voter(self.id());
        if self.has_ambiguous_quorum() || has_retired || self.awaits_recovery() {
            self.step_down(now, self.term());
        } else {
            self.drive(now, |core| core.campaign(now));
        }
    }

    fn step_down(&mut self, now: u64, term: Term) {
        self.drive(now, |core| core.follow(term, None));
    }

    pub fn step(&mut self, now: u64, from: ReplicaId, message: Message) {
        if self.is_quarantined {
            self.needs_snapshot |= matches!(message, Message::Heartbeat { term, .. } if term >= self.term());
            return;
        }
        // A reply to any other message would spread the term to the earlier members.
        let is_from_recovered_leader = |message: &Message| match *message {
            Message::Heartbeat { term, .. }
            | Message::AppendEntries { term, .. }
            | Message::LogCompacted { term, .. } => self.is_after_recovery(term),
            _ => false,
        };
        if self.awaits_recovery() && !is_from_recovered_leader(&message) || !self.admit(now, from, &message) {
            return;
        }
        let is_pre_vote = matches!(message, Message::PreVote { .. });
        let is_accepted = matches!(message, Message::AppendAccepted { .. });
        let queued = self.state().outbox.len();
        self.drive(now, |core| core.step(now, from, message));
        let is_granted = || matches!(self.state().outbox[queued..], [.., (_, Message::PreVoteGranted { .. })]);
        if is_accepted {
            self.maybe_send_timeout_now();
        } else if is_pre_vote
            && !is_granted()
            && !self.timer.is_disk_slow
            && matches!(self.core.role(), Role::Follower { .. })
        {
            // The sender lacks entries and has no leader either. If the third replica is down, only
            // this one can win.
            self.campaign(now);
        }
    }

    /// Advances a follower's commit index to an entry that its leader has committed in this term. A
    /// log that has the entry matches the leader's up to there. Timers and leases are not affected.
    pub fn learn_commit(&mut self, now: u64, committed: LogId) {
        let LogId { term, index: commit_index } = committed;
        if let Role::Follower { leader: Some(leader) } = self.core.role()
            && term == self.term()
            && commit_index > self.commit_index()
            && self.log().contains(committed)
            && !self.is_quarantined
        {
            let notice = Message::Heartbeat { term, sent_at: 0, commit_index, needed_after: self.needed_after };
            self.drive(now, |core| core.step(now, leader, notice));
        }
    }

    /// Applies a message to the timers and leases. Returns whether the core may see it.
    fn admit(&mut self, now: u64, from: ReplicaId, message: &Message) -> bool {
        match *message {
            Message::PreVote { term, .. } => {
                !self.must_withhold_vote(now)
                    && !self.timer.is_writing_vote()
                    && self.check_term(from, Term(term.0.saturating_sub(1)))
            }
            Message::PreVoteGranted { term } => term == self.state().next_term(),
            Message::RequestVote { term, last, is_transfer, .. } => {
                self.break_tie(term, (self.log().last(), self.id()) > (last, from));
                (is_transfer || !self.must_withhold_vote(now)) && self.check_term(from, term)
            }
            Message::Prepare { term, is_transfer } => {
                self.break_tie(term, self.id() > from);
                (is_transfer || !self.must_withhold_vote(now)) && self.check_term(from, term)
            }
            Message::TimeoutNow { term } => {
                term == self.term() && self.leader() == Some(from) && !self.has_ambiguous_quorum()
            }
            Message::Heartbeat { term, sent_at, commit_index, needed_after } => {
                if !self.accept_leader(now, from, term) {
                    return false;
                }
                // A heartbeat's commit index never exceeds what this replica has acknowledged. If
                // the log is shorter, the directory was rolled back, and its promises are lost too.
                if commit_index > self.log().last_index() && !planted(Canary::KeepIdAfterRollback) {
                    (self.is_quarantined, self.needs_snapshot) = (true, true);
                    return false;
                }
                self.needed_after = needed_after;
                self.send(from, Message::HeartbeatReply { term, sent_at, no_vote: self.timeouts.election_min });
                true
            }
            Message::AppendEntries { term, prev, .. } => {
                let is_accepted = self.accept_leader(now, from, term);
                self.needs_snapshot &= !(is_accepted && self.state().matches(prev));
                is_accepted
            }
            Message::LogCompacted { term, compacted } => {
                if self.accept_leader(now, from, term) {
                    self.needs_snapshot = !self.state().matches(compacted);
                }
                false
            }
            Message::HeartbeatReply { term, sent_at, no_vote } if self.leader_term() == Some(term) => {
                self.on_heartbeat_reply(now, from, sent_at, no_vote);
                true
            }
            Message::AppendAccepted { term, through }
                if self.leader_term() == Some(term) && through > self.log().last_index() =>
            {
                self.core.state_mut().violation =
                    Some("a follower acknowledged entries that are not in the leader's log");
                false
            }
            Message::StaleTerm { term }
            | Message::VoteGranted { term }
            | Message::VoteRejected { term, .. }
            | Message::Promise { term, .. }
            | Message::Fetch { term, .. }
            | Message::Suffix { term, .. }
            | Message::HeartbeatReply { term, .. }
            | Message::AppendAccepted { term, .. }
            | Message::AppendRejected { term, .. } => {
                if term > self.term() {
                    self.step_down(now, term);
                }
                term == self.term()
            }
        }
    }

    /// Whether a lease that this replica supported may still be valid. A leader's own lease ends
    /// when it steps down.
    fn must_withhold_vote(&self, now: u64) -> bool {
        self.timer.withholds_votes(now) || self.leader_state.is_some()
    }

    /// Whether the sender's term is not outdated. If it is, the sender is told.
    fn check_term(&mut self, from: ReplicaId, term: Term) -> bool {
        if term < self.term() {
            self.send(from, Message::StaleTerm { term: self.term() });
        }
        term >= self.term()
    }

    /// Of two candidates in one term neither wins if the third replica is down, so one of them
    /// retries after a heartbeat interval.
    fn break_tie(&mut self, term: Term, is_preferred: bool) {
        if is_preferred && term == self.term() && self.core.role() == Role::Candidate && !self.timer.is_disk_slow {
            self.timer.expire_within(self.timeouts.heartbeat_interval);
        }
    }

    /// Whether a message is from the current leader. If so, this replica becomes its follower.
    fn accept_leader(&mut self, now: u64, from: ReplicaId, term: Term) -> bool {
        if !self.check_term(from, term) {
            return false;
        }
        if self.leader_term() == Some(term) {
            self.core.state_mut().violation = Some("two replicas are leader in the same term");
            return false;
        }
        if (self.term(), self.leader()) != (term, Some(from)) {
            self.drive(now, |core| core.follow(term, Some(from)));
        }
        self.timer.on_leader_contact(now);
        true
    }

    fn state(&self) -> &ReplicaState {
        self.core.state()
    }

    fn send(&mut self, to: ReplicaId, message: Message) {
        self.core.state_mut().send(to, message);
    }

    /// Whether [`Consensus::take_write`] would return a request.
    pub fn has_pending_write(&self) -> bool {
        self.state().has_pending_write()
    }

    /// Returns the next state to persist, unless a write is in flight or nothing is pending.
    pub fn take_write(&mut self) -> Option<WriteRequest> {
        self.core.state_mut().take_write()
    }

    /// Reports that the request from [`Consensus::take_write`] is durable.
    pub fn on_write_durable(&mut self, now: u64) {
        if !self.core.state_mut().finish_write() {
            return;
        }
        if self.state().is_vote_durable() {
            self.timer.on_vote_durable(now);
        }
        self.drive(now, |core| core.on_write_durable(now));
    }

    /// Takes the messages to send now, in order.
    pub fn take_messages(&mut self) -> Vec<(ReplicaId, Message)> {
        std::mem::take(&mut self.core.state_mut().outbox)
    }

    /// Whether [`Consensus::take_disk_read`] would return a request.
    pub fn has_disk_reads(&self) -> bool {
        !self.state().disk_reads.is_empty()
    }

    /// A follower that waits for entries from disk, and the index after which to read them.
    pub fn take_disk_read(&mut self) -> Option<(ReplicaId, LogIndex)> {
        self.has_disk_reads().then(|| self.core.state_mut().disk_reads.remove(0))
    }

    /// Sends entries that were read from disk for a follower. They are committed, so they are valid
    /// in any term.
    pub fn send_disk_entries(&mut self, now: u64, id: ReplicaId, prev: LogId, entries: Vec<Entry>) {
        if let Some(term) = self.leader_term()
            && self.core.on_disk_read(now, id, prev.index)
        {
            self.send(id, Message::AppendEntries { term, prev, commit_index: self.commit_index(), entries });
        }
    }

    /// Compacts the in-memory log up to `through`, limited to committed and durable entries.
    /// Entries that a lagging replica needs are retained unless they are too large. So are entries
    /// after `pinned_after`, for a snapshot transfer.
    pub fn compact_log(&mut self, through: LogIndex, pinned_after: LogIndex) {
        let through =
            through.min(self.state().commit_index).min(self.state().durable_index).min(self.core.membership_index());
        let limit = |from: LogIndex| {
            let fits = self.state().log.size_between(from, through) <= self.retained_bytes_max;
            if fits { through.min(from) } else { through }
        };
        let through = limit(self.needed_after()).min(limit(pinned_after));
        self.core.state_mut().compact(through);
    }

    /// Some replica may lack the entries after this index.
    pub fn needed_after(&self) -> LogIndex {
        self.leader_state().map_or(self.needed_after, LeaderState::needed_after)
    }

    /// Sets the index after which entries can be read from disk. `None`: none can.
    pub fn set_on_disk_after(&mut self, on_disk_after: Option<LogIndex>) {
        self.core.state_mut().on_disk_after = on_disk_after.unwrap_or(LogIndex(u64::MAX));
    }

    /// Entries after this index can be sent, from memory or from disk.
    pub fn retained_after(&self) -> LogIndex {
        self.state().retained_after()
    }

    /// Sets whether this replica's disk is too slow for a leader. If so, it campaigns later than
    /// the others.
    pub fn set_disk_slow(&mut self, _now: u64, is_disk_slow: bool) {
        self.timer.is_disk_slow = is_disk_slow;
    }

    pub fn id(&self) -> ReplicaId {
        self.state().id
    }

    pub fn term(&self) -> Term {
        self.state().hard_state.term
    }

    pub fn log(&self) -> &RaftLog {
        &self.state().log
    }

    pub fn commit_index(&self) -> LogIndex {
        self.state().commit_index
    }

    pub fn durable_index(&self) -> LogIndex {
        self.state().durable_index
    }

    /// The latest membership in the log, committed or not.
    pub fn config(&self) -> &Membership {
        self.state().config()
    }

    /// The membership as of this index, and the index of its entry.
    pub fn config_at(&self, index: LogIndex) -> &(LogIndex, Membership) {
        self.state().config_at(index)
    }

    /// The membership whose quorums count now.
    pub fn quorum_config(&self) -> &Membership {
        &self.config_at(self.core.membership_index()).1
    }

    /// A member, including one whose removal has not taken effect yet.
    pub fn member(&self, id: ReplicaId) -> Option<&Member> {
        self.config().member(id).or_else(|| self.quorum_config().member(id))
    }

    pub fn leader(&self) -> Option<ReplicaId> {
        match self.core.role() {
            Role::Follower { leader } => leader,
            Role::Leader => Some(self.id()),
            Role::PreCandidate | Role::Candidate => None,
        }
    }

    /// The term in which this replica is leader, even if it may not serve yet.
    pub fn leader_term(&self) -> Option<Term> {
        self.leader_state.as_ref().map(|_| self.term())
    }

    pub fn leader_state(&self) -> Option<&LeaderState> {
        self.leader_state.as_ref()
    }

    /// Whether this replica lacks entries that its leader has compacted, or has lost entries that
    /// it once had.
    pub fn needs_snapshot(&self) -> bool {
        self.needs_snapshot && !self.is_storing_acceptance()
    }

    /// The invariant that was violated, if any, as by messages of another group. The replica
    /// must then stop.
    pub fn violation(&self) -> Option<&'static str> {
        self.state().violation
    }
}
