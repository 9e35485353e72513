//! Gaps: key ranges lost with a damaged block, and the small gap tables that represent them after
//! the rest of the SSTable is compacted.
//!
//! Guards: reading a key in a gap fails until a newer table or memtable has the key; it never
//! returns an older value. Keys outside the gap are compacted as usual, and so are keys inside it
//! that the damaged table's bloom filter excludes. The gap keeps that filter.
//! A gap table has no entries and one unreadable block, so readers fail there just as they did at
//! the damaged block.

use std::fmt;
use std::ops::Bound;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::bloom;
use corering_format::bloom::{BloomBuilder, BloomRef};
use corering_format::lost_keys::LostKeys;
use corering_format::manifest::{KeyBound, TableMeta, TableRole};
use corering_format::range_tombstone::{RANGE_TOMBSTONES, RangeTombstone};
use corering_format::table_index::{BlockHandle, IndexBuilder};
use corering_runtime::{Executor, Fs};

use super::file::{Table, TableIdentity};
use super::lost_keys::lost_keys_of;
use super::merge::Direction;
use super::range::Range;
use super::range_tombstones::RangeTombstones;
use super::table_set::Run;
use super::writer::write_parts;

/// Enough keys to set every bit of a bloom filter with one group.
const FILTER_KEYS: u64 = 4096;
const SHOWN_KEY_LEN: usize = 256;

/// The table that held the lost keys. Its bloom filter shows which keys it may have had; without a
/// table, any key may be lost.
#[derive(Clone, Default)]
pub struct SourceTable(Option<Arc<Table>>);

impl SourceTable {
    pub fn path(&self) -> Option<&Path> {
        self.0.as_ref().map(|table| table.path())
    }

    /// Fails if it is damaged, because [`Gap::covers`] may then have covered intact keys.
    fn filter(&self) -> Result<Option<BloomRef<'_>>> {
        self.0.as_ref().map(|table| table.intact_filter()).transpose()
    }

    fn is_same_table(&self, other: &SourceTable) -> bool {
        self.0.as_ref().zip(other.0.as_ref()).is_some_and(|(one, other)| one.is_same_file(other))
    }

    /// Encodes this table's lost keys as the block of a gap table.
    async fn gap_block(&self, executor: &dyn Executor) -> Result<Vec<u8>> {
        let lost = match &self.0 {
            Some(table) => lost_keys_of(executor, table).await?,
            None => None,
        };
        Ok(LostKeys::encode(lost.as_ref()))
    }
}

impl PartialEq for SourceTable {
    fn eq(&self, other: &SourceTable) -> bool {
        match (&self.0, &other.0) {
            (Some(one), Some(other)) => Arc::ptr_eq(one, other) || one.filter() == other.filter(),
            (one, other) => one.is_none() && other.is_none(),
        }
    }
}

impl Eq for SourceTable {}

impl fmt::Debug for SourceTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SourceTable").field(&self.0.as_ref().map(|table| table.path())).finish()
    }
}

/// The lost keys of one table, from `lower` to `upper` inclusive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Gap {
    pub lower: (Keyspace, Vec<u8>),
    pub upper: (Keyspace, Vec<u8>),
    /// An upper bound on the versions in the gap.
    pub newest: CommitTs,
    /// The newest versions of the last key were lost, so its remaining versions in the same source
    /// are stale.
    pub has_newest: bool,
    pub source: SourceTable,
}

impl Gap {
    /// The gap of an unreadable block, taken from the table's index. `None` if the block has only
    /// older versions of a key that starts in an earlier block.
    pub fn from_block(table: &Arc<Table>, number: usize) -> Result<Option<Gap>> {
        let mut gap = Gap::of_all_versions(table, number)?;
        if number > 0 {
            gap.lower = successor(gap.lower);
        }
        Ok((gap.lower <= gap.upper).then_some(gap))
    }

    /// Also covers the last key of the block before, whose older versions may be in this one.
    pub(super) fn of_all_versions(table: &Arc<Table>, number: usize) -> Result<Gap> {
        let last = |number| table.index_entry(number).map(|(_, (keyspace, key, _))| (keyspace, key.to_vec()));
        let meta = table.meta();
        let lower = match number.checked_sub(1) {
            Some(before) => last(before)?,
            None => (meta.lower.keyspace, meta.lower.prefix().to_vec()),
        };
        let upper = last(number)?;
        let source = SourceTable(Some(Arc::clone(table)));
        Ok(Gap { lower, upper, newest: meta.max_ts, has_newest: true, source })
    }

