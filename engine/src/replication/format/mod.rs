//! Byte layouts of snapshot transfer and of the health reports that replicas exchange.

pub mod snapshot_wire;
pub mod health;
