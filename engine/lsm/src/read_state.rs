//! A consistent set of a shard's memtables and SSTables (RocksDB's SuperVersion).
//!
//! Guards: it is immutable. A reader takes the current one, and everything borrowed from it stays
//! valid while the reader holds it, across seals, flushes and compactions.

use std::collections::BTreeSet;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::table_index::BlockHandle;
use corering_runtime::{ColdRange, OnMiss};

use super::file::{ReadPurpose, Table};
use super::mem_cursor::MemCursor;
use super::memtable::Memtable;
use super::merge::Positioned;
use super::range::Range;
use super::range_tombstones::RangeTombstones;
use super::source::{Cursor, Source};
use super::table_cursor::RunCursor;
use super::table_set::TableSet;
use super::{Lookup, MissPolicy, Scratch};

/// The sources of a shard, newest first: the active memtable, sealed memtables, and SSTables. All
/// memtables use the same hash seed.
#[derive(Clone)]
pub struct ReadState {
    pub active: Arc<Memtable>,
    /// Newest first.
    pub sealed: Vec<Arc<Memtable>>,
    pub tables: Arc<TableSet>,
    /// The range tombstones of all these sources.
    pub range_tombstones: RangeTombstones,
}

impl ReadState {
    /// The newest version of the key at or before `at`, from any source.
    #[inline(always)]
    pub fn get(&self, keyspace: Keyspace, key: &[u8], at: CommitTs) -> Result<Lookup<'_>> {
        self.look_up(keyspace, key, at, OnMiss::Wait)
    }

    /// Same as [`ReadState::get`], with a choice of what a miss does.
    #[inline(always)]
    pub fn look_up<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        miss: impl Into<MissPolicy<'a>>,
    ) -> Result<Lookup<'a>> {
        self.find(keyspace, key, at, |hash| self.get_older_value(keyspace, key, hash, at, miss.into()))
    }

    /// Like [`ReadState::look_up`], but returns the reference in place of a large value; see
    /// [`ValueTables`](super::value_tables::ValueTables).
    #[inline(always)]
    pub fn get_stored<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        miss: impl Into<MissPolicy<'a>>,
    ) -> Result<Lookup<'a>> {
        self.find(keyspace, key, at, |hash| self.get_older(keyspace, key, hash, at, miss.into()))
    }

    /// Continues a [`ReadState::get_stored`] of the same key that stopped at `cold`, without repeating
    /// its searches. Both must see all commits of the tables.
    pub fn resume_get<'a>(
        &'a self,
        cold: &ColdRange,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        let mut tables = self.tables.runs().iter().flat_map(|run| run.tables_of(keyspace, key));
        if let Some((table, (number, bytes))) = tables.find_map(|table| Some((table, cold.block_in(&table.map)?)))
            && let block = (BlockHandle { at: bytes.start as u64, len: bytes.len() as u32 }, number)
            && let Ok(found) = table.get_at(block, keyspace, key, Table::hash(keyspace, key), at, miss)
            && found != Lookup::Missing
        {
            return Ok(self.range_tombstones.apply(keyspace, key, at, found));
        }
        self.get_stored(keyspace, key, at, miss)
    }

    /// The commit of the key's newest version at or before `at`. It reads no large value.
    pub fn version(&self, keyspace: Keyspace, key: &[u8], at: CommitTs) -> Result<Option<CommitTs>> {
        Ok(self.get_stored(keyspace, key, at, Scratch::default().policy(OnMiss::Wait))?.version())
    }

    /// The key's hash in the memtables.
    #[inline]
    pub(super) fn hash(&self, keyspace: Keyspace, key: &[u8]) -> u64 {
        debug_assert!(
            self.sealed.iter().all(|table| table.hash_seed() == self.active.hash_seed()),
            "all memtables use the same hash seed"
        );
        self.active.hash(keyspace, key)
    }

    /// Looks in the active memtable, and then calls `older` with that hash.
    #[inline(always)]
    fn find<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        older: impl FnOnce(u64) -> Result<Lookup<'a>>,
    ) -> Result<Lookup<'a>> {
        let hash = self.hash(keyspace, key);
        match self.active.get_hashed(keyspace, key, hash, at) {
            Lookup::Missing => older(hash),
            found => Ok(self.range_tombstones.apply(keyspace, key, at, found)),
        }
    }

    #[inline(never)]
    fn get_older_value<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        self.tables.values().resolve(keyspace, key, self.get_older(keyspace, key, hash, at, miss)?, miss)
    }

    /// Continues a lookup that missed in the active memtable.
    #[inline(always)]
    fn get_older<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        match self.sealed.is_empty() && self.range_tombstones.is_empty() {
            true => self.tables.get_stored(keyspace, key, at, miss),
            false => self.get_from_all_older(keyspace, key, hash, at, miss),
        }
    }

    #[inline(never)]
    fn get_from_all_older<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        for table in &self.sealed {
            let found = table.get_hashed(keyspace, key, hash, at);
            if found != Lookup::Missing {
                return Ok(self.range_tombstones.apply(keyspace, key, at, found));
            }
        }
        if self.range_tombstones.is_empty() {
            return self.tables.get_stored(keyspace, key, at, miss);
        }
        let found = self.tables.get_stored(keyspace, key, at, miss);
        let found = found.or_else(|_| self.get_undeleted(keyspace, key, at, miss))?;
        Ok(self.range_tombstones.apply(keyspace, key, at, found))
    }

    /// Repeats a lookup in the tables that has failed, without those whose versions of the key a range
    /// tombstone deletes. Damage in them does not matter.
    #[cold]
    pub(super) fn get_undeleted<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        let version = self.range_tombstones.deleted_at(keyspace, key, at);
        let tables = self.tables.runs().iter().flat_map(|run| run.tables_of(keyspace, key));
        for table in tables.filter(|table| table.meta().max_ts >= version) {
            match table.look_up(keyspace, key, Table::hash(keyspace, key), at, miss)? {
                Lookup::Missing => {}
                found => return Ok(found),
            }
        }
        Ok(if version == CommitTs::ZERO { Lookup::Missing } else { Lookup::Deleted { version } })
    }

    /// The newest version of the key, given its [hash](ReadState::hash). Returns `None` if a disk
    /// read may be needed.
    pub(super) fn peek(&self, keyspace: Keyspace, key: &[u8], hash: u64) -> Option<Lookup<'_>> {
        // Every write calls this, usually for a recently written key.
        let newest = self.active.get_hashed(keyspace, key, hash, CommitTs::MAX);
        if newest != Lookup::Missing {
            return Some(self.range_tombstones.apply(keyspace, key, CommitTs::MAX, newest));
        }
        let found = match self.get_in_memory(keyspace, key, hash, CommitTs::MAX) {
            Lookup::Missing if !self.tables.is_empty() => self.tables.peek(keyspace, key)?,
            found => found,
        };
        Some(self.range_tombstones.apply(keyspace, key, CommitTs::MAX, found))
    }

    /// Same as `get`, given that hash, but searches only the memtables, and ignores range tombstones.
    pub(super) fn get_in_memory(&self, keyspace: Keyspace, key: &[u8], hash: u64, at: CommitTs) -> Lookup<'_> {
        let mut found = self.memtables(at).map(|table| table.get_hashed(keyspace, key, hash, at));
        found.find(|found| *found != Lookup::Missing).unwrap_or(Lookup::Missing)
    }

    /// The key's last commit if it is still in a memtable, else zero. Commits that are not yet
    /// visible are always in a memtable.
    pub fn changed_in_memory(&self, keyspace: Keyspace, key: &[u8]) -> CommitTs {
        let last = self.get_in_memory(keyspace, key, self.hash(keyspace, key), CommitTs::MAX);
        let range_deleted = self.range_tombstones.deleted_at(keyspace, key, CommitTs::MAX);
        let range_deleted = self.memtables(range_deleted).next().map(|_| range_deleted);
        last.version().max(range_deleted).unwrap_or(CommitTs::ZERO)
    }

    /// The memtable at index `age`, where 0 is the newest.
    pub(super) fn memtable(&self, age: usize) -> Option<&Memtable> {
        match age.checked_sub(1) {
            None => Some(&self.active),
            Some(sealed) => self.sealed.get(sealed).map(|table| &**table),
        }
    }

    /// Whether a key of `range` has a version, or was deleted, after `since`.
    pub fn changed_since(&self, range: &Range, since: CommitTs) -> Result<bool> {
        if self.range_tombstones.overlaps_after(range, since) {
            return Ok(true);
        }
        for source in self.sources().iter().filter(|source| source.max_ts() > since) {
            let mut cursor = source.cursor()?;
            range.seek_to_start(&mut cursor)?;
            while let Some(position) = cursor.position()
                && range.is_before_end(position.keyspace, position.key())
            {
                // A cursor always stops at a key's newest version.
                if position.ts > since {
                    return Ok(true);
                }
                cursor.step(range.direction)?;
            }
        }
        Ok(false)
    }

    /// Adds the keyspaces among `wanted` that have a version of any key. It visits every key of the
    /// memtables.
    pub fn collect_keyspaces(&self, wanted: std::ops::Range<Keyspace>, found: &mut BTreeSet<Keyspace>) -> Result<()> {
        let in_memory = self.memtables(CommitTs::MAX).flat_map(|table| table.entries_so_far());
        found.extend(in_memory.map(|entry| entry.keyspace).filter(|keyspace| wanted.contains(keyspace)));
        for run in self.tables.runs() {
            let mut cursor = Source::Run(run.clone()).cursor()?;
            cursor.skip_damaged_blocks();
            cursor.seek(wanted.start, &[])?;
            while let Some((keyspace, _)) = cursor.key().filter(|(keyspace, _)| *keyspace < wanted.end) {
                found.insert(keyspace);
                cursor.seek(Keyspace(keyspace.0 + 1), &[])?;
            }
        }
        Ok(())
    }

    /// The sources, newest first.
    fn sources(&self) -> Vec<Source> {
        let runs = self.tables.runs().iter().cloned().map(Source::Run);
        self.memtables(CommitTs::MAX).cloned().map(Source::Memtable).chain(runs).collect()
    }

    /// Calls `add` with a cursor over each source that may have a version at or before `at`, newest
    /// first. An active unordered memtable is skipped if all its versions are later; otherwise the
    /// call fails.
    #[inline]
    pub(super) fn for_each_cursor(&self, at: CommitTs, mut add: impl FnMut(Cursor)) -> Result<()> {
        for table in self.memtables(at) {
            add(Cursor::Mem(MemCursor::new(Arc::clone(table))?));
        }
        for run in self.tables.runs() {
            add(Cursor::Run(RunCursor::new(run.clone(), ReadPurpose::Scan)));
        }
        Ok(())
    }

    /// An upper bound on the calls that [`ReadState::for_each_cursor`] makes.
    #[inline]
    pub(super) fn cursor_count_max(&self) -> usize {
        1 + self.sealed.len() + self.tables.runs().len()
    }

    /// The memtables that may have a version at or before `at`, newest first.
    #[inline]
    pub(super) fn memtables(&self, at: CommitTs) -> impl Iterator<Item = &Arc<Memtable>> {
        let all = std::iter::once(&self.active).chain(&self.sealed);
        all.filter(move |table| table.min_ts() <= at && !table.is_empty())
    }
}
