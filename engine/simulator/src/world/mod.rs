//! Deterministic simulation of a cluster: several machines and the network between them, under one
//! seed.
//!
//! Each machine is a [`Sim`] with its own disk, restarts, processors, faults and clock. The world
//! is the scheduler: it always runs the machine or delivers the frame that is due first, and the
//! seed breaks ties. The same seed and the same program therefore give the same
//! [`World::trace_hash`].
//!
//! ```
//! use corering_simulator::{Link, World};
//!
//! let world = World::with(7, Link::RELIABLE);
//! let [a, b] = [world.add_machine(), world.add_machine()];
//! let (sender, receiver) = (world.peers(a), world.peers(b));
//! let received = world.machine(b).spawn("listener", async move { receiver.receive().await });
//! sender.send(b, b"hello".as_slice().into()).unwrap();
//! let received = world.block_on(received).unwrap();
//! assert_eq!((received.from, &received.frame[..]), (a, &b"hello"[..]));
//! ```

mod network;
mod time;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub use self::network::{Link, NetworkStats};
use self::time::LocalTime;
use corering_runtime::peers::{NodeId, PeerTransport};

use self::network::{SimNetwork, SimPeers};
use super::rng::{Rng, splitmix};
use super::{CrashKind, Disk, Sim, SimConfig, Stop};

/// See the module documentation. Clones are handles to the same world, for tasks that change it.
#[derive(Clone)]
pub struct World {
    inner: Rc<WorldInner>,
}

struct WorldInner {
    seed: u64,
    wire: Arc<Mutex<SimNetwork>>,
    machines: RefCell<Vec<Machine>>,
    /// Runs the test's own tasks. This machine is not on the network.
    outside: Sim,
    rng: RefCell<Rng>,
    steps_max: Cell<u64>,
    /// A scratch buffer for the events that are due first.
    due: RefCell<Vec<NextStep>>,
}

struct Machine {
    sim: Sim,
    time: LocalTime,
    /// The machine is paused until this time.
    paused_until: u64,
}

/// Why a run stopped early.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorldStop {
    /// The machine that stopped. `None`: the world did, or a task outside all machines.
    pub machine: Option<NodeId>,
    pub stop: Stop,
}

impl fmt::Display for WorldStop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.machine {
            Some(machine) => write!(f, "machine {machine}: {}", self.stop),
            None => write!(f, "{}", self.stop),
        }
    }
}

impl std::error::Error for WorldStop {}

/// What to run next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextStep {
    Outside,
    Machine(usize),
    Frame,
}

impl World {
    /// A world without machines, whose network behaviour is derived from the seed.
    pub fn new(seed: u64) -> World {
        World::with(seed, Link::of_seed(seed))
    }

    /// `default_link` applies to every link that is not configured otherwise.
    pub fn with(seed: u64, default_link: Link) -> World {
        let outside = Sim::new(splitmix(seed));
        outside.core.join_world();
        let inner = WorldInner {
            seed,
            wire: Arc::new(Mutex::new(SimNetwork::new(seed, default_link))),
            machines: RefCell::default(),
            outside,
            rng: RefCell::new(Rng::stream(seed, "world")),
            due: RefCell::default(),
            steps_max: Cell::new(20_000_000),
        };
        World { inner: Rc::new(inner) }
    }

    /// Adds a machine with an empty disk and its own seeded behaviour.
    pub fn add_machine(&self) -> NodeId {
        let seed = splitmix(self.inner.seed ^ splitmix(1 + self.inner.machines.borrow().len() as u64));
        self.add_machine_with(SimConfig::of_seed(seed), Disk::new())
    }

    pub fn add_machine_with(&self, config: SimConfig, disk: Disk) -> NodeId {
        let mut machines = self.inner.machines.borrow_mut();
        let number = machines.len();
        let sim = Sim::with(splitmix(self.inner.seed ^ splitmix(1 + number as u64)), config, disk);
        sim.core.join_world();
        machines.push(Machine { sim, time: LocalTime::starting_at(self.now_ns()), paused_until: 0 });
        NodeId(u16::try_from(number).expect("a world has only a few machines"))
    }

