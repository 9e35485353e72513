//! Log replication: the leader tracks each follower's progress and sends it AppendEntries.
//!
//! Guards: a follower is sent the entries after its log as soon as the leader knows where that
//! ends. Lost messages are sent again.
//!
//! Entries that are only on disk are sent one message at a time.

use super::{Paxos, Phase};
use crate::protocol::Message;
use crate::protocol::state::{IN_FLIGHT_BYTES_MAX, IN_FLIGHT_ENTRIES_MAX, MESSAGE_BYTES_MAX};
use crate::{LogId, LogIndex, ReplicaId};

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
    /// When its last heartbeat reply arrived.
    heard_at: u64,
    pub needs_snapshot: bool,
}

impl Progress {
    /// Enters the probe state, starting with this entry.
    fn probe(&mut self, next_index: LogIndex, now: u64) {
        (self.next_index, self.in_flight_after, self.is_probing, self.resend_at) =
            (next_index, LogIndex(next_index.0 - 1), true, now);
    }

    pub fn on_disk_read(&mut self, now: u64, after: LogIndex) -> bool {
        let is_awaited = self.next_index == after.next();
        if is_awaited {
            self.resend_at = now + self.resend_timeout;
        }
        is_awaited
    }

    /// Whether a message in flight is overdue for acknowledgement.
    pub fn is_resend_due(&self, now: u64) -> bool {
        (self.is_probing || self.next_index > self.match_index.next()) && now >= self.resend_at
    }
}

impl Paxos {
    /// Keeps a [`Progress`] for exactly the other members.
    pub(super) fn sync_progress(&mut self, now: u64) {
        let next_index = self.state.log.last_index();
        let ids: Vec<ReplicaId> =
            self.state.config().all_members().map(|member| member.id).filter(|id| *id != self.state.id).collect();
        let resend_timeout = self.state.timeouts.resend;
        let Phase::Lead(progress) = &mut self.phase else { return };
        if ids.len() != progress.len() || ids.iter().any(|id| !progress.contains_key(id)) {
            progress.retain(|id, _| ids.contains(id));
            for id in ids {
                progress.entry(id).or_insert(Progress {
                    match_index: LogIndex::ZERO,
                    in_flight_after: LogIndex(next_index.0 - 1),
                    next_index,
                    is_probing: false,
                    resend_at: now + resend_timeout,
                    resend_timeout,
                    heard_at: 0,
                    needs_snapshot: false,
                });
            }
        }
    }

    pub(super) fn broadcast_entries(&mut self, now: u64) {
        let Phase::Lead(progress) = &self.phase else { return };
        let ids: Vec<ReplicaId> = progress.keys().copied().collect();
        ids.into_iter().for_each(|id| self.send_entries(now, id));
    }

    /// Sends a follower the entries that it lacks, within the flow control limits.
    pub(super) fn send_entries(&mut self, now: u64, id: ReplicaId) {
        let (term, last, commit_index) = (self.state.hard_state.term, self.state.log.last(), self.state.commit_index);
        let (compacted, retained_after) =
            (Message::LogCompacted { term, compacted: self.state.log.compacted() }, self.state.retained_after());
        let Phase::Lead(progress) = &mut self.phase else { return };
        let Some(peer) = progress.get_mut(&id) else { return };
        while peer.next_index <= last.index && !(peer.is_probing && now < peer.resend_at) {
            let prev_index = LogIndex(peer.next_index.0 - 1);
            let in_flight_bytes = self.state.log.size_between(peer.in_flight_after, prev_index);
            if in_flight_bytes >= IN_FLIGHT_BYTES_MAX || prev_index.0 >= peer.in_flight_after.0 + IN_FLIGHT_ENTRIES_MAX
            {
                return;
            }
            let Some(prev_term) = self.state.log.term_at(prev_index) else {
                if prev_index >= retained_after {
                    peer.probe(peer.next_index, now + peer.resend_timeout);
                    // Skip the disk read for a follower that is unreachable.
                    if now < peer.heard_at + self.state.timeouts.election_min {
                        self.state.request_disk_read(id, prev_index);
                    }
                    return;
                }
                // Its reply to this empty append shows when it has installed a snapshot.
                peer.needs_snapshot = true;
                peer.probe(last.index.next(), now + peer.resend_timeout);
                self.state.send(id, compacted);
                self.state.send(id, Message::AppendEntries { term, prev: last, commit_index, entries: Vec::new() });
                return;
            };
            let entries = self.state.log.entries_after(prev_index, MESSAGE_BYTES_MAX);
            if peer.is_probing || prev_index == peer.in_flight_after {
                peer.resend_at = now + peer.resend_timeout;
            }
            if !peer.is_probing {
                peer.next_index = LogIndex(peer.next_index.0 + entries.len() as u64);
            }
            let prev = LogId { term: prev_term, index: prev_index };
            self.state.send(id, Message::AppendEntries { term, prev, commit_index, entries });
        }
    }

