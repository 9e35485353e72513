//! Commands on sorted sets.

pub mod geo;
mod operand;
pub mod set_ops;
pub mod sorted_pops;
pub mod sorted_ranges;
pub mod sorted_sets;
