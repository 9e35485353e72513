//! Replication of a database over Raft: the leader serves, and the followers apply its log and are
//! ready for a failover (docs/internals/replication.md).
//!
//! Guards: an acknowledged write is committed, so every later leader has it. A replica's tables and
//! a follower's memory contain only committed writes.
//! Crash leaves: tables, and the Raft log with the entries that they lack. Opening a replica
//! combines the two.
//! Does not: implement consensus (`corering_raft`), or know how nodes reach each other.
//!
//! A follower is a database whose recovery has not finished: its shards apply one proposal after
//! another, as they would replay a write-ahead log. A failover finishes the recovery, by the same
//! steps as after a crash.

mod alone;
mod fill;
mod follow;
pub mod format;
mod last_entry;
mod lead;
mod members;
mod monitor;
mod repair;
mod space;
mod supervise;
mod transfer;
mod unsaved;

use std::sync::Arc;

pub use alone::alone;
pub use fill::{Filled, fill, give, has_copy, receive_snapshot, send_snapshot};
pub use follow::{Copy, Taken};
pub use last_entry::{LastEntry, last_entry};
pub use lead::Lead;
pub use members::Voting;
pub use monitor::Monitor;
pub use space::fit_to_disk;
pub use transfer::{Progress, Transfer};

use corering_base::error::Result;
use corering_base::options::Options;
use corering_runtime::Host;

use crate::engine::Engine;
use crate::open::following::make_copy;

/// Converts a host's closed database into the first replica of a group, creating an empty database
/// if there is none. All replicas of a group start with the same content.
pub async fn found(host: &Arc<dyn Host>, options: Options) -> Result<()> {
    // Opening and closing flushes everything to tables.
    Engine::open_on(Arc::clone(host), options).await?.close_async().await?;
    make_copy(host)
}
