//! Group prefetching: descends a tree for several keys together, level by level, so that their
//! cache misses overlap. The changes of those keys then reuse the paths.
//!
//! Guards: a path is dropped as soon as entries move in one of its inner pages. Only cached pages
//! are read, so nothing here waits for the disk or fails.

use std::ops::Range;

use corering_base::prefetch::{CACHE_LINE, prefetch_lines};
use corering_format::page::{PageEntry, PageRef};

use super::change::PathStep;
use super::edit::page_bytes;
use super::tree::child_for_key;
use super::working_copy::PageCache;
use crate::merge::Direction;

/// Maximum number of keys that descend together. Their leaves fit into the first-level cache.
const GROUP_MAX: usize = 32;

/// Visits keys in order, until `f` returns `None` or a page is not cached.
pub(super) fn walk_cached(
    page: PageRef<'_>,
    cache: &PageCache,
    direction: Direction,
    f: &mut dyn FnMut(&[u8]) -> Option<()>,
) -> Option<()> {
    let visit = |entry: PageEntry<'_>| {
        if page.level() == 0 {
            return f(entry.key);
        }
        let child = cache.get(entry.child()?.number)?.filter(|child| child.view().is_child_of(page.level()))?;
        walk_cached(child.view(), cache, direction, f)
    };
    match direction {
        Direction::Forward => page.entries().try_for_each(visit),
        Direction::Reverse => Vec::from_iter(page.entries()).into_iter().rev().try_for_each(visit),
    }
}

/// The paths to keys of one tree that are about to be changed.
#[derive(Default)]
pub(super) struct Lookahead {
    key_bytes: Vec<u8>,
    /// In the order of the changes. `None` if the path was dropped.
    keys: Vec<Option<Range<usize>>>,
    /// `depth` steps for each key.
    steps: Vec<PathStep>,
    depth: usize,
    /// The index of the key that is expected next.
    next: usize,
}

impl Lookahead {
    /// Replaces the paths. Each key is given as two parts.
    pub fn descend(&mut self, root: PageRef<'_>, cache: &PageCache, keys: &mut dyn Iterator<Item = [&[u8]; 2]>) {
        self.clear();
        self.depth = root.level().into();
        for [front, back] in keys.take(GROUP_MAX) {
            let start = self.key_bytes.len();
            let is_short = front.len() + back.len() <= page_bytes(0);
            if is_short {
                self.key_bytes.extend_from_slice(front);
                self.key_bytes.extend_from_slice(back);
            }
            self.keys.push(is_short.then_some(start..self.key_bytes.len()));
        }
        self.steps.resize(self.keys.len() * self.depth, PathStep::default());
        let mut pages = [root; GROUP_MAX];
        for (depth, level) in (1..=root.level()).rev().enumerate() {
            for (nth, key) in self.keys.iter_mut().enumerate() {
                let found = key.clone().filter(|_| pages[nth].level() == level);
                let found = found.and_then(|key| child_for_key(pages[nth], &self.key_bytes[key]));
                match found.and_then(|(index, entry)| PathStep::new(index, entry)) {
                    Some(step) => self.steps[nth * self.depth + depth] = step,
                    None => *key = None,
                }
            }
            // A short loop of its own lets the processor overlap the lookups too.
            for (nth, key) in self.keys.iter_mut().enumerate() {
                match cache.get(self.steps[nth * self.depth + depth].child).flatten() {
                    Some(page) => pages[nth] = page.view(),
                    None => *key = None,
                }
            }
            for page in pages[..self.keys.len()].iter().filter(|_| level <= 2) {
                prefetch_lines(page.bytes().as_ptr(), page.byte_len().min(page_bytes(1)) / CACHE_LINE + 1);
            }
        }
    }

    fn path(&self, nth: usize) -> &[PathStep] {
        &self.steps[nth * self.depth..][..self.depth]
    }

    fn key(&self, nth: usize) -> Option<&[u8]> {
        self.key_bytes.get(self.keys.get(nth)?.clone()?)
    }

    /// The value of the `nth` key, if it has a path and exists.
    pub fn value<'c>(&self, nth: usize, cache: &'c PageCache) -> Option<&'c [u8]> {
        let key = self.key(nth)?;
        let (_, entry) = cache.get(self.path(nth).last()?.child)??.view().seek(key);
        entry.filter(|entry| entry.key == key).map(|entry| entry.value)
    }

    /// Returns the path to a key, and skips the keys that were expected before it.
    #[inline]
    pub fn take_path(&mut self, key: &[u8]) -> Option<&[PathStep]> {
        let nth = (self.next..self.keys.len()).find(|nth| self.key(*nth) == Some(key))?;
        self.next = nth + 1;
        Some(self.path(nth))
    }

    /// Drops the paths that lead through a page.
    pub fn invalidate(&mut self, page: u64) {
        for nth in self.next..self.keys.len() {
            if self.path(nth).iter().any(|step| step.child == page) {
                self.keys[nth] = None;
            }
        }
    }

    pub fn clear(&mut self) {
        self.keys.clear();
        self.key_bytes.clear();
        self.next = 0;
    }
}
