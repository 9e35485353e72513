//! The watch hub: merges the shards' change feeds into commit order, keeps a short history, and
//! delivers changes to the matching watches.
//!
//! Guards: a commit is delivered once every shard has published everything up to it, so no older
//! commit can follow. A watch becomes live only at a position after which the history is complete.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corering_base::canary::{Canary, planted};
use corering_base::error::Error;
use corering_base::event::Event;
use corering_base::ids::{CommitTs, Expiry, ShardId};
use corering_base::sync::Mutex;
use corering_format::range_tombstone::RANGE_TOMBSTONES;
use corering_txn::timestamps::Timestamps;

use super::expiry::{Expiries, ExpiryScan, WatchedKey};
use super::feed::{FeedPart, PublishedChanges};
use super::index::WatchIndex;
use super::loaded::LoadedRuns;
use super::previous::{PreviousRequests, PreviousValues};
use super::queue::WatchQueue;
use super::{Change, WatchEvent};
use crate::shard::ShardView;

/// Maximum bytes of the in-memory history.
const HISTORY_MAX: u64 = 16 << 20;

pub struct WatchHub {
    timestamps: Arc<Timestamps>,
    published: Vec<PublishedChanges>,
    pub previous: Arc<PreviousRequests>,
    /// Wakes the dispatcher.
    pub wake: Event,
    /// All commits up to here were delivered to the matching watches.
    frontier: AtomicU64,
    state: Mutex<HubState>,
}

#[derive(Default)]
struct HubState {
    /// Incremented each time the feeds are stopped.
    round: u64,
    is_running: bool,
    live: BTreeMap<u64, Arc<WatchQueue>>,
    index: WatchIndex,
    next_id: u64,
    /// Watches that are catching up from the log, and those of them whose catch-up has not started.
    catching_up: BTreeMap<u64, Arc<WatchQueue>>,
    new_backlogs: Vec<Backlog>,
    history: VecDeque<WatchEvent>,
    history_bytes: u64,
    /// The history is complete after this commit.
    since: CommitTs,
    /// The expiry times of watched keys, and the newly live watches whose keys have not been
    /// scanned yet.
    expiries: Expiries,
    expiry_scans: Vec<ExpiryScan>,
    /// Bulk loads that have not been delivered, oldest first.
    loads: VecDeque<LoadedRuns>,
    ended: Option<Error>,
}

/// A watch that starts before the in-memory history.
pub struct Backlog {
    pub id: u64,
    pub queue: Arc<WatchQueue>,
    pub from: CommitTs,
}

impl WatchHub {
    pub fn new(timestamps: Arc<Timestamps>, shards: u16) -> WatchHub {
        WatchHub {
            timestamps,
            published: (0..shards).map(|_| PublishedChanges::default()).collect(),
            previous: Arc::default(),
            wake: Event::default(),
            frontier: AtomicU64::new(0),
            state: Mutex::default(),
        }
    }

    pub fn published(&self, shard: ShardId) -> &PublishedChanges {
        &self.published[shard.index()]
    }

    pub fn frontier(&self) -> CommitTs {
        CommitTs(self.frontier.load(Ordering::Acquire))
    }

    /// The last allocated commit timestamp.
    pub fn last(&self) -> CommitTs {
        self.timestamps.last()
    }

    /// The round for which the feeds must be started before a watch registers.
    pub fn round(&self) -> u64 {
        self.state.lock().round
    }

