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
use corering_base::ids::{Life, Lsn, ShardId};
use corering_base::layout::{PULSE_FILE, ShardPaths};
use corering_format::pulse::{PULSE_LEN, PulseAt};
use corering_runtime::{File, Fs, OpenMode, outcome_of};

use crate::client::Local;
use crate::shard::ShardHandle;

/// The pause between two increments. Copying even the smallest database takes longer.
const REST: Duration = Duration::from_millis(5);

/// The copy detector of one open database.
pub struct Pulse {
    life: Life,
    /// The database's marker file, then each shard's.
    files: Vec<Arc<dyn File>>,
    /// The counter value that all marker files have.
    beat: Arc<AtomicU32>,
    /// Set when something was written.
    pub touched: Event,
}

impl Pulse {
    /// Writes the first counter value of this epoch. `None` if the file system cannot distinguish a
    /// copy from the original.
    pub fn begin(fs: &Arc<dyn Fs>, life: Life, place: u64, shards: u16) -> Result<Option<Pulse>> {
        if place == 0 {
            return Ok(None);
        }
        let paths = (0..shards).map(|shard| ShardPaths::of(ShardId(shard)).pulse);
        let mut files = Vec::new();
        for path in std::iter::once(PULSE_FILE.into()).chain(paths) {
            let shown = fs.root().join(&path);
            let mode = match fs.exists(&path).map_err(|e| Error::io("look for", &shown, e))? {
                true => OpenMode::ReadWrite,
                false => OpenMode::CreateNew,
            };
            files.push(fs.open(&path, mode).map_err(|e| Error::io("open", &shown, e))?);
        }
        let pulse = Pulse { life, files, beat: Arc::default(), touched: Event::default() };
        pulse.beat(&vec![Lsn::ZERO; usize::from(shards)])?;
        Ok(Some(pulse))
    }

    /// The counter that the write-ahead logs store in their batches.
    pub fn counter(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.beat)
    }

    /// Increments the counter in all marker files. `durable`: the durable position of each shard's
    /// log.
    fn beat(&self, durable: &[Lsn]) -> Result<()> {
        let Some(next) = self.beat.load(Ordering::Relaxed).checked_add(1) else { return Ok(()) };
        let at = PulseAt { is_under_way: false, life: self.life, beat: next.into(), durable: Lsn::ZERO };
        let (first, shards) = self.files.split_first().expect("the database's marker file is always present");
        let write = |file: &Arc<dyn File>, at: PulseAt| {
            file.write_blocking(0, &at.encode()).map_err(|e| Error::io("write", file.path(), e))
        };
        write(first, PulseAt { is_under_way: true, ..at })?;
        for (file, durable) in shards.iter().zip(durable) {
            write(file, PulseAt { durable: *durable, ..at })?;
        }
        write(first, at)?;
        self.beat.store(next, Ordering::Release);
        Ok(())
    }
}

/// The background task that increments the counter while there are writes.
pub async fn keep(local: Local, pulse: Arc<Pulse>, shards: Vec<Arc<ShardHandle>>) {
    loop {
        pulse.touched.wait().await;
        let durable: Vec<_> = shards.iter().map(|shard| shard.with_core(|core| core.log().marks().durable())).collect();
        let beating = Arc::clone(&pulse);
        // Writes continue while a table or a directory is synced, so the increments must too.
        let beaten = outcome_of(move || beating.beat(&durable), |work| local.executor.briefly_off_core(work));
        if let Err(error) = beaten.await {
            // The markers are left as a killed process would leave them.
            tracing::warn!(%error, "cannot update the copy detector; a copy of the open database may go undetected");
            return;
        }
        local.executor.sleep(REST).await;
    }
}

/// The point in time that the markers of a copy record.
#[derive(Clone, Debug)]
pub struct CopiedAt {
    /// No batch of the last epoch may have a higher counter value.
    pub beat: u32,
    /// The durable position of each shard's log.
    pub durable: Vec<Lsn>,
}

/// The explanation and remedy for a copy of an open database.
const ADVICE: &str = "this is a copy that was made while the database was open, so its files are from different points in time: use \
     `corering backup`, or copy the database while it is closed or from a file system snapshot";

/// Checks the markers in a copy of a database that was not closed. `epoch` is its last epoch.
/// `None`: the database's marker is missing or invalid, so nothing can be concluded.
pub fn judge(fs: &Arc<dyn Fs>, life: Life, shards: u16) -> Result<Option<CopiedAt>> {
    let Some(first) = read(fs, Path::new(PULSE_FILE))? else { return Ok(None) };
    let mut durable = Vec::new();
    let mut behind = 0;
    for shard in 0..shards {
        let path = ShardPaths::of(ShardId(shard)).pulse;
        let at = read(fs, &path)?.filter(|at| at.life == first.life);
        let is_same = at.is_some_and(|at| at.beat == first.beat) && behind == 0;
        // The process was killed while it updated the markers one after another.
        let is_behind = first.is_under_way && at.is_none_or(|at| at.beat + 1 == first.beat);
        if !is_same && !is_behind {
            return Err(refusal(fs.root().join(path)));
        }
        behind += u32::from(!is_same);
        durable.push(at.map_or(Lsn::ZERO, |at| at.durable));
    }
    // An epoch that ended before its first increment has written nothing.
    let beat = if first.life == life { u32::try_from(first.beat).unwrap_or(u32::MAX) } else { 0 };
    Ok(Some(CopiedAt { beat, durable }))
}

/// The error for a file that is from a different point in time than the others.
pub fn refusal(path: impl Into<std::path::PathBuf>) -> Error {
    Error::corrupt(path, 0, ADVICE)
}

/// Adds the explanation and remedy to a corruption error in a copy.
pub fn explain(error: Error) -> Error {
    match error {
        Error::Corrupt { path, offset, what } if what != ADVICE => {
            Error::Corrupt { path, offset, what: format!("{what} ({ADVICE})") }
        }
        other => other,
    }
}

fn read(fs: &Arc<dyn Fs>, path: &Path) -> Result<Option<PulseAt>> {
    let shown = fs.root().join(path);
    if !fs.exists(path).map_err(|e| Error::io("look for", &shown, e))? {
        return Ok(None);
    }
    let file = fs.open(path, OpenMode::Read).map_err(|e| Error::io("open", &shown, e))?;
    let mut bytes = [0; PULSE_LEN];
    file.read_blocking(0, &mut bytes).map_err(|e| Error::io("read", &shown, e))?;
    Ok(PulseAt::decode(&bytes))
}
