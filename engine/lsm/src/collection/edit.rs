//! Edits a collection and computes the resulting pages.
//!
//! Guards: nothing is written here; the caller writes all changed pages and the key's value in one
//! record. A page has at most [`page_bytes`] unless its entries are too large for that, and only
//! the root page may be empty.

use std::ops::Range;

use corering_base::error::Result;
use corering_format::edits::{Act, ActReader};
use corering_format::page::{Generation, Page, Root, TREES_MAX};

use super::Collection;
use super::change::{Change, Changed, Place};
use super::held::{Edits, Held};
use super::tree::{Pages, Tree};

/// The size of a leaf page. The memtable gets a new version of each page that an operation changes,
/// so larger pages fill it sooner.
pub const PAGE_BYTES: usize = 512;

/// The size above which a page is split. Inner pages are larger: an operation's changes share them,
/// and each level costs a cache miss.
pub const fn page_bytes(level: u8) -> usize {
    if level == 0 { PAGE_BYTES } else { 2 * PAGE_BYTES }
}

/// A collection being edited. It is unusable after an engine error.
pub struct Edit<'a> {
    generation: Generation,
    trees: Vec<Page>,
    changed: Changed<'a>,
    edits: Option<Box<Edits>>,
    is_changed: bool,
}

impl<'a> Edit<'a> {
    /// `pages` are the stored pages.
    pub fn new(held: Held, pages: &'a dyn Pages) -> Edit<'a> {
        let Held { generation, trees, pages: held, edits } = held;
        Edit { generation, trees, changed: Changed { pages, held }, edits, is_changed: false }
    }

    /// Replays the operations of a logged edit.
    pub fn redo(held: Held, pages: &'a dyn Pages, acts: &[u8]) -> Result<Held> {
        let (mut edit, mut acts) = (Edit::new(held, pages), ActReader::new(acts));
        while let Some((tree, act)) = acts.read().map_err(|damage| pages.damaged(damage.what))? {
            edit.grow_to(tree + 1);
            let fits = match act {
                Act::Put { key, value } => edit.put_if(tree, key, value, |_| true).map(|()| true)?,
                Act::Remove { key } => edit.remove(tree, key)?.is_some(),
                Act::Insert { place, .. } if place > edit.tree(tree).len() => false,
                Act::Insert { place, value } => edit.insert_at(tree, place, value).map(|()| true)?,
                Act::Replace { place, value } => edit.replace_at(tree, place, value)?.is_some(),
                Act::Cut { places } if places.end > edit.tree(tree).len() => false,
                Act::Cut { places } => edit.remove_range(tree, places).map(|()| true)?,
            };
            if !fits {
                return Err(pages.damaged("an edit refers to an entry that does not exist".into()));
            }
        }
        // The collection keeps its stub and generation, however small its trees are in these pages.
        edit.is_changed = false;
        Ok(edit.finish())
    }

    /// Creates a private edit of a collection. Its changes are visible only through [`Edit::look`].
    pub fn of(collection: &Collection<'a>) -> Edit<'a> {
        Edit::new(Held::of(&collection.root), collection.pages)
    }

    /// Calls `f` with the current state of the collection.
    pub fn look<T>(&self, f: impl FnOnce(&Collection<'_>) -> T) -> T {
        let trees = self.trees.iter().map(Page::view).collect();
        let root = Root { generation: self.generation, next: self.changed.held.next, trees };
        f(&Collection { root, pages: &self.changed })
    }

    /// The number of trees.
    pub fn trees(&self) -> usize {
        self.trees.len()
    }

    /// Adds empty trees until there are at least `trees`.
    pub fn grow_to(&mut self, trees: usize) {
        debug_assert!(trees <= TREES_MAX);
        let trees = self.trees.len().max(trees);
        self.trees.resize_with(trees, || Page::new(0));
    }

    /// Whether any change was made, including one that an error interrupted.
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// The current state of a tree.
    pub fn tree(&self, tree: usize) -> Tree<'_> {
        Tree::new(self.trees[tree].view(), &self.changed)
    }

    /// Sets the value of a key, and returns its previous value.
    pub fn put(&mut self, tree: usize, key: &[u8], value: &[u8]) -> Result<Option<Vec<u8>>> {
        self.change(tree, Place::Key(key), Change::Put(value), Act::Put { key, value })
    }

    /// Same as [`Edit::put`], if `predicate` accepts the key's current value.
    pub fn put_if(
        &mut self,
        tree: usize,
        key: &[u8],
        value: &[u8],
        mut wants: impl FnMut(Option<&[u8]>) -> bool,
    ) -> Result<()> {
        self.change(tree, Place::Key(key), Change::PutIf(value, &mut wants), Act::Put { key, value }).map(drop)
    }

    pub fn remove(&mut self, tree: usize, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.change(tree, Place::Key(key), Change::Remove, Act::Remove { key })
    }

    /// Inserts an entry at this rank.
    pub fn insert_at(&mut self, tree: usize, place: u64, value: &[u8]) -> Result<()> {
        debug_assert!(place <= self.tree(tree).len());
        self.change(tree, Place::After(place), Change::Insert(value), Act::Insert { place, value }).map(drop)
    }

    /// Replaces the value of the entry at this rank, and returns the old value.
    pub fn replace_at(&mut self, tree: usize, place: u64, value: &[u8]) -> Result<Option<Vec<u8>>> {
        if place >= self.tree(tree).len() {
            return Ok(None);
        }
        self.change(tree, Place::After(place), Change::Put(value), Act::Replace { place, value })
    }

    pub fn remove_at(&mut self, tree: usize, place: u64) -> Result<Option<Vec<u8>>> {
        self.change(tree, Place::After(place), Change::Remove, Act::Cut { places: place..place.saturating_add(1) })
    }

    /// Removes all entries with these ranks.
    pub fn remove_range(&mut self, tree: usize, places: Range<u64>) -> Result<()> {
        let places = places.start..places.end.min(self.tree(tree).len());
        if places.is_empty() {
            return Ok(());
        }
        self.did(tree, Act::Cut { places: places.clone() });
        self.changed.cut_tree(&mut self.trees[tree], places)
    }

    fn change(&mut self, tree: usize, place: Place<'_>, change: Change<'_>, act: Act<'_>) -> Result<Option<Vec<u8>>> {
        let done = self.changed.edit_tree(&mut self.trees[tree], place, change);
        let done = done.inspect_err(|_| self.is_changed = true)?;
        if done.did_something() {
            self.did(tree, act);
        }
        Ok(done.before)
    }

    fn did(&mut self, tree: usize, act: Act<'_>) {
        self.is_changed = true;
        if let Some(edits) = &mut self.edits {
            edits.top.take();
            edits.acts.iter_mut().for_each(|acts| acts.push(tree, act.clone()));
        }
    }

    /// Copies the whole collection, to be written under another key.
    pub fn copied(mut self, generation: Generation) -> Result<Held> {
        for tree in &self.trees {
            self.changed.take_all_below(tree.view())?;
        }
        self.generation = generation;
        Ok(self.finish())
    }

    /// Returns the resulting collection, with the pages that must be written.
    pub fn finish(self) -> Held {
        let Edit { generation, trees, changed: Changed { held: mut pages, .. }, edits, is_changed } = self;
        if is_changed && trees.iter().all(|page| page.view().level() == 0) {
            // Any pages that it gets later belong to a new generation.
            pages.next = 0;
        }
        Held { generation, trees, pages, edits }
    }
}
