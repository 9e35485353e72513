//! Options and size limits of the engine. No call applies a hidden default to a setting that
//! decides durability.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::encryption_key::EncryptionKey;
use crate::error::{Error, Result};

/// Bytes of each shard's write-ahead log that are retained until the log archiver has copied them.
const ARCHIVE_RETENTION_BYTES: u64 = 256 << 20;

/// Maximum length of a key in bytes (64 KiB).
pub const KEY_LEN_MAX: usize = 64 << 10;
/// Maximum length of a value in bytes (512 MiB).
pub const VALUE_LEN_MAX: usize = 512 << 20;
/// Maximum total bytes of keys and values in one atomic batch (128 MiB). A batch with a single
/// write may be larger.
pub const BATCH_BYTES_MAX: usize = 128 << 20;
/// Maximum number of shards.
pub const SHARDS_MAX: u16 = 1024;
/// Minimum of [`Options::segment_bytes`] (8 KiB): a segment header and one block of records. Tests
/// use such small segments to force a rollover at every other write.
pub const SEGMENT_BYTES_MIN: u64 = 8 << 10;
/// Maximum of [`Options::segment_bytes`] (4 GiB).
pub const SEGMENT_BYTES_MAX: u64 = 4 << 30;
/// Minimum nonzero [`Options::memtable_bytes`] (4 KiB): a few records, also meant for tests.
pub const MEMTABLE_BYTES_MIN: u64 = 4 << 10;

/// The default memtable size (64 MiB) when there is enough memory.
pub const MEMTABLE_BYTES: u64 = 64 << 20;
/// Minimum of [`Options::memory`] (8 MiB).
pub const MEMORY_MIN: u64 = 8 << 20;
/// Minimum automatic memtable size. Smaller memtables would produce too many tables.
const MEMTABLE_BYTES_FITTED_MIN: u64 = 256 << 10;
/// A shard's memory budget, in memtables: one active, four waiting to be flushed, two in the pool, and
/// the equivalent of three for the tables being written, read and compacted. The pool may hold more, but
/// only in place of flushed memtables: new ones take their memory from it first.
const MEMTABLES_PER_SHARD: u64 = 10;
/// Upper bound on the default shard count of a new embedded database.
///
/// The host program needs processors for its own work and often opens several databases. A busy
/// shard takes about 18 MB of disk and two to four threads. Durable writes gain little from more
/// shards, because all shards share one journal write.
pub const EMBEDDED_SHARDS_MAX: u16 = 4;

/// The durability level, which decides when a write is acknowledged.
///
/// At every level, acknowledged writes survive a crash of the process. The levels differ in what a
/// power loss or kernel crash can lose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// Acknowledged once the write is durable on disk.
    Sync,
    /// Acknowledged immediately, and durable within the given interval (1 ms to 1 hour).
    Interval(Duration),
    /// Acknowledged immediately. The write goes to the log in the background, and becomes durable
    /// with the next sync that something else causes.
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

/// The block compression of new SSTables. Existing tables are readable whatever is chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Compression {
    /// No compression.
    None,
    /// LZ4, the default.
    #[default]
    Lz4,
    /// Zstandard: smaller than LZ4, but several times slower to write and to read.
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

