//! Estimates the live keys and bytes of a range from a sample of its versions.
//!
//! Guards: a sampled version counts only if a point read returns it, so overwritten and deleted
//! values do not. It is weighted by the inverse of its probability (Horvitz and Thompson, 1952).
//! The sample grows fourfold per round until its standard error is small.

use std::ops::Range as Span;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::value::ValueRef;
use corering_format::value_reference::is_reference;

use super::Lookup;
use super::file::{ReadPurpose, Table};
use super::memtable::Memtable;
use super::merge::Direction;
use super::node::Node;
use super::range::Range;
use super::read_state::ReadState;

/// A round of level `n` samples one memtable key in 4^n, as level `n` of a skip list does. This is
/// the densest round. It visits every block, so a scan is cheaper than another round.
const LEVEL_MIN: usize = 2;
/// Memtables are sampled no more sparsely than this.
const MEMTABLE_LEVEL_MAX: usize = 10;
/// The first round has at most about this many samples. A sample is a block or a memtable key.
const FIRST_ROUND_SAMPLES: u64 = 512;
/// A round with this many samples is the last, whatever its error.
const LAST_ROUND_SAMPLES: u64 = 8192;
/// Ranges with fewer keys are scanned, unless the last round finds them among many dead versions.
const SAMPLED_KEYS_MIN: f64 = 2000.0;
/// Entries examined in a sampled block.
const ENTRIES_PER_BLOCK: usize = 4;
/// The accepted relative standard error. It is computed as if samples were independent, which
/// overstates it for samples that are spread evenly.
const ERROR_MAX: f64 = 0.05;

/// Given a shard's index, a key and its visible value, returns the entry's size in bytes, or `None`
/// if it does not count.
pub type Measure<'a> = dyn Fn(usize, &[u8], ValueRef<'_>) -> Result<Option<u64>> + 'a;

/// Returns the approximate keys and bytes of `range` in the shards, each at its snapshot. Returns
/// `None` if the range is so small that it should be scanned. The memtables must be ordered.
pub fn sample_range(
    shards: &[(Arc<ReadState>, CommitTs)],
    range: &Range,
    measure: &Measure<'_>,
) -> Result<Option<(u64, u64)>> {
    let [start, end] = [Direction::Forward, Direction::Reverse].map(|way| range.seek_target(way, range.start(way)));
    let (start, end) = ((start.0, &*start.1), (end.0, &*end.1));
    let (mut memtables, mut tables) = (Vec::new(), Vec::new());
    for (shard, (state, at)) in shards.iter().enumerate() {
        memtables.extend(state.memtables(*at).map(|memtable| (shard, memtable)));
        for table in state.tables.tables() {
            tables.extend(blocks_between(table, start, end)?.map(|blocks| (shard, table, blocks)));
        }
    }
    let blocks: u64 = tables.iter().map(|(.., blocks)| blocks.len() as u64).sum();
    let size = blocks * stride(LEVEL_MIN) as u64 + memtables.iter().map(|(_, table)| table.keys()).sum::<u64>();
    let first = (size / FIRST_ROUND_SAMPLES).checked_ilog(4).map_or(0, |level| level as usize + 1);
    for level in (LEVEL_MIN..=first).rev() {
        let mut round = Round { shards, range, measure, draws: 0, samples: 0, totals: Default::default() };
        for (shard, memtable) in &memtables {
            round.sample_memtable(*shard, memtable, start, end, level.min(MEMTABLE_LEVEL_MAX))?;
        }
        for (shard, table, blocks) in &tables {
            round.sample_table(*shard, table, blocks.clone(), stride(level - LEVEL_MIN))?;
        }
        let [keys, bytes] = round.totals;
        // Keys that no sample hit add no variance, so assume that one more was nearly hit.
        let keys = Total { variance: keys.variance + (stride(level) as f64).powi(2), ..keys };
        if (keys.sum >= SAMPLED_KEYS_MIN && keys.is_precise() && bytes.is_precise())
            || round.samples >= LAST_ROUND_SAMPLES
        {
            return Ok(Some((keys.sum.round() as u64, bytes.sum.round() as u64)));
        }
    }
    Ok(None)
}

fn stride(level: usize) -> usize {
    1 << (2 * level)
}

type FullKey<'a> = (Keyspace, &'a [u8]);

/// The blocks of a table that may hold keys from `start` to `end`.
fn blocks_between(table: &Table, start: FullKey<'_>, end: FullKey<'_>) -> Result<Option<Span<usize>>> {
    if table.is_gap() || table.meta().lower.cmp_key(end.0, end.1).is_gt() {
        return Ok(None);
    }
    let last = table.block_for(end.0, end.1, CommitTs::MAX)?.unwrap_or(table.block_count() - 1);
    Ok(table.block_for(start.0, start.1, CommitTs::MAX)?.map(|first| first..last + 1))
}

/// An estimated sum.
#[derive(Clone, Copy, Default)]
struct Total {
    sum: f64,
    variance: f64,
}

impl Total {
    fn is_precise(self) -> bool {
        self.variance.sqrt() <= ERROR_MAX * self.sum
    }
}

/// One sample of all sources.
struct Round<'a> {
    shards: &'a [(Arc<ReadState>, CommitTs)],
    range: &'a Range,
    measure: &'a Measure<'a>,
    draws: u64,
    samples: u64,
    /// Keys and bytes.
    totals: [Total; 2],
}

