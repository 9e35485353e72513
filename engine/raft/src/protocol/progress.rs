//! Log replication: the leader tracks each follower's progress and sends it AppendEntries.
//!
//! Guards: a follower is sent the entries after its log as soon as the leader knows where that
//! ends. Lost messages are sent again.
//!
//! Entries that are only on disk are sent one message at a time: [`Raft::take_disk_read`] says
//! which to read, and [`Raft::send_disk_entries`] sends them.

use super::{Entry, Message, Raft, Role};
use crate::{LogId, LogIndex, ReplicaId, Term};

/// The maximum size of the entries in one message, unless a single entry is larger.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Flow control: limits on the unacknowledged entries in flight to one follower.
const IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;
const IN_FLIGHT_ENTRIES_MAX: u64 = 256;

/// The leader's replication state for one follower.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Progress {
    /// The follower's log durably matches the leader's up to this index.
    pub match_index: LogIndex,
    /// Only entries after this index are in flight. It may exceed `match_index`, because a new
    /// leader does not know the followers' logs.
    in_flight_after: LogIndex,
    /// The next entry to send.
    next_index: LogIndex,
    /// The probe state: one message at a time, until the leader finds where the logs diverge.
    is_probing: bool,
    /// Unacknowledged entries are sent again at this time, with exponential backoff.
    resend_at: u64,
    resend_timeout: u64,
    /// The latest heartbeat round that it acknowledged, and when its last reply arrived.
    pub acked_round: u64,
    pub heard_at: u64,
    /// Its replies support a lease until this time.
    pub lease_until: u64,
    /// The heartbeat interval that its election timeout needs.
    pub heartbeat_interval: u64,
    pub needs_snapshot: bool,
}

impl Progress {
    /// Enters the probe state, starting with this entry.
    fn probe(&mut self, next_index: LogIndex, now: u64) {
        (self.next_index, self.in_flight_after, self.is_probing, self.resend_at) =
            (next_index, LogIndex(next_index.0 - 1), true, now);
    }

    /// Whether a message in flight is overdue for acknowledgement.
    pub fn is_resend_due(&self, now: u64) -> bool {
        (self.is_probing || self.next_index > self.match_index.next()) && now >= self.resend_at
    }
}

impl Raft {
    /// Keeps a [`Progress`] for exactly the other members.
    pub(super) fn sync_progress(&mut self, now: u64) {
        let next_index = self.log.last_index();
        let ids: Vec<ReplicaId> =
            self.config().all_members().map(|member| member.id).filter(|id| *id != self.id).collect();
        let (resend_timeout, heartbeat_interval) = (self.timeouts.resend, self.timeouts.heartbeat_interval);
        let Role::Leader(leader_state) = &mut self.role else { return };
        if ids.len() != leader_state.progress.len() || ids.iter().any(|id| !leader_state.progress.contains_key(id)) {
            leader_state.progress.retain(|id, _| ids.contains(id));
            for id in ids {
                leader_state.progress.entry(id).or_insert(Progress {
                    match_index: LogIndex::ZERO,
                    in_flight_after: LogIndex(next_index.0 - 1),
                    next_index,
                    is_probing: false,
                    resend_at: now + resend_timeout,
                    resend_timeout,
                    acked_round: 0,
                    heard_at: 0,
                    lease_until: 0,
                    heartbeat_interval,
                    needs_snapshot: false,
                });
            }
        }
        self.update_quorum_acks();
    }

    pub(super) fn broadcast_entries(&mut self, now: u64) {
        let Role::Leader(leader_state) = &self.role else { return };
        let ids: Vec<ReplicaId> = leader_state.progress.keys().copied().collect();
        ids.into_iter().for_each(|id| self.send_entries(now, id));
    }

    /// Sends a follower the entries that it lacks, within the flow control limits.
    pub(super) fn send_entries(&mut self, now: u64, id: ReplicaId) {
        let (term, last, commit_index) = (self.hard_state.term, self.log.last(), self.commit_index);
        let (compacted, retained_after) =
            (Message::LogCompacted { term, compacted: self.log.compacted() }, self.retained_after());
        let Role::Leader(leader_state) = &mut self.role else { return };
        let Some(peer) = leader_state.progress.get_mut(&id) else { return };
        while peer.next_index <= last.index && !(peer.is_probing && now < peer.resend_at) {
            let prev_index = LogIndex(peer.next_index.0 - 1);
            let in_flight_bytes = self.log.size_between(peer.in_flight_after, prev_index);
            if in_flight_bytes >= IN_FLIGHT_BYTES_MAX || prev_index.0 >= peer.in_flight_after.0 + IN_FLIGHT_ENTRIES_MAX
            {
                return;
            }
            let Some(prev_term) = self.log.term_at(prev_index) else {
                if prev_index >= retained_after {
                    peer.probe(peer.next_index, now + peer.resend_timeout);
                    self.disk_reads.retain(|(other, _)| *other != id);
                    // Skip the disk read for a follower that is unreachable.
                    self.disk_reads
                        .extend((now < peer.heard_at + self.timeouts.election_min).then_some((id, prev_index)));
                    return;
                }
                // Its reply to this empty append shows when it has installed a snapshot.
                peer.needs_snapshot = true;
                peer.probe(last.index.next(), now + peer.resend_timeout);
                self.outbox.push((id, compacted));
                self.outbox.push((id, Message::AppendEntries { term, prev: last, commit_index, entries: Vec::new() }));
                return;
            };
            let entries = self.log.entries_after(prev_index, MESSAGE_BYTES_MAX);
            if peer.is_probing || prev_index == peer.in_flight_after {
                peer.resend_at = now + peer.resend_timeout;
            }
            if !peer.is_probing {
                peer.next_index = LogIndex(peer.next_index.0 + entries.len() as u64);
            }
            let prev = LogId { term: prev_term, index: prev_index };
            self.outbox.push((id, Message::AppendEntries { term, prev, commit_index, entries }));
        }
    }

