//! Lets scans skip deleted ranges, in which no key has a value (`table/deleted_ranges.rs`).

use corering_base::ids::{CommitTs, Keyspace};
use corering_lsm::voids::Barren;

use super::Shared;

/// Each part of a scan is one shard.
impl Barren for Shared {
    fn has_voids(&self) -> bool {
        self.shards.iter().any(|shard| shard.view.voids.is_used())
    }

    fn end_of_void(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>> {
        self.shards[part].view.voids.end(at, keyspace, key)
    }

    fn begin_void(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64> {
        self.shards[part].with_core(|core| core.begin_void(at, keyspace, key))
    }

    fn end_void(&self, part: usize, void: u64, key: &[u8]) {
        self.shards[part].view.voids.finish(void, key);
    }
}
