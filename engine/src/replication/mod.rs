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

mod apply_lag;
mod follower;
pub mod format;
mod full_disk;
mod last_entry;
mod leader;
mod membership;
mod monitor;
mod reads;
mod repair;
mod snapshot;
mod snapshot_progress;
mod sole_voter;
pub(crate) mod space;
mod split;
mod standalone;
mod supervisor;
mod unflushed;

use std::sync::Arc;
use std::time::Duration;

pub use corering_raft::TERM_GAP;
pub use follower::{Followed, Promotion, Replica};
pub use last_entry::{LastEntry, last_entry};
pub use leader::Leadership;
pub use membership::VoterPolicy;
pub use monitor::HealthMonitor;
pub use reads::{FollowerReader, Freshness, ReadLevel, ReplicaReads};
pub use snapshot::{ReceivedSnapshot, fetch_snapshot, has_replica, receive_snapshot, send_snapshot, serve_snapshot};
pub use snapshot_progress::{SnapshotTransfer, TransferProgress};
#[doc(hidden)]
pub use sole_voter::is_half_done;
pub use sole_voter::{INDEX_GAP, NODE_INDEX_GAP, make_sole_voter, make_sole_voter_as};
pub use space::fit_to_disk;
pub use split::{is_split, stored_slots};
pub use standalone::make_standalone;

use corering_base::error::Result;
use corering_base::options::Options;
use corering_raft::protocol::next_multiple;
use corering_runtime::{Clock, Host};

use crate::engine::Engine;
use crate::open::follower::mark_as_replica;

/// The sleep of a periodic task, such that those of all groups run together with the heartbeats.
#[doc(hidden)]
pub fn until_next_period(clock: &dyn Clock, period: Duration) -> Duration {
    let now_ns = clock.boot_ns();
    Duration::from_nanos(next_multiple(now_ns, period.as_nanos() as u64) - now_ns)
}

/// Converts a host's closed database into the first replica of a group, creating an empty database
/// if there is none. All replicas of a group start with the same content.
pub async fn convert_to_replica(host: &Arc<dyn Host>, options: Options) -> Result<()> {
    // Opening and closing flushes everything to tables.
    Engine::open_on(Arc::clone(host), options).await?.close_async().await?;
    mark_as_replica(host)
}
