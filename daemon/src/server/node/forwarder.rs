//! Gets one connection's batches answered, by whichever node leads.
//!
//! Guards: a batch keeps its id until all of it is answered or given up, and the next one starts
//! only then (law 17). An error says whether the command may have been executed.

mod gaps;
mod standing;

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_cluster::status::Cluster as _;
use corering_engine::Durability;
use corering_engine::raft::Term;
use corering_exec::errors::CommandError;
use corering_lua::Sha;
use corering_resp::Request;
use futures_lite::future;

use self::standing::Standing;
use super::execute::execute;
use super::router::Others;
use super::thread::{NodeThread, POLL_INTERVAL};
use super::uplink::{LeaderLink, Uplink};
use crate::command::admin::cluster::write_status;
use crate::command::calls::no_group_leader;
use crate::command::route::{Route, may_block};
use crate::command::{script, table};
use crate::connection::catalog::CANCEL_MS_MAX;
use crate::connection::forwarding::batch::{Batch, Effects};
use crate::connection::forwarding::execution::{Channel, WINDOW_BYTES};
use crate::connection::forwarding::frames::{Frame, Gap, Kind, Open, Output};
use crate::connection::forwarding::state::LeaderState;
use crate::connection::forwarding::unsynced::UnsyncedWrites;
use crate::connection::forwarding::wire::Wire as _;
use crate::connection::registry::ClientFlags;
use crate::connection::{ReplyMode, Session};
use crate::server::admin::{STATUS_WAIT_MAX, no_leader};

/// How often a command that is blocked in one group reopens the connection's other sessions.
const OTHERS_INTERVAL: Duration = Duration::from_millis(100);

/// A client's close arrives only after what its kernel has buffered, which is at most 4 MiB by default.
const READ_AHEAD_BYTES: usize = 8 << 20;

const LACKS_CATALOG: &str =
    "CLUSTERDOWN this node lacks the latest users and settings, and no other node has sent them yet";

/// The connection's session at another node.
struct RemoteSession {
    uplink: Rc<Uplink>,
    channel: Rc<Channel>,
    /// The encoded context that it has.
    context: Vec<u8>,
    /// The client has received a part of a reply.
    is_mid_reply: bool,
    is_blocked: bool,
    /// It has been sent the current batch.
    has_batch: bool,
    /// The number of [`Frame::Echo`] that it has not returned.
    echoes: u32,
    /// Those of its next output.
    gaps: Vec<Gap>,
}

impl Drop for RemoteSession {
    fn drop(&mut self) {
        if self.uplink.slots_end.get().is_none() {
            self.channel.client.set(ClientFlags::LINKED, false);
        }
        self.uplink.close_channel(&self.channel);
    }
}

pub struct Forwarder {
    pub thread: Rc<NodeThread>,
    link: Rc<LeaderLink>,
    pub batch: Batch,
    /// [`Forwarder::flush`] returns early, and keeps the batch, once this many commands are answered.
    pub pause_at: u16,
    pub standing: Standing,
    /// The leader has refused the rest of the batch, which is for other groups.
    is_misrouted: bool,
    /// The leader has not admitted the batch, because this node's catalog stays outdated.
    lacks_catalog: bool,
    /// While this is set, it gets the leader's output in place of the client.
    pub captured: Option<Vec<u8>>,
    /// The end of the slots of the data group's leader that answered last.
    pub slots_end: Option<u16>,
    remote: Option<RemoteSession>,
    /// Empty while this node leads, because the session itself has it then.
    state: LeaderState,
    /// A command has run at this node since the context was last sent.
    pub may_have_new_context: bool,
    /// Invalidations may get lost until the next session is open.
    pub missed_invalidations: bool,
    pub unsynced: UnsyncedWrites,
    /// The term of the leader that got the last attempt.
    term: Term,
    /// Since when the requests that were received together have been waiting for a leader.
    pub waiting_since: Option<Instant>,
}

