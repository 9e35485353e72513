//! Bulk load: any number of puts as one commit, written directly as SSTables
//! (docs/internals/bulk-load.md).
//!
//! Guards: a load that has lost an entry can no longer commit. It buffers at most three chunks per
//! shard.

mod commit;
mod in_group;
mod order;
mod progress;
mod staging;
mod tables;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_base::options::{Options, VALUE_LEN_MAX};
use corering_base::pending::{Pending, pending};
use corering_format::staged_load::STAGED_OVERHEAD;
use order::OrderCheck;
use progress::Counters;
pub use progress::{LoadMonitor, LoadPhase, LoadProgress};
use tables::TableLoad;

use super::Client;
use crate::shard::bulk_load::{Chunk, LoadStatus};
use crate::shard::tx::check_sizes;
use crate::write_batch::WriteBatch;

/// Maximum size of a load that is committed as a batch although it could write tables.
const SMALL_BYTES_MAX: u64 = 1 << 20;
/// Sorted input gains nothing from larger chunks, and neither does a logged load.
const SORTED_CHUNK_BYTES_MAX: u64 = 1 << 20;
/// Each staged chunk costs a sync.
const STAGED_CHUNK_BYTES_MIN: u64 = 64 << 10;
/// Larger chunks take too long to sort in one step.
const CHUNK_BYTES_MAX: u64 = 64 << 20;

/// The settings and state that the loads of one engine share.
pub(crate) struct Loads {
    memtable_bytes: u64,
    has_log_archive: bool,
    /// The last commit that the archiver has tried to copy.
    archived: AtomicU64,
    next_id: AtomicU64,
}

impl Loads {
    pub(crate) fn new(options: &Options) -> Loads {
        let has_log_archive = options.keep_log.is_some();
        Loads {
            memtable_bytes: options.memtable_bytes,
            has_log_archive,
            archived: AtomicU64::new(0),
            next_id: AtomicU64::new(0),
        }
    }
}

/// The order in which a bulk load receives its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadOrder {
    /// Any order. If a key is put more than once, its last value wins.
    Unsorted,
    /// Strictly ascending byte order within each keyspace. Any other key fails the load. The input
    /// is written only once if the keyspaces come in ascending order too.
    Sorted,
}

/// A bulk load: any number of puts that become durable and visible as one commit.
///
/// Loaded keys replace existing ones, and other keys stay. Nothing is visible before
/// [`Load::commit`], and dropping the load discards it. The database serves reads and writes
/// meanwhile. The load buffers at most two memtables per shard, whatever its size.
///
/// ```
/// use corering_engine::{Engine, Expiry, Keyspace, LoadOrder, Options};
///
/// # let dir = tempfile::tempdir().unwrap();
/// let engine = Engine::open(dir.path(), Options::default())?;
/// let mut load = engine.client().load(LoadOrder::Sorted)?;
/// for number in 0..1000_u32 {
///     load.put(Keyspace::DEFAULT, &number.to_be_bytes(), b"value", Expiry::NEVER)?;
/// }
/// load.commit().wait()?;
/// assert!(engine.client().get(Keyspace::DEFAULT, &999_u32.to_be_bytes())?.is_some());
/// # Ok::<(), corering_engine::Error>(())
/// ```
pub struct Load {
    client: Client,
    counters: Arc<Counters>,
    /// Set if the input is declared sorted.
    order: Option<OrderCheck>,
    /// The load is committed as a batch up to this size.
    small_bytes: usize,
    chunk_bytes: usize,
    /// The entries must go through the log.
    is_logged: bool,
    state: State,
}

enum State {
    /// All entries so far, which fit in a batch.
    Small(Chunk),
    Tables(TableLoad),
    /// The runs are written, and take no more entries.
    Prepared(TableLoad),
    Failed(Error),
    /// The commit has taken over.
    Committing,
}

