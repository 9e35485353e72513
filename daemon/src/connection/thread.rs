//! State shared by the connections of one thread.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{Client, Local, SessionId, SessionKey, ShardId};
use corering_exec::batcher::Batcher;
use corering_exec::lookups::Lookups;

use super::shared::Shared;

pub struct ServerThread {
    pub shared: Arc<Shared>,
    pub client: Client,
    pub executor: Rc<dyn Executor>,
    pub shard: ShardId,
    /// Milliseconds since the start, as of the last tick.
    now_ms: Cell<u64>,
    /// Batches the commands of this thread's connections.
    pub batcher: Rc<Batcher>,
    pub lookups: Arc<Lookups>,
    /// The lock sessions bound to this thread's connections.
    bound: RefCell<HashMap<(SessionId, u64), SessionKey>>,
}

impl ServerThread {
    pub fn new(shared: Arc<Shared>, local: Local) -> ServerThread {
        let lookups = shared.stats.lookups(local.shard);
        let services = Arc::clone(&shared.services);
        ServerThread {
            now_ms: Cell::new(services.monotonic_ms()),
            batcher: Rc::new(Batcher::new(
                services,
                local.client.clone(),
                Rc::clone(&local.executor),
                shared.thread_count,
            )),
            lookups,
            shared,
            client: local.client,
            executor: local.executor,
            shard: local.shard,
            bound: RefCell::default(),
        }
    }

    pub fn tick(&self, now_ms: u64) {
        self.now_ms.set(now_ms);
    }

    /// The time as of the last tick.
    pub fn now_ms(&self) -> u64 {
        self.now_ms.get()
    }

    /// Keeps alive a session that is already bound to one of this thread's connections.
    pub fn keep_alive(&self, key: SessionKey, client: u64) {
        self.bound.borrow_mut().insert((key.id, client), key);
    }

    /// The key of a session that this connection owns, until its end is committed.
    pub fn owned_session(&self, id: SessionId, client: u64) -> Option<SessionKey> {
        self.bound.borrow().get(&(id, client)).copied()
    }

    /// Stops keeping a session alive, because another thread takes over. Returns `None` if the
    /// session has ended.
    pub fn release_bound(&self, id: SessionId, client: u64) -> Option<SessionKey> {
        self.bound.borrow_mut().remove(&(id, client))
    }

    pub(super) fn now(&self) -> Duration {
        Duration::from_millis(self.shared.services.monotonic_ms())
    }

    /// Called when a session's connection closes. The session ends after `grace`, unless another
    /// connection keeps it for longer, or a client adopts it.
    pub fn unbind(self: &Rc<Self>, id: SessionId, client: u64, grace: Duration) {
        self.bound.borrow_mut().remove(&(id, client));
        let timer = self.shared.lock_sessions.owners.lock().disown(id, client, self.now().saturating_add(grace));
        let Some(timer) = timer.filter(|_| !self.shared.services.is_stopping()) else { return };
        let grace = timer.due.saturating_sub(self.now());
        let thread = Rc::clone(self);
        let end = async move {
            if !grace.is_zero() {
                thread.executor.sleep(grace).await;
            }
            if thread.shared.lock_sessions.owners.lock().expire(id, timer) && !thread.shared.services.is_stopping() {
                // The session may have ended already.
                let _ = thread.client.kill_session(id).await;
            }
        };
        self.executor.spawn(TaskClass::Foreground, Box::pin(end));
    }

    pub fn keep_bound_alive(&self) {
        // A session that has expired at a paused leader may be live at the next one, which needs its binding.
        self.bound
            .borrow_mut()
            .retain(|_, key| self.client.keep_alive(*key).is_ok() || self.client.has_session(key.id));
    }
}
