//! [`Engine`], the handle to an open database: it creates clients, runs tasks on shard threads, and
//! closes the database.
//!
//! Guards: dropping the last handle closes the database. A close returns once every acknowledged
//! write is durable.
//! Does not: open shards (`open/`).

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::backup::{BackupStats, Backups};
use crate::check;
pub use crate::client::Local;
use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::ShardId;
use corering_base::layout::parse_table_name;
use corering_base::mailbox::Mailbox;
use corering_base::options::Options;
use corering_base::pending::Pending;
use corering_runtime::host::Machine;
use corering_runtime::messages::Messages;
use corering_runtime::{Fs, Host, LocalFuture, LogScope, RingUse};

use crate::client::forked::ForkTemplate;
use crate::client::{Client, ClientShared, ForkedReader};
use crate::copy_detector;
use crate::open::{OpenDb, RunningShards, open};
use crate::report::{OpenReport, ShardStats, Stats};
use crate::shard::service::SpawnTask;
use crate::watch::dispatch::dispatch;
use crate::{session_reaper, wall_clock};

/// An open database.
///
/// Clones are handles to the same database, and dropping the last one closes it. Call
/// [`Engine::close`] to receive any error of the close. Reads and writes go through
/// [`Engine::client`].
#[derive(Clone)]
pub struct Engine {
    inner: Arc<EngineInner>,
}

struct EngineInner {
    client: Client,
    shared: Arc<ClientShared>,
    spawns: Vec<Arc<Mailbox<SpawnTask>>>,
    /// Taken by the first call that closes the database.
    running: Mutex<Option<RunningShards>>,
    report: OpenReport,
    path: PathBuf,
    io: RingUse,
    host: Arc<dyn Host>,
    backups: Backups,
    /// The process that opened the database.
    pid: u32,
    /// Set if the database is read-only.
    fork_template: OnceLock<ForkTemplate>,
    /// Keeps writers out of the directory of a read-only database, until the close.
    reader_lock: Mutex<Option<Box<dyn Any + Send + Sync>>>,
    log: LogScope,
}

impl Engine {
    /// Opens the database in the directory `path`, and recovers it if it was not closed. Creates it
    /// if there is none and [`Options::create_if_missing`] is set. Blocks.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`]: an option is out of range, or the
    ///   [encryption key is wrong](Error::is_wrong_key).
    /// - [`Error::Locked`]: the database is already open.
    /// - [`Error::Corrupt`], [`Error::Incompatible`]: its files are damaged, or this version cannot
    ///   read them.
    /// - [`Error::Unsupported`], [`Error::Io`]: the operating system refused an operation.
    pub fn open(path: impl AsRef<Path>, options: Options) -> Result<Engine> {
        let path = path.as_ref();
        let reader_lock = options.read_only.then(|| check::lock(&Machine::new(path, false)?.fs())).transpose()?;
        let host: Arc<dyn Host> = Arc::new(if options.read_only {
            Machine::with_scratch_copy(path, &is_table)?
        } else {
            Machine::new(path, options.create_if_missing)?
        });
        let engine = match futures_lite::future::block_on(Engine::open_on(Arc::clone(&host), options.clone())) {
            Err(error @ Error::Corrupt { .. }) => {
                crate::encryption::check_keyring(path, options.encryption_key.as_ref()).and(Err(error))?
            }
            opened => opened?,
        };
        // Damage where the marker would be must not keep a database from opening.
        if options.finishes.is_none() && check::has_import_marker(&engine.inner.client).unwrap_or(false) {
            return Err(Error::Incompatible { path: path.to_owned(), what: check::INTERRUPTED_IMPORT.to_owned() });
        }
        if options.read_only {
            let shards = engine.shard_count();
            let cache_bytes = options.fitted(shards, host.memory()).block_cache_bytes(shards);
            let template = ForkTemplate::prepare(&engine.inner.client, host.clock(), cache_bytes)?;
            engine.inner.fork_template.get_or_init(|| template);
            *engine.inner.reader_lock.lock() = reader_lock;
        }
        Ok(engine)
    }

