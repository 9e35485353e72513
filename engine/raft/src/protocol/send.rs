//! A leader brings each copy what it lacks.
//!
//! Guards: a copy is sent entries that come behind what it has, as soon as it is known what that is. What is lost is sent again.
//! Entries that only files have go one message at a time: [`Raft::take_read`] says which, and [`Raft::send_read`] brings them.

use super::{Entry, Message, Raft, Role};
use crate::{CopyId, Index, Place, Term};

/// Entries of this weight go in one message, unless one alone weighs more.
const SEND_WEIGHT_MAX: u64 = 1 << 20;
/// So much is sent ahead of what a copy has acknowledged.
const AHEAD_WEIGHT_MAX: u64 = 4 << 20;
const AHEAD_MAX: u64 = 256;

/// How far a copy is.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Progress {
    /// Its log is this one's, durably, up to here.
    pub matched: Index,
    /// Nothing up to here is under way. It may be more than `matched`: a new leader knows nothing of what the others have.
    settled: Index,
    /// The next entry to send.
    next: Index,
    /// One message at a time, until it is known where its log begins to differ.
    is_probed: bool,
    /// What is not acknowledged by then is sent again; the next time later.
    resend_at: u64,
    patience: u64,
    /// The latest question that it answered, and when that was heard.
    pub answered: u64,
    pub heard_at: u64,
    /// Its replies support a lease until this time.
    pub lease_until: u64,
    /// The heartbeat interval that its election timeout needs.
    pub beat: u64,
    pub needs_filling: bool,
}

impl Progress {
    /// Go on with this entry, one message at a time.
    fn probe(&mut self, next: Index, now: u64) {
        (self.next, self.settled, self.is_probed, self.resend_at) = (next, Index(next.0 - 1), true, now);
    }

    /// Whether something is under way that should have been acknowledged.
    pub fn is_late(&self, now: u64) -> bool {
        (self.is_probed || self.next > self.matched.next()) && now >= self.resend_at
    }
}

impl Raft {
    /// Have a progress of every member, and of nobody else.
    pub(super) fn know_copies(&mut self, now: u64) {
        let next = self.log.last_index();
        let ids: Vec<CopyId> = self.config().all().map(|member| member.id).filter(|id| *id != self.id).collect();
        let (patience, beat) = (self.times.resend, self.times.beat);
        let Role::Leader(lead) = &mut self.role else { return };
        if ids.len() != lead.copies.len() || ids.iter().any(|id| !lead.copies.contains_key(id)) {
            lead.copies.retain(|id, _| ids.contains(id));
            for id in ids {
                lead.copies.entry(id).or_insert(Progress {
                    matched: Index::ZERO,
                    settled: Index(next.0 - 1),
                    next,
                    is_probed: false,
                    resend_at: now + patience,
                    patience,
                    answered: 0,
                    heard_at: 0,
                    lease_until: 0,
                    beat,
                    needs_filling: false,
                });
            }
        }
        self.count_followers();
    }

    pub(super) fn send_all(&mut self, now: u64) {
        let Role::Leader(lead) = &self.role else { return };
        let ids: Vec<CopyId> = lead.copies.keys().copied().collect();
        ids.into_iter().for_each(|id| self.send_entries(now, id));
    }

    /// Send a copy what it lacks, as far as that may be under way.
    pub(super) fn send_entries(&mut self, now: u64, id: CopyId) {
        let (term, last, agreed) = (self.ballot.term, self.log.last(), self.agreed);
        let (gone, oldest) = (Message::Gone { term, before: self.log.before() }, self.oldest());
        let Role::Leader(lead) = &mut self.role else { return };
        let Some(copy) = lead.copies.get_mut(&id) else { return };
        while copy.next <= last.index && !(copy.is_probed && now < copy.resend_at) {
            let sent = Index(copy.next.0 - 1);
            let ahead = self.log.weight_between(copy.settled, sent);
            if ahead >= AHEAD_WEIGHT_MAX || sent.0 >= copy.settled.0 + AHEAD_MAX {
                return;
            }
            let Some(before) = self.log.term_at(sent) else {
                if sent >= oldest {
                    copy.probe(copy.next, now + copy.patience);
                    self.reads.retain(|(other, _)| *other != id);
                    // Nothing is read for a copy that is away.
                    self.reads.extend((now < copy.heard_at + self.times.silence).then_some((id, sent)));
                    return;
                }
                // What it answers to this says when it has been filled.
                copy.needs_filling = true;
                copy.probe(last.index.next(), now + copy.patience);
                self.sends.push((id, gone));
                self.sends.push((id, Message::Append { term, before: last, agreed, entries: Vec::new() }));
                return;
            };
            let entries = self.log.behind_index(sent, SEND_WEIGHT_MAX);
            if copy.is_probed || sent == copy.settled {
                copy.resend_at = now + copy.patience;
            }
            if !copy.is_probed {
                copy.next = Index(copy.next.0 + entries.len() as u64);
            }
            let before = Place { term: before, index: sent };
            self.sends.push((id, Message::Append { term, before, agreed, entries }));
        }
    }

