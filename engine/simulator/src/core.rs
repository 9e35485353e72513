//! The simulator's executor: runs all shard and client tasks on one thread, in an order chosen by
//! the seed.
//!
//! Virtual time stands still while a task can run on a free core. It then jumps to the next instant
//! at which a core becomes free, a timer fires or an I/O completes. With nothing runnable and
//! nothing scheduled, the run is a deadlock. With too many polls or too much virtual time, it is a
//! livelock. Both reports name the waiting tasks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use corering_runtime::{Executor, LocalFuture, TaskClass};
use parking_lot::Mutex;

use super::config::SchedulePolicy;
use super::file;
use super::host::SimExecutor;
use super::points::{CrashPoint, OpKind, Phase};
use super::ready::{ReadyQueue, TaskId, TaskWaker, WakeGuard, WokenTask};
use super::state::{CrashUnwind, DiskImage, Lane, OpInfo, SharedState, SimEvent, SimState};
use super::stop::{Stop, StopReport};

pub(super) type CrashPointHook = Box<dyn FnMut(&CrashPoint, Phase, DiskImage)>;
pub(super) type StepHook = Box<dyn FnMut() -> Result<(), String>>;

thread_local! {
    /// This thread's simulations, for calls that arrive through `Send` handles and need the
    /// executor.
    static CORES: RefCell<BTreeMap<u64, Weak<Core>>> = const { RefCell::new(BTreeMap::new()) };
    static NEXT_ID: Cell<u64> = const { Cell::new(1) };
}

pub(super) fn new_sim_id() -> u64 {
    NEXT_ID.with(|next| next.replace(next.get() + 1))
}

fn core_of(id: u64) -> Option<Rc<Core>> {
    CORES.with(|cores| cores.borrow().get(&id).and_then(Weak::upgrade))
}

/// Calls the harness's crash point hook.
pub(super) fn call_crash_point_hook(id: u64, point: &CrashPoint, phase: Phase, image: DiskImage) {
    let Some(core) = core_of(id) else { return };
    let hook = core.hook.borrow_mut().take();
    if let Some(mut hook) = hook {
        hook(point, phase, image);
        *core.hook.borrow_mut() = Some(hook);
    }
}

/// Runs the simulation until `done`, unless called from one of its tasks.
pub(super) fn drive(id: u64, done: &mut dyn FnMut() -> bool) {
    let Some(core) = core_of(id).filter(|core| !core.running.get() && !core.in_world.get()) else { return };
    match core.run(None, done) {
        Ok(()) | Err(Stop::Crashed { .. }) => {}
        Err(stop) => panic!("while joining a shard: {stop}"),
    }
}

struct Task {
    name: Arc<str>,
    lane: Lane,
    shard: Option<usize>,
    is_main: bool,
    priority: u64,
    alive: WakeGuard,
    /// `None` while the task is being polled, and for the driver's own future.
    future: Option<LocalFuture<'static, ()>>,
}

/// The future that the caller blocks on. It need not be `'static`.
pub(super) struct Driver<'a> {
    id: TaskId,
    poll: &'a mut dyn FnMut(&mut Context<'_>) -> Poll<()>,
}

impl<'a> Driver<'a> {
    pub fn new(poll: &'a mut dyn FnMut(&mut Context<'_>) -> Poll<()>) -> Driver<'a> {
        Driver { id: 0, poll }
    }
}

pub(super) struct Core {
    pub shared: Arc<SharedState>,
    tasks: RefCell<BTreeMap<TaskId, Task>>,
    ready: Arc<Mutex<ReadyQueue>>,
    /// Scratch list of the woken tasks whose core is free.
    free: RefCell<Vec<WokenTask>>,
    next_task: Cell<TaskId>,
    running: Cell<bool>,
    /// The machine shares its time with others, so only [`World`](super::World) may run it.
    in_world: Cell<bool>,
    pub hook: RefCell<Option<CrashPointHook>>,
    pub step_hook: RefCell<Option<StepHook>>,
}

enum Step {
    Poll(TaskId),
    Due(SimEvent),
    Advanced,
    Nothing,
}

impl Core {
    pub fn new(shared: Arc<SharedState>) -> Rc<Core> {
        let core = Rc::new(Core {
            shared,
            ready: Arc::default(),
            tasks: RefCell::default(),
            free: RefCell::default(),
            next_task: Cell::new(1),
            running: Cell::new(false),
            in_world: Cell::new(false),
            hook: RefCell::new(None),
            step_hook: RefCell::new(None),
        });
        CORES.with(|cores| cores.borrow_mut().insert(core.shared.id, Rc::downgrade(&core)));
        core
    }

