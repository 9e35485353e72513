//! What a shard is asked to do.

use std::sync::Arc;

use corering_base::crowd::Wakes;
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::options::Durability;
use corering_base::pending::{Completer, Sleeper};
use corering_txn::TxLife;

use crate::shard::lock_request::LockRequest;
use crate::shard::tx::Tx;
use crate::write_batch::WriteBatch;

type Call = Box<dyn FnOnce(Result<CommitTs>, &mut Wakes) + Send>;

/// Given once, when what the request did is durable at its level, the commit that did it (zero if nothing was written).
pub struct Reply {
    call: Call,
    sleeper: Option<Arc<dyn Sleeper>>,
}

impl Reply {
    pub fn new(call: impl FnOnce(Result<CommitTs>) + Send + 'static) -> Reply {
        Reply { call: Box::new(|done, _| call(done)), sleeper: None }
    }

    /// Completes what somebody waits for with the answer that `f` makes.
    pub fn to<T: Send + 'static>(
        completer: Completer<T>,
        f: impl FnOnce(Result<CommitTs>) -> Result<T> + Send + 'static,
    ) -> Reply {
        let sleeper = completer.sleeper();
        Reply { call: Box::new(move |done, wakes| completer.complete_with(f(done), wakes)), sleeper }
    }

    /// The thread that may sleep until it has this.
    pub fn sleeper(&self) -> Option<&Arc<dyn Sleeper>> {
        self.sleeper.as_ref()
    }

    pub fn give(self, done: Result<CommitTs>, wakes: &mut Wakes) {
        (self.call)(done, wakes);
    }
}

impl From<Completer<CommitTs>> for Reply {
    fn from(completer: Completer<CommitTs>) -> Reply {
        Reply::to(completer, |done| done)
    }
}

/// Runs on the shard in one step.
pub trait Program: Send {
    /// Gives back what to call when its writes are durable at their level.
    fn run(self: Box<Self>, tx: &mut Tx<'_>) -> Reply;
    /// It will not run.
    fn refuse(self: Box<Self>, error: Error);
}

pub enum Request {
    /// Unconditional writes, atomically; each key once.
    Write { batch: WriteBatch, level: Durability, reply: Completer<CommitTs> },
    /// Reads and writes in one step.
    Run { program: Box<dyn Program>, level: Durability },
    /// Answered when everything before it is visible.
    Fence { reply: Completer<()> },
    /// Answered when everything before it is durable.
    Sync { reply: Completer<()> },
    /// Have what is in memory readable in key order, for scans; if that `lasts`, all that comes later, too.
    Order { lasts: bool, reply: Completer<()> },
    /// Write what is in memory as tables and trim the log; answered when that is done.
    Checkpoint { reply: Completer<()> },
    /// Merge all tables, and leave out what nobody can see any more; answered when that is done.
    Merge { reply: Completer<()> },
    /// Something about locks.
    Lock(LockRequest),
    /// Keep a key for a transaction; answered when it is its own, and everything before is visible.
    KeepKey { keyspace: Keyspace, key: Box<[u8]>, life: Arc<TxLife>, reply: Completer<()> },
}

impl Request {
    /// Answer a request that will not be executed.
    pub fn refuse(self, error: Error) {
        match self {
            Request::Write { reply, .. } => reply.complete(Err(error)),
            Request::Run { program, .. } => program.refuse(error),
            Request::Lock(request) => request.refuse(error),
            Request::KeepKey { reply, .. } => reply.complete(Err(error)),
            Request::Fence { reply }
            | Request::Sync { reply }
            | Request::Order { reply, .. }
            | Request::Checkpoint { reply }
            | Request::Merge { reply } => reply.complete(Err(error)),
        }
    }
}
