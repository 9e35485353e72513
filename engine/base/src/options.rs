//! Settings of an engine and of single calls. Nothing that decides durability has a silent default inside a call.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::error::{Error, Result};

/// Bytes of each shard's write-ahead log that are retained until the log archiver has copied them.
const ARCHIVE_RETENTION_BYTES: u64 = 256 << 20;

pub const KEY_LEN_MAX: usize = 64 << 10;
pub const VALUE_LEN_MAX: usize = 512 << 20;
/// Bytes of keys and values in one atomic batch. One key alone may have more.
pub const BATCH_BYTES_MAX: usize = 128 << 20;
pub const SHARDS_MAX: u16 = 1024;
/// A segment's header and one block of records. So small ones are for tests, to have a segment end at every other write.
pub const SEGMENT_BYTES_MIN: u64 = 8 << 10;
pub const SEGMENT_BYTES_MAX: u64 = 4 << 30;
/// A few records, for tests as well.
pub const MEMTABLE_BYTES_MIN: u64 = 4 << 10;

/// What a memtable has where memory is plenty and the program does not say.
pub const MEMTABLE_BYTES: u64 = 64 << 20;
pub const MEMORY_MIN: u64 = 8 << 20;
/// Below this, tables would be too many.
const MEMTABLE_BYTES_FITTED_MIN: u64 = 256 << 10;
/// A shard has the memory of so many memtables: the one that is filled, four that wait for their checkpoint, two kept for those to come, and
/// as much as another three for tables that are written, read and merged meanwhile.
const MEMTABLES: u64 = 10;
/// A new database that a program embeds has no more shards than this, unless the program says so. The program has work of its own for its
/// processors, and often several databases; a busy shard takes some 18 MB of disk and two to four threads. Durable writes hardly gain from more
/// shards, because those of all shards share one write of the journal.
pub const EMBEDDED_SHARDS_MAX: u16 = 4;

/// When a write is answered. At every level a killed process loses nothing that was answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// Once it is durable on disk.
    Sync,
    /// At once; durable within the time given.
    Interval(Duration),
    /// At once; written to the log when convenient, durable when something else makes it so.
    None,
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Durability::Sync => f.write_str("sync"),
            Durability::Interval(time) => write!(f, "interval({} ms)", time.as_millis()),
            Durability::None => f.write_str("none"),
        }
    }
}

/// How the blocks of new tables are compressed. Tables of every kind are read, whatever is chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Compression {
    None,
    #[default]
    Lz4,
    /// Smaller than LZ4, and several times slower to write and to read.
    Zstd,
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Compression::None => "none",
            Compression::Lz4 => "lz4",
            Compression::Zstd => "zstd",
        })
    }
}

/// How an engine is opened.
#[derive(Clone, Debug)]
pub struct Options {
    /// Shards, each with its own core and log; `None` keeps what an existing database has, and gives a new one `new_shards`.
    pub shards: Option<u16>,
    /// Shards of a new database where `shards` does not say; `None` takes one for each processor whose time the process may use, at most
    /// [`EMBEDDED_SHARDS_MAX`].
    pub new_shards: Option<u16>,
    /// Bytes of memory for all shards: memtables are made so small that those of all of them, with what is needed beside them, fit. Writers
    /// wait when it is full. `None` takes half of what the machine, or the process's control group, grants.
    pub memory: Option<u64>,
    /// The level of writes that do not name one.
    pub durability: Durability,
    pub create_if_missing: bool,
    /// Refuse a directory that already holds a database.
    pub error_if_exists: bool,
    /// Change nothing in the directory, which may lie on a read-only file system, and refuse writes and locks. Others may read it at the same time, but nobody
    /// may write. The logs are copied to the machine's temporary files; tables are read where they are.
    pub read_only: bool,
    /// Bytes of memory per shard before the memtable is sealed and written as a sorted table. Where writers are faster than that, up to four
    /// more wait for it: count on six times as much. It is given back after ten seconds without writes.
    /// What is in memory is replayed from the log after a crash. Zero, the default, takes what fits into `memory`, at most
    /// [`MEMTABLE_BYTES`]; any other value holds whatever `memory` is.
    pub memtable_bytes: u64,
    /// Bytes of a full-grown log segment; the first ones are smaller.
    pub segment_bytes: u64,
    /// Bytes of each shard's log that are kept beyond what recovery needs, for watches from further back.
    pub history_bytes: u64,
    /// Keep every commit in this directory, too, for restores to any second. The logs then keep 256 MiB of each shard's past.
    pub keep_log: Option<PathBuf>,
    /// Requests that may wait in one shard's inbox.
    pub inbox_len: u32,
    /// Pin each shard's thread to its processor. Only where no other program may run there: one that has to wait for its processor while
    /// another is free was measured to serve a third less.
    pub pin_threads: bool,
    /// Of tables that are written from now on. A block that gains little is stored as it is.
    pub compression: Compression,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            shards: None,
            new_shards: None,
            memory: None,
            durability: Durability::Sync,
            create_if_missing: true,
            error_if_exists: false,
            read_only: false,
            memtable_bytes: 0,
            segment_bytes: 64 << 20,
            history_bytes: 0,
            keep_log: None,
            inbox_len: 8192,
            pin_threads: false,
            compression: Compression::default(),
        }
    }
}

