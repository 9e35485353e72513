//! A shard's change feed: buffers commits until they are visible, and then publishes them to the
//! hub.
//!
//! Guards: the published changes are complete up to the shard's in-flight announcement
//! (`timestamps.rs`), because they are published before it is withdrawn. A feed that is not drained
//! drops its contents and reports the loss, instead of growing.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corering_base::canary::{Canary, planted};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::sync::Mutex;
use corering_base::value::ValueRef;
use corering_format::block::Op;
use corering_format::range_tombstone::RANGE_TOMBSTONES;
use corering_format::record::OpRef;
use corering_lsm::collection::View;
use corering_lsm::collection::pieces::reassemble;
use corering_runtime::Clock;

use super::hub::WatchHub;
use super::listener::{Follower, ListenerNotification, ListenerState};
use super::previous::PreviousValues;
use super::{Change, What};
use crate::shard::ShardView;
use crate::shard::read_view::Look;

/// Maximum bytes that wait for the dispatcher.
const PUBLISHED_BYTES_MAX: u64 = 64 << 20;

/// One shard's part of a commit.
#[derive(Debug)]
pub struct FeedPart {
    pub at: CommitTs,
    pub changes: Vec<Arc<Change>>,
    pub previous: PreviousValues,
}

impl FeedPart {
    /// Builds the part that users see. Returns `None` if the commit has only internal keys.
    pub fn from_ops<'a>(at: CommitTs, ops: impl Iterator<Item = OpRef<'a>>) -> Option<FeedPart> {
        let changes: Vec<Arc<Change>> = ops
            .filter(|op| op.keyspace < Keyspace::FIRST_INTERNAL || op.keyspace == RANGE_TOMBSTONES)
            .map(|op| Arc::new(change_from_op(op)))
            .collect();
        (!changes.is_empty()).then_some(FeedPart { at, changes, previous: PreviousValues::default() })
    }

    fn bytes(&self) -> u64 {
        size_of::<FeedPart>() as u64
            + self.previous.bytes()
            + self.changes.iter().map(|change| change.bytes()).sum::<u64>()
    }
}

pub fn change_from_op(op: OpRef<'_>) -> Change {
    let what = match op.change {
        Op::Put { value, kind, expiry } => What::Put { value: value.to_vec(), kind, expiry },
        Op::Delete => What::Deleted,
    };
    Change { keyspace: op.keyspace, key: op.key.to_vec(), what }
}

/// The changes that a shard has published to the hub.
#[derive(Default)]
pub struct PublishedChanges {
    parts: Mutex<(VecDeque<FeedPart>, u64)>,
    lost: AtomicBool,
}

impl PublishedChanges {
    fn add(&self, parts: impl Iterator<Item = FeedPart>) {
        let (published, bytes) = &mut *self.parts.lock();
        for part in parts {
            *bytes += part.bytes();
            published.push_back(part);
        }
        if *bytes > PUBLISHED_BYTES_MAX {
            published.clear();
            *bytes = 0;
            self.lost.store(true, Ordering::SeqCst);
        }
    }

    /// Moves the published parts up to `at` to `out`.
    pub fn take_up_to(&self, at: CommitTs, out: &mut Vec<FeedPart>) {
        let (published, bytes) = &mut *self.parts.lock();
        while published.front().is_some_and(|part| part.at <= at) {
            let part = published.pop_front().expect("checked above");
            *bytes -= part.bytes();
            out.push(part);
        }
    }

    /// Whether changes were dropped since the last call.
    pub fn take_lost(&self) -> bool {
        self.lost.swap(false, Ordering::SeqCst)
    }
}

/// A shard's change feed. The core has one while there is a watch or a change listener.
pub struct Feed {
    hub: Arc<WatchHub>,
    shard: ShardId,
    /// There is at least one watch.
    is_watched: bool,
    pub listener: Option<ListenerState>,
    /// The hub's round that requested this feed. Stopping an older round does not affect it.
    pub round: u64,
    not_visible: VecDeque<FeedPart>,
}

impl Feed {
    pub fn new(hub: Arc<WatchHub>, shard: ShardId, round: u64) -> Feed {
        Feed { hub, shard, is_watched: true, listener: None, round, not_visible: VecDeque::new() }
    }

