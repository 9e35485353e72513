//! The output of commands that may have to run again at another leader.
//!
//! Guards: the client gets whole replies, and none from an engine that has lost leadership. Output
//! is held until it is delivered between two commands. Only more than [`HELD_BYTES_MAX`] are passed
//! on early, and a failover then closes the connection.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::Error;
use corering_engine::receipts::RequestId;
use corering_engine::runtime::LocalFuture;
use corering_exec::errors::CommandError;

use super::batch::Effects;
use super::frames::{Frame, Gap, Kind, Output};
use super::link::Link;
use super::state::SubscriptionChange;
use super::wire::Wire;
use crate::connection::registry::{ClientFlags, ClientInfo};
use crate::connection::session::Session;

const HELD_BYTES_MAX: usize = 4 << 20;
/// The leader sends a channel no more output while its node has not passed on this much.
pub const WINDOW_BYTES: u64 = 512 << 10;
/// How often a blocked command notes that it has had no effect yet.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A client that streams requests may end its input during any shorter wait, and still expects them to run.
pub const STALL_MIN: Duration = Duration::from_millis(200);
/// A client that ends its input this soon after a request is half-closed: it still waits for the reply.
pub const HALF_CLOSE_MAX: Duration = Duration::from_millis(20);

/// One client's part of a link, at either end.
pub struct Channel {
    pub link: Rc<Link>,
    pub number: u64,
    pub client: Arc<ClientInfo>,
    inbox: RefCell<VecDeque<Frame>>,
    /// Bytes of output that no credit covers yet.
    pub uncredited: Cell<u64>,
    /// The version of the catalog by which the node has last checked the login.
    pub admitted_at: Cell<u64>,
}

impl Channel {
    pub fn new(link: Rc<Link>, number: u64, client: Arc<ClientInfo>) -> Rc<Channel> {
        Rc::new(Channel {
            link,
            number,
            client,
            inbox: RefCell::default(),
            uncredited: Cell::new(0),
            admitted_at: Cell::new(0),
        })
    }

    pub fn send(&self, kind: Kind, body: &impl Wire) {
        self.link.send(kind, self.number, body);
    }

    /// Passes a frame to the client's task.
    pub fn receive(&self, frame: Frame) {
        match frame {
            Frame::Credit(bytes) => self.uncredited.update(|uncredited| uncredited.saturating_sub(bytes)),
            Frame::Admitted(version) => self.admitted_at.set(version),
            Frame::Abandoned(()) => self.client.set(ClientFlags::ABANDONED, true),
            Frame::Batch(_) => {
                self.client.set(ClientFlags::ABANDONED, false);
                self.inbox.borrow_mut().push_back(frame);
            }
            frame => self.inbox.borrow_mut().push_back(frame),
        }
        self.client.mailbox.wake();
    }

    pub fn is_idle(&self) -> bool {
        self.inbox.borrow().is_empty()
    }

    pub fn next_frame(&self) -> Option<Frame> {
        self.inbox.borrow_mut().pop_front()
    }
}

/// At the leader: the way to the client of another node.
pub struct RemoteClient {
    pub(super) channel: Rc<Channel>,
    /// The changes that its node does not know yet.
    pub subscriptions: Vec<SubscriptionChange>,
    /// The encoded state that its node has. Empty before the first output.
    sent_state: Vec<u8>,
}

/// One attempt to run a batch.
#[derive(Default)]
pub struct Attempt {
    pub is_running: bool,
    /// This node cannot answer the undelivered commands.
    is_lost: Cell<bool>,
    /// It has published a message, so it must be answered from here.
    pub has_published: Cell<bool>,
    /// Undelivered output was passed on.
    pub is_exposed: bool,
    /// The offset of the undelivered output.
    held_from: usize,
    /// The position of the current command, and that of the first undelivered one.
    pub position: u16,
    pub delivered: u16,
    pub has_blocked: bool,
    /// The current command belongs to another group.
    pub is_misrouted: bool,
    /// Set if an intent that arrives just before a write makes the attempt lost, and true once one has.
    pub met_intent: Cell<Option<bool>>,
    /// The undelivered commands had no effect before this time.
    pub since_ms: u64,
    pub is_alone: bool,
    pub is_retry: bool,
    /// Messages are delivered at most once, and an earlier attempt may have published them.
    pub skips_messages: bool,
    pub may_have_lost_writes: bool,
    pub waited_ms: u64,
    pub effects: Effects,
    /// Those of the output that was not sent yet.
    gaps: Vec<Gap>,
}