    /// Like [`Engine::open`], but the database's log messages go to `messages` instead of the
    /// program's `tracing` subscriber. They include those of a failed open and of the close, and a
    /// summary of the recovery.
    pub fn open_with_messages(path: impl AsRef<Path>, options: Options, messages: &Messages) -> Result<Engine> {
        LogScope::new(messages).run(|| {
            let engine = Engine::open(path, options)?;
            tracing::info!("opened {}: {}", engine.path().display(), engine.report());
            Ok(engine)
        })
    }

    /// Returns a reader for a child process that inherited this handle through `fork`. Call it once
    /// in each child. It starts no thread and opens no file, and works even if other threads of the
    /// parent were reading at the time of the fork.
    ///
    /// The reader sees the data as of the open, even after the parent has closed the database. It
    /// has its own block cache. In the child, the inherited handle may only be dropped, and
    /// inherited clients, snapshots and scans must be neither used nor dropped.
    ///
    /// Fails unless [`Engine::open`] opened the database read-only and it was open at the fork.
    pub fn reader_after_fork(&self) -> Result<ForkedReader> {
        let Some(template) = self.inner.fork_template.get() else {
            return Err(Error::invalid("only a database that was opened read-only can be read after a fork"));
        };
        if self.inner.shared.closed.load(Ordering::Acquire) {
            return Err(Error::Closed);
        }
        Ok(template.reader(&self.inner.client))
    }

    fn is_inherited(&self) -> bool {
        self.inner.pid != std::process::id()
    }

    /// Like [`Engine::open`], for the directory of a real or simulated host.
    pub async fn open_on(host: Arc<dyn Host>, options: Options) -> Result<Engine> {
        let host = crate::encryption::host_for(host, &options)?;
        // A read-only open works on a temporary copy, whose log positions must not reach the
        // archive.
        let archive_dir = options.keep_log.as_ref().filter(|_| !options.read_only);
        let archive_dir = archive_dir.map(|dir| host.fs_at(dir)).transpose()?;
        let opened = open(&host, options).await?;
        let mut engine = Engine::from_open_db(host, opened, archive_dir)?;
        // Start the archive before the first write. The report says whether it has a gap.
        let archive_error = engine.inner.backups.seal_archive().await.err();
        let archive_gap = engine.backup_stats().archive.and_then(|archive| archive.gap);
        let report = &mut Arc::get_mut(&mut engine.inner).expect("no other handle exists yet").report;
        (report.archive_gap, report.archive_error) = (archive_gap, archive_error);
        Ok(engine)
    }

    fn new(
        host: Arc<dyn Host>,
        shared: Arc<ClientShared>,
        spawns: Vec<Arc<Mailbox<SpawnTask>>>,
        report: OpenReport,
        running: Option<RunningShards>,
    ) -> Engine {
        let inner = EngineInner {
            client: Client::new(Arc::clone(&shared)),
            backups: Backups::new(shared.root.record().is_replica),
            shared,
            spawns,
            running: Mutex::new(running),
            report,
            path: host.fs().root(),
            io: host.ring_use(),
            host,
            pid: std::process::id(),
            fork_template: OnceLock::new(),
            reader_lock: Mutex::default(),
            log: LogScope::current(),
        };
        Engine { inner: Arc::new(inner) }
    }

    /// Wraps the read-only shards of a follower. It owns no threads, and runs no tasks.
    pub(crate) fn of_follower(host: Arc<dyn Host>, shared: ClientShared, report: OpenReport) -> Engine {
        Engine::new(host, Arc::new(shared), Vec::new(), report, None)
    }

