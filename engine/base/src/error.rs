//! The engine's error type. Each variant carries the facts that a caller needs.
//!
//! Decide what to do with predicates such as [`Error::is_retryable`] and
//! [`Error::may_have_committed`], not with lists of variants.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::ids::{CommitTs, Keyspace, ShardId};
use crate::lock_error::LockError;
use crate::tx_error::TxError;

/// The result of an engine call.
pub type Result<T> = std::result::Result<T, Error>;

const READ_ONLY: &str = "the database was opened as read only";
const CONDITION_FAILED: &str = "nothing was written, because a condition does not hold";
const CACHE_FULL: &str = "nothing was written, because the cache is full";

/// The operation during which a shard failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// Appending a record to the write-ahead log.
    Append,
    /// Writing to a log file.
    Write,
    /// Making the log durable: a sync, or replication in a cluster.
    Sync,
    /// Applying a record to the memtable.
    Apply,
    /// Flushing memtables to SSTables.
    Checkpoint,
    /// An internal check failed, or the shard's code panicked.
    Assertion,
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Stage::Append => "append",
            Stage::Write => "write",
            Stage::Sync => "sync",
            Stage::Apply => "apply",
            Stage::Checkpoint => "checkpoint",
            Stage::Assertion => "assertion",
        })
    }
}

/// The first failure that stopped a shard. Later failures do not replace it.
#[derive(Clone, Debug)]
pub struct Poisoned {
    /// The shard that stopped.
    pub shard: ShardId,
    /// The operation that failed.
    pub stage: Stage,
    /// The text of the underlying error.
    pub cause: String,
}

