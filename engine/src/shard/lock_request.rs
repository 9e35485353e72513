//! Lock requests to a shard.

use std::collections::BTreeSet;
use std::sync::Arc;

use corering_base::error::Error;
use corering_base::ids::{FencingToken, SessionId};
use corering_base::options::Durability;
use corering_base::pending::Completer;
use corering_txn::lock::deadlock::{BlockedWait, WaitId};
use corering_txn::lock::inspect::{LockInfo, Page};
use corering_txn::lock::table::LockSpec;
use corering_txn::lock::{AskId, Grant};

use crate::receipts::RequestId;

/// A predicate on lock names.
pub type NameFilter = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// How long a request waits for a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    No,
    Ms(u64),
    AsLongAsTheSession,
}

/// The result of a release.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Released {
    /// The session's remaining hold count.
    pub count: u32,
    /// The lease had already expired.
    pub expired: bool,
}

/// A lock request to a shard.
pub enum LockRequest {
    Acquire {
        name: Box<[u8]>,
        spec: LockSpec,
        wait: Wait,
        level: Durability,
        id: Option<AskId>,
        receipt: Option<Box<RequestId>>,
        reply: Completer<Grant>,
    },
    /// Cancels a waiting request. The reply says whether it was in the wait queue.
    Cancel {
        name: Box<[u8]>,
        session: SessionId,
        id: AskId,
        reply: Completer<bool>,
    },
    Release {
        name: Box<[u8]>,
        session: SessionId,
        token: Option<FencingToken>,
        level: Durability,
        receipt: Option<Box<RequestId>>,
        reply: Completer<Released>,
    },
    Downgrade {
        name: Box<[u8]>,
        session: SessionId,
        token: Option<FencingToken>,
        level: Durability,
        receipt: Option<Box<RequestId>>,
        reply: Completer<Grant>,
    },
    Renew {
        name: Box<[u8]>,
        session: SessionId,
        token: Option<FencingToken>,
        reply: Completer<FencingToken>,
    },
    /// Ends all holds and waits of a session.
    EndSession {
        session: SessionId,
        reply: Completer<()>,
    },
    /// Ends a session's waits, or at least one batch of them.
    CancelSessionWaits {
        session: SessionId,
        reply: Completer<()>,
    },
    /// Aborts a wait to break a deadlock. The reply has the lock's name.
    AbortVictim {
        wait_id: WaitId,
        cycle: Vec<SessionId>,
        reply: Completer<Option<Vec<u8>>>,
    },
    Info {
        name: Box<[u8]>,
        shown_max: usize,
        reply: Completer<Option<LockInfo>>,
    },
    /// Lists a page of the matching locks, starting at slot `from`.
    List {
        from: u32,
        at_most: usize,
        shown_max: usize,
        matches: NameFilter,
        reply: Completer<Page<LockInfo>>,
    },
    /// Lists the sessions that may be in a deadlock, starting at slot `from`.
    DeadlockCandidates {
        from: u32,
        reply: Completer<Page<SessionId>>,
    },
    /// Lists the waits of these sessions, for the waits-for graph.
    Blocked {
        candidates: Arc<BTreeSet<SessionId>>,
        reply: Completer<Vec<BlockedWait>>,
    },
}

impl LockRequest {
    pub fn refuse(self, error: Error) {
        match self {
            LockRequest::Acquire { reply, .. } | LockRequest::Downgrade { reply, .. } => reply.complete(Err(error)),
            LockRequest::Release { reply, .. } => reply.complete(Err(error)),
            LockRequest::Cancel { reply, .. } => reply.complete(Err(error)),
            LockRequest::Renew { reply, .. } => reply.complete(Err(error)),
            LockRequest::EndSession { reply, .. } | LockRequest::CancelSessionWaits { reply, .. } => {
                reply.complete(Err(error))
            }
            LockRequest::AbortVictim { reply, .. } => reply.complete(Err(error)),
            LockRequest::Info { reply, .. } => reply.complete(Err(error)),
            LockRequest::List { reply, .. } => reply.complete(Err(error)),
            LockRequest::DeadlockCandidates { reply, .. } => reply.complete(Err(error)),
            LockRequest::Blocked { reply, .. } => reply.complete(Err(error)),
        }
    }
}
