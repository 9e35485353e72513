//! Checkpoints, backups and compactions that clients request. They run one at a time, off the shard
//! threads.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use corering_engine::Engine;
use futures_channel::oneshot;
use parking_lot::Mutex;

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
    /// The time of the last successful save, of either kind.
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

    /// Starts a save. With `backup_dir`, a checkpoint makes a backup there instead.
    pub fn start(self: &Arc<Saves>, engine: &Engine, what: SaveKind, backup_dir: Option<PathBuf>) -> SaveStart {
        {
            let mut status = self.0.lock();
            if status.running.is_some() {
                return SaveStart::Running;
            }
            status.running = Some(what);
        }
        let (done, receiver) = oneshot::channel();
        let (saves, engine) = (Arc::clone(self), engine.clone());
        let writes = engine.stats().sum(|shard| shard.counters.writes);
        let thread = std::thread::Builder::new().name("corering-save".to_owned()).spawn(move || {
            let result = match (what, backup_dir) {
                (SaveKind::Checkpoint, Some(dest)) => engine.backup(dest).map(drop),
                (SaveKind::Checkpoint, None) => engine.checkpoint(),
                (SaveKind::Compaction, _) => engine.compact(),
            };
            saves.finish(what, result.is_ok().then_some(writes));
            if let Err(error) = &result {
                tracing::error!(error.message = %error, ?what, "a save failed");
            }
            // The client may have disconnected. The save counts regardless.
            let _ = done.send(result.map_err(|error| format!("ERR {error}")));
        });
        if let Err(error) = thread {
            self.finish(what, None);
            tracing::error!(error.message = %error, "cannot start a thread for the save");
        }
        SaveStart::Started(SaveDone(receiver))
    }

    /// `writes` is the number of writes that the save covers, or `None` if it failed.
    fn finish(&self, what: SaveKind, writes: Option<u64>) {
        let mut status = self.0.lock();
        let ok = writes.is_some();
        match what {
            SaveKind::Checkpoint => status.checkpoint_failed = !ok,
            SaveKind::Compaction => status.compaction_failed = !ok,
        }
        if let Some(writes) = writes {
            status.last_unix_s = unix_s();
            status.writes = writes;
        }
        status.running = None;
    }
}

fn unix_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}
