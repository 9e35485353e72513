//! The watcher's side: a bounded queue of events, and the reason why the watch ended.
//!
//! Guards: events are taken in order, each once. The end is reported after the queued events. A
//! lagging watcher is the exception: its queued events are dropped, and it is told where to resume.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::event::Event;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::sync::{Condvar, Mutex};

use super::hub::WatchHub;
use super::previous::{PreviousRequest, PreviousValues};
use super::{WatchEvent, WatchKeys, WatchSelection, WatchUpdate};

type Notify = Arc<dyn Fn() + Send + Sync>;

pub struct WatchQueue {
    pub keyspace: Keyspace,
    pub keys: WatchSelection,
    /// The start time of a watch that starts now: earlier expirations are not reported. Zero for a
    /// watch that starts in the past.
    pub began_ms: u64,
    /// The watcher has the changes before the split that created this group.
    pub starts_at_split: bool,
    limit_bytes: u64,
    state: Mutex<QueueState>,
    arrived: Condvar,
    /// Set when events were taken, or the watcher is gone.
    drained: Event,
}

struct QueueState {
    events: VecDeque<WatchUpdate>,
    bytes: u64,
    /// All matching commits up to here were queued. Once the watch is live, the hub's frontier is
    /// more recent.
    reached: CommitTs,
    live: bool,
    end: Option<Error>,
    dropped: bool,
    waker: Option<Waker>,
    notify: Option<Notify>,
}

impl QueueState {
    fn take(&mut self) -> Option<WatchUpdate> {
        let update = self.events.pop_front()?;
        self.bytes -= update.bytes();
        self.reached = self.reached.max(update.event.at);
        Some(update)
    }

    fn is_closed(&self) -> bool {
        self.dropped || self.end.is_some()
    }
}

impl WatchQueue {
    pub fn new(
        keyspace: Keyspace,
        keys: WatchSelection,
        limit_bytes: u64,
        from: CommitTs,
        began_ms: u64,
    ) -> WatchQueue {
        let state = QueueState {
            events: VecDeque::new(),
            bytes: 0,
            reached: from,
            live: false,
            end: None,
            dropped: false,
            waker: None,
            notify: None,
        };
        WatchQueue {
            keyspace,
            keys,
            began_ms,
            starts_at_split: false,
            limit_bytes,
            state: Mutex::new(state),
            arrived: Condvar::new(),
            drained: Event::default(),
        }
    }

    /// Queues an event. A live watch that exceeds its limit ends as lagged. Returns `false` if the
    /// watch takes no more events.
    pub fn push(&self, event: WatchEvent) -> bool {
        self.push_with_previous(event, &PreviousValues::default())
    }

    /// Like [`WatchQueue::push`], for a commit whose previous values were recorded.
    pub fn push_with_previous(&self, mut event: WatchEvent, previous: &PreviousValues) -> bool {
        let mut state = self.state.lock();
        if state.is_closed() {
            return false;
        }
        // The timestamp was allocated before the watch started or became live. The event was read
        // from the log, or was not requested.
        if state.live && event.at <= state.reached {
            return true;
        }
        let deleted_ranges = self.take_deleted_ranges(&mut event.changes);
        let wanted = event.changes.iter().filter(|_| self.keys.wants_previous);
        let update =
            WatchUpdate { previous: wanted.map(|change| previous.get(change)).collect(), event, deleted_ranges };
        let bytes = update.bytes();
        match state.events.front() {
            Some(front) if state.live && state.bytes + bytes > self.limit_bytes => {
                let resume = CommitTs(front.event.at.0 - 1);
                mark_lagged(&mut state, resume);
                false
            }
            Some(_) | None => {
                state.bytes += bytes;
                state.events.push_back(update);
                true
            }
        }
    }

    /// Makes the watch live, after the history after `at` has been queued. Returns `false` if it
    /// has ended.
    pub fn go_live(&self, at: CommitTs) -> bool {
        let mut state = self.state.lock();
        state.live = true;
        state.reached = state.reached.max(at);
        !state.is_closed()
    }