impl Forwarder {
    pub fn new(thread: Rc<NodeThread>, link: Rc<LeaderLink>, unsynced: UnsyncedWrites) -> Forwarder {
        Forwarder {
            thread,
            link,
            pause_at: u16::MAX,
            standing: Standing::default(),
            is_misrouted: false,
            lacks_catalog: false,
            captured: None,
            slots_end: None,
            batch: Batch::default(),
            remote: None,
            state: LeaderState::default(),
            may_have_new_context: false,
            missed_invalidations: false,
            unsynced,
            term: Term::default(),
            waiting_since: None,
        }
    }

    /// Whether the connection has no state but its context.
    pub fn is_stateless(&self, session: &Session) -> bool {
        self.state.is_empty() && session.leader_state().is_empty() && !self.expects_messages(session)
    }

    /// Only the root group has subscriptions, and runs commands in the connection's own session.
    fn is_root(&self) -> bool {
        self.link.group.is_root()
    }

    pub fn state(&self) -> &LeaderState {
        &self.state
    }

    /// Whether the leader tracks the keys that the connection reads.
    pub fn tracks(&self) -> bool {
        self.state.tracks()
    }

    fn expects_messages(&self, session: &Session) -> bool {
        self.state.is_active()
            || self.is_root() && (session.info().is_subscriber() || session.info().has(ClientFlags::REDIRECT_TARGET))
    }

    /// Whether another node may have sent messages that have not arrived yet.
    pub fn may_have_messages_in_flight(&self, session: &Session) -> bool {
        self.remote.is_some() && self.expects_messages(session)
    }

    /// Ends the session at the leader, after RESET.
    pub fn reset(&mut self, session: &Session) {
        (self.remote, self.state) = (None, LeaderState::default());
        session.show_leader_state(&self.state);
    }

    /// Takes the leader's output, and moves the session to a new leader. No reply may be pending.
    pub async fn catch_up(&mut self, session: &mut Session) {
        if self.remote.is_some() {
            self.take_output(session).await;
        }
        if self.is_root() && !session.shared().is_follower() {
            if !session.shared().services.is_stopping() {
                return;
            }
            self.leave_own_engine(session);
        }
        if self.remote.is_none()
            && self.is_root()
            && let Some(leader) = self.thread.leader()
        {
            session.change_role(leader);
            Box::pin(session.restore(std::mem::take(&mut self.state))).await;
            self.invalidate_if_missed(session);
        } else if self.expects_messages(session) {
            self.update_remote(session);
        }
    }

    fn leave_own_engine(&mut self, session: &mut Session) {
        self.state = session.suspend();
        session.change_role(Rc::clone(&self.thread.follower));
        session.show_leader_state(&self.state);
        self.on_leader_lost(session);
        // The next leader may be of a release that accepts no links.
        if !self.thread.forwards() {
            session.close_after_reply();
        }
    }

    fn on_leader_lost(&mut self, session: &Session) {
        self.unsynced.on_leader_lost();
        self.missed_invalidations =
            if self.is_root() { session.info().has(ClientFlags::REDIRECT_TARGET) } else { self.broadcasts() };
        if self.missed_invalidations || self.state.receives_invalidations() || !self.is_root() {
            self.invalidate_all(session);
        }
    }

    fn invalidate_if_missed(&mut self, session: &Session) {
        if std::mem::take(&mut self.missed_invalidations) {
            self.invalidate_all(session);
        }
    }

    /// Returns a version of the catalog in which the login is valid. Otherwise the connection closes.
    fn check_login(&self, session: &mut Session) -> Option<u64> {
        let version = self.thread.node.catalog.version();
        (session.refresh_user() && !session.is_closing()).then_some(version)
    }

    /// Checks the login again once this node knows the users that the leader knows (law 28).
    async fn admit_again(&mut self, session: &mut Session, channel: Rc<Channel>, wanted: u64) {
        let (catalog, started) = (&self.thread.node.catalog, Instant::now());
        while catalog.version() < wanted && !channel.link.is_closed() {
            if started.elapsed() > self.thread.leader_wait() {
                if self.is_root() || self.batch.is_answered() {
                    return session.close_after_reply();
                }
                (self.remote, self.lacks_catalog) = (None, true);
                return self.on_leader_lost(session);
            }
            session.sleep(POLL_INTERVAL).await;
        }
        self.check_login(session).inspect(|version| channel.send(Kind::Admitted, version));
    }

