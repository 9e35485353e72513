//! The read-only core through which clients read a follower's shard. It has no data of its own:
//! `follower.rs` publishes the memtables and SSTables to which it applies proposals.
//!
//! Guards: the watermarks of all shards move at one instant, and never during an atomic operation
//! (law 11). Every write is refused.

use std::collections::VecDeque;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::Error;
use corering_base::event::Event;
use corering_base::ids::CommitTs;
use corering_base::pending::Completer;
use corering_lsm::read_state::ReadState;
use corering_lsm::{KeyOrder, MemWriter};
use corering_runtime::Clock;
use corering_txn::snapshots::Snapshots;
use corering_txn::timestamps::Timestamps;
use corering_wal::Log;
use parking_lot::Mutex;

use super::core::{CoreParts, ShardCore};
use super::gate::Gate;
use super::journal::SharedJournal;
use super::locking::LockManager;
use super::recover::{OfflineShard, ShardEnv};
use super::request::Reply;
use super::{ShardHandle, ShardView};
use crate::prepared::Intents;

/// What the shards of a follower share with its readers.
#[derive(Clone)]
pub struct FollowerParams {
    /// Its last timestamp is the watermark.
    pub timestamps: Arc<Timestamps>,
    pub snapshots: Arc<Snapshots>,
    /// The clock by which readers evaluate expiry.
    pub clock: Arc<dyn Clock>,
    pub requests: Arc<ReaderRequests>,
    pub(crate) intents: Arc<Intents>,
}

/// A reader's request that needs the task which applies proposals.
pub enum ReaderRequest {
    /// See [`Request::Order`](super::Request::Order).
    Order { is_permanent: bool, reply: Completer<()> },
    /// Replies with a commit, and with the state of each shard. Its sealed memtables and SSTables
    /// hold exactly the commits up to that one.
    Capture(Completer<(CommitTs, Vec<Arc<ReadState>>)>),
}

/// The waiting [`ReaderRequest`]s. Each has a caller that waits for it, which bounds their number.
pub struct ReaderRequests {
    /// `None` once the replica no longer follows.
    waiting: Mutex<Option<Vec<ReaderRequest>>>,
    /// Wakes the task that applies proposals.
    pub wake: Event,
}

impl Default for ReaderRequests {
    fn default() -> ReaderRequests {
        ReaderRequests { waiting: Mutex::new(Some(Vec::new())), wake: Event::default() }
    }
}

impl ReaderRequests {
    pub fn push(&self, request: ReaderRequest) {
        if let Some(waiting) = &mut *self.waiting.lock() {
            waiting.push(request);
        }
        self.wake.set();
    }

    pub fn take(&self) -> Vec<ReaderRequest> {
        self.waiting.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Fails the waiting requests and all later ones with [`Error::Closed`].
    pub fn close(&self) {
        let _waiting = self.waiting.lock().take();
    }
}

impl OfflineShard {
    /// Creates a handle for the readers of `state`. Its watermark starts at zero.
    pub(super) fn read_only_handle(&self, env: &ShardEnv, params: FollowerParams, state: ReadState) -> ShardHandle {
        let FollowerParams { timestamps, snapshots, clock, requests, intents } = params;
        let (segments, end) = (self.recovered.segments.clone(), self.recovered.end);
        let mut log = Log::new(self.log_dir.clone(), env.epoch, Vec::new(), segments, end, end);
        log.enable_replication();
        let view = Arc::new(ShardView::new(self.shard, Arc::new(state.clone()), CommitTs::ZERO).with_intents(intents));
        let mut core = ShardCore::new(CoreParts {
            view: Arc::clone(&view),
            log,
            memory: MemWriter::new(KeyOrder::Deferred, self.hash_seed),
            sealed: VecDeque::new(),
            tables: Arc::default(),
            memtable_bytes: env.options.memtable_bytes,
            timestamps,
            ring: Arc::clone(&self.ring),
            clock,
            locks: LockManager::new(Arc::default(), 0, self.hash_seed),
            ephemerals: Default::default(),
            snapshots,
            dropped_keyspaces: Arc::default(),
            root: None,
            read_only: true,
            skips_damage: env.options.skip_damaged_blocks,
            keeps_history: false,
        });
        (core.follower, core.read_ts) = (Some(requests), CommitTs::ZERO);
        core.set_flush_error(Error::read_only());
        core.publish_applied(state);
        let journal = Arc::new(SharedJournal::new(None, 0, env.shards.into()));
        let handle = ShardHandle::new(view, core, env.options.inbox_len, journal);
        drop(handle.jobs.close());
        handle
    }
}

impl ShardCore {
    pub(super) fn publish_applied(&mut self, state: ReadState) {
        self.tables = Arc::clone(&state.tables);
        self.view.publish(Arc::new(state));
    }
}

/// Moves the watermark of all shards of a follower to `at`, which a snapshot must retain.
pub fn advance_watermark(shards: &[Arc<ShardHandle>], at: CommitTs) {
    let gate = Arc::new(Gate::held(at, Vec::new(), Reply::new(drop)));
    ShardHandle::with_cores(&Vec::from_iter(shards), |cores| {
        let previous = cores[0].read_ts;
        cores.iter().for_each(|core| core.view.attach_gate(&gate));
        gate.arrive();
        for core in cores.iter_mut() {
            core.view.set_visible(at);
            core.read_ts = at;
        }
        cores[0].timestamps.raise_to(at);
        cores[0].view.intents.retire(at);
        if planted(Canary::ShowShardByShard) {
            cores[0].view.set_visible(previous);
        }
    });
}
