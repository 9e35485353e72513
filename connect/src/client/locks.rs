//! Locks and their sessions.

use std::sync::Arc;
use std::time::Duration;

use super::calls::Callback;
use super::channel::Channel;
use super::{Call, Connection, lock};
use crate::Result;
use crate::engine::wire::Wire;
use crate::engine::{
    Acquire, Durability, FencingToken, Grant, LockCursor, LockHandle, LockInfo, LockLost, NewSession, Released,
    SessionId, SessionInfo, SessionKey, Wait,
};
use crate::protocol::{LockOp, Request, SessionOp};

impl Channel {
    /// A release goes on after its deadline, and a grant that arrives after its deadline is released.
    pub(super) fn late_result_of(self: &Arc<Self>, request: &Request<'_>) -> Option<Callback> {
        let Request::Lock { name, op: LockOp::Acquire { acquire } } = request else {
            return request.is_release().then(|| Box::new(drop) as Callback);
        };
        let (channel, name, session) = (Arc::downgrade(self), name.to_vec(), acquire.session);
        Some(Box::new(move |reply| {
            if let (Some(grant), Some(channel)) =
                (reply.ok().and_then(|bytes| Grant::from_wire(&bytes)), channel.upgrade())
            {
                let op = LockOp::Release { session, token: Some(grant.token), level: None };
                drop(channel.call::<Released>(&Request::Lock { name: &name, op }));
            }
        }))
    }
}

impl Connection {
    pub fn create_session(&self, new: NewSession) -> Call<SessionKey> {
        self.channel.call(&Request::Session { op: SessionOp::Open { new } })
    }

    /// In a shared directory, the session also ends at the first takeover or open after this handle is
    /// gone. A server treats it as any other.
    pub fn create_transient_session(&self, new: NewSession) -> Call<SessionKey> {
        self.create_session(new).inspected_by(|channel, session| {
            if let Some(dir) = channel.dialer.identity.directory() {
                // Otherwise it only ends after its time to live.
                let _ = lock(&channel.dialer.transient_sessions).add(dir, session.id);
            }
        })
    }

    fn unlist_session(&self, id: SessionId) -> Result<()> {
        Ok(lock(&self.channel.dialer.transient_sessions).remove(id)?)
    }

    pub fn persist_session(&self, session: SessionKey) -> Call<()> {
        if let Err(error) = self.unlist_session(session.id) {
            return self.channel.track(&Request::Ping, Err(error));
        }
        self.channel.call(&Request::Session { op: SessionOp::Persist { session } })
    }

    pub fn keep_alive(&self, session: SessionKey) -> Result<()> {
        self.channel.call(&Request::Session { op: SessionOp::KeepAlive { session } }).wait()
    }

    pub fn end_session(&self, session: SessionKey) -> Call<()> {
        // A session that stays listed is merely ended twice.
        let _ = self.unlist_session(session.id);
        self.channel.call(&Request::Session { op: SessionOp::End { session } })
    }

    pub fn kill_session(&self, id: SessionId) -> Call<()> {
        self.channel.call(&Request::Session { op: SessionOp::Kill { id } })
    }

    pub fn sessions(&self) -> Result<Vec<SessionInfo>> {
        self.channel.call(&Request::Session { op: SessionOp::List }).wait()
    }

    pub fn take_loss(&self, session: SessionKey, at_most: Option<Duration>) -> Result<Option<LockLost>> {
        let request = Request::Session { op: SessionOp::TakeLoss { session } };
        self.channel.call_waiting(&request, at_most.unwrap_or(Duration::MAX)).wait()
    }

    /// Completes when a loss can be taken. The inner result is the engine's.
    pub fn loss_ready(&self, session: SessionKey) -> Call<Result<()>> {
        self.channel.call_waiting(&Request::Session { op: SessionOp::AwaitLoss { session } }, Duration::MAX)
    }

    pub fn acquire(&self, name: &[u8], acquire: Acquire) -> Call<Grant> {
        let wait = match acquire.wait {
            Wait::No => Duration::ZERO,
            Wait::Ms(ms) => Duration::from_millis(ms),
            Wait::AsLongAsTheSession => Duration::MAX,
        };
        self.channel.call_waiting(&Request::Lock { name, op: LockOp::Acquire { acquire } }, wait)
    }

    pub fn release(
        &self,
        LockHandle { name, session, token }: LockHandle<'_>,
        level: Option<Durability>,
    ) -> Call<Released> {
        self.channel.call(&Request::Lock { name, op: LockOp::Release { session, token, level } })
    }

    pub fn downgrade(
        &self,
        LockHandle { name, session, token }: LockHandle<'_>,
        level: Option<Durability>,
    ) -> Call<Grant> {
        self.channel.call(&Request::Lock { name, op: LockOp::Downgrade { session, token, level } })
    }

    pub fn renew(&self, LockHandle { name, session, token }: LockHandle<'_>) -> Call<FencingToken> {
        self.channel.call(&Request::Lock { name, op: LockOp::Renew { session, token } })
    }

    /// The `until_ms` of a hold counts from the time of the reply.
    pub fn lock_info_of(&self, name: &[u8], shown_max: usize) -> Call<Option<LockInfo>> {
        self.channel.call(&Request::Lock { name, op: LockOp::Info { shown_max } })
    }

    /// Returns a page of `at_most` locks, each with up to `shown_max` holders and waiters.
    pub fn locks(
        &self,
        from: LockCursor,
        at_most: usize,
        shown_max: usize,
    ) -> Call<(Vec<LockInfo>, Option<LockCursor>)> {
        self.channel.call(&Request::Locks { from, at_most, shown_max })
    }
}
