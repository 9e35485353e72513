//! A replica in the leader role: it batches its shards' commits into proposals, proposes them to
//! Raft, and notifies the shards when they are committed.
//!
//! Guards: proposals enter the log in the order in which they were built. No client is acknowledged
//! before a quorum has the last entry of its proposal.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::event::Event;
use corering_base::ids::{CommitTs, Lsn};
use corering_base::pending::{Completer, Pending, pending};
use corering_raft::{ENTRY_LEN_MAX, FeatureLevel, LogId, LogIndex, RaftError, RaftEvent, RaftGroup, Term};
use corering_runtime::{Executor, LocalFuture, TaskClass};
use futures_lite::future::{or, poll_fn};

use super::reads::ReadIndexServer;
use super::supervisor::Supervisor;
use super::unflushed::UnflushedProposals;
use super::{HealthMonitor, Replica, VoterPolicy, membership};
use crate::shard::proposals::{CommitProposal, LeaderGroup, Proposer, ReadEntries, reserve_for};
use crate::shard::table_manager::disk_budget::DiskBudget;

/// Longer proposals are split into several entries, so that no entry delays the other messages
/// between the nodes.
const ENTRY_LEN: usize = 1 << 20;
const _: () = assert!(ENTRY_LEN <= ENTRY_LEN_MAX);
/// Check for log entries to compact once this many proposals are unflushed.
const COMPACT_CHECK_PROPOSALS: usize = 64;
/// The interval at which the set of voters is reviewed.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(200);
/// The retry interval during a leadership transfer.
const TRANSFER_RETRY: Duration = Duration::from_millis(1);

/// A replica's leadership in one term.
pub struct Leadership {
    ended: Pending<()>,
    resign: Arc<Event>,
}

/// What a leader does besides replicating its commits.
pub(super) struct LeaderDuties {
    pub voting: VoterPolicy,
    pub monitor: Option<(Arc<HealthMonitor>, Arc<DiskBudget>)>,
    pub reads: Option<Arc<ReadIndexServer>>,
}

impl Leadership {
    /// Resolves once this replica is no longer the leader. Clients that were still waiting have
    /// been told that the outcome of their writes is unknown. Fails if this replica's disk failed.
    pub async fn ended(self) -> Result<()> {
        self.ended.await
    }

    /// Like [`Leadership::ended`], for a caller that may [resign](Leadership::resign) instead.
    pub async fn wait(&mut self) -> Result<()> {
        (&mut self.ended).await
    }

    /// Stops the engine as if it were deposed, although the Raft node stays leader. Afterwards the
    /// engine proposes nothing more (law 18).
    pub async fn resign(self) -> Result<()> {
        self.resign.set();
        self.ended.await
    }

    pub(super) fn start(
        group: Arc<dyn RaftGroup>,
        term: Term,
        applied: LogIndex,
        unflushed: UnflushedProposals,
        LeaderDuties { voting, monitor, reads }: LeaderDuties,
        executor: Rc<dyn Executor>,
    ) -> (Leadership, Arc<Proposer>) {
        let entries = Arc::new(Proposer::new(Box::new(GroupInTerm { group: Arc::clone(&group), term })));
        let (completer, ended) = pending(None);
        let context = Rc::new(LeaderContext {
            group,
            term,
            entries: Arc::clone(&entries),
            executor: Rc::clone(&executor),
            applied: Cell::new(applied),
            proposed: Cell::new((applied, 0)),
            in_flight: RefCell::default(),
            has_resigned: Cell::new(false),
            unflushed: RefCell::new(unflushed),
            monitor: monitor.as_ref().map(|(monitor, _)| Arc::clone(monitor)),
            reads,
        });
        context.spawn(Box::pin(run_proposer(Rc::clone(&context))));
        context.spawn(Box::pin(run_read_index(Rc::clone(&context))));
        if let Some((monitor, disk_budget)) = monitor {
            let supervisor = Supervisor::new(Rc::clone(&context), monitor, disk_budget, voting.voters);
            context.spawn(Box::pin(supervisor.run()));
        }
        context.spawn(Box::pin(run_membership(Rc::clone(&context), voting)));
        let resign = Arc::<Event>::default();
        executor.spawn(TaskClass::Foreground, Box::pin(run_event_loop(context, Arc::clone(&resign), completer)));
        (Leadership { ended, resign }, entries)
    }
}

