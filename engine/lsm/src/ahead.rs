//! Multi-get: prefetches for several keys of any shards, so that cache misses and disk reads
//! overlap.
//!
//! Guards: nothing; each lookup returns what it would have returned alone.

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::prefetch::prefetch;

use super::Lookup;
use super::file::{Table, prefetch_front};
use super::node::Node;
use super::read_state::ReadState;

/// Keys per multi-get batch: about the number of cache misses that a CPU keeps in flight.
pub const TOGETHER: usize = 16;

/// Number of memtables to prefetch from, newest first.
const MEMTABLES: u8 = 2;

/// A lookup of a key at a snapshot that is about to run.
pub struct Expected<'a> {
    pub state: &'a ReadState,
    keyspace: Keyspace,
    pub key: &'a [u8],
    at: CommitTs,
    hash: u64,
    place: Likely<'a>,
}

/// The most likely location of a key.
#[derive(Clone, Copy)]
enum Likely<'a> {
    Unknown,
    /// The index of the memtable, and the key's node in it.
    InMemory(u8, Node<'a>),
    /// If any table has the key, its newest version is in this block.
    InTable(&'a Table, u32),
    /// The key bounds or bloom filters of all tables exclude the key.
    InNoTable,
}

impl<'a> Expected<'a> {
    pub fn new(state: &'a ReadState, keyspace: Keyspace, key: &'a [u8], at: CommitTs) -> Expected<'a> {
        let hash = state.hash(keyspace, key);
        Expected { state, keyspace, key, at, hash, place: Likely::Unknown }
    }

    /// Same as [`ReadState::get`].
    pub fn get(&self) -> Result<Lookup<'a>> {
        if let Likely::InMemory(0, node) = self.place
            && node.is(self.keyspace, self.key)
            && let Some(version) = node.version_at(self.at)
        {
            return Ok(Lookup::of(version.ts(), version.op()));
        }
        self.get_older()
    }

    #[inline(never)]
    fn get_older(&self) -> Result<Lookup<'a>> {
        let Expected { state, keyspace, key, at, hash, place } = *self;
        let in_memory = state.get_in_memory(keyspace, key, hash, at);
        let found = match place {
            _ if in_memory != Lookup::Missing => in_memory,
            Likely::InNoTable => return Ok(Lookup::Missing),
            Likely::InTable(table, block) => {
                table.get_in(block as usize, keyspace, key, Table::hash(keyspace, key), at)?
            }
            Likely::InMemory(..) | Likely::Unknown => Lookup::Missing,
        };
        match found {
            // The key is in another block, has only an older version here, or does not exist.
            Lookup::Missing => state.tables.get(keyspace, key, at),
            found => Ok(found),
        }
    }
}

/// Prefetches the memory and disk blocks that lookups of these keys will touch. Each stage runs for
/// all keys before the next, so that their misses overlap. Takes at most [`TOGETHER`] keys.
pub fn look_ahead(keys: &mut [Expected<'_>]) {
    let is_unknown = |key: &Expected<'_>| matches!(key.place, Likely::Unknown);
    for age in 0..MEMTABLES {
        for key in keys.iter().filter(|key| is_unknown(key)) {
            if let Some(table) = key.state.memtable(usize::from(age)) {
                table.prefetch_slot(key.hash);
            }
        }
        for key in keys.iter_mut().filter(|key| is_unknown(key)) {
            if let Some(node) = key.state.memtable(usize::from(age)).and_then(|table| table.first(key.hash)) {
                key.place = Likely::InMemory(age, node);
                prefetch(node.as_ptr().as_ptr());
            }
        }
    }
    let mut others = false;
    for key in &*keys {
        match key.place {
            // The newest version of an overwritten key is stored apart from its node.
            Likely::InMemory(_, node) => _ = node.newest().inspect(|newest| newest.prefetch()),
            _ => others |= !key.state.tables.is_empty(),
        }
    }
    if others {
        look_ahead_in_tables(keys);
    }
}

/// The state of one key's search in the SSTables.
struct Sought<'k, 'a> {
    expected: &'k mut Expected<'a>,
    hash: u64,
    /// The newest table whose bounds and bloom filter do not exclude the key.
    table: Option<&'a Table>,
    /// More than one table of a run may have the key.
    is_unclear: bool,
    /// The block number within `table`.
    block: Option<usize>,
    /// The bytes from the start of that block, if they are in memory.
    front: Option<&'a [u8]>,
    /// The first entry of the block that may belong to the key.
    entry: Option<usize>,
}

impl<'k, 'a> Sought<'k, 'a> {
    fn new(expected: &'k mut Expected<'a>) -> Sought<'k, 'a> {
        let hash = Table::hash(expected.keyspace, expected.key);
        Sought { expected, hash, table: None, is_unclear: false, block: None, front: None, entry: None }
    }

    fn look_into(&mut self, run: usize) {
        let Expected { state, keyspace, key, .. } = *self.expected;
        let tables = state.tables.runs().get(run).map_or(&[][..], |run| run.tables_of(keyspace, key));
        self.is_unclear |= tables.len() > 1;
        self.table = tables.first().map(|table| &**table);
        self.table.inspect(|table| table.prefetch_filter(self.hash));
    }

    fn place(&self) -> Likely<'a> {
        match (self.table, self.block.map(u32::try_from)) {
            _ if self.is_unclear => Likely::Unknown,
            (None, _) => Likely::InNoTable,
            (Some(table), Some(Ok(block))) => Likely::InTable(table, block),
            (Some(_), _) => Likely::Unknown,
        }
    }
}

/// The SSTable stage of `prefetch_keys`, for keys that are in no memtable.
#[inline(never)]
fn look_ahead_in_tables(keys: &mut [Expected<'_>]) {
    let mut keys: Vec<_> =
        keys.iter_mut().filter(|key| matches!(key.place, Likely::Unknown)).map(Sought::new).collect();
    let runs = keys.iter().map(|key| key.expected.state.tables.runs().len()).max().unwrap_or(0);
    for run in 0..runs {
        keys.iter_mut().filter(|key| key.table.is_none()).for_each(|key| key.look_into(run));
        for key in &mut keys {
            key.table = key.table.filter(|table| table.may_hold(key.hash));
        }
    }
    for key in &mut keys {
        key.block = key.table.and_then(|table| table.block_of(key.expected.keyspace, key.expected.key));
        key.front = key.table.and_then(|table| table.expect_block(key.block?));
        key.expected.place = key.place();
    }
    // A tight loop, so that the CPU translates the addresses of several pages in parallel.
    keys.iter().filter_map(|key| key.front).for_each(prefetch_front);
    for key in &mut keys {
        key.entry = key.table.and_then(|table| table.prefetch_offset(key.front.and(key.block)?, key.hash));
    }
    for key in &keys {
        if let (Some(table), Some(block), Some(entry)) = (key.table, key.block, key.entry) {
            table.prefetch_entry(block, entry);
        }
    }
}
