//! Point lookups that leave the block cache alone while it is overfull.
//!
//! Nothing is evicted from under a reader, so one operation that reads many blocks would keep them all.
//! Its lookups therefore bring a [`Scratch`], which owns their blocks once the cache has no more room.
//!
//! Guards: the result is that of the ordinary lookup.

use std::cell::OnceCell;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::BlockRef;
use corering_format::compressed::{DecompressedBlock, VerifiedBlock};
use corering_runtime::OnMiss;

use super::Lookup;
use super::file::Table;
use super::read_state::ReadState;

/// Space for the blocks of one lookup: that of the key, and that of a large value.
#[derive(Default)]
pub struct Scratch([OnceCell<DecompressedBlock>; 2]);

impl Scratch {
    /// Keeps a block of `table`. If this has no room, the block cache does.
    pub(super) fn keep<'a>(&'a self, table: &'a Table, number: usize, block: VerifiedBlock<'a>) -> BlockRef<'a> {
        match (block, self.0.iter().find(|slot| slot.get().is_none())) {
            (VerifiedBlock::InPlace(block), _) => block,
            (VerifiedBlock::Owned(block), Some(slot)) => slot.get_or_init(|| block).block(),
            (VerifiedBlock::Owned(block), None) => table.cache().put(number, block).block(),
        }
    }
}

impl ReadState {
    /// Like [`ReadState::look_up`].
    #[inline]
    pub fn look_up_in<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        on_miss: OnMiss,
        scratch: &'a Scratch,
    ) -> Result<Lookup<'a>> {
        self.find(keyspace, key, at, |hash| match self.is_cache_overfull() {
            false => self.get_older_value(keyspace, key, hash, at, on_miss),
            true => {
                let found = self.get_uncached(keyspace, key, at, on_miss, scratch)?;
                self.tables.values().resolve_in(keyspace, key, found, on_miss, scratch)
            }
        })
    }

    /// Like [`ReadState::get_stored`], and waits for the disk.
    #[inline]
    pub fn get_stored_in<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        scratch: &'a Scratch,
    ) -> Result<Lookup<'a>> {
        self.find(keyspace, key, at, |hash| match self.is_cache_overfull() {
            false => self.get_older(keyspace, key, hash, at, OnMiss::Wait),
            true => self.get_uncached(keyspace, key, at, OnMiss::Wait, scratch),
        })
    }

    #[inline]
    fn is_cache_overfull(&self) -> bool {
        let first = self.tables.runs().first().and_then(|run| run.tables().first());
        first.is_some_and(|table| table.cache().is_overfull())
    }

    #[cold]
    fn get_uncached<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        on_miss: OnMiss,
        scratch: &'a Scratch,
    ) -> Result<Lookup<'a>> {
        let mut found = self.get_in_memory(keyspace, key, self.hash(keyspace, key), at);
        let mut tables = self.tables.runs().iter().flat_map(|run| run.tables_of(keyspace, key));
        while found == Lookup::Missing
            && let Some(table) = tables.next()
        {
            // The ordinary lookup decides whether an error matters.
            let Ok(in_table) = table.get_uncached(keyspace, key, at, on_miss, scratch) else {
                return self.get_stored(keyspace, key, at, on_miss);
            };
            found = in_table;
        }
        Ok(self.range_tombstones.apply(keyspace, key, at, found))
    }
}

impl Table {
    fn get_uncached<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        on_miss: OnMiss,
        scratch: &'a Scratch,
    ) -> Result<Lookup<'a>> {
        let hash = Table::hash(keyspace, key);
        if at < self.meta().min_ts || !self.filter_admits(hash, on_miss)? {
            return Ok(Lookup::Missing);
        }
        let number = self.search(keyspace, key, at)?;
        let Some(handle) = self.found_handle(number)? else { return Ok(Lookup::Missing) };
        let (block, damaged) =
            (self.block_uncached(handle, number, on_miss)?, |damage| self.damaged(handle.at, damage));
        if block.block().find(keyspace, key, hash, at).map_err(damaged)?.is_none() {
            return Ok(Lookup::Missing);
        }
        let found = scratch.keep(self, number, block).find(keyspace, key, hash, at).map_err(damaged)?;
        Ok(found.map_or(Lookup::Missing, |entry| Lookup::from_op(entry.ts, entry.op)))
    }
}
