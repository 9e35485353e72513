//! A shard's visibility watermark: the commit up to which readers see it. A latch advances the
//! watermarks of several shards atomically.
//!
//! Guards: a watermark never decreases. A reader that finds a cross-shard commit below one shard's
//! watermark finds it below each. No commit after one that waits at its latch is below a watermark.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::canary::{Canary, planted};
use corering_base::ids::CommitTs;

use super::sync::{ArcSwapOption, AtomicBool, AtomicU64, AtomicUsize};

/// Flag in the watermark: the shard's next commit waits at its latch, and the latch decides whether
/// it is visible.
const AT_LATCH: u64 = 1 << 63;

/// A countdown latch that opens when the last shard of a commit arrives.
pub struct CommitLatch {
    commit: CommitTs,
    open: AtomicBool,
    /// Shards that have not arrived yet.
    missing: AtomicUsize,
}

impl CommitLatch {
    pub fn new(commit: CommitTs, shards: usize) -> CommitLatch {
        CommitLatch { commit, open: AtomicBool::new(false), missing: AtomicUsize::new(shards) }
    }

    pub fn commit(&self) -> CommitTs {
        self.commit
    }

    pub fn is_open(&self) -> bool {
        self.open.load(Ordering::SeqCst)
    }

    /// Records the arrival of a shard whose readers now check this latch. Returns `true` for the
    /// last shard, which opens it.
    pub fn arrive(&self) -> bool {
        let last = self.missing.fetch_sub(1, Ordering::SeqCst) == 1 || planted(Canary::PublishPartialCommit);
        if last {
            self.open.store(true, Ordering::SeqCst);
        }
        last
    }

    /// Opens the latch without waiting for the remaining shards.
    pub fn force_open(&self) {
        self.open.store(true, Ordering::SeqCst);
    }
}

/// State that the shards of a commit share, and that contains its latch.
pub trait HasLatch {
    fn latch(&self) -> &CommitLatch;
}

/// A shard's visibility watermark. Only the shard advances it, and any thread reads it.
pub struct Watermark<G> {
    visible: AtomicU64,
    gate: ArcSwapOption<G>,
}

impl<G: HasLatch> Watermark<G> {
    pub fn new(visible: CommitTs) -> Watermark<G> {
        Watermark { visible: AtomicU64::new(visible.0), gate: ArcSwapOption::empty() }
    }

    #[inline]
    pub fn get(&self) -> CommitTs {
        let mark = self.visible.load(Ordering::SeqCst);
        if mark & AT_LATCH == 0 { CommitTs(mark) } else { self.get_at_latch(mark) }
    }

    #[cold]
    fn get_at_latch(&self, mut mark: u64) -> CommitTs {
        while mark & AT_LATCH != 0 {
            let gate = self.gate.load();
            let now = self.visible.load(Ordering::SeqCst);
            if now == mark {
                // The watermark never repeats a value, so this is the gate that its flag refers to.
                let open = gate.as_ref().map(|gate| gate.latch()).filter(|latch| latch.is_open());
                return open.map_or(CommitTs(mark & !AT_LATCH), CommitLatch::commit);
            }
            mark = now;
        }
        CommitTs(mark)
    }

    /// Makes the shard's next commit visible as soon as the latch of `gate` opens. Only the shard
    /// calls this.
    pub fn attach_gate(&self, gate: &Arc<G>) {
        self.gate.store(Some(Arc::clone(gate)));
        self.visible.fetch_or(AT_LATCH, Ordering::SeqCst);
    }

    /// Advances the watermark. Only the shard calls this, with increasing timestamps.
    pub fn set(&self, at: CommitTs) {
        let before = self.visible.swap(at.0, Ordering::SeqCst);
        if before & AT_LATCH != 0 {
            self.gate.store(None);
        }
    }
}
