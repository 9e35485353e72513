//! The relay: a follower's TCP proxy, which forwards each client connection to the leader's client
//! port. It is used only while the cluster has a node of release 0.1.0, which accepts no forwarded
//! commands. A server that waits for `corering cluster start` uses its thread to reply to that.
//!
//! Guards: a connection belongs to one leader. It is closed when the leader changes, and the client
//! finds the new leader by reconnecting. Without a leader, a client waits for three failover
//! timeouts before it gets an error. Replies that have reached this node are delivered. No client
//! is relayed to a leader that requires less of it than this node does
//! (`corering_cluster::access`).
//! Does not relay: the Unix socket and `corering cluster`, which `admin_session.rs` serves.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use corering_cluster::node::{Node, Upstream};
use corering_cluster::status::Cluster as _;
use corering_engine::runtime::host::Machine;
use corering_engine::runtime::net::{Address, BoundSocket, Listener, Net, Stream};
use corering_engine::runtime::{Executor, ShardThread, TaskClass};
use corering_exec::exit;
use corering_exec::exit::Failure;
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_channel::oneshot;
use futures_lite::{StreamExt as _, future};

use super::admin::{AdminService, Caller, no_leader, unprotected_leader};
use super::admin_session::{AdminSessions, TLS_HANDSHAKE, is_admin_client};
use super::sockets::PROTECTED;
use crate::connection::transport::Transport;

/// A client that sends nothing for this long is not `corering cluster`.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a refused TLS client may take for its handshake and its first request.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// How often the relay checks for a leader or a leader change.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const MAX_CLIENTS_REPLY: &str = "-ERR max number of clients reached\r\n";

enum RelayCommand {
    /// Relay the clients of these sockets, and acknowledge once accepting has started.
    Listen(Vec<BoundSocket>, mpsc::Sender<()>),
    /// Stop accepting clients and requests, and acknowledge once the relayed requests have their
    /// replies.
    Finish(mpsc::Sender<()>),
}

/// The handle of the relay thread.
pub struct Relay {
    commands: UnboundedSender<RelayCommand>,
    thread: Box<dyn ShardThread>,
}

pub struct RelayWorker {
    sessions: AdminSessions,
    executor: Rc<dyn Executor>,
    net: Net,
    next_id: Cell<u64>,
    connections: RefCell<HashMap<u64, Rc<RelayedConnection>>>,
    /// Connections that this node serves itself.
    admin_connections: RefCell<HashMap<u64, Rc<Transport>>>,
    /// The number of admitted clients, including those that wait for a leader.
    clients: Cell<usize>,
    /// Resolves when the latest connection attempt has finished.
    last_attempt: Cell<Option<oneshot::Receiver<()>>>,
    is_finishing: Cell<bool>,
    is_watching: Cell<bool>,
}

/// A client connection and its upstream connection to the leader.
struct RelayedConnection {
    client: Stream,
    server: Stream,
    leader: u16,
}

impl Relay {
    pub fn start(admin: AdminService) -> Result<Relay, Failure> {
        let (commands, command_receiver) = unbounded();
        let machine = Machine::new(&admin.access.get().settings.dir, false)?;
        let thread = machine.start_thread("corering-relay", move |executor| {
            Box::pin(async move {
                if let Some(worker) = RelayWorker::new(admin, executor) {
                    worker.run(command_receiver).await;
                }
            })
        })?;
        thread.started()?;
        Ok(Relay { commands, thread })
    }

    /// Returns once the relay accepts clients.
    pub fn listen(&self, bound: Vec<BoundSocket>) -> Result<(), Failure> {
        let (sender, receiver) = mpsc::channel();
        let ended = |_| Failure::new(exit::UNSUPPORTED, "the relay thread has exited");
        self.commands.unbounded_send(RelayCommand::Listen(bound, sender)).map_err(|_| ended(mpsc::RecvError))?;
        receiver.recv().map_err(ended)
    }

    /// Waits for the replies to the relayed requests, for at most `timeout`. Called before the
    /// process exits.
    pub fn finish(&self, timeout: Duration) {
        let (sender, receiver) = mpsc::channel();
        if self.commands.unbounded_send(RelayCommand::Finish(sender)).is_ok() {
            let _ = receiver.recv_timeout(timeout);
        }
    }

    /// Stops the thread and closes all its sockets.
    pub fn stop(self) {
        drop(self.commands);
        self.thread.join();
    }
}

