//! Finds a faulty disk while no Raft log is being written: each second, it makes a small durable write and creates a file.
//! It then waits for the reads that were pending at its start, because one sector can hang while the others work.
//!
//! A log may be idle just because the disk hangs: a leader that waits for its superblock proposes nothing.
//! And a log that can no longer get a file still takes entries until its segment ends.
//! Guards: a failed probe stops no replica by itself, but makes one write its own files. The probe's files
//! lose their name at once, so they are no part of any format.
//! Leaves to the health reports: a disk that is simply full.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use corering_base::event::Event;
use corering_base::layout::ENTRIES_DIR;
use corering_runtime::{
    AlignedBuf, BLOCK, Executor, File, Fs, Host, IoBuf, IoOp, OpenMode, PendingReads, TaskClass, run_blocking_via,
};
use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(1);
const READ_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A disk is faulty if no probe succeeds for this long. If shared storage stops, the probes of all nodes
/// have then waited for at least half as long, so none seems much faster.
const FAULTY_AFTER_NS: u64 = 2_000_000_000;

/// The replicas on one disk share it. See [`RaftNode::use_disk_probe`](crate::RaftNode::use_disk_probe).
#[derive(Default)]
pub struct DiskProbe {
    state: Mutex<ProbeState>,
    requested: Arc<Event>,
    /// Of each replica's directory.
    reads: Mutex<Vec<Weak<PendingReads>>>,
}

/// The number of probes that had begun at the time of a [`DiskProbe::request`].
#[derive(Clone, Copy)]
pub struct ProbeRequest(u64);

#[derive(Default)]
struct ProbeState {
    /// When the first probe since the last successful one started, in monotonic nanoseconds.
    started_at: Option<u64>,
    /// When that wait was last looked at, and whether it has been restarted after a pause.
    seen_at: u64,
    was_paused: bool,
    /// Why the last probe failed.
    error: Option<String>,
    has_new_failure: bool,
    awaits_read: bool,
    begun: u64,
    /// The value of `begun` during the last successful probe.
    succeeded: u64,
}

impl DiskProbe {
    /// Writes beside the Raft log of `host`, until the probe is dropped. With less than `full_below` free bytes,
    /// a lack of space is no fault.
    pub fn start(self: &Arc<Self>, host: &dyn Host, executor: &Rc<dyn Executor>, full_below: u64) {
        let (probe, fs, clock, writer) = (Arc::downgrade(self), host.fs(), host.clock(), Rc::clone(executor));
        let requested = Arc::clone(&self.requested);
        let run = async move {
            let mut file = None;
            loop {
                futures_lite::future::or(writer.sleep(INTERVAL), requested.wait()).await;
                let Some(probe) = probe.upgrade() else { return };
                probe.begin(clock.monotonic_ns());
                let reads = Vec::from_iter(probe.reads.lock().iter().filter_map(Weak::upgrade));
                reads.iter().for_each(|reads| reads.start_generation());
                let error = write_and_create(&*writer, &fs, &mut file).await.err();
                while reads.iter().any(|reads| reads.has_older()) {
                    probe.state.lock().awaits_read = true;
                    writer.sleep(READ_POLL_INTERVAL).await;
                }
                let is_full = || fs.space().is_some_and(|space| space.free < full_below);
                probe.finish(error.filter(|error| !(is_no_space(error) && is_full())));
            }
        };
        executor.spawn(TaskClass::Foreground, Box::pin(run));
    }

    /// Includes the reads of a replica's directory, for as long as that is in use.
    pub fn watch_reads(&self, fs: &dyn Fs) {
        let mut reads = self.reads.lock();
        reads.retain(|reads| reads.strong_count() > 0);
        reads.extend(fs.pending_reads().as_ref().map(Arc::downgrade));
    }

    pub(crate) fn begin(&self, now: u64) {
        let mut state = self.state.lock();
        if state.started_at.is_none() {
            (state.started_at, state.seen_at, state.was_paused) = (Some(now), now, false);
        }
        state.begun += 1;
    }

    pub(crate) fn finish(&self, error: Option<io::Error>) {
        let mut state = self.state.lock();
        state.awaits_read = false;
        state.started_at = state.started_at.filter(|_| error.is_some());
        state.succeeded = if error.is_none() { state.begun } else { state.succeeded };
        state.has_new_failure |= error.as_ref().is_some_and(|error| !is_no_space(error));
        state.error = error.map(|error| match error.kind() {
            ErrorKind::StorageFull => format!("it has free space, but perhaps no inodes: {error}"),
            _ => format!("files cannot be created or written in the data directory: {error}"),
        });
    }