    pub fn add_task(
        &self,
        name: &str,
        lane: Option<Lane>,
        class: TaskClass,
        shard: Option<usize>,
        future: LocalFuture<'static, ()>,
    ) -> TaskId {
        let id = self.next_task.get();
        let name = match (lane, class) {
            (None, _) => Arc::from(name),
            (Some(_), TaskClass::Foreground) => Arc::from(format!("{name} task {id}").as_str()),
            (Some(_), TaskClass::Background) => Arc::from(format!("{name} background task {id}").as_str()),
        };
        self.insert(name, lane, class, shard, false, Some(future))
    }

    fn insert(
        &self,
        name: Arc<str>,
        lane: Option<Lane>,
        class: TaskClass,
        shard: Option<usize>,
        is_main: bool,
        future: Option<LocalFuture<'static, ()>>,
    ) -> TaskId {
        let id = self.next_task.replace(self.next_task.get() + 1);
        let (lane, priority) = {
            let mut state = self.shared.lock();
            (lane.unwrap_or_else(|| state.new_lane()), state.rng_tasks.next_u64())
        };
        let waker = TaskWaker::new(&self.ready, id, lane, class);
        let task = Task { name, lane, shard, is_main, priority, alive: WakeGuard(Arc::clone(&waker)), future };
        self.tasks.borrow_mut().insert(id, task);
        Waker::from(waker).wake();
        id
    }

    /// Runs until `done` returns true or the driver's future is ready.
    pub fn run(self: &Rc<Core>, driver: Option<Driver<'_>>, done: &mut dyn FnMut() -> bool) -> Result<(), Stop> {
        assert!(!self.in_world.get(), "a machine in a world must be run by the world");
        assert!(!self.running.replace(true), "a simulation must be run from outside its tasks");
        let mut driver = driver;
        if let Some(driver) = &mut driver {
            driver.id = self.insert(Arc::from("driver"), None, TaskClass::Foreground, None, false, None);
        }
        let result = self.run_steps(&mut driver, done);
        if let Some(driver) = driver {
            self.tasks.borrow_mut().remove(&driver.id);
        }
        self.running.set(false);
        result
    }

    fn run_steps(self: &Rc<Core>, driver: &mut Option<Driver<'_>>, done: &mut dyn FnMut() -> bool) -> Result<(), Stop> {
        let (step_budget, time_limit) = {
            let state = self.shared.lock();
            (state.config.step_budget, state.now.saturating_add(state.config.time_budget_ns))
        };
        let mut steps = 0;
        loop {
            self.start_shards();
            self.check_crashed()?;
            self.run_step_hook(steps)?;
            if done() {
                return Ok(());
            }
            if self.take_step(driver, &mut steps)? {
                return Ok(());
            }
            if steps >= step_budget || self.shared.lock().now > time_limit {
                return Err(Stop::Livelock(self.report(steps)));
            }
        }
    }

    /// Returns whether the driver's future became ready. Counts polls.
    fn take_step(&self, driver: &mut Option<Driver<'_>>, steps: &mut u64) -> Result<bool, Stop> {
        match self.choose() {
            Step::Poll(id) => {
                *steps += 1;
                return self.poll(id, driver);
            }
            Step::Due(SimEvent::Timer(waker)) => waker.wake(),
            Step::Due(SimEvent::Io(id)) => file::complete(&self.shared, id),
            Step::Advanced => {}
            Step::Nothing => return Err(Stop::Deadlock(self.report(*steps))),
        }
        Ok(false)
    }

    pub fn join_world(&self) {
        self.in_world.set(true);
    }

    /// The time of the next event on this machine's clock. `None` if nothing is runnable or
    /// scheduled.
    pub fn next_at(&self) -> Option<u64> {
        let state = self.shared.lock();
        if !state.starts.is_empty() || state.crashed.is_some() {
            return Some(state.now);
        }
        Some(self.next_event_time(&state)?.max(state.now))
    }

    /// The earliest time at which a woken task's core is free or an event is due.
    fn next_event_time(&self, state: &SimState) -> Option<u64> {
        let mut next = state.events.first_key_value().map(|(due, _)| due.0);
        for task in &self.ready.lock().woken {
            let free_at = state.busy_until[task.lane];
            next = Some(next.map_or(free_at, |next| next.min(free_at)));
        }
        next
    }

    /// Executes one step of the work that [`Core::next_at`] reported, at time `now` on this
    /// machine's clock.
    pub fn step_at(self: &Rc<Core>, now: u64) -> Result<(), Stop> {
        {
            let mut state = self.shared.lock();
            state.now = state.now.max(now);
        }
        self.start_shards();
        self.check_crashed()?;
        self.run_step_hook(0)?;
        assert!(!self.running.replace(true), "a world must be run from outside its tasks");
        let done = self.take_step(&mut None, &mut 0);
        self.running.set(false);
        done.map(drop)
    }

