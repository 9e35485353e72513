//! The session: one connection's state, and the interface through which command handlers use the
//! server.
//!
//! Guards: a read sees the same connection's earlier writes on that shard, even unacknowledged
//! ones, because it is queued behind them. Other clients see a connection's writes in command
//! order, across all shards, and no crash keeps a later write without an earlier one
//! (docs/internals/life-of-a-request.md).

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::Guard;
use corering_acl::Login;
use corering_cluster::control::Event;
use corering_cluster::status::Cluster;
use corering_engine::raft::OFF_MS_MAX;
use corering_engine::runtime::off_core;
use corering_engine::{Client, Error, Keyspace, SessionId, SessionKey, TransactionId, TransactionOptions};
use corering_exec::asker::Asker;
use corering_exec::config::Settings;
use corering_exec::cursors::Cursors;
use corering_exec::desk::Desk;
use corering_exec::errors::CommandError;
use corering_exec::hub::Audience;
use corering_exec::key_counts::KeyCounts;
use corering_exec::output::Output;
use corering_exec::watched::Watched;
use corering_lua::Scripts;
use corering_resp::{Limits, Protocol};
use corering_tls::Tls;
use futures_channel::oneshot;

use super::caching::Caching;
use super::listening::Subscriptions;
use super::lockers::Lockers;
use super::pubsub::PubSub;
use super::queue::Queue;
use super::registry::{ClientFlags, ClientInfo, Registry};
use super::replies::GONE;
use super::saves::{Save, SaveStart, SaveStatus};
use super::shared::{Identity, Shared};
use super::stats::{ShardStats, Stats};
use super::thread::Thread;
use super::transactions::{OpenTransactions, Transactions};
use super::watches::Watches;
use crate::connection::handle::Connection;
use crate::connection::stats::command_times::notable_ns;

/// Which replies the client wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplyMode {
    On,
    Off,
    /// No reply to the next command.
    SkipNext,
    /// No reply to the current command.
    Skip,
}

/// A session's state while its connection migrates to another thread.
#[derive(Debug)]
pub struct Carried {
    keyspace: Keyspace,
    protocol: Protocol,
    login: Login,
    reply_mode: ReplyMode,
    lock_session: Option<SessionKey>,
    /// The lock sessions bound to the connection, each with its keep-alive key and grace period.
    bound: Vec<(SessionId, Option<SessionKey>, Duration)>,
    caching: Option<Caching>,
}

pub struct Session {
    /// Runs the connection's key commands.
    pub desk: Desk,
    pub(super) server: Rc<Thread>,
    pub(super) connection: Rc<Connection>,
    pub(super) limits: Limits,
    /// The settings version that the session last loaded.
    settings_changes: u64,
    /// A command faster than this counts neither as slow nor as a stall.
    notable_ns: u64,
    pub(super) login: Login,
    pub(super) reply_mode: ReplyMode,
    pub(super) closing: bool,
    pub(super) gone: bool,
    /// The lock sessions bound to this connection, and their grace periods.
    pub(super) bound: Vec<(SessionId, Duration)>,
    /// Set between MULTI and EXEC.
    pub queue: Option<Queue>,
    pub watched: Vec<Watched>,
    /// Input read ahead while the connection was blocked or a send was stalled.
    pub(super) early: Vec<u8>,
    pub(super) subscriptions: Subscriptions,
    pub(super) watches: Watches,
    /// Set while tracking is enabled.
    pub(super) caching: Option<Caching>,
}

