//! Client-side caching state of one connection: whether it gets invalidations, and for which reads
//! (CLIENT TRACKING, CLIENT CACHING).

use std::cell::Cell;
use std::sync::Arc;

use corering_exec::errors::CommandResult;

use super::session::Session;
use super::tracking::{Tracker, TrackingOptions};

/// The scope of the last CLIENT CACHING command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OverrideScope {
    Unset,
    /// The next command that is not a connection command.
    Next,
    /// The current command. After MULTI, all commands up to EXEC.
    Now,
}

/// The caching state of a client that has tracking enabled.
#[derive(Clone, Debug)]
pub struct Caching {
    pub tracker: Arc<Tracker>,
    scope: Cell<OverrideScope>,
}

impl Caching {
    /// Applies CLIENT CACHING YES or NO, whichever the tracking mode accepts. Inside EXEC it holds
    /// for the rest of the transaction.
    pub fn set_override(&self, is_in_exec: bool) {
        self.scope.set(if is_in_exec { OverrideScope::Now } else { OverrideScope::Next });
    }

    fn has_override(&self) -> bool {
        self.scope.get() != OverrideScope::Unset
    }

    /// Whether CLIENT CACHING applies to the next command.
    pub fn override_applies_next(&self, is_queueing: bool) -> bool {
        self.scope.get() == OverrideScope::Next || is_queueing && self.has_override()
    }

    /// Advances the scope. Called for each command that is not a connection command.
    pub fn advance(&self, is_in_exec: bool) {
        self.scope.set(match self.scope.get() {
            OverrideScope::Next => OverrideScope::Now,
            OverrideScope::Now if is_in_exec => OverrideScope::Now,
            OverrideScope::Now | OverrideScope::Unset => OverrideScope::Unset,
        });
    }

    /// Whether the keys that the client reads now are tracked.
    pub fn tracks_reads(&self) -> bool {
        let TrackingOptions { broadcasts, opt_in, opt_out, .. } = self.tracker.mode;
        !broadcasts && if opt_in { self.has_override() } else { !(opt_out && self.has_override()) }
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
    pub async fn start_tracking(&mut self, mode: TrackingOptions) -> CommandResult {
        let shared = Arc::clone(&self.server.shared);
        let (tracker, started) = shared.tracking.enable(&self.connection.info, mode, &self.server.client);
        started.await?;
        if self.info().is_running("exec") {
            // The transaction has read its keys already, untracked: the client must not keep them.
            shared.tracking.invalidate(&tracker, None, &[]);
        }
        self.set_caching(Some(Caching { tracker, scope: Cell::new(OverrideScope::Unset) }));
        Ok(())
    }

    /// Enables tracking at a new leader, which does not know what the client has read.
    pub(super) async fn resume_tracking(&mut self, mode: TrackingOptions) {
        // A CLIENT CACHING may have been lost. It is harmless to track one read too many.
        let scope = Cell::new(if mode.opt_in { OverrideScope::Next } else { OverrideScope::Unset });
        let (tracker, started) = self.shared().tracking.enable(&self.connection.info, mode, &self.server.client);
        // If this fails, leadership is lost again and the session will move on.
        let _ = started.await;
        // A target that has not arrived yet empties its cache when it does.
        let has_target = tracker.mode.redirect == 0 || self.registry().find(tracker.mode.redirect).is_some();
        // Only the client's node knows whether a data group has had a session before.
        if has_target && self.shared().group.is_none() {
            self.shared().tracking.invalidate(&tracker, None, &[]);
        }
        self.set_caching(Some(Caching { tracker, scope }));
    }

    /// Sets whether CLIENT CACHING applies to the next command.
    pub fn set_next_caching(&self, applies: bool) {
        self.caching
            .iter()
            .for_each(|it| it.scope.set(if applies { OverrideScope::Next } else { OverrideScope::Unset }));
    }

    /// Invalidates `keys` again after the reply to a blocking read, because their first
    /// invalidation was sent before that reply.
    pub fn invalidate_again(&self, keys: &[&[u8]]) {
        if let Some(caching) = self.caching.as_ref().filter(|caching| !caching.tracker.mode.broadcasts) {
            keys.iter().for_each(|key| self.server.shared.tracking.invalidate(&caching.tracker, None, &[key]));
        }
    }

    /// Like [`Session::invalidate_again`], but only if the key was invalidated during the read.
    pub fn invalidate_if_untracked(&self, key: &[u8]) {
        if self.caching.as_ref().is_some_and(Caching::tracks_reads)
            && !self.shared().tracking.is_tracked(self.info().id, key)
        {
            self.invalidate_again(&[key]);
        }
    }

    pub fn stop_tracking(&mut self) {
        if self.caching.take().is_some() {
            self.server.shared.tracking.disable(&self.connection.info);
            self.set_caching(None);
        }
    }

    /// Installs the caching state. Also used when a connection migrates from another thread.
    pub(super) fn set_caching(&mut self, caching: Option<Caching>) {
        let marks_writes = caching.as_ref().is_some_and(|caching| caching.tracker.mode.no_loop);
        let client = &self.server.client;
        self.executor.ctx.client = if marks_writes { client.marked(self.connection.info.id) } else { client.clone() };
        self.caching = caching;
    }
}