    /// Wraps a database whose shards are running, and starts its background tasks.
    pub(crate) fn from_open_db(
        host: Arc<dyn Host>,
        opened: OpenDb,
        archive_dir: Option<Arc<dyn Fs>>,
    ) -> Result<Engine> {
        let OpenDb { shared, spawns, copy_detector: pulse, report, running } = opened;
        let engine = Engine::new(host, shared, spawns, report, Some(running));
        engine.spawn_on(ShardId(0), |local| Box::pin(session_reaper::run(local)))?;
        engine.spawn_on(ShardId(0), |local| Box::pin(dispatch(local)))?;
        let root = Arc::clone(&engine.inner.shared.root);
        engine.spawn_on(ShardId(0), |local| Box::pin(wall_clock::persist_clock(local, root)))?;
        if let Some(pulse) = pulse {
            let shards = engine.inner.shared.shards.clone();
            engine.spawn_on(ShardId(0), |local| Box::pin(copy_detector::run_copy_detector(local, pulse, shards)))?;
        }
        if !planted(Canary::ForgetCacheLimits)
            && let Err(error) = engine.inner.client.load_cache_limits(None)
        {
            tracing::warn!(%error, "cannot read the cache limits; nothing will be evicted");
        }
        if let Some(dir) = archive_dir {
            engine.inner.backups.start_archive(&*engine.inner.host, engine.client(), dir)?;
        }
        Ok(engine)
    }

    /// Returns a closed engine without data, for a server whose database is not open at the moment.
    /// Only its clock and its statistics may be used.
    #[doc(hidden)]
    pub fn placeholder(host: Arc<dyn Host>, clock: Arc<dyn corering_runtime::Clock>) -> Engine {
        let shared = crate::open::placeholder::closed_client(&host, clock);
        Engine::new(host, Arc::new(shared), Vec::new(), OpenReport::default(), None)
    }

    /// Returns a client, which any number of threads can share.
    pub fn client(&self) -> Client {
        self.inner.client.clone()
    }

    /// Returns the number of shards.
    pub fn shard_count(&self) -> u16 {
        self.inner.shared.ring.shards()
    }

    pub(crate) fn host(&self) -> &Arc<dyn Host> {
        &self.inner.host
    }

    pub(crate) fn backups(&self) -> &Backups {
        &self.inner.backups
    }

    fn backup_stats(&self) -> BackupStats {
        self.inner.backups.stats(self.inner.shared.clock.monotonic_ms())
    }

    /// Returns the database directory.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// The reads of the database's files that wait for the disk.
    #[doc(hidden)]
    pub fn pending_reads(&self) -> Option<Arc<corering_runtime::PendingReads>> {
        self.inner.host.fs().pending_reads()
    }

    /// Returns what recovery found and did when the database was opened.
    pub fn report(&self) -> &OpenReport {
        &self.inner.report
    }

    /// Flushes all memtables to SSTables and trims the write-ahead logs. Blocks.
    pub fn checkpoint(&self) -> Result<()> {
        self.inner.client.checkpoint().wait()
    }

    /// Async version of [`Engine::checkpoint`].
    pub fn checkpoint_async(&self) -> Pending<()> {
        self.inner.client.checkpoint()
    }

    /// Runs a full compaction: flushes the memtables, then rewrites each shard's SSTables as one
    /// sorted run. Blocks.
    ///
    /// This frees the disk space of overwritten, deleted and expired values and of preallocated log
    /// segments. Afterwards a read searches only one run. The compaction writes as many bytes as
    /// the database holds, and needs that much free space while it runs.
    ///
    /// Fails if the database is read-only.
    pub fn compact(&self) -> Result<()> {
        self.inner.shared.check_writable()?;
        self.checkpoint()?;
        self.inner.client.compact().wait()
    }

