//! The follower role: handles heartbeats and AppendEntries, and overwrites conflicting entries.
//!
//! Guards: `AppendAccepted` acknowledges only entries that are durable here. Committed entries are
//! never truncated.

use corering_base::canary::{Canary, planted};

use super::{Entry, Message, Payload, Raft, Role};
use crate::{LogId, LogIndex, ReplicaId, Term};

impl Raft {
    /// Whether a message is from the current leader. If so, this replica becomes its follower.
    pub(super) fn accept_leader(&mut self, now: u64, from: ReplicaId, term: Term) -> bool {
        if term < self.hard_state.term {
            self.outbox.push((from, Message::StaleTerm { term: self.hard_state.term }));
            return false;
        }
        self.observe_term(term);
        if matches!(self.role, Role::Leader(_)) {
            self.violation = Some("two replicas are leader in the same term");
            return false;
        }
        self.become_follower(Some(from));
        (self.election_elapsed, self.vote_grace) = (0, 0);
        self.no_vote_until = self.no_vote_until.max(now + self.timeouts.election_min);
        true
    }

    /// A heartbeat's commit index never exceeds what this replica has acknowledged. If the log is
    /// shorter, the directory was rolled back, and its promises are lost too.
    pub(super) fn on_heartbeat(
        &mut self,
        from: ReplicaId,
        sent_at: u64,
        commit_index: LogIndex,
        needed_after: LogIndex,
    ) {
        if commit_index > self.log.last_index() && !planted(Canary::KeepIdAfterRollback) {
            (self.is_quarantined, self.needs_snapshot) = (true, true);
            return;
        }
        self.needed_after = needed_after;
        self.advance_commit_index(commit_index);
        self.outbox.push((
            from,
            Message::HeartbeatReply { term: self.hard_state.term, sent_at, no_vote: self.timeouts.election_min },
        ));
    }

    fn advance_commit_index(&mut self, commit_index: LogIndex) {
        self.commit_index = self.commit_index.max(commit_index.min(self.log.last_index()));
    }

    pub(super) fn on_append_entries(
        &mut self,
        from: ReplicaId,
        prev: LogId,
        commit_index: LogIndex,
        entries: Vec<Entry>,
    ) {
        let term = self.hard_state.term;
        // Every leader has the committed entries, at the same indexes.
        if prev.index > self.commit_index && !self.log.contains(prev) {
            self.outbox
                .push((from, Message::AppendRejected { term, rejected: prev.index, hint: self.conflict_hint(prev) }));
            return;
        }
        self.needs_snapshot = false;
        let through = LogIndex(prev.index.0 + entries.len() as u64);
        for (index, entry) in (prev.index.0 + 1..).map(LogIndex).zip(entries) {
            if index <= self.commit_index || self.log.term_at(index) == Some(entry.term) {
                continue;
            }
            if index <= self.log.last_index() {
                if planted(Canary::KeepConflict) {
                    continue;
                }
                self.truncate_from(index);
            }
            self.push_entry(entry);
        }
        let accepted = (from, Message::AppendAccepted { term, through });
        if planted(Canary::AcceptAppendBeforeDisk) {
            self.outbox.push(accepted)
        } else {
            self.after_write.push(accepted)
        }
        self.advance_commit_index(commit_index.min(through));
    }

    /// The last local entry that may match the log of a leader that has `prev`.
    fn conflict_hint(&self, prev: LogId) -> LogId {
        let mut index = self.log.last_index().min(LogIndex(prev.index.0 - 1));
        loop {
            match self.log.term_at(index) {
                Some(term) if term > prev.term && index > self.commit_index => index = LogIndex(index.0 - 1),
                Some(term) => return LogId { term, index },
                None => return self.log.compacted(),
            }
        }
    }

    pub(super) fn push_entry(&mut self, entry: Entry) -> LogId {
        let config = if let Payload::Membership(config) = &entry.payload { Some(config.clone()) } else { None };
        let log_id = self.log.push(entry);
        self.configs.extend(config.map(|config| (log_id.index, config)));
        log_id
    }

    fn truncate_from(&mut self, index: LogIndex) {
        self.log.truncate_from(index);
        let last = self.log.last_index();
        self.durable_index = self.durable_index.min(last);
        self.submitted_index = self.submitted_index.min(last);
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.through = in_flight.through.min(last);
        }
        let kept = self.configs.partition_point(|(at, _)| *at <= last);
        self.configs.truncate(kept.max(1));
    }
}
