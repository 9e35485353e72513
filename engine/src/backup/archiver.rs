//! The log archiver: copies the write-ahead logs of a running database to another directory, for
//! point-in-time recovery to any second.
//!
//! Guards: each second is sealed once its records of all shards are durable in the archive. A seal
//! has a time just before a full second, and covers only commits made by then. A second without
//! commits gets a heartbeat, so that a restore can distinguish an idle database from an archive
//! that ends early.
//!
//! Does not: delay writers or the database's own log. The log retains some history for the
//! archiver. An archiver that falls further behind leaves a gap, which is reported and which a
//! restore refuses to cross. The archiver blocks, so it runs on its own thread.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::event::Event;
use corering_base::ids::{CommitTs, Lsn};
use corering_base::pending::{Completer, Pending, pending};
use corering_base::sync::Mutex;
use corering_format::log_archive::{RecordsFrame, Seal};
use corering_format::record::{RecordKind, RecordRef};
use corering_runtime::{Executor, Fs};
use corering_wal::reader::{LogRange, LogReader, ReadOutcome};
use futures_lite::future::or;

use super::archive_dir::ArchiveDir;
use super::stats::{ArchiveGap, StatsRecorder};
use crate::client::Client;
use crate::shard::ShardCore;

/// A seal is made this long before each full second, so that a restore to that second includes it.
const SEAL_LEAD_MS: u64 = 10;
/// A frame ends with the record that brings it to this size.
const FRAME_BYTES: usize = 1 << 20;

/// A handle for requesting seals from the archiver.
#[derive(Default)]
pub struct ArchiverHandle {
    requests: Mutex<Vec<Completer<()>>>,
    wake: Event,
}

impl ArchiverHandle {
    /// Resolves once every commit so far is archived, or with the error that prevents it.
    pub fn seal(&self) -> Pending<()> {
        let (done, sealed) = pending(None);
        self.requests.lock().push(done);
        self.wake.set();
        sealed
    }
}

/// Archives the log until the task is cancelled.
pub(super) async fn run_archiver(
    client: Client,
    executor: Rc<dyn Executor>,
    dir: Arc<dyn Fs>,
    handle: Arc<ArchiverHandle>,
    recorder: Arc<StatsRecorder>,
) {
    let dir = ArchiveDir::new(dir, client.root().record().db_id);
    let mut archiver = Archiver { client, executor, dir, recorder, progress: None, progress_before_replace: None };
    let (mut has_failed, mut had_gap) = (false, false);
    loop {
        let requests = std::mem::take(&mut *handle.requests.lock());
        let began_ms = archiver.client.clock().monotonic_ms();
        let upto = archiver.client.last_commit();
        let mut sealed = archiver.seal_in_place().await;
        archiver.client.note_archived(upto);
        if !requests.is_empty() {
            // Damage in the last seal of a file would be indistinguishable from a torn write.
            sealed = sealed.and_then(|()| archiver.repeat_seal());
        }
        match &sealed {
            Ok(()) if has_failed => tracing::info!("log archiving has resumed"),
            Err(error) if !has_failed => {
                tracing::error!(name: "fault starts", %error, "cannot archive the log; retrying every second")
            }
            Ok(()) | Err(_) => {}
        }
        has_failed = sealed.is_err();
        let has_gap = archiver.recorder.gap().is_some();
        if std::mem::replace(&mut had_gap, has_gap) && !has_gap {
            tracing::info!("the new backup makes up for the gap in the log archive");
        }
        if has_failed {
            // The file's contents are unknown now.
            archiver.dir.end_file();
        }
        archiver.recorder.archive_attempt_ended(began_ms, &sealed);
        requests.into_iter().for_each(|done| done.complete(sealed.clone()));
        let now_ms = archiver.client.root().clock().real_ms() + SEAL_LEAD_MS;
        let delay = Duration::from_millis(1000 - now_ms % 1000);
        or(handle.wake.wait(), archiver.executor.sleep(delay)).await;
    }
}

/// How far the log has been archived.
#[derive(Clone)]
struct ArchiveProgress {
    upto: CommitTs,
    ring_version: u64,
    /// The next position to read in each shard's log.
    next: Vec<Lsn>,
}

struct Archiver {
    client: Client,
    executor: Rc<dyn Executor>,
    dir: ArchiveDir,
    recorder: Arc<StatsRecorder>,
    /// `None` until it has been determined.
    progress: Option<ArchiveProgress>,
    /// The progress before the archive's directory or newest file was replaced.
    progress_before_replace: Option<ArchiveProgress>,
}

impl Archiver {
    /// Seals all commits so far, in the directory that the configured path leads to afterwards.
    async fn seal_in_place(&mut self) -> Result<()> {
        self.follow_path()?;
        loop {
            self.seal().await?;
            if !self.follow_path()? {
                return Ok(());
            }
        }
    }

