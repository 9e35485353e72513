//! The root record of an open database, as it is changed while the engine runs.
//!
//! Guards: what it promises ahead is durable before anybody relies on it: commit numbers that a crash of the machine may take are
//! not given out again, and a lease that is not on disk is waited for. A copy in memory never runs ahead of the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corering_base::error::Result;
use corering_base::ids::CommitTs;
pub use corering_base::layout::SUPERBLOCK_FILE;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::{Clock, Host};
use parking_lot::Mutex;

use crate::wall::WallClock;

/// Commits reserved ahead: at two million a second, enough for half an hour without a checkpoint.
const RESERVE: u64 = 1 << 32;
/// A leader reserves so many numbers ahead for each of its shards: several times the commits that fit into a shard's log buffer, where they
/// wait until they are committed. A failover skips the reservation, so it is kept to one second of [`COMMITS_OF_A_MS`]. The numbers of a group
/// then stay near the clock, which is all that a restore knows of the failovers since its backup.
const RESERVE_OF_SHARD: u64 = 1 << 20;
/// A replica records so many numbers more than were reserved, so that it seldom saves the record.
const REPLICA_SLACK: u64 = 1 << 20;
/// A life begins at the milliseconds of the wall clock times this, see [`Root::begin_life`]: a million numbers a second.
const COMMITS_OF_A_MS: u64 = 1 << 10;
/// A clock beyond the year 2109 is wrong; and clients whose numbers are doubles know those up to 2^53.
const CLOCK_MS_MAX: u64 = 1 << 42;

/// A restored database begins so many commit numbers behind those that its original is known to have reserved, and behind the wall clock's: each
/// crash of the original since then may have skipped [`RESERVE`] of them.
const AHEAD_OF_ORIGINAL: u64 = 1 << 40;

/// Behind every commit number, and so every fencing token, that the database of this record may have given out until now, unless it crashed some
/// hundred times since.
pub fn behind_all_given_out(original: &Superblock, last: CommitTs, now_ms: u64) -> CommitTs {
    let known = original.reserved_commits.max(last).max(by_clock(now_ms));
    CommitTs(known.0 + AHEAD_OF_ORIGINAL)
}

/// How many numbers a leader with so many shards reserves with each cut.
pub fn leader_reserve(shards: usize) -> u64 {
    shards as u64 * RESERVE_OF_SHARD
}

fn by_clock(now_ms: u64) -> CommitTs {
    CommitTs(now_ms.min(CLOCK_MS_MAX) * COMMITS_OF_A_MS)
}

pub struct Root {
    kept: Mutex<(MirrorFile, Superblock)>,
    boot: u64,
    /// The longest unsynced lease promised durably in this boot; read without the lock.
    promised_ms: AtomicU64,
    clock: Arc<WallClock>,
    /// Where the record lies; zero if that cannot be told.
    place: u64,
    /// Until then a lock may be held of which nothing is on disk: the machine was stopped since it was granted.
    closed_until_ms: u64,
}

impl Root {
    /// `record` is what `mirror` has.
    pub fn new(host: &Arc<dyn Host>, clock: Arc<dyn Clock>, mirror: MirrorFile, record: Superblock) -> Root {
        let boot = host.boot();
        let clock = Arc::new(WallClock::new(clock, record.latest_ms, record.set_backs));
        let closed_until_ms = clock.monotonic_ms() + lost_ms(&record, boot);
        let place = mirror.place();
        let kept = Mutex::new((mirror, record));
        Root { kept, boot, promised_ms: AtomicU64::new(0), clock, place, closed_until_ms }
    }

    /// The database was copied, file by file, and had not been closed.
    pub fn is_copy(&self) -> bool {
        self.record().is_copied_to(self.place)
    }

    pub fn clock(&self) -> Arc<WallClock> {
        Arc::clone(&self.clock)
    }

    pub fn record(&self) -> Superblock {
        self.kept.lock().1
    }

    /// Change the record, durably. After a failure the old one is in force.
    pub fn change(&self, change: impl FnOnce(&mut Superblock)) -> Result<Superblock> {
        let (mirror, record) = &mut *self.kept.lock();
        let mut changed = *record;
        change(&mut changed);
        if changed != *record {
            mirror.save(&changed.encode())?;
            *record = changed;
        }
        Ok(changed)
    }

