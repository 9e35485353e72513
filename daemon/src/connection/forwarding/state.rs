//! A session's state as plain data, from which the next leader recreates it.
//!
//! Guards: a watch continues after the last change that its client was sent. A client that may have
//! missed invalidations is told to empty its cache.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::{Keyspace, SessionKey, TransactionId};
use corering_exec::watched::WatchedKey;
use corering_resp::Protocol;
use corering_types::stream::identity::fingerprint;

use super::groups::Inherited;
use super::wire::{Wire, wire_struct};
use crate::connection::pubsub::SubscriptionKind;
use crate::connection::registry::ClientFlags;
use crate::connection::session::Session;
use crate::connection::thread::ServerThread;
use crate::connection::tracking::TrackingOptions;
use crate::connection::watches::SavedWatch;

/// The state that commands may change both at the client's node and at the leader.
pub struct Context {
    keyspace: Keyspace,
    is_resp3: bool,
    user: Vec<u8>,
    name: Vec<u8>,
    no_touch: bool,
    watched: Vec<WatchedKey>,
}

/// The state that works only at the leader. Other nodes keep a copy.
#[derive(Clone, Default)]
pub struct LeaderState {
    lock_session: Option<SessionKey>,
    bound: Vec<BoundSession>,
    pub watches: Vec<SavedWatch>,
    last_watch_id: u64,
    tracking: Option<TrackingOptions>,
    is_monitor: bool,
    /// They end with their leader.
    transactions: Vec<TransactionId>,
}

#[derive(Clone)]
struct BoundSession {
    key: SessionKey,
    grace_ms: u64,
}

pub struct SubscriptionChange {
    pub kind: SubscriptionKind,
    pub name: Vec<u8>,
    pub is_subscribed: bool,
}

wire_struct!(Context { keyspace, is_resp3, user, name, no_touch, watched });
wire_struct!(LeaderState { lock_session, bound, watches, last_watch_id, tracking, is_monitor, transactions });
wire_struct!(BoundSession { key, grace_ms });
wire_struct!(SubscriptionChange { kind, name, is_subscribed });
wire_struct!(SavedWatch { id, keyspace, key, is_prefix, limit_bytes, progress, has_ended });
wire_struct!(TrackingOptions { broadcasts, prefixes, opt_in, opt_out, no_loop, redirect });

const KINDS: [SubscriptionKind; 3] = [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];

impl Wire for SubscriptionKind {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(KINDS.iter().position(|kind| kind == self).map(|at| at as u8));
    }

    fn take(input: &mut &[u8]) -> Option<SubscriptionKind> {
        KINDS.get(usize::from(*input.split_off_first()?)).copied()
    }
}

impl Wire for WatchedKey {
    fn put(&self, out: &mut Vec<u8>) {
        self.keyspace.put(out);
        self.key.put(out);
        self.version.put(out);
        self.last_change.put(out);
        self.summary.as_ref().map(|(_, summary)| summary.clone()).put(out);
    }

    fn take(input: &mut &[u8]) -> Option<WatchedKey> {
        Some(WatchedKey {
            keyspace: Wire::take(input)?,
            key: Wire::take(input)?,
            version: Wire::take(input)?,
            last_change: Wire::take(input)?,
            summary: <Option<Vec<u8>> as Wire>::take(input)?.map(|summary| (fingerprint as _, summary)),
        })
    }
}

impl LeaderState {
    /// Whether the leader has work to do for the client even while it sends no commands.
    pub fn is_active(&self) -> bool {
        self.lock_session.is_some()
            || !self.bound.is_empty()
            || !self.watches.is_empty()
            || self.tracking.is_some()
            || self.is_monitor
    }

    pub fn inherited(&self) -> Inherited {
        let LeaderState { lock_session, last_watch_id, is_monitor, .. } = *self;
        Inherited { lock_session, last_watch_id, tracking: self.tracking.clone(), is_monitor }
    }

    pub fn inherit(&mut self, inherited: Inherited) {
        Inherited {
            lock_session: self.lock_session,
            last_watch_id: self.last_watch_id,
            tracking: self.tracking,
            is_monitor: self.is_monitor,
        } = inherited;
    }

    pub fn has_bound_sessions(&self) -> bool {
        !self.bound.is_empty()
    }

    pub fn tracks(&self) -> bool {
        self.tracking.is_some()
    }

    pub fn is_empty(&self) -> bool {
        !self.is_active() && self.transactions.is_empty() && self.last_watch_id == 0
    }

