//! The request loop of a connection to a cluster node: it decides where each command runs.
//!
//! Guards: a command runs at this node only after all earlier ones were answered. A read of the
//! leader's own data runs only once the node is known to have led after the request arrived.

use std::cell::LazyCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_cluster::status::Cluster as _;
use corering_engine::replication::ReadLevel;
use corering_engine::{ShardId, TOGETHER};
use corering_exec::errors::CommandError;
use corering_groups::GroupId;
use corering_resp::{Decoded, Decoder, Protocol, Request, parse_i64};
use futures_lite::future;

use super::abandonment;
use super::forwarder::Forwarder;
use super::replica_reads::{ReplicaAccess, is_replica_read};
use super::router::{Router, Routing};
use super::thread::{NodeThread, POLL_INTERVAL};
use crate::command::admin::info;
use crate::command::admin::pubsub::allowed_while_subscribed;
use crate::command::admin::read_levels::unwrap_read;
use crate::command::admit::may_forward;
use crate::command::dispatch::{Resolved, resolve};
use crate::command::reach::Reach;
use crate::command::route::{Route, route};
use crate::command::spec::Flags;
use crate::command::table::{self, CommandEntry, LastCommand};
use crate::command::tx::{multi, restriction};
use crate::connection::forwarding::batch::Requests;
use crate::connection::handle::Connection;
use crate::connection::registry::ClientFlags;
use crate::connection::{MigratedSession, Session};
use crate::server::connection::{
    self, REQUESTS_PER_YIELD, limit_error, prefetch_keys, receive, run_deferred, run_inline,
};
use crate::server::shard::ShardServer;

struct NodeConnection {
    session: Session,
    /// That of the root group. All batches are assembled in it.
    forwarder: Forwarder,
    router: Router,
    replica: ReplicaAccess,
    last: LastCommand,
    /// The batch consists of PUBLISH commands.
    is_publishing: bool,
    /// The session's engine held the lease after the current input had arrived.
    has_lease: bool,
    /// The leader has answered since the current input arrived.
    has_heard_leader: bool,
}

/// Like [`connection::serve`].
pub async fn serve(
    server: Rc<ShardServer>,
    thread: Rc<NodeThread>,
    connection: Rc<Connection>,
    state: Option<MigratedSession>,
) -> Option<(ShardId, MigratedSession)> {
    let mut session =
        Session::new(thread.leader().unwrap_or_else(|| Rc::clone(&thread.follower)), Rc::clone(&connection));
    let unsynced = state.as_ref().map(|state| state.unsynced).unwrap_or_default();
    let used_groups = state.as_ref().map(|state| state.used_groups.clone()).unwrap_or_default();
    state.into_iter().for_each(|state| session.resume(state));
    let replica = ReplicaAccess::new(Arc::clone(&thread.node.root_reads));
    let root_link = Rc::clone(&thread.root_link);
    let (forwarder, last) = (Forwarder::new(thread, root_link, unsynced), LastCommand::default());
    let mut this = NodeConnection {
        session,
        forwarder,
        router: Router::new(Rc::clone(&server), used_groups),
        replica,
        last,
        is_publishing: false,
        has_lease: false,
        has_heard_leader: false,
    };
    let mut decoder = Decoder::new();
    while !this.session.is_closing() && !connection.info.is_killed() && !server.thread.shared.services.is_stopping() {
        let NodeConnection { session, forwarder, router, .. } = &mut this;
        if server.should_migrate()
            && forwarder.is_stateless(session)
            && router.is_stateless(session)
            && let Some(to) = connection::prepare_migration(&server, session, &decoder).await
        {
            let mut state = this.session.detach();
            (state.unsynced, state.used_groups) = (this.forwarder.unsynced, this.router.used.clone());
            return Some((to, state));
        }
        let on_wake = async |session: &mut Session| {
            forwarder.catch_up(session).await;
            router.catch_up(session, forwarder).await;
            session.send_messages().await;
        };
        if !session.has_read_ahead() && !receive(&server, &connection, session, &mut decoder, on_wake).await {
            break;
        }
        session.refresh_settings();
        forwarder.may_have_new_context |= session.authenticate_by_certificate();
        this.run_input(&connection, &mut decoder).await;
        this.session.interrupt_timing();
        this.forwarder.catch_up(&mut this.session).await;
        this.router.catch_up(&mut this.session, &mut this.forwarder).await;
        this.session.send_messages().await;
        this.session.shrink_buffers();
    }
    // A target at another node stays connected, and could not tell that it gets nothing more.
    if server.thread.shared.services.is_stopping()
        && connection.info.redirect_target().is_some()
        && this.forwarder.thread.node.is_upgraded()
    {
        this.forwarder.redirect(&this.session, Vec::new());
    }
    this.session.flush().await;
    connection.stream.send_close_notify().await;
    connection.stream.shutdown();
    Box::pin(this.forwarder.hand_over_bound_sessions(&mut this.session)).await;
    None
}