    /// The gap of a key whose older versions are unreadable.
    pub(super) fn from_older_versions(table: &Arc<Table>, key: (Keyspace, Vec<u8>)) -> Gap {
        let source = SourceTable(Some(Arc::clone(table)));
        Gap { lower: key.clone(), upper: key, newest: table.meta().max_ts, has_newest: false, source }
    }

    /// The gap of one version whose value is unreadable. `table` has that value, if any has.
    pub(super) fn from_value(table: Option<&Arc<Table>>, key: (Keyspace, Vec<u8>), version: CommitTs) -> Gap {
        let source = SourceTable(table.cloned());
        Gap { lower: key.clone(), upper: key, newest: version, has_newest: true, source }
    }

    /// Whether range tombstones were lost. They share no block with other keys.
    pub fn has_range_tombstones(&self) -> bool {
        self.upper.0 == RANGE_TOMBSTONES
    }

    /// Whether no reader misses these keys, because range deletes cover all of them.
    pub(super) fn is_deleted(&self, tombstones: &RangeTombstones, oldest_reader: CommitTs) -> bool {
        let bounds = [&self.lower, &self.upper].map(|(keyspace, key)| (*keyspace, &key[..]));
        tombstones.deletes_all(bounds, self.newest, oldest_reader)
    }

    /// Whether the key may be lost, so that older sources must not be used for it.
    pub fn covers(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        (self.lower.0, &self.lower.1[..]) <= (keyspace, key)
            && (keyspace, key) <= (self.upper.0, &self.upper.1[..])
            && self.source.0.as_ref().is_none_or(|table| table.may_hold(bloom::hash(keyspace, key)))
    }

    /// Whether the versions of the key that remain in the gap's own source are stale.
    pub(super) fn lost_newest_of(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.has_newest && (self.upper.0, &self.upper.1[..]) == (keyspace, key)
    }

    /// The keys of `range` that are in the gap, if any.
    pub(super) fn within(&self, range: &Range) -> Option<RangeTombstone> {
        let bound = |direction, (keyspace, key): &(Keyspace, Vec<u8>)| {
            let own = if *keyspace == range.keyspace { Bound::Included(&key[..]) } else { Bound::Unbounded };
            range.clamp(direction, own).map(<[u8]>::to_vec)
        };
        let (lower, upper) = (bound(Direction::Forward, &self.lower), bound(Direction::Reverse, &self.upper));
        RangeTombstone::new(range.keyspace, lower.as_ref(), upper.as_ref())
            .filter(|_| (self.lower.0..=self.upper.0).contains(&range.keyspace))
    }

    /// The error of a scan that reaches the gap.
    pub(super) fn error(&self) -> Error {
        let path = self.source.0.as_ref().map_or(Path::new(""), |table| table.path());
        lost_keys_error(path, &self.lower.1, &self.upper.1)
    }

    /// The part up to and including the key; `None` if the gap starts after it.
    pub fn up_to(mut self, keyspace: Keyspace, key: &[u8]) -> Option<Gap> {
        if (self.lower.0, &self.lower.1[..]) > (keyspace, key) {
            return None;
        }
        if (self.upper.0, &self.upper.1[..]) > (keyspace, key) {
            self.upper = (keyspace, key.to_vec());
        }
        Some(self)
    }

    /// The part after the key; `None` if the gap ends at or before it.
    pub fn after(mut self, keyspace: Keyspace, key: &[u8]) -> Option<Gap> {
        if (self.lower.0, &self.lower.1[..]) <= (keyspace, key) {
            self.lower = successor((keyspace, key.to_vec()));
        }
        (self.lower <= self.upper).then_some(self)
    }

    /// Whether the gaps overlap or are adjacent. `other` must not start before `self`.
    fn touches(&self, other: &Gap) -> bool {
        let (keyspace, key) = &other.lower;
        other.lower <= self.upper || (*keyspace == self.upper.0 && key.strip_suffix(&[0]) == Some(&self.upper.1[..]))
    }
}

