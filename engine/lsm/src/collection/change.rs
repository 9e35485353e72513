//! Modifies the entries of one B+-tree, splitting and merging pages to keep their size in bounds.
//!
//! Guards: a page is written only if its bytes changed. The ancestors of a changed page are
//! unchanged unless the entry count changed.

use std::ops::Range;

use corering_base::error::{Error, Result};
use corering_format::page::{Child, PAGE_HEAD, Page, PageEntry, PageRef};

use super::edit::page_bytes;
use super::tree::{Pages, child_for_key, child_of, entries_below, load, missing_page_error};
use super::working_copy::PageCache;
use crate::Scratch;

/// Minimum entries in each half of a split inner page, however large they are. With fewer, the tree
/// would grow without bound.
const CHILDREN_MIN: usize = 2;

/// Identifies an existing entry, or where to insert one.
#[derive(Clone, Copy)]
pub(super) enum Locator<'k> {
    Key(&'k [u8]),
    /// The number of entries before it.
    Rank(u64),
}

pub(super) enum Change<'v> {
    /// Replaces the value of an existing entry, or inserts a new entry.
    Put(&'v [u8]),
    /// Like `Put`, if the predicate accepts the current value.
    PutIf(&'v [u8], &'v mut dyn FnMut(Option<&[u8]>) -> bool),
    /// Always inserts a new entry.
    Insert(&'v [u8]),
    Remove,
}

/// The result of changing one entry.
pub(super) struct ChangeOutcome {
    /// The replaced or removed value, if requested.
    pub before: Option<Vec<u8>>,
    /// An entry's value was replaced.
    replaced: bool,
    count_delta: i64,
    /// Whether the change was at an end of its page, where the next changes are likely to follow.
    edge: Edge,
}

impl ChangeOutcome {
    const NOTHING: ChangeOutcome = ChangeOutcome { before: None, replaced: false, count_delta: 0, edge: Edge::Inside };

    fn inserted(edge: Edge) -> ChangeOutcome {
        ChangeOutcome { count_delta: 1, edge, ..ChangeOutcome::NOTHING }
    }

    pub fn is_change(&self) -> bool {
        self.replaced || self.count_delta != 0
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Edge {
    Start,
    Inside,
    End,
}

/// The stored pages, overlaid with the modified ones.
pub(super) struct TreeEditor<'a> {
    pub pages: &'a dyn Pages,
    pub cache: Box<PageCache>,
}

impl Pages for TreeEditor<'_> {
    fn page(&self, number: u64) -> Result<Option<&[u8]>> {
        match self.cache.get(number) {
            Some(page) => Ok(page.map(|page| page.view().bytes())),
            None => self.pages.page(number),
        }
    }

    fn page_in<'a>(&'a self, number: u64, scratch: &'a Scratch) -> Result<Option<&'a [u8]>> {
        match self.cache.get(number) {
            Some(page) => Ok(page.map(|page| page.view().bytes())),
            None => self.pages.page_in(number, scratch),
        }
    }

    fn damaged(&self, what: String) -> Error {
        self.pages.damaged(what)
    }
}

/// An entry's index in its page, and its byte range.
#[derive(Clone, Copy, Default)]
struct EntrySpan {
    index: usize,
    start: usize,
    end: usize,
}

/// The entry that the descent follows in one inner page.
#[derive(Clone, Copy, Default)]
pub(super) struct PathStep {
    span: EntrySpan,
    /// The number of the page that it leads to.
    pub child: u64,
}

impl PathStep {
    /// `None` if the entry has no valid child pointer.
    #[inline]
    pub fn new(index: usize, entry: PageEntry<'_>) -> Option<PathStep> {
        Some(PathStep { span: EntrySpan { index, start: entry.start, end: entry.end }, child: entry.child()?.number })
    }

    /// The current child pointer. Its count ends the entry, and may have changed since the descent.
    #[inline]
    fn child_in(self, page: &Page) -> Child {
        let count = page.as_ref()[..self.span.end].last_chunk().expect("the entry has a child pointer");
        Child { number: self.child, entries: u64::from_le_bytes(*count) }
    }
}

impl TreeEditor<'_> {
    /// Changes one entry of the tree with this number and root page.
    pub fn edit_tree(
        &mut self,
        tree: usize,
        root: &mut Page,
        locator: Locator<'_>,
        change: Change<'_>,
    ) -> Result<ChangeOutcome> {
        let (mut path, depth) = (std::mem::take(&mut self.cache.last_paths[tree]), root.view().level());
        let (mut page, mut locator) = (&mut *root, locator);
        if let Locator::Key(key) = locator
            && let Some(known @ &[.., last]) = self.cache.lookaheads[tree].take_path(key)
        {
            known.clone_into(&mut path);
            page = self.cache.load_page(last.child, 1, self.pages)?;
        }
        while let level @ 1.. = page.view().level() {
            let at = usize::from(depth - level);
            if !matches!((path.get(at), locator), (Some(last), Locator::Key(key)) if page.view().covers(last.span.start, key))
            {
                path.truncate(at);
                path.push(find_child(self.pages, page.view(), &mut locator)?);
            }
            page = self.cache.load_page(path[at].child, level, self.pages)?;
        }
        let outcome = edit_leaf(page, locator, change);
        if outcome.is_change() {
            let is_balanced = is_within_bounds(page.view(), outcome.count_delta);
            let edge = self.update_ancestors(root, &path, &outcome, is_balanced)?;
            self.rebalance_root(root, edge)?;
            if !is_balanced || root.view().level() != depth {
                path.clear();
            }
        }
        self.cache.last_paths[tree] = path;
        self.cache.evict_large_pages();
        Ok(outcome)
    }

    /// Propagates an in-place change of the page at the end of `path` to its ancestors, as far as
    /// their bytes change.
    fn update_ancestors(
        &mut self,
        root: &mut Page,
        mut path: &[PathStep],
        outcome: &ChangeOutcome,
        mut is_balanced: bool,
    ) -> Result<Edge> {
        let (count_delta, mut edge, mut level) = (outcome.count_delta, outcome.edge, 0);
        // First the pages that must be split, merged or removed.
        while !is_balanced && let Some((step, ancestors)) = path.split_last() {
            (path, level) = (ancestors, level + 1);
            let lower = self.take(step.child, level)?;
            let number = path.last().map(|step| step.child);
            let mut page = match number {
                Some(number) => self.take(number, level + 1)?,
                None => std::mem::take(root),
            };
            self.cache.drop_paths(number);
            let (span, child) = (step.span, step.child_in(&page));
            let (count, became_small) = (page.view().count(), count_delta < 0 && is_small(lower.view()));
            let mut rewrote =
                self.store_child(&mut page, span, child, child.entries.saturating_add_signed(count_delta), lower, edge);
            let joined = if became_small { self.merge_if_small(&mut page, span.index) } else { Ok(false) };
            edge = match edge {
                Edge::Start if span.index == 0 => Edge::Start,
                Edge::End if span.index + 1 == count => Edge::End,
                _ => Edge::Inside,
            };
            is_balanced = is_within_bounds(page.view(), count_delta);
            match number {
                Some(number) => self.cache.put_back(number, page),
                None => *root = page,
            }
            rewrote |= joined?;
            if !rewrote {
                return Ok(edge);
            }
        }
        // The remaining ancestors keep their size; only their entry counts change.
        if let Some(last) = path.last() {
            self.cache.mark_dirty(last.child);
        }
        while count_delta != 0
            && let Some((step, ancestors)) = path.split_last()
        {
            path = ancestors;
            let page = path.last().map_or(&mut *root, |step| self.cache.mark_dirty(step.child));
            let child = step.child_in(page);
            page.overwrite(
                step.span.end,
                &Child { entries: child.entries.saturating_add_signed(count_delta), ..child }.encode(),
            );
        }
        Ok(edge)
    }

    /// Removes the entries with these ranks from the tree with this root page.
    pub fn remove_range(&mut self, root: &mut Page, ranks: Range<u64>) -> Result<()> {
        self.cache.drop_paths(None);
        self.remove_from_subtree(root, ranks)?;
        self.rebalance_root(root, Edge::Inside)
    }

    fn load(&self, number: u64, parent_level: u8) -> Result<Page> {
        load(self, number, parent_level, Some(&Scratch::default())).map(PageRef::to_page)
    }

    /// Takes a page out for modification. The caller must put it back.
    fn take(&mut self, number: u64, parent_level: u8) -> Result<Page> {
        match self.cache.take(number, parent_level) {
            Some(page) => page.ok_or_else(|| missing_page_error(self, number)),
            None => self.load(number, parent_level),
        }
    }

    /// Stores a modified child of `page` that now has `entries` entries. An oversized child is
    /// split, and an empty one is removed. Returns whether `page` changed.
    fn store_child(
        &mut self,
        page: &mut Page,
        span: EntrySpan,
        child: Child,
        entries: u64,
        lower: Page,
        edge: Edge,
    ) -> bool {
        if lower.view().count() == 0 {
            self.cache.free(child.number);
            page.remove(span.start..span.end, 1);
            return true;
        }
        if !is_large(lower.view()) {
            self.cache.write(child.number, lower);
            if entries != child.entries {
                page.overwrite(span.end, &Child { entries, ..child }.encode());
            }
            return entries != child.entries;
        }
        let mut parts = Vec::new();
        split_page(lower, edge, &mut parts);
        let mut parts = parts.into_iter();
        let Some(first) = parts.next() else { return false };
        page.overwrite(span.end, &Child { entries: entries_below(first.view()), ..child }.encode());
        let (mut at, mut previous) = (span.end, first);
        let mut number = child.number;
        for part in parts {
            let separator = separator(previous.view(), part.view());
            let entries = entries_below(part.view());
            self.cache.write(number, std::mem::replace(&mut previous, part));
            self.cache.next += 1;
            // A list that grows at one end does not return to its full leaves soon.
            if separator.is_empty() && previous.view().level() == 0 && edge != Edge::Inside {
                self.cache.cold.push(if edge == Edge::End { number } else { self.cache.next });
            }
            number = self.cache.next;
            let len = page.view().byte_len();
            page.insert(at, &separator, &Child { number, entries }.encode());
            at += page.view().byte_len() - len;
        }
        self.cache.write(number, previous);
        true
    }

    /// Merges the child at `index` with a sibling if it has become small. Returns whether it did.
    fn merge_if_small(&mut self, page: &mut Page, index: usize) -> Result<bool> {
        let count = page.view().count();
        let right = if index + 1 < count { index + 1 } else { count.saturating_sub(1) };
        let Some(left) = right.checked_sub(1) else { return Ok(false) };
        let mut entries = page.view().entries();
        let (Some(one), Some(other)) = (entries.nth(left), entries.next()) else { return Ok(false) };
        let (into, from) = (child_of(self, one)?, child_of(self, other)?);
        let parent_level = page.view().level();
        let scratches = [Scratch::default(), Scratch::default()];
        let left_page = load(self, into.number, parent_level, Some(&scratches[0]))?;
        let right_page = load(self, from.number, parent_level, Some(&scratches[1]))?;
        let merged_len = left_page.byte_len() + right_page.byte_len();
        if !(is_small(left_page) || is_small(right_page)) || merged_len > merged_bytes_max(left_page.level()) {
            return Ok(false);
        }
        let mut joined = left_page.to_page();
        match right_page.entries().next() {
            // The subtree of its first entry starts at the page's separator, whatever key that
            // entry has.
            Some(first) if right_page.level() > 0 => {
                let mut right_page = right_page.to_page();
                let (end, value) = (first.end, first.value.to_vec());
                right_page.remove(PAGE_HEAD..end, 1);
                right_page.insert(PAGE_HEAD, other.key, &value);
                joined.append(right_page.view());
            }
            _ => joined.append(right_page),
        }
        // The separator can be much longer than the key that it replaces.
        if is_large(joined.view()) {
            return Ok(false);
        }
        let child = Child { entries: into.entries + from.entries, ..into };
        let (end, gone) = (one.end, other.start..other.end);
        page.remove(gone, 1);
        page.overwrite(end, &child.encode());
        self.cache.free(from.number);
        self.cache.write(into.number, joined);
        Ok(true)
    }

    /// Removes the entries with these ranks from the subtree of `page`.
    fn remove_from_subtree(&mut self, page: &mut Page, ranks: Range<u64>) -> Result<()> {
        if page.view().level() == 0 {
            let (from, count) = (ranks.start as usize, (ranks.end - ranks.start) as usize);
            let mut gone = page.view().entries().skip(from).take(count);
            if let Some(first) = gone.next() {
                let end = gone.last().map_or(first.end, |last| last.end);
                page.remove(first.start..end, count);
            }
            return Ok(());
        }
        let (mut touched, mut start) = (Vec::new(), 0);
        for (index, entry) in page.view().entries().enumerate() {
            let child = child_of(self, entry)?;
            let (from, to) = (ranks.start.max(start), ranks.end.min(start + child.entries));
            if from < to {
                touched.push((
                    EntrySpan { index, start: entry.start, end: entry.end },
                    child,
                    from - start..to - start,
                ));
            }
            start += child.entries;
        }
        let first = touched.first().map_or(0, |(span, ..)| span.index);
        let parent_level = page.view().level();
        // Go backwards, so that the offsets of the earlier entries stay valid.
        for (span, child, ranks) in touched.into_iter().rev() {
            let gone = ranks.end - ranks.start;
            if gone == child.entries {
                self.free_subtree(child.number, parent_level)?;
                page.remove(span.start..span.end, 1);
            } else {
                let mut lower = self.take(child.number, parent_level)?;
                self.remove_from_subtree(&mut lower, ranks)?;
                self.store_child(page, span, child, child.entries - gone, lower, Edge::Inside);
            }
        }
        self.merge_if_small(page, first)?;
        self.merge_if_small(page, first.saturating_sub(1)).map(drop)
    }

    /// Marks all descendants of this page as dirty.
    pub fn mark_subtree_dirty(&mut self, page: PageRef<'_>) -> Result<()> {
        let parent_level = page.level();
        for entry in page.entries().filter(|_| parent_level > 0) {
            let number = child_of(self, entry)?.number;
            let lower = self.load(number, parent_level)?;
            self.mark_subtree_dirty(lower.view())?;
            self.cache.write(number, lower);
        }
        Ok(())
    }

    fn free_subtree(&mut self, number: u64, parent_level: u8) -> Result<()> {
        if parent_level > 1 {
            let page = self.load(number, parent_level)?;
            for entry in page.view().entries() {
                self.free_subtree(child_of(self, entry)?.number, parent_level - 1)?;
            }
        }
        self.cache.free(number);
        Ok(())
    }

    /// Restores the root's invariants: an empty root becomes a leaf, a single child that is small
    /// enough replaces it, and an oversized root is split.
    fn rebalance_root(&mut self, root: &mut Page, edge: Edge) -> Result<()> {
        while root.view().level() > 0 {
            let Some(only) = root.view().entries().next() else {
                *root = Page::new(0);
                break;
            };
            if root.view().count() > 1 {
                break;
            }
            let number = child_of(self, only)?.number;
            let lower = self.load(number, root.view().level())?;
            if lower.view().byte_len() > merged_bytes_max(lower.view().level()) {
                break;
            }
            self.cache.drop_paths(None);
            self.cache.free(number);
            *root = lower;
        }
        if !is_large(root.view()) {
            return Ok(());
        }
        self.cache.drop_paths(None);
        let mut parts = Vec::new();
        let level = root.view().level() + 1;
        split_page(std::mem::replace(root, Page::new(level)), edge, &mut parts);
        // The first child covers all keys before the other separators.
        let mut separators = vec![Vec::new()];
        separators.extend(parts.iter().zip(&parts[1..]).map(|(one, next)| separator(one.view(), next.view())));
        for (part, separator) in parts.into_iter().zip(separators) {
            let entries = entries_below(part.view());
            self.cache.next += 1;
            self.cache.write(self.cache.next, part);
            root.push(&separator, &Child { number: self.cache.next, entries }.encode());
        }
        Ok(())
    }
}

