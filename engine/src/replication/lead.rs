//! A copy that leads: cuts its shards' commits into entries, has the group agree on them, and says so to the shards.
//!
//! Guards: entries get their places in the order in which they were cut; nobody is answered before a majority has the last entry of a cut.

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

/// Longer cuts go in several entries, so that none holds up what else the nodes have to tell each other.
const ENTRY_LEN: usize = 1 << 20;
const _: () = assert!(ENTRY_LEN <= ENTRY_LEN_MAX);
/// After so many cuts is looked which of them tables have.
const LOOK_EVERY: usize = 64;
/// How often is looked who votes.
const MEMBERS_EVERY: Duration = Duration::from_millis(200);
/// While the lead is being handed over.
const RETRY: Duration = Duration::from_millis(1);

/// The lead of one term.
pub struct Lead {
    ended: Pending<()>,
}

impl Lead {
    /// Ready once this copy leads no more: whoever still waited for an answer was told that nobody knows yet what became of it. Fails if this
    /// copy's disk did.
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

/// The group as of this lead.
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

/// What the tasks of a lead share.
pub(super) struct Leading {
    pub group: Arc<dyn Group>,
    pub term: Term,
    pub entries: Arc<Entries>,
    pub executor: Rc<dyn Executor>,
    /// The last entry of the group's log that this copy was told of.
    pub applied: Cell<Index>,
    /// The last entry that was proposed, and the write quota that was spent up to it.
    pub proposed: Cell<(Index, u64)>,
    /// Cuts that this copy's log may lack, oldest first.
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

/// Give entries their places. `None`: this node leads no more.
async fn give(group: &dyn Group, term: Term, executor: &dyn Executor, entries: Vec<Arc<[u8]>>) -> Option<Index> {
    let mut last = None;
    for entry in entries {
        if last.is_some() {
            // One entry for each write of the log: a long write would look like a slow disk, and cost the leadership.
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

/// Have the group agree that numbers behind `start` are this copy's to give out. False if it leads no more.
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

/// Cuts the next entry as soon as the one before is written here, with whatever has come: a lone writer waits for nobody, and many share one.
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

/// Asks a majority whether this copy still leads, for all requests at once that wait for that.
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

/// Has copies vote that have everything, as far as there is need of votes.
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
            // Refused while another change is under way: then it is looked again.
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
    let why = ended.as_ref().err().map_or_else(|| "another copy leads".to_owned(), Error::to_string);
    // The tables forget their damage when they are opened again.
    leading.report_damage();
    leading.entries.give_up(&why);
    told.complete(ended);
}

impl Leading {
    /// A majority has every entry up to here.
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

    /// So has this copy's log.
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

    /// Tells the monitor if a table was found damaged.
    pub fn report_damage(&self) {
        if let Some(monitor) = &self.monitor
            && let Some(error) = self.entries.damage()
        {
            monitor.note_damage(&error);
        }
    }

    /// Releases the entries that the tables of all shards have.
    pub fn compact_log(&self) {
        if let Some(last) = self.unsaved.borrow_mut().saved(self.entries.in_tables()) {
            self.group.let_go(last);
        }
    }
}
