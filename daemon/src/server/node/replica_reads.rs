//! Decides whether a follower serves a connection's read from its own replica.
//!
//! Guards: such a read has the freshness of its level, counted from after its arrival and after the
//! reply to each earlier command.
//! Leaves to the leader: every read that is not admitted here.

use std::sync::Arc;

use corering_engine::Client;
use corering_engine::replication::{FollowerReader, ReadLevel, ReplicaReads};
use corering_engine::slots::SlotRange;

use crate::command::route::Route;
use crate::command::spec::CommandGroup;
use crate::command::table::CommandEntry;

/// Whether a replica has all that the command needs. Key counts, access statistics and the state of
/// queues and sagas exist only at the leader.
pub fn is_replica_read(entry: &CommandEntry, route: Route) -> bool {
    match entry.full_name.as_str() {
        "scan" | "keys" | "randomkey" => true,
        "touch" | "object|freq" | "object|idletime" => false,
        _ => route == Route::Read && !matches!(entry.command.group, CommandGroup::Queue | CommandGroup::Saga),
    }
}

/// One connection's access to this node's replica.
pub struct ReplicaAccess {
    reads: Arc<ReplicaReads>,
    leader_reply_ns: u64,
    current: Option<ReadRun>,
}

/// What consecutive reads of one input share.
struct ReadRun {
    reader: Arc<FollowerReader>,
    client: Client,
    ignores_intents: bool,
    arrived_ns: u64,
}

impl ReplicaAccess {
    pub fn new(reads: Arc<ReplicaReads>) -> ReplicaAccess {
        // The connection may have written on another thread until now.
        ReplicaAccess { leader_reply_ns: reads.now_ns(), reads, current: None }
    }

    /// Must be called before further input runs. It also frees the replica's state.
    pub fn release(&mut self) {
        self.current = None;
    }

    /// Makes later reads use this replica.
    pub fn select(&mut self, reads: &Arc<ReplicaReads>) {
        if !Arc::ptr_eq(&self.reads, reads) {
            (self.reads, self.current) = (Arc::clone(reads), None);
        }
    }

    /// The slots of the state that was admitted last, if it is that of one of several groups.
    pub fn slots(&self) -> Option<SlotRange> {
        self.current.as_ref()?.client.slots()
    }

    pub fn on_leader_reply(&mut self) {
        self.leader_reply_ns = self.reads.now_ns();
    }

    /// Waits until the replica is fresh enough. Returns `None` if the leader must serve the read.
    pub async fn admit(&mut self, level: ReadLevel) -> Option<()> {
        let ignores_intents = matches!(level, ReadLevel::Any);
        if self.current.as_ref().is_none_or(|run| run.ignores_intents != ignores_intents) {
            let reader = self.reads.reader()?;
            let client = if ignores_intents { reader.client().ignoring_intents() } else { reader.client().clone() };
            self.current = Some(ReadRun { client, ignores_intents, reader, arrived_ns: self.reads.now_ns() });
        }
        let ReadRun { reader, arrived_ns, .. } = self.current.as_ref()?;
        let freshness = level.freshness(*arrived_ns, self.leader_reply_ns)?;
        if reader.admits(freshness) { Some(()) } else { reader.admit(freshness).await.ok() }
    }

    /// Exchanges a session's client with the replica's, before an admitted read and after it.
    pub fn swap_client(&mut self, client: &mut Client) {
        self.current.iter_mut().for_each(|run| std::mem::swap(&mut run.client, client));
    }
}
