//! Preallocation of write-ahead log segments. This task prepares the next segment before it is
//! needed, refuses puts when the disk is full, and frees log files when the shard is idle.
//!
//! Guards: a segment is created only if there remains space to flush all memtables, plus the data
//! that the segment may hold. Large segments and history take only a share of the free space, so
//! one shard's log does not stop the writes of the others.
//! Does not: reclaim the space of deleted data (`compactor.rs`).

use std::rc::Rc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Lsn};
use corering_base::pending::pending;
use corering_lsm::garbage_estimate::estimate_live_memtable_bytes;
use corering_runtime::{BLOCK, off_core};
use corering_wal::PreallocatedSegment;
use futures_lite::future::or;

use super::background::{ATTEMPTS, RETRY, ShardTasks};
use super::core::ShardCore;
use super::memtables::SEALED_MAX;
use super::table_manager::disk_budget::flushed_size_max;

/// Log files are freed after this long with few writes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A file is large if it exceeds this many minimum-size segments.
const LARGE_FILE_SEGMENTS: u64 = 3;
/// Up to three segments are unused, in whole or in part. So beyond this size a segment takes only a share of a memtable.
const SMALL_SEGMENT_BYTES: u64 = 16 << 20;
const SEGMENTS_PER_MEMTABLE: u64 = 4;
/// Memtables are faster to read than SSTables. An idle shard keeps them while their live data is at
/// least the size of the log files divided by this.
const KEEP_MEMTABLES_DIVISOR: u64 = 4;
/// Puts resume once this many minimum-size segments fit. With less they would soon be refused
/// again.
const RESUME_SEGMENTS: u64 = 4;
/// That requirement is capped at the disk size divided by this. A small disk may lack the space
/// even after everything is deleted.
const RESUME_DISK_DIVISOR: u64 = 32;
/// The shards' next segments, their history and their files for recycling each take at most 1/n of
/// the free space.
const FREE_SPACE_DIVISOR: u64 = 4;

/// Maximum steps to shrink the log: replace the preallocated segment, write a batch into an empty
/// segment, and roll over from that segment.
const SHRINK_STEPS: usize = 3;

/// The state of the preallocation task.
struct Preallocator {
    failures: u32,
    /// Current size limit for new segments. It is reset to the minimum after an idle period.
    segment_bytes_max: u64,
    /// The log position at which all memtables were last flushed for lack of space.
    flushed_at: Option<Lsn>,
    /// The log position at the last idle check.
    seen_at: Lsn,
    /// The last idle cleanup kept large files because it kept the memtables. The log may have
    /// continued in small files.
    has_retained_files: bool,
}

/// The only task that creates, renames or removes segment files while the shard is serving.
pub async fn segment_preallocator(tasks: Rc<ShardTasks>) {
    let mut preallocator = Preallocator {
        failures: 0,
        segment_bytes_max: u64::MAX,
        flushed_at: None,
        seen_at: Lsn::ZERO,
        has_retained_files: false,
    };
    loop {
        let waiters = tasks.shrink_waiters.take();
        if !waiters.is_empty() {
            let shrunk = preallocator.shrink(&tasks).await;
            waiters.into_iter().for_each(|waiter| waiter.complete(shrunk.clone()));
        }
        let (wanted, recycle_max, is_full) = tasks.handle.with_core(|core| {
            let log = core.log();
            // The segments that the next memtable flush frees, plus a reserve.
            let memtables = core.burst_time_left().map_or(1, |_| SEALED_MAX as u64);
            let recycled_bytes = core.memtable_bytes.saturating_mul(memtables).saturating_add(log.dir().segment_bytes);
            (log.segment_to_preallocate(), recycled_bytes / full_segment_bytes(core), log.refuses_puts())
        });
        tasks.trim_history_to_space();
        let too_many = tasks.retired.borrow().len() as u64 > recycle_max || tasks.lacks_space_for_retired();
        let done = match wanted {
            Some((sequence, batch_bytes)) => preallocator.preallocate(&tasks, sequence, batch_bytes).await,
            None if too_many => tasks.remove_oldest().await.map(drop),
            None if is_full => {
                tasks.executor.sleep(RETRY).await;
                tasks.resume_puts_if_space();
                Ok(())
            }
            None => {
                preallocator.wait(&tasks).await;
                continue;
            }
        };
        match done {
            Ok(()) => preallocator.failures = 0,
            Err(error) => {
                if preallocator.failures == 0 {
                    let shard = tasks.handle.view.id.0;
                    tracing::warn!(shard, %error, "cannot prepare a log segment; will try again until it succeeds");
                }
                preallocator.failures += 1;
                // Once only deletes are accepted, they wait for more attempts: a compaction may be
                // about to free space.
                let takes_puts = tasks.handle.with_core(|core| !core.log().refuses_puts());
                if (error.is_no_space() && takes_puts) || preallocator.failures >= ATTEMPTS {
                    tasks.handle.with_core(|core| core.log_mut().set_preallocation_error(error));
                    tasks.handle.pump().set();
                }
                tasks.executor.sleep(RETRY).await;
            }
        }
    }
}

