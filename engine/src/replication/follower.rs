//! A replica in the follower role: it applies committed entries, and may become leader.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::options::Options;
use corering_format::proposal::{ProposalAssembler, SPLIT_HEADER, has_load_marker};
use corering_raft::{LogId, LogIndex, RaftEvent, RaftGroup, Term};
use corering_runtime::{Executor, Host};
use futures_lite::future::or;

use super::format::split::{Split, SplitEntry};
use super::leader::{self, LeaderDuties, Leadership};
use super::monitor::SLOW_TICKS;
use super::reads::{Publisher, ReadClock, ReplicaReads};
use super::unflushed::UnflushedProposals;
use super::{HealthMonitor, VoterPolicy};
use crate::client::Client;
use crate::engine::Engine;
use crate::open::follower::FollowerDb;

/// A replica that is not serving. See the module documentation.
pub struct Replica {
    pub(super) host: Arc<dyn Host>,
    pub(super) group: Arc<dyn RaftGroup>,
    pub(super) following: FollowerDb,
    assembler: ProposalAssembler,
    /// The index of the last applied entry.
    pub(super) applied: LogIndex,
    unflushed: UnflushedProposals,
    needs_snapshot: bool,
    voting: VoterPolicy,
    monitor: Option<Arc<HealthMonitor>>,
    ticks: u64,
    /// The read-only engine over this replica's data.
    engine: Engine,
    read_clock: Arc<ReadClock>,
    publisher: Option<Publisher>,
    /// It has received all entries that were known to be committed, at some time since the open.
    has_caught_up: bool,
    /// See [`Replica::leading_after`].
    leads_after: Option<LogId>,
}

/// Why a replica has stopped following.
pub enum Followed {
    /// It must be [promoted](Replica::promote).
    Elected(Term),
    /// It must be [split](Replica::split).
    Split(Split),
}

/// What a follower does next.
enum Wake {
    Tick,
    /// Readers or the leader's announcements need attention.
    Readers,
    Event(RaftEvent),
    /// No entry is waiting, and readers should see those received so far.
    CaughtUp,
}

/// The outcome of [`Replica::promote`].
pub enum Promotion {
    /// The replica serves as leader. [`Leadership`] ends when it is deposed; the engine must then
    /// be closed.
    Leader(Engine, Leadership),
    /// The replica lost leadership before it served anything.
    Follower(Box<Replica>),
}

impl Replica {
    /// Opens a replica. It applies all entries that `group` still has, skipping commits that are
    /// already in its tables.
    pub async fn open(host: Arc<dyn Host>, options: Options, group: Arc<dyn RaftGroup>) -> Result<Replica> {
        let time = group.clock().unwrap_or_else(|| host.clock());
        let read_clock = Arc::new(ReadClock::new(Arc::clone(&time)));
        let following = FollowerDb::open(&host, options, time, Arc::clone(&read_clock) as _).await?;
        let members = Arc::downgrade(&group);
        following.separate_values_if(move || {
            members.upgrade().is_some_and(|group| group.feature_level() >= corering_raft::FeatureLevel::VALUE_TABLES)
        });
        let (shared, report) = following.read_only_client();
        let engine = Engine::of_follower(Arc::clone(&host), shared, report);
        // Entries that were compacted from the log are in this replica's tables.
        let applied = group.status().compacted_index();
        Ok(Replica {
            host,
            group,
            unflushed: UnflushedProposals::new(following.options(), following.shards()),
            following,
            assembler: ProposalAssembler::default(),
            applied,
            needs_snapshot: false,
            voting: VoterPolicy::default(),
            monitor: None,
            ticks: 0,
            engine,
            read_clock,
            publisher: None,
            has_caught_up: false,
            leads_after: None,
        })
    }

    /// Sets how this replica chooses voters when it is the leader.
    #[must_use]
    pub fn voting(self, voting: VoterPolicy) -> Replica {
        Replica { voting, ..self }
    }

    /// Makes the replica report its health and act on the reports of others. Without a monitor, a
    /// full disk stops it and damage is not repaired.
    #[must_use]
    pub fn with_monitor(self, monitor: Arc<HealthMonitor>) -> Replica {
        Replica { monitor: Some(monitor), ..self }
    }

    /// Makes the replica readable through [`ReplicaReads::reader`] while it follows, and lets it give
    /// read indexes while it leads. If one replica of a group does this, all must.
    #[must_use]
    pub fn with_reads(mut self, reads: Arc<ReplicaReads>) -> Replica {
        self.publisher = None;
        let publisher = Publisher::new(reads, &self.following, Arc::clone(&self.read_clock), self.engine.clone());
        Replica { publisher: Some(publisher), ..self }
    }