/// An error of the engine. It is cheap to clone, so that one failed sync can be reported to all its
/// waiters.
#[derive(Clone, Debug)]
pub enum Error {
    /// An argument or option is invalid. The call had no effect.
    InvalidArgument { what: String },
    /// The key has `len` bytes, more than the limit `max`.
    KeyTooLarge { len: u64, max: u64 },
    /// The value has `len` bytes, more than the limit `max`.
    ValueTooLarge { len: u64, max: u64 },
    /// The batch has `bytes` bytes of keys and values, more than the limit `max`.
    BatchTooLarge { bytes: u64, max: u64 },
    /// An atomic operation on shard `first` used a key of shard `other`, which it does not hold.
    CrossShard { first: ShardId, other: ShardId },
    /// `incr` found a value that is not a decimal 64-bit integer.
    NotAnInteger,
    /// The result of `incr` does not fit in a signed 64-bit integer.
    Overflow,
    /// The queue named `queue` has reached its `limit`. The call had no effect and can be retried.
    /// If `limit` is zero, `queue` describes another temporary obstacle.
    Busy { queue: &'static str, limit: u64 },
    /// The disk has no space for more log records. The call had no effect. Reads and deletes still
    /// work.
    NoSpace { path: PathBuf },
    /// A shard has stopped after a failure. The write was not acknowledged and may or may not be
    /// durable. Reopen the database.
    Poisoned(Arc<Poisoned>),
    /// A lock, session or guard check failed. The call had no effect.
    Lock(LockError),
    /// A transaction failed.
    Tx(TxError),
    /// A watch starts before the retained history. All changes after commit `oldest` are still
    /// available.
    Compacted { oldest: CommitTs },
    /// A watch was cancelled because its events were not consumed in time. A new watch from commit
    /// `resume` misses nothing.
    Lagged { resume: CommitTs },
    /// The engine is closed.
    Closed,
    /// The directory is open in another process, or through another handle in this process.
    /// `holder_pid` identifies that process, if it is known.
    Locked { path: PathBuf, holder_pid: Option<u32> },
    /// The file `path` is corrupt at byte `offset`: its contents differ from what was written. If
    /// recovery finds this, the database is not opened.
    Corrupt { path: PathBuf, offset: u64, what: String },
    /// The directory or file has a format that this version cannot read.
    Incompatible { path: PathBuf, what: String },
    /// The kernel, the container or a resource limit denies something that the engine needs. `what`
    /// names the remedy.
    Unsupported { what: String },
    /// The file operation `op` failed on `path`, at byte `offset` if it had one.
    Io { op: &'static str, path: PathBuf, offset: Option<u64>, source: Arc<io::Error> },
}

impl Error {
    /// Creates an [`Error::InvalidArgument`].
    pub fn invalid(what: impl Into<String>) -> Error {
        Error::InvalidArgument { what: what.into() }
    }

    #[doc(hidden)]
    pub fn read_only() -> Error {
        Error::invalid(READ_ONLY)
    }

    /// Returns whether a write was refused because the database was opened read-only.
    pub fn is_read_only(&self) -> bool {
        matches!(self, Error::InvalidArgument { what } if what == READ_ONLY)
    }

    #[doc(hidden)]
    pub fn condition_failed(key: &[u8]) -> Error {
        Error::invalid(format!("{CONDITION_FAILED} for the key \"{}\"", key.escape_ascii()))
    }

    /// Returns whether a batch or a transaction failed because the condition of one of its
    /// conditional deletes does not hold. It had no effect.
    pub fn is_condition_failed(&self) -> bool {
        matches!(self, Error::InvalidArgument { what } if what.starts_with(CONDITION_FAILED))
    }

    #[doc(hidden)]
    pub fn cache_full(keyspace: Keyspace, limit_bytes: u64, policy: &str) -> Error {
        Error::invalid(format!(
            "{CACHE_FULL}: keyspace {} is limited to {limit_bytes} bytes, and the policy {policy} cannot free enough; \
             delete keys, raise the limit or change the policy",
            keyspace.0
        ))
    }

    /// Returns whether a write was refused because it would exceed the cache limit of a keyspace,
    /// and eviction cannot free enough. It had no effect. Reads and deletes still work.
    pub fn is_cache_full(&self) -> bool {
        matches!(self, Error::InvalidArgument { what } if what.starts_with(CACHE_FULL))
    }

    /// Creates an [`Error::Io`] without an offset.
    pub fn io(op: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Error {
        Error::Io { op, path: path.into(), offset: None, source: Arc::new(source) }
    }

    /// Creates an [`Error::Io`] at a byte offset.
    pub fn io_at(op: &'static str, path: impl Into<PathBuf>, offset: u64, source: io::Error) -> Error {
        Error::Io { op, path: path.into(), offset: Some(offset), source: Arc::new(source) }
    }

    /// Creates an [`Error::Corrupt`].
    pub fn corrupt(path: impl Into<PathBuf>, offset: u64, what: impl Into<String>) -> Error {
        Error::Corrupt { path: path.into(), offset, what: what.into() }
    }

    /// Rewords the failed read of records that a start needs. The usual advice, to write or delete
    /// the lost keys, does not apply to them.
    #[doc(hidden)]
    pub fn of_lost_records(self) -> Error {
        let what = "a damaged block may have held locks, prepared transactions, queues, users, functions or other \
                    records of the database; restore a backup, run `corering salvage`, or set `skip-damaged-blocks` \
                    to go on without them";
        if let Error::Corrupt { path, offset, .. } = self { Error::corrupt(path, offset, what) } else { self }
    }

    /// Returns whether the disk failed to read a file, or the file was shorter than expected.
    #[doc(hidden)]
    pub fn is_failed_read(&self) -> bool {
        use io::ErrorKind::{Interrupted, OutOfMemory, WouldBlock};
        let Error::Io { op: "read" | "read back", source, .. } = self else { return false };
        !matches!(source.kind(), OutOfMemory | Interrupted | WouldBlock)
    }

    /// Returns whether the call had no effect and may succeed if it is repeated later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::Busy { .. } | Error::NoSpace { .. } => true,
            Error::Lock(error) => error.is_retryable(),
            Error::Tx(error) => error.is_retryable(),
            _ => false,
        }
    }

    /// Returns whether a transaction failed because of concurrent work, and should be rerun after a
    /// short backoff. A full disk is retryable too, but is not a lost race.
    pub fn is_lost_race(&self) -> bool {
        matches!(self, Error::Tx(_) | Error::Busy { .. }) && self.is_retryable()
    }

    /// Returns whether the outcome is unknown: the write was not acknowledged, but may be present
    /// after the database is reopened.
    pub fn may_have_committed(&self) -> bool {
        matches!(self, Error::Poisoned(_))
    }

    /// The error of a write to a shard that has reached its size limit.
    #[doc(hidden)]
    pub fn size_limit(dir: impl Into<PathBuf>, bytes_max: u64) -> Error {
        let what = format!("the shard has reached its limit of {bytes_max} bytes; delete data, or add shards or nodes");
        Error::io("write to", dir, io::Error::new(io::ErrorKind::StorageFull, what))
    }

    /// Whether this is the text of an [`Error::NoSpace`], as another node has sent it.
    #[doc(hidden)]
    pub fn is_no_space_text(text: &str) -> bool {
        text.starts_with("no space left for ")
    }

    /// Whether this text, which another node has sent, reports an [`Error::Corrupt`].
    #[doc(hidden)]
    pub fn is_damage_text(text: &str) -> bool {
        text.contains(" is damaged at byte ") || text.contains(" is damaged: ")
    }

    /// Returns whether a write was refused for lack of space, and had no effect.
    #[doc(hidden)]
    pub fn is_refused_for_space(&self) -> bool {
        match self {
            Error::Io { op: "write to", source, .. } => self.is_no_space() && source.raw_os_error().is_none(),
            other => matches!(other, Error::NoSpace { .. }),
        }
    }

    /// Returns whether the process lacked a right or a resource, which says nothing about the file.
    #[doc(hidden)]
    pub fn is_denied_by_system(&self) -> bool {
        let Error::Io { source, .. } = self else { return false };
        matches!(source.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::EACCES | libc::EPERM))
    }

