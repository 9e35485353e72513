//! Commands on lists.

pub mod list_pops;
pub mod lists;