    /// The next life, and the commit behind which it begins: behind all that was found, all that may have been lost, and, unless the
    /// wall clock was set back, all that was given out before by a database of which this one is an older copy. All logs have by now what the
    /// journal had; what it will have carries `journal_salt`.
    pub fn begin_life(&self, found: CommitTs, journal_salt: u64) -> Result<(Superblock, CommitTs)> {
        let start = found.max(self.record().reserved_commits).max(by_clock(self.clock.wall_ms()));
        let (latest_ms, set_backs) = self.clock.noted(start);
        let record = self.change(|record| {
            (record.latest_ms, record.set_backs) = (latest_ms, set_backs);
            record.life = record.life.next();
            record.journal_salt = journal_salt;
            (record.place, record.is_noted) = (self.place, true);
            record.reserved_commits = CommitTs(start.0 + reserve_of(record));
            // Once in this boot: who opens a session after that knows what it has.
            if lost_ms(record, self.boot) > 0 && record.sessions_lost_boot != self.boot {
                (record.sessions_lost, record.sessions_lost_boot) = (start, self.boot);
            }
        })?;
        Ok((record, start))
    }

    /// Keep the reservation ahead of the last commit given out. Called at every checkpoint, between two of which there are far
    /// fewer commits than half of what is reserved.
    pub fn reserve_ahead_of(&self, last: CommitTs) -> Result<()> {
        let record = self.record();
        if record.is_copy_of_group {
            // The log entries with these reservations are about to be dropped.
            return self.note_reserved(CommitTs(last.0 + leader_reserve(record.shards.into())));
        }
        if last.0 + RESERVE / 2 < record.reserved_commits.0 {
            return Ok(());
        }
        self.change(|record| record.reserved_commits = CommitTs(last.0 + RESERVE)).map(drop)
    }

    /// Another copy of the group may have given out numbers up to this one.
    pub fn note_reserved(&self, reserved: CommitTs) -> Result<()> {
        if reserved <= self.record().reserved_commits {
            return Ok(());
        }
        self.change(|record| record.reserved_commits = CommitTs(reserved.0.saturating_add(REPLICA_SLACK))).map(drop)
    }

    /// Have on disk how late it is and when the clock was set back. Gives the former.
    pub fn note_time(&self) -> Result<u64> {
        let (latest_ms, set_backs) = self.clock.noted(CommitTs::MAX);
        self.change(|record| (record.latest_ms, record.set_backs) = (latest_ms, set_backs)).map(|_| latest_ms)
    }

    /// A lock will be held for up to `lease_ms` without being on disk.
    pub fn promise_unsynced(&self, lease_ms: u64) -> Result<()> {
        if lease_ms <= self.promised_ms.load(Ordering::Acquire) {
            return Ok(());
        }
        let record = self.record();
        // While a boot before this one is waited for, it stays on record.
        let boot = if self.is_waiting() { record.boot } else { self.boot };
        let record = if lease_ms <= record.unsynced_lease_ms && boot == record.boot {
            record
        } else {
            self.change(|record| {
                record.boot = boot;
                record.unsynced_lease_ms = record.unsynced_lease_ms.max(lease_ms.next_power_of_two());
            })?
        };
        if record.boot == self.boot {
            self.promised_ms.fetch_max(record.unsynced_lease_ms, Ordering::AcqRel);
        }
        Ok(())
    }

    pub fn closed_until_ms(&self) -> u64 {
        self.closed_until_ms
    }

    /// Whether leases of a boot before this one are still waited for.
    fn is_waiting(&self) -> bool {
        self.clock.monotonic_ms() < self.closed_until_ms
    }

    /// Everything of this life is on disk, in the logs and tables.
    pub fn end_life(&self, last: CommitTs) -> Result<()> {
        let waiting = self.is_waiting();
        let (latest_ms, set_backs) = self.clock.noted(last);
        self.change(|record| {
            (record.journal_salt, record.place) = (0, 0);
            (record.latest_ms, record.set_backs) = (latest_ms, set_backs);
            record.reserved_commits = last;
            if !waiting {
                record.unsynced_lease_ms = 0;
            }
        })
        .map(drop)
    }
}

/// The numbers that a new life reserves.
fn reserve_of(record: &Superblock) -> u64 {
    if record.is_copy_of_group { leader_reserve(record.shards.into()) + REPLICA_SLACK } else { RESERVE }
}

/// The longest lease of a lock that the end of another boot may have taken; zero if there was none.
fn lost_ms(record: &Superblock, boot: u64) -> u64 {
    if record.boot == boot { 0 } else { record.unsynced_lease_ms }
}
