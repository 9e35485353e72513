//! Elections.
//!
//! Guards: a copy votes for nobody, and does not stand, while the lease of a leader that it heard may run. The term says nothing of
//! that: a refusal from elsewhere can bring a later term at any time. So the silence is a timer of its own, which nothing ends early.
//! The one exception is an election that the leader ordered: it has given up its lease.

use std::collections::BTreeSet;

use super::{Ballot, Message, Raft, Role};
use crate::canary::{Canary, planted};
use crate::consensus::{CopyId, Place, Term};

impl Raft {
    /// Whether a lease may run that this copy has helped to make. That of a leader ends with its lead.
    fn is_silent(&self, now: u64) -> bool {
        now < self.silent_until || matches!(self.role, Role::Leader(_))
    }

    fn other_voters(&self) -> Vec<CopyId> {
        let config = self.config();
        config.all().map(|member| member.id).filter(|id| *id != self.id && config.votes(*id)).collect()
    }

    /// Ask who would vote for this copy, before it disturbs anybody by a new term.
    pub(super) fn canvass(&mut self, now: u64) {
        self.lose_patience_anew();
        if !self.config().votes(self.id) {
            self.follow(None);
            return;
        }
        self.role = Role::Canvasser { with: BTreeSet::from([self.id]) };
        let message = Message::Canvass { term: Term(self.ballot.term.0 + 1), last: self.log.last() };
        self.sends.extend(self.other_voters().into_iter().map(|id| (id, message.clone())));
        self.count_canvass(now);
    }

    fn count_canvass(&mut self, now: u64) {
        if let Role::Canvasser { with } = &self.role
            && self.config().is_majority(|id| with.contains(&id))
        {
            self.stand(now, false);
        }
    }

    fn stand(&mut self, now: u64, ordered: bool) {
        self.lose_patience_anew();
        self.ballot = Ballot { term: Term(self.ballot.term.0 + 1), vote: Some(self.id) };
        // Its own vote counts once that is durable.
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

    pub(super) fn count_votes(&mut self, now: u64) {
        if let Role::Candidate { with } = &self.role
            && self.config().is_majority(|id| with.contains(&id))
        {
            self.begin_lead(now);
        }
    }

    pub(super) fn on_canvass(&mut self, now: u64, from: CopyId, term: Term, last: Place) {
        if self.is_silent(now) {
            return;
        }
        if term <= self.ballot.term {
            self.sends.push((from, Message::Behind { term: self.ballot.term }));
        } else if last >= self.log.last() {
            self.sends.push((from, Message::Would { term }));
        } else if matches!(self.role, Role::Follower { .. }) && !self.is_slow {
            // That one lacks entries, and hears no leader either. With the third copy dead only this one can win.
            self.canvass(now);
        }
    }

    pub(super) fn on_would(&mut self, now: u64, from: CopyId, term: Term) {
        if let Role::Canvasser { with } = &mut self.role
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
            self.ballot.vote = Some(from);
            self.follow(None);
            self.lose_patience_anew();
            let sent = if planted(Canary::VoteBeforeDisk) { &mut self.sends } else { &mut self.after };
            sent.push((from, Message::Vote { term }));
        } else if matches!(self.role, Role::Candidate { .. })
            && (self.log.last(), self.id) > (last, from)
            && !self.is_slow
        {
            // Two stand in one term. With the third copy dead neither wins, so one of them tries again after a beat.
            self.waited = self.waited.max(self.patience.saturating_sub(self.times.beat));
        }
    }

    pub(super) fn on_vote(&mut self, now: u64, from: CopyId, term: Term) {
        if let Role::Candidate { with } = &mut self.role
            && term == self.ballot.term
        {
            with.insert(from);
            self.count_votes(now);
        }
    }

    pub(super) fn on_take_over(&mut self, now: u64, from: CopyId, term: Term) {
        if term == self.ballot.term && self.leader() == Some(from) && self.config().votes(self.id) && !self.is_slow {
            self.stand(now, true);
        }
    }
}
