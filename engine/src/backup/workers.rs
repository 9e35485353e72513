//! The threads that write backups and the log archive.
//!
//! Guards: no shard thread, and no thread that a shard waits for, touches a backup destination, so
//! a destination that hangs delays no write. Closing the engine cancels these threads. It also waits for
//! them, except at a replica, which closes its engine at each change of role.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::event::Event;
use corering_base::pending::{Pending, pending};
use corering_runtime::{Executor, Host, LocalFuture, ShardMain, ShardThread};
use futures_lite::future::or;
use parking_lot::Mutex;

/// Holds `None` once the engine is closing.
pub struct Workers(Mutex<Option<Vec<Worker>>>);

struct Worker {
    cancel: Arc<Event>,
    ended: Pending<()>,
    thread: Box<dyn ShardThread>,
}

/// Worker threads that have been cancelled.
#[derive(Default)]
pub struct CancelledWorkers(Vec<Worker>);

impl Workers {
    pub fn new() -> Workers {
        Workers(Mutex::new(Some(Vec::new())))
    }

    /// Runs `task` on a new thread until it ends or is cancelled.
    pub fn start(&self, host: &dyn Host, name: &str, task: ShardMain) -> Result<()> {
        let mut workers = self.0.lock();
        let workers = workers.as_mut().ok_or(Error::Closed)?;
        workers.extract_if(.., |worker| worker.ended.is_ready()).for_each(|worker| worker.thread.join());
        let cancel = Arc::new(Event::default());
        let (cancelled, (end, ended)) = (Arc::clone(&cancel), pending(None));
        let main = move |executor: Rc<dyn Executor>| -> LocalFuture<'static, ()> {
            Box::pin(async move {
                or(cancelled.wait(), task(Rc::clone(&executor))).await;
                executor.finish_off_core().await;
                end.complete(Ok(()));
            })
        };
        let thread = host.start_worker(name, Box::new(main))?;
        thread.started()?;
        workers.push(Worker { cancel, ended, thread });
        Ok(())
    }

    /// Cancels all tasks, and refuses new ones.
    pub fn cancel(&self) -> CancelledWorkers {
        let workers = self.0.lock().take().unwrap_or_default();
        workers.iter().for_each(|worker| worker.cancel.set());
        CancelledWorkers(workers)
    }
}

impl CancelledWorkers {
    /// Blocks until the threads have ended.
    pub fn join(self) {
        self.0.iter().for_each(|worker| worker.thread.join());
    }

    /// Waits until the tasks have released their files and locks.
    pub async fn ended(self) {
        for worker in self.0 {
            // A panic of the task has been logged.
            let _ = worker.ended.await;
        }
    }
}
