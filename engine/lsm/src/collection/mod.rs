//! Collections: ordered entries under one key, stored as counted B+-trees and found by key or by
//! rank (docs/internals/collections.md).
//!
//! Guards: an operation on one of n entries reads and writes O(log n) small values, all in the same
//! record as the key's own value. A small collection consists of that value alone.

mod change;
pub mod edit;
mod lookahead;
pub mod pieces;
pub mod recent;
pub mod tree;
mod view;
pub mod working_copy;

#[cfg(test)]
mod tests;

pub use edit::Edit;
pub use pieces::Bytes;
pub use tree::{Pages, Tree};
pub use view::{PagesOf, View};
pub use working_copy::WorkingCopy;

use corering_base::error::{Error, Result};
use corering_format::page::{Generation, PageRef, Root, Stub, TOP, TREES_MAX, Top};

/// Read access to the trees of a collection.
pub struct Collection<'a> {
    root: Root<PageRef<'a>>,
    pages: &'a dyn Pages,
}

impl<'a> Collection<'a> {
    /// Opens the collection whose key has this `value`.
    pub fn open(value: &'a [u8], pages: &'a dyn Pages) -> Result<Collection<'a>> {
        let root = match Stub::decode(value) {
            None => Root::decode(value).map_err(|damage| pages.damaged(damage.what))?,
            Some(stub) => match read_top(pages, stub)? {
                top if top.edits == stub.edits => top.root,
                top => return Err(edit_mismatch_error(pages, stub, top.edits)),
            },
        };
        Ok(Collection { root, pages })
    }

    /// The collection of a key that does not exist.
    pub fn empty(pages: &'a dyn Pages) -> Collection<'a> {
        let trees = vec![PageRef::EMPTY; TREES_MAX];
        Collection { root: Root { generation: Generation::default(), next: 0, trees }, pages }
    }

    /// The number of trees.
    pub fn trees(&self) -> usize {
        self.root.trees.len()
    }

    pub fn tree(&self, number: usize) -> Result<Tree<'a>> {
        let root = self.root.trees.get(number).ok_or_else(|| self.missing_tree_error(number))?;
        Ok(Tree::new(*root, self.pages))
    }

    fn missing_tree_error(&self, number: usize) -> Error {
        self.pages.damaged(format!("it has no tree {number}"))
    }
}

/// Reads the top page of the collection with this stub.
pub fn read_top(pages: &dyn Pages, stub: Stub) -> Result<Top<'_>> {
    let page = pages.page(TOP)?.ok_or_else(|| pages.damaged("its top page is missing".into()))?;
    let top = Top::decode(page).map_err(|damage| pages.damaged(damage.what))?;
    if top.root.generation != stub.generation || top.root.next == 0 {
        return Err(pages.damaged("its top page belongs to another collection".into()));
    }
    Ok(top)
}

/// The error for pages whose edit count differs from their stub's.
pub fn edit_mismatch_error(pages: &dyn Pages, stub: Stub, applied: u64) -> Error {
    pages.damaged(format!("its pages have {applied} edits of {}, and recovery could not redo the others", stub.edits))
}
