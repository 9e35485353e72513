//! Gives a group to one owner for a moment: a backup, a snapshot, or a transaction that keeps losing conflicts.
//! Other requests wait for admission meanwhile, and other transactions can neither prepare nor decide.
//!
//! Guards: a hold ends by itself, so a lost owner blocks nothing.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use corering_engine::runtime::Executor;
use parking_lot::Mutex;

use crate::canary::{Canary, planted};
use crate::{CallError, CallResult, Leader};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// No backup or transaction has this number.
pub(crate) const NOBODY: u64 = 0;

#[derive(Default)]
pub(crate) struct Gate {
    owner: Mutex<u64>,
    /// By the monotonic clock, or zero. It changes only under the lock.
    until_ns: AtomicU64,
    /// A split is coming. A prepare counts itself before it reads this.
    pub refuses_prepares: AtomicBool,
    pub prepares_in_flight: AtomicUsize,
    /// When something first waited since the latest announcement, or zero.
    pub first_delay_ns: AtomicU64,
    /// A prepare or decision was refused since then.
    pub has_refused: AtomicBool,
    pub announcement: crate::pause::Announcement,
    pub snapshots: crate::snapshots::Snapshots,
}

impl Leader {
    pub(crate) fn now_ns(&self) -> u64 {
        self.client.clock().monotonic_ns()
    }

    fn is_held(&self) -> bool {
        let until_ns = self.gate.until_ns.load(SeqCst);
        until_ns > 0 && self.now_ns() < until_ns
    }

    pub(crate) fn is_held_by(&self, owner: u64) -> bool {
        self.hold_of(owner).is_some()
    }

    fn admits(&self, owner: u64) -> bool {
        !self.is_held() || self.is_held_by(owner)
    }

    /// For a caller that otherwise aborts.
    pub(crate) fn is_open_to(&self, owner: u64) -> bool {
        let is_open = self.admits(owner);
        if !is_open {
            self.gate.has_refused.store(true, SeqCst);
        }
        is_open
    }

    pub(crate) fn record_admission(&self, is_admitted: bool) -> bool {
        if !is_admitted {
            _ = self.gate.first_delay_ns.compare_exchange(0, self.now_ns(), SeqCst, SeqCst);
        }
        is_admitted
    }

    pub(crate) async fn await_open(&self, owner: u64, executor: &dyn Executor) {
        while !self.record_admission(self.admits(owner)) {
            // Boxed, so that the future of each request stays small.
            Box::pin(self.await_release(executor)).await;
        }
    }

    /// Names the owner's present hold.
    pub(crate) fn hold_of(&self, owner: u64) -> Option<u64> {
        let current = self.gate.owner.lock();
        (*current == owner && self.is_held()).then(|| self.gate.until_ns.load(SeqCst))
    }

    pub(crate) fn last_holder(&self) -> u64 {
        *self.gate.owner.lock()
    }

    pub(crate) fn is_preparing(&self) -> bool {
        self.gate.prepares_in_flight.load(SeqCst) > 0
    }

    pub(crate) fn try_hold(&self, owner: u64, time_ns: u64) -> bool {
        let mut current = self.gate.owner.lock();
        if !self.is_held() {
            *current = owner;
            self.gate.until_ns.store(self.now_ns() + time_ns, SeqCst);
        }
        self.record_admission(*current == owner)
    }

    /// Holds the group for `time_ns`, and returns once it has no prepared transaction.
    pub(crate) async fn hold(&self, owner: u64, time_ns: u64, executor: &dyn Executor) -> CallResult<()> {
        self.await_earlier_resolves(time_ns, executor).await?;
        self.poll(2 * time_ns, executor, || self.try_hold(owner, time_ns)).await?;
        self.await_resolves(time_ns, executor).await
    }

    /// Like [`Leader::hold`], for a transaction. Those that stay prepared are in its way only on
    /// their own keys, so it does not wait for them.
    pub(crate) async fn reserve(&self, owner: u64, time_ns: u64, executor: &dyn Executor) -> CallResult<()> {
        let age_max = Duration::from_nanos(time_ns);
        self.await_recent_resolves(age_max, executor).await;
        self.poll(2 * time_ns, executor, || self.try_hold(owner, time_ns)).await?;
        self.poll(time_ns, executor, || !self.is_preparing()).await?;
        self.await_recent_resolves(age_max, executor).await;
        Ok(())
    }

    /// Waits for the transactions that are prepared now, and holds nobody back. Without this, one that
    /// stays undecided would have the group refuse all others again and again.
    pub(crate) async fn await_earlier_resolves(&self, time_ns: u64, executor: &dyn Executor) -> CallResult<()> {
        let before = self.client.intents();
        self.poll(time_ns, executor, || before.list().next().is_none() || planted(Canary::IgnorePrepared)).await
    }

    pub(crate) fn release(&self, owner: u64) {
        let current = self.gate.owner.lock();
        if *current == owner {
            self.gate.until_ns.store(0, SeqCst);
        }
    }

    pub(crate) async fn await_resolves(&self, time_ns: u64, executor: &dyn Executor) -> CallResult<()> {
        let are_done = || !self.is_preparing() && !self.client.has_intents();
        self.poll(time_ns, executor, || are_done() || planted(Canary::IgnorePrepared)).await
    }

    pub(crate) async fn poll(
        &self,
        time_ns: u64,
        executor: &dyn Executor,
        condition: impl Fn() -> bool,
    ) -> CallResult<()> {
        let deadline_ns = self.now_ns() + time_ns;
        while !condition() {
            if self.now_ns() >= deadline_ns {
                return Err(CallError::Conflict);
            }
            executor.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
