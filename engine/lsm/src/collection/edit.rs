//! Edits a collection and computes the resulting pages.
//!
//! Guards: nothing is written here; the caller writes all changed pages and the key's value in one
//! record. A page has at most [`page_bytes`] unless its entries are too large for that, and only
//! the root page may be empty.

use std::ops::Range;

use corering_base::error::Result;
use corering_format::edits::{EditOp, EditOpReader};
use corering_format::page::{Generation, Page, Root, TREES_MAX};

use super::Collection;
use super::change::{Change, Locator, TreeEditor};
use super::tree::{Pages, Tree};
use super::working_copy::{EditState, WorkingCopy};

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
    editor: TreeEditor<'a>,
    edits: Option<Box<EditState>>,
    is_changed: bool,
}

impl<'a> Edit<'a> {
    /// `pages` are the stored pages.
    pub fn new(working_copy: WorkingCopy, pages: &'a dyn Pages) -> Edit<'a> {
        let WorkingCopy { generation, trees, pages: cache, edits } = working_copy;
        Edit { generation, trees, editor: TreeEditor { pages, cache }, edits, is_changed: false }
    }

    /// Replays the operations of a logged edit.
    pub fn redo(working_copy: WorkingCopy, pages: &'a dyn Pages, ops: &[u8]) -> Result<WorkingCopy> {
        let (mut edit, mut ops) = (Edit::new(working_copy, pages), EditOpReader::new(ops));
        while let Some((tree, op)) = ops.read().map_err(|damage| pages.damaged(damage.what))? {
            edit.grow_to(tree + 1);
            let is_valid = match op {
                EditOp::Put { key, value } => edit.put_if(tree, key, value, |_| true).map(|()| true)?,
                EditOp::Remove { key } => edit.remove(tree, key)?.is_some(),
                EditOp::Insert { rank, .. } if rank > edit.tree(tree).len() => false,
                EditOp::Insert { rank, value } => edit.insert_at(tree, rank, value).map(|()| true)?,
                EditOp::Replace { rank, value } => edit.replace_at(tree, rank, value)?.is_some(),
                EditOp::RemoveRange { ranks } if ranks.end - ranks.start == 1 => {
                    edit.remove_at(tree, ranks.start)?.is_some()
                }
                EditOp::RemoveRange { ranks } if ranks.end > edit.tree(tree).len() => false,
                EditOp::RemoveRange { ranks } => edit.remove_range(tree, ranks).map(|()| true)?,
            };
            if !is_valid {
                return Err(pages.damaged("an edit refers to an entry that does not exist".into()));
            }
        }
        // The collection keeps its stub and generation, however small its trees are in these pages.
        edit.is_changed = false;
        Ok(edit.finish())
    }

    /// Creates a private edit of a collection. Its changes are visible only through [`Edit::look`].
    pub fn of(collection: &Collection<'a>) -> Edit<'a> {
        Edit::new(WorkingCopy::from_root(&collection.root), collection.pages)
    }

    /// Calls `f` with the current state of the collection.
    pub fn look<T>(&self, f: impl FnOnce(&Collection<'_>) -> T) -> T {
        let trees = self.trees.iter().map(Page::view).collect();
        let root = Root { generation: self.generation, next: self.editor.cache.next, trees };
        f(&Collection { root, pages: &self.editor })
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
        Tree::new(self.trees[tree].view(), &self.editor)
    }

    /// Sets the value of a key, and returns its previous value.
    pub fn put(&mut self, tree: usize, key: &[u8], value: &[u8]) -> Result<Option<Vec<u8>>> {
        self.change(tree, Locator::Key(key), Change::Put(value), EditOp::Put { key, value })
    }

    /// Same as [`Edit::put`], if `predicate` accepts the key's current value.
    pub fn put_if(
        &mut self,
        tree: usize,
        key: &[u8],
        value: &[u8],
        mut predicate: impl FnMut(Option<&[u8]>) -> bool,
    ) -> Result<()> {
        self.change(tree, Locator::Key(key), Change::PutIf(value, &mut predicate), EditOp::Put { key, value }).map(drop)
    }

    pub fn remove(&mut self, tree: usize, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.change(tree, Locator::Key(key), Change::Remove, EditOp::Remove { key })
    }

    /// Inserts an entry at this rank.
    pub fn insert_at(&mut self, tree: usize, rank: u64, value: &[u8]) -> Result<()> {
        debug_assert!(rank <= self.tree(tree).len());
        self.change(tree, Locator::Rank(rank), Change::Insert(value), EditOp::Insert { rank, value }).map(drop)
    }

    /// Replaces the value of the entry at this rank, and returns the old value.
    pub fn replace_at(&mut self, tree: usize, rank: u64, value: &[u8]) -> Result<Option<Vec<u8>>> {
        if rank >= self.tree(tree).len() {
            return Ok(None);
        }
        self.change(tree, Locator::Rank(rank), Change::Put(value), EditOp::Replace { rank, value })
    }

    pub fn remove_at(&mut self, tree: usize, rank: u64) -> Result<Option<Vec<u8>>> {
        self.change(
            tree,
            Locator::Rank(rank),
            Change::Remove,
            EditOp::RemoveRange { ranks: rank..rank.saturating_add(1) },
        )
    }

    /// Removes all entries with these ranks.
    pub fn remove_range(&mut self, tree: usize, ranks: Range<u64>) -> Result<()> {
        let ranks = ranks.start..ranks.end.min(self.tree(tree).len());
        if ranks.is_empty() {
            return Ok(());
        }
        self.record_op(tree, EditOp::RemoveRange { ranks: ranks.clone() });
        self.editor.remove_range(&mut self.trees[tree], ranks)
    }

    fn change(
        &mut self,
        tree: usize,
        locator: Locator<'_>,
        change: Change<'_>,
        op: EditOp<'_>,
    ) -> Result<Option<Vec<u8>>> {
        let outcome = self.editor.edit_tree(tree, &mut self.trees[tree], locator, change);
        let outcome = outcome.inspect_err(|_| self.is_changed = true)?;
        if outcome.is_change() {
            self.record_op(tree, op);
        }
        Ok(outcome.before)
    }

    fn record_op(&mut self, tree: usize, op: EditOp<'_>) {
        self.is_changed = true;
        if let Some(edits) = &mut self.edits {
            edits.top.take();
            edits.ops.iter_mut().for_each(|ops| ops.push(tree, op.clone()));
        }
    }

    /// Copies the whole collection, to be written under another key.
    pub fn copied(mut self, generation: Generation) -> Result<WorkingCopy> {
        for tree in &self.trees {
            self.editor.mark_subtree_dirty(tree.view())?;
        }
        self.generation = generation;
        Ok(self.finish())
    }

    /// Returns the resulting collection, with the pages that must be written.
    #[inline]
    pub fn finish(self) -> WorkingCopy {
        let Edit { generation, trees, editor: TreeEditor { cache: mut pages, .. }, edits, is_changed } = self;
        if is_changed && trees.iter().all(|page| page.view().level() == 0) {
            // Any pages that it gets later belong to a new generation.
            pages.next = 0;
        }
        WorkingCopy { generation, trees, pages, edits }
    }
}
