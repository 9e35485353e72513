//! Consensus: the replicas of a group agree on one log of opaque entries, by Raft or by Sequence
//! Paxos ([`Algorithm`]). The interface, the files and their names are the same for both.
//!
//! Guards: a *committed* entry is durable on a quorum of the voters and is never lost. Every later
//! leader has it at the same log index.
//! Crash leaves: any part of the uncommitted entries. They stay in the log, and are delivered only
//! once a leader has committed them.
//! Leaves to `replication/`: what an entry contains, how the leader builds entries from its shards'
//! commits, and how a replica applies them.
//!
//! [`RaftGroup`] is the interface. Terms:
//!
//! - **replica**: all data of a group on one node. **Group**: the replicas that share one Raft log.
//! - **term**: the number of an election. It only grows, and each term has at most one leader.
//! - **log index**: an entry's position in the log. Term and index together are a [`LogId`].
//!   Entries with equal ids have equal bytes.
//! - **committed**: durable on a quorum. Only committed entries are acknowledged to clients.
//! - **overwritten**: the leader lost leadership before the entry was committed, and another entry
//!   was committed at its index.
//!
//! ```text
//!              propose           durable on a quorum            durable here, too
//!    proposal ---------> appended ------------------> Committed -----------------> Entry ---> tables
//!                           |
//!                           +-- new leader: LostLeadership --> Entry (committed after all) or Overwritten
//! ```

#![deny(unsafe_code)]

mod disk_health;
mod disk_probe;
mod entry_index;
mod events;
mod feature_level;
pub mod format;
mod group_time;
mod lease;
mod node;
mod prealloc;
pub mod protocol;
mod replay;
pub mod store;

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::Error;
use corering_runtime::peers::NodeId;
use corering_runtime::{Clock, Executor, LocalFuture};

pub use self::disk_probe::{DiskProbe, ProbeRequest};
pub use self::feature_level::FeatureLevel;
pub use self::group_time::CLOCK_SKEW_MS_MAX;
pub use self::node::{RaftNode, RaftOptions, RaftTasks};
pub use self::protocol::Algorithm;
pub use self::store::Bootstrap;

/// A Raft term: the number of an election. Each term has at most one leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Term(pub u64);

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// An entry's position in the Raft log. The first entry has index 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LogIndex(pub u64);

impl LogIndex {
    /// The index before the first entry.
    pub const ZERO: LogIndex = LogIndex(0);

    #[must_use]
    pub fn next(self) -> LogIndex {
        LogIndex(self.0 + 1)
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies a log entry: entries of a group with the same id have the same bytes. Ids are ordered
/// by term, then by index, as in Raft's "up-to-date" comparison of logs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LogId {
    pub term: Term,
    pub index: LogIndex,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.term, self.index)
    }
}

/// A replica's id, chosen at random when the replica is created and never reused. A directory that
/// was emptied, copied or restored from a backup is a different replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReplicaId(pub u64);

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A replica as listed in the group's membership.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Member {
    pub id: ReplicaId,
    /// The node to which its frames are sent.
    pub node: NodeId,
    /// A voter counts towards quorums and may become leader. Other members are learners.
    pub is_voter: bool,
    /// Opaque data that the cluster stores with the member: addresses, keys.
    pub metadata: Arc<[u8]>,
}

/// The members of a group, sorted by id.
pub type Members = Vec<Member>;

/// The maximum length of an entry. With its headers, such an entry still fits into one frame.
pub const ENTRY_LEN_MAX: usize = 15 << 20;

/// How far the term jumps when a group is recovered from one replica: more than it can have used without that one.
#[doc(hidden)]
pub const TERM_GAP: u64 = 1 << 20;

