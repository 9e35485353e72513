//! The server's lifecycle: startup, serving and shutdown.
//!
//! The shard threads serve the connections (`shard`, `connection`), and on a cluster node threads of
//! their own do (`node`). The main thread waits for control events.

mod admin;
mod admin_session;
pub mod backups;
mod balance;
mod blocked_clients;
mod cluster_node;
mod connection;
mod console;
mod descriptors;
mod disk_check;
pub mod files;
mod follower_backups;
mod http;
mod joining;
mod metrics;
mod node;
pub mod node_metrics;
mod notify;
mod process_state;
mod relay;
mod service;
mod shard;
mod signals;
mod sockets;
mod start;
mod threads;
mod users;

pub use self::start::{check, serve};
