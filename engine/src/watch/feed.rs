//! A shard's end of the watches: what it commits, kept until it is visible, then shown to the hub.
//!
//! Guards: what is shown is whole up to what the shard has announced as under way (`txn/timestamps.rs`): it is shown before the
//! announcement is taken back. A feed that nobody empties loses what it holds and says so, rather than grow.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corering_base::canary::{Canary, planted};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::sync::Mutex;
use corering_base::value::ValueRef;
use corering_format::block::Op;
use corering_format::record::OpRef;
use corering_lsm::collection::View;
use corering_lsm::collection::pieces::joined;

use super::follow::{Follower, Following, Report};
use super::hub::Hub;
use super::{Change, What};

/// Bytes that may wait for the dispatcher.
const SHOWN_MAX: u64 = 64 << 20;

/// One shard's part of a commit.
#[derive(Debug)]
pub struct Part {
    pub at: CommitTs,
    pub changes: Vec<Arc<Change>>,
}

impl Part {
    /// The part that users see; `None` if all of it is the engine's own.
    pub fn of<'a>(at: CommitTs, ops: impl Iterator<Item = OpRef<'a>>) -> Option<Part> {
        let changes: Vec<Arc<Change>> =
            ops.filter(|op| op.keyspace < Keyspace::FIRST_INTERNAL).map(|op| Arc::new(change(op))).collect();
        (!changes.is_empty()).then_some(Part { at, changes })
    }

    fn bytes(&self) -> u64 {
        size_of::<Part>() as u64 + self.changes.iter().map(|change| change.bytes()).sum::<u64>()
    }
}

pub fn change(op: OpRef<'_>) -> Change {
    let what = match op.change {
        Op::Put { value, kind, expiry } => What::Put { value: value.to_vec(), kind, expiry },
        Op::Delete => What::Deleted,
    };
    Change { keyspace: op.keyspace, key: op.key.to_vec(), what }
}

/// What a shard shows to the hub.
#[derive(Default)]
pub struct Shown {
    parts: Mutex<(VecDeque<Part>, u64)>,
    lost: AtomicBool,
}

impl Shown {
    fn add(&self, parts: impl Iterator<Item = Part>) {
        let (shown, bytes) = &mut *self.parts.lock();
        for part in parts {
            *bytes += part.bytes();
            shown.push_back(part);
        }
        if *bytes > SHOWN_MAX {
            shown.clear();
            *bytes = 0;
            self.lost.store(true, Ordering::SeqCst);
        }
    }

    /// Append to `out` what was shown up to `at`.
    pub fn take_up_to(&self, at: CommitTs, out: &mut Vec<Part>) {
        let (shown, bytes) = &mut *self.parts.lock();
        while shown.front().is_some_and(|part| part.at <= at) {
            let part = shown.pop_front().expect("seen above");
            *bytes -= part.bytes();
            out.push(part);
        }
    }

    /// Whether something was lost since this was asked last.
    pub fn take_lost(&self) -> bool {
        self.lost.swap(false, Ordering::SeqCst)
    }
}

/// Held by the shard's core while anybody watches or follows.
pub struct Feed {
    hub: Arc<Hub>,
    shard: ShardId,
    /// Somebody watches.
    is_watched: bool,
    pub following: Option<Following>,
    /// By whose wish it stands: who ends an older one leaves it alone.
    pub round: u64,
    unseen: VecDeque<Part>,
}

impl Feed {
    pub fn new(hub: Arc<Hub>, shard: ShardId, round: u64) -> Feed {
        Feed { hub, shard, is_watched: true, following: None, round, unseen: VecDeque::new() }
    }

    /// For a follower alone.
    pub fn unwatched(hub: Arc<Hub>, shard: ShardId) -> Feed {
        Feed { is_watched: false, ..Feed::new(hub, shard, 0) }
    }

    pub fn begin_watch(&mut self, round: u64) {
        self.is_watched = true;
        self.round = self.round.max(round);
    }

    /// Nobody watches any more; says whether nobody follows either.
    pub fn end_watch(&mut self) -> bool {
        self.is_watched = false;
        self.unseen.clear();
        self.following.is_none()
    }

    pub fn follow(&mut self, follower: Option<Arc<dyn Follower>>) {
        self.following = follower.map(Following::new);
    }

    pub fn is_idle(&self) -> bool {
        !self.is_watched && self.following.is_none()
    }

    /// A commit that is not visible yet.
    pub fn note<'a>(&mut self, at: CommitTs, ops: impl Iterator<Item = OpRef<'a>> + Clone) {
        if let Some(following) = &mut self.following {
            following.note(at, ops.clone());
        }
        if !self.is_watched {
            return;
        }
        let told = |op: &OpRef<'_>| !(planted(Canary::LeaveOutDeletes) && matches!(op.change, Op::Delete));
        self.unseen.extend(Part::of(at, ops.filter(told)));
    }

    /// Whether this commit, which was noted last, has values in pieces that watchers are to get whole.
    pub fn has_pieces(&self, at: CommitTs) -> bool {
        self.unseen.back().is_some_and(|part| part.at == at && part.changes.iter().any(|change| change.is_in_pieces()))
    }

    /// Puts them together, by the shard as that commit left it. Of one with a damaged piece watchers
    /// learn that it changed, as of a collection.
    #[cold]
    pub fn join_pieces(&mut self, view: &dyn View) {
        let Some(Part { at, changes }) = self.unseen.back_mut() else { return };
        for change in changes.iter_mut().filter(|change| change.is_in_pieces()) {
            if let Change { keyspace, key, what: What::Put { value, kind, expiry } } = Arc::make_mut(change)
                && let stored = (ValueRef { bytes: value, kind: *kind, expiry: *expiry, version: *at })
                && let Ok(whole) = joined(view, *keyspace, key, stored)
            {
                (*value, *kind) = (whole.bytes, whole.kind);
            }
        }
    }

    /// Everything up to `at` is visible: who follows is told once the shard is free.
    pub fn report(&mut self, at: CommitTs, report: &mut Option<Box<Report>>) {
        if let Some(following) = &mut self.following {
            following.show(at, report);
        }
    }

    /// Everything up to `at` becomes visible now.
    pub fn show(&mut self, at: CommitTs) {
        if !self.is_watched {
            return;
        }
        let count = self.unseen.partition_point(|part| part.at <= at);
        self.hub.shown(self.shard).add(self.unseen.drain(..count));
    }

    /// The shard's announcement has moved, or the shard has stopped.
    pub fn stir(&self) {
        if self.is_watched {
            self.hub.stir.set();
        }
    }
}
