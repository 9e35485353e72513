//! Maps lock sessions to the connections that use or own them.
//!
//! Guards: a bound session ends when the grace period after its connection's close is over, unless
//! a client has kept it alive meanwhile. A RESP3 client that uses a session is notified of the
//! locks that it loses.
//! Does not: keep bound sessions alive. The housekeeping task of the connection's thread does.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corering_engine::{AskId, LockLost, SessionId};
use corering_resp::{Protocol, Reply};
use parking_lot::Mutex;

use super::registry::ClientInfo;

const UNDELIVERED_MAX: usize = 4096;

#[derive(Default)]
pub struct LockSessions {
    users: Mutex<HashMap<SessionId, Vec<Arc<ClientInfo>>>>,
    /// The latest losses of sessions without a user, whose node may be cut off for the moment.
    undelivered: Mutex<VecDeque<LockLost>>,
    /// The owners of each bound session: the last connection that bound it, and any that resumed.
    owners: Mutex<HashMap<SessionId, HashSet<u64>>>,
    /// Sessions whose connection has closed, each with a unique number for that event.
    orphans: Mutex<HashMap<SessionId, u64>>,
    last_number: AtomicU64,
}

impl LockSessions {
    /// Returns a new unique number.
    pub fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub fn next_request_id(&self) -> AskId {
        AskId(self.next_number())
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

    pub fn own(&self, session: SessionId, client: u64) {
        self.adopt(session);
        self.owners.lock().insert(session, HashSet::from([client]));
    }

    /// Resumes the binding of a connection that had lost its leader. Another connection may have
    /// bound the session earlier or later, so the session stays until both have closed.
    pub fn resume(&self, session: SessionId, client: u64) {
        self.adopt(session);
        self.owners.lock().entry(session).or_default().insert(client);
    }

    pub fn is_owner(&self, session: SessionId, client: u64) -> bool {
        self.owners.lock().get(&session).is_some_and(|owners| owners.contains(&client))
    }

    /// Called when a connection closes. Returns whether it was the session's last owner.
    pub fn disown(&self, session: SessionId, client: u64) -> bool {
        let mut all = self.owners.lock();
        let was_last = all.get_mut(&session).is_some_and(|owners| owners.remove(&client) && owners.is_empty());
        if was_last {
            all.remove(&session);
        }
        was_last
    }

    /// Marks a session whose connection has closed. Returns the number of this event.
    pub fn orphan(&self, session: SessionId) -> u64 {
        let number = self.next_number();
        self.orphans.lock().insert(session, number);
        number
    }

    /// Clears the orphan mark, because a client keeps the session alive again.
    pub fn adopt(&self, session: SessionId) {
        self.orphans.lock().remove(&session);
    }

    /// Removes the orphan mark with this `number`. Returns false if the session was adopted since.
    pub fn take_orphan(&self, session: SessionId, number: u64) -> bool {
        let mut orphans = self.orphans.lock();
        let is_same = orphans.get(&session) == Some(&number);
        if is_same {
            orphans.remove(&session);
        }
        is_same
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_connection_to_bind_a_session_owns_it() {
        let sessions = LockSessions::default();
        let id = SessionId(7);
        sessions.own(id, 1);
        sessions.own(id, 2);
        assert!(!sessions.disown(id, 1));
        assert!(sessions.disown(id, 2));
        assert!(!sessions.disown(id, 2));
    }

    #[test]
    fn an_orphan_is_taken_once_and_only_if_not_adopted() {
        let sessions = LockSessions::default();
        let id = SessionId(7);
        let first = sessions.orphan(id);
        sessions.adopt(id);
        assert!(!sessions.take_orphan(id, first));
        let second = sessions.orphan(id);
        assert!(!sessions.take_orphan(id, first), "the number of an earlier orphaning");
        assert!(sessions.take_orphan(id, second));
        assert!(!sessions.take_orphan(id, second));
    }
}
