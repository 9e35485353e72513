//! Threads that read, write and sync files for one shard.
//!
//! Guards: what was given is answered exactly once, also when no thread is to be had: then by the shard's own, which is held up. A
//! second call of a pair begins only when the first has done all that it should. When the workers are dropped, their threads have ended.
//! A thread that has had nothing to do for a while ends.

#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, mem};

use crossbeam_queue::SegQueue;
use parking_lot::{Condvar, Mutex};

use super::sys::make;
use crate::glommio::Sleep;
use crate::host;
use crate::uring::{Call, Calls, Part};

/// A log's write and its sync, a table that is written and one that is merged, and what is read for those: they wait for the disk, not
/// for processors.
const THREADS_MAX: usize = 6;
const IDLE: Duration = Duration::from_secs(10);

/// What a shard's operation asked for.
struct Job {
    key: usize,
    calls: Calls,
}

// SAFETY: the pointers of its calls are into memory that the operation leaves alone until it was answered.
unsafe impl Send for Job {}

/// An operation's key, a part of it, and what became of that.
pub type Done = (usize, Part, i32);

#[derive(Default)]
struct Jobs {
    waiting: VecDeque<Job>,
    /// Also some that have ended.
    threads: Vec<JoinHandle<()>>,
    alive: usize,
    /// Threads that wait for a job.
    idle: usize,
    is_over: bool,
}

struct Shared {
    jobs: Mutex<Jobs>,
    given: Condvar,
    done: SegQueue<Done>,
    /// Of the shard's thread.
    sleep: Sleep,
    bell: OwnedFd,
}

pub struct Workers {
    shared: Arc<Shared>,
    name: String,
    /// Where they may run; the shard's own thread, which starts them, may be pinned.
    processors: Vec<usize>,
}

/// Whether the call did all that it was asked for.
fn is_whole(call: Call, result: i32) -> bool {
    match call {
        Call::Write { len, .. } => u32::try_from(result) == Ok(len),
        _ => result >= 0,
    }
}

impl Shared {
    fn perform(&self, Job { key, calls: (first, second) }: Job) {
        let result = make(first);
        let then = second.map(|call| if is_whole(first, result) { make(call) } else { -libc::ECANCELED });
        // Together, so that the shard's thread is woken once.
        if let Some(result) = then {
            self.done.push((key, Part::Sync, result));
        }
        self.done.push((key, Part::Transfer, result));
        if self.sleep.must_ring()
            && let Err(error) = host::sys::add_event(self.bell.as_fd())
        {
            tracing::error!(%error, "cannot wake a shard's thread");
        }
    }

    /// The life of a worker.
    fn work(&self) {
        let mut jobs = self.jobs.lock();
        loop {
            if let Some(job) = jobs.waiting.pop_front() {
                drop(jobs);
                self.perform(job);
                jobs = self.jobs.lock();
                continue;
            }
            if jobs.is_over {
                return;
            }
            jobs.idle += 1;
            let waited = self.given.wait_for(&mut jobs, IDLE);
            jobs.idle -= 1;
            if waited.timed_out() && jobs.waiting.is_empty() {
                jobs.alive -= 1;
                return;
            }
        }
    }
}

impl Workers {
    pub fn new(name: String, processors: Vec<usize>) -> io::Result<Workers> {
        let shared = Arc::new(Shared {
            jobs: Mutex::default(),
            given: Condvar::new(),
            done: SegQueue::new(),
            sleep: Sleep::default(),
            bell: host::sys::event_counter()?,
        });
        Ok(Workers { shared, name, processors })
    }

    /// Becomes readable when something was done while the shard's thread slept.
    pub fn bell(&self) -> RawFd {
        self.shared.bell.as_raw_fd()
    }

    pub fn give(&self, key: usize, calls: Calls) {
        let mut jobs = self.shared.jobs.lock();
        jobs.waiting.push_back(Job { key, calls });
        if jobs.waiting.len() > jobs.idle && jobs.alive < THREADS_MAX {
            match self.start() {
                Ok(thread) => {
                    jobs.threads.retain(|thread| !thread.is_finished());
                    jobs.threads.push(thread);
                    jobs.alive += 1;
                }
                Err(error) if jobs.alive == 0 => {
                    tracing::warn!(%error, "cannot start a thread for files; the shard's own is held up by them");
                    let alone = jobs.waiting.pop_back();
                    drop(jobs);
                    alone.into_iter().for_each(|job| self.shared.perform(job));
                    return;
                }
                // The others will come to it.
                Err(_) => {}
            }
        }
        drop(jobs);
        self.shared.given.notify_one();
    }

    fn start(&self) -> io::Result<JoinHandle<()>> {
        let (shared, processors) = (Arc::clone(&self.shared), self.processors.clone());
        thread::Builder::new().name(self.name.clone()).spawn(move || {
            if let Err(error) = host::keep_this_thread_on(&processors) {
                tracing::debug!(%error, "a thread for files stays on its shard's processor");
            }
            shared.work();
        })
    }

    pub fn has_done(&self) -> bool {
        !self.shared.done.is_empty()
    }

    pub fn take_done(&self) -> Option<Done> {
        self.shared.done.pop()
    }

    /// From here on what is done rings the bell. False: something is done already, and the shard's thread must not sleep.
    pub fn fall_asleep(&self) -> bool {
        self.shared.sleep.fall_asleep(|| self.has_done())
    }

    pub fn wake_up(&self) {
        self.shared.sleep.wake_up();
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        let threads = {
            let mut jobs = self.shared.jobs.lock();
            jobs.is_over = true;
            mem::take(&mut jobs.threads)
        };
        self.shared.given.notify_all();
        for thread in threads {
            // It only makes system calls, which do not panic.
            let _ = thread.join();
        }
    }
}
