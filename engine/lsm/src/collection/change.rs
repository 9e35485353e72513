//! Modifies the entries of one B+-tree, splitting and merging pages to keep their size in bounds.
//!
//! Guards: a page is written only if its bytes changed. The ancestors of a changed page are
//! unchanged unless the entry count changed.

use std::ops::Range;

use corering_base::error::{Error, Result};
use corering_format::page::{Child, PAGE_HEAD, Page, PageEntry, PageRef};

use super::edit::page_bytes;
use super::held::HeldPages;
use super::tree::{Pages, child_of, entries_below, load, missing, towards};

/// Minimum entries in each half of a split inner page, however large they are. With fewer, the tree
/// would grow without bound.
const CHILDREN_MIN: usize = 2;

/// Identifies an existing entry, or where to insert one.
#[derive(Clone, Copy)]
pub(super) enum Place<'k> {
    Key(&'k [u8]),
    /// The number of entries before it.
    After(u64),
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
pub(super) struct Done {
    /// The replaced or removed value, if requested.
    pub before: Option<Vec<u8>>,
    /// An entry's value was replaced.
    replaced: bool,
    grew: i64,
    /// Whether the change was at an end of its page, where the next changes are likely to follow.
    edge: Edge,
}

impl Done {
    const NOTHING: Done = Done { before: None, replaced: false, grew: 0, edge: Edge::Inside };

    fn grown(edge: Edge) -> Done {
        Done { grew: 1, edge, ..Done::NOTHING }
    }

    pub fn did_something(&self) -> bool {
        self.replaced || self.grew != 0
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Edge {
    Start,
    Inside,
    End,
}

/// The stored pages, overlaid with the modified ones.
pub(super) struct Changed<'a> {
    pub pages: &'a dyn Pages,
    pub held: HeldPages,
}

impl Pages for Changed<'_> {
    fn page(&self, number: u64) -> Result<Option<&[u8]>> {
        match self.held.get(number) {
            Some(page) => Ok(page.map(|page| page.view().bytes())),
            None => self.pages.page(number),
        }
    }

    fn damaged(&self, what: String) -> Error {
        self.pages.damaged(what)
    }
}

/// An entry's index in its page, and its byte range.
#[derive(Clone, Copy)]
struct Spot {
    index: usize,
    start: usize,
    end: usize,
}

/// The entry that the descent follows in one inner page.
#[derive(Clone, Copy)]
pub(super) struct Turn {
    spot: Spot,
    child: Child,
}

impl Changed<'_> {
    /// Changes one entry of the tree with this root page.
    pub fn edit_tree(&mut self, root: &mut Page, place: Place<'_>, change: Change<'_>) -> Result<Done> {
        let mut way = std::mem::take(&mut self.held.way);
        way.clear();
        let (mut page, mut place) = (&mut *root, place);
        while page.view().level() > 0 {
            let (above, turn) = (page.view().level(), turn_for(self.pages, page.view(), &mut place)?);
            way.push(turn);
            page = self.held.bring(turn.child.number, above, self.pages)?;
        }
        let done = edit_leaf(page, place, change);
        if done.did_something() {
            let is_fit = fits(page.view(), done.grew);
            let edge = self.go_up(root, &way, &done, is_fit)?;
            self.settle(root, edge)?;
        }
        self.held.way = way;
        self.held.let_large_go();
        Ok(done)
    }

    /// Propagates an in-place change of the page at the end of `path` to its ancestors, as far as
    /// their bytes change.
    fn go_up(&mut self, root: &mut Page, mut way: &[Turn], done: &Done, mut is_fit: bool) -> Result<Edge> {
        let (grew, mut edge, mut level) = (done.grew, done.edge, 0);
        // First the pages that must be split, merged or removed.
        while !is_fit && let Some((&Turn { spot, child }, above)) = way.split_last() {
            (way, level) = (above, level + 1);
            let lower = self.take(child.number, level)?;
            let number = way.last().map(|turn| turn.child.number);
            let mut page = match number {
                Some(number) => self.take(number, level + 1)?,
                None => std::mem::take(root),
            };
            let (count, became_small) = (page.view().count(), grew < 0 && is_small(lower.view()));
            let mut rewrote =
                self.put_back(&mut page, spot, child, child.entries.saturating_add_signed(grew), lower, edge);
            let joined = if became_small { self.join_small(&mut page, spot.index) } else { Ok(false) };
            edge = match edge {
                Edge::Start if spot.index == 0 => Edge::Start,
                Edge::End if spot.index + 1 == count => Edge::End,
                _ => Edge::Inside,
            };
            is_fit = fits(page.view(), grew);
            match number {
                Some(number) => self.held.keep(number, page),
                None => *root = page,
            }
            rewrote |= joined?;
            if !rewrote {
                return Ok(edge);
            }
        }
        // The remaining ancestors keep their size; only their entry counts change.
        if let Some(last) = way.last() {
            self.held.touch(last.child.number);
        }
        while grew != 0
            && let Some((&Turn { spot, child }, above)) = way.split_last()
        {
            way = above;
            let page = way.last().map_or(&mut *root, |turn| self.held.touch(turn.child.number));
            page.overwrite(spot.end, &Child { entries: child.entries.saturating_add_signed(grew), ..child }.encode());
        }
        Ok(edge)
    }

    /// Removes the entries with these ranks from the tree with this root page.
    pub fn cut_tree(&mut self, root: &mut Page, places: Range<u64>) -> Result<()> {
        self.cut(root, places)?;
        self.settle(root, Edge::Inside)
    }

    fn load(&self, number: u64, above: u8) -> Result<Page> {
        load(self, number, above).map(PageRef::to_page)
    }

    /// Takes a page out for modification. The caller must put it back.
    fn take(&mut self, number: u64, above: u8) -> Result<Page> {
        match self.held.take(number, above) {
            Some(page) => page.ok_or_else(|| missing(self, number)),
            None => self.load(number, above),
        }
    }

    /// Stores a modified child of `page` that now has `entries` entries. An oversized child is
    /// split, and an empty one is removed. Returns whether `page` changed.
    fn put_back(&mut self, page: &mut Page, spot: Spot, child: Child, entries: u64, lower: Page, edge: Edge) -> bool {
        if lower.view().count() == 0 {
            self.held.free(child.number);
            page.remove(spot.start..spot.end, 1);
            return true;
        }
        if !is_large(lower.view()) {
            self.held.write(child.number, lower);
            if entries != child.entries {
                page.overwrite(spot.end, &Child { entries, ..child }.encode());
            }
            return entries != child.entries;
        }
        let mut parts = Vec::new();
        divide(lower, edge, &mut parts);
        let mut parts = parts.into_iter();
        let Some(first) = parts.next() else { return false };
        page.overwrite(spot.end, &Child { entries: entries_below(first.view()), ..child }.encode());
        let (mut at, mut behind) = (spot.end, first);
        let mut number = child.number;
        for part in parts {
            let separator = separator(behind.view(), part.view());
            let entries = entries_below(part.view());
            self.held.write(number, std::mem::replace(&mut behind, part));
            self.held.next += 1;
            number = self.held.next;
            let len = page.view().byte_len();
            page.insert(at, &separator, &Child { number, entries }.encode());
            at += page.view().byte_len() - len;
        }
        self.held.write(number, behind);
        true
    }

    /// Merges the child at `index` with a sibling if it has become small. Returns whether it did.
    fn join_small(&mut self, page: &mut Page, index: usize) -> Result<bool> {
        let count = page.view().count();
        let right = if index + 1 < count { index + 1 } else { count.saturating_sub(1) };
        let Some(left) = right.checked_sub(1) else { return Ok(false) };
        let entries: Vec<_> = page.view().entries().skip(left).take(2).collect();
        let [one, other] = entries[..] else { return Ok(false) };
        let (into, from) = (child_of(self, one)?, child_of(self, other)?);
        let above = page.view().level();
        let (left_page, right_page) = (load(self, into.number, above)?, load(self, from.number, above)?);
        let together = left_page.byte_len() + right_page.byte_len();
        if !(is_small(left_page) || is_small(right_page)) || together > joined_bytes(left_page.level()) {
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
        let child = Child { entries: into.entries + from.entries, ..into };
        let (end, gone) = (one.end, other.start..other.end);
        page.remove(gone, 1);
        page.overwrite(end, &child.encode());
        self.held.free(from.number);
        self.held.write(into.number, joined);
        Ok(true)
    }

    /// Removes the entries with these ranks from the subtree of `page`.
    fn cut(&mut self, page: &mut Page, places: Range<u64>) -> Result<()> {
        if page.view().level() == 0 {
            let (from, count) = (places.start as usize, (places.end - places.start) as usize);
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
            let (from, to) = (places.start.max(start), places.end.min(start + child.entries));
            if from < to {
                touched.push((Spot { index, start: entry.start, end: entry.end }, child, from - start..to - start));
            }
            start += child.entries;
        }
        let first = touched.first().map_or(0, |(spot, ..)| spot.index);
        let above = page.view().level();
        // Go backwards, so that the offsets of the earlier entries stay valid.
        for (spot, child, places) in touched.into_iter().rev() {
            let gone = places.end - places.start;
            if gone == child.entries {
                self.free_all(child.number, above)?;
                page.remove(spot.start..spot.end, 1);
            } else {
                let mut lower = self.take(child.number, above)?;
                self.cut(&mut lower, places)?;
                self.put_back(page, spot, child, child.entries - gone, lower, Edge::Inside);
            }
        }
        self.join_small(page, first)?;
        self.join_small(page, first.saturating_sub(1)).map(drop)
    }

    /// Marks all descendants of this page as dirty.
    pub fn take_all_below(&mut self, page: PageRef<'_>) -> Result<()> {
        let above = page.level();
        for entry in page.entries().filter(|_| above > 0) {
            let number = child_of(self, entry)?.number;
            let lower = self.load(number, above)?;
            self.take_all_below(lower.view())?;
            self.held.write(number, lower);
        }
        Ok(())
    }

    fn free_all(&mut self, number: u64, above: u8) -> Result<()> {
        if above > 1 {
            let page = self.load(number, above)?;
            for entry in page.view().entries() {
                self.free_all(child_of(self, entry)?.number, above - 1)?;
            }
        }
        self.held.free(number);
        Ok(())
    }

    /// Restores the root's invariants: an empty root becomes a leaf, a single child that is small
    /// enough replaces it, and an oversized root is split.
    fn settle(&mut self, root: &mut Page, edge: Edge) -> Result<()> {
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
            if lower.view().byte_len() > joined_bytes(lower.view().level()) {
                break;
            }
            self.held.free(number);
            *root = lower;
        }
        if !is_large(root.view()) {
            return Ok(());
        }
        let mut parts = Vec::new();
        let level = root.view().level() + 1;
        divide(std::mem::replace(root, Page::new(level)), edge, &mut parts);
        // The first child covers all keys before the other separators.
        let mut separators = vec![Vec::new()];
        separators.extend(parts.iter().zip(&parts[1..]).map(|(one, next)| separator(one.view(), next.view())));
        for (part, separator) in parts.into_iter().zip(separators) {
            let entries = entries_below(part.view());
            self.held.next += 1;
            self.held.write(self.held.next, part);
            root.push(&separator, &Child { number: self.held.next, entries }.encode());
        }
        Ok(())
    }
}

