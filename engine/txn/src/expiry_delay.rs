//! Delays expiry for a shard's readers while a commit that found a value alive is not visible yet
//! (docs/internals/commits.md#expiry).
//!
//! Guards: a reader that does not see a commit finds alive every value that the commit found alive.
//! The readers' time never decreases, and is at most [`DELAY_MAX_MS`] behind the clock.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};

use corering_base::fork_safe::Mutex;
use corering_base::ids::{CommitTs, Expiry};
use corering_base::now::Now;
use corering_runtime::Clock;

/// Without a bound, a hanging disk would keep expired values readable.
pub const DELAY_MAX_MS: u64 = 1_000;

/// Flag in `time`: an operation runs at that time.
const RUNNING: u64 = 1 << 63;

/// Any thread may call [`ExpiryDelay::time_at`]. The other calls need the shard's lock.
#[derive(Default)]
pub struct ExpiryDelay {
    /// The last time that a reader or an operation has used.
    time: AtomicU64,
    /// The first expiry that the running operation depends on, or zero.
    first_expiry: AtomicU64,
    /// The last commit in `commits`.
    newest: AtomicU64,
    /// Commits with their first expiry, ascending in both. They stay after they have become
    /// visible, for readers that loaded the watermark before.
    commits: Mutex<VecDeque<(CommitTs, u64)>>,
}

impl ExpiryDelay {
    /// The time for a reader of the commits up to `at`. It must read `now_ms` after `at`.
    #[inline]
    pub fn time_at(&self, at: CommitTs, now_ms: u64) -> u64 {
        let time = self.time.load(SeqCst);
        if time == now_ms && self.newest.load(Acquire) <= at.0 { now_ms } else { self.delayed(at, now_ms) }
    }

    #[inline(never)]
    fn delayed(&self, at: CommitTs, now_ms: u64) -> u64 {
        let oldest_ms = now_ms.saturating_sub(DELAY_MAX_MS);
        // The flag makes the word larger than any time.
        let time = self.time.fetch_max(now_ms, SeqCst);
        let running_ms = time.checked_sub(RUNNING).filter(|ms| *ms >= oldest_ms);
        let time_ms = running_ms.map_or(now_ms, |ms| ms.min(now_ms));
        if self.newest.load(Acquire) <= at.0 {
            return time_ms;
        }
        let commits = self.commits.lock();
        let first = commits.partition_point(|(commit, expiry_ms)| *commit <= at || *expiry_ms <= oldest_ms);
        commits.get(first).map_or(time_ms, |(_, expiry_ms)| time_ms.min(expiry_ms - 1))
    }

    /// Once this commit is visible, no expiry is delayed.
    pub fn last_commit(&self) -> CommitTs {
        CommitTs(self.newest.load(Acquire))
    }

    /// Stops the readers' time for an operation. Reads `now` again if a reader has passed it.
    #[inline]
    pub fn begin(&self, now: &mut Now, clock: &dyn Clock) {
        self.first_expiry.store(0, Relaxed);
        let _ = self.time.try_update(SeqCst, SeqCst, |time| {
            if time > now.unix_ms {
                *now = clock.now();
            }
            Some(now.unix_ms | RUNNING)
        });
    }

    /// Records that the operation, which runs at `now_ms`, has found a value with this expiry alive.
    #[inline]
    pub fn depend_on(&self, expiry: Expiry, now_ms: u64) {
        if let Some(expiry_ms) = expiry.unix_ms().filter(|ms| *ms <= now_ms.saturating_add(DELAY_MAX_MS))
            && (!self.has_dependency() || expiry_ms < self.first_expiry.load(Relaxed))
        {
            self.first_expiry.store(expiry_ms.max(now_ms + 1), Relaxed);
        }
    }

    #[inline]
    pub fn has_dependency(&self) -> bool {
        self.first_expiry.load(Relaxed) != 0
    }

    /// Ends the running operation, if there is one, before its commit becomes visible.
    #[inline]
    pub fn end(&self, commit: Option<CommitTs>) {
        let Some(began_ms) = self.time.load(Relaxed).checked_sub(RUNNING) else { return };
        if let Some(commit) = commit.filter(|_| self.has_dependency()) {
            self.record(commit, began_ms);
        }
        self.first_expiry.store(0, Relaxed);
        self.time.store(began_ms, Release);
    }

    #[inline(never)]
    fn record(&self, commit: CommitTs, began_ms: u64) {
        let (mut commits, expiry_ms) = (self.commits.lock(), self.first_expiry.load(Relaxed));
        // A reader that misses an earlier commit also misses this one.
        let kept = commits.partition_point(|(_, ms)| *ms < expiry_ms);
        commits.truncate(kept);
        let outdated = commits.partition_point(|(_, ms)| ms + DELAY_MAX_MS <= began_ms);
        commits.drain(..outdated);
        commits.push_back((commit, expiry_ms));
        self.newest.store(commit.0, Release);
    }
}
