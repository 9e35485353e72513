//! The deterministic simulator: a seeded machine with one thread, virtual time, and a disk that
//! keeps only what was made durable.
//!
//! The engine runs on it unchanged, through the runtime traits. The same seed, configuration and
//! program give the same [`Sim::trace_hash`], in debug and release builds.
//!
//! ```
//! use corering_runtime::OpenMode;
//! use corering_simulator::{CrashKind, Sim};
//! use std::path::Path;
//!
//! let sim = Sim::new(7);
//! let fs = sim.host().fs();
//! let file = fs.open(Path::new("a"), OpenMode::CreateNew).unwrap();
//! file.write_durable_blocking(0, b"kept").unwrap();
//! fs.sync_dir(Path::new("")).unwrap();
//! sim.crash(CrashKind::Machine);
//! assert_eq!(sim.disk(|disk| disk.read("a").unwrap()), b"kept");
//! ```

#![deny(unsafe_code)]

mod config;
mod core;
mod disk;
pub mod faults;
mod file;
mod fs;
pub mod harness;
mod host;
mod points;
mod ready;
mod region;
pub mod rng;
mod state;
mod stop;
#[cfg(test)]
mod tests;
mod trace;
mod transfer;
mod world;

use std::cell::RefCell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

pub use config::{Latency, SchedulePolicy, SimConfig, StepTiming};
pub use disk::Disk;
pub use disk::crash::CrashKind;
pub use faults::{Fault, FaultRow, FaultRule, Faults, Trigger};
pub use points::{CrashPoint, OpKind, Phase};
pub use rng::Rng;
pub use state::DiskImage;
pub use stop::{Stop, StopReport};
pub use trace::Counters;
pub use world::{Link, NetworkStats, World, WorldStop};

use corering_runtime::{Executor, Host, LocalFuture, TaskClass};

use self::core::{Core, Driver};
use self::host::{ShardsEnded, SimHost};
use self::state::{SharedState, SimState};

/// A simulated machine. Clones are handles to the same machine, for tasks that spawn other tasks.
#[derive(Clone)]
pub struct Sim {
    core: Rc<Core>,
}

impl Sim {
    /// Creates a machine with an empty disk and a configuration derived from `seed`.
    pub fn new(seed: u64) -> Sim {
        Sim::with(seed, SimConfig::of_seed(seed), Disk::new())
    }

    pub fn with(seed: u64, config: SimConfig, disk: Disk) -> Sim {
        let mut disk = disk;
        disk.capacity = config.capacity;
        let shared = Arc::new(SharedState::new(core::new_sim_id(), SimState::new(seed, config, disk)));
        Sim { core: Core::new(shared) }
    }

    fn shared(&self) -> &Arc<SharedState> {
        &self.core.shared
    }

    pub fn seed(&self) -> u64 {
        self.shared().lock().seed
    }

    /// The engine's view of the machine, valid until the next crash.
    pub fn host(&self) -> Arc<dyn Host> {
        self.host_at("")
    }

    /// The same for an engine whose root is the directory `dir` of the disk.
    pub fn host_at(&self, dir: &str) -> Arc<dyn Host> {
        let epoch = self.shared().lock().epoch;
        Arc::new(SimHost { shared: Arc::clone(self.shared()), epoch, root_dir: dir.into() })
    }

    /// An executor for code outside the engine. Each task it spawns runs on its own simulated
    /// thread.
    pub fn executor(&self, name: &str) -> Rc<dyn Executor> {
        let epoch = self.shared().lock().epoch;
        Rc::new(host::external_executor(self.shared(), &self.core, epoch, name))
    }