    /// For a replica that is reopened after [`Leadership::resign`]: if it still leads in the term of
    /// `last`, the end of its log, it counts as elected once it has applied that entry.
    #[must_use]
    pub fn leading_after(self, last: Option<LogId>) -> Replica {
        Replica { leads_after: last, ..self }
    }

    /// A read-only client. Its reads need the admission of a [`FollowerReader`](super::FollowerReader).
    pub fn client(&self) -> Client {
        self.engine.client()
    }

    async fn next_wake(&self) -> Wake {
        let tick = async {
            let Some(monitor) = &self.monitor else { return std::future::pending().await };
            monitor.tick.wait().await;
            Wake::Tick
        };
        let readers = async {
            self.following.requests().wake.wait().await;
            Wake::Readers
        };
        let event = async { Wake::Event(self.group.next_event(self.applied).await) };
        let caught_up = async { if self.is_publication_due() { Wake::CaughtUp } else { std::future::pending().await } };
        // In this order, since events never pause under load.
        or(or(tick, readers), or(event, caught_up)).await
    }

    fn is_publication_due(&self) -> bool {
        self.publisher.as_ref().is_some_and(|publisher| publisher.is_due(&self.following))
    }

    /// Applies committed entries until this replica is elected. Also fails if it [needs a
    /// snapshot](Replica::needs_snapshot).
    pub async fn follow(&mut self) -> Result<Term> {
        match self.follow_or_split().await? {
            Followed::Elected(term) => Ok(term),
            Followed::Split(_) => Err(Error::invalid("the log has a split, so this replica is one of several groups")),
        }
    }

    /// Like [`Replica::follow`], and also returns at a split that this replica has not applied.
    pub async fn follow_or_split(&mut self) -> Result<Followed> {
        loop {
            if let Some(last) = self.leads_after
                && let status = self.group.status()
                && self.applied.max(status.compacted_index()) >= last.index
            {
                self.leads_after = None;
                if (status.term, status.leader) == (last.term, Some(status.id)) {
                    return Ok(Followed::Elected(last.term));
                }
            }
            let event = match self.next_wake().await {
                Wake::Tick => {
                    self.maintain().await?;
                    continue;
                }
                Wake::Readers => {
                    self.following.serve_requests().await?;
                    if let Some(publisher) = &mut self.publisher {
                        publisher.on_wake(&mut self.following, self.applied);
                    }
                    continue;
                }
                Wake::CaughtUp => {
                    self.has_caught_up = true;
                    self.apply_buffered().await?;
                    continue;
                }
                Wake::Event(event) => event,
            };
            match event {
                RaftEvent::Entry { log_id, bytes } if bytes.starts_with(&SPLIT_HEADER) => {
                    self.applied = log_id.index;
                    if let Some(split) = self.on_split_entry(&bytes).await? {
                        return Ok(Followed::Split(split));
                    }
                }
                RaftEvent::Entry { log_id, bytes } => self.apply_entry(log_id.index, &bytes).await?,
                RaftEvent::BecameLeader { term } => return Ok(Followed::Elected(term)),
                RaftEvent::MembersChanged { log_id, .. } => self.applied = log_id.index,
                RaftEvent::Failed { error } => return Err(error),
                RaftEvent::NeedsSnapshot { replica } if replica == self.group.status().id => {
                    self.needs_snapshot = true;
                    return Err(Error::invalid(
                        "this replica lacks log entries that the leader can no longer send: it needs a new snapshot",
                    ));
                }
                // These concern only a current or former leader.
                RaftEvent::Committed { .. }
                | RaftEvent::LostLeadership { .. }
                | RaftEvent::LeaderChanged { .. }
                | RaftEvent::Overwritten { .. }
                | RaftEvent::NeedsSnapshot { .. } => {}
            }
        }
    }

    /// Returns the split, unless the tables are from after it.
    async fn on_split_entry(&mut self, entry: &[u8]) -> Result<Option<Split>> {
        match SplitEntry::from_entry(entry) {
            None => Err(Error::corrupt(self.host.fs().root(), 0, "the log has a malformed split entry")),
            Some(SplitEntry::Flush) => self.apply_and_flush(Some(self.following.through())).await.map(|()| None),
            Some(SplitEntry::Split(split)) => {
                Ok(self.following.slots().is_none_or(|slots| slots.contains(split.given.start())).then_some(split))
            }
        }
    }

