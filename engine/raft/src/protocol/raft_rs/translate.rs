//! Translates between [`Message`]s and those of raft-rs, field by field.

use corering_base::canary::{Canary, planted};
use raft::CAMPAIGN_TRANSFER;
use raft::eraftpb::{self as pb, MessageType};

use super::storage::header;
use crate::protocol::Message;
use crate::protocol::state::{MESSAGE_BYTES_MAX, ReplicaState};
use crate::{LogId, LogIndex, ReplicaId, Term};

/// `None`: raft-rs has no such message, or would panic at it.
pub(super) fn incoming(state: &ReplicaState, from: ReplicaId, message: &Message) -> Option<pb::Message> {
    let new = |msg_type, term: Term| pb::Message {
        msg_type,
        term: term.0,
        from: from.0,
        to: state.id.0,
        ..pb::Message::default()
    };
    let vote = |msg_type, term, last: LogId, committed: LogId| pb::Message {
        index: last.index.0,
        log_term: last.term.0,
        commit: if planted(Canary::VoteWithoutCommit) { 0 } else { committed.index.0 },
        commit_term: committed.term.0,
        ..new(msg_type, term)
    };
    let translated = match *message {
        Message::PreVote { term, last, committed } => vote(MessageType::MsgRequestPreVote, term, last, committed),
        Message::RequestVote { term, last, committed, is_transfer } => pb::Message {
            context: if is_transfer { CAMPAIGN_TRANSFER } else { &[] }.into(),
            ..vote(MessageType::MsgRequestVote, term, last, committed)
        },
        Message::PreVoteGranted { term } => new(MessageType::MsgRequestPreVoteResponse, term),
        Message::VoteGranted { term } => new(MessageType::MsgRequestVoteResponse, term),
        Message::VoteRejected { term, committed, is_pre_vote } => {
            let msg_type =
                if is_pre_vote { MessageType::MsgRequestPreVoteResponse } else { MessageType::MsgRequestVoteResponse };
            pb::Message { reject: true, ..vote(msg_type, term, LogId::default(), committed) }
        }
        Message::TimeoutNow { term } => new(MessageType::MsgTimeoutNow, term),
        Message::Heartbeat { term, commit_index, .. } => {
            pb::Message { commit: commit_index.min(state.log.last_index()).0, ..new(MessageType::MsgHeartbeat, term) }
        }
        Message::HeartbeatReply { term, .. } => new(MessageType::MsgHeartbeatResponse, term),
        Message::AppendEntries { term, prev, commit_index, ref entries } => {
            // raft-rs gives a missing entry the term 0, so these would match what the log lacks.
            if (prev.term.0 == 0) != (prev.index.0 == 0) || entries.iter().any(|entry| entry.term.0 == 0) {
                return None;
            }
            pb::Message {
                index: prev.index.0,
                log_term: prev.term.0,
                commit: commit_index.0,
                entries: entries
                    .iter()
                    .zip(1..)
                    .map(|(entry, at)| header(prev.index.0.saturating_add(at), entry))
                    .collect(),
                ..new(MessageType::MsgAppend, term)
            }
        }
        Message::AppendAccepted { term, through } => {
            pb::Message { index: through.0, ..new(MessageType::MsgAppendResponse, term) }
        }
        Message::AppendRejected { term, rejected, hint } => pb::Message {
            reject: true,
            index: rejected.0,
            reject_hint: hint.index.min(rejected).0,
            log_term: hint.term.0,
            ..new(MessageType::MsgAppendResponse, term)
        },
        Message::StaleTerm { .. }
        | Message::LogCompacted { .. }
        | Message::Prepare { .. }
        | Message::Promise { .. }
        | Message::Fetch { .. }
        | Message::Suffix { .. } => return None,
    };
    // Term 0 would mark it as a local command.
    (translated.term != 0 && translated.from != raft::INVALID_ID).then_some(translated)
}

/// Queues a message of raft-rs. Its entries must be in the log.
pub(super) fn send(state: &mut ReplicaState, message: &pb::Message) {
    let log_id = |term, index| LogId { term: Term(term), index: LogIndex(index) };
    let (to, term) = (ReplicaId(message.to), Term(message.term));
    let (last, committed) = (log_id(message.log_term, message.index), log_id(message.commit_term, message.commit));
    let translated = match (message.msg_type, message.reject) {
        (MessageType::MsgRequestPreVote, _) => Message::PreVote { term, last, committed },
        (MessageType::MsgRequestVote, _) => {
            Message::RequestVote { term, last, committed, is_transfer: message.context == CAMPAIGN_TRANSFER }
        }
        (MessageType::MsgRequestPreVoteResponse, false) => Message::PreVoteGranted { term },
        (MessageType::MsgRequestPreVoteResponse, true) => Message::VoteRejected { term, committed, is_pre_vote: true },
        (MessageType::MsgRequestVoteResponse, false) => Message::VoteGranted { term },
        (MessageType::MsgRequestVoteResponse, true) => Message::VoteRejected { term, committed, is_pre_vote: false },
        (MessageType::MsgAppend, _) => return send_entries(state, message),
        (MessageType::MsgAppendResponse, false) => Message::AppendAccepted { term, through: last.index },
        (MessageType::MsgAppendResponse, true) => {
            Message::AppendRejected { term, rejected: last.index, hint: log_id(message.log_term, message.reject_hint) }
        }
        // `Consensus` has replied, with the fields that leases need.
        (MessageType::MsgHeartbeatResponse, _) => return,
        _ => return state.violation = Some("raft-rs sent a message that has no frame"),
    };
    state.send(to, translated);
}

/// Adds the payloads. raft-rs does not know the size of a new one, so this may split the message.
fn send_entries(state: &mut ReplicaState, message: &pb::Message) {
    let (term, commit_index) = (Term(message.term), LogIndex(message.commit));
    let mut next_prev = LogId { term: Term(message.log_term), index: LogIndex(message.index) };
    let through = LogIndex(message.index + message.entries.len() as u64);
    loop {
        let prev = next_prev;
        let size = state.log.size_between(prev.index, through).min(MESSAGE_BYTES_MAX);
        let entries = if size == 0 { Vec::new() } else { state.log.entries_after(prev.index, size) };
        if let Some(last) = entries.last() {
            next_prev = LogId { term: last.term, index: LogIndex(prev.index.0 + entries.len() as u64) };
        }
        state.send(ReplicaId(message.to), Message::AppendEntries { term, prev, commit_index, entries });
        if size == 0 || next_prev.index == through {
            return;
        }
    }
}