/// Options for opening a database. Opening fails with [`Error::InvalidArgument`] if one is out of
/// range.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of shards, 1 to [`SHARDS_MAX`]. Each has its own core and write-ahead log. With
    /// `None`, the default, an existing database keeps its count and a new one gets `new_shards`.
    pub shards: Option<u16>,
    /// Number of shards of a new database if `shards` is `None`. The default, `None`, means one per
    /// processor available to the process, up to [`EMBEDDED_SHARDS_MAX`].
    pub new_shards: Option<u16>,
    /// Memory budget of all shards in bytes, at least [`MEMORY_MIN`]. Memtables are sized to fit it
    /// together with their overhead, and writers wait when it is used up. The default, `None`,
    /// means half of the memory of the machine or of the process's cgroup.
    pub memory: Option<u64>,
    /// The durability level of writes that do not specify one. Default: [`Durability::Sync`].
    pub durability: Durability,
    /// Create the database if it does not exist. Default: `true`.
    pub create_if_missing: bool,
    /// Fail if the directory already holds a database. Default: `false`.
    pub error_if_exists: bool,
    /// Open without changing the directory, which may be on a read-only file system. Writes and
    /// locks are refused. Default: `false`.
    ///
    /// Other readers may have the database open at the same time, but no writer. The logs are
    /// copied to the system's temporary directory; SSTables are read in place. This option cannot
    /// be combined with `shards` or `error_if_exists`.
    pub read_only: bool,
    /// Size in bytes at which a shard's memtable is sealed and flushed to an SSTable.
    ///
    /// If writes outpace flushes, up to four more memtables wait, so plan for six times this size
    /// per shard. The memory is released after ten seconds without writes. After a crash, unflushed
    /// writes are replayed from the log.
    ///
    /// Zero, the default, selects the largest size that fits `memory`, up to [`MEMTABLE_BYTES`].
    /// Any other value must be at least [`MEMTABLE_BYTES_MIN`] and applies regardless of `memory`.
    pub memtable_bytes: u64,
    /// Maximum size of a write-ahead log segment in bytes, from [`SEGMENT_BYTES_MIN`] to
    /// [`SEGMENT_BYTES_MAX`]. The first segments are smaller, and beyond 16 MiB they grow only to a
    /// quarter of a memtable. Default: 64 MiB.
    pub segment_bytes: u64,
    /// Bytes of each shard's log to retain beyond what recovery needs, so that watches can start in
    /// the past. All shards together retain at most a quarter of the free disk space, unless this
    /// is `u64::MAX`. Default: 0.
    pub history_bytes: u64,
    /// Directory of the log archive, which receives every commit and allows point-in-time recovery
    /// to any second. Each shard then retains up to 256 MiB of its log for it. Default: no archive.
    pub keep_log: Option<PathBuf>,
    /// Maximum number of requests queued for one shard, at least 2. Further requests fail with
    /// [`Error::Busy`]. Default: 8192.
    pub inbox_len: u32,
    /// Pin each shard thread to its processor. Use this only if no other program runs on those
    /// processors: a thread that waits for its processor while another is idle was measured to
    /// serve a third less. Default: `false`.
    pub pin_threads: bool,
    /// Compression of the SSTables written from now on. A block that compresses poorly is stored
    /// uncompressed. Default: [`Compression::Lz4`].
    pub compression: Compression,
    /// The master key for encryption at rest. A database that is created with a key is encrypted,
    /// and opens only with that key; see [`Error::is_wrong_key`]. Default: no encryption.
    pub encryption_key: Option<EncryptionKey>,
    /// Let scans, counts and backups omit the keys of a damaged block, instead of failing with
    /// [`Error::Corrupt`]. Default: `false`.
    pub skip_damaged_blocks: bool,
    /// Verify uncompressed blocks whenever they enter the block cache, as compressed ones are.
    /// Otherwise they are verified once, and read in place from then on: that is faster beyond the
    /// cache, but misses later damage. Default: `true`.
    pub verify_reads: bool,
    #[doc(hidden)]
    pub limits: StorageLimits,
    #[doc(hidden)]
    pub finishes: Option<Unfinished>,
}

/// Work that leaves a database incomplete while it lasts. Only a program that can finish it may open such a database.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unfinished {
    /// An import, or a full synchronization with a Redis server.
    Import,
    /// A salvage, whose source may have an unfinished import too.
    Salvage,
}

/// Limits that follow from the machine. Tests lower them.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct StorageLimits {
    /// Bytes of memory that the process and its page cache may use. Zero until it is known.
    pub machine_memory: u64,
    /// Tables of all shards. Each is a mapping, and `vm.max_map_count` is usually 65,530.
    pub tables: u64,
    /// Bytes of one shard's tables. Half of them may be garbage.
    pub shard_bytes: u64,
    /// Bytes of all tables, which share an address space of 128 TiB.
    pub total_bytes: u64,
    /// Bytes of indexes and filters that an open reads, so that its time hardly depends on the size
    /// of the database.
    pub index_bytes_at_open: u64,
}

impl Default for StorageLimits {
    fn default() -> StorageLimits {
        StorageLimits {
            machine_memory: 0,
            tables: 60_000,
            shard_bytes: 8 << 40,
            total_bytes: 96 << 40,
            index_bytes_at_open: 32 << 20,
        }
    }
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
            encryption_key: None,
            skip_damaged_blocks: false,
            verify_reads: true,
            limits: StorageLimits::default(),
            finishes: None,
        }
    }
}

impl Options {
    /// Returns these options with `memory` and `memtable_bytes` resolved for `shards` shards and
    /// `available_bytes` of memory.
    #[doc(hidden)]
    pub fn fitted(&self, shards: u16, available_bytes: u64) -> Options {
        let memory = self.memory.unwrap_or(available_bytes / 2);
        let mut fitted = Options { memory: Some(memory), ..self.clone() };
        if self.limits.machine_memory == 0 {
            fitted.limits.machine_memory = available_bytes;
        }
        if self.memtable_bytes == 0 {
            let share = memory / (u64::from(shards.max(1)) * MEMTABLES_PER_SHARD);
            fitted.memtable_bytes = share.clamp(MEMTABLE_BYTES_FITTED_MIN, MEMTABLE_BYTES);
        }
        fitted
    }

