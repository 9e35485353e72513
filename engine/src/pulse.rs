//! Tells a copy that was made of an open database, file by file, from one of a database at rest.
//!
//! Guards: such a copy is refused; else it would open with some of its shards as they were before others, and writes would be missing in
//! the middle. While there are writes, a number is counted up in a file beside each shard's and in one beside all shards, and each batch
//! of a log carries the number that all files had then. A process that is killed leaves the same number everywhere; files that were
//! copied one after the other, while it was counted up, have different ones.
//! Does not: judge a database in its own place. There a crash of the machine may leave any of these numbers, as nothing syncs them.
//! So the root record has a number of its file that no copy has ([`File::place`]), but every snapshot of the file system.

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

/// Between two beats. To copy the smallest database takes longer.
const REST: Duration = Duration::from_millis(5);

/// The pulse of one opening.
pub struct Pulse {
    life: Life,
    /// The first file, then each shard's.
    files: Vec<Arc<dyn File>>,
    /// The beat that all files have.
    beat: Arc<AtomicU32>,
    /// Something was written.
    pub touched: Event,
}

impl Pulse {
    /// The first beat of this life. `None` where nothing would tell a copy from the original.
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

    /// Where logs read what their batches are to carry.
    pub fn counter(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.beat)
    }

    /// The next beat. `durable`: how far each log is.
    fn beat(&self, durable: &[Lsn]) -> Result<()> {
        let Some(next) = self.beat.load(Ordering::Relaxed).checked_add(1) else { return Ok(()) };
        let at = PulseAt { is_under_way: false, life: self.life, beat: next.into(), durable: Lsn::ZERO };
        let (first, shards) = self.files.split_first().expect("there is always the first");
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

/// Counts up while there are writes.
pub async fn keep(local: Local, pulse: Arc<Pulse>, shards: Vec<Arc<ShardHandle>>) {
    loop {
        pulse.touched.wait().await;
        let durable: Vec<_> = shards.iter().map(|shard| shard.with_core(|core| core.log().marks().durable())).collect();
        let beating = Arc::clone(&pulse);
        // Writes go on while a table or a directory is synced, so the beats must, too.
        let beaten = outcome_of(move || beating.beat(&durable), |work| local.executor.briefly_off_core(work));
        if let Err(error) = beaten.await {
            // What the files say now, they would say had the process been killed.
            tracing::warn!(%error, "copies that are made of the open database will not be recognised at once");
            return;
        }
        local.executor.sleep(REST).await;
    }
}

/// What the files of a copy say.
#[derive(Clone, Debug)]
pub struct CopiedAt {
    /// The beat that a batch of the last life has at most.
    pub beat: u32,
    /// What each log had durable.
    pub durable: Vec<Lsn>,
}

/// What to do with a copy of an open database.
const ADVICE: &str = "this is a copy that was made while the database was open, and its files are of different moments: make an \
     image with `corering backup`, or copy it while it is closed, or from a snapshot of the file system";

/// Judges the copy of a database that was not closed, in its last life. `None`: without the first file nothing can be said.
pub fn judge(fs: &Arc<dyn Fs>, life: Life, shards: u16) -> Result<Option<CopiedAt>> {
    let Some(first) = read(fs, Path::new(PULSE_FILE))? else { return Ok(None) };
    let mut durable = Vec::new();
    let mut behind = 0;
    for shard in 0..shards {
        let path = ShardPaths::of(ShardId(shard)).pulse;
        let at = read(fs, &path)?.filter(|at| at.life == first.life);
        let is_same = at.is_some_and(|at| at.beat == first.beat) && behind == 0;
        // The process was killed while it wrote one file after the other.
        let is_behind = first.is_under_way && at.is_none_or(|at| at.beat + 1 == first.beat);
        if !is_same && !is_behind {
            return Err(refusal(fs.root().join(path)));
        }
        behind += u32::from(!is_same);
        durable.push(at.map_or(Lsn::ZERO, |at| at.durable));
    }
    // A life that was ended before its first beat has written nothing.
    let beat = if first.life == life { u32::try_from(first.beat).unwrap_or(u32::MAX) } else { 0 };
    Ok(Some(CopiedAt { beat, durable }))
}

/// The file says that others are of another moment.
pub fn refusal(path: impl Into<std::path::PathBuf>) -> Error {
    Error::corrupt(path, 0, ADVICE)
}

/// What is wrong with a copy, with what to do about it.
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