    /// Returns a machine, to spawn tasks on it, open an engine on its host or inspect its disk. The
    /// world runs it: do not call the methods that run a [`Sim`] on its own.
    pub fn machine(&self, node: NodeId) -> Sim {
        self.inner.machines.borrow()[usize::from(node.0)].sim.clone()
    }

    /// The network endpoint for a new process on that machine. The endpoint of the previous process
    /// receives nothing more.
    pub fn peers(&self, node: NodeId) -> Arc<dyn PeerTransport> {
        let generation = self.inner.wire.lock().open(node);
        Arc::new(SimPeers { wire: Arc::clone(&self.inner.wire), node, generation })
    }

    /// Changes the behaviour of the link in one direction.
    pub fn set_link(&self, from: NodeId, to: NodeId, change: impl FnOnce(&mut Link)) {
        change(self.inner.wire.lock().link(from, to));
    }

    /// Partitions the network in one direction: all frames from `from` to `to` are dropped,
    /// including those in flight.
    pub fn partition(&self, from: NodeId, to: NodeId) {
        self.set_link(from, to, |link| link.is_partitioned = true);
    }

    /// Partitions a machine from all others, in both directions.
    pub fn isolate(&self, node: NodeId) {
        for other in self.nodes().filter(|other| *other != node) {
            self.partition(node, other);
            self.partition(other, node);
        }
    }

    /// Undoes every [`World::partition`].
    pub fn heal(&self) {
        for (from, to) in self.nodes().flat_map(|from| self.nodes().map(move |to| (from, to))) {
            self.set_link(from, to, |link| link.is_partitioned = false);
        }
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        (0..self.inner.machines.borrow().len() as u16).map(NodeId)
    }

    /// Pauses a machine while its clocks keep running, as if its process were stopped or its host
    /// busy. Incoming frames are queued.
    pub fn pause(&self, node: NodeId, time: Duration) {
        let until = self.now_ns() + nanoseconds(time);
        let machine = &mut self.inner.machines.borrow_mut()[usize::from(node.0)];
        machine.paused_until = machine.paused_until.max(until);
    }

    /// Like [`World::pause`], but the monotonic clock stops. The boot clock and the wall clock are
    /// correct again afterwards.
    pub fn suspend(&self, node: NodeId, time: Duration) {
        self.pause(node, time);
        let now = self.now_ns();
        let machine = &mut self.inner.machines.borrow_mut()[usize::from(node.0)];
        let slept = machine.time.stop_until(now, now + nanoseconds(time));
        machine.sim.core.shared.lock().suspended_ns += slept;
        machine.sim.jump_wall_ms(i64::try_from(slept / 1_000_000).unwrap_or(i64::MAX));
    }

    /// From now on the machine's clocks run fast by `ppm` parts per million, or slow if it is
    /// negative.
    pub fn drift(&self, node: NodeId, ppm: i32) {
        let now = self.now_ns();
        self.inner.machines.borrow_mut()[usize::from(node.0)].time.drift(now, ppm);
    }

    /// Crashes the machine's process, or the whole machine. [`World::peers`] and [`Sim::host`] then
    /// belong to its next process.
    pub fn crash(&self, node: NodeId, kind: CrashKind) {
        self.inner.wire.lock().close(node);
        self.machine(node).crash(kind);
    }

    /// An executor for the test's own tasks and timers, which survives all crashes. It uses the
    /// world's clock.
    pub fn executor(&self, name: &str) -> Rc<dyn corering_runtime::Executor> {
        self.inner.outside.executor(name)
    }

    /// The current simulated time.
    pub fn now_ns(&self) -> u64 {
        self.inner.wire.lock().now
    }