/// Finds the child of an inner page that contains `locator`, and makes a rank relative to that
/// child.
#[inline(always)]
fn find_child(pages: &dyn Pages, page: PageRef<'_>, locator: &mut Locator<'_>) -> Result<PathStep> {
    let step = |index, entry: PageEntry<'_>| {
        PathStep::new(index, entry).ok_or_else(|| pages.damaged("an entry has no valid child pointer".into()))
    };
    match locator {
        Locator::Key(key) => {
            if let Some((index, entry)) = child_for_key(page, key) {
                return step(index, entry);
            }
        }
        Locator::Rank(left) => {
            let last = page.count().saturating_sub(1);
            for (index, entry) in page.entries().enumerate() {
                match entry.child() {
                    Some(child) if *left >= child.entries && index != last => *left -= child.entries,
                    _ => return step(index, entry),
                }
            }
        }
    }
    Err(pages.damaged("a page has no entries".into()))
}

/// Whether a page needs no split, merge or removal after its subtree's entry count changed by
/// `count_delta`.
fn is_within_bounds(page: PageRef<'_>, count_delta: i64) -> bool {
    page.count() > 0 && !is_large(page) && (count_delta >= 0 || !is_small(page))
}

/// The separator key between a page and its left sibling. For leaves, it is the shortest sufficient
/// prefix of the first key.
fn separator(before: PageRef<'_>, page: PageRef<'_>) -> Vec<u8> {
    let first = page.entries().next().map_or(&[][..], |entry| entry.key);
    let last = before.entries().last().map_or(&[][..], |entry| entry.key);
    let same = last.iter().zip(first).take_while(|(a, b)| a == b).count();
    let len = if page.level() == 0 { (same + 1).min(first.len()) } else { first.len() };
    first[..len].to_vec()
}

