//! Paces the replication of raft-rs, and serves followers whose next entries are not in memory.
//!
//! Safety does not depend on this module: it drops replies, lowers hints, and sends committed entries or none.

use raft::{ProgressState, StateRole};

use super::RaftRs;
use crate::protocol::Message;
use crate::protocol::algorithm::Core;
use crate::protocol::state::{IN_FLIGHT_BYTES_MAX, IN_FLIGHT_ENTRIES_MAX, MESSAGE_BYTES_MAX};
use crate::{LogId, LogIndex, ReplicaId};

/// When to send to a follower again that makes no progress, with exponential backoff.
#[derive(Clone, Copy)]
pub(super) struct Resend {
    at: u64,
    timeout: u64,
}

impl Resend {
    pub fn restart(&mut self, now: u64) {
        self.at = now + self.timeout;
    }
}

impl RaftRs {
    /// A follower's match index, and the index after which its next message starts.
    pub(super) fn position(&self, id: ReplicaId) -> Option<(LogIndex, LogIndex)> {
        let raft = &self.node.raft;
        let peer = raft.prs().get(id.0).filter(|_| raft.state == StateRole::Leader)?;
        Some((LogIndex(peer.matched), LogIndex(peer.next_idx.saturating_sub(1))))
    }

    /// raft-rs sends again for each heartbeat reply, and each read index check causes one. It
    /// therefore gets only the replies of a follower that is overdue.
    pub(super) fn on_heartbeat_reply(&mut self, now: u64, from: ReplicaId, reply: Message) {
        let Some((match_index, sent)) = self.position(from) else { return };
        let (timeout, last) = (self.state().timeouts.resend, self.state().log.last_index());
        let resend = self.resends.entry(from).or_insert(Resend { at: now, timeout: timeout / 2 });
        if match_index == last {
            resend.restart(now);
        } else if now >= resend.at {
            resend.timeout = (2 * resend.timeout).min(10 * timeout);
            resend.restart(now);
            self.deliver(from, reply);
            self.send_compacted(from);
            self.probe_full_window(from, sent);
        }
    }

    /// raft-rs frees one message of a full window for each resend, and sends nothing while more remain than a
    /// lowered limit. The reply to an empty message shows whether they have arrived.
    fn probe_full_window(&mut self, id: ReplicaId, sent: LogIndex) {
        let is_stuck =
            self.node.raft.prs().get(id.0).is_some_and(|peer| peer.ins.full() && peer.next_idx == sent.next().0);
        let state = self.state_mut();
        if let Some(prev) = state.log.term_at(sent).filter(|_| is_stuck).map(|term| LogId { term, index: sent }) {
            let (term, commit_index) = (state.hard_state.term, state.commit_index);
            state.send(id, Message::AppendEntries { term, prev, commit_index, entries: Vec::new() });
        }
    }

    pub(super) fn on_append_reply(&mut self, now: u64, from: ReplicaId, mut reply: Message) {
        let Some(before @ (match_index, _)) = self.position(from) else { return };
        if let Message::AppendRejected { rejected, hint, .. } = &mut reply {
            // A late rejection would make raft-rs probe below the match index.
            if *rejected <= match_index || hint.index < match_index {
                return;
            }
            let floor = self.state().retained_after().max(match_index);
            if *rejected <= self.state().log.compacted().index && hint.index > floor {
                // The terms are no longer in memory. Backing up by single entries would cost a disk
                // read each, and duplicate entries do no harm.
                hint.index = floor.max(LogIndex(hint.index.0.saturating_sub(IN_FLIGHT_ENTRIES_MAX)));
            }
        }
        let timeout = self.state().timeouts.resend;
        self.resends.entry(from).or_insert(Resend { at: now, timeout });
        self.limit_in_flight();
        self.deliver(from, reply);
        let Some((match_index, sent)) = self.position(from).filter(|after| *after != before) else { return };
        self.resends.insert(from, Resend { at: now + timeout, timeout });
        let is_probing = self.node.raft.prs().get(from.0).is_some_and(|peer| peer.state == ProgressState::Probe);
        if is_probing || match_index == sent {
            self.send_compacted(from);
        }
    }

    /// raft-rs limits the messages in flight, but not their bytes. A follower with a large backlog
    /// gets full messages, and therefore few.
    pub(super) fn limit_in_flight(&mut self) {
        for id in self.resends.keys() {
            let Some((match_index, _)) = self.position(*id) else { continue };
            let log = &self.node.store().log;
            let is_far_behind = log.size_between(match_index, log.last_index()) >= IN_FLIGHT_BYTES_MAX;
            let messages = if is_far_behind { IN_FLIGHT_BYTES_MAX / MESSAGE_BYTES_MAX } else { IN_FLIGHT_ENTRIES_MAX };
            self.node.raft.adjust_max_inflight_msgs(id.0, messages as usize);
        }
    }

    /// If a follower's next entries have left memory, sends them from disk, or says that they are
    /// gone.
    fn send_compacted(&mut self, id: ReplicaId) {
        let Some((_, after)) = self.position(id) else { return };
        let state = self.state_mut();
        let (term, compacted, commit_index) = (state.hard_state.term, state.log.compacted(), state.commit_index);
        if after < state.retained_after() {
            state.send(id, Message::LogCompacted { term, compacted });
            // The follower accepts this if only its acknowledgements were lost.
            state.send(id, Message::AppendEntries { term, prev: compacted, commit_index, entries: Vec::new() });
        } else if after < compacted.index {
            state.request_disk_read(id, after);
        }
    }
}
