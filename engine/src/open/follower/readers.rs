//! What a follower's database offers to its readers.
//!
//! Guards: it has no state for them until all shards have the same commits (law 12).
//! Leaves to `replication/reads/`: when the watermark moves.

use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::ring::Ring;
use corering_txn::snapshots::RegisteredSnapshot;
use corering_txn::stats::Transactions;

use super::FollowerDb;
use crate::client::waiters::WaitQueues;
use crate::client::{ClientShared, Loads};
use crate::eviction::caches::Caches;
use crate::report::OpenReport;
use crate::shard::follower::FollowerCommand;
use crate::shard::follower_view::{ReaderRequest, ReaderRequests, advance_watermark};
use crate::watch::hub::WatchHub;

impl FollowerDb {
    /// The state of a read-only client, and the report of this open.
    pub fn read_only_client(&self) -> (ClientShared, OpenReport) {
        let (home, host) = (&self.db.home, Arc::clone(&self.host));
        let shard_reports = self.db.workers.iter().map(|shard| shard.opened.report.clone()).collect();
        let report = OpenReport::new(home.db_id, shard_reports, self.found.clone());
        let hub = Arc::new(WatchHub::new(Arc::clone(&self.readers.timestamps), home.shards));
        hub.end(&Error::invalid("only the leader serves watches"));
        let shared = ClientShared {
            ring: Arc::new(Ring::new(home.shards, home.vnodes).with_slots(home.slots)),
            ring_version: home.ring_version,
            shards: self.handles.clone(),
            snapshots: Arc::clone(&self.readers.snapshots),
            clock: Arc::clone(&self.readers.clock),
            durability: home.options.durability,
            read_only: true,
            skips_damage: home.options.skip_damaged_blocks,
            root: Arc::clone(&self.db.root),
            sessions: Arc::default(),
            transactions: Arc::new(Transactions::new(host.clock(), report.decided)),
            hub,
            batch_seed: home.hash_seed,
            read_flags: Default::default(),
            caches: Arc::new(Caches::new(home.shards, 0, home.hash_seed)),
            random: Box::new(move || host.random_u64()),
            dropped_keyspaces: Arc::default(),
            occupied_keyspaces: Default::default(),
            closed: Default::default(),
            proposer: None,
            follower: Some(Arc::clone(self.requests())),
            wait_queues: self.handles.iter().map(|_| WaitQueues::new(&Arc::default())).collect(),
            forked_ranges: None,
            loads: Loads::new(&home.options),
        };
        (shared, report)
    }

    /// The last commit of the state that results from the queued proposals, if it may be read.
    pub fn consistent_through(&self) -> Option<CommitTs> {
        (self.is_consistent && !self.handles.iter().any(|handle| handle.view.is_poisoned())).then_some(self.through)
    }

    /// Retains the current state. No proposal may be queued.
    pub fn snapshot(&self) -> RegisteredSnapshot {
        let read_ts = || Some(vec![self.through; self.shards()].into());
        self.readers.snapshots.register_visible(&*self.clock, [], read_ts).expect("the timestamps were supplied")
    }

    pub fn advance_watermark(&self, at: CommitTs) {
        advance_watermark(&self.handles, at);
    }

    pub fn requests(&self) -> &Arc<ReaderRequests> {
        &self.readers.requests
    }

    /// Serves the waiting requests of readers.
    pub async fn serve_requests(&mut self) -> Result<()> {
        for request in self.requests().take() {
            match request {
                ReaderRequest::Order { is_permanent, reply } => {
                    if !self.handles.iter().all(|handle| handle.view.is_ordered()) {
                        self.command(|reply| FollowerCommand::Seal { keep_sorted: is_permanent, reply }).await?;
                    }
                    reply.complete(Ok(()));
                }
                ReaderRequest::Capture(reply) => {
                    self.apply(None, true).await?;
                    let states = self.command(|reply| FollowerCommand::Seal { keep_sorted: false, reply }).await?;
                    reply.complete(Ok((self.through, states)));
                }
            }
        }
        Ok(())
    }
}