impl NodeConnection {
    async fn run_input(&mut self, connection: &Connection, decoder: &mut Decoder) {
        self.forwarder.catch_up(&mut self.session).await;
        // The first leader of a restored cluster has no catalog yet, but its own engine has no keys either.
        let must_route = self.forwarder.thread.node.groups.is_grown() && !self.session.shared().is_follower();
        if self.forwarder.thread.forwards() || must_route {
            if self.router.is_observing {
                self.router.listeners.show(&self.session);
            }
            self.session.outlives_engine = true;
            let thread = Rc::clone(&self.forwarder.thread);
            let run = async {
                self.run_requests(decoder).await;
                self.flush().await;
            };
            future::or(run, abandonment::watch(connection, &thread)).await;
            return;
        }
        // Older releases must not be sent receipts, so the commands cannot be repeated.
        let thread = Rc::clone(self.session.thread());
        let _running = thread.shared.count_running(thread.shard);
        if thread.shared.is_follower() || thread.shared.services.is_stopping() {
            return self.session.close_after_reply();
        }
        Box::pin(connection::run_requests(connection, &mut self.session, &self.last, decoder)).await;
        self.session.settle().await;
    }

    fn check_lease(&mut self) {
        let client = self.session.client();
        self.has_lease = !self.session.shared().is_follower() && client.slots().is_none() && client.lets_in();
    }

    fn on_new_input(&mut self) {
        self.replica.release();
        self.check_lease();
        self.forwarder.waiting_since = None;
        self.has_heard_leader = false;
    }

    /// A client that seemed to give up during a request that has then been answered may only have ended its input.
    #[inline]
    fn end_step(&mut self) {
        let connection = self.session.connection();
        connection.steps.update(|steps| steps.wrapping_add(1));
        if self.session.is_abandoned() {
            connection.info.set(ClientFlags::ABANDONED, false);
            if connection.skips_requests.get() {
                self.session.close_after_reply();
            }
        }
    }

    async fn flush(&mut self) {
        self.replica.release();
        if !self.forwarder.batch.is_empty() {
            // Boxed, so that the future of an idle connection stays small.
            let NodeConnection { session, forwarder, router, .. } = self;
            let unrouted = match forwarder.thread.node.groups.is_grown() || router.is_observing {
                true => Some(std::mem::take(&mut forwarder.batch)),
                false => Box::pin(forwarder.flush(session, None)).await,
            };
            if let Some(batch) = unrouted {
                Box::pin(router.run(session, forwarder, batch)).await;
            }
            self.end_step();
            self.has_heard_leader = true;
            self.replica.on_leader_reply();
            self.check_lease();
        }
    }

