//! The entry index: maps log indexes to positions in segment files, so that entries evicted from
//! memory can be read again.
//!
//! Guards: a read returns the final content of the log, without entries that a later batch
//! overwrote. Reading a file that was recycled for another segment fails, because each batch names
//! its segment.

use std::collections::VecDeque;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_runtime::{AlignedBuf, Executor, File, IoBuf, IoOp, read_only};

use super::{Index, Place};
use crate::format::entry_log::Batch;
use crate::protocol::{Entry, Log};

/// The maximum length of one read, unless a single batch is longer.
const STRETCH_LEN_MAX: usize = 1 << 20;

/// Batches that are contiguous in one segment.
#[derive(Clone)]
pub struct Stretch {
    file: Arc<dyn File>,
    pub segment: u64,
    offset: u64,
    len: usize,
    /// The span holds the valid entries after this one, up to `last`.
    before: Place,
    last: Index,
}

/// Spans in log order, without gaps.
#[derive(Default)]
pub struct Shelf(VecDeque<Stretch>);

impl Shelf {
    /// Records that this batch is durable at `offset`, in `len` bytes.
    pub fn note(&mut self, file: &Arc<dyn File>, offset: u64, len: usize, batch: &Batch) {
        let Batch { segment, before, .. } = *batch;
        let last = Index(before.index.0 + batch.entries.len() as u64);
        while self.0.back().is_some_and(|stretch| stretch.before.index >= before.index) {
            self.0.pop_back();
        }
        if let Some(stretch) = self.0.back_mut() {
            let goes_on = stretch.segment == segment && stretch.offset + stretch.len as u64 == offset;
            if goes_on && stretch.len + len <= STRETCH_LEN_MAX {
                (stretch.len, stretch.last) = (stretch.len + len, last);
                return;
            }
            stretch.last = before.index;
        }
        self.0.push_back(Stretch { file: Arc::clone(file), segment, offset, len, before, last });
    }

    /// Forgets this segment and all earlier ones.
    pub fn forget(&mut self, segment: u64) {
        let gone = self.0.partition_point(|stretch| stretch.segment <= segment);
        self.0.drain(..gone);
    }

    /// All entries after this index are indexed.
    pub fn begins(&self) -> Option<Index> {
        self.0.front().map(|stretch| stretch.before.index)
    }

    /// The span that contains the entry after `after`.
    pub fn behind(&self, after: Index) -> Option<Stretch> {
        let at = self.0.partition_point(|stretch| stretch.last <= after);
        self.0.get(at).filter(|stretch| stretch.before.index <= after).cloned()
    }
}

impl Stretch {
    /// Reads the entries after `after` and up to `until`. Also returns the id of the entry before
    /// them.
    pub async fn read(self, executor: &dyn Executor, after: Index, until: Index) -> Result<(Place, Vec<Entry>)> {
        let buf = IoBuf::heap(AlignedBuf::zeroed(self.len), self.len);
        let done = executor.io(&self.file, IoOp::Read { offset: self.offset, buf }).await;
        let whole = done.result.and_then(|len| if len == self.len { Ok(()) } else { Err(read_only(len, self.len)) });
        whole.map_err(|error| Error::io_at("read", self.file.path(), self.offset, error))?;
        let bytes = done.buf.expect("a read returns its buffer");
        let damaged =
            |at: usize| Error::corrupt(self.file.path(), self.offset + at as u64, "a batch of Raft log entries is missing or damaged");
        let (mut log, mut at) = (Log::behind(self.before), 0);
        while at < self.len {
            let (batch, len) =
                Batch::decode(&bytes[at..], self.segment).and_then(|found| found.ok()).ok_or_else(|| damaged(at))?;
            if !log.replace(batch.before, batch.entries) {
                return Err(damaged(at));
            }
            at += len;
        }
        log.cut_from(self.last.min(until).next());
        let term = log.term_at(after).ok_or_else(|| damaged(0))?;
        Ok((Place { term, index: after }, log.behind_index(after, u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use corering_runtime::OpenMode;
    use corering_simulator::{Rng, Sim};

    use super::*;
    use crate::Term;
    use crate::protocol::Payload;

    #[test]
    fn what_is_read_is_what_the_log_has_after_all_its_cuts() {
        for seed in 0..8 {
            let (sim, mut rng) = (Sim::new(seed), Rng::stream(seed, "batches"));
            let (fs, executor) = (sim.host().fs(), sim.executor("reader"));
            let create = |segment: u64| fs.open(Path::new(&segment.to_string()), OpenMode::CreateNewDirect).unwrap();
            let (mut shelf, mut log) = (Shelf::default(), Log::behind(Place::default()));
            let (mut segment, mut file, mut offset) = (1, create(1), 0);
            for number in 1..40 {
                if rng.one_in(6) {
                    (segment, file, offset) = (segment + 1, create(segment + 1), 0);
                }
                if rng.one_in(4) {
                    log.cut_from(Index(log.last_index().0.saturating_sub(rng.below(6))).next());
                }
                let entry = |at| Entry { term: Term(number), payload: Payload::Data([at as u8].as_slice().into()) };
                let entries: Vec<Entry> = (0..rng.between(1, 4)).map(entry).collect();
                let batch = Batch { segment, number, before: log.last(), agreed: Index::ZERO, entries };
                for entry in &batch.entries {
                    log.push(entry.clone());
                }
                let bytes = batch.encode();
                file.write_blocking(offset, &bytes).unwrap();
                shelf.note(&file, offset, bytes.len(), &batch);
                offset += bytes.len() as u64;
            }
            shelf.forget(1);
            let (begins, last) = (shelf.begins().unwrap(), log.last_index());
            assert!(begins == Index::ZERO || shelf.behind(Index(begins.0 - 1)).is_none());
            assert!(shelf.behind(last).is_none());
            let read = sim.spawn("reader", async move {
                for after in (begins.0..last.0).map(Index) {
                    let (before, entries) = shelf.behind(after).unwrap().read(&*executor, after, last).await.unwrap();
                    assert!(before.index == after && log.has(before) && !entries.is_empty());
                    assert!(log.behind_index(after, u64::MAX).starts_with(&entries), "seed {seed}, after {after}");
                }
            });
            sim.block_on(read).unwrap();
        }
    }
}
