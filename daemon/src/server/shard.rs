//! The server's part of one shard thread: its listeners, its connections and the housekeeping task.
//!
//! Guards: a connection that was killed, is idle too long or does not read its replies is closed
//! soon, whatever its own task waits for. After a shutdown each connection has the replies to all
//! its accepted requests, if it reads them in time.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_cluster::notifier::Notifier;
use corering_engine::ShardId;
use corering_engine::runtime::net::{Address, BoundSocket, Listener, Stream};
use corering_engine::runtime::{LocalFuture, TaskClass};
use futures_lite::future;

use super::connection;
use super::node::requests;
use super::node::thread::NodeThread;
use super::sockets::{PROTECTED, is_denied};
use super::threads::{ConsoleConnection, MigratingConnection, ServingThreads};
use crate::command::spanning::library::group_of;
use crate::connection::handle::{Connection, Phase};
use crate::connection::registry::{ClientFlags, ClientInfo};
use crate::connection::session::MigratedSession;
use crate::connection::thread::ServerThread;
use crate::connection::transport::Transport;

/// The housekeeping interval, unless the task is notified earlier.
const TICK: Duration = Duration::from_millis(100);
/// How often housekeeping checks every connection.
const SWEEP_MS: u64 = 1000;
/// A deleted user still gets a reply of this size, such as the one to its own `ACL DELUSER`.
const SHORT_REPLY_BYTES: u64 = 64 << 10;
/// How often shard 0 rebalances connections.
const REBALANCE_MS: u64 = 200;
/// How often housekeeping renews the lock sessions that are bound to connections.
const KEEPALIVE_MS: u64 = 300;
/// The pause after an accept fails for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub struct ShardServer {
    /// On a cluster node, this has the placeholder engine.
    pub thread: Rc<ServerThread>,
    node: Option<Rc<NodeThread>>,
    threads: Arc<ServingThreads>,
    connections: RefCell<HashMap<u64, Rc<Connection>>>,
    listeners: RefCell<Vec<Rc<Listener>>>,
}

impl ShardServer {
    pub fn new(
        thread: Rc<ServerThread>,
        threads: Arc<ServingThreads>,
        node: Option<Rc<NodeThread>>,
    ) -> Rc<ShardServer> {
        Rc::new(ShardServer { thread, node, threads, connections: RefCell::default(), listeners: RefCell::default() })
    }

    /// Starts accepting connections.
    pub fn listen(self: &Rc<Self>, bound: Vec<BoundSocket>) -> io::Result<()> {
        let net = self.thread.executor.net().ok_or_else(|| io::Error::other("this shard's thread has no network"))?;
        for bound in bound {
            let listener = Rc::new(net.listener(bound));
            self.listeners.borrow_mut().push(Rc::clone(&listener));
            let server = Rc::clone(self);
            self.thread
                .executor
                .spawn(TaskClass::Foreground, Box::pin(async move { server.accept_all(&listener).await }));
        }
        Ok(())
    }

