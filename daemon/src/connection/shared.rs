//! Server state shared by the shard threads and the main thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use corering_acl::Accounts;
use corering_cluster::access::{Access, ClientService};
use corering_cluster::control::{ControlEvent, ControlSender};
use corering_cluster::status::Cluster;
use corering_engine::{Engine, Error, ShardId};
use corering_exec::config::Settings;
use corering_exec::services::{Audience, Host, KeyspaceServices};
use corering_lua::Scripts;
use corering_tls::Tls;
use parking_lot::{Condvar, Mutex};

use super::lock_sessions::LockSessions;
use super::migrations::Migrations;
use super::monitors::Monitors;
use super::names::CommandNames;
use super::pauses::Pauses;
use super::pubsub::PubSub;
use super::registry::Registry;
use super::saves::Saves;
use super::stats::Stats;
use super::tracking::Tracking;
use super::transactions::OpenTransactions;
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
    pub tls: Option<Tls>,
    pub control: ControlSender,
    pub levels: LevelHandle,
    pub identity: Identity,
    pub names: CommandNames,
    /// The cluster of which this server is a node, if any.
    pub cluster: Option<Arc<dyn Cluster>>,
}

pub struct Shared {
    pub services: Arc<KeyspaceServices>,
    pub accounts: Accounts,
    pub engine: Engine,
    pub shard_count: u16,
    /// The TLS configuration for new connections.
    pub tls: ArcSwapOption<Tls>,
    pub registry: Arc<Registry>,
    pub lock_sessions: Arc<LockSessions>,
    pub pubsub: Arc<PubSub>,
    pub tracking: Arc<Tracking>,
    pub pauses: Pauses,
    pub monitors: Monitors,
    pub migrations: Migrations,
    pub transactions: OpenTransactions,
    /// Number of connections blocked on a lock or an element.
    pub blocked: AtomicUsize,
    pub stats: Arc<Stats>,
    pub saves: Arc<Saves>,
    pub scripts: Scripts,
    pub control: ControlSender,
    pub levels: LevelHandle,
    pub identity: ArcSwap<Identity>,
    pub cluster: Option<Arc<dyn Cluster>>,
    /// The time of the last tick of each shard's housekeeping task.
    heartbeats_ms: Vec<AtomicU64>,
    /// Number of shards whose connections have all closed.
    drained: Mutex<u16>,
    drained_changed: Condvar,
}

impl Shared {
    pub fn new(engine: Engine, init: SharedInit) -> Shared {
        let SharedInit { settings, accounts, tls, control, levels, identity, names, cluster } = init;
        let shard_count = engine.shard_count();
        let registry = Arc::new(Registry::new(shard_count, names));
        let (pubsub, stats) = (Arc::<PubSub>::default(), Arc::new(Stats::new(shard_count, names)));
        let host = ClientHost {
            registry: Arc::clone(&registry),
            pubsub: Arc::clone(&pubsub),
            stats: Arc::clone(&stats),
            control: control.clone(),
        };
        let services = Arc::new(KeyspaceServices::new(Box::new(host), settings));
        Shared {
            tracking: Arc::new(Tracking::new(Arc::clone(&registry), Arc::clone(&services))),
            services,
            pauses: Pauses::default(),
            monitors: Monitors::default(),
            migrations: Migrations::default(),
            accounts,
            engine,
            shard_count,
            tls: ArcSwapOption::from_pointee(tls),
            registry,
            lock_sessions: Arc::default(),
            pubsub,
            transactions: OpenTransactions::default(),
            blocked: AtomicUsize::new(0),
            stats,
            saves: Saves::new(),
            scripts: Scripts::default(),
            control,
            levels,
            identity: ArcSwap::from_pointee(identity),
            cluster,
            heartbeats_ms: (0..shard_count).map(|_| AtomicU64::new(0)).collect(),
            drained: Mutex::new(0),
            drained_changed: Condvar::new(),
        }
    }

    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shard_count).map(ShardId)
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
        let oldest = self.heartbeats_ms.iter().map(|heartbeat| heartbeat.load(Ordering::Relaxed)).min().unwrap_or(0);
        self.services.monotonic_ms().saturating_sub(oldest) <= within.as_millis() as u64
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
        while *drained < self.shard_count {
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
}
