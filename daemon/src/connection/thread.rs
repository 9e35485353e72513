//! What the connections of one thread have in common.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{Client, Local, SessionId, SessionKey, ShardId};
use corering_exec::together::Together;

use super::shared::Shared;

pub struct Thread {
    pub shared: Arc<Shared>,
    pub client: Client,
    pub executor: Rc<dyn Executor>,
    pub shard: ShardId,
    /// Milliseconds since the start, as of the last tick.
    now_ms: Cell<u64>,
    /// What will run as one step.
    pub together: Rc<Together>,
    /// Sessions that live as long as connections of this thread.
    bound: RefCell<HashMap<(SessionId, u64), SessionKey>>,
}

impl Thread {
    pub fn new(shared: Arc<Shared>, local: Local) -> Thread {
        let lookups = shared.stats.shard(local.shard).map(|stats| Arc::clone(&stats.lookups)).unwrap_or_default();
        let hub = Arc::clone(&shared.hub);
        Thread {
            now_ms: Cell::new(hub.monotonic_ms()),
            together: Rc::new(Together::new(hub, local.client.clone(), Rc::clone(&local.executor), lookups)),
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

    /// The time, no older than a tick.
    pub fn now_ms(&self) -> u64 {
        self.now_ms.get()
    }

    /// From now on the session lives as long as one of our connections.
    pub fn bind(&self, key: SessionKey, client: u64) {
        self.shared.lockers.own(key.id, client);
        self.keep_alive(key, client);
    }

    /// A session that one of our connections was bound to already.
    pub fn keep_alive(&self, key: SessionKey, client: u64) {
        self.bound.borrow_mut().insert((key.id, client), key);
    }

    /// Another thread is to keep it alive. `None`: it has ended.
    pub fn let_go_of(&self, id: SessionId, client: u64) -> Option<SessionKey> {
        self.bound.borrow_mut().remove(&(id, client))
    }

    /// Its connection has gone: it ends in `grace`, if nobody takes it over.
    pub fn unbind(self: &Rc<Self>, id: SessionId, client: u64, grace: Duration) {
        self.bound.borrow_mut().remove(&(id, client));
        if !self.shared.lockers.disown(id, client) || self.shared.hub.is_stopping() {
            return;
        }
        let number = self.shared.lockers.orphan(id);
        let thread = Rc::clone(self);
        let end = async move {
            if !grace.is_zero() {
                thread.executor.sleep(grace).await;
            }
            if thread.shared.lockers.give_up(id, number) && !thread.shared.hub.is_stopping() {
                // It may have ended by itself.
                let _ = thread.client.kill_session(id).await;
            }
        };
        self.executor.spawn(TaskClass::Foreground, Box::pin(end));
    }

    pub fn keep_bound_alive(&self) {
        // One that was ended is looked after no more.
        self.bound.borrow_mut().retain(|_, key| self.client.keep_alive(*key).is_ok());
    }
}