impl Attempt {
    pub fn is_lost(&self) -> bool {
        self.is_lost.get()
    }

    pub fn mark_lost(&self) {
        self.is_lost.set(true);
    }

    /// Continues an attempt that an intent has made lost. Returns false if none has.
    pub fn resume_after_intent(&self) -> bool {
        let has_met = self.met_intent.get() == Some(true);
        if has_met {
            self.met_intent.set(Some(false));
            self.is_lost.set(false);
        }
        has_met
    }
}

impl Session {
    /// Sends all further output to this channel.
    pub fn serve_channel(&mut self, channel: Rc<Channel>) {
        self.opening().iter().for_each(|opening| channel.send(Kind::Opening, opening));
        self.remote = Some(Box::new(RemoteClient { channel, subscriptions: Vec::new(), sent_state: Vec::new() }));
    }

    /// Starts to hold output. No reply may be pending.
    pub fn begin_attempt(&mut self) {
        self.attempt = Attempt { is_running: true, held_from: self.output().len(), ..Attempt::default() };
    }

    /// Discards the output that a lost attempt has not delivered. No reply may be pending.
    pub fn end_attempt(&mut self) -> Attempt {
        let attempt = std::mem::take(&mut self.attempt);
        if attempt.is_lost() {
            self.executor.output.truncate_ready(attempt.held_from);
            self.disconnected |= attempt.is_exposed;
        }
        attempt
    }

    /// Has the client's node run this command of the transaction, and put its reply here. No reply may be pending.
    pub fn leave_gap(&mut self, position: usize) {
        self.attempt.gaps.push(Gap { offset: self.output().len() as u64, position: position as u32 });
    }

    /// The request for which the current command must write a receipt.
    pub fn receipt_request(&self) -> Option<RequestId> {
        self.ctx().receipt.map(|order| order.request)
    }

    /// What the earlier attempts of a blocking command have left of its timeout.
    pub fn time_left(&self, timeout: Duration) -> Duration {
        timeout.saturating_sub(Duration::from_millis(self.attempt.waited_ms))
    }

    /// Returns the time, and a timer after which a command that is still blocked is known to have
    /// had no effect before it. So a wait may be longer than the life of a receipt.
    pub(in crate::connection) fn blocked_check(&self) -> Option<(u64, LocalFuture<'static, ()>)> {
        self.attempt.is_running.then(|| (self.wall_ms(), self.timer(Some(BLOCKED_CHECK_INTERVAL))))
    }

    /// Whether the client has closed its connection while a request was stalled.
    pub fn is_abandoned(&self) -> bool {
        self.info().has(ClientFlags::ABANDONED)
    }

    /// At the start of a wait: whether the client has ended its input, and not because of an earlier wait.
    pub fn is_half_closed(&self) -> bool {
        !self.is_abandoned() && self.connection().stream.has_input_ended()
    }

    /// Whether the running attempt can no longer be completed here.
    pub fn is_attempt_over(&self) -> bool {
        let is_unlinked = self.remote.as_ref().is_some_and(|remote| remote.channel.link.is_closed());
        self.attempt.is_running && (self.shared().services.is_stopping() || is_unlinked)
    }

    /// Marks the attempt as lost if a change of leader may have caused the error. Returns whether
    /// it is lost.
    pub(in crate::connection) fn is_lost_by(&self, error: &CommandError) -> bool {
        if self.attempt.has_published.get() {
            return false;
        }
        // The leader may be able to read what this follower's replica cannot.
        if self.is_attempt_over() || self.shared().is_follower() && error.cause().is_some() {
            self.attempt.mark_lost();
        } else if self.attempt.met_intent.get().is_some()
            && error.cause().is_some_and(corering_engine::prepared::is_intent_conflict)
        {
            self.attempt.met_intent.set(Some(true));
            self.attempt.mark_lost();
        } else if let Some(cause @ (Error::Poisoned(_) | Error::Closed)) = error.cause() {
            self.shared().services.report_error(cause);
            self.attempt.mark_lost();
        }
        self.attempt.is_lost()
    }

