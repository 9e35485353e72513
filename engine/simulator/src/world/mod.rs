//! Several simulated machines and the network between them, under one seed.
//!
//! Each machine is a [`Sim`]: it has its own disk, lives, processors, faults and clock. The world decides who goes on: always the machine, or the
//! frame, whose moment comes first, and among several at the same moment one that the seed chooses. So the same seed and the same program give
//! the same [`World::trace_hash`].
//!
//! ```
//! use corering_engine::runtime::sim::{Link, World};
//!
//! let world = World::with(7, Link::CALM);
//! let [a, b] = [world.add_machine(), world.add_machine()];
//! let (here, there) = (world.peers(a), world.peers(b));
//! let heard = world.machine(b).spawn("listener", async move { there.receive().await });
//! here.send(b, b"hello".as_slice().into()).unwrap();
//! let heard = world.block_on(heard).unwrap();
//! assert_eq!((heard.from, &heard.frame[..]), (a, &b"hello"[..]));
//! ```

mod time;
mod wire;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use self::time::LocalTime;
pub use self::wire::{Carried, Link};
use corering_runtime::peers::{NodeId, Peers};

use self::wire::{SimPeers, Wire};
use super::rng::{Rng, splitmix};
use super::{CrashKind, Disk, Sim, SimConfig, Stop};

/// See the module. Clones are handles of the same world, for tasks that change it.
#[derive(Clone)]
pub struct World {
    parts: Rc<Parts>,
}

struct Parts {
    seed: u64,
    wire: Arc<Mutex<Wire>>,
    machines: RefCell<Vec<Machine>>,
    /// Where the tests' own tasks run: a machine without a place in the network.
    outside: Sim,
    rng: RefCell<Rng>,
    steps_max: Cell<u64>,
    /// Room for those whose moment comes first.
    due: RefCell<Vec<Next>>,
}

struct Machine {
    sim: Sim,
    time: LocalTime,
    /// It does nothing before this moment.
    stopped_until: u64,
}

/// A run stopped before what it was asked for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorldStop {
    /// The machine that stopped; `None`: the world did, or a task outside of all machines.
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

/// Who is next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Outside,
    Machine(usize),
    Frame,
}

impl World {
    /// A world without machines, whose network has the habits of the seed.
    pub fn new(seed: u64) -> World {
        World::with(seed, Link::of_seed(seed))
    }

    /// `usual`: how frames fare wherever nothing else is said.
    pub fn with(seed: u64, usual: Link) -> World {
        let outside = Sim::new(splitmix(seed));
        outside.core.join_world();
        let parts = Parts {
            seed,
            wire: Arc::new(Mutex::new(Wire::new(seed, usual))),
            machines: RefCell::default(),
            outside,
            rng: RefCell::new(Rng::stream(seed, "world")),
            due: RefCell::default(),
            steps_max: Cell::new(20_000_000),
        };
        World { parts: Rc::new(parts) }
    }

    /// A machine more, with an empty disk and habits of its own.
    pub fn add_machine(&self) -> NodeId {
        let seed = splitmix(self.parts.seed ^ splitmix(1 + self.parts.machines.borrow().len() as u64));
        self.add_machine_with(SimConfig::of_seed(seed), Disk::new())
    }

    pub fn add_machine_with(&self, config: SimConfig, disk: Disk) -> NodeId {
        let mut machines = self.parts.machines.borrow_mut();
        let number = machines.len();
        let sim = Sim::with(splitmix(self.parts.seed ^ splitmix(1 + number as u64)), config, disk);
        sim.core.join_world();
        machines.push(Machine { sim, time: LocalTime::starting_at(self.now_ns()), stopped_until: 0 });
        NodeId(u16::try_from(number).expect("a world of a few machines"))
    }

    /// A machine, to give it tasks, to open an engine on its host, to look at its disk. The world runs it: what runs a [`Sim`] by itself must
    /// not be called.
    pub fn machine(&self, node: NodeId) -> Sim {
        self.parts.machines.borrow()[usize::from(node.0)].sim.clone()
    }

    /// The network, as a process that begins now on that machine has it. That of the process before receives nothing any more.
    pub fn peers(&self, node: NodeId) -> Arc<dyn Peers> {
        let opening = self.parts.wire.lock().open(node);
        Arc::new(SimPeers { wire: Arc::clone(&self.parts.wire), node, opening })
    }

    /// Change how frames fare in one direction.
    pub fn set_link(&self, from: NodeId, to: NodeId, change: impl FnOnce(&mut Link)) {
        change(self.parts.wire.lock().link(from, to));
    }