impl Options {
    /// The same for so many shards, where so much memory is granted.
    #[doc(hidden)]
    pub fn fitted(&self, shards: u16, granted: u64) -> Options {
        let memory = self.memory.unwrap_or(granted / 2);
        let mut fitted = Options { memory: Some(memory), ..self.clone() };
        if self.memtable_bytes == 0 {
            let each = memory / (u64::from(shards.max(1)) * MEMTABLES);
            fitted.memtable_bytes = each.clamp(MEMTABLE_BYTES_FITTED_MIN, MEMTABLE_BYTES);
        }
        fitted
    }

    /// Bytes of each log that are kept beyond what recovery needs: for watches, and for `keep_log`.
    #[doc(hidden)]
    pub fn log_kept_bytes(&self) -> u64 {
        self.history_bytes.max(if self.keep_log.is_some() { ARCHIVE_RETENTION_BYTES } else { 0 })
    }

    /// Memory of one shard for unpacked blocks, by [fitted](Options::fitted) options. It is half of
    /// what memtables leave, since a merge may keep as much again of blocks that were given up.
    #[doc(hidden)]
    pub fn unpacked_bytes(&self, shards: u16) -> u64 {
        let each = self.memory.unwrap_or(MEMORY_MIN) / u64::from(self.shards.unwrap_or(shards).max(1));
        (each.saturating_sub(self.memtable_bytes.saturating_mul(MEMTABLES)) / 2).max(each / MEMTABLES)
    }

    /// Shards of a new database, where the process may use the time of so many processors.
    #[doc(hidden)]
    pub fn shards_of_new(&self, processors: usize) -> u16 {
        let granted = u16::try_from(processors.max(1)).unwrap_or(SHARDS_MAX);
        self.shards.or(self.new_shards).unwrap_or(granted.min(EMBEDDED_SHARDS_MAX))
    }

    #[doc(hidden)]
    pub fn check(&self) -> Result<()> {
        if let Some(n) = self.shards
            && !(1..=SHARDS_MAX).contains(&n)
        {
            return Err(Error::invalid(format!("shards = {n}: give 1 to {SHARDS_MAX}")));
        }
        if let Some(n) = self.new_shards
            && !(1..=SHARDS_MAX).contains(&n)
        {
            return Err(Error::invalid(format!("new_shards = {n}: give 1 to {SHARDS_MAX}")));
        }
        if let Some(given) = self.memory
            && given < MEMORY_MIN
        {
            return Err(Error::invalid(format!("memory = {given}: give at least {MEMORY_MIN}")));
        }
        if let Durability::Interval(time) = self.durability
            && (time.is_zero() || time > Duration::from_secs(3600))
        {
            return Err(Error::invalid("a durability interval is 1 ms to 1 hour"));
        }
        if (1..MEMTABLE_BYTES_MIN).contains(&self.memtable_bytes) {
            let given = self.memtable_bytes;
            return Err(Error::invalid(format!("memtable_bytes = {given}: give at least {MEMTABLE_BYTES_MIN}")));
        }
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            let given = self.segment_bytes;
            return Err(Error::invalid(format!("segment_bytes = {given}: give {SEGMENT_BYTES_MIN} to 4 GiB")));
        }
        if self.read_only && (self.error_if_exists || self.shards.is_some()) {
            return Err(Error::invalid("a database that is only read exists already, and keeps its shards"));
        }
        if self.inbox_len < 2 {
            return Err(Error::invalid("inbox_len is at least 2"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memtables_fit_into_the_memory_that_is_granted() {
        let bytes = |options: &Options, shards, granted| options.fitted(shards, granted).memtable_bytes;
        let options = Options::default();
        assert_eq!(bytes(&options, 2, u64::MAX), MEMTABLE_BYTES);
        assert_eq!(bytes(&options, 8, 64 << 30), MEMTABLE_BYTES);
        assert_eq!(bytes(&options, 2, 400 << 20), 10 << 20);
        assert_eq!(bytes(&Options { memory: Some(80 << 20), ..options.clone() }, 4, u64::MAX), 2 << 20);
        for given in [1 << 30, MEMTABLE_BYTES] {
            assert_eq!(bytes(&Options { memtable_bytes: given, ..options.clone() }, 4, 64 << 20), given);
        }
    }

    #[test]
    fn an_embedded_database_has_few_shards() {
        let options = Options::default();
        assert_eq!([0, 1, 2, 4, 64].map(|processors| options.shards_of_new(processors)), [1, 1, 2, 4, 4]);
        assert_eq!(Options { new_shards: Some(64), ..options.clone() }.shards_of_new(2), 64);
        assert_eq!(Options { shards: Some(3), new_shards: Some(64), ..options }.shards_of_new(2), 3);
    }
}
