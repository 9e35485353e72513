//! Tells a client whether its acknowledged writes could still be lost, so that a sync at another
//! server does not vouch for them (docs/internals/remote-calls.md).
//!
//! Guards: the notice of an unsynced write precedes that write's reply. It is withdrawn only by a
//! sync that started after the last such reply.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;

use super::session::{Encoded, Session, encoded};
use crate::engine::wire::Wire;
use crate::protocol::{Effect, Header, Request, UNSYNCED_NOTICE};

#[derive(Default)]
pub struct Unsynced {
    syncs_started: Cell<u64>,
    /// The value of `syncs_started` at the last write that no sync has covered.
    written_at: Cell<Option<u64>>,
}

impl Session {
    pub fn has_unsynced_writes(&self) -> bool {
        self.unsynced.written_at.get().is_some()
    }

    /// Runs a call, and sends the notice that must precede its reply.
    pub async fn execute_noting_writes(&self, header: Header, request: &[u8]) -> Encoded {
        let is_sync = request.len() == 1 && matches!(Request::from_wire(request), Some(Request::Sync));
        let sync = is_sync.then(|| self.start_sync());
        let reply = self.execute(header, request).await?;
        match sync {
            Some(number) => self.finish_sync(number),
            None if self.signals.writes_below_sync.load(Relaxed) => self.note_write(request),
            None => {}
        }
        Ok(reply)
    }

    /// Syncs without a call of the client, if it has unsynced writes.
    pub async fn sync_writes(&self) -> Encoded {
        if self.has_unsynced_writes() {
            let number = self.start_sync();
            self.client.sync().await?;
            self.finish_sync(number);
        }
        encoded(())
    }

    fn note_write(&self, request: &[u8]) {
        let (written_at, now) = (&self.unsynced.written_at, Some(self.unsynced.syncs_started.get()));
        if written_at.get() != now
            && self.host.failure_domain().is_some()
            && Request::from_wire(request).is_some_and(|request| request.effect() != Effect::Read)
            && written_at.replace(now).is_none()
        {
            self.send_unsynced_notice();
        }
    }

    fn start_sync(&self) -> u64 {
        self.unsynced.syncs_started.replace(self.unsynced.syncs_started.get() + 1)
    }

    fn finish_sync(&self, number: u64) {
        self.unsynced.written_at.update(|written_at| written_at.filter(|at| *at > number));
        self.send_unsynced_notice();
    }

    fn send_unsynced_notice(&self) {
        if let Some(domain) = self.host.failure_domain() {
            self.reply(UNSYNCED_NOTICE, encoded((domain, self.has_unsynced_writes())));
        }
    }
}