    /// Returns true if the archive is no longer where it was written.
    fn follow_path(&mut self) -> Result<bool> {
        let is_replaced = self.dir.follow_path()?;
        if is_replaced && let Some(progress) = self.progress.take() {
            tracing::warn!(
                "the directory of the log archive, or its newest file, was replaced; continuing with the current contents"
            );
            self.progress_before_replace = Some(progress);
        }
        self.dir.lock()?;
        Ok(is_replaced)
    }

    async fn seal(&mut self) -> Result<()> {
        let upto = self.client.last_commit();
        let wall_ms = self.client.root().clock().real_ms();
        let is_first = self.progress.is_none();
        let progress = match self.progress.clone() {
            Some(progress) if progress.upto == upto && self.dir.has_open_file() => {
                self.dir.store_gap(self.recorder.gap())?;
                // Not synced: losing it only makes the archive end earlier.
                let heartbeat = Seal { upto, wall_ms, ring_version: progress.ring_version, next: Vec::new() };
                self.dir.append(upto, &heartbeat.encode())?;
                self.dir.end_file_if_full();
                return Ok(());
            }
            Some(progress) => progress,
            None => self.find_progress(upto)?,
        };
        // Commit numbers are issued only while a shard is held, so all commits up to `upto` are in
        // the logs.
        let shards = self.client.shards();
        let logged: Vec<_> = shards.iter().zip(self.log_ends()).map(|(shard, end)| shard.wait_logged(end)).collect();
        for logged in logged {
            logged.await?;
        }
        let mut next = Vec::new();
        for shard in 0..progress.next.len() {
            let Some(at) = self.archive_shard(shard, &progress, upto, is_first).await? else {
                let after_gap = self.leave_gap(progress.upto, upto, progress.ring_version);
                return self.write_seal(upto, after_gap, wall_ms);
            };
            next.push(at);
        }
        self.write_seal(progress.upto, ArchiveProgress { upto, next, ring_version: progress.ring_version }, wall_ms)
    }

    /// Appends a seal durably. If a new file is needed, it starts after commit `after`.
    fn write_seal(&mut self, after: CommitTs, progress: ArchiveProgress, wall_ms: u64) -> Result<()> {
        // After this seal, nothing else would show the next open that there is a gap.
        self.dir.store_gap(self.recorder.gap())?;
        let seal =
            Seal { upto: progress.upto, wall_ms, ring_version: progress.ring_version, next: progress.next.clone() };
        self.dir.append_seal(after, &seal)?;
        for (shard, next) in self.client.shards().iter().zip(&progress.next) {
            if shard.with_core(|core| core.log_mut().set_archived(*next)) {
                shard.preallocate.set();
            }
        }
        self.progress = Some(progress);
        self.dir.end_file_if_full();
        Ok(())
    }

    /// Seals the same commits again, durably, unless newer ones exist.
    fn repeat_seal(&mut self) -> Result<()> {
        let (wall_ms, last) = (self.client.root().clock().real_ms(), self.client.last_commit());
        match self.progress.clone() {
            Some(progress) if progress.upto == last => self.write_seal(progress.upto, progress, wall_ms),
            Some(_) | None => Ok(()),
        }
    }

    fn log_ends(&self) -> Vec<Lsn> {
        self.client.shards().iter().map(|shard| shard.with_core(|core| core.log().marks().appended())).collect()
    }

    /// Determines where archiving continues. If the archive does not match this database's history,
    /// it starts anew.
    fn find_progress(&mut self, now: CommitTs) -> Result<ArchiveProgress> {
        let (record, ends) = (self.client.root().record(), self.log_ends());
        if let Some(gap) = self.dir.gaps()?.into_iter().max_by_key(|gap| gap.upto)
            && self.recorder.gap().is_none()
        {
            self.report_gap(gap);
        }
        Ok(match (self.dir.last_seal()?, self.progress_before_replace.clone()) {
            (Some(seal), _) if seal.ring_version == record.ring_version && seal.next.len() == ends.len() => {
                if seal.next.iter().zip(&ends).any(|(next, end)| next > end) {
                    // The database was rolled back to a copy or a snapshot. The archive has commits
                    // that it never made.
                    return Ok(self.leave_gap(seal.upto, now, record.ring_version));
                }
                if seal.upto < record.history_after {
                    // A bulk load bypassed the log while the database was open without the archive.
                    return Ok(self.leave_gap(seal.upto, now, record.ring_version));
                }
                ArchiveProgress { upto: seal.upto, ring_version: seal.ring_version, next: seal.next }
            }
            // The logs of the previous ring were fully resolved when this ring took effect.
            (Some(seal), _) if seal.ring_version < record.ring_version && seal.upto >= record.history_after => {
                let first = |ranges: Vec<LogRange>| ranges.first().map(|range| range.segment.base);
                ArchiveProgress { upto: seal.upto, ring_version: record.ring_version, next: self.log_positions(first) }
            }
            (Some(seal), _) => self.leave_gap(seal.upto, now, record.ring_version),
            (None, Some(progress)) => {
                self.report_gap(ArchiveGap { after: CommitTs::ZERO, upto: progress.upto });
                progress
            }
            // The archive may have been lost. Even if it is the first, no earlier backup can use it.
            (None, None) if ends.iter().any(|end| *end > Lsn::ZERO) => {
                self.leave_gap(CommitTs::ZERO, now, record.ring_version)
            }
            (None, None) => self.begin_at(now, record.ring_version),
        })
    }

