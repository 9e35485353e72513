//! Commands on sets.

pub mod sets;
