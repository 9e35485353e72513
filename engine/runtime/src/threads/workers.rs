//! The worker thread pool that reads, writes and syncs files for one shard.
//!
//! Guards: every job completes exactly once. If no thread can be started, the job runs on the shard
//! thread and blocks it. The second request of a linked pair starts only if the first fully
//! succeeded. Dropping the pool joins its threads. An idle thread exits after a timeout.

#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, mem};

use crossbeam_queue::SegQueue;
use parking_lot::{Condvar, Mutex};

use super::sys::execute_request;
use crate::glommio::SleepFlag;
use crate::host;
use crate::uring::{LinkedRequests, Request, RequestPart};

/// Enough for a log write and its sync, a memtable flush, a compaction, and their reads. The
/// threads wait for the disk, not for CPU.
const THREADS_MAX: usize = 6;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The requests of one operation.
struct Job {
    key: usize,
    requests: LinkedRequests,
}

// SAFETY: its requests point into memory that the operation does not touch until completion.
unsafe impl Send for Job {}

/// An operation key, the request part, and its result.
pub type JobResult = (usize, RequestPart, i32);

#[derive(Default)]
struct Jobs {
    waiting: VecDeque<Job>,
    /// May include threads that have exited.
    threads: Vec<JoinHandle<()>>,
    alive: usize,
    /// Threads that wait for a job.
    idle: usize,
    is_stopped: bool,
}

struct PoolState {
    jobs: Mutex<Jobs>,
    job_available: Condvar,
    done: SegQueue<JobResult>,
    /// The sleep flag of the shard thread.
    sleep: SleepFlag,
    eventfd: OwnedFd,
}

pub struct Workers {
    shared: Arc<PoolState>,
    name: String,
    /// The CPU affinity of the workers. The shard thread that starts them may be pinned.
    processors: Vec<usize>,
}

/// Whether the request succeeded without a short write.
fn fully_succeeded(request: Request, result: i32) -> bool {
    match request {
        Request::Write { len, .. } => u32::try_from(result) == Ok(len),
        _ => result >= 0,
    }
}

impl PoolState {
    fn perform(&self, Job { key, requests: (first, second) }: Job) {
        let result = execute_request(first);
        let second_result = second
            .map(|request| if fully_succeeded(first, result) { execute_request(request) } else { -libc::ECANCELED });
        // Push both results before notifying, so that the shard thread is woken once.
        if let Some(result) = second_result {
            self.done.push((key, RequestPart::Sync, result));
        }
        self.done.push((key, RequestPart::Transfer, result));
        if self.sleep.must_notify()
            && let Err(error) = host::sys::signal_eventfd(self.eventfd.as_fd())
        {
            tracing::error!(%error, "cannot wake a shard's thread");
        }
    }

    /// The main loop of a worker.
    fn work(&self) {
        let mut jobs = self.jobs.lock();
        loop {
            if let Some(job) = jobs.waiting.pop_front() {
                drop(jobs);
                self.perform(job);
                jobs = self.jobs.lock();
                continue;
            }
            if jobs.is_stopped {
                return;
            }
            jobs.idle += 1;
            let waited = self.job_available.wait_for(&mut jobs, IDLE_TIMEOUT);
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
        let shared = Arc::new(PoolState {
            jobs: Mutex::default(),
            job_available: Condvar::new(),
            done: SegQueue::new(),
            sleep: SleepFlag::default(),
            eventfd: host::sys::create_eventfd()?,
        });
        Ok(Workers { shared, name, processors })
    }

    /// Becomes readable when a job completes while the shard thread is asleep.
    pub fn eventfd(&self) -> RawFd {
        self.shared.eventfd.as_raw_fd()
    }

    pub fn submit(&self, key: usize, requests: LinkedRequests) {
        let mut jobs = self.shared.jobs.lock();
        jobs.waiting.push_back(Job { key, requests });
        if jobs.waiting.len() > jobs.idle && jobs.alive < THREADS_MAX {
            match self.start() {
                Ok(thread) => {
                    jobs.threads.retain(|thread| !thread.is_finished());
                    jobs.threads.push(thread);
                    jobs.alive += 1;
                }
                Err(error) if jobs.alive == 0 => {
                    tracing::warn!(%error, "cannot start a file I/O thread; file I/O will block the shard thread");
                    let own_job = jobs.waiting.pop_back();
                    drop(jobs);
                    own_job.into_iter().for_each(|job| self.shared.perform(job));
                    return;
                }
                // An existing worker will run the job.
                Err(_) => {}
            }
        }
        drop(jobs);
        self.shared.job_available.notify_one();
    }

    fn start(&self) -> io::Result<JoinHandle<()>> {
        let (shared, processors) = (Arc::clone(&self.shared), self.processors.clone());
        thread::Builder::new().name(self.name.clone()).spawn(crate::LogScope::inherit(move || {
            if let Err(error) = host::set_thread_affinity(&processors) {
                tracing::debug!(%error, "cannot set the CPU affinity of a file I/O thread; it stays on its shard's processor");
            }
            shared.work();
        }))
    }

    pub fn has_completions(&self) -> bool {
        !self.shared.done.is_empty()
    }

    pub fn pop_completion(&self) -> Option<JobResult> {
        self.shared.done.pop()
    }

    /// From now on completions signal the eventfd. Returns false if one is already pending: the
    /// shard thread must not sleep.
    pub fn prepare_to_sleep(&self) -> bool {
        self.shared.sleep.prepare_to_sleep(|| self.has_completions())
    }

    pub fn mark_awake(&self) {
        self.shared.sleep.mark_awake();
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        let threads = {
            let mut jobs = self.shared.jobs.lock();
            jobs.is_stopped = true;
            mem::take(&mut jobs.threads)
        };
        self.shared.job_available.notify_all();
        for thread in threads {
            // It only makes system calls, which do not panic.
            let _ = thread.join();
        }
    }
}
