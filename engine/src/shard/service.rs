//! A shard's life cycle after recovery: start, serve and shut down.
//!
//! Guards: a shard shuts down only after all acknowledged writes are durable (unless it was
//! poisoned), and reports the result.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result, Stage};
use corering_base::ids::{CommitTs, Epoch, ShardId};
use corering_base::mailbox::Mailbox;
use corering_base::pending::pending;
use corering_base::ring::Ring;
use corering_lsm::read_state::ReadState;
use corering_runtime::{Clock, Executor, LocalFuture, SharedRegion, TaskClass};
use corering_txn::lock::sessions::Sessions;
use corering_txn::snapshots::Snapshots;
use corering_txn::timestamps::Timestamps;
use corering_wal::Log;
use corering_wal::log_buffer::{SLOTS, buffer_bytes, initial_buffer_bytes};
use futures_lite::future::or;

use super::background::{
    ShardTasks, TimestampReservation, journal_writer, lock_timer, log_flusher, memory_manager, memtable_flusher, pump,
    table_remover,
};
use super::compactor::compactor;
use super::core::{CoreParts, ShardCore};
use super::dropped_keyspaces::DroppedKeyspaces;
use super::handle::ShardHandle;
use super::jobs::start_jobs;
use super::journal::SharedJournal;
use super::memtables::SealedMemtable;
use super::preallocation::segment_preallocator;
use super::recover::{OfflineShard, ShardEnv};
use super::replay::Replay;
use super::view::ShardView;
use crate::prepared::Intents;
use crate::root::Root;

/// What a shard needs to start serving.
pub struct ServeParams {
    pub epoch: Epoch,
    pub ring: Arc<Ring>,
    pub ring_version: u64,
    pub timestamps: Arc<Timestamps>,
    pub snapshots: Arc<Snapshots>,
    pub sessions: Arc<Sessions>,
    pub root: Arc<Root>,
    pub visible: CommitTs,
    pub journal: Arc<SharedJournal>,
    pub(crate) dropped_keyspaces: Arc<DroppedKeyspaces>,
    pub(crate) intents: Arc<Intents>,
}

/// A task for a shard's thread.
pub type SpawnTask = Box<dyn FnOnce(Rc<dyn Executor>) -> LocalFuture<'static, ()> + Send>;

/// Runs a shard's tasks until it is closed.
pub async fn serve(handle: Arc<ShardHandle>, tasks: Rc<ShardTasks>, spawns: Arc<Mailbox<SpawnTask>>) -> Result<()> {
    let executor = Rc::clone(&tasks.executor);
    executor.weigh_background(Arc::clone(&handle.view.background_weight));
    executor.spawn(TaskClass::Foreground, Box::pin(pump(Rc::clone(&tasks))));
    executor.spawn(TaskClass::Foreground, Box::pin(log_flusher(Rc::clone(&tasks))));
    executor.spawn(TaskClass::Foreground, Box::pin(journal_writer(Rc::clone(&tasks))));
    executor.spawn(TaskClass::Foreground, Box::pin(lock_timer(Rc::clone(&tasks))));
    executor.spawn(TaskClass::Foreground, Box::pin(segment_preallocator(Rc::clone(&tasks))));
    executor.spawn(TaskClass::Foreground, Box::pin(memory_manager(Rc::clone(&tasks))));
    executor.spawn(TaskClass::Background, Box::pin(memtable_flusher(Rc::clone(&tasks))));
    if !handle.with_core(|core| core.is_read_only()) {
        executor.spawn(TaskClass::Background, Box::pin(compactor(Rc::clone(&tasks))));
    }
    executor.spawn(TaskClass::Background, Box::pin(table_remover(Rc::clone(&tasks))));
    let spawner = Rc::clone(&executor);
    let start_tasks = async move {
        loop {
            let task = spawns.receive().await;
            spawner.spawn(TaskClass::Foreground, task(Rc::clone(&spawner)));
        }
    };
    executor.spawn(TaskClass::Foreground, Box::pin(or(start_tasks, start_jobs(Rc::clone(&tasks)))));
    handle.close.wait().await;
    tasks.close_loads().await;
    let result = shut_down(&handle).await.and(tasks.await_replacements().await);
    if result.is_ok() && !handle.with_core(|core| core.is_read_only()) {
        tasks.shrink_log().await;
    }
    quiesce(&handle, &executor).await;
    executor.finish_off_core().await;
    tasks.remove_retired();
    result
}

/// Polling interval while waiting for log I/O to finish.
const QUIESCE_POLL: Duration = Duration::from_millis(1);

/// Waits until no write of this epoch can reach the log, so that the database can be reopened in
/// this process. Nothing else waits for the write that was in flight when a shard stopped. The
/// caller waits for off-core work separately.
async fn quiesce(handle: &Arc<ShardHandle>, executor: &Rc<dyn Executor>) {
    while !handle.with_core(|core| core.log_mut().stop()) || !handle.journal.try_close() {
        executor.sleep(QUIESCE_POLL).await;
    }
}

/// Makes all writes durable and flushes the memtables, so that the next open has little to replay.
async fn shut_down(handle: &Arc<ShardHandle>) -> Result<()> {
    let end = handle.with_core(|core| {
        core.begin_closing();
        core.seal_memtable();
        core.log().marks().appended()
    });
    handle.close_inbox();
    // The journal is valid for this epoch only.
    handle.wait_logged(end).await?;
    let (completer, written) = pending(None);
    handle.with_core(|core| core.when_flushed(end, completer.into()));
    handle.memtable_flush.set();
    match written.await {
        Ok(_) => Ok(()),
        Err(error @ Error::Poisoned(_)) => Err(error),
        Err(error) => {
            // For example a full disk. All acknowledged writes are durable in the log, and the next
            // open replays them.
            tracing::warn!(shard = handle.view.id.0, %error, "closed without flushing memtables; the next open replays the log");
            Ok(())
        }
    }
}

