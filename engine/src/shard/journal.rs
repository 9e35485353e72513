//! Who writes the journal: whoever waits for it and finds nobody else at it, for all shards at once.
//!
//! Guards: one record is under way at a time, and what it has of a shard counts as durable once its write has returned. After a write
//! that failed nothing is written here any more: every log is on its own, and has in memory what the record had.
//! Does not: say what goes in (`wal/log/`) or where (`wal/journal.rs`).

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use corering_base::ids::ShardId;
use corering_format::journal::RecordWriter;
use corering_runtime::{AlignedBuf, BLOCK, IoBuf};
use corering_wal::FlushPlan;
use corering_wal::flush::FlushError;
use corering_wal::journal::{Journal, Room};
use corering_wal::journal_file::{JournalFile, extend};
use parking_lot::Mutex;

use super::core::{Outbox, ShardCore};
use super::entries::Entries;
use super::handle::ShardHandle;
use super::turn::{Taken, Turn};
use crate::pulse::Pulse;

/// See the module.
pub struct SharedJournal {
    /// `None`: there is none, or none any more.
    journal: Turn<Option<(JournalFile, Journal)>>,
    shards: OnceLock<Vec<Weak<ShardHandle>>>,
    /// The shard whose thread writes it for all who do not write it themselves; [`EACH`]: that of the key does.
    writer: AtomicUsize,
    /// Is told of all that is written.
    pulse: Option<Arc<Pulse>>,
    /// Of a copy of a group: makes durable what the journal would.
    entries: Option<Arc<Entries>>,
    /// The file as far as it was written. It is taken out while it is extended.
    to_extend: Mutex<Option<JournalFile>>,
    /// Bytes that it was extended to. The next record makes them durable.
    extended: AtomicU64,
}

const EACH: usize = usize::MAX;

/// One record on its way.
pub struct Flight<'a> {
    of: &'a SharedJournal,
    journal: Taken<'a, Option<(JournalFile, Journal)>>,
    load: Load,
}

/// A record and whom it serves.
struct Load {
    /// Taken by whoever writes it.
    plan: Option<FlushPlan>,
    /// The shards of which it has something.
    shards: Vec<Arc<ShardHandle>>,
    waiting: usize,
    /// The file has so many bytes once the plan is performed.
    grows_to: Option<u64>,
}

impl SharedJournal {
    /// `salt` is one that no record in the file has.
    pub fn new(file: Option<JournalFile>, salt: u64, shards: usize) -> SharedJournal {
        let (to_extend, extended) = (Mutex::new(file.clone()), AtomicU64::new(0));
        let journal = file.map(|file| {
            let journal = Journal::new(file.bytes, salt, shards);
            (file, journal)
        });
        let (journal, writer) = (Turn::new(journal), AtomicUsize::new(EACH));
        SharedJournal { journal, shards: OnceLock::new(), writer, pulse: None, entries: None, to_extend, extended }
    }

    pub fn with_pulse(self, pulse: Option<Arc<Pulse>>) -> SharedJournal {
        SharedJournal { pulse, ..self }
    }

    /// There is none: what waits for it leaves in entries of a group's log.
    pub fn of_entries(entries: Arc<Entries>, shards: usize) -> SharedJournal {
        SharedJournal { entries: Some(entries), ..SharedJournal::new(None, 0, shards) }
    }

    pub fn is_of_entries(&self) -> bool {
        self.entries.is_some()
    }

    /// Whether its file has less than so many bytes, and nobody extends it.
    pub fn is_shorter_than(&self, bytes: u64) -> bool {
        self.to_extend.lock().as_ref().is_some_and(|file| file.bytes < bytes)
    }

    /// Extends the file to so many bytes, behind the records that are written meanwhile.
    pub fn extend_blocking(&self, bytes: u64) -> crate::Result<()> {
        let Some(mut file) = self.to_extend.lock().take_if(|file| file.bytes < bytes) else { return Ok(()) };
        let outcome = extend(&*file.file, file.bytes, bytes).map(|_| file.bytes = bytes);
        self.extended.store(file.bytes, Ordering::Release);
        *self.to_extend.lock() = Some(file);
        outcome
    }

