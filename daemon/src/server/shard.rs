//! The daemon's part of one shard's thread: its listeners, its connections, and the keeper that looks after them.
//!
//! Guards: a connection that was killed, is silent or does not take its replies ends soon, whatever its own task waits
//! for; after a stop each connection has the answers to all that was taken from it, if it takes them in time.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_cluster::bell::Bell;
use corering_engine::runtime::TaskClass;
use corering_engine::runtime::net::{Address, Bound, Listener, Stream};
use corering_engine::{Local, ShardId};
use futures_lite::future;

use super::connection;
use super::sockets::{PROTECTED, is_denied};
use super::threads::{Arrival, Threads};
use crate::connection::handle::{Connection, Phase};
use crate::connection::registry::{ClientFlags, ClientInfo};
use crate::connection::session::Carried;
use crate::connection::shared::Shared;
use crate::connection::thread::Thread;
use crate::connection::wire::Wire;

/// How often the keeper looks, unless it is called.
const TICK: Duration = Duration::from_millis(100);
/// How often it looks at every connection.
const SWEEP_MS: u64 = 1000;
/// How often the first one looks who is to serve connections.
const LOOK_MS: u64 = 200;
/// How often it keeps bound sessions alive.
const KEEP_MS: u64 = 300;
/// After an accept failed for want of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub struct ShardServer {
    pub thread: Rc<Thread>,
    threads: Arc<Threads>,
    connections: RefCell<HashMap<u64, Rc<Connection>>>,
    listeners: RefCell<Vec<Rc<Listener>>>,
}

impl ShardServer {
    pub fn new(shared: Arc<Shared>, threads: Arc<Threads>, local: Local) -> Rc<ShardServer> {
        Rc::new(ShardServer {
            thread: Rc::new(Thread::new(shared, local)),
            threads,
            connections: RefCell::default(),
            listeners: RefCell::default(),
        })
    }