/// The Raft group, bound to this leader's term.
struct GroupInTerm {
    group: Arc<dyn RaftGroup>,
    term: Term,
}

impl LeaderGroup for GroupInTerm {
    fn has_lease(&self) -> bool {
        self.group.has_lease(self.term)
    }

    fn honours_intents(&self) -> bool {
        self.group.feature_level() >= FeatureLevel::PREPARED_TRANSACTIONS
    }

    fn retained(&self) -> Range<u64> {
        self.group.retained_after().0..self.group.status().commit_index.0
    }

    fn read(&self, executor: &Rc<dyn Executor>, after: u64) -> LocalFuture<'static, Option<ReadEntries>> {
        let read = self.group.read_committed(executor, LogIndex(after));
        Box::pin(async move { read.await.map(|(entries, last)| (entries, last.0)) })
    }
}

/// The state that the leader's tasks share.
pub(super) struct LeaderContext {
    pub group: Arc<dyn RaftGroup>,
    pub term: Term,
    pub entries: Arc<Proposer>,
    pub executor: Rc<dyn Executor>,
    /// The index of the last log entry that was delivered to this replica.
    pub applied: Cell<LogIndex>,
    /// The last entry that was proposed, and the write quota that was spent up to it.
    pub proposed: Cell<(LogIndex, u64)>,
    /// Proposals that may not be both committed and durable here yet, oldest first.
    in_flight: RefCell<VecDeque<InFlightProposal>>,
    pub unflushed: RefCell<UnflushedProposals>,
    has_resigned: Cell<bool>,
    monitor: Option<Arc<HealthMonitor>>,
    reads: Option<Arc<ReadIndexServer>>,
}

struct InFlightProposal {
    last: LogIndex,
    through: CommitTs,
    len: usize,
    ends: Vec<Lsn>,
    is_committed: bool,
}

/// Proposes entries in order, and returns the index of the last. `None`: this node is no longer the
/// leader.
async fn propose_entries(
    group: &dyn RaftGroup,
    term: Term,
    executor: &dyn Executor,
    entries: Vec<Arc<[u8]>>,
) -> Option<LogIndex> {
    let mut last = None;
    for entry in entries {
        if last.is_some() {
            // One entry per log write: a long write would look like a slow disk, and cost the
            // leadership.
            group.ready_to_propose(term).await.ok()?;
        }
        last = loop {
            match group.propose(term, Arc::clone(&entry)) {
                Ok(log_id) => break Some(log_id.index),
                Err(RaftError::TooManyUncommitted) => group.ready_to_propose(term).await.ok()?,
                Err(RaftError::TransferInProgress) => executor.sleep(TRANSFER_RETRY).await,
                Err(RaftError::NotLeader { .. } | RaftError::InvalidMembership { .. }) => return None,
            }
        };
    }
    last
}

/// Commits a reservation of the commit timestamps after `start` for this leader. Returns false if
/// it loses leadership.
pub(super) async fn reserve_timestamps(
    replica: &mut Replica,
    term: Term,
    start: CommitTs,
    executor: &dyn Executor,
) -> Result<bool> {
    let entries = reserve_for(replica.following.shards(), start, replica.following.now(), ENTRY_LEN);
    let Some(last) = propose_entries(&*replica.group, term, executor, entries).await else { return Ok(false) };
    loop {
        match replica.group.next_event(replica.applied).await {
            RaftEvent::Entry { log_id, bytes } => {
                replica.apply_entry(log_id.index, &bytes).await?;
                if log_id.index >= last {
                    return Ok(true);
                }
            }
            RaftEvent::MembersChanged { log_id, .. } => replica.applied = log_id.index,
            RaftEvent::LostLeadership { .. } => return Ok(false),
            RaftEvent::Failed { error } => return Err(error),
            RaftEvent::Committed { .. }
            | RaftEvent::BecameLeader { .. }
            | RaftEvent::LeaderChanged { .. }
            | RaftEvent::Overwritten { .. }
            | RaftEvent::NeedsSnapshot { .. } => {}
        }
    }
}

