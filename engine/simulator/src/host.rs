//! The simulated host behind the runtime traits: clock, randomness, timers, executors and shard
//! threads.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::ShardId;
use corering_base::pending::{Completer, pending};
use corering_runtime::{
    BlockingJob, Clock, DurableWay, Executor, File, Fs, Host, IoDone, IoOp, LocalFuture, ShardMain, ShardThread,
    TaskClass,
};

use super::core::Core;
use super::file::{SimFile, Transfer};
use super::fs::SimFs;
use super::state::{EventKey, Lane, ShardRecord, ShardStart, SharedState, SimEvent};

pub(super) struct SimHost {
    pub shared: Arc<SharedState>,
    pub epoch: u64,
    /// The engine's directory on the simulated disk.
    pub root_dir: PathBuf,
}

struct SimClock {
    shared: Arc<SharedState>,
}

/// Milliseconds since 1970 at the start of a simulation.
const START_WALL_MS: u64 = 1_700_000_000_000;

impl Clock for SimClock {
    fn monotonic_ns(&self) -> u64 {
        self.shared.lock().now
    }

    fn boot_ns(&self) -> u64 {
        let state = self.shared.lock();
        state.now + state.suspended_ns
    }

    fn wall_ms(&self) -> u64 {
        let state = self.shared.lock();
        (START_WALL_MS + state.now / 1_000_000).saturating_add_signed(state.wall_offset_ms)
    }

    fn pause(&self, _: Duration) {
        panic!("a task must not block its thread");
    }
}

impl Host for SimHost {
    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(SimClock { shared: Arc::clone(&self.shared) })
    }

    fn random_u64(&self) -> u64 {
        self.shared.lock().rng_host.next_u64()
    }

    fn boot(&self) -> u64 {
        self.shared.lock().disk.boot
    }

    fn processors(&self) -> Vec<usize> {
        (0..self.shared.lock().config.processors).collect()
    }

    fn fs(&self) -> Arc<dyn Fs> {
        Arc::new(SimFs { shared: Arc::clone(&self.shared), epoch: self.epoch, root_dir: self.root_dir.clone() })
    }

    fn fs_at(&self, dir: &Path) -> Result<Arc<dyn Fs>> {
        let disk = SimFs { shared: Arc::clone(&self.shared), epoch: self.epoch, root_dir: PathBuf::new() };
        let create_error = |error| Error::io("create", dir, error);
        if !disk.exists(dir).map_err(create_error)? {
            disk.create_dir(dir).map_err(create_error)?;
            disk.sync_dir(dir.parent().unwrap_or(Path::new(""))).map_err(create_error)?;
        }
        Ok(Arc::new(SimFs { root_dir: dir.to_path_buf(), ..disk }))
    }

    fn start_shard(&self, shard: ShardId, processor: Option<usize>, main: ShardMain) -> Result<Box<dyn ShardThread>> {
        let mut state = self.shared.lock();
        if state.is_dead(self.epoch) {
            return Err(Error::Closed);
        }
        if let Some(processor) = processor
            && processor >= state.config.processors
        {
            return Err(Error::Unsupported { what: format!("there is no processor {processor}") });
        }
        let index = state.shards.len();
        let lane = state.new_lane();
        let name = Arc::from(format!("shard {shard}").as_str());
        state.shards.push(ShardRecord { name, lane, ended: false, waiting: Vec::new() });
        state.starts.push(ShardStart { index, main });
        drop(state);
        Ok(Box::new(SimThread { shared: Arc::clone(&self.shared), epoch: self.epoch, index }))
    }
}

struct SimThread {
    shared: Arc<SharedState>,
    epoch: u64,
    index: usize,
}

impl ShardThread for SimThread {
    /// Outside a task, runs the simulation until the shard has exited. Inside a task it cannot wait
    /// and returns immediately.
    fn join(&self) {
        let ended = |shared: &SharedState| {
            let state = shared.lock();
            state.is_dead(self.epoch) || state.shards[self.index].ended
        };
        if !ended(&self.shared) {
            super::core::drive(self.shared.id, &mut || ended(&self.shared));
        }
    }
}

/// Resolves when every shard started in this epoch has exited.
pub(super) struct ShardsEnded {
    pub shared: Arc<SharedState>,
    pub epoch: u64,
}