impl Preallocator {
    /// Preallocates segment `sequence`, or frees space for a later attempt.
    async fn preallocate(&mut self, tasks: &ShardTasks, sequence: u64, batch_bytes: u64) -> Result<()> {
        let (dir, full) = tasks.handle.with_core(|core| (core.log().dir().clone(), full_segment_bytes(core)));
        let min_bytes = dir.bytes_wanted(sequence, batch_bytes, dir.bytes_min());
        let full = dir.bytes_wanted(sequence, batch_bytes, full.min(self.segment_bytes_max));
        let Some(bytes) = tasks.fitting_segment_bytes(full, min_bytes) else {
            if tasks.remove_oldest().await? {
                return Ok(());
            }
            let at = tasks.handle.with_core(|core| core.log().marks().appended());
            if self.flushed_at != Some(at) {
                self.flushed_at = Some(at);
                // After a flush the data no longer needs space twice. A failed flush means that the
                // disk is full.
                let _ = tasks.flush_all_memtables().await;
                return Ok(());
            }
            tasks.refuse_puts(true);
            // A minimal segment for deletes, which free space.
            let segment = dir.preallocate_exact(&tasks.executor, sequence, min_bytes).await?;
            tasks.install(segment);
            return Ok(());
        };
        let retired = tasks.retired.borrow_mut().pop_front();
        let made = match retired {
            Some(old) => off_core(&*tasks.executor, move || dir.recycle(old, Some((sequence, bytes)))).await?,
            None => Some(dir.preallocate_exact(&tasks.executor, sequence, bytes).await?),
        };
        // `None`: the old file was unusable and has been removed.
        if let Some(segment) = made {
            self.segment_bytes_max = self.segment_bytes_max.max(bytes.saturating_mul(2));
            tasks.install(segment);
            tasks.grow_files().await;
        }
        Ok(())
    }

    /// Waits until a segment may be needed. Frees large files if the shard is idle for a while.
    async fn wait(&mut self, tasks: &ShardTasks) {
        if !self.has_retained_files && !tasks.has_large_files() {
            return tasks.handle.preallocate.wait().await;
        }
        let woken = async {
            tasks.handle.preallocate.wait().await;
            true
        };
        let timed_out = async {
            tasks.executor.sleep(IDLE_TIMEOUT).await;
            false
        };
        if or(woken, timed_out).await {
            return;
        }
        let (at, small) = tasks.handle.with_core(|core| (core.log().marks().appended(), core.log().dir().bytes_min()));
        let before = std::mem::replace(&mut self.seen_at, at);
        if at.0 - before.0 < small {
            self.segment_bytes_max = small;
            if let Err(error) = self.clean_up_idle(tasks).await {
                tracing::debug!(shard = tasks.handle.view.id.0, %error, "cannot free idle log files yet");
            }
        }
    }

    /// Replaces large files with small ones now. A segment stays if it holds unflushed writes.
    async fn shrink(&mut self, tasks: &ShardTasks) -> Result<()> {
        while tasks.remove_oldest().await? {}
        for _ in 0..SHRINK_STEPS {
            if !tasks.has_large_files() {
                break;
            }
            self.segment_bytes_max = tasks.handle.with_core(|core| core.log().dir().bytes_min());
            if let Some((sequence, batch_bytes)) = tasks.handle.with_core(|core| core.log().segment_to_preallocate()) {
                self.preallocate(tasks, sequence, batch_bytes).await?;
            }
            tasks.free_large_files().await?;
        }
        Ok(())
    }