    /// Starts a client: a task on its own simulated thread.
    pub fn spawn<T: 'static>(&self, name: &str, task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
        let join_state = Rc::new(RefCell::new(JoinState { value: None, waker: None }));
        let handle = JoinHandle { join_state: Rc::clone(&join_state) };
        let task: LocalFuture<'static, ()> = Box::pin(async move {
            let value = task.await;
            let waker = {
                let mut join_state = join_state.borrow_mut();
                join_state.value = Some(value);
                join_state.waker.take()
            };
            if let Some(waker) = waker {
                waker.wake();
            }
        });
        self.core.add_task(name, None, TaskClass::Foreground, None, task);
        handle
    }

    /// Runs until `done`, which is checked before each step, returns true.
    pub fn run_until(&self, mut done: impl FnMut() -> bool) -> Result<(), Stop> {
        self.core.run(None, &mut done)
    }

    /// Runs for `ns` of virtual time.
    pub fn run_for(&self, ns: u64) -> Result<(), Stop> {
        let executor = self.executor("timer");
        self.block_on(executor.sleep(std::time::Duration::from_nanos(ns)))
    }

    /// Runs until the future is ready. An earlier stop ends this epoch, and only [`Sim::crash`] can
    /// continue from there.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> Result<T, Stop> {
        let mut future = pin!(future);
        let mut value = None;
        let mut poll = |cx: &mut Context<'_>| match future.as_mut().poll(cx) {
            Poll::Ready(ready) => {
                value = Some(ready);
                Poll::Ready(())
            }
            Poll::Pending => Poll::Pending,
        };
        let ran = self.core.run(Some(Driver::new(&mut poll)), &mut || false);
        if let Err(stop) = ran {
            // The future is dropped on return. By then the process must be dead and its shards
            // gone.
            self.shared().lock().mark_crashed();
            self.core.kill_tasks();
            return Err(stop);
        }
        Ok(value.expect("the run ended because the future was ready"))
    }

    /// Resolves when every shard started so far in this epoch has exited.
    pub fn shards_ended(&self) -> impl Future<Output = ()> + use<> {
        let epoch = self.shared().lock().epoch;
        ShardsEnded { shared: Arc::clone(self.shared()), epoch }
    }

    /// Arms a crash point of this epoch. The run stops there with [`Stop::Crashed`].
    pub fn crash_at(&self, index: u64, phase: Phase) {
        self.shared().lock().points.arm(Some((index, phase)));
    }

    /// Disarms the crash point set by [`Sim::crash_at`].
    pub fn clear_crash_point(&self) {
        self.shared().lock().points.arm(None);
    }

    /// The number of crash points passed so far in this epoch.
    pub fn crash_points(&self) -> u64 {
        self.shared().lock().points.count()
    }

    /// Crashes the machine and ends this epoch, with damage chosen by the seed. Every task is
    /// dropped, every handle becomes invalid, and the disk keeps what `kind` guarantees.
    /// [`Sim::host`] then returns the host of the next epoch.
    pub fn crash(&self, kind: CrashKind) {
        let seed = self.shared().lock().rng_damage.next_u64();
        self.crash_with(kind, seed);
    }

    /// Like [`Sim::crash`], with damage chosen by `damage_seed`.
    pub fn crash_with(&self, kind: CrashKind, damage_seed: u64) {
        {
            let mut state = self.shared().lock();
            state.mark_crashed();
            let image = state.crash_image.take().expect("the crash image was just taken");
            state.disk = image.after_crash(kind, damage_seed);
            let fingerprint = state.disk.fingerprint();
            state.trace.mix(&[0xc4a5, fingerprint], || format!("crash of the {kind:?}"));
        }
        self.end_epoch();
        let mut state = self.shared().lock();
        state.crashed = None;
        state.points.restart();
    }

    /// Ends this epoch without restarting. Drops all tasks, including those whose handle to this
    /// simulation would keep it in memory.
    pub fn power_off(&self) {
        self.shared().lock().mark_crashed();
        self.end_epoch();
        self.core.clear_hooks();
    }

    fn end_epoch(&self) {
        let old = self.shared().lock().end_epoch();
        drop(old);
        self.core.kill_tasks();
    }

    /// Returns the disk state that a crash right now would act on.
    pub fn disk_image(&self) -> DiskImage {
        let mut state = self.shared().lock();
        let crash_image = state.crash_image.clone();
        crash_image.unwrap_or_else(|| state.disk_image())
    }

    /// Inspects or modifies the disk, bypassing the clock, fault injection and crash points.
    pub fn disk<T>(&self, f: impl FnOnce(&mut Disk) -> T) -> T {
        let mut state = self.shared().lock();
        if let Some(crash_image) = &mut state.crash_image {
            return f(&mut crash_image.disk);
        }
        state.observe_regions();
        f(&mut state.disk)
    }

    /// Calls `hook` at every crash point, from within the run, with the disk state at that moment.
    /// The hook must not run this simulation, but may run others.
    pub fn on_crash_point(&self, hook: impl FnMut(&CrashPoint, Phase, DiskImage) + 'static) {
        *self.core.hook.borrow_mut() = Some(Box::new(hook));
        self.shared().lock().points.watched = true;
    }

    /// Checks an invariant before every step. If it fails, the run stops with
    /// [`Stop::InvariantViolated`].
    pub fn check_each_step(&self, hook: impl FnMut() -> Result<(), String> + 'static) {
        *self.core.step_hook.borrow_mut() = Some(Box::new(hook));
    }

    pub fn set_faults(&self, faults: Faults) {
        self.shared().lock().faults = faults;
    }

    /// Adds a fault rule, which counts operations from now on.
    pub fn add_fault(&self, rule: FaultRule) {
        self.shared().lock().faults.add(rule);
    }

    /// Returns the lost and misdirected writes as file and fault, in order of occurrence, starting
    /// at index `from`.
    pub fn silent_faults(&self, from: usize) -> Vec<(String, Fault)> {
        self.shared().lock().silent_faults[from..].to_vec()
    }

    /// Disables or enables all fault injection, for phases that need a reliable disk.
    pub fn set_faults_enabled(&self, on: bool) {
        self.shared().lock().faults_on = on;
    }

    /// Sets the disk capacity in bytes. `None` means unlimited.
    pub fn set_capacity(&self, capacity: Option<u64>) {
        self.shared().lock().disk.capacity = capacity;
    }

    /// Disk operations that start within `time` from now do not end before it is over.
    pub fn hang_disk(&self, time: std::time::Duration) {
        let mut state = self.shared().lock();
        state.disk_hangs_until = state.now + time.as_nanos() as u64;
    }

    /// How long operations that [`Fault::Slow`] has struck go on. That may be many minutes.
    pub fn stall_left(&self) -> std::time::Duration {
        let state = self.shared().lock();
        std::time::Duration::from_nanos(state.stalls_end.saturating_sub(state.now))
    }

    /// Moves the wall clock forward or backward.
    pub fn jump_wall_ms(&self, by: i64) {
        self.shared().lock().wall_offset_ms += by;
    }

    pub fn now_ns(&self) -> u64 {
        self.shared().lock().now
    }

    pub fn counters(&self) -> Counters {
        self.shared().lock().trace.counters.clone()
    }

    /// A hash that is equal for two identical runs.
    pub fn trace_hash(&self) -> u64 {
        self.shared().lock().trace.hash()
    }
}

struct JoinState<T> {
    value: Option<T>,
    waker: Option<Waker>,
}

/// A spawned client's result. Dropping it detaches the client.
pub struct JoinHandle<T> {
    join_state: Rc<RefCell<JoinState<T>>>,
}

impl<T> JoinHandle<T> {
    pub fn is_finished(&self) -> bool {
        self.join_state.borrow().value.is_some()
    }

    fn take(&self) -> Option<T> {
        self.join_state.borrow_mut().value.take()
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let mut join_state = self.join_state.borrow_mut();
        match join_state.value.take() {
            Some(value) => Poll::Ready(value),
            None => {
                let replaced = join_state.waker.replace(cx.waker().clone());
                drop(join_state);
                drop(replaced);
                Poll::Pending
            }
        }
    }
}