    /// Creates a feed for a change listener only.
    pub fn unwatched(hub: Arc<WatchHub>, shard: ShardId) -> Feed {
        Feed { is_watched: false, ..Feed::new(hub, shard, 0) }
    }

    pub fn start_watching(&mut self, round: u64) {
        self.is_watched = true;
        self.round = self.round.max(round);
    }

    /// Stops publishing to the hub. Returns whether there is no change listener either.
    pub fn stop_watching(&mut self) -> bool {
        self.is_watched = false;
        self.not_visible.clear();
        self.listener.is_none()
    }

    pub fn set_listener(&mut self, listener: Option<Arc<dyn Follower>>) {
        match (&mut self.listener, listener) {
            // The changes that are not visible yet must still be reported.
            (Some(state), Some(listener)) => state.listener = listener,
            (state, listener) => *state = listener.map(ListenerState::new),
        }
    }

    pub fn is_idle(&self) -> bool {
        !self.is_watched && self.listener.is_none()
    }

    /// Records a commit that is not visible yet.
    pub fn record_commit<'a>(&mut self, at: CommitTs, ops: impl Iterator<Item = OpRef<'a>> + Clone) {
        if let Some(listener) = &mut self.listener {
            listener.record_commit(at, ops.clone());
        }
        if !self.is_watched {
            return;
        }
        let is_reported = |op: &OpRef<'_>| !(planted(Canary::OmitDeleteEvents) && matches!(op.change, Op::Delete));
        self.not_visible.extend(FeedPart::from_ops(at, ops.filter(is_reported)));
    }

    /// Reads the requested previous values for the commit that was recorded last. It must not be
    /// applied yet.
    #[inline(never)]
    pub fn record_previous(&mut self, at: CommitTs, view: &ShardView, clock: &dyn Clock) {
        if let Some(part) = self.not_visible.back_mut().filter(|part| part.at == at)
            && !self.hub.previous.is_empty()
        {
            let (state, _) = view.latest();
            part.previous = self
                .hub
                .previous
                .read(&part.changes, &Look { view: Some(view), ..Look::new(view.id, &state, at, clock) });
        }
    }

    /// Whether this commit, which was recorded last, has values in pieces that must be assembled
    /// for watchers.
    pub fn has_pieces(&self, at: CommitTs) -> bool {
        self.not_visible
            .back()
            .is_some_and(|part| part.at == at && part.changes.iter().any(|change| change.is_in_pieces()))
    }

    /// Assembles those values from the shard's state at that commit. If a piece is corrupt,
    /// watchers only learn that the key changed, as for a collection.
    #[cold]
    pub fn assemble_pieces(&mut self, view: &dyn View) {
        let Some(FeedPart { at, changes, .. }) = self.not_visible.back_mut() else { return };
        for change in changes.iter_mut().filter(|change| change.is_in_pieces()) {
            if let Change { keyspace, key, what: What::Put { value, kind, expiry } } = Arc::make_mut(change)
                && let stored = (ValueRef { bytes: value, kind: *kind, expiry: *expiry, version: *at })
                && let Ok(full_value) = reassemble(view, *keyspace, key, stored)
            {
                (*value, *kind) = (full_value.bytes, full_value.kind);
            }
        }
    }

    /// Queues the listener's notification for the commits up to `at`, which are visible. It is
    /// delivered after the shard is unlocked.
    pub fn notify(&mut self, at: CommitTs, notify: &mut Option<Box<ListenerNotification>>) {
        if let Some(listener) = &mut self.listener {
            listener.collect_visible(at, notify);
        }
    }

    /// Publishes the commits up to `at`, which are becoming visible.
    pub fn publish(&mut self, at: CommitTs) {
        if !self.is_watched {
            return;
        }
        let count = self.not_visible.partition_point(|part| part.at <= at);
        self.hub.published(self.shard).add(self.not_visible.drain(..count));
    }

    /// Wakes the dispatcher: the shard's announcement has advanced, or the shard has stopped.
    pub fn wake_dispatcher(&self) {
        if self.is_watched {
            self.hub.wake.set();
        }
    }
}
