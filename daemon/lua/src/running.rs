//! Scripts that run for long, and what others have of it.
//!
//! Guards: while one runs longer than `busy-reply-threshold`, others are told BUSY; one whose keys others change all the time has them wait
//! for its next try, so that each script comes to its end; SCRIPT KILL ends only what wrote nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_channel::oneshot;
use parking_lot::Mutex;

/// What SCRIPT KILL did.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kill {
    Ended,
    /// None that runs may be ended: each has written.
    AllWrote,
    /// Of those that run none is a script, or none is a function.
    OtherKind,
    NoneRuns,
}

#[derive(Default)]
pub struct Busy {
    /// Scripts for which others wait or are told BUSY.
    closed: AtomicUsize,
    /// Those that run for too long.
    long: AtomicUsize,
    /// The longest running first.
    runs: Mutex<Vec<Arc<Life>>>,
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
}

/// A function that runs.
#[derive(Clone, Debug)]
pub struct Called {
    pub name: Vec<u8>,
    /// The words of the command that runs it.
    pub words: Vec<Vec<u8>>,
    pub began_ms: u64,
}

#[derive(Default)]
struct Life {
    /// None: it is a script.
    called: Option<Called>,
    wrote: AtomicBool,
    killed: AtomicBool,
}

/// One script that runs for a while.
pub struct Run {
    all: Arc<Busy>,
    life: Arc<Life>,
    is_long: bool,
    is_alone: bool,
}

impl Busy {
    /// `called`: the function that it is, if it is one.
    pub fn begin(self: &Arc<Busy>, called: Option<Called>) -> Run {
        let life = Arc::new(Life { called, ..Life::default() });
        self.runs.lock().push(Arc::clone(&life));
        Run { all: Arc::clone(self), life, is_long: false, is_alone: false }
    }

    /// Whether others go on as always.
    pub fn is_open(&self) -> bool {
        self.closed.load(Ordering::Relaxed) == 0
    }

    /// Wait until that is so. False: a script runs for too long.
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
            // Whoever changes it drops the sender.
            let _ = changed.await;
        }
    }

    fn change(&self, f: impl FnOnce()) {
        let mut waiting = self.waiting.lock();
        f();
        waiting.clear();
    }

    /// The function that has run for longest, if it has for a while.
    pub fn function(&self) -> Option<Called> {
        self.runs.lock().iter().find_map(|life| life.called.clone())
    }

    /// End a script, or a function.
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

    /// What it wrote does not count: it begins anew.
    pub fn begin_again(&self) {
        self.life.wrote.store(false, Ordering::Release);
    }

    pub fn is_killed(&self) -> bool {
        self.life.killed.load(Ordering::Acquire)
    }

    /// Others are told BUSY from now on.
    pub fn be_long(&mut self) {
        if !std::mem::replace(&mut self.is_long, true) {
            self.all.change(|| {
                self.all.long.fetch_add(1, Ordering::AcqRel);
                self.all.closed.fetch_add(1, Ordering::AcqRel);
            });
        }
    }

    /// Others wait from now on.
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
