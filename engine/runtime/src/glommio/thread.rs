//! The lifecycle of a shard thread.
//!
//! Guards: the caller learns promptly whether the thread started. `join` returns once the thread
//! has exited, for whatever reason.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::ShardId;
use glommio::{Latency, LocalExecutor, LocalExecutorBuilder, Placement, Shares, SharesManager};
use parking_lot::Mutex;

use super::blocking_threads::BlockingThreads;
use super::check;
use super::drivers::Drivers;
use super::executor::ShardExecutor;
use super::leak;
use super::run_queue::RunQueue;
use super::tasks::{Tasks, catch_panic};
use super::weight::BackgroundWeight;
use crate::host::sys;
use crate::io_backend::{BackendChoice, BackendTracker};
use crate::threads::{FallbackScheduler, SyscallQueue};
use crate::uring::{DiskProfile, IdleTime, Op, Reactor, WakeupOp, WriteModeChooser};
use crate::{LogScope, ShardMain, ShardThread, TaskClass};

/// Effectively disables preemption, since the drivers do their own time slicing. glommio 0.9 loses
/// wakes if this timer fires after it has polled its events and before it has run the first task:
/// it then sleeps with runnable tasks.
const PREEMPT: Duration = Duration::from_secs(1 << 30);
/// glommio's rings carry only its own timers.
const GLOMMIO_RING_DEPTH: usize = 32;

/// A shard thread works for tens of microseconds and then waits. On busy processors, the kernel's
/// shortest time slice made durable writes from 50 clients 8 to 30 % faster.
const SLICE_NS: u64 = 100_000;

pub struct ThreadConfig {
    pub shard: ShardId,
    pub name: String,
    pub processor: Option<usize>,
    /// The processors that threads of this process may run on.
    pub processors: Vec<usize>,
    pub disk: DiskProfile,
    pub backends: Arc<BackendTracker>,
}

struct Thread {
    shard: ShardId,
    handle: Mutex<Option<JoinHandle<()>>>,
    /// Delivers the startup result once.
    started: Mutex<Receiver<Result<()>>>,
}

impl ShardThread for Thread {
    fn started(&self) -> Result<()> {
        let ended =
            |_| Error::Unsupported { what: format!("the thread of shard {} exited during startup", self.shard) };
        self.started.lock().recv().map_err(ended)?
    }

    fn join(&self) {
        // Held while joining, so that a second caller waits too.
        let mut handle = self.handle.lock();
        if let Some(handle) = handle.take()
            && handle.join().is_err()
        {
            tracing::error!("a shard thread panicked");
        }
    }
}

/// Starts a thread that creates its executor and runs `main` on it.
pub fn start_thread(config: ThreadConfig, main: ShardMain) -> Result<Box<dyn ShardThread>> {
    let shard = config.shard;
    let (start, started) = sync_channel(1);
    let handle = thread::Builder::new()
        .name(config.name.clone())
        .spawn(LogScope::inherit(move || {
            catch_panic(shard, "and terminated its thread", || run(config, main, &start));
        }))
        .map_err(|e| check::thread_spawn_error(shard, &e))?;
    Ok(Box::new(Thread { shard, handle: Mutex::new(Some(handle)), started: Mutex::new(started) }))
}

fn run(mut config: ThreadConfig, main: ShardMain, started: &SyncSender<Result<()>>) {
    if let Err(error) = sys::request_time_slice(SLICE_NS) {
        tracing::debug!(%error, "cannot request short time slices from the scheduler");
    }
    // Threads spawned from this one inherit the signal mask.
    if let Err(error) = sys::block_sigxfsz() {
        tracing::debug!(%error, "cannot block SIGXFSZ; exceeding the file size limit will kill the process");
    }
    let resources = match pin(&config).and_then(|()| create_resources(&mut config)) {
        Ok(resources) => resources,
        Err(error) => {
            let _ = started.send(Err(error));
            return;
        }
    };
    if started.send(Ok(())).is_err() {
        return;
    }
    let ThreadResources { run_queue, reactor, executor } = resources;
    match executor {
        None => run_without_glommio(&config, run_queue, reactor, main),
        Some(executor) => {
            let waker = executor.run(async {
                run_on_glommio(&config, run_queue, reactor, main).await;
                leak::notifying_waker().await
            });
            let leaked = waker.as_ref().and_then(leak::find_leaked_eventfd);
            drop(executor);
            drop(leaked);
        }
    }
}

fn pin(config: &ThreadConfig) -> Result<()> {
    // Pin before allocating anything, so that the memory is NUMA-local.
    let Some(processor) = config.processor else { return Ok(()) };
    sys::set_thread_affinity(&[processor]).map_err(|e| Error::Unsupported {
        what: format!("cannot run shard {} on processor {processor}: {e}", config.shard),
    })
}

struct ThreadResources {
    run_queue: Arc<RunQueue>,
    reactor: Reactor,
    /// `None` if glommio cannot start.
    executor: Option<LocalExecutor>,
}

