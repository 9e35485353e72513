//! A collection that is changed: its topmost pages, and those of the others that the changes came by.
//!
//! Guards: what is held is what a reader finds once the changes so far are written. Which pages have to be written for that is known until they are.
//! A page that is not held is as it was stored.

use std::cell::OnceCell;
use std::collections::VecDeque;

use corering_base::error::Error;
use corering_base::prefetch::{CACHE_LINE, prefetch_lines};
use corering_format::damage::Damage;
use corering_format::edits::Acts;
use corering_format::page::{Generation, Page, PageRef, Root, TOP, Top, encode_root};
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use super::change::Turn;
use super::edit::{PAGE_BYTES, page_bytes};
use super::tree::{Pages, load, missing};

/// A larger page has an entry that is large, and is read anew each time.
const HELD_BYTES: usize = page_bytes(1) + PAGE_BYTES;
/// So many pages that are gone may be in the line of those to let go.
const GONE_MAX: usize = 64;

/// See the module.
pub struct Held {
    pub(super) generation: Generation,
    pub(super) trees: Vec<Page>,
    pub(super) pages: HeldPages,
    /// While its key has a stub.
    pub(super) edits: Option<Box<Edits>>,
}

/// The edits of a collection with a stub.
#[derive(Default)]
pub(super) struct Edits {
    /// The number of the last, which may be under way.
    last: u64,
    /// What that has done so far, if the step logs edits.
    pub acts: Option<Acts>,
    /// Page [`TOP`] as it is now, once it was asked for.
    pub top: OnceCell<Vec<u8>>,
}

impl Held {
    /// A new collection of so many trees.
    pub fn new(trees: usize) -> Held {
        let trees = vec![Page::new(0); trees];
        Held { generation: Generation::default(), trees, pages: HeldPages::default(), edits: None }
    }

    /// The collection with this value, which is no stub.
    pub fn open(value: &[u8]) -> Result<Held, Damage> {
        Root::decode(value).map(|root| Held::of(&root))
    }

    pub(super) fn of(root: &Root<PageRef<'_>>) -> Held {
        let pages = HeldPages { next: root.next, written: root.next, ..HeldPages::default() };
        let trees = root.trees.iter().map(|page| page.to_page()).collect();
        Held { generation: root.generation, trees, pages, edits: None }
    }

    pub fn of_top(top: &Top<'_>) -> Held {
        Held { edits: Some(Box::new(Edits { last: top.edits, ..Edits::default() })), ..Held::of(&top.root) }
    }

    /// The number of its last edit. `None`: its key has no stub.
    pub fn edits(&self) -> Option<u64> {
        self.edits.as_ref().map(|edits| edits.last)
    }

    pub fn set_edits(&mut self, last: Option<u64>) {
        let Some(last) = last else { return self.edits = None };
        let edits = self.edits.get_or_insert_default();
        (edits.last, edits.top) = (last, OnceCell::new());
    }

    /// From now on its changes are noted as acts, or not.
    pub fn note_acts(&mut self, notes: bool) {
        if let Some(edits) = &mut self.edits {
            edits.acts = notes.then(|| edits.acts.take().unwrap_or_default());
        }
    }

    pub fn notes_acts(&self) -> bool {
        self.edits.as_ref().is_some_and(|edits| edits.acts.is_some())
    }

    /// What was noted since it was written last.
    pub fn acts(&self) -> &[u8] {
        self.edits.as_ref().and_then(|edits| edits.acts.as_ref()).map_or(&[], Acts::bytes)
    }

    /// Whether it has pages below the topmost.
    pub fn has_pages(&self) -> bool {
        self.pages.next > 0
    }

    /// A page as it is now. `None`: it is as it was written; or, within, it is gone.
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

    pub fn unwritten_pages(&self) -> usize {
        self.pages.changed.len()
    }

    /// About the bytes of the pages that have to be written, each with a key of this length.
    pub fn unwritten_bytes(&self, key_len: usize) -> usize {
        self.pages.changed_bytes + self.pages.changed.len() * key_len
    }

