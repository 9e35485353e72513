//! Passes clients on while another node leads: the bytes of each connection go to the leader's port for clients, and back.
//!
//! Guards: a connection is with one leader. When another node leads, it ends, and the client finds the new leader by connecting again.
//! While no node leads, a client waits for three fail-overs before it is told. Answers that have reached this node are delivered.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use corering_engine::runtime::host::Machine;
use corering_engine::runtime::net::{Bound, Listener, Net, Stream};
use corering_engine::runtime::{Executor, ShardThread, TaskClass};
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_channel::oneshot;
use futures_lite::{StreamExt as _, future};

use super::sockets::{PROTECTED, is_denied};
use crate::acl::Accounts;
use crate::cluster::node::Node;
use crate::config::Settings;
use crate::exit::{self, Failure};

const PATIENCE_MIN: Duration = Duration::from_secs(2);
const CONNECT: Duration = Duration::from_millis(300);
/// How often it is looked for a leader, and whether it is the same.
const LOOK: Duration = Duration::from_millis(10);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const DOWN: &str = "-CLUSTERDOWN no node leads: a majority of the nodes that vote is needed\r\n";
const FULL: &str = "-ERR max number of clients reached\r\n";

enum Order {
    /// Pass on who comes here, and say when that has begun.
    Listen(Vec<Bound>, mpsc::Sender<()>),
    /// Take nobody in any more. Connections that are there go on.
    Pause,
    /// Take no more clients or requests, and say when the requests that were passed on are answered.
    Finish(mpsc::Sender<()>),
}

/// The thread that passes clients on, as long as the process lives.
pub struct Relay {
    orders: UnboundedSender<Order>,
    _thread: Box<dyn ShardThread>,
}

struct Passer {
    node: Arc<Node>,
    settings: Settings,
    accounts: Accounts,
    executor: Rc<dyn Executor>,
    net: Net,
    next: Cell<u64>,
    connections: RefCell<HashMap<u64, Rc<Passed>>>,
    /// Ready when the latest attempt to connect has ended.
    last_attempt: Cell<Option<oneshot::Receiver<()>>>,
    is_finishing: Cell<bool>,
}

/// A connection, and the node that answers it.
struct Passed {
    client: Stream,
    server: Stream,
    leader: u16,
}

impl Relay {
    pub fn start(node: &Arc<Node>, settings: &Settings, accounts: Accounts) -> Result<Relay, Failure> {
        let (orders, given) = unbounded();
        let (node, settings) = (Arc::clone(node), settings.clone());
        let machine = Machine::new(&settings.dir, false)?;
        let thread = machine.start_thread("corering-relay", move |executor| {
            Box::pin(async move {
                let Some(net) = executor.net() else { return };
                let passer = Passer {
                    node,
                    settings,
                    accounts,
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
        Ok(Relay { orders, _thread: thread })
    }

    /// Returns once clients are taken in.
    pub fn listen(&self, bound: Vec<Bound>) -> Result<(), Failure> {
        let (tell, told) = mpsc::channel();
        let ended = |_| Failure::new(exit::UNSUPPORTED, "the thread that passes clients on has ended");
        self.orders.unbounded_send(Order::Listen(bound, tell)).map_err(|_| ended(mpsc::RecvError))?;
        told.recv().map_err(ended)
    }

    pub fn pause(&self) {
        // A thread that has ended listens no more.
        let _ = self.orders.unbounded_send(Order::Pause);
    }

    /// Before the process ends: waits until the requests that were passed on are answered, for `patience` at most.
    pub fn finish(&self, patience: Duration) {
        let (tell, told) = mpsc::channel();
        if self.orders.unbounded_send(Order::Finish(tell)).is_ok() {
            let _ = told.recv_timeout(patience);
        }
    }
}

impl Passer {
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
                    while !self.connections.borrow().is_empty() {
                        self.executor.sleep(LOOK).await;
                    }
                    let _ = tell.send(());
                }
            }
        }
    }

    /// End the connections to nodes that lead no more: these may stand still.
    fn cut_those_of_others(&self) {
        if self.connections.borrow().is_empty() {
            return;
        }
        let Some((leader, _)) = self.node.leader() else { return };
        for passed in self.connections.borrow().values().filter(|passed| passed.leader != leader) {
            // The client's end follows, behind the answers that have arrived.
            passed.server.shutdown();
        }
    }

    async fn accept_all(self: Rc<Self>, listener: Rc<Listener>) {
        loop {
            match listener.accept().await {
                Ok(client) => self.spawn(Rc::clone(&self).pass(client)),
                // It was closed.
                Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => return,
                Err(error) => {
                    tracing::warn!(error.message = %error, "a connection could not be accepted");
                    self.executor.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn pass(self: Rc<Self>, client: Stream) {
        let refusal = if is_denied(client.peer(), &self.settings, &self.accounts) {
            Some(PROTECTED)
        } else if self.connections.borrow().len() >= self.settings.maxclients as usize {
            Some(FULL)
        } else {
            None
        };
        let reached = if refusal.is_none() { self.reach().await } else { None };
        let Some((leader, server)) = reached else {
            // Whether it reads this or not, it is turned away.
            let _ = client.send_all(refusal.unwrap_or(DOWN).as_bytes().to_vec()).await;
            client.shutdown();
            return;
        };
        if self.is_finishing.get() {
            return client.shutdown();
        }
        let id = self.next.replace(self.next.get() + 1);
        let passed = Rc::new(Passed { client, server, leader });
        self.connections.borrow_mut().insert(id, Rc::clone(&passed));
        let there = async {
            copy(&passed.client, &passed.server).await;
            // The answers to what it has sent still come.
            let _ = passed.server.finish();
        };
        let back = async {
            copy(&passed.server, &passed.client).await;
            passed.client.shutdown();
        };
        future::zip(there, back).await;
        passed.server.shutdown();
        self.connections.borrow_mut().remove(&id);
    }

    /// A connection to the node that leads, as soon as there is one.
    async fn reach(&self) -> Option<(u16, Stream)> {
        let until = Instant::now() + PATIENCE_MIN.max(3 * self.node.failover);
        loop {
            if let Some(reached) = self.attempt().await {
                return Some(reached);
            }
            if Instant::now() > until {
                return None;
            }
            self.executor.sleep(LOOK).await;
        }
    }

    /// One attempt to connect to the leader. Attempts run one at a time, and one at a machine that is gone takes [`CONNECT`]. So the leader is
    /// looked up when an attempt's turn has come, and the attempt ends with that one's lead.
    async fn attempt(&self) -> Option<(u16, Stream)> {
        let (_turn, ended) = oneshot::channel();
        if let Some(before) = self.last_attempt.replace(Some(ended)) {
            let _ = before.await;
        }
        let (leader, address) = self.node.leader()?;
        let node = Arc::clone(&self.node);
        let still_leads = move || node.leader().is_some_and(|(now, _)| now == leader);
        Some((leader, self.net.connect(&*self.executor, address, CONNECT, still_leads).await.ok()?))
    }
}

/// Bytes from one end to the other, until one of them has ended.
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
