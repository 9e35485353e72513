//! Keyspace services that all threads share: settings, blocked clients, ordered notifications,
//! expiry tracking and cursors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use corering_engine::Error;
use corering_engine::runtime::granted;

use super::ages::Ages;
use super::cursors::Cursors;
use super::events::Expiries;
use super::field_times::FieldTimes;
use super::in_order::InOrder;
use super::key_counts::KeyCounts;
use super::landmarks::AllLandmarks;
use super::poppers::Poppers;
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
    fn is_silent(&self) -> bool;

    /// Number of subscribers that a message on `channel` would reach.
    fn receivers(&self, of: Audience, channel: &[u8]) -> usize;

    /// Sends a message to a channel's subscribers. Disconnects a subscriber with more than
    /// `bytes_max` queued, unless `bytes_max` is 0.
    fn publish(&self, to: Audience, channel: &[u8], message: &[u8], bytes_max: u64) -> usize;

    /// Reports an engine error. A fatal one stops the server.
    fn note(&self, error: &Error);
}

/// The state that the key commands of all connections share.
pub struct Hub {
    host: Box<dyn Host>,
    settings: ArcSwap<Settings>,
    /// Incremented when the settings are replaced. Cheaper to read than the settings.
    settings_changes: AtomicU64,
    pub poppers: Arc<Poppers>,
    pub in_order: InOrder,
    pub expiries: Arc<Expiries>,
    pub cursors: Cursors,
    pub landmarks: AllLandmarks,
    pub key_counts: KeyCounts,
    /// When keys were last written.
    pub ages: Ages,
    /// When hash fields expire.
    pub field_times: FieldTimes,
    started: Instant,
    stopping: AtomicBool,
}

impl Hub {
    pub fn new(host: Box<dyn Host>, settings: Settings) -> Hub {
        let memory = usize::try_from(settings.memory.unwrap_or_else(|| granted::memory() / 2)).unwrap_or(usize::MAX);
        Hub {
            host,
            settings: ArcSwap::from_pointee(settings),
            settings_changes: AtomicU64::new(0),
            poppers: Arc::default(),
            in_order: InOrder::default(),
            // The larger share: a key that does not fit may expire without an event, whereas a hash is only cleaned up later.
            expiries: Arc::new(Expiries::new(memory / 4)),
            cursors: Cursors::default(),
            landmarks: AllLandmarks::default(),
            key_counts: KeyCounts::default(),
            ages: Ages::default(),
            field_times: FieldTimes::new(memory / 16),
            started: Instant::now(),
            stopping: AtomicBool::new(false),
        }
    }

    pub fn settings(&self) -> arc_swap::Guard<Arc<Settings>> {
        self.settings.load()
    }

    pub fn set_settings(&self, settings: Settings) {
        self.settings.store(Arc::new(settings));
        self.settings_changes.fetch_add(1, Ordering::Release);
    }

    /// Settings loaded after this call are at least as new as the returned version.
    pub fn settings_changes(&self) -> u64 {
        self.settings_changes.load(Ordering::Acquire)
    }

    /// Nanoseconds since the start.
    pub fn monotonic_ns(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    /// Milliseconds since the start.
    pub fn monotonic_ms(&self) -> u64 {
        self.monotonic_ns() / 1_000_000
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    pub fn begin_stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub fn is_silent(&self) -> bool {
        self.host.is_silent()
    }

    pub fn receivers(&self, of: Audience, channel: &[u8]) -> usize {
        self.host.receivers(of, channel)
    }

    /// Sends a message to a channel's subscribers.
    pub fn publish(&self, to: Audience, channel: &[u8], message: &[u8]) -> usize {
        self.host.publish(to, channel, message, self.settings().listener_output_limit.hard_bytes)
    }

    pub fn note(&self, error: &Error) {
        self.host.note(error);
    }
}
