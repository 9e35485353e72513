//! The report of a check, and its text form.

use std::fmt;
use std::path::PathBuf;

use corering_base::ids::{CommitTs, Lsn, ShardId};
use corering_txn::expected::ExpectedCommits;
use corering_txn::outcome::UnsettledShard;

/// The progress of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckProgress {
    /// The file that is being read.
    pub path: PathBuf,
    /// Bytes read so far, in all files.
    pub bytes_read: u64,
}

/// Corruption: bytes that differ from what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub path: PathBuf,
    /// The byte offset, or the start of the smallest checksummed unit around it.
    pub offset: u64,
    pub what: String,
}

/// A harmless leftover of a crash, which the next open repairs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    pub path: PathBuf,
    pub what: String,
}

/// Statistics of one shard's check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardCheck {
    pub shard: ShardId,
    pub tables: u64,
    /// Versions in tables.
    pub entries: u64,
    /// Log batches and records that recovery would replay.
    pub log_batches: u64,
    pub log_records: u64,
    /// Records in the log buffer or the journal that recovery would append to the log.
    pub unlogged_records: u64,
    /// The end of the log; zero if it could not be read.
    pub log_end: Lsn,
    /// The shard's last commit, if its log could be read, and what that implies for the other
    /// shards.
    pub(super) max_commit: Option<CommitTs>,
    pub(super) owed: ExpectedCommits,
    /// Its in-doubt commits, if the log could be read.
    pub(super) unsettled: Option<UnsettledShard>,
    pub bytes_read: u64,
}

/// The result of one check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    pub damages: Vec<Damage>,
    pub notes: Vec<Note>,
    pub shards: Vec<ShardCheck>,
}

impl CheckReport {
    pub fn is_clean(&self) -> bool {
        self.damages.is_empty()
    }

    pub fn bytes_read(&self) -> u64 {
        self.shards.iter().map(|shard| shard.bytes_read).sum()
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is damaged at byte {}: {}", self.path.display(), self.offset, self.what)
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path.display(), self.what)
    }
}

impl fmt::Display for ShardCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "shard {}: {} tables with {} entries, {} log batches with {} records, {} bytes read",
            self.shard, self.tables, self.entries, self.log_batches, self.log_records, self.bytes_read
        )?;
        if self.unlogged_records > 0 {
            write!(f, ", {} records to be added to the log", self.unlogged_records)?;
        }
        Ok(())
    }
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for shard in &self.shards {
            writeln!(f, "{shard}")?;
        }
        for note in &self.notes {
            writeln!(f, "note: {note}")?;
        }
        for damage in &self.damages {
            writeln!(f, "DAMAGE: {damage}")?;
        }
        match self.damages.len() {
            0 => write!(f, "no damage found"),
            1 => write!(f, "1 damaged place found"),
            n => write!(f, "{n} damaged places found"),
        }
    }
}