    async fn accept_all(self: Rc<Self>, listener: &Listener) {
        while !self.thread.shared.services.is_stopping() {
            match listener.accept().await {
                Ok(stream) => match self.node.as_ref().filter(|node| !node.forwards()) {
                    None => self.admit(stream, None),
                    Some(node) => node.spawn(Rc::clone(&self).admit_or_relay(Rc::clone(node), stream)),
                },
                Err(_) if self.thread.shared.services.is_stopping() => return,
                Err(error) => {
                    let address = listener.local_address();
                    tracing::warn!(error.message = %error, server.address = %address, "cannot accept a connection");
                    self.thread.executor.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn admit_or_relay(self: Rc<Self>, node: Rc<NodeThread>, stream: Stream) {
        if node.must_relay().await { Rc::clone(&node.relay).admit(stream).await } else { self.admit(stream, None) }
    }

    async fn admit_console(self: Rc<Self>, ConsoleConnection { socket, browser }: ConsoleConnection) {
        // `adopt` works for any stream socket.
        let Some(Ok(stream)) = self.thread.executor.net().map(|net| net.adopt(OwnedFd::from(socket).into())) else {
            return;
        };
        match &self.node {
            Some(node) if node.must_relay().await => reject(stream, CANNOT_FORWARD_REPLY).await,
            _ => self.admit(stream, Some(browser)),
        }
    }

    /// The thread's state for each engine that serves. A follower has none.
    fn serving(&self) -> Vec<Rc<ServerThread>> {
        self.node.as_ref().map_or_else(|| vec![Rc::clone(&self.thread)], |node| node.leaders())
    }

    pub fn add_connection(&self, connection: &Rc<Connection>) {
        self.connections.borrow_mut().insert(connection.info.id, Rc::clone(connection));
        self.count_connections();
    }

    pub fn remove_connection(&self, id: u64) {
        self.connections.borrow_mut().remove(&id);
        self.count_connections();
    }

    pub fn count_connections(&self) {
        self.serving().iter().for_each(|serving| serving.batcher.set_connections(self.connections.borrow().len()));
    }

    pub fn wake_connections(&self) {
        self.connections.borrow().values().for_each(|connection| connection.info.mailbox.wake());
    }

    /// Empties the caches that are filled over other connections than the one that gets their invalidations.
    pub fn invalidate_shared_caches(&self) {
        for client in self.connections.borrow().values().map(|connection| &connection.info) {
            let gets_broadcasts = client.has(ClientFlags::BROADCASTS) && client.redirect_target().is_none();
            if (gets_broadcasts || client.has(ClientFlags::REDIRECT_TARGET)) && !client.has(ClientFlags::FORWARDED) {
                client.invalidate_cache();
            }
        }
    }

    pub fn all_clients(&self, predicate: impl Fn(&ClientInfo) -> bool) -> bool {
        self.connections.borrow().values().all(|connection| predicate(&connection.info))
    }

    /// `browser` is the client on whose behalf the console has connected.
    fn admit(self: &Rc<Self>, stream: Stream, browser: Option<SocketAddr>) {
        let stats = self.thread.shared.stats.shard(self.thread.shard);
        if self.thread.shared.services.is_stopping() {
            return;
        }
        let settings = self.thread.shared.services.settings();
        if is_denied(stream.peer(), &settings, &self.thread.shared.accounts) && !self.is_node(stream.peer()) {
            self.thread.shared.stats.count_disconnect("protected_mode");
            tracing::warn!(client.address = %format_address(stream.peer()), "rejected a client from another host: no password is set (protected-mode)");
            self.thread.executor.spawn(TaskClass::Foreground, Box::pin(async move { reject(stream, PROTECTED).await }));
            return;
        }
        let (max, limit) = match super::descriptors::admit_client(self.thread.shared.registry.count()) {
            true => (settings.maxclients as usize, "the maxclients limit is reached"),
            false => (0, "the remaining open files are kept for storage; raise the limit (ulimit -n, LimitNOFILE=)"),
        };
        let (peer, local) = (format_address(stream.peer()), format_address(stream.local()));
        let is_unix = matches!(stream.local(), Address::Unix(_));
        // The client's end of a Unix socket has no name. Redis shows the socket's path instead.
        let peer = if is_unix { local.clone() } else { peer };
        let peer = browser.map_or(peer, |browser| browser.to_string());
        let Some(info) = self.thread.shared.registry.register(
            self.thread.shard,
            peer,
            local,
            self.thread.shared.services.monotonic_ms(),
            max,
        ) else {
            if let Some(stats) = stats {
                stats.rejected.add(1);
            }
            self.thread.shared.stats.count_disconnect("maxclients");
            tracing::warn!("rejected a client: {limit}");
            self.thread
                .executor
                .spawn(TaskClass::Foreground, Box::pin(async move { reject(stream, MAX_CLIENTS_REPLY).await }));
            return;
        };
        if let Some(stats) = stats {
            stats.connections.add(1);
        }
        info.socket.get_or_init(|| stream.shutdown_handle());
        info.set(ClientFlags::UNIX_SOCKET, is_unix);
        let is_at_slot_port = matches!(stream.local(), Address::Tcp(local) if Some(local.port()) == settings.slot_port);
        info.set(ClientFlags::SLOT_PORT, is_at_slot_port);
        let tls = if is_unix { None } else { self.thread.shared.tls.load_full() };
        self.serve(info, Transport::new(stream, tls), None);
    }

    /// Whether the peer is a cluster node that relays a client. That node has already checked the
    /// client's origin.
    fn is_node(&self, peer: &Address) -> bool {
        let Address::Tcp(peer) = peer else { return false };
        self.thread.shared.cluster.as_ref().is_some_and(|cluster| cluster.has_address(peer.ip()))
    }

    /// Serves a new connection, or one that migrated from another thread.
    fn serve(self: &Rc<Self>, info: Arc<ClientInfo>, stream: Transport, state: Option<MigratedSession>) {
        let connection = Rc::new(Connection::new(info, stream));
        self.add_connection(&connection);
        let server = Rc::clone(self);
        self.thread.executor.spawn(
            TaskClass::Foreground,
            Box::pin(async move {
                let (own, handle) = (Rc::clone(&server), Rc::clone(&connection));
                let served: LocalFuture<'_, _> = match server.node.clone() {
                    None => Box::pin(connection::serve(own, handle, state)),
                    Some(node) => Box::pin(requests::serve(own, node, handle, state)),
                };
                let migrated = match server.thread.shared.stats.shard(server.thread.shard) {
                    Some(stats) => stats.commands_by_name.count_polls(served).await,
                    None => served.await,
                };
                server.remove_connection(connection.info.id);
                let info = Arc::clone(&connection.info);
                if let Some((to, state)) = migrated
                    && let Some(stream) = Rc::into_inner(connection).and_then(|connection| connection.stream.detach())
                {
                    if let Some(stats) = server.thread.shared.stats.shard(server.thread.shard) {
                        stats.moved.add(1);
                    }
                    return server.threads.send(to, MigratingConnection { stream, info, state });
                }
                server.thread.shared.registry.unregister(&info);
                if server.thread.shared.services.is_stopping() {
                    server.thread.shared.registry.wake_thread(server.thread.shard);
                }
            }),
        );
    }

    /// Serves the connections that come from other threads or the console, until the server stops.
    async fn receive_migrations(self: Rc<Self>) {
        let Some(net) = self.thread.executor.net() else { return };
        loop {
            let migrations = self.threads.take_incoming(self.thread.shard).await;
            for connection in self.threads.take_from_console() {
                self.thread.executor.spawn(TaskClass::Foreground, Box::pin(Rc::clone(&self).admit_console(connection)));
            }
            if self.thread.shared.services.is_stopping() {
                return migrations.iter().for_each(|migration| self.thread.shared.registry.unregister(&migration.info));
            }
            for MigratingConnection { stream, info, state } in migrations {
                self.serve(info, stream.attach(&net), Some(state));
            }
        }
    }

    /// Whether this thread must move connections to another.
    pub fn should_migrate(&self) -> bool {
        self.threads.should_migrate(self.thread.shard) && !self.thread.shared.services.is_stopping()
    }

    /// Returns the target thread for one connection that can migrate.
    pub fn take_migration_target(&self) -> Option<ShardId> {
        self.threads.take_migration_target(self.thread.shard)
    }

    pub fn count_active(&self, connection: &Connection) {
        connection.active_round.set(self.threads.count_active(self.thread.shard, connection.active_round.get()));
    }

    /// Runs periodic housekeeping until the server has stopped and all connections are closed.
    pub async fn run_housekeeping(self: Rc<Self>) {
        let Some(notifier) = self.thread.shared.registry.waker(self.thread.shard) else { return };
        self.thread.executor.spawn(TaskClass::Foreground, Box::pin(Rc::clone(&self).receive_migrations()));
        let (mut swept_ms, mut keepalive_ms, mut rebalanced_ms) = (0, 0, 0);
        let mut stop_deadline_ms = None;
        loop {
            let is_notified = self.tick(notifier).await;
            let now_ns = self.thread.shared.services.monotonic_ns();
            let now_ms = now_ns / 1_000_000;
            self.thread.tick(now_ms);
            self.thread.shared.heartbeat(self.thread.shard, now_ms);
            let threads = &self.threads;
            threads.report_usage(self.thread.shard, now_ns, self.thread.executor.usage());
            let serving = self.serving();
            serving.iter().for_each(|serving| self.maintain_engine(serving, now_ms));
            if let Some(fence) = self.thread.shared.fences.pending(self.thread.shard).filter(|_| is_notified) {
                self.thread.executor.spawn(TaskClass::Foreground, Box::pin(Rc::clone(&self).pass_fence(fence)));
            }
            if self.thread.shard.index() == 0 && now_ms - rebalanced_ms >= REBALANCE_MS {
                rebalanced_ms = now_ms;
                let may_migrate = self.thread.shared.services.settings().move_connections;
                self.thread.shared.engine.make_durable_on(threads.rebalance(now_ns, may_migrate));
            }
            if now_ms - keepalive_ms >= KEEPALIVE_MS {
                keepalive_ms = now_ms;
                serving.iter().for_each(|serving| serving.keep_bound_alive());
            }
            if is_notified || now_ms - swept_ms >= SWEEP_MS {
                swept_ms = now_ms;
                self.sweep(now_ms);
            }
            if self.thread.shared.services.is_stopping() {
                let timeout_ms = self.thread.shared.services.settings().shutdown_timeout.as_millis() as u64;
                if self.stop(now_ms, *stop_deadline_ms.get_or_insert(now_ms + timeout_ms)) {
                    break;
                }
            }
        }
        self.thread.shared.mark_drained(self.thread.shard);
    }

    async fn pass_fence(self: Rc<Self>, fence: u64) {
        for serving in self.serving() {
            serving.batcher.order_all().await;
            // An engine that has closed makes no more writes visible.
            let _ = serving.client.fence().await;
        }
        self.thread.shared.fences.pass(self.thread.shard, fence);
    }

    fn maintain_engine(&self, serving: &ServerThread, now_ms: u64) {
        let ServerThread { shared, client, executor, shard, batcher, .. } = serving;
        serving.tick(now_ms);
        // Links stay on their thread, so each thread of a leader may have forwarded commands.
        match self.node {
            Some(_) => batcher.write_budget.rebalance(shared.thread_count.into(), true),
            None => batcher
                .write_budget
                .rebalance(self.threads.serving().count(), self.threads.serving().any(|it| it == *shard)),
        }
        if shard.index() == 0 {
            shared.services.publish_expired(client, executor);
            shared.services.remove_expired_fields(client, executor);
            shared.services.ages.sample(now_ms / 1000, || client.view().ok().map(|view| view.version()));
            shared.tracking.tick(client, executor);
            if shared.group.is_some() {
                // A change of the settings reaches only the root group by itself.
                shared.services.configure_eviction(client);
            } else if let Some(root) = group_of(shared) {
                root.repair_catalogs(
                    executor,
                    |error| tracing::warn!(%error, "cannot compare the groups' named keyspaces after `cluster alone`"),
                );
            }
        }
    }

    /// Returns true when notified, or false after one tick.
    async fn tick(&self, notifier: &Notifier) -> bool {
        let notified = async {
            notifier.notified().await;
            true
        };
        let elapsed = async {
            self.thread.executor.sleep(TICK).await;
            false
        };
        future::or(notified, elapsed).await
    }

    /// Expires transactions, and closes connections that were killed, are idle too long or do not
    /// read their replies.
    fn sweep(&self, now_ms: u64) {
        let settings = self.thread.shared.services.settings();
        let idle_timeout_ms = u64::from(settings.timeout) * 1000;
        let limit = settings.client_output_buffer_limit;
        let listener_limit = settings.pubsub_output_limit;
        let stuck_ms = limit.soft_seconds * 1000;
        for connection in self.connections.borrow().values() {
            connection.transactions.expire();
            let idle_ms = now_ms.saturating_sub(connection.since_ms.get());
            let client = &connection.info;
            if client.has(ClientFlags::FORWARDED) && (client.is_subscriber() || !client.has(ClientFlags::BLOCKED)) {
                // Its node gets the progress of its watches, and learns which lock sessions it has lost.
                client.mailbox.wake();
            }
            let (reason, detail) = match connection.phase.get() {
                // The killer has already reported it.
                _ if client.is_killed() => {
                    connection.stream.shutdown();
                    continue;
                }
                _ if connection.exceeds_soft_limit(listener_limit, now_ms) => {
                    ("unread_messages", "it does not read its messages")
                }
                // It would notice only after its reply, which may be a whole export.
                Phase::Sending { bytes }
                    if (bytes > SHORT_REPLY_BYTES || idle_ms >= SWEEP_MS) && client.rights.is_user_deleted() =>
                {
                    ("user_changed", "its user was deleted")
                }
                Phase::Receiving if client.is_subscriber() => continue,
                Phase::Receiving if idle_timeout_ms > 0 && idle_ms > idle_timeout_ms => {
                    ("timeout", "it was idle for too long")
                }
                Phase::Sending { bytes } if limit.soft_bytes > 0 && bytes >= limit.soft_bytes && idle_ms > stuck_ms => {
                    ("unread_replies", "it does not read its replies")
                }
                _ => continue,
            };
            self.thread.shared.stats.count_disconnect(reason);
            let (address, id) = (&client.addr, client.id);
            if reason == "timeout" {
                tracing::debug!(client.address = %address, client_id = id, "disconnected a client: {detail}");
            } else {
                tracing::warn!(client.address = %address, client_id = id, "disconnected a client: {detail}");
            }
            connection.stream.shutdown();
            if client.has(ClientFlags::FORWARDED) {
                client.kill();
            }
        }
    }

    /// Advances the shutdown and returns whether all connections are closed. Connections that wait
    /// for a request are closed now. The others finish by themselves or are closed at the deadline.
    fn stop(&self, now_ms: u64, deadline_ms: u64) -> bool {
        for listener in self.listeners.borrow_mut().drain(..) {
            listener.close();
        }
        self.node.iter().for_each(|node| node.relay.stop_receiving());
        for connection in self.connections.borrow().values() {
            if now_ms >= deadline_ms {
                connection.stream.shutdown();
            } else if matches!(connection.phase.get(), Phase::Receiving | Phase::Blocked) {
                // The last reply may still be in flight.
                connection.stream.stop_receiving();
            }
            connection.info.mailbox.wake();
        }
        self.connections.borrow().is_empty()
    }
}

/// Formats an address as Redis clients expect it.
fn format_address(address: &Address) -> String {
    match address {
        Address::Tcp(address) => address.to_string(),
        Address::Unix(Some(path)) => format!("{}:0", path.display()),
        Address::Unix(None) => "?:0".to_owned(),
    }
}

const CANNOT_FORWARD_REPLY: &str = "-CLUSTERDOWN this node cannot forward commands yet: use the leader's console\r\n";
const MAX_CLIENTS_REPLY: &str = "-ERR max number of clients reached\r\n";

async fn reject(stream: Stream, reply: &str) {
    // The client is rejected whether or not it reads this.
    let _ = stream.send_all(reply.as_bytes().to_vec()).await;
    stream.shutdown();
}
