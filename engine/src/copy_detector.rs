//! The copy detector: recognises a directory that was copied file by file while the database was
//! open.
//!
//! Guards: such a copy is rejected. Otherwise it would open with shards from different points in
//! time, and writes in the middle of its history would be missing.
//!
//! While there are writes, a counter is incremented in one marker file (`pulse`) per shard and in
//! one for the database. Each log batch carries the counter value that all markers had at the time.
//! A killed process leaves the same value everywhere, whereas files that were copied one after
//! another have different values.
//!
//! Does not: check a database in its original location, where a machine crash may leave any values,
//! because the markers are never synced. To recognise the original, the superblock stores the
//! identity of its own file ([`File::identity`]). A copy has a different identity; a file system
//! snapshot has the same.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::event::Event;
use corering_base::ids::{Epoch, Lsn, ShardId};
use corering_base::layout::{PULSE_FILE, ShardPaths};
use corering_format::copy_marker::{COPY_MARKER_LEN, CopyMarker};
use corering_runtime::{File, Fs, OpenMode, run_blocking_via};

use crate::client::Local;
use crate::shard::ShardHandle;

/// The pause between two increments. Copying even the smallest database takes longer.
const INTERVAL: Duration = Duration::from_millis(5);

/// The copy detector of one open database.
pub struct CopyDetector {
    epoch: Epoch,
    /// The database's marker file, then each shard's.
    files: Vec<Arc<dyn File>>,
    /// The counter value that all marker files have.
    counter: Arc<AtomicU32>,
    /// Set when something was written.
    pub touched: Event,
}

impl CopyDetector {
    /// Writes the first counter value of this epoch. `None` if the file system cannot distinguish a
    /// copy from the original.
    pub fn start(fs: &Arc<dyn Fs>, epoch: Epoch, file_id: u64, shards: u16) -> Result<Option<CopyDetector>> {
        if file_id == 0 {
            return Ok(None);
        }
        let paths = (0..shards).map(|shard| ShardPaths::of(ShardId(shard)).copy_detector);
        let mut files = Vec::new();
        for path in std::iter::once(PULSE_FILE.into()).chain(paths) {
            let shown = fs.root().join(&path);
            let mode = match fs.exists(&path).map_err(|e| Error::io("look for", &shown, e))? {
                true => OpenMode::ReadWrite,
                false => OpenMode::CreateNew,
            };
            files.push(fs.open(&path, mode).map_err(|e| Error::io("open", &shown, e))?);
        }
        let detector = CopyDetector { epoch, files, counter: Arc::default(), touched: Event::default() };
        detector.increment(&vec![Lsn::ZERO; usize::from(shards)])?;
        Ok(Some(detector))
    }

    /// The counter that the write-ahead logs store in their batches.
    pub fn counter(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.counter)
    }

    /// Increments the counter in all marker files. `durable`: the durable position of each shard's
    /// log.
    fn increment(&self, durable: &[Lsn]) -> Result<()> {
        let Some(next) = self.counter.load(Ordering::Relaxed).checked_add(1) else { return Ok(()) };
        let marker = CopyMarker { is_in_progress: false, epoch: self.epoch, counter: next.into(), durable: Lsn::ZERO };
        let (first, shards) = self.files.split_first().expect("the database's marker file is always present");
        let write = |file: &Arc<dyn File>, marker: CopyMarker| {
            file.write_blocking(0, &marker.encode()).map_err(|e| Error::io("write", file.path(), e))
        };
        write(first, CopyMarker { is_in_progress: true, ..marker })?;
        for (file, durable) in shards.iter().zip(durable) {
            write(file, CopyMarker { durable: *durable, ..marker })?;
        }
        write(first, marker)?;
        self.counter.store(next, Ordering::Release);
        Ok(())
    }
}

/// The background task that increments the counter while there are writes.
pub async fn run_copy_detector(local: Local, detector: Arc<CopyDetector>, shards: Vec<Arc<ShardHandle>>) {
    loop {
        detector.touched.wait().await;
        let durable: Vec<_> = shards.iter().map(|shard| shard.with_core(|core| core.log().marks().durable())).collect();
        let task_detector = Arc::clone(&detector);
        // Writes continue while a table or a directory is synced, so the increments must too.
        let incremented =
            run_blocking_via(move || task_detector.increment(&durable), |work| local.executor.briefly_off_core(work));
        if let Err(error) = incremented.await {
            // The markers are left as a killed process would leave them.
            tracing::warn!(%error, "cannot update the copy detector; a copy of the open database may go undetected");
            return;
        }
        local.executor.sleep(INTERVAL).await;
    }
}

/// The point in time that the markers of a copy record.
#[derive(Clone, Debug)]
pub struct CopyPoint {
    /// No batch of the last epoch may have a higher counter value.
    pub counter: u32,
    /// The durable position of each shard's log.
    pub durable: Vec<Lsn>,
}

/// The explanation and remedy for a copy of an open database.
const ADVICE: &str = "this is a copy that was made while the database was open, so its files are from different points in time: use \
     `corering backup`, or copy the database while it is closed or from a file system snapshot";

/// Checks the markers in a copy of a database that was not closed. `epoch` is its last epoch.
/// `None`: the database's marker is missing or invalid, so nothing can be concluded.
pub fn check_copy(fs: &Arc<dyn Fs>, epoch: Epoch, shards: u16) -> Result<Option<CopyPoint>> {
    let Some(first) = read_marker(fs, Path::new(PULSE_FILE))? else { return Ok(None) };
    let mut durable = Vec::new();
    let mut behind = 0;
    for shard in 0..shards {
        let path = ShardPaths::of(ShardId(shard)).copy_detector;
        let marker = read_marker(fs, &path)?.filter(|marker| marker.epoch == first.epoch);
        let is_same = marker.is_some_and(|marker| marker.counter == first.counter) && behind == 0;
        // The process was killed while it updated the markers one after another.
        let is_behind = first.is_in_progress && marker.is_none_or(|marker| marker.counter + 1 == first.counter);
        if !is_same && !is_behind {
            return Err(inconsistent_copy_error(fs.root().join(path)));
        }
        behind += u32::from(!is_same);
        durable.push(marker.map_or(Lsn::ZERO, |marker| marker.durable));
    }
    // An epoch that ended before its first increment has written nothing.
    let counter = if first.epoch == epoch { u32::try_from(first.counter).unwrap_or(u32::MAX) } else { 0 };
    Ok(Some(CopyPoint { counter, durable }))
}

/// The error for a file that is from a different point in time than the others.
pub fn inconsistent_copy_error(path: impl Into<std::path::PathBuf>) -> Error {
    Error::corrupt(path, 0, ADVICE)
}

/// Adds the explanation and remedy to a corruption error in a copy.
pub fn add_copy_advice(error: Error) -> Error {
    match error {
        Error::Corrupt { path, offset, what } if what != ADVICE => {
            Error::Corrupt { path, offset, what: format!("{what} ({ADVICE})") }
        }
        other => other,
    }
}

fn read_marker(fs: &Arc<dyn Fs>, path: &Path) -> Result<Option<CopyMarker>> {
    let shown = fs.root().join(path);
    if !fs.exists(path).map_err(|e| Error::io("look for", &shown, e))? {
        return Ok(None);
    }
    let file = fs.open(path, OpenMode::Read).map_err(|e| Error::io("open", &shown, e))?;
    let mut bytes = [0; COPY_MARKER_LEN];
    file.read_blocking(0, &mut bytes).map_err(|e| Error::io("read", &shown, e))?;
    Ok(CopyMarker::decode(&bytes))
}