    async fn run_requests(&mut self, decoder: &mut Decoder) {
        self.on_new_input();
        let mut count = 0;
        while !self.session.is_closing() && !self.session.info().is_killed() {
            if count % TOGETHER == 1 && self.may_read_here() && decoder.has_partial_request() {
                prefetch_keys(&self.session, decoder);
            }
            match decoder.next(self.session.limits()) {
                Ok(Decoded::Request(request)) => {
                    self.dispatch(request).await;
                    self.end_step();
                }
                Ok(Decoded::Incomplete) if self.session.has_read_ahead() => {
                    decoder.feed(&self.session.take_read_ahead());
                    self.on_new_input();
                }
                Ok(Decoded::Incomplete) => return,
                Ok(Decoded::Rejected(refusal)) => {
                    self.flush().await;
                    self.session.begin_command();
                    multi::mark_failed(&mut self.session);
                    self.session.fail(&limit_error(refusal));
                }
                Err(error) => {
                    self.flush().await;
                    self.session.fail(&CommandError::bytes(error.message()));
                    return self.session.close_after_reply();
                }
            }
            if self.forwarder.batch.is_full() {
                decoder.free_large_request();
                self.flush().await;
            }
            if self.session.is_output_full() {
                self.session.send().await;
            }
            count += 1;
            if count % REQUESTS_PER_YIELD == 0 {
                self.session.yield_now().await;
            }
        }
    }

    async fn dispatch(&mut self, request: Request<'_>) {
        if !self.session.refresh_user() {
            return;
        }
        let Ok(Resolved::Run(entry)) = resolve(&self.last, request) else {
            Box::pin(self.pass_rejected(request)).await;
            return self.run_at_node(request).await;
        };
        let (level, entry, request) = self.read_level(entry, request);
        let mut route = self.route(entry, request);
        if self.router.is_observing
            || self.session.info().is_subscriber() && self.forwarder.thread.node.groups.is_grown()
        {
            route = Box::pin(self.route_for_observer(entry, request, route)).await;
        }
        if route == Route::Node {
            if entry.full_name == "info" {
                Box::pin(self.fetch_leader_info(request)).await;
            }
            self.run_at_node(request).await;
            if self.forwarder.tracks() && !self.session.is_queueing() && !entry.full_name.starts_with("client|") {
                self.forwarder.end_caching(&self.session);
            }
            if entry.full_name == "reset" {
                self.forwarder.reset(&self.session);
                self.router.reset();
            }
            return;
        }
        if route == Route::Read && self.may_read_here() && self.try_read_here(request).await {
            return;
        }
        if level != ReadLevel::Strong && is_replica_read(entry, route) && self.try_read_replica(level, request).await {
            return;
        }
        let (is_muted, is_publishing) = (self.session.mutes_next_command(), route == Route::Publish);
        if route == Route::Alone || (is_muted, is_publishing) != (self.forwarder.batch.is_muted, self.is_publishing) {
            self.flush().await;
        }
        self.session.begin_command();
        self.session.info().set_command(entry.index);
        if let Err(error) = may_forward(&self.session, entry, request) {
            Box::pin(self.pass_rejected(request)).await;
            self.forwarder.may_have_new_context = true;
            return multi::reject(&mut self.session, request, error);
        }
        self.is_publishing = is_publishing;
        if route == Route::Alone && restriction::is_needed(&self.session) {
            return Box::pin(self.exec_with_restriction(entry, request, is_muted)).await;
        }
        self.add_to_batch(entry, request, route, is_muted);
        if route == Route::Alone && entry.full_name == "client|tracking" {
            Box::pin(self.link_redirect_target(request)).await;
        }
    }

    async fn exec_with_restriction(&mut self, entry: &CommandEntry, request: Request<'_>, is_muted: bool) {
        if !self.check_watched_keys(request, is_muted).await {
            return;
        }
        match restriction::begin(&mut self.session).await {
            Ok(restriction) => {
                self.add_to_batch(entry, request, Route::Alone, is_muted);
                self.flush().await;
                restriction::lift(&mut self.session, restriction).await;
            }
            Err(error) => {
                self.forwarder.may_have_new_context = true;
                self.session.fail(&error);
            }
        }
    }

