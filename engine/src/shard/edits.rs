//! Logical logging of large collections: the log gets the edit, and the memtable gets the resulting
//! pages (docs/internals/collections.md).
//!
//! Guards: a collection consists of its pages plus the edits that its stub counts beyond its top
//! page. The pages and the top page enter the memtable in one commit, so SSTables have them
//! together. Once a generation has an edit, no later commit logs its pages: recovery or another
//! replica may have pages that are split differently.
//! Crash leaves: a stub that is ahead of its top page, with the missing edits stored as keys.
//! Recovery redoes them.

use std::ops::RangeInclusive;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
use corering_base::options::BATCH_BYTES_MAX;
use corering_format::block::Op;
use corering_format::edits::EDITS;
use corering_format::page::{Generation, PAGE_KEY_TAIL, PAGES, Stub, TOP, page_key, parse_page_key, set_number};
use corering_format::record::OpRef;
use corering_lsm::Lookup;
use corering_lsm::collection::edit::{PAGE_BYTES, page_bytes};
use corering_lsm::collection::recent::OpenCollection;
use corering_lsm::collection::{Edit, PagesOf, WorkingCopy, edit_mismatch_error, read_top};

use super::tx::Tx;
use crate::write_batch::Destination;

/// An operation buffers up to this many bytes of changes to one collection. Larger changes are
/// checked against the limits and written at once.
const UNWRITTEN_MAX: usize = 1 << 20;
/// Approximate maximum size of a top page.
const TOP_BYTES: usize = 2 * page_bytes(1) + PAGE_BYTES;
/// One recovery operation redoes edits until it has `REDONE_MAX` bytes of pages, and deletes at
/// most `DELETED_MAX` edits.
const REDONE_MAX: usize = 16 << 20;
const DELETED_MAX: u64 = 1 << 16;

/// In a Raft group, edits are numbered from here. Such a stub shows every later leader that the
/// replicas build their own pages. One with a lower number is from before the database became a
/// group, and all replicas have copies of the same pages.
const REPLICATED_EDITS_MIN: u64 = 1 << 62;

/// The edits of one collection that recovery found stored as keys.
#[derive(Clone, Debug)]
pub struct PendingEdits {
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    pub generation: Generation,
    pub numbers: RangeInclusive<u64>,
}

pub(crate) fn plain_put(value: &[u8]) -> Op<'_> {
    Op::Put { value, kind: Kind::BYTES, expiry: Expiry::NEVER }
}

