//! Threads beside a shard's own, for calls that block: changes of names, syncs of small files.
//!
//! Guards: the works of a [`Lane`] are done in the order in which they were given, also when nobody waits for them any more, and none
//! after [`Aside::end`]; a panic ends that one work alone. A lane's thread is started when it is first needed.

use std::cell::{Cell, RefCell};
use std::future;
use std::sync::mpsc::{SendError, Sender, channel};
use std::thread::{self, JoinHandle};

use corering_base::ids::ShardId;
use corering_base::pending::{Completer, pending};

use super::tasks::contain;
use crate::host::sys;
use crate::{Blocking, LocalFuture};

struct Job {
    work: Blocking,
    done: Completer<()>,
}

impl Job {
    fn perform(self, shard: ShardId) {
        contain(shard, "beside its core", self.work);
        self.done.complete(Ok(()));
    }
}

/// Which thread does a work.
#[derive(Clone, Copy)]
pub enum Lane {
    Usual,
    /// For what takes microseconds as a rule, and must not wait behind a sync.
    Brief,
}

type Worker = (Sender<Job>, JoinHandle<()>);

pub struct Aside {
    shard: ShardId,
    /// Where it may run; the shard's own thread, which starts it, may be pinned.
    processors: Vec<usize>,
    /// By [`Lane`].
    threads: RefCell<[Option<Worker>; 2]>,
    /// Nothing more is taken.
    ended: Cell<bool>,
}

impl Aside {
    pub fn new(shard: ShardId, processors: Vec<usize>) -> Aside {
        Aside { shard, processors, threads: RefCell::default(), ended: Cell::new(false) }
    }

    pub fn perform(&self, lane: Lane, work: Blocking) -> LocalFuture<'static, ()> {
        if self.ended.get() {
            return Box::pin(future::pending());
        }
        let (done, answer) = pending(None);
        if let Err(job) = self.send(lane, Job { work, done }) {
            // No thread is to be had; the core is held up instead.
            job.perform(self.shard);
        }
        Box::pin(async move {
            // What went wrong is said already.
            let _ = answer.await;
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
            if let Err(error) = sys::keep_this_thread_on(&processors) {
                tracing::debug!(%shard, %error, "a thread beside a shard stays on the shard's processor");
            }
            jobs.into_iter().for_each(|job| job.perform(shard));
        };
        match thread::Builder::new().name(format!("corering-{shard}-fs")).spawn(run) {
            Ok(handle) => Some((sender, handle)),
            Err(error) => {
                tracing::warn!(
                    %shard, %error,
                    "cannot start a thread for calls that block; the shard's own makes them. Is the limit on tasks too low (`pids.max`, `ulimit -u`)?"
                );
                None
            }
        }
    }

    /// Take nothing more; ready when all that was taken is done.
    pub fn finish(&self) -> LocalFuture<'static, ()> {
        let last = [Lane::Usual, Lane::Brief].map(|lane| {
            let is_used = self.threads.borrow()[lane as usize].is_some();
            is_used.then(|| self.perform(lane, Box::new(|| ())))
        });
        self.ended.set(true);
        Box::pin(async move {
            for last in last.into_iter().flatten() {
                last.await;
            }
        })
    }

    /// Take nothing more, and wait in this thread until all is done.
    pub fn end(&self) {
        self.ended.set(true);
        for (sender, handle) in self.threads.take().into_iter().flatten() {
            drop(sender);
            // It contains every panic.
            let _ = handle.join();
        }
    }
}

impl Drop for Aside {
    fn drop(&mut self) {
        self.end();
    }
}
