//! The superblock of an open database, and its updates while the engine runs.
//!
//! Guards: a reservation is durable before anything relies on it. Commit numbers that a machine
//! crash may lose are never reissued, and a lease that was not on disk is waited out. The in-memory
//! superblock is never ahead of the one on disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use corering_base::error::Result;
use corering_base::ids::CommitTs;
pub use corering_base::layout::SUPERBLOCK_FILE;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::{Clock, Host};
use parking_lot::Mutex;

use crate::wall_clock::WallClock;

/// Commit numbers reserved ahead. At two million commits per second, they last half an hour without
/// a checkpoint.
const RESERVED_COMMITS: u64 = 1 << 32;
/// Commit numbers that a leader reserves per shard. This is several times the commits that fit into
/// a shard's log buffer, where they wait until Raft commits them. A failover skips the reservation,
/// so it is limited to one second of [`COMMITS_PER_MS`]. A group's numbers then stay near the
/// clock, which is all that a restore knows about failovers since its backup.
const LEADER_RESERVE_PER_SHARD: u64 = 1 << 20;
/// Extra commit numbers that a replica records beyond a reservation, so that it seldom saves the
/// superblock.
const REPLICA_SLACK: u64 = 1 << 20;
/// An epoch's commit numbers start at the wall clock's milliseconds times this, or a million per
/// second. See [`Root::begin_epoch`].
const COMMITS_PER_MS: u64 = 1 << 10;
/// A clock beyond the year 2109 is wrong. The cap also keeps commit numbers below 2^53, for clients
/// whose numbers are doubles.
const CLOCK_MS_MAX: u64 = 1 << 42;

/// The longest time for which a database that is ahead of the clock moves on while it is closed. A
/// clock that was wrong by decades must not use up the numbers.
const CLOSED_MS_MAX: u64 = 30 * 24 * 3600 * 1000;

/// How far a replica that goes on without its group starts above both its reservation and the wall clock.
const RECOVERY_COMMIT_GAP: u64 = 1 << 40;
/// The same for a restored database. Since the backup, each crash of the original may have skipped
/// [`RESERVED_COMMITS`] numbers, and each recovery its gap.
const RESTORE_COMMIT_GAP: u64 = 8 * RECOVERY_COMMIT_GAP;

/// Returns a commit number above every commit number and fencing token that the `original` database
/// may have issued so far, unless it has crashed hundreds of times since.
pub fn above_all_issued(original: &Superblock, last: CommitTs, now_ms: u64) -> CommitTs {
    CommitTs(highest_known(original, now_ms).max(last).0 + RESTORE_COMMIT_GAP)
}

/// Returns a commit number above all that the group of this replica may have issued without it.
pub(crate) fn above_all_of_group(replica: &Superblock, now_ms: u64) -> CommitTs {
    CommitTs(highest_known(replica, now_ms).0 + RECOVERY_COMMIT_GAP)
}

fn highest_known(record: &Superblock, now_ms: u64) -> CommitTs {
    record.reserved_commits.max(commit_ts_from_clock(now_ms))
}

/// Returns how many commit numbers a leader with `shards` shards reserves with each proposal.
pub fn leader_reserve(shards: usize) -> u64 {
    shards as u64 * LEADER_RESERVE_PER_SHARD
}

fn commit_ts_from_clock(now_ms: u64) -> CommitTs {
    CommitTs(now_ms.min(CLOCK_MS_MAX) * COMMITS_PER_MS)
}

/// Lower commit numbers do not come from a clock. Programs use them to mean "from the beginning".
const CLOCK_COMMITS_MIN: CommitTs = CommitTs(1 << 40);

/// How an epoch's commit numbers follow the earlier ones of the database.
#[derive(Clone, Copy, Default, Debug)]
pub struct EpochOrigin {
    /// The last commit that the earlier epochs have left.
    pub recovered: CommitTs,
    /// The highest number that they may have issued.
    issued: CommitTs,
    /// The epoch's commits follow this number.
    pub start: CommitTs,
    /// A replica does not know which numbers other replicas have issued.
    is_replica: bool,
}

impl EpochOrigin {
    /// Whether this database has skipped the number. It then stems from another database, or from the
    /// one of which this is an earlier copy.
    pub fn skips(&self, number: CommitTs) -> bool {
        !self.is_replica && self.issued.max(CLOCK_COMMITS_MIN) < number && number < self.start
    }

    /// Whether all later commits than `number` are of this epoch.
    pub(crate) fn follows(&self, number: CommitTs) -> bool {
        (self.recovered..=self.issued).contains(&number)
    }
}

