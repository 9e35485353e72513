//! A replica in the follower role: it applies committed entries, and may become leader.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::options::Options;
use corering_format::cut::Joiner;
use corering_raft::{Event, Group, Index, Term};
use corering_runtime::{Executor, Host};
use futures_lite::future::or;

use super::lead::{self, Lead};
use super::monitor::SLOW_TICKS;
use super::unsaved::Unsaved;
use super::{Monitor, Voting};
use crate::engine::Engine;
use crate::open::following::Following;

/// A replica that is not serving. See the module documentation.
pub struct Copy {
    host: Arc<dyn Host>,
    pub(super) group: Arc<dyn Group>,
    pub(super) following: Following,
    joiner: Joiner,
    /// The index of the last applied entry.
    pub(super) applied: Index,
    unsaved: Unsaved,
    is_left_behind: bool,
    voting: Voting,
    monitor: Option<Arc<Monitor>>,
    ticks: u64,
}

/// The outcome of [`Replica::promote`].
pub enum Taken {
    /// The replica serves as leader. [`Leadership`] ends when it is deposed; the engine must then
    /// be closed.
    Leads(Engine, Lead),
    /// The replica lost leadership before it served anything.
    Follows(Box<Copy>),
}

impl Copy {
    /// Opens a replica. It applies all entries that `group` still has, skipping commits that are
    /// already in its tables.
    pub async fn open(host: Arc<dyn Host>, options: Options, group: Arc<dyn Group>) -> Result<Copy> {
        let following = Following::open(&host, options, group.clock().unwrap_or_else(|| host.clock())).await?;
        // Entries that were compacted from the log are in this replica's tables.
        let applied = group.status().before();
        Ok(Copy {
            host,
            group,
            unsaved: Unsaved::new(following.options(), following.shards()),
            following,
            joiner: Joiner::default(),
            applied,
            is_left_behind: false,
            voting: Voting::default(),
            monitor: None,
            ticks: 0,
        })
    }

    /// Sets how this replica chooses voters when it is the leader.
    #[must_use]
    pub fn voting(self, voting: Voting) -> Copy {
        Copy { voting, ..self }
    }

    /// Makes the replica report its health and act on the reports of others. Without a monitor, a
    /// full disk stops it and damage is not repaired.
    #[must_use]
    pub fn monitored(self, monitor: Arc<Monitor>) -> Copy {
        Copy { monitor: Some(monitor), ..self }
    }

    /// Applies committed entries until this replica is elected. Also fails if it [needs a
    /// snapshot](Replica::needs_snapshot).
    pub async fn follow(&mut self) -> Result<Term> {
        loop {
            let tick = async {
                let Some(monitor) = &self.monitor else { return std::future::pending().await };
                monitor.tick.wait().await;
                None
            };
            // The tick comes first, since events never pause under load.
            let Some(event) = or(tick, async { Some(self.group.next(self.applied).await) }).await else {
                self.maintain().await?;
                continue;
            };
            match event {
                Event::Entry { place, bytes } => self.take(place.index, &bytes).await?,
                Event::Leads { term } => return Ok(term),
                Event::Members { place, .. } => self.applied = place.index,
                Event::Failed { error } => return Err(error),
                Event::NeedsFilling { copy } if copy == self.group.status().id => {
                    self.is_left_behind = true;
                    return Err(Error::invalid(
                        "this replica lacks log entries that the leader can no longer send: it needs a new snapshot",
                    ));
                }
                // These concern only a current or former leader.
                Event::Agreed { .. }
                | Event::LeadsNoMore { .. }
                | Event::Follows { .. }
                | Event::Fell { .. }
                | Event::NeedsFilling { .. } => {}
            }
        }
    }

    /// Keeps disk space free, and checks for damage.
    async fn maintain(&mut self) -> Result<()> {
        let Some(monitor) = self.monitor.clone() else { return Ok(()) };
        if monitor.may_refill() {
            self.is_left_behind = true;
            return Err(Error::invalid("this replica has a damaged table: it needs a new snapshot"));
        }
        let is_slow_tick = self.ticks.is_multiple_of(SLOW_TICKS);
        let space = monitor.space(self.unsaved.bytes());
        // The search for garbage reads samples of the tables.
        let garbage_parts =
            space.garbage_parts().filter(|_| space.is_low() || self.ticks.is_multiple_of(10 * SLOW_TICKS));
        self.ticks += 1;
        self.following.room().set_log_need(space.closed_to_compaction());
        let overdue = self.unsaved.fit(space, is_slow_tick);
        if is_slow_tick || overdue.is_some() {
            self.apply_and_flush(overdue).await?;
        }
        if is_slow_tick && let Some(damage) = self.following.maintain(garbage_parts).await? {
            monitor.note_damage(&damage);
        }
        monitor.note_applied(self.applied, self.unsaved.bytes());
        Ok(())
    }

    /// Whether this replica cannot continue, because its leader no longer has the next entries or
    /// because its tables are damaged. [`fetch_snapshot`](super::fetch_snapshot) replaces it, once
    /// it is [closed](Replica::close) and its Raft node has shut down.
    pub fn is_left_behind(&self) -> bool {
        self.is_left_behind
    }

    pub(super) async fn take(&mut self, index: Index, entry: &[u8]) -> Result<()> {
        self.applied = index;
        let cut = self.joiner.add(entry).map_err(|damage| damage.in_file(&self.host.fs().root(), 0))?;
        let Some(cut) = cut else { return Ok(()) };
        let len = cut.len();
        self.unsaved.push(index, self.following.take(cut)?, len);
        if self.following.has_enough() { self.apply().await } else { Ok(()) }
    }

    async fn apply(&mut self) -> Result<()> {
        let overdue = self.unsaved.overdue();
        self.apply_and_flush(overdue).await
    }

    async fn apply_and_flush(&mut self, overdue: Option<CommitTs>) -> Result<()> {
        let in_tables = self.following.apply(overdue).await?;
        if let Some(last) = self.unsaved.saved(in_tables) {
            self.group.let_go(last);
        }
        Ok(())
    }

    /// Starts to serve as leader, in the term that [`Replica::follow`] returned. Proposals are
    /// built on `executor`, whose thread must outlive the engine.
    pub async fn lead(mut self, term: Term, executor: Rc<dyn Executor>) -> Result<Taken> {
        let start = self.following.begin()?;
        if !lead::reserve(&mut self, term, start, &*executor).await? {
            return Ok(Taken::Follows(Box::new(self)));
        }
        self.apply().await?;
        let Copy { host, group, following, applied, unsaved, voting, monitor, .. } = self;
        let monitor = monitor.map(|monitor| (monitor, Arc::clone(following.room())));
        let (lead, entries) = Lead::begin(group, term, applied, unsaved, voting, monitor, executor);
        let serving = following.serve(start, entries).await?;
        Ok(Taken::Leads(Engine::of(host, serving, None)?, lead))
    }

    /// Closes a replica that is not serving.
    pub async fn leave(self) {
        self.following.leave().await;
    }
}