fn create_resources(config: &mut ThreadConfig) -> Result<ThreadResources> {
    let run_queue = Arc::new(RunQueue::new().map_err(|e| check::descriptor_error(&e))?);
    let reactor = match config.backends.choice() {
        BackendChoice::Syscalls => Err(io::Error::other("disabled by CORERING_TEST_IO")),
        BackendChoice::Best | BackendChoice::UringWithoutGlommio => Reactor::new(),
    };
    match reactor {
        Ok(reactor) => {
            let executor = if config.backends.choice() == BackendChoice::Best {
                make_executor(config.shard, &reactor)
            } else {
                None
            };
            config.backends.record_uring();
            Ok(ThreadResources { run_queue, reactor, executor })
        }
        Err(setup_error) => {
            let name = format!("corering-{}-io", config.shard);
            let queue = SyscallQueue::new(name, config.processors.clone()).map_err(|e| check::descriptor_error(&e))?;
            config.backends.record_fallback(&setup_error);
            config.disk.use_syscall_backend();
            Ok(ThreadResources { run_queue, reactor: Reactor::with_syscalls(queue), executor: None })
        }
    }
}

/// glommio needs three more rings, and aborts or panics if a prerequisite is missing. So the
/// prerequisites are checked first.
fn make_executor(shard: ShardId, reactor: &Reactor) -> Option<LocalExecutor> {
    if !check::has_enough_locked_memory() || !reactor.supports_common_opcodes() || !check::can_spawn_threads() {
        return None;
    }
    // Avoid glommio's own pinning: it reads the CPU topology, which containers may hide.
    let make = || {
        LocalExecutorBuilder::new(Placement::Unbound)
            .ring_depth(GLOMMIO_RING_DEPTH)
            .io_memory(0)
            .preempt_timer(PREEMPT)
            .make()
    };
    match catch_panic(shard, "while creating its executor", make)? {
        Ok(executor) => Some(executor),
        Err(error) => {
            tracing::debug!(%shard, %error, "cannot create a glommio executor");
            None
        }
    }
}

/// Creates the shard's executor and spawns its main task, which drops `on_exit` when it finishes.
fn spawn_main_task<T: 'static>(
    config: &ThreadConfig,
    run_queue: Arc<RunQueue>,
    reactor: Reactor,
    (idle_time, background): (Rc<IdleTime>, Rc<BackgroundWeight>),
    main: ShardMain,
    on_exit: OnDrop<T>,
) -> (Tasks, Rc<BlockingThreads>) {
    let tasks = Tasks::new(config.shard, run_queue);
    let blocking_threads = Rc::new(BlockingThreads::new(config.shard, config.processors.clone()));
    let executor = ShardExecutor {
        tasks: tasks.clone(),
        reactor,
        disk: config.disk.clone(),
        write_mode: WriteModeChooser::new(idle_time),
        background,
        blocking_threads: Rc::clone(&blocking_threads),
        is_checking_reads: Rc::default(),
    }
    .into_shared();
    let main = async move {
        // Dropped even if the main task panics.
        let _on_exit = on_exit;
        main(executor).await;
    };
    tasks.spawn(TaskClass::Foreground, Box::pin(main));
    (tasks, blocking_threads)
}

/// Runs the shard on glommio's executor, from the first task to the last.
async fn run_on_glommio(config: &ThreadConfig, run_queue: Arc<RunQueue>, reactor: Reactor, main: ShardMain) {
    let wakeup_read = reactor.start(Op::Wakeup(WakeupOp::new(run_queue.eventfd())));
    let drivers = Drivers::new(config.shard, Arc::clone(&run_queue), reactor.clone());
    let weight = Rc::new(BackgroundWeight::default());
    let shares = Shares::Dynamic(Rc::clone(&weight) as Rc<dyn SharesManager>);
    let queue = glommio::executor().create_task_queue(shares, Latency::NotImportant, "background");
    let driver = Rc::clone(&drivers);
    let background = glommio::spawn_local_into(async move { driver.run_background().await }, queue)
        .expect("the queue was just made");
    // Yield so that the background driver starts waiting, and its time accounting starts too.
    glommio::executor().yield_task_queue_now().await;

    let on_exit = OnDrop(Rc::clone(&drivers), Drivers::stop);
    let (tasks, blocking_threads) =
        spawn_main_task(config, run_queue, reactor, (drivers.idle_time(), weight), main, on_exit);
    drivers.run_foreground().await;

    tasks.cancel_all();
    blocking_threads.shut_down();
    background.await;
    drop(wakeup_read);
}

/// Runs the shard without glommio.
fn run_without_glommio(config: &ThreadConfig, run_queue: Arc<RunQueue>, reactor: Reactor, main: ShardMain) {
    let wakeup_read = reactor.start(Op::Wakeup(WakeupOp::new(run_queue.eventfd())));
    let weight = Rc::new(BackgroundWeight::default());
    let scheduler = FallbackScheduler::new(config.shard, Arc::clone(&run_queue), reactor.clone(), Rc::clone(&weight));
    let on_exit = OnDrop(Rc::clone(&scheduler), FallbackScheduler::stop);
    let (tasks, blocking_threads) =
        spawn_main_task(config, run_queue, reactor, (scheduler.idle_time(), weight), main, on_exit);
    scheduler.run();

    tasks.cancel_all();
    blocking_threads.shut_down();
    drop(wakeup_read);
}

struct OnDrop<T>(Rc<T>, fn(&T));

impl<T> Drop for OnDrop<T> {
    fn drop(&mut self) {
        (self.1)(&self.0);
    }
}
