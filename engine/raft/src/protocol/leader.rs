//! The leader role: appends entries, advances the commit index and changes the membership.
//!
//! Guards: an entry is committed when it is durable on a quorum. The leader counts itself only once
//! its own write has returned.

use std::collections::BTreeMap;
use std::time::Duration;

use corering_base::canary::{Canary, planted};

use super::progress::Progress;
use super::{Entry, Membership, Payload, Raft, Role};
use crate::{LogId, LogIndex, Members, RaftError, ReplicaId, Term};

/// The maximum size of the uncommitted entries.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct LeaderState {
    /// The index of this term's first entry, the no-op. Once it is committed, so are all earlier
    /// entries.
    pub(super) first_index: LogIndex,
    pub(super) progress: BTreeMap<ReplicaId, Progress>,
    pub(super) elected_at: u64,
    /// The latest heartbeat round: its send time, adjusted to be strictly increasing.
    pub(super) heartbeat_round: u64,
    /// The latest heartbeat round that a quorum acknowledged.
    pub(super) quorum_acked_round: u64,
    /// The replies of a quorum support a lease until this time.
    pub(super) lease_until: u64,
    pub(super) next_heartbeat_at: u64,
    /// The target and the start time of the leadership transfer in progress.
    pub(super) transfer: Option<(ReplicaId, u64)>,
    /// `TimeoutNow` may have been sent in this term.
    pub(super) has_started_transfer: bool,
}

impl LeaderState {
    pub fn first_index(&self) -> LogIndex {
        self.first_index
    }

    /// When this replica became leader.
    pub fn elected_at(&self) -> u64 {
        self.elected_at
    }

    pub(super) fn next_tick_at(&self) -> u64 {
        self.next_heartbeat_at
    }

    pub fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }

    pub fn quorum_acked_round(&self) -> u64 {
        self.quorum_acked_round
    }

    /// Each replica's match index, up to which its log durably matches the leader's.
    pub fn match_indexes(&self) -> impl Iterator<Item = (ReplicaId, LogIndex)> + '_ {
        self.progress.iter().map(|(id, peer)| (*id, peer.match_index))
    }

    /// The time since each replica last responded.
    pub fn since_last_contact(&self, now: u64) -> impl Iterator<Item = (ReplicaId, Duration)> + '_ {
        let heard_at = |peer: &Progress| peer.heard_at.max(self.elected_at);
        self.progress.iter().map(move |(id, peer)| (*id, Duration::from_nanos(now.saturating_sub(heard_at(peer)))))
    }

    /// The replicas that need entries which were compacted.
    pub fn needing_snapshot(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.progress.iter().filter(|(_, peer)| peer.needs_snapshot).map(|(id, _)| *id)
    }

    pub(super) fn needed_after(&self) -> LogIndex {
        let can_catch_up = self.progress.values().filter(|peer| !peer.needs_snapshot);
        can_catch_up.map(|peer| peer.match_index).min().unwrap_or(LogIndex(u64::MAX))
    }
}

impl Raft {
    pub(super) fn become_leader(&mut self, now: u64) {
        let first_index = self.log.last_index().next();
        self.role = Role::Leader(LeaderState {
            first_index,
            progress: BTreeMap::new(),
            elected_at: now,
            heartbeat_round: now,
            quorum_acked_round: 0,
            lease_until: 0,
            next_heartbeat_at: now,
            transfer: None,
            has_started_transfer: false,
        });
        self.append(now, Payload::Noop);
        self.broadcast_heartbeat(now);
    }

    fn append(&mut self, now: u64, payload: Payload) -> LogId {
        let log_id = self.push_entry(Entry { term: self.hard_state.term, payload });
        self.sync_progress(now);
        self.broadcast_entries(now);
        self.maybe_commit(now);
        log_id
    }

    pub(super) fn tick_leader(&mut self, now: u64) {
        let election_min = self.timeouts.election_min;
        let Role::Leader(leader_state) = &mut self.role else { return };
        // CheckQuorum. A new leader has had no time to collect replies, so count from its election.
        if leader_state.quorum_acked_round.min(now).max(leader_state.elected_at) + election_min < now {
            self.become_follower(None);
            return;
        }
        if leader_state.transfer.is_some_and(|(_, since)| now - since.min(now) > election_min) {
            // The transfer timed out. This leader has given up its lease for the term, and the next
            // leader will have one.
            self.become_follower(None);
            return;
        }
        let is_heartbeat_due = now >= leader_state.next_heartbeat_at;
        let timed_out: Vec<ReplicaId> =
            leader_state.progress.iter().filter(|(_, peer)| peer.is_resend_due(now)).map(|(id, _)| *id).collect();
        for id in timed_out {
            self.resend(now, id);
        }
        if is_heartbeat_due {
            self.broadcast_heartbeat(now);
        }
    }

