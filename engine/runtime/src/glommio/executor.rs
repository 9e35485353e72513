//! The [`Executor`] implementation for a shard thread.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use super::blocking_threads::{BlockingThreads, Lane};
use super::tasks::Tasks;
use super::weight::BackgroundWeight;
use crate::host::sys;
use crate::net::Net;
use crate::uring::{DiskProfile, FileOp, Op, Reactor, TimerOp, WriteModeChooser};
use crate::{BlockingJob, CoreUsage, DurableWay, Executor, File, IoDone, IoOp, LocalFuture, TaskClass};

const READ_CHECK_INTERVAL: Duration = Duration::from_millis(200);

pub struct ShardExecutor {
    pub tasks: Tasks,
    pub reactor: Reactor,
    pub disk: DiskProfile,
    pub write_mode: WriteModeChooser,
    pub background: Rc<BackgroundWeight>,
    pub blocking_threads: Rc<BlockingThreads>,
    pub is_checking_reads: Rc<Cell<bool>>,
}

impl ShardExecutor {
    pub fn into_shared(self) -> Rc<dyn Executor> {
        Rc::new(self)
    }

    /// Counts slow reads as [pending](crate::PendingReads), until none is in flight. A read that counted
    /// from its start would seem to hang whenever the thread is too busy to reap it.
    fn start_checking_reads(&self) {
        let (reactor, is_checking) = (self.reactor.clone(), Rc::clone(&self.is_checking_reads));
        let check = async move {
            while is_checking.get() {
                reactor.start(Op::Timer(TimerOp::new(READ_CHECK_INTERVAL))).await;
                is_checking.set(reactor.check_reads());
            }
        };
        self.spawn(TaskClass::Foreground, Box::pin(check));
    }
}

impl Executor for ShardExecutor {
    fn spawn(&self, class: TaskClass, task: LocalFuture<'static, ()>) {
        self.tasks.spawn(class, task);
    }

    fn sleep(&self, time: Duration) -> LocalFuture<'static, ()> {
        // glommio's timers are unsuitable: it checks them only when it has nothing to run.
        let handle = self.reactor.start(Op::Timer(TimerOp::new(time)));
        Box::pin(async move {
            handle.await;
        })
    }

    fn yield_now(&self) -> LocalFuture<'static, ()> {
        Box::pin(futures_lite::future::yield_now())
    }

    fn weigh_background(&self, weight: Arc<AtomicU32>) {
        self.background.add_source(weight);
    }

    fn io(&self, file: &Arc<dyn File>, op: IoOp) -> LocalFuture<'static, IoDone> {
        match FileOp::new(file, op, self.disk.ring_sync()) {
            Ok(op) => {
                if op.is_unfinished_read() && !self.is_checking_reads.replace(true) {
                    self.start_checking_reads();
                }
                let handle = self.reactor.start(Op::File(op));
                Box::pin(async move {
                    match handle.await {
                        Op::File(op) => op.into_done(),
                        _ => unreachable!("an operation keeps its kind"),
                    }
                })
            }
            Err(done) => Box::pin(std::future::ready(done)),
        }
    }

    fn off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()> {
        self.blocking_threads.submit(Lane::Normal, work)
    }

    fn briefly_off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()> {
        self.blocking_threads.submit(Lane::Brief, work)
    }

    fn finish_off_core(&self) -> LocalFuture<'static, ()> {
        self.blocking_threads.finish()
    }

    fn usage(&self) -> CoreUsage {
        sys::thread_usage()
    }

    fn net(&self) -> Option<Net> {
        Some(Net::new(self.reactor.clone()))
    }

    fn durable_way(&self, len: usize, waiting: usize) -> DurableWay {
        self.write_mode.choose(len, waiting)
    }

    fn durable_took(&self, way: DurableWay, len: usize, ns: u64) {
        self.write_mode.record_latency(way, len, ns);
    }
}
