//! Byte layouts of snapshot transfer and of the health reports that replicas exchange.

pub mod health;
pub mod snapshot_wire;
