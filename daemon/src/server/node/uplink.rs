//! A follower's end of the link to the leader.
//!
//! Guards: a thread uses one link at a time, and only after the leader has closed the previous one.
//! Once a link is closed, nothing that arrives on it reaches a client (law 15).

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_cluster::notifier::Notifier;
use corering_engine::raft::Term;
use corering_groups::GroupId;
use corering_lua::Sha;
use futures_channel::oneshot;
use futures_lite::future;

use super::downlink;
use super::thread::{NodeThread, POLL_INTERVAL};
use crate::connection::forwarding::execution::Channel;
use crate::connection::forwarding::frames::{Frame, Kind};
use crate::connection::forwarding::link::Link;
use crate::connection::registry::{ClientFlags, ClientInfo};
use crate::server::shard::ShardServer;

pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// How often a thread checks which node leads, without and with a link.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(10);
const LINKED_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a link has failed, unless the leader changes.
const REDIAL_PAUSE: Duration = Duration::from_millis(50);
/// The number of scripts that a link remembers having sent.
const SCRIPTS_MAX: usize = 256;

/// One thread's way to the changing leaders of one group.
pub struct LeaderLink {
    pub group: GroupId,
    pub uplink: RefCell<Option<Rc<Uplink>>>,
    /// The term in which this node last led the root group, or this thread last had a link.
    pub term: Cell<Term>,
    /// Notified when the node's role changes or the link ends.
    pub leader_may_change: Notifier,
    /// Why the leader cannot be reached, if there is one.
    pub link_error: RefCell<Option<String>>,
}

impl LeaderLink {
    pub fn new(group: GroupId) -> Rc<LeaderLink> {
        let (uplink, term, leader_may_change, link_error) = Default::default();
        Rc::new(LeaderLink { group, uplink, term, leader_may_change, link_error })
    }

    pub fn uplink(&self) -> Option<Rc<Uplink>> {
        self.uplink.borrow().clone().filter(|uplink| !uplink.link.is_closed())
    }
}

pub struct Uplink {
    pub link: Rc<Link>,
    channels: RefCell<HashMap<u64, Rc<Channel>>>,
    last_channel: Cell<u64>,
    sent_scripts: RefCell<HashSet<Sha>>,
    /// See [`Frame::Goodbye`].
    pub has_ended_cleanly: Cell<bool>,
    /// See [`Frame::SlotsEnd`]. `None` for the root group.
    pub slots_end: Cell<Option<u16>>,
}

impl Uplink {
    pub fn add_channel(&self, client: Arc<ClientInfo>) -> Rc<Channel> {
        self.last_channel.update(|last| last + 1);
        let channel = Channel::new(Rc::clone(&self.link), self.last_channel.get(), client);
        self.channels.borrow_mut().insert(channel.number, Rc::clone(&channel));
        channel
    }

    pub fn close_channel(&self, channel: &Channel) {
        self.channels.borrow_mut().remove(&channel.number);
        channel.send(Kind::Close, &true);
    }

    /// Sends a script that this leader may never have seen.
    pub fn send_script(&self, sha: Sha, source: &[u8]) {
        let mut sent = self.sent_scripts.borrow_mut();
        if sent.len() >= SCRIPTS_MAX {
            sent.clear();
        }
        if sent.insert(sha) {
            self.link.send(Kind::Script, 0, &source.to_vec());
        }
    }
}

