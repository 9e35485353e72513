//! A database's wall clock, which remembers when the system clock was set back.
//!
//! Guards: an expired key stays expired after a set-back (`now.rs`), also across a restart.
//! Crash leaves: the time as it was persisted within the last [`PERSIST_INTERVAL_MS`]. If the clock
//! is set back while the process is down, keys that expired after that time reappear.
//! Does not: time leases, locks and intervals, which use the monotonic clock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corering_base::event::Event;
use corering_base::fork_safe::Mutex;
use corering_base::ids::CommitTs;
use corering_base::now::{Now, SetBack, SetBacks};
use corering_runtime::{Clock, off_core};
use corering_txn::timestamps::Timestamps;

use crate::client::Local;
use crate::root::Root;

/// How often the time is persisted while the clock is being read.
pub const PERSIST_INTERVAL_MS: u64 = 60_000;
/// Delay before a failed attempt to persist the time is repeated.
const RETRY: Duration = Duration::from_secs(10);

/// A clock that detects when the system clock is set back.
pub struct WallClock {
    clock: Arc<dyn Clock>,
    /// The latest time that the clock has shown since it was last set back.
    latest_ms: AtomicU64,
    /// The clock shows no later time than this. Lowering it is not a set-back.
    ceiling_ms: AtomicU64,
    was_set_back: AtomicBool,
    set_backs: Mutex<SetBacks>,
    /// The source of this epoch's commit numbers. Unset until the database serves.
    timestamps: OnceLock<Arc<Timestamps>>,
    /// The time at which the clock is next due to be persisted.
    persist_at_ms: AtomicU64,
    persist_due: Event,
}

impl WallClock {
    /// Continues from the clock state stored in the superblock.
    pub fn new(clock: Arc<dyn Clock>, latest_ms: u64, set_backs: SetBacks) -> WallClock {
        WallClock {
            clock,
            latest_ms: AtomicU64::new(latest_ms),
            ceiling_ms: AtomicU64::new(u64::MAX),
            was_set_back: AtomicBool::new(set_backs != SetBacks::default()),
            set_backs: Mutex::new(set_backs),
            timestamps: OnceLock::new(),
            persist_at_ms: AtomicU64::new(u64::MAX),
            persist_due: Event::default(),
        }
    }

    /// Returns the clock state to store in the superblock: the latest time and the set-backs.
    /// `last` is an upper bound on all commits so far.
    pub fn persistent_state(&self, last: CommitTs) -> (u64, SetBacks) {
        // Detects a set-back that happened while the database was closed.
        self.now();
        let mut set_backs = self.set_backs.lock();
        *set_backs = set_backs.up_to(last);
        (self.latest_ms.load(Ordering::Acquire), *set_backs)
    }

    /// Continues from a Raft group's clock, so that keys that expired by that clock stay expired.
    /// Called before the database serves.
    pub fn adopt_group_time(&self, now: Now) {
        *self.set_backs.lock() = now.set_backs;
        self.was_set_back.store(now.set_backs != SetBacks::default(), Ordering::Release);
        self.latest_ms.store(now.unix_ms, Ordering::Release);
    }

    /// Called when the database starts serving. Commit numbers come from `timestamps`.
    pub fn begin(&self, timestamps: &Arc<Timestamps>) {
        let _ = self.timestamps.set(Arc::clone(timestamps));
        let (latest_ms, _) = self.persistent_state(timestamps.last());
        self.persist_at_ms.store(latest_ms.saturating_add(PERSIST_INTERVAL_MS), Ordering::Relaxed);
    }

    pub fn set_ceiling(&self, unix_ms: Option<u64>) {
        self.ceiling_ms.store(unix_ms.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The time without the ceiling, for recording when something happened.
    pub fn real_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    fn record_set_back(&self) -> Now {
        let mut set_backs = self.set_backs.lock();
        let latest_ms = self.latest_ms.load(Ordering::Acquire);
        let unix_ms = self.clock.wall_ms();
        // Another thread may have recorded it already.
        if unix_ms < latest_ms {
            let up_to = self.timestamps.get().map_or(CommitTs::MAX, |timestamps| timestamps.last());
            *set_backs = set_backs.with(SetBack { up_to, latest_ms });
            self.was_set_back.store(true, Ordering::Release);
            self.latest_ms.store(unix_ms, Ordering::Release);
            self.persist_due.set();
        }
        Now { unix_ms: unix_ms.min(self.ceiling_ms.load(Ordering::Relaxed)), set_backs: *set_backs }
    }
}

impl Clock for WallClock {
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
        // Read this first: if the clock then shows an earlier time, it was set back.
        let latest_ms = self.latest_ms.load(Ordering::Acquire);
        let unix_ms = self.clock.wall_ms();
        if unix_ms < latest_ms {
            return self.record_set_back();
        }
        if unix_ms > latest_ms {
            // A thread that loses the race changes nothing, because the clock may have been set
            // back meanwhile.
            let _ = self.latest_ms.compare_exchange(latest_ms, unix_ms, Ordering::AcqRel, Ordering::Relaxed);
            if unix_ms >= self.persist_at_ms.load(Ordering::Relaxed) {
                self.persist_due.set();
            }
        }
        let was_set_back = self.was_set_back.load(Ordering::Acquire);
        let set_backs = if was_set_back { *self.set_backs.lock() } else { SetBacks::default() };
        Now { unix_ms: unix_ms.min(self.ceiling_ms.load(Ordering::Relaxed)), set_backs }
    }

    fn pause(&self, time: Duration) {
        self.clock.pause(time);
    }
}

/// Persists the time periodically while the clock is being read, and after each set-back.
pub async fn persist_clock(local: Local, root: Arc<Root>) {
    let clock = root.clock();
    loop {
        clock.persist_due.wait().await;
        clock.persist_at_ms.store(u64::MAX, Ordering::Relaxed);
        let root = Arc::clone(&root);
        match off_core(&*local.executor, move || root.persist_time()).await {
            Ok(persisted_ms) => {
                clock.persist_at_ms.store(persisted_ms.saturating_add(PERSIST_INTERVAL_MS), Ordering::Relaxed)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot persist the current time; keys that expire now may reappear if the clock is set back");
                local.executor.sleep(RETRY).await;
                clock.persist_due.set();
            }
        }
    }
}
