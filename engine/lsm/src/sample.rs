//! Picks a random key without scanning all keys, by rejection sampling.
//!
//! Guards: all keys with a value are equally likely. A slot is drawn from all slots that may hold a
//! version, and is accepted only if it holds its key's newest version. Tables whose blocks have
//! very different entry counts cause a slight bias.

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::EntryRef;
use corering_runtime::OnMiss;

use super::file::Table;
use super::memtable::Memtable;
use super::read_state::ReadState;

/// Returns a random number below its argument.
pub type RandomBelow<'a> = dyn FnMut(u64) -> u64 + 'a;

/// A memtable or table to sample from.
enum SampleSource<'a> {
    Memtable(&'a Memtable),
    /// Each block that may contain the keyspace, starting at `first`, counts as `per_block` slots.
    Table {
        table: &'a Table,
        first: usize,
        per_block: u64,
    },
}

/// All slots of a keyspace in a set of shards, each with its snapshot.
pub struct KeySampler<'a> {
    /// Each source with its shard and the cumulative end of its slots.
    sources: Vec<(usize, SampleSource<'a>, u64)>,
    shards: &'a [(&'a ReadState, CommitTs)],
    keyspace: Keyspace,
}

impl<'a> KeySampler<'a> {
    pub fn new(shards: &'a [(&'a ReadState, CommitTs)], keyspace: Keyspace) -> KeySampler<'a> {
        let mut sampler = KeySampler { sources: Vec::new(), shards, keyspace };
        for (shard, (state, at)) in shards.iter().enumerate() {
            for memtable in state.memtables(*at) {
                sampler.push(shard, SampleSource::Memtable(memtable), memtable.slot_count() as u64);
            }
            for table in state.tables.runs().iter().flat_map(|run| run.tables()) {
                let meta = table.meta();
                if !(meta.lower.keyspace..=meta.upper.keyspace).contains(&keyspace) || table.is_gap() {
                    continue;
                }
                let block_for = |keyspace| table.block_for(keyspace, &[], CommitTs::MAX).ok().flatten();
                let first = block_for(keyspace).unwrap_or(0);
                let next = Keyspace(keyspace.0.saturating_add(1));
                let end = block_for(next).map_or(table.block_count(), |last| last + 1);
                let per_block = 2 * meta.entries / table.block_count() as u64 + 1;
                let blocks = end.saturating_sub(first) as u64;
                sampler.push(shard, SampleSource::Table { table, first, per_block }, blocks * per_block);
            }
        }
        sampler
    }

    fn push(&mut self, shard: usize, source: SampleSource<'a>, slots: u64) {
        let end = self.len() + slots;
        self.sources.push((shard, source, end));
    }

    fn len(&self) -> u64 {
        self.sources.last().map_or(0, |(_, _, end)| *end)
    }

    /// Draws up to `tries` slots, and returns the first key that `accepts` accepts.
    pub fn draw(
        &self,
        tries: usize,
        random: &mut RandomBelow<'_>,
        accepts: impl Fn(usize, &EntryRef<'_>) -> bool,
    ) -> Result<Option<&'a [u8]>> {
        if self.len() == 0 {
            return Ok(None);
        }
        for _ in 0..tries {
            let slot = random(self.len());
            let index = self.sources.partition_point(|(_, _, end)| *end <= slot);
            let begin = index.checked_sub(1).map_or(0, |before| self.sources[before].2);
            let (shard, source, _) = &self.sources[index];
            let Some(found) = source.version_at(slot - begin)? else { continue };
            let (state, at) = self.shards[*shard];
            if found.keyspace == self.keyspace
                && state.version(found.keyspace, found.key, at)? == Some(found.ts)
                && accepts(*shard, &found)
            {
                return Ok(Some(found.key));
            }
        }
        Ok(None)
    }
}

impl<'a> SampleSource<'a> {
    fn version_at(&self, slot: u64) -> Result<Option<EntryRef<'a>>> {
        match *self {
            SampleSource::Memtable(memtable) => Ok(memtable.newest_at(slot as usize)),
            SampleSource::Table { table, first, per_block } => {
                let (number, entry) = (first + (slot / per_block) as usize, (slot % per_block) as usize);
                Ok(table.block_at(table.block_handle(number)?, number, OnMiss::Wait)?.entry(entry))
            }
        }
    }
}
