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
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Lsn};
use corering_base::pending::{Completer, Pending, pending};
use corering_raft::{ENTRY_LEN_MAX, Event, Group, Index, Refused, Term};
use corering_runtime::{Executor, LocalFuture, TaskClass};

use super::supervise::Supervisor;
use super::unsaved::Unsaved;
use super::{Copy, Monitor, Voting, members};
use crate::shard::entries::{Cut, Entries, OfGroup, ReadAgain, reserve_for};
use crate::shard::keeper::room::DiskRoom;

/// Longer proposals are split into several entries, so that no entry delays the other messages
/// between the nodes.
const ENTRY_LEN: usize = 1 << 20;
const _: () = assert!(ENTRY_LEN <= ENTRY_LEN_MAX);
/// Check for log entries to compact once this many proposals are unflushed.
const LOOK_EVERY: usize = 64;
/// The interval at which the set of voters is reviewed.
const MEMBERS_EVERY: Duration = Duration::from_millis(200);
/// The retry interval during a leadership transfer.
const RETRY: Duration = Duration::from_millis(1);

/// A replica's leadership in one term.
pub struct Lead {
    ended: Pending<()>,
}

impl Lead {
    /// Resolves once this replica is no longer the leader. Clients that were still waiting have
    /// been told that the outcome of their writes is unknown. Fails if this replica's disk failed.
    pub async fn ended(self) -> Result<()> {
        self.ended.await
    }

    pub(super) fn begin(
        group: Arc<dyn Group>,
        term: Term,
        applied: Index,
        unsaved: Unsaved,
        voting: Voting,
        monitor: Option<(Arc<Monitor>, Arc<DiskRoom>)>,
        executor: Rc<dyn Executor>,
    ) -> (Lead, Arc<Entries>) {
        let entries = Arc::new(Entries::new(Box::new(OwnTerm { group: Arc::clone(&group), term })));
        let (told, ended) = pending(None);
        let leading = Rc::new(Leading {
            group,
            term,
            entries: Arc::clone(&entries),
            executor: Rc::clone(&executor),
            applied: Cell::new(applied),
            proposed: Cell::new((applied, 0)),
            sent: RefCell::default(),
            unsaved: RefCell::new(unsaved),
            monitor: monitor.as_ref().map(|(monitor, _)| Arc::clone(monitor)),
        });
        executor.spawn(TaskClass::Foreground, Box::pin(propose(Rc::clone(&leading))));
        executor.spawn(TaskClass::Foreground, Box::pin(confirm(Rc::clone(&leading))));
        if let Some((monitor, room)) = monitor {
            let supervisor = Supervisor::new(Rc::clone(&leading), monitor, room);
            executor.spawn(TaskClass::Foreground, Box::pin(supervisor.run()));
        }
        executor.spawn(TaskClass::Foreground, Box::pin(keep_members(Rc::clone(&leading), voting)));
        executor.spawn(TaskClass::Foreground, Box::pin(listen(leading, told)));
        (Lead { ended }, entries)
    }
}

/// The Raft group, bound to this leader's term.
struct OwnTerm {
    group: Arc<dyn Group>,
    term: Term,
}

impl OfGroup for OwnTerm {
    fn has_lease(&self) -> bool {
        self.group.may_answer(self.term)
    }

    fn kept(&self) -> Range<u64> {
        self.group.oldest().0..self.group.status().agreed.0
    }

    fn read(&self, executor: &Rc<dyn Executor>, after: u64) -> LocalFuture<'static, Option<ReadAgain>> {
        let read = self.group.read(executor, Index(after));
        Box::pin(async move { read.await.map(|(entries, last)| (entries, last.0)) })
    }
}

/// The state that the leader's tasks share.
pub(super) struct Leading {
    pub group: Arc<dyn Group>,
    pub term: Term,
    pub entries: Arc<Entries>,
    pub executor: Rc<dyn Executor>,
    /// The index of the last log entry that was delivered to this replica.
    pub applied: Cell<Index>,
    /// The last entry that was proposed, and the write quota that was spent up to it.
    pub proposed: Cell<(Index, u64)>,
    /// Proposals that may not be both committed and durable here yet, oldest first.
    sent: RefCell<VecDeque<Sent>>,
    pub unsaved: RefCell<Unsaved>,
    monitor: Option<Arc<Monitor>>,
}

struct Sent {
    last: Index,
    through: CommitTs,
    len: usize,
    ends: Vec<Lsn>,
    is_agreed: bool,
}

/// Proposes entries in order, and returns the index of the last. `None`: this node is no longer the
/// leader.
async fn give(group: &dyn Group, term: Term, executor: &dyn Executor, entries: Vec<Arc<[u8]>>) -> Option<Index> {
    let mut last = None;
    for entry in entries {
        if last.is_some() {
            // One entry per log write: a long write would look like a slow disk, and cost the
            // leadership.
            group.turn(term).await.ok()?;
        }
        last = loop {
            match group.propose(term, Arc::clone(&entry)) {
                Ok(place) => break Some(place.index),
                Err(Refused::Full) => group.turn(term).await.ok()?,
                Err(Refused::HandingOver) => executor.sleep(RETRY).await,
                Err(Refused::NotLeading { .. } | Refused::Members { .. }) => return None,
            }
        };
    }
    last
}

