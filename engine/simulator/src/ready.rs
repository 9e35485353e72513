//! The simulator's run queue of woken tasks. It is scanned at every step, so each entry has all the
//! data that scheduling needs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Wake;

use corering_runtime::TaskClass;
use parking_lot::Mutex;

use super::state::Lane;

pub(super) type TaskId = u64;

#[derive(Clone, Copy)]
pub(super) struct WokenTask {
    pub id: TaskId,
    pub lane: Lane,
    pub class: TaskClass,
    /// The wake order: smaller means woken earlier.
    pub order: u64,
}

#[derive(Default)]
pub(super) struct ReadyQueue {
    /// Sorted by ID. Contains no finished task.
    pub woken: Vec<WokenTask>,
    next: u64,
}

impl ReadyQueue {
    fn find(&self, id: TaskId) -> Result<usize, usize> {
        self.woken.binary_search_by_key(&id, |task| task.id)
    }

    pub fn contains(&self, id: TaskId) -> bool {
        self.find(id).is_ok()
    }

    pub fn remove(&mut self, id: TaskId) {
        if let Ok(at) = self.find(id) {
            self.woken.remove(at);
        }
    }
}

pub(super) struct TaskWaker {
    ready: Arc<Mutex<ReadyQueue>>,
    task: WokenTask,
    has_ended: AtomicBool,
}

impl TaskWaker {
    pub fn new(ready: &Arc<Mutex<ReadyQueue>>, id: TaskId, lane: Lane, class: TaskClass) -> Arc<TaskWaker> {
        let task = WokenTask { id, lane, class, order: 0 };
        Arc::new(TaskWaker { ready: Arc::clone(ready), task, has_ended: AtomicBool::new(false) })
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut ready = self.ready.lock();
        if let (Err(at), false) = (ready.find(self.task.id), self.has_ended.load(Ordering::Relaxed)) {
            ready.next += 1;
            let order = ready.next;
            ready.woken.insert(at, WokenTask { order, ..self.task });
        }
    }
}

/// A task can be woken only while it holds this guard.
pub(super) struct WakeGuard(pub Arc<TaskWaker>);

impl Drop for WakeGuard {
    fn drop(&mut self) {
        let mut ready = self.0.ready.lock();
        self.0.has_ended.store(true, Ordering::Relaxed);
        ready.remove(self.0.task.id);
    }
}
