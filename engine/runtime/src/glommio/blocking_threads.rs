//! A shard's helper threads for blocking calls, such as directory operations and syncs of small
//! files.
//!
//! Guards: the jobs of a [`Lane`] run in submission order, even if their futures are dropped. None
//! runs after [`BlockingThreads::shut_down`]. A panic terminates only its own job. Each lane's
//! thread starts on first use.

use std::cell::{Cell, RefCell};
use std::future;
use std::sync::mpsc::{SendError, Sender, channel};
use std::thread::{self, JoinHandle};

use corering_base::ids::ShardId;
use corering_base::pending::{Completer, pending};

use super::tasks::catch_panic;
use crate::host::sys;
use crate::{BlockingJob, LocalFuture};

struct Job {
    work: BlockingJob,
    done: Completer<()>,
}

impl Job {
    fn run(self, shard: ShardId) {
        catch_panic(shard, "in an off-core job", self.work);
        self.done.complete(Ok(()));
    }
}

/// Selects the thread that runs a job.
#[derive(Clone, Copy)]
pub enum Lane {
    Normal,
    /// For jobs that usually take microseconds and must not queue behind a sync.
    Brief,
}

type Worker = (Sender<Job>, JoinHandle<()>);

pub struct BlockingThreads {
    shard: ShardId,
    /// The CPU affinity of the helper threads. The shard thread that starts them may be pinned.
    processors: Vec<usize>,
    /// Indexed by [`Lane`].
    threads: RefCell<[Option<Worker>; 2]>,
    /// Set once no more jobs are accepted.
    closed: Cell<bool>,
}

impl BlockingThreads {
    pub fn new(shard: ShardId, processors: Vec<usize>) -> BlockingThreads {
        BlockingThreads { shard, processors, threads: RefCell::default(), closed: Cell::new(false) }
    }

    pub fn submit(&self, lane: Lane, work: BlockingJob) -> LocalFuture<'static, ()> {
        if self.closed.get() {
            return Box::pin(future::pending());
        }
        let (done, completion) = pending(None);
        if let Err(job) = self.send(lane, Job { work, done }) {
            // No thread is available, so block the core instead.
            job.run(self.shard);
        }
        Box::pin(async move {
            // Any failure has already been logged.
            let _ = completion.await;
        })
    }

    fn send(&self, lane: Lane, job: Job) -> Result<(), Job> {
        let thread = &mut self.threads.borrow_mut()[lane as usize];
        if thread.is_none() {
            *thread = self.start();
        }
        match &*thread {
            Some((sender, _)) => sender.send(job).map_err(|SendError(job)| job),
            None => Err(job),
        }
    }

    fn start(&self) -> Option<Worker> {
        let (sender, jobs) = channel::<Job>();
        let (shard, processors) = (self.shard, self.processors.clone());
        let run = move || {
            if let Err(error) = sys::set_thread_affinity(&processors) {
                tracing::debug!(%shard, %error, "cannot set the CPU affinity of a helper thread; it stays on the shard's processor");
            }
            jobs.into_iter().for_each(|job| job.run(shard));
        };
        match thread::Builder::new().name(format!("corering-{shard}-fs")).spawn(crate::LogScope::inherit(run)) {
            Ok(handle) => Some((sender, handle)),
            Err(error) => {
                tracing::warn!(
                    %shard, %error,
                    "cannot start a thread for blocking calls; they will run on the shard thread. Check the task limit (`pids.max`, `ulimit -u`)"
                );
                None
            }
        }
    }

    /// Stops accepting jobs. Resolves when all accepted jobs are done.
    pub fn finish(&self) -> LocalFuture<'static, ()> {
        let last = [Lane::Normal, Lane::Brief].map(|lane| {
            let is_used = self.threads.borrow()[lane as usize].is_some();
            is_used.then(|| self.submit(lane, Box::new(|| ())))
        });
        self.closed.set(true);
        Box::pin(async move {
            for last in last.into_iter().flatten() {
                last.await;
            }
        })
    }

    /// Stops accepting jobs and blocks until all accepted jobs are done.
    pub fn shut_down(&self) {
        self.closed.set(true);
        for (sender, handle) in self.threads.take().into_iter().flatten() {
            drop(sender);
            // The thread catches every panic.
            let _ = handle.join();
        }
    }
}

impl Drop for BlockingThreads {
    fn drop(&mut self) {
        self.shut_down();
    }
}