    /// Frame statistics so far.
    pub fn network_stats(&self) -> NetworkStats {
        self.inner.wire.lock().stats
    }

    /// A hash of the execution, equal for identical runs.
    pub fn trace_hash(&self) -> u64 {
        let machines = self.inner.machines.borrow();
        let traces = machines.iter().map(|machine| machine.sim.trace_hash());
        traces.fold(self.inner.wire.lock().trace, |hash, trace| splitmix(hash ^ trace))
    }

    /// Sets the number of steps after which a run counts as a livelock.
    pub fn set_steps_max(&self, steps: u64) {
        self.inner.steps_max.set(steps);
    }

    /// Runs the world until the future, which belongs to no machine, is ready. After a
    /// [`Stop::Crashed`] the caller must [crash](World::crash) that machine; the future is then
    /// lost.
    pub fn block_on<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Result<T, WorldStop> {
        let ended = self.inner.outside.spawn("test", future);
        for _ in 0..self.inner.steps_max.get() {
            if let Some(value) = ended.take() {
                return Ok(value);
            }
            self.step()?;
        }
        Err(self.stopped(None, Stop::Livelock(self.inner.outside.core.report(self.inner.steps_max.get()))))
    }

    /// Runs the world for this much simulated time.
    pub fn run_for(&self, time: Duration) -> Result<(), WorldStop> {
        self.block_on(self.executor("timer").sleep(time))
    }

    /// Drops all machines, and with them the tasks that hold handles to this world.
    pub fn power_off(&self) {
        let machines = std::mem::take(&mut *self.inner.machines.borrow_mut());
        machines.iter().for_each(|machine| machine.sim.power_off());
        self.inner.outside.power_off();
    }

    fn stopped(&self, machine: Option<usize>, stop: Stop) -> WorldStop {
        WorldStop { machine: machine.map(|number| NodeId(number as u16)), stop }
    }

    /// Runs one step of whatever is due first.
    fn step(&self) -> Result<(), WorldStop> {
        let Some((at, next)) = self.choose_next() else {
            return Err(self.stopped(None, Stop::Deadlock(self.inner.outside.core.report(0))));
        };
        self.inner.wire.lock().now = at;
        match next {
            NextStep::Frame => {
                let receiver = self.inner.wire.lock().deliver();
                if let Some(receiver) = receiver {
                    receiver.wake();
                }
                Ok(())
            }
            NextStep::Outside => self.inner.outside.core.step_at(at).map_err(|stop| self.stopped(None, stop)),
            NextStep::Machine(number) => {
                let (sim, local) = {
                    let machine = &self.inner.machines.borrow()[number];
                    (machine.sim.clone(), machine.time.at(at))
                };
                sim.core.step_at(local).map_err(|stop| self.stopped(Some(number), stop))
            }
        }
    }

    fn choose_next(&self) -> Option<(u64, NextStep)> {
        let (now, frame) = {
            let wire = self.inner.wire.lock();
            (wire.now, wire.next_at())
        };
        let (mut first, mut due) = (u64::MAX, self.inner.due.borrow_mut());
        due.clear();
        let mut offer = |at: Option<u64>, next: NextStep| {
            let Some(at) = at.map(|at| at.max(now)).filter(|at| *at <= first) else { return };
            if at < std::mem::replace(&mut first, at) {
                due.clear();
            }
            due.push(next);
        };
        for (number, machine) in self.inner.machines.borrow().iter().enumerate() {
            let at = machine.sim.core.next_at().map(|at| machine.time.world_time_of(at).max(machine.paused_until));
            offer(at, NextStep::Machine(number));
        }
        offer(frame, NextStep::Frame);
        offer(self.inner.outside.core.next_at(), NextStep::Outside);
        (!due.is_empty()).then(|| (first, *self.inner.rng.borrow_mut().pick(&due)))
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX / 2)
}