/// Finds the child of an inner page that contains `locator`, and makes a rank relative to that
/// child.
#[inline(always)]
fn turn_for(pages: &dyn Pages, page: PageRef<'_>, place: &mut Place<'_>) -> Result<Turn> {
    let turn = |index, entry: PageEntry<'_>| {
        child_of(pages, entry).map(|child| Turn { spot: Spot { index, start: entry.start, end: entry.end }, child })
    };
    match place {
        Place::Key(key) => {
            if let Some((index, entry)) = towards(page, key) {
                return turn(index, entry);
            }
        }
        Place::After(left) => {
            let last = page.count().saturating_sub(1);
            for (index, entry) in page.entries().enumerate() {
                match entry.child() {
                    Some(child) if *left >= child.entries && index != last => *left -= child.entries,
                    _ => return turn(index, entry),
                }
            }
        }
    }
    Err(pages.damaged("a page has no entries".into()))
}

/// Whether a page needs no split, merge or removal after its subtree's entry count changed by
/// `count_delta`.
fn fits(page: PageRef<'_>, grew: i64) -> bool {
    page.count() > 0 && !is_large(page) && (grew >= 0 || !is_small(page))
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

fn edit_leaf(page: &mut Page, place: Place<'_>, mut change: Change<'_>) -> Done {
    let count = page.view().count();
    let (index, next) = match place {
        Place::Key(key) => page.view().seek(key),
        Place::After(left) => (left as usize, page.view().entries().nth(left as usize)),
    };
    let at = next.map_or_else(|| page.view().byte_len(), |entry| entry.start);
    let found = next.filter(|entry| !matches!(place, Place::Key(key) if entry.key != key));
    let edge = |count: usize| match index {
        _ if index + 1 >= count => Edge::End,
        0 => Edge::Start,
        _ => Edge::Inside,
    };
    let tells = !matches!(change, Change::PutIf(..));
    if let Change::PutIf(value, wants) = change {
        if !wants(found.map(|entry| entry.value)) {
            return Done::NOTHING;
        }
        change = Change::Put(value);
    }
    match (change, found) {
        (Change::Put(value) | Change::PutIf(value, _), Some(entry)) => {
            let (end, before) = (entry.end, tells.then(|| entry.value.to_vec()));
            if entry.value.len() == value.len() {
                page.overwrite(end, value);
            } else {
                let key = entry.key.to_vec();
                page.remove(at..end, 1);
                page.insert(at, &key, value);
            }
            Done { before, replaced: true, ..Done::NOTHING }
        }
        (Change::Remove, Some(entry)) => {
            let (end, before) = (entry.end, entry.value.to_vec());
            page.remove(at..end, 1);
            Done { before: Some(before), grew: -1, ..Done::NOTHING }
        }
        (Change::Remove, None) => Done::NOTHING,
        (Change::Insert(value), _) => {
            page.insert(at, &[], value);
            Done::grown(edge(count + 1))
        }
        (Change::Put(value) | Change::PutIf(value, _), None) => {
            let key = if let Place::Key(key) = place { key } else { &[] };
            page.insert(at, key, value);
            Done::grown(edge(count + 1))
        }
    }
}

/// Such a page is merged with a sibling if together they have at most [`merged_bytes_max`].
fn is_small(page: PageRef<'_>) -> bool {
    page.byte_len() < page_bytes(page.level()) / 4
}

fn joined_bytes(level: u8) -> usize {
    page_bytes(level) * 3 / 4
}

fn is_large(page: PageRef<'_>) -> bool {
    let min = if page.level() == 0 { 1 } else { CHILDREN_MIN };
    page.byte_len() > page_bytes(page.level()) && page.count() >= 2 * min
}

/// Splits an oversized page in the middle, or at the end where it grows, so that sequential inserts
/// produce full pages.
fn divide(mut page: Page, edge: Edge, parts: &mut Vec<Page>) {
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
    divide(page, Edge::Inside, parts);
    divide(rest, Edge::Inside, parts);
}