    /// Idle cleanup: removes unneeded files, and flushes memtables that are too small to justify
    /// their log files.
    async fn clean_up_idle(&mut self, tasks: &ShardTasks) -> Result<()> {
        while tasks.remove_oldest().await? {}
        if !self.has_retained_files && !tasks.has_large_files() {
            return Ok(());
        }
        let keeps_memtables = tasks.should_keep_memtables().await;
        if !keeps_memtables {
            tasks.flush_all_memtables().await?;
        }
        self.has_retained_files = keeps_memtables;
        tasks.free_large_files().await
    }
}

/// The size to which the shard's segments grow.
fn full_segment_bytes(core: &ShardCore) -> u64 {
    (core.memtable_bytes / SEGMENTS_PER_MEMTABLE).max(SMALL_SEGMENT_BYTES).min(core.log().dir().segment_bytes)
}

/// Whether all data has been flushed to SSTables.
fn is_fully_flushed(core: &ShardCore) -> bool {
    core.sealed.is_empty() && core.memory.table().is_empty()
}

impl ShardTasks {
    /// Frees the log's preallocated and oversized files after a memtable flush. A failure only
    /// leaves them in place.
    pub async fn shrink_log(&self) {
        if !self.has_large_files() {
            return;
        }
        let (waiter, shrunk) = pending(None);
        self.shrink_waiters.borrow_mut().push(waiter);
        self.handle.preallocate.set();
        if let Err(error) = shrunk.await {
            tracing::debug!(shard = self.handle.view.id.0, %error, "cannot free idle log files yet");
        }
    }

    /// Returns the largest segment size that fits on the disk, from `full` down to `min_bytes`.
    fn fitting_segment_bytes(&self, full: u64, min_bytes: u64) -> Option<u64> {
        let Some(left) = self.table_manager.available_space() else { return Some(full) };
        // The oldest trimmed segment's file can be recycled.
        let left = left + self.retired.borrow().front().map_or(0, |old| old.file.size().unwrap_or(0));
        let in_log = self.handle.with_core(|core| core.log().bytes_to_apply());
        // The other shards may be making the same choice just now.
        let share = self.table_manager.share_of(left / FREE_SPACE_DIVISOR).max(min_bytes);
        let mut bytes = full;
        while bytes > share || bytes + flushed_size_max(in_log + bytes) > left {
            if bytes == min_bytes {
                return None;
            }
            bytes = (bytes / 2).next_multiple_of(BLOCK as u64).max(min_bytes);
        }
        Some(bytes)
    }

    /// The space that this shard may use for log files that nothing needs.
    fn spare_space(&self) -> u64 {
        let manager = &self.table_manager;
        let left = if manager.is_disk_full() { Some(0) } else { manager.available_space() };
        left.map_or(u64::MAX, |left| manager.share_of(left / FREE_SPACE_DIVISOR))
    }

    fn trim_history_to_space(&self) {
        // Tools keep all history, because they do not know what an archive needs.
        if self.handle.with_core(|core| !matches!(core.log().dir().history_bytes, 0 | u64::MAX)) {
            let spare = self.spare_space();
            let trimmed = self.handle.with_core(|core| core.log_mut().trim_history(spare));
            self.retired.borrow_mut().extend(trimmed);
        }
    }

    fn lacks_space_for_retired(&self) -> bool {
        let bytes = self.retired_bytes();
        bytes > 0 && bytes > self.spare_space()
    }

    fn retired_bytes(&self) -> u64 {
        self.retired.borrow().iter().map(|old| old.file.size().unwrap_or(0)).sum()
    }

    /// Publishes to the other shards how much space this shard needs to flush its memtables.
    pub fn publish_flush_space(&self) {
        let in_log = self.handle.with_core(|core| core.log().bytes_to_apply());
        self.table_manager.reserve_for_flush(flushed_size_max(in_log));
    }

