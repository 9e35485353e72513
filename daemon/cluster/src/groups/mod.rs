//! Runs `corering_groups` on a real node (docs/internals/groups.md).
//!
//! Leaves to the daemon's main thread: serving the root group. To a [`GroupService`]: the others.

pub mod commands;
pub mod discard;
mod disputes;
pub(crate) mod kept_entries;
mod leader_history;
pub mod recovery;
pub mod refusals;
pub(crate) mod root_voters;
pub(crate) mod roster;
pub mod share;
pub mod status;
pub(crate) mod survey;
pub(crate) mod takeover;
pub(crate) mod unlisted;

use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use corering_engine::options::MEMORY_MIN;
use corering_engine::pending::{Pending, pending};
use corering_engine::raft::{Member, RaftOptions};
use corering_engine::runtime::host::{Machine, ShardPool, SharedThread};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, Fs, Host, LocalFuture, ShardMain, off_core};
use corering_engine::{Error, Options, Result};
use corering_groups::{CallError, CallResult, Config, Environment, GroupId, Groups, Leader, SplitCheck};

use crate::catalog::relay;
use crate::chaos::{Chaos, ChaosExecutor};
use crate::control::{ControlEvent, ControlSender};
use crate::health;
use crate::join::cluster_id;
use crate::node::Node;
use crate::node_info::NodeInfo;
use crate::notifier::Notifier;
use crate::peers::PeerDirectory;

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the clients of the data groups that this node leads. See [`Environment`].
pub trait GroupService: Send + Sync {
    /// These two may block.
    fn start(&self, leader: &Arc<Leader>);
    fn stop(&self, leader: &Arc<Leader>);
    fn on_notice(&self, bytes: &[u8]);
    fn describe(&self, leader: &Leader, request: String) -> Pending<String>;
    fn check_split(&self, leader: &Leader) -> SplitCheck;
    /// A replica is about to open its files.
    fn free_descriptors(&self);
}

pub(crate) fn config(peers: &PeerDirectory, raft: RaftOptions, options: &Options, machine_bytes: u64) -> Config {
    let settings = &peers.access.configured.settings;
    // The most replicas that a balanced node has, since the number of groups is rounded up.
    let replicas = 2 * u64::from(settings.groups_per_node.max(1)) * u64::from(settings.replicas);
    let memory = options.fitted(1, machine_bytes).memory.map(|memory| (memory / replicas).max(MEMORY_MIN));
    Config {
        cluster: cluster_id(&peers.first_secret),
        raft: RaftOptions {
            // The root group's are scaled to the disk.
            segment_bytes: (raft.segment_bytes / 4).next_multiple_of(256 << 10),
            retained_memory_bytes: raft.retained_memory_bytes / replicas,
            ..raft
        },
        options: Options { memory, ..options.clone() },
        replicas: settings.replicas.into(),
        zone: settings.zone.clone(),
        groups_per_node: settings.groups_per_node.into(),
        rebuild_after: settings.rebuild_after,
        move_rate: settings.move_rate,
    }
}

pub(crate) struct NodeEnvironment {
    /// All groups use its cipher, so a node has one keyring.
    root: Arc<dyn Fs>,
    control: ControlSender,
    chaos: Arc<Chaos>,
    /// Set before any data group runs.
    started: OnceLock<(Arc<Node>, Arc<dyn GroupService>)>,
    pub root_engine_closed: Notifier,
    /// The thread that receives the frames of all groups also runs their Raft nodes.
    pub raft_thread: Arc<SharedThread>,
    shard_pool: Arc<ShardPool>,
}

impl NodeEnvironment {
    pub fn new(root: Arc<dyn Fs>, control: ControlSender, chaos: Arc<Chaos>) -> NodeEnvironment {
        let (started, root_engine_closed, raft_thread, shard_pool) = Default::default();
        NodeEnvironment { root, control, chaos, started, root_engine_closed, raft_thread, shard_pool }
    }

    fn run_blocking<'a>(
        &self,
        leader: &Arc<Leader>,
        executor: &'a dyn Executor,
        work: fn(&Node, &dyn GroupService, &Arc<Leader>),
    ) -> LocalFuture<'a, ()> {
        let (started, leader) = (self.started.get().cloned(), Arc::clone(leader));
        Box::pin(off_core(executor, move || started.iter().for_each(|(node, service)| work(node, &**service, &leader))))
    }
}

impl Environment for NodeEnvironment {
    fn host(&self, dir: &Path) -> Result<Arc<dyn Host>> {
        self.started.get().inspect(|(_, service)| service.free_descriptors());
        let machine = Machine::new(&self.root.root().join(dir), false)?;
        let host: Arc<dyn Host> = Arc::new(machine.with_shard_pool(Arc::clone(&self.shard_pool)));
        Ok(self.root.cipher().map(|cipher| cipher.attach_to_host(&host)).unwrap_or(host))
    }