    /// Records that everything up to `at` was queued.
    pub fn advance(&self, at: CommitTs) {
        let mut state = self.state.lock();
        state.reached = state.reached.max(at);
    }

    pub(super) fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    /// Whether the watch starts at or after commit `at`, or has received it.
    pub(super) fn has_reached(&self, at: CommitTs) -> bool {
        self.state.lock().reached >= at
    }

    /// Ends the watch with `error`.
    pub fn end(&self, error: Error) {
        let mut state = self.state.lock();
        if !state.is_closed() {
            state.end = Some(error);
        }
    }

    /// Ends the watch as lagged because changes after `at` were lost. Everything up to `at` was
    /// delivered.
    pub fn end_as_lagged(&self, at: CommitTs) {
        let mut state = self.state.lock();
        if !state.is_closed() {
            let resume = state.events.front().map_or(at.max(state.reached), |front| CommitTs(front.event.at.0 - 1));
            mark_lagged(&mut state, resume);
        }
    }

    /// Wakes the watcher. The caller must hold no lock of the hub.
    pub fn signal(&self) {
        let mut state = self.state.lock();
        let (waker, notify) = (state.waker.take(), state.notify.clone());
        drop(state);
        self.arrived.notify_all();
        if let Some(waker) = waker {
            waker.wake();
        }
        if let Some(notify) = notify {
            notify();
        }
    }

    /// Backpressure: waits until the queue is at most half full. Returns `false` if the watch has
    /// ended.
    pub async fn wait_for_capacity(&self) -> bool {
        loop {
            {
                let state = self.state.lock();
                if state.is_closed() {
                    return false;
                }
                if state.bytes <= self.limit_bytes / 2 {
                    return true;
                }
            }
            self.drained.wait().await;
        }
    }

    fn next(&self, state: &mut QueueState) -> Option<Result<WatchUpdate>> {
        match state.take() {
            Some(event) => {
                if !state.live {
                    self.drained.set();
                }
                Some(Ok(event))
            }
            None => state.end.clone().map(Err),
        }
    }
}

fn mark_lagged(state: &mut QueueState, resume: CommitTs) {
    state.events.clear();
    state.bytes = 0;
    state.reached = resume;
    state.end = Some(Error::Lagged { resume });
}

/// A watch. Dropping it ends it. Threads that share a watch each receive a subset of its events.
pub struct Watch {
    queue: Arc<WatchQueue>,
    hub: Arc<WatchHub>,
    id: u64,
    _previous: Option<PreviousRequest>,
}

impl Watch {
    pub(crate) fn new(queue: Arc<WatchQueue>, hub: Arc<WatchHub>, id: u64, previous: Option<PreviousRequest>) -> Watch {
        Watch { queue, hub, id, _previous: previous }
    }

    /// Returns the next event if one is queued. After the last event, returns the error that ended
    /// the watch. A range delete is an error, too, except for a watch on one key; programs that
    /// delete ranges use [`Watch::try_next_update`] and its siblings.
    pub fn try_next(&self) -> Result<Option<WatchEvent>> {
        self.try_next_update()?.map(WatchUpdate::into_event).transpose()
    }

    /// Like [`Watch::try_next`], with the previous values and deleted ranges.
    pub fn try_next_update(&self) -> Result<Option<WatchUpdate>> {
        self.queue.next(&mut self.queue.state.lock()).transpose()
    }