    fn check_crashed(&self) -> Result<(), Stop> {
        match &self.shared.lock().crashed {
            Some((point, phase)) => Err(Stop::Crashed { point: point.clone(), phase: *phase }),
            None => Ok(()),
        }
    }

    fn run_step_hook(&self, steps: u64) -> Result<(), Stop> {
        let Some(mut hook) = self.step_hook.borrow_mut().take() else { return Ok(()) };
        let result = hook();
        self.step_hook.borrow_mut().get_or_insert(hook);
        result.map_err(|message| Stop::InvariantViolated { message, report: self.report(steps) })
    }

    pub fn clear_hooks(&self) {
        let hooks = (self.hook.borrow_mut().take(), self.step_hook.borrow_mut().take());
        drop(hooks);
    }

    fn start_shards(self: &Rc<Core>) {
        let starts = std::mem::take(&mut self.shared.lock().starts);
        if starts.is_empty() {
            return;
        }
        for start in starts {
            let (name, lane, epoch) = {
                let state = self.shared.lock();
                let shard = &state.shards[start.index];
                (Arc::clone(&shard.name), shard.lane, state.epoch)
            };
            let executor = Rc::new(SimExecutor {
                shared: Arc::clone(&self.shared),
                core: Rc::downgrade(self),
                epoch,
                lane: Some(lane),
                shard: Some(start.index),
                name: Arc::clone(&name),
                blocking_jobs: Rc::default(),
            });
            let main = start.main;
            let future = Box::pin(async move { main(executor as Rc<dyn Executor>).await });
            self.insert(name, Some(lane), TaskClass::Foreground, Some(start.index), true, Some(future));
        }
    }

    fn choose(&self) -> Step {
        let (mut tasks, mut free) = (self.tasks.borrow_mut(), self.free.borrow_mut());
        let mut state = self.shared.lock();
        let now = state.now;
        free.clear();
        for task in &self.ready.lock().woken {
            if state.busy_until[task.lane] <= now {
                free.push(*task);
            }
        }
        let next_due = state.events.first_key_value().map(|(due, _)| *due);
        if next_due.is_some_and(|due| due.0 <= now)
            && (free.is_empty() || state.rng_tasks.coin())
            && let Some((key, due)) = state.events.pop_first()
        {
            let kind = u64::from(matches!(due, SimEvent::Io(_)));
            state.trace.counters.timers_fired += 1 - kind;
            state.trace.mix(&[0xd0e, kind, key.0], || format!("{now:>12} due"));
            return Step::Due(due);
        }
        if free.is_empty() {
            return match self.next_event_time(&state) {
                Some(next) => {
                    state.now = now.max(next);
                    Step::Advanced
                }
                None => Step::Nothing,
            };
        }
        prefer_foreground(&mut state, &mut free);
        let id = pick(&mut state, &mut tasks, &free);
        let name = &tasks[&id].name;
        state.trace.mix(&[0x7a, id, now], || format!("{now:>12} run {name}"));
        state.trace.polled(name);
        self.ready.lock().remove(id);
        Step::Poll(id)
    }

    /// Polls a task. Returns whether it was the driver's future and is now ready.
    fn poll(&self, id: TaskId, driver: &mut Option<Driver<'_>>) -> Result<bool, Stop> {
        let taken = {
            let mut tasks = self.tasks.borrow_mut();
            let task = tasks.get_mut(&id).expect("a chosen task exists");
            (task.name.clone(), task.lane, Waker::from(Arc::clone(&task.alive.0)), task.future.take())
        };
        let (name, lane, waker, mut future) = taken;
        self.shared.lock().polling = Some(lane);
        let polled = catch_unwind(AssertUnwindSafe(|| {
            let mut cx = Context::from_waker(&waker);
            match (&mut future, driver) {
                (Some(future), _) => future.as_mut().poll(&mut cx),
                (None, Some(driver)) if driver.id == id => (driver.poll)(&mut cx),
                (None, _) => Poll::Pending,
            }
        }));
        self.after_poll(lane);
        match polled {
            Ok(Poll::Pending) => {
                if let Some(task) = self.tasks.borrow_mut().get_mut(&id) {
                    task.future = future;
                }
                Ok(false)
            }
            Ok(Poll::Ready(())) => {
                let was_driver = future.is_none();
                drop_quietly(future);
                self.on_task_finished(id);
                Ok(was_driver)
            }
            Err(payload) => {
                drop_quietly(future);
                self.tasks.borrow_mut().remove(&id);
                self.check_crashed()?;
                if payload.is::<CrashUnwind>() {
                    return Ok(false);
                }
                Err(Stop::Panicked {
                    task: name.to_string(),
                    message: panic_message(&*payload),
                    report: self.report(0),
                })
            }
        }
    }

