//! Maps lock sessions to the connections that use or own them.
//!
//! Guards: a RESP3 client that uses a session is notified of the locks that it loses.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corering_engine::{AskId, LockLost, SessionId};
use corering_resp::{Protocol, Reply};
use parking_lot::Mutex;

use super::lock_owners::LockOwners;
use super::registry::ClientInfo;

const UNDELIVERED_MAX: usize = 4096;

#[derive(Default)]
pub struct LockSessions {
    users: Mutex<HashMap<SessionId, Vec<Arc<ClientInfo>>>>,
    /// The latest losses of sessions without a user, whose node may be cut off for the moment.
    undelivered: Mutex<VecDeque<LockLost>>,
    pub owners: Mutex<LockOwners>,
    last_request_id: AtomicU64,
}

impl LockSessions {
    pub fn next_request_id(&self) -> AskId {
        AskId(self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    pub fn begin_use(&self, session: SessionId, client: &Arc<ClientInfo>) {
        self.users.lock().entry(session).or_default().push(Arc::clone(client));
    }

    pub fn end_use(&self, session: SessionId, client: &ClientInfo) {
        let mut users = self.users.lock();
        if let Some(clients) = users.get_mut(&session) {
            clients.retain(|other| other.id != client.id);
            if clients.is_empty() {
                users.remove(&session);
            }
        }
    }

    /// Tells the users of a session what it has lost while it had none.
    pub fn notify_undelivered(&self, session: SessionId) {
        let mut missed = Vec::new();
        self.undelivered.lock().retain(|lost| {
            missed.extend((lost.session == session).then(|| lost.clone()));
            lost.session != session
        });
        missed.iter().for_each(|lost| self.notify_lock_lost(lost));
    }

    pub fn notify_lock_lost(&self, lost: &LockLost) {
        let users = self.users.lock();
        if !users.contains_key(&lost.session) {
            let mut undelivered = self.undelivered.lock();
            if undelivered.len() == UNDELIVERED_MAX {
                undelivered.pop_front();
            }
            undelivered.push_back(lost.clone());
        }
        for client in users.get(&lost.session).into_iter().flatten() {
            if client.protocol() == Protocol::Resp3 {
                client.mailbox.put(encode_lock_lost(lost));
            }
        }
    }
}

fn encode_lock_lost(lost: &LockLost) -> Arc<[u8]> {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, Protocol::Resp3);
    reply.push(3);
    reply.bulk(b"lock-lost");
    reply.bulk(&lost.name);
    reply.integer(i64::try_from(lost.token.0).unwrap_or(i64::MAX));
    bytes.into()
}
