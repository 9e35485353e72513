//! The numbers of dropped keyspaces, to which no shard accepts a write.
//!
//! Guards: the set changes only in a commit that holds all shards, so no write lands in a keyspace
//! after the range delete that dropped it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use corering_base::error::{Error, Result};
use corering_base::ids::Keyspace;
use corering_base::ring::Ring;
use corering_format::block::Op;
use corering_format::catalog::{CATALOG, parse_number_key};
use corering_format::record::OpRef;

use super::recover::OfflineShard;

/// One bit for each keyspace. All shards share it.
pub struct DroppedKeyspaces {
    any: AtomicBool,
    bits: Box<[AtomicU64]>,
}

impl Default for DroppedKeyspaces {
    fn default() -> DroppedKeyspaces {
        DroppedKeyspaces { any: AtomicBool::new(false), bits: (0..=u16::MAX / 64).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl DroppedKeyspaces {
    fn bit(&self, keyspace: Keyspace) -> (&AtomicU64, u64) {
        (&self.bits[usize::from(keyspace.0 / 64)], 1 << (keyspace.0 % 64))
    }

    /// Follows a write to the catalog.
    pub(super) fn record(&self, key: &[u8], value: &[u8]) {
        let Some(keyspace) = parse_number_key(key) else { return };
        let (word, bit) = self.bit(keyspace);
        if value.is_empty() {
            self.any.store(true, Ordering::Relaxed);
            word.fetch_or(bit, Ordering::Relaxed);
        } else {
            word.fetch_and(!bit, Ordering::Relaxed);
        }
    }

    pub fn check(&self, keyspace: Keyspace) -> Result<()> {
        let (word, bit) = self.bit(keyspace);
        if word.load(Ordering::Relaxed) & bit == 0 {
            return Ok(());
        }
        Err(Error::invalid(format!("keyspace {} was dropped; open it again by its name", keyspace.0)))
    }

    /// Refuses puts to dropped keyspaces. Deletes are harmless, and the engine issues some itself.
    #[inline(always)]
    pub(super) fn check_writes<'a>(&self, ops: impl Iterator<Item = OpRef<'a>>) -> Result<()> {
        if self.any.load(Ordering::Relaxed) { self.check_each(ops) } else { Ok(()) }
    }

    #[inline(never)]
    fn check_each<'a>(&self, ops: impl Iterator<Item = OpRef<'a>>) -> Result<()> {
        ops.filter(|op| op.change != Op::Delete).try_for_each(|op| self.check(op.keyspace))
    }
}

impl OfflineShard {
    /// Adds the dropped keyspaces that this shard's part of the catalog lists.
    pub(super) fn load_dropped_keyspaces(&self, ring: &Ring, dropped: &DroppedKeyspaces) -> Result<()> {
        self.internal_entries(CATALOG, ring)?.iter().for_each(|(key, entry)| dropped.record(key, &entry.value));
        Ok(())
    }
}