    fn after_poll(&self, lane: Lane) {
        let mut state = self.shared.lock();
        state.polling = None;
        let pace = state.config.pace;
        let ns = pace.draw(&mut state.rng_tasks);
        let now = state.now;
        let busy = &mut state.busy_until[lane];
        *busy = (*busy).max(now) + ns;
        if state.config.region_points
            && state.crashed.is_none()
            && let Some(path) = state.observe_regions()
        {
            let epoch = state.epoch;
            drop(state);
            // The run loop notices a crash at this point.
            let _ = self.shared.perform(epoch, &OpInfo::for_path(OpKind::RegionStore, &path), |_| Ok(()));
        }
    }

    /// Removes a finished task. If it is a shard's main task, drops all of the shard's tasks.
    fn on_task_finished(&self, id: TaskId) {
        let Some(task) = self.tasks.borrow_mut().remove(&id) else { return };
        let (Some(shard), true) = (task.shard, task.is_main) else { return };
        let siblings: Vec<Task> = {
            let mut tasks = self.tasks.borrow_mut();
            let ids: Vec<TaskId> = tasks.iter().filter(|(_, t)| t.shard == Some(shard)).map(|(id, _)| *id).collect();
            ids.iter().filter_map(|id| tasks.remove(id)).collect()
        };
        for sibling in siblings {
            drop_quietly(sibling.future);
        }
        let waiting = {
            let mut state = self.shared.lock();
            state.shards[shard].ended = true;
            std::mem::take(&mut state.shards[shard].waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Drops every task, as a process exit does.
    pub fn kill_tasks(&self) {
        assert!(!self.running.get(), "a simulation must be crashed from outside its tasks");
        let unstarted = std::mem::take(&mut self.shared.lock().starts);
        drop(unstarted);
        loop {
            let tasks = std::mem::take(&mut *self.tasks.borrow_mut());
            if tasks.is_empty() {
                break;
            }
            // A client may hold the engine, whose destructor waits for the shards.
            let (shards, clients): (Vec<_>, Vec<_>) = tasks.into_values().partition(|task| task.shard.is_some());
            for task in shards.into_iter().chain(clients) {
                drop_quietly(task.future);
            }
        }
    }

    pub fn report(&self, steps: u64) -> Box<StopReport> {
        let state = self.shared.lock();
        let ready = self.ready.lock();
        let tasks = self.tasks.borrow();
        let waiting = tasks.iter().filter(|(id, _)| !ready.contains(**id));
        Box::new(StopReport {
            seed: state.seed,
            now_ns: state.now,
            steps,
            waiting: waiting.map(|(_, task)| task.name.to_string()).collect(),
            runnable: ready.woken.iter().filter_map(|task| tasks.get(&task.id)).map(|t| t.name.to_string()).collect(),
            recent: state.trace.recent(),
        })
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        CORES.with(|cores| cores.borrow_mut().remove(&self.shared.id));
        self.shared.lock().epoch += 1;
        self.kill_tasks();
    }
}

fn prefer_foreground(state: &mut SimState, free: &mut Vec<WokenTask>) {
    let is_foreground = |task: &WokenTask| task.class == TaskClass::Foreground;
    let foreground = free.iter().filter(|task| is_foreground(task)).count();
    if foreground == 0 || foreground == free.len() {
        return;
    }
    let background = state.rng_tasks.one_in(state.config.background_one_in);
    free.retain(|task| is_foreground(task) != background);
}

fn pick(state: &mut SimState, tasks: &mut BTreeMap<TaskId, Task>, free: &[WokenTask]) -> TaskId {
    let any = free[state.rng_tasks.index(free.len())].id;
    match state.config.policy {
        SchedulePolicy::Uniform => any,
        SchedulePolicy::Oldest => free.iter().min_by_key(|task| task.order).map_or(any, |task| task.id),
        SchedulePolicy::Priorities if state.rng_tasks.one_in(8) => any,
        SchedulePolicy::Priorities => {
            let id = free.iter().map(|task| task.id).max_by_key(|id| tasks[id].priority).unwrap_or(any);
            if state.rng_tasks.one_in(16)
                && let Some(task) = tasks.get_mut(&id)
            {
                task.priority = state.rng_tasks.next_u64();
            }
            id
        }
    }
}

/// Drops a future and ignores panics: a destructor panic in a killed process is unobservable.
fn drop_quietly(future: Option<LocalFuture<'static, ()>>) {
    let _ = catch_unwind(AssertUnwindSafe(|| drop(future)));
}

pub(super) fn panic_message(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message").to_string()
}
