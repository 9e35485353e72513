//! Lets scans skip deleted ranges, in which no key has a value
//! (`engine/lsm/src/deleted_ranges.rs`).

use corering_base::ids::{CommitTs, Keyspace};
use corering_lsm::deleted_ranges::DeletedRangeIndex;

use super::ClientShared;

/// Each part of a scan is one shard.
impl DeletedRangeIndex for ClientShared {
    fn has_ranges(&self) -> bool {
        self.shards.iter().any(|shard| shard.view.deleted_ranges.is_used())
    }

    fn range_end(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>> {
        self.shards[part].view.deleted_ranges.range_end(at, keyspace, key)
    }

    fn start_range(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64> {
        self.shards[part].with_core(|core| core.start_deleted_range(at, keyspace, key))
    }

    fn finish_range(&self, part: usize, range_id: u64, key: &[u8]) {
        self.shards[part].view.deleted_ranges.finish_range(range_id, key);
    }
}
