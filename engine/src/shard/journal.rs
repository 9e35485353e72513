//! Group commit through the shared journal: any waiter that finds the journal idle writes one
//! record for all shards.
//!
//! Guards: one record is in flight at a time, and a shard's data in it is durable once the write
//! has returned. After a failed write the journal is disabled. Each shard's log then makes its own
//! writes durable, and still has the record's data in memory.
//! Does not: choose a record's contents or its position in the file (`corering_wal`).

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use corering_base::ids::ShardId;
use corering_format::journal::RecordWriter;
use corering_runtime::{AlignedBuf, BLOCK, IoBuf};
use corering_wal::FlushPlan;
use corering_wal::flush::FlushError;
use corering_wal::journal::{FreeSpace, Journal};
use corering_wal::journal_file::{JournalFile, extend};
use parking_lot::Mutex;

use super::combiner::{Combiner, CombinerGuard};
use super::core::{Outbox, ShardCore};
use super::handle::ShardHandle;
use super::proposals::Proposer;
use crate::copy_detector::CopyDetector;

/// The journal that all shards share. See the module documentation.
pub struct SharedJournal {
    /// `None` if there is no journal, or it was disabled.
    journal: Combiner<Option<(JournalFile, Journal)>>,
    shards: OnceLock<Vec<Weak<ShardHandle>>>,
    /// The shard whose thread writes the journal for waiters that do not write it themselves.
    /// [`ANY_SHARD`] selects the shard of the key.
    writer: AtomicUsize,
    /// The copy detector, which is notified of every write.
    copy_detector: Option<Arc<CopyDetector>>,
    /// On a Raft replica, proposals provide durability in place of the journal.
    proposer: Option<Arc<Proposer>>,
    /// The file with its initialized length. It is taken out while it is being extended.
    to_extend: Mutex<Option<JournalFile>>,
    /// The length to which the file was extended. The next record makes it durable.
    extended: AtomicU64,
    /// Callers' threads write the journal too.
    log_scope: corering_runtime::LogScope,
}

const ANY_SHARD: usize = usize::MAX;

/// A journal record in flight.
pub struct JournalWrite<'a> {
    shared: &'a SharedJournal,
    journal: CombinerGuard<'a, Option<(JournalFile, Journal)>>,
    batch: JournalBatch,
}

/// A journal record and the waiters that it serves.
struct JournalBatch {
    /// Taken by the writing thread.
    plan: Option<FlushPlan>,
    /// The shards that have data in the record.
    shards: Vec<Arc<ShardHandle>>,
    waiting: usize,
    /// The length of the file after the plan is performed.
    grows_to: Option<u64>,
}

impl SharedJournal {
    /// `salt` must differ from that of every record in the file.
    pub fn new(file: Option<JournalFile>, salt: u64, shards: usize) -> SharedJournal {
        let (to_extend, extended) = (Mutex::new(file.clone()), AtomicU64::new(0));
        let journal = file.map(|file| {
            let journal = Journal::new(file.bytes, salt, shards);
            (file, journal)
        });
        let (journal, writer) = (Combiner::new(journal), AtomicUsize::new(ANY_SHARD));
        SharedJournal {
            journal,
            shards: OnceLock::new(),
            writer,
            copy_detector: None,
            proposer: None,
            to_extend,
            extended,
            log_scope: corering_runtime::LogScope::current(),
        }
    }

    pub fn with_copy_detector(self, copy_detector: Option<Arc<CopyDetector>>) -> SharedJournal {
        SharedJournal { copy_detector, ..self }
    }

    /// Creates the variant for a Raft replica. It has no file, and writes become durable through
    /// proposals.
    pub fn replicated(proposer: Arc<Proposer>, shards: usize) -> SharedJournal {
        SharedJournal { proposer: Some(proposer), ..SharedJournal::new(None, 0, shards) }
    }

    pub fn is_replicated(&self) -> bool {
        self.proposer.is_some()
    }

    /// Whether the file is shorter than `bytes` and is not being extended.
    pub fn is_shorter_than(&self, bytes: u64) -> bool {
        self.to_extend.lock().as_ref().is_some_and(|file| file.bytes < bytes)
    }

    /// Extends the file to `bytes`. Records can be written to the existing part meanwhile.
    pub fn extend_blocking(&self, bytes: u64) -> crate::Result<()> {
        let Some(mut file) = self.to_extend.lock().take_if(|file| file.bytes < bytes) else { return Ok(()) };
        let outcome = extend(&*file.file, file.bytes, bytes).map(|_| file.bytes = bytes);
        self.extended.store(file.bytes, Ordering::Release);
        *self.to_extend.lock() = Some(file);
        outcome
    }