fn edit_leaf(page: &mut Page, locator: Locator<'_>, mut change: Change<'_>) -> ChangeOutcome {
    let count = page.view().count();
    let (index, next) = match locator {
        Locator::Key(key) => page.view().seek(key),
        Locator::Rank(left) => (left as usize, page.view().entries().nth(left as usize)),
    };
    let at = next.map_or_else(|| page.view().byte_len(), |entry| entry.start);
    let found = next.filter(|entry| !matches!(locator, Locator::Key(key) if entry.key != key));
    let edge = |count: usize| match index {
        _ if index + 1 >= count => Edge::End,
        0 => Edge::Start,
        _ => Edge::Inside,
    };
    let returns_old_value = !matches!(change, Change::PutIf(..));
    if let Change::PutIf(value, predicate) = change {
        if !predicate(found.map(|entry| entry.value)) {
            return ChangeOutcome::NOTHING;
        }
        change = Change::Put(value);
    }
    match (change, found) {
        (Change::Put(value) | Change::PutIf(value, _), Some(entry)) => {
            let (end, before) = (entry.end, returns_old_value.then(|| entry.value.to_vec()));
            if entry.value.len() == value.len() {
                page.overwrite(end, value);
            } else {
                let key = entry.key.to_vec();
                page.remove(at..end, 1);
                page.insert(at, &key, value);
            }
            ChangeOutcome { before, replaced: true, ..ChangeOutcome::NOTHING }
        }
        (Change::Remove, Some(entry)) => {
            let (end, before) = (entry.end, entry.value.to_vec());
            page.remove(at..end, 1);
            ChangeOutcome { before: Some(before), count_delta: -1, ..ChangeOutcome::NOTHING }
        }
        (Change::Remove, None) => ChangeOutcome::NOTHING,
        (Change::Insert(value), _) => {
            page.insert(at, &[], value);
            ChangeOutcome::inserted(edge(count + 1))
        }
        (Change::Put(value) | Change::PutIf(value, _), None) => {
            let key = if let Locator::Key(key) = locator { key } else { &[] };
            page.insert(at, key, value);
            ChangeOutcome::inserted(edge(count + 1))
        }
    }
}

