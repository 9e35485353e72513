//! Byte layouts of snapshot transfer, health reports and read indexes.

pub mod health;
pub mod read_index;
pub mod snapshot_wire;
pub mod split;