    /// Nothing arrives from the one at the other any more, also not what is under way; the other direction goes on.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.set_link(from, to, |link| link.is_cut = true);
    }

    /// Cut a machine off from all others, in both directions.
    pub fn isolate(&self, node: NodeId) {
        for other in self.nodes().filter(|other| *other != node) {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    /// Undo [`World::cut`] everywhere.
    pub fn heal(&self) {
        for (from, to) in self.nodes().flat_map(|from| self.nodes().map(move |to| (from, to))) {
            self.set_link(from, to, |link| link.is_cut = false);
        }
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        (0..self.parts.machines.borrow().len() as u16).map(NodeId)
    }

    /// The machine does nothing for so long, and its clocks go on, as if its process were stopped or its host busy. What arrives meanwhile waits.
    pub fn pause(&self, node: NodeId, time: Duration) {
        let until = self.now_ns() + nanoseconds(time);
        let machine = &mut self.parts.machines.borrow_mut()[usize::from(node.0)];
        machine.stopped_until = machine.stopped_until.max(until);
    }

    /// As [`World::pause`], but its monotonic clock stands still; boot clock and wall clock are right again afterwards.
    pub fn sleep(&self, node: NodeId, time: Duration) {
        self.pause(node, time);
        let now = self.now_ns();
        let machine = &mut self.parts.machines.borrow_mut()[usize::from(node.0)];
        let slept = machine.time.stand_still(now, now + nanoseconds(time));
        machine.sim.core.shared.lock().slept_ns += slept;
        machine.sim.jump_wall_ms(i64::try_from(slept / 1_000_000).unwrap_or(i64::MAX));
    }

    /// From now on the machine's clocks run so many parts of a million fast, or slow if below zero.
    pub fn drift(&self, node: NodeId, fast: i32) {
        let now = self.now_ns();
        self.parts.machines.borrow_mut()[usize::from(node.0)].time.drift(now, fast);
    }

    /// The machine's process dies, or the whole machine. [`World::peers`] and [`Sim::host`] then are those of its next life.
    pub fn crash(&self, node: NodeId, kind: CrashKind) {
        self.parts.wire.lock().close(node);
        self.machine(node).crash(kind);
    }

    /// An executor for the tests' own tasks and timers, which no crash ends. Its clock is the world's.
    pub fn executor(&self, name: &str) -> Rc<dyn corering_runtime::Executor> {
        self.parts.outside.executor(name)
    }

    /// The world's time, as far as it has come.
    pub fn now_ns(&self) -> u64 {
        self.parts.wire.lock().now
    }

    /// What became of all frames so far.
    pub fn carried(&self) -> Carried {
        self.parts.wire.lock().carried
    }

    /// Equal for two runs that did the same.
    pub fn trace_hash(&self) -> u64 {
        let machines = self.parts.machines.borrow();
        let traces = machines.iter().map(|machine| machine.sim.trace_hash());
        traces.fold(self.parts.wire.lock().trace, |hash, trace| splitmix(hash ^ trace))
    }

    /// Steps of one run after which it counts as making no progress.
    pub fn set_steps_max(&self, steps: u64) {
        self.parts.steps_max.set(steps);
    }

    /// Run everything until the future, which is no part of any machine, is ready. After a [`Stop::Crashed`] the machine is to be
    /// [crashed](World::crash); the future is gone then.
    pub fn block_on<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Result<T, WorldStop> {
        let ended = self.parts.outside.spawn("test", future);
        for _ in 0..self.parts.steps_max.get() {
            if let Some(value) = ended.take() {
                return Ok(value);
            }
            self.step()?;
        }
        Err(self.stopped(None, Stop::Livelock(self.parts.outside.core.stuck(self.parts.steps_max.get()))))
    }

    /// Run so much of the world's time.
    pub fn run_for(&self, time: Duration) -> Result<(), WorldStop> {
        self.block_on(self.executor("timer").sleep(time))
    }

    /// All machines are gone, with the tasks that hold handles of this world.
    pub fn power_off(&self) {
        let machines = std::mem::take(&mut *self.parts.machines.borrow_mut());
        machines.iter().for_each(|machine| machine.sim.power_off());
        self.parts.outside.power_off();
    }

    fn stopped(&self, machine: Option<usize>, stop: Stop) -> WorldStop {
        WorldStop { machine: machine.map(|number| NodeId(number as u16)), stop }
    }

    /// Whoever's moment comes first does one thing.
    fn step(&self) -> Result<(), WorldStop> {
        let Some((at, next)) = self.choose() else {
            return Err(self.stopped(None, Stop::Deadlock(self.parts.outside.core.stuck(0))));
        };
        self.parts.wire.lock().now = at;
        match next {
            Next::Frame => {
                let receiver = self.parts.wire.lock().deliver();
                if let Some(receiver) = receiver {
                    receiver.wake();
                }
                Ok(())
            }
            Next::Outside => self.parts.outside.core.step_at(at).map_err(|stop| self.stopped(None, stop)),
            Next::Machine(number) => {
                let (sim, local) = {
                    let machine = &self.parts.machines.borrow()[number];
                    (machine.sim.clone(), machine.time.at(at))
                };
                sim.core.step_at(local).map_err(|stop| self.stopped(Some(number), stop))
            }
        }
    }

    fn choose(&self) -> Option<(u64, Next)> {
        let (now, frame) = {
            let wire = self.parts.wire.lock();
            (wire.now, wire.next_at())
        };
        let (mut first, mut due) = (u64::MAX, self.parts.due.borrow_mut());
        due.clear();
        let mut offer = |at: Option<u64>, next: Next| {
            let Some(at) = at.map(|at| at.max(now)).filter(|at| *at <= first) else { return };
            if at < std::mem::replace(&mut first, at) {
                due.clear();
            }
            due.push(next);
        };
        for (number, machine) in self.parts.machines.borrow().iter().enumerate() {
            let at = machine.sim.core.next_at().map(|at| machine.time.when(at).max(machine.stopped_until));
            offer(at, Next::Machine(number));
        }
        offer(frame, Next::Frame);
        offer(self.parts.outside.core.next_at(), Next::Outside);
        (!due.is_empty()).then(|| (first, *self.parts.rng.borrow_mut().pick(&due)))
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX / 2)
}