    /// Notifies the copy detector of a write to the journal or to a log.
    pub fn notify_written(&self) {
        if let Some(copy_detector) = &self.copy_detector {
            copy_detector.touched.set();
        }
    }

    /// Attaches all shards of the database, which use the journal from now on.
    pub fn attach(&self, shards: &[Arc<ShardHandle>]) {
        if let Some(copy_detector) = &self.copy_detector {
            shards
                .iter()
                .for_each(|shard| shard.with_core(|core| core.log_mut().set_detector_tick(copy_detector.counter())));
        }
        let part_max = self.journal.try_take().and_then(|mut journal| Some(journal.data().as_ref()?.1.part_max()));
        let Some(part_max) = part_max else { return };
        if self.shards.set(shards.iter().map(Arc::downgrade).collect()).is_ok() {
            shards.iter().for_each(|shard| shard.with_core(|core| core.log_mut().use_journal(part_max)));
        }
    }

    fn shards(&self) -> impl Iterator<Item = Arc<ShardHandle>> {
        self.shards.get().into_iter().flatten().filter_map(Weak::upgrade)
    }

    /// Returns a shard that waits for the journal.
    fn waiting_shard(&self) -> Option<Arc<ShardHandle>> {
        self.shards().find(|shard| shard.wants_journal())
    }

    /// Whether a thread is writing the journal. That thread checks for further waiters afterwards.
    pub fn is_busy(&self) -> bool {
        self.journal.is_taken()
    }

    /// Starts the next record, if it has waiters and no record is in flight.
    pub fn begin(&self) -> Option<JournalWrite<'_>> {
        let (is_disabled, is_lost) = (Cell::new(false), Cell::new(false));
        let begin = |slot: &mut Option<(JournalFile, Journal)>| {
            let taken = slot.as_mut().map(|(file, journal)| (journal.take_buf(), file, journal));
            match taken {
                Some((Some(buf), file, journal)) => return self.build_batch(file, journal, buf),
                // The writer of the last record panicked, or its thread was stopped.
                Some((None, ..)) => is_lost.set(slot.take().is_some()),
                None => {}
            }
            is_disabled.set(true);
            None
        };
        let taken = self.journal.take(begin, || !is_disabled.get() && self.waiting_shard().is_some());
        if is_lost.get() {
            self.detach_shards();
        }
        let Some((journal, batch)) = taken else {
            if let Some(proposer) = &self.proposer {
                proposer.wanted.set();
            }
            return None;
        };
        Some(JournalWrite { shared: self, journal, batch })
    }

    /// Builds a record from all data that waits for the journal.
    fn build_batch(&self, file: &JournalFile, journal: &mut Journal, mut buf: AlignedBuf) -> Option<JournalBatch> {
        if journal.take_flush_request() {
            for shard in self.shards() {
                shard.with_core(ShardCore::release_journal_space);
            }
        }
        if journal.free_space() == FreeSpace::None {
            for shard in self.shards() {
                journal.mark_logged(shard.view.id, shard.with_core(|core| core.log().marks().durable()));
            }
        }
        let space = journal.free_space();
        let len_max = if space == FreeSpace::LastBlock { BLOCK } else { buf.len() };
        let mut record = RecordWriter::new(&mut buf[..len_max]);
        let mut batch = JournalBatch { plan: None, shards: Vec::new(), waiting: 0, grows_to: None };
        let mut ends = Vec::new();
        for shard in self.shards().filter(|shard| shard.wants_journal()) {
            let copied = shard.with_core(|core| {
                journal.mark_logged(shard.view.id, core.log().marks().durable());
                // Since the check above, the shard's log may have taken over the data that was to
                // be copied.
                if !core.pending_io().journal {
                    return None;
                }
                batch.waiting += core.waiting();
                let copied = if space != FreeSpace::None { core.copy_to_journal(&mut record) } else { None };
                if copied.is_none() {
                    core.fall_back_to_log();
                }
                copied
            });
            if let Some(end) = copied {
                ends.push(end);
                batch.shards.push(shard);
            }
        }
        if record.is_empty() && space != FreeSpace::LastBlock {
            journal.return_buf(buf);
            return None;
        }
        let (offset, len) = journal.plan(record, batch.shards.iter().map(|shard| shard.view.id).zip(ends));
        let write = FlushPlan::durable_write(Arc::clone(&file.file), offset, IoBuf::heap(buf, len));
        // Only the writer of a record syncs the file, so a record notices every failed sync.
        batch.grows_to = Some(self.extended.load(Ordering::Acquire)).filter(|bytes| *bytes > file.bytes);
        batch.plan = Some(FlushPlan { sync: batch.grows_to.map(|_| Arc::clone(&file.file)), ..write });
        Some(batch)
    }

    /// Disables the journal. Returns `false` while a record is in flight.
    pub fn try_close(&self) -> bool {
        let Some(mut journal) = self.journal.try_take() else { return false };
        let was_there = journal.data().take().is_some();
        self.to_extend.lock().take();
        drop(journal);
        if was_there {
            self.detach_shards();
        }
        true
    }

    /// Detaches all shards. Each log then makes its own writes durable.
    fn detach_shards(&self) {
        self.shards().for_each(|shard| shard.with_core(ShardCore::detach_journal));
    }

    /// Wakes a writer for the next record, if it has waiters.
    pub fn wake_next_writer(&self) {
        if let Some(shard) = self.waiting_shard() {
            self.wake_writer(&shard);
        }
    }

    /// Wakes a shard's thread to write the next record, unless one is in flight. `shard` has data
    /// for it.
    pub fn wake_writer(&self, shard: &ShardHandle) {
        if self.is_busy() {
            return;
        }
        let Some(shards) = self.shards.get() else {
            return match &self.proposer {
                Some(proposer) => proposer.wanted.set(),
                None => shard.journal_wanted.set(),
            };
        };
        let writer = shards.get(self.writer.load(Ordering::Relaxed)).and_then(Weak::upgrade);
        writer.as_deref().unwrap_or(shard).journal_wanted.set();
    }

    /// Selects the shard whose thread writes the journal, because most waiters are its tasks.
    /// `None` selects the shard that has the data.
    pub fn set_writer_shard(&self, shard: Option<ShardId>) {
        self.writer.store(shard.map_or(ANY_SHARD, ShardId::index), Ordering::Relaxed);
    }

    /// Whether this shard's thread is the selected writer.
    pub fn is_writer_shard(&self, shard: ShardId) -> bool {
        self.writer.load(Ordering::Relaxed) == shard.index()
    }

    /// Number of waiters for the record in flight and the next one.
    pub fn waiting(&self) -> usize {
        self.shards().map(|shard| shard.waiting_for_journal()).sum()
    }
}