    /// Waits for the next event. Only one task may wait at a time.
    pub fn next(&self) -> impl Future<Output = Result<WatchEvent>> + '_ {
        let mut next = self.next_update();
        poll_fn(move |cx| Pin::new(&mut next).poll(cx).map(|update| update?.into_event()))
    }

    /// Like [`Watch::next`], with the previous values and deleted ranges.
    pub fn next_update(&self) -> impl Future<Output = Result<WatchUpdate>> + Unpin + '_ {
        poll_fn(|cx| {
            let mut state = self.queue.state.lock();
            match self.queue.next(&mut state) {
                Some(next) => Poll::Ready(next),
                None => {
                    state.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
    }

    /// Blocks this thread until the next event, or returns `None` on timeout. Do not call this on a
    /// shard's thread.
    pub fn wait(&self, at_most: Option<Duration>) -> Result<Option<WatchEvent>> {
        self.wait_update(at_most)?.map(WatchUpdate::into_event).transpose()
    }

    /// Like [`Watch::wait`], with the previous values and deleted ranges.
    pub fn wait_update(&self, at_most: Option<Duration>) -> Result<Option<WatchUpdate>> {
        let mut state = self.queue.state.lock();
        let is_empty = |state: &mut QueueState| state.events.is_empty() && state.end.is_none();
        match at_most {
            Some(time) => drop(self.queue.arrived.wait_while_for(&mut state, is_empty, time)),
            None => self.queue.arrived.wait_while(&mut state, is_empty),
        }
        self.queue.next(&mut state).transpose()
    }

    /// The commit up to which all events were taken. A new watch from here misses nothing.
    pub fn progress(&self) -> CommitTs {
        // Read the frontier first: everything up to it has already been queued.
        let frontier = self.hub.frontier();
        let state = self.queue.state.lock();
        match state.events.front() {
            // During catch-up, `reached` also counts the events that are still queued.
            Some(front) => CommitTs(front.event.at.0 - 1),
            None if state.live && state.end.is_none() => frontier.max(state.reached),
            None => state.reached,
        }
    }

    /// Calls `notify` whenever there is something to take, including now. It runs on shard threads,
    /// must be quick, and must not call the engine.
    pub fn on_ready(&self, notify: impl Fn() + Send + Sync + 'static) {
        let notify: Notify = Arc::new(notify);
        let mut state = self.queue.state.lock();
        let before = state.notify.replace(Arc::clone(&notify));
        let ready = !state.events.is_empty() || state.end.is_some();
        drop(state);
        drop(before);
        if ready {
            notify();
        }
    }

    /// Ends the watch. Waiters get [`Error::Closed`] after the queued events.
    pub fn stop(&self) {
        self.queue.advance(self.progress());
        self.hub.unregister(self.id);
        self.queue.end(Error::Closed);
        self.queue.drained.set();
        self.queue.signal();
    }

    pub fn keyspace(&self) -> Keyspace {
        self.queue.keyspace
    }

    /// The watched key or prefix. For a range, the common prefix of its bounds.
    pub fn keys(&self) -> &WatchKeys {
        &self.queue.keys.keys
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        state.dropped = true;
        state.events.clear();
        let notify = state.notify.take();
        drop(state);
        drop(notify);
        self.queue.drained.set();
        self.hub.unregister(self.id);
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::Kind;

    use super::*;
    use crate::watch::{Change, What};

    fn event(at: u64) -> WatchEvent {
        let what = What::Put { value: Vec::new(), kind: Kind::BYTES, expiry: corering_base::ids::Expiry::NEVER };
        WatchEvent {
            at: CommitTs(at),
            changes: vec![Arc::new(Change { keyspace: Keyspace(0), key: Vec::new(), what })],
        }
    }

    #[test]
    fn progress_stays_before_the_events_that_catch_up_has_only_queued() {
        let queue = Arc::new(WatchQueue::new(Keyspace(0), WatchKeys::Prefix(Vec::new()).into(), 1000, CommitTs(3), 0));
        assert!(queue.push(event(5)) && queue.push(event(6)));
        queue.advance(CommitTs(6));
        assert_eq!(Watch::new(queue, Arc::new(WatchHub::new(Arc::default(), 1)), 0, None).progress(), CommitTs(4));
    }

    #[test]
    fn commits_from_before_a_watch_went_live_are_not_delivered_again() {
        let queue = WatchQueue::new(Keyspace(0), WatchKeys::Prefix(Vec::new()).into(), 1000, CommitTs(3), 0);
        assert!(queue.push(event(4)), "read from the log");
        assert!(queue.go_live(CommitTs(6)));
        // Commit 5 was in flight when the watch had read up to 6.
        assert!(queue.push(event(5)) && queue.push(event(7)));
        let mut state = queue.state.lock();
        let delivered = std::iter::from_fn(|| state.take()).map(|update| update.event.at.0);
        assert_eq!(delivered.collect::<Vec<_>>(), [4, 7]);
    }
}
