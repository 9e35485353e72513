//! The lock sessions that a connection uses or is bound to.

use std::time::Duration;

use corering_engine::{SessionId, SessionKey};
use corering_exec::errors::{CommandError, CommandResult};

use super::session::Session;

impl Session {
    pub fn lock_session(&self) -> Option<SessionKey> {
        self.executor.ctx.lock_session
    }

    /// At a data group's leader: makes these sessions of the root group usable here, if they are live.
    pub async fn admit_lock_sessions(&self, keys: Vec<SessionKey>) -> CommandResult {
        let Some(leader) = &self.shared().group else { return Ok(()) };
        for key in keys {
            leader
                .admit_session(key)
                .await
                .map_err(|error| CommandError::text(format!("CLUSTERDOWN cannot check the session: {error}")))?;
        }
        Ok(())
    }

    /// Makes this the session that the LOCK commands use.
    pub fn use_lock_session(&mut self, key: SessionKey) {
        self.stop_using_lock_session();
        self.executor.ctx.lock_session = Some(key);
        self.lock_sessions().begin_use(key.id, &self.connection.info);
    }

    pub(super) fn stop_using_lock_session(&mut self) {
        if let Some(key) = self.executor.ctx.lock_session.take() {
            self.lock_sessions().end_use(key.id, &self.connection.info);
        }
    }

    /// Binds the session to this connection. It is kept alive while the connection is open, and
    /// ends `grace` after it closes.
    pub fn bind_lock_session(&mut self, key: SessionKey, grace: Duration) {
        self.shared().lock_sessions.own(key.id, self.connection.info.id);
        self.keep_lock_session(key, grace);
    }

    /// Keeps alive a session that this connection owns.
    pub(super) fn keep_lock_session(&mut self, key: SessionKey, grace: Duration) {
        self.bound.retain(|(id, _)| *id != key.id);
        self.bound.push((key.id, grace));
        self.server.keep_alive(key, self.connection.info.id);
    }

    /// Stops using the session, if it is this connection's current one.
    pub fn forget_lock_session(&mut self, id: SessionId) {
        if self.executor.ctx.lock_session.is_some_and(|key| key.id == id) {
            self.stop_using_lock_session();
        }
    }

    pub(super) fn release_lock_sessions(&mut self) {
        self.stop_using_lock_session();
        for (id, grace) in std::mem::take(&mut self.bound) {
            self.server.unbind(id, self.connection.info.id, grace);
        }
    }
}