    /// Whether invalidations are sent to the client itself.
    pub fn receives_invalidations(&self) -> bool {
        self.tracking.as_ref().is_some_and(|tracking| tracking.redirect == 0)
    }
}

impl Session {
    pub fn context(&self) -> Context {
        Context {
            keyspace: self.keyspace(),
            is_resp3: self.protocol() == Protocol::Resp3,
            user: self.login.user().name().to_vec(),
            name: self.info().name(),
            no_touch: self.info().has(ClientFlags::NO_TOUCH),
            watched: self.watched.clone(),
        }
    }

    /// Closes the connection if the user does not exist at this node.
    pub fn set_context(&mut self, Context { keyspace, is_resp3, user, name, no_touch, watched }: Context) {
        self.select(keyspace);
        self.set_protocol(if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
        self.info().set_name(&name);
        self.info().set(ClientFlags::NO_TOUCH, no_touch);
        self.info().set_watched_keys(watched.len());
        self.watched = watched;
        self.act_as(&user);
    }

    pub fn all_subscriptions(&self) -> Vec<SubscriptionChange> {
        let of_kind = |kind| {
            self.subscribed(kind).into_iter().map(move |name| SubscriptionChange { kind, name, is_subscribed: true })
        };
        KINDS.into_iter().flat_map(of_kind).collect()
    }

    pub fn change_subscriptions(&mut self, changes: Vec<SubscriptionChange>) {
        for SubscriptionChange { kind, name, is_subscribed } in changes {
            if is_subscribed { self.subscribe(kind, &name) } else { self.unsubscribe(kind, &name) }
        }
    }

    /// The progress of watches counts the changes in the mailbox as sent.
    pub fn leader_state(&self) -> LeaderState {
        let bound = self.bound.iter().filter_map(|(id, grace)| {
            Some(BoundSession {
                key: self.server.owned_session(*id, self.info().id)?,
                grace_ms: grace.as_millis() as u64,
            })
        });
        LeaderState {
            lock_session: self.lock_session(),
            bound: bound.collect(),
            watches: self.watches.save(),
            last_watch_id: self.watches.last_id,
            tracking: self.caching().map(|caching| caching.tracker.mode.clone()),
            is_monitor: self.info().is_monitor(),
            transactions: self.transactions().ids(),
        }
    }

    /// At a leader that has stepped down: ends the session's work there. Its lock sessions live on.
    pub fn suspend(&mut self) -> LeaderState {
        let state = self.leader_state();
        for (id, _) in std::mem::take(&mut self.bound) {
            self.server.release_bound(id, self.info().id);
        }
        self.release_lock_sessions();
        self.transactions().clear();
        self.stop_tracking();
        self.stop_watching();
        state
    }

    /// At a leader: resumes what the session did at an earlier one.
    pub async fn restore(&mut self, state: LeaderState) {
        state.lock_session.into_iter().for_each(|key| self.resume_lock_session(key));
        for BoundSession { key, grace_ms } in state.bound {
            self.rebind_lock_session(key, Duration::from_millis(grace_ms));
        }
        self.transactions().set_lost(state.transactions);
        self.watches.last_id = state.last_watch_id;
        state.watches.into_iter().for_each(|saved| self.watches.resume(saved, &self.server, &self.connection.info));
        self.info().set(ClientFlags::MONITOR, false);
        if state.is_monitor {
            self.start_monitor();
        }
        if let Some(mode) = state.tracking {
            self.resume_tracking(mode).await;
        }
        self.check_standing_rights();
    }

    /// At a follower: shows the state in `CLIENT LIST`.
    pub fn show_leader_state(&self, state: &LeaderState) {
        self.info().set_watches(state.watches.len());
        self.info().set(ClientFlags::MONITOR, state.is_monitor);
        self.shared().tracking.update_client_info(self.info(), state.tracking.as_ref());
    }

    pub fn thread(&self) -> &Rc<ServerThread> {
        &self.server
    }

    /// Continues with the engine of the node's new role. No reply may be pending.
    pub fn change_role(&mut self, server: Rc<ServerThread>) {
        let executor = &mut self.executor;
        (executor.ctx.client, executor.ctx.services) = (server.client.clone(), Arc::clone(&server.shared.services));
        (executor.batcher, executor.ctx.lookups) = (Rc::clone(&server.batcher), Arc::clone(&server.lookups));
        self.server = server;
    }
}
