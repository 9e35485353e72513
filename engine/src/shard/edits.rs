//! Logical logging of large collections: the log gets the edit, and the memtable gets the resulting
//! pages (docs/internals/collections.md).
//!
//! Guards: a collection consists of its pages plus the edits that its stub counts beyond its top
//! page. The pages and the top page enter the memtable in one commit, so SSTables have them
//! together. Once a generation has an edit, a standalone node logs none of its pages: recovery may
//! have older pages that are split differently.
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
use corering_lsm::collection::recent::Opened;
use corering_lsm::collection::{Edit, Held, PagesOf, not_reached, read_top};

use super::tx::Tx;
use crate::write_batch::Goes;

/// An operation buffers up to this many bytes of changes to one collection. Larger changes are
/// checked against the limits and written at once.
const UNWRITTEN_MAX: usize = 1 << 20;
/// Approximate maximum size of a top page.
const TOP_BYTES: usize = 2 * page_bytes(1) + PAGE_BYTES;
/// One recovery operation redoes edits until it has `REDONE_MAX` bytes of pages, and deletes at
/// most `DELETED_MAX` edits.
const REDONE_MAX: usize = 16 << 20;
const DELETED_MAX: u64 = 1 << 16;

/// The edits of one collection that recovery found stored as keys.
#[derive(Clone, Debug)]
pub struct Left {
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    pub generation: Generation,
    pub numbers: RangeInclusive<u64>,
}

pub(super) fn plain(value: &[u8]) -> Op<'_> {
    Op::Put { value, kind: Kind::BYTES, expiry: Expiry::NEVER }
}