impl Client {
    /// Begins a bulk load. Fails if the database is read-only.
    ///
    /// A replica, or a database with a log archive, must log every commit. Its loads may have any
    /// size too, but are written twice: through the log, and again at the commit. Every replica
    /// needs disk space for both copies. Their longest value is 18 bytes shorter than usual.
    pub fn load(&self, order: LoadOrder) -> Result<Load> {
        self.check_open()?;
        self.shared.check_writable()?;
        let Loads { memtable_bytes, has_log_archive, next_id, .. } = &self.shared.loads;
        let status = LoadStatus { id: next_id.fetch_add(1, Ordering::Relaxed), ..LoadStatus::default() };
        let is_sorted = order == LoadOrder::Sorted;
        let is_logged = *has_log_archive || self.shared.proposer.is_some();
        let chunk_bytes_max = match order {
            // Staging copies a chunk several times, and may overfill a memtable by one.
            _ if is_logged => (memtable_bytes / 32).clamp(STAGED_CHUNK_BYTES_MIN, SORTED_CHUNK_BYTES_MAX),
            LoadOrder::Sorted => SORTED_CHUNK_BYTES_MAX,
            LoadOrder::Unsorted => CHUNK_BYTES_MAX,
        };
        Ok(Load {
            client: self.clone(),
            counters: Arc::new(Counters { status, ..Counters::default() }),
            order: is_sorted.then(OrderCheck::default),
            small_bytes: (memtable_bytes / 4).min(SMALL_BYTES_MAX) as usize,
            is_logged,
            chunk_bytes: (memtable_bytes / 2).min(chunk_bytes_max) as usize,
            state: State::Small(Chunk::default()),
        })
    }
}

