//! Statistics of the backups and the log archive of an open database, for programs and metrics.

use std::fmt;

use corering_base::error::Result;
use corering_base::ids::CommitTs;
use parking_lot::Mutex;

use super::BackupReport;

/// Backups since the database was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupStats {
    /// Number of backups that succeeded.
    pub succeeded: u64,
    /// Number of backups that failed.
    pub failed: u64,
    /// The most recent backup failed.
    pub is_failing: bool,
    /// When the most recent backup ended, in Unix milliseconds. Zero if there was none.
    pub last_attempt_ms: u64,
    /// The report of the last successful backup.
    pub last: Option<BackupReport>,
    /// `None` without `keep_log`.
    pub archive: Option<ArchiveStats>,
}

impl BackupStats {
    /// Counts a backup. `None`: it has failed.
    #[doc(hidden)]
    pub fn record(&mut self, report: Option<BackupReport>, wall_ms: u64) {
        (self.is_failing, self.last_attempt_ms) = (report.is_none(), wall_ms);
        self.failed += u64::from(report.is_none());
        self.succeeded += u64::from(report.is_some());
        self.last = report.or(self.last);
    }
}

/// The state of the log archive (`keep_log`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchiveStats {
    /// Time since the archive last had every commit. About a second at most while it works.
    pub lag_ms: u64,
    /// The last write failed. It is retried every second.
    pub is_failing: bool,
    /// The latest gap. Only a later backup, made while the archive is kept, clears it.
    pub gap: Option<ArchiveGap>,
}

/// A range of commits that the log archive lacks. A restore cannot cross it, so a new backup is
/// needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveGap {
    /// The last commit before the gap.
    pub after: CommitTs,
    /// The last missing commit.
    pub upto: CommitTs,
}

impl fmt::Display for ArchiveGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the log archive has a gap from commit {} to {}: make a new backup", self.after.0 + 1, self.upto)
    }
}

/// Collects the stats from the threads that do the work. Times are monotonic.
#[derive(Default)]
pub(super) struct StatsRecorder(Mutex<Recorded>);

#[derive(Default)]
struct Recorded {
    stats: BackupStats,
    archived_at_ms: u64,
}

impl StatsRecorder {
    pub fn stats(&self, now_ms: u64) -> BackupStats {
        let recorded = self.0.lock();
        let (stats, lag_ms) = (recorded.stats, now_ms.saturating_sub(recorded.archived_at_ms));
        let is_open = |gap: &ArchiveGap| stats.last.is_none_or(|backup| backup.at < gap.upto);
        let archive = stats.archive.map(|archive| ArchiveStats { lag_ms, gap: archive.gap.filter(is_open), ..archive });
        BackupStats { archive, ..stats }
    }

    pub fn gap(&self) -> Option<ArchiveGap> {
        self.stats(0).archive?.gap
    }

    pub fn backup_ended(&self, report: Option<BackupReport>, wall_ms: u64) {
        self.0.lock().stats.record(report, wall_ms);
    }

    /// Records the outcome of an attempt to archive all commits before `began_ms`.
    pub fn archive_attempt_ended(&self, began_ms: u64, outcome: &Result<()>) {
        let mut recorded = self.0.lock();
        recorded.stats.archive.get_or_insert_default().is_failing = outcome.is_err();
        if outcome.is_ok() {
            recorded.archived_at_ms = began_ms;
        }
    }

    pub fn gap_found(&self, gap: ArchiveGap) {
        self.0.lock().stats.archive.get_or_insert_default().gap = Some(gap);
    }
}