    /// Registers a watch, once every shard has a feed of `round`. It is live if the history covers
    /// `from`, and otherwise catches up from the log. Returns `None` if the feeds were stopped in
    /// the meantime.
    pub fn register(
        &self,
        round: u64,
        from: Option<CommitTs>,
        make: impl FnOnce(CommitTs) -> WatchQueue,
    ) -> Option<Registration> {
        let mut state = self.state.lock();
        if state.round != round {
            return None;
        }
        let last = self.timestamps.last();
        if !state.is_running {
            // Each shard's feed records every commit allocated from here on.
            state.is_running = true;
            state.since = last;
            self.frontier.store(last.0, Ordering::Release);
        }
        if let Some(error) = &state.ended {
            return Some(Err(error.clone()));
        }
        let from = from.unwrap_or(last);
        if from > last {
            return Some(Err(Error::invalid(format!(
                "cannot watch from commit {from}: it is after the last commit, {last}"
            ))));
        }
        let queue = Arc::new(make(from));
        let id = state.next_id;
        state.next_id += 1;
        if !state.try_go_live(id, &queue, from) {
            state.catching_up.insert(id, Arc::clone(&queue));
            state.new_backlogs.push(Backlog { id, queue: Arc::clone(&queue), from });
        }
        drop(state);
        self.wake.set();
        Some(Ok((id, queue)))
    }

    /// Makes a watch live that has caught up to `at`. Returns `false` if that is before the
    /// in-memory history.
    pub fn try_go_live(&self, id: u64, queue: &Arc<WatchQueue>, at: CommitTs) -> bool {
        let mut state = self.state.lock();
        let joined = state.try_go_live(id, queue, at);
        if joined {
            state.catching_up.remove(&id);
            drop(state);
            self.wake.set();
        }
        joined
    }

    /// Ends a watch that failed to catch up.
    pub fn fail_catch_up(&self, id: u64, queue: &WatchQueue, error: Error) {
        self.state.lock().catching_up.remove(&id);
        queue.end(error);
        queue.signal();
    }

    pub fn take_new_backlogs(&self) -> Vec<Backlog> {
        std::mem::take(&mut self.state.lock().new_backlogs)
    }

    /// Unregisters a watch whose watcher is gone.
    pub fn unregister(&self, id: u64) {
        let mut state = self.state.lock();
        state.catching_up.remove(&id);
        state.new_backlogs.retain(|backlog| backlog.id != id);
        state.expiry_scans.retain(|scan| scan.id != id);
        state.remove_live(id);
        drop(state);
        self.wake.set();
    }

    pub fn is_running(&self) -> bool {
        self.state.lock().is_running
    }

