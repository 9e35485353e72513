//! What the steps of all threads share: settings, who waits for elements, what is told of keys, and in which order.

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

/// Who hears a message: those who listen to a channel by SUBSCRIBE or PSUBSCRIBE, or those who do by SSUBSCRIBE.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audience {
    All,
    Shard,
}

/// What steps need of the server around them.
pub trait Host: Send + Sync {
    /// Whether nobody listens to any channel.
    fn is_silent(&self) -> bool;

    /// How many listen to a channel.
    fn receivers(&self, of: Audience, channel: &[u8]) -> usize;

    /// Give a message to all who listen to a channel. Whoever has more than `bytes_max` waiting, if that is not 0, is given up.
    fn publish(&self, to: Audience, channel: &[u8], message: &[u8], bytes_max: u64) -> usize;

    /// Look at what the engine could not do: one that cannot go on takes the server with it.
    fn note(&self, error: &Error);
}

pub struct Hub {
    host: Box<dyn Host>,
    settings: ArcSwap<Settings>,
    /// How often they were replaced: cheaper to look at than they are.
    settings_changes: AtomicU64,
    pub poppers: Arc<Poppers>,
    pub in_order: InOrder,
    pub expiries: Arc<Expiries>,
    pub cursors: Cursors,
    pub landmarks: AllLandmarks,
    pub key_counts: KeyCounts,
    /// When keys were written.
    pub ages: Ages,
    /// When fields of hashes expire.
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

    /// Settings that are loaded after this are at least as new.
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

    /// Give a message to all who listen to a channel.
    pub fn publish(&self, to: Audience, channel: &[u8], message: &[u8]) -> usize {
        self.host.publish(to, channel, message, self.settings().listener_output_limit.hard_bytes)
    }

    pub fn note(&self, error: &Error) {
        self.host.note(error);
    }
}
