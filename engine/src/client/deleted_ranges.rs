//! Lets scans skip deleted ranges, in which no key has a value
//! (`engine/lsm/src/deleted_ranges.rs`).

use corering_base::ids::{CommitTs, Keyspace};
use corering_lsm::deleted_ranges::{DeletedRangeIndex, DeletedRanges};

use super::ClientShared;

impl ClientShared {
    fn deleted_ranges(&self, part: usize) -> &DeletedRanges {
        self.forked_ranges.as_ref().map_or(&self.shards[part].view.deleted_ranges, |ranges| &ranges[part])
    }
}

/// Each part of a scan is one shard.
impl DeletedRangeIndex for ClientShared {
    fn has_ranges(&self) -> bool {
        (0..self.shards.len()).any(|part| self.deleted_ranges(part).is_used())
    }

    fn range_end(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>> {
        self.deleted_ranges(part).range_end(at, keyspace, key)
    }

    fn start_range(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64> {
        if let Some(ranges) = &self.forked_ranges {
            // Nothing is written in a forked child.
            return Some(ranges[part].start_range(at, keyspace, key));
        }
        self.shards[part].with_core(|core| core.start_deleted_range(at, keyspace, key))
    }

    fn finish_range(&self, part: usize, range_id: u64, key: &[u8]) {
        self.deleted_ranges(part).finish_range(range_id, key);
    }
}
