//! The lifecycle of one thread's tasks.
//!
//! Guards: a panic is logged and terminates only its own task. `cancel_all` drops every future on
//! this thread, even if other threads still hold its waker.

use std::any::Any;
use std::cell::RefCell;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use corering_base::ids::ShardId;
use slab::Slab;

use super::run_queue::RunQueue;
use crate::{LocalFuture, TaskClass};

/// The unfinished tasks.
type LiveTasks = Rc<RefCell<Slab<Waker>>>;

#[derive(Clone)]
pub struct Tasks {
    shard: ShardId,
    run_queue: Arc<RunQueue>,
    alive: LiveTasks,
}

impl Tasks {
    pub fn new(shard: ShardId, run_queue: Arc<RunQueue>) -> Tasks {
        Tasks { shard, run_queue, alive: Rc::default() }
    }

    pub fn spawn(&self, class: TaskClass, future: LocalFuture<'static, ()>) {
        let mut alive = self.alive.borrow_mut();
        let entry = alive.vacant_entry();
        let registration = Registration { alive: Rc::clone(&self.alive), key: entry.key() };
        let guarded = PanicSafeTask { future: Some(future), shard: self.shard, _registration: registration };
        let run_queue = Arc::clone(&self.run_queue);
        let (runnable, task) = async_task::spawn_local(guarded, move |runnable| run_queue.push(class, runnable));
        entry.insert(runnable.waker());
        drop(alive);
        task.detach();
        runnable.schedule();
    }

    /// Drops the futures of all tasks, including any spawned meanwhile, without running them.
    pub fn cancel_all(&self) {
        while !self.alive.borrow().is_empty() {
            let wakers: Vec<Waker> = self.alive.borrow().iter().map(|(_, waker)| waker.clone()).collect();
            for waker in wakers {
                waker.wake();
            }
            // A task that another thread is about to push arrives in a later iteration.
            for class in [TaskClass::Foreground, TaskClass::Background] {
                while let Some(runnable) = self.run_queue.pop(class) {
                    // Dropping it drops the task's future.
                    catch_panic(self.shard, "while it was cancelled", || drop(runnable));
                }
            }
        }
    }
}

/// Runs `f`. If it panics, logs the panic and returns `None`.
pub fn catch_panic<T>(shard: ShardId, when: &str, f: impl FnOnce() -> T) -> Option<T> {
    match catch_unwind(AssertUnwindSafe(f)) {
        Ok(value) => Some(value),
        Err(payload) => {
            tracing::error!(%shard, "a task panicked {when}: {}", panic_message(&*payload));
            None
        }
    }
}

fn panic_message(payload: &(dyn Any + Send)) -> &str {
    payload
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("(no message)")
}

/// A task's entry in the set of live tasks, removed after its future is dropped.
struct Registration {
    alive: LiveTasks,
    key: usize,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let waker = self.alive.borrow_mut().try_remove(self.key);
        drop(waker);
    }
}

struct PanicSafeTask {
    /// `None` once the task has finished.
    future: Option<LocalFuture<'static, ()>>,
    shard: ShardId,
    /// Dropped after the future.
    _registration: Registration,
}

impl Future for PanicSafeTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let shard = self.shard;
        let Some(future) = self.future.as_mut() else { return Poll::Ready(()) };
        let polled = catch_panic(shard, "", || future.as_mut().poll(context));
        if let Some(Poll::Pending) = polled {
            return Poll::Pending;
        }
        self.drop_future();
        Poll::Ready(())
    }
}

impl PanicSafeTask {
    fn drop_future(&mut self) {
        let future = self.future.take();
        catch_panic(self.shard, "while its future was dropped", || drop(future));
    }
}

impl Drop for PanicSafeTask {
    /// `async-task` aborts the process when dropping a future panics.
    fn drop(&mut self) {
        self.drop_future();
    }
}
