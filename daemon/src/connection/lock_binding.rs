//! The lock sessions that a connection uses or is bound to.

use std::time::Duration;

use corering_engine::{SessionId, SessionKey};
use corering_exec::errors::{CommandError, CommandResult};

use super::forwarding::leader_wait;
use super::session::Session;

impl Session {
    pub fn lock_session(&self) -> Option<SessionKey> {
        self.executor.ctx.lock_session
    }

    /// At a data group's leader: makes these sessions of the root group usable here, if they are live.
    pub async fn admit_lock_sessions(&self, keys: Vec<SessionKey>) -> CommandResult {
        let Some(leader) = &self.shared().group else { return Ok(()) };
        for key in keys {
            leader.admit_session(key).await.map_err(|error| {
                CommandError::from_group("CLUSTERDOWN cannot check the session:", &error.to_string())
            })?;
        }
        Ok(())
    }

    /// Makes this the session that the LOCK commands use.
    pub fn use_lock_session(&mut self, key: SessionKey) {
        self.stop_using_lock_session();
        self.executor.ctx.lock_session = Some(key);
        self.lock_sessions().begin_use(key.id, &self.connection.info);
    }

    /// Uses a session that the client has been using at another leader, and pushes what it has missed.
    pub(super) fn resume_lock_session(&mut self, key: SessionKey) {
        self.use_lock_session(key);
        self.lock_sessions().notify_undelivered(key.id);
    }

    pub(super) fn stop_using_lock_session(&mut self) {
        if let Some(key) = self.executor.ctx.lock_session.take() {
            self.lock_sessions().end_use(key.id, &self.connection.info);
        }
    }

    /// Binds the session to this connection. It is kept alive while the connection is open, and
    /// ends `grace` after it closes, unless it is bound to another one too.
    pub fn bind_lock_session(&mut self, key: SessionKey, grace: Duration) {
        // Its other connections may not have reached a new leader yet.
        let failover_end =
            self.shared().leads_since.map(|time| time.saturating_add(leader_wait(self.settings().failover)));
        self.own_lock_session(key, grace, failover_end.unwrap_or_default());
    }

    /// Binds a session that this connection has just opened.
    pub fn bind_new_lock_session(&mut self, key: SessionKey, grace: Duration) {
        self.own_lock_session(key, grace, Duration::ZERO);
    }

    /// Restores a binding from an earlier leader. If this connection is late, the others may be too.
    pub(super) fn rebind_lock_session(&mut self, key: SessionKey, grace: Duration) {
        self.own_lock_session(key, grace, self.server.now().saturating_add(leader_wait(self.settings().failover)));
    }

    fn own_lock_session(&mut self, key: SessionKey, grace: Duration, failover_end: Duration) {
        // A pooled connection may bind one session after another, so drop the ended ones before the list grows.
        if self.bound.len() == self.bound.capacity() {
            for (id, _) in self.bound.extract_if(.., |(id, _)| !self.server.client.has_session(*id)) {
                self.server.unbind(id, self.connection.info.id, Duration::ZERO);
            }
        }
        self.lock_sessions().owners.lock().own(key.id, self.connection.info.id, failover_end);
        self.bound.retain(|(id, _)| *id != key.id);
        self.bound.push((key.id, grace));
        self.server.keep_alive(key, self.connection.info.id);
    }

    /// Keeps the bound sessions this long beyond their grace periods, unless the connection returns earlier.
    pub fn await_return(&self, time: Duration) {
        for (id, grace) in &self.bound {
            let until = self.server.now().saturating_add(*grace).saturating_add(time);
            self.lock_sessions().owners.lock().await_return(*id, self.connection.info.id, until);
        }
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