    /// Async version of [`Engine::compact`].
    pub fn compact_async(&self) -> LocalFuture<'static, Result<()>> {
        let (client, shared) = (self.inner.client.clone(), Arc::clone(&self.inner.shared));
        Box::pin(async move {
            shared.check_writable()?;
            client.checkpoint().await?;
            client.compact().await
        })
    }

    /// Returns the current counters and gauges of all shards.
    pub fn stats(&self) -> Stats {
        let shards = self.inner.shared.shards.iter().map(|handle| ShardStats::of(handle)).collect();
        let (snapshots, now_ms) = (self.inner.shared.snapshots.count(), self.inner.shared.clock.monotonic_ms());
        let (transactions, io) = (self.inner.shared.transactions.stats(now_ms), self.inner.io.clone());
        Stats { shards, snapshots, transactions, io, backups: self.backup_stats() }
    }

    /// Each shard's visible commit, then its log's positions from appended to trimmed. Unlike
    /// [`Engine::stats`], it copies no histograms.
    #[doc(hidden)]
    pub fn watermarks(&self) -> Vec<[u64; 6]> {
        self.inner.shared.shards.iter().map(|handle| crate::report::watermarks_of(handle)).collect()
    }

    /// Selects the shard thread that makes small writes durable for callers that do not flush them
    /// themselves. Choose the shard whose tasks issue most of those writes.
    ///
    /// With `None`, the default after opening, the thread of each key's shard does it.
    pub fn make_durable_on(&self, shard: Option<ShardId>) {
        if let Some(handle) = self.inner.shared.shards.first() {
            handle.journal.set_writer_shard(shard);
        }
    }

    /// Runs a task on a shard's thread.
    ///
    /// Fails with [`Error::InvalidArgument`] if the shard does not exist, and with
    /// [`Error::Closed`] after a close.
    pub fn spawn_on(
        &self,
        shard: ShardId,
        task: impl FnOnce(Local) -> LocalFuture<'static, ()> + Send + 'static,
    ) -> Result<()> {
        let Some(spawns) = self.inner.spawns.get(shard.index()) else {
            return Err(Error::invalid(format!("shard {shard} does not exist")));
        };
        if self.inner.shared.closed.load(Ordering::Acquire) {
            return Err(Error::Closed);
        }
        let client = self.client();
        spawns.send(Box::new(move |executor| task(Local { client, executor, shard })));
        Ok(())
    }

    /// Closes the database: refuses further calls, makes all acknowledged writes durable, flushes
    /// the memtables and stops the shard threads. Later calls return immediately.
    ///
    /// Blocks, and must not be called on a shard thread.
    pub fn close(&self) -> Result<()> {
        if self.is_inherited() {
            return Err(Error::invalid("the database belongs to the parent process and cannot be closed after a fork"));
        }
        self.inner.log.run(|| {
            let backups = futures_lite::future::block_on(self.inner.backups.close());
            let closed = match self.inner.begin_close() {
                Some(running) => futures_lite::future::block_on(running.wait_for_shutdown(true)),
                None => Ok(()),
            };
            backups.join();
            self.inner.reader_lock.lock().take();
            closed
        })
    }

    /// Async version of [`Engine::close`]. The task must not run on a shard thread.
    pub async fn close_async(&self) -> Result<()> {
        let backups = self.inner.backups.close().await;
        let closed = match self.inner.begin_close() {
            Some(running) => running.wait_for_shutdown(false).await,
            None => Ok(()),
        };
        backups.ended().await;
        self.inner.reader_lock.lock().take();
        closed
    }
}

impl EngineInner {
    fn begin_close(&self) -> Option<RunningShards> {
        self.shared.close();
        let running = self.running.lock().take();
        if running.is_none() && self.shared.follower.is_none() {
            return None;
        }
        self.shared.hub.end(&Error::Closed);
        self.shared.wait_queues.iter().for_each(|queues| queues.close());
        self.shared.sessions.close_losses();
        for handle in &self.shared.shards {
            handle.close.set();
        }
        running
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.is_inherited() {
            // Closing would wait for threads that do not exist here, and remove the parent's files.
            std::mem::forget(Arc::clone(&self.inner));
        }
    }
}

impl Drop for EngineInner {
    fn drop(&mut self) {
        let backups = self.backups.cancel();
        let Some(running) = self.begin_close() else { return };
        // Join the threads first. In a simulation, which cannot block here, this returns
        // immediately.
        running.threads.iter().for_each(|thread| thread.join());
        backups.join();
        for ended in running.ended {
            if ended.is_ready()
                && let Err(error) = ended.wait()
            {
                self.log.run(|| tracing::error!(path = %self.path.display(), %error, "the engine did not close cleanly when its last handle was dropped"));
            }
        }
    }
}

fn is_table(path: &Path) -> bool {
    path.file_name().and_then(|name| name.to_str()).is_some_and(|name| parse_table_name(name).is_some())
}
