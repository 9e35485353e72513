//! Watches, as a chain of long polls to each of their groups.
//!
//! Guards: each poll names the position that the last one reached, so no change is lost or repeated
//! when a link breaks. A poll starts only when the last page was consumed, so a slow reader lags at
//! the server as it does locally. After a restart of a single server, the watch goes on only if the
//! database still has the last change that the watch has received.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::channel::Channel;
use super::groups::foreign_position;
use super::identity::Served;
use super::{Call, Connection, lock, set_deadline};
use crate::engine::slots::{SLOTS, SlotRange, slot_of};
use crate::engine::{
    CommitTs, DeletedRange, Keyspace, ScanRange, WatchKeys, WatchOptions, WatchSelection, WatchUpdate,
};
use crate::protocol::{GroupVersion, Request, WatchPage, WatchSpec};
use crate::routing::{slot_of_prefix, slot_of_range};
use crate::status::corering_status::CORERING_ERROR_COMPACTED;
use crate::{Error, Result};

/// An idle watch learns its progress this often, which keeps its position within the server's log.
const POLL_WAIT: Duration = Duration::from_secs(1);

/// A change feed. It ends with `DISCONNECTED` once the server has been away for the connection's
/// timeout; a new one can start from its progress.
pub struct Watch(Arc<Feed>);

struct Feed {
    channel: Arc<Channel>,
    /// Names the watch in each of its groups.
    object: u64,
    spec: WatchSpec,
    state: Mutex<FeedState>,
    arrived: Condvar,
}

#[derive(Default)]
struct FeedState {
    /// Each with the first slot of its part.
    updates: VecDeque<(u16, WatchUpdate)>,
    /// The slot of all watched keys, if they have the same.
    only_slot: Option<u16>,
    parts: BTreeMap<u16, FeedPart>,
    /// The single server's database, in which alone the positions have a meaning.
    served: Option<Served>,
    /// The last commit before the watch's start.
    first_commit: CommitTs,
    last_event: Option<CommitTs>,
    end: Option<Error>,
    notify: Option<Arc<dyn Fn() + Send + Sync>>,
}

/// The watch in one group. After a split it reads that group's log past the split, and only then
/// starts at the children.
struct FeedPart {
    progress: GroupVersion,
    /// The group's present slots, once it has sent all changes of its former ones.
    kept: Option<SlotRange>,
    queued: usize,
    is_polling: bool,
}

/// Each group would report a range delete in its own time, and so seem to undo the others' later writes.
fn end_at_range_delete(page: &mut WatchPage) {
    let spans_groups = |DeletedRange { keyspace, lower, upper, .. }: DeletedRange| {
        let upper = upper.map_or(Bound::Unbounded, Bound::Excluded);
        slot_of_range(&ScanRange { keyspace, lower: Bound::Included(lower), upper, reverse: false }).is_none()
    };
    if let Some(at) = page.updates.iter().position(|update| update.deleted_ranges.iter().cloned().any(spans_groups)) {
        let message = "a range was deleted in several groups, which a watch cannot put in order; read the keys again";
        (page.progress, page.is_past_splits) = (page.updates[at].event.at, false);
        page.end = Some(Error::new(CORERING_ERROR_COMPACTED, message));
        page.updates.truncate(at);
    }
}

/// A poll does not belong to the thread that happens to start it.
fn without_deadline<T>(start: impl FnOnce() -> T) -> T {
    let deadline = set_deadline(None);
    let started = start();
    set_deadline(deadline);
    started
}

fn history_is_gone() -> Error {
    let message = "the server has another database now, or an earlier state of it; read the keys again";
    Error::new(CORERING_ERROR_COMPACTED, message)
}

impl FeedState {
    fn is_ready(&self) -> bool {
        !self.updates.is_empty() || self.end.is_some()
    }

    /// Returns the part's first slot, unless it has no watched key.
    fn add_part(&mut self, progress: GroupVersion) -> Option<u16> {
        let slots = progress.slots.unwrap_or(SlotRange::ALL);
        self.only_slot.is_none_or(|slot| slots.contains(slot)).then(|| {
            self.parts.insert(slots.start(), FeedPart { progress, kept: None, queued: 0, is_polling: false });
            slots.start()
        })
    }

    fn add(&mut self, slot: u16, page: Result<WatchPage>) {
        let is_empty = |update: &WatchUpdate| update.event.changes.is_empty() && update.deleted_ranges.is_empty();
        match (page, self.parts.get_mut(&slot)) {
            _ if self.end.is_some() => {}
            (Ok(mut page), Some(part)) if !page.updates.iter().any(is_empty) => {
                if self.only_slot.is_none() && part.progress.slots.is_some() {
                    end_at_range_delete(&mut page);
                }
                let is_at_split = part.progress.version.is_none() && page.progress == CommitTs::ZERO;
                part.progress.version = (!is_at_split).then_some(page.progress);
                part.kept = page.slots.filter(|_| page.is_past_splits && page.slots != part.progress.slots);
                (part.queued, part.is_polling, self.end) = (page.updates.len(), false, page.end);
                self.last_event = page.updates.last().map(|update| update.event.at).or(self.last_event);
                self.updates.extend(page.updates.into_iter().map(|update| (slot, update)));
            }
            (page, _) => self.end = Some(page.err().unwrap_or_else(Error::malformed)),
        }
    }

