//! The session: one connection's state, and the interface through which command handlers use the
//! server.
//!
//! Guards: a read sees the same connection's earlier writes on that shard, even unacknowledged
//! ones, because it is queued behind them. Other clients see a connection's writes in command
//! order, across all shards, and at `sync` no crash keeps a later write without an earlier one
//! (docs/internals/commits.md).

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::Guard;
use corering_acl::Login;
use corering_cluster::control::ControlEvent;
use corering_cluster::status::Cluster;
use corering_connect::server::open_transactions::OpenTransactions;
use corering_engine::raft::Algorithm;
use corering_engine::raft::CLOCK_SKEW_MS_MAX;
use corering_engine::replication::ReadLevel;
use corering_engine::runtime::off_core;
use corering_engine::{Client, Error, Keyspace, SessionId, SessionKey, TransactionId, TransactionOptions};
use corering_exec::config::Settings;
use corering_exec::context::CommandContext;
use corering_exec::cursors::Cursors;
use corering_exec::errors::CommandError;
use corering_exec::executor::CommandExecutor;
use corering_exec::key_counts::KeyCounts;
use corering_exec::output::OutputQueue;
use corering_exec::services::Audience;
use corering_exec::watched::WatchedKey;
use corering_lua::Scripts;
use corering_resp::{Limits, Protocol, ReplyReader};
use futures_channel::oneshot;

use super::caching::Caching;
use super::forwarding::execution::{Attempt, RemoteClient};
use super::lock_sessions::LockSessions;
use super::multi::MultiQueue;
use super::pubsub::PubSub;
use super::registry::{ClientFlags, ClientInfo, Registry};
use super::replies::DISCONNECTED;
use super::saves::{SaveKind, SaveStart, SaveStatus};
use super::shared::{Identity, Shared};
use super::stats::{ShardStats, Stats};
use super::subscriptions::Subscriptions;
use super::thread::ServerThread;
use super::transactions::Transactions;
use super::watches::Watches;
use crate::connection::forwarding::unsynced::{UnsyncedWrites, UsedGroups};
use crate::connection::handle::Connection;
use crate::connection::stats::command_times::slow_threshold_ns;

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
pub struct MigratedSession {
    keyspace: Keyspace,
    protocol: Protocol,
    login: Login,
    reply_mode: ReplyMode,
    lock_session: Option<SessionKey>,
    /// The lock sessions bound to the connection, each with its keep-alive key and grace period.
    bound: Vec<(SessionId, Option<SessionKey>, Duration)>,
    caching: Option<Caching>,
    read_level: ReadLevel,
    pub unsynced: UnsyncedWrites,
    pub used_groups: UsedGroups,
}

pub struct Session {
    /// Runs the connection's key commands.
    pub executor: CommandExecutor,
    pub(super) server: Rc<ServerThread>,
    pub(super) connection: Rc<Connection>,
    pub(super) limits: Limits,
    /// The settings version that the session last loaded.
    settings_version: u64,
    /// A command faster than this counts neither as slow nor as a stall.
    slow_threshold_ns: u64,
    pub(super) login: Login,
    pub(super) reply_mode: ReplyMode,
    pub(super) closing: bool,
    pub(super) disconnected: bool,
    /// The lock sessions bound to this connection, and their grace periods.
    pub(super) bound: Vec<(SessionId, Duration)>,
    /// Set between MULTI and EXEC.
    pub queue: Option<MultiQueue>,
    /// For each `CLIENT KILL` of the running EXEC, the connections that it has closed before the writes.
    pub early_kills: Vec<i64>,
    /// The leader's reply to a batch that the node has sent for itself.
    pub internal_reply: Vec<u8>,
    pub watched: Vec<WatchedKey>,
    /// Input read ahead while the connection was blocked or a send was stalled.
    pub(super) read_ahead: Vec<u8>,
    pub(super) subscriptions: Subscriptions,
    pub(super) watches: Watches,
    /// Set while tracking is enabled.
    pub(super) caching: Option<Caching>,
    /// On a cluster node: the session continues when its engine loses leadership.
    pub outlives_engine: bool,
    pub read_level: ReadLevel,
    pub attempt: Attempt,
    /// At a follower: the sections that the leader has sent for the next INFO.
    pub leader_info: String,
    /// Set if the client is connected to another node.
    pub remote: Option<Box<RemoteClient>>,
    /// Set if the session replays another server's commands. It takes the replies.
    pub replayed: Option<Box<ReplyReader>>,
}

