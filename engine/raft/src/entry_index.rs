//! The entry index: maps log indexes to positions in segment files, so that entries evicted from
//! memory can be read again.
//!
//! Guards: a read returns the final content of the log, without entries that a later batch
//! overwrote. Reading a file that was recycled for another segment fails, because each batch names
//! its segment.

use std::collections::VecDeque;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_runtime::cipher::Cipher;
use corering_runtime::{AlignedBuf, Executor, File, IoBuf, IoOp, short_read_error};

use super::{LogId, LogIndex};
use crate::format::entry_log::LogBatch;
use crate::protocol::{Entry, RaftLog};

/// The maximum length of one read, unless a single batch is longer.
const SPAN_LEN_MAX: usize = 1 << 20;

/// Batches that are contiguous in one segment.
#[derive(Clone)]
pub struct BatchSpan {
    file: Arc<dyn File>,
    cipher: Option<Cipher>,
    pub segment: u64,
    offset: u64,
    len: usize,
    /// The span holds the valid entries after this one, up to `last`.
    prev: LogId,
    last: LogIndex,
}

/// Spans in log order, without gaps.
#[derive(Default)]
pub struct EntryIndex {
    spans: VecDeque<BatchSpan>,
    cipher: Option<Cipher>,
}

impl EntryIndex {
    pub fn new(cipher: Option<Cipher>) -> EntryIndex {
        EntryIndex { spans: VecDeque::new(), cipher }
    }

    /// Records that this batch is durable at `offset`, in `len` bytes.
    pub fn record_batch(&mut self, file: &Arc<dyn File>, offset: u64, len: usize, batch: &LogBatch) {
        let LogBatch { segment, prev, .. } = *batch;
        let last = LogIndex(prev.index.0 + batch.entries.len() as u64);
        while self.spans.back().is_some_and(|span| span.prev.index >= prev.index) {
            self.spans.pop_back();
        }
        if let Some(span) = self.spans.back_mut() {
            let is_contiguous = span.segment == segment && span.offset + span.len as u64 == offset;
            if is_contiguous && span.len + len <= SPAN_LEN_MAX {
                (span.len, span.last) = (span.len + len, last);
                return;
            }
            span.last = prev.index;
        }
        self.spans.push_back(BatchSpan {
            file: Arc::clone(file),
            cipher: self.cipher.clone(),
            segment,
            offset,
            len,
            prev,
            last,
        });
    }

    /// Forgets this segment and all earlier ones.
    pub fn remove_segments_through(&mut self, segment: u64) {
        let removed = self.spans.partition_point(|span| span.segment <= segment);
        self.spans.drain(..removed);
    }

    /// All entries after this index are indexed.
    pub fn starts_after(&self) -> Option<LogIndex> {
        self.spans.front().map(|span| span.prev.index)
    }

    /// The span that contains the entry after `after`.
    pub fn span_after(&self, after: LogIndex) -> Option<BatchSpan> {
        let at = self.spans.partition_point(|span| span.last <= after);
        self.spans.get(at).filter(|span| span.prev.index <= after).cloned()
    }
}

impl BatchSpan {
    /// Reads the entries after `after` and up to `until`. Also returns the id of the entry before
    /// them.
    pub async fn read(self, executor: &dyn Executor, after: LogIndex, until: LogIndex) -> Result<(LogId, Vec<Entry>)> {
        let buf = IoBuf::heap(AlignedBuf::zeroed(self.len), self.len);
        let done = executor.io(&self.file, IoOp::Read { offset: self.offset, buf }).await;
        let complete =
            done.result.and_then(|len| if len == self.len { Ok(()) } else { Err(short_read_error(len, self.len)) });
        complete.map_err(|error| Error::io_at("read", self.file.path(), self.offset, error))?;
        let bytes = done.buf.expect("a read returns its buffer");
        let damaged = |at: usize| {
            Error::corrupt(
                self.file.path(),
                self.offset + at as u64,
                "a batch of Raft log entries is missing or damaged",
            )
        };
        let (mut log, mut at) = (RaftLog::starting_after(self.prev), 0);
        while at < self.len {
            let (batch, len) = LogBatch::decode_with(&bytes[at..], self.segment, self.cipher.as_ref())
                .and_then(|found| found.ok())
                .ok_or_else(|| damaged(at))?;
            if !log.replace_after(batch.prev, batch.entries) {
                return Err(damaged(at));
            }
            at += len;
        }
        log.truncate_from(self.last.min(until).next());
        let term = log.term_at(after).ok_or_else(|| damaged(0))?;
        Ok((LogId { term, index: after }, log.entries_after(after, u64::MAX)))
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
    fn reads_match_the_log_after_truncations() {
        for seed in 0..8 {
            let (sim, mut rng) = (Sim::new(seed), Rng::stream(seed, "batches"));
            let (fs, executor) = (sim.host().fs(), sim.executor("reader"));
            let create = |segment: u64| fs.open(Path::new(&segment.to_string()), OpenMode::CreateNewDirect).unwrap();
            let (mut entry_index, mut log) = (EntryIndex::default(), RaftLog::starting_after(LogId::default()));
            let (mut segment, mut file, mut offset) = (1, create(1), 0);
            for number in 1..40 {
                if rng.one_in(6) {
                    (segment, file, offset) = (segment + 1, create(segment + 1), 0);
                }
                if rng.one_in(4) {
                    log.truncate_from(LogIndex(log.last_index().0.saturating_sub(rng.below(6))).next());
                }
                let entry = |at| Entry { term: Term(number), payload: Payload::Data([at as u8].as_slice().into()) };
                let entries: Vec<Entry> = (0..rng.between(1, 4)).map(entry).collect();
                let batch = LogBatch { segment, number, prev: log.last(), commit_index: LogIndex::ZERO, entries };
                for entry in &batch.entries {
                    log.push(entry.clone());
                }
                let bytes = batch.encode();
                file.write_blocking(offset, &bytes).unwrap();
                entry_index.record_batch(&file, offset, bytes.len(), &batch);
                offset += bytes.len() as u64;
            }
            entry_index.remove_segments_through(1);
            let (starts_after, last) = (entry_index.starts_after().unwrap(), log.last_index());
            assert!(starts_after == LogIndex::ZERO || entry_index.span_after(LogIndex(starts_after.0 - 1)).is_none());
            assert!(entry_index.span_after(last).is_none());
            let read = sim.spawn("reader", async move {
                for after in (starts_after.0..last.0).map(LogIndex) {
                    let (prev, entries) =
                        entry_index.span_after(after).unwrap().read(&*executor, after, last).await.unwrap();
                    assert!(prev.index == after && log.contains(prev) && !entries.is_empty());
                    assert!(log.entries_after(after, u64::MAX).starts_with(&entries), "seed {seed}, after {after}");
                }
            });
            sim.block_on(read).unwrap();
        }
    }
}
