//! Sequence Paxos: Multi-Paxos that agrees on a growing log instead of single slots.
//!
//! A ballot is a [`Term`]. A replica promises each ballot to one candidate, so a ballot has one
//! leader. Entries keep the ballot in which they were proposed, and a log counts as accepted in the
//! ballot of its last entry. A membership takes effect when its entry is appended.
//!
//! `prepare.rs` is phase 1. Phase 2 is `accept.rs`, with the leader's sending in `progress.rs`.

mod accept;
mod prepare;
mod progress;

use std::collections::{BTreeMap, BTreeSet};

use self::prepare::Candidacy;
use self::progress::Progress;
use super::algorithm::{Core, FollowerLog, Role};
use super::state::ReplicaState;
use super::{HardState, Message, Payload};
use crate::{LogIndex, ReplicaId, Term};

enum Phase {
    Follow { leader: Option<ReplicaId> },
    Prepare(Candidacy),
    Lead(BTreeMap<ReplicaId, Progress>),
}

pub(super) struct Paxos {
    state: ReplicaState,
    phase: Phase,
    /// The pre-votes for the next ballot. A prepare phase that has timed out continues meanwhile,
    /// because a late promise may still complete it.
    pre_votes: Option<BTreeSet<ReplicaId>>,
}

impl Paxos {
    pub fn new(state: ReplicaState) -> Paxos {
        Paxos { state, phase: Phase::Follow { leader: None }, pre_votes: None }
    }

    fn enter(&mut self, phase: Phase) {
        (self.phase, self.pre_votes) = (phase, None);
    }

    fn withdraw(&mut self) {
        self.enter(Phase::Follow { leader: None });
    }
}

impl Core for Paxos {
    fn state(&self) -> &ReplicaState {
        &self.state
    }

    fn state_mut(&mut self) -> &mut ReplicaState {
        &mut self.state
    }

    fn role(&self) -> Role {
        match self.phase {
            _ if self.pre_votes.is_some() => Role::PreCandidate,
            Phase::Follow { leader } => Role::Follower { leader },
            Phase::Prepare(_) => Role::Candidate,
            Phase::Lead(_) => Role::Leader,
        }
    }

    fn membership_index(&self) -> LogIndex {
        self.state.log.last_index()
    }

    fn is_finishing_change(&self) -> bool {
        false
    }

    fn follower_log(&self, id: ReplicaId) -> Option<FollowerLog> {
        let Phase::Lead(progress) = &self.phase else { return None };
        progress.get(&id).map(|peer| FollowerLog { match_index: peer.match_index, needs_snapshot: peer.needs_snapshot })
    }

    fn campaign(&mut self, now: u64) {
        self.start_pre_vote(now);
    }

    fn follow(&mut self, term: Term, leader: Option<ReplicaId>) {
        if term > self.state.hard_state.term {
            self.state.hard_state = HardState { term, vote: None };
        }
        self.enter(Phase::Follow { leader });
    }

    fn step(&mut self, now: u64, from: ReplicaId, message: Message) {
        match message {
            Message::PreVote { term, last, .. } => self.on_pre_vote(from, term, last),
            Message::PreVoteGranted { .. } => self.on_pre_vote_granted(now, from),
            Message::TimeoutNow { .. } => self.on_timeout_now(now),
            Message::Prepare { term, .. } => self.on_prepare(from, term),
            Message::Promise { last, .. } => self.on_promise(now, from, last),
            Message::Fetch { last, after, .. } => self.on_fetch(from, last, after),
            Message::Suffix { prev, commit_index, entries, .. } => {
                self.on_suffix(now, from, prev, commit_index, entries)
            }
            Message::Heartbeat { commit_index, .. } => self.advance_commit_index(commit_index),
            Message::HeartbeatReply { .. } => self.on_heartbeat_reply(now, from),
            Message::AppendEntries { prev, commit_index, entries, .. } => {
                self.on_append_entries(from, prev, commit_index, entries)
            }
            Message::AppendAccepted { through, .. } => self.on_append_accepted(now, from, through),
            Message::AppendRejected { rejected, hint, .. } => self.on_append_rejected(now, from, rejected, hint),
            Message::StaleTerm { .. }
            | Message::LogCompacted { .. }
            | Message::RequestVote { .. }
            | Message::VoteGranted { .. }
            | Message::VoteRejected { .. } => {}
        }
    }

    fn tick(&mut self, now: u64) {
        self.continue_prepare(now);
        self.resend_overdue(now);
    }

    fn propose(&mut self, now: u64, payload: Payload) {
        self.append(now, payload);
    }

    fn on_disk_read(&mut self, now: u64, id: ReplicaId, after: LogIndex) -> bool {
        self.progress(id).is_some_and(|peer| peer.on_disk_read(now, after))
    }

    fn on_write_durable(&mut self, now: u64) {
        self.continue_prepare(now);
        self.maybe_commit(now);
    }
}