    /// Returns whether the disk is full or a disk quota is exhausted.
    pub fn is_no_space(&self) -> bool {
        match self {
            Error::NoSpace { .. } => true,
            Error::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            _ => false,
        }
    }
}

/// Returns advice on the resource limit that caused `error`, or an empty string.
fn limit_advice(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EFBIG) => "; raise the file size limit: `ulimit -f`, LimitFSIZE= in a systemd unit",
        Some(libc::EMFILE) => "; raise the limit on open files: `ulimit -n`, LimitNOFILE= in a systemd unit",
        Some(libc::ENFILE) => "; raise the machine's limit on open files: `sysctl fs.file-max`",
        _ => "",
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::InvalidArgument { what } if self.is_condition_failed() || self.is_cache_full() => f.write_str(what),
            Error::InvalidArgument { what } if self.refusal().is_some() || self.is_wrong_key() => f.write_str(what),
            Error::InvalidArgument { what } => write!(f, "invalid argument: {what}"),
            Error::KeyTooLarge { len, max } => write!(f, "the key has {len} bytes; at most {max} are allowed"),
            Error::ValueTooLarge { len, max } => write!(f, "the value has {len} bytes; at most {max} are allowed"),
            Error::BatchTooLarge { bytes, max } => {
                write!(f, "the batch has {bytes} bytes; at most {max} are allowed; split it")
            }
            Error::CrossShard { first, other } => write!(
                f,
                "an atomic operation on shard {first} uses a key of shard {other}; declare all its keys, or give them the same {{tag}} to put them on one shard"
            ),
            Error::NotAnInteger => f.write_str("the value is not an integer or out of range"),
            Error::Overflow => f.write_str("increment or decrement would overflow"),
            Error::Busy { queue, limit: 0 } => write!(f, "busy: {queue}; try again"),
            Error::Busy { queue, limit } => write!(f, "busy: the {queue} is full ({limit}); try again"),
            Error::NoSpace { path } => {
                write!(f, "no space left for {}; free disk space and try again", path.display())
            }
            Error::Poisoned(p) => write!(
                f,
                "shard {} stopped at {}: {}; unacknowledged writes may or may not be durable; reopen the database",
                p.shard, p.stage, p.cause
            ),
            Error::Lock(error) => write!(f, "{error}"),
            Error::Tx(error) => write!(f, "{error}"),
            Error::Compacted { oldest } => write!(
                f,
                "the requested changes are no longer retained; the earliest watch is from commit {oldest}: read the current state, then watch from there"
            ),
            Error::Lagged { resume } => {
                write!(
                    f,
                    "the watch was cancelled because its events were not consumed in time; watch again from commit {resume}"
                )
            }
            Error::Closed => f.write_str("the engine is closed"),
            Error::Locked { path, holder_pid: Some(pid) } if *pid == std::process::id() => {
                write!(f, "{} is open already in this process; use that handle, or close it first", path.display())
            }
            Error::Locked { path, holder_pid: Some(pid) } => {
                write!(f, "{} is open in process {pid}; close it there first", path.display())
            }
            Error::Locked { path, holder_pid: None } => {
                write!(f, "{} is open in another process; close it there first", path.display())
            }
            // Damage of a whole file or directory has no offset.
            Error::Corrupt { path, offset: 0, what } => write!(f, "{} is damaged: {what}", path.display()),
            Error::Corrupt { path, offset, what } => {
                write!(f, "{} is damaged at byte {offset}: {what}", path.display())
            }
            Error::Incompatible { path, what } => write!(f, "{} cannot be read: {what}", path.display()),
            Error::Unsupported { what } => f.write_str(what),
            Error::Io { op, path, offset: Some(at), source } => {
                write!(f, "{op} {} at byte {at}: {source}{}", path.display(), limit_advice(source))
            }
            Error::Io { op, path, offset: None, source } => {
                write!(f, "{op} {}: {source}{}", path.display(), limit_advice(source))
            }
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Io { source, .. } => Some(source.as_ref()),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_caused_by_a_resource_limit_names_the_limit() {
        for (code, limit) in [(libc::EFBIG, "ulimit -f"), (libc::EMFILE, "ulimit -n")] {
            let text = Error::io("write", "db/shard-0000/wal", io::Error::from_raw_os_error(code)).to_string();
            assert!(text.contains(limit), "{text}");
        }
    }
}
