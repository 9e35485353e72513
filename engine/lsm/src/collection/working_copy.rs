//! The working copy of a collection being modified: its root pages, and a cache of the other pages
//! that changes touched.
//!
//! Guards: the cached pages are what a reader finds once all changes so far are written. Dirty
//! pages are tracked until they are written. A page that is not cached equals its stored version.

use std::cell::OnceCell;
use std::collections::VecDeque;

use corering_base::error::Error;
use corering_base::prefetch::{CACHE_LINE, prefetch_lines};
use corering_format::damage::Damage;
use corering_format::edits::EditOpWriter;
use corering_format::page::{Generation, Page, PageRef, Root, TOP, TREES_MAX, Top, encode_root};
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use super::change::PathStep;
use super::edit::{PAGE_BYTES, page_bytes};
use super::lookahead::{Lookahead, walk_cached};
use super::tree::{Pages, load, missing_page_error};
use crate::Scratch;
use crate::merge::Direction;

/// A larger page has a large entry and is reread each time instead of being cached.
const CACHED_PAGE_BYTES_MAX: usize = page_bytes(1) + PAGE_BYTES;
/// Number of freed pages tolerated in the eviction queue.
const STALE_QUEUE_ENTRIES_MAX: usize = 64;

/// The in-memory state of a collection being modified.
pub struct WorkingCopy {
    pub(super) generation: Generation,
    pub(super) trees: Vec<Page>,
    /// Boxed, because each change moves the working copy.
    pub(super) pages: Box<PageCache>,
    /// Set while the collection's key has a stub.
    pub(super) edits: Option<Box<EditState>>,
}

/// The edit state of a collection with a stub.
#[derive(Default)]
pub(super) struct EditState {
    /// The number of the last edit, which may be in progress.
    last: u64,
    /// The operations of that edit so far, if edits are logged.
    pub ops: Option<EditOpWriter>,
    /// The current encoding of page [`TOP`], computed on demand.
    pub top: OnceCell<Vec<u8>>,
}

impl WorkingCopy {
    /// Creates an empty collection with `trees` trees.
    pub fn new(trees: usize) -> WorkingCopy {
        let trees = vec![Page::new(0); trees];
        WorkingCopy { generation: Generation::default(), trees, pages: Box::default(), edits: None }
    }

    /// Opens the collection with this value, which must not be a stub.
    pub fn open(value: &[u8]) -> Result<WorkingCopy, Damage> {
        Root::decode(value).map(|root| WorkingCopy::from_root(&root))
    }

    pub(super) fn from_root(root: &Root<PageRef<'_>>) -> WorkingCopy {
        let pages = Box::new(PageCache { next: root.next, last_written: root.next, ..PageCache::default() });
        let trees = root.trees.iter().map(|page| page.to_page()).collect();
        WorkingCopy { generation: root.generation, trees, pages, edits: None }
    }

    pub fn from_top(top: &Top<'_>) -> WorkingCopy {
        WorkingCopy {
            edits: Some(Box::new(EditState { last: top.edits, ..EditState::default() })),
            ..WorkingCopy::from_root(&top.root)
        }
    }

    /// The number of the last edit; `None` if the key has no stub.
    pub fn edits(&self) -> Option<u64> {
        self.edits.as_ref().map(|edits| edits.last)
    }

    #[inline]
    pub fn set_edits(&mut self, last: Option<u64>) {
        let Some(last) = last else { return self.edits = None };
        let edits = self.edits.get_or_insert_default();
        (edits.last, edits.top) = (last, OnceCell::new());
    }

    /// Turns the recording of changes as edit operations on or off.
    #[inline]
    pub fn set_recording(&mut self, enabled: bool) {
        if let Some(edits) = &mut self.edits {
            edits.ops = enabled.then(|| edits.ops.take().unwrap_or_default());
        }
    }

    pub fn is_recording(&self) -> bool {
        self.edits.as_ref().is_some_and(|edits| edits.ops.is_some())
    }

    /// The operations recorded since the last write.
    #[inline]
    pub fn ops(&self) -> &[u8] {
        self.edits.as_ref().and_then(|edits| edits.ops.as_ref()).map_or(&[], EditOpWriter::bytes)
    }

