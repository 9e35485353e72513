//! A follower's flushes and compactions. They run in the background, so that its readers do not
//! fall behind meanwhile.
//!
//! Guards: readers get each new set of SSTables at once. No flush or compaction is interrupted, so
//! the shard can serve as leader after [`FollowerTables::stop`].

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::event::Event;
use corering_base::ids::{CommitTs, Lsn};
use corering_base::pending::{Pending, pending};
use corering_lsm::compaction::CompactionLimits;
use corering_lsm::read_state::ReadState;
use corering_lsm::table_set::TableSet;
use corering_lsm::{Memtable, Progress};
use corering_runtime::{Executor, TaskClass};
use futures_lite::future::or;

use super::ShardHandle;
use super::jobs::join_all;
use super::table_manager::TableManager;

/// Readers' operations that run before the thread's other tasks get a turn.
const PUMP_BURST: usize = 256;

pub(super) struct FollowerTables {
    pub handle: Arc<ShardHandle>,
    manager: Rc<TableManager>,
    executor: Rc<dyn Executor>,
    /// The limits of the next compaction, and of the one that follows the running flush.
    limits: Cell<CompactionLimits>,
    pub limits_after_flush: Cell<CompactionLimits>,
    is_compacting: Cell<bool>,
    is_stopping: Cell<bool>,
    stop_removal: Event,
    stop_eviction: Event,
    tasks: RefCell<Vec<Pending<()>>>,
}

impl FollowerTables {
    pub fn start(handle: Arc<ShardHandle>, manager: Rc<TableManager>, executor: Rc<dyn Executor>) -> Rc<Self> {
        executor.spawn(TaskClass::Foreground, Box::pin(pump(Arc::clone(&handle), Rc::clone(&executor))));
        let tables = Rc::new(FollowerTables {
            handle,
            manager,
            executor,
            limits: Cell::default(),
            limits_after_flush: Cell::default(),
            is_compacting: Cell::new(false),
            is_stopping: Cell::new(false),
            stop_removal: Event::default(),
            stop_eviction: Event::default(),
            tasks: RefCell::default(),
        });
        let compactor = tables.spawn(async |tables| tables.run_compactor().await);
        let evictor = tables.spawn(async |tables| {
            or(tables.stop_eviction.wait(), tables.evict_cached_blocks()).await;
            Ok(())
        });
        let newer = tables.spawn(async |tables| tables.compact_newer_runs().await);
        tables.tasks.replace(vec![compactor, evictor, newer]);
        tables
    }

    fn spawn(self: &Rc<Self>, task: impl AsyncFnOnce(&Self) -> Result<()> + 'static) -> Pending<()> {
        let (tables, (completer, ended)) = (Rc::clone(self), pending(None));
        self.executor.spawn(TaskClass::Background, Box::pin(async move { completer.complete(task(&tables).await) }));
        ended
    }

    /// Publishes a change of the read state.
    pub fn publish(&self, change: impl FnOnce(&mut ReadState)) {
        let mut state = ReadState::clone(&self.handle.view.latest().0);
        change(&mut state);
        self.handle.with_core(|core| core.publish_applied(state));
    }

    /// Publishes SSTables, which replace the `flushed` oldest memtables.
    pub fn publish_tables(&self, tables: Arc<TableSet>, flushed: usize) {
        self.publish(|state| {
            if tables.dropped_tombstones() > CommitTs::ZERO {
                state.range_tombstones = state.range_tombstones.without_up_to(tables.dropped_tombstones());
            }
            state.sealed.truncate(state.sealed.len() - flushed);
            state.tables = tables;
        });
    }

    /// Starts to flush the oldest memtables, given newest first.
    pub fn flush(self: &Rc<Self>, memtables: Vec<Arc<Memtable>>, log_end: Lsn) -> Pending<()> {
        self.spawn(async move |this| {
            this.manager
                .wait_for_fewer_runs(&*this.executor, || this.is_compacting() && !this.manager.is_disk_full())
                .await;
            let progress = Progress::for_flush(&memtables, &|_| Duration::ZERO);
            let tables = this.manager.flush(&this.executor, &memtables, log_end, &progress).await?;
            this.publish_tables(tables, memtables.len());
            this.compact(this.limits_after_flush.take());
            Ok(())
        })
    }