    /// Sends the EXEC without its commands, because one that is bound to abort must not disturb other clients.
    /// Returns false if that has answered it.
    async fn check_watched_keys(&mut self, exec: Request<'_>, is_muted: bool) -> bool {
        // The leader would apply a preceding CLIENT CACHING to the empty transaction.
        if self.session.watched.is_empty() || self.session.info().has(ClientFlags::TRACKING) {
            return true;
        }
        let (queue, watched) = (self.session.queue.take(), self.session.watched.clone());
        let batch = &mut self.forwarder.batch;
        batch.commands.push(exec);
        (batch.queued, batch.is_alone, batch.is_internal) = (Some(Requests::default()), true, true);
        batch.is_muted = is_muted;
        self.flush().await;
        self.forwarder.may_have_new_context = true;
        let reply = std::mem::take(&mut self.session.internal_reply);
        let is_unchanged = reply == b"*0\r\n";
        if is_unchanged {
            (self.session.queue, self.session.watched) = (queue, watched);
        } else {
            self.session.info().set_queued(None);
            self.session.reply().raw(&reply);
        }
        is_unchanged
    }

    /// No leader sees a command that this node rejects, but it ends the effect of CLIENT CACHING too.
    async fn pass_rejected(&mut self, request: Request<'_>) {
        self.flush().await;
        if self.session.info().has(ClientFlags::TRACKING) && !request.arg(0).eq_ignore_ascii_case(b"client") {
            self.router.has_caching = false;
            self.forwarder.end_caching(&self.session);
        }
    }