impl Load {
    /// Adds a put. Blocks while the disk is behind, so it must not be called on a shard thread.
    ///
    /// # Errors
    ///
    /// A key or value that is too large, or a keyspace that is reserved or was dropped, is refused
    /// without affecting the load. Any other error discards the load, and later calls repeat it:
    ///
    /// - [`Error::InvalidArgument`]: the key violates [`LoadOrder::Sorted`].
    /// - [`Error::NoSpace`], [`Error::Io`], [`Error::Corrupt`]: the load's tables cannot be written.
    /// - [`Error::Poisoned`]: a shard has stopped, or this replica is no longer the leader.
    /// - [`Error::Closed`]: the database was closed.
    #[inline]
    pub fn put(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], expiry: Expiry) -> Result<()> {
        self.check_entry(keyspace, key, value)?;
        match self.buffer(keyspace, key, value, expiry) {
            Ok(false) => Ok(()),
            buffered => futures_lite::future::block_on(self.write_or_fail(buffered)),
        }
    }

    /// Async version of [`Load::put`]. Dropping the future before it is ready fails the load.
    pub async fn put_async(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], expiry: Expiry) -> Result<()> {
        self.check_entry(keyspace, key, value)?;
        match self.buffer(keyspace, key, value, expiry) {
            Ok(false) => Ok(()),
            buffered => self.write_or_fail(buffered).await,
        }
    }

    /// Returns the current progress.
    pub fn progress(&self) -> LoadProgress {
        self.monitor().progress()
    }

    /// Returns a handle that reads the progress from other threads, and during the commit.
    pub fn monitor(&self) -> LoadMonitor {
        LoadMonitor(Arc::clone(&self.counters))
    }

    /// Does all of the commit that changes nothing, so that the rest fails neither for lack of space
    /// nor on a key that is held now. A load over groups prepares all its parts first.
    #[doc(hidden)]
    pub async fn prepare(mut self) -> Result<Load> {
        self.state = match std::mem::replace(&mut self.state, State::Failed(Error::Closed)) {
            State::Small(chunk) => State::Small(in_group::prepare_batch(&self.client, chunk).await?),
            State::Tables(tables) | State::Prepared(tables) => State::Prepared(tables.prepare().await?),
            State::Failed(error) => return Err(error),
            State::Committing => unreachable!("the commit consumes the load"),
        };
        Ok(self)
    }

    /// Commits the load. The result is the commit number, which is the version of all loaded keys,
    /// or zero for an empty load. It is ready once the load is durable and visible.
    ///
    /// Other writes wait briefly at the end of the commit. After an error the database is
    /// unchanged, unless [`Error::may_have_committed`] holds. The commit fails if one of the load's
    /// keyspaces was dropped in the meantime.
    pub fn commit(mut self) -> Pending<CommitTs> {
        let counters = Arc::clone(&self.counters);
        let committed = match std::mem::replace(&mut self.state, State::Committing) {
            State::Small(chunk) => {
                *counters.phase.lock() = LoadPhase::Committing;
                let mut batch = WriteBatch::new();
                for op in chunk.ops() {
                    batch.push(op);
                }
                drop(chunk);
                in_group::commit_batch(&self.client, batch)
            }
            State::Tables(tables) | State::Prepared(tables) => tables.commit(),
            State::Failed(error) => Pending::ready(Err(error)),
            State::Committing => unreachable!("the commit consumes the load"),
        };
        let (completer, result) = pending(None);
        committed.on_ready(move |outcome| {
            *counters.phase.lock() = if outcome.is_ok() { LoadPhase::Committed } else { LoadPhase::Failed };
            completer.complete(outcome);
        });
        result
    }

    #[inline]
    fn check_entry(&self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        if keyspace >= Keyspace::FIRST_INTERNAL {
            return Err(Error::invalid(format!("keyspace {} is reserved for the engine", keyspace.0)));
        }
        self.client.check_keyspace(keyspace)?;
        check_sizes(key, value.len())?;
        let max = VALUE_LEN_MAX - STAGED_OVERHEAD;
        if self.is_logged && value.len() > max {
            return Err(Error::ValueTooLarge { len: value.len() as u64, max: max as u64 });
        }
        Ok(())
    }

    /// Buffers an entry. Returns whether a buffer is full.
    #[inline]
    fn buffer(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], expiry: Expiry) -> Result<bool> {
        if let State::Failed(error) = &self.state {
            return Err(error.clone());
        }
        self.client.check_open()?;
        // Only this thread writes these counters.
        let Counters { entries, bytes, .. } = &*self.counters;
        let number = entries.load(Ordering::Relaxed) + 1;
        if let Some(violation) = self.order.as_mut().and_then(|order| order.violation(keyspace, key)) {
            return Err(Error::invalid(format!(
                "the load was declared sorted, but the key of entry {number} {violation} the previous key of keyspace {}; \
                 nothing was loaded; sort the keys bytewise, or load them as unsorted",
                keyspace.0
            )));
        }
        let is_full = match &mut self.state {
            State::Small(chunk) => {
                chunk.push(keyspace, key, value, expiry);
                // A cache's limit could refuse a batch, but never refuses tables.
                let bytes = u32::try_from(2 * chunk.memory_bytes()).unwrap_or(u32::MAX);
                chunk.memory_bytes() > self.small_bytes
                    || self.client.may_have_cache_limit(keyspace) && !self.client.cache_admits(keyspace, bytes)
            }
            State::Tables(tables) => tables.buffer(keyspace, key, value, expiry),
            State::Prepared(_) => return Err(Error::invalid("the load is prepared, and takes no more entries")),
            State::Failed(_) | State::Committing => unreachable!("the load accepts entries"),
        };
        entries.store(number, Ordering::Relaxed);
        bytes.store(bytes.load(Ordering::Relaxed) + (key.len() + value.len()) as u64, Ordering::Relaxed);
        Ok(is_full)
    }

    /// Writes the full buffers after [`Load::buffer`] succeeded, or else discards the load.
    async fn write_or_fail(&mut self, buffered: Result<bool>) -> Result<()> {
        let interrupted = State::Failed(Error::invalid("a put of the load was interrupted"));
        let written = match (std::mem::replace(&mut self.state, interrupted), buffered) {
            (State::Small(chunk), Ok(_)) => async { self.begin_tables(chunk).await?.write_full_chunks().await }.await,
            (State::Tables(tables), Ok(_)) => tables.write_full_chunks().await,
            (State::Tables(tables), Err(error)) => Err(tables.fail(error).await),
            (_, Err(error)) => Err(error),
            (State::Prepared(_) | State::Failed(_) | State::Committing, Ok(_)) => {
                unreachable!("the load accepted an entry")
            }
        };
        match written {
            Ok(tables) => self.state = State::Tables(tables),
            Err(error) => {
                self.state = State::Failed(error.clone());
                *self.counters.phase.lock() = LoadPhase::Failed;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Moves the entries of a load that has outgrown a batch into the chunks of their shards.
    async fn begin_tables(&self, small: Chunk) -> Result<TableLoad> {
        let mut tables = TableLoad::new(self.client.clone(), Arc::clone(&self.counters), self.chunk_bytes);
        tables.is_in_order = self.order.is_some();
        if self.is_logged {
            tables.begin_staging().await?;
        }
        for (keyspace, key, value, expiry) in small.entries() {
            tables.buffer(keyspace, key, value, expiry);
        }
        Ok(tables)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        if !matches!(self.state, State::Committing) {
            *self.counters.phase.lock() = LoadPhase::Failed;
        }
    }
}