impl Session {
    pub fn new(server: Rc<Thread>, connection: Rc<Connection>) -> Session {
        let hub = Arc::clone(&server.shared.hub);
        let (settings_changes, settings) = (hub.settings_changes(), Arc::clone(&hub.settings()));
        let login = Login::new(&server.shared.accounts);
        connection.info.rights.set_user(&server.shared.accounts, login.user());
        Session {
            limits: settings.request_limits(login.is_authenticated()),
            settings_changes,
            notable_ns: notable_ns(&settings),
            desk: Desk::new(
                Asker {
                    client: server.client.clone(),
                    hub,
                    settings,
                    keyspace: Keyspace::DEFAULT,
                    protocol: Protocol::Resp2,
                    is_script: false,
                    lock_session: None,
                },
                Rc::clone(&server.together),
            ),
            server,
            connection,
            login,
            reply_mode: ReplyMode::On,
            closing: false,
            gone: false,
            bound: Vec::new(),
            queue: None,
            watched: Vec::new(),
            early: Vec::new(),
            subscriptions: Subscriptions::default(),
            watches: Watches::default(),
            caching: None,
        }
    }

    /// Resumes a connection that migrated from another thread.
    pub fn carry_on(&mut self, carried: Carried) {
        let Carried { keyspace, protocol, login, reply_mode, lock_session, bound, caching } = carried;
        self.go_on_caching(caching);
        (self.desk.asker.keyspace, self.desk.asker.protocol) = (keyspace, protocol);
        self.login = login;
        (self.reply_mode, self.desk.asker.lock_session) = (reply_mode, lock_session);
        self.desk.muted = self.reply_mode != ReplyMode::On;
        self.see_login();
        for (id, key, grace) in bound {
            self.bound.push((id, grace));
            key.into_iter().for_each(|key| self.server.keep_alive(key, self.connection.info.id));
        }
    }

    /// Whether the connection can migrate once its stream is idle: it has nothing in flight and
    /// nothing tied to this thread.
    pub fn can_leave(&self) -> bool {
        self.queue.is_none()
            && self.watched.is_empty()
            && !self.info().listens()
            && !self.info().is_monitor()
            && self.transactions().is_empty()
            && self.early.is_empty()
            && self.desk.output.is_settled()
            && self.desk.output.is_empty()
            && !self.is_closing()
    }

    /// Detaches the state that another thread needs. The connection must be [able to
    /// migrate](Session::can_migrate).
    pub fn leave(mut self) -> Carried {
        let client = self.connection.info.id;
        let bound = std::mem::take(&mut self.bound);
        Carried {
            caching: self.caching.take(),
            keyspace: self.desk.asker.keyspace,
            protocol: self.desk.asker.protocol,
            login: self.login.clone(),
            reply_mode: self.reply_mode,
            lock_session: self.desk.asker.lock_session.take(),
            bound: bound.into_iter().map(|(id, grace)| (id, self.server.let_go_of(id, client), grace)).collect(),
        }
    }

    // -- accessors for handlers

    pub fn asker(&self) -> &Asker {
        &self.desk.asker
    }

    pub fn client(&self) -> &Client {
        &self.desk.asker.client
    }

    pub fn count_lookup(&self, key: &[u8], found: bool) {
        self.desk.count_lookup(key, found);
    }

    pub fn settings(&self) -> &Settings {
        &self.desk.asker.settings
    }

    pub fn keyspace(&self) -> Keyspace {
        self.desk.asker.keyspace
    }

    pub fn protocol(&self) -> Protocol {
        self.desk.asker.protocol
    }

    pub fn lockers(&self) -> &Lockers {
        &self.server.shared.lockers
    }

    pub fn pubsub(&self) -> &PubSub {
        &self.server.shared.pubsub
    }

    pub fn publish(&self, to: Audience, channel: &[u8], message: &[u8]) -> usize {
        self.server.shared.hub.publish(to, channel, message)
    }

    pub fn blocked_clients(&self) -> usize {
        self.server.shared.blocked.load(Ordering::Relaxed)
    }

    pub fn info(&self) -> &ClientInfo {
        &self.connection.info
    }

    pub fn registry(&self) -> &Registry {
        &self.server.shared.registry
    }

    pub fn stats(&self) -> &Stats {
        &self.server.shared.stats
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.server.shared
    }

    pub fn cursors(&self) -> &Cursors {
        &self.server.shared.hub.cursors
    }

    pub fn key_counts(&self) -> &KeyCounts {
        &self.server.shared.hub.key_counts
    }

