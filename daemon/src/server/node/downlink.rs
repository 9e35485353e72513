//! The leader's end of a link: a session for each client that the other node forwards.
//!
//! Guards: a link runs commands on the engine of one term. A client has one session at a time, and
//! the next starts only when the last has nothing in flight (laws 15 and 17). The sessions of a
//! silent node end.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_cluster::forwarding::LinkOrigin;
use corering_cluster::notifier::Notifier;
use corering_cluster::status::Cluster as _;
use corering_lua::Sha;
use futures_lite::future;

use super::execute::execute;
use super::thread::{NodeThread, POLL_INTERVAL};
use super::uplink::HEARTBEAT_INTERVAL;
use crate::connection::Session;
use crate::connection::forwarding::batch::Batch;
use crate::connection::forwarding::execution::Channel;
use crate::connection::forwarding::frames::{Frame, Kind, Open};
use crate::connection::forwarding::groups::id_offset;
use crate::connection::forwarding::link::Link;
use crate::connection::handle::Connection;
use crate::connection::registry::ClientFlags;
use crate::connection::thread::ServerThread;
use crate::connection::transport::Transport;
use crate::server::shard::ShardServer;

/// A node counts as gone after this many heartbeat intervals without input.
const SILENT_INTERVALS_MAX: u32 = 12;
/// How long a link waits for an elected node to open its engine, and at the end for its sessions.
const ROLE_CHANGE_WAIT: Duration = Duration::from_secs(1);

pub struct Downlink {
    link: Rc<Link>,
    thread: Rc<NodeThread>,
    leader: Rc<ServerThread>,
    server: Rc<ShardServer>,
    channels: RefCell<HashMap<u64, Rc<Channel>>>,
    /// A batch could not be completed, so the node must send it again.
    has_failed: Cell<bool>,
    /// Notified when the link may have to end.
    pub changed: Notifier,
}

pub async fn serve(thread: Rc<NodeThread>, server: Rc<ShardServer>, origin: LinkOrigin, link: Link) {
    let deadline = Instant::now() + ROLE_CHANGE_WAIT;
    while thread.leader_of(origin.group).is_none() && Instant::now() < deadline {
        thread.sleep(POLL_INTERVAL).await;
    }
    let Some(leader) = thread.leader_of(origin.group) else { return };
    let downlink = Rc::new(Downlink {
        link: Rc::new(link),
        thread: Rc::clone(&thread),
        leader,
        server,
        channels: RefCell::default(),
        has_failed: Cell::new(false),
        changed: Notifier::default(),
    });
    let previous = thread.downlinks.borrow_mut().insert(origin, Rc::clone(&downlink));
    previous.into_iter().for_each(|previous| previous.close());
    if let Some(slots) = downlink.leader.client.slots().filter(|_| !origin.group.is_root()) {
        downlink.link.send(Kind::SlotsEnd, 0, &slots.end());
    }
    downlink.link.send(Kind::Ready, 0, &());
    let frames = async {
        let handle = |number, frame| downlink.handle(origin, number, frame);
        if let Err(error) = downlink.link.run(&*thread.follower.executor, handle).await {
            tracing::debug!("the link of a node that forwards commands has failed: {error}");
        }
    };
    future::or(frames, downlink.supervise(origin)).await;
    downlink.close();
    thread.downlinks.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, &downlink));
}

impl Downlink {
    fn is_ending(&self) -> bool {
        self.has_failed.get() || self.leader.shared.services.is_stopping()
    }

    fn close(&self) {
        self.link.close();
        self.channels.borrow().values().for_each(|channel| channel.client.kill());
    }

    /// Returns when the link must be closed.
    async fn supervise(&self, origin: LinkOrigin) {
        let mut silent = 0;
        while !self.is_ending() {
            future::or(self.changed.notified(), self.thread.sleep(HEARTBEAT_INTERVAL)).await;
            silent = if self.link.take_has_received() { 0 } else { silent + 1 };
            if silent >= SILENT_INTERVALS_MAX || self.thread.node.has_removed(&origin.key) {
                return;
            }
        }
        let say_goodbye = async {
            while !self.channels.borrow().is_empty() {
                self.channels.borrow().values().for_each(|channel| channel.client.mailbox.wake());
                self.thread.sleep(POLL_INTERVAL).await;
            }
            // The other node closes the link, so that no reset discards what it has not read.
            self.link.send(Kind::Goodbye, 0, &());
            future::pending().await
        };
        future::or(say_goodbye, self.thread.sleep(ROLE_CHANGE_WAIT)).await
    }

    fn handle(self: &Rc<Self>, origin: LinkOrigin, number: u64, frame: Frame) {
        let shared = &self.leader.shared;
        let channel = self.channels.borrow().get(&number).cloned();
        match (frame, channel) {
            (Frame::Heartbeat(true), _) => drop(shared.resumed_links.lock().insert(origin)),
            (Frame::Script(source), _) => drop(shared.scripts.cache_evaluated(&Sha::of(&source), &source)),
            (Frame::Open(open), None) if !self.is_ending() => {
                let (addr, laddr, now_ms) = (open.addr.clone(), open.laddr.clone(), shared.services.monotonic_ms());
                // A client may have a session with each group that this node leads, and be its own too.
                let id = open.client.wrapping_add(id_offset(origin.group));
                let client = shared.registry.new_client(id, self.leader.shard, addr, laddr, now_ms);
                let channel = Channel::new(Rc::clone(&self.link), number, client);
                self.channels.borrow_mut().insert(number, Rc::clone(&channel));
                self.thread.spawn(Rc::clone(self).serve_client(channel, open));
            }
            (Frame::Close(_), Some(channel)) => channel.client.kill(),
            (frame, Some(channel)) => channel.receive(frame),
            (_, None) => {}
        }
    }

