//! The running server: how it starts, what it does while it runs, and how it stops.
//!
//! The shards' threads serve the connections (`shard`, `connection`); the main thread waits for a reason to stop.

mod admin;
mod admin_session;
pub mod backups;
mod balance;
mod connection;
mod follower_backups;
mod joining;
mod metrics;
mod node_metrics;
mod nodes;
mod notify;
mod program;
mod relay;
mod service;
mod shard;
mod signals;
mod sockets;
mod start;
mod threads;
mod users;

pub use self::start::{check, serve};
