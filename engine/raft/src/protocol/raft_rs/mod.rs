//! Raft: drives the `RawNode` of raft-rs, with asynchronous writes.
//!
//! Guards: raft-rs is never ticked, so its random election timeout has no effect. It campaigns only
//! while the whole log is durable, because it panics if it wins during a write of entries.

mod flow;
mod membership;
mod storage;
mod translate;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use corering_base::canary::{Canary, planted};
use raft::eraftpb::EntryType;
use raft::{INVALID_ID, RawNode, StateRole};

use self::flow::Resend;
use super::algorithm::{Core, FollowerLog, Role};
use super::state::{IN_FLIGHT_ENTRIES_MAX, MESSAGE_BYTES_MAX, ReplicaState};
use super::{Entry, HardState, Message, Payload};
use crate::{LogId, LogIndex, ReplicaId, Term};

pub(super) struct RaftRs {
    node: RawNode<ReplicaState>,
    /// The number and the last entry of each `Ready` whose entries are not durable yet.
    unwritten: VecDeque<(u64, LogId)>,
    last_ready: u64,
    /// The pre-votes of a candidate that has timed out. A pre-candidate of raft-rs ignores late
    /// votes, so a voter with a slow disk would never be heard. It therefore stays a candidate until
    /// these are a quorum.
    pre_votes: Option<BTreeSet<ReplicaId>>,
    /// Leader only: has each follower that has replied.
    resends: BTreeMap<ReplicaId, Resend>,
    /// Leader only: the index of the no-op that ends the last change of voters.
    change_ends_at: LogIndex,
}

fn replica(id: u64) -> Option<ReplicaId> {
    (id != INVALID_ID).then_some(ReplicaId(id))
}

impl RaftRs {
    pub fn new(state: ReplicaState) -> Result<RaftRs, String> {
        let defaults = raft::Config::new(state.id.0);
        let config = raft::Config {
            applied: state.commit_index.0,
            pre_vote: true,
            max_election_tick: defaults.election_tick + 1,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: IN_FLIGHT_ENTRIES_MAX as usize,
            // Followers learn the commit index from the next entries or the next heartbeat.
            skip_bcast_commit: true,
            ..defaults
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = config.validate().and_then(|()| RawNode::new(&config, state, &logger));
        Ok(RaftRs {
            node: node.map_err(|error| format!("cannot start Raft: {error}"))?,
            unwritten: VecDeque::new(),
            last_ready: 0,
            pre_votes: None,
            resends: BTreeMap::new(),
            change_ends_at: LogIndex::ZERO,
        })
    }

    fn may_campaign(&self) -> bool {
        self.node.raft.promotable() && self.unwritten.is_empty()
    }

    fn start_pre_vote(&mut self) {
        // A local command has no error.
        let _ = self.node.campaign();
        self.process_ready(LogIndex::ZERO, &[]);
    }

    fn on_pre_vote_granted(&mut self, from: ReplicaId, grant: Message) {
        let Some(mut granted) = self.pre_votes.take() else { return self.deliver(from, grant) };
        granted.insert(from);
        let state = self.state();
        if state.config_at(self.membership_index()).1.is_quorum(|id| id == state.id || granted.contains(&id)) {
            self.start_pre_vote();
            granted.into_iter().for_each(|id| self.deliver(id, grant.clone()));
        } else {
            self.pre_votes = Some(granted);
        }
    }

    fn deliver(&mut self, from: ReplicaId, message: Message) {
        let Some(translated) = translate::incoming(self.state(), from, &message) else { return };
        // raft-rs rejects the replies of replicas that are not members.
        let _ = self.node.step(translated);
        match &message {
            Message::AppendEntries { prev, entries, .. } => self.process_ready(prev.index, entries),
            _ => self.process_ready(LogIndex::ZERO, &[]),
        }
    }

    fn append(&mut self, payload: Payload) {
        let (term, last) = (self.state().hard_state.term, self.state().log.last_index());
        self.limit_in_flight();
        let proposed = match &payload {
            Payload::Noop | Payload::Data(_) => self.node.propose(Vec::new(), Vec::new()),
            Payload::Membership(config) => {
                self.node.propose_conf_change(Vec::new(), membership::conf_change(self.state().config(), config))
            }
        };
        // raft-rs replaces a membership change that it refuses by a no-op.
        let appended = self.node.raft.raft_log.unstable_entries().last().map(|header| header.entry_type);
        if proposed.is_ok() && appended == Some(storage::entry_type(&payload)) {
            self.process_ready(last, &[Entry { term, payload }]);
        } else {
            self.state_mut().violation = Some("raft-rs refused a proposal of its leader");
        }
    }

    /// Moves what raft-rs has decided into the [`ReplicaState`]. `offered` has the entries after
    /// `after` that it was just given. The only entry that it makes itself is a leader's no-op.
    fn process_ready(&mut self, after: LogIndex, offered: &[Entry]) {
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            if ready.ss().is_some() {
                (self.pre_votes, self.change_ends_at) = (None, LogIndex::ZERO);
                self.resends.clear();
            }
            let state = self.node.mut_store();
            if let Some(hard_state) = ready.hs() {
                state.hard_state = HardState { term: Term(hard_state.term), vote: replica(hard_state.vote) };
                state.commit_index = LogIndex(hard_state.commit);
            }
            for header in ready.entries() {
                let entry = offered.get((header.index - after.0 - 1) as usize).cloned();
                state.put_entry(
                    LogIndex(header.index),
                    entry.unwrap_or(Entry { term: Term(header.term), payload: Payload::Noop }),
                );
            }
            self.last_ready = ready.number();
            if !ready.entries().is_empty() {
                self.unwritten.push_back((self.last_ready, state.log.last()));
            }
            // `ReplicaState::send` holds back those that depend on the write.
            ready
                .messages()
                .iter()
                .chain(ready.persisted_messages())
                .for_each(|message| translate::send(state, message));
            let committed = ready.take_committed_entries();
            self.node.advance_append_async(ready);
            for header in committed.iter().filter(|header| header.entry_type == EntryType::EntryConfChangeV2) {
                self.apply_membership(LogIndex(header.index));
            }
            self.node.advance_apply();
            self.report_durable();
        }
        if let Some(payload) = self.next_entry_of_change() {
            self.append(payload);
        }
    }

