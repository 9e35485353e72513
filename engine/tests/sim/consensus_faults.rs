//! Simulation of Raft with slow disks on all nodes, damaged logs and unequal timeouts. The
//! scenarios use the three replicas of `consensus.rs`, with all its checks.

pub mod damage;
pub mod demotion;
pub mod slow_disks;
pub mod timeouts;
mod upgrade;
pub mod votes;

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use corering_engine::raft::format::peer::Frame;
use corering_engine::raft::protocol::Message;
use corering_engine::raft::{Algorithm, RaftNode, RaftOptions, Term};
use corering_engine::runtime::peers::{NodeId, ReceivedFrame};
use corering_engine::runtime::{BlockingJob, DurableWay, Executor, File, IoDone, IoOp, LocalFuture, TaskClass};
use corering_simulator::{Link, Rng};

use crate::consensus::{MS, TestCluster, algorithm_of, options, run_for, start_cluster};

/// How one node differs from the default.
#[derive(Default)]
pub struct NodeSetup {
    /// Applies from the next start on.
    failover: Cell<Option<Duration>>,
    /// Added to each write and sync.
    disk_delay: Cell<Duration>,
    /// The node sends the heartbeat replies of release 2d3b80d.
    is_old_release: Cell<bool>,
    pub is_damaged: Cell<bool>,
    pub asks_for_snapshot: Cell<bool>,
    pub node: RefCell<Weak<RaftNode>>,
}

impl NodeSetup {
    pub fn options(&self) -> RaftOptions {
        RaftOptions { failover: self.failover.get().unwrap_or(options().failover), ..options() }
    }

    pub fn with_slow_disk(self: &Rc<Self>, executor: Rc<dyn Executor>) -> Rc<dyn Executor> {
        Rc::new(SlowDiskExecutor { executor, setup: Rc::clone(self) })
    }

    /// Rewrites a frame from this node as its release would have sent it.
    pub fn as_sent(&self, arrived: ReceivedFrame) -> ReceivedFrame {
        if !self.is_old_release.get() {
            return arrived;
        }
        let mut frame = Frame::decode(&arrived.frame).expect("a valid frame");
        if let Message::HeartbeatReply { no_vote, .. } = &mut frame.message {
            (*no_vote, frame.write_ns) = (0, 0);
        }
        ReceivedFrame { frame: frame.encode().into(), ..arrived }
    }
}

struct SlowDiskExecutor {
    executor: Rc<dyn Executor>,
    setup: Rc<NodeSetup>,
}

impl SlowDiskExecutor {
    fn delayed<T: 'static>(
        &self,
        operations: u32,
        start: impl FnOnce(&dyn Executor) -> LocalFuture<'static, T> + 'static,
    ) -> LocalFuture<'static, T> {
        let (executor, delay) = (Rc::clone(&self.executor), operations * self.setup.disk_delay.get());
        if delay.is_zero() {
            return start(&*executor);
        }
        Box::pin(async move {
            executor.sleep(delay).await;
            start(&*executor).await
        })
    }
}

impl Executor for SlowDiskExecutor {
    fn io(&self, file: &Arc<dyn File>, op: IoOp) -> LocalFuture<'static, IoDone> {
        let file = Arc::clone(file);
        self.delayed(1, move |executor| executor.io(&file, op))
    }

    fn off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()> {
        // A vote takes two writes and two syncs.
        self.delayed(4, move |executor| executor.off_core(work))
    }

    fn spawn(&self, class: TaskClass, task: LocalFuture<'static, ()>) {
        self.executor.spawn(class, task);
    }

    fn sleep(&self, time: Duration) -> LocalFuture<'static, ()> {
        self.executor.sleep(time)
    }

    fn yield_now(&self) -> LocalFuture<'static, ()> {
        self.executor.yield_now()
    }

    fn finish_off_core(&self) -> LocalFuture<'static, ()> {
        self.executor.finish_off_core()
    }

    fn durable_way(&self, len: usize, waiting: usize) -> DurableWay {
        self.executor.durable_way(len, waiting)
    }
}

/// Runs a scenario on a reliable network, once a leader commits entries.
fn with_group(
    seed: u64,
    scenario: impl FnOnce(&Rc<TestCluster>, &mut Rng) -> Result<(), String>,
) -> Result<(), String> {
    with_group_of(algorithm_of(seed), seed, scenario)
}

fn with_group_of(
    algorithm: Algorithm,
    seed: u64,
    scenario: impl FnOnce(&Rc<TestCluster>, &mut Rng) -> Result<(), String>,
) -> Result<(), String> {
    let group = start_cluster(algorithm, seed, Link::RELIABLE);
    group.transfers_leadership.set(false);
    let ran = await_commit_after(&group, Term(0), 10_000 * MS)
        .and_then(|_| scenario(&group, &mut Rng::stream(seed, "faults")));
    group.world.power_off();
    ran
}

fn setup(group: &TestCluster, node: NodeId) -> &NodeSetup {
    &group.setups[usize::from(node.0)]
}

/// The term of the last entry that was acknowledged to a client.
fn committed_term(group: &TestCluster) -> Term {
    group.oracle.borrow().acknowledged.values().next_back().map_or(Term(0), |log_id| log_id.term)
}

fn run_until(group: &Rc<TestCluster>, limit: Duration, what: &str, condition: impl Fn() -> bool) -> Result<(), String> {
    let until = group.world.now_ns() + limit.as_nanos() as u64;
    while !condition() {
        if group.world.now_ns() > until {
            return Err(format!("{what} within {limit:?}"));
        }
        run_for(group, 10 * MS)?;
    }
    Ok(())
}

/// Waits for a leader of a later term that commits an entry.
fn await_commit_after(group: &Rc<TestCluster>, term: Term, limit: Duration) -> Result<NodeId, String> {
    run_until(group, limit, "no new leader commits", || committed_term(group) > term && group.leader().is_some())?;
    Ok(group.leader().expect("a leader was just observed"))
}

/// Runs the simulation, and fails if there is an election.
fn run_without_election(group: &Rc<TestCluster>, time: Duration) -> Result<(), String> {
    let leadership = || (group.leader(), group.oracle.borrow().elected.len());
    let before = leadership();
    run_for(group, time)?;
    if leadership() == before { Ok(()) } else { Err(format!("the leader changed: {before:?}, {:?}", leadership())) }
}
