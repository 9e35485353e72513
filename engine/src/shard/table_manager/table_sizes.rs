//! The sizes of tables, which grow with their shard, and the size at which a shard is full.
//!
//! Guards: up to that size, a shard's tables fit into its manifest and into its share of the
//! process's mappings and address space.

use std::path::Path;

use corering_base::error::{Error, Result};
use corering_base::slots::SLOTS;
use corering_format::mirror::MIRROR_PAYLOAD_MAX;

use super::TableManager;
use super::disk_budget::table_bytes;

/// The smallest table is chosen so that the shard's bytes fill `1 / SLACK` of its slots. The rest is
/// for tables from when it was smaller, for the ends of runs, and for half-empty value tables.
const SLACK: u64 = 8;
/// Enough for the sorted runs, and as many tables again.
const TABLE_SLOTS_MIN: u64 = 56;

/// Fails if a shard with `bytes` of tables has reached its limit.
pub fn check_size(bytes: u64, bytes_max: u64, dir: &Path) -> Result<()> {
    if bytes < bytes_max { Ok(()) } else { Err(Error::size_limit(dir, bytes_max)) }
}

impl TableManager {
    /// The target size of a table on this disk.
    pub(crate) fn table_bytes(&self) -> u64 {
        table_bytes(&*self.home.fs)
    }

    /// This shard's share of a limit of the process, which may hold all groups of a cluster.
    pub(crate) fn share_of(&self, limit: u64) -> u64 {
        let slots = self.home.slots.map_or(SLOTS, |slots| slots.len().max(SLOTS / 16));
        let shards = self.home.options.shards.unwrap_or(self.home.shards);
        (u128::from(limit) * u128::from(slots) / u128::from(SLOTS) / u128::from(shards)) as u64
    }

    /// The size below which no table is cut. It exceeds the target size only in a large shard.
    pub(crate) fn table_bytes_min(&self) -> u64 {
        self.size().1 / self.table_slots() * SLACK
    }

    /// The number of tables that the shard can have.
    pub(super) fn table_slots(&self) -> u64 {
        let entry_len_max = self.tables().manifest_entry_len_max().max(1);
        self.share_of(self.home.options.limits.tables)
            .min((MIRROR_PAYLOAD_MAX / entry_len_max) as u64)
            .max(TABLE_SLOTS_MIN)
    }

    /// The target size of a table in this shard.
    pub(crate) fn full_table_bytes(&self) -> u64 {
        self.table_bytes().max(self.table_bytes_min())
    }

    /// Whether writes are refused, because of the disk or of the shard's size.
    pub fn is_full(&self) -> bool {
        self.is_disk_full() || self.size().1 >= self.bytes_max()
    }

    /// The bytes of tables from which the shard refuses writes other than deletes.
    pub fn bytes_max(&self) -> u64 {
        let limits = self.home.options.limits;
        limits.shard_bytes.min(self.share_of(limits.total_bytes))
    }
}