    /// Whether the feeds are running without any watch.
    pub fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.is_running && state.live.is_empty() && state.catching_up.is_empty()
    }

    /// Clears the hub if there are no watches. Returns the round whose feeds must be stopped.
    pub fn stop_if_idle(&self) -> Option<u64> {
        let mut state = self.state.lock();
        if !state.is_running || !state.live.is_empty() || !state.catching_up.is_empty() {
            return None;
        }
        let round = state.round;
        state.is_running = false;
        state.round += 1;
        state.history = VecDeque::new();
        state.history_bytes = 0;
        state.expiries = Expiries::default();
        state.expiry_scans = Vec::new();
        Some(round)
    }

    /// Takes the pending expiry scans.
    pub fn take_expiry_scans(&self) -> Vec<ExpiryScan> {
        std::mem::take(&mut self.state.lock().expiry_scans)
    }

    /// Records the expiring keys that a scan found. Returns `false` if its watch is gone.
    pub fn record_expiries(&self, scan: &ExpiryScan, found: Vec<(Vec<u8>, Expiry)>) -> bool {
        let mut state = self.state.lock();
        if !state.live.contains_key(&scan.id) {
            return false;
        }
        let any = !found.is_empty();
        for (key, expiry) in found {
            state.expiries.schedule(scan.keyspace, &key, expiry);
        }
        drop(state);
        if any {
            self.wake.set();
        }
        true
    }

    /// Reschedules a key that turned out to expire at another time.
    pub fn reschedule_expiry(&self, watched_key: &WatchedKey, expiry: Expiry) {
        self.state.lock().expiries.schedule(watched_key.0, &watched_key.1, expiry);
        self.wake.set();
    }

    /// Takes a batch of the watched keys that are due.
    pub fn take_due(&self, now_ms: u64) -> Vec<Arc<WatchedKey>> {
        let mut state = self.state.lock();
        let mut due = state.expiries.take_due(now_ms);
        due.retain(|watched_key| {
            let mut watched = false;
            state
                .index
                .visit(watched_key.0, &watched_key.1, |id| watched |= state.live[&id].keys.matches(&watched_key.1));
            watched
        });
        due
    }

    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.state.lock().expiries.next_ms()
    }

    /// Queues a bulk load for delivery. Call it before the load's commit number is allocated.
    pub(crate) fn announce_load(&self, load: LoadedRuns) {
        self.state.lock().loads.push_back(load);
    }

    /// Delivers the commits up to `limit` that all shards have published. Returns the queues to signal.
    pub fn dispatch<'a>(&self, limit: CommitTs, views: impl Iterator<Item = &'a ShardView>) -> Vec<Arc<WatchQueue>> {
        let mut state = self.state.lock();
        let passed = if state.is_running { self.frontier() } else { self.timestamps.last() };
        state.loads.retain(|load| load.at > passed);
        if !state.is_running {
            self.published.iter().for_each(|published| published.take_up_to(CommitTs::MAX, &mut Vec::new()));
            return Vec::new();
        }
        let mut to_signal = BTreeMap::new();
        let lost = self.published.iter().fold(false, |lost, published| published.take_lost() | lost);
        // Read this first: a shard that announces later allocates a larger timestamp.
        let mut upto = self.timestamps.last();
        if lost {
            self.reset_after_overflow(&mut state, upto, &mut to_signal);
            return to_signal.into_values().collect();
        }
        upto = upto.min(limit);
        let mut failure = None;
        for view in views {
            if !planted(Canary::DeliverEventsEarly) {
                upto = upto.min(CommitTs(view.in_flight.oldest().0 - 1));
            }
            failure = failure.or(view.poisoned());
        }
        let mut parts: Vec<FeedPart> = Vec::new();
        self.published.iter().for_each(|published| published.take_up_to(upto, &mut parts));
        // Drop parts from before all feeds were running, or from before a loss.
        let before = self.frontier();
        parts.retain(|part| part.at > before);
        parts.sort_by_key(|part| part.at);
        let mut parts = parts.into_iter().peekable();
        while let Some(FeedPart { at, mut changes, mut previous }) = parts.next() {
            while let Some(more) = parts.next_if(|part| part.at == at) {
                changes.extend(more.changes);
                previous.merge(more.previous);
            }
            state.deliver_loads(at, &mut to_signal);
            state.deliver(WatchEvent { at, changes }, &previous, &mut to_signal);
        }
        state.deliver_loads(upto, &mut to_signal);
        match failure {
            // `upto` may pass commits that the failed shard gave up, and that the next leader has.
            Some(error) => state.end_all(&error, before, &mut to_signal),
            None => self.frontier.store(upto.max(before).0, Ordering::Release),
        }
        to_signal.into_values().collect()
    }

    /// Handles a feed overflow: all live watches end as lagged.
    fn reset_after_overflow(&self, state: &mut HubState, at: CommitTs, to_signal: &mut BTreeMap<u64, Arc<WatchQueue>>) {
        let before = self.frontier();
        for (id, queue) in std::mem::take(&mut state.live) {
            queue.end_as_lagged(before);
            to_signal.insert(id, queue);
        }
        state.index = WatchIndex::default();
        state.history.clear();
        state.history_bytes = 0;
        state.since = at;
        self.frontier.store(at.0, Ordering::Release);
    }

    /// Ends all watches permanently.
    pub fn end(&self, error: &Error) {
        let mut to_signal = BTreeMap::new();
        self.state.lock().end_all(error, self.frontier(), &mut to_signal);
        to_signal.values().for_each(|queue| queue.signal());
    }
}

type Registration = Result<(u64, Arc<WatchQueue>), Error>;