    /// Whether the collection has pages besides its roots.
    pub fn has_pages(&self) -> bool {
        self.pages.next > 0
    }

    /// The current bytes of a page. `None` means unchanged since it was written; `Some(None)` means
    /// freed.
    #[inline]
    pub fn page(&self, number: u64) -> Option<Option<&[u8]>> {
        if number != TOP {
            return self.pages.get(number).map(|page| page.map(Page::as_ref));
        }
        let edits = self.edits.as_ref()?;
        Some(Some(edits.top.get_or_init(|| Top { edits: edits.last, root: self.root() }.encode())))
    }

    fn root(&self) -> Root<PageRef<'_>> {
        Root { generation: self.generation, next: self.pages.next, trees: self.trees.iter().map(Page::view).collect() }
    }

    /// Prefetches the leaves of keys that are about to be changed in this order. Each key is given as
    /// two parts. This is only a hint.
    pub fn prefetch<'k>(&mut self, tree: usize, mut keys: impl Iterator<Item = [&'k [u8]; 2]>) {
        if let Some(root) = self.trees.get(tree) {
            let mut lookahead = std::mem::take(&mut self.pages.lookaheads[tree]);
            lookahead.descend(root.view(), &self.pages, &mut keys);
            self.pages.lookaheads[tree] = lookahead;
        }
    }

    /// The value of the `nth` key that was just prefetched, if it is cached.
    pub fn prefetched_value(&self, tree: usize, nth: usize) -> Option<&[u8]> {
        self.pages.lookaheads.get(tree)?.value(nth, &self.pages)
    }

    /// Visits up to `count` keys from one end of a tree, as far as their pages are cached.
    pub fn peek_keys(&self, tree: usize, direction: Direction, mut count: usize, mut f: impl FnMut(&[u8])) {
        if let Some(root) = self.trees.get(tree) {
            walk_cached(root.view(), &self.pages, direction, &mut |key| {
                count = count.checked_sub(1)?;
                f(key);
                Some(())
            });
        }
    }

    pub fn unwritten_pages(&self) -> usize {
        self.pages.dirty.len()
    }

    /// The approximate size of the dirty pages, each with a key of `key_len` bytes.
    pub fn unwritten_bytes(&self, key_len: usize) -> usize {
        self.pages.dirty_bytes + self.pages.dirty.len() * key_len
    }

    /// Prepares for an operation. `fresh` is a generation that no other collection under this key
    /// has; a collection without pages adopts it.
    #[must_use]
    #[inline]
    pub fn begin(mut self, fresh: Generation) -> WorkingCopy {
        debug_assert!(self.is_written() || self.is_recording(), "all changes have been written");
        if self.pages.next == 0 {
            self.generation = fresh;
            *self.pages = PageCache::default();
        }
        self
    }

    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// The key's value when it has no stub; `None` if no entries remain.
    pub fn value(&self) -> Option<Vec<u8>> {
        let has_entries = self.trees.iter().any(|page| page.view().count() > 0);
        has_entries.then(|| encode_root(self.generation, self.pages.next, self.trees.iter().map(Page::as_ref)))
    }

    /// The dirty pages by number. `None` marks a freed page.
    pub fn changed(&self) -> impl Iterator<Item = (u64, Option<&[u8]>)> + Clone {
        let slot = |number: &u64| Some((*number, self.pages.slots.get(number)?));
        let changed = self.pages.dirty.iter().filter_map(slot);
        changed.map(|(number, slot)| (number, slot.page.as_ref().map(|page| page.view().bytes())))
    }

    /// Whether there are no dirty pages.
    pub fn is_written(&self) -> bool {
        self.pages.dirty.is_empty()
    }

    /// Marks all dirty pages as written.
    pub fn written(&mut self) {
        self.pages.mark_written();
        if let Some(ops) = self.edits.as_mut().and_then(|edits| edits.ops.as_mut()) {
            ops.clear();
        }
    }

    /// The number of pages in memory.
    pub fn page_count(&self) -> usize {
        self.trees.len() + self.pages.slots.len()
    }

    /// Evicts pages until at most `pages_max` non-root pages remain. All changes must have been
    /// written.
    #[inline]
    pub fn limit(&mut self, pages_max: usize) {
        self.pages.evict_to(pages_max);
    }

    /// Whether it is worth caching for the next operation: it has non-root pages, and no large
    /// entries in its roots.
    #[inline]
    pub fn is_worth_keeping(&self) -> bool {
        self.pages.next > 0 && self.trees.iter().all(|page| page.view().byte_len() <= CACHED_PAGE_BYTES_MAX)
    }
}