    fn refuse_puts(&self, refuses: bool) {
        let is_first = self.table_manager.set_refusing_puts(refuses);
        self.handle.with_core(|core| {
            let dir = core.log().dir();
            let cause = refuses.then(|| Error::NoSpace { path: dir.full_path(&dir.path) });
            core.log_mut().refuse_puts(cause);
        });
        self.handle.pump().set();
        self.handle.compaction.set();
        if is_first && refuses {
            tracing::error!(name: "fault starts", "the disk is full: writes are refused until space is freed; deletes and reads continue");
        } else if is_first {
            tracing::info!("disk space is available again: writes resume");
        }
    }

    /// Accepts puts again if there is enough free space.
    fn resume_puts_if_space(&self) {
        let dir = self.handle.with_core(|core| core.log().dir().clone());
        let (small, disk_bytes) = (dir.bytes_min(), dir.fs.space().map_or(u64::MAX, |space| space.total));
        let enough =
            (disk_bytes / RESUME_DISK_DIVISOR / BLOCK as u64 * BLOCK as u64).clamp(small, RESUME_SEGMENTS * small);
        if self.fitting_segment_bytes(enough, enough).is_some() {
            self.refuse_puts(false);
        }
    }

    fn install(&self, segment: PreallocatedSegment) {
        let too_small = self.handle.with_core(|core| core.log_mut().set_preallocated(segment));
        if let Some(small) = too_small {
            self.discard(small);
        }
        self.publish_flush_space();
        self.publish_recycled_bytes();
        self.handle.flush.set();
        self.handle.pump().set();
    }

    fn discard(&self, segment: PreallocatedSegment) {
        let path = segment.file.path().to_path_buf();
        if let Err(error) = self.handle.with_core(|core| core.log().dir().discard(segment)) {
            tracing::warn!(path = %path.display(), %error, "cannot remove an unused log segment");
        }
    }

    /// Removes the oldest trimmed file. Returns `false` if there is none.
    async fn remove_oldest(&self) -> Result<bool> {
        let Some(old) = self.retired.borrow_mut().pop_front() else { return Ok(false) };
        let dir = self.handle.with_core(|core| core.log().dir().clone());
        off_core(&*self.executor, move || dir.recycle(old, None)).await?;
        self.publish_recycled_bytes();
        Ok(true)
    }

    fn publish_recycled_bytes(&self) {
        let bytes = self.retired_bytes();
        self.handle.with_core(|core| core.log_mut().set_recycled_bytes(bytes));
    }

    fn has_large_files(&self) -> bool {
        !self.retired.borrow().is_empty()
            || self.handle.with_core(|core| {
                core.log().has_segment_larger_than(LARGE_FILE_SEGMENTS * core.log().dir().bytes_min())
            })
    }

    async fn should_keep_memtables(&self) -> bool {
        let ((state, _), now) = (self.handle.view.at(CommitTs::MAX), self.clock.now());
        let live_bytes = off_core(&*self.executor, move || estimate_live_memtable_bytes(&state, &now)).await;
        live_bytes * KEEP_MEMTABLES_DIVISOR >= self.handle.with_core(|core| core.log().used_file_bytes())
    }

    /// Continues the log in small files, and removes the large files that no memtable needs.
    async fn free_large_files(&self) -> Result<()> {
        let large = self.handle.with_core(|core| {
            let bytes = LARGE_FILE_SEGMENTS * core.log().dir().bytes_min();
            core.log_mut().take_large_preallocated(bytes)
        });
        if let Some(large) = large {
            self.discard(large);
            // A small segment must be preallocated first.
            return Ok(());
        }
        let left_at = self.handle.with_core(|core| {
            let bytes = LARGE_FILE_SEGMENTS * core.log().dir().bytes_min();
            let leaves = is_fully_flushed(core) && core.log_mut().roll_large_segment(bytes);
            leaves.then(|| core.log().marks().appended())
        });
        let Some(end) = left_at else { return Ok(()) };
        self.handle.flush.set();
        self.handle.wait_logged(end).await?;
        let all = self.handle.with_core(|core| is_fully_flushed(core).then(|| core.memory.table().max_ts()));
        let Some(newest) = all else { return Ok(()) };
        self.table_manager.advance_replay_start(&self.executor, end, newest).await?;
        let trimmed = self.handle.with_core(|core| core.log_mut().trim(end));
        self.retired.borrow_mut().extend(trimmed);
        while self.remove_oldest().await? {}
        Ok(())
    }
}
