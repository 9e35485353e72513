//! Divides one connection's batches among the groups of a cluster (docs/internals/groups.md).
//!
//! Guards: a part starts only when the previous one is answered (law 17). It is repeated at the same
//! group, whatever the map says by then, until that group answers or refuses it (law 16).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use corering_engine::Durability;
use corering_engine::slots::SlotRange;
use corering_exec::errors::{CommandError, CommandResult};
use corering_groups::GroupId;
use corering_resp::Request;

use super::execute::full_reach;
use super::forwarder::Forwarder;
use super::listeners::Listeners;
use super::thread::{NodeThread, POLL_INTERVAL};
use crate::command::admin::slot_map::redirection;
use crate::command::reach::{CROSS_SLOT, Reach, refusal};
use crate::command::script::runs_script;
use crate::command::table;
use crate::connection::forwarding::batch::{Batch, Requests};
use crate::connection::forwarding::groups::Inherited;
use crate::connection::forwarding::unsynced::UsedGroups;
use crate::connection::{ReplyMode, Session};
use crate::server::shard::ShardServer;

pub(super) const NO_OWNER: CommandError = CommandError::fixed("CLUSTERDOWN no group is known to serve this hash slot");

/// A connection's forwarders for the data groups that it has used.
pub struct Router {
    pub(super) forwarders: Forwarders,
    pub(super) listeners: Listeners,
    /// The group whose forwarder is out of the map while it runs a batch.
    pub(super) running: Option<GroupId>,
    /// The client has watches, tracks keys or monitors.
    pub is_observing: bool,
    /// Its tracking has been in BCAST mode since before the current command.
    pub(super) broadcasts: bool,
    /// CLIENT CACHING applies to the next command.
    pub(super) has_caching: bool,
    /// The groups that have got its commands. `forwarders` also has those that only send it messages.
    pub(super) used: UsedGroups,
}

pub(super) struct Forwarders {
    server: Rc<ShardServer>,
    pub all: BTreeMap<GroupId, Box<Forwarder>>,
}

impl Forwarders {
    pub fn new(server: &Rc<ShardServer>) -> Forwarders {
        Forwarders { server: Rc::clone(server), all: BTreeMap::new() }
    }

    pub fn get_or_create(
        &mut self,
        thread: &Rc<NodeThread>,
        group: GroupId,
        set_up: impl FnOnce(&mut Forwarder),
    ) -> &mut Forwarder {
        self.all.entry(group).or_insert_with(|| {
            let mut new = Forwarder::new(Rc::clone(thread), thread.link_to(group, &self.server), Default::default());
            set_up(&mut new);
            Box::new(new)
        })
    }
}

/// The connection's other sessions, while one runs a batch.
pub struct Others<'a> {
    router: &'a mut Router,
    root: &'a mut Forwarder,
}

impl Others<'_> {
    pub fn are_active(&self, session: &Session) -> bool {
        self.router.is_observing || !self.root.is_stateless(session)
    }

    pub fn have_news(&self) -> bool {
        let mut all = self.router.forwarders.all.values().chain(self.router.listeners.sessions.all.values());
        self.root.has_news() || all.any(|forwarder| forwarder.has_news())
    }

    /// Passes on the running session's invalidations, which its command may hold up for long.
    pub fn redirect(&self, session: &Session, invalidations: &mut Vec<Vec<Vec<u8>>>) {
        invalidations.drain(..).for_each(|keys| self.root.redirect(session, keys));
    }

    pub async fn catch_up(&mut self, session: &mut Session) {
        Box::pin(self.root.catch_up(session)).await;
        Box::pin(Routing { router: self.router, session, root: self.root }.catch_up()).await;
    }
}

/// All that a connection needs to run one batch.
pub(super) struct Routing<'a> {
    pub router: &'a mut Router,
    pub session: &'a mut Session,
    pub root: &'a mut Forwarder,
}

impl Router {
    pub fn new(server: Rc<ShardServer>, used: UsedGroups) -> Router {
        Router {
            forwarders: Forwarders::new(&server),
            listeners: Listeners::new(&server),
            running: None,
            is_observing: false,
            broadcasts: false,
            has_caching: false,
            used,
        }
    }

