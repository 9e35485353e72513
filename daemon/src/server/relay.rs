//! The relay: a follower's TCP proxy, which forwards each client connection to the leader's client
//! port.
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
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use corering_cluster::node::{Node, Upstream};
use corering_cluster::status::Cluster as _;
use corering_engine::runtime::host::Machine;
use corering_engine::runtime::net::{Address, Bound, Listener, Net, Stream};
use corering_engine::runtime::{Executor, ShardThread, TaskClass};
use corering_exec::exit;
use corering_exec::exit::Failure;
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_channel::oneshot;
use futures_lite::{StreamExt as _, future};

use super::admin::{Admin, Caller, NO_LEADER, unprotected_leader};
use super::admin_session::{Sessions, is_admin_client};
use super::sockets::PROTECTED;
use crate::connection::wire::Wire;

/// A client that sends nothing for this long is not `corering cluster`.
const FIRST_BYTES: Duration = Duration::from_secs(2);
const CONNECT: Duration = Duration::from_millis(300);
/// How often the relay checks for a leader or a leader change.
const LOOK: Duration = Duration::from_millis(10);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const FULL: &str = "-ERR max number of clients reached\r\n";

enum Order {
    /// Relay the clients of these sockets, and acknowledge once accepting has started.
    Listen(Vec<Bound>, mpsc::Sender<()>),
    /// Stop accepting clients. Existing connections continue.
    Pause,
    /// Stop accepting clients and requests, and acknowledge once the relayed requests have their
    /// replies.
    Finish(mpsc::Sender<()>),
}

/// The handle of the relay thread.
pub struct Relay {
    orders: UnboundedSender<Order>,
    is_listening: AtomicBool,
    thread: Box<dyn ShardThread>,
}

struct Passer {
    sessions: Sessions,
    executor: Rc<dyn Executor>,
    net: Net,
    next: Cell<u64>,
    connections: RefCell<HashMap<u64, Rc<Passed>>>,
    /// Connections that this node serves itself.
    answered: RefCell<HashMap<u64, Rc<Wire>>>,
    /// The number of admitted clients, including those that wait for a leader.
    clients: Cell<usize>,
    /// Resolves when the latest connection attempt has finished.
    last_attempt: Cell<Option<oneshot::Receiver<()>>>,
    is_finishing: Cell<bool>,
}

/// A client connection and its upstream connection to the leader.
struct Passed {
    client: Stream,
    server: Stream,
    leader: u16,
}

impl Relay {
    pub fn start(admin: Admin) -> Result<Relay, Failure> {
        let (orders, given) = unbounded();
        let machine = Machine::new(&admin.access.get().settings.dir, false)?;
        let thread = machine.start_thread("corering-relay", move |executor| {
            Box::pin(async move {
                let Some(net) = executor.net() else { return };
                let passer = Passer {
                    sessions: Sessions::new(admin),
                    answered: RefCell::default(),
                    clients: Cell::new(0),
                    executor,
                    net,
                    next: Cell::new(0),
                    connections: RefCell::default(),
                    last_attempt: Cell::new(None),
                    is_finishing: Cell::new(false),
                };
                Rc::new(passer).obey(given).await;
            })
        })?;
        thread.started()?;
        Ok(Relay { orders, is_listening: AtomicBool::new(false), thread })
    }

    /// Returns once the relay accepts clients.
    pub fn listen(&self, bound: Vec<Bound>) -> Result<(), Failure> {
        let (tell, told) = mpsc::channel();
        let ended = |_| Failure::new(exit::UNSUPPORTED, "the relay thread has exited");
        self.orders.unbounded_send(Order::Listen(bound, tell)).map_err(|_| ended(mpsc::RecvError))?;
        self.is_listening.store(true, Ordering::SeqCst);
        told.recv().map_err(ended)
    }

    pub fn is_listening(&self) -> bool {
        self.is_listening.load(Ordering::SeqCst)
    }