/// The error of whatever needs all the keys from `first` to `last`, which a table has lost.
pub fn lost_keys_error(table: &Path, first: &[u8], last: &[u8]) -> Error {
    Error::corrupt(table, 0, describe_lost_keys(first, last) + "; write or delete them, then compact")
}

pub fn describe_lost_keys(first: &[u8], last: &[u8]) -> String {
    let [first, last] = [first, last].map(|key| key[..key.len().min(SHOWN_KEY_LEN)].escape_ascii());
    format!("keys from \"{first}\" to \"{last}\" were lost with a damaged block")
}

fn successor((keyspace, mut key): (Keyspace, Vec<u8>)) -> (Keyspace, Vec<u8>) {
    key.push(0);
    (keyspace, key)
}

/// Coalesces gaps. Gaps of different tables stay separate, because each has its own bloom filter.
pub fn coalesce_gaps(mut gaps: Vec<Gap>) -> Vec<Gap> {
    gaps.sort_by(|one, other| one.lower.cmp(&other.lower));
    let mut coalesced: Vec<Gap> = Vec::new();
    for gap in gaps {
        let is_alike =
            |other: &Gap| other.source == gap.source && other.has_range_tombstones() == gap.has_range_tombstones();
        match coalesced.iter_mut().rev().find(|other| other.touches(&gap) && is_alike(other)) {
            Some(other) => {
                other.newest = other.newest.max(gap.newest);
                if gap.upper > other.upper {
                    other.upper = gap.upper;
                }
            }
            None => coalesced.push(gap),
        }
    }
    coalesced
}

/// Groups gap tables into sorted runs without overlap.
pub fn gap_runs(mut tables: Vec<Arc<Table>>) -> Vec<Run> {
    fn lower_bound(table: &Table) -> (Keyspace, &[u8]) {
        (table.meta().lower.keyspace, table.meta().lower.prefix())
    }
    fn upper_bound(table: &Table) -> (Keyspace, &[u8]) {
        (table.meta().upper.keyspace, table.meta().upper.prefix())
    }
    tables.sort_by(|one, other| lower_bound(one).cmp(&lower_bound(other)));
    let mut runs: Vec<Vec<Arc<Table>>> = Vec::new();
    for table in tables {
        // If adjacent tables share a boundary key, or their bounds allow that, readers check both.
        match runs.iter_mut().find(|run| run.last().is_some_and(|last| upper_bound(last) <= lower_bound(&table))) {
            Some(run) => run.push(table),
            None => runs.push(vec![table]),
        }
    }
    runs.into_iter().map(Run::new).collect()
}

/// Writes the gap table of a gap.
pub async fn write_gap(
    executor: Rc<dyn Executor>,
    fs: &dyn Fs,
    dir: &Path,
    identity: TableIdentity,
    ring_version: u64,
    gap: &Gap,
) -> Result<TableMeta> {
    let block = gap.source.gap_block(&*executor).await?;
    write_with_block(executor, fs, dir, identity, ring_version, gap, &block).await
}

/// Writes a table for each gap. A damaged table is read once, however many gaps it has.
pub async fn write_gaps(
    executor: &Rc<dyn Executor>,
    fs: &dyn Fs,
    dir: &Path,
    next_identity: &mut dyn FnMut() -> TableIdentity,
    ring_version: u64,
    gaps: &[Gap],
) -> Result<Vec<TableMeta>> {
    let mut blocks: Vec<(&SourceTable, Vec<u8>)> = Vec::new();
    let mut written = Vec::with_capacity(gaps.len());
    for gap in gaps {
        let at = blocks.iter().position(|(source, _)| source.is_same_table(&gap.source)).unwrap_or(blocks.len());
        if at == blocks.len() {
            blocks.push((&gap.source, gap.source.gap_block(&**executor).await?));
        }
        let (executor, block) = (Rc::clone(executor), &blocks[at].1);
        written.push(write_with_block(executor, fs, dir, next_identity(), ring_version, gap, block).await?);
        // The block of a gap table is cheap to read again.
        if gap.source.0.as_ref().is_none_or(|table| table.is_gap()) {
            blocks.pop();
        }
    }
    Ok(written)
}

