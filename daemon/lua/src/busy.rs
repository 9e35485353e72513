//! Tracks long-running scripts for BUSY replies and SCRIPT KILL.
//!
//! Guards: while a script runs longer than `busy-reply-threshold`, other clients get BUSY. A script
//! that keeps conflicting with other writers blocks them during its next attempt, so every script
//! finishes. SCRIPT KILL aborts only a script that has not written.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_channel::oneshot;
use parking_lot::Mutex;

/// The result of SCRIPT KILL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KillResult {
    Killed,
    /// No running script can be killed, because each has written.
    Unkillable,
    /// Only functions are running and a script was to be killed, or the reverse.
    OtherKind,
    NotBusy,
}

#[derive(Default)]
pub struct BusyTracker {
    /// Nonzero while a script makes other clients wait or get BUSY.
    blockers: AtomicUsize,
    /// Number of scripts that have exceeded the threshold.
    over_threshold: AtomicUsize,
    /// Ordered with the longest-running first.
    runs: Mutex<Vec<Arc<RunState>>>,
    waiters: Mutex<Vec<oneshot::Sender<()>>>,
}

/// A running function call.
#[derive(Clone, Debug)]
pub struct FunctionCall {
    pub name: Vec<u8>,
    /// The command that called it, with its arguments.
    pub command: Vec<Vec<u8>>,
    pub started_ms: u64,
}

#[derive(Default)]
struct RunState {
    /// `None` for a script.
    function: Option<FunctionCall>,
    wrote: AtomicBool,
    killed: AtomicBool,
}

/// Registers one long-running script until it is dropped.
pub struct RunGuard {
    tracker: Arc<BusyTracker>,
    state: Arc<RunState>,
    is_over_threshold: bool,
    is_exclusive: bool,
}

impl BusyTracker {
    /// Registers a run. `function` is `None` for a script.
    pub fn register(self: &Arc<BusyTracker>, function: Option<FunctionCall>) -> RunGuard {
        let state = Arc::new(RunState { function, ..RunState::default() });
        self.runs.lock().push(Arc::clone(&state));
        RunGuard { tracker: Arc::clone(self), state, is_over_threshold: false, is_exclusive: false }
    }

    /// Whether other clients can proceed.
    #[inline]
    pub fn is_unblocked(&self) -> bool {
        self.blockers.load(Ordering::Relaxed) == 0
    }

    /// Whether other clients get BUSY.
    pub fn is_over_threshold(&self) -> bool {
        self.over_threshold.load(Ordering::Acquire) > 0
    }

    /// Waits until other clients can proceed. Returns false if a script exceeds the threshold.
    pub async fn wait_until_unblocked(&self) -> bool {
        loop {
            let changed = {
                let mut waiters = self.waiters.lock();
                if self.is_over_threshold() {
                    return false;
                }
                if self.blockers.load(Ordering::Acquire) == 0 {
                    return true;
                }
                let (sender, changed) = oneshot::channel();
                waiters.push(sender);
                changed
            };
            // A state change drops the sender.
            let _ = changed.await;
        }
    }

    fn update_and_notify(&self, f: impl FnOnce()) {
        let mut waiters = self.waiters.lock();
        f();
        waiters.clear();
    }

    /// Returns the longest-running registered function call.
    pub fn running_function(&self) -> Option<FunctionCall> {
        self.runs.lock().iter().find_map(|state| state.function.clone())
    }

    /// Kills a script, or a function if `is_function` is set.
    pub fn kill(&self, is_function: bool) -> KillResult {
        let runs = self.runs.lock();
        let alive = || {
            let candidates = runs.iter().filter(|state| state.function.is_some() == is_function);
            candidates.filter(|state| !state.killed.load(Ordering::Acquire))
        };
        match alive().find(|state| !state.wrote.load(Ordering::Acquire)) {
            Some(state) => {
                state.killed.store(true, Ordering::Release);
                KillResult::Killed
            }
            None if alive().next().is_some() => KillResult::Unkillable,
            None if runs.iter().any(|state| state.function.is_some() != is_function) => KillResult::OtherKind,
            None => KillResult::NotBusy,
        }
    }
}

impl RunGuard {
    pub fn record_write(&self) {
        self.state.wrote.store(true, Ordering::Release);
    }

    /// Clears the write flag, because the script restarts and its writes are discarded.
    pub fn restart(&self) {
        self.state.wrote.store(false, Ordering::Release);
    }

    pub fn is_killed(&self) -> bool {
        self.state.killed.load(Ordering::Acquire)
    }

    /// Makes other clients get BUSY from now on.
    pub fn mark_over_threshold(&mut self) {
        if !std::mem::replace(&mut self.is_over_threshold, true) {
            self.tracker.update_and_notify(|| {
                self.tracker.over_threshold.fetch_add(1, Ordering::AcqRel);
                self.tracker.blockers.fetch_add(1, Ordering::AcqRel);
            });
        }
    }

    /// Makes other clients wait from now on.
    pub fn make_exclusive(&mut self) {
        if !std::mem::replace(&mut self.is_exclusive, true) {
            self.tracker.update_and_notify(|| {
                self.tracker.blockers.fetch_add(1, Ordering::AcqRel);
            });
        }
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.tracker.runs.lock().retain(|state| !Arc::ptr_eq(state, &self.state));
        self.tracker.update_and_notify(|| {
            self.tracker.over_threshold.fetch_sub(usize::from(self.is_over_threshold), Ordering::AcqRel);
            let blockers = usize::from(self.is_over_threshold) + usize::from(self.is_exclusive);
            self.tracker.blockers.fetch_sub(blockers, Ordering::AcqRel);
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn the_oldest_script_without_writes_is_killed() {
        let busy = Arc::new(BusyTracker::default());
        assert_eq!(busy.kill(false), KillResult::NotBusy);
        let (first, second, third) = (busy.register(None), busy.register(None), busy.register(None));
        first.record_write();
        assert_eq!(busy.kill(false), KillResult::Killed);
        assert_eq!((first.is_killed(), second.is_killed(), third.is_killed()), (false, true, false));
        drop((second, third));
        assert_eq!(busy.kill(false), KillResult::Unkillable);
        assert_eq!(busy.kill(true), KillResult::OtherKind);
    }

    #[test]
    fn other_clients_wait_and_get_busy_after_the_threshold() {
        let busy = Arc::new(BusyTracker::default());
        let mut run = busy.register(None);
        assert!(busy.is_unblocked());
        run.make_exclusive();
        let mut unblocked = Box::pin(busy.wait_until_unblocked());
        assert!(!busy.is_unblocked() && block_on(poll_once(&mut unblocked)).is_none());
        run.mark_over_threshold();
        assert_eq!(block_on(poll_once(&mut unblocked)), Some(false));
        drop(run);
        assert!(busy.is_unblocked() && block_on(busy.wait_until_unblocked()));
    }
}
