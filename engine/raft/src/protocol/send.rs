//! Log replication: the leader tracks each follower's progress and sends it AppendEntries.
//!
//! Guards: a follower is sent the entries after its log as soon as the leader knows where that
//! ends. Lost messages are sent again.
//!
//! Entries that are only on disk are sent one message at a time: [`Raft::take_disk_read`] says
//! which to read, and [`Raft::send_disk_entries`] sends them.

use super::{Entry, Message, Raft, Role};
use crate::{CopyId, Index, Place, Term};

/// The maximum size of the entries in one message, unless a single entry is larger.
const SEND_WEIGHT_MAX: u64 = 1 << 20;
/// Flow control: limits on the unacknowledged entries in flight to one follower.
const AHEAD_WEIGHT_MAX: u64 = 4 << 20;
const AHEAD_MAX: u64 = 256;

/// The leader's replication state for one follower.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Progress {
    /// The follower's log durably matches the leader's up to this index.
    pub matched: Index,
    /// Only entries after this index are in flight. It may exceed `match_index`, because a new
    /// leader does not know the followers' logs.
    settled: Index,
    /// The next entry to send.
    next: Index,
    /// The probe state: one message at a time, until the leader finds where the logs diverge.
    is_probed: bool,
    /// Unacknowledged entries are sent again at this time, with exponential backoff.
    resend_at: u64,
    patience: u64,
    /// The latest heartbeat round that it acknowledged, and when its last reply arrived.
    pub answered: u64,
    pub heard_at: u64,
    /// Its replies support a lease until this time.
    pub lease_until: u64,
    /// The heartbeat interval that its election timeout needs.
    pub beat: u64,
    pub needs_filling: bool,
}

impl Progress {
    /// Enters the probe state, starting with this entry.
    fn probe(&mut self, next: Index, now: u64) {
        (self.next, self.settled, self.is_probed, self.resend_at) = (next, Index(next.0 - 1), true, now);
    }

    /// Whether a message in flight is overdue for acknowledgement.
    pub fn is_late(&self, now: u64) -> bool {
        (self.is_probed || self.next > self.matched.next()) && now >= self.resend_at
    }
}

impl Raft {
    /// Keeps a [`Progress`] for exactly the other members.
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

    /// Sends a follower the entries that it lacks, within the flow control limits.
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
                    // Skip the disk read for a follower that is unreachable.
                    self.reads.extend((now < copy.heard_at + self.times.silence).then_some((id, sent)));
                    return;
                }
                // Its reply to this empty append shows when it has installed a snapshot.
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

    /// Whether [`Raft::take_disk_read`] would return a request.
    pub fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// A follower that waits for entries from disk, and the index after which to read them.
    pub fn take_read(&mut self) -> Option<(CopyId, Index)> {
        self.has_reads().then(|| self.reads.remove(0))
    }

    /// Sends entries that were read from disk for a follower. They are committed, so they are valid
    /// in any term.
    pub fn send_read(&mut self, now: u64, id: CopyId, before: Place, entries: Vec<Entry>) {
        let (term, agreed) = (self.ballot.term, self.agreed);
        if let Some(copy) = self.copy_in(id, term).filter(|copy| copy.next == before.index.next()) {
            copy.resend_at = now + copy.patience;
            self.sends.push((id, Message::Append { term, before, agreed, entries }));
        }
    }

    /// Sends entries again, because earlier messages may have been lost.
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
        // If its match index is unknown, probing from the last entry reveals the most.
        let next = if copy.matched > Index::ZERO { copy.matched.next() } else { copy.next.min(last.index) };
        copy.probe(next, now);
        self.send_entries(now, id);
    }

    /// Resets the resend backoff of a follower that replies again, so that it need not wait for the
    /// timeout that grew during its absence.
    pub(super) fn welcome_back(&mut self, now: u64, id: CopyId) {
        let shortest = self.times.resend;
        if let Some(copy) = self.copy_in(id, self.ballot.term).filter(|copy| copy.patience > shortest) {
            (copy.patience, copy.resend_at) = (shortest, now);
            if copy.is_late(now) {
                self.resend(now, id);
            }
        }
    }

    /// The progress of a message's sender. `None` unless this replica is the leader of the
    /// message's term.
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
            self.broken = Some("a follower acknowledged entries that are not in the leader's log");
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
            // The terms are no longer in memory. Backing up by single entries would cost a disk
            // read each, and duplicate entries do no harm.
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