/// A state change of the group. Events are delivered in the order in which they happened.
#[derive(Clone, Debug)]
pub enum RaftEvent {
    /// An entry is committed and durable in this replica's log, so it may be flushed to tables.
    /// Entries arrive in log order, on the leader and on followers; the leader gets back the bytes
    /// that it proposed. Indexes may have gaps, because Raft's own entries take indexes too.
    Entry { log_id: LogId, bytes: Arc<[u8]> },
    /// Leader only: the commit index has advanced, so clients may be acknowledged. The entries may
    /// not be durable on the leader's own disk yet; [`RaftEvent::Entry`] reports that.
    Committed { through: LogIndex },
    /// This node is now the leader. All entries of earlier terms were delivered before this event,
    /// so the applied state is complete.
    BecameLeader { term: Term },
    /// This node is no longer the leader. Proposals that were not reported as committed are in
    /// doubt. The caller must discard memory that contains them, and must report neither success
    /// nor failure to their clients until [`RaftEvent::Entry`] or [`RaftEvent::Overwritten`]
    /// arrives.
    LostLeadership { term: Term },
    /// This replica follows a new leader. `None`: it has lost its leader.
    LeaderChanged { term: Term, leader: Option<ReplicaId> },
    /// The entries that this node proposed in `term`, from this index on, will never be committed.
    Overwritten { term: Term, from: LogIndex },
    /// A new membership is committed.
    MembersChanged { log_id: LogId, members: Members },
    /// The replica needs entries that the leader has [compacted](RaftGroup::compact_log), so it
    /// needs a snapshot. Reported at the leader and at that replica. A replica that has or may have
    /// lost acknowledged entries gets this event once it hears from a leader.
    NeedsSnapshot { replica: ReplicaId },
    /// This replica's disk failed or its data is corrupt. It no longer takes part in the group.
    Failed { error: Error },
}

/// Why a call was rejected. The call had no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RaftError {
    /// This node is not the leader of that term. `leader` is the current leader, if known.
    NotLeader { leader: Option<ReplicaId> },
    /// Too many entries are uncommitted. [`RaftGroup::ready_to_propose`] waits for capacity.
    TooManyUncommitted,
    /// A leadership transfer is in progress.
    TransferInProgress,
    /// The membership is invalid, or does not allow the request now.
    InvalidMembership { reason: &'static str },
}

impl fmt::Display for RaftError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RaftError::NotLeader { leader: Some(leader) } => write!(f, "replica {leader} is the leader"),
            RaftError::NotLeader { leader: None } => f.write_str("this node is not the leader"),
            RaftError::TooManyUncommitted => f.write_str("too many log entries are waiting to be committed"),
            RaftError::TransferInProgress => f.write_str("a leadership transfer is in progress"),
            RaftError::InvalidMembership { reason } => f.write_str(reason),
        }
    }
}

impl std::error::Error for RaftError {}

/// This replica's view of the group, for status pages and metrics. It may be stale at once, so
/// safety must not depend on it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaftStatus {
    pub id: ReplicaId,
    pub term: Term,
    pub leader: Option<ReplicaId>,
    pub members: Members,
    /// The first and the last index of the in-memory log.
    pub log_range: (LogIndex, LogIndex),
    /// This replica's log is durable up to this index.
    pub durable_index: LogIndex,
    /// The commit index, as far as this replica knows.
    pub commit_index: LogIndex,
    /// Leader only: each replica's match index, up to which its log durably matches the leader's.
    pub match_indexes: Vec<(ReplicaId, LogIndex)>,
    /// Leader only: the time since each replica last responded.
    pub since_last_contact: Vec<(ReplicaId, Duration)>,
}

impl RaftStatus {
    /// The in-memory log starts after this index.
    pub fn compacted_index(&self) -> LogIndex {
        LogIndex(self.log_range.0.0.saturating_sub(1))
    }
}

/// Prevents log compaction beyond one entry during a snapshot transfer, for as long as this value
/// lives. If the pinned entries take too much space they are compacted anyway;
/// [`RaftGroup::retained_after`] shows that.
#[derive(Clone, Debug)]
pub struct LogPin {
    /// This replica's tables contain every entry up to this one.
    pub log_id: LogId,
    /// The membership as of that entry.
    pub members: Members,
    /// Entries after this index are pinned while the `Arc` lives.
    pub pinned_after: Arc<LogIndex>,
}

/// Consecutive committed entries, and the index of the last. Raft's own entries are omitted but
/// count towards the index.
pub type CommittedEntries = (Vec<Arc<[u8]>>, LogIndex);

/// This node's interface to its Raft group. Methods may be called from any thread. They hold a lock
/// for microseconds and never block on the disk or the network.
///
/// Methods take a term, so that a caller cannot act for a leadership that has ended. The caller
/// passes the term of [`RaftEvent::BecameLeader`], and is rejected once that term is over, even if
/// this node has become leader again.
pub trait RaftGroup: Send + Sync {
    /// Appends an entry to the leader's log. It is sent to the followers while it is written
    /// locally. Indexes are assigned in call order, so the caller must serialize calls whose order
    /// matters. An entry has between 1 and [`ENTRY_LEN_MAX`] bytes.
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> Result<LogId, RaftError>;