    /// Opens the session at the leader, or sends it a changed context.
    fn update_remote(&mut self, session: &mut Session) {
        let Some(version) = self.check_login(session) else { return };
        if let Some(remote) = &mut self.remote {
            if std::mem::take(&mut self.may_have_new_context) {
                let context = session.context();
                if std::mem::replace(&mut remote.context, context.to_bytes()) != remote.context {
                    remote.channel.send(Kind::Admitted, &version);
                    remote.channel.send(Kind::Context, &context);
                }
            }
        } else {
            self.open_remote(session, version);
        }
    }

    /// Lets the next leader end the lock sessions that are bound to a connection that has closed
    /// during a failover.
    pub async fn hand_over_bound_sessions(&mut self, session: &mut Session) {
        let deadline = Instant::now() + self.thread.leader_wait();
        while Instant::now() < deadline && !self.thread.follower.shared.services.is_stopping() {
            self.catch_up(session).await;
            if !self.state.has_bound_sessions() || session.info().has(ClientFlags::LINKED) {
                return;
            }
            if self.remote.is_none() {
                self.open_remote(session, self.thread.node.catalog.version());
            }
            session.sleep(POLL_INTERVAL).await;
        }
    }

    fn open_remote(&mut self, session: &Session, version: u64) {
        if let Some(uplink) = self.link.uplink() {
            let client = &session.connection().info;
            let open = Open {
                client: client.id | u64::from(self.standing.is_listener) << 63,
                addr: client.addr.clone(),
                laddr: client.laddr.clone(),
                context: session.context(),
                state: self.state.clone(),
                subscriptions: if self.is_root() { session.all_subscriptions() } else { Vec::new() },
            };
            let (channel, context) = (uplink.add_channel(Arc::clone(client)), open.context.to_bytes());
            channel.send(Kind::Open, &open);
            channel.send(Kind::Admitted, &version);
            self.remote = Some(RemoteSession {
                uplink,
                channel,
                context,
                is_mid_reply: false,
                is_blocked: false,
                has_batch: false,
                echoes: 0,
                gaps: Vec::new(),
            });
        }
    }

    async fn take_output(&mut self, session: &mut Session) {
        while let Some(remote) = &mut self.remote {
            match remote.channel.next_frame() {
                Some(Frame::Output(mut output)) => {
                    // The credit is for the bytes that the leader has sent.
                    remote.channel.uncredited.update(|bytes| bytes + output.cost());
                    if !remote.gaps.is_empty() {
                        let gaps = std::mem::take(&mut remote.gaps);
                        output.bytes = Box::pin(self.fill_gaps(session, &output.bytes, gaps)).await;
                    }
                    self.apply(session, output);
                }
                Some(Frame::Gaps(gaps)) => remote.gaps = gaps,
                Some(Frame::Outdated(wanted)) => {
                    let channel = Rc::clone(&remote.channel);
                    Box::pin(self.admit_again(session, channel, wanted)).await
                }
                Some(Frame::Misrouted(())) => self.is_misrouted = true,
                Some(frame) => self.on_group_frame(session, frame),
                None if remote.channel.link.is_closed() => {
                    if remote.is_mid_reply {
                        session.abandon();
                    }
                    self.remote = None;
                    self.on_leader_lost(session);
                }
                None => return,
            }
            if session.is_output_full() {
                Box::pin(session.send()).await;
            }
        }
    }