    /// Handles a send in the course of a command. Returns false if the output must go to the socket.
    pub(in crate::connection) async fn hold_output(&mut self) -> bool {
        if self.attempt.is_lost() {
            self.executor.output.truncate_ready(self.attempt.held_from);
            return true;
        }
        if !self.attempt.is_exposed && self.output().len() < HELD_BYTES_MAX {
            return true;
        }
        (self.attempt.is_exposed, self.attempt.held_from) = (true, 0);
        if self.remote.is_some() {
            self.wait_for_credit().await;
            self.send_output(Output { is_partial: true, ..Output::default() });
        }
        self.remote.is_some()
    }

    /// Sends the output, which must end with a whole reply or message.
    pub async fn deliver(&mut self) {
        if self.attempt.is_lost() {
            return;
        }
        if self.remote.is_some() {
            self.wait_for_credit().await;
            self.deliver_to_channel();
        } else {
            let is_running = std::mem::take(&mut self.attempt.is_running);
            self.send().await;
            self.attempt.is_running = is_running;
        }
        (self.attempt.delivered, self.attempt.held_from, self.attempt.is_exposed) = (self.attempt.position, 0, false);
    }

    fn deliver_to_channel(&mut self) {
        let has_watches = self.watches.last_id > 0;
        if has_watches {
            self.drain_mailbox();
        }
        let answered = self.attempt.position - self.attempt.delivered;
        let context = (answered > 0 && self.attempt.is_alone).then(|| Box::new(self.context()));
        let may_have_changed = context.is_some() || has_watches || !self.attempt.is_running;
        let state = may_have_changed.then(|| Box::new(self.leader_state()));
        let blocked_at_ms = self.info().has(ClientFlags::BLOCKED).then_some(self.attempt.since_ms);
        let Some(remote) = &mut self.remote else { return };
        let state =
            state.filter(|state| std::mem::replace(&mut remote.sent_state, state.to_bytes()) != remote.sent_state);
        let subscriptions = std::mem::take(&mut remote.subscriptions);
        let redirected = self.caching.as_ref().map(|caching| caching.tracker.take_redirected()).unwrap_or_default();
        redirected.iter().for_each(|keys| remote.channel.send(Kind::Invalidate, keys));
        // An output follows those frames, so that they too wait for credit.
        if answered > 0
            || blocked_at_ms.is_some()
            || state.is_some()
            || !redirected.is_empty()
            || !self.output().is_empty()
        {
            let internal_reply = if answered > 0 { self.executor.take_captured() } else { Vec::new() };
            let effects = std::mem::take(&mut self.attempt.effects);
            self.send_output(Output {
                effects,
                answered,
                blocked_at_ms,
                context,
                state,
                subscriptions,
                internal_reply,
                ..Output::default()
            });
        }
    }

    async fn wait_for_credit(&mut self) {
        let Some(RemoteClient { channel, .. }) = self.remote.as_deref() else { return };
        if channel.uncredited.get() >= WINDOW_BYTES {
            while channel.uncredited.get() >= WINDOW_BYTES && !self.info().is_killed() {
                self.info().mailbox.notified().await;
            }
            // The wait has consumed other wake-ups too.
            self.info().mailbox.wake();
        }
        self.disconnected |= self.info().is_killed();
    }

    fn send_output(&mut self, output: Output) {
        let output = Output { bytes: self.executor.output.take_ready(), ..output };
        if let Some(RemoteClient { channel, .. }) = self.remote.as_deref().filter(|_| !self.disconnected) {
            if !self.attempt.gaps.is_empty() {
                channel.send(Kind::Gaps, &std::mem::take(&mut self.attempt.gaps));
            }
            // Frames without bytes also take memory at a node whose client does not read.
            channel.uncredited.update(|bytes| bytes + output.cost());
            channel.send(Kind::Output, &output);
        }
        self.executor.output.restore(output.bytes);
    }
}

impl Output {
    /// The credit that the frame takes.
    pub fn cost(&self) -> u64 {
        (self.bytes.len() + size_of::<Frame>()) as u64
    }
}
