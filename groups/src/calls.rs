//! Requests to the leader of a group, over frames that may be lost, late or duplicated.
//!
//! Guards: a reply belongs to a request that was sent after the call began.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use corering_engine::Error;
use corering_engine::pending::{Completer, pending};
use corering_engine::runtime::Executor;
use corering_engine::runtime::peers::NodeId;
use corering_engine::wire::Wire;
use futures_lite::future::or;
use parking_lot::Mutex;

use crate::frames::{Call, Message};

use crate::{GroupId, Groups};

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallError {
    /// No leader has answered, or it cannot do this now. The call may have had its effect.
    Unavailable,
    Failed(String),
    /// Another transaction was in the way, or the draft is gone.
    Conflict,
}

impl From<Error> for CallError {
    fn from(error: Error) -> CallError {
        match error {
            Error::Closed | Error::Poisoned(_) => CallError::Unavailable,
            error if error.is_lost_race() => CallError::Conflict,
            error => CallError::Failed(error.to_string()),
        }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallError::Unavailable => f.write_str("a group has no leader that answers"),
            CallError::Failed(reason) => f.write_str(reason),
            CallError::Conflict => f.write_str("transactions keep a group busy"),
        }
    }
}

pub type CallResult<T = Vec<u8>> = Result<T, CallError>;

pub(crate) struct IncomingCall {
    pub from: NodeId,
    pub id: u64,
    pub call: Call,
}

pub(crate) struct PendingCalls {
    next_id: AtomicU64,
    waiting: Mutex<BTreeMap<u64, Completer<CallResult>>>,
}

impl PendingCalls {
    /// `first_id` must be random, because replies to an earlier process may still arrive.
    pub fn new(first_id: u64) -> PendingCalls {
        PendingCalls { next_id: AtomicU64::new(first_id), waiting: Mutex::default() }
    }

    pub fn complete(&self, id: u64, result: CallResult) {
        let waiting = self.waiting.lock().remove(&id);
        if let Some(completer) = waiting {
            completer.complete(Ok(result));
        }
    }
}

/// Forgets a call whose caller has stopped waiting.
struct Waiting<'a>(&'a PendingCalls, u64);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.complete(self.1, Err(CallError::Unavailable));
    }
}

impl Groups {
    /// Sends a call once, and waits until the leader changes, for at most three failover timeouts.
    pub(crate) async fn call<T: for<'a> Wire<'a>>(
        &self,
        executor: &dyn Executor,
        group: GroupId,
        call: Call,
    ) -> CallResult<T> {
        let (leader, term) = self.leader_of(group).ok_or(CallError::Unavailable)?;
        let (id, (completer, reply)) = (self.calls.next_id.fetch_add(1, Ordering::Relaxed), pending(None));
        self.calls.waiting.lock().insert(id, completer);
        let _waiting = Waiting(&self.calls, id);
        self.send(leader, Message::Call { id, group, call });
        let lost = async {
            let deadline_ns = self.now_ns() + 3 * self.failover_ns();
            while self.leader_of(group) == Some((leader, term)) && self.now_ns() < deadline_ns {
                executor.sleep(self.tick()).await;
            }
            Err(Error::Closed)
        };
        let bytes = or(reply, lost).await??;
        T::from_wire(&bytes).ok_or_else(|| CallError::Failed(format!("node {leader} sent a malformed reply")))
    }

    /// Repeats a call for long enough to outlast a failover.
    pub(crate) async fn call_with_retry<T: for<'a> Wire<'a>>(
        &self,
        executor: &dyn Executor,
        group: GroupId,
        call: Call,
    ) -> CallResult<T> {
        let deadline_ns = self.now_ns() + 7 * self.failover_ns();
        loop {
            match self.call(executor, group, call.clone()).await {
                Err(CallError::Unavailable) if self.now_ns() < deadline_ns => executor.sleep(self.tick() / 4).await,
                result => return result,
            }
        }
    }

    pub(crate) fn on_call(&self, from: NodeId, id: u64, group: GroupId, call: Call) {
        match self.local_leader(group) {
            Some(leader) => leader.calls.send(IncomingCall { from, id, call }),
            None => self.send(from, Message::Reply { id, result: Err(CallError::Unavailable) }),
        }
    }
}
