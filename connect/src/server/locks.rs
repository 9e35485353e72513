//! Locks and their sessions.

use std::sync::Arc;
use std::time::Duration;

use super::session::{Encoded, Session, encoded};
use crate::engine::slots::SLOTS;
use crate::engine::{
    self, Acquire, AskId, Client, LockCursor, LockError, LockFilter, LockHandle, LockInfo, LockLost, SessionKey, Wait,
};
use crate::protocol::{FOREVER, Header, LockOp, SessionOp};
use crate::routing::{join_lock_cursor, split_lock_cursor};
use crate::{Error, Result};

/// A session has one slot for a listener, which blocking waits leave to asynchronous ones.
const LOSS_POLL: Duration = Duration::from_millis(20);
const WAIT_MS_MAX: u64 = 1 << 50;

/// Counts the ends of leases from now, since the client has another monotonic clock.
fn with_time_left(client: &Client, mut info: LockInfo) -> LockInfo {
    let now_ms = client.clock().monotonic_ms();
    for hold in info.holds.iter_mut().filter(|hold| hold.until_ms != u64::MAX) {
        hold.until_ms = hold.until_ms.saturating_sub(now_ms);
    }
    info
}

impl Session {
    /// After a group's last page, the cursor names the next group.
    pub async fn list_locks(&self, from: LockCursor, at_most: usize, shown_max: usize) -> Encoded {
        let (slot, from) = split_lock_cursor(from);
        let (found, next) =
            self.client.locks(from, LockFilter { matches: Arc::new(|_| true), at_most, shown_max }).await?;
        let next_group = (self.slots_end() < SLOTS).then(|| join_lock_cursor(self.slots_end(), LockCursor::default()));
        let next = next.map(|next| join_lock_cursor(slot, next)).or(next_group);
        encoded((found.into_iter().map(|info| with_time_left(&self.client, info)).collect::<Vec<_>>(), next))
    }

    pub async fn run_lock(&self, header: Header, name: &[u8], op: LockOp) -> Encoded {
        let (client, receipt) = (&self.client, Some(header.receipt()));
        let lock = |session, token| LockHandle { name, session, token };
        match op {
            LockOp::Acquire { acquire } => self.acquire(header, name, acquire).await,
            LockOp::Release { session, token, level } => {
                encoded(client.release_for(receipt, lock(session, token), self.level(level)).await?)
            }
            LockOp::Downgrade { session, token, level } => {
                encoded(client.downgrade_for(receipt, lock(session, token), self.level(level)).await?)
            }
            LockOp::Renew { session, token } => encoded(client.renew(lock(session, token)).await?),
            LockOp::Info { shown_max } => {
                encoded(client.lock_info_of(name, shown_max).await?.map(|info| with_time_left(client, info)))
            }
        }
    }

    async fn acquire(&self, header: Header, name: &[u8], acquire: Acquire) -> Encoded {
        let wait = match (acquire.wait, header.wait_ms) {
            (Wait::No, _) => Wait::No,
            (_, FOREVER) => Wait::AsLongAsTheSession,
            (_, ms) => Wait::Ms(ms.clamp(1, WAIT_MS_MAX)),
        };
        let id = AskId(header.lane);
        let mut granted = self.client.acquire_for(Some(header.receipt()), id, name, Acquire { wait, ..acquire });
        let cancelled = match self.cancellable(header, &mut granted).await {
            // A close that has found the call delayed has left it no time to wait.
            Ok(Err(engine::Error::Lock(_))) if self.is_closing.get() && wait != Wait::No => return Err(Error::closed()),
            Ok(grant) => return encoded(grant?),
            Err(cancelled) => cancelled,
        };
        while let Err(engine::Error::Busy { .. }) = self.client.cancel(id, name, acquire.session.id).await {
            self.executor.sleep(Duration::from_millis(1)).await;
        }
        match granted.await {
            Err(engine::Error::Lock(_)) if self.is_closing.get() => Err(cancelled),
            grant => encoded(grant?),
        }
    }

    pub async fn run_session(&self, header: Header, op: SessionOp) -> Encoded {
        let client = &self.client;
        let ended = |result: engine::Result<()>| match result {
            Err(engine::Error::Lock(LockError::NoSession { .. })) if header.repeat_age_ms.is_some() => encoded(()),
            result => encoded(result?),
        };
        match op {
            SessionOp::Open { new } => encoded(client.create_session(new).await?),
            SessionOp::Persist { session } => encoded(client.persist_session(session).await?),
            SessionOp::KeepAlive { session } => encoded(client.keep_alive(session)?),
            SessionOp::End { session } => ended(client.end_session(session).await),
            SessionOp::Kill { id } => ended(client.kill_session(id).await),
            SessionOp::List => encoded(client.sessions()),
            SessionOp::TakeLoss { session } => {
                encoded(self.cancellable(header, self.take_loss(session, header.wait_ms)).await??)
            }
            SessionOp::AwaitLoss { session } => {
                let ready = self.cancellable(header, client.loss_ready(session)).await?;
                // A wait also ends when the engine closes, or when another wait replaces it.
                client.view()?;
                encoded(ready.map_err(crate::Error::from))
            }
        }
    }

    async fn take_loss(&self, session: SessionKey, wait_ms: u64) -> Result<Option<LockLost>> {
        let clock = self.client.clock();
        let started_ms = clock.monotonic_ms();
        loop {
            let lost = self.client.take_loss(session, Some(Duration::ZERO))?;
            if lost.is_some() || clock.monotonic_ms() - started_ms >= wait_ms {
                return Ok(lost);
            }
            self.executor.sleep(LOSS_POLL).await;
        }
    }
}