impl Future for ShardsEnded {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.shared.lock();
        if state.is_dead(self.epoch) {
            return Poll::Pending;
        }
        match state.shards.iter_mut().find(|shard| !shard.ended) {
            None => Poll::Ready(()),
            Some(shard) => {
                shard.waiting.push(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// The executor for the tasks of one shard or of a harness.
pub(super) struct SimExecutor {
    pub shared: Arc<SharedState>,
    pub core: Weak<Core>,
    pub epoch: u64,
    pub lane: Option<Lane>,
    pub shard: Option<usize>,
    pub name: Arc<str>,
    pub blocking_jobs: Rc<BlockingJobQueue>,
}

impl Executor for SimExecutor {
    fn spawn(&self, class: TaskClass, task: LocalFuture<'static, ()>) {
        let Some(core) = self.core.upgrade() else { return };
        let dead = self.shared.lock().is_dead(self.epoch);
        if !dead {
            core.add_task(&self.name, self.lane, class, self.shard, task);
        }
    }

    fn sleep(&self, time: Duration) -> LocalFuture<'static, ()> {
        let ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let at = self.shared.lock().now.saturating_add(ns);
        Box::pin(Sleep { shared: Arc::clone(&self.shared), epoch: self.epoch, at, key: None, waker: None })
    }

    fn yield_now(&self) -> LocalFuture<'static, ()> {
        Box::pin(Yield { yielded: false })
    }

    fn io(&self, file: &Arc<dyn File>, op: IoOp) -> LocalFuture<'static, IoDone> {
        let file = file.as_any().downcast_ref::<SimFile>().expect("a file of this simulation");
        assert_eq!(file.shared.id, self.shared.id, "a file of this simulation");
        let epoch = if file.epoch == self.epoch { self.epoch } else { 0 };
        Box::pin(Transfer::new(&self.shared, epoch, file.share(), op))
    }

    fn off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()> {
        let dead = self.shared.lock().is_dead(self.epoch);
        match self.core.upgrade().filter(|_| !dead && !self.blocking_jobs.ended.get()) {
            Some(core) => self.blocking_jobs.submit(self, &core, work),
            None => Box::pin(std::future::pending()),
        }
    }

    fn finish_off_core(&self) -> LocalFuture<'static, ()> {
        let last = if self.blocking_jobs.running.get() {
            self.off_core(Box::new(|| ()))
        } else {
            Box::pin(std::future::ready(()))
        };
        self.blocking_jobs.ended.set(true);
        last
    }

    fn durable_way(&self, _len: usize, _waiting: usize) -> DurableWay {
        let mut state = self.shared.lock();
        let fixed = state.config.durable_way;
        fixed.unwrap_or_else(|| *state.rng_host.pick(&[DurableWay::Ring, DurableWay::Blocking]))
    }
}

/// A shard's off-core jobs, which run sequentially on their own simulated thread.
#[derive(Default)]
pub(super) struct BlockingJobQueue {
    jobs: RefCell<VecDeque<(BlockingJob, Completer<()>)>>,
    running: Cell<bool>,
    ended: Cell<bool>,
}

impl BlockingJobQueue {
    fn submit(
        self: &Rc<BlockingJobQueue>,
        executor: &SimExecutor,
        core: &Core,
        work: BlockingJob,
    ) -> LocalFuture<'static, ()> {
        let (completer, done) = pending(None);
        self.jobs.borrow_mut().push_back((work, completer));
        if !self.running.replace(true) {
            let blocking_jobs = Rc::clone(self);
            let run = async move {
                loop {
                    let job = blocking_jobs.jobs.borrow_mut().pop_front();
                    let Some((work, completer)) = job else { break };
                    work();
                    completer.complete(Ok(()));
                    Yield { yielded: false }.await;
                }
                blocking_jobs.running.set(false);
            };
            let name = format!("{} off its core", executor.name);
            core.add_task(&name, None, TaskClass::Foreground, executor.shard, Box::pin(run));
        }
        Box::pin(async move {
            if done.await.is_err() {
                // The job will never run, because this epoch has ended.
                std::future::pending().await
            }
        })
    }
}

struct Sleep {
    shared: Arc<SharedState>,
    epoch: u64,
    at: u64,
    key: Option<EventKey>,
    /// The waker that the scheduled timer has.
    waker: Option<Waker>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let shared = Arc::clone(&self.shared);
        let mut state = shared.lock();
        if state.is_dead(self.epoch) {
            return Poll::Pending;
        }
        if state.now >= self.at {
            return Poll::Ready(());
        }
        if self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            return Poll::Pending;
        }
        let timer = SimEvent::Timer(cx.waker().clone());
        let replaced = match self.key {
            Some(key) => state.events.insert(key, timer),
            None => {
                self.key = Some(state.schedule(self.at, timer));
                None
            }
        };
        drop(state);
        // Not under the lock: a waker may own futures, whose destructors take it.
        drop(replaced);
        self.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            let timer = self.shared.lock().events.remove(&key);
            drop(timer);
        }
    }
}

struct Yield {
    yielded: bool,
}

impl Future for Yield {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if std::mem::replace(&mut self.yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// An executor for tasks outside any shard. Each task runs on its own simulated thread.
pub(super) fn external_executor(shared: &Arc<SharedState>, core: &Rc<Core>, epoch: u64, name: &str) -> SimExecutor {
    SimExecutor {
        shared: Arc::clone(shared),
        core: Rc::downgrade(core),
        epoch,
        lane: None,
        shard: None,
        name: Arc::from(name),
        blocking_jobs: Rc::default(),
    }
}