    async fn serve_client(self: Rc<Self>, channel: Rc<Channel>, open: Box<Open>) {
        let (shared, client) = (&self.leader.shared, &channel.client);
        while !self.link.is_closed() {
            if !shared.registry.register_forwarded(client) {
                self.thread.sleep(POLL_INTERVAL).await;
                continue;
            }
            let connection = Rc::new(Connection::new(Arc::clone(client), Transport::without_socket()));
            self.server.add_connection(&connection);
            let served = Box::pin(self.run_session(Session::new(Rc::clone(&self.leader), connection), &channel, open));
            match shared.stats.shard(self.leader.shard) {
                Some(stats) => stats.commands_by_name.count_polls(served).await,
                None => served.await,
            }
            self.server.remove_connection(client.id);
            shared.registry.unregister(client);
            break;
        }
        self.channels.borrow_mut().remove(&channel.number);
    }

    /// Waits until the other node has checked the login against the users that this one knows
    /// (law 28). Returns false if the session must end.
    async fn await_admission(&self, channel: &Channel) -> bool {
        let catalog = &self.thread.node.catalog;
        if catalog.admits(channel.admitted_at.get()) {
            return true;
        }
        let wanted = catalog.version();
        channel.send(Kind::Outdated, &wanted);
        while channel.admitted_at.get() < wanted && !channel.client.is_killed() && !self.is_ending() {
            channel.client.mailbox.notified().await;
        }
        channel.admitted_at.get() >= wanted
    }

    async fn run_session(&self, mut session: Session, channel: &Rc<Channel>, open: Box<Open>) {
        let client = &channel.client;
        if !self.await_admission(channel).await {
            return;
        }
        session.set_context(open.context);
        session.change_subscriptions(open.subscriptions);
        session.serve_channel(Rc::clone(channel));
        session.restore(open.state).await;
        // It may have missed invalidations while it had no session here.
        if self.leader.shared.tracking.is_target(client.id) {
            client.mark_redirect_target();
            client.invalidate_cache();
        }
        session.deliver().await;
        let mut is_announced = false;
        while !session.is_closing() && !client.is_killed() && !self.is_ending() {
            if !is_announced && client.has(ClientFlags::REDIRECT_TARGET) && self.thread.node.is_upgraded() {
                channel.send(Kind::RedirectTarget, &());
                is_announced = true;
            }
            match channel.next_frame() {
                Some(Frame::Context(context)) if self.await_admission(channel).await => session.set_context(context),
                Some(Frame::Batch(batch)) => self.run_batch(&mut session, channel, batch).await,
                Some(frame) => Box::pin(session.on_group_frame(frame)).await,
                None => session.send_messages().await,
            }
            if channel.is_idle() && client.mailbox.bytes() == 0 && !session.is_closing() && !client.is_killed() {
                session.shrink_buffers();
                client.mailbox.notified().await;
            }
        }
        let has_ended = !self.link.is_closed() && (session.is_closing() || client.is_killed());
        let mut unhandled = std::iter::from_fn(|| channel.next_frame());
        if client.redirect_target().is_some() && (!has_ended || unhandled.any(|it| matches!(it, Frame::Invalidate(_))))
        {
            session.invalidate_keys(&[]);
        }
        if has_ended {
            return channel.send(Kind::Close, &client.is_killed());
        }
        // The node may come back on another link.
        session.await_return(self.thread.leader_wait());
        if client.is_subscriber() {
            while self.leader.shared.has_running_batches() && !client.is_killed() {
                self.thread.sleep(POLL_INTERVAL).await;
            }
            session.send_messages().await;
        }
    }

    async fn run_batch(&self, session: &mut Session, channel: &Channel, mut batch: Batch) {
        session.refresh_settings();
        if session.info().mailbox.bytes() > 0 {
            session.send_messages().await;
        }
        self.server.count_active(session.connection());
        let (started_ms, waited_ms) = (session.monotonic_ms(), batch.waited_ms);
        let caching_at = session.caching().is_some_and(|it| it.override_applies_next(false)).then_some(batch.answered);
        let attempt = loop {
            let context = (batch.queued.is_some() && self.leader.shared.group.is_some()).then(|| session.context());
            match execute(session, &batch).await {
                Some(attempt) if attempt.met_intent.get() == Some(true) => {
                    context.into_iter().for_each(|context| session.set_context(context));
                    (batch.answered, batch.since_ms, batch.is_retry) = (attempt.delivered, attempt.since_ms, true);
                    session.set_next_caching(caching_at == Some(batch.answered));
                    self.thread.sleep(POLL_INTERVAL).await;
                    if session.is_abandoned() {
                        return session.close_after_reply();
                    }
                    batch.waited_ms = waited_ms + session.monotonic_ms() - started_ms;
                }
                attempt => break attempt,
            }
        };
        if attempt.as_ref().is_some_and(|attempt| attempt.is_misrouted && !attempt.is_lost()) {
            return channel.send(Kind::Misrouted, &());
        }
        let is_answered = attempt.is_some_and(|attempt| attempt.delivered == batch.len());
        if !is_answered && !session.is_closing() && !session.info().is_killed() {
            self.has_failed.set(true);
            self.changed.notify();
        }
    }
}
