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

use super::aside::Aside;
use super::check;
use super::drivers::Drivers;
use super::executor::ShardExecutor;
use super::inbox::Inbox;
use super::leak;
use super::tasks::{Tasks, contain};
use super::weight::Weight;
use crate::host::sys;
use crate::rings::{Rings, Wish};
use crate::threads::{CallQueue, Turns};
use crate::uring::{BellOp, Disk, Op, Ring, SpareTime, Ways};
use crate::{ShardMain, ShardThread, TaskClass};

/// Effectively disables preemption, since the drivers do their own time slicing. glommio 0.9 loses
/// wakes if this timer fires after it has polled its events and before it has run the first task:
/// it then sleeps with runnable tasks.
const PREEMPT: Duration = Duration::from_secs(1 << 30);
/// glommio's rings carry only its own timers.
const GLOMMIO_RING_DEPTH: usize = 32;

/// A shard thread works for tens of microseconds and then waits. On busy processors, the kernel's
/// shortest time slice made durable writes from 50 clients 8 to 30 % faster.
const SLICE_NS: u64 = 100_000;

pub struct ThreadPlan {
    pub shard: ShardId,
    pub name: String,
    pub processor: Option<usize>,
    /// The processors that threads of this process may run on.
    pub processors: Vec<usize>,
    pub disk: Disk,
    pub rings: Arc<Rings>,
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
pub fn start_thread(plan: ThreadPlan, main: ShardMain) -> Result<Box<dyn ShardThread>> {
    let shard = plan.shard;
    let (start, started) = sync_channel(1);
    let handle = thread::Builder::new()
        .name(plan.name.clone())
        .spawn(move || {
            contain(shard, "and terminated its thread", || run(plan, main, &start));
        })
        .map_err(|e| check::no_thread(shard, &e))?;
    Ok(Box::new(Thread { shard, handle: Mutex::new(Some(handle)), started: Mutex::new(started) }))
}

fn run(mut plan: ThreadPlan, main: ShardMain, started: &SyncSender<Result<()>>) {
    if let Err(error) = sys::wish_for_slices_of(SLICE_NS) {
        tracing::debug!(%error, "cannot request short time slices from the scheduler");
    }
    // Threads spawned from this one inherit the signal mask.
    if let Err(error) = sys::take_errors_for_long_files() {
        tracing::debug!(%error, "cannot block SIGXFSZ; exceeding the file size limit will kill the process");
    }
    let parts = match pin(&plan).and_then(|()| make_parts(&mut plan)) {
        Ok(parts) => parts,
        Err(error) => {
            let _ = started.send(Err(error));
            return;
        }
    };
    if started.send(Ok(())).is_err() {
        return;
    }
    let Parts { inbox, ring, executor } = parts;
    match executor {
        None => take_turns(&plan, inbox, ring, main),
        Some(executor) => {
            let waker = executor.run(async {
                live(&plan, inbox, ring, main).await;
                leak::notifying_waker().await
            });
            let leaked = waker.as_ref().and_then(leak::leaked_event);
            drop(executor);
            drop(leaked);
        }
    }
}

fn pin(plan: &ThreadPlan) -> Result<()> {
    // Pin before allocating anything, so that the memory is NUMA-local.
    let Some(processor) = plan.processor else { return Ok(()) };
    sys::keep_this_thread_on(&[processor]).map_err(|e| Error::Unsupported {
        what: format!("cannot run shard {} on processor {processor}: {e}", plan.shard),
    })
}

struct Parts {
    inbox: Arc<Inbox>,
    ring: Ring,
    /// `None` if glommio cannot start.
    executor: Option<LocalExecutor>,
}

fn make_parts(plan: &mut ThreadPlan) -> Result<Parts> {
    let inbox = Arc::new(Inbox::new().map_err(|e| check::no_descriptor(&e))?);
    let ring = match plan.rings.wish() {
        Wish::Calls => Err(io::Error::other("disabled by CORERING_TEST_IO")),
        Wish::Best | Wish::OwnTurns => Ring::new(),
    };
    match ring {
        Ok(ring) => {
            let executor = if plan.rings.wish() == Wish::Best { make_executor(plan.shard, &ring) } else { None };
            plan.rings.got_one();
            Ok(Parts { inbox, ring, executor })
        }
        Err(refused) => {
            let name = format!("corering-{}-io", plan.shard);
            let queue = CallQueue::new(name, plan.processors.clone()).map_err(|e| check::no_descriptor(&e))?;
            plan.rings.got_none(&refused);
            plan.disk.is_written_by_calls();
            Ok(Parts { inbox, ring: Ring::of_calls(queue), executor: None })
        }
    }
}

/// glommio needs three more rings, and aborts or panics if a prerequisite is missing. So the
/// prerequisites are checked first.
fn make_executor(shard: ShardId, ring: &Ring) -> Option<LocalExecutor> {
    if !check::is_enough_locked_memory() || !ring.knows_usual_operations() || !check::has_room_for_threads() {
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
    match contain(shard, "while creating its executor", make)? {
        Ok(executor) => Some(executor),
        Err(error) => {
            tracing::debug!(%shard, %error, "cannot create a glommio executor");
            None
        }
    }
}

/// Creates the shard's executor and spawns its main task, which drops `on_exit` when it finishes.
fn begin<T: 'static>(
    plan: &ThreadPlan,
    inbox: Arc<Inbox>,
    ring: Ring,
    (spare, background): (Rc<SpareTime>, Rc<Weight>),
    main: ShardMain,
    end: OnDrop<T>,
) -> (Tasks, Rc<Aside>) {
    let tasks = Tasks::new(plan.shard, inbox);
    let aside = Rc::new(Aside::new(plan.shard, plan.processors.clone()));
    let executor = ShardExecutor {
        tasks: tasks.clone(),
        ring,
        disk: plan.disk.clone(),
        ways: Ways::new(spare),
        background,
        aside: Rc::clone(&aside),
    }
    .shared();
    let main = async move {
        // Dropped even if the main task panics.
        let _end = end;
        main(executor).await;
    };
    tasks.spawn(TaskClass::Foreground, Box::pin(main));
    (tasks, aside)
}

/// Runs the shard on glommio's executor, from the first task to the last.
async fn live(plan: &ThreadPlan, inbox: Arc<Inbox>, ring: Ring, main: ShardMain) {
    let bell = ring.start(Op::Bell(BellOp::new(inbox.bell())));
    let drivers = Drivers::new(plan.shard, Arc::clone(&inbox), ring.clone());
    let weight = Rc::new(Weight::default());
    let shares = Shares::Dynamic(Rc::clone(&weight) as Rc<dyn SharesManager>);
    let queue = glommio::executor().create_task_queue(shares, Latency::NotImportant, "background");
    let driver = Rc::clone(&drivers);
    let background = glommio::spawn_local_into(async move { driver.run_background().await }, queue)
        .expect("the queue was just made");
    // Yield so that the background driver starts waiting, and its time accounting starts too.
    glommio::executor().yield_task_queue_now().await;

    let end = OnDrop(Rc::clone(&drivers), Drivers::end);
    let (tasks, aside) = begin(plan, inbox, ring, (drivers.spare(), weight), main, end);
    drivers.run_foreground().await;

    tasks.end_all();
    aside.end();
    background.await;
    drop(bell);
}

/// Runs the shard without glommio.
fn take_turns(plan: &ThreadPlan, inbox: Arc<Inbox>, ring: Ring, main: ShardMain) {
    let bell = ring.start(Op::Bell(BellOp::new(inbox.bell())));
    let weight = Rc::new(Weight::default());
    let turns = Turns::new(plan.shard, Arc::clone(&inbox), ring.clone(), Rc::clone(&weight));
    let end = OnDrop(Rc::clone(&turns), Turns::end);
    let (tasks, aside) = begin(plan, inbox, ring, (turns.spare(), weight), main, end);
    turns.run();

    tasks.end_all();
    aside.end();
    drop(bell);
}

struct OnDrop<T>(Rc<T>, fn(&T));

impl<T> Drop for OnDrop<T> {
    fn drop(&mut self) {
        (self.1)(&self.0);
    }
}
