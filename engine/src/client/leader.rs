//! Linearizable requests on a Raft leader, which may have been deposed without knowing it
//! (docs/internals/replication.md).
//!
//! Guards: an admitted request sees every write that was acknowledged before it arrived. Nothing
//! else checks this, so a server must admit each request before running it on a replica.

use corering_base::canary::{Canary, planted};
use corering_base::pending::{Pending, pending};

use super::Client;
use crate::shard::follower_view::ReaderRequests;
use crate::shard::proposals::Proposer;

impl Client {
    /// Returns whether the requests that arrived before this call may run immediately. That is
    /// always so outside a cluster, and in a cluster while this node holds the leader lease.
    #[inline]
    pub fn lets_in(&self) -> bool {
        self.proposer().is_none_or(|proposer| planted(Canary::ServeWithoutLease) || proposer.group.has_lease())
    }

    /// Resolves when the requests that arrived before this call may run. Without a lease, a quorum
    /// must confirm the leadership (read index), which takes a round trip. Fails if this replica is
    /// no longer the leader.
    pub fn let_in(&self) -> Pending<()> {
        let Some(proposer) = self.proposer().filter(|_| !self.lets_in()) else { return Pending::ready(Ok(())) };
        let (completer, confirmed) = pending(None);
        proposer.confirm_leadership(completer);
        confirmed
    }

    /// Returns whether this engine belongs to a replica that believes it is the leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.proposer().is_some_and(|proposer| !proposer.has_stepped_down())
    }

    /// Set if this client reads a follower's data.
    pub(crate) fn follower_requests(&self) -> Option<&ReaderRequests> {
        self.shared.follower.as_deref()
    }

    #[inline]
    pub(crate) fn proposer(&self) -> Option<&Proposer> {
        self.shared.proposer.as_deref()
    }
}
