//! The size of a collection's pages. Deleting a collection writes none of them, so their size comes
//! from a cache or from a walk over its trees.

use std::collections::BTreeMap;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Kind};
use corering_base::value::ValueRef;
use corering_format::page::{Generation, PAGES, PageRef, Root, Stub, TOP, Top, generation_of, page_key, set_number};
use corering_lsm::Lookup;
use corering_lsm::read_state::ReadState;

/// Collections whose size a shard remembers.
const CACHED_MAX: usize = 32 << 10;

/// Returns a stored value or its reference, even if it has expired. A value in a damaged block has no size.
pub(super) fn stored<'a>(
    state: &'a ReadState,
    keyspace: Keyspace,
    key: &[u8],
    at: CommitTs,
) -> Result<Option<ValueRef<'a>>> {
    match state.get_stored(keyspace, key, at, corering_runtime::OnMiss::Wait) {
        Ok(Lookup::Found(value)) => Ok(Some(value)),
        Ok(Lookup::Deleted { .. } | Lookup::Missing) | Err(Error::Corrupt { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns `None` if the value is not a collection.
pub(super) fn generation(value: ValueRef<'_>) -> Option<Generation> {
    (value.kind >= Kind::FIRST_COLLECTION).then(|| generation_of(value.bytes))?
}

/// A walk over all pages of a collection, one page at a time.
#[derive(Default)]
pub(super) struct PageWalk {
    page_key: Vec<u8>,
    /// The numbers of the pages to visit, each with its parent's level.
    remaining: Vec<(u64, u8)>,
    pub bytes: i64,
}

impl PageWalk {
    pub fn new(keyspace: Keyspace, key: &[u8], value: ValueRef<'_>) -> PageWalk {
        let mut walk = PageWalk::default();
        let Some(generation) = generation(value) else { return walk };
        if Stub::decode(value.bytes).is_some() {
            walk.remaining.push((TOP, 0));
        } else if let Ok(root) = Root::decode(value.bytes) {
            root.trees.into_iter().for_each(|page| walk.push_children(page));
        }
        if !walk.is_finished() {
            walk.page_key = page_key(keyspace, key, generation, TOP);
        }
        walk
    }

    pub fn is_finished(&self) -> bool {
        self.remaining.is_empty()
    }

    fn push_children(&mut self, page: PageRef<'_>) {
        if page.level() > 0 {
            let children = page.entries().filter_map(|entry| entry.child()).filter(|child| child.number != TOP);
            self.remaining.extend(children.map(|child| (child.number, page.level())));
        }
    }

    /// Visits the next page. Returns false if there was none.
    pub fn step(&mut self, state: &ReadState, at: CommitTs) -> Result<bool> {
        let Some((number, parent_level)) = self.remaining.pop() else { return Ok(false) };
        set_number(&mut self.page_key, number);
        let Some(page) = stored(state, PAGES, &self.page_key, at)? else { return Ok(true) };
        self.bytes += page.bytes.len() as i64;
        if number == TOP {
            Top::decode(page.bytes)
                .into_iter()
                .flat_map(|top| top.root.trees)
                .for_each(|root| self.push_children(root));
        } else if let Some(page) = PageRef::open(page.bytes).filter(|page| page.is_child_of(parent_level)) {
            self.push_children(page);
        }
        Ok(true)
    }
}

/// The page bytes of a shard's largest collections, by the hash of their key. An entry is valid for
/// one version of the key, because every change of a page also writes the key.
#[derive(Default)]
pub(super) struct PageSizes(BTreeMap<u64, (CommitTs, i64)>);

impl PageSizes {
    pub fn get(&self, hash: u64, version: CommitTs) -> Option<i64> {
        self.0.get(&hash).filter(|(own, _)| *own == version).map(|(_, bytes)| *bytes)
    }

    pub fn remove(&mut self, hash: u64) {
        self.0.remove(&hash);
    }

    /// Remembers a size, unless that of a later version is known.
    pub fn insert(&mut self, hash: u64, version: CommitTs, bytes: i64) {
        let entry = self.0.entry(hash).or_default();
        *entry = (*entry).max((version, bytes));
        if self.0.len() > CACHED_MAX {
            let mut sizes: Vec<_> = self.0.values().map(|(version, bytes)| (*bytes, *version)).collect();
            let median = *sizes.select_nth_unstable(CACHED_MAX / 2).1;
            self.0.retain(|_, (version, bytes)| (*bytes, *version) > median);
        }
    }
}
