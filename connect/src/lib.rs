//! Corering's calls for a server, a cluster, or a directory that several processes share
//! (docs/connect.md, docs/internals/remote-calls.md).
//!
//! A [`Connection`] has the calls of the engine's `Client` that take no closure over a shard.
//!
//! ```
//! use corering_connect::Connection;
//! use corering_engine::{Keyspace, Options, WriteOptions};
//!
//! let dir = tempfile::tempdir()?;
//! // Or: Connection::connect("corering://host1,host2", ConnectOptions::default())
//! let db = Connection::open_shared(dir.path(), Options::default())?;
//! assert_eq!(db.incr(Keyspace::DEFAULT, b"visits", 1, WriteOptions::default()).wait()?, 1);
//! db.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![deny(unsafe_code)]

#[doc(hidden)]
pub mod backup_arrival;
mod client;
#[doc(hidden)]
pub mod der;
mod error;
#[doc(hidden)]
pub mod groups;
mod handover;
pub mod op;
#[doc(hidden)]
pub mod protocol;
mod routing;
pub mod server;
pub mod service;
mod shared;
#[doc(hidden)]
pub mod signals;
mod socket_rights;
pub mod stats;
pub mod status;
#[doc(hidden)]
pub mod tls;
mod transient_sessions;
mod ttl;

pub use client::{
    Batch, Call, Canceller, ConnectOptions, Connection, Cursor, InterruptCheck, Load, LoadMonitor, Snapshot,
    Transaction, Watch, set_deadline, set_interrupt_check,
};
pub(crate) use corering_engine as engine;
pub use error::{Error, Result};
pub use protocol::{CursorOptions, PageRequest, Position, Write};
pub use ttl::expiry_after;
