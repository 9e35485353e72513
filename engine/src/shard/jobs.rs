//! Background jobs that other threads start on a shard's thread, with access to its tables.
//!
//! Guards: every job gets a result. It is `Error::Closed` if the shard closed before the job
//! started, and a closing shard waits for the jobs that have started.

use std::collections::VecDeque;
use std::rc::Rc;

use corering_base::error::Result;
use corering_base::event::Event;
use corering_base::pending::{Completer, Pending, pending};
use corering_runtime::{LocalFuture, TaskClass};
use parking_lot::Mutex;

use super::background::ShardTasks;

type Job = (TaskClass, Box<dyn FnOnce(Rc<ShardTasks>) -> LocalFuture<'static, ()> + Send>);

/// The jobs that wait to be started on one shard.
pub(crate) struct JobQueue {
    /// `None` once the queue is closed.
    waiting: Mutex<Option<VecDeque<Job>>>,
    arrived: Event,
}

impl JobQueue {
    pub fn new() -> JobQueue {
        JobQueue { waiting: Mutex::new(Some(VecDeque::new())), arrived: Event::default() }
    }

    /// Runs `job` as a background task of the shard. Dropping the result does not cancel it.
    pub fn run<T: Send + 'static>(
        &self,
        job: impl AsyncFnOnce(&ShardTasks) -> Result<T> + Send + 'static,
    ) -> Pending<T> {
        let (completer, result) = pending(None);
        self.start(TaskClass::Background, completer, job);
        result
    }

    /// Like [`JobQueue::run`], as a task of any class.
    pub fn start<T: Send + 'static>(
        &self,
        class: TaskClass,
        completer: Completer<T>,
        job: impl AsyncFnOnce(&ShardTasks) -> Result<T> + Send + 'static,
    ) {
        let job: Job = (class, Box::new(move |tasks| Box::pin(async move { completer.complete(job(&tasks).await) })));
        if let Some(waiting) = &mut *self.waiting.lock() {
            waiting.push_back(job);
        }
        self.arrived.set();
    }

    /// Refuses further jobs. Dropping the result fails the jobs that have not started.
    pub(super) fn close(&self) -> impl Sized + use<> {
        self.waiting.lock().take()
    }

    pub fn is_closed(&self) -> bool {
        self.waiting.lock().is_none()
    }

    fn pop(&self) -> Option<Job> {
        self.waiting.lock().as_mut()?.pop_front()
    }
}

/// Starts the shard's jobs as they arrive.
pub(super) async fn start_jobs(tasks: Rc<ShardTasks>) {
    loop {
        tasks.handle.jobs.arrived.wait().await;
        while let Some((class, job)) = tasks.handle.jobs.pop() {
            tasks.running_jobs.set(tasks.running_jobs.get() + 1);
            let own = Rc::clone(&tasks);
            let counted = async move {
                job(Rc::clone(&own)).await;
                own.running_jobs.set(own.running_jobs.get() - 1);
            };
            tasks.executor.spawn(class, Box::pin(counted));
        }
    }
}

/// Waits for all results, even after an error, and returns them in order or the first error.
pub(crate) async fn join_all<T>(jobs: impl IntoIterator<Item = Pending<T>>) -> Result<Vec<T>> {
    let started: Vec<Pending<T>> = jobs.into_iter().collect();
    let mut results = Vec::with_capacity(started.len());
    for job in started {
        results.push(job.await);
    }
    results.into_iter().collect()
}