    /// Keeps disk space free, and checks for damage.
    async fn maintain(&mut self) -> Result<()> {
        let Some(monitor) = self.monitor.clone() else { return Ok(()) };
        if monitor.may_rebuild() {
            self.needs_snapshot = true;
            return Err(Error::invalid("this replica has a damaged table: it needs a new snapshot"));
        }
        let is_slow_tick = self.ticks.is_multiple_of(SLOW_TICKS);
        let space = monitor.space(self.unflushed.bytes());
        // The search for garbage reads samples of the tables.
        let garbage_divisor =
            space.garbage_divisor().filter(|_| space.is_low() || self.ticks.is_multiple_of(10 * SLOW_TICKS));
        self.ticks += 1;
        self.following.disk_space().reserve_for_log(space.reserved_from_compaction());
        let overdue = self.unflushed.fit_to_space(space, is_slow_tick);
        if is_slow_tick || self.unflushed.awaits_flush() {
            self.apply_and_flush(overdue).await?;
        }
        if is_slow_tick && let Some(damage) = self.following.maintain(garbage_divisor).await? {
            monitor.note_damage(&damage);
        }
        let status = self.group.status();
        // Entries that were compacted since the open are in the tables, and are not delivered.
        monitor.note_applied(self.applied.max(status.compacted_index()), self.unflushed.bytes());
        monitor.hand_over_if_lagging(&status);
        Ok(())
    }

    /// Whether this replica cannot continue, because its leader no longer has the next entries or
    /// because its tables are damaged. [`fetch_snapshot`](super::fetch_snapshot) replaces it, once
    /// it is [closed](Replica::close) and its Raft node has shut down.
    pub fn needs_snapshot(&self) -> bool {
        self.needs_snapshot
    }

    pub(super) async fn apply_entry(&mut self, index: LogIndex, entry: &[u8]) -> Result<()> {
        self.applied = index;
        let proposal = self.assembler.add(entry).map_err(|damage| damage.in_file(&self.host.fs().root(), 0))?;
        let Some(proposal) = proposal else { return Ok(()) };
        let len = proposal.len();
        self.unflushed.push(index, self.following.enqueue(proposal)?, len);
        // A health report must not count a load as applied before it has taken its space.
        if self.following.is_batch_full() || has_load_marker(entry) { self.apply_buffered().await } else { Ok(()) }
    }

    async fn apply_buffered(&mut self) -> Result<()> {
        let overdue = self.unflushed.overdue();
        self.apply_and_flush(overdue).await
    }

    async fn apply_and_flush(&mut self, overdue: Option<CommitTs>) -> Result<()> {
        // After an open, readers should not see the log being replayed.
        let publishes = self.has_caught_up && self.is_publication_due();
        let in_tables = self.following.apply(overdue, publishes).await?;
        if let Some(publisher) = self.publisher.as_mut().filter(|_| publishes) {
            publisher.publish(&self.following);
        }
        if let Some(last) = self.unflushed.mark_flushed(in_tables) {
            self.group.compact_log(last);
        }
        Ok(())
    }

    /// Starts to serve as leader, in the term that [`Replica::follow`] returned. Proposals are
    /// built on `executor`, whose thread must outlive the engine.
    pub async fn promote(mut self, term: Term, executor: Rc<dyn Executor>) -> Result<Promotion> {
        let start = self.following.start_epoch()?;
        if !leader::reserve_timestamps(&mut self, term, start, &*executor).await? {
            return Ok(Promotion::Follower(Box::new(self)));
        }
        self.apply_buffered().await?;
        self.following.serve_requests().await?;
        if let Err(error) = self.following.stop().await {
            self.close().await;
            return Err(error);
        }
        let Replica { host, group, following, applied, unflushed, voting, monitor, publisher, .. } = self;
        let reads = publisher.as_ref().map(Publisher::server);
        reads.iter().for_each(|reads| reads.on_committed(LogId { term, index: applied }, start));
        let monitor = monitor.map(|monitor| (monitor, Arc::clone(following.disk_space())));
        let duties = LeaderDuties { voting, monitor, reads: reads.clone() };
        let (leadership, entries) = Leadership::start(group, term, applied, unflushed, duties, executor);
        let serving = following.serve(start, entries).await?;
        let engine = Engine::from_open_db(host, serving, None)?;
        reads.iter().for_each(|reads| reads.serve(engine.client()));
        Ok(Promotion::Leader(engine, leadership))
    }

    /// Closes a replica that is not serving.
    pub async fn close(self) {
        // It has no shards of its own that could fail. Its backups end here.
        let _ = self.engine.close_async().await;
        self.following.close().await;
    }
}