    /// Before a step changes it. No other collection under its key has the generation `fresh`, which becomes its own if it has no pages.
    #[must_use]
    pub fn begin(mut self, fresh: Generation) -> Held {
        debug_assert!(self.is_written() || self.notes_acts(), "what was changed is written");
        if self.pages.next == 0 {
            self.generation = fresh;
            self.pages = HeldPages::default();
        }
        self
    }

    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// What its key is to have without a stub; none if it has no entry left.
    pub fn value(&self) -> Option<Vec<u8>> {
        let has_entries = self.trees.iter().any(|page| page.view().count() > 0);
        has_entries.then(|| encode_root(self.generation, self.pages.next, self.trees.iter().map(Page::as_ref)))
    }

    /// The pages that have to be written, by their numbers; those without bytes are gone.
    pub fn changed(&self) -> impl Iterator<Item = (u64, Option<&[u8]>)> + Clone {
        let slot = |number: &u64| Some((*number, self.pages.slots.get(number)?));
        let changed = self.pages.changed.iter().filter_map(slot);
        changed.map(|(number, slot)| (number, slot.page.as_ref().map(|page| page.view().bytes())))
    }

    /// Whether there are none.
    pub fn is_written(&self) -> bool {
        self.pages.changed.is_empty()
    }

    /// They were written.
    pub fn written(&mut self) {
        self.pages.written();
        if let Some(acts) = self.edits.as_mut().and_then(|edits| edits.acts.as_mut()) {
            acts.clear();
        }
    }

    /// How many pages it holds.
    pub fn page_count(&self) -> usize {
        self.trees.len() + self.pages.slots.len()
    }

    /// Holds no more than so many pages below the topmost, once what was changed is written.
    pub fn limit(&mut self, most: usize) {
        self.pages.limit(most);
    }

    /// Whether it is worth keeping for the step that changes it next: it has pages to be read, and no large entries in the topmost.
    pub fn is_worth_keeping(&self) -> bool {
        self.pages.next > 0 && self.trees.iter().all(|page| page.view().byte_len() <= HELD_BYTES)
    }
}

struct Slot {
    /// None: it is gone.
    page: Option<Page>,
    is_changed: bool,
}

/// Pages below the topmost.
#[derive(Default)]
pub(super) struct HeldPages {
    slots: HashMap<u64, Slot>,
    /// Those to be written, in the order in which they were changed first. Some may be no more.
    changed: Vec<u64>,
    /// Their bytes, as they were then.
    changed_bytes: usize,
    /// Those of level 0, the first to be let go first. Some may be no more.
    leaves: VecDeque<u64>,
    /// Room for the way of a change.
    pub way: Vec<Turn>,
    /// Those that were brought, and are too large to stay unless they are changed.
    large: Vec<u64>,
    /// The number of the last page that it was given.
    pub next: u64,
    /// Pages with higher numbers were never written.
    written: u64,
}

impl HeldPages {
    /// None: it is as it was stored.
    pub fn get(&self, number: u64) -> Option<Option<&Page>> {
        self.slots.get(&number).map(|slot| slot.page.as_ref())
    }

    /// The page that one of the level `above` names, held from now on. Who changes it says so by [`HeldPages::touch`].
    #[inline]
    pub fn bring(&mut self, number: u64, above: u8, stored: &dyn Pages) -> Result<&mut Page, Error> {
        let slot = match self.slots.entry(number) {
            Entry::Occupied(slot) => slot.into_mut(),
            Entry::Vacant(slot) => {
                let page = load(stored, number, above)?;
                if page.byte_len() > HELD_BYTES {
                    self.large.push(number);
                } else if page.level() == 0 {
                    self.leaves.push_back(number);
                }
                slot.insert(Slot { page: Some(page.to_page()), is_changed: false })
            }
        };
        let page = slot.page.as_mut().ok_or_else(|| missing(stored, number))?;
        if above <= 2 {
            // Each entry says where the next begins: left alone, their lines would come one after the other.
            prefetch_lines(page.view().bytes().as_ptr(), PAGE_BYTES / CACHE_LINE);
        }
        if page.view().is_below(above) { Ok(page) } else { Err(missing(stored, number)) }
    }

    /// A page that was brought is changed where it lies.
    #[inline]
    pub fn touch(&mut self, number: u64) -> &mut Page {
        let slot = self.slots.get_mut(&number).expect("it was brought");
        let page = slot.page.as_mut().expect("it was brought");
        if !std::mem::replace(&mut slot.is_changed, true) {
            self.changed.push(number);
            self.changed_bytes += page.view().byte_len();
        }
        page
    }

