//! The sessions that hold locks for a connection.

use std::time::Duration;

use corering_engine::{SessionId, SessionKey};

use super::session::Session;

impl Session {
    pub fn lock_session(&self) -> Option<SessionKey> {
        self.desk.asker.lock_session
    }

    /// The LOCK commands are about this session from now on.
    pub fn use_lock_session(&mut self, key: SessionKey) {
        self.stop_using();
        self.desk.asker.lock_session = Some(key);
        self.lockers().begin_use(key.id, &self.connection.info);
    }

    fn stop_using(&mut self) {
        if let Some(key) = self.desk.asker.lock_session.take() {
            self.lockers().end_use(key.id, &self.connection.info);
        }
    }

    /// The session is kept alive while this connection lives, and ends `grace` after it.
    pub fn bind_lock_session(&mut self, key: SessionKey, grace: Duration) {
        self.bound.retain(|(id, _)| *id != key.id);
        self.bound.push((key.id, grace));
        self.server.bind(key, self.connection.info.id);
    }

    /// Whatever it is to this connection, it is no more.
    pub fn forget_lock_session(&mut self, id: SessionId) {
        if self.desk.asker.lock_session.is_some_and(|key| key.id == id) {
            self.stop_using();
        }
    }

    pub(super) fn let_go_of_sessions(&mut self) {
        self.stop_using();
        for (id, grace) in std::mem::take(&mut self.bound) {
            self.server.unbind(id, self.connection.info.id, grace);
        }
    }
}
