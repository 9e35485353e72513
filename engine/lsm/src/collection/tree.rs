//! Reads a counted B+-tree of pages: by key, by rank, and in order.

use std::cmp::Ordering;
use std::ops::Range;

use corering_base::error::{Error, Result};
use corering_format::page::{Child, PageEntry, PageRef};

use crate::Scratch;
use crate::merge::Direction;

/// A consistent snapshot of a collection's pages.
pub trait Pages {
    /// Returns `None` if the page does not exist.
    fn page(&self, number: u64) -> Result<Option<&[u8]>>;
    /// Like [`Pages::page`]; see [`View::value_in`](super::View::value_in).
    #[doc(hidden)]
    fn page_in<'a>(&'a self, number: u64, _scratch: &'a Scratch) -> Result<Option<&'a [u8]>> {
        self.page(number)
    }
    /// Builds the corruption error for this collection.
    fn damaged(&self, what: String) -> Error;
}

/// Loads a child of a page at `parent_level`. Without a scratch, it stays in memory while `pages` lives.
pub(super) fn load<'a>(
    pages: &'a dyn Pages,
    number: u64,
    parent_level: u8,
    scratch: Option<&'a Scratch>,
) -> Result<PageRef<'a>> {
    let page = scratch.map_or_else(|| pages.page(number), |scratch| pages.page_in(number, scratch))?;
    let page = page.and_then(PageRef::open).filter(|page| page.is_child_of(parent_level));
    page.ok_or_else(|| missing_page_error(pages, number))
}

#[cold]
pub(super) fn missing_page_error(pages: &dyn Pages, number: u64) -> Error {
    pages.damaged(format!("its page {number} is missing"))
}

#[inline]
pub(super) fn child_of(pages: &dyn Pages, entry: PageEntry<'_>) -> Result<Child> {
    entry.child().ok_or_else(|| pages.damaged("an entry has no valid child pointer".into()))
}

/// The number of leaf entries in the subtree of a page.
pub(super) fn entries_below(page: PageRef<'_>) -> u64 {
    match page.level() {
        0 => page.count() as u64,
        _ => page.entries().filter_map(|entry| entry.child()).map(|child| child.entries).sum(),
    }
}

/// The entry of an inner page whose subtree may contain the key: the last one that does not start
/// after it. The first entry covers everything before the others, whatever its key.
pub(super) fn child_for_key<'a>(page: PageRef<'a>, key: &[u8]) -> Option<(usize, PageEntry<'a>)> {
    let mut entries = page.entries();
    let first = entries.next()?;
    let (index, last) = entries.skip_before(key, Ordering::is_le);
    Some((index, last.unwrap_or(first)))
}

/// One tree of a collection. Entries are in key order or, if they have no keys, in the order in
/// which they were placed.
#[derive(Clone, Copy)]
pub struct Tree<'a> {
    root: PageRef<'a>,
    pages: &'a dyn Pages,
}

/// A visitor that returns whether the walk should continue.
type Visit<'f> = &'f mut dyn FnMut(&[u8], &[u8]) -> bool;

