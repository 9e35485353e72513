//! Client-side caching state of one connection: whether it gets invalidations, and for which reads
//! (CLIENT TRACKING, CLIENT CACHING).

use std::cell::Cell;
use std::sync::Arc;

use corering_exec::errors::Outcome;

use super::session::Session;
use super::tracking::{Mode, Tracker};

/// The scope of the last CLIENT CACHING command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Said {
    Nothing,
    /// The next command that is not a connection command.
    Next,
    /// The current command. After MULTI, all commands up to EXEC.
    Now,
}

/// The caching state of a client that has tracking enabled.
#[derive(Clone, Debug)]
pub struct Caching {
    pub tracker: Arc<Tracker>,
    said: Cell<Said>,
}

impl Caching {
    /// Applies CLIENT CACHING YES or NO, whichever the tracking mode accepts. Inside EXEC it holds
    /// for the rest of the transaction.
    pub fn say(&self, is_in_exec: bool) {
        self.said.set(if is_in_exec { Said::Now } else { Said::Next });
    }

    fn is_said(&self) -> bool {
        self.said.get() != Said::Nothing
    }

    /// Whether CLIENT CACHING applies to the next command.
    pub fn will_hold(&self, is_queueing: bool) -> bool {
        self.said.get() == Said::Next || is_queueing && self.is_said()
    }

    /// Advances the scope. Called for each command that is not a connection command.
    pub fn go_on(&self, is_in_exec: bool) {
        self.said.set(match self.said.get() {
            Said::Next => Said::Now,
            Said::Now if is_in_exec => Said::Now,
            Said::Now | Said::Nothing => Said::Nothing,
        });
    }

    /// Whether the keys that the client reads now are tracked.
    pub fn notes(&self) -> bool {
        let Mode { broadcasts, opt_in, opt_out, .. } = self.tracker.mode;
        !broadcasts && if opt_in { self.is_said() } else { !(opt_out && self.is_said()) }
    }
}

impl Session {
    /// Whether tracking is enabled.
    pub fn tracks(&self) -> bool {
        self.caching.is_some()
    }

    pub fn caching(&self) -> Option<&Caching> {
        self.caching.as_ref()
    }

    /// Enables tracking.
    pub async fn begin_tracking(&mut self, mode: Mode) -> Outcome {
        let shared = Arc::clone(&self.server.shared);
        let (tracker, begun) = shared.tracking.begin(&self.connection.info, mode, &self.server.client);
        begun.await?;
        if self.info().runs("exec") {
            // The transaction has read its keys already, untracked: the client must not keep them.
            shared.tracking.tell(&tracker, None, &[]);
        }
        self.go_on_caching(Some(Caching { tracker, said: Cell::new(Said::Nothing) }));
        Ok(())
    }

    /// Invalidates `keys` again after the reply to a blocking read, because their first
    /// invalidation was sent before that reply.
    pub fn outdate(&self, keys: &[&[u8]]) {
        if let Some(caching) = self.caching.as_ref().filter(|caching| !caching.tracker.mode.broadcasts) {
            keys.iter().for_each(|key| self.server.shared.tracking.tell(&caching.tracker, None, &[key]));
        }
    }

    pub fn end_tracking(&mut self) {
        if self.caching.take().is_some() {
            self.server.shared.tracking.end(&self.connection.info);
            self.go_on_caching(None);
        }
    }

    /// Installs the caching state. Also used when a connection migrates from another thread.
    pub(super) fn go_on_caching(&mut self, caching: Option<Caching>) {
        let knows_own = caching.as_ref().is_some_and(|caching| caching.tracker.mode.no_loop);
        let client = &self.server.client;
        self.desk.asker.client = if knows_own { client.marked(self.connection.info.id) } else { client.clone() };
        self.caching = caching;
    }
}
