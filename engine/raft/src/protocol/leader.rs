//! The leader's view of its followers, and its checks of proposals and membership changes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::algorithm::FollowerLog;
use super::timeouts::MS;
use super::{Consensus, Payload, UPGRADE_IN_PROGRESS};
use crate::{LogId, LogIndex, Members, RaftError, ReplicaId, Term};

/// The maximum size of the uncommitted entries.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// How long a follower's replies must keep coming late.
const DISTANT_AFTER: u64 = 1_000 * MS;

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Follower {
    pub log: FollowerLog,
    /// The latest heartbeat round that it acknowledged, and when its last reply arrived.
    pub acked_round: u64,
    pub heard_at: u64,
    /// Since when all its replies have taken too long to keep a leader in office.
    pub late_since: Option<u64>,
    /// Its replies support a lease until this time.
    pub lease_until: u64,
    /// The heartbeat interval that its election timeout needs.
    pub heartbeat_interval: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct LeaderState {
    /// The index of this term's first entry, the no-op. Once it is committed, so are all earlier
    /// entries.
    pub(super) first_index: LogIndex,
    pub(super) followers: BTreeMap<ReplicaId, Follower>,
    /// The index of the membership that `followers` reflects.
    config_index: Option<LogIndex>,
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

    pub fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }

    pub fn quorum_acked_round(&self) -> u64 {
        self.quorum_acked_round
    }

    /// Each replica's match index, up to which its log durably matches the leader's.
    pub fn match_indexes(&self) -> impl Iterator<Item = (ReplicaId, LogIndex)> + '_ {
        self.followers.iter().map(|(id, peer)| (*id, peer.log.match_index))
    }

    /// The time since each replica last responded.
    pub fn since_last_contact(&self, now: u64) -> impl Iterator<Item = (ReplicaId, Duration)> + '_ {
        let heard_at = |peer: &Follower| peer.heard_at.max(self.elected_at);
        self.followers.iter().map(move |(id, peer)| (*id, Duration::from_nanos(now.saturating_sub(heard_at(peer)))))
    }

    /// The replicas that need entries which were compacted.
    pub fn needing_snapshot(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.followers.iter().filter(|(_, peer)| peer.log.needs_snapshot).map(|(id, _)| *id)
    }

    pub(super) fn needed_after(&self) -> LogIndex {
        let can_catch_up = self.followers.values().filter(|peer| !peer.log.needs_snapshot);
        can_catch_up.map(|peer| peer.log.match_index).min().unwrap_or(LogIndex(u64::MAX))
    }
}

impl Consensus {
    /// Brings the [`LeaderState`] up to date with a core that is leader.
    pub(super) fn update_leader_state(&mut self, now: u64) {
        let (core, is_new) = (&*self.core, self.leader_state.is_none());
        let state = core.state();
        let leader_state = self.leader_state.get_or_insert_with(|| LeaderState {
            first_index: state.log.first_index_of_last_term(),
            followers: BTreeMap::new(),
            config_index: None,
            elected_at: now,
            heartbeat_round: now,
            quorum_acked_round: 0,
            lease_until: 0,
            next_heartbeat_at: now,
            transfer: None,
            has_started_transfer: false,
        });
        let (config_index, config) = state.config_at(core.membership_index());
        let has_new_members = leader_state.config_index.replace(*config_index) != Some(*config_index);
        if has_new_members {
            let heartbeat_interval = self.timeouts.heartbeat_interval;
            for member in config.all_members().filter(|member| member.id != state.id) {
                leader_state
                    .followers
                    .entry(member.id)
                    .or_insert(Follower { heartbeat_interval, ..Follower::default() });
            }
        }
        leader_state.followers.retain(|id, peer| core.follower_log(*id).map(|log| peer.log = log).is_some());
        if has_new_members {
            self.update_quorum_acks();
        }
        if is_new {
            self.broadcast_heartbeat(now);
        }
    }

    pub(super) fn tick_leader(&mut self, now: u64) {
        let election_min = self.timeouts.election_min;
        let Some(leader_state) = &mut self.leader_state else { return };
        // CheckQuorum. A new leader has had no time to collect replies, so count from its election.
        if leader_state.quorum_acked_round.min(now).max(leader_state.elected_at) + election_min < now {
            self.step_down(now, self.term());
            return;
        }
        if leader_state.transfer.is_some_and(|(_, since)| now - since.min(now) > election_min) {
            // The transfer timed out. This leader has given up its lease for the term, and the next
            // leader will have one.
            self.step_down(now, self.term());
            return;
        }
        if now >= leader_state.next_heartbeat_at {
            self.broadcast_heartbeat(now);
        }
    }

