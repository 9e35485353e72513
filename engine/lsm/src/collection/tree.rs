//! Reads a tree of pages: by key, by place, and in order.

use std::cmp::Ordering;
use std::ops::Range;

use corering_base::error::{Error, Result};
use corering_format::page::{Child, PageEntry, PageRef};

use crate::merge::Direction;

/// Where a collection's pages are, all of one moment.
pub trait Pages {
    /// None: it is not there.
    fn page(&self, number: u64) -> Result<Option<&[u8]>>;
    /// The error for what is wrong with the collection.
    fn damaged(&self, what: String) -> Error;
}

/// The page that one of the level above names.
pub(super) fn load<'a>(pages: &'a dyn Pages, number: u64, above: u8) -> Result<PageRef<'a>> {
    let page = pages.page(number)?.and_then(PageRef::open).filter(|page| page.is_below(above));
    page.ok_or_else(|| missing(pages, number))
}

#[cold]
pub(super) fn missing(pages: &dyn Pages, number: u64) -> Error {
    pages.damaged(format!("its page {number} is missing"))
}

#[inline]
pub(super) fn child_of(pages: &dyn Pages, entry: PageEntry<'_>) -> Result<Child> {
    entry.child().ok_or_else(|| pages.damaged("an entry names no page".into()))
}

/// Entries of level 0 below a page, or in it.
pub(super) fn entries_below(page: PageRef<'_>) -> u64 {
    match page.level() {
        0 => page.count() as u64,
        _ => page.entries().filter_map(|entry| entry.child()).map(|child| child.entries).sum(),
    }
}

/// The entry of a page above level 0 below which a key is, if it is anywhere: the last one that does not begin behind it. Below the first is all that
/// comes before the others, whatever key it has.
pub(super) fn towards<'a>(page: PageRef<'a>, key: &[u8]) -> Option<(usize, PageEntry<'a>)> {
    let mut entries = page.entries();
    let first = entries.next()?;
    let (index, last) = entries.pass(key, Ordering::is_le);
    Some((index, last.unwrap_or(first)))
}

/// One tree of a collection. Its entries are in the order of their keys, or, without keys, as they were put.
#[derive(Clone, Copy)]
pub struct Tree<'a> {
    root: PageRef<'a>,
    pages: &'a dyn Pages,
}

/// Whether a walk goes on.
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

    /// It has no page but its topmost.
    pub fn is_small(&self) -> bool {
        self.root.level() == 0
    }

    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<&'a [u8]>> {
        let mut page = self.root;
        while page.level() > 0 {
            let Some((_, entry)) = towards(page, key) else { return Ok(None) };
            page = load(self.pages, child_of(self.pages, entry)?.number, page.level())?;
        }
        Ok(page.seek(key).1.filter(|entry| entry.key == key).map(|entry| entry.value))
    }

    /// How many keys come before this one, and whether it is there.
    pub fn rank(&self, key: &[u8]) -> Result<(u64, bool)> {
        let (mut page, mut before) = (self.root, 0);
        while page.level() > 0 {
            let Some((index, entry)) = towards(page, key) else { return Ok((before, false)) };
            for entry in page.entries().take(index) {
                before += child_of(self.pages, entry)?.entries;
            }
            page = load(self.pages, child_of(self.pages, entry)?.number, page.level())?;
        }
        let (in_page, next) = page.seek(key);
        Ok((before + in_page as u64, next.is_some_and(|entry| entry.key == key)))
    }

    /// The entry with so many before it.
    pub fn at(&self, place: u64) -> Result<Option<(&'a [u8], &'a [u8])>> {
        let (mut page, mut left) = (self.root, place);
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

    /// Gives `f` the entries at these places, as long as it wants more.
    pub fn walk(
        &self,
        places: Range<u64>,
        direction: Direction,
        mut f: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<()> {
        let places = places.start..places.end.min(self.len());
        if !places.is_empty() {
            self.walk_page(self.root, places, direction, &mut f)?;
        }
        Ok(())
    }

    fn walk_page(&self, page: PageRef<'a>, places: Range<u64>, direction: Direction, f: Visit<'_>) -> Result<bool> {
        if page.level() == 0 {
            let entries = page.entries().skip(places.start as usize).take((places.end - places.start) as usize);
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
            let (from, to) = (places.start.max(start), places.end.min(start + child.entries));
            if from < to {
                children.push((child.number, from - start..to - start));
            }
            start += child.entries;
        }
        if direction == Direction::Reverse {
            children.reverse();
        }
        for (number, places) in children {
            if !self.walk_page(load(self.pages, number, page.level())?, places, direction, f)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
