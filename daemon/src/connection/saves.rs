//! Checkpoints, backups and compactions that clients request. They run one at a time, off the shard
//! threads.

use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use corering_cluster::status::Cluster;
use corering_engine::backup::ClusterBackupOptions;
use corering_groups::Task;
use futures_channel::oneshot;
use parking_lot::Mutex;

use super::shared::Shared;

/// The kind of save.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SaveKind {
    /// Flushes the memtables. Makes a full backup instead if a destination is configured.
    Checkpoint,
    /// Compacts all data.
    Compaction,
}

pub struct Saves(Mutex<SaveStatus>);

#[derive(Clone, Copy, Debug)]
pub struct SaveStatus {
    pub running: Option<SaveKind>,
    /// Whether the last save of each kind failed.
    pub checkpoint_failed: bool,
    pub compaction_failed: bool,
    /// The time of the last successful save. With `save-to`, only a backup counts.
    pub last_unix_s: u64,
    /// The number of writes when that save started.
    pub writes: u64,
}

pub enum SaveStart {
    /// A save of either kind is already running.
    Running,
    Started(SaveDone),
}

/// Resolves to the save's result.
pub struct SaveDone(oneshot::Receiver<Result<(), String>>);

impl Future for SaveDone {
    type Output = Result<(), String>;

    fn poll(mut self: std::pin::Pin<&mut Self>, context: &mut std::task::Context<'_>) -> std::task::Poll<Self::Output> {
        std::pin::Pin::new(&mut self.0)
            .poll(context)
            .map(|done| done.unwrap_or_else(|_| Err("ERR the save was aborted".to_owned())))
    }
}

impl Saves {
    /// The state on disk at startup counts as the last checkpoint.
    pub fn new() -> Arc<Saves> {
        let (checkpoint_failed, compaction_failed) = (false, false);
        let status =
            SaveStatus { running: None, checkpoint_failed, compaction_failed, last_unix_s: unix_s(), writes: 0 };
        Arc::new(Saves(Mutex::new(status)))
    }

    pub fn status(&self) -> SaveStatus {
        *self.0.lock()
    }

    /// Starts a save. With `save-to`, a checkpoint makes a backup there instead.
    pub fn start(self: &Arc<Saves>, shared: &Shared, what: SaveKind) -> SaveStart {
        {
            let mut status = self.0.lock();
            if status.running.is_some() {
                return SaveStart::Running;
            }
            status.running = Some(what);
        }
        let (done, receiver) = oneshot::channel();
        let (saves, engine) = (Arc::clone(self), shared.engine.clone());
        let (cluster, backup_dir) = (shared.grown_cluster().cloned(), shared.services.settings().save_to.clone());
        let groups = shared.cluster.as_ref().map(|cluster| Arc::clone(cluster.groups()));
        let writes = engine.stats().sum(|shard| shard.counters.writes);
        let thread = std::thread::Builder::new().name("corering-save".to_owned()).spawn(move || {
            let result = match (what, backup_dir.as_ref().filter(|_| cluster.is_none())) {
                (SaveKind::Checkpoint, Some(dest)) => {
                    let report = engine.backup(dest);
                    groups.inspect(|groups| groups.record_backup(report.as_ref().ok().copied()));
                    report.map(drop)
                }
                (SaveKind::Checkpoint, None) => engine.checkpoint(),
                (SaveKind::Compaction, _) => engine.compact(),
            };
            let of_groups = |()| cluster.as_deref().map_or(Ok(()), |it| save_groups(it, what, backup_dir.as_deref()));
            let result = result.map_err(|error| error.to_string()).and_then(of_groups);
            let counts = what == SaveKind::Checkpoint || backup_dir.is_none();
            if let Some(cluster) = cluster.filter(|cluster| counts && result.is_ok() && cluster.is_upgraded()) {
                // If this fails, INFO only reports too many unsaved writes.
                let _ = cluster.maintain_groups(Task::CountAsSaved);
            }
            saves.finish(what, result.is_ok(), counts.then_some(writes));
            if let Err(error) = &result {
                tracing::error!(error.message = %error, ?what, "a save failed");
            }
            // The client may have disconnected. The save counts regardless.
            let _ = done.send(result.map_err(|error| format!("ERR {error}")));
        });
        if let Err(error) = thread {
            self.finish(what, false, None);
            tracing::error!(error.message = %error, "cannot start a thread for the save");
        }
        SaveStart::Started(SaveDone(receiver))
    }

    /// `writes` is the number of writes that the save covers, or `None` if it does not count as the
    /// last save.
    fn finish(&self, what: SaveKind, ok: bool, writes: Option<u64>) {
        let mut status = self.0.lock();
        match what {
            SaveKind::Checkpoint => status.checkpoint_failed = !ok,
            SaveKind::Compaction => status.compaction_failed = !ok,
        }
        if let Some(writes) = writes.filter(|_| ok) {
            status.last_unix_s = unix_s();
            status.writes = writes;
        }
        status.running = None;
    }
}

fn save_groups(cluster: &dyn Cluster, what: SaveKind, backup_dir: Option<&Path>) -> Result<(), String> {
    match (what, backup_dir) {
        (SaveKind::Checkpoint, Some(dest)) => {
            // The backup reports any failure that matters. It needs no flush, so it works on full disks.
            let _ = cluster.maintain_groups(Task::Flush);
            cluster.back_up_groups(shared_backup(dest)?).map(drop)
        }
        (SaveKind::Checkpoint, None) => cluster.maintain_groups(Task::Flush),
        (SaveKind::Compaction, _) => cluster.maintain_groups(Task::Compact),
    }
}

/// The options for a backup of several groups into a directory that all nodes share.
pub fn shared_backup(dest: &Path) -> Result<ClusterBackupOptions, String> {
    let dir = std::path::absolute(dest).ok().and_then(|dir| dir.into_os_string().into_string().ok());
    let dir = dir.ok_or("the backup directory of several groups needs a path in UTF-8")?;
    Ok(ClusterBackupOptions { dir, ..ClusterBackupOptions::default() })
}

fn unix_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}