    pub fn identity(&self) -> Guard<Arc<Identity>> {
        self.server.shared.identity.load()
    }

    pub fn shard_count(&self) -> u16 {
        self.server.shared.shard_count
    }

    pub fn wall_ms(&self) -> u64 {
        self.client().clock().wall_ms()
    }

    /// The clock that expires keys, at the best known resolution. In a cluster it may differ from
    /// this node's clock.
    pub fn wall_us(&self) -> u64 {
        let own_us = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_micros() as u64);
        let wall_ms = self.wall_ms();
        if wall_ms.abs_diff(own_us / 1_000) < OFF_MS_MAX.cast_unsigned() { own_us } else { wall_ms * 1_000 }
    }

    pub fn monotonic_ms(&self) -> u64 {
        self.server.shared.hub.monotonic_ms()
    }

    pub fn random(&self) -> u64 {
        fastrand::u64(..)
    }

    /// Runs blocking work, such as file I/O, off the shard's thread.
    pub async fn off_core<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        off_core(&*self.server.executor, work).await
    }

    pub async fn yield_now(&self) {
        self.server.executor.yield_now().await;
    }

    pub fn engine_stats(&self) -> corering_engine::Stats {
        self.server.shared.engine.stats()
    }

    pub fn start_save(&self, what: Save) -> SaveStart {
        let shared = &self.server.shared;
        shared.saves.start(&shared.engine, what, shared.hub.settings().save_to.clone())
    }

    pub fn save_status(&self) -> SaveStatus {
        self.server.shared.saves.status()
    }

    pub fn last_save_unix_s(&self) -> u64 {
        self.save_status().last_unix_s
    }

    pub fn stop_server(&self, save: bool) {
        self.server.shared.control.send(Event::Stop { save, why: "the command SHUTDOWN" });
    }

    /// The cluster of which this server is a node, if any.
    pub fn cluster(&self) -> Option<&Arc<dyn Cluster>> {
        self.server.shared.cluster.as_ref()
    }

    /// Requests that this database become the first replica of a new cluster.
    pub fn found_cluster(&self) -> oneshot::Receiver<Result<String, String>> {
        let (tell, told) = oneshot::channel();
        self.server.shared.control.send(Event::Found(tell, self.info().laddr.clone()));
        told
    }

    // -- mutators for handlers

    pub fn select(&mut self, keyspace: Keyspace) {
        self.desk.asker.keyspace = keyspace;
        self.info().set_keyspace(keyspace);
    }

    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.desk.asker.protocol = protocol;
        self.info().set_protocol(protocol);
    }

    /// Switches the reply protocol temporarily, without updating the client info. Returns the
    /// previous protocol.
    pub fn speak(&mut self, protocol: Protocol) -> Protocol {
        std::mem::replace(&mut self.desk.asker.protocol, protocol)
    }

    pub fn scripts(&self) -> &Scripts {
        &self.server.shared.scripts
    }

    /// Sets the reply mode. SKIP has no effect while replies are off.
    pub fn set_reply_mode(&mut self, mode: ReplyMode) {
        if !(mode == ReplyMode::SkipNext && self.reply_mode == ReplyMode::Off) {
            self.reply_mode = mode;
        }
        self.desk.muted = self.reply_mode != ReplyMode::On;
    }

    /// Resets the session to the state of a new connection.
    pub fn reset(&mut self) {
        self.select(Keyspace::DEFAULT);
        self.set_protocol(Protocol::Resp2);
        self.log_out();
        self.reply_mode = ReplyMode::On;
        self.end_queue();
        self.unwatch();
        self.transactions().clear();
        self.let_go_of_sessions();
        self.stop_listening();
        self.end_tracking();
        self.info().set_name(b"");
        self.info().set(ClientFlags::NO_EVICT, false);
        self.info().set(ClientFlags::NO_TOUCH, false);
    }

    /// Interactive transactions of this connection.
    pub fn transactions(&self) -> &Transactions {
        &self.connection.transactions
    }

    pub fn open_transactions(&self) -> &OpenTransactions {
        &self.server.shared.transactions
    }

    pub fn begin_transaction(
        &self,
        options: TransactionOptions,
        isolation: &'static str,
    ) -> Result<TransactionId, CommandError> {
        self.transactions().begin(self.client(), &self.server.shared, options, isolation)
    }

    pub fn close_after_reply(&mut self) {
        self.closing = true;
        self.info().set(ClientFlags::CLOSING, true);
    }

    /// Applies new settings to all clients. If `tls` is given, also installs the reloaded TLS
    /// configuration.
    pub fn change_settings(&mut self, settings: Settings, tls: Option<Option<Tls>>) {
        let shared = &self.server.shared;
        if let Some(tls) = tls {
            shared.tls.store(tls.map(Arc::new));
        }
        shared.levels.set(settings.log_level);
        if !settings.notify_keyspace_events.tells_expired() {
            shared.hub.expiries.clear(None);
        }
        shared.hub.set_settings(settings);
        self.refresh();
    }

    // -- for the connection's loop

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    pub fn notable_ns(&self) -> u64 {
        self.notable_ns
    }

    /// Reloads the settings if they have changed.
    #[inline]
    pub fn refresh(&mut self) {
        let hub = &self.server.shared.hub;
        let changes = hub.settings_changes();
        if changes != self.settings_changes {
            let settings = Arc::clone(&hub.settings());
            (self.settings_changes, self.notable_ns) = (changes, notable_ns(&settings));
            self.limits = settings.request_limits(self.login.is_authenticated());
            self.desk.asker.settings = settings;
        }
    }

    pub fn is_closing(&self) -> bool {
        self.closing || self.gone
    }

    /// Closes the connection without sending anything more.
    pub fn abandon(&mut self) {
        self.gone = true;
    }

    /// Advances the reply mode. Called for each command.
    pub fn begin_command(&mut self) {
        self.reply_mode = match self.reply_mode {
            ReplyMode::SkipNext => ReplyMode::Skip,
            ReplyMode::Skip => ReplyMode::On,
            mode => mode,
        };
        self.desk.muted = self.reply_mode != ReplyMode::On;
    }

    /// Writes a command's error reply.
    pub fn fail(&mut self, error: &CommandError) {
        if *error == GONE {
            return;
        }
        self.count_error(error);
        self.reply().error(error.as_bytes());
    }

    pub(super) fn count_error(&self, error: &CommandError) {
        if let Some(stats) = self.shard_stats() {
            stats.errors.add(1);
        }
        self.stats().count_error(error.code());
        if let Some(cause) = error.cause() {
            self.server.shared.hub.note(cause);
            if matches!(cause, Error::Poisoned(_)) && self.server.shared.cluster.is_some() {
                // Another node is the leader and serves the client after it reconnects. This node
                // cannot know the outcome of the request.
                self.connection.stream.shutdown();
            }
        }
    }

    pub fn shard_stats(&self) -> Option<&ShardStats> {
        self.stats().shard(self.server.shard)
    }

    /// Excludes the time from now until the next command from that command's duration.
    pub fn interrupt_timing(&self) {
        if let Some(stats) = self.shard_stats() {
            stats.commands_by_name.interrupt();
        }
    }

    pub fn output(&self) -> &Output {
        &self.desk.output
    }

    pub fn has_early(&self) -> bool {
        !self.early.is_empty()
    }

    /// Takes the input that was read ahead. It follows the input received earlier.
    pub fn take_early(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.early)
    }

    /// Frees spare buffers before waiting for the next request.
    pub fn rest(&mut self) {
        self.desk.output.rest();
        if self.desk.void.capacity() > 0 {
            self.desk.void = Vec::new();
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.transactions().clear();
        self.let_go_of_sessions();
        self.stop_listening();
        self.end_tracking();
        self.server.together.room.give_back(self.desk.output.waiting());
    }
}
