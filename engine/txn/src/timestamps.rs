//! The commit timestamp counter that orders commits across shards, and the protocol by which a
//! snapshot misses none of them.
//!
//! Guards: a snapshot taken at `S` contains exactly the commits up to `S` on every shard, including
//! all that were acknowledged before it was requested.
//!
//! Before a shard allocates a timestamp, it announces that a commit *at or above the counter's
//! value* is in flight (`InFlight::announce`). It withdraws the announcement when all its commits
//! are visible. A reader reads `S` and then checks each shard's announcement. If there is none, or
//! it is above `S`, no commit up to `S` is in flight there. None can start either, because later
//! timestamps are above `S`. Otherwise the reader waits for that shard, for at most one flush. All
//! accesses are sequentially consistent, so either the shard sees the reader's access to the
//! counter or the reader sees the announcement.

use std::sync::atomic::{AtomicU64, Ordering};

use corering_base::ids::CommitTs;

/// The commit timestamp counter. There is one per engine.
#[derive(Default)]
pub struct Timestamps {
    last: AtomicU64,
}

impl Timestamps {
    /// Starts after the last timestamp that recovery found.
    pub fn starting_after(last: CommitTs) -> Timestamps {
        Timestamps { last: AtomicU64::new(last.0) }
    }

    /// The highest timestamp allocated so far.
    #[inline]
    pub fn last(&self) -> CommitTs {
        CommitTs(self.last.load(Ordering::SeqCst))
    }

    /// Raises the counter to a timestamp that recovery found.
    pub fn raise_to(&self, seen: CommitTs) {
        self.last.fetch_max(seen.0, Ordering::SeqCst);
    }

    /// Allocates the next number for a use other than a commit. No reader waits for it to become
    /// visible.
    pub fn allocate_number(&self) -> u64 {
        self.last.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Allocates the next commit timestamp, after announcing it in `in_flight`.
    #[inline]
    pub fn allocate(&self, in_flight: &InFlight) -> CommitTs {
        in_flight.announce(CommitTs(self.last.load(Ordering::SeqCst) + 1));
        CommitTs(self.last.fetch_add(1, Ordering::SeqCst) + 1)
    }
}

/// Allocates the timestamp of a cross-shard commit, after announcing it on all its shards.
pub fn allocate_cross_shard(timestamps: &Timestamps, shards: &[&InFlight]) -> CommitTs {
    let at_least = CommitTs(timestamps.last.load(Ordering::SeqCst) + 1);
    shards.iter().for_each(|shard| shard.announce(at_least));
    CommitTs(timestamps.last.fetch_add(1, Ordering::SeqCst) + 1)
}

/// One shard's announcement: no commit below this timestamp is in flight there.
pub struct InFlight {
    floor: AtomicU64,
}

impl Default for InFlight {
    fn default() -> InFlight {
        InFlight { floor: AtomicU64::new(CommitTs::MAX.0) }
    }
}

impl InFlight {
    /// Only the shard calls this.
    #[inline]
    fn announce(&self, at_least: CommitTs) {
        if self.floor.load(Ordering::SeqCst) == CommitTs::MAX.0 {
            self.floor.store(at_least.0, Ordering::SeqCst);
        }
    }

    /// Sets the oldest commit still in flight, or `MAX`. Only the shard calls this.
    #[inline]
    pub fn set_oldest(&self, oldest: CommitTs) {
        self.floor.store(oldest.0, Ordering::SeqCst);
    }

    /// The oldest commit that may be in flight, or `MAX`.
    #[inline]
    pub fn oldest(&self) -> CommitTs {
        CommitTs(self.floor.load(Ordering::SeqCst))
    }

    /// Whether every commit up to `at`, which was read earlier, is visible on this shard.
    #[inline]
    pub fn is_settled(&self, at: CommitTs) -> bool {
        self.floor.load(Ordering::SeqCst) > at.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_waits_exactly_while_a_commit_up_to_its_snapshot_is_in_flight() {
        let timestamps = Timestamps::starting_after(CommitTs(10));
        let shard = InFlight::default();
        assert!(shard.is_settled(timestamps.last()));
        let first = timestamps.allocate(&shard);
        let second = timestamps.allocate(&shard);
        assert_eq!((first, second), (CommitTs(11), CommitTs(12)));
        assert!(shard.is_settled(CommitTs(10)));
        assert!(!shard.is_settled(CommitTs(11)));
        shard.set_oldest(second);
        assert!(shard.is_settled(CommitTs(11)) && !shard.is_settled(CommitTs(12)));
        shard.set_oldest(CommitTs::MAX);
        assert!(shard.is_settled(timestamps.last()));
    }
}
