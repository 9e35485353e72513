//! Command execution: runs key commands as atomic operations of the engine, alone or batched, and
//! publishes their notifications.
//!
//! A command handler describes its work (`work`), and the connection's `executor` runs it. This
//! crate knows the engine and RESP replies, but no connections or sockets.

#![deny(unsafe_code)]

pub mod ages;
pub mod all_keys;
pub mod asker;
pub mod attempt;
pub mod batch;
pub mod cell;
pub mod config;
pub mod counter;
pub mod cursors;
pub mod deadlines;
pub mod desk;
pub mod errors;
pub mod events;
pub mod exit;
pub mod field_times;
pub mod fields;
pub mod flush;
pub mod found;
pub mod hub;
pub mod in_order;
pub mod key_counts;
pub mod landmarks;
pub mod lookups;
pub mod output;
pub mod poppers;
pub mod room;
pub mod shard_set;
pub mod steps;
pub mod stretch;
pub mod together;
pub mod wait;
pub mod walk;
pub mod watched;
pub mod work;