/// Keeps the thread linked to the leader.
pub async fn maintain(thread: Rc<NodeThread>, server: Rc<ShardServer>, to: Rc<LeaderLink>) {
    loop {
        let Some(term) = thread.node.linked_term(to.group).filter(|_| thread.forwards()) else {
            until_next_check(&thread, &to).await;
            continue;
        };
        let unlink = || {
            if let Some(uplink) = to.uplink.take() {
                to.leader_may_change.notify();
                uplink.link.close();
                if to.group.is_root() {
                    uplink
                        .channels
                        .borrow()
                        .values()
                        .for_each(|channel| channel.client.set(ClientFlags::LINKED, false));
                }
                server.wake_connections();
            }
        };
        let stay_linked = async {
            loop {
                let error = run_link(&thread, &to, &server, term).await.err();
                to.link_error.replace(error.map(|error| error.to_string()));
                unlink();
                thread.sleep(REDIAL_PAUSE).await;
            }
        };
        let leader_changed = async {
            while thread.node.linked_term(to.group) == Some(term) {
                until_next_check(&thread, &to).await;
            }
        };
        future::or(stay_linked, leader_changed).await;
        to.link_error.take();
        unlink();
    }
}

async fn until_next_check(thread: &NodeThread, to: &LeaderLink) {
    let changed = to.leader_may_change.notified();
    let (is_leader, is_linked) = (to.group.is_root() && thread.leader().is_some(), to.uplink().is_some());
    match (is_leader, is_linked) {
        (true, _) => changed.await,
        (false, true) => future::or(changed, thread.sleep(LINKED_CHECK_INTERVAL)).await,
        (false, false) => thread.sleep(LEADER_CHECK_INTERVAL).await,
    }
}

async fn connect(thread: &Rc<NodeThread>, group: GroupId, server: &Rc<ShardServer>) -> io::Result<Link> {
    let (follower, node, (sender, dialled)) = (&thread.follower, Arc::clone(&thread.node), oneshot::channel());
    let (number, threads) = (follower.shard.0, follower.shared.thread_count);
    if let Some(origin) = node.local_origin(group, number, threads) {
        let [near, far] = Link::pair();
        thread.spawn(downlink::serve(Rc::clone(thread), Rc::clone(server), origin, far));
        return Ok(near);
    }
    // A thread of its own, so that a leader that hangs does not delay the call to the next one.
    let dial = move || drop(sender.send(node.dial_leader(group, number, threads)));
    std::thread::Builder::new().name("corering-dial".to_owned()).spawn(dial)?;
    Link::new(&*follower.executor, dialled.await.map_err(io::Error::other)??)
}

async fn run_link(thread: &Rc<NodeThread>, to: &LeaderLink, server: &Rc<ShardServer>, term: Term) -> io::Result<()> {
    let follower = &thread.follower;
    let uplink = Rc::new(Uplink {
        link: Rc::new(connect(thread, to.group, server).await?),
        channels: RefCell::default(),
        last_channel: Cell::new(0),
        sent_scripts: RefCell::default(),
        has_ended_cleanly: Cell::new(false),
        slots_end: Cell::new(None),
    });
    let ready = Notifier::default();
    let handle = |number, frame| match (frame, uplink.channels.borrow().get(&number)) {
        (Frame::Ready(()), _) => ready.notify(),
        (Frame::SlotsEnd(end), _) => uplink.slots_end.set(Some(end)),
        (Frame::Goodbye(()), _) => {
            uplink.has_ended_cleanly.set(true);
            uplink.link.close();
        }
        (Frame::Close(true), Some(channel)) => follower.shared.registry.kill(&channel.client),
        (frame, Some(channel)) => channel.receive(frame),
        // The client has disconnected.
        (_, None) => {}
    };
    let send_heartbeats = async {
        ready.notified().await;
        to.term.set(term);
        to.uplink.replace(Some(Rc::clone(&uplink)));
        server.wake_connections();
        let (mut is_resumed, mut interval) = (false, POLL_INTERVAL);
        loop {
            is_resumed = is_resumed || server.all_clients(|it| !it.is_subscriber() || it.has(ClientFlags::LINKED));
            uplink.link.send(Kind::Heartbeat, 0, &is_resumed);
            thread.sleep(interval).await;
            interval = HEARTBEAT_INTERVAL.min(interval * 3 / 2);
        }
    };
    future::or(uplink.link.run(&*follower.executor, handle), send_heartbeats).await
}
