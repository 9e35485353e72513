//! Collections: many entries under one key, in order, found by their key or their place (docs/internals/collections.md).
//!
//! Guards: an operation on one of n entries reads and writes O(log n) small values, all in one record with the key's own. What is
//! small is that value alone.

mod change;
pub mod edit;
pub mod held;
pub mod pieces;
pub mod recent;
pub mod tree;
mod view;

#[cfg(test)]
mod tests;

pub use edit::Edit;
pub use held::Held;
pub use pieces::Bytes;
pub use tree::{Pages, Tree};
pub use view::{PagesOf, View};

use crate::error::{Error, Result};
use crate::format::page::{Generation, PageRef, Root, TREES_MAX};

/// The trees of a collection, to read.
pub struct Collection<'a> {
    root: Root<PageRef<'a>>,
    pages: &'a dyn Pages,
}

impl<'a> Collection<'a> {
    /// `value` is that of its key.
    pub fn open(value: &'a [u8], pages: &'a dyn Pages) -> Result<Collection<'a>> {
        match Root::decode(value) {
            Ok(root) => Ok(Collection { root, pages }),
            Err(damage) => Err(pages.damaged(damage.what)),
        }
    }

    /// That of a key which is not there.
    pub fn empty(pages: &'a dyn Pages) -> Collection<'a> {
        let trees = vec![PageRef::EMPTY; TREES_MAX];
        Collection { root: Root { generation: Generation::default(), next: 0, trees }, pages }
    }

    /// How many trees it has.
    pub fn trees(&self) -> usize {
        self.root.trees.len()
    }

    pub fn tree(&self, number: usize) -> Result<Tree<'a>> {
        let root = self.root.trees.get(number).ok_or_else(|| self.missing(number))?;
        Ok(Tree::new(*root, self.pages))
    }

    fn missing(&self, number: usize) -> Error {
        self.pages.damaged(format!("it has no tree {number}"))
    }
}
