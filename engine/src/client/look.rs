//! Several reads of one shard at one moment, in the caller's thread.

use std::time::Duration;

use corering_base::error::Result;
use corering_base::now::Now;
use corering_runtime::Clock;

use super::{Client, Snapshot};
pub use crate::shard::look::Look;

impl Client {
    /// Read what lies on the shard of `key`, as [`Client::get`] would, all of one moment.
    pub fn look<T>(&self, key: &[u8], f: impl FnOnce(&Look<'_>) -> T) -> Result<T> {
        let view = &self.handle_of(key).view;
        let (state, at) = view.latest();
        self.check_open()?;
        Ok(f(&Look { shard: view.id, state: &state, at, clock: &*self.shared.clock }))
    }

    /// As [`Client::look`], in a view.
    pub fn look_at<T>(&self, snapshot: &Snapshot, key: &[u8], f: impl FnOnce(&Look<'_>) -> T) -> Result<T> {
        self.check_open()?;
        let view = &self.handle_of(key).view;
        let (state, at) = view.at(snapshot.mark(view.id));
        let clock = SnapshotClock { clock: &*self.shared.clock, snapshot };
        Ok(f(&Look { shard: view.id, state: &state, at, clock: &clock }))
    }
}

/// A clock whose wall time stands at the moment of a snapshot.
struct SnapshotClock<'a> {
    clock: &'a dyn Clock,
    snapshot: &'a Snapshot,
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
        self.snapshot.now()
    }

    fn pause(&self, time: Duration) {
        self.clock.pause(time);
    }
}