/// Builds the next proposal as soon as the previous one is written locally, from all commits that
/// have arrived. A lone writer never waits, and concurrent writers share an entry.
async fn run_proposer(context: Rc<LeaderContext>) {
    let LeaderContext { group, term, entries, executor, in_flight, proposed, .. } = &*context;
    loop {
        entries.wanted.wait().await;
        loop {
            if group.ready_to_propose(*term).await.is_err() {
                return;
            }
            let spent = entries.quota.drawn();
            let Some(CommitProposal { entries, through, ends }) = entries.build_proposal(&**executor, ENTRY_LEN).await
            else {
                proposed.set((proposed.get().0, spent));
                break;
            };
            let len = entries.iter().map(|entry| entry.len()).sum();
            let Some(last) = propose_entries(&**group, *term, &**executor, entries).await else { return };
            proposed.set((last, spent));
            in_flight.borrow_mut().push_back(InFlightProposal { last, through, len, ends, is_committed: false });
        }
    }
}

/// Confirms leadership with one read index check for all requests that are waiting.
async fn run_read_index(context: Rc<LeaderContext>) {
    let LeaderContext { group, term, entries, .. } = &*context;
    loop {
        entries.read_requested.wait().await;
        let waiting = entries.take_read_requests();
        if waiting.is_empty() {
            continue;
        }
        let confirmed = group.read_index(*term).await.map_err(|_| Error::Closed);
        let is_over = confirmed.is_err();
        waiting.into_iter().for_each(|completer| completer.complete(confirmed.clone()));
        if is_over {
            return;
        }
    }
}

/// Promotes learners that have caught up, as long as more voters are needed. Switches to replicating
/// edits once all members can redo them. Tells the shards whether another voter is intact.
async fn run_membership(context: Rc<LeaderContext>, voting: VoterPolicy) {
    let LeaderContext { group, term, executor, monitor, .. } = &*context;
    let (mut commit_index, mut faults) = (LogIndex(u64::MAX), membership::Faults::default());
    let mut abandoned = membership::AbandonedLearner::default();
    loop {
        let mut status = group.status();
        if status.term != *term || status.leader != Some(status.id) {
            return;
        }
        let without_abandoned = abandoned.observe(&status, MEMBERSHIP_INTERVAL);
        faults.add_to(&mut status, &[group.faulty_disks(), group.distant_replicas()].concat(), MEMBERSHIP_INTERVAL);
        let unfit = monitor.as_ref().map(|monitor| monitor.unfit_to_vote(&status)).unwrap_or_default();
        let is_caught_up = |id| {
            !unfit.contains(&id)
                && status
                    .match_indexes
                    .iter()
                    .any(|(replica, match_index)| *replica == id && *match_index >= commit_index)
        };
        let next = membership::next_membership(&status, voting, &group.late_replicas(), is_caught_up);
        if let Some(members) = next.or(without_abandoned) {
            // Rejected while another change is in progress. The next round tries again.
            let _ = group.change_members(&status, members);
        }
        if group.feature_level() >= FeatureLevel::RAFT_RS {
            context.entries.replicate_edits();
        }
        let damaged = monitor.as_ref().map(|monitor| monitor.damaged(&status)).unwrap_or_default();
        context.entries.note_intact_peer(super::repair::intact_peers(&status, &damaged).next().is_some());
        commit_index = status.commit_index;
        executor.sleep(MEMBERSHIP_INTERVAL).await;
    }
}

