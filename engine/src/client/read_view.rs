//! Several consistent reads of one shard, on the calling thread.

use std::time::Duration;

use corering_base::error::Result;
use corering_base::now::Now;
use corering_runtime::{Clock, OnMiss};

use super::{Client, Reads, Snapshot};
pub use crate::shard::read_view::Look;

impl Client {
    /// Calls `f` with a consistent view of the shard that owns `key`. Its reads see what
    /// [`Client::get`] would see at one moment.
    pub fn look<T>(&self, key: &[u8], f: impl FnOnce(&Look<'_>) -> T) -> Result<T> {
        self.reads(OnMiss::Wait).look(key, f)
    }

    /// Like [`Client::look`], but reads from a snapshot.
    pub fn look_at<T>(&self, snapshot: &Snapshot, key: &[u8], f: impl FnOnce(&Look<'_>) -> T) -> Result<T> {
        self.reads(OnMiss::Wait).look_at(snapshot, key, f)
    }
}

impl Reads<'_> {
    /// See [`Client::look`]. It fails after a miss, whatever `f` has made of the error.
    #[inline]
    pub fn look<T>(self, key: &[u8], f: impl FnOnce(&Look<'_>) -> T) -> Result<T> {
        let Reads { client, on_miss } = self;
        let view = &client.handle_of(key).view;
        let intents =
            &if view.intents.any() && !client.ignores_intents { view.intents.current() } else { Default::default() };
        let (state, at) = view.latest();
        client.check_open()?;
        Look { view: Some(view), intents, on_miss, ..Look::new(view.id, &state, at, &*client.shared.clock) }.run(f)
    }

    /// See [`Client::look_at`] and [`Reads::look`].
    pub fn look_at<T>(self, snapshot: &Snapshot, key: &[u8], f: impl FnOnce(&Look<'_>) -> T) -> Result<T> {
        let Reads { client, on_miss } = self;
        client.check_open()?;
        let view = &client.handle_of(key).view;
        let (state, at) = view.at(snapshot.read_ts(view.id));
        let clock = SnapshotClock { clock: &*client.shared.clock, now: snapshot.now(view.id) };
        Look { intents: &snapshot.intents, on_miss, ..Look::new(view.id, &state, at, &clock) }.run(f)
    }
}

/// A clock whose wall time is fixed at the time of a snapshot.
struct SnapshotClock<'a> {
    clock: &'a dyn Clock,
    now: Now,
}

impl Clock for SnapshotClock<'_> {
    fn monotonic_ns(&self) -> u64 {
        self.clock.monotonic_ns()
    }

    fn boot_ns(&self) -> u64 {
        self.clock.boot_ns()
    }

    fn wall_ms(&self) -> u64 {
        self.now().unix_ms
    }

    fn now(&self) -> Now {
        self.now
    }

    fn pause(&self, time: Duration) {
        self.clock.pause(time);
    }
}
