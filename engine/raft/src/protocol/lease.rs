//! Heartbeats, the leader lease, read index checks and leadership transfer.
//!
//! Guards: a lease counts from the send time of a heartbeat that a quorum acknowledged. It ends
//! before a leadership transfer and is not renewed in that term, because `TimeoutNow` may arrive
//! late. Each reply extends the lease by less than the no-vote period that its sender reports.

use corering_base::canary::{Canary, planted};

use super::leader::Follower;
use super::{Consensus, Message, next_multiple};
use crate::{RaftError, ReplicaId, Term};

impl Consensus {
    /// Sends a heartbeat to all replicas. Returns its round.
    pub(super) fn broadcast_heartbeat(&mut self, now: u64) -> u64 {
        let (term, commit_index, heartbeat_interval) =
            (self.term(), self.commit_index(), self.timeouts.heartbeat_interval);
        // Entries can be committed without the leader's own disk, so it may lack them after a
        // crash.
        let durable_index = self.durable_index();
        let Some(leader_state) = &mut self.leader_state else { return 0 };
        leader_state.heartbeat_round = now.max(leader_state.heartbeat_round + 1);
        let interval =
            leader_state.followers.values().map(|peer| peer.heartbeat_interval).fold(heartbeat_interval, u64::min);
        leader_state.next_heartbeat_at = next_multiple(now, interval);
        let (sent_at, needed_after) = (leader_state.heartbeat_round, leader_state.needed_after().min(durable_index));
        let heartbeats = leader_state.followers.iter().map(|(id, peer)| {
            (
                *id,
                Message::Heartbeat {
                    term,
                    sent_at,
                    commit_index: commit_index.min(peer.log.match_index),
                    needed_after,
                },
            )
        });
        self.core.state_mut().outbox.extend(heartbeats);
        sent_at
    }

    pub(super) fn update_quorum_acks(&mut self) {
        let Some(leader_state) = &self.leader_state else { return };
        // The leader always acknowledges itself.
        let quorum_value = |value_of: fn(&Follower) -> u64| {
            self.quorum_config().quorum_value(|id| {
                if id == self.id() { u64::MAX } else { leader_state.followers.get(&id).map_or(0, value_of) }
            })
        };
        let quorum_value = (quorum_value(|peer| peer.acked_round), quorum_value(|peer| peer.lease_until));
        if let Some(leader_state) = &mut self.leader_state {
            (leader_state.quorum_acked_round, leader_state.lease_until) = quorum_value;
        }
    }

    pub(super) fn on_heartbeat_reply(&mut self, now: u64, from: ReplicaId, sent_at: u64, no_vote: u64) {
        let timeouts = self.timeouts.for_follower(no_vote);
        let Some(leader_state) = &mut self.leader_state else { return };
        let Some(peer) = leader_state.followers.get_mut(&from) else { return };
        let since = if planted(Canary::LeaseFromReply) { now } else { sent_at.min(now) };
        peer.lease_until = peer.lease_until.max(since + timeouts.lease);
        peer.acked_round = peer.acked_round.max(sent_at);
        let is_late = now.saturating_sub(peer.acked_round) > timeouts.round_trip_max();
        peer.late_since = peer.late_since.or(Some(now)).filter(|_| is_late);
        (peer.heard_at, peer.heartbeat_interval) = (now, timeouts.heartbeat_interval);
        leader_state.next_heartbeat_at =
            leader_state.next_heartbeat_at.min(leader_state.heartbeat_round + timeouts.heartbeat_interval);
        self.update_quorum_acks();
    }

    /// The time until which no other replica can become leader. Zero: no lease.
    pub fn lease_until(&self, _now: u64) -> u64 {
        let Some(leader_state) = &self.leader_state else { return 0 };
        let is_given_up = leader_state.has_started_transfer && !planted(Canary::LeaseDuringTransfer);
        // Its successor may be a sole voter, which has no no-vote period after a restart.
        let is_demoted = !self.config().is_voter(self.id());
        if leader_state.first_index > self.commit_index() || is_given_up || is_demoted {
            0
        } else {
            leader_state.lease_until
        }
    }

    /// Starts a read index check with a heartbeat round. [`Consensus::is_read_index_confirmed`] reports
    /// the result.
    pub fn start_read_index(&mut self, now: u64, term: Term) -> Result<u64, RaftError> {
        self.require_leader(term)?;
        Ok(self.broadcast_heartbeat(now))
    }

    /// Whether a quorum has acknowledged that heartbeat round.
    pub fn is_read_index_confirmed(&self, term: Term, round: u64) -> Result<bool, RaftError> {
        let leader_state = self.require_leader(term)?;
        Ok(leader_state.first_index <= self.commit_index() && leader_state.quorum_acked_round >= round)
    }

    pub fn transfer_leadership(&mut self, now: u64, term: Term, to: Option<ReplicaId>) -> Result<(), RaftError> {
        self.transfer_leadership_among(now, term, |id| to.is_none_or(|to| to == id))
    }

    /// Transfers leadership to the most up-to-date voter that is a candidate.
    pub(crate) fn transfer_leadership_among(
        &mut self,
        now: u64,
        term: Term,
        is_candidate: impl Fn(ReplicaId) -> bool,
    ) -> Result<(), RaftError> {
        let (config, id) = (self.config(), self.id());
        let leader_state = self.require_leader(term)?;
        let is_eligible = |(other, peer): &(&ReplicaId, &Follower)| {
            is_candidate(**other)
                && config.is_voter(**other)
                && self.quorum_config().is_voter(**other)
                && peer.heard_at + self.timeouts.election_min > now
        };
        let target = leader_state
            .followers
            .iter()
            .filter(is_eligible)
            .max_by_key(|(_, peer)| peer.log.match_index)
            .map(|(target, _)| *target);
        let Some(target) = target.filter(|target| *target != id) else {
            return Err(RaftError::InvalidMembership { reason: "no reachable voter can take over leadership" });
        };
        let Some(leader_state) = &mut self.leader_state else { return Ok(()) };
        leader_state.transfer = Some((target, now));
        leader_state.has_started_transfer = true;
        self.maybe_send_timeout_now();
        Ok(())
    }

    /// Sends `TimeoutNow` to the transfer target once its log is up to date.
    pub(super) fn maybe_send_timeout_now(&mut self) {
        let Some(leader_state) = &self.leader_state else { return };
        if let Some((target, _)) = leader_state.transfer
            && leader_state.followers.get(&target).is_some_and(|peer| peer.log.match_index == self.log().last_index())
        {
            self.send(target, Message::TimeoutNow { term: self.term() });
        }
    }
}
