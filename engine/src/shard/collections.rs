//! Collections within an atomic operation: reads see the operation's own writes, and changes go
//! into its log record.
//!
//! Guards: the operation's other reads see the result of a change, and nothing of a refused change.
//! The state that is cached for the next change of the same collection only avoids rereading its
//! pages.
//! Does not: log changes of large collections as edits (`edits.rs`).

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind, ShardId};
use corering_base::options::{BATCH_BYTES_MAX, VALUE_LEN_MAX};
use corering_base::value::{Value, ValueRef};
use corering_format::block::Op;
use corering_format::damage::Damage;
use corering_format::page::{PAGE_KEY_TAIL, PAGES, Stub, TOP, page_key};
use corering_format::record::OpRef;
use corering_lsm::Scratch;
use corering_lsm::collection::recent::OpenCollection;
use corering_lsm::collection::{Collection, Edit, Pages, PagesOf, View, WorkingCopy, edit_mismatch_error};
use corering_lsm::merge::Direction;
use corering_runtime::OnMiss;

use super::edits::drain_changed_pages;
use super::tx::{Tx, check_sizes};
use super::write_set::WriteSet;
use crate::write_batch::Destination;

/// The state of a collection after a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum After {
    /// Unchanged.
    Same,
    Changed,
    /// Its last entry was removed, so the key was deleted.
    Gone,
}

/// Takes hints about the next changes of a collection. Wrong hints only cost time.
pub struct Prefetcher<'a>(&'a mut WorkingCopy);

impl Prefetcher<'_> {
    /// Announces the next keys to change in a tree, in order. Each key is given as two parts.
    pub fn keys<'k>(&mut self, tree: usize, keys: impl Iterator<Item = [&'k [u8]; 2]>) {
        self.0.prefetch(tree, keys);
    }

    /// The value of the `nth` of those keys, if it is in memory.
    pub fn value(&self, tree: usize, nth: usize) -> Option<&[u8]> {
        self.0.prefetched_value(tree, nth)
    }

    /// Visits up to `count` keys from one end of a tree, as far as they are in memory.
    pub fn peek_keys(&self, tree: usize, direction: Direction, count: usize, f: impl FnMut(&[u8])) {
        self.0.peek_keys(tree, direction, count, f);
    }
}

impl View for Tx<'_> {
    fn value(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>> {
        self.stored(keyspace, key)
    }

    fn value_in<'a>(&'a self, keyspace: Keyspace, key: &[u8], scratch: &'a Scratch) -> Result<Option<ValueRef<'a>>> {
        self.read(keyspace, key, |part| part.state.look_up(keyspace, key, part.read_ts, scratch.policy(OnMiss::Wait)))
    }

    fn shard_of(&self, key: &[u8]) -> ShardId {
        Tx::shard_of(self, key)
    }

    fn now_ms(&self) -> u64 {
        Tx::now_ms(self)
    }

    fn issued_ms(&self) -> u64 {
        Tx::issued_ms(self)
    }

    fn depend_on_expiry(&self, key: &[u8], unix_ms: u64) {
        Tx::depend_on_expiry(self, Some(key), Expiry::at_ms(unix_ms));
    }
}

