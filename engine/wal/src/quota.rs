//! The write quota: the bytes of puts that a leader may still accept, shared by its shards.
//!
//! Guards: the shards together never draw more than the limit for puts.
//! Leaves to `replication/`: setting the limit from the free space of all replicas.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use corering_base::error::Error;
use parking_lot::Mutex;

pub struct Quota {
    /// It counts from the start of the leadership, as the limits do.
    drawn: AtomicU64,
    limit: AtomicU64,
    /// The sum of all [`Reservation`]s.
    reserved: AtomicU64,
    /// Names the disk that sets the limit.
    disk: Mutex<PathBuf>,
    /// The limit and its disk, if the leader's own is left out.
    of_followers: Mutex<Option<(u64, PathBuf)>>,
}

impl Default for Quota {
    fn default() -> Quota {
        let (drawn, reserved, disk, of_followers) = Default::default();
        Quota { drawn, limit: AtomicU64::new(u64::MAX), reserved, disk, of_followers }
    }
}

impl Quota {
    /// Takes all of the bytes, or none.
    pub fn draw(&self, bytes: u64) -> bool {
        let limit = self.limit.load(Relaxed).saturating_sub(self.reserved());
        self.drawn.try_update(Relaxed, Relaxed, |drawn| drawn.checked_add(bytes).filter(|sum| *sum <= limit)).is_ok()
    }

    /// Reserves the bytes of something that the leader has stored already.
    pub fn reserve_for_followers(self: &Arc<Self>, bytes: u64) -> Result<Reservation, Error> {
        let of_followers = self.of_followers.lock();
        if let Some((limit, disk)) = &*of_followers
            && self.reserved() + self.drawn() + bytes > *limit
        {
            return Err(Error::NoSpace { path: disk.clone() });
        }
        self.reserved.fetch_add(bytes, Relaxed);
        Ok(Reservation { quota: Arc::clone(self), bytes })
    }

    pub fn reserved(&self) -> u64 {
        self.reserved.load(Relaxed)
    }

    pub fn set_follower_limit(&self, limit: Option<(u64, PathBuf)>) {
        *self.of_followers.lock() = limit;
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

/// Quota that no other write can draw. Dropping it gives the quota back.
pub struct Reservation {
    quota: Arc<Quota>,
    bytes: u64,
}

impl Reservation {
    pub fn draw(self) {
        self.quota.drawn.fetch_add(self.bytes, Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.quota.reserved.fetch_sub(self.bytes, Relaxed);
    }
}
