//! Server state shared by the shard threads and the main thread.

use std::collections::HashSet;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use corering_acl::Accounts;
use corering_cluster::access::{Access, ClientService, LiveAccess};
use corering_cluster::control::{ControlEvent, ControlSender};
use corering_cluster::forwarding::LinkOrigin;
use corering_cluster::status::Cluster;
use corering_connect::server::open_transactions::OpenTransactions;
use corering_engine::{Engine, Error, ShardId};
use corering_exec::config::Settings;
use corering_exec::services::{Audience, Host, KeyspaceServices};
use corering_groups::Leader;
use corering_lua::Scripts;
use corering_tls::Tls;
use crossbeam_utils::CachePadded;
use parking_lot::{Condvar, Mutex};

use super::fences::Fences;
use super::lock_sessions::LockSessions;
use super::master_names::MasterNames;
use super::migrations::Migrations;
use super::monitors::Monitors;
use super::names::CommandNames;
use super::pauses::Pauses;
use super::pubsub::PubSub;
use super::registry::Registry;
use super::replica::Replica;
use super::saves::Saves;
use super::stats::Stats;
use super::tracking::Tracking;
use crate::logging::LevelHandle;

/// The identity of one server run: its id, port and configuration file.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// 40 hexadecimal digits, different in each run.
    pub run_id: String,
    pub port: u16,
    pub config_file: String,
}

/// Gives operations access to the server's clients.
struct ClientHost {
    registry: Arc<Registry>,
    pubsub: Arc<PubSub>,
    stats: Arc<Stats>,
    control: ControlSender,
}

impl Host for ClientHost {
    fn has_no_subscribers(&self) -> bool {
        self.pubsub.has_no_subscribers()
    }

    fn receivers(&self, audience: Audience, channel: &[u8]) -> usize {
        self.pubsub.receivers(audience, channel)
    }

    fn publish(&self, audience: Audience, channel: &[u8], message: &[u8], bytes_max: u64) -> usize {
        self.pubsub.publish(audience, channel, message, |client, queued_bytes| {
            if bytes_max > 0 && queued_bytes as u64 > bytes_max {
                self.stats.count_disconnect("unread_messages");
                tracing::warn!(client.address = %client.addr, client_id = client.id, "disconnecting a client: it does not read its messages");
                self.registry.kill(client);
            }
        })
    }

    fn report_error(&self, error: &Error) {
        if matches!(error, Error::Poisoned(_)) {
            self.control.send(ControlEvent::EngineFailed(error.clone()));
        }
    }
}

/// What a server needs to start, besides its engine.
pub struct SharedInit {
    pub settings: Settings,
    pub accounts: Accounts,
    pub access: Arc<LiveAccess>,
    pub tls: Option<Tls>,
    pub control: ControlSender,
    pub levels: LevelHandle,
    pub identity: Identity,
    pub names: CommandNames,
    /// The cluster of which this server is a node, if any.
    pub cluster: Option<Arc<dyn Cluster>>,
}

/// The state that belongs to one engine. A cluster node has one for each term as leader, and one
/// with a placeholder engine for all other times.
pub struct Shared {
    server: Arc<ServerState>,
    pub services: Arc<KeyspaceServices>,
    pub engine: Engine,
    is_follower: bool,
    /// The monotonic time at which this node became the root group's leader.
    pub leads_since: Option<Duration>,
    /// Set if the engine is that of a data group's leader.
    pub group: Option<Arc<Leader>>,
    pub lock_sessions: Arc<LockSessions>,
    pub tracking: Arc<Tracking>,
    pub pauses: Pauses,
    pub engine_stats: super::stats::engine::EngineStats,
    pub monitors: Monitors,
    pub wait_lines: super::wait_lines::WaitLines,
    pub replica: Replica,
    pub transactions: Arc<OpenTransactions>,
    /// The connections that `CALLS` has taken over.
    pub library_clients: corering_connect::server::Clients,
    failure_domain: std::sync::OnceLock<u64>,
    /// The number of batches that each thread is running on this engine.
    running_batches: Vec<CachePadded<AtomicUsize>>,
    /// A new leader is waiting for the other nodes to restore their subscriptions.
    pub awaits_subscribers: AtomicBool,
    /// The links on which they have.
    pub resumed_links: Mutex<HashSet<LinkOrigin>>,
    /// This leader's term began during an upgrade, so other nodes may relay clients to it.
    pub may_have_relayed_clients: bool,
}