    /// Advances the commit index. Followers learn it from the next AppendEntries or heartbeat.
    pub(super) fn maybe_commit(&mut self, now: u64) {
        let Role::Leader(leader_state) = &self.role else { return };
        // Followers may have an entry durably before the leader does.
        let own = if planted(Canary::CountSelfEarly) { self.log.last_index() } else { self.durable_index };
        let match_index = |id: ReplicaId| {
            if id == self.id {
                own
            } else {
                leader_state.progress.get(&id).map_or(LogIndex::ZERO, |peer| peer.match_index)
            }
        };
        let quorum_index = LogIndex(self.config().quorum_value(|id| match_index(id).0));
        // An entry of an earlier term can be on a quorum and still be overwritten (Raft paper,
        // 5.4.2).
        if quorum_index <= self.commit_index || self.log.term_at(quorum_index) != Some(self.hard_state.term) {
            return;
        }
        self.commit_index = quorum_index;
        self.continue_membership_change(now);
    }

    /// Continues a membership change once its entry is committed: leaves joint consensus, or steps
    /// down if this replica is no longer a voter.
    fn continue_membership_change(&mut self, now: u64) {
        let (at, config) = self.configs.last().expect("there is always a membership").clone();
        if at > self.commit_index {
            return;
        }
        if config.outgoing.is_some() {
            self.append(now, Payload::Membership(Membership::new(config.members)));
        } else if !config.is_voter(self.id) {
            let term = self.hard_state.term;
            // Without a transfer target, the others elect a leader after the election timeout.
            let _ = self.transfer_leadership(now, term, None);
            self.become_follower(None);
        }
    }

    pub(super) fn require_leader(&self, term: Term) -> Result<&LeaderState, RaftError> {
        match &self.role {
            Role::Leader(leader_state) if term == self.hard_state.term => Ok(leader_state),
            _ => Err(RaftError::NotLeader { leader: self.leader() }),
        }
    }

    pub fn propose(&mut self, now: u64, term: Term, payload: Payload) -> Result<LogId, RaftError> {
        if self.require_leader(term)?.transfer.is_some() {
            return Err(RaftError::TransferInProgress);
        }
        if self.log.size_between(self.commit_index, self.log.last_index()) > UNCOMMITTED_BYTES_MAX {
            return Err(RaftError::TooManyUncommitted);
        }
        Ok(self.append(now, payload))
    }

    /// Whether it is a good time to propose: the disk is idle, and not too much is uncommitted.
    pub fn is_ready_to_propose(&self) -> bool {
        let uncommitted = self.log.size_between(self.commit_index, self.log.last_index());
        let is_disk_idle = self.in_flight.is_none() && !self.has_pending_write();
        is_disk_idle
            && uncommitted <= UNCOMMITTED_BYTES_MAX / 2
            && self.leader_state().is_some_and(|leader_state| leader_state.transfer.is_none())
    }

    /// Starts a membership change.
    pub fn change_members(&mut self, now: u64, term: Term, mut members: Members) -> Result<LogId, RaftError> {
        let first_index = self.require_leader(term)?.first_index;
        members.sort_by_key(|member| member.id);
        let (at, config) = self.configs.last().expect("there is always a membership");
        let reject = |reason| Err(RaftError::InvalidMembership { reason });
        if *at > self.commit_index || config.outgoing.is_some() || first_index > self.commit_index {
            return reject("another membership change is in progress");
        }
        if members.windows(2).any(|pair| pair[0].id == pair[1].id) || !members.iter().any(|member| member.is_voter) {
            return reject("members must have distinct ids, and at least one must be a voter");
        }
        if members.iter().any(|member| member.is_voter && config.member(member.id).is_none()) {
            return reject("a replica must join as a learner before it becomes a voter");
        }
        let config = config.transition_to(members);
        self.propose(now, term, Payload::Membership(config))
    }
}