struct Slot {
    /// `None` if the page was freed.
    page: Option<Page>,
    is_dirty: bool,
}

/// The cached non-root pages.
#[derive(Default)]
pub(super) struct PageCache {
    slots: HashMap<u64, Slot>,
    /// Dirty pages, in the order of their first change. Some may have been freed.
    dirty: Vec<u64>,
    /// Their sizes at that first change.
    dirty_bytes: usize,
    /// The eviction queue of leaf pages. Some may no longer be cached.
    leaves: VecDeque<u64>,
    /// The path of each tree's last change, which the next one often shares.
    pub last_paths: [Vec<PathStep>; TREES_MAX],
    pub lookaheads: [Lookahead; TREES_MAX],
    /// Dirty pages that are evicted once they are written.
    pub cold: Vec<u64>,
    /// Loaded pages that are too large to stay cached unless they are dirty.
    large: Vec<u64>,
    /// The last page number allocated.
    pub next: u64,
    /// Pages with higher numbers were never written.
    last_written: u64,
}

impl PageCache {
    /// `None` if the page equals its stored version.
    #[inline]
    pub fn get(&self, number: u64) -> Option<Option<&Page>> {
        self.slots.get(&number).map(|slot| slot.page.as_ref())
    }

    /// Drops the known paths through a page whose entries move. `None` stands for a root page.
    pub fn drop_paths(&mut self, page: Option<u64>) {
        if page.is_none() {
            self.last_paths.iter_mut().for_each(Vec::clear);
        }
        for lookahead in &mut self.lookaheads {
            match page {
                Some(page) => lookahead.invalidate(page),
                None => lookahead.clear(),
            }
        }
    }

    /// Loads and caches a child of a page at `parent_level`. A caller that modifies it must call
    /// [`PageCache::mark_dirty`].
    #[inline]
    pub fn load_page(&mut self, number: u64, parent_level: u8, stored: &dyn Pages) -> Result<&mut Page, Error> {
        let slot = match self.slots.entry(number) {
            Entry::Occupied(slot) => slot.into_mut(),
            Entry::Vacant(slot) => {
                let scratch = Scratch::default();
                let page = load(stored, number, parent_level, Some(&scratch))?;
                if page.byte_len() > CACHED_PAGE_BYTES_MAX {
                    self.large.push(number);
                } else if page.level() == 0 {
                    self.leaves.push_back(number);
                }
                slot.insert(Slot { page: Some(page.to_page()), is_dirty: false })
            }
        };
        let page = slot.page.as_mut().ok_or_else(|| missing_page_error(stored, number))?;
        if parent_level <= 2 {
            // Each entry locates the next, so without a prefetch their cache lines would load
            // serially.
            prefetch_lines(page.view().bytes().as_ptr(), PAGE_BYTES / CACHE_LINE);
        }
        if page.view().is_child_of(parent_level) { Ok(page) } else { Err(missing_page_error(stored, number)) }
    }

    /// Marks a loaded page as modified in place.
    #[inline]
    pub fn mark_dirty(&mut self, number: u64) -> &mut Page {
        let slot = self.slots.get_mut(&number).expect("the page was loaded");
        let page = slot.page.as_mut().expect("the page was loaded");
        if !std::mem::replace(&mut slot.is_dirty, true) {
            self.dirty.push(number);
            self.dirty_bytes += page.view().byte_len();
        }
        page
    }

    /// After a change, evicts the large pages that it only read.
    #[inline]
    pub fn evict_large_pages(&mut self) {
        while let Some(number) = self.large.pop() {
            if self.slots.get(&number).is_some_and(|slot| !slot.is_dirty) {
                self.drop_paths(None);
                self.slots.remove(&number);
            }
        }
    }