    /// Starts to compact: once with `limits`, and then until the default limits are met.
    pub fn compact(&self, limits: CompactionLimits) {
        if limits != CompactionLimits::default() {
            self.limits.set(limits);
        }
        self.handle.compaction.set();
    }

    pub fn is_compacting(&self) -> bool {
        self.is_compacting.get()
    }

    async fn run_compactor(&self) -> Result<()> {
        while !self.is_stopping.get() {
            self.handle.compaction.wait().await;
            self.is_compacting.set(true);
            let compacted = self.compact_until_idle().await;
            self.is_compacting.set(false);
            compacted?;
        }
        Ok(())
    }

    async fn compact_until_idle(&self) -> Result<()> {
        let FollowerTables { manager, executor, .. } = self;
        // Other shards may be waiting for the reserve, so its holder cannot stop early.
        while !self.is_stopping.get() || manager.holds_compaction_reserve() {
            let merged = manager.compact_once(executor, self.limits.take(), &|_| Duration::ZERO).await;
            let has_merged = merged.map(|tables| tables.map(|tables| self.publish_tables(tables, 0)).is_some());
            // The next compaction may need the space.
            let removal = async {
                manager.remove_unreferenced(executor).await;
            };
            if manager.holds_compaction_reserve() {
                removal.await;
            } else {
                or(self.stop_removal.wait(), removal).await;
            }
            match has_merged {
                Ok(true) => {}
                Err(Error::Closed) => break,
                Err(error) if !is_transient(&error) => return Err(error),
                Ok(false) | Err(_) => break,
            }
        }
        Ok(())
    }

    async fn compact_newer_runs(&self) -> Result<()> {
        let failure = RefCell::new(None);
        let publish = |compacted| match compacted {
            Ok(tables) => self.publish_tables(tables, 0),
            Err(error) if is_transient(&error) || matches!(error, Error::Closed) => {}
            Err(error) => {
                failure.replace(Some(error));
                self.manager.wake_newer_compactions();
            }
        };
        let is_stopping = || self.is_stopping.get() || failure.borrow().is_some();
        self.manager.compact_newer_runs(&self.executor, publish, is_stopping).await;
        failure.take().map_or(Ok(()), Err)
    }

    async fn evict_cached_blocks(&self) {
        loop {
            let excess = self.manager.wait_for_cache_excess().await;
            let publish = |tables| self.publish(|state| state.tables = tables);
            self.manager.evict_cached_blocks(&*self.executor, excess, publish).await;
        }
    }

    /// Returns the error with which a background task has ended, if any.
    pub async fn check(&self) -> Result<()> {
        let has_ended = self.tasks.borrow().iter().any(Pending::is_ready);
        if has_ended { self.stop().await } else { Ok(()) }
    }

    /// Cancels the running compaction, because clients wait for a promotion or a split.
    pub async fn stop(&self) -> Result<()> {
        self.is_stopping.set(true);
        self.manager.cancels_compactions.set(true);
        [&self.handle.compaction, &self.stop_removal, &self.stop_eviction].into_iter().for_each(Event::set);
        self.manager.wake_newer_compactions();
        let stopped = join_all(self.tasks.take()).await;
        self.manager.cancels_compactions.set(false);
        stopped.map(drop)
    }
}

/// Runs the operations of readers that found the shard locked, until their engine is closed.
async fn pump(handle: Arc<ShardHandle>, executor: Rc<dyn Executor>) {
    /// The thread may end before the engine is closed.
    struct CloseInbox(Arc<ShardHandle>);

    impl Drop for CloseInbox {
        fn drop(&mut self) {
            self.0.close_inbox();
        }
    }

    let CloseInbox(handle) = &CloseInbox(handle);
    let drain = async {
        loop {
            handle.pump().wait().await;
            while handle.drain_inbox(PUMP_BURST) > 0 {
                executor.yield_now().await;
            }
        }
    };
    or(handle.close.wait(), drain).await;
}

/// Whether the error is transient. A full disk is. A failed sync is fatal, whatever its cause.
pub(super) fn is_transient(error: &Error) -> bool {
    error.is_no_space() && !matches!(error, Error::Io { op: "sync", .. })
}
