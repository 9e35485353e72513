//! Leader election: PreVote, RequestVote and TimeoutNow.
//!
//! Guards: a replica neither votes nor campaigns while the lease of a leader that it heard from may
//! be valid. The term cannot express this, because a rejection from another replica can raise the
//! term at any time. The no-vote period is therefore a separate timer that nothing ends early. The
//! only exception is a leadership transfer, for which the leader has given up its lease.

use std::collections::BTreeSet;

use corering_base::canary::{Canary, planted};

use super::{Ballot, Message, Raft, Role};
use crate::{CopyId, Place, Term};

impl Raft {
    /// Whether a lease that this replica supported may still be valid. A leader's own lease ends
    /// when it steps down.
    fn is_silent(&self, now: u64) -> bool {
        now < self.silent_until || matches!(self.role, Role::Leader(_))
    }

    fn other_voters(&self) -> Vec<CopyId> {
        let config = self.config();
        config.all().map(|member| member.id).filter(|id| *id != self.id && config.votes(*id)).collect()
    }

    /// A demoted voter may campaign until its demotion is committed: it may be the only replica
    /// with that entry, and then no other can win (Ongaro's thesis, 4.2.2). Its own vote does not
    /// count.
    fn may_stand(&self) -> bool {
        let committed =
            self.configs.partition_point(|(index, _)| *index <= self.agreed || planted(Canary::RetireBeforeCommit));
        self.configs[committed.saturating_sub(1)..].iter().any(|(_, config)| config.votes(self.id))
    }

    /// The votes for this replica in the current term, while it can still win the term.
    fn votes(&mut self) -> Option<&mut BTreeSet<CopyId>> {
        match &mut self.role {
            Role::Candidate { with } => Some(with),
            Role::Canvasser { votes, .. } => votes.as_mut().filter(|_| !planted(Canary::TimeOutDuringVote)),
            Role::Follower { .. } | Role::Leader(_) => None,
        }
    }

    /// Until the vote is durable this replica neither starts nor supports another election.
    fn cast_vote(&mut self, now: u64, ballot: Ballot) {
        self.lose_patience_anew();
        if std::mem::replace(&mut self.ballot, ballot) != ballot && !planted(Canary::TimeOutDuringVote) {
            self.voted_at = Some(now);
        }
    }

    pub(super) fn on_ballot_durable(&mut self, now: u64) {
        if let Some(voted_at) = self.voted_at.take() {
            // Allow for the duration of this write, and twice as much for the other voters.
            self.vote_grace = 3 * now.saturating_sub(voted_at);
        }
        self.on_vote(now, self.id, self.ballot.term);
    }

    /// Starts a PreVote round, which finds out whether this replica could win without disrupting
    /// the group with a new term.
    pub(super) fn canvass(&mut self, now: u64) {
        self.lose_patience_anew();
        if !self.may_stand() {
            self.follow(None);
            return;
        }
        self.role = Role::Canvasser { with: BTreeSet::from([self.id]), votes: self.votes().cloned() };
        let message = Message::Canvass { term: Term(self.ballot.term.0 + 1), last: self.log.last() };
        self.sends.extend(self.other_voters().into_iter().map(|id| (id, message.clone())));
        self.count_canvass(now);
    }

    fn count_canvass(&mut self, now: u64) {
        if let Role::Canvasser { with, .. } = &self.role
            && self.config().is_majority(|id| with.contains(&id))
        {
            self.stand(now, false);
        }
    }

    fn stand(&mut self, now: u64, ordered: bool) {
        self.cast_vote(now, Ballot { term: Term(self.ballot.term.0 + 1), vote: Some(self.id) });
        // Its own vote counts once it is durable.
        self.role = Role::Candidate { with: BTreeSet::new() };
        let message = Message::Stand { term: self.ballot.term, last: self.log.last(), ordered };
        let others = self.other_voters().into_iter().map(|id| (id, message.clone()));
        if planted(Canary::VoteBeforeDisk) {
            self.sends.extend(others);
            self.role = Role::Candidate { with: BTreeSet::from([self.id]) };
            self.count_votes(now);
        } else {
            self.after.extend(others);
        }
    }

    fn count_votes(&mut self, now: u64) {
        if let Some(with) = self.votes().cloned()
            && self.config().is_majority(|id| with.contains(&id))
        {
            self.begin_lead(now);
        }
    }

    pub(super) fn on_canvass(&mut self, now: u64, from: CopyId, term: Term, last: Place) {
        if self.is_silent(now) || self.voted_at.is_some() {
            return;
        }
        if term <= self.ballot.term {
            self.sends.push((from, Message::Behind { term: self.ballot.term }));
        } else if last >= self.log.last() {
            self.sends.push((from, Message::Would { term }));
        } else if matches!(self.role, Role::Follower { .. }) && !self.is_slow {
            // The sender lacks entries and has no leader either. If the third replica is down, only
            // this one can win.
            self.canvass(now);
        }
    }

    pub(super) fn on_would(&mut self, now: u64, from: CopyId, term: Term) {
        if let Role::Canvasser { with, .. } = &mut self.role
            && term.0 == self.ballot.term.0 + 1
        {
            with.insert(from);
            self.count_canvass(now);
        }
    }

    pub(super) fn on_stand(&mut self, now: u64, from: CopyId, term: Term, last: Place, ordered: bool) {
        if self.is_silent(now) && !ordered {
            return;
        }
        if term < self.ballot.term {
            self.sends.push((from, Message::Behind { term: self.ballot.term }));
            return;
        }
        self.learn_term(term);
        let is_free = self.ballot.vote.is_none_or(|vote| vote == from);
        if is_free && last >= self.log.last() {
            self.follow(None);
            self.cast_vote(now, Ballot { term, vote: Some(from) });
            let sent = if planted(Canary::VoteBeforeDisk) { &mut self.sends } else { &mut self.after };
            sent.push((from, Message::Vote { term }));
        } else if matches!(self.role, Role::Candidate { .. })
            && (self.log.last(), self.id) > (last, from)
            && !self.is_slow
        {
            // A split vote. If the third replica is down neither candidate wins, so one of them
            // retries after a heartbeat interval.
            self.waited = self.waited.max(self.patience.saturating_sub(self.times.beat));
        }
    }

    pub(super) fn on_vote(&mut self, now: u64, from: CopyId, term: Term) {
        if term == self.ballot.term
            && let Some(with) = self.votes()
        {
            with.insert(from);
            self.count_votes(now);
        }
    }

    pub(super) fn on_take_over(&mut self, now: u64, from: CopyId, term: Term) {
        if term == self.ballot.term && self.leader() == Some(from) && self.config().votes(self.id) {
            self.stand(now, true);
        }
    }
}
