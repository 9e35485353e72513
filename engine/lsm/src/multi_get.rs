//! Multi-get: prefetches for several keys of any shards, so that cache misses and disk reads
//! overlap.
//!
//! Guards: nothing; each lookup returns what it would have returned alone.

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::prefetch::prefetch;
use corering_runtime::OnMiss;

use super::Lookup;
use super::block_reads::prefetch_block_header;
use super::file::Table;
use super::node::Node;
use super::read_state::ReadState;
use super::scratch::MissPolicy;

/// Keys per multi-get batch: about the number of cache misses that a CPU keeps in flight.
pub const TOGETHER: usize = 16;

/// Number of memtables to prefetch from, newest first.
const PREFETCHED_MEMTABLES: u8 = 2;

/// A lookup of a key at a snapshot that is about to run.
pub struct PendingGet<'a> {
    pub state: &'a ReadState,
    keyspace: Keyspace,
    pub key: &'a [u8],
    at: CommitTs,
    hash: u64,
    location: KeyLocation<'a>,
}

/// The most likely location of a key.
#[derive(Clone, Copy)]
enum KeyLocation<'a> {
    Unknown,
    /// The index of the memtable, and the key's node in it.
    InMemory(u8, Node<'a>),
    /// If any table has the key, its newest version is in this block.
    InTable(&'a Table, u32),
    /// No newer table has the key, and this one's row index probably does.
    Indexed(&'a Table),
    /// The key bounds or bloom filters of all tables exclude the key.
    InNoTable,
}

impl<'a> PendingGet<'a> {
    #[inline]
    pub fn new(state: &'a ReadState, keyspace: Keyspace, key: &'a [u8], at: CommitTs) -> PendingGet<'a> {
        let hash = state.hash(keyspace, key);
        PendingGet { state, keyspace, key, at, hash, location: KeyLocation::Unknown }
    }

    /// Same as [`ReadState::get`].
    #[inline]
    pub fn get(&self) -> Result<Lookup<'_>> {
        self.state.tables.values().resolve(self.keyspace, self.key, self.get_stored(OnMiss::Wait.into())?, OnMiss::Wait)
    }

    /// Starts to read the key's value if that is in a value table. Errors are left to the get.
    pub fn prefetch_value(&self, on_miss: OnMiss) {
        if !self.state.tables.values().is_empty()
            && let Ok(Lookup::Found(stored)) = self.get_stored(on_miss.into())
        {
            self.state.tables.values().prefetch(self.keyspace, self.key, stored);
        }
    }

    /// Same as [`ReadState::get_stored`].
    #[inline]
    pub fn get_stored<'s>(&'s self, miss: MissPolicy<'s>) -> Result<Lookup<'s>> {
        if !self.state.range_tombstones.is_empty() {
            return self.get_unless_range_deleted(miss);
        }
        if let KeyLocation::InMemory(0, node) = self.location
            && node.has_key(self.keyspace, self.key)
            && let Some(version) = node.version_at(self.at)
        {
            return Ok(Lookup::from_op(version.ts(), version.op()));
        }
        self.get_older(miss)
    }

    #[inline(never)]
    fn get_unless_range_deleted<'s>(&'s self, miss: MissPolicy<'s>) -> Result<Lookup<'s>> {
        let found =
            self.get_older(miss).or_else(|_| self.state.get_undeleted(self.keyspace, self.key, self.at, miss))?;
        Ok(self.state.range_tombstones.apply(self.keyspace, self.key, self.at, found))
    }

    #[inline(never)]
    fn get_older<'s>(&'s self, miss: MissPolicy<'s>) -> Result<Lookup<'s>> {
        let PendingGet { state, keyspace, key, at, hash, location } = *self;
        let in_memory = state.get_in_memory(keyspace, key, hash, at);
        let found = match location {
            _ if in_memory != Lookup::Missing => in_memory,
            KeyLocation::InNoTable => return Ok(Lookup::Missing),
            KeyLocation::InTable(table, block) => {
                table.get_in_block(block as usize, keyspace, key, Table::hash(keyspace, key), at, miss)?
            }
            KeyLocation::Indexed(table) => {
                table.get_indexed(keyspace, key, Table::hash(keyspace, key), at).unwrap_or(Lookup::Missing)
            }
            KeyLocation::InMemory(..) | KeyLocation::Unknown => Lookup::Missing,
        };
        match found {
            // The key is in another block, has only an older version here, or does not exist.
            Lookup::Missing => state.tables.get_stored(keyspace, key, at, miss),
            found => Ok(found),
        }
    }
}