impl<'a> Tree<'a> {
    pub(super) fn new(root: PageRef<'a>, pages: &'a dyn Pages) -> Tree<'a> {
        Tree { root, pages }
    }

    pub fn len(&self) -> u64 {
        entries_below(self.root)
    }

    pub fn is_empty(&self) -> bool {
        self.root.count() == 0
    }

    /// Whether the tree consists of its root page alone.
    pub fn is_small(&self) -> bool {
        self.root.level() == 0
    }

    /// Descends to a leaf. `choose` picks the child of each inner page, or ends the descent.
    #[inline(always)]
    fn leaf<'s>(
        &self,
        scratch: Option<&'s Scratch>,
        mut choose: impl FnMut(PageRef<'_>) -> Result<Option<u64>>,
    ) -> Result<Option<PageRef<'s>>>
    where
        'a: 's,
    {
        let mut level = self.root.level();
        if level == 0 {
            return Ok(Some(self.root));
        }
        let mut child = choose(self.root)?;
        while level > 1
            && let Some(number) = child
        {
            child = choose(load(self.pages, number, level, Some(&Scratch::default()))?)?;
            level -= 1;
        }
        child.map(|number| load(self.pages, number, 1, scratch)).transpose()
    }

    /// The value of a key. Its page stays in memory until the operation ends.
    pub fn get(&self, key: &[u8]) -> Result<Option<&'a [u8]>> {
        self.find(key, None)
    }

    /// Like [`Tree::get`], for an operation that reads many entries: the page stays only while `scratch` lives.
    #[doc(hidden)]
    pub fn get_in<'s>(&self, key: &[u8], scratch: &'s Scratch) -> Result<Option<&'s [u8]>>
    where
        'a: 's,
    {
        self.find(key, Some(scratch))
    }

    pub fn contains(&self, key: &[u8]) -> Result<bool> {
        Ok(self.get_in(key, &Scratch::default())?.is_some())
    }

    fn find<'s>(&self, key: &[u8], scratch: Option<&'s Scratch>) -> Result<Option<&'s [u8]>>
    where
        'a: 's,
    {
        let leaf = self.leaf(scratch, |page| {
            child_for_key(page, key).map(|(_, entry)| Ok(child_of(self.pages, entry)?.number)).transpose()
        })?;
        Ok(leaf.and_then(|leaf| leaf.seek(key).1).filter(|entry| entry.key == key).map(|entry| entry.value))
    }

    /// The number of keys before this one, and whether it exists.
    pub fn rank(&self, key: &[u8]) -> Result<(u64, bool)> {
        let (scratch, mut before) = (Scratch::default(), 0);
        let leaf = self.leaf(Some(&scratch), |page| {
            let Some((index, entry)) = child_for_key(page, key) else { return Ok(None) };
            for entry in page.entries().take(index) {
                before += child_of(self.pages, entry)?.entries;
            }
            Ok(Some(child_of(self.pages, entry)?.number))
        })?;
        let (in_page, next) = leaf.map_or((0, None), |leaf| leaf.seek(key));
        Ok((before + in_page as u64, next.is_some_and(|entry| entry.key == key)))
    }

    /// The entry with this rank (the number of entries before it).
    pub fn at(&self, rank: u64) -> Result<Option<(&'a [u8], &'a [u8])>> {
        self.find_rank(rank, None)
    }

    /// Like [`Tree::at`]; see [`Tree::get_in`].
    #[doc(hidden)]
    pub fn at_in<'s>(&self, rank: u64, scratch: &'s Scratch) -> Result<Option<(&'s [u8], &'s [u8])>>
    where
        'a: 's,
    {
        self.find_rank(rank, Some(scratch))
    }

    fn find_rank<'s>(&self, mut rank: u64, scratch: Option<&'s Scratch>) -> Result<Option<(&'s [u8], &'s [u8])>>
    where
        'a: 's,
    {
        let leaf = self.leaf(scratch, |page| {
            for entry in page.entries() {
                let child = child_of(self.pages, entry)?;
                if rank < child.entries {
                    return Ok(Some(child.number));
                }
                rank -= child.entries;
            }
            Ok(None)
        })?;
        let entry = leaf.and_then(|leaf| leaf.entries().nth(usize::try_from(rank).ok()?));
        Ok(entry.map(|entry| (entry.key, entry.value)))
    }

    /// Calls `f` for the entries with these ranks until it returns false.
    pub fn walk(&self, ranks: Range<u64>, direction: Direction, mut f: impl FnMut(&[u8], &[u8]) -> bool) -> Result<()> {
        let ranks = ranks.start..ranks.end.min(self.len());
        if !ranks.is_empty() {
            self.walk_page(self.root, ranks, direction, &mut f)?;
        }
        Ok(())
    }

    fn walk_page(&self, page: PageRef<'_>, ranks: Range<u64>, direction: Direction, f: Visit<'_>) -> Result<bool> {
        if page.level() == 0 {
            let entries = page.entries().skip(ranks.start as usize).take((ranks.end - ranks.start) as usize);
            return Ok(match direction {
                Direction::Forward => entries.into_iter().all(|entry| f(entry.key, entry.value)),
                Direction::Reverse => {
                    let entries: Vec<_> = entries.collect();
                    entries.iter().rev().all(|entry| f(entry.key, entry.value))
                }
            });
        }
        let (mut children, mut start) = (Vec::with_capacity(page.count()), 0);
        for entry in page.entries() {
            let child = child_of(self.pages, entry)?;
            let (from, to) = (ranks.start.max(start), ranks.end.min(start + child.entries));
            if from < to {
                children.push((child.number, from - start..to - start));
            }
            start += child.entries;
        }
        if direction == Direction::Reverse {
            children.reverse();
        }
        for (number, ranks) in children {
            let scratch = Scratch::default();
            if !self.walk_page(load(self.pages, number, page.level(), Some(&scratch))?, ranks, direction, f)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
