//! The Raft messages that replicas exchange.

use super::Entry;
use crate::{Index, Place, Term};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message {
    /// Asks whether the receiver would vote for the sender in this term. Neither request nor reply
    /// is binding.
    Canvass { term: Term, last: Place },
    /// Asks for a vote. `is_transfer`: the leader requested this election with `TimeoutNow`.
    Stand { term: Term, last: Place, ordered: bool },
    /// Grants a pre-vote for this term.
    Would { term: Term },
    /// Grants the vote in this term.
    Vote { term: Term },
    /// Rejects a message from an old term. `term` is the sender's current term.
    Behind { term: Term },
    /// The leader's heartbeat. `sent_at` identifies the round, by the leader's clock. Some replica
    /// may lack the entries after `needed_after`.
    Beat { term: Term, asked: u64, agreed: Index, needed: Index },
    /// Acknowledges that heartbeat. The sender grants no vote for `no_vote` nanoseconds. Zero: not
    /// reported.
    Follow { term: Term, asked: u64, silence: u64 },
    /// The entries that follow `prev`. Without entries, it probes whether the receiver has `prev`.
    Append { term: Term, before: Place, agreed: Index, entries: Vec<Entry> },
    /// The sender's log durably matches the leader's up to `through`.
    Have { term: Term, through: Index },
    /// The sender lacks the `prev` entry, whose index is `rejected`. `hint` is the last entry that
    /// the two logs may share.
    Lack { term: Term, refused: Index, hint: Place },
    /// The entries that the receiver needs were compacted: the leader's log starts after
    /// `compacted`.
    Gone { term: Term, before: Place },
    /// Leadership transfer: the receiver should start an election at once.
    TakeOver { term: Term },
}