    /// After a change: lets go of the large pages that it only came by.
    #[inline]
    pub fn let_large_go(&mut self) {
        while let Some(number) = self.large.pop() {
            if self.slots.get(&number).is_some_and(|slot| !slot.is_changed) {
                self.slots.remove(&number);
            }
        }
    }

    /// Takes a page away to be changed: it has to come back by [`HeldPages::keep`] or [`HeldPages::write`]. None: it is as it was stored; or, within, it is
    /// none that a page of the level `above` may name.
    pub fn take(&mut self, number: u64, above: u8) -> Option<Option<Page>> {
        let page = self.slots.get_mut(&number)?.page.as_mut();
        Some(page.filter(|page| page.view().is_below(above)).map(std::mem::take))
    }

    /// A page that was taken comes back as it was.
    pub fn keep(&mut self, number: u64, page: Page) {
        self.slots.get_mut(&number).expect("it was taken").page = Some(page);
    }

    /// A page is to be written like this.
    pub fn write(&mut self, number: u64, page: Page) {
        self.change(number, Some(page));
    }

    /// A page goes.
    pub fn free(&mut self, number: u64) {
        if number > self.written {
            self.slots.remove(&number);
        } else {
            self.change(number, None);
        }
    }

    fn change(&mut self, number: u64, page: Option<Page>) {
        let is_leaf = page.as_ref().is_some_and(|page| page.view().level() == 0);
        let mut is_new = false;
        let slot = self.slots.entry(number).or_insert_with(|| {
            is_new = true;
            Slot { page: None, is_changed: false }
        });
        slot.page = page;
        if !std::mem::replace(&mut slot.is_changed, true) {
            self.changed.push(number);
            self.changed_bytes += slot.page.as_ref().map_or(0, |page| page.view().byte_len());
        }
        if is_new && is_leaf {
            self.leaves.push_back(number);
        }
    }

    fn written(&mut self) {
        let HeldPages { slots, changed, next, written, .. } = self;
        for number in changed.drain(..) {
            let Some(slot) = slots.get_mut(&number) else { continue };
            slot.is_changed = false;
            if slot.page.as_ref().is_none_or(|page| page.view().byte_len() > HELD_BYTES) {
                slots.remove(&number);
            }
        }
        *written = *next;
        self.changed_bytes = 0;
        if self.leaves.len() > 2 * self.slots.len() + GONE_MAX {
            self.leaves.retain(|number| self.slots.contains_key(number));
        }
    }

    /// Those of level 0 go first: there are the most of them, so that each is the least likely to be come by again.
    fn limit(&mut self, most: usize) {
        debug_assert!(self.changed.is_empty(), "what was changed is written");
        while self.slots.len() > most
            && let Some(number) = self.leaves.pop_front()
        {
            self.slots.remove(&number);
        }
        let mut level = 0u8;
        while self.slots.len() > most {
            self.slots.retain(|_, slot| slot.page.as_ref().is_some_and(|page| page.view().level() > level));
            level = level.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_pages_are_let_go_first() {
        let mut held = Held::new(1);
        for number in 1..=800 {
            held.pages.next = number;
            held.pages.write(number, Page::new(u8::from(number.is_multiple_of(8))));
        }
        assert_eq!(held.changed().count(), 800);
        held.written();
        held.limit(200);
        assert_eq!((held.changed().count(), held.pages.slots.len()), (0, 200));
        let has = |held: &Held, number| held.pages.get(number).is_some();
        assert!(has(&held, 8) && !has(&held, 9) && has(&held, 799));
        held.limit(100);
        assert!(has(&held, 8) && !has(&held, 799));
        held.limit(99);
        assert_eq!(held.page_count(), 1);
    }

    #[test]
    fn pages_that_come_and_go_take_no_more_memory() {
        let mut held = Held::new(1);
        for number in 1..=10_000 {
            held.pages.next = number;
            held.pages.write(number, Page::new(0));
            held.written();
            held.pages.free(number);
            held.written();
        }
        assert!(held.page_count() == 1 && held.pages.leaves.len() <= GONE_MAX + 1);
    }
}