impl JournalWrite<'_> {
    /// Takes the I/O plan. Call this only once.
    pub fn take_plan(&mut self) -> FlushPlan {
        self.batch.plan.take().expect("a record is written once")
    }

    /// Number of waiters for this record.
    pub fn waiting(&self) -> usize {
        self.batch.waiting
    }

    /// Acknowledges the record's waiters, and wakes a sleeping waiter of the next record to write
    /// it. Returns `false` if waiters remain and no thread will write for them.
    pub fn finish(self, outcome: Result<FlushPlan, FlushError>) -> bool {
        let JournalWrite { shared, mut journal, batch } = self;
        shared.notify_written();
        let written = match outcome {
            Ok(plan) => plan.write.expect("the plan has a write"),
            Err(error) => {
                shared.log_scope.run(|| tracing::warn!(%error, "journal write failed; the journal is disabled and each shard syncs its own log"));
                *journal.data() = None;
                drop(journal);
                shared.detach_shards();
                return true;
            }
        };
        let (file, records) = journal.data().as_mut().expect("the journal exists while a record is in flight");
        records.finish(written.buf.into_heap());
        if let Some(bytes) = batch.grows_to {
            file.bytes = bytes;
            records.grow(bytes);
            shared.shards().for_each(|shard| shard.with_core(|core| core.log_mut().use_journal(records.part_max())));
        }
        let mut next = None;
        let mut outboxes: Vec<Outbox> = Vec::new();
        for (at, shard) in batch.shards.iter().enumerate() {
            let (sleeper, outbox) = shard.with_core_deferred(|core| {
                core.on_journaled(at == 0);
                if next.is_none() && core.pending_io().journal { core.next_flusher() } else { None }
            });
            next = next.or(sleeper);
            outboxes.push(outbox);
        }
        drop(journal);
        // The next writer's wake-up overlaps with the replies.
        let next = next.or_else(|| shared.waiting_shard()?.with_core(|core| core.next_flusher()));
        let is_woken = next.is_some_and(|next| next.call());
        for (shard, outbox) in batch.shards.iter().zip(outboxes) {
            shard.process_outbox(outbox);
        }
        is_woken || shared.is_busy() || shared.waiting_shard().is_none()
    }
}

// Former name.
#[doc(hidden)]
pub use self::JournalWrite as Flight;
