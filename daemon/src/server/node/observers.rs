//! CLIENT TRACKING, MONITOR and `lock-lost` over groups. The session at the root group has the
//! settings, and those at the data groups inherit them.
//!
//! Guards: a group tracks a client before it runs the client's next read. With BCAST, MONITOR, or
//! a lock session in RESP3, the client has a session in every group, also in the child of a split.

use std::time::Instant;

use corering_engine::slots::SLOTS;
use corering_groups::GroupId;
use corering_resp::{Protocol, Request};

use super::router::Routing;

impl Routing<'_> {
    /// Takes the messages of all data groups, and opens the sessions that are missing.
    pub async fn catch_up(&mut self) {
        let inherited = self.root.inherited(self.session);
        self.router.broadcasts = inherited.tracking.as_ref().is_some_and(|mode| mode.broadcasts);
        let hears_lost_locks = inherited.lock_session.is_some() && self.session.protocol() == Protocol::Resp3;
        let mut groups = Vec::from_iter(self.router.forwarders.all.keys().copied());
        loop {
            for group in groups {
                self.forwarder(group);
                let Some(forwarder) = self.router.forwarders.all.get_mut(&group) else { continue };
                forwarder.catch_up(self.session).await;
                forwarder.standing.redirected.drain(..).for_each(|keys| self.root.redirect(self.session, keys));
            }
            groups = if self.router.broadcasts || hears_lost_locks { self.known_groups() } else { Vec::new() };
            groups.retain(|it| !self.router.forwarders.all.contains_key(it) && self.router.running != Some(*it));
            if groups.is_empty() {
                break;
            }
        }
        self.catch_up_listeners(&inherited).await;
        self.router.is_observing =
            inherited.tracking.is_some() || inherited.is_monitor || !self.router.listeners.is_unused();
    }

    /// The groups in the map, and the children of splits that only a session knows of yet.
    pub fn known_groups(&self) -> Vec<GroupId> {
        let sessions = self.router.forwarders.all.values().chain(self.router.listeners.sessions.all.values());
        let mut starts = Vec::from_iter(sessions.filter_map(|it| Some(it.standing.opening?.slots_end)).chain([0]));
        starts.extend(self.root.thread.node.groups.slot_map().ranges().iter().flat_map(|it| [it.start(), it.end()]));
        starts.sort_unstable();
        starts.dedup();
        starts.into_iter().filter(|start| *start < SLOTS).map(GroupId).collect()
    }

    /// Puts new settings in force in all groups that have a leader.
    pub async fn establish_observers(&mut self) {
        let (inherited, deadline) =
            (self.root.inherited(self.session), Instant::now() + self.root.thread.leader_wait());
        self.router.has_caching = false;
        for group in self.known_groups() {
            if inherited.tracking.as_ref().is_some_and(|mode| mode.broadcasts) {
                self.forwarder(group);
                let Some(forwarder) = self.router.forwarders.all.get_mut(&group) else { continue };
                forwarder.missed_invalidations = !forwarder.establish(self.session, deadline).await;
            }
            if inherited.is_monitor {
                self.router.listeners.session(self.root, group, true).establish(self.session, deadline).await;
            }
        }
        self.catch_up().await;
    }

    /// Passes on the messages that the groups have for the client at this moment.
    pub async fn take_messages(&mut self) {
        let router = &mut *self.router;
        let awaited =
            router.forwarders.all.iter_mut().filter(|(group, it)| it.tracks() || router.used.known.contains(group));
        for forwarder in awaited.map(|(_, it)| it).chain(router.listeners.sessions.all.values_mut()) {
            if forwarder.state().is_active() {
                forwarder.take_messages(self.session).await;
            }
        }
        self.catch_up().await;
        self.root.take_messages(self.session).await;
        self.router.listeners.show(self.session);
    }

    /// Notes a CLIENT CACHING that the root group will accept.
    pub fn note_caching(&mut self, word: &[u8]) {
        self.router.has_caching |= self.root.inherited(self.session).tracking.is_some_and(|mode| {
            mode.opt_in && word.eq_ignore_ascii_case(b"yes") || mode.opt_out && word.eq_ignore_ascii_case(b"no")
        });
    }

    /// Ends the effect of CLIENT CACHING, if this command does.
    pub fn pass_command(&mut self, request: Request<'_>) {
        let is = |name: &[u8]| request.arg(0).eq_ignore_ascii_case(name);
        let keeps =
            if self.session.is_queueing() { !is(b"discard") && !is(b"exec") } else { is(b"client") || is(b"multi") };
        if !keeps && std::mem::take(&mut self.router.has_caching) {
            self.root.end_caching(self.session);
        }
    }
}
