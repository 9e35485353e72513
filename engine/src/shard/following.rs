//! A shard of a copy that follows: it was read back, and goes on taking what is agreed until this copy leads.
//!
//! Guards: what it has is a state that there was, at the end of a cut. So it can serve at once, by the same steps as after a crash.
//! Crash leaves: tables, up to a commit that the manifest names. Entries of the group's log have the rest.

use std::sync::Arc;
use std::time::Duration;

use super::memtables::in_tables;
use super::recover::Offline;
use crate::error::Result;
use crate::format::cut::CutRef;
use crate::format::placement::placed_by;
use crate::ids::CommitTs;
use crate::table::compaction::Limits;
use crate::txn::snapshots::Snapshots;

impl Offline {
    /// The next cuts. Says up to which commit everything is in tables then: at least up to `overdue`.
    pub async fn take(&mut self, cuts: &[Vec<u8>], overdue: Option<CommitTs>) -> Result<CommitTs> {
        for cut in cuts {
            let cut = CutRef::decode(cut).map_err(|damage| self.damaged(damage))?;
            let (ring, shard, after) = (&self.ring, self.shard, self.keeper.max_commit());
            let taken =
                self.replay.take(&cut, after, |keyspace, key| ring.owner_of_key(placed_by(keyspace, key)) == shard);
            taken.map_err(|damage| self.damaged(damage))?;
        }
        if self.replay.is_full() || Some(in_tables(self.replay.memtables())) < overdue {
            self.write_tables().await?;
        }
        Ok(in_tables(self.replay.memtables()))
    }

    /// Write all that is in memory, and keep the tables few.
    async fn write_tables(&mut self) -> Result<()> {
        self.settle().await?;
        // Tables have it now.
        self.replay.set_aside = Default::default();
        let (clock, ring) = (Arc::clone(&self.clock), Arc::clone(&self.ring));
        self.keeper.serve(None, Arc::new(Snapshots::new(Arc::default())), clock, ring, self.ring_version);
        while self.keeper.merge_once(&self.executor, Limits::default(), &|_| Duration::ZERO).await?.is_some() {}
        self.keeper.remove_unread(&self.executor).await;
        Ok(())
    }
}
