//! The write quota: the bytes of puts that a leader may still accept, shared by its shards.
//!
//! Guards: the shards together never draw more than the limit.
//! Leaves to `replication/`: setting the limit from the free space of all replicas.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use corering_base::error::Error;
use parking_lot::Mutex;

pub struct Quota {
    /// Both count from the start of the leadership.
    drawn: AtomicU64,
    limit: AtomicU64,
    /// Names the disk that sets the limit.
    disk: Mutex<PathBuf>,
}

impl Default for Quota {
    fn default() -> Quota {
        Quota { drawn: AtomicU64::new(0), limit: AtomicU64::new(u64::MAX), disk: Mutex::default() }
    }
}

impl Quota {
    /// Takes all of the bytes, or none.
    pub fn draw(&self, bytes: u64) -> bool {
        let limit = self.limit.load(Relaxed);
        self.drawn.fetch_update(Relaxed, Relaxed, |drawn| drawn.checked_add(bytes).filter(|sum| *sum <= limit)).is_ok()
    }

    pub fn drawn(&self) -> u64 {
        self.drawn.load(Relaxed)
    }

    pub fn set_limit(&self, limit: u64, disk: PathBuf) {
        *self.disk.lock() = disk;
        self.limit.store(limit, Relaxed);
    }

    pub fn refuses_all(&self) -> bool {
        self.limit.load(Relaxed) == 0
    }

    /// The error of a put that exceeds the limit.
    pub fn refusal(&self) -> Error {
        Error::NoSpace { path: self.disk.lock().clone() }
    }
}