impl Round<'_> {
    /// A pseudo-random number below `bound`. The sequence is fixed, so unchanged data gives the
    /// same estimate.
    fn draw(&mut self, bound: usize) -> usize {
        self.draws += 1;
        (xxhash_rust::xxh3::xxh3_64(&self.draws.to_le_bytes()) % bound as u64) as usize
    }

    /// Adds a sample of keys and bytes that stands for `weight` samples.
    fn add(&mut self, sample: [f64; 2], weight: f64) {
        self.samples += 1;
        for (total, amount) in self.totals.iter_mut().zip(sample) {
            total.sum += weight * amount;
            total.variance += (weight * amount).powi(2);
        }
    }

    /// The keys and bytes that a version contributes. Keys lost to damage contribute nothing, as
    /// in a scan.
    fn size_of(&self, shard: usize, (keyspace, key): FullKey<'_>, version: CommitTs) -> Result<[f64; 2]> {
        if !self.range.contains(keyspace, key) {
            return Ok([0.0; 2]);
        }
        let (state, at) = &self.shards[shard];
        let bytes = match state.get(keyspace, key, *at) {
            Ok(Lookup::Found(value)) if value.version == version => (self.measure)(shard, key, value)?,
            Ok(_) | Err(Error::Corrupt { .. }) => None,
            Err(error) => return Err(error),
        };
        Ok(bytes.map_or([0.0; 2], |bytes| [1.0, bytes as f64]))
    }

    fn add_node(&mut self, shard: usize, node: Node<'_>, weight: usize) -> Result<()> {
        let size = match node.version_at(self.shards[shard].1) {
            Some(version) => self.size_of(shard, node.full_key(), version.ts())?,
            None => [0.0; 2],
        };
        self.add(size, weight as f64);
        Ok(())
    }

    fn sample_memtable(
        &mut self,
        shard: usize,
        memtable: &Memtable,
        start: FullKey<'_>,
        end: FullKey<'_>,
        level: usize,
    ) -> Result<()> {
        if let Some(list) = memtable.skiplist() {
            let nodes = std::iter::successors(list.last_before(level, start).next(level), |node| node.next(level));
            let mut nodes = nodes.take_while(|node| node.full_key() < end);
            return nodes.try_for_each(|node| self.add_node(shard, node, stride(level)));
        }
        let sorted = memtable.sorted_keys();
        for stratum in strata(sorted.seek(start.0, start.1)..sorted.seek(end.0, end.1), stride(level)) {
            if let Some(node) = sorted.get(stratum.start + self.draw(stratum.len())) {
                self.add_node(shard, node, stratum.len())?;
            }
        }
        Ok(())
    }

    /// Samples two in every `stride` blocks. One is drawn by length, so that rare large values are
    /// found, and one uniformly, so that those do not crowd out the small ones.
    fn sample_table(&mut self, shard: usize, table: &Table, blocks: Span<usize>, stride: usize) -> Result<()> {
        for (stratum, by_length) in strata(blocks, stride).flat_map(|blocks| [(blocks.clone(), false), (blocks, true)])
        {
            let (number, expected_draws) = self.draw_block(table, stratum, by_length)?;
            let block = match table.block_for_iteration(table.block_handle(number)?, number, ReadPurpose::Background) {
                Err(Error::Corrupt { .. }) => continue,
                block => block?,
            };
            let block = block.block();
            let mut sample = [0.0; 2];
            for entries in strata(0..block.count(), block.count().div_ceil(ENTRIES_PER_BLOCK).max(1)) {
                // A large value counts where it is stored.
                let entry = block.entry(entries.start + self.draw(entries.len()));
                let Some(entry) = entry.filter(|entry| !is_reference(&entry.op)) else { continue };
                let size = self.size_of(shard, (entry.keyspace, entry.key), entry.ts)?;
                sample.iter_mut().zip(size).for_each(|(sum, amount)| *sum += amount * entries.len() as f64);
            }
            self.add(sample, expected_draws.recip());
        }
        Ok(())
    }

    /// Draws one of the blocks. Returns it with the sum of its probabilities in both kinds of draw.
    fn draw_block(&mut self, table: &Table, blocks: Span<usize>, by_length: bool) -> Result<(usize, f64)> {
        let offset = |number: usize| -> Result<usize> {
            let is_end = number == table.block_count();
            Ok(if is_end { table.footer().data_len } else { table.block_handle(number)?.at } as usize)
        };
        let start = offset(blocks.start)?;
        let len = offset(blocks.end)?.saturating_sub(start).max(1);
        let mut number = blocks.start;
        if by_length {
            let (byte, mut end) = (start + self.draw(len), blocks.end);
            while end - number > 1 {
                let middle = number.midpoint(end);
                if offset(middle)? <= byte { number = middle } else { end = middle }
            }
        } else {
            number += self.draw(blocks.len());
        }
        let share = offset(number + 1)?.saturating_sub(offset(number)?) as f64 / len as f64;
        Ok((number, share + (blocks.len() as f64).recip()))
    }
}

/// Splits a span into parts of `len`. The last may be shorter.
fn strata(span: Span<usize>, len: usize) -> impl Iterator<Item = Span<usize>> {
    span.clone().step_by(len).map(move |start| start..span.end.min(start + len))
}
