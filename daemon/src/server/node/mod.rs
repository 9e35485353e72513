//! Serves the clients of a cluster node, whatever its role (docs/internals/forwarding.md).
//!
//! A client's commands go from `requests` through its `forwarder` to `execute`: directly at the
//! leader, and otherwise over the thread's `uplink` and the leader's `downlink`. With several
//! groups, the `router` comes first and has a forwarder for each.

mod abandonment;
pub mod data_groups;
mod downlink;
mod each_group;
mod execute;
mod forwarder;
mod listeners;
mod observers;
mod replica_reads;
pub mod requests;
mod router;
mod slot_order;
mod split_check;
mod switch_master;
pub mod thread;
mod uplink;
mod wait;
