//! Command execution: runs key commands as atomic operations of the engine, alone or batched, and
//! publishes their notifications.
//!
//! A command handler describes its work (`work`), and the connection's `executor` runs it. This
//! crate knows the engine and RESP replies, but no connections or sockets.

#![deny(unsafe_code)]

pub mod ages;
pub mod all_keys;
pub mod context;
pub mod attempt;
pub mod exec_batch;
pub mod cell;
pub mod config;
pub mod counter;
pub mod cursors;
pub mod deadlines;
pub mod executor;
pub mod errors;
pub mod events;
pub mod exit;
pub mod field_expiry;
pub mod fields;
pub mod flush;
pub mod key_view;
pub mod services;
pub mod sequencer;
pub mod key_counts;
pub mod landmarks;
pub mod lookups;
pub mod output;
pub mod blocked_clients;
pub mod write_budget;
pub mod shard_set;
pub mod operation;
pub mod entry_range;
pub mod batcher;
pub mod wait;
pub mod scan;
pub mod watched;
pub mod work;
