//! Cluster membership for the daemon: node identity, the transport between nodes, joining, and the
//! local replica as follower or leader.
//!
//! Guards: only members talk to each other, authenticated by key or by a proof of membership.
//! Others may only join or send operator commands, with an invitation or the shared secret. All
//! traffic is encrypted (TLS 1.3).
//! Leaves to `server/`: serving clients.

#![deny(unsafe_code)]

pub mod access;
pub mod announcer;
pub mod catalog;
pub mod chaos;
mod chunks;
pub mod control;
mod directory_lock;
mod distance;
pub mod drain;
mod duplicates;
pub mod forwarding;
pub mod groups;
mod handshakes;
mod health;
pub mod identity;
pub mod invitation;
pub mod join;
pub mod leadership_transfer;
pub mod listener;
mod members;
pub mod monitor;
pub mod node;
pub mod node_dir;
pub mod node_info;
pub mod notifier;
pub mod operator;
pub mod peers;
mod protocol;
mod removals;
mod remove;
mod report;
mod resolver;
pub mod shared_secret;
mod shutdown;
pub mod status;
mod tls;
pub mod transfer;