impl Deref for Shared {
    type Target = ServerState;

    fn deref(&self) -> &ServerState {
        &self.server
    }
}

/// Counts a batch as running until it is dropped.
pub struct RunningBatch<'a>(&'a AtomicUsize);

impl Drop for RunningBatch<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The state that outlives a cluster node's engines.
pub struct ServerState {
    pub accounts: Accounts,
    pub access: Arc<LiveAccess>,
    /// The number of threads that serve connections.
    pub thread_count: u16,
    /// The state of the engine that was opened last.
    pub latest: Mutex<Weak<Shared>>,
    /// The TLS configuration for new connections.
    pub tls: ArcSwapOption<Tls>,
    pub registry: Arc<Registry>,
    pub fences: Fences,
    pub pubsub: Arc<PubSub>,
    pub migrations: Migrations,
    pub master_names: MasterNames,
    /// Number of connections blocked on a lock or an element.
    pub blocked: AtomicUsize,
    pub stats: Arc<Stats>,
    pub saves: Arc<Saves>,
    pub scripts: Scripts,
    pub control: ControlSender,
    pub levels: LevelHandle,
    pub identity: ArcSwap<Identity>,
    pub cluster: Option<Arc<dyn Cluster>>,
    /// The latest engine with which this node has led each data group.
    pub led_groups: Mutex<std::collections::HashMap<corering_groups::GroupId, std::sync::Weak<Shared>>>,
    /// The time of the last tick of each shard's housekeeping task.
    heartbeats_ms: Vec<AtomicU64>,
    /// Number of shards whose connections have all closed.
    drained: Mutex<u16>,
    drained_changed: Condvar,
}

impl Shared {
    /// On a cluster node, `engine` is the placeholder.
    pub fn new(engine: Engine, thread_count: u16, init: SharedInit) -> Shared {
        let SharedInit { settings, accounts, access, tls, control, levels, identity, names, cluster } = init;
        let registry = Arc::new(Registry::new(thread_count, names));
        let (pubsub, stats) = (Arc::<PubSub>::default(), Arc::new(Stats::new(thread_count, names)));
        let host = ClientHost {
            registry: Arc::clone(&registry),
            pubsub: Arc::clone(&pubsub),
            stats: Arc::clone(&stats),
            control: control.clone(),
        };
        let services = KeyspaceServices::new(Box::new(host), settings);
        let server = ServerState {
            latest: Mutex::default(),
            migrations: Migrations::default(),
            master_names: MasterNames::default(),
            accounts,
            access,
            thread_count,
            tls: ArcSwapOption::from_pointee(tls),
            registry,
            fences: Fences::new(thread_count),
            pubsub,
            blocked: AtomicUsize::new(0),
            stats,
            saves: Saves::new(),
            scripts: Scripts::default(),
            control,
            levels,
            identity: ArcSwap::from_pointee(identity),
            cluster,
            led_groups: Mutex::default(),
            heartbeats_ms: (0..thread_count).map(|_| AtomicU64::new(0)).collect(),
            drained: Mutex::new(0),
            drained_changed: Condvar::new(),
        };
        Shared::with_engine(Arc::new(server), services, engine)
    }

    /// A number that changes whenever unsynced writes may have been lost. A group loses none while it
    /// keeps its leader, and a single server none while its database stays mounted.
    pub fn failure_domain(&self) -> u64 {
        *self.failure_domain.get_or_init(|| {
            let client = self.engine.client();
            let superblock = self.services.settings().dir.join(corering_engine::layout::SUPERBLOCK_FILE);
            match self.cluster {
                Some(_) => client.epoch_origin().start.0,
                None => client.boot() ^ self.engine.report().db_id ^ crate::mount::id(&superblock),
            }
        })
    }

