//! Keyspace services that all threads share: settings, blocked clients, ordered notifications,
//! expiry tracking and cursors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use corering_engine::runtime::cgroup;
use corering_engine::{CacheLimit, Durability, Error};
use parking_lot::Mutex;

use super::ages::KeyAges;
use super::blocked_clients::BlockedClients;
use super::cursors::Cursors;
use super::events::ExpiryTracker;
use super::field_expiry::FieldExpiry;
use super::key_counts::KeyCounts;
use super::landmarks::AllLandmarks;
use super::sequencer::NotificationSequencer;
use crate::config::Settings;

/// The receivers of a message: SUBSCRIBE and PSUBSCRIBE clients, or SSUBSCRIBE clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audience {
    All,
    Shard,
}

/// The server functions that operations need.
pub trait Host: Send + Sync {
    /// Whether no client is subscribed to any channel.
    fn has_no_subscribers(&self) -> bool;

    /// Number of subscribers that a message on `channel` would reach.
    fn receivers(&self, audience: Audience, channel: &[u8]) -> usize;

    /// Sends a message to a channel's subscribers. Disconnects a subscriber with more than
    /// `bytes_max` queued, unless `bytes_max` is 0.
    fn publish(&self, audience: Audience, channel: &[u8], message: &[u8], bytes_max: u64) -> usize;

    /// Reports an engine error. A fatal one stops the server.
    fn report_error(&self, error: &Error);
}

struct LiveSettings {
    current: ArcSwap<Settings>,
    /// Incremented when the settings are replaced. Cheaper to read than the settings.
    version: AtomicU64,
}

/// The state that the key commands of all connections share.
pub struct KeyspaceServices {
    host: Arc<dyn Host>,
    settings: Arc<LiveSettings>,
    pub blocked_clients: Arc<BlockedClients>,
    pub sequencer: NotificationSequencer,
    pub expiries: Arc<ExpiryTracker>,
    pub cursors: Cursors,
    pub landmarks: AllLandmarks,
    pub key_counts: KeyCounts,
    /// When keys were last written.
    pub ages: KeyAges,
    /// When hash fields expire.
    pub field_expiry: FieldExpiry,
    /// The shared limit and the durability level that eviction uses.
    pub(crate) eviction_settings: Mutex<Option<(Option<CacheLimit>, Durability)>>,
    pub(crate) follows_source: std::sync::atomic::AtomicBool,
    started: Instant,
    stopping: AtomicBool,
}

impl KeyspaceServices {
    pub fn new(host: Box<dyn Host>, settings: Settings) -> KeyspaceServices {
        let settings = LiveSettings { current: ArcSwap::from_pointee(settings), version: AtomicU64::new(0) };
        KeyspaceServices::with(host.into(), Arc::new(settings), Instant::now())
    }

    /// Returns the services for another engine of the same server. They share its settings and clock.
    pub fn for_new_engine(&self) -> KeyspaceServices {
        KeyspaceServices::with(Arc::clone(&self.host), Arc::clone(&self.settings), self.started)
    }

    /// Like [`KeyspaceServices::for_new_engine`], with another way to reach the server's clients.
    pub fn for_new_engine_with(&self, host: Arc<dyn Host>) -> KeyspaceServices {
        KeyspaceServices::with(host, Arc::clone(&self.settings), self.started)
    }

    fn with(host: Arc<dyn Host>, settings: Arc<LiveSettings>, started: Instant) -> KeyspaceServices {
        let memory = usize::try_from(settings.current.load().memory.unwrap_or_else(|| cgroup::memory() / 2))
            .unwrap_or(usize::MAX);
        KeyspaceServices {
            host,
            settings,
            blocked_clients: Arc::default(),
            sequencer: NotificationSequencer::default(),
            // The larger share: a key that does not fit may expire without an event, whereas a hash
            // is only cleaned up later.
            expiries: Arc::new(ExpiryTracker::new(memory / 4)),
            cursors: Cursors::default(),
            landmarks: AllLandmarks::default(),
            key_counts: KeyCounts::default(),
            ages: KeyAges::default(),
            field_expiry: FieldExpiry::new(memory / 16),
            eviction_settings: Mutex::default(),
            follows_source: false.into(),
            started,
            stopping: AtomicBool::new(false),
        }
    }

    pub fn settings(&self) -> arc_swap::Guard<Arc<Settings>> {
        self.settings.current.load()
    }

    pub fn set_settings(&self, settings: Settings) {
        self.settings.current.store(Arc::new(settings));
        self.settings.version.fetch_add(1, Ordering::Release);
    }

    /// Replaces the settings atomically. `change` is called again if another change comes first.
    pub fn update_settings(&self, change: impl Fn(&Settings) -> Settings) {
        self.settings.current.rcu(|current| change(current));
        self.settings.version.fetch_add(1, Ordering::Release);
    }

    /// Settings loaded after this call are at least as new as the returned version.
    #[inline]
    pub fn settings_version(&self) -> u64 {
        self.settings.version.load(Ordering::Acquire)
    }

    /// Nanoseconds since the start.
    pub fn monotonic_ns(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    /// Milliseconds since the start.
    pub fn monotonic_ms(&self) -> u64 {
        self.monotonic_ns() / 1_000_000
    }

    #[inline]
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    pub fn begin_stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }

    pub fn has_no_subscribers(&self) -> bool {
        self.host.has_no_subscribers()
    }

    pub fn receivers(&self, audience: Audience, channel: &[u8]) -> usize {
        self.host.receivers(audience, channel)
    }

    /// Sends a message to a channel's subscribers.
    pub fn publish(&self, audience: Audience, channel: &[u8], message: &[u8]) -> usize {
        self.host.publish(audience, channel, message, self.settings().pubsub_output_limit.hard_bytes)
    }

    pub fn report_error(&self, error: &Error) {
        self.host.report_error(error);
    }
}