    /// Below `sync`, WAIT needs to know which leaders have acknowledged the connection's writes.
    pub fn is_stateless(&self, session: &Session) -> bool {
        self.listeners.is_unused()
            && self.forwarders.all.values().all(|it| {
                it.state().is_empty() && it.unsynced.is_empty() && session.settings().durability == Durability::Sync
            })
    }

    pub fn reset(&mut self) {
        let fresh = Router::new(Rc::clone(&self.forwarders.server), self.used.clone());
        for (group, old) in std::mem::replace(self, fresh).forwarders.all {
            if !old.unsynced.is_empty() {
                self.forwarders.get_or_create(&old.thread, group, |new| new.unsynced = old.unsynced);
            }
        }
    }

    /// See [`Forwarder::catch_up`], which `root` must have run.
    pub async fn catch_up(&mut self, session: &mut Session, root: &mut Forwarder) {
        let is_grown = root.thread.node.groups.is_grown() || root.standing.opening.is_some();
        if is_grown && (self.is_observing || root.inherited(session) != Inherited::default()) {
            Box::pin(Routing { router: self, session, root }.catch_up()).await;
        }
    }

    /// Writes the replies to the unanswered commands of the batch.
    pub async fn run(&mut self, session: &mut Session, root: &mut Forwarder, mut batch: Batch) {
        let mut routing = Routing { router: self, session, root };
        let reply_mode = routing.session.swap_reply_mode(if batch.is_muted { ReplyMode::Off } else { ReplyMode::On });
        while !batch.is_answered() && !routing.session.is_closing() && !routing.session.info().is_killed() {
            let first = batch.answered;
            if let Err(error) = routing.run_next(&mut batch).await {
                routing.session.fail(&error);
                batch.answered += 1;
                if batch.queued.is_some() {
                    routing.session.unwatch();
                }
            }
            if routing.router.has_caching && batch.answered > first {
                routing.pass_command(batch.commands.get(first.into()));
            }
        }
        if routing.router.is_observing {
            routing.router.listeners.show(routing.session);
        }
        routing.session.swap_reply_mode(reply_mode);
    }
}

/// Whether the batch has a script or an interactive transaction, which may write in any group.
fn has_undeclared_keys(batch: &Batch) -> bool {
    let mut entries = batch.all_requests().filter_map(table::find_for_request);
    (batch.is_alone || batch.queued.is_some()) && entries.any(|it| runs_script(it) || it.full_name.starts_with("tx."))
}

