//! The client API: routes each key to its shard, reads on the calling thread, and submits writes.
//!
//! Guards: a read never switches threads. A write does so at most once, and not at all while its
//! shard is idle.

mod cache_limits;
pub(crate) mod calls;
mod catalog_copy;
mod cold_reads;
mod commit;
mod count;
mod cross_shard;
mod cursor;
mod deleted_ranges;
mod drafts;
mod estimate;
pub(crate) mod forked;
mod group;
mod keyspaces;
mod leader;
mod load;
mod load_queue;
mod lock;
mod pinned;
mod prepared;
mod range_delete;
mod range_set;
mod read;
mod read_view;
mod scan;
mod transaction;
mod update;
pub(crate) mod waiters;
mod watch;
mod write;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

pub use catalog_copy::CatalogCopy;
pub use cold_reads::KeyRead;
pub use commit::Fate;
pub use count::Counting;
pub use cross_shard::Keys;
pub use cursor::Cursor;
pub use estimate::Estimate;
pub use forked::ForkedReader;
pub use keyspaces::{KEYSPACE_NAME_MAX, NAMED_KEYSPACES_MAX};
pub(crate) use load::Loads;
pub use load::{Load, LoadMonitor, LoadOrder, LoadPhase, LoadProgress};
pub use load_queue::{LoadQueue, Unplaced};
pub use lock::{Acquire, LockCursor, LockFilter, LockHandle, NewSession};
pub use pinned::PinnedValue;
pub use read::Reads;
pub use read_view::Look;
pub use scan::{Scan, ScanRange, Snapshot};
pub use transaction::UpdateResults;
pub use transaction::cursor::TransactionCursor;
pub use transaction::{Isolation, Savepoint, Transaction, TransactionId, TransactionOptions, Usage};
pub use update::{Committed, DeleteIf};
pub use write::{Made, PutIf, WriteOptions};

use corering_base::error::{Error, Result};
use corering_base::ids::{Keyspace, ShardId};
use corering_base::options::Durability;
use corering_base::pending::Helper;
use corering_base::ring::Ring;
use corering_lsm::deleted_ranges::DeletedRanges;
use corering_runtime::{Clock, Executor};
use corering_txn::lock::sessions::Sessions;
use corering_txn::snapshots::Snapshots;
use corering_txn::stats::Transactions;

use crate::eviction::caches::Caches;
use crate::root::Root;
use crate::shard::ShardHandle;
use crate::shard::dropped_keyspaces::DroppedKeyspaces;
use crate::shard::follower::damage_in;
use crate::shard::follower_view::ReaderRequests;
use crate::shard::proposals::Proposer;
use crate::watch::hub::WatchHub;

/// The bits of [`ClientShared::read_flags`].
const CLOSED: u8 = 1;
const RECORDS_READS: u8 = 2;

/// The state that all clients of an engine share.
pub struct ClientShared {
    pub ring: Arc<Ring>,
    pub ring_version: u64,
    pub shards: Vec<Arc<ShardHandle>>,
    pub snapshots: Arc<Snapshots>,
    pub clock: Arc<dyn Clock>,
    pub durability: Durability,
    pub read_only: bool,
    pub skips_damage: bool,
    pub root: Arc<Root>,
    pub sessions: Arc<Sessions>,
    pub transactions: Arc<Transactions>,
    pub hub: Arc<WatchHub>,
    /// A source of unpredictable random numbers.
    pub random: Box<dyn Fn() -> u64 + Send + Sync>,
    /// The seed of the hash with which a batch finds duplicate keys.
    pub batch_seed: u64,
    pub closed: AtomicBool,
    /// Zero unless a get has more to do than to read, so that it tests only one flag.
    pub(crate) read_flags: AtomicU8,
    pub(crate) caches: Arc<Caches>,
    /// Set if this engine is the leader of a Raft group.
    pub proposer: Option<Arc<Proposer>>,
    /// Set if this engine reads a follower's data.
    pub(crate) follower: Option<Arc<ReaderRequests>>,
    pub(crate) loads: Loads,
    /// The waiting polls of each shard.
    pub(crate) wait_queues: Vec<Arc<waiters::WaitQueues>>,
    pub(crate) dropped_keyspaces: Arc<DroppedKeyspaces>,
    /// The numbers that had keys when the first named keyspace was created after the open.
    pub(crate) occupied_keyspaces: std::sync::OnceLock<Arc<std::collections::BTreeSet<crate::Keyspace>>>,
    /// In a forked child: its own deleted ranges, which replace those of the shards.
    pub(crate) forked_ranges: Option<Vec<DeletedRanges>>,
}