    pub(super) fn resend_overdue(&mut self, now: u64) {
        let Phase::Lead(progress) = &self.phase else { return };
        let overdue: Vec<ReplicaId> =
            progress.iter().filter(|(_, peer)| peer.is_resend_due(now)).map(|(id, _)| *id).collect();
        overdue.into_iter().for_each(|id| self.resend(now, id));
    }

    /// Sends entries again, because earlier messages may have been lost.
    pub(super) fn resend(&mut self, now: u64, id: ReplicaId) {
        let last = self.state.log.last();
        let (term, commit_index, backoff_max) =
            (self.state.hard_state.term, self.state.commit_index, 10 * self.state.timeouts.resend);
        let compacted = Message::LogCompacted { term, compacted: self.state.log.compacted() };
        let Phase::Lead(progress) = &mut self.phase else { return };
        let Some(peer) = progress.get_mut(&id) else { return };
        peer.resend_timeout = backoff_max.min(2 * peer.resend_timeout);
        if peer.needs_snapshot {
            peer.resend_at = now + peer.resend_timeout;
            self.state.send(id, compacted);
            self.state.send(id, Message::AppendEntries { term, prev: last, commit_index, entries: Vec::new() });
            return;
        }
        // On a slow link, copies would delay the originals. The reply to an empty message shows whether those are lost.
        let sent = LogIndex(peer.next_index.0 - 1);
        if let Some(sent_term) = self.state.log.term_at(sent).filter(|_| !peer.is_probing) {
            peer.resend_at = now + peer.resend_timeout;
            let prev = LogId { term: sent_term, index: sent };
            return self.state.send(id, Message::AppendEntries { term, prev, commit_index, entries: Vec::new() });
        }
        // If its match index is unknown, probing from the last entry reveals the most.
        let next_index =
            if peer.match_index > LogIndex::ZERO { peer.match_index.next() } else { peer.next_index.min(last.index) };
        peer.probe(next_index, now);
        self.send_entries(now, id);
    }

    /// Resets the resend backoff of a follower that replies again, so that it need not wait for the
    /// timeout that grew during its absence.
    pub(super) fn on_heartbeat_reply(&mut self, now: u64, id: ReplicaId) {
        let backoff_min = self.state.timeouts.resend;
        let Some(peer) = self.progress(id) else { return };
        let since_last_contact = now.saturating_sub(std::mem::replace(&mut peer.heard_at, now));
        if since_last_contact > backoff_min && peer.resend_timeout > backoff_min {
            (peer.resend_timeout, peer.resend_at) = (backoff_min, now);
            if peer.is_resend_due(now) {
                self.resend(now, id);
            }
        }
    }

    /// A follower's progress. `None` unless this replica is the leader.
    pub(super) fn progress(&mut self, id: ReplicaId) -> Option<&mut Progress> {
        let Phase::Lead(progress) = &mut self.phase else { return None };
        progress.get_mut(&id)
    }

    pub(super) fn on_append_accepted(&mut self, now: u64, from: ReplicaId, through: LogIndex) {
        let resend_timeout = self.state.timeouts.resend;
        let Some(peer) = self.progress(from) else { return };
        if peer.is_probing && !peer.needs_snapshot && through <= peer.match_index {
            // The reply to a copy must not cause a copy of the next message.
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
    }

    pub(super) fn on_append_rejected(&mut self, now: u64, from: ReplicaId, rejected: LogIndex, hint: LogId) {
        let (compacted_index, retained_after) = (self.state.log.compacted().index, self.state.retained_after());
        let mut common = hint.index.min(self.state.log.last_index());
        while self.state.log.term_at(common).is_some_and(|term| term > hint.term) && common > compacted_index {
            common = LogIndex(common.0 - 1);
        }
        if rejected <= compacted_index && common > retained_after {
            // The terms are no longer in memory. Backing up by single entries would cost a disk
            // read each, and duplicate entries do no harm.
            common = retained_after.max(LogIndex(common.0.saturating_sub(IN_FLIGHT_ENTRIES_MAX)));
        }
        let Some(peer) = self.progress(from) else { return };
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