    /// Resolves when it is a good time to propose: this node leads in that term and no entry is
    /// waiting for its disk. The next entry thus batches everything that arrived during the
    /// previous write. Fails once the term is over.
    fn ready_to_propose(&self, term: Term) -> LocalFuture<'static, Result<(), RaftError>>;

    /// Returns the next event for a replica that has applied everything up to `applied`. That is
    /// the index of the last [`RaftEvent::Entry`] or [`RaftEvent::MembersChanged`] that it
    /// received, or the last index in its tables.
    ///
    /// A replica that must discard its memory, as after [`RaftEvent::LostLeadership`], reopens its
    /// tables and passes their index to get the missing entries again.
    /// [Compacted](RaftGroup::compact_log) entries are not delivered again. All other events are
    /// delivered once. Only one task may call this at a time.
    fn next_event(&self, applied: LogIndex) -> LocalFuture<'static, RaftEvent>;

    /// Whether this node holds the leader lease: no other replica can have become leader and
    /// acknowledged anything before this call. If so, this replica's state is up to date for every
    /// request that arrived earlier.
    fn has_lease(&self, term: Term) -> bool;

    /// The read index check, which needs no lease: resolves when a quorum has confirmed, after this
    /// call, that this node is still the leader. Use it when [`RaftGroup::has_lease`] is false on
    /// the leader: just after an election, during a leadership transfer, and with leases disabled.
    fn read_index(&self, term: Term) -> LocalFuture<'static, Result<(), RaftError>>;

    /// Reports that the leader of the entry's term has committed it, so that a follower need not
    /// wait for the next heartbeat. Has no effect if this replica's log lacks the entry.
    fn learn_commit(&self, _committed: LogId) {}

    /// Has the heartbeats carry the highest commit that this leader shows to readers.
    fn announce_watermark(&self, _watermark: u64) {}

    /// The highest watermark that a leader has announced since this replica started, or zero.
    fn announced_watermark(&self) -> u64 {
        0
    }

    /// Allows log compaction up to this index, because the entries are in tables. Their segments
    /// are removed once no replica that can still catch up needs them.
    fn compact_log(&self, through: LogIndex);

    /// Entries after this index are still available, in memory or on disk.
    fn retained_after(&self) -> LogIndex {
        self.status().compacted_index()
    }

    /// Reads about a megabyte of committed entries after `after`. `None`: they were compacted, or
    /// there are none.
    fn read_committed(
        &self,
        _executor: &Rc<dyn Executor>,
        _after: LogIndex,
    ) -> LocalFuture<'static, Option<CommittedEntries>> {
        Box::pin(std::future::ready(None))
    }

    /// This node's clock, with the group's wall-clock time. `None`: the group uses this node's
    /// time.
    fn clock(&self) -> Option<Arc<dyn Clock>> {
        None
    }

    /// The level that all members, including learners, are known to have. It never falls.
    fn feature_level(&self) -> FeatureLevel {
        FeatureLevel::RELEASE_0_1
    }

    /// Pins the current log, from its first entry on.
    fn pin_log(&self) -> LogPin;

    /// Transfers leadership to the given replica, or to the most up-to-date one. The lease ends at
    /// once. [`RaftEvent::LostLeadership`] follows on success, and also if the target does not take
    /// over within an election timeout; an ordinary election then follows. A replica with a
    /// [faulty disk](RaftGroup::faulty_disks) is chosen only if there is no other.
    fn transfer_leadership(&self, term: Term, to: Option<ReplicaId>) -> Result<(), RaftError>;

    /// The replicas whose [`DiskProbe`] has not succeeded for two seconds. Only a leader knows of others than itself.
    fn faulty_disks(&self) -> Vec<ReplicaId> {
        Vec::new()
    }

    /// Leader only: the replicas whose round trips keep exceeding a third of the failover time.
    fn distant_replicas(&self) -> Vec<ReplicaId> {
        Vec::new()
    }

    /// Leader only: the replicas whose last round trip was that long, or that have yet to reply.
    fn late_replicas(&self) -> Vec<ReplicaId> {
        Vec::new()
    }

    /// Proposes a new membership as one atomic change. [`RaftEvent::MembersChanged`] reports its
    /// commit. Only one change may be in progress. Rejected unless the term and the members still
    /// equal those in `seen`, so that it cannot undo a concurrent change.
    fn change_members(&self, seen: &RaftStatus, members: Members) -> Result<LogId, RaftError>;

    /// See [`RaftStatus`].
    fn status(&self) -> RaftStatus;
}
