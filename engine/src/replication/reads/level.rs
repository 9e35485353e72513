//! The read levels, and what each demands of a follower.

use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::ids::CommitTs;

/// What a read must see. At every level it sees a prefix of the group's commits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReadLevel {
    /// Everything that was acknowledged or read before. The leader serves it.
    #[default]
    Strong,
    /// Everything that was acknowledged up to this long before. Zero is linearizable.
    Stale(Duration),
    /// Everything that the same connection has written or read.
    Own,
    /// The commit with this version, and all earlier ones.
    Since(CommitTs),
    /// Any committed state. It needs no leader.
    Any,
}

/// The condition under which a follower may serve one read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Freshness(pub(super) Condition);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// It has reached a read index that it requested at `asked_ns` or later. If its last request is
    /// from before `refresh_ns`, it asks again, so that later reads need not wait.
    ReadIndex { asked_ns: u64, refresh_ns: u64 },
    /// It shows this commit. A read index from `arrived_ns` on can prove that there is none.
    Version { version: CommitTs, arrived_ns: u64 },
}

impl ReadLevel {
    /// Returns the condition for a read at a follower, or `None` if only the leader serves it.
    ///
    /// The read arrived no later than `arrived_ns`, and its connection got its last reply from a
    /// leader no later than `leader_reply_ns`. Both are by
    /// [`ReplicaReads::now_ns`](super::ReplicaReads::now_ns).
    pub fn freshness(self, arrived_ns: u64, leader_reply_ns: u64) -> Option<Freshness> {
        // Zero stands for a follower that has no read index yet.
        let read_index = |asked_ns: u64, refresh_ns| Condition::ReadIndex { asked_ns: asked_ns.max(1), refresh_ns };
        Some(Freshness(match self {
            ReadLevel::Strong => return None,
            ReadLevel::Stale(bound) => {
                let bound_ns = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX);
                read_index(arrived_ns.saturating_sub(bound_ns), arrived_ns.saturating_sub(bound_ns / 2))
            }
            ReadLevel::Own if planted(Canary::ForgetOwnWrites) => read_index(0, 0),
            ReadLevel::Own => read_index(leader_reply_ns, 0),
            ReadLevel::Since(version) if !planted(Canary::IgnoreSinceVersion) => {
                Condition::Version { version, arrived_ns }
            }
            ReadLevel::Since(_) | ReadLevel::Any => Condition::Version { version: CommitTs::ZERO, arrived_ns },
        }))
    }
}

impl Condition {
    /// A read index that was requested from this time on decides the condition.
    pub fn decided_from_ns(self) -> u64 {
        match self {
            Condition::ReadIndex { asked_ns, .. } => asked_ns,
            Condition::Version { arrived_ns, .. } => arrived_ns,
        }
    }
}
