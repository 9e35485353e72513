//! Watches, as a chain of long polls.
//!
//! Guards: each poll names the position that the last one reached, so no change is lost or repeated
//! when a link breaks. A poll starts only when the last page was consumed, so a slow reader lags at
//! the server as it does locally.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::call::Object;
use super::{Call, Connection, lock, set_deadline};
use crate::engine::{CommitTs, Keyspace, WatchOptions, WatchSelection, WatchUpdate};
use crate::protocol::{Request, WatchPage, WatchSpec};
use crate::{Error, Result};

/// An idle watch learns its progress this often, which keeps its position within the server's log.
const POLL_WAIT: Duration = Duration::from_secs(1);

/// A change feed. It ends with `DISCONNECTED` once the server has been away for the connection's
/// timeout; a new one can start from its progress.
pub struct Watch(Arc<Feed>);

struct Feed {
    object: Object,
    spec: WatchSpec,
    state: Mutex<FeedState>,
    arrived: Condvar,
}

#[derive(Default)]
struct FeedState {
    updates: VecDeque<WatchUpdate>,
    progress: CommitTs,
    end: Option<Error>,
    notify: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl FeedState {
    fn is_ready(&self) -> bool {
        !self.updates.is_empty() || self.end.is_some()
    }
}

impl Connection {
    pub fn watch_selection(&self, keyspace: Keyspace, keys: WatchSelection, options: WatchOptions) -> Result<Watch> {
        let object = Object { channel: Arc::clone(&self.channel), id: self.channel.new_id() };
        let spec = WatchSpec { keyspace, keys, options };
        let feed = Arc::new(Feed { object, spec, state: Mutex::default(), arrived: Condvar::new() });
        feed.accept(Ok(feed.poll(options.from, Duration::ZERO).wait()?));
        Ok(Watch(feed))
    }
}

impl Feed {
    fn poll(&self, from: Option<CommitTs>, wait: Duration) -> Call<WatchPage> {
        let spec = WatchSpec {
            keys: self.spec.keys.clone(),
            options: WatchOptions { from, ..self.spec.options },
            ..self.spec
        };
        self.object.channel.call_waiting(&Request::Watch { object: self.object.id, spec }, wait)
    }

    fn poll_again(self: &Arc<Self>, state: MutexGuard<'_, FeedState>) {
        let (from, feed) = (state.progress, Arc::clone(self));
        drop(state);
        // The poll does not belong to the thread that happens to start it.
        let deadline = set_deadline(None);
        let call = self.poll(Some(from), POLL_WAIT);
        set_deadline(deadline);
        call.on_ready(move |page| feed.accept(page));
    }

    fn accept(self: &Arc<Self>, page: Result<WatchPage>) {
        let mut state = lock(&self.state);
        let is_empty = |update: &WatchUpdate| update.event.changes.is_empty() && update.deleted_ranges.is_empty();
        match page {
            _ if state.end.is_some() => return,
            Ok(page) if page.updates.iter().any(is_empty) => state.end = Some(Error::malformed()),
            Ok(page) => (state.updates, state.progress, state.end) = (page.updates.into(), page.progress, page.end),
            Err(error) => state.end = Some(error),
        }
        if !state.is_ready() {
            return self.poll_again(state);
        }
        let notify = state.notify.clone();
        drop(state);
        self.arrived.notify_all();
        notify.inspect(|notify| notify());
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
        let Some(update) = state.updates.pop_front() else { return state.end.clone().map_or(Ok(None), Err) };
        if !state.is_ready() {
            self.0.poll_again(state);
        }
        Ok(Some(update))
    }

    /// All changes up to this commit were returned. It trails the server by up to a second.
    pub fn progress(&self) -> CommitTs {
        let state = lock(&self.0.state);
        state.updates.front().map_or(state.progress, |next| CommitTs(next.event.at.0.saturating_sub(1)))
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
        self.0.accept(Err(Error::closed()));
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stop();
    }
}