    pub fn pause(&self) {
        self.is_listening.store(false, Ordering::SeqCst);
        // If the thread has exited, it is not listening anyway.
        let _ = self.orders.unbounded_send(Order::Pause);
    }

    /// Waits for the replies to the relayed requests, for at most `timeout`. Called before the
    /// process exits.
    pub fn finish(&self, patience: Duration) {
        let (tell, told) = mpsc::channel();
        if self.orders.unbounded_send(Order::Finish(tell)).is_ok() {
            let _ = told.recv_timeout(patience);
        }
    }

    /// Stops the thread and closes all its sockets.
    pub fn end(self) {
        drop(self.orders);
        self.thread.join();
    }
}

impl Passer {
    fn leader(&self) -> Option<Upstream> {
        self.sessions.admin.node.as_ref()?.leader()
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.executor.spawn(TaskClass::Foreground, Box::pin(task));
    }

    async fn obey(self: Rc<Self>, mut orders: UnboundedReceiver<Order>) {
        let watching = Rc::clone(&self);
        self.spawn(async move {
            loop {
                watching.executor.sleep(LOOK).await;
                watching.cut_those_of_others();
            }
        });
        let mut listeners: Vec<Rc<Listener>> = Vec::new();
        while let Some(order) = orders.next().await {
            listeners.drain(..).for_each(|listener| listener.close());
            match order {
                Order::Listen(bound, tell) => {
                    for bound in bound {
                        let listener = Rc::new(self.net.listener(bound));
                        listeners.push(Rc::clone(&listener));
                        self.spawn(Rc::clone(&self).accept_all(listener));
                    }
                    let _ = tell.send(());
                }
                Order::Pause => {}
                Order::Finish(tell) => {
                    self.is_finishing.set(true);
                    self.connections.borrow().values().for_each(|passed| passed.client.stop_receiving());
                    self.answered.borrow().values().for_each(|wire| wire.stop_receiving());
                    while !self.connections.borrow().is_empty() || !self.answered.borrow().is_empty() {
                        self.executor.sleep(LOOK).await;
                    }
                    let _ = tell.send(());
                }
            }
        }
    }

