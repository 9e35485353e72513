//! Changes a collection: which of its pages become what.
//!
//! Guards: nothing is written here; whoever edits writes all changed pages and the key's value in one record. A page has no more than
//! [`page_bytes`] unless its entries are too large for that, and no page but the topmost is empty.

use std::ops::Range;

use corering_base::error::Result;
use corering_format::edits::{Act, ActReader};
use corering_format::page::{Generation, Page, Root, TREES_MAX};

use super::Collection;
use super::change::{Change, Changed, Place};
use super::held::{Edits, Held};
use super::tree::{Pages, Tree};

/// Of a page of level 0. Memory gets a new version of each page that a step changes, so larger ones fill it sooner.
pub const PAGE_BYTES: usize = 512;

/// A page with more is divided. Those above level 0 are shared by a step's changes, and each level is a miss of memory.
pub const fn page_bytes(level: u8) -> usize {
    if level == 0 { PAGE_BYTES } else { 2 * PAGE_BYTES }
}

/// A collection that is being changed. After an error of the engine it is of no more use.
pub struct Edit<'a> {
    generation: Generation,
    trees: Vec<Page>,
    changed: Changed<'a>,
    edits: Option<Box<Edits>>,
    is_changed: bool,
}

impl<'a> Edit<'a> {
    /// `pages` are those that were stored.
    pub fn new(held: Held, pages: &'a dyn Pages) -> Edit<'a> {
        let Held { generation, trees, pages: held, edits } = held;
        Edit { generation, trees, changed: Changed { pages, held }, edits, is_changed: false }
    }

    /// Does the acts of an edit again.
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
                return Err(pages.damaged("an edit names an entry that it does not have".into()));
            }
        }
        // It keeps its stub and its generation, however small its trees are in these pages.
        edit.is_changed = false;
        Ok(edit.finish())
    }

    /// Of a collection that is read: what is done to it is seen by [`Edit::look`] alone.
    pub fn of(collection: &Collection<'a>) -> Edit<'a> {
        Edit::new(Held::of(&collection.root), collection.pages)
    }

    /// Gives `f` the collection as it is now.
    pub fn look<T>(&self, f: impl FnOnce(&Collection<'_>) -> T) -> T {
        let trees = self.trees.iter().map(Page::view).collect();
        let root = Root { generation: self.generation, next: self.changed.held.next, trees };
        f(&Collection { root, pages: &self.changed })
    }

    /// How many trees it has.
    pub fn trees(&self) -> usize {
        self.trees.len()
    }

    /// Have so many trees at least. Those that are new are empty.
    pub fn grow_to(&mut self, trees: usize) {
        debug_assert!(trees <= TREES_MAX);
        let trees = self.trees.len().max(trees);
        self.trees.resize_with(trees, || Page::new(0));
    }

    /// Whether anything was done to it, or begun and ended by an error.
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// As it is now.
    pub fn tree(&self, tree: usize) -> Tree<'_> {
        Tree::new(self.trees[tree].view(), &self.changed)
    }

    /// Gives the value that the key had.
    pub fn put(&mut self, tree: usize, key: &[u8], value: &[u8]) -> Result<Option<Vec<u8>>> {
        self.change(tree, Place::Key(key), Change::Put(value), Act::Put { key, value })
    }

    /// As [`Edit::put`], if `wants` says so of the value that the key has.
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

    /// One more entry, with so many before it.
    pub fn insert_at(&mut self, tree: usize, place: u64, value: &[u8]) -> Result<()> {
        debug_assert!(place <= self.tree(tree).len());
        self.change(tree, Place::After(place), Change::Insert(value), Act::Insert { place, value }).map(drop)
    }

    /// Another value for the entry with so many before it; the one it had.
    pub fn replace_at(&mut self, tree: usize, place: u64, value: &[u8]) -> Result<Option<Vec<u8>>> {
        if place >= self.tree(tree).len() {
            return Ok(None);
        }
        self.change(tree, Place::After(place), Change::Put(value), Act::Replace { place, value })
    }

    pub fn remove_at(&mut self, tree: usize, place: u64) -> Result<Option<Vec<u8>>> {
        self.change(tree, Place::After(place), Change::Remove, Act::Cut { places: place..place.saturating_add(1) })
    }

    /// All entries at these places.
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

    /// All of it, to be written under another key.
    pub fn copied(mut self, generation: Generation) -> Result<Held> {
        for tree in &self.trees {
            self.changed.take_all_below(tree.view())?;
        }
        self.generation = generation;
        Ok(self.finish())
    }

    /// What it has become, with what is to be written for that.
    pub fn finish(self) -> Held {
        let Edit { generation, trees, changed: Changed { held: mut pages, .. }, edits, is_changed } = self;
        if is_changed && trees.iter().all(|page| page.view().level() == 0) {
            // Others that it may have one day are of another generation.
            pages.next = 0;
        }
        Held { generation, trees, pages, edits }
    }
}
