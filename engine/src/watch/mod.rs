//! Watches: a change feed for one key, a key prefix or a key range, in commit order across all
//! shards (docs/watch.md).
//!
//! Guards: no change is delivered before it is visible to readers, twice, or out of order. A
//! lagging watcher blocks no writer, and is told where to resume. Without watches, a write costs
//! one extra branch.
//! Crash leaves: no state of its own. Delivered changes are in the log.
//!
//! `feed.rs` is the shard's side, `hub.rs` merges the feeds, and `queue.rs` is the watcher's side.
//! `backlog.rs` reads changes that are older than the in-memory history (`raft_backlog.rs` on a
//! Raft replica). `expiry.rs` deletes expired keys, and `dispatch.rs` is the task that drives all
//! this. `listener.rs` reports changes immediately, without a global order.

mod backlog;
pub(crate) mod dispatch;
mod expiry;
pub(crate) mod feed;
pub(crate) mod hub;
mod index;
pub(crate) mod listener;
pub(crate) mod loaded;
pub(crate) mod previous;
pub(crate) mod queue;
mod raft_backlog;
mod range_deletes;
mod selection;

use std::sync::Arc;

pub use listener::{Follower, Touched};
pub use previous::Previous;
pub use queue::Watch;
pub use range_deletes::DeletedRange;
pub use selection::WatchSelection;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};

/// Default limit on the bytes of changes that are queued for a watcher.
pub const WATCH_LIMIT_BYTES: u64 = 32 << 20;

/// A change of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    pub what: What,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum What {
    /// The key now has this value. A deletion follows when its expiry passes.
    Put {
        value: Vec<u8>,
        kind: Kind,
        expiry: Expiry,
    },
    Deleted,
}

impl Change {
    /// Whether the value is in its logged form: only the top page of its pieces.
    fn is_in_pieces(&self) -> bool {
        matches!(self.what, What::Put { kind: Kind::PIECES, .. })
    }

    /// Approximate memory usage.
    fn bytes(&self) -> u64 {
        let value = match &self.what {
            What::Put { value, .. } => value.len(),
            What::Deleted => 0,
        };
        (size_of::<Change>() + self.key.len() + value) as u64
    }
}

/// The changes of one commit to the keys of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchEvent {
    pub at: CommitTs,
    /// In the order of the log record. Never empty.
    pub changes: Vec<Arc<Change>>,
}

impl WatchEvent {
    fn bytes(&self) -> u64 {
        size_of::<WatchEvent>() as u64 + self.changes.iter().map(|change| change.bytes()).sum::<u64>()
    }
}

/// An event, with the values that its changes replaced and the ranges that its commit deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct WatchUpdate {
    pub event: WatchEvent,
    /// One for each change of the event. Empty without [`WatchSelection::with_previous`].
    pub previous: Vec<Previous>,
    /// The ranges that the commit deleted. They apply before the event's changes, which may then be
    /// empty.
    pub deleted_ranges: Vec<DeletedRange>,
}

impl WatchUpdate {
    fn bytes(&self) -> u64 {
        let range_bytes = |range: &DeletedRange| {
            size_of::<DeletedRange>() + range.lower.len() + range.upper.as_ref().map_or(0, Vec::len)
        };
        self.event.bytes()
            + self.previous.iter().map(Previous::bytes).sum::<u64>()
            + self.deleted_ranges.iter().map(range_bytes).sum::<usize>() as u64
    }

    /// Fails if the event alone would hide a range delete.
    fn into_event(self) -> Result<WatchEvent> {
        if self.deleted_ranges.is_empty() {
            return Ok(self.event);
        }
        Err(Error::invalid(format!(
            "commit {} deleted a range of the watched keys, which an event cannot show; use `Watch::next_update`",
            self.event.at
        )))
    }
}

/// Which keys of a keyspace are watched.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchKeys {
    One(Vec<u8>),
    /// All keys with this prefix. An empty prefix matches all keys.
    Prefix(Vec<u8>),
}

impl WatchKeys {
    pub fn bytes(&self) -> &[u8] {
        match self {
            WatchKeys::One(key) | WatchKeys::Prefix(key) => key,
        }
    }

    fn matches(&self, key: &[u8]) -> bool {
        match self {
            WatchKeys::One(one) => key == one,
            WatchKeys::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

/// Options for a watch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WatchOptions {
    /// Deliver the commits after this one. `None` starts after the last allocated timestamp.
    pub from: Option<CommitTs>,
    /// Bytes of changes that may be queued before the watch ends as lagged.
    pub limit_bytes: u64,
}

impl Default for WatchOptions {
    fn default() -> WatchOptions {
        WatchOptions { from: None, limit_bytes: WATCH_LIMIT_BYTES }
    }
}