    /// Starts a probe ahead of its time. [`DiskProbe::fault`] alone may be three seconds out of date.
    pub fn request(&self) -> ProbeRequest {
        let request = ProbeRequest(self.state.lock().begun);
        self.requested.set();
        request
    }

    /// Whether [`DiskProbe::fault`] covers the time of `request`: a later probe has succeeded, or the disk is faulty.
    pub fn has_result(&self, request: ProbeRequest, now: u64) -> bool {
        self.is_faulty(now) || self.state.lock().succeeded > request.0
    }

    /// Whether a probe has failed since the last call, other than for lack of space.
    pub(crate) fn take_failure(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_new_failure)
    }

    /// For how long probes have been hanging or failing, or zero. Several threads ask many times a second,
    /// so if none has, the process was paused, and the wait starts again. It does so once, so that it ends.
    pub(crate) fn waited_ns(&self, now: u64) -> u64 {
        let mut state = self.state.lock();
        let Some(started_at) = state.started_at else { return 0 };
        let was_faulty = state.seen_at >= started_at + FAULTY_AFTER_NS;
        if now >= state.seen_at + FAULTY_AFTER_NS && !was_faulty && !state.was_paused {
            (state.started_at, state.seen_at, state.was_paused) = (Some(now), now, true);
            return 0;
        }
        state.seen_at = state.seen_at.max(now);
        now.saturating_sub(started_at)
    }

    pub(crate) fn is_faulty(&self, now: u64) -> bool {
        self.waited_ns(now) >= FAULTY_AFTER_NS
    }

    /// The cause, if the disk is faulty at the monotonic time `now`.
    pub fn fault(&self, now: u64) -> Option<String> {
        let state = self.is_faulty(now).then(|| self.state.lock())?;
        let hang = if state.awaits_read { "a read hangs" } else { "it hangs" };
        Some(state.error.as_deref().unwrap_or(hang).to_owned())
    }
}

fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// The write goes to the first file that was created: it needs no commit of the file system's journal, and no space.
async fn write_and_create(
    executor: &dyn Executor,
    fs: &Arc<dyn Fs>,
    first: &mut Option<Arc<dyn File>>,
) -> io::Result<()> {
    if let Some(file) = first {
        let buf = IoBuf::heap(AlignedBuf::zeroed(BLOCK), BLOCK);
        executor.io(file, IoOp::WriteDurable { offset: 0, buf }).await.result?;
    }
    // Closing a file without a name frees its space, which may block.
    let (fs, keeps) = (Arc::clone(fs), first.is_none());
    let create = move || create_unnamed(&*fs).map(|file| keeps.then_some(file));
    // The queued syncs of many logs are no fault of the disk.
    let created = run_blocking_via(create, |work| executor.briefly_off_core(work)).await?;
    *first = first.take().or(created);
    Ok(())
}

fn create_unnamed(fs: &dyn Fs) -> io::Result<Arc<dyn File>> {
    let path = Path::new(ENTRIES_DIR).join("probe");
    if fs.exists(&path)? {
        fs.remove_file(&path)?;
    }
    let file = fs.open(&path, OpenMode::CreateNewDirect)?;
    fs.remove_file(&path)?;
    file.allocate(BLOCK as u64).map(|_| file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_of_the_process_is_no_fault_and_hides_none() {
        for (asked_at_ms, expected) in [
            ([100, 3_600, 4_600, 5_600], [false, false, false, true]),
            ([1_000, 2_000, 9_000, 9_100], [false, true, true, true]),
            ([3_000, 6_000, 9_000, 12_000], [false, true, true, true]),
        ] {
            let probe = DiskProbe::default();
            probe.begin(0);
            assert_eq!(asked_at_ms.map(|ms| probe.is_faulty(ms * 1_000_000)), expected, "{asked_at_ms:?}");
        }
    }

    #[test]
    fn a_request_is_answered_by_a_later_success_or_by_a_fault() {
        let probe = DiskProbe::default();
        probe.begin(0);
        let request = probe.request();
        probe.finish(None);
        assert!(!probe.has_result(request, 1), "that probe began before the request");
        probe.begin(1);
        probe.finish(Some(ErrorKind::StorageFull.into()));
        assert_eq!([0, 1].map(|late| probe.has_result(request, FAULTY_AFTER_NS + late)), [false, true]);
        probe.begin(2);
        probe.finish(None);
        assert!(probe.has_result(request, 3) && probe.fault(3).is_none());
    }
}
