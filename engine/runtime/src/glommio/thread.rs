//! The life of a shard's thread.
//!
//! Guards: the caller learns at once whether it started; `join` returns when it has ended, however that came about.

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

/// Never, so to speak. The drivers share out the time themselves, and glommio 0.9 loses wakes when this timer fires after
/// it has looked at its events and before it has run the first task: it then goes to sleep with tasks to run.
const PREEMPT: Duration = Duration::from_secs(1 << 30);
/// glommio's rings carry nothing but its own timers.
const GLOMMIO_RING_DEPTH: usize = 32;

/// A shard's thread works for some ten microseconds and waits. On busy processors, 50 clients' durable writes went 8 to 30 %
/// faster with the shortest slice that the kernel gives.
const SLICE_NS: u64 = 100_000;

pub struct ThreadPlan {
    pub shard: ShardId,
    pub name: String,
    pub processor: Option<usize>,
    /// Where threads of this process may run.
    pub processors: Vec<usize>,
    pub disk: Disk,
    pub rings: Arc<Rings>,
}

struct Thread {
    shard: ShardId,
    handle: Mutex<Option<JoinHandle<()>>>,
    /// Says once how the start went.
    started: Mutex<Receiver<Result<()>>>,
}

impl ShardThread for Thread {
    fn started(&self) -> Result<()> {
        let ended =
            |_| Error::Unsupported { what: format!("the thread of shard {} ended before it had started", self.shard) };
        self.started.lock().recv().map_err(ended)?
    }

    fn join(&self) {
        // Held while joining, so that a second caller waits too.
        let mut handle = self.handle.lock();
        if let Some(handle) = handle.take()
            && handle.join().is_err()
        {
            tracing::error!("a shard's thread ended by a panic");
        }
    }
}

/// Start a thread that makes its executor and runs `main` on it.
pub fn start_thread(plan: ThreadPlan, main: ShardMain) -> Result<Box<dyn ShardThread>> {
    let shard = plan.shard;
    let (start, started) = sync_channel(1);
    let handle = thread::Builder::new()
        .name(plan.name.clone())
        .spawn(move || {
            contain(shard, "and took its thread with it", || run(plan, main, &start));
        })
        .map_err(|e| check::no_thread(shard, &e))?;
    Ok(Box::new(Thread { shard, handle: Mutex::new(Some(handle)), started: Mutex::new(started) }))
}

fn run(mut plan: ThreadPlan, main: ShardMain, started: &SyncSender<Result<()>>) {
    if let Err(error) = sys::wish_for_slices_of(SLICE_NS) {
        tracing::debug!(%error, "the scheduler does not take the wish for short slices");
    }
    // Those that it starts inherit it.
    if let Err(error) = sys::take_errors_for_long_files() {
        tracing::debug!(%error, "a file that grows too long ends the process");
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
    // Before anything is allocated, so that its memory is near.
    let Some(processor) = plan.processor else { return Ok(()) };
    sys::keep_this_thread_on(&[processor]).map_err(|e| Error::Unsupported {
        what: format!("cannot run shard {} on processor {processor}: {e}", plan.shard),
    })
}

struct Parts {
    inbox: Arc<Inbox>,
    ring: Ring,
    /// None where glommio cannot start.
    executor: Option<LocalExecutor>,
}

fn make_parts(plan: &mut ThreadPlan) -> Result<Parts> {
    let inbox = Arc::new(Inbox::new().map_err(|e| check::no_descriptor(&e))?);
    let ring = match plan.rings.wish() {
        Wish::Calls => Err(io::Error::other("asked for by CORERING_TEST_IO")),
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

/// glommio wants three more rings, and ends the process or panics where it misses something: it is asked only when that is there.
fn make_executor(shard: ShardId, ring: &Ring) -> Option<LocalExecutor> {
    if !check::is_enough_locked_memory() || !ring.knows_usual_operations() || !check::has_room_for_threads() {
        return None;
    }
    // Not glommio's own pinning: it wants to read the machine's topology, which containers may hide.
    let make = || {
        LocalExecutorBuilder::new(Placement::Unbound)
            .ring_depth(GLOMMIO_RING_DEPTH)
            .io_memory(0)
            .preempt_timer(PREEMPT)
            .make()
    };
    match contain(shard, "while its executor was made", make)? {
        Ok(executor) => Some(executor),
        Err(error) => {
            tracing::debug!(%shard, %error, "no executor of glommio's here");
            None
        }
    }
}

/// Makes the executor that a shard's tasks see, and its main task, at the end of which `end` is dropped.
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
        // Also when the main task panics.
        let _end = end;
        main(executor).await;
    };
    tasks.spawn(TaskClass::Foreground, Box::pin(main));
    (tasks, aside)
}

/// What runs on glommio's executor, from the first task to the last.
async fn live(plan: &ThreadPlan, inbox: Arc<Inbox>, ring: Ring, main: ShardMain) {
    let bell = ring.start(Op::Bell(BellOp::new(inbox.bell())));
    let drivers = Drivers::new(plan.shard, Arc::clone(&inbox), ring.clone());
    let weight = Rc::new(Weight::default());
    let shares = Shares::Dynamic(Rc::clone(&weight) as Rc<dyn SharesManager>);
    let queue = glommio::executor().create_task_queue(shares, Latency::NotImportant, "background");
    let driver = Rc::clone(&drivers);
    let background = glommio::spawn_local_into(async move { driver.run_background().await }, queue)
        .expect("the queue was just made");
    // So that the background begins to wait, and its count of time with it.
    glommio::executor().yield_task_queue_now().await;

    let end = OnDrop(Rc::clone(&drivers), Drivers::end);
    let (tasks, aside) = begin(plan, inbox, ring, (drivers.spare(), weight), main, end);
    drivers.run_foreground().await;

    tasks.end_all();
    aside.end();
    background.await;
    drop(bell);
}

/// The same without glommio.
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
