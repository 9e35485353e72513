//! The follower role: handles heartbeats and AppendEntries, and overwrites conflicting entries.
//!
//! Guards: `AppendAccepted` acknowledges only entries that are durable here. Committed entries are
//! never truncated.

use corering_base::canary::{Canary, planted};

use super::{Entry, Message, Payload, Raft, Role};
use crate::{CopyId, Index, Place, Term};

impl Raft {
    /// Whether a message is from the current leader. If so, this replica becomes its follower.
    pub(super) fn heed_leader(&mut self, now: u64, from: CopyId, term: Term) -> bool {
        if term < self.ballot.term {
            self.sends.push((from, Message::Behind { term: self.ballot.term }));
            return false;
        }
        self.learn_term(term);
        if matches!(self.role, Role::Leader(_)) {
            self.broken = Some("two replicas are leader in the same term");
            return false;
        }
        self.follow(Some(from));
        (self.waited, self.vote_grace) = (0, 0);
        self.silent_until = self.silent_until.max(now + self.times.silence);
        true
    }

    /// A heartbeat's commit index never exceeds what this replica has acknowledged. If the log is
    /// shorter, the directory was rolled back, and its promises are lost too.
    pub(super) fn on_beat(&mut self, from: CopyId, asked: u64, agreed: Index, needed: Index) {
        if agreed > self.log.last_index() && !planted(Canary::KeepIdWhenPutBack) {
            (self.is_quarantined, self.is_left_behind) = (true, true);
            return;
        }
        self.needed = needed;
        self.know_agreed(agreed);
        self.sends.push((from, Message::Follow { term: self.ballot.term, asked, silence: self.times.silence }));
    }

    fn know_agreed(&mut self, agreed: Index) {
        self.agreed = self.agreed.max(agreed.min(self.log.last_index()));
    }

    pub(super) fn on_append(&mut self, from: CopyId, before: Place, agreed: Index, entries: Vec<Entry>) {
        let term = self.ballot.term;
        // Every leader has the committed entries, at the same indexes.
        if before.index > self.agreed && !self.log.has(before) {
            self.sends.push((from, Message::Lack { term, refused: before.index, hint: self.last_common(before) }));
            return;
        }
        self.is_left_behind = false;
        let through = Index(before.index.0 + entries.len() as u64);
        for (index, entry) in (before.index.0 + 1..).map(Index).zip(entries) {
            if index <= self.agreed || self.log.term_at(index) == Some(entry.term) {
                continue;
            }
            if index <= self.log.last_index() {
                if planted(Canary::KeepConflict) {
                    continue;
                }
                self.cut_from(index);
            }
            self.push(entry);
        }
        let have = (from, Message::Have { term, through });
        if planted(Canary::HaveBeforeDisk) {
            self.sends.push(have)
        } else {
            self.after.push(have)
        }
        self.know_agreed(agreed.min(through));
    }

    /// The last local entry that may match the log of a leader that has `prev`.
    fn last_common(&self, before: Place) -> Place {
        let mut index = self.log.last_index().min(Index(before.index.0 - 1));
        loop {
            match self.log.term_at(index) {
                Some(term) if term > before.term && index > self.agreed => index = Index(index.0 - 1),
                Some(term) => return Place { term, index },
                None => return self.log.before(),
            }
        }
    }

    pub(super) fn push(&mut self, entry: Entry) -> Place {
        let config = if let Payload::Members(config) = &entry.payload { Some(config.clone()) } else { None };
        let place = self.log.push(entry);
        self.configs.extend(config.map(|config| (place.index, config)));
        place
    }

    fn cut_from(&mut self, index: Index) {
        self.log.cut_from(index);
        let last = self.log.last_index();
        self.durable = self.durable.min(last);
        self.given = self.given.min(last);
        if let Some(writing) = &mut self.writing {
            writing.through = writing.through.min(last);
        }
        let kept = self.configs.partition_point(|(at, _)| *at <= last);
        self.configs.truncate(kept.max(1));
    }
}