impl OfflineShard {
    /// Converts the recovered shard into the handle and task state of a serving shard.
    pub fn into_tasks(self, env: &ShardEnv, params: ServeParams) -> Result<(Arc<ShardHandle>, Rc<ShardTasks>)> {
        let ServeParams {
            epoch,
            ring,
            ring_version,
            timestamps,
            snapshots,
            sessions,
            root,
            visible,
            journal,
            dropped_keyspaces,
            intents,
        } = params;
        let clock: Arc<dyn Clock> = root.clock();
        let mut locks = self.locks(&ring, &sessions, root.grace_until_ms())?;
        self.load_dropped_keyspaces(&ring, &dropped_keyspaces)?;
        self.load_intents(&ring, &intents)?;
        let range_tombstones = self.range_tombstones()?;
        let service_names = self.service_names(&ring)?;
        let ephemerals = self.ephemerals(&ring)?;
        ephemerals.sessions().for_each(|session| locks.clean_up_if_ended(session));
        let reservation = TimestampReservation { root: Arc::clone(&root), timestamps: Arc::clone(&timestamps) };
        let region = if journal.is_replicated() {
            // The next open must not find this data, because Raft may not have committed it.
            SharedRegion::in_memory(buffer_bytes(env.options.segment_bytes))
        } else {
            let full_path = env.fs.root().join(&self.paths.log_buffer);
            self.map_log_buffer(env.options.segment_bytes)
                .map_err(|e| Error::io("map the log buffer", &full_path, e))?
        };
        let slots = region.take_slots(SLOTS);
        let applied = self.table_manager.replay_from();
        let end = self.recovered.end;
        let mut log = Log::new(self.log_dir, epoch, slots, self.recovered.segments, end, applied);
        if journal.is_replicated() {
            log.enable_replication();
        }
        if env.options.keep_log.is_some() {
            log.set_archived(corering_base::ids::Lsn::ZERO);
        }
        let tables = self.table_manager.tables();
        let Replay { memory, full, .. } = self.replay;
        let state = Arc::new(ReadState {
            active: Arc::clone(memory.table()),
            sealed: full.iter().rev().map(Arc::clone).collect(),
            tables: Arc::clone(&tables),
            range_tombstones,
        });
        let sealed = full.into_iter().map(|memtable| SealedMemtable { memtable, end }).collect();
        let view = Arc::new(ShardView::new(self.shard, state, visible).with_intents(intents));
        view.services.set_names(service_names);
        self.table_manager.serve(
            Some(Arc::clone(&view)),
            Arc::clone(&snapshots),
            Arc::clone(&clock),
            Arc::clone(&ring),
            ring_version,
        );
        let mut core = ShardCore::new(CoreParts {
            view: Arc::clone(&view),
            log,
            memory,
            sealed,
            tables,
            memtable_bytes: env.options.memtable_bytes,
            timestamps,
            ring,
            clock: Arc::clone(&clock),
            locks,
            ephemerals,
            snapshots,
            dropped_keyspaces,
            root: Some(root),
            read_only: env.options.read_only,
            skips_damage: env.options.skip_damaged_blocks,
            keeps_history: env.options.history_bytes > 0,
        });
        core.limit_size(self.table_manager.bytes_max());
        let handle = Arc::new(ShardHandle::new(view, core, env.options.inbox_len, journal));
        let tasks = Rc::new(ShardTasks {
            handle: Arc::clone(&handle),
            executor: self.executor,
            clock,
            table_manager: self.table_manager,
            reservation,
            retired: Default::default(),
            shrink_waiters: Default::default(),
            loads: Default::default(),
            awaits_replacements: Default::default(),
            running_jobs: Default::default(),
        });
        Ok((handle, tasks))
    }

    /// Maps the log buffer at its current size, so that opening needs no space on a full disk. A
    /// buffer that was sized for other options is replaced. Its contents are already in the log.
    fn map_log_buffer(&self, segment_bytes: u64) -> std::io::Result<Arc<SharedRegion>> {
        let path = &self.paths.log_buffer;
        let first = initial_buffer_bytes(segment_bytes);
        let has_grown = self.log_dir.has_grown(&self.recovered.segments.active);
        let wanted = if has_grown { buffer_bytes(segment_bytes) } else { first };
        if self.fs.exists(path)? {
            let size = self.fs.open(path, corering_runtime::OpenMode::Read)?.size()?;
            for (from, len) in [(0, first), (0, wanted), (first as u64, wanted)] {
                if size == from + len as u64 && (from == 0 || len > first) {
                    return self.fs.shared_region_at(path, from, len);
                }
            }
            self.fs.remove_file(path)?;
        }
        match self.fs.shared_region(path, wanted) {
            Err(e) if e.kind() == std::io::ErrorKind::StorageFull && wanted > first => {
                self.fs.shared_region(path, first)
            }
            mapped => mapped,
        }
    }
}

/// The error for a shard whose thread has exited.
pub fn thread_exited_error(shard: ShardId) -> Error {
    Error::Poisoned(Arc::new(corering_base::error::Poisoned {
        shard,
        stage: Stage::Assertion,
        cause: "the shard's thread ended unexpectedly".to_owned(),
    }))
}

// Former name.
#[doc(hidden)]
pub use self::{ServeParams as ServeOrder, thread_exited_error as thread_is_gone};
