//! Phase 2 of Paxos: acceptors store the leader's entries, and the leader finds out which are chosen.
//!
//! Guards: an entry is committed when it is durable on a quorum. The leader counts itself only once
//! its own write has returned. Committed entries are never truncated.

use corering_base::canary::{Canary, planted};

use super::{Paxos, Phase};
use crate::protocol::{Entry, Membership, Message, Payload};
use crate::{LogId, LogIndex, ReplicaId};

impl Paxos {
    pub(super) fn advance_commit_index(&mut self, commit_index: LogIndex) {
        self.state.commit_index = self.state.commit_index.max(commit_index.min(self.state.log.last_index()));
    }

    pub(super) fn on_append_entries(
        &mut self,
        from: ReplicaId,
        prev: LogId,
        commit_index: LogIndex,
        entries: Vec<Entry>,
    ) {
        let term = self.state.hard_state.term;
        let reply = if self.state.matches(prev) {
            Message::AppendAccepted { term, through: self.store_entries(prev, commit_index, entries) }
        } else {
            Message::AppendRejected { term, rejected: prev.index, hint: self.conflict_hint(prev) }
        };
        self.state.send(from, reply);
    }

    /// Stores the entries that follow `prev`, in place of conflicting ones. Returns the last index.
    pub(super) fn store_entries(&mut self, prev: LogId, commit_index: LogIndex, entries: Vec<Entry>) -> LogIndex {
        let through = LogIndex(prev.index.0 + entries.len() as u64);
        for (index, entry) in (prev.index.0 + 1..).map(LogIndex).zip(entries) {
            if !self.state.matches(LogId { term: entry.term, index }) {
                self.state.put_entry(index, entry);
            }
        }
        self.advance_commit_index(commit_index.min(through));
        through
    }

    /// The last local entry that may match the log of a leader that has `prev`.
    fn conflict_hint(&self, prev: LogId) -> LogId {
        let mut index = self.state.log.last_index().min(LogIndex(prev.index.0 - 1));
        loop {
            match self.state.log.term_at(index) {
                Some(term) if term > prev.term && index > self.state.commit_index => index = LogIndex(index.0 - 1),
                Some(term) => return LogId { term, index },
                None => return self.state.log.compacted(),
            }
        }
    }

    pub(super) fn append(&mut self, now: u64, payload: Payload) {
        self.state.put_entry(self.state.log.last_index().next(), Entry { term: self.state.hard_state.term, payload });
        self.sync_progress(now);
        self.broadcast_entries(now);
        self.maybe_commit(now);
    }

    /// Advances the commit index. Followers learn it from the next AppendEntries or heartbeat.
    pub(super) fn maybe_commit(&mut self, now: u64) {
        let Phase::Lead(progress) = &self.phase else { return };
        // Followers may have an entry durably before the leader does.
        let own = if planted(Canary::CountSelfEarly) { self.state.log.last_index() } else { self.state.durable_index };
        let match_index = |id: ReplicaId| {
            if id == self.state.id { own } else { progress.get(&id).map_or(LogIndex::ZERO, |peer| peer.match_index) }
        };
        let quorum_index = LogIndex(self.state.config().quorum_value(|id| match_index(id).0));
        // An adopted log is accepted in this ballot only together with an entry of this ballot.
        if quorum_index <= self.state.commit_index
            || self.state.log.term_at(quorum_index) != Some(self.state.hard_state.term)
        {
            return;
        }
        self.state.commit_index = quorum_index;
        self.continue_membership_change(now);
    }

    /// Continues a membership change once its entry is committed: leaves joint consensus, or steps
    /// down if this replica is no longer a voter.
    fn continue_membership_change(&mut self, now: u64) {
        let (at, config) = self.state.configs.last().expect("there is always a membership");
        if *at > self.state.commit_index {
            return;
        }
        if config.outgoing.is_some() {
            self.append(now, Payload::Membership(Membership::new(config.members.clone())));
        } else if let Phase::Lead(progress) = &self.phase
            && !config.is_voter(self.state.id)
        {
            let match_indexes: Vec<_> = progress.iter().map(|(id, peer)| (*id, peer.match_index)).collect();
            self.state.name_successor(&match_indexes);
            self.withdraw();
        }
    }
}
