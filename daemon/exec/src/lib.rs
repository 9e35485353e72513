//! Command execution: runs key commands as atomic operations of the engine, alone or batched, and
//! publishes their notifications.
//!
//! A command handler describes its work (`work`), and the connection's `executor` runs it. This
//! crate knows the engine and RESP replies, but no connections or sockets.

#![deny(unsafe_code)]

pub mod ages;
pub mod all_keys;
pub mod attempt;
pub mod batch_ops;
pub mod batcher;
pub mod blocked_clients;
pub mod cell;
mod cold_pages;
pub mod config;
pub mod context;
pub mod counter;
pub mod cursors;
pub mod deadlines;
pub mod entry_range;
pub mod errors;
pub mod events;
pub mod eviction;
pub mod exec_batch;
pub mod executor;
pub mod exit;
pub mod field_expiry;
pub mod fields;
pub mod flush;
pub mod key_counts;
pub mod key_view;
pub mod landmarks;
mod long_reads;
pub mod lookups;
pub mod operation;
pub mod output;
pub mod receipts;
pub mod reply_limits;
pub mod scan;
pub mod sequencer;
pub mod service_call;
pub mod services;
pub mod shard_set;
pub mod wait;
pub mod watched;
pub mod work;
pub mod write_budget;

use corering_engine::Keyspace;

/// The keyspace of the server's own metadata. Clients cannot access it.
pub const METADATA: Keyspace = Keyspace::OF_DAEMON[0];
/// Holds values in the course of one command. It is empty afterwards.
pub const SCRATCH: Keyspace = Keyspace::OF_DAEMON[1];
