//! What a forwarder keeps going between commands in a grown cluster: watches, tracking and MONITOR.
//!
//! Guards: a client that may have missed a group's invalidations is told to empty its cache.

use std::collections::BTreeMap;
use std::time::Instant;

use futures_lite::future;

use super::Forwarder;
use crate::connection::Session;
use crate::connection::forwarding::frames::{Frame, Kind};
use crate::connection::forwarding::groups::{Inherited, Opening};
use crate::connection::forwarding::state::LeaderState;
use crate::connection::forwarding::wire::Wire;
use crate::connection::watches::SavedWatch;

#[derive(Default)]
pub struct Standing {
    /// The session is the client's second in its group; see `listeners.rs`.
    pub is_listener: bool,
    /// That of the last remote session.
    pub opening: Option<Opening>,
    pub has_new_state: bool,
    /// The [`Frame::Caching`] for the batch, with OPTIN and OPTOUT.
    pub caching: Option<bool>,
    /// The [`Frame::Invalidate`] that the root group must get.
    pub redirected: Vec<Vec<Vec<u8>>>,
    inherited: Inherited,
}

impl Forwarder {
    fn send(&self, kind: Kind, body: &impl Wire) {
        self.remote.iter().for_each(|remote| remote.channel.send(kind, body));
    }

    /// Whether the connection's own session is the one at the leader.
    fn is_local(&self, session: &Session) -> bool {
        self.is_root() && !session.shared().is_follower()
    }

    pub fn has_news(&self) -> bool {
        self.remote.as_ref().is_some_and(|remote| !remote.channel.is_idle() || remote.channel.link.is_closed())
    }

    pub fn inherited(&self, session: &Session) -> Inherited {
        if self.is_local(session) { session.inherited() } else { self.state.inherited() }
    }

    pub fn inherit(&mut self, inherited: &Inherited) {
        if self.standing.inherited != *inherited {
            self.standing.inherited.clone_from(inherited);
            self.state.inherit(inherited.clone());
            self.send(Kind::Inherited, inherited);
        }
    }

    pub(super) fn set_state(&mut self, state: LeaderState) {
        (self.state, self.standing.has_new_state) = (state, true);
        if !self.is_root() {
            // The leader may not have the last of it yet.
            self.state.inherit(self.standing.inherited.clone());
        }
    }

    pub(super) fn on_group_frame(&mut self, session: &mut Session, frame: Frame) {
        match frame {
            Frame::Opening(opening) => self.standing.opening = Some(opening),
            Frame::Invalidate(keys) => self.standing.redirected.push(keys),
            Frame::RedirectTarget(()) => session.info().mark_redirect_target(),
            Frame::Echo(()) => self.remote.iter_mut().for_each(|it| it.echoes = it.echoes.saturating_sub(1)),
            _ => session.close_after_reply(),
        }
    }

    pub(super) fn broadcasts(&self) -> bool {
        self.standing.inherited.tracking.as_ref().is_some_and(|mode| mode.broadcasts)
    }

    pub(super) fn invalidate_all(&mut self, session: &Session) {
        if self.is_root() || self.state.receives_invalidations() {
            session.info().invalidate_cache();
        } else if self.tracks() {
            self.standing.redirected.push(Vec::new());
        }
    }

    /// Has the root group invalidate keys. Without a session there, its next one invalidates all.
    pub fn redirect(&self, session: &Session, keys: Vec<Vec<u8>>) {
        if self.is_local(session) { session.invalidate_keys(&keys) } else { self.send(Kind::Invalidate, &keys) }
    }

    pub fn end_caching(&self, session: &Session) {
        if self.is_local(session) { session.set_next_caching(false) } else { self.send(Kind::Caching, &false) }
    }

    pub fn watches(&self, session: &Session) -> (Vec<SavedWatch>, Option<Opening>) {
        match self.is_local(session) {
            true => (session.saved_watches(), session.opening()),
            false => (self.state.watches.clone(), self.standing.opening),
        }
    }

    /// Ends the session's other watches, and starts those that it lacks. A state that was under way
    /// undoes this, so it must be repeated after each new one.
    pub fn set_watches(&mut self, session: &mut Session, mut wanted: BTreeMap<u64, &SavedWatch>) {
        if self.is_local(session) {
            let unwanted = session.watches().into_iter().filter(|id| !wanted.contains_key(id));
            return unwanted.for_each(|id| _ = session.end_watch(id));
        }
        for saved in std::mem::take(&mut self.state.watches) {
            match wanted.remove(&saved.id) {
                Some(_) => self.state.watches.push(saved),
                None => self.send(Kind::Unwatch, &saved.id),
            }
        }
        for saved in wanted.into_values() {
            self.send(Kind::Watch, saved);
            self.state.watches.push(saved.clone());
        }
    }

    /// Waits until an open session has handled all frames, and its messages so far have arrived.
    pub async fn take_messages(&mut self, session: &mut Session) {
        self.send(Kind::Echo, &());
        self.remote.iter_mut().for_each(|remote| remote.echoes += 1);
        while self.remote.as_ref().is_some_and(|it| it.echoes > 0)
            && !session.is_closing()
            && !session.info().is_killed()
        {
            if !self.has_news() {
                session.info().mailbox.notified().await;
            }
            self.take_output(session).await;
        }
    }

    /// Opens the session, and waits until its state is in force. Returns false without a leader.
    pub async fn establish(&mut self, session: &mut Session, deadline: Instant) -> bool {
        loop {
            self.update_remote(session);
            self.take_messages(session).await;
            let left = deadline.saturating_duration_since(Instant::now());
            if self.remote.is_some() || left.is_zero() || session.is_closing() || session.info().is_killed() {
                return self.remote.is_some();
            }
            if self.link.uplink().is_none() {
                future::or(session.info().mailbox.notified(), session.sleep(left)).await;
            }
        }
    }
}
