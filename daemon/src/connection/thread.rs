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

    /// The key of a live session that this connection owns.
    pub fn owned_session(&self, id: SessionId, client: u64) -> Option<SessionKey> {
        self.bound.borrow().get(&(id, client)).copied().filter(|_| self.shared.lock_sessions.is_owner(id, client))
    }

    /// Stops keeping a session alive, because another thread takes over. Returns `None` if the
    /// session has ended.
    pub fn release_bound(&self, id: SessionId, client: u64) -> Option<SessionKey> {
        self.bound.borrow_mut().remove(&(id, client))
    }

    /// Called when a session's connection closes. The session ends after `grace`, unless another
    /// client adopts it.
    pub fn unbind(self: &Rc<Self>, id: SessionId, client: u64, grace: Duration) {
        self.bound.borrow_mut().remove(&(id, client));
        if !self.shared.lock_sessions.disown(id, client) || self.shared.services.is_stopping() {
            return;
        }
        let number = self.shared.lock_sessions.orphan(id);
        let thread = Rc::clone(self);
        let end = async move {
            if !grace.is_zero() {
                thread.executor.sleep(grace).await;
            }
            if thread.shared.lock_sessions.take_orphan(id, number) && !thread.shared.services.is_stopping() {
                // The session may have ended already.
                let _ = thread.client.kill_session(id).await;
            }
        };
        self.executor.spawn(TaskClass::Foreground, Box::pin(end));
    }

    pub fn keep_bound_alive(&self) {
        // Sessions that have ended are dropped.
        self.bound.borrow_mut().retain(|_, key| self.client.keep_alive(*key).is_ok());
    }
}
