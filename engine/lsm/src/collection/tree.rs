//! Reads a counted B+-tree of pages: by key, by rank, and in order.

use std::cmp::Ordering;
use std::ops::Range;

use corering_base::error::{Error, Result};
use corering_format::page::{Child, PageEntry, PageRef};

use crate::merge::Direction;

/// A consistent snapshot of a collection's pages.
pub trait Pages {
    /// Returns `None` if the page does not exist.
    fn page(&self, number: u64) -> Result<Option<&[u8]>>;
    /// Builds the corruption error for this collection.
    fn damaged(&self, what: String) -> Error;
}

/// Loads a child of a page at `parent_level`.
pub(super) fn load<'a>(pages: &'a dyn Pages, number: u64, parent_level: u8) -> Result<PageRef<'a>> {
    let page = pages.page(number)?.and_then(PageRef::open).filter(|page| page.is_child_of(parent_level));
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

    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<&'a [u8]>> {
        let mut page = self.root;
        while page.level() > 0 {
            let Some((_, entry)) = child_for_key(page, key) else { return Ok(None) };
            page = load(self.pages, child_of(self.pages, entry)?.number, page.level())?;
        }
        Ok(page.seek(key).1.filter(|entry| entry.key == key).map(|entry| entry.value))
    }

    /// The number of keys before this one, and whether it exists.
    pub fn rank(&self, key: &[u8]) -> Result<(u64, bool)> {
        let (mut page, mut before) = (self.root, 0);
        while page.level() > 0 {
            let Some((index, entry)) = child_for_key(page, key) else { return Ok((before, false)) };
            for entry in page.entries().take(index) {
                before += child_of(self.pages, entry)?.entries;
            }
            page = load(self.pages, child_of(self.pages, entry)?.number, page.level())?;
        }
        let (in_page, next) = page.seek(key);
        Ok((before + in_page as u64, next.is_some_and(|entry| entry.key == key)))
    }

    /// The entry with this rank (the number of entries before it).
    pub fn at(&self, rank: u64) -> Result<Option<(&'a [u8], &'a [u8])>> {
        let (mut page, mut left) = (self.root, rank);
        'levels: while page.level() > 0 {
            for entry in page.entries() {
                let child = child_of(self.pages, entry)?;
                if left < child.entries {
                    page = load(self.pages, child.number, page.level())?;
                    continue 'levels;
                }
                left -= child.entries;
            }
            return Ok(None);
        }
        Ok(usize::try_from(left).ok().and_then(|left| page.entries().nth(left)).map(|entry| (entry.key, entry.value)))
    }

    /// Calls `f` for the entries with these ranks until it returns false.
    pub fn walk(&self, ranks: Range<u64>, direction: Direction, mut f: impl FnMut(&[u8], &[u8]) -> bool) -> Result<()> {
        let ranks = ranks.start..ranks.end.min(self.len());
        if !ranks.is_empty() {
            self.walk_page(self.root, ranks, direction, &mut f)?;
        }
        Ok(())
    }

    fn walk_page(&self, page: PageRef<'a>, ranks: Range<u64>, direction: Direction, f: Visit<'_>) -> Result<bool> {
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
            if !self.walk_page(load(self.pages, number, page.level())?, ranks, direction, f)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
