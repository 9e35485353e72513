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
pub enum Kill {
    Ended,
    /// No running script can be killed, because each has written.
    AllWrote,
    /// Only functions are running and a script was to be killed, or the reverse.
    OtherKind,
    NoneRuns,
}

#[derive(Default)]
pub struct Busy {
    /// Nonzero while a script makes other clients wait or get BUSY.
    closed: AtomicUsize,
    /// Number of scripts that have exceeded the threshold.
    long: AtomicUsize,
    /// Ordered with the longest-running first.
    runs: Mutex<Vec<Arc<Life>>>,
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
}

/// A running function call.
#[derive(Clone, Debug)]
pub struct Called {
    pub name: Vec<u8>,
    /// The command that called it, with its arguments.
    pub words: Vec<Vec<u8>>,
    pub began_ms: u64,
}

#[derive(Default)]
struct Life {
    /// `None` for a script.
    called: Option<Called>,
    wrote: AtomicBool,
    killed: AtomicBool,
}

/// Registers one long-running script until it is dropped.
pub struct Run {
    all: Arc<Busy>,
    life: Arc<Life>,
    is_long: bool,
    is_alone: bool,
}

impl Busy {
    /// Registers a run. `function` is `None` for a script.
    pub fn begin(self: &Arc<Busy>, called: Option<Called>) -> Run {
        let life = Arc::new(Life { called, ..Life::default() });
        self.runs.lock().push(Arc::clone(&life));
        Run { all: Arc::clone(self), life, is_long: false, is_alone: false }
    }

    /// Whether other clients can proceed.
    pub fn is_open(&self) -> bool {
        self.closed.load(Ordering::Relaxed) == 0
    }

    /// Waits until other clients can proceed. Returns false if a script exceeds the threshold.
    pub async fn opened(&self) -> bool {
        loop {
            let changed = {
                let mut waiting = self.waiting.lock();
                if self.long.load(Ordering::Acquire) > 0 {
                    return false;
                }
                if self.closed.load(Ordering::Acquire) == 0 {
                    return true;
                }
                let (sender, changed) = oneshot::channel();
                waiting.push(sender);
                changed
            };
            // A state change drops the sender.
            let _ = changed.await;
        }
    }

    fn change(&self, f: impl FnOnce()) {
        let mut waiting = self.waiting.lock();
        f();
        waiting.clear();
    }

    /// Returns the longest-running registered function call.
    pub fn function(&self) -> Option<Called> {
        self.runs.lock().iter().find_map(|life| life.called.clone())
    }

    /// Kills a script, or a function if `is_function` is set.
    pub fn kill(&self, is_function: bool) -> Kill {
        let runs = self.runs.lock();
        let alive = || {
            let meant = runs.iter().filter(|life| life.called.is_some() == is_function);
            meant.filter(|life| !life.killed.load(Ordering::Acquire))
        };
        match alive().find(|life| !life.wrote.load(Ordering::Acquire)) {
            Some(life) => {
                life.killed.store(true, Ordering::Release);
                Kill::Ended
            }
            None if alive().next().is_some() => Kill::AllWrote,
            None if runs.iter().any(|life| life.called.is_some() != is_function) => Kill::OtherKind,
            None => Kill::NoneRuns,
        }
    }
}

impl Run {
    pub fn note_write(&self) {
        self.life.wrote.store(true, Ordering::Release);
    }

    /// Clears the write flag, because the script restarts and its writes are discarded.
    pub fn begin_again(&self) {
        self.life.wrote.store(false, Ordering::Release);
    }

    pub fn is_killed(&self) -> bool {
        self.life.killed.load(Ordering::Acquire)
    }

    /// Makes other clients get BUSY from now on.
    pub fn be_long(&mut self) {
        if !std::mem::replace(&mut self.is_long, true) {
            self.all.change(|| {
                self.all.long.fetch_add(1, Ordering::AcqRel);
                self.all.closed.fetch_add(1, Ordering::AcqRel);
            });
        }
    }

    /// Makes other clients wait from now on.
    pub fn be_alone(&mut self) {
        if !std::mem::replace(&mut self.is_alone, true) {
            self.all.change(|| {
                self.all.closed.fetch_add(1, Ordering::AcqRel);
            });
        }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.all.runs.lock().retain(|life| !Arc::ptr_eq(life, &self.life));
        self.all.change(|| {
            self.all.long.fetch_sub(usize::from(self.is_long), Ordering::AcqRel);
            let closed = usize::from(self.is_long) + usize::from(self.is_alone);
            self.all.closed.fetch_sub(closed, Ordering::AcqRel);
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn the_longest_that_wrote_nothing_is_killed() {
        let busy = Arc::new(Busy::default());
        assert_eq!(busy.kill(false), Kill::NoneRuns);
        let (first, second, third) = (busy.begin(None), busy.begin(None), busy.begin(None));
        first.note_write();
        assert_eq!(busy.kill(false), Kill::Ended);
        assert_eq!((first.is_killed(), second.is_killed(), third.is_killed()), (false, true, false));
        drop((second, third));
        assert_eq!(busy.kill(false), Kill::AllWrote);
        assert_eq!(busy.kill(true), Kill::OtherKind);
    }

    #[test]
    fn others_wait_and_are_told_when_it_takes_too_long() {
        let busy = Arc::new(Busy::default());
        let mut run = busy.begin(None);
        assert!(busy.is_open());
        run.be_alone();
        let mut opened = Box::pin(busy.opened());
        assert!(!busy.is_open() && block_on(poll_once(&mut opened)).is_none());
        run.be_long();
        assert_eq!(block_on(poll_once(&mut opened)), Some(false));
        drop(run);
        assert!(busy.is_open() && block_on(busy.opened()));
    }
}