    fn apply(&mut self, session: &mut Session, output: Output) {
        let Some(remote) = &mut self.remote else { return };
        let channel = &remote.channel;
        if channel.uncredited.get() >= WINDOW_BYTES / 2 {
            channel.send(Kind::Credit, &channel.uncredited.take());
        }
        (remote.is_mid_reply, remote.is_blocked) = (output.is_partial, output.blocked_at_ms.is_some());
        self.slots_end = remote.uplink.slots_end.get();
        match self.captured.as_mut().unwrap_or_else(|| session.executor.output.buffer()) {
            buffer if buffer.is_empty() => *buffer = output.bytes,
            buffer => buffer.extend_from_slice(&output.bytes),
        }
        if let Some(context) = output.context {
            remote.context = context.to_bytes();
            session.set_context(*context);
        }
        session.change_subscriptions(output.subscriptions);
        session.internal_reply.extend(output.internal_reply);
        // The first output always has the state.
        if let Some(state) = output.state {
            if self.link.group.is_root() {
                session.info().set(ClientFlags::LINKED, !channel.link.is_closed());
                session.show_leader_state(&state);
            }
            self.set_state(*state);
            self.invalidate_if_missed(session);
        }
        self.note_progress(session, output.answered, output.blocked_at_ms, output.effects);
    }

    fn note_progress(&mut self, session: &Session, answered: u16, blocked_at_ms: Option<u64>, effects: Effects) {
        if answered > 0
            && self.batch.writes_end > 0
            && session.settings().durability != Durability::Sync
            && !self.is_wait()
        {
            self.unsynced.record(self.term);
        }
        if effects.has_synced && self.is_wait() {
            self.unsynced.on_synced();
        }
        if let Some(continuation) = effects.continuation.filter(|_| blocked_at_ms.is_some()) {
            self.batch.commands = *continuation;
        }
        self.batch.answered = self.batch.answered.saturating_add(answered);
        self.batch.since_ms = blocked_at_ms.unwrap_or(self.batch.since_ms);
        if answered > 0 || blocked_at_ms.is_some() {
            self.waiting_since = None;
        }
    }

    /// Writes the replies to the batch, and empties it. Returns it instead if its unanswered commands
    /// belong to other groups. `others` are the connection's other forwarders.
    pub async fn flush(&mut self, session: &mut Session, mut others: Option<&mut Others<'_>>) -> Option<Batch> {
        let (started, waited_ms) = (Instant::now(), self.batch.waited_ms);
        if self.batch.id.number == 0 {
            (self.batch.id, self.batch.since_ms) = (self.thread.take_lane(), session.wall_ms());
        }
        while !session.is_closing() && !session.info().is_killed() {
            self.catch_up(session).await;
            others.iter().for_each(|others| others.redirect(session, &mut self.standing.redirected));
            self.term = self.link.term.get();
            self.batch.may_have_lost_writes = self.unsynced.may_be_lost(self.term);
            if session.shared().is_follower() || !self.is_root() {
                self.run_remotely(session, others.as_deref_mut()).await;
            } else {
                self.run_here(session).await;
            }
            if std::mem::take(&mut self.is_misrouted) {
                self.thread.return_lane(self.batch.id);
                return Some(std::mem::take(&mut self.batch));
            }
            if self.batch.is_answered() {
                if self.batch.may_have_lost_writes
                    && self.is_wait()
                    && !self.batch.is_muted
                    && super::wait::is_valid(self.batch.commands.get(0))
                {
                    self.unsynced.on_reported(self.term);
                }
                self.thread.return_lane(self.batch.id);
                break;
            }
            if self.batch.answered >= self.pause_at {
                return None;
            }
            if self.lacks_catalog || !Box::pin(self.wait_for_leader(session)).await {
                self.give_up(session);
                break;
            }
            if let Some(others) = &mut others {
                others.catch_up(session).await;
            }
            self.batch.waited_ms = waited_ms + started.elapsed().as_millis() as u64;
        }
        self.batch.clear();
        None
    }

    /// Returns the leader's reply to a command that changes nothing, or no bytes if there is no link.
    /// The batch must be empty.
    pub async fn ask_leader(&mut self, session: &mut Session, request: Request<'_>) -> Vec<u8> {
        self.batch.commands.push(request);
        self.batch.is_internal = true;
        self.take_output(session).await;
        self.run_remotely(session, None).await;
        self.batch.clear();
        std::mem::take(&mut session.internal_reply)
    }

