//! The commit gate: a barrier that makes a cross-shard commit visible on all its shards atomically
//! (docs/internals/commits.md).
//!
//! Guards: a reader that has seen the commit on one shard sees it on all. No later commit on any of
//! its shards becomes visible before it.
//!
//! The commit waits in the commit queue of every participating shard. A shard arrives at the gate
//! when the commit is at the head of its queue and its part is durable. It then points its readers
//! at the gate and waits. The last shard to arrive opens the gate with one store, which all readers
//! see at once. Each shard then advances its own watermark past the commit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::wait_group::Wakes;
use parking_lot::Mutex;

use super::handle::ShardHandle;
use super::request::Reply;
use super::watermark::{CommitLatch, HasLatch};

pub struct Gate {
    latch: CommitLatch,
    /// Taken by the thread that notifies them. A stopped shard keeps the gate for its readers,
    /// which must not form a reference cycle.
    shards: Mutex<Vec<Arc<ShardHandle>>>,
    /// Taken by the thread that opens the gate, or by the first shard that fails before it arrives.
    reply: Mutex<Option<Reply>>,
}

impl Gate {
    pub fn new(commit: CommitTs, shards: Vec<Arc<ShardHandle>>, reply: Reply) -> Gate {
        Gate {
            latch: CommitLatch::new(commit, shards.len()),
            shards: Mutex::new(shards),
            reply: Mutex::new(Some(reply)),
        }
    }

    /// A gate that also waits for its creator to [arrive](Gate::arrive).
    pub fn held(commit: CommitTs, shards: Vec<Arc<ShardHandle>>, reply: Reply) -> Gate {
        Gate { latch: CommitLatch::new(commit, shards.len() + 1), ..Gate::new(commit, shards, reply) }
    }

    /// A gate for a read-only operation that read data that is not visible yet. It holds back later
    /// commits and makes nothing visible itself.
    pub fn read_only(shards: Vec<Arc<ShardHandle>>, reply: Reply) -> Gate {
        Gate::new(CommitTs::ZERO, shards, reply)
    }

    /// Opens a read-only gate at which a shard will never arrive. The read result is never
    /// returned, so nothing depends on it and later commits may proceed. Returns whether the gate
    /// is read-only.
    pub fn abandon_if_read_only(&self) -> bool {
        let is_read_only = self.commit() == CommitTs::ZERO;
        if is_read_only {
            self.latch.force_open();
        }
        is_read_only
    }

    pub fn commit(&self) -> CommitTs {
        self.latch.commit()
    }

    pub fn is_open(&self) -> bool {
        self.latch.is_open()
    }

    /// Records a shard's arrival. Returns `true` for the last shard, which opens the gate.
    pub fn arrive(&self) -> bool {
        self.latch.arrive()
    }

    fn take_shards(&self) -> Vec<Arc<ShardHandle>> {
        std::mem::take(&mut *self.shards.lock())
    }

    fn send_reply(&self, result: Result<CommitTs>) {
        let reply = self.reply.lock().take();
        if let Some(reply) = reply {
            reply.send(result, &mut Wakes::default());
        }
    }
}

impl HasLatch for Gate {
    fn latch(&self) -> &CommitLatch {
        &self.latch
    }
}

/// Gates that opened or failed while a shard was locked. Their other shards are notified after the
/// lock is released.
#[derive(Default)]
pub struct GateEvents {
    pub opened: Vec<Arc<Gate>>,
    /// Gates that this shard did not reach before it stopped.
    pub failed: Vec<(Arc<Gate>, Error)>,
}

impl GateEvents {
    pub fn is_empty(&self) -> bool {
        self.opened.is_empty() && self.failed.is_empty()
    }

    fn append(&mut self, mut more: GateEvents) {
        self.opened.append(&mut more.opened);
        self.failed.append(&mut more.failed);
    }

    /// Replies to the waiters and resumes or stops the other shards. Repeats for the gate events
    /// that this causes.
    pub fn dispatch(mut self) {
        while !self.is_empty() {
            if let Some(gate) = self.opened.pop() {
                let shards = gate.take_shards();
                if !shards.iter().any(|shard| shard.view.has_listener.load(Ordering::Relaxed)) {
                    gate.send_reply(Ok(gate.commit()));
                }
                for shard in shards {
                    self.append(shard.run_local(|core| core.pass_gates()));
                }
                // By now each shard has notified the change listener.
                gate.send_reply(Ok(gate.commit()));
            }
            if let Some((gate, error)) = self.failed.pop() {
                gate.send_reply(Err(error));
                for shard in gate.take_shards() {
                    self.append(shard.run_local(|core| core.gate_failed(&gate)));
                }
            }
        }
    }
}
