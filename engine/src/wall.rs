//! A database's wall clock, which remembers that the machine's was set back.
//!
//! Guards: a key that had expired stays gone then (`now.rs`), also over a restart.
//! Crash leaves: the latest time as it was noted within the last [`NOTE_MS`]. If the clock is set back while the process is down, keys that expired
//! after the note are there again.
//! Does not: serve leases, locks and intervals, which use the monotonic clock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corering_base::event::Event;
use corering_base::ids::CommitTs;
use corering_base::now::{Now, SetBack, SetBacks};
use corering_runtime::{Clock, off_core};
use corering_txn::timestamps::Timestamps;
use parking_lot::Mutex;

use crate::client::Local;
use crate::root::Root;

/// While somebody asks for the time, it is noted on disk this often.
pub const NOTE_MS: u64 = 60_000;
/// After a note that failed.
const RETRY: Duration = Duration::from_secs(10);

/// A database's clock, which notices when the machine's is set back.
pub struct WallClock {
    clock: Arc<dyn Clock>,
    /// The latest that the clock has shown since it was last set back.
    latest_ms: AtomicU64,
    was_set_back: AtomicBool,
    set_backs: Mutex<SetBacks>,
    /// Commits of this opening; none before it serves.
    timestamps: OnceLock<Arc<Timestamps>>,
    /// From this time on another note is wanted.
    note_at_ms: AtomicU64,
    note: Event,
}

impl WallClock {
    /// Goes on from what the root record has noted.
    pub fn new(clock: Arc<dyn Clock>, latest_ms: u64, set_backs: SetBacks) -> WallClock {
        WallClock {
            clock,
            latest_ms: AtomicU64::new(latest_ms),
            was_set_back: AtomicBool::new(set_backs != SetBacks::default()),
            set_backs: Mutex::new(set_backs),
            timestamps: OnceLock::new(),
            note_at_ms: AtomicU64::new(u64::MAX),
            note: Event::default(),
        }
    }

    /// What a root record is to say of the clock: the latest time, and when it was set back. All commits so far are up to `last`.
    pub fn noted(&self, last: CommitTs) -> (u64, SetBacks) {
        // Notices what happened while the database was closed.
        self.now();
        let mut set_backs = self.set_backs.lock();
        *set_backs = set_backs.up_to(last);
        (self.latest_ms.load(Ordering::Acquire), *set_backs)
    }

    /// Goes on from the clock of a group, before the database serves: what had expired by that is not to come back.
    pub fn heard(&self, now: Now) {
        *self.set_backs.lock() = now.set_backs;
        self.was_set_back.store(now.set_backs != SetBacks::default(), Ordering::Release);
        self.latest_ms.store(now.unix_ms, Ordering::Release);
    }

    /// The database serves: commits are drawn from `timestamps`.
    pub fn begin(&self, timestamps: &Arc<Timestamps>) {
        let _ = self.timestamps.set(Arc::clone(timestamps));
        let (latest_ms, _) = self.noted(timestamps.last());
        self.note_at_ms.store(latest_ms.saturating_add(NOTE_MS), Ordering::Relaxed);
    }

    fn set_back(&self) -> Now {
        let mut set_backs = self.set_backs.lock();
        let latest_ms = self.latest_ms.load(Ordering::Acquire);
        let unix_ms = self.clock.wall_ms();
        // Another thread may have been first.
        if unix_ms < latest_ms {
            let up_to = self.timestamps.get().map_or(CommitTs::MAX, |timestamps| timestamps.last());
            *set_backs = set_backs.with(SetBack { up_to, latest_ms });
            self.was_set_back.store(true, Ordering::Release);
            self.latest_ms.store(unix_ms, Ordering::Release);
            self.note.set();
        }
        Now { unix_ms, set_backs: *set_backs }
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
        // Read first: a clock that then shows less was set back.
        let latest_ms = self.latest_ms.load(Ordering::Acquire);
        let unix_ms = self.clock.wall_ms();
        if unix_ms < latest_ms {
            return self.set_back();
        }
        if unix_ms > latest_ms {
            // Whoever comes late changes nothing: the clock may have been set back meanwhile.
            let _ = self.latest_ms.compare_exchange(latest_ms, unix_ms, Ordering::AcqRel, Ordering::Relaxed);
            if unix_ms >= self.note_at_ms.load(Ordering::Relaxed) {
                self.note.set();
            }
        }
        let was_set_back = self.was_set_back.load(Ordering::Acquire);
        let set_backs = if was_set_back { *self.set_backs.lock() } else { SetBacks::default() };
        Now { unix_ms, set_backs }
    }

    fn pause(&self, time: Duration) {
        self.clock.pause(time);
    }
}

/// Notes on disk how late it is: while somebody asks for the time, and when the clock was set back.
pub async fn keep(local: Local, root: Arc<Root>) {
    let clock = root.clock();
    loop {
        clock.note.wait().await;
        clock.note_at_ms.store(u64::MAX, Ordering::Relaxed);
        let root = Arc::clone(&root);
        match off_core(&*local.executor, move || root.note_time()).await {
            Ok(noted_ms) => clock.note_at_ms.store(noted_ms.saturating_add(NOTE_MS), Ordering::Relaxed),
            Err(error) => {
                tracing::warn!(%error, "cannot note the time: keys that expire now may be there again if the clock is set back");
                local.executor.sleep(RETRY).await;
                clock.note.set();
            }
        }
    }
}