impl Session {
    pub fn new(server: Rc<ServerThread>, connection: Rc<Connection>) -> Session {
        let services = Arc::clone(&server.shared.services);
        let (settings_version, settings) = (services.settings_version(), Arc::clone(&services.settings()));
        let login = Login::new(&server.shared.accounts);
        connection.info.rights.set_user(&server.shared.accounts, login.user());
        Session {
            limits: settings.request_limits(login.is_authenticated()),
            settings_version,
            slow_threshold_ns: slow_threshold_ns(&settings),
            executor: CommandExecutor::new(
                CommandContext {
                    client: server.client.clone(),
                    services,
                    lookups: Arc::clone(&server.lookups),
                    settings,
                    keyspace: Keyspace::DEFAULT,
                    protocol: Protocol::Resp2,
                    is_script: false,
                    lock_session: None,
                    receipt: None,
                },
                Rc::clone(&server.batcher),
            ),
            server,
            connection,
            login,
            reply_mode: ReplyMode::On,
            closing: false,
            disconnected: false,
            bound: Vec::new(),
            queue: None,
            early_kills: Vec::new(),
            internal_reply: Vec::new(),
            watched: Vec::new(),
            read_ahead: Vec::new(),
            subscriptions: Subscriptions::default(),
            watches: Watches::default(),
            caching: None,
            outlives_engine: false,
            read_level: ReadLevel::default(),
            attempt: Attempt::default(),
            leader_info: String::new(),
            remote: None,
            replayed: None,
        }
    }

    /// Resumes a connection that migrated from another thread.
    pub fn resume(&mut self, migrated: MigratedSession) {
        let MigratedSession { keyspace, protocol, login, reply_mode, lock_session, bound, caching, read_level, .. } =
            migrated;
        self.read_level = read_level;
        self.set_caching(caching);
        (self.executor.ctx.keyspace, self.executor.ctx.protocol) = (keyspace, protocol);
        self.login = login;
        (self.reply_mode, self.executor.ctx.lock_session) = (reply_mode, lock_session);
        self.executor.muted = self.reply_mode != ReplyMode::On;
        self.apply_login();
        for (id, key, grace) in bound {
            self.bound.push((id, grace));
            key.into_iter().for_each(|key| self.server.keep_alive(key, self.connection.info.id));
        }
    }

    /// Whether the connection can migrate once its stream is idle: it has nothing in flight and
    /// nothing tied to this thread.
    pub fn can_migrate(&self) -> bool {
        self.queue.is_none()
            && self.watched.is_empty()
            && !self.info().is_subscriber()
            && !self.info().is_monitor()
            && self.transactions().is_empty()
            && self.read_ahead.is_empty()
            && self.executor.output.is_settled()
            && self.executor.output.is_empty()
            && !self.is_closing()
    }

    /// Detaches the state that another thread needs. The connection must be [able to
    /// migrate](Session::can_migrate).
    pub fn detach(mut self) -> MigratedSession {
        let client = self.connection.info.id;
        let bound = std::mem::take(&mut self.bound);
        MigratedSession {
            caching: self.caching.take(),
            read_level: self.read_level,
            unsynced: UnsyncedWrites::default(),
            used_groups: UsedGroups::default(),
            keyspace: self.executor.ctx.keyspace,
            protocol: self.executor.ctx.protocol,
            login: self.login.clone(),
            reply_mode: self.reply_mode,
            lock_session: self.executor.ctx.lock_session.take(),
            bound: bound.into_iter().map(|(id, grace)| (id, self.server.release_bound(id, client), grace)).collect(),
        }
    }

    // -- accessors for handlers

    pub fn ctx(&self) -> &CommandContext {
        &self.executor.ctx
    }

    pub fn client(&self) -> &Client {
        &self.executor.ctx.client
    }

    pub fn count_lookup(&self, key: &[u8], found: bool) {
        self.executor.count_lookup(key, found);
    }

    pub fn settings(&self) -> &Settings {
        &self.executor.ctx.settings
    }

    pub fn keyspace(&self) -> Keyspace {
        self.executor.ctx.keyspace
    }

