//! Requests to a shard, and their replies.

use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::options::Durability;
use corering_base::pending::{Completer, Sleeper};
use corering_base::wait_group::Wakes;
use corering_txn::TxStatus;

use crate::shard::lock_request::LockRequest;
use crate::shard::tx::Tx;
use crate::write_batch::WriteBatch;

type ReplyFn = Box<dyn FnOnce(Result<CommitTs>, &mut Wakes) + Send>;

/// A callback that is invoked once, when the request's writes are durable at their level. It gets
/// the commit timestamp, or zero if nothing was written.
pub struct Reply {
    call: ReplyFn,
    sleeper: Option<Arc<dyn Sleeper>>,
}

impl Reply {
    pub fn new(call: impl FnOnce(Result<CommitTs>) + Send + 'static) -> Reply {
        Reply { call: Box::new(|done, _| call(done)), sleeper: None }
    }

    /// Creates a reply that completes `completer` with the result mapped by `f`.
    pub fn to<T: Send + 'static>(
        completer: Completer<T>,
        f: impl FnOnce(Result<CommitTs>) -> Result<T> + Send + 'static,
    ) -> Reply {
        let sleeper = completer.sleeper();
        Reply { call: Box::new(move |done, wakes| completer.complete_with(f(done), wakes)), sleeper }
    }

    /// The thread that may be sleeping until this reply.
    pub fn sleeper(&self) -> Option<&Arc<dyn Sleeper>> {
        self.sleeper.as_ref()
    }

    pub fn send(self, done: Result<CommitTs>, wakes: &mut Wakes) {
        (self.call)(done, wakes);
    }
}

impl From<Completer<CommitTs>> for Reply {
    fn from(completer: Completer<CommitTs>) -> Reply {
        Reply::to(completer, |done| done)
    }
}

/// The body of an atomic operation on one shard.
pub trait Program: Send {
    /// Runs the program. Returns the reply to send once its writes are durable at their level.
    fn run(self: Box<Self>, tx: &mut Tx<'_>) -> Reply;
    /// Called instead of `run` if the program is refused.
    fn refuse(self: Box<Self>, error: Error);
}

pub enum Request {
    /// Unconditional writes, applied atomically. Each key occurs once.
    Write { batch: WriteBatch, level: Durability, reply: Completer<CommitTs> },
    /// Reads and writes in one atomic operation.
    Run { program: Box<dyn Program>, level: Durability },
    /// Completes when all earlier writes are visible.
    Fence { reply: Completer<()> },
    /// Completes when all earlier writes are durable.
    Sync { reply: Completer<()> },
    /// Makes the memtables readable in key order, for scans. With `is_permanent`, this also applies
    /// to later writes.
    Order { is_permanent: bool, reply: Completer<()> },
    /// Flushes the memtables to SSTables and trims the log. Completes when that is done.
    Checkpoint { reply: Completer<()> },
    /// Compacts all SSTables, dropping versions that no reader can see. Completes when that is
    /// done.
    Compact { reply: Completer<()> },
    /// A lock request.
    Lock(LockRequest),
    /// Acquires a key lock for a transaction. Completes when it is granted and the earlier writes
    /// are visible.
    LockKey { keyspace: Keyspace, key: Box<[u8]>, txn: Arc<TxStatus>, reply: Completer<()> },
}

impl Request {
    /// Fails a request without executing it.
    pub fn refuse(self, error: Error) {
        match self {
            Request::Write { reply, .. } => reply.complete(Err(error)),
            Request::Run { program, .. } => program.refuse(error),
            Request::Lock(request) => request.refuse(error),
            Request::LockKey { reply, .. } => reply.complete(Err(error)),
            Request::Fence { reply }
            | Request::Sync { reply }
            | Request::Order { reply, .. }
            | Request::Checkpoint { reply }
            | Request::Compact { reply } => reply.complete(Err(error)),
        }
    }
}