    /// Whether [`Raft::take_read`] gives something.
    pub fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// A copy that waits for entries from files, and the one behind which they come.
    pub fn take_read(&mut self) -> Option<(CopyId, Index)> {
        self.has_reads().then(|| self.reads.remove(0))
    }

    /// These were read for a copy. They are agreed, so they are right in any term.
    pub fn send_read(&mut self, now: u64, id: CopyId, before: Place, entries: Vec<Entry>) {
        let (term, agreed) = (self.ballot.term, self.agreed);
        if let Some(copy) = self.copy_in(id, term).filter(|copy| copy.next == before.index.next()) {
            copy.resend_at = now + copy.patience;
            self.sends.push((id, Message::Append { term, before, agreed, entries }));
        }
    }

    /// What was sent may be lost.
    pub(super) fn resend(&mut self, now: u64, id: CopyId) {
        let last = self.log.last();
        let (term, agreed, longest) = (self.ballot.term, self.agreed, 10 * self.times.resend);
        let gone = Message::Gone { term, before: self.log.before() };
        let Role::Leader(lead) = &mut self.role else { return };
        let Some(copy) = lead.copies.get_mut(&id) else { return };
        copy.patience = longest.min(2 * copy.patience);
        if copy.needs_filling {
            copy.resend_at = now + copy.patience;
            self.sends.push((id, gone));
            self.sends.push((id, Message::Append { term, before: last, agreed, entries: Vec::new() }));
            return;
        }
        // Where nothing is known of it the last entry tells most.
        let next = if copy.matched > Index::ZERO { copy.matched.next() } else { copy.next.min(last.index) };
        copy.probe(next, now);
        self.send_entries(now, id);
    }

    /// A copy answers again. The pauses between resends grew while it was away, and it need not wait for the last one to end.
    pub(super) fn welcome_back(&mut self, now: u64, id: CopyId) {
        let shortest = self.times.resend;
        if let Some(copy) = self.copy_in(id, self.ballot.term).filter(|copy| copy.patience > shortest) {
            (copy.patience, copy.resend_at) = (shortest, now);
            if copy.is_late(now) {
                self.resend(now, id);
            }
        }
    }

    /// This copy's progress table in the term of a message; none if that is over.
    pub(super) fn copy_in(&mut self, id: CopyId, term: Term) -> Option<&mut Progress> {
        if term > self.ballot.term {
            self.learn_term(term);
        }
        let Role::Leader(lead) = &mut self.role else { return None };
        lead.copies.get_mut(&id).filter(|_| term == self.ballot.term)
    }

    pub(super) fn on_have(&mut self, now: u64, from: CopyId, term: Term, through: Index) {
        let (last, patience) = (self.log.last_index(), self.times.resend);
        let Some(copy) = self.copy_in(from, term) else { return };
        if through > last {
            self.broken = Some("a copy says that it has entries that never were");
            return;
        }
        if through > copy.matched || copy.is_probed {
            (copy.resend_at, copy.patience) = (now + patience, patience);
        }
        copy.matched = copy.matched.max(through);
        copy.settled = copy.settled.max(copy.matched);
        copy.next = copy.next.max(copy.matched.next());
        (copy.is_probed, copy.needs_filling) = (false, false);
        self.agree(now);
        self.send_entries(now, from);
        self.order_to_stand();
    }

    pub(super) fn on_lack(&mut self, now: u64, from: CopyId, term: Term, refused: Index, hint: Place) {
        let (log_before, oldest) = (self.log.before().index, self.oldest());
        let mut common = hint.index.min(self.log.last_index());
        while self.log.term_at(common).is_some_and(|term| term > hint.term) && common > log_before {
            common = Index(common.0 - 1);
        }
        if refused <= log_before && common > oldest {
            // Memory has no terms to go by. Single steps would cost a read each, and what a copy has already does it no harm.
            common = oldest.max(Index(common.0.saturating_sub(AHEAD_MAX)));
        }
        let Some(copy) = self.copy_in(from, term) else { return };
        let is_late = refused <= copy.matched || (copy.is_probed && refused.next() != copy.next);
        if is_late {
            return;
        }
        let was_filled = copy.needs_filling && common >= oldest;
        if copy.needs_filling && !was_filled {
            return;
        }
        copy.needs_filling = false;
        copy.probe(common.max(copy.matched).next(), now);
        self.send_entries(now, from);
    }
}
