//! Commands about the connection and the server.

pub mod acl;
pub mod arguments;
pub mod cache_limits;
pub mod client;
pub mod cluster;
pub mod config;
pub mod connection;
pub mod debug;
pub mod docs;
pub mod info;
pub mod latency;
pub mod latency_report;
pub mod memory;
pub mod modules;
pub mod monitor;
pub mod multi_node;
pub mod pauses;
pub mod pubsub;
pub mod replication;
pub mod scripts;
pub mod sentinel;
pub mod server;
mod slots;
pub mod slow_log;
mod topology;
pub mod tracking;