    async fn run_here(&mut self, session: &mut Session) {
        let context = self.batch.queued.is_some().then(|| session.context());
        let Some(attempt) = execute(session, &self.batch).await else { return };
        if self.batch.is_internal {
            let reply = session.executor.take_captured();
            session.internal_reply = if attempt.delivered > 0 { reply } else { Vec::new() };
        }
        (self.batch.is_retry, self.is_misrouted) = (true, attempt.is_misrouted && !attempt.is_lost());
        self.note_progress(
            session,
            attempt.delivered - self.batch.answered,
            attempt.has_blocked.then_some(attempt.since_ms),
            attempt.effects,
        );
        if !self.batch.is_answered() && !self.is_misrouted && !session.is_closing() && !session.info().is_killed() {
            context.into_iter().for_each(|context| session.set_context(context));
            self.leave_own_engine(session);
        }
    }

    async fn run_remotely(&mut self, session: &mut Session, mut others: Option<&mut Others<'_>>) {
        self.update_remote(session);
        let Some(RemoteSession { uplink, channel, has_batch, .. }) =
            self.remote.as_ref().filter(|_| !session.is_closing())
        else {
            return;
        };
        let uplink = Rc::clone(uplink);
        if self.batch.is_alone {
            self.share_scripts(session, &uplink);
        }
        if !has_batch && !self.batch.is_answered() && !self.is_misrouted {
            if let Some(applies) = self.standing.caching {
                channel.send(Kind::Caching, &(applies && self.batch.answered == 0));
            }
            channel.send(Kind::Batch, &self.batch);
        }
        self.batch.is_retry = true;
        // The killer of a client waits for it, and expects that its last writes are done.
        let mut killed_ms_left = CANCEL_MS_MAX / 2;
        let (mut knows_of_abandonment, mut is_half_closed) = (false, None);
        while let Some(remote) = &self.remote
            && self.batch.answered < self.batch.len().min(self.pause_at)
            && !self.is_misrouted
            && !session.is_closing()
            && (!session.info().is_killed() || !remote.is_blocked && killed_ms_left > 0)
        {
            if session.is_abandoned()
                && !std::mem::replace(&mut knows_of_abandonment, true)
                && self.thread.node.is_upgraded()
            {
                remote.channel.send(Kind::Abandoned, &());
            }
            if session.info().is_killed() {
                killed_ms_left -= 1;
                session.sleep(Duration::from_millis(1)).await;
            } else if remote.is_blocked {
                others.iter().for_each(|others| others.redirect(session, &mut self.standing.redirected));
                // The mailbox wakes this task for each frame.
                let channel = Rc::clone(&remote.channel);
                let has_news = || {
                    !channel.is_idle() || channel.link.is_closed() || others.as_ref().is_some_and(|it| it.have_news())
                };
                let news = future::poll_fn(|_| if has_news() { ().into() } else { std::task::Poll::Pending });
                let timer =
                    session.timer(others.as_ref().is_some_and(|it| it.are_active(session)).then_some(OTHERS_INTERVAL));
                let is_half_closed =
                    *is_half_closed.get_or_insert_with(|| !self.is_blocking_command() && session.is_half_closed());
                Box::pin(session.wait_blocked_for(is_half_closed, &mut future::or(news, timer))).await;
                if let Some(others) = &mut others {
                    others.catch_up(session).await;
                }
            } else {
                session.info().mailbox.notified().await;
            }
            self.take_output(session).await;
        }
        if let Some(remote) = &mut self.remote {
            remote.has_batch = !self.batch.is_answered() && !self.is_misrouted;
        }
        self.batch.may_have_published |= !uplink.has_ended_cleanly.get();
    }

    /// Remembers the scripts of EVAL, and passes them to a new leader before EVALSHA.
    fn share_scripts(&self, session: &Session, uplink: &Uplink) {
        for request in self.batch.all_requests() {
            match table::find(request.arg(0)).map(|entry| entry.command.name) {
                Some("eval" | "eval_ro") => script::remember(session, request),
                Some("evalsha" | "evalsha_ro") => {
                    if let Some(sha) = Sha::parse(request.arg(1))
                        && let Some(source) = session.scripts().get(&sha)
                    {
                        uplink.send_script(sha, &source);
                    }
                }
                _ => {}
            }
        }
    }