/// Such a page is merged with a sibling if together they have at most [`merged_bytes_max`].
fn is_small(page: PageRef<'_>) -> bool {
    page.byte_len() < page_bytes(page.level()) / 4
}

fn merged_bytes_max(level: u8) -> usize {
    page_bytes(level) * 3 / 4
}

fn is_large(page: PageRef<'_>) -> bool {
    let min = if page.level() == 0 { 1 } else { CHILDREN_MIN };
    page.byte_len() > page_bytes(page.level()) && page.count() >= 2 * min
}

/// Splits an oversized page in the middle, or at the end where it grows, so that sequential inserts
/// produce full pages.
fn split_page(mut page: Page, edge: Edge, parts: &mut Vec<Page>) {
    if !is_large(page.view()) {
        return parts.push(page);
    }
    let view = page.view();
    let min = if view.level() == 0 { 1 } else { CHILDREN_MIN };
    let index = match edge {
        Edge::Start => min,
        Edge::End => view.count() - min,
        Edge::Inside => view.entries().take_while(|entry| entry.end <= view.byte_len() / 2).count(),
    };
    let index = index.clamp(min, view.count() - min);
    let at = view.start_of(index);
    let rest = page.split_off(at, index);
    split_page(page, Edge::Inside, parts);
    split_page(rest, Edge::Inside, parts);
}