/// Prefetches the memory and disk blocks that lookups of these keys will touch. Each stage runs for
/// all keys before the next, so that their misses overlap. Takes at most [`TOGETHER`] keys.
#[inline]
pub fn prefetch_keys(keys: &mut [PendingGet<'_>]) {
    let is_unknown = |key: &PendingGet<'_>| matches!(key.location, KeyLocation::Unknown);
    for age in 0..PREFETCHED_MEMTABLES {
        if !keys.iter().any(is_unknown) {
            break;
        }
        for key in keys.iter().filter(|key| is_unknown(key)) {
            if let Some(table) = key.state.memtable(usize::from(age)) {
                table.prefetch_slot(key.hash);
            }
        }
        for key in keys.iter_mut().filter(|key| is_unknown(key)) {
            if let Some(node) = key.state.memtable(usize::from(age)).and_then(|table| table.first_candidate(key.hash)) {
                key.location = KeyLocation::InMemory(age, node);
                prefetch(node.as_ptr().as_ptr());
            }
        }
    }
    let mut needs_tables = false;
    for key in &*keys {
        match key.location {
            // The newest version of an overwritten key is stored apart from its node.
            KeyLocation::InMemory(_, node) => _ = node.newest().inspect(|newest| newest.prefetch()),
            _ => needs_tables |= !key.state.tables.is_empty(),
        }
    }
    if needs_tables {
        prefetch_in_tables(keys);
    }
}

/// The state of one key's search in the SSTables.
struct TableProbe<'k, 'a> {
    lookup: &'k mut PendingGet<'a>,
    hash: u64,
    /// The newest table whose bounds and bloom filter do not exclude the key.
    table: Option<&'a Table>,
    /// More than one table of a run may have the key.
    is_ambiguous: bool,
    /// The block number within `table`.
    block: Option<usize>,
    /// The bytes from the start of that block, if they are in memory.
    block_bytes: Option<&'a [u8]>,
    /// The first entry of the block that may belong to the key.
    entry: Option<usize>,
}

impl<'k, 'a> TableProbe<'k, 'a> {
    fn new(lookup: &'k mut PendingGet<'a>) -> TableProbe<'k, 'a> {
        let hash = Table::hash(lookup.keyspace, lookup.key);
        TableProbe { lookup, hash, table: None, is_ambiguous: false, block: None, block_bytes: None, entry: None }
    }

    fn probe_run(&mut self, run: usize) {
        let PendingGet { state, keyspace, key, .. } = *self.lookup;
        let tables = state.tables.runs().get(run).map_or(&[][..], |run| run.tables_of(keyspace, key));
        self.is_ambiguous |= tables.len() > 1;
        self.table = tables.first().map(|table| &**table);
        self.table.inspect(|table| table.prefetch_filter(self.hash));
    }

    fn location(&self) -> KeyLocation<'a> {
        match (self.table, self.block.map(u32::try_from)) {
            _ if self.is_ambiguous => KeyLocation::Unknown,
            (None, _) => KeyLocation::InNoTable,
            (Some(table), Some(Ok(block))) => KeyLocation::InTable(table, block),
            (Some(_), _) => KeyLocation::Unknown,
        }
    }
}

/// The SSTable stage of `prefetch_keys`, for keys that are in no memtable.
#[inline(never)]
fn prefetch_in_tables(keys: &mut [PendingGet<'_>]) {
    let mut keys: Vec<_> =
        keys.iter_mut().filter(|key| matches!(key.location, KeyLocation::Unknown)).map(TableProbe::new).collect();
    let runs = keys.iter().map(|key| key.lookup.state.tables.runs().len()).max().unwrap_or(0);
    for run in 0..runs {
        keys.iter_mut().filter(|key| key.table.is_none()).for_each(|key| key.probe_run(run));
        for key in &mut keys {
            key.table = key.table.filter(|table| table.may_hold(key.hash));
        }
    }
    for key in &mut keys {
        let is_indexed =
            |table: &&Table| table.cache().row_index().is_some_and(|index| index.candidates(key.hash).next().is_some());
        if let Some(table) = key.table.filter(|_| !key.is_ambiguous).filter(is_indexed) {
            key.lookup.location = KeyLocation::Indexed(table);
            continue;
        }
        key.block = key.table.and_then(|table| table.block_of(key.lookup.keyspace, key.lookup.key));
        key.block_bytes = key.table.and_then(|table| table.prepare_block(key.block?));
        key.lookup.location = key.location();
    }
    // A tight loop, so that the CPU translates the addresses of several pages in parallel.
    keys.iter().filter_map(|key| key.block_bytes).for_each(prefetch_block_header);
    for key in &mut keys {
        key.entry = key.table.and_then(|table| table.prefetch_offset(key.block_bytes.and(key.block)?, key.hash));
    }
    for key in &keys {
        if let (Some(table), Some(block), Some(entry)) = (key.table, key.block, key.entry) {
            table.prefetch_entry(block, entry);
        }
    }
}