    /// Reports each `Ready` as persisted whose entries are durable, or were replaced by a later one.
    fn report_durable(&mut self) {
        let is_early = planted(Canary::CountSelfEarly) && self.node.raft.state == StateRole::Leader;
        let state = self.node.store();
        let is_done = |last: LogId| last.index <= state.durable_index || !state.log.contains(last) || is_early;
        while self.unwritten.front().is_some_and(|(_, last)| is_done(*last)) {
            self.unwritten.pop_front();
        }
        self.node.on_persist_ready(self.unwritten.front().map_or(self.last_ready, |(number, _)| number - 1));
    }
}

impl Core for RaftRs {
    fn state(&self) -> &ReplicaState {
        self.node.store()
    }

    fn state_mut(&mut self) -> &mut ReplicaState {
        self.node.mut_store()
    }

    fn role(&self) -> Role {
        match self.node.raft.state {
            StateRole::Follower => Role::Follower { leader: replica(self.node.raft.leader_id) },
            StateRole::PreCandidate => Role::PreCandidate,
            // A sole voter has won only once its own vote is durable.
            StateRole::Leader if self.state().is_vote_durable() => Role::Leader,
            StateRole::Candidate | StateRole::Leader => Role::Candidate,
        }
    }

    fn membership_index(&self) -> LogIndex {
        LogIndex(self.node.raft.raft_log.applied)
    }

    fn is_finishing_change(&self) -> bool {
        self.node.raft.has_pending_conf() || self.change_ends_at > self.state().commit_index
    }

    fn follower_log(&self, id: ReplicaId) -> Option<FollowerLog> {
        let (match_index, after) = self.position(id)?;
        Some(FollowerLog { match_index, needs_snapshot: after < self.state().retained_after() })
    }

    fn campaign(&mut self, _now: u64) {
        if !self.may_campaign() {
            self.follow(self.state().hard_state.term, None);
        } else if self.node.raft.state == StateRole::Candidate && !planted(Canary::TimeOutDuringVote) {
            self.pre_votes = Some(BTreeSet::new());
            let index = self.membership_index();
            self.state_mut().send_pre_votes(index);
        } else {
            self.start_pre_vote();
        }
    }

    fn follow(&mut self, term: Term, leader: Option<ReplicaId>) {
        self.node.raft.become_follower(term.0, leader.map_or(INVALID_ID, |leader| leader.0));
        self.process_ready(LogIndex::ZERO, &[]);
    }

    fn step(&mut self, now: u64, from: ReplicaId, message: Message) {
        match message {
            Message::PreVote { term, last, .. }
                if term > self.state().next_term() && last < self.state().log.last() =>
            {
                // The rejection must have the sender's term to be heard. raft-rs also takes the
                // sender's commit index, after which it must not follow a leader of an earlier term.
                self.follow(Term(term.0 - 1), None);
                self.deliver(from, message);
            }
            Message::PreVoteGranted { .. } => self.on_pre_vote_granted(from, message),
            Message::VoteRejected { is_pre_vote: true, committed, .. }
                if self.pre_votes.is_some() && committed.index > self.state().commit_index =>
            {
                // Only a pre-candidate takes the commit index, which may change the members.
                self.start_pre_vote();
                self.deliver(from, message);
            }
            Message::TimeoutNow { .. } if !self.may_campaign() => {}
            Message::HeartbeatReply { .. } => self.on_heartbeat_reply(now, from, message),
            Message::AppendAccepted { .. } | Message::AppendRejected { .. } => self.on_append_reply(now, from, message),
            _ => self.deliver(from, message),
        }
    }

    /// Heartbeat replies trigger the resends.
    fn tick(&mut self, _now: u64) {}

    fn propose(&mut self, _now: u64, payload: Payload) {
        self.append(payload);
    }

    fn on_disk_read(&mut self, now: u64, id: ReplicaId, after: LogIndex) -> bool {
        let is_awaited = self.position(id).is_some_and(|(_, next_after)| next_after == after);
        if let Some(resend) = self.resends.get_mut(&id).filter(|_| is_awaited) {
            resend.restart(now);
        }
        is_awaited
    }

    fn on_write_durable(&mut self, _now: u64) {
        self.report_durable();
        self.process_ready(LogIndex::ZERO, &[]);
    }
}