impl Routing<'_> {
    /// Answers some commands, or waits a moment. An error is the reply to the next command.
    async fn run_next(&mut self, batch: &mut Batch) -> CommandResult {
        if batch.is_alone && Box::pin(self.run_in_several_groups(batch.commands.get(0))).await? {
            batch.answered += 1;
            return Ok(());
        }
        if !batch.is_alone
            && batch.len() > batch.answered + 1
            && self.session.info().orders_by_slot()
            && Box::pin(self.run_in_slot_order(batch)).await
        {
            return Ok(());
        }
        self.run_part(batch, batch.len()).await
    }

    /// Like [`Routing::run_next`], for commands of one group before the position `limit`.
    pub async fn run_part(&mut self, batch: &mut Batch, limit: u16) -> CommandResult {
        let reach = full_reach(self.session, batch, batch.answered);
        let slots = match reach.of_coordinator(batch.commands.get(batch.answered.into())) {
            Reach::Keyless => SlotRange::EMPTY,
            Reach::Keys(span) => {
                let slots =
                    Some(self.range_of(span.lowest).await?).filter(|slots| span.is_within(*slots)).ok_or(CROSS_SLOT)?;
                // Cluster clients expect a transaction to be redirected before EXEC.
                if batch.queued.is_none()
                    && let Some(moved) = redirection(self.session, slots, span.first, batch.answered < batch.writes_end)
                {
                    return Err(moved);
                }
                slots
            }
            Reach::EachGroup | Reach::Unsupported => {
                return Err(refusal(batch.all_requests().skip(batch.answered.into())));
            }
        };
        let first = batch.answered;
        let mut writes_beyond = first < batch.writes_end && !reach.fits(slots) || has_undeclared_keys(batch);
        let is_foreign = |at: &u16| {
            let reach = full_reach(self.session, batch, *at);
            let fits = reach.of_coordinator(batch.commands.get((*at).into())).fits(slots);
            writes_beyond |= fits && *at < batch.writes_end && !reach.fits(slots);
            !fits
        };
        let end = (first + 1..limit).find(is_foreign).unwrap_or(limit);
        self.router.used.may_be_any |= writes_beyond;
        if let Some(queued) = batch.queued.as_mut().filter(|_| GroupId::of(slots).is_root()) {
            *queued = Box::pin(self.limit_waits(queued)).await;
        }
        let mut commands = Requests::default();
        (first..end).for_each(|at| commands.push(batch.commands.get(at.into())));
        let part = Batch {
            writes_end: batch.writes_end.min(end).saturating_sub(first),
            is_muted: batch.is_muted,
            is_alone: batch.is_alone,
            is_internal: batch.is_internal,
            waited_ms: batch.waited_ms,
            queued: batch.queued.take(),
            commands,
            ..Batch::default()
        };
        match self.forward(GroupId::of(slots), part).await {
            None => batch.answered = end,
            // A blocked command may have been rewritten, and has used up some of its timeout.
            Some(refused) if refused.is_alone => *batch = refused,
            Some(refused) => batch.answered += refused.answered,
        }
        if batch.answered == first { self.await_map().await } else { Ok(()) }
    }

    pub async fn range_of(&mut self, slot: u16) -> Result<SlotRange, CommandError> {
        loop {
            if let Some(slots) = self.root.thread.node.groups.slot_map().range_of(slot) {
                return Ok(slots);
            }
            self.await_map().await?;
        }
    }

    /// Gives the report of a split a moment to arrive.
    pub async fn await_map(&mut self) -> CommandResult {
        let waited = self.root.waiting_since.get_or_insert_with(Instant::now).elapsed();
        if waited > self.root.thread.leader_wait() || self.session.is_abandoned() {
            self.session.connection().skips_requests.set(self.session.is_abandoned());
            return Err(NO_OWNER);
        }
        self.session.sleep(5 * POLL_INTERVAL).await;
        Ok(())
    }

    /// The forwarder for the connection's commands to a data group.
    pub fn forwarder(&mut self, group: GroupId) -> &mut Forwarder {
        let inherited = Inherited { last_watch_id: 0, is_monitor: false, ..self.root.inherited(self.session) };
        let Router { forwarders, broadcasts, has_caching, .. } = self.router;
        let forwarder =
            forwarders.get_or_create(&self.root.thread, group, |new| new.missed_invalidations = *broadcasts);
        forwarder.inherit(&inherited);
        forwarder.standing.caching =
            inherited.tracking.is_some_and(|it| it.opt_in || it.opt_out).then_some(*has_caching);
        forwarder.may_have_new_context = true;
        forwarder
    }

    /// See [`Forwarder::flush`].
    pub async fn forward(&mut self, group: GroupId, batch: Batch) -> Option<Batch> {
        if group.is_root() {
            let is_tracking = |it: Request<'_>| {
                it.arg(0).eq_ignore_ascii_case(b"client") && it.arg(1).eq_ignore_ascii_case(b"tracking")
            };
            let changes_observers =
                batch.all_requests().any(|it| is_tracking(it) || it.arg(0).eq_ignore_ascii_case(b"monitor"));
            (self.root.batch, self.root.may_have_new_context) = (batch, true);
            let refused = self.root.flush(self.session, None).await;
            if changes_observers {
                Box::pin(self.establish_observers()).await;
            }
            return refused;
        }
        self.router.used.known.insert(group);
        self.forwarder(group);
        let mut own = self.router.forwarders.all.remove(&group).expect("it was just created");
        (own.batch, own.waiting_since, self.router.running) = (batch, self.root.waiting_since, Some(group));
        let refused = own.flush(self.session, Some(&mut Others { router: self.router, root: self.root })).await;
        (self.root.waiting_since, self.router.running) = (own.waiting_since, None);
        self.router.forwarders.all.insert(group, own);
        refused
    }
}
