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

use super::execute::reach_of;
use super::forwarder::Forwarder;
use super::thread::POLL_INTERVAL;
use crate::command::reach::{CROSS_SLOT, Reach, UNSUPPORTED};
use crate::connection::forwarding::batch::{Batch, Requests};
use crate::connection::forwarding::state::Inherited;
use crate::connection::{ReplyMode, Session};
use crate::server::shard::ShardServer;

pub(super) const NO_OWNER: CommandError = CommandError::fixed("CLUSTERDOWN no group is known to serve this hash slot");

/// A connection's forwarders for the data groups that it has used.
pub struct Router {
    server: Rc<ShardServer>,
    pub(super) forwarders: BTreeMap<GroupId, Forwarder>,
}

/// All that a connection needs to run one batch.
pub(super) struct Routing<'a> {
    pub router: &'a mut Router,
    pub session: &'a mut Session,
    pub root: &'a mut Forwarder,
}

impl Router {
    pub fn new(server: Rc<ShardServer>) -> Router {
        Router { server, forwarders: BTreeMap::new() }
    }

    /// Below `sync`, WAIT needs to know which groups the connection has written to.
    pub fn is_stateless(&self, session: &Session) -> bool {
        self.forwarders.values().all(|it| it.state().is_empty() && session.settings().durability == Durability::Sync)
    }

    pub fn reset(&mut self) {
        self.forwarders.clear();
    }

    /// See [`Forwarder::catch_up`].
    pub async fn catch_up(&mut self, session: &mut Session) {
        for forwarder in self.forwarders.values_mut().filter(|forwarder| forwarder.state().is_active()) {
            // HELLO and AUTH change how messages are encoded and who may get them.
            forwarder.may_have_new_context = true;
            Box::pin(forwarder.catch_up(session)).await;
        }
    }

    /// Writes the replies to the unanswered commands of the batch.
    pub async fn run(&mut self, session: &mut Session, root: &mut Forwarder, mut batch: Batch) {
        let mut routing = Routing { router: self, session, root };
        let reply_mode = routing.session.swap_reply_mode(if batch.is_muted { ReplyMode::Off } else { ReplyMode::On });
        while !batch.is_answered() && !routing.session.is_closing() && !routing.session.info().is_killed() {
            if let Err(error) = routing.run_next(&mut batch).await {
                routing.session.fail(&error);
                batch.answered += 1;
                if batch.queued.is_some() {
                    routing.session.unwatch();
                }
            }
        }
        routing.session.swap_reply_mode(reply_mode);
    }
}

impl Routing<'_> {
    /// Answers some commands, or waits a moment. An error is the reply to the next command.
    async fn run_next(&mut self, batch: &mut Batch) -> CommandResult {
        if batch.is_alone && Box::pin(self.run_in_several_groups(batch.commands.get(0))).await? {
            batch.answered += 1;
            return Ok(());
        }
        let slots = match reach_of(self.session, batch, batch.answered) {
            Reach::Keyless => SlotRange::EMPTY,
            Reach::Keys(span) => {
                Some(self.range_of(span.lowest).await?).filter(|slots| span.is_within(*slots)).ok_or(CROSS_SLOT)?
            }
            Reach::AnyKey => return Err(CROSS_SLOT),
            Reach::EachGroup | Reach::Unsupported => return Err(UNSUPPORTED),
        };
        let first = batch.answered;
        let end =
            (first + 1..batch.len()).find(|at| !reach_of(self.session, batch, *at).fits(slots)).unwrap_or(batch.len());
        let mut commands = Requests::default();
        (first..end).for_each(|at| commands.push(batch.commands.get(at.into())));
        let part = Batch {
            writes_end: batch.writes_end.min(end).saturating_sub(first),
            is_muted: batch.is_muted,
            is_alone: batch.is_alone,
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
        if self.root.waiting_since.get_or_insert_with(Instant::now).elapsed() > self.root.thread.leader_wait() {
            return Err(NO_OWNER);
        }
        self.session.sleep(5 * POLL_INTERVAL).await;
        Ok(())
    }

    pub fn forwarder(&mut self, group: GroupId) -> &mut Forwarder {
        let (thread, server) = (&self.root.thread, &self.router.server);
        self.router
            .forwarders
            .entry(group)
            .or_insert_with(|| Forwarder::new(Rc::clone(thread), thread.link_to(group, server), Default::default()))
    }

    /// See [`Forwarder::flush`].
    pub async fn forward(&mut self, group: GroupId, batch: Batch) -> Option<Batch> {
        if group.is_root() {
            (self.root.batch, self.root.may_have_new_context) = (batch, true);
            return self.root.flush(self.session, &mut []).await;
        }
        let of_root = self.root.state().inherited();
        let watch_ids = self.router.forwarders.values().map(|forwarder| forwarder.state().inherited().last_watch_id);
        let inherited = Inherited {
            lock_session: of_root.lock_session.or(self.session.lock_session()),
            last_watch_id: watch_ids
                .fold(of_root.last_watch_id.max(self.session.leader_state().inherited().last_watch_id), u64::max),
        };
        self.forwarder(group).inherit(inherited);
        let (waiting_since, mut own) = (self.root.waiting_since, None);
        let mut others = Vec::from_iter((!self.root.is_stateless(self.session)).then_some(&mut *self.root));
        for (id, forwarder) in &mut self.router.forwarders {
            if *id == group {
                own = Some(forwarder);
            } else if forwarder.state().is_active() {
                others.push(forwarder);
            }
        }
        let own = own.expect("it was just created");
        (own.batch, own.waiting_since, own.may_have_new_context) = (batch, waiting_since, true);
        let refused = own.flush(self.session, &mut others).await;
        self.root.waiting_since = own.waiting_since;
        refused
    }
}
