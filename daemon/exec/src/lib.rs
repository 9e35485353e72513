//! What commands do with keys: programs that run as atomic steps of the engine, alone or together, and what is told of them afterwards.
//!
//! A command says what it wants (`work`); the client's `desk` runs it. Knows the engine and replies, but no client and no socket.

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