async fn run_event_loop(context: Rc<LeaderContext>, resign: Arc<Event>, completer: Completer<()>) {
    let ended = loop {
        let resigned = async {
            resign.wait().await;
            context.has_resigned.set(true);
            // Lets the tasks that wait for these end.
            context.entries.wanted.set();
            context.entries.read_requested.set();
            RaftEvent::LostLeadership { term: context.term }
        };
        match or(resigned, context.group.next_event(context.applied.get())).await {
            RaftEvent::Committed { through } => context.on_committed(through),
            RaftEvent::Entry { log_id, .. } => context.on_durable(log_id.index),
            RaftEvent::MembersChanged { log_id, .. } => context.applied.set(log_id.index),
            RaftEvent::LostLeadership { .. } if planted(Canary::KeepLeaderMemory) => {}
            RaftEvent::LostLeadership { .. } => break Ok(()),
            RaftEvent::Failed { error } => break Err(error),
            RaftEvent::BecameLeader { .. }
            | RaftEvent::LeaderChanged { .. }
            | RaftEvent::Overwritten { .. }
            | RaftEvent::NeedsSnapshot { .. } => {}
        }
    };
    let reason = ended.as_ref().err().map_or_else(|| "another replica is the leader".to_owned(), Error::to_string);
    // The tables forget their damage when they are reopened.
    context.report_damage();
    context.monitor.iter().for_each(|monitor| monitor.note_closing());
    context.reads.iter().for_each(|reads| reads.step_down());
    context.entries.step_down(&reason);
    completer.complete(ended);
}

impl LeaderContext {
    /// Starts a task that takes no further step after a resignation.
    fn spawn(self: &Rc<Self>, task: LocalFuture<'static, ()>) {
        let context = Rc::clone(self);
        let resigned = poll_fn(move |_| if context.has_resigned.get() { Poll::Ready(()) } else { Poll::Pending });
        self.executor.spawn(TaskClass::Foreground, Box::pin(or(resigned, task)));
    }

    /// The entries up to this index are committed.
    fn on_committed(&self, through: LogIndex) {
        let mut newest = None;
        for proposal in self.in_flight.borrow_mut().iter_mut().take_while(|proposal| proposal.last <= through) {
            if !std::mem::replace(&mut proposal.is_committed, true) {
                newest = Some((proposal.ends.clone(), proposal.last, proposal.through));
            }
        }
        if let Some((ends, index, through)) = newest {
            self.entries.on_committed(&ends);
            self.reads.iter().for_each(|reads| reads.on_committed(LogId { term: self.term, index }, through));
        }
    }

    /// The entries up to this index are committed and durable in this replica's log.
    fn on_durable(&self, through: LogIndex) {
        self.applied.set(through);
        self.on_committed(through);
        let mut newest = None;
        let mut unflushed = self.unflushed.borrow_mut();
        let mut waiting = self.in_flight.borrow_mut();
        while waiting.front().is_some_and(|proposal| proposal.last <= through)
            && let Some(proposal) = waiting.pop_front()
        {
            unflushed.push(proposal.last, proposal.through, proposal.len);
            newest = Some(proposal.ends);
        }
        drop(waiting);
        if let Some(ends) = newest {
            self.entries.on_persisted(&ends);
        }
        let is_due = unflushed.len() >= COMPACT_CHECK_PROPOSALS || unflushed.exceeds_limit();
        drop(unflushed);
        if is_due {
            self.compact_log();
        }
        if let Some(through) = self.unflushed.borrow_mut().overdue() {
            self.entries.flush_through(through);
        }
    }

    /// Reports to the monitor if a table was found damaged, and returns whether one was.
    pub fn report_damage(&self) -> bool {
        let damage = self.entries.damage();
        self.monitor.iter().zip(&damage).for_each(|(monitor, error)| monitor.note_damage(error));
        damage.is_some()
    }

    /// Compacts the log entries that are in the tables of all shards.
    pub fn compact_log(&self) {
        if let Some(last) = self.unflushed.borrow_mut().mark_flushed(self.entries.flushed_through()) {
            self.group.compact_log(last);
        }
    }
}