    /// Returns the progress from which the commits after `after` are archived.
    fn begin_at(&self, after: CommitTs, ring_version: u64) -> ArchiveProgress {
        let next = self.log_positions(|ranges| ranges.last().map(|range| range.segment.base));
        ArchiveProgress { upto: after, ring_version, next }
    }

    /// Selects one position in each shard's log.
    fn log_positions(&self, choose: impl Fn(Vec<LogRange>) -> Option<Lsn>) -> Vec<Lsn> {
        let position = |core: &mut ShardCore| choose(core.log().durable_ranges()).unwrap_or(Lsn::ZERO);
        self.client.shards().iter().map(|shard| shard.with_core(position)).collect()
    }

    /// Reports that the commits between `after` and `upto` can no longer be archived. Returns where
    /// the archive resumes.
    fn leave_gap(&mut self, after: CommitTs, upto: CommitTs, ring_version: u64) -> ArchiveProgress {
        self.report_gap(ArchiveGap { after, upto });
        self.dir.end_file();
        self.begin_at(upto, ring_version)
    }

    fn report_gap(&self, gap: ArchiveGap) {
        // Each attempt finds the gap again while the archive cannot be written.
        if self.recorder.gap().is_none_or(|known| known.after != gap.after) {
            tracing::error!(name: "fault starts", after = gap.after.0, upto = gap.upto.0, "{gap}");
        }
        self.recorder.gap_found(gap);
    }

    /// Archives a shard's records after `progress`, up to commit `upto`. Returns the next position
    /// to read, or `None` if some records have been trimmed.
    async fn archive_shard(
        &mut self,
        shard: usize,
        progress: &ArchiveProgress,
        upto: CommitTs,
        is_first: bool,
    ) -> Result<Option<Lsn>> {
        let handle = &self.client.shards()[shard];
        let (id, ranges) = handle.with_core(|core| (core.log().identity(), core.log().durable_ranges()));
        let from = progress.next[shard];
        let log_start = ranges.first().map_or(Lsn::ZERO, |first| first.segment.base);
        if log_start > from {
            return Ok(None);
        }
        let mut log = LogReader::starting_at(Rc::clone(&self.executor), id, ranges.into(), from);
        let mut frame = RecordsFrame::default();
        // An abort marker follows the records that recovery aborted, in the part of the log that
        // this epoch recovered.
        let mut records: Vec<(CommitTs, Vec<u8>)> = Vec::new();
        let mut next = log.at();
        loop {
            let batch_start = log.at();
            let frames = match log.next().await? {
                ReadOutcome::Batch(frames) => frames,
                ReadOutcome::End => break,
                ReadOutcome::Gone => return Ok(None),
            };
            let mut is_past = false;
            for (lsn, payload) in frames {
                let bad = |bad| Error::invalid(format!("cannot reread the log record at LSN {lsn}: {bad}"));
                let record = RecordRef::decode(payload).map_err(bad)?;
                let ts = record.commit_ts;
                if record.kind == RecordKind::Abort {
                    records.retain(|(record_ts, _)| *record_ts < ts);
                } else if ts > upto {
                    is_past = true;
                    break;
                } else if ts > progress.upto {
                    records.push((ts, payload.to_vec()));
                }
            }
            if is_past {
                next = batch_start;
                break;
            }
            next = log.at();
            if !is_first {
                for (_, record) in records.drain(..) {
                    frame.push(&record);
                }
                if frame.len() >= FRAME_BYTES {
                    self.dir.append(progress.upto, &std::mem::take(&mut frame).finish())?;
                }
            }
        }
        for (_, record) in records {
            frame.push(&record);
            if frame.len() >= FRAME_BYTES {
                self.dir.append(progress.upto, &std::mem::take(&mut frame).finish())?;
            }
        }
        if !frame.is_empty() {
            self.dir.append(progress.upto, &frame.finish())?;
        }
        Ok(Some(next))
    }
}
