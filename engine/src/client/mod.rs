//! What threads and tasks use: finds the shard of a key, reads it in place, and hands writes to it.
//!
//! Guards: a read costs no hop; a write costs at most one, and none while its shard is idle.

mod barren;
mod commit;
mod count;
mod joint;
mod lead;
mod lock;
mod look;
mod read;
mod scan;
mod transaction;
mod watch;
mod write;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use commit::Fate;
pub use count::Counting;
pub use joint::Keys;
pub use lock::{Acquire, LockCursor, LockFilter, LockHandle, NewSession};
pub use look::Look;
pub use scan::{Scan, ScanRange, Snapshot};
pub use transaction::{Isolation, Savepoint, Transaction, TransactionId, TransactionOptions, Usage};
pub use write::{Made, PutIf, WriteOptions};

use corering_base::error::{Error, Result};
use corering_base::ids::ShardId;
use corering_base::options::Durability;
use corering_base::pending::Helper;
use corering_base::ring::Ring;
use corering_runtime::{Clock, Executor};
use corering_txn::lock::sessions::Sessions;
use corering_txn::snapshots::Snapshots;
use corering_txn::stats::Transactions;

use crate::root::Root;
use crate::shard::ShardHandle;
use crate::shard::entries::Entries;
use crate::watch::hub::Hub;

/// What an engine's clients share.
pub struct Shared {
    pub ring: Arc<Ring>,
    pub ring_version: u64,
    pub shards: Vec<Arc<ShardHandle>>,
    pub snapshots: Arc<Snapshots>,
    pub clock: Arc<dyn Clock>,
    pub durability: Durability,
    pub read_only: bool,
    pub root: Arc<Root>,
    pub sessions: Arc<Sessions>,
    pub transactions: Arc<Transactions>,
    pub hub: Arc<Hub>,
    /// Numbers that nobody can guess.
    pub random: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Of the hash by which a batch finds its keys again.
    pub batch_seed: u64,
    pub closed: AtomicBool,
    /// Of a copy that leads its group.
    pub entries: Option<Arc<Entries>>,
}

impl Shared {
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// The database was not opened to be read only.
    pub fn check_writes(&self) -> Result<()> {
        if self.read_only { Err(Error::read_only()) } else { Ok(()) }
    }
}

/// A handle to an open engine; cheap to clone, usable from any thread. It does not keep the engine open.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    /// Who follows changes knows its writes by this; zero: they have no mark.
    mark: u64,
}

/// Handed to a task on a shard's own thread.
#[derive(Clone)]
pub struct Local {
    pub client: Client,
    pub executor: Rc<dyn Executor>,
    pub shard: ShardId,
}

impl Client {
    pub(crate) fn new(shared: Arc<Shared>) -> Client {
        Client { shared, mark: 0 }
    }

    /// One whose writes a [`crate::Follower`] knows by this mark.
    pub fn marked(&self, mark: u64) -> Client {
        Client { mark, ..self.clone() }
    }

    pub fn is_marked(&self) -> bool {
        self.mark != 0
    }

    /// The shard that owns `key`.
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        self.shared.ring.owner_of_key(key)
    }

    pub fn shard_count(&self) -> u16 {
        self.shared.ring.shards()
    }

    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.shared.clock
    }

    /// The level of writes that do not name one.
    pub fn default_durability(&self) -> Durability {
        self.shared.durability
    }

    /// Do in this thread what answers wait for, as far as nobody else does it, until there is enough to be `ready`: the write that makes them
    /// durable, for one. Returns without waiting for anybody. For [`crate::Pending::on_ready_unhurried`]; not on a shard's own thread.
    pub fn help(&self, ready: &dyn Fn() -> bool) {
        joint::help_flush(&self.shared.shards, ready);
        // If there was enough before all was begun, the rest is for others.
        self.kick();
    }

    /// See to it that the shards' threads do.
    pub fn kick(&self) {
        self.shared.shards.iter().for_each(|shard| shard.kick());
    }

    fn handle_of(&self, key: &[u8]) -> &Arc<ShardHandle> {
        &self.shared.shards[self.shard_of(key).index()]
    }

    #[inline]
    fn check_open(&self) -> Result<()> {
        if self.shared.closed.load(Ordering::Acquire) { Err(Error::Closed) } else { Ok(()) }
    }
}