    /// Takes a page out for modification; the caller must return it with [`PageCache::put_back`] or
    /// [`PageCache::write`]. `None` means not cached. `Some(None)` means that it is no valid child
    /// of a page at `parent_level`.
    pub fn take(&mut self, number: u64, parent_level: u8) -> Option<Option<Page>> {
        let page = self.slots.get_mut(&number)?.page.as_mut();
        Some(page.filter(|page| page.view().is_child_of(parent_level)).map(std::mem::take))
    }

    /// Returns a taken page without marking it dirty.
    pub fn put_back(&mut self, number: u64, page: Page) {
        self.slots.get_mut(&number).expect("the page was taken").page = Some(page);
    }

    /// Stores a page and marks it dirty.
    pub fn write(&mut self, number: u64, page: Page) {
        self.set_dirty(number, Some(page));
    }

    /// Frees a page.
    pub fn free(&mut self, number: u64) {
        if number > self.last_written {
            self.slots.remove(&number);
        } else {
            self.set_dirty(number, None);
        }
    }

    fn set_dirty(&mut self, number: u64, page: Option<Page>) {
        let is_leaf = page.as_ref().is_some_and(|page| page.view().level() == 0);
        let mut is_new = false;
        let slot = self.slots.entry(number).or_insert_with(|| {
            is_new = true;
            Slot { page: None, is_dirty: false }
        });
        slot.page = page;
        if !std::mem::replace(&mut slot.is_dirty, true) {
            self.dirty.push(number);
            self.dirty_bytes += slot.page.as_ref().map_or(0, |page| page.view().byte_len());
        }
        if is_new && is_leaf {
            self.leaves.push_back(number);
        }
    }

    fn mark_written(&mut self) {
        self.drop_paths(None);
        for number in self.cold.drain(..) {
            self.slots.remove(&number);
        }
        let PageCache { slots, dirty: changed, next, last_written: written, .. } = self;
        for number in changed.drain(..) {
            let Some(slot) = slots.get_mut(&number) else { continue };
            slot.is_dirty = false;
            if slot.page.as_ref().is_none_or(|page| page.view().byte_len() > CACHED_PAGE_BYTES_MAX) {
                slots.remove(&number);
            }
        }
        *written = *next;
        self.dirty_bytes = 0;
        if self.leaves.len() > 2 * self.slots.len() + STALE_QUEUE_ENTRIES_MAX {
            self.leaves.retain(|number| self.slots.contains_key(number));
        }
    }

    /// Evicts leaves first: they are the most numerous, so each is the least likely to be needed
    /// again.
    fn evict_to(&mut self, pages_max: usize) {
        debug_assert!(self.dirty.is_empty(), "all changes have been written");
        self.drop_paths(None);
        while self.slots.len() > pages_max
            && let Some(number) = self.leaves.pop_front()
        {
            self.slots.remove(&number);
        }
        let mut level = 0u8;
        while self.slots.len() > pages_max {
            self.slots.retain(|_, slot| slot.page.as_ref().is_some_and(|page| page.view().level() > level));
            level = level.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_pages_are_evicted_first() {
        let mut held = WorkingCopy::new(1);
        for number in 1..=800 {
            held.pages.next = number;
            held.pages.write(number, Page::new(u8::from(number.is_multiple_of(8))));
        }
        assert_eq!(held.changed().count(), 800);
        held.written();
        held.limit(200);
        assert_eq!((held.changed().count(), held.pages.slots.len()), (0, 200));
        let has = |held: &WorkingCopy, number| held.pages.get(number).is_some();
        assert!(has(&held, 8) && !has(&held, 9) && has(&held, 799));
        held.limit(100);
        assert!(has(&held, 8) && !has(&held, 799));
        held.limit(99);
        assert_eq!(held.page_count(), 1);
    }

    #[test]
    fn allocating_and_freeing_pages_does_not_leak_memory() {
        let mut held = WorkingCopy::new(1);
        for number in 1..=10_000 {
            held.pages.next = number;
            held.pages.write(number, Page::new(0));
            held.written();
            held.pages.free(number);
            held.written();
        }
        assert!(held.page_count() == 1 && held.pages.leaves.len() <= STALE_QUEUE_ENTRIES_MAX + 1);
    }
}