    pub fn protocol(&self) -> Protocol {
        self.executor.ctx.protocol
    }

    pub fn lock_sessions(&self) -> &LockSessions {
        &self.server.shared.lock_sessions
    }

    pub fn pubsub(&self) -> &PubSub {
        &self.server.shared.pubsub
    }

    pub fn publish(&self, audience: Audience, channel: &[u8], message: &[u8]) -> usize {
        self.attempt.has_published.set(true);
        if self.attempt.skips_messages { 0 } else { self.server.shared.services.publish(audience, channel, message) }
    }

    pub fn blocked_clients(&self) -> usize {
        self.server.shared.blocked.load(Ordering::Relaxed)
    }

    pub fn info(&self) -> &ClientInfo {
        &self.connection.info
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    pub fn share_connection(&self) -> Rc<Connection> {
        Rc::clone(&self.connection)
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
        &self.server.shared.services.cursors
    }

    pub fn key_counts(&self) -> &KeyCounts {
        &self.server.shared.services.key_counts
    }

    pub fn identity(&self) -> Guard<Arc<Identity>> {
        self.server.shared.identity.load()
    }

    pub fn shard_count(&self) -> u16 {
        if self.shared().is_follower() { self.shared().thread_count } else { self.client().shard_count() }
    }

    pub fn wall_ms(&self) -> u64 {
        self.client().clock().wall_ms()
    }

    /// The clock that expires keys, at the best known resolution. In a cluster it may differ from
    /// this node's clock.
    pub fn wall_us(&self) -> u64 {
        let own_us = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_micros() as u64);
        let wall_ms = self.wall_ms();
        if wall_ms.abs_diff(own_us / 1_000) < CLOCK_SKEW_MS_MAX.cast_unsigned() { own_us } else { wall_ms * 1_000 }
    }

    pub fn monotonic_ms(&self) -> u64 {
        self.server.shared.services.monotonic_ms()
    }

    pub fn random(&self) -> u64 {
        fastrand::u64(..)
    }