    /// Returns the bytes of each log retained beyond what recovery needs, for watches and the log
    /// archive.
    #[doc(hidden)]
    pub fn log_retained_bytes(&self) -> u64 {
        self.history_bytes.max(if self.keep_log.is_some() { ARCHIVE_RETENTION_BYTES } else { 0 })
    }

    /// Returns the size of one shard's block cache, given [fitted](Options::fitted) options. It is
    /// half of the memory that memtables leave. The other half is for indexes and filters.
    #[doc(hidden)]
    pub fn block_cache_bytes(&self, shards: u16) -> u64 {
        let share = self.memory_of_shard(shards);
        (share.saturating_sub(self.memtable_bytes.saturating_mul(MEMTABLES_PER_SHARD)) / 2)
            .max(share / MEMTABLES_PER_SHARD)
    }

    fn memory_of_shard(&self, shards: u16) -> u64 {
        self.memory.unwrap_or(MEMORY_MIN) / u64::from(self.shards.unwrap_or(shards).max(1))
    }

    /// Returns the shard count of a new database if the process may use `processors` processors.
    #[doc(hidden)]
    pub fn initial_shards(&self, processors: usize) -> u16 {
        let available = u16::try_from(processors.max(1)).unwrap_or(SHARDS_MAX);
        self.shards.or(self.new_shards).unwrap_or(available.min(EMBEDDED_SHARDS_MAX))
    }

    #[doc(hidden)]
    pub fn check(&self) -> Result<()> {
        if let Some(n) = self.shards
            && !(1..=SHARDS_MAX).contains(&n)
        {
            return Err(Error::invalid(format!("shards = {n}: must be 1 to {SHARDS_MAX}")));
        }
        if let Some(n) = self.new_shards
            && !(1..=SHARDS_MAX).contains(&n)
        {
            return Err(Error::invalid(format!("new_shards = {n}: must be 1 to {SHARDS_MAX}")));
        }
        if let Some(value) = self.memory
            && value < MEMORY_MIN
        {
            return Err(Error::invalid(format!("memory = {value}: must be at least {MEMORY_MIN} bytes")));
        }
        if let Durability::Interval(time) = self.durability
            && (time.is_zero() || time > Duration::from_secs(3600))
        {
            return Err(Error::invalid("the durability interval must be 1 ms to 1 hour"));
        }
        if (1..MEMTABLE_BYTES_MIN).contains(&self.memtable_bytes) {
            let value = self.memtable_bytes;
            return Err(Error::invalid(format!(
                "memtable_bytes = {value}: must be 0 (automatic) or at least {MEMTABLE_BYTES_MIN}"
            )));
        }
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            let value = self.segment_bytes;
            return Err(Error::invalid(format!("segment_bytes = {value}: must be {SEGMENT_BYTES_MIN} to 4 GiB")));
        }
        if self.read_only && (self.error_if_exists || self.shards.is_some()) {
            return Err(Error::invalid("read_only cannot be combined with error_if_exists or shards"));
        }
        if self.inbox_len < 2 {
            return Err(Error::invalid("inbox_len must be at least 2"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memtables_fit_into_the_available_memory() {
        let bytes = |options: &Options, shards, available| options.fitted(shards, available).memtable_bytes;
        let options = Options::default();
        assert_eq!(bytes(&options, 2, u64::MAX), MEMTABLE_BYTES);
        assert_eq!(bytes(&options, 8, 64 << 30), MEMTABLE_BYTES);
        assert_eq!(bytes(&options, 2, 400 << 20), 10 << 20);
        assert_eq!(bytes(&Options { memory: Some(80 << 20), ..options.clone() }, 4, u64::MAX), 2 << 20);
        for value in [1 << 30, MEMTABLE_BYTES] {
            assert_eq!(bytes(&Options { memtable_bytes: value, ..options.clone() }, 4, 64 << 20), value);
        }
    }

    #[test]
    fn an_embedded_database_has_few_shards() {
        let options = Options::default();
        assert_eq!([0, 1, 2, 4, 64].map(|processors| options.initial_shards(processors)), [1, 1, 2, 4, 4]);
        assert_eq!(Options { new_shards: Some(64), ..options.clone() }.initial_shards(2), 64);
        assert_eq!(Options { shards: Some(3), new_shards: Some(64), ..options }.initial_shards(2), 3);
    }
}
