//! Samples keys a block at a time, so that one disk read yields many.
//!
//! Guards: each draw includes every key with the same probability. Keys of one draw are neighbours
//! if they come from an SSTable.

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::{EntryRef, Op};
use corering_runtime::OnMiss;

use super::file::Table;
use super::memtable::Memtable;
use super::read_state::ReadState;
use super::table_set::Run;

/// This many slots of a memtable's hash index count as one block.
const SLOTS_PER_BLOCK: usize = 64;

enum BlockSource<'a> {
    Memtable(&'a Memtable),
    Table { table: &'a Table, first: usize },
}

/// The blocks of one shard that may hold keys of a keyspace.
pub struct BlockSampler<'a> {
    state: &'a ReadState,
    keyspace: Keyspace,
    /// Each source, after the number of blocks that precede it.
    sources: Vec<(usize, BlockSource<'a>)>,
    blocks: usize,
}

impl<'a> BlockSampler<'a> {
    pub fn new(state: &'a ReadState, keyspace: Keyspace) -> BlockSampler<'a> {
        let (mut sources, mut blocks) = (Vec::new(), 0);
        for memtable in state.memtables(CommitTs::MAX) {
            sources.push((blocks, BlockSource::Memtable(memtable)));
            blocks += memtable.slot_count().div_ceil(SLOTS_PER_BLOCK);
        }
        for table in state.tables.runs().iter().flat_map(Run::tables) {
            if !(table.meta().lower.keyspace..=table.meta().upper.keyspace).contains(&keyspace) || table.is_gap() {
                continue;
            }
            let block_for = |keyspace| table.block_for(keyspace, &[], CommitTs::MAX).ok().flatten();
            let first = block_for(keyspace).unwrap_or(0);
            let end = block_for(Keyspace(keyspace.0.saturating_add(1))).map_or(table.block_count(), |last| last + 1);
            sources.push((blocks, BlockSource::Table { table, first }));
            blocks += end.saturating_sub(first);
        }
        BlockSampler { state, keyspace, sources, blocks }
    }

    /// Calls `visit` for the values in the block that `random` selects, if `accepts` accepts them and
    /// they are the newest versions of their keys.
    pub fn draw(
        &self,
        random: u64,
        accepts: impl Fn(&EntryRef<'a>) -> bool,
        mut visit: impl FnMut(EntryRef<'a>),
    ) -> Result<()> {
        let Some(block) = (random as usize).checked_rem(self.blocks) else { return Ok(()) };
        let (before, source) = &self.sources[self.sources.partition_point(|(before, _)| *before <= block) - 1];
        let offer = |entry: EntryRef<'a>| {
            if entry.keyspace == self.keyspace
                && entry.op != Op::Delete
                && accepts(&entry)
                && self.state.version(entry.keyspace, entry.key, CommitTs::MAX)? == Some(entry.ts)
            {
                visit(entry);
            }
            Ok(())
        };
        match *source {
            BlockSource::Memtable(memtable) => {
                let first = (block - before) * SLOTS_PER_BLOCK;
                (first..first + SLOTS_PER_BLOCK).filter_map(|slot| memtable.newest_at(slot)).try_for_each(offer)
            }
            BlockSource::Table { table, first } => {
                let number = first + block - before;
                let block = table.block_at(table.block_handle(number)?, number, OnMiss::Wait)?;
                (0..block.count()).filter_map(|index| block.entry(index)).try_for_each(offer)
            }
        }
    }
}
