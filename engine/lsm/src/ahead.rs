//! Reads of several keys, of any shards, together: what memory and the disk have to bring for them comes at the same time.
//!
//! Guards: nothing; each read finds what it would have found alone.

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::prefetch::prefetch;

use super::Lookup;
use super::file::{Table, prefetch_front};
use super::node::Node;
use super::read_state::ReadState;

/// Keys whose misses overlap when they are looked up together: about as many as a processor keeps under way.
pub const TOGETHER: usize = 16;

/// Memtables that are looked into ahead, the newest ones.
const MEMTABLES: u8 = 2;

/// A key that is read soon, at some moment.
pub struct Expected<'a> {
    pub state: &'a ReadState,
    keyspace: Keyspace,
    pub key: &'a [u8],
    at: CommitTs,
    hash: u64,
    place: Likely<'a>,
}

/// Where a key most likely is.
#[derive(Clone, Copy)]
enum Likely<'a> {
    Unknown,
    /// Its own node, and which memtable has it.
    InMemory(u8, Node<'a>),
    /// If it is in tables at all, its newest version is in this block.
    InTable(&'a Table, u32),
    /// In none of the tables: the bounds or filters of all deny it.
    InNoTable,
}

impl<'a> Expected<'a> {
    pub fn new(state: &'a ReadState, keyspace: Keyspace, key: &'a [u8], at: CommitTs) -> Expected<'a> {
        let hash = state.hash(keyspace, key);
        Expected { state, keyspace, key, at, hash, place: Likely::Unknown }
    }

    /// As [`ReadState::get`].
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
            // It is elsewhere in the tables, or an older version, or nowhere.
            Lookup::Missing => state.tables.get(keyspace, key, at),
            found => Ok(found),
        }
    }
}

/// Asks memory, and the disk, for what reads of these keys touch: for all of them one step after the other, so that their misses overlap. At
/// most [`TOGETHER`] keys.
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
            // The version of one that was written again.
            Likely::InMemory(_, node) => _ = node.newest().inspect(|newest| newest.prefetch()),
            _ => others |= !key.state.tables.is_empty(),
        }
    }
    if others {
        look_ahead_in_tables(keys);
    }
}

/// A key that is sought in tables, and how far that has come.
struct Sought<'k, 'a> {
    expected: &'k mut Expected<'a>,
    hash: u64,
    /// The newest whose bounds and filter do not deny the key.
    table: Option<&'a Table>,
    /// In a run more tables than one might have the key.
    is_unclear: bool,
    /// Of that table.
    block: Option<usize>,
    /// The bytes that begin with that block, if they are in memory.
    front: Option<&'a [u8]>,
    /// The first there that may be the key's.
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

/// The same for those that are in no memtable.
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
    // With nothing between them, so that the processor finds out where several pages are at the same time.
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
