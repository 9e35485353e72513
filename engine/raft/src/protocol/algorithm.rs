//! The consensus algorithms, and the trait that each implements.

use std::fmt;

use super::state::ReplicaState;
use super::{Message, Payload};
use crate::{LogIndex, ReplicaId, Term};

/// A group's consensus algorithm. It is chosen when the group is created, and never changes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Algorithm {
    /// Raft, as implemented by raft-rs. It needs the cargo feature `raft-rs`.
    #[default]
    Raft,
    /// Sequence Paxos.
    Paxos,
}

impl Algorithm {
    pub const ALL: [Algorithm; 2] = [Algorithm::Raft, Algorithm::Paxos];

    pub fn name(self) -> &'static str {
        match self {
            Algorithm::Raft => "raft",
            Algorithm::Paxos => "paxos",
        }
    }

    /// The inverse of [`Algorithm::name`], ignoring case.
    pub fn from_name(name: &str) -> Option<Algorithm> {
        Algorithm::ALL.into_iter().find(|algorithm| algorithm.name().eq_ignore_ascii_case(name))
    }

    pub(super) fn start(self, state: ReplicaState) -> Result<Box<dyn Core>, String> {
        match self {
            #[cfg(feature = "raft-rs")]
            Algorithm::Raft => Ok(Box::new(super::raft_rs::RaftRs::new(state)?)),
            #[cfg(not(feature = "raft-rs"))]
            Algorithm::Raft => Err("the group uses Raft, and this build lacks the cargo feature `raft-rs`".to_owned()),
            Algorithm::Paxos => Ok(Box::new(super::paxos::Paxos::new(state))),
        }
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    Follower { leader: Option<ReplicaId> },
    PreCandidate,
    Candidate,
    Leader,
}

/// What a leader knows about a follower's log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct FollowerLog {
    /// It durably matches the leader's log up to this index.
    pub match_index: LogIndex,
    pub needs_snapshot: bool,
}

/// A consensus algorithm: it elects leaders, replicates the log and decides what is committed.
///
/// It has no I/O, clock or random source. When a call returns, all its effects are in the
/// [`ReplicaState`]. [`Consensus`](super::Consensus) decides when to campaign, sends the heartbeats,
/// and holds back messages of old terms and vote requests that would break a lease.
pub(super) trait Core: Send {
    fn state(&self) -> &ReplicaState;

    fn state_mut(&mut self) -> &mut ReplicaState;

    fn role(&self) -> Role;

    /// Quorums are those of the membership as of this index. The log is not compacted beyond it.
    fn membership_index(&self) -> LogIndex;

    /// Leader only: whether a committed membership change still has steps to take.
    fn is_finishing_change(&self) -> bool;

    /// Leader only. `None`: no entries are replicated to that replica.
    fn follower_log(&self, id: ReplicaId) -> Option<FollowerLog>;

    /// Starts a pre-vote. A replica that may not campaign only forgets its leader.
    fn campaign(&mut self, now: u64);

    /// Becomes a follower in the current term or a later one.
    fn follow(&mut self, term: Term, leader: Option<ReplicaId>);

    fn step(&mut self, now: u64, from: ReplicaId, message: Message);

    /// Sends overdue messages again.
    fn tick(&mut self, now: u64);

    /// Leader only: appends an entry.
    fn propose(&mut self, now: u64, payload: Payload);

    /// Leader only: whether a follower still waits for the entries after `after`, which were read
    /// from disk. If so, they count as sent.
    fn on_disk_read(&mut self, now: u64, id: ReplicaId, after: LogIndex) -> bool;

    /// Called after [`ReplicaState::finish_write`].
    fn on_write_durable(&mut self, now: u64);
}