    /// Runs blocking work off the shard's thread.
    pub async fn off_core<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        off_core(&*self.server.executor, work).await
    }

    pub async fn yield_now(&self) {
        self.server.executor.yield_now().await;
    }

    pub fn engine_stats(&self) -> corering_engine::Stats {
        self.server.shared.node_stats()
    }

    pub fn start_save(&self, what: SaveKind) -> SaveStart {
        let shared = &self.server.shared;
        shared.saves.start(shared, what)
    }

    pub fn save_status(&self) -> SaveStatus {
        self.server.shared.saves.status()
    }

    pub fn last_save_unix_s(&self) -> u64 {
        self.save_status().last_unix_s
    }

    pub fn stop_server(&self, save: bool) {
        self.server.shared.control.send(ControlEvent::Stop { save, reason: "the command SHUTDOWN" });
    }

    /// The cluster of which this server is a node, if any.
    pub fn cluster(&self) -> Option<&Arc<dyn Cluster>> {
        self.server.shared.cluster.as_ref()
    }

    /// Requests that this database become the first replica of a new cluster. Returns the invitation.
    pub async fn create_cluster(&self, algorithm: Algorithm) -> Result<String, String> {
        let (sender, mut receiver) = oneshot::channel();
        self.server.shared.control.send(ControlEvent::CreateCluster(sender, self.info().laddr.clone(), algorithm));
        // A server that stops reads no more requests, and waits for this connection.
        loop {
            let is_stopping = self.shared().services.is_stopping();
            match receiver.try_recv() {
                Ok(Some(answer)) => return answer,
                Ok(None) if !is_stopping => self.sleep(Duration::from_millis(2)).await,
                Ok(None) | Err(_) => return Err("the server is shutting down, or is starting a cluster".to_owned()),
            }
        }
    }

    // -- mutators for handlers

    pub fn select(&mut self, keyspace: Keyspace) {
        self.executor.ctx.keyspace = keyspace;
        self.info().set_keyspace(keyspace);
    }

    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.executor.ctx.protocol = protocol;
        self.info().set_protocol(protocol);
    }

    /// Switches the reply protocol temporarily, without updating the client info. Returns the
    /// previous protocol.
    pub fn swap_protocol(&mut self, protocol: Protocol) -> Protocol {
        std::mem::replace(&mut self.executor.ctx.protocol, protocol)
    }

    pub fn scripts(&self) -> &Scripts {
        &self.server.shared.scripts
    }

    /// Sets the reply mode. SKIP has no effect while replies are off.
    pub fn set_reply_mode(&mut self, mode: ReplyMode) {
        if !(mode == ReplyMode::SkipNext && self.reply_mode == ReplyMode::Off) {
            self.reply_mode = mode;
        }
        self.executor.muted = self.reply_mode != ReplyMode::On;
    }

    /// Sets the reply mode, and returns the previous one.
    pub fn swap_reply_mode(&mut self, mode: ReplyMode) -> ReplyMode {
        self.executor.muted = mode != ReplyMode::On;
        std::mem::replace(&mut self.reply_mode, mode)
    }

    pub fn mutes_next_command(&self) -> bool {
        matches!(self.reply_mode, ReplyMode::Off | ReplyMode::SkipNext)
    }

    /// Resets the session to the state of a new connection.
    pub fn reset(&mut self) {
        self.select(Keyspace::DEFAULT);
        self.set_protocol(Protocol::Resp2);
        self.read_level = ReadLevel::default();
        self.reply_mode = ReplyMode::On;
        self.end_multi();
        self.unwatch();
        self.transactions().clear();
        self.release_lock_sessions();
        self.unsubscribe_all();
        self.stop_tracking();
        self.info().set_name(b"");
        self.info().set(ClientFlags::NO_EVICT, false);
        self.info().set(ClientFlags::NO_TOUCH, false);
        self.info().set(ClientFlags::SLOT_ORDER, false);
        self.log_out();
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

    // -- for the connection's loop

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    pub fn slow_threshold_ns(&self) -> u64 {
        self.slow_threshold_ns
    }

    /// Reloads the settings if they have changed.
    #[inline]
    pub fn refresh_settings(&mut self) {
        let services = &self.server.shared.services;
        let version = services.settings_version();
        if version != self.settings_version {
            let settings = Arc::clone(&services.settings());
            (self.settings_version, self.slow_threshold_ns) = (version, slow_threshold_ns(&settings));
            self.limits = settings.request_limits(self.login.is_authenticated());
            self.executor.ctx.settings = settings;
        }
    }

    pub fn is_closing(&self) -> bool {
        self.closing || self.disconnected
    }

    /// Closes the connection without sending anything more.
    pub fn abandon(&mut self) {
        self.disconnected = true;
    }

    /// Advances the reply mode. Called for each command.
    pub fn begin_command(&mut self) {
        self.reply_mode = match self.reply_mode {
            ReplyMode::SkipNext => ReplyMode::Skip,
            ReplyMode::Skip => ReplyMode::On,
            mode => mode,
        };
        self.executor.muted = self.reply_mode != ReplyMode::On;
    }

    /// Writes a command's error reply.
    pub fn fail(&mut self, error: &CommandError) {
        if *error == DISCONNECTED {
            return;
        }
        self.count_error(error);
        self.reply().error(error.as_bytes());
    }

    pub fn count_error(&self, error: &CommandError) {
        if self.attempt.is_running && self.is_lost_by(error) {
            return;
        }
        if let Some(stats) = self.shard_stats() {
            stats.errors.add(1);
        }
        self.stats().count_error(error.code());
        if let Some(cause) = error.cause() {
            self.server.shared.services.report_error(cause);
            if matches!(cause, Error::Poisoned(_)) && self.server.shared.cluster.is_some() && !self.outlives_engine {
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

    pub fn output(&self) -> &OutputQueue {
        &self.executor.output
    }

    pub fn has_read_ahead(&self) -> bool {
        !self.read_ahead.is_empty()
    }

    /// Takes the input that was read ahead. It follows the input received earlier.
    pub fn take_read_ahead(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.read_ahead)
    }

    /// Frees spare buffers before waiting for the next request.
    pub fn shrink_buffers(&mut self) {
        self.executor.output.shrink();
        if self.executor.discarded.capacity() > 0 {
            self.executor.discarded = Vec::new();
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.transactions().clear();
        self.release_lock_sessions();
        self.unsubscribe_all();
        self.stop_tracking();
        self.server.batcher.write_budget.release(self.executor.output.pending_count());
    }
}