impl Tx<'_> {
    /// Changes the collection at `key`, which must be of this `kind`, or creates one with `trees`
    /// trees. The key keeps its owner and its expiry.
    pub fn edit<T, E: From<Error>>(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        kind: Kind,
        trees: usize,
        f: impl FnOnce(&mut Edit<'_>) -> std::result::Result<T, E>,
    ) -> std::result::Result<(T, After), E> {
        debug_assert!(kind >= Kind::FIRST_COLLECTION);
        let opened = self.open_collection(keyspace, key, kind, trees)?;
        debug_assert!(opened.kind == kind, "the caller checked the kind");
        self.edit_opened(key, opened, |edit, _| f(edit))
    }

    /// Changes a collection and other internal keys of its shard, all or nothing. `f` can read
    /// through the operation, and adds its writes to the set that it gets.
    pub(crate) fn edit_and_write<T>(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        trees: usize,
        f: impl FnOnce(&mut Edit<'_>, &Tx<'_>, WriteSet) -> Result<(T, WriteSet)>,
    ) -> Result<T> {
        let at = self.shard_index(key)?;
        let opened = self.open_collection(keyspace, key, Kind::FIRST_COLLECTION, trees)?;
        let ((done, writes), _) = self.edit_opened(key, opened, |edit, tx| {
            let (done, writes) = f(edit, tx, WriteSet::new(tx.shards[at].state.active.hash_seed()))?;
            tx.check_capacity(writes.ops().map(|op| (op.keyspace, op.key, op.change.value_len())))?;
            Ok::<_, Error>((done, writes))
        })?;
        self.writes[at].reserve(writes.len(), writes.byte_len());
        writes.ops().for_each(|op| self.write_to(at, op, Destination::LogAndMemory));
        Ok(done)
    }

    /// Changes a collection and writes it under its key.
    #[inline]
    pub(super) fn edit_opened<T, E: From<Error>>(
        &mut self,
        key: &[u8],
        mut opened: OpenCollection,
        f: impl FnOnce(&mut Edit<'_>, &Tx<'_>) -> std::result::Result<T, E>,
    ) -> std::result::Result<(T, After), E> {
        self.close_collection();
        let actions_before = opened.working_copy.ops().len();
        let (done, is_changed) = {
            let working = opened.working_copy.begin(self.fresh_generation());
            let pages = PagesOf::with_generation(self, opened.keyspace, key, working.generation());
            let mut edit = Edit::new(working, &pages);
            let done = f(&mut edit, self);
            let is_changed = edit.is_changed();
            opened.working_copy = edit.finish();
            (done, is_changed)
        };
        let outcome = done.and_then(|done| match is_changed {
            false => Ok((done, After::Same)),
            true if opened.working_copy.is_recording() && opened.working_copy.has_pages() => {
                self.record_actions(&mut opened, actions_before)?;
                Ok((done, After::Changed))
            }
            true => Ok((done, self.write_collection(&mut opened)?)),
        });
        let is_reusable = opened.working_copy.is_written() || !opened.working_copy.ops().is_empty();
        match &outcome {
            Err(_) if is_changed => self.roll_back_change(opened, actions_before),
            Ok((_, After::Gone)) => {}
            _ => self.opened = Some(opened).filter(|opened| is_reusable && opened.version != CommitTs::ZERO),
        }
        outcome
    }

    /// Opens the collection as this operation sees it.
    pub(super) fn open_collection(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        kind: Kind,
        trees: usize,
    ) -> Result<OpenCollection> {
        self.check_write_intents(keyspace, key)?;
        if let Some(opened) = self.opened.take_if(|opened| opened.has_key(keyspace, key)) {
            return Ok(opened);
        }
        let Some(value) = self.stored(keyspace, key)? else {
            return Ok(OpenCollection::new(keyspace, key, kind, trees));
        };
        let ValueRef { bytes, kind, expiry, version } = value;
        let recent = self.shard_for(key)?.recent.borrow_mut().take(keyspace, key, version);
        let opened = |working, version| OpenCollection {
            keyspace,
            key: key.to_vec(),
            kind,
            expiry,
            version,
            working_copy: working,
        };
        let mut opened = match (recent, Stub::decode(bytes)) {
            (Some(recent), _) => OpenCollection { kind, expiry, version, ..recent },
            (None, None) => {
                let damaged = |damage: Damage| PagesOf::new(self, keyspace, key, bytes).damaged(damage.what);
                opened(WorkingCopy::open(bytes).map_err(damaged)?, version)
            }
            (None, Some(stub)) => match self.load_collection(keyspace, key, stub)? {
                working if working.edits() == Some(stub.edits) => opened(working, version),
                working => match self.redo((keyspace, key), working, stub, usize::MAX)? {
                    working if working.edits() == Some(stub.edits) => opened(working, CommitTs::MAX),
                    working => {
                        let pages = PagesOf::with_generation(self, keyspace, key, stub.generation);
                        return Err(edit_mismatch_error(&pages, stub, working.edits().unwrap_or(0)));
                    }
                },
            },
        };
        opened.working_copy.set_recording(self.records_edits_of(&opened.working_copy));
        Ok(opened)
    }

    /// Finishes the changes of the most recently changed collection, and returns it.
    #[inline]
    pub(super) fn close_collection(&mut self) -> Option<OpenCollection> {
        let mut opened = self.opened.take()?;
        self.write_edit(&mut opened);
        Some(opened)
    }

    /// Lets `f` prefetch entries of a large collection, if it is the last one that this operation has
    /// changed.
    pub fn prefetch_entries(&mut self, keyspace: Keyspace, key: &[u8], f: impl FnOnce(&mut Prefetcher<'_>)) {
        if let Some(opened) = self.opened.as_mut().filter(|it| it.working_copy.has_pages() && it.has_key(keyspace, key))
        {
            f(&mut Prefetcher(&mut opened.working_copy));
        }
    }

    /// Returns the kind of a key's value.
    pub fn kind(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Kind>> {
        match &self.opened {
            Some(opened) if opened.has_key(keyspace, key) => Ok(Some(opened.kind)),
            _ => Ok(self.stored(keyspace, key)?.map(|value| value.kind)),
        }
    }

    /// Writes a changed collection, logging its pages in full. A collection with pages gets a stub
    /// for later edits.
    fn write_collection(&mut self, opened: &mut OpenCollection) -> Result<After> {
        let OpenCollection { keyspace, ref key, kind, working_copy: ref mut working, .. } = *opened;
        let mut value = working.value();
        if opened.version == CommitTs::ZERO && working.has_pages() {
            self.raise_limit_for(key, kind, working);
        }
        self.check_collection_fits(keyspace, key, value.as_deref(), working)?;
        let (at, had_stub) = (self.shard_index(key)?, working.edits().is_some());
        let has_stub = working.has_pages() && self.context.logs_edits && kind != Kind::PIECES;
        working.set_edits(has_stub.then_some(self.first_edit()));
        working.set_recording(has_stub);
        if working.has_pages() {
            let value_bytes = key.len() + value.as_ref().map_or(0, Vec::len);
            let bytes = working.unwritten_bytes(key.len() + PAGE_KEY_TAIL) + value_bytes;
            self.writes[at].reserve_last(working.unwritten_pages() + 1, bytes);
        }
        self.write_pages(at, keyspace, key, working, Destination::LogAndMemory);
        if has_stub {
            value = Some(Stub { generation: working.generation(), edits: self.first_edit() }.encode().to_vec());
        } else if had_stub {
            let top = page_key(keyspace, key, working.generation(), TOP);
            self.write_to(at, OpRef { keyspace: PAGES, key: &top, change: Op::Delete }, Destination::LogAndMemory);
            // Recovery may find pages that edits had freed. A collection without pages therefore
            // moves to a new generation.
            *working = std::mem::replace(working, WorkingCopy::new(0)).begin(self.fresh_generation());
            value = working.value();
        }
        match value {
            Some(value) => self.write_value(opened, &value).map(|()| After::Changed),
            None => self.delete(keyspace, key).map(|()| After::Gone),
        }
    }

    /// A new collection is one value to the user and cannot be split across operations. If it is
    /// large, the operation's size limit is raised to the maximum value size, which is also the
    /// largest log record.
    #[cold]
    fn raise_limit_for(&mut self, key: &[u8], kind: Kind, working: &WorkingCopy) {
        let page_bytes = |(_, page): (u64, Option<&[u8]>)| key.len() + PAGE_KEY_TAIL + page.map_or(0, <[u8]>::len);
        if kind != Kind::PIECES && working.changed().map(page_bytes).sum::<usize>() > BATCH_BYTES_MAX / 2 {
            self.bytes_max = VALUE_LEN_MAX;
        }
    }

    /// Writes the changed pages, and the top page if the collection has a stub.
    pub(super) fn write_pages(
        &mut self,
        at: usize,
        keyspace: Keyspace,
        key: &[u8],
        working: &mut WorkingCopy,
        destination: Destination,
    ) {
        drain_changed_pages(keyspace, key, working, |op| {
            self.wrote_pages = true;
            self.write_to(at, op, destination);
        });
    }

    /// Writes the value of a collection's key. The key keeps its owner.
    pub(super) fn write_value(&mut self, opened: &mut OpenCollection, value: &[u8]) -> Result<()> {
        let OpenCollection { keyspace, ref key, kind, expiry, .. } = *opened;
        self.check_writable(keyspace)?;
        let at = self.shard_index(key)?;
        if self.shards[at].ephemerals.is_empty() && !self.sets_owners() && expiry.is_never() {
            self.write_to(
                at,
                OpRef { keyspace, key, change: Op::Put { value, kind, expiry } },
                Destination::LogAndMemory,
            );
        } else {
            self.update(keyspace, key, value, kind, expiry)?;
        }
        opened.version = CommitTs::MAX;
        Ok(())
    }

    /// Checks that the whole collection can be written, because a partial write is not allowed.
    pub(super) fn check_collection_fits(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        value: Option<&[u8]>,
        working: &WorkingCopy,
    ) -> Result<()> {
        self.check_writable(keyspace)?;
        let value_len = value.map_or(0, <[u8]>::len);
        check_sizes(key, value_len)?;
        let pages = working.changed().map(|(number, page)| (number, page.map_or(0, <[u8]>::len)));
        let mut bytes = 0;
        for (_, page_len) in pages.clone() {
            check_sizes(key, page_len)?;
            bytes += key.len() + PAGE_KEY_TAIL + page_len;
        }
        if self.has_capacity(key.len() + value_len + bytes) {
            return Ok(());
        }
        // Some of these writes replace earlier writes of the operation.
        let key_of_page = |number| page_key(keyspace, key, working.generation(), number);
        let page_keys: Vec<_> = pages.map(|(number, page_len)| (key_of_page(number), page_len)).collect();
        let pages = page_keys.iter().map(|(stored_key, page_len)| (PAGES, &stored_key[..], *page_len));
        self.check_capacity(std::iter::once((keyspace, key, value_len)).chain(pages))
    }

    /// Copies the value and expiry of `from` to `to`, including a collection's pages. Returns
    /// `false` if `from` does not exist.
    pub fn copy(&mut self, from: (Keyspace, &[u8]), to: (Keyspace, &[u8])) -> Result<bool> {
        let Some(value) = self.stored(from.0, from.1)?.map(ValueRef::to_value) else { return Ok(false) };
        match value.kind {
            Kind::PIECES => self.copy_pieces(from, to, &value)?,
            kind if kind < Kind::FIRST_COLLECTION => self.put(to.0, to.1, &value.bytes, kind, value.expiry)?,
            _ => self.copy_collection(from, to, &value)?,
        }
        Ok(true)
    }

    pub(super) fn copy_collection(
        &mut self,
        from: (Keyspace, &[u8]),
        to: (Keyspace, &[u8]),
        value: &Value,
    ) -> Result<()> {
        let working = {
            let pages = PagesOf::new(self, from.0, from.1, &value.bytes);
            Edit::of(&Collection::open(&value.bytes, &pages)?).copied(self.fresh_generation())?
        };
        self.raise_limit_for(to.1, value.kind, &working);
        self.check_collection_fits(to.0, to.1, working.value().as_deref(), &working)?;
        // Remove the previous value and its owner.
        self.delete(to.0, to.1)?;
        let (kind, expiry, version) = (value.kind, value.expiry, CommitTs::ZERO);
        let mut copy =
            OpenCollection { keyspace: to.0, key: to.1.to_vec(), kind, expiry, version, working_copy: working };
        self.write_collection(&mut copy).map(drop)
    }
}