/// Commits a reservation of the commit timestamps after `start` for this leader. Returns false if
/// it loses leadership.
pub(super) async fn reserve(copy: &mut Copy, term: Term, start: CommitTs, executor: &dyn Executor) -> Result<bool> {
    let cut = reserve_for(copy.following.shards(), start, copy.following.now(), ENTRY_LEN);
    let Some(last) = give(&*copy.group, term, executor, cut).await else { return Ok(false) };
    loop {
        match copy.group.next(copy.applied).await {
            Event::Entry { place, bytes } => {
                copy.take(place.index, &bytes).await?;
                if place.index >= last {
                    return Ok(true);
                }
            }
            Event::Members { place, .. } => copy.applied = place.index,
            Event::LeadsNoMore { .. } => return Ok(false),
            Event::Failed { error } => return Err(error),
            Event::Agreed { .. }
            | Event::Leads { .. }
            | Event::Follows { .. }
            | Event::Fell { .. }
            | Event::NeedsFilling { .. } => {}
        }
    }
}

/// Builds the next proposal as soon as the previous one is written locally, from all commits that
/// have arrived. A lone writer never waits, and concurrent writers share an entry.
async fn propose(leading: Rc<Leading>) {
    let Leading { group, term, entries, executor, sent, proposed, .. } = &*leading;
    loop {
        entries.wanted.wait().await;
        loop {
            if group.turn(*term).await.is_err() {
                return;
            }
            let spent = entries.quota.drawn();
            let Some(Cut { entries, through, ends }) = entries.cut(&**executor, ENTRY_LEN).await else {
                proposed.set((proposed.get().0, spent));
                break;
            };
            let len = entries.iter().map(|entry| entry.len()).sum();
            let Some(last) = give(&**group, *term, &**executor, entries).await else { return };
            proposed.set((last, spent));
            sent.borrow_mut().push_back(Sent { last, through, len, ends, is_agreed: false });
        }
    }
}

/// Confirms leadership with one read index check for all requests that are waiting.
async fn confirm(leading: Rc<Leading>) {
    let Leading { group, term, entries, .. } = &*leading;
    loop {
        entries.asked.wait().await;
        let waiting = entries.take_unconfirmed();
        if waiting.is_empty() {
            continue;
        }
        let confirmed = group.ask(*term).await.map_err(|_| Error::Closed);
        let is_over = confirmed.is_err();
        waiting.into_iter().for_each(|answer| answer.complete(confirmed.clone()));
        if is_over {
            return;
        }
    }
}

/// Promotes learners that have caught up, as long as more voters are needed.
async fn keep_members(leading: Rc<Leading>, voting: Voting) {
    let Leading { group, term, executor, monitor, .. } = &*leading;
    let mut agreed = Index(u64::MAX);
    loop {
        let status = group.status();
        if status.term != *term || status.leader != Some(status.id) {
            return;
        }
        let damaged = monitor.as_ref().map(|monitor| monitor.damaged(&status)).unwrap_or_default();
        let near = |id| {
            !damaged.contains(&id) && status.behind.iter().any(|(copy, matched)| *copy == id && *matched >= agreed)
        };
        if let Some(members) = members::next(&status, voting, near) {
            // Rejected while another change is in progress. The next round tries again.
            let _ = group.change(&status, members);
        }
        agreed = status.agreed;
        executor.sleep(MEMBERS_EVERY).await;
    }
}

async fn listen(leading: Rc<Leading>, told: Completer<()>) {
    let ended = loop {
        match leading.group.next(leading.applied.get()).await {
            Event::Agreed { through } => leading.agreed(through),
            Event::Entry { place, .. } => leading.kept(place.index),
            Event::Members { place, .. } => leading.applied.set(place.index),
            Event::LeadsNoMore { .. } if planted(Canary::KeepMemoryOfLead) => {}
            Event::LeadsNoMore { .. } => break Ok(()),
            Event::Failed { error } => break Err(error),
            Event::Leads { .. } | Event::Follows { .. } | Event::Fell { .. } | Event::NeedsFilling { .. } => {}
        }
    };
    let why = ended.as_ref().err().map_or_else(|| "another replica is the leader".to_owned(), Error::to_string);
    // The tables forget their damage when they are reopened.
    leading.report_damage();
    leading.entries.give_up(&why);
    told.complete(ended);
}

impl Leading {
    /// The entries up to this index are committed.
    fn agreed(&self, through: Index) {
        let mut newest = None;
        for sent in self.sent.borrow_mut().iter_mut().take_while(|sent| sent.last <= through) {
            if !std::mem::replace(&mut sent.is_agreed, true) {
                newest = Some(sent.ends.clone());
            }
        }
        if let Some(ends) = newest {
            self.entries.agreed(&ends);
        }
    }

    /// The entries up to this index are committed and durable in this replica's log.
    fn kept(&self, through: Index) {
        self.applied.set(through);
        self.agreed(through);
        let mut newest = None;
        let mut unsaved = self.unsaved.borrow_mut();
        let mut waiting = self.sent.borrow_mut();
        while waiting.front().is_some_and(|sent| sent.last <= through)
            && let Some(sent) = waiting.pop_front()
        {
            unsaved.push(sent.last, sent.through, sent.len);
            newest = Some(sent.ends);
        }
        drop(waiting);
        if let Some(ends) = newest {
            self.entries.kept(&ends);
        }
        let is_due = unsaved.len() >= LOOK_EVERY || unsaved.is_large();
        drop(unsaved);
        if is_due {
            self.compact_log();
        }
        if let Some(through) = self.unsaved.borrow_mut().overdue() {
            self.entries.save(through);
        }
    }

    /// Reports to the monitor if a table was found damaged.
    pub fn report_damage(&self) {
        if let Some(monitor) = &self.monitor
            && let Some(error) = self.entries.damage()
        {
            monitor.note_damage(&error);
        }
    }

    /// Compacts the log entries that are in the tables of all shards.
    pub fn compact_log(&self) {
        if let Some(last) = self.unsaved.borrow_mut().saved(self.entries.in_tables()) {
            self.group.let_go(last);
        }
    }
}
