//! Finds the faulty disk of a standalone server, for its log, metrics and readiness.
//!
//! It has a thread of its own, because a hung disk may block every shard's thread. Its files have no
//! name, so a crash or a copy finds none. A cluster node has Raft's `DiskProbe` instead.
//! Leaves to the engine: a full disk, which still serves reads and deletes.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_engine::ShardId;
use corering_engine::layout::ShardPaths;
use corering_engine::runtime::PendingReads;
use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(1);
const READ_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Longer than at a cluster node, because no other server takes over from a disk that is only busy.
const FAULTY_AFTER: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct DiskCheck(Mutex<State>);

#[derive(Default)]
struct State {
    /// The start of the first check since the last successful one.
    started_at: Option<Instant>,
    error: Option<io::Error>,
    awaits_read: bool,
    is_fault_logged: bool,
    /// The time of the last [`DiskCheck::tick`].
    ticked_at: Option<Instant>,
}

impl State {
    fn is_faulty(&self) -> bool {
        self.started_at.is_some_and(|at| at.elapsed() >= FAULTY_AFTER)
    }
}

impl DiskCheck {
    /// Watches the `reads`, and writes to `dir` if there is one, until the result is dropped.
    pub fn start(
        dir: Option<PathBuf>,
        shards: impl Iterator<Item = ShardId>,
        reads: Option<Arc<PendingReads>>,
    ) -> Arc<DiskCheck> {
        let inner = Vec::from_iter(shards.map(ShardPaths::of).flat_map(|paths| [paths.wal, paths.tables]));
        let check = Arc::new(DiskCheck::default());
        let (weak, mut first) = (Arc::downgrade(&check), None);
        let run = move || {
            while weak
                .upgrade()
                .map(|check| check.run_once(dir.as_deref(), &inner, &mut first, reads.as_deref()))
                .is_some()
            {
                std::thread::sleep(INTERVAL);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("disk-check".to_owned()).spawn(run) {
            tracing::warn!(error.message = %error, "cannot start a thread; a faulty disk will not be reported");
        }
        check
    }

    fn run_once(&self, dir: Option<&Path>, inner: &[PathBuf], first: &mut Option<File>, reads: Option<&PendingReads>) {
        self.0.lock().started_at.get_or_insert_with(Instant::now);
        reads.inspect(|reads| reads.start_generation());
        let is_full = |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        let write = |dir: &Path| {
            create_and_write(dir, first)?;
            inner.iter().try_for_each(|inner| check_writable(&dir.join(inner)))
        };
        let error = dir.map(write).and_then(Result::err).filter(|error| !is_full(error));
        while reads.is_some_and(PendingReads::has_older) {
            self.0.lock().awaits_read = true;
            std::thread::sleep(READ_POLL_INTERVAL);
        }
        let mut state = self.0.lock();
        state.awaits_read = false;
        (state.started_at, state.error) = (state.started_at.filter(|_| error.is_some()), error);
    }

    pub fn is_faulty(&self) -> bool {
        self.0.lock().is_faulty()
    }

    /// A long gap between two calls means that the process was paused, so a check in progress gets its time again.
    pub fn tick(&self, now: Instant) {
        let mut state = self.0.lock();
        if state.ticked_at.replace(now).is_some_and(|last| now - last >= FAULTY_AFTER) && !state.is_fault_logged {
            state.started_at = state.started_at.map(|_| now);
        }
    }

    /// Logs the start and the end of a fault.
    pub fn log_change(&self) {
        let mut state = self.0.lock();
        let is_faulty = state.is_faulty();
        let was_faulty = std::mem::replace(&mut state.is_fault_logged, is_faulty);
        let error = state.error.as_ref().map(ToString::to_string);
        let hang = if state.awaits_read { "a read hangs" } else { "it hangs" };
        // The log may be on the same disk.
        drop(state);
        match (was_faulty, is_faulty) {
            (false, true) => {
                tracing::error!(name: "fault starts", "the data disk is faulty: {}", error.as_deref().unwrap_or(hang))
            }
            (true, false) => tracing::info!("the data disk works again"),
            (false, false) | (true, true) => {}
        }
    }
}

/// The write goes to the first file that was created, so it needs no commit of the file system's journal.
fn create_and_write(dir: &Path, first: &mut Option<File>) -> io::Result<()> {
    let file = first.get_or_insert(tempfile::tempfile_in(dir)?);
    file.write_all_at(&[0], 0)?;
    file.sync_data()
}

fn check_writable(dir: &Path) -> io::Result<()> {
    let checked = rustix::fs::access(dir, rustix::fs::Access::WRITE_OK);
    checked.map_err(|error| io::Error::new(error.kind(), format!("{error}: {}", dir.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_that_was_paused_with_the_process_is_no_fault() {
        let now = Instant::now();
        for (last_tick, is_faulty) in [(now, true), (now - FAULTY_AFTER, false)] {
            let state = State { started_at: Some(now - FAULTY_AFTER), ticked_at: Some(last_tick), ..State::default() };
            let check = DiskCheck(Mutex::new(state));
            check.tick(now);
            assert_eq!(check.is_faulty(), is_faulty);
        }
    }
}
