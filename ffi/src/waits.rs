//! A queue's pending lock waits, indexed by tag so that they can be cancelled.
//!
//! Guards: a wait can be found from when its request is sent until it completes. A cancellation is
//! always sent after the request that it cancels.
//! Does not: complete anything. The engine completes a cancelled wait like any other.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};

use crate::engine::{AskId, Client, Error, SessionId};

struct LockWait {
    name: Box<[u8]>,
    session: SessionId,
}

#[derive(Default)]
pub(crate) struct LockWaits {
    /// Keyed by tag and request id. Completions take this mutex, so it is held only briefly, and
    /// never across a call into the engine.
    open: Mutex<BTreeMap<(u64, u64), LockWait>>,
    /// Held shared to send a request, and exclusively to cancel, so that a cancellation never finds
    /// a wait whose request has not reached its shard.
    sending: RwLock<()>,
}

impl LockWaits {
    fn open(&self) -> MutexGuard<'_, BTreeMap<(u64, u64), LockWait>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a wait and sends its request.
    pub(crate) fn send<T>(
        &self,
        user_data: u64,
        id: AskId,
        name: &[u8],
        session: SessionId,
        send: impl FnOnce() -> T,
    ) -> T {
        let _sending = self.sending.read().unwrap_or_else(PoisonError::into_inner);
        self.open().insert((user_data, id.0), LockWait { name: name.into(), session });
        send()
    }

    /// Removes a completed wait.
    pub(crate) fn remove(&self, user_data: u64, id: AskId) {
        self.open().remove(&(user_data, id.0));
    }

    /// Cancels all waits with this tag. Returns false if there are none. A rejected cancellation
    /// may be retried.
    pub(crate) fn cancel(&self, client: &Client, user_data: u64) -> Result<bool, Error> {
        let _exclusive = self.sending.write().unwrap_or_else(PoisonError::into_inner);
        let of_tag = (user_data, 0)..=(user_data, u64::MAX);
        let found: Vec<_> =
            self.open().range(of_tag).map(|((_, id), wait)| (AskId(*id), wait.name.clone(), wait.session)).collect();
        for (id, name, session) in &found {
            let ended = client.cancel(*id, name, *session);
            // An immediate result means that the shard rejected the cancellation, or has already
            // executed it.
            if ended.is_ready() {
                ended.wait()?;
            }
        }
        Ok(!found.is_empty())
    }
}