impl ClientShared {
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.read_flags.fetch_or(CLOSED, Ordering::Release);
    }

    /// Sets whether gets are recorded for eviction.
    fn set_records_reads(&self, records: bool) {
        if records {
            self.read_flags.fetch_or(RECORDS_READS, Ordering::Release);
        } else {
            self.read_flags.fetch_and(!RECORDS_READS, Ordering::Release);
        }
    }

    /// Fails if the database was opened read-only.
    pub fn check_writable(&self) -> Result<()> {
        if self.read_only { Err(Error::read_only()) } else { Ok(()) }
    }
}

/// A handle for reads, writes, locks, transactions and watches. It is cheap to clone and usable
/// from any thread.
///
/// A client does not keep the engine open. After a close, requests fail with [`Error::Closed`].
/// Reads run on the calling thread; writes return a [`Pending`](crate::Pending).
#[derive(Clone)]
pub struct Client {
    shared: Arc<ClientShared>,
    /// The tag by which a `Follower` recognizes this client's writes, or zero for none.
    writer_tag: u64,
    ignores_intents: bool,
    pub(crate) skips_damage: bool,
}

/// The context of a task that runs on a shard thread.
#[derive(Clone)]
pub struct Local {
    /// A client of the engine.
    pub client: Client,
    /// The executor of this thread.
    pub executor: Rc<dyn Executor>,
    /// The shard that this thread serves.
    pub shard: ShardId,
}

/// Turns a read that fails at a damaged block into `None`, if such blocks are skipped.
fn unless_lost<T>(read: Result<T>, skips_damage: bool) -> Result<Option<T>> {
    match read {
        Err(Error::Corrupt { .. }) if skips_damage => Ok(None),
        read => read.map(Some),
    }
}

impl Client {
    pub(crate) fn new(shared: Arc<ClientShared>) -> Client {
        Client { skips_damage: shared.skips_damage, shared, writer_tag: 0, ignores_intents: false }
    }

    /// Makes release 0.1.0 refuse the database from now on.
    #[doc(hidden)]
    pub fn raise_format(&self) -> Result<()> {
        self.shared.root.raise_format()
    }

    /// Returns a client whose scans and counts omit the keys of a damaged block, instead of failing.
    /// Scans in atomic operations follow [`Options::skip_damaged_blocks`](crate::Options) alone.
    pub fn skipping_damaged_blocks(&self) -> Client {
        Client { skips_damage: true, ..self.clone() }
    }

    /// The result of a read, or `None` if it met a damaged block and this client skips those.
    #[doc(hidden)]
    pub fn unless_lost<T>(&self, read: Result<T>) -> Result<Option<T>> {
        unless_lost(read, self.skips_damage)
    }

    #[doc(hidden)]
    pub fn skips_damaged_blocks(&self) -> bool {
        self.skips_damage
    }

    /// Returns a client whose scans and counts fail at a damaged block, whatever the options say.
    pub fn failing_at_damaged_blocks(&self) -> Client {
        Client { skips_damage: false, ..self.clone() }
    }