/// Calls `write` for each changed page, and for the top page if there is a stub. The pages then
/// count as written.
pub(super) fn each_page(keyspace: Keyspace, key: &[u8], held: &mut Held, mut write: impl FnMut(OpRef<'_>)) {
    let mut place = Vec::new();
    for (number, page) in held.changed().chain(held.page(TOP).map(|top| (TOP, top))) {
        if place.is_empty() {
            place = page_key(keyspace, key, held.generation(), number);
        }
        set_number(&mut place, number);
        write(OpRef { keyspace: PAGES, key: &place, change: page.map_or(Op::Delete, plain) });
    }
    held.written();
}

impl Tx<'_> {
    /// Whether this operation logs its changes to the collection as edits. The operation that
    /// creates the stub logs pages until it ends.
    pub(super) fn logs_edits_of(&self, opened: &Opened) -> Result<bool> {
        if !self.world.logs_edits || opened.held.edits().is_none() {
            return Ok(false);
        }
        if opened.version != CommitTs::MAX {
            return Ok(true);
        }
        let top = page_key(opened.keyspace, &opened.key, opened.held.generation(), TOP);
        Ok(self.writes[self.place(&opened.key)?].goes(PAGES, &top) != Some(Goes::Everywhere))
    }

    /// Records that a change appended to the collection's actions, which had `actions_before`
    /// bytes. The first change of an edit writes the stub.
    pub(super) fn note_acts(&mut self, opened: &mut Opened, acts_before: usize) -> Result<()> {
        let (held, acts) = (&opened.held, opened.held.acts().len());
        let unwritten = acts + held.unwritten_bytes(opened.key.len() + PAGE_KEY_TAIL);
        let is_much = unwritten > UNWRITTEN_MAX || !self.has_room(2 * UNWRITTEN_MAX);
        if is_much {
            self.check_held(opened.keyspace, &opened.key, held.value().as_deref(), held)?;
        }
        if self.edit_bytes + acts > BATCH_BYTES_MAX {
            return Err(Error::BatchTooLarge { bytes: (self.edit_bytes + acts) as u64, max: BATCH_BYTES_MAX as u64 });
        }
        if acts_before == 0 {
            let stub = Stub { generation: held.generation(), edits: held.edits().map_or(1, |edits| edits + 1) };
            self.write_value(opened, &stub.encode())?;
            opened.held.set_edits(Some(stub.edits));
        }
        if is_much {
            self.write_edit(opened);
        }
        Ok(())
    }

    /// Finishes the collection's open edit, if any. Its actions go to the log and its pages to the
    /// memtable.
    pub(super) fn write_edit(&mut self, opened: &mut Opened) {
        if let Some(at) = self.write_acts(opened, opened.held.acts().len()) {
            self.write_pages(at, opened.keyspace, &opened.key, &mut opened.held, Goes::ToMemory);
        }
    }

    /// Like [`Tx::close_collection`], at the end of the operation. If it wrote no other pages,
    /// these are appended without a lookup in the write set.
    #[inline]
    pub(super) fn close_last_collection(&mut self) -> Option<Opened> {
        if self.wrote_pages {
            return self.close_collection();
        }
        let mut opened = self.opened.take()?;
        if let Some(at) = self.write_acts(&opened, opened.held.acts().len()) {
            let (writes, held) = (&mut self.writes[at], &mut opened.held);
            let bytes = held.unwritten_bytes(opened.key.len() + PAGE_KEY_TAIL) + held.acts().len();
            writes.reserve_last(held.unwritten_pages() + 1, bytes + TOP_BYTES);
            each_page(opened.keyspace, &opened.key, held, |op| writes.append(op, Goes::ToMemory));
        }
        Some(opened)
    }

    /// Logs the first `len` bytes of the actions as the collection's latest edit. Returns the index
    /// of its shard, or `None` if there are no actions.
    fn write_acts(&mut self, opened: &Opened, len: usize) -> Option<usize> {
        let number = opened.held.edits().filter(|_| len > 0)?;
        let at = self.place(&opened.key).expect("the operation has written the stub");
        let key = page_key(opened.keyspace, &opened.key, opened.held.generation(), number);
        self.write_log_only(at, OpRef { keyspace: EDITS, key: &key, change: plain(&opened.held.acts()[..len]) });
        Some(at)
    }

    /// Undoes a change that was refused halfway. The pages are rebuilt from the earlier actions.
    pub(super) fn take_back(&mut self, opened: Opened, acts_before: usize) {
        if self.write_acts(&opened, acts_before).is_some() {
            // If a page cannot be read now, the next reader gets the error.
            self.opened = self.open_collection(opened.keyspace, &opened.key, opened.kind, 0).ok();
        }
    }

    /// Returns a page of the collection that the operation is changing. `None` means that the
    /// written page is current.
    pub(super) fn held_page(&self, page_key: &[u8]) -> Option<Option<&[u8]>> {
        let opened = self.opened.as_ref()?;
        let (keyspace, key, generation) = parse_page_key(page_key)?;
        let number = u64::from_be_bytes(*page_key.last_chunk()?);
        (opened.is(keyspace, key) && opened.held.generation() == generation).then(|| opened.held.page(number))?
    }

    /// Loads the collection as of its top page, which may lag behind its stub.
    pub(super) fn held_of(&self, keyspace: Keyspace, key: &[u8], stub: Stub) -> Result<Held> {
        let pages = PagesOf::of(self, keyspace, key, stub.generation);
        read_top(&pages, stub).map(|top| Held::of_top(&top))
    }

    /// Redoes the edits that the pages lack, and writes the pages. Stops at a missing edit, or
    /// after `bytes_max` bytes of pages.
    pub(super) fn redo(
        &mut self,
        (keyspace, key): (Keyspace, &[u8]),
        mut held: Held,
        stub: Stub,
        bytes_max: usize,
    ) -> Result<Held> {
        let pages = PagesOf::of(self, keyspace, key, stub.generation);
        let (before, mut edit_key) = (held.edits(), page_key(keyspace, key, stub.generation, TOP));
        for number in before.unwrap_or(0) + 1..=stub.edits {
            set_number(&mut edit_key, number);
            let Some(acts) = self.stored(EDITS, &edit_key)? else { break };
            held = Edit::redo(held, &pages, acts.bytes)?;
            held.set_edits(Some(number));
            if held.unwritten_bytes(edit_key.len()) >= bytes_max {
                break;
            }
        }
        if held.edits() == before {
            return Err(not_reached(&pages, stub, before.unwrap_or(0)));
        }
        let (at, goes) = (self.place(key)?, self.redone_goes());
        self.write_pages(at, keyspace, key, &mut held, goes);
        Ok(held)
    }

    /// In a Raft group the pages must be logged, because the other replicas need them.
    fn redone_goes(&self) -> Goes {
        if self.world.logs_edits { Goes::ToMemory } else { Goes::Everywhere }
    }

    /// Returns the stub of a key, even if the key has expired.
    fn stub_of(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Stub>> {
        Ok(match self.part(key)?.state.get(keyspace, key, CommitTs::MAX)? {
            Lookup::Found(value) if value.kind >= Kind::FIRST_COLLECTION => Stub::decode(value.bytes),
            Lookup::Found(_) | Lookup::Deleted { .. } | Lookup::Missing => None,
        })
    }

    /// Redoes a first batch of these edits where the pages lack them, and deletes them. Returns the
    /// remaining edits.
    pub(crate) fn redo_left(&mut self, left: Left) -> Result<Option<Left>> {
        let Left { keyspace, ref key, generation, ref numbers } = left;
        let mut last = (*numbers.end()).min(numbers.start().saturating_add(DELETED_MAX));
        if let Some(stub) = self.stub_of(keyspace, key)?.filter(|stub| stub.generation == generation) {
            let mut held = self.held_of(keyspace, key, stub)?;
            if held.edits() < Some(stub.edits) {
                held = self.redo((keyspace, key), held, stub, REDONE_MAX)?;
            }
            last = held.edits().filter(|edits| *edits < stub.edits).map_or(last, |edits| edits.min(last));
        }
        let (at, mut edit_key) = (self.place(key)?, page_key(keyspace, key, generation, TOP));
        for number in *numbers.start()..=last {
            set_number(&mut edit_key, number);
            let goes = if planted(Canary::ForgetEdits) { Goes::Everywhere } else { self.redone_goes() };
            self.write_to(at, OpRef { keyspace: EDITS, key: &edit_key, change: Op::Delete }, goes);
        }
        Ok((last < *numbers.end()).then(|| Left { numbers: last + 1..=*left.numbers.end(), ..left }))
    }

    /// For salvage: resets the collection to the state of its pages. Returns the number of edits
    /// that are lost.
    pub(crate) fn give_up_edits(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<u64> {
        let Some(value) = self.stored(keyspace, key)? else { return Ok(0) };
        let (kind, expiry, Some(stub)) = (value.kind, value.expiry, Stub::decode(value.bytes)) else { return Ok(0) };
        let edits = self.held_of(keyspace, key, stub)?.edits().unwrap_or(0);
        if edits != stub.edits {
            self.update(keyspace, key, &Stub { edits, ..stub }.encode(), kind, expiry)?;
        }
        Ok(stub.edits.saturating_sub(edits))
    }
}