impl HubState {
    fn try_go_live(&mut self, id: u64, queue: &Arc<WatchQueue>, at: CommitTs) -> bool {
        if at < self.since {
            return false;
        }
        let from = self.history.partition_point(|event| event.at <= at);
        for event in self.history.range(from..) {
            let of_watch = |change: &&Arc<Change>| queue.selects_change(change);
            let changes: Vec<Arc<Change>> = event.changes.iter().filter(of_watch).cloned().collect();
            if !changes.is_empty() {
                queue.push(WatchEvent { at: event.at, changes });
            }
        }
        if queue.go_live(at) {
            self.index.add(queue.keyspace, &queue.keys.keys, id);
            self.live.insert(id, Arc::clone(queue));
            let (keyspace, keys, after_ms) = (queue.keyspace, queue.keys.clone(), queue.began_ms);
            self.expiry_scans.push(ExpiryScan { id, keyspace, keys, after_ms });
        }
        true
    }

    fn remove_live(&mut self, id: u64) {
        if let Some(queue) = self.live.remove(&id) {
            self.index.remove(queue.keyspace, &queue.keys.keys, id);
        }
    }

    fn deliver(
        &mut self,
        event: WatchEvent,
        previous: &PreviousValues,
        to_signal: &mut BTreeMap<u64, Arc<WatchQueue>>,
    ) {
        let mut of_watch: BTreeMap<u64, Vec<Arc<Change>>> = BTreeMap::new();
        for change in &event.changes {
            if change.keyspace == RANGE_TOMBSTONES {
                for (id, _) in self.live.iter().filter(|(_, queue)| queue.selects_change(change)) {
                    of_watch.entry(*id).or_default().push(Arc::clone(change));
                }
                continue;
            }
            let mut watched = false;
            self.index.visit(change.keyspace, &change.key, |id| {
                // The index knows only the common prefix of a range.
                if self.live[&id].keys.matches(&change.key) {
                    watched = true;
                    of_watch.entry(id).or_default().push(Arc::clone(change));
                }
            });
            if watched {
                self.expiries.record_change(change);
            }
        }
        for (id, changes) in of_watch {
            let queue = &self.live[&id];
            let is_open = queue.push_with_previous(WatchEvent { at: event.at, changes }, previous);
            to_signal.entry(id).or_insert_with(|| Arc::clone(queue));
            if !is_open {
                self.remove_live(id);
            }
        }
        self.history_bytes += event.bytes();
        self.history.push_back(event);
        while self.history_bytes > HISTORY_MAX
            && let Some(oldest) = self.history.pop_front()
        {
            self.history_bytes -= oldest.bytes();
            self.since = oldest.at;
        }
    }

    /// Delivers the bulk loads up to commit `upto`, and ends the watches that they are too large
    /// for. The history does not keep a load, so it restarts after each.
    fn deliver_loads(&mut self, upto: CommitTs, to_signal: &mut BTreeMap<u64, Arc<WatchQueue>>) {
        while self.loads.front().is_some_and(|load| load.at <= upto)
            && let Some(mut load) = self.loads.pop_front()
        {
            let at = load.at;
            for (id, queue) in self.live.clone().into_iter().filter(|(_, queue)| !queue.has_reached(at)) {
                let is_open = match load.changes_of(&queue) {
                    Some(changes) if changes.is_empty() => continue,
                    Some(changes) => {
                        changes.iter().for_each(|change| self.expiries.record_change(change));
                        queue.push(WatchEvent { at, changes })
                    }
                    None => false,
                };
                if !is_open {
                    queue.end(Error::Compacted { oldest: at });
                    self.remove_live(id);
                }
                to_signal.insert(id, queue);
            }
            (self.history, self.history_bytes, self.since) = (VecDeque::new(), 0, at);
        }
    }

    /// The live watches keep `frontier` as their progress.
    fn end_all(&mut self, error: &Error, frontier: CommitTs, to_signal: &mut BTreeMap<u64, Arc<WatchQueue>>) {
        self.live.values().for_each(|queue| queue.advance(frontier));
        self.ended.get_or_insert_with(|| error.clone());
        self.index = WatchIndex::default();
        self.new_backlogs.clear();
        self.expiry_scans.clear();
        self.expiries = Expiries::default();
        let all = std::mem::take(&mut self.live).into_iter().chain(std::mem::take(&mut self.catching_up));
        for (id, queue) in all {
            queue.end(error.clone());
            to_signal.insert(id, queue);
        }
    }
}
