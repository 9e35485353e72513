//! A follower's range of slots, and the steps by which a split changes it.

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::CommitTs;
use corering_base::slots::SlotRange;
use corering_format::backup::BackupRoot;
use corering_format::superblock::Superblock;
use corering_lsm::table_set::TableSet;
use corering_runtime::Clock as _;

use super::FollowerDb;
use crate::backup::describe_shard;

impl FollowerDb {
    pub fn slots(&self) -> Option<SlotRange> {
        self.db.home.slots
    }

    /// The newest commit that this replica may have.
    pub fn through(&self) -> CommitTs {
        self.through
    }

    /// The next ring version marks all present tables as holding foreign keys.
    fn set_slots(&self, record: &mut Superblock, slots: SlotRange) {
        record.ring_version = self.db.home.ring_version + u64::from(slots != SlotRange::ALL);
        record.slots = Some(slots);
        if let Some(now) = self.leader_time {
            (record.latest_ms, record.set_backs) = (now.unix_ms, now.set_backs);
        }
    }

    /// The commit point of a split. Everything must be in tables, and the replica must close next.
    pub fn shrink_to(&self, slots: SlotRange) -> Result<()> {
        self.db.root.change(|record| self.set_slots(record, slots)).map(drop)
    }

    /// Describes the present tables as a database with these slots. The sets keep the files on disk.
    pub fn image_with(&self, slots: SlotRange) -> (BackupRoot, Vec<Arc<TableSet>>) {
        let root = &self.db.root;
        let mut superblock = Superblock { journal_salt: 0, file_identity: 0, ..root.record() };
        self.set_slots(&mut superblock, slots);
        if root.clock().monotonic_ms() >= root.grace_until_ms() {
            superblock.unsynced_lease_ms = 0;
        }
        let sets: Vec<_> = self.handles.iter().map(|handle| Arc::clone(&handle.view.latest().0.tables)).collect();
        let shards = self.handles.iter().zip(&sets).map(|(handle, set)| {
            let runs: Vec<_> = set.all_runs().map(|run| run.tables().to_vec()).collect();
            describe_shard((superblock.db_id, superblock.ring_version), handle.view.id, self.through, &runs)
        });
        (
            BackupRoot {
                at: self.through,
                wall_ms: superblock.latest_ms,
                superblock,
                cluster: 0,
                shards: shards.collect(),
            },
            sets,
        )
    }
}
