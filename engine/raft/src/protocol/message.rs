//! The Raft messages that replicas exchange.

use super::Entry;
use crate::{LogId, LogIndex, Term};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message {
    /// Asks whether the receiver would vote for the sender in this term. Neither request nor reply
    /// is binding.
    PreVote { term: Term, last: LogId },
    /// Asks for a vote. `is_transfer`: the leader requested this election with `TimeoutNow`.
    RequestVote { term: Term, last: LogId, is_transfer: bool },
    /// Grants a pre-vote for this term.
    PreVoteGranted { term: Term },
    /// Grants the vote in this term.
    VoteGranted { term: Term },
    /// Rejects a message from an old term. `term` is the sender's current term.
    StaleTerm { term: Term },
    /// The leader's heartbeat. `sent_at` identifies the round, by the leader's clock. Some replica
    /// may lack the entries after `needed_after`.
    Heartbeat { term: Term, sent_at: u64, commit_index: LogIndex, needed_after: LogIndex },
    /// Acknowledges that heartbeat. The sender grants no vote for `no_vote` nanoseconds. Zero: not
    /// reported.
    HeartbeatReply { term: Term, sent_at: u64, no_vote: u64 },
    /// The entries that follow `prev`. Without entries, it probes whether the receiver has `prev`.
    AppendEntries { term: Term, prev: LogId, commit_index: LogIndex, entries: Vec<Entry> },
    /// The sender's log durably matches the leader's up to `through`.
    AppendAccepted { term: Term, through: LogIndex },
    /// The sender lacks the `prev` entry, whose index is `rejected`. `hint` is the last entry that
    /// the two logs may share.
    AppendRejected { term: Term, rejected: LogIndex, hint: LogId },
    /// The entries that the receiver needs were compacted: the leader's log starts after
    /// `compacted`.
    LogCompacted { term: Term, compacted: LogId },
    /// Leadership transfer: the receiver should start an election at once.
    TimeoutNow { term: Term },
}