    /// Reads a record of the database itself. A lost one counts as absent if damaged blocks are skipped.
    #[doc(hidden)]
    pub fn get_record(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<crate::Value>> {
        unless_lost(self.get(keyspace, key), self.skips_damage).map(Option::flatten)
    }

    /// The first damage that is known in the SSTables.
    #[doc(hidden)]
    pub fn table_damage(&self) -> Option<Error> {
        self.shared.shards.iter().find_map(|shard| damage_in(&shard.with_core(|core| Arc::clone(core.tables()))))
    }

    /// Returns a client whose writes carry the tag `mark`, by which a [`crate::Follower`]
    /// recognizes them. Zero means no tag.
    pub fn marked(&self, mark: u64) -> Client {
        Client { writer_tag: mark, ..self.clone() }
    }

    /// Returns whether this client's writes carry a tag; see [`Client::marked`].
    pub fn is_marked(&self) -> bool {
        self.writer_tag != 0
    }

    /// Returns the shard that owns `key`.
    #[inline]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        self.shared.ring.owner_of_key(key)
    }

    #[doc(hidden)]
    pub fn database_id(&self) -> u64 {
        self.shared.root.record().db_id
    }

    /// Returns the number of shards.
    pub fn shard_count(&self) -> u16 {
        self.shared.ring.shards()
    }

    /// Returns the engine's clock.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.shared.clock
    }

    /// Stops the clock that expires keys at `unix_ms`, or releases it, to replay another server's
    /// writes as of their own time. Keys that expired after `unix_ms` may be visible again meanwhile.
    /// The hold is neither stored nor replicated.
    #[doc(hidden)]
    pub fn hold_clock(&self, unix_ms: Option<u64>) {
        self.shared.root.clock().set_ceiling(unix_ms);
    }

    /// Returns the durability level of writes that do not specify one.
    pub fn default_durability(&self) -> Durability {
        self.shared.durability
    }

    /// Does outstanding work for pending results on the calling thread, such as the disk write that
    /// makes them durable, until `ready` returns true. It skips work that another thread is doing,
    /// and waits for no other thread.
    ///
    /// Use it with [`crate::Pending::on_ready_unhurried`]. Must not be called on a shard thread.
    pub fn help(&self, ready: &dyn Fn() -> bool) {
        cross_shard::help_flush(&self.shared.shards, ready);
        // If `ready` became true before all work was started, other threads do the rest.
        self.kick();
    }

    /// Asks the shard threads to do the outstanding work for pending results.
    pub fn kick(&self) {
        self.shared.shards.iter().for_each(|shard| shard.kick());
    }

    #[inline(always)]
    fn handle_of(&self, key: &[u8]) -> &Arc<ShardHandle> {
        &self.shared.shards[self.shard_of(key).index()]
    }

    /// Checks that the database is open, and records the access if the keyspace is a cache.
    #[inline(always)]
    fn begin_read(&self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        let is_open = self.shared.read_flags.load(Ordering::Acquire) == 0 || self.record_read(keyspace, key);
        if is_open { Ok(()) } else { Err(Error::Closed) }
    }

    /// Like [`Client::begin_read`], for several keys.
    #[inline]
    fn begin_reads(&self, keyspace: Keyspace, keys: &[&[u8]]) -> Result<()> {
        match self.shared.read_flags.load(Ordering::Acquire) {
            0 => Ok(()),
            _ => {
                self.shared.caches.prefetch(keyspace, keys);
                keys.iter().try_for_each(|key| self.begin_read(keyspace, key))
            }
        }
    }

    /// Returns whether the database is open.
    #[cold]
    #[inline(never)]
    fn record_read(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.touch(keyspace, key);
        self.check_open().is_ok()
    }

    #[inline]
    fn check_open(&self) -> Result<()> {
        if self.shared.closed.load(Ordering::Acquire) { Err(Error::Closed) } else { Ok(()) }
    }
}

// Former name.
#[doc(hidden)]
pub use ClientShared as Shared;