    fn with_engine(server: Arc<ServerState>, services: KeyspaceServices, engine: Engine) -> Shared {
        let services = Arc::new(services);
        Shared {
            tracking: Arc::new(Tracking::new(Arc::clone(&server.registry), Arc::clone(&services))),
            transactions: Arc::new(OpenTransactions::new(engine.client().clock().monotonic_ms())),
            services,
            engine,
            is_follower: server.cluster.is_some(),
            leads_since: None,
            group: None,
            lock_sessions: Arc::default(),
            pauses: Pauses::default(),
            engine_stats: Default::default(),
            monitors: Monitors::default(),
            wait_lines: Default::default(),
            replica: Replica::default(),
            library_clients: Default::default(),
            failure_domain: Default::default(),
            running_batches: (0..server.thread_count).map(|_| CachePadded::default()).collect(),
            awaits_subscribers: AtomicBool::new(true),
            resumed_links: Mutex::default(),
            may_have_relayed_clients: false,
            server,
        }
    }

    /// Returns the state for a term in which this node leads.
    pub fn for_leader(&self, engine: Engine) -> Shared {
        let shared = Shared::with_engine(Arc::clone(&self.server), self.services.for_new_engine(), engine);
        let leads_since = Some(Duration::from_millis(shared.services.monotonic_ms()));
        Shared { is_follower: false, leads_since, ..shared }
    }

    /// Returns the state for a data group that this node leads. Subscribers are at the root group.
    pub fn for_group(&self, leader: &Arc<Leader>, host: Arc<dyn Host>) -> Shared {
        let shared = Shared::with_engine(
            Arc::clone(&self.server),
            self.services.for_new_engine_with(host),
            leader.engine.clone(),
        );
        Shared { is_follower: false, group: Some(Arc::clone(leader)), awaits_subscribers: false.into(), ..shared }
    }

    /// Whether the engine is a placeholder without data.
    pub fn is_follower(&self) -> bool {
        self.is_follower
    }

    pub fn count_running(&self, thread: ShardId) -> RunningBatch<'_> {
        let count = &self.running_batches[thread.index()];
        count.fetch_add(1, Ordering::SeqCst);
        RunningBatch(count)
    }

    pub fn has_running_batches(&self) -> bool {
        self.running_batches.iter().any(|count| count.load(Ordering::SeqCst) > 0)
    }

    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.thread_count).map(ShardId)
    }

    /// Stops accepting connections. The open ones close once their replies are sent.
    pub fn stop(&self) {
        self.services.begin_stop();
        for shard in self.shards() {
            self.registry.wake_thread(shard);
        }
    }

    /// Records that a shard's thread is running its tasks.
    pub fn heartbeat(&self, shard: ShardId, now_ms: u64) {
        if let Some(heartbeat) = self.heartbeats_ms.get(shard.index()) {
            heartbeat.store(now_ms, Ordering::Relaxed);
        }
    }

    /// Whether every shard's thread has recorded a heartbeat within `within`.
    pub fn is_alive(&self, within: Duration) -> bool {
        self.shards().all(|shard| self.is_thread_alive(shard, within))
    }

    pub fn is_thread_alive(&self, shard: ShardId, within: Duration) -> bool {
        let last_ms = self.heartbeats_ms.get(shard.index()).map_or(0, |heartbeat| heartbeat.load(Ordering::Relaxed));
        self.services.monotonic_ms().saturating_sub(last_ms) <= within.as_millis() as u64
    }

    /// Records that the last connection of a shard has closed.
    pub fn mark_drained(&self, _: ShardId) {
        *self.drained.lock() += 1;
        self.drained_changed.notify_all();
    }

    /// Waits at most `time` until no shard has a connection left.
    pub fn wait_until_drained(&self, time: Duration) -> bool {
        let until = Instant::now() + time;
        let mut drained = self.drained.lock();
        while *drained < self.thread_count {
            if self.drained_changed.wait_until(&mut drained, until).timed_out() {
                return false;
            }
        }
        true
    }
}

impl ClientService for Shared {
    fn access(&self) -> Access {
        let (settings, users) = (Arc::clone(&self.services.settings()), Arc::clone(&self.accounts.users()));
        Access { settings, users, tls: self.tls.load_full() }
    }

    fn refuses_writes(&self) -> bool {
        self.stats.refuses_writes()
    }

    fn has_busy_script(&self) -> bool {
        self.scripts.busy.is_over_threshold()
    }
}