    /// Whether [`Raft::take_disk_read`] would return a request.
    pub fn has_disk_reads(&self) -> bool {
        !self.disk_reads.is_empty()
    }

    /// A follower that waits for entries from disk, and the index after which to read them.
    pub fn take_disk_read(&mut self) -> Option<(ReplicaId, LogIndex)> {
        self.has_disk_reads().then(|| self.disk_reads.remove(0))
    }

    /// Sends entries that were read from disk for a follower. They are committed, so they are valid
    /// in any term.
    pub fn send_disk_entries(&mut self, now: u64, id: ReplicaId, prev: LogId, entries: Vec<Entry>) {
        let (term, commit_index) = (self.hard_state.term, self.commit_index);
        if let Some(peer) = self.progress_in_term(id, term).filter(|peer| peer.next_index == prev.index.next()) {
            peer.resend_at = now + peer.resend_timeout;
            self.outbox.push((id, Message::AppendEntries { term, prev, commit_index, entries }));
        }
    }

    /// Sends entries again, because earlier messages may have been lost.
    pub(super) fn resend(&mut self, now: u64, id: ReplicaId) {
        let last = self.log.last();
        let (term, commit_index, backoff_max) = (self.hard_state.term, self.commit_index, 10 * self.timeouts.resend);
        let compacted = Message::LogCompacted { term, compacted: self.log.compacted() };
        let Role::Leader(leader_state) = &mut self.role else { return };
        let Some(peer) = leader_state.progress.get_mut(&id) else { return };
        peer.resend_timeout = backoff_max.min(2 * peer.resend_timeout);
        if peer.needs_snapshot {
            peer.resend_at = now + peer.resend_timeout;
            self.outbox.push((id, compacted));
            self.outbox.push((id, Message::AppendEntries { term, prev: last, commit_index, entries: Vec::new() }));
            return;
        }
        // If its match index is unknown, probing from the last entry reveals the most.
        let next_index =
            if peer.match_index > LogIndex::ZERO { peer.match_index.next() } else { peer.next_index.min(last.index) };
        peer.probe(next_index, now);
        self.send_entries(now, id);
    }

    /// Resets the resend backoff of a follower that replies again, so that it need not wait for the
    /// timeout that grew during its absence.
    pub(super) fn reset_backoff(&mut self, now: u64, id: ReplicaId) {
        let backoff_min = self.timeouts.resend;
        if let Some(peer) =
            self.progress_in_term(id, self.hard_state.term).filter(|peer| peer.resend_timeout > backoff_min)
        {
            (peer.resend_timeout, peer.resend_at) = (backoff_min, now);
            if peer.is_resend_due(now) {
                self.resend(now, id);
            }
        }
    }

    /// The progress of a message's sender. `None` unless this replica is the leader of the
    /// message's term.
    pub(super) fn progress_in_term(&mut self, id: ReplicaId, term: Term) -> Option<&mut Progress> {
        if term > self.hard_state.term {
            self.observe_term(term);
        }
        let Role::Leader(leader_state) = &mut self.role else { return None };
        leader_state.progress.get_mut(&id).filter(|_| term == self.hard_state.term)
    }

    pub(super) fn on_append_accepted(&mut self, now: u64, from: ReplicaId, term: Term, through: LogIndex) {
        let (last, resend_timeout) = (self.log.last_index(), self.timeouts.resend);
        let Some(peer) = self.progress_in_term(from, term) else { return };
        if through > last {
            self.violation = Some("a follower acknowledged entries that are not in the leader's log");
            return;
        }
        if through > peer.match_index || peer.is_probing {
            (peer.resend_at, peer.resend_timeout) = (now + resend_timeout, resend_timeout);
        }
        peer.match_index = peer.match_index.max(through);
        peer.in_flight_after = peer.in_flight_after.max(peer.match_index);
        peer.next_index = peer.next_index.max(peer.match_index.next());
        (peer.is_probing, peer.needs_snapshot) = (false, false);
        self.maybe_commit(now);
        self.send_entries(now, from);
        self.maybe_send_timeout_now();
    }

    pub(super) fn on_append_rejected(
        &mut self,
        now: u64,
        from: ReplicaId,
        term: Term,
        rejected: LogIndex,
        hint: LogId,
    ) {
        let (compacted_index, retained_after) = (self.log.compacted().index, self.retained_after());
        let mut common = hint.index.min(self.log.last_index());
        while self.log.term_at(common).is_some_and(|term| term > hint.term) && common > compacted_index {
            common = LogIndex(common.0 - 1);
        }
        if rejected <= compacted_index && common > retained_after {
            // The terms are no longer in memory. Backing up by single entries would cost a disk
            // read each, and duplicate entries do no harm.
            common = retained_after.max(LogIndex(common.0.saturating_sub(IN_FLIGHT_ENTRIES_MAX)));
        }
        let Some(peer) = self.progress_in_term(from, term) else { return };
        let is_stale = rejected <= peer.match_index || (peer.is_probing && rejected.next() != peer.next_index);
        if is_stale {
            return;
        }
        let has_installed_snapshot = peer.needs_snapshot && common >= retained_after;
        if peer.needs_snapshot && !has_installed_snapshot {
            return;
        }
        peer.needs_snapshot = false;
        peer.probe(common.max(peer.match_index).next(), now);
        self.send_entries(now, from);
    }
}
