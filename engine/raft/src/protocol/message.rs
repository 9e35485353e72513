//! The messages that replicas exchange. In Paxos a term is a ballot, and `AppendEntries` is the
//! accept request.

use super::Entry;
use crate::{LogId, LogIndex, Term};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message {
    /// Asks whether the receiver would vote for the sender in this term. Neither request nor reply
    /// is binding. `committed` is the sender's last committed entry: without a leader, it is the
    /// only way to learn that a membership has taken effect.
    PreVote { term: Term, last: LogId, committed: LogId },
    /// Asks for a vote. `is_transfer`: the leader requested this election with `TimeoutNow`.
    RequestVote { term: Term, last: LogId, committed: LogId, is_transfer: bool },
    /// Grants a pre-vote for this term.
    PreVoteGranted { term: Term },
    /// Grants the vote in this term.
    VoteGranted { term: Term },
    /// Rejects a vote or a pre-vote. `term` and `committed` are the sender's.
    VoteRejected { term: Term, committed: LogId, is_pre_vote: bool },
    /// Paxos: asks for a promise, in place of `RequestVote`.
    Prepare { term: Term, is_transfer: bool },
    /// Paxos: the sender accepts no entries in a lower ballot. Its log ends with `last`.
    Promise { term: Term, last: LogId },
    /// Paxos: asks for the entries after `after` of the promised log that ends with `last`.
    Fetch { term: Term, last: LogId, after: LogIndex },
    /// Paxos: the reply to `Fetch`. It starts later than asked if the entries were compacted.
    Suffix { term: Term, prev: LogId, commit_index: LogIndex, entries: Vec<Entry> },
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