impl RelayWorker {
    /// Returns `None` if the thread has no network.
    pub fn new(admin: AdminService, executor: Rc<dyn Executor>) -> Option<Rc<RelayWorker>> {
        Some(Rc::new(RelayWorker {
            sessions: AdminSessions::new(admin),
            admin_connections: RefCell::default(),
            clients: Cell::new(0),
            net: executor.net()?,
            executor,
            next_id: Cell::new(0),
            connections: RefCell::default(),
            last_attempt: Cell::new(None),
            is_finishing: Cell::new(false),
            is_watching: Cell::new(false),
        }))
    }

    fn leader(&self) -> Option<Upstream> {
        self.sessions.admin.node.as_ref()?.leader()
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.executor.spawn(TaskClass::Foreground, Box::pin(task));
    }

    async fn run(self: Rc<Self>, mut commands: UnboundedReceiver<RelayCommand>) {
        let mut listeners: Vec<Rc<Listener>> = Vec::new();
        while let Some(command) = commands.next().await {
            listeners.drain(..).for_each(|listener| listener.close());
            match command {
                RelayCommand::Listen(bound, sender) => {
                    for bound in bound {
                        let listener = Rc::new(self.net.listener(bound));
                        listeners.push(Rc::clone(&listener));
                        self.spawn(Rc::clone(&self).accept_all(listener));
                    }
                    let _ = sender.send(());
                }
                RelayCommand::Finish(sender) => {
                    self.stop_receiving();
                    while !self.connections.borrow().is_empty() || !self.admin_connections.borrow().is_empty() {
                        self.executor.sleep(POLL_INTERVAL).await;
                    }
                    let _ = sender.send(());
                }
            }
        }
    }

    /// Accepts no more requests.
    pub fn stop_receiving(&self) {
        self.is_finishing.set(true);
        self.connections.borrow().values().for_each(|relayed| relayed.client.stop_receiving());
        self.admin_connections.borrow().values().for_each(|transport| transport.stop_receiving());
    }

    /// While there are clients, closes the connections to former leaders, which may be hung, and to
    /// a leader that has lowered its protection.
    async fn close_stale_connections(self: Rc<Self>) {
        while self.clients.get() > 0 {
            self.executor.sleep(POLL_INTERVAL).await;
            let Some(Upstream { number, shortfall, .. }) = self.leader() else { continue };
            for relayed in
                self.connections.borrow().values().filter(|relayed| relayed.leader != number || shortfall.is_some())
            {
                // The client's end is closed later, after the replies that have already arrived.
                relayed.server.shutdown();
            }
        }
        self.is_watching.set(false);
    }