    fn start_raft(&self, _: &dyn Host, main: ShardMain) -> Result<()> {
        self.raft_thread.start(main);
        Ok(())
    }

    fn log_executor(&self, executor: Rc<dyn Executor>) -> Rc<dyn Executor> {
        if self.chaos.is_allowed {
            Rc::new(ChaosExecutor { executor, chaos: Arc::clone(&self.chaos) })
        } else {
            executor
        }
    }

    fn may_hold_data(&self, member: &Member) -> bool {
        NodeInfo::from_member(member).is_none_or(|info| !info.is_drained && !info.is_reader)
    }

    fn start_serving<'a>(&'a self, leader: &'a Arc<Leader>, executor: &'a dyn Executor) -> LocalFuture<'a, ()> {
        match leader.group.is_root() {
            true => Box::pin(async { self.control.send(ControlEvent::BecameLeader(leader.engine.clone())) }),
            false => Box::pin(async move {
                if let Some((node, _)) = self.started.get() {
                    relay::catch_up_with_quorum(node, leader, executor).await;
                }
                self.run_blocking(leader, executor, |_, service, leader| service.start(leader)).await;
            }),
        }
    }

    fn drain<'a>(&'a self, leader: &'a Arc<Leader>, executor: &'a dyn Executor) -> LocalFuture<'a, ()> {
        match leader.group.is_root() {
            true => self.run_blocking(leader, executor, |node, _, leader| node.release_clients(leader.term)),
            false => self.run_blocking(leader, executor, |_, service, leader| service.stop(leader)),
        }
    }

    fn stop_serving<'a>(&'a self, leader: &'a Arc<Leader>, executor: &'a dyn Executor) -> LocalFuture<'a, ()> {
        if !leader.group.is_root() {
            return self.drain(leader, executor);
        }
        self.control.send(ControlEvent::LostLeadership);
        Box::pin(self.root_engine_closed.notified())
    }

    fn describe(&self, leader: &Leader, request: String) -> Pending<String> {
        self.started
            .get()
            .map_or_else(|| Pending::ready(Err(Error::Closed)), |(_, service)| service.describe(leader, request))
    }

    fn check_split(&self, leader: &Leader) -> SplitCheck {
        self.started.get().map_or(SplitCheck::Undecided, |(_, service)| service.check_split(leader))
    }

    fn is_disputed(&self, group: GroupId) -> bool {
        self.started.get().is_some_and(|(node, _)| node.peers.takeovers.is_disputed(group))
    }

    fn objecting_nodes(&self) -> Vec<NodeId> {
        let Some((node, _)) = self.started.get() else { return Vec::new() };
        let listed = health::nodes_where(node, |peer| !peer.was_checked || peer.unreachable.is_some());
        listed.into_iter().chain(unlisted::nodes(node).into_iter().map(|(number, _)| number)).collect()
    }

    fn on_failure(&self, group: GroupId, error: Error) {
        tracing::error!(%group, %error, "this node's replica of a group has failed");
        self.control.send(ControlEvent::NodeFailed(error));
    }

    fn on_notice(&self, bytes: &[u8]) {
        self.started.get().inspect(|(_, service)| service.on_notice(bytes));
    }
}

impl Node {
    /// Starts the replicas of the data groups, once the cluster has grown or all its shares are restored.
    pub fn start_groups(self: &Arc<Self>, service: Arc<dyn GroupService>) -> Result<()> {
        self.environment.started.get_or_init(|| (Arc::clone(self), service));
        let node = Arc::clone(self);
        let run = async move |executor: Rc<dyn Executor>| {
            while node.missing_shares().is_some() {
                executor.sleep(node.failover / 7).await;
            }
            Arc::clone(&node.groups).run(executor).await;
        };
        self.machine
            .start_thread("corering-groups", move |executor| Box::pin(async move { run(executor).await }))?
            .started()
    }

    /// Runs work that calls the groups' leaders, and blocks until it is done.
    pub(crate) fn with_groups<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Groups, &dyn Executor) -> CallResult<T> + Send + 'static,
    ) -> std::result::Result<T, String> {
        let (groups, (done, result)) = (Arc::clone(&self.groups), pending(None));
        let thread = self.machine.start_thread("corering-save", move |executor| {
            Box::pin(async move { done.complete(Ok(work(&groups, &*executor).await)) })
        });
        let result = thread.and_then(|thread| thread.started()).and_then(|()| result.wait());
        result.map_err(CallError::from).flatten().map_err(|error| error.to_string())
    }

    /// Whether this node has `save-to`, or has served `corering backup` since it started.
    pub(crate) fn makes_backups(&self) -> bool {
        self.peers.access.configured.settings.save_to.is_some() || self.has_served_backup.load(Ordering::Relaxed)
    }

    /// Hands over the data groups that this node leads, and closes their replicas.
    pub(crate) fn stop_groups(&self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !self.groups.stop_replicas() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