    fn reached(&self) -> CommitTs {
        self.parts.values().filter_map(|part| part.progress.version).max().unwrap_or_default()
    }

    /// Fails if the watch cannot continue in the database that the server has now. After a restart, returns
    /// an event that the database must still have: it may have been opened and written in between.
    fn check_history(&mut self, served: Served) -> Result<Option<CommitTs>> {
        let Some(earlier) = self.served.replace(served) else { return Ok(None) };
        if served.lacks_history(&earlier, self.last_event.unwrap_or(self.first_commit), self.reached()) {
            return Err(history_is_gone());
        }
        Ok(self.last_event.filter(|_| served.is_later_run(&earlier)))
    }

    fn follow_splits(&mut self) {
        while let Some((&slot, &FeedPart { progress, kept, .. })) =
            self.parts.iter().find(|(_, part)| part.queued == 0 && part.kept.is_some())
        {
            self.parts.remove(&slot);
            let Some((mut slots, kept)) = progress.slots.zip(kept) else {
                self.add_part(GroupVersion { slots: Some(SlotRange::ALL), version: None });
                continue;
            };
            while let Some([lower, upper]) = slots.halves().filter(|_| slots.end() > kept.end()) {
                self.add_part(GroupVersion { slots: Some(upper), version: None });
                slots = lower;
            }
            self.add_part(GroupVersion { slots: Some(slots), ..progress });
        }
    }
}

impl Connection {
    pub fn watch_selection(&self, keyspace: Keyspace, keys: WatchSelection, options: WatchOptions) -> Result<Watch> {
        let only_slot = match keys.keys() {
            WatchKeys::One(key) => Some(slot_of(key)),
            WatchKeys::Prefix(prefix) => slot_of_prefix(prefix),
        };
        let (channel, object) = (Arc::clone(&self.channel), self.channel.new_id());
        let (spec, state) = (WatchSpec { keyspace, keys, options }, FeedState { only_slot, ..FeedState::default() });
        let feed = Arc::new(Feed { channel, object, spec, state: state.into(), arrived: Condvar::new() });
        let (mut state, named) =
            (lock(&feed.state), options.from.and_then(|from| self.channel.common.versions_named(from)));
        let (mut slot, end) = only_slot.map_or((0, SLOTS), |slot| (slot, slot + 1));
        let is_ambiguous = only_slot.is_none() && named.is_none() && options.from.is_some();
        while slot < end {
            let has_slot = |at: &GroupVersion| at.slots.is_none_or(|slots| slots.contains(slot));
            let (at, page) = if let Some(named) = &named {
                let at = named.iter().copied().find(has_slot).ok_or_else(foreign_position)?;
                (at, feed.poll_from(at, Duration::ZERO).wait()?)
            } else {
                let page = feed.poll(object, Some(slot), options.from, false, Duration::ZERO).wait();
                // The handle may have learned of the groups only by this call.
                let page =
                    if is_ambiguous && self.channel.common.has_groups() { Err(foreign_position()) } else { page }?;
                (GroupVersion { slots: page.slots, version: Some(page.progress) }, page)
            };
            let first = state.add_part(at).filter(|_| has_slot(&at)).ok_or_else(Error::malformed)?;
            slot = at.slots.map_or(SLOTS, SlotRange::end);
            state.add(first, Ok(page));
        }
        state.served = self.channel.dialer.identity.served();
        state.first_commit = state.served.map(|served| served.last_commit_at(state.reached())).unwrap_or_default();
        feed.poll_again(state);
        Ok(Watch(feed))
    }
}

impl Feed {
    fn poll(
        &self,
        object: u64,
        slot: Option<u16>,
        from: Option<CommitTs>,
        starts_at_split: bool,
        wait: Duration,
    ) -> Call<WatchPage> {
        let spec = WatchSpec {
            keys: self.spec.keys.clone(),
            options: WatchOptions { from, ..self.spec.options },
            ..self.spec
        };
        self.channel.call_waiting(&Request::Watch { object, slot, starts_at_split, spec }, wait)
    }

    /// A group never gives away its first slot, so the poll stays with it.
    fn poll_from(&self, GroupVersion { slots, version }: GroupVersion, wait: Duration) -> Call<WatchPage> {
        self.poll(self.object, slots.map(SlotRange::start), version, version.is_none(), wait)
    }