    /// Something was written, here or to a log.
    pub fn touched(&self) {
        if let Some(pulse) = &self.pulse {
            pulse.touched.set();
        }
    }

    /// From now on these shards, which are all there are, use it.
    pub fn serve(&self, shards: &[Arc<ShardHandle>]) {
        if let Some(pulse) = &self.pulse {
            shards.iter().for_each(|shard| shard.with_core(|core| core.log_mut().use_beat(pulse.counter())));
        }
        let part_max = self.journal.try_take().and_then(|mut journal| Some(journal.tools().as_ref()?.1.part_max()));
        let Some(part_max) = part_max else { return };
        if self.shards.set(shards.iter().map(Arc::downgrade).collect()).is_ok() {
            shards.iter().for_each(|shard| shard.with_core(|core| core.log_mut().use_journal(part_max)));
        }
    }

    fn shards(&self) -> impl Iterator<Item = Arc<ShardHandle>> {
        self.shards.get().into_iter().flatten().filter_map(Weak::upgrade)
    }

    /// A shard that waits for the journal.
    fn wanting(&self) -> Option<Arc<ShardHandle>> {
        self.shards().find(|shard| shard.wants_journal())
    }

    /// Whether somebody writes it, and will look then who wants more.
    pub fn is_busy(&self) -> bool {
        self.journal.is_taken()
    }

    /// The next record, if somebody waits for it and nobody writes one.
    pub fn begin(&self) -> Option<Flight<'_>> {
        let (is_over, is_lost) = (Cell::new(false), Cell::new(false));
        let begin = |slot: &mut Option<(JournalFile, Journal)>| {
            let taken = slot.as_mut().map(|(file, journal)| (journal.take_buf(), file, journal));
            match taken {
                Some((Some(buf), file, journal)) => return self.load(file, journal, buf),
                // Whoever wrote the last record panicked, or was ended with its thread.
                Some((None, ..)) => is_lost.set(slot.take().is_some()),
                None => {}
            }
            is_over.set(true);
            None
        };
        let taken = self.journal.take(begin, || !is_over.get() && self.wanting().is_some());
        if is_lost.get() {
            self.leave();
        }
        let Some((journal, load)) = taken else {
            if let Some(entries) = &self.entries {
                entries.wanted.set();
            }
            return None;
        };
        Some(Flight { of: self, journal, load })
    }

    /// Everything that waits for the journal now.
    fn load(&self, file: &JournalFile, journal: &mut Journal, mut buf: AlignedBuf) -> Option<Load> {
        if journal.asks() {
            for shard in self.shards() {
                shard.with_core(ShardCore::leave_journal);
            }
        }
        if journal.room() == Room::None {
            for shard in self.shards() {
                journal.logged(shard.view.id, shard.with_core(|core| core.log().marks().durable()));
            }
        }
        let room = journal.room();
        let most = if room == Room::LastBlock { BLOCK } else { buf.len() };
        let mut record = RecordWriter::new(&mut buf[..most]);
        let mut load = Load { plan: None, shards: Vec::new(), waiting: 0, grows_to: None };
        let mut ends = Vec::new();
        for shard in self.shards().filter(|shard| shard.wants_journal()) {
            let copied = shard.with_core(|core| {
                journal.logged(shard.view.id, core.log().marks().durable());
                // Its log may have taken, since it was looked at, what would have to be copied.
                if !core.wants().journal {
                    return None;
                }
                load.waiting += core.waiting();
                let copied = if room != Room::None { core.copy_to_journal(&mut record) } else { None };
                if copied.is_none() {
                    core.log_instead();
                }
                copied
            });
            if let Some(end) = copied {
                ends.push(end);
                load.shards.push(shard);
            }
        }
        if record.is_empty() && room != Room::LastBlock {
            journal.give_back(buf);
            return None;
        }
        let (offset, len) = journal.plan(record, load.shards.iter().map(|shard| shard.view.id).zip(ends));
        let write = FlushPlan::durable_write(Arc::clone(&file.file), offset, IoBuf::heap(buf, len));
        // Only the writer of a record syncs the file, so no failed sync goes unnoticed by a record.
        load.grows_to = Some(self.extended.load(Ordering::Acquire)).filter(|bytes| *bytes > file.bytes);
        load.plan = Some(FlushPlan { sync: load.grows_to.map(|_| Arc::clone(&file.file)), ..write });
        Some(load)
    }

    /// Nothing is written here from now on. False while a record is under way.
    pub fn end(&self) -> bool {
        let Some(mut journal) = self.journal.try_take() else { return false };
        let was_there = journal.tools().take().is_some();
        self.to_extend.lock().take();
        drop(journal);
        if was_there {
            self.leave();
        }
        true
    }

    /// Every log is on its own.
    fn leave(&self) {
        self.shards().for_each(|shard| shard.with_core(ShardCore::without_journal));
    }

    /// Have somebody write the next record, if somebody waits for one.
    pub fn pass_on(&self) {
        if let Some(shard) = self.wanting() {
            self.rouse(&shard);
        }
    }

    /// Have a shard's thread write the next record, unless somebody writes one: `shard` has something for it.
    pub fn rouse(&self, shard: &ShardHandle) {
        if self.is_busy() {
            return;
        }
        let Some(shards) = self.shards.get() else {
            return match &self.entries {
                Some(entries) => entries.wanted.set(),
                None => shard.journal_wanted.set(),
            };
        };
        let writer = shards.get(self.writer.load(Ordering::Relaxed)).and_then(Weak::upgrade);
        writer.as_deref().unwrap_or(shard).journal_wanted.set();
    }

    /// From now on this shard's thread is roused to write it, since most who wait are its tasks; `None`: that of the shard which has something for it.
    pub fn write_from(&self, shard: Option<ShardId>) {
        self.writer.store(shard.map_or(EACH, ShardId::index), Ordering::Relaxed);
    }

    /// Whether most who wait are tasks of this shard's thread.
    pub fn is_written_from(&self, shard: ShardId) -> bool {
        self.writer.load(Ordering::Relaxed) == shard.index()
    }

    /// How many wait for the record under way and the next one.
    pub fn waiting(&self) -> usize {
        self.shards().map(|shard| shard.waiting_for_journal()).sum()
    }
}