    /// Closes the connections to former leaders, which may be hung, and to a leader that has
    /// lowered its protection.
    fn cut_those_of_others(&self) {
        if self.connections.borrow().is_empty() {
            return;
        }
        let Some(Upstream { number, shortfall, .. }) = self.leader() else { return };
        for passed in self.connections.borrow().values().filter(|passed| passed.leader != number || shortfall.is_some())
        {
            // The client's end is closed later, after the replies that have already arrived.
            passed.server.shutdown();
        }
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

    async fn admit(self: Rc<Self>, client: Stream) {
        let (admin, access) = (&self.sessions.admin, self.sessions.admin.access.get());
        let is_remote = |ip: std::net::IpAddr| {
            !ip.to_canonical().is_loopback() && !admin.node.as_ref().is_some_and(|node| node.has_address(ip))
        };
        if access.protection().is_local_only() && matches!(client.peer(), Address::Tcp(peer) if is_remote(peer.ip())) {
            return turn_away(client, PROTECTED.to_owned()).await;
        }
        if self.clients.get() >= access.settings.maxclients as usize {
            return turn_away(client, FULL.to_owned()).await;
        }
        self.clients.update(|clients| clients + 1);
        match (&admin.node, client.peer()) {
            (_, Address::Unix(_)) | (None, _) => self.answer(client, Vec::new()).await,
            (Some(node), Address::Tcp(_)) => {
                let received = async { client.recv(Vec::new()).await.1 };
                let first = future::or(received, async {
                    self.executor.sleep(FIRST_BYTES).await;
                    Vec::new()
                });
                let first = first.await;
                // A leader of an older release accepts these commands only on its client port.
                let is_legacy = || node.leader().is_some_and(|leader| leader.is_legacy && leader.shortfall.is_none());
                if is_admin_client(&first) && !is_legacy() {
                    self.answer(client, first).await;
                } else {
                    self.pass(node, client, first).await;
                }
            }
        }
        self.clients.update(|clients| clients - 1);
    }

    /// `first` holds the bytes that were already received.
    async fn answer(&self, client: Stream, first: Vec<u8>) {
        let (is_unix, peer) = (matches!(client.peer(), Address::Unix(_)), client.peer().to_string());
        let caller = Caller { is_unix, local_address: client.local().to_string(), ..Caller::default() };
        client.put_back(first);
        let wire = Rc::new(Wire::new(client, self.sessions.admin.access.get().tls.filter(|_| !is_unix)));
        let id = self.next.replace(self.next.get() + 1);
        self.answered.borrow_mut().insert(id, Rc::clone(&wire));
        self.sessions.serve(&wire, caller, &peer).await;
        self.answered.borrow_mut().remove(&id);
    }

    async fn pass(&self, node: &Arc<Node>, client: Stream, first: Vec<u8>) {
        let (leader, server) = match self.reach(node).await {
            Ok(reached) => reached,
            Err(why) => return turn_away(client, format!("-{why}\r\n")).await,
        };
        if self.is_finishing.get() {
            return client.shutdown();
        }
        let id = self.next.replace(self.next.get() + 1);
        let relayed_from = server.local().to_string();
        node.relayed.lock().insert(relayed_from.clone());
        client.put_back(first);
        let passed = Rc::new(Passed { client, server, leader });
        self.connections.borrow_mut().insert(id, Rc::clone(&passed));
        let there = async {
            copy(&passed.client, &passed.server).await;
            // Half-close, so that the replies to the requests already sent still arrive.
            let _ = passed.server.finish();
        };
        let back = async {
            copy(&passed.server, &passed.client).await;
            passed.client.shutdown();
        };
        future::zip(there, back).await;
        node.relayed.lock().remove(&relayed_from);
        passed.server.shutdown();
        self.connections.borrow_mut().remove(&id);
    }

    /// Connects to the leader, and waits for one if necessary.
    async fn reach(&self, node: &Arc<Node>) -> Result<(u16, Stream), String> {
        let until = Instant::now() + self.sessions.admin.leader_wait();
        loop {
            if let Some(Upstream { number, shortfall: Some(shortfall), .. }) = node.leader() {
                return Err(unprotected_leader(number, shortfall));
            }
            if let Some(reached) = self.attempt(node).await {
                return Ok(reached);
            }
            if Instant::now() > until {
                return Err(NO_LEADER.to_owned());
            }
            self.executor.sleep(LOOK).await;
        }
    }

    /// Makes one attempt to connect to the leader. Attempts run one at a time, and one to a dead
    /// node takes [`CONNECT_TIMEOUT`]. So an attempt looks up the leader only when its turn comes,
    /// and is cancelled when that node loses leadership.
    async fn attempt(&self, node: &Arc<Node>) -> Option<(u16, Stream)> {
        let (_turn, ended) = oneshot::channel();
        if let Some(before) = self.last_attempt.replace(Some(ended)) {
            let _ = before.await;
        }
        let Upstream { number, about, .. } = node.leader().filter(|leader| leader.shortfall.is_none())?;
        let node = Arc::clone(node);
        let still_leads = move || node.leader().is_some_and(|leader| leader.number == number);
        Some((number, self.net.connect(&*self.executor, about.clients, CONNECT, still_leads).await.ok()?))
    }
}

async fn turn_away(client: Stream, reply: String) {
    // The client is rejected whether or not it reads this.
    let _ = client.send_all(reply.into_bytes()).await;
    client.shutdown();
}

/// Copies bytes from one stream to the other until either is closed.
async fn copy(from: &Stream, to: &Stream) {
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