/// Calls `write` for each changed page, and for the top page if there is a stub. The pages then
/// count as written.
pub(super) fn drain_changed_pages(
    keyspace: Keyspace,
    key: &[u8],
    working: &mut WorkingCopy,
    mut write: impl FnMut(OpRef<'_>),
) {
    let mut stored_key = Vec::new();
    for (number, page) in working.changed().chain(working.page(TOP).map(|top| (TOP, top))) {
        if stored_key.is_empty() {
            stored_key = page_key(keyspace, key, working.generation(), number);
        }
        set_number(&mut stored_key, number);
        write(OpRef { keyspace: PAGES, key: &stored_key, change: page.map_or(Op::Delete, plain_put) });
    }
    working.written();
}

impl Tx<'_> {
    /// The edit number of a new stub.
    pub(super) fn first_edit(&self) -> u64 {
        if self.context.is_replicated { REPLICATED_EDITS_MIN } else { 0 }
    }

    /// Whether changes of the collection are recorded as edits.
    pub(super) fn records_edits_of(&self, working: &WorkingCopy) -> bool {
        working.edits() >= Some(self.first_edit())
    }

    /// Where the changed pages of a collection with a stub go. The operation that creates the stub
    /// logs pages until it ends, and needs its edits only to undo a refused change.
    fn page_destination(&self, at: usize, keyspace: Keyspace, key: &[u8], working: &WorkingCopy) -> Destination {
        if !self.records_edits_of(working) {
            return Destination::LogAndMemory;
        }
        let top = page_key(keyspace, key, working.generation(), TOP);
        self.writes[at].destination(PAGES, &top).unwrap_or(Destination::MemoryOnly)
    }

    /// Records that a change appended to the collection's actions, which had `actions_before`
    /// bytes. The first change of an edit writes the stub.
    pub(super) fn record_actions(&mut self, opened: &mut OpenCollection, actions_before: usize) -> Result<()> {
        let (working, actions) = (&opened.working_copy, opened.working_copy.ops().len());
        let unwritten = actions + working.unwritten_bytes(opened.key.len() + PAGE_KEY_TAIL);
        let is_large = unwritten > UNWRITTEN_MAX || !self.has_capacity(2 * UNWRITTEN_MAX);
        if is_large {
            self.check_collection_fits(opened.keyspace, &opened.key, working.value().as_deref(), working)?;
        }
        if self.edit_bytes + actions > BATCH_BYTES_MAX {
            return Err(Error::BatchTooLarge {
                bytes: (self.edit_bytes + actions) as u64,
                max: BATCH_BYTES_MAX as u64,
            });
        }
        if actions_before == 0 {
            let stub = Stub { generation: working.generation(), edits: working.edits().map_or(1, |edits| edits + 1) };
            self.write_value(opened, &stub.encode())?;
            opened.working_copy.set_edits(Some(stub.edits));
        }
        if is_large {
            self.write_edit(opened);
        }
        Ok(())
    }

    /// Finishes the collection's open edit, if any. Its actions go to the log and its pages to the
    /// memtable.
    pub(super) fn write_edit(&mut self, opened: &mut OpenCollection) {
        let len @ 1.. = opened.working_copy.ops().len() else { return };
        let at = self.shard_index(&opened.key).expect("the operation has written the stub");
        let destination = self.page_destination(at, opened.keyspace, &opened.key, &opened.working_copy);
        if destination == Destination::MemoryOnly {
            self.write_actions(opened, len);
        }
        self.write_pages(at, opened.keyspace, &opened.key, &mut opened.working_copy, destination);
    }

    /// Like [`Tx::close_collection`], at the end of the operation. If it wrote no other pages,
    /// these are appended without a lookup in the write set.
    #[inline]
    pub(super) fn close_last_collection(&mut self) -> Option<OpenCollection> {
        if self.wrote_pages {
            return self.close_collection();
        }
        let mut opened = self.opened.take()?;
        if let Some(at) = self.write_actions(&opened, opened.working_copy.ops().len()) {
            let (writes, working) = (&mut self.writes[at], &mut opened.working_copy);
            let bytes = working.unwritten_bytes(opened.key.len() + PAGE_KEY_TAIL) + working.ops().len();
            writes.reserve_last(working.unwritten_pages() + 1, bytes + TOP_BYTES);
            drain_changed_pages(opened.keyspace, &opened.key, working, |op| writes.append(op, Destination::MemoryOnly));
        }
        Some(opened)
    }

    /// Logs the first `len` bytes of the actions as the collection's latest edit. Returns the index
    /// of its shard, or `None` if there are no actions.
    fn write_actions(&mut self, opened: &OpenCollection, len: usize) -> Option<usize> {
        let number = opened.working_copy.edits().filter(|_| len > 0)?;
        let at = self.shard_index(&opened.key).expect("the operation has written the stub");
        let key = page_key(opened.keyspace, &opened.key, opened.working_copy.generation(), number);
        self.write_log_only(
            at,
            OpRef { keyspace: EDITS, key: &key, change: plain_put(&opened.working_copy.ops()[..len]) },
        );
        Some(at)
    }

    /// Undoes a change that was refused halfway. The pages are rebuilt from the earlier actions.
    pub(super) fn roll_back_change(&mut self, opened: OpenCollection, actions_before: usize) {
        if self.write_actions(&opened, actions_before).is_some() {
            // If a page cannot be read now, the next reader gets the error.
            self.opened = self.open_collection(opened.keyspace, &opened.key, opened.kind, 0).ok();
        }
    }

    /// Returns a page of the collection that the operation is changing. `None` means that the
    /// written page is current.
    pub(super) fn modified_page(&self, page_key: &[u8]) -> Option<Option<&[u8]>> {
        let opened = self.opened.as_ref()?;
        let (keyspace, key, generation) = parse_page_key(page_key)?;
        let number = u64::from_be_bytes(*page_key.last_chunk()?);
        (opened.has_key(keyspace, key) && opened.working_copy.generation() == generation)
            .then(|| opened.working_copy.page(number))?
    }

    /// Loads the collection as of its top page, which may lag behind its stub.
    pub(super) fn load_collection(&self, keyspace: Keyspace, key: &[u8], stub: Stub) -> Result<WorkingCopy> {
        let pages = PagesOf::with_generation(self, keyspace, key, stub.generation);
        read_top(&pages, stub).map(|top| WorkingCopy::from_top(&top))
    }

    /// Redoes the edits that the pages lack, and writes the pages. Stops at a missing edit, or
    /// after `bytes_max` bytes of pages.
    pub(super) fn redo(
        &mut self,
        (keyspace, key): (Keyspace, &[u8]),
        mut working: WorkingCopy,
        stub: Stub,
        bytes_max: usize,
    ) -> Result<WorkingCopy> {
        let pages = PagesOf::with_generation(self, keyspace, key, stub.generation);
        let (before, mut edit_key) = (working.edits(), page_key(keyspace, key, stub.generation, TOP));
        for number in before.unwrap_or(0) + 1..=stub.edits {
            set_number(&mut edit_key, number);
            let Some(actions) = self.stored(EDITS, &edit_key)? else { break };
            working = Edit::redo(working, &pages, actions.bytes)?;
            working.set_edits(Some(number));
            if working.unwritten_bytes(edit_key.len()) >= bytes_max {
                break;
            }
        }
        if working.edits() == before {
            return Err(edit_mismatch_error(&pages, stub, before.unwrap_or(0)));
        }
        let at = self.shard_index(key)?;
        let destination = self.page_destination(at, keyspace, key, &working);
        self.write_pages(at, keyspace, key, &mut working, destination);
        Ok(working)
    }

    /// Returns the stub of a key, even if the key has expired.
    fn stub_of(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Stub>> {
        Ok(
            match self.shard_for(key)?.state.get_stored(keyspace, key, CommitTs::MAX, corering_runtime::OnMiss::Wait)? {
                Lookup::Found(value) if value.kind >= Kind::FIRST_COLLECTION => Stub::decode(value.bytes),
                Lookup::Found(_) | Lookup::Deleted { .. } | Lookup::Missing => None,
            },
        )
    }

    /// Redoes a first batch of these edits where the pages lack them, and deletes them. Returns the
    /// remaining edits.
    pub(crate) fn redo_pending_edits(&mut self, pending: PendingEdits) -> Result<Option<PendingEdits>> {
        let PendingEdits { keyspace, ref key, generation, ref numbers } = pending;
        let mut last = (*numbers.end()).min(numbers.start().saturating_add(DELETED_MAX));
        if let Some(stub) = self.stub_of(keyspace, key)?.filter(|stub| stub.generation == generation) {
            let mut working = self.load_collection(keyspace, key, stub)?;
            if working.edits() < Some(stub.edits) {
                working = self.redo((keyspace, key), working, stub, REDONE_MAX)?;
            }
            last = working.edits().filter(|edits| *edits < stub.edits).map_or(last, |edits| edits.min(last));
        }
        let (at, mut edit_key) = (self.shard_index(key)?, page_key(keyspace, key, generation, TOP));
        for number in *numbers.start()..=last {
            set_number(&mut edit_key, number);
            let is_logged = number < self.first_edit() || planted(Canary::ForgetEdits);
            let destination = if is_logged { Destination::LogAndMemory } else { Destination::MemoryOnly };
            self.write_to(at, OpRef { keyspace: EDITS, key: &edit_key, change: Op::Delete }, destination);
        }
        Ok((last < *numbers.end()).then(|| PendingEdits { numbers: last + 1..=*pending.numbers.end(), ..pending }))
    }

    /// For salvage: resets the collection to the state of its pages. Returns the number of edits
    /// that are lost.
    pub(crate) fn discard_edits(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<u64> {
        let Some(value) = self.stored(keyspace, key)? else { return Ok(0) };
        let (kind, expiry, Some(stub)) = (value.kind, value.expiry, Stub::decode(value.bytes)) else { return Ok(0) };
        let edits = self.load_collection(keyspace, key, stub)?.edits().unwrap_or(0);
        if edits != stub.edits {
            self.update(keyspace, key, &Stub { edits, ..stub }.encode(), kind, expiry)?;
        }
        Ok(stub.edits.saturating_sub(edits))
    }
}