/// The superblock of an open database.
pub struct Root {
    /// Locked for the whole of a change. A placeholder has none.
    file: Mutex<Option<MirrorFile>>,
    /// Its readers never wait for the disk.
    record: Mutex<Superblock>,
    origin: Mutex<EpochOrigin>,
    pub(crate) boot: u64,
    /// The longest unsynced lease that is durably recorded for this boot. Read without the lock.
    promised_ms: AtomicU64,
    /// [`Superblock::needs_0_2`], likewise.
    is_format_raised: AtomicBool,
    clock: Arc<WallClock>,
    /// The identity of the superblock's file, or zero if it is unknown.
    file_identity: u64,
    /// End of the grace period after a machine crash, on the monotonic clock. Until then a lock may
    /// be held that was never on disk.
    grace_until_ms: u64,
}

impl Root {
    /// `record` must be the superblock stored in `mirror`.
    pub fn new(host: &Arc<dyn Host>, clock: Arc<dyn Clock>, mirror: MirrorFile, record: Superblock) -> Root {
        Root::with_file(host, clock, Some(mirror), record)
    }

    pub(crate) fn with_file(
        host: &Arc<dyn Host>,
        clock: Arc<dyn Clock>,
        mirror: Option<MirrorFile>,
        record: Superblock,
    ) -> Root {
        let boot = host.boot();
        let clock = Arc::new(WallClock::new(clock, record.latest_ms, record.set_backs));
        let grace_until_ms = clock.monotonic_ms() + lost_lease_ms(&record, boot);
        let file_identity = mirror.as_ref().map_or(0, MirrorFile::identity);
        let (file, is_format_raised) = (Mutex::new(mirror), AtomicBool::new(record.needs_0_2));
        let record = Mutex::new(record);
        let (origin, promised_ms) = Default::default();
        Root { file, record, origin, boot, promised_ms, is_format_raised, clock, file_identity, grace_until_ms }
    }

    /// Returns whether the database is a file-by-file copy of one that was not closed.
    pub fn is_copy(&self) -> bool {
        self.record().is_copied_to(self.file_identity)
    }

    pub fn clock(&self) -> Arc<WallClock> {
        Arc::clone(&self.clock)
    }

    pub fn record(&self) -> Superblock {
        *self.record.lock()
    }

    /// Updates the superblock durably. After a failure the old one stays in effect.
    pub fn change(&self, change: impl FnOnce(&mut Superblock)) -> Result<Superblock> {
        let mut file = self.file.lock();
        let mut changed = self.record();
        change(&mut changed);
        if changed != self.record() {
            file.as_mut().ok_or(corering_base::error::Error::Closed)?.save(&changed.encode())?;
            *self.record.lock() = changed;
            self.is_format_raised.store(changed.needs_0_2, Ordering::Release);
        }
        Ok(changed)
    }

    pub fn origin(&self) -> EpochOrigin {
        *self.origin.lock()
    }

    /// Starts the next epoch. Returns the superblock and the commit number after which the epoch
    /// starts.
    ///
    /// That number is above all recovered commits and all that may have been lost. Unless the wall
    /// clock was set back, it is also above the numbers of a database of which this one is an older
    /// copy, except for those that followed a further crash of that database. The logs must already
    /// hold the journal's records. New journal records carry `journal_salt`.
    pub fn begin_epoch(&self, recovered: CommitTs, journal_salt: u64) -> Result<(Superblock, CommitTs)> {
        let (before, now_ms) = (self.record(), self.clock.wall_ms());
        // After a crash the reservation is ahead of the clock, and a copy has the same one.
        let moves_on = !before.is_replica && before.latest_ms != 0;
        let closed_ms = if moves_on { now_ms.saturating_sub(before.latest_ms).min(CLOSED_MS_MAX) } else { 0 };
        let past_reservation = CommitTs(before.reserved_commits.0 + closed_ms * COMMITS_PER_MS);
        self.begin_epoch_from(commit_ts_from_clock(now_ms).max(past_reservation), recovered, journal_salt)
    }

    /// Like [`Root::begin_epoch`], for an epoch that leaves no trace. Its versions must be ones that the
    /// next epoch knows, so it skips no numbers.
    pub(crate) fn begin_read_only_epoch(&self, recovered: CommitTs, salt: u64) -> Result<(Superblock, CommitTs)> {
        self.begin_epoch_from(CommitTs::ZERO, recovered, salt)
    }

