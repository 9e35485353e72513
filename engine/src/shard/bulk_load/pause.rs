//! The pause of all shards during which a bulk load commits.
//!
//! Guards: a paused shard executes no request. It completes a request that was stalled, because
//! that may have read what the load replaces. From then on it is *held*, and issues no commit
//! number until it resumes.

use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result, Stage};
use corering_base::ids::CommitTs;
use corering_base::pending::{Pending, pending};
use corering_runtime::Executor;
use corering_txn::timestamps::allocate_cross_shard;

use crate::shard::commit_queue::LogWait;
use crate::shard::core::{ShardCore, Stalled};
use crate::shard::gate::Gate;
use crate::shard::handle::ShardHandle;

/// How often a task checks whether a pause has begun or ended.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl ShardCore {
    /// Whether a bulk load is committing. The shard's tables may then have its run before the load
    /// is visible, or before the other shards have theirs.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(in crate::shard) fn is_held(&self) -> bool {
        matches!(self.stalled, Some(Stalled::Paused))
    }

    /// Holds a paused shard as soon as it has no stalled request.
    pub(in crate::shard) fn hold_if_paused(&mut self) {
        if self.is_paused && self.stalled.is_none() {
            self.stalled = Some(Stalled::Paused);
        }
    }

    fn resume(&mut self) {
        self.is_paused = false;
        self.stalled.take_if(|stalled| matches!(stalled, Stalled::Paused));
        self.outbox.kick_pump = true;
        // The lock timer resumes the grants and cleanups that were deferred.
        self.outbox.kick_locks = true;
    }
}

/// Keeps all shards paused. They resume when it is dropped.
pub(crate) struct Pause<'a> {
    /// Empty once they have resumed.
    pub(super) shards: Vec<&'a Arc<ShardHandle>>,
}

impl<'a> Pause<'a> {
    /// Pauses the shards, after waiting for the pause of another load.
    pub async fn begin(shards: &'a [Arc<ShardHandle>], executor: &dyn Executor) -> Result<Pause<'a>> {
        let shards: Vec<&Arc<ShardHandle>> = shards.iter().collect();
        let try_pause = |cores: &mut [&mut ShardCore]| {
            // A shard closes its job queue under its lock, and not while it is paused.
            if shards.iter().any(|shard| shard.jobs.is_closed()) {
                return Err(Error::Closed);
            }
            if let Some(error) = cores.iter().find_map(|core| core.refusal()) {
                return Err(error);
            }
            if cores.iter().any(|core| core.is_paused) {
                return Ok(false);
            }
            for core in cores {
                core.is_paused = true;
                core.hold_if_paused();
            }
            Ok(true)
        };
        while !ShardHandle::with_cores(&shards, try_pause)? {
            executor.sleep(POLL_INTERVAL).await;
        }
        Ok(Pause { shards })
    }

    /// Makes the installed load visible on all shards at once as commit `version`, and resumes.
    pub fn publish(mut self, version: CommitTs) -> Pending<CommitTs> {
        let mut shards = self.shards.clone();
        let (completer, published) = pending(None);
        let hidden = planted(Canary::PublishPartialLoad).then(|| shards.remove(0));
        let gate = Arc::new(Gate::new(version, shards.iter().copied().cloned().collect(), completer.into()));
        ShardHandle::with_cores(&shards, |cores| {
            let (timestamps, announced) = (cores[0].timestamps(), shards.iter().map(|shard| &shard.view.in_flight));
            timestamps.raise_to(CommitTs(version.0 - 1));
            let allocated = allocate_cross_shard(timestamps, &announced.collect::<Vec<_>>());
            assert_eq!(allocated, version, "a held shard issues no commit number");
            for core in cores.iter_mut() {
                core.enqueue_at_gate(LogWait::Nothing, Some(version), Arc::clone(&gate));
                core.resume();
            }
            cores.iter_mut().for_each(|core| core.pass_gates());
        });
        hidden.iter().for_each(|shard| shard.with_core(ShardCore::resume));
        self.shards.clear();
        published
    }

    /// Stops all shards, because only the next open can tell whether the load has committed.
    /// Returns their error.
    pub fn poison(&self, cause: &str) -> Error {
        let cause = format!("the outcome of a bulk load is unknown: {cause}");
        self.shards.iter().for_each(|shard| shard.with_core(|core| core.poison(Stage::Checkpoint, cause.clone())));
        self.shards.iter().find_map(|shard| shard.view.poisoned()).unwrap_or(Error::Closed)
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.poison("an assertion failed; please report this bug");
        }
        if !self.shards.is_empty() {
            ShardHandle::with_cores(&self.shards, |cores| cores.iter_mut().for_each(|core| core.resume()));
        }
    }
}
