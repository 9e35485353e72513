//! Finds a hung disk while no Raft log is being written, by a small durable write each second.
//!
//! A log may be idle just because the disk hangs: a leader that waits for its superblock proposes nothing.
//! Guards: a failed write stops no replica by itself, but makes one write its own files. The probe's file
//! has no name, so it is no part of any format.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_base::layout::ENTRIES_DIR;
use corering_runtime::{AlignedBuf, BLOCK, Executor, File, Fs, Host, IoBuf, IoOp, OpenMode, TaskClass, off_core};
use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(1);

/// The replicas on one disk share it. See [`RaftNode::use_disk_probe`](crate::RaftNode::use_disk_probe).
#[derive(Default)]
pub struct DiskProbe {
    /// When the write in progress started, in monotonic nanoseconds.
    started_at: Mutex<Option<u64>>,
    has_failed: AtomicBool,
}

impl DiskProbe {
    /// Writes beside the Raft log of `host`, until the probe is dropped.
    pub fn start(self: &Arc<Self>, host: &dyn Host, executor: &Rc<dyn Executor>) {
        let (probe, fs, clock, writer) = (Arc::downgrade(self), host.fs(), host.clock(), Rc::clone(executor));
        let run = async move {
            let mut file = None;
            loop {
                writer.sleep(INTERVAL).await;
                let Some(probe) = probe.upgrade() else { return };
                probe.set_started_at(Some(clock.monotonic_ns()));
                let is_full =
                    |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
                if write_block(&*writer, &fs, &mut file).await.is_err_and(|error| !is_full(&error)) {
                    probe.has_failed.store(true, Ordering::Relaxed);
                }
                probe.set_started_at(None);
            }
        };
        executor.spawn(TaskClass::Foreground, Box::pin(run));
    }

    pub(crate) fn set_started_at(&self, at: Option<u64>) {
        *self.started_at.lock() = at;
    }

    /// Whether a write has failed since the last call.
    pub(crate) fn take_failure(&self) -> bool {
        self.has_failed.swap(false, Ordering::Relaxed)
    }

    /// How long the write in progress has taken so far, or zero.
    pub(crate) fn waited_ns(&self, now: u64) -> u64 {
        self.started_at.lock().map_or(0, |started_at| now.saturating_sub(started_at))
    }
}

async fn write_block(executor: &dyn Executor, fs: &Arc<dyn Fs>, file: &mut Option<Arc<dyn File>>) -> io::Result<()> {
    let fs = Arc::clone(fs);
    let file = match file {
        Some(file) => file,
        None => file.insert(off_core(executor, move || create_unnamed(&*fs)).await?),
    };
    let buf = IoBuf::heap(AlignedBuf::zeroed(BLOCK), BLOCK);
    executor.io(file, IoOp::WriteDurable { offset: 0, buf }).await.result.map(drop)
}

fn create_unnamed(fs: &dyn Fs) -> io::Result<Arc<dyn File>> {
    let path = Path::new(ENTRIES_DIR).join("probe");
    if fs.exists(&path)? {
        fs.remove_file(&path)?;
    }
    let file = fs.open(&path, OpenMode::CreateNewDirect)?;
    fs.remove_file(&path).map(|()| file)
}