    async fn accept_all(self: Rc<Self>, listener: Rc<Listener>) {
        loop {
            match listener.accept().await {
                Ok(client) => self.spawn(Rc::clone(&self).admit(client)),
                // The listener was closed.
                Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => return,
                Err(error) => {
                    tracing::warn!(error.message = %error, "cannot accept a connection");
                    self.executor.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    pub async fn admit(self: Rc<Self>, client: Stream) {
        let (admin, access) = (&self.sessions.admin, self.sessions.admin.access.get());
        let is_remote = |ip: std::net::IpAddr| {
            !ip.to_canonical().is_loopback() && !admin.node.as_ref().is_some_and(|node| node.has_address(ip))
        };
        if access.protection().is_local_only() && matches!(client.peer(), Address::Tcp(peer) if is_remote(peer.ip())) {
            return reject(client, PROTECTED.to_owned()).await;
        }
        if self.clients.get() >= access.settings.maxclients as usize
            || !super::descriptors::admit_client(self.clients.get())
        {
            return reject(client, MAX_CLIENTS_REPLY.to_owned()).await;
        }
        self.clients.update(|clients| clients + 1);
        if !self.is_watching.replace(true) {
            self.spawn(Rc::clone(&self).close_stale_connections());
        }
        match (&admin.node, client.peer()) {
            (_, Address::Unix(_)) | (None, _) => self.serve_admin(client, Vec::new()).await,
            (Some(node), Address::Tcp(_)) => {
                let received = async { client.recv(Vec::new()).await.1 };
                let first = future::or(received, async {
                    self.executor.sleep(FIRST_BYTES_TIMEOUT).await;
                    Vec::new()
                });
                let first = first.await;
                // A leader of an older release accepts these commands only on its client port.
                let is_legacy = || node.leader().is_some_and(|leader| leader.is_legacy && leader.shortfall.is_none());
                if is_admin_client(&first) && !is_legacy() {
                    self.serve_admin(client, first).await;
                } else {
                    self.relay(node, client, first).await;
                }
            }
        }
        self.clients.update(|clients| clients - 1);
    }

    /// `first` holds the bytes that were already received.
    async fn serve_admin(&self, client: Stream, first: Vec<u8>) {
        let (is_unix, peer) = (matches!(client.peer(), Address::Unix(_)), client.peer().to_string());
        let caller = Caller { is_unix, local_address: client.local().to_string(), ..Caller::default() };
        client.put_back(first);
        let transport = Rc::new(Transport::new(client, self.sessions.admin.access.get().tls.filter(|_| !is_unix)));
        let id = self.next_id.replace(self.next_id.get() + 1);
        self.admin_connections.borrow_mut().insert(id, Rc::clone(&transport));
        self.sessions.serve(&transport, caller, &peer).await;
        self.admin_connections.borrow_mut().remove(&id);
    }

    async fn relay(&self, node: &Arc<Node>, client: Stream, first: Vec<u8>) {
        let (leader, server) = match self.connect_to_leader(node).await {
            Ok(connected) => connected,
            Err(reason) => return self.refuse(client, first, &reason).await,
        };
        if self.is_finishing.get() {
            return client.shutdown();
        }
        let id = self.next_id.replace(self.next_id.get() + 1);
        let relayed_from = server.local().to_string();
        node.relayed.lock().insert(relayed_from.clone());
        client.put_back(first);
        let relayed = Rc::new(RelayedConnection { client, server, leader });
        self.connections.borrow_mut().insert(id, Rc::clone(&relayed));
        let upstream = async {
            pump(&relayed.client, &relayed.server).await;
            // Half-close, so that the replies to the requests already sent still arrive.
            let _ = relayed.server.finish();
        };
        let downstream = async {
            pump(&relayed.server, &relayed.client).await;
            relayed.client.shutdown();
        };
        future::zip(upstream, downstream).await;
        node.relayed.lock().remove(&relayed_from);
        relayed.server.shutdown();
        self.connections.borrow_mut().remove(&id);
    }

    /// Sends an error in place of the leader. A TLS client first gets its handshake, because it
    /// would report a plain reply as a protocol error.
    async fn refuse(&self, client: Stream, first: Vec<u8>, reason: &str) {
        let reply = format!("-{reason}\r\n");
        let tls = self.sessions.admin.access.get().tls;
        if tls.is_none() || first.first() != Some(&TLS_HANDSHAKE) {
            return reject(client, reply).await;
        }
        client.put_back(first);
        let transport = Transport::new(client, tls);
        let answer = async {
            if matches!(transport.recv(Vec::new()).await.0, Ok(1..)) {
                // The client is refused whether or not it reads this.
                let _ = transport.send_all(reply.into_bytes()).await;
                transport.send_close_notify().await;
            }
        };
        future::or(answer, self.executor.sleep(REFUSAL_TIMEOUT)).await;
        transport.shutdown();
    }

    /// Connects to the leader, and waits for one if necessary.
    async fn connect_to_leader(&self, node: &Arc<Node>) -> Result<(u16, Stream), String> {
        let deadline = Instant::now() + self.sessions.admin.leader_wait();
        loop {
            if let Some(Upstream { number, shortfall: Some(shortfall), .. }) = node.leader() {
                return Err(unprotected_leader(number, shortfall));
            }
            if let Some(connected) = self.try_connect(node).await {
                return Ok(connected);
            }
            if Instant::now() > deadline {
                return Err(no_leader(node));
            }
            self.executor.sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes one attempt to connect to the leader. Attempts run one at a time, and one to a dead
    /// node takes [`CONNECT_TIMEOUT`]. So an attempt looks up the leader only when its turn comes,
    /// and is cancelled when that node loses leadership.
    async fn try_connect(&self, node: &Arc<Node>) -> Option<(u16, Stream)> {
        let (_turn, ended) = oneshot::channel();
        if let Some(previous) = self.last_attempt.replace(Some(ended)) {
            let _ = previous.await;
        }
        let Upstream { number, info, .. } = node.leader().filter(|leader| leader.shortfall.is_none())?;
        let node = Arc::clone(node);
        let is_still_leader = move || node.leader().is_some_and(|leader| leader.number == number);
        Some((
            number,
            self.net.connect(&*self.executor, info.client_address, CONNECT_TIMEOUT, is_still_leader).await.ok()?,
        ))
    }
}

async fn reject(client: Stream, reply: String) {
    // The client is rejected whether or not it reads this.
    let _ = client.send_all(reply.into_bytes()).await;
    client.shutdown();
}

/// Copies bytes from one stream to the other until either is closed.
async fn pump(from: &Stream, to: &Stream) {
    let mut buffer = Vec::new();
    loop {
        let (received, filled) = from.recv(buffer).await;
        if !matches!(received, Ok(1..)) {
            return;
        }
        match to.send_all(filled).await {
            Ok(sent) => buffer = sent,
            Err(_) => return,
        }
        buffer.clear();
    }
}
