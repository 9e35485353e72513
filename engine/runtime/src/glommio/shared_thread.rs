//! One thread that runs several main tasks, each as if it had a thread of its own.
//!
//! Guards: once a main task has ended, none of the tasks that it has spawned runs again. `join`
//! returns when they are dropped and its blocking jobs are done.

use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Poll, Waker};
use std::time::Duration;

use corering_base::ids::ShardId;
use corering_base::mailbox::Mailbox;
use futures_lite::future::or;
use parking_lot::Mutex;
use slab::Slab;

use super::blocking_threads::{BlockingThreads, Lane};
use crate::host::allowed_processors;
use crate::net::Net;
use crate::{
    BlockingJob, CoreUsage, DurableWay, Executor, File, IoDone, IoOp, LocalFuture, ShardMain, ShardThread, TaskClass,
};

/// Where the blocking jobs of a main task run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BlockingJobs {
    /// In one queue with those of the others.
    Shared,
    /// On a thread of its own, so that the syncs of the others do not delay them.
    Separate,
}

/// See the module documentation.
#[derive(Default)]
pub struct SharedThread {
    mains: Mailbox<(ShardMain, Sender<()>)>,
}

impl SharedThread {
    pub fn start(&self, main: ShardMain) -> Box<dyn ShardThread> {
        let (running, ended) = channel();
        self.mains.send((main, running));
        Box::new(Handle(Mutex::new(ended)))
    }

    /// Runs the main tasks on this executor. Never returns.
    pub async fn serve(self: Arc<Self>, executor: Rc<dyn Executor>, jobs: BlockingJobs) {
        loop {
            let (main, running) = self.mains.receive().await;
            let own_threads = || BlockingThreads::new(ShardId(u16::MAX), allowed_processors().unwrap_or_default());
            let scope = EndOnDrop(Rc::new(Scope {
                parent: Rc::clone(&executor),
                running: RefCell::new(Some(running)),
                tasks: Rc::default(),
                blocking_threads: (jobs == BlockingJobs::Separate).then(own_threads),
                accepts_jobs: Cell::new(true),
            }));
            executor.spawn(TaskClass::Foreground, Box::pin(async move { main(Rc::clone(&scope.0) as _).await }));
        }
    }
}

/// Nothing is sent: the channel closes when the scope's last task is dropped.
struct Handle(Mutex<Receiver<()>>);

impl ShardThread for Handle {
    fn join(&self) {
        let _ = self.0.lock().recv();
    }
}

/// The executor of one main task.
struct Scope {
    parent: Rc<dyn Executor>,
    /// `None` once the main task has ended.
    running: RefCell<Option<Sender<()>>>,
    tasks: Rc<ScopeTasks>,
    blocking_threads: Option<BlockingThreads>,
    accepts_jobs: Cell<bool>,
}

#[derive(Default)]
struct ScopeTasks {
    wakers: RefCell<Slab<Waker>>,
    are_cancelled: Cell<bool>,
}

struct EndOnDrop(Rc<Scope>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        let (scope, running) = (Rc::clone(&self.0), self.0.running.take());
        scope.tasks.are_cancelled.set(true);
        scope.tasks.wakers.take().drain().for_each(Waker::wake);
        let finish = async move {
            scope.finish_off_core().await;
            drop(running);
        };
        self.0.parent.spawn(TaskClass::Foreground, Box::pin(finish));
    }
}

impl Scope {
    fn submit(&self, lane: Lane, work: BlockingJob) -> LocalFuture<'static, ()> {
        match (&self.blocking_threads, lane) {
            (Some(threads), _) => threads.submit(lane, work),
            (None, Lane::Normal) => self.parent.off_core(work),
            (None, Lane::Brief) => self.parent.briefly_off_core(work),
        }
    }
}

impl Executor for Scope {
    fn spawn(&self, class: TaskClass, task: LocalFuture<'static, ()>) {
        let (Some(running), tasks) = (self.running.borrow().clone(), Rc::clone(&self.tasks)) else { return };
        let scoped = async move {
            let key = poll_fn(|context| Poll::Ready(tasks.wakers.borrow_mut().insert(context.waker().clone()))).await;
            or(poll_fn(|_| if tasks.are_cancelled.get() { Poll::Ready(()) } else { Poll::Pending }), task).await;
            tasks.wakers.borrow_mut().try_remove(key);
            drop(running);
        };
        self.parent.spawn(class, Box::pin(scoped));
    }

    fn off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()> {
        if self.accepts_jobs.get() { self.submit(Lane::Normal, work) } else { Box::pin(pending()) }
    }

    fn briefly_off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()> {
        if self.accepts_jobs.get() { self.submit(Lane::Brief, work) } else { Box::pin(pending()) }
    }

    fn finish_off_core(&self) -> LocalFuture<'static, ()> {
        self.accepts_jobs.set(false);
        let [normal, brief] = [Lane::Normal, Lane::Brief].map(|lane| self.submit(lane, Box::new(|| ())));
        Box::pin(async move {
            normal.await;
            brief.await;
        })
    }

    fn sleep(&self, time: Duration) -> LocalFuture<'static, ()> {
        self.parent.sleep(time)
    }

    fn yield_now(&self) -> LocalFuture<'static, ()> {
        self.parent.yield_now()
    }

    fn weigh_background(&self, weight: Arc<AtomicU32>) {
        self.parent.weigh_background(weight);
    }

    fn io(&self, file: &Arc<dyn File>, op: IoOp) -> LocalFuture<'static, IoDone> {
        self.parent.io(file, op)
    }

    fn usage(&self) -> CoreUsage {
        self.parent.usage()
    }

    fn net(&self) -> Option<Net> {
        self.parent.net()
    }

    fn durable_way(&self, _len: usize, _waiting: usize) -> DurableWay {
        // A blocking write would stall the other main tasks.
        DurableWay::Ring
    }
}
