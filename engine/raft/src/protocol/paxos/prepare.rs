//! Phase 1 of Paxos: a candidate collects promises, and adopts the best log among them.
//!
//! Guards: a leader has the best log of a quorum of that log's members.
//! Crash leaves: a part of the adopted log. That loses nothing chosen: a better log is a prefix of
//! the log of a leader at least as recent, so only entries that this leader lacked are replaced.
//!
//! | the candidate has | it |
//! |---|---|
//! | no promises of a quorum of its log's members | asks the voters that it has not asked, and waits |
//! | a quorum, and one has a better log | fetches that log, which may change the members |
//! | a quorum, and none has a better log | leads, and appends an entry of its own ballot |
//! | a gap before the entries that it is sent, or its own committed demotion | withdraws |

use std::collections::{BTreeMap, BTreeSet};

use corering_base::canary::{Canary, planted};

use super::{Paxos, Phase};
use crate::protocol::state::{IN_FLIGHT_BYTES_MAX, MESSAGE_BYTES_MAX};
use crate::protocol::{Entry, HardState, Message, Payload};
use crate::{LogId, LogIndex, ReplicaId, Term};

#[derive(Default)]
pub(super) struct Candidacy {
    is_transfer: bool,
    asked: BTreeSet<ReplicaId>,
    /// The last entry of each other replica that has promised.
    promises: BTreeMap<ReplicaId, LogId>,
    fetch: Option<Fetch>,
}

/// The adoption of another replica's log.
struct Fetch {
    source: ReplicaId,
    /// The last entry of that log.
    last: LogId,
    /// The two logs match up to this index.
    after: LogIndex,
    request_at: u64,
}

impl Paxos {
    /// A demoted voter may campaign until its demotion is committed. Its own promise does not count.
    fn may_campaign(&self) -> bool {
        let state = &self.state;
        let committed = state.configs.partition_point(|(index, _)| *index <= state.commit_index);
        state.configs[committed.saturating_sub(1)..].iter().any(|(_, config)| config.is_voter(state.id))
    }

    /// Finds out whether a quorum is without a leader, before a new ballot disrupts the group.
    pub(super) fn start_pre_vote(&mut self, now: u64) {
        if !self.may_campaign() {
            return self.withdraw();
        }
        if planted(Canary::TimeOutDuringVote) {
            self.withdraw();
        }
        self.pre_votes = Some(BTreeSet::new());
        self.state.send_pre_votes(self.state.log.last_index());
        self.on_pre_vote_granted(now, self.state.id);
    }

    /// A candidate may lack entries, but not so many that fetching them would delay the failover.
    pub(super) fn on_pre_vote(&mut self, from: ReplicaId, term: Term, last: LogId) {
        let log = &self.state.log;
        let is_close = last >= log.compacted()
            && log.size_between(last.index.min(log.last_index()), log.last_index()) <= IN_FLIGHT_BYTES_MAX;
        if last >= log.last() || is_close && self.state.config().is_voter(from) {
            self.state.send(from, Message::PreVoteGranted { term });
        }
    }

    pub(super) fn on_pre_vote_granted(&mut self, now: u64, from: ReplicaId) {
        let Some(granted) = &mut self.pre_votes else { return };
        granted.insert(from);
        if self.state.config().is_quorum(|id| granted.contains(&id)) {
            self.start_prepare(now, Candidacy::default());
        }
    }

    pub(super) fn on_timeout_now(&mut self, now: u64) {
        if self.state.config().is_voter(self.state.id) {
            self.start_prepare(now, Candidacy { is_transfer: true, ..Candidacy::default() });
        }
    }

    fn start_prepare(&mut self, now: u64, candidacy: Candidacy) {
        self.state.hard_state = HardState { term: self.state.next_term(), vote: Some(self.state.id) };
        self.enter(Phase::Prepare(candidacy));
        self.continue_prepare(now);
    }

    /// Promises a ballot whatever the candidate's log holds, unless the ballot has another owner.
    pub(super) fn on_prepare(&mut self, from: ReplicaId, term: Term) {
        let (promised, last) = (self.state.hard_state, self.state.log.last());
        if term > promised.term || promised.vote.is_none_or(|vote| vote == from) && last.term < term {
            self.state.hard_state = HardState { term, vote: Some(from) };
            self.withdraw();
            self.state.send(from, Message::Promise { term, last });
        }
    }

    pub(super) fn on_promise(&mut self, now: u64, from: ReplicaId, last: LogId) {
        let Phase::Prepare(candidacy) = &mut self.phase else { return };
        candidacy.promises.entry(from).or_insert(last);
        self.continue_prepare(now);
    }

    /// Takes the next step of the table above.
    pub(super) fn continue_prepare(&mut self, now: u64) {
        let Paxos { state, phase: Phase::Prepare(candidacy), .. } = self else { return };
        let (term, own_last) = (state.hard_state.term, state.log.last());
        for id in state.other_voters(own_last.index) {
            if candidacy.asked.insert(id) {
                state.send(id, Message::Prepare { term, is_transfer: candidacy.is_transfer });
            }
        }
        let has_quorum = state.config().is_quorum(|id| id == state.id || candidacy.promises.contains_key(&id))
            || planted(Canary::CountOldMembers) && candidacy.fetch.is_some();
        candidacy.fetch.take_if(|fetch| fetch.last <= own_last);
        if candidacy.fetch.is_none() && has_quorum && state.is_vote_durable() {
            match candidacy.promises.iter().max_by_key(|(_, last)| **last) {
                Some((&source, &last)) if last > own_last && !planted(Canary::KeepOwnLog) => {
                    // Logs that end in the same ballot differ only in length.
                    let after = if last.term == own_last.term { own_last.index } else { state.commit_index };
                    candidacy.fetch = Some(Fetch { source, last, after, request_at: now });
                }
                _ => {
                    self.enter(Phase::Lead(BTreeMap::new()));
                    return self.append(now, Payload::Noop);
                }
            }
        }
        if let Some(fetch) = candidacy.fetch.as_mut().filter(|fetch| now >= fetch.request_at) {
            fetch.request_at = now + state.timeouts.resend;
            state.send(fetch.source, Message::Fetch { term, last: fetch.last, after: fetch.after });
        }
    }

    /// Sends a part of the log that this replica reported in its promise, if it still has that log.
    pub(super) fn on_fetch(&mut self, from: ReplicaId, last: LogId, after: LogIndex) {
        let state = &mut self.state;
        let index = after.max(state.log.compacted().index);
        let Some(term) = state.log.term_at(index).filter(|_| state.log.last() == last) else { return };
        let (prev, entries) = (LogId { term, index }, state.log.entries_after(index, MESSAGE_BYTES_MAX));
        state.send(
            from,
            Message::Suffix { term: state.hard_state.term, prev, commit_index: state.commit_index, entries },
        );
    }

    pub(super) fn on_suffix(
        &mut self,
        now: u64,
        from: ReplicaId,
        prev: LogId,
        commit_index: LogIndex,
        entries: Vec<Entry>,
    ) {
        let Phase::Prepare(Candidacy { fetch: Some(fetch), .. }) = &mut self.phase else { return };
        if from != fetch.source || prev.index < fetch.after {
            return;
        }
        if !self.state.matches(prev) {
            return self.withdraw();
        }
        (fetch.after, fetch.request_at) = (LogIndex(prev.index.0 + entries.len() as u64), now);
        self.store_entries(prev, commit_index, entries);
        if self.may_campaign() { self.continue_prepare(now) } else { self.withdraw() }
    }
}
