//! The C ABI of Corering: libcorering.so, libcorering.a and, by cbindgen, include/corering.h.
//!
//! Guards: whatever a C program passes (null, closed, foreign or forked handles; impossible
//! lengths), it gets a status, never a crash. No panic crosses the ABI. docs/c-abi.md has the
//! conventions common to all functions.
//!
//! Does not: store or decide anything. Each exported function runs the same steps inside one guard:
//! zero the outputs, look up the handles, convert the arguments, call the engine, write the
//! outputs. Only `raw.rs` touches pointers from C, and only `registry.rs` resolves handles;
//! `tests/all/source.rs` enforces this.

#![deny(unsafe_code)]
// Each exported function states its safety contract for C readers, under "Safety:" in its comment.
// tests/all/source.rs checks this.
#![allow(clippy::missing_safety_doc)]

#[cfg(not(target_pointer_width = "64"))]
compile_error!("a handle is a 64-bit number in the form of a pointer");

mod backend;
mod backup;
mod barrier;
mod batch;
mod cache;
mod cache_types;
mod connect;
mod count;
mod db;
mod encryption;
mod error;
mod execute;
mod failure;
mod fork;
mod guard;
mod iterator;
mod key_type;
mod keyspace;
mod kv;
mod load;
mod lock;
mod maintenance;
mod messages;
mod mq;
mod mq_types;
mod object;
mod op;
mod options;
mod pinned;
mod polls;
mod prepared;
mod queue;
mod queue_operations;
mod range;
mod range_delete;
mod raw;
mod registry;
mod reply;
mod saga;
mod saga_types;
mod service;
mod session;
mod snapshot;
mod span;
mod stats;

mod transaction;
mod transaction_keys;
mod transaction_pages;
mod tuple;
mod update;
mod update_buffered;
mod value;
mod version;
mod waits;
mod watch;
mod write;

pub(crate) use corering_connect::status;
pub(crate) use corering_engine as engine;

pub use backup::*;
pub use barrier::*;
pub use batch::*;
pub use cache::*;
pub use cache_types::*;
pub use connect::*;
pub use count::*;
pub use db::*;
pub use encryption::*;
pub use error::*;
pub use execute::*;
pub use iterator::*;
pub use key_type::*;
pub use keyspace::*;
pub use kv::*;
pub use load::*;
pub use lock::*;
pub use maintenance::*;
pub use messages::*;
pub use mq::*;
pub use mq_types::*;
pub use op::{
    corering_bytes, corering_condition, corering_condition_kind, corering_op, corering_op_kind, corering_result,
};
pub use options::*;
pub use pinned::*;
pub use prepared::*;
pub use queue::*;
pub use range_delete::*;
pub use reply::*;
pub use saga::*;
pub use saga_types::*;
pub use session::*;
pub use snapshot::*;
pub use stats::*;
pub use status::corering_status;
pub use transaction::*;
pub use transaction_keys::*;
pub use tuple::*;
pub use update::*;
pub use update_buffered::*;
pub use value::*;
pub use version::*;
pub use watch::*;