    fn is_wait(&self) -> bool {
        self.batch.is_alone && self.is_one_of(&["wait", "waitaof"])
    }

    /// Such a command ends with its client's input, as in Redis. Others wait only for a held key or a pause.
    fn is_blocking_command(&self) -> bool {
        let request = self.batch.commands.get(0);
        self.batch.is_alone
            && (table::find_for_request(request).is_some_and(|entry| may_block(entry, request))
                || self.is_one_of(&["lock.acquire", "tx.getforupdate", "migrate", "wait", "waitaof"]))
    }

    fn is_one_of(&self, names: &[&str]) -> bool {
        table::find_for_request(self.batch.commands.get(0)).is_some_and(|entry| names.contains(&&*entry.full_name))
    }

    /// Returns false if the batch has waited long enough, or if its client has given up.
    async fn wait_for_leader(&mut self, session: &mut Session) -> bool {
        if session.is_closing() || session.info().is_killed() {
            return true;
        }
        session.send_messages().await;
        let limit = if self.is_one_of(&["cluster|status"]) { STATUS_WAIT_MAX } else { self.thread.leader_wait() };
        let is_stopping = self.thread.follower.shared.services.is_stopping();
        let limit = if is_stopping { limit.min(self.thread.node.failover) } else { limit };
        let left = limit.saturating_sub(self.waiting_since.get_or_insert_with(Instant::now).elapsed());
        if left == Duration::ZERO || session.is_abandoned() {
            return false;
        }
        if self.is_root() && self.thread.leader().is_some() || self.link.uplink().is_some() {
            session.sleep(POLL_INTERVAL).await;
        } else {
            let connection = session.share_connection();
            let changed = pin!(future::or(connection.info.mailbox.notified(), session.timer(Some(left))));
            session.read_ahead_while(READ_AHEAD_BYTES, changed).await;
        }
        !session.is_abandoned()
    }

    fn give_up(&mut self, session: &mut Session) {
        let group = self.thread.node.groups.is_grown().then_some(self.link.group);
        let refusal = match (group, &*self.link.link_error.borrow()) {
            _ if self.lacks_catalog => LACKS_CATALOG.to_owned(),
            (None, Some(error)) => format!("CLUSTERDOWN the leader cannot be reached: {error}"),
            (None, None) => no_leader(&self.thread.node),
            (Some(group), Some(error)) => format!("CLUSTERDOWN the leader of group {group} cannot be reached: {error}"),
            (Some(group), None) => no_group_leader(group),
        };
        self.lacks_catalog = false;
        let unknown = refusal.replacen("CLUSTERDOWN", "UNKNOWN the command may or may not have been executed:", 1);
        let reply_mode = session.swap_reply_mode(if self.batch.is_muted { ReplyMode::Off } else { ReplyMode::On });
        for request in self.batch.commands.iter().skip(self.batch.answered.into()) {
            let may_have_run = table::find_for_request(request).is_some_and(|entry| match entry.route {
                Route::Read => false,
                Route::Publish => self.batch.may_have_published,
                Route::Node | Route::Write | Route::Alone => self.batch.is_retry && self.batch.writes_end > 0,
            });
            match session.cluster().filter(|_| self.is_one_of(&["cluster|status"])).map(|cluster| cluster.report()) {
                Some(report) => write_status(&mut session.reply(), &report),
                None => match (&mut self.captured, if may_have_run { &unknown } else { &refusal }) {
                    (Some(captured), error) => captured.extend(format!("-{error}\r\n").bytes()),
                    (None, error) => session.fail(&CommandError::text(error)),
                },
            }
        }
        session.swap_reply_mode(reply_mode);
        if self.batch.queued.is_some() {
            session.unwatch();
        }
        if session.is_abandoned() {
            session.close_after_reply();
        }
    }
}
