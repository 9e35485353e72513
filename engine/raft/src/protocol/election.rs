//! Leader election: PreVote, RequestVote and TimeoutNow.
//!
//! Guards: a replica neither votes nor campaigns while the lease of a leader that it heard from may
//! be valid. The term cannot express this, because a rejection from another replica can raise the
//! term at any time. The no-vote period is therefore a separate timer that nothing ends early. The
//! only exception is a leadership transfer, for which the leader has given up its lease.

use std::collections::BTreeSet;

use corering_base::canary::{Canary, planted};

use super::{HardState, Message, Raft, Role};
use crate::{LogId, ReplicaId, Term};

impl Raft {
    /// Whether a lease that this replica supported may still be valid. A leader's own lease ends
    /// when it steps down.
    fn must_withhold_vote(&self, now: u64) -> bool {
        now < self.no_vote_until || matches!(self.role, Role::Leader(_))
    }

    fn other_voters(&self) -> Vec<ReplicaId> {
        let config = self.config();
        config.all_members().map(|member| member.id).filter(|id| *id != self.id && config.is_voter(*id)).collect()
    }

    /// A demoted voter may campaign until its demotion is committed: it may be the only replica
    /// with that entry, and then no other can win (Ongaro's thesis, 4.2.2). Its own vote does not
    /// count.
    fn may_campaign(&self) -> bool {
        let committed = self
            .configs
            .partition_point(|(index, _)| *index <= self.commit_index || planted(Canary::RetireBeforeCommit));
        self.configs[committed.saturating_sub(1)..].iter().any(|(_, config)| config.is_voter(self.id))
    }

    /// The votes for this replica in the current term, while it can still win the term.
    fn votes_received(&mut self) -> Option<&mut BTreeSet<ReplicaId>> {
        match &mut self.role {
            Role::Candidate { granted } => Some(granted),
            Role::PreCandidate { votes, .. } => votes.as_mut().filter(|_| !planted(Canary::TimeOutDuringVote)),
            Role::Follower { .. } | Role::Leader(_) => None,
        }
    }

    /// Until the vote is durable this replica neither starts nor supports another election.
    fn cast_vote(&mut self, now: u64, hard_state: HardState) {
        self.reset_election_timer();
        if std::mem::replace(&mut self.hard_state, hard_state) != hard_state && !planted(Canary::TimeOutDuringVote) {
            self.voted_at = Some(now);
        }
    }

    pub(super) fn on_hard_state_durable(&mut self, now: u64) {
        if let Some(voted_at) = self.voted_at.take() {
            // Allow for the duration of this write, and twice as much for the other voters.
            self.vote_grace = 3 * now.saturating_sub(voted_at);
        }
        self.on_vote_granted(now, self.id, self.hard_state.term);
    }

    /// Starts a PreVote round, which finds out whether this replica could win without disrupting
    /// the group with a new term.
    pub(super) fn start_pre_vote(&mut self, now: u64) {
        self.reset_election_timer();
        if !self.may_campaign() {
            self.become_follower(None);
            return;
        }
        self.role = Role::PreCandidate { granted: BTreeSet::from([self.id]), votes: self.votes_received().cloned() };
        let message = Message::PreVote { term: Term(self.hard_state.term.0 + 1), last: self.log.last() };
        self.outbox.extend(self.other_voters().into_iter().map(|id| (id, message.clone())));
        self.count_pre_votes(now);
    }

    fn count_pre_votes(&mut self, now: u64) {
        if let Role::PreCandidate { granted, .. } = &self.role
            && self.config().is_quorum(|id| granted.contains(&id))
        {
            self.become_candidate(now, false);
        }
    }

    fn become_candidate(&mut self, now: u64, is_transfer: bool) {
        self.cast_vote(now, HardState { term: Term(self.hard_state.term.0 + 1), vote: Some(self.id) });
        // Its own vote counts once it is durable.
        self.role = Role::Candidate { granted: BTreeSet::new() };
        let message = Message::RequestVote { term: self.hard_state.term, last: self.log.last(), is_transfer };
        let others = self.other_voters().into_iter().map(|id| (id, message.clone()));
        if planted(Canary::VoteBeforeDisk) {
            self.outbox.extend(others);
            self.role = Role::Candidate { granted: BTreeSet::from([self.id]) };
            self.count_votes(now);
        } else {
            self.after_write.extend(others);
        }
    }

    fn count_votes(&mut self, now: u64) {
        if let Some(granted) = self.votes_received().cloned()
            && self.config().is_quorum(|id| granted.contains(&id))
        {
            self.become_leader(now);
        }
    }

    pub(super) fn on_pre_vote(&mut self, now: u64, from: ReplicaId, term: Term, last: LogId) {
        if self.must_withhold_vote(now) || self.voted_at.is_some() {
            return;
        }
        if term <= self.hard_state.term {
            self.outbox.push((from, Message::StaleTerm { term: self.hard_state.term }));
        } else if last >= self.log.last() {
            self.outbox.push((from, Message::PreVoteGranted { term }));
        } else if matches!(self.role, Role::Follower { .. }) && !self.is_disk_slow {
            // The sender lacks entries and has no leader either. If the third replica is down, only
            // this one can win.
            self.start_pre_vote(now);
        }
    }

    pub(super) fn on_pre_vote_granted(&mut self, now: u64, from: ReplicaId, term: Term) {
        if let Role::PreCandidate { granted, .. } = &mut self.role
            && term.0 == self.hard_state.term.0 + 1
        {
            granted.insert(from);
            self.count_pre_votes(now);
        }
    }

    pub(super) fn on_request_vote(&mut self, now: u64, from: ReplicaId, term: Term, last: LogId, is_transfer: bool) {
        if self.must_withhold_vote(now) && !is_transfer {
            return;
        }
        if term < self.hard_state.term {
            self.outbox.push((from, Message::StaleTerm { term: self.hard_state.term }));
            return;
        }
        self.observe_term(term);
        let can_vote = self.hard_state.vote.is_none_or(|vote| vote == from);
        if can_vote && last >= self.log.last() {
            self.become_follower(None);
            self.cast_vote(now, HardState { term, vote: Some(from) });
            let queue = if planted(Canary::VoteBeforeDisk) { &mut self.outbox } else { &mut self.after_write };
            queue.push((from, Message::VoteGranted { term }));
        } else if matches!(self.role, Role::Candidate { .. })
            && (self.log.last(), self.id) > (last, from)
            && !self.is_disk_slow
        {
            // A split vote. If the third replica is down neither candidate wins, so one of them
            // retries after a heartbeat interval.
            self.election_elapsed =
                self.election_elapsed.max(self.election_timeout.saturating_sub(self.timeouts.heartbeat_interval));
        }
    }

    pub(super) fn on_vote_granted(&mut self, now: u64, from: ReplicaId, term: Term) {
        if term == self.hard_state.term
            && let Some(granted) = self.votes_received()
        {
            granted.insert(from);
            self.count_votes(now);
        }
    }

    pub(super) fn on_timeout_now(&mut self, now: u64, from: ReplicaId, term: Term) {
        if term == self.hard_state.term && self.leader() == Some(from) && self.config().is_voter(self.id) {
            self.become_candidate(now, true);
        }
    }
}