    /// The followers with which alone this leader would keep losing its quorum, although they reply. A
    /// pause does not count, because its late replies arrive together.
    pub fn distant_followers(&self) -> Vec<ReplicaId> {
        let is_distant = |peer: &Follower| peer.late_since.is_some_and(|since| since + DISTANT_AFTER <= peer.heard_at);
        let followers = self.leader_state.iter().flat_map(|leader_state| &leader_state.followers);
        followers.filter(|(_, peer)| is_distant(peer)).map(|(id, _)| *id).collect()
    }

    /// The followers whose last reply to a heartbeat was late, or that have sent none.
    pub fn late_followers(&self) -> Vec<ReplicaId> {
        let is_late = |peer: &Follower| peer.heard_at == 0 || peer.late_since.is_some();
        let followers = self.leader_state.iter().flat_map(|leader_state| &leader_state.followers);
        followers.filter(|(_, peer)| is_late(peer)).map(|(id, _)| *id).collect()
    }

    pub(super) fn require_leader(&self, term: Term) -> Result<&LeaderState, RaftError> {
        match &self.leader_state {
            Some(leader_state) if term == self.term() => Ok(leader_state),
            _ => Err(RaftError::NotLeader { leader: self.leader() }),
        }
    }

    pub fn propose(&mut self, now: u64, term: Term, payload: Payload) -> Result<LogId, RaftError> {
        if self.require_leader(term)?.transfer.is_some() {
            return Err(RaftError::TransferInProgress);
        }
        if self.log().size_between(self.commit_index(), self.log().last_index()) > UNCOMMITTED_BYTES_MAX {
            return Err(RaftError::TooManyUncommitted);
        }
        let index = self.log().last_index().next();
        self.drive(now, |core| core.propose(now, payload));
        Ok(LogId { term, index })
    }

    /// Whether it is a good time to propose: the disk is idle, and not too much is uncommitted.
    pub fn is_ready_to_propose(&self) -> bool {
        let uncommitted = self.log().size_between(self.commit_index(), self.log().last_index());
        self.state().is_disk_idle()
            && uncommitted <= UNCOMMITTED_BYTES_MAX / 2
            && self.leader_state().is_some_and(|leader_state| leader_state.transfer.is_none())
    }

    /// Whether the latest membership may not be in effect for good yet. Only a leader can rule that
    /// out.
    pub fn is_changing_members(&self) -> bool {
        let (at, config) = self.config_at(self.log().last_index());
        self.leader_state.as_ref().is_none_or(|leader_state| leader_state.first_index.max(*at) > self.commit_index())
            || config.outgoing.is_some()
            || self.core.is_finishing_change()
    }

    /// Whether the latest membership is committed, but the followers may not know that yet.
    pub fn is_finishing_change(&self) -> bool {
        let (at, _) = self.config_at(self.log().last_index());
        let is_own = self.leader_state.as_ref().is_some_and(|leader_state| leader_state.first_index < *at);
        is_own && *at <= self.commit_index() && self.core.is_finishing_change()
    }

    /// Starts a membership change.
    pub fn change_members(&mut self, now: u64, term: Term, mut members: Members) -> Result<LogId, RaftError> {
        self.require_leader(term)?;
        members.sort_by_key(|member| member.id);
        let config = self.config();
        let reject = |reason| Err(RaftError::InvalidMembership { reason });
        if self.is_changing_members() {
            return reject("another membership change is in progress");
        }
        if members.array_windows().any(|[a, b]| a.id == b.id) || !members.iter().any(|member| member.is_voter) {
            return reject("members must have distinct ids, and at least one must be a voter");
        }
        if members.iter().any(|member| member.is_voter && config.member(member.id).is_none()) {
            return reject("a replica must join as a learner before it becomes a voter");
        }
        if members.iter().any(|member| member.id.0 == 0) {
            return reject("a replica's id must not be zero");
        }
        if !self.upgrade_allows(&members) {
            return reject(UPGRADE_IN_PROGRESS);
        }
        let config = config.transition_to(members);
        self.propose(now, term, Payload::Membership(config))
    }
}