    /// Accept connections from here on.
    pub fn listen(self: &Rc<Self>, bound: Vec<Bound>) -> io::Result<()> {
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
        while !self.thread.shared.hub.is_stopping() {
            match listener.accept().await {
                Ok(stream) => self.welcome(stream),
                Err(_) if self.thread.shared.hub.is_stopping() => return,
                Err(error) => {
                    let address = listener.local_address();
                    tracing::warn!(error.message = %error, server.address = %address, "a connection could not be accepted");
                    self.thread.executor.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn welcome(self: &Rc<Self>, stream: Stream) {
        let stats = self.thread.shared.stats.shard(self.thread.shard);
        if self.thread.shared.hub.is_stopping() {
            return;
        }
        let settings = self.thread.shared.hub.settings();
        if is_denied(stream.peer(), &settings, &self.thread.shared.accounts) && !self.is_node(stream.peer()) {
            self.thread.shared.stats.count_ended("protected_mode");
            tracing::warn!(client.address = %shown(stream.peer()), "a client of another host is turned away: there is no password (protected-mode)");
            self.thread
                .executor
                .spawn(TaskClass::Foreground, Box::pin(async move { turn_away(stream, PROTECTED).await }));
            return;
        }
        let max = settings.maxclients as usize;
        let (peer, local) = (shown(stream.peer()), shown(stream.local()));
        let is_unix = matches!(stream.local(), Address::Unix(_));
        // A client's end of a Unix socket has no name; Redis shows the socket's.
        let peer = if is_unix { local.clone() } else { peer };
        let Some(info) = self.thread.shared.registry.enter(
            self.thread.shard,
            peer,
            local,
            self.thread.shared.hub.monotonic_ms(),
            max,
        ) else {
            if let Some(stats) = stats {
                stats.rejected.add(1);
            }
            self.thread.shared.stats.count_ended("maxclients");
            tracing::warn!("a client is turned away: there are as many as maxclients allows");
            self.thread.executor.spawn(TaskClass::Foreground, Box::pin(async move { turn_away(stream, FULL).await }));
            return;
        };
        if let Some(stats) = stats {
            stats.connections.add(1);
        }
        info.set(ClientFlags::UNIX_SOCKET, is_unix);
        let tls = if is_unix { None } else { self.thread.shared.tls.load_full() };
        self.serve(info, Wire::new(stream, tls), None);
    }

    /// Whether another node of the cluster passes a client on. It has judged where that comes from.
    fn is_node(&self, peer: &Address) -> bool {
        let Address::Tcp(peer) = peer else { return false };
        self.thread.shared.cluster.as_ref().is_some_and(|cluster| cluster.has_address(peer.ip()))
    }

    /// A new connection, or one that another thread had.
    fn serve(self: &Rc<Self>, info: Arc<ClientInfo>, stream: Wire, state: Option<Carried>) {
        let connection = Rc::new(Connection::new(info, stream));
        self.connections.borrow_mut().insert(connection.info.id, Rc::clone(&connection));
        self.thread.together.set_connections(self.connections.borrow().len());
        let server = Rc::clone(self);
        self.thread.executor.spawn(
            TaskClass::Foreground,
            Box::pin(async move {
                let served = connection::serve(Rc::clone(&server), Rc::clone(&connection), state);
                let left = match server.thread.shared.stats.shard(server.thread.shard) {
                    Some(stats) => stats.commands_by_name.in_turns(served).await,
                    None => served.await,
                };
                server.connections.borrow_mut().remove(&connection.info.id);
                server.thread.together.set_connections(server.connections.borrow().len());
                let info = Arc::clone(&connection.info);
                if let Some((to, state)) = left
                    && let Some(stream) = Rc::into_inner(connection).and_then(|connection| connection.stream.part())
                {
                    if let Some(stats) = server.thread.shared.stats.shard(server.thread.shard) {
                        stats.moved.add(1);
                    }
                    return server.threads.send(to, Arrival { stream, info, state });
                }
                server.thread.shared.registry.leave(&info);
                if server.thread.shared.hub.is_stopping() {
                    server.thread.shared.registry.ring(server.thread.shard);
                }
            }),
        );
    }

    /// Take in what other threads send, until the server stops.
    async fn take_in(self: Rc<Self>) {
        let Some(net) = self.thread.executor.net() else { return };
        loop {
            let arrivals = self.threads.arrivals(self.thread.shard).await;
            if self.thread.shared.hub.is_stopping() {
                return arrivals.iter().for_each(|arrival| self.thread.shared.registry.leave(&arrival.info));
            }
            for Arrival { stream, info, state } in arrivals {
                self.serve(info, stream.on(&net), Some(state));
            }
        }
    }

    /// Whether connections of this thread are to go to another.
    pub fn gives(&self) -> bool {
        self.threads.gives(self.thread.shard) && !self.thread.shared.hub.is_stopping()
    }

    /// Where one that can leave goes.
    pub fn leave(&self) -> Option<ShardId> {
        self.threads.leave(self.thread.shard)
    }

    pub fn count_active(&self, connection: &Connection) {
        connection.active.set(self.threads.count_active(self.thread.shard, connection.active.get()));
    }

    /// Look after the connections until the server has stopped and none is left.
    pub async fn keep(self: Rc<Self>) {
        let Some(bell) = self.thread.shared.registry.bell(self.thread.shard) else { return };
        self.thread.executor.spawn(TaskClass::Foreground, Box::pin(Rc::clone(&self).take_in()));
        let (mut swept_ms, mut kept_ms, mut looked_ms) = (0, 0, 0);
        let mut stop_by_ms = None;
        loop {
            let called = self.tick(bell).await;
            let now_ns = self.thread.shared.hub.monotonic_ns();
            let now_ms = now_ns / 1_000_000;
            self.thread.tick(now_ms);
            self.thread.shared.beat(self.thread.shard, now_ms);
            let threads = &self.threads;
            threads.tell(self.thread.shard, now_ns, self.thread.executor.usage());
            self.thread
                .together
                .room
                .share(threads.serving().count(), threads.serving().any(|shard| shard == self.thread.shard));
            if self.thread.shard.index() == 0 {
                let (hub, client) = (&self.thread.shared.hub, &self.thread.client);
                hub.tell_expired(client, &self.thread.executor);
                hub.remove_expired_fields(client, &self.thread.executor);
                hub.ages.note(now_ms / 1000, || client.view().ok().map(|view| view.version()));
                self.thread.shared.tracking.tick(client, &self.thread.executor);
                if now_ms - looked_ms >= LOOK_MS {
                    looked_ms = now_ms;
                    let moves = self.thread.shared.hub.settings().move_connections;
                    self.thread.shared.engine.make_durable_on(threads.look(now_ns, moves));
                }
            }
            if now_ms - kept_ms >= KEEP_MS {
                kept_ms = now_ms;
                self.thread.keep_bound_alive();
            }
            if called || now_ms - swept_ms >= SWEEP_MS {
                swept_ms = now_ms;
                self.sweep(now_ms);
            }
            if self.thread.shared.hub.is_stopping() {
                let timeout_ms = self.thread.shared.hub.settings().shutdown_timeout.as_millis() as u64;
                if self.stop(now_ms, *stop_by_ms.get_or_insert(now_ms + timeout_ms)) {
                    break;
                }
            }
        }
        self.thread.shared.drained(self.thread.shard);
    }

    /// True if the bell was rung, false once a tick has passed.
    async fn tick(&self, bell: &Bell) -> bool {
        let rung = async {
            bell.heard().await;
            true
        };
        let passed = async {
            self.thread.executor.sleep(TICK).await;
            false
        };
        future::or(rung, passed).await
    }

    /// End transactions whose time is over, and connections that were killed, are silent for too long, or do not take their replies.
    fn sweep(&self, now_ms: u64) {
        let settings = self.thread.shared.hub.settings();
        let silent_ms = u64::from(settings.timeout) * 1000;
        let limit = settings.client_output_buffer_limit;
        let listener_limit = settings.listener_output_limit;
        let stuck_ms = limit.soft_seconds * 1000;
        for connection in self.connections.borrow().values() {
            connection.transactions.expire();
            let idle_ms = now_ms.saturating_sub(connection.since_ms.get());
            let client = &connection.info;
            let (reason, why) = match connection.phase.get() {
                // Who killed it has told.
                _ if client.is_killed() => {
                    connection.stream.shutdown();
                    continue;
                }
                _ if connection.is_overfull(listener_limit, now_ms) => {
                    ("unread_messages", "it does not take its messages")
                }
                Phase::Receiving if client.listens() => continue,
                Phase::Receiving if silent_ms > 0 && idle_ms > silent_ms => ("timeout", "it was silent for too long"),
                Phase::Sending { bytes } if limit.soft_bytes > 0 && bytes >= limit.soft_bytes && idle_ms > stuck_ms => {
                    ("unread_replies", "it does not take its replies")
                }
                _ => continue,
            };
            self.thread.shared.stats.count_ended(reason);
            let (address, id) = (&client.addr, client.id);
            if reason == "timeout" {
                tracing::debug!(client.address = %address, client_id = id, "a client is cut off: {why}");
            } else {
                tracing::warn!(client.address = %address, client_id = id, "a client is cut off: {why}");
            }
            connection.stream.shutdown();
        }
    }

    /// Whether all connections have ended. Those that wait for a request are ended; the others end by themselves, or
    /// are when the time is up.
    fn stop(&self, now_ms: u64, by_ms: u64) -> bool {
        for listener in self.listeners.borrow_mut().drain(..) {
            listener.close();
        }
        for connection in self.connections.borrow().values() {
            if now_ms >= by_ms {
                connection.stream.shutdown();
            } else if matches!(connection.phase.get(), Phase::Receiving | Phase::Blocked) {
                // What was sent last may still be on its way.
                connection.stream.stop_receiving();
            }
            connection.info.mailbox.ring();
        }
        self.connections.borrow().is_empty()
    }
}

/// An address as Redis's clients expect it.
fn shown(address: &Address) -> String {
    match address {
        Address::Tcp(address) => address.to_string(),
        Address::Unix(Some(path)) => format!("{}:0", path.display()),
        Address::Unix(None) => "?:0".to_owned(),
    }
}

const FULL: &str = "-ERR max number of clients reached\r\n";

async fn turn_away(stream: Stream, why: &str) {
    // Whether it reads this or not, it is turned away.
    let _ = stream.send_all(why.as_bytes().to_vec()).await;
    stream.shutdown();
}