async fn write_with_block(
    executor: Rc<dyn Executor>,
    fs: &dyn Fs,
    dir: &Path,
    identity: TableIdentity,
    ring_version: u64,
    gap: &Gap,
    block: &[u8],
) -> Result<TableMeta> {
    let TableIdentity { db_id, id, .. } = identity;
    let mut index = IndexBuilder::default();
    index.push(BlockHandle { at: 0, len: block.len() as u32 }, (gap.upper.0, &gap.upper.1, CommitTs::ZERO));
    let filter = match gap.source.filter()? {
        Some(filter) => BloomBuilder::copy_of(filter, db_id, id),
        None => {
            let mut filter = BloomBuilder::new(1, db_id, id);
            let hashes: Vec<u64> = (0..FILTER_KEYS).map(|key| bloom::hash(Keyspace(0), &key.to_le_bytes())).collect();
            filter.add(&hashes);
            filter
        }
    };
    let meta = TableMeta {
        id,
        role: TableRole::Keys,
        bytes: 0,
        entries: 0,
        keys: 0,
        deletes: 0,
        min_ts: CommitTs::ZERO,
        max_ts: gap.newest,
        ring_version,
        lower: KeyBound::new(gap.lower.0, &gap.lower.1),
        upper: KeyBound::new(gap.upper.0, &gap.upper.1),
    };
    write_parts(executor, fs, dir, identity, (block, index, filter), meta).await
}

impl Table {
    /// Whether this is a gap table, which represents lost keys.
    pub fn is_gap(&self) -> bool {
        self.meta().entries == 0
    }

    /// Rereads and verifies a block, ignoring earlier results. An error has the block's offset and
    /// the cause.
    pub fn check_block(&self, number: usize) -> std::result::Result<(), (u64, String)> {
        let handle = self.block_handle(number).map_err(|error| (0, error.to_string()))?;
        match self.reread_block(handle, number) {
            Ok(block) => block.block().verify_entries().map_err(|damage| (handle.at, damage.what)),
            Err(Error::Corrupt { what, .. }) => Err((handle.at, what)),
            Err(error) => Err((handle.at, error.to_string())),
        }
    }

    /// The damage that a gap table stands for.
    pub fn lost_keys_error(&self) -> Error {
        lost_keys_error(self.path(), self.meta().lower.prefix(), self.meta().upper.prefix())
    }

    /// The error for a read of a key in this gap table.
    pub(super) fn gap_error(&self) -> Error {
        Error::corrupt(self.path(), 0, format!("the key's block was damaged earlier; {LOST_KEY_ADVICE}"))
    }
}

pub(crate) const LOST_KEY_ADVICE: &str = "rewrite or delete the key, unless a cluster has an intact replica";

#[cfg(test)]
#[path = "gap_tests.rs"]
mod compaction_tests;

#[cfg(test)]
mod tests {
    use super::*;

    fn gap(lower: &str, upper: &str, newest: u64) -> Gap {
        let key = |key: &str| (Keyspace(1), key.as_bytes().to_vec());
        Gap {
            lower: key(lower),
            upper: key(upper),
            newest: CommitTs(newest),
            has_newest: true,
            source: SourceTable::default(),
        }
    }

    #[test]
    fn touching_gaps_are_coalesced() {
        let gaps = vec![gap("m", "p", 1), gap("a", "c", 7), gap("b", "d", 9), gap("d", "e", 2)];
        assert_eq!(coalesce_gaps(gaps), [gap("a", "e", 9), gap("m", "p", 1)]);
    }

    #[test]
    fn a_gap_is_truncated_where_a_compaction_stopped() {
        assert_eq!(gap("b", "d", 1).up_to(Keyspace(1), b"c"), Some(gap("b", "c", 1)));
        assert_eq!(gap("b", "d", 1).up_to(Keyspace(1), b"x"), Some(gap("b", "d", 1)));
        assert_eq!(gap("b", "d", 1).up_to(Keyspace(1), b"a"), None);
    }

    #[test]
    fn later_versions_of_the_last_key_of_a_gap_are_stale() {
        assert!(
            gap("b", "d", 1).lost_newest_of(Keyspace(1), b"d") && !gap("b", "d", 1).lost_newest_of(Keyspace(1), b"b")
        );
        assert!(gap("b", "d", 1).covers(Keyspace(1), b"b") && !gap("b", "d", 1).covers(Keyspace(2), b"c"));
    }
}