    fn begin_epoch_from(
        &self,
        start_min: CommitTs,
        recovered: CommitTs,
        journal_salt: u64,
    ) -> Result<(Superblock, CommitTs)> {
        let before = self.record();
        let issued = recovered.max(before.reserved_commits);
        let start = issued.max(start_min);
        let (latest_ms, set_backs) = self.clock.persistent_state(start);
        let record = self.change(|record| {
            (record.latest_ms, record.set_backs) = (latest_ms, set_backs);
            record.epoch = record.epoch.next();
            record.journal_salt = journal_salt;
            // Release 0.1.0 has no groups. Their requests are spared this write, which blocks a thread.
            record.needs_0_2 |= record.slots.is_some();
            (record.file_identity, record.has_segment_markers) = (self.file_identity, true);
            record.reserved_commits = CommitTs(start.0 + epoch_reserve(record));
            // Only once per boot: sessions that are created afterwards have lost nothing.
            if lost_lease_ms(record, self.boot) > 0 && record.sessions_lost_boot != self.boot {
                (record.sessions_lost, record.sessions_lost_boot) = (start, self.boot);
            }
        })?;
        let (recovered, is_replica) = (recovered.max(before.history_after), before.is_replica);
        *self.origin.lock() = EpochOrigin { recovered, issued, start, is_replica };
        Ok((record, start))
    }

    /// Keeps the reservation ahead of the last issued commit number. Called at every checkpoint;
    /// far fewer than half of the reserved numbers are used between two checkpoints.
    pub fn reserve_ahead_of(&self, last: CommitTs) -> Result<()> {
        let record = self.record();
        if record.is_replica {
            // The log entries with these reservations are about to be dropped.
            return self.record_reserved(CommitTs(last.0 + leader_reserve(record.shards.into())));
        }
        if last.0 + RESERVED_COMMITS / 2 < record.reserved_commits.0 {
            return Ok(());
        }
        self.change(|record| record.reserved_commits = CommitTs(last.0 + RESERVED_COMMITS)).map(drop)
    }

    /// Records that another replica may have issued commit numbers up to `reserved`.
    pub fn record_reserved(&self, reserved: CommitTs) -> Result<()> {
        if reserved <= self.record().reserved_commits {
            return Ok(());
        }
        self.change(|record| record.reserved_commits = CommitTs(reserved.0.saturating_add(REPLICA_SLACK))).map(drop)
    }

    /// Whether release 0.1.0 refuses the database.
    pub fn is_format_raised(&self) -> bool {
        self.is_format_raised.load(Ordering::Acquire)
    }

    /// Must precede the first write that release 0.1.0 would misread.
    pub fn raise_format(&self) -> Result<()> {
        if !self.is_format_raised() {
            self.change(|record| record.needs_0_2 = true)?;
        }
        Ok(())
    }

    /// Persists the current time and the clock's set-backs. Returns the persisted time.
    pub fn persist_time(&self) -> Result<u64> {
        let (latest_ms, set_backs) = self.clock.persistent_state(CommitTs::MAX);
        self.change(|record| (record.latest_ms, record.set_backs) = (latest_ms, set_backs)).map(|_| latest_ms)
    }

    /// Durably records that a lock may be held for up to `lease_ms` without being on disk.
    pub fn record_unsynced_lease(&self, lease_ms: u64) -> Result<()> {
        if lease_ms <= self.promised_ms.load(Ordering::Acquire) {
            return Ok(());
        }
        let record = self.record();
        // The previous boot stays on record during its grace period.
        let boot = if self.in_grace_period() { record.boot } else { self.boot };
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

    pub fn grace_until_ms(&self) -> u64 {
        self.grace_until_ms
    }

    /// Returns whether leases of a previous boot may still be running.
    fn in_grace_period(&self) -> bool {
        self.clock.monotonic_ms() < self.grace_until_ms
    }

    /// Ends the epoch. All its commits must be on disk, in the logs and tables.
    pub fn end_epoch(&self, last: CommitTs) -> Result<()> {
        let in_grace_period = self.in_grace_period();
        let (latest_ms, set_backs) = self.clock.persistent_state(last);
        self.change(|record| {
            (record.journal_salt, record.file_identity) = (0, 0);
            (record.latest_ms, record.set_backs) = (latest_ms, set_backs);
            record.reserved_commits = last;
            if !in_grace_period {
                record.unsynced_lease_ms = 0;
            }
        })
        .map(drop)
    }
}

/// Returns how many commit numbers a new epoch reserves.
fn epoch_reserve(record: &Superblock) -> u64 {
    if record.is_replica { leader_reserve(record.shards.into()) + REPLICA_SLACK } else { RESERVED_COMMITS }
}

/// Returns the longest lock lease that may have been lost when another boot ended, or zero.
fn lost_lease_ms(record: &Superblock, boot: u64) -> u64 {
    if record.boot == boot { 0 } else { record.unsynced_lease_ms }
}

// Former name.
#[doc(hidden)]
pub use above_all_issued as behind_all_given_out;