impl Flight<'_> {
    /// To be performed once.
    pub fn take_plan(&mut self) -> FlushPlan {
        self.load.plan.take().expect("a record is written once")
    }

    /// How many wait for it.
    pub fn waiting(&self) -> usize {
        self.load.waiting
    }

    /// Answers those whom the record served, and calls one who sleeps until the next to write that. False if others wait and nobody sees
    /// to them.
    pub fn finish(self, outcome: Result<FlushPlan, FlushError>) -> bool {
        let Flight { of, mut journal, load } = self;
        of.touched();
        let written = match outcome {
            Ok(plan) => plan.write.expect("it was written"),
            Err(error) => {
                tracing::warn!(%error, "the journal is not used any more: each log makes its own writes durable");
                *journal.tools() = None;
                drop(journal);
                of.leave();
                return true;
            }
        };
        let (file, records) = journal.tools().as_mut().expect("it is there while it is written");
        records.finish(written.buf.into_heap());
        if let Some(bytes) = load.grows_to {
            file.bytes = bytes;
            records.grow(bytes);
            of.shards().for_each(|shard| shard.with_core(|core| core.log_mut().use_journal(records.part_max())));
        }
        let mut next = None;
        let mut outboxes: Vec<Outbox> = Vec::new();
        for (at, shard) in load.shards.iter().enumerate() {
            let (sleeper, outbox) = shard.hold(|core| {
                core.journaled(at == 0);
                if next.is_none() && core.wants().journal { core.next_flusher() } else { None }
            });
            next = next.or(sleeper);
            outboxes.push(outbox);
        }
        drop(journal);
        // It wakes up while others are answered.
        let next = next.or_else(|| of.wanting()?.with_core(|core| core.next_flusher()));
        let is_called = next.is_some_and(|next| next.call());
        for (shard, outbox) in load.shards.iter().zip(outboxes) {
            shard.serve(outbox);
        }
        is_called || of.is_busy() || of.wanting().is_none()
    }
}