    /// Returns a request's read level, and unwraps a valid READ. Any other READ fails at this node.
    fn read_level<'a>(
        &self,
        entry: &'static CommandEntry,
        request: Request<'a>,
    ) -> (ReadLevel, &'static CommandEntry, Request<'a>) {
        let session = &self.session;
        let is_wrapped =
            entry.full_name == "read" && !session.is_queueing() && may_forward(session, entry, request).is_ok();
        let unwrapped = is_wrapped.then(|| unwrap_read(request).ok()).flatten();
        unwrapped.unwrap_or((session.read_level, entry, request))
    }

    fn route(&self, entry: &CommandEntry, request: Request<'_>) -> Route {
        let session = &self.session;
        if let Some(queue) = &session.queue {
            let needs_leader = |index| table::entry_at(index).is_some_and(|entry| entry.route != Route::Node);
            let is_forwarded = entry.full_name == "exec"
                && !queue.refused
                && (!session.watched.is_empty() || queue.requests.iter().any(|(index, _)| needs_leader(*index)));
            return if is_forwarded { Route::Alone } else { Route::Node };
        }
        match route(entry, request) {
            // Clients rely on these to follow the messages that were sent to them before, and to end
            // the effect of CLIENT CACHING.
            Route::Node
                if matches!(entry.command.name, "ping" | "echo" | "select")
                    && self.forwarder.may_have_messages_in_flight(session)
                    && (!self.has_heard_leader || session.info().has(ClientFlags::TRACKING)) =>
            {
                Route::Alone
            }
            route => route,
        }
    }

    /// No leader of a grown cluster knows all of a client's watches and messages, so this node does
    /// what depends on them.
    async fn route_for_observer(&mut self, entry: &CommandEntry, request: Request<'_>, route: Route) -> Route {
        let follows_messages = matches!(entry.command.name, "ping" | "echo" | "select") && !self.session.is_queueing();
        if route != Route::Node && !follows_messages {
            let is_refused = self.session.info().is_subscriber()
                && self.session.protocol() == Protocol::Resp2
                && !allowed_while_subscribed(entry.command.name);
            if !is_refused {
                return route;
            }
        }
        self.flush().await;
        let mut routing = Routing { router: &mut self.router, session: &mut self.session, root: &mut self.forwarder };
        routing.pass_command(request);
        if follows_messages {
            routing.take_messages().await;
            self.session.drain_mailbox();
        }
        Route::Node
    }

    fn add_to_batch(&mut self, entry: &CommandEntry, request: Request<'_>, route: Route, is_muted: bool) {
        let batch = &mut self.forwarder.batch;
        batch.commands.push(request);
        (batch.is_muted, batch.is_alone) = (is_muted, route == Route::Alone);
        if route == Route::Write
            || batch.is_alone && !entry.command.flags.has(Flags::READONLY) && entry.route != Route::Node
        {
            batch.writes_end = batch.len();
        }
        if let Some(queue) = self.session.take_queue() {
            let queued = batch.queued.insert(Requests::default());
            queue.requests.into_iter().for_each(|(_, request)| queued.push(request.request()));
        }
        if let Some(stats) = self.session.shard_stats().filter(|_| self.session.shared().is_follower()) {
            stats.commands.add(1);
        }
    }

    async fn fetch_leader_info(&mut self, request: Request<'_>) {
        self.flush().await;
        let session = &mut self.session;
        if session.shared().is_follower()
            && session.is_authenticated()
            && let Some(request) = info::request_for_leader(request)
        {
            let reply = self.forwarder.ask_leader(session, request.request()).await;
            session.leader_info = String::from_utf8(reply).unwrap_or_default();
        }
    }

    async fn run_at_node(&mut self, request: Request<'_>) {
        self.flush().await;
        self.forwarder.may_have_new_context = true;
        if !self.session.is_closing() {
            self.run(request).await;
        }
    }

    async fn run(&mut self, request: Request<'_>) {
        if let Some((entry, remaining)) = run_inline(&mut self.session, &self.last, request) {
            Box::pin(run_deferred(&mut self.session, entry, request, remaining)).await;
        }
        if !self.session.output().is_idle() {
            Box::pin(self.session.settle()).await;
        }
    }

    fn may_read_here(&self) -> bool {
        self.has_lease && self.forwarder.batch.is_empty() && !self.session.shared().services.is_stopping()
    }

    /// Runs a read without a copy of the request. Returns false if leadership was lost meanwhile.
    async fn try_read_here(&mut self, request: Request<'_>) -> bool {
        let is_muted = self.session.mutes_next_command();
        self.session.executor.pipelined = false;
        self.session.begin_attempt();
        self.run(request).await;
        !self.session.end_attempt().is_lost() || is_muted
    }

    /// Runs a read on this follower's replica. Returns false if the leader must run it.
    async fn try_read_replica(&mut self, mut level: ReadLevel, request: Request<'_>) -> bool {
        let NodeConnection { session, forwarder, replica, .. } = self;
        // EXEC validates, and tracking invalidates, only the changes after the leader's state.
        let needs_leader = !session.watched.is_empty() || forwarder.tracks() || !forwarder.batch.is_empty();
        if needs_leader || !session.shared().is_follower() {
            return false;
        }
        let groups = &forwarder.thread.node.groups;
        let reach = LazyCell::new(|| Reach::of_request(request));
        if groups.is_grown() {
            let Reach::Keys(span) = *reach else { return false };
            let Some(local) =
                groups.slot_map().range_of(span.lowest).and_then(|slots| groups.data_replica(GroupId::of(slots)))
            else {
                return false;
            };
            replica.select(&local.reads);
            // A version does not name its group, and those of different groups cannot be compared.
            if matches!(level, ReadLevel::Since(_)) {
                level = ReadLevel::Stale(Duration::ZERO);
            }
        }
        // The slots are those of the state that is read (law 13).
        if replica.admit(level).await.is_none() || replica.slots().is_some_and(|slots| !reach.fits(slots)) {
            return false;
        }
        replica.swap_client(&mut session.executor.ctx.client);
        let is_answered = self.try_read_here(request).await;
        self.replica.swap_client(&mut self.session.executor.ctx.client);
        is_answered
    }

    /// Makes sure that the leader knows the client to which CLIENT TRACKING redirects.
    async fn link_redirect_target(&self, request: Request<'_>) {
        let id = request.iter().skip_while(|arg| !arg.eq_ignore_ascii_case(b"redirect")).nth(1).and_then(parse_i64);
        let Some(target) = id.and_then(|id| self.session.registry().find(id.cast_unsigned())) else { return };
        target.mark_redirect_target();
        let (thread, started) = (&self.forwarder.thread, Instant::now());
        while target.id != self.session.info().id
            && !target.has(ClientFlags::LINKED)
            && thread.leader().is_none()
            && started.elapsed() < thread.leader_wait()
        {
            thread.sleep(POLL_INTERVAL).await;
        }
    }
}