    /// Polls the groups whose last page was consumed.
    fn poll_again(self: &Arc<Self>, mut state: MutexGuard<'_, FeedState>) {
        state.follow_splits();
        let (is_open, mut due) = (state.end.is_none(), Vec::new());
        for (slot, part) in state.parts.iter_mut().filter(|(_, part)| is_open && part.queued == 0 && !part.is_polling) {
            part.is_polling = true;
            due.push((*slot, part.progress));
        }
        drop(state);
        for (slot, from) in due {
            let feed = Arc::clone(self);
            without_deadline(|| self.poll_from(from, POLL_WAIT)).on_ready(move |page| feed.accept(slot, page));
        }
    }

    fn accept(self: &Arc<Self>, slot: u16, page: Result<WatchPage>) {
        let served = self.channel.dialer.identity.served();
        let checked = served.map_or(Ok(None), |served| lock(&self.state).check_history(served));
        match (checked, page) {
            (Ok(Some(event)), Ok(page)) => self.deliver_if_logged(self.channel.new_id(), event, slot, page),
            (checked, page) => self.deliver(slot, checked.and(page)),
        }
    }

    /// Looks for `event` with a second watch. If the log does not reach back to it, the page shows
    /// that no history is missing: after a lost event, the watch's own position would be as old.
    fn deliver_if_logged(self: &Arc<Self>, object: u64, event: CommitTs, slot: u16, page: WatchPage) {
        let (from, feed) = (CommitTs(event.0 - 1), Arc::clone(self));
        without_deadline(|| self.poll(object, None, Some(from), false, POLL_WAIT)).on_ready(move |replay| {
            let checked = match replay {
                Ok(WatchPage { updates, .. }) if updates.first().is_some_and(|first| first.event.at == event) => {
                    Ok(page)
                }
                Ok(WatchPage { updates, .. }) if !updates.is_empty() => Err(history_is_gone()),
                Ok(WatchPage { end: None, progress, .. }) if progress < event => {
                    return feed.deliver_if_logged(object, event, slot, page);
                }
                Ok(WatchPage { end: None, .. }) => Err(history_is_gone()),
                Ok(WatchPage { end: Some(error), .. }) | Err(error) => {
                    if error.status == CORERING_ERROR_COMPACTED {
                        Ok(page)
                    } else {
                        Err(error)
                    }
                }
            };
            feed.channel.notify(&Request::Free { object });
            feed.deliver(slot, checked);
        });
    }

    fn deliver(self: &Arc<Self>, slot: u16, page: Result<WatchPage>) {
        let mut state = lock(&self.state);
        let before = (state.updates.len(), state.end.is_some());
        state.add(slot, page);
        let (has_news, notify) = (before != (state.updates.len(), state.end.is_some()), state.notify.clone());
        self.poll_again(state);
        if has_news {
            self.arrived.notify_all();
            notify.inspect(|notify| notify());
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.channel.each(&mut |channel| channel.notify(&Request::Free { object: self.object }));
    }
}

impl Watch {
    pub fn try_next_update(&self) -> Result<Option<WatchUpdate>> {
        self.wait_update(Some(Duration::ZERO))
    }

    pub fn wait_update(&self, at_most: Option<Duration>) -> Result<Option<WatchUpdate>> {
        let waited =
            self.0
                .arrived
                .wait_timeout_while(lock(&self.0.state), at_most.unwrap_or(Duration::MAX), |state| !state.is_ready());
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        let Some((slot, update)) = state.updates.pop_front() else { return state.end.clone().map_or(Ok(None), Err) };
        state.parts.entry(slot).and_modify(|part| part.queued -= 1);
        self.0.poll_again(state);
        Ok(Some(update))
    }

    /// All changes up to this commit were returned. It trails the server by up to a second.
    pub fn progress(&self) -> CommitTs {
        let state = lock(&self.0.state);
        let versions = state.parts.iter().map(|(slot, part)| {
            let next = state.updates.iter().find(|(of, _)| of == slot);
            let version = next.map(|(_, next)| CommitTs(next.event.at.0.saturating_sub(1)));
            GroupVersion { version: version.or(part.progress.version), ..part.progress }
        });
        self.0.channel.common.name_versions(versions.collect())
    }

    /// Calls `notify` whenever changes arrive or the watch ends, and now if it is ready.
    pub fn on_ready(&self, notify: impl Fn() + Send + Sync + 'static) {
        let (notify, mut state) = (Arc::new(notify), lock(&self.0.state));
        let (replaced, is_ready) = (state.notify.replace(notify.clone()), state.is_ready());
        drop((state, replaced));
        if is_ready {
            notify();
        }
    }

    pub fn stop(&self) {
        self.0.deliver(0, Err(Error::closed()));
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stop();
    }
}
