//! The write-ahead log at a replica: appended records go into Raft log entries, and this log's own
//! files are not written.
//!
//! Guards: a write at `sync` is acknowledged only once its entry is committed. Tables hold only
//! what is committed *and* durable in this replica's Raft log.
//! Crash leaves: nothing of what was appended here. The next open replays it from the Raft log.
//!
//! The log's watermarks have a different meaning here:
//!
//! | mark | standalone | replica |
//! |---|---|---|
//! | `journaling` | in a journal record | copied into an entry |
//! | `journaled`, so [`Log::secured`] | durable there | committed |
//! | [`Watermarks::durable`](crate::wal::Watermarks::durable) | durable in the log | committed and locally durable |

use std::sync::Arc;

use corering_base::ids::{CommitTs, Lsn};
use corering_format::batch::BATCH_HEADER_LEN;
use corering_format::frame::{decode_unverified, frame_len};
use corering_format::proposal::ProposalWriter;
use corering_format::record::RecordRef;
use corering_runtime::buffer::Backing;

use super::{Log, SLOT_BATCH_AT, SealedBatch};
use crate::quota::Quota;

/// Additional log state at a replica.
pub(super) struct ReplicationState {
    /// The LSN at which the log's own files end.
    files_end: Lsn,
    /// Everything before this LSN is durable in this replica's Raft log.
    persisted: Lsn,
    quota: Option<Arc<Quota>>,
    /// Quota was drawn for the log up to this LSN. A write is checked more than once but draws only
    /// once.
    charged_to: Lsn,
}

impl Log {
    /// Routes appended records into Raft entries from now on. Must be called before the first
    /// append.
    pub fn enable_replication(&mut self) {
        let end = self.marks.appended();
        self.replication = Some(ReplicationState { files_end: end, persisted: end, quota: None, charged_to: end });
        // A flush that never ends blocks writes to the files, and any amount may go into the next
        // entry.
        self.in_flight = true;
        self.journal_part_max = usize::MAX;
        // A replica's log buffer is private memory, and the Raft log encrypts what it stores.
        (self.encryptor, self.trailer_len) = (None, 0);
    }

    /// From now on puts draw on this quota.
    pub fn limit_puts(&mut self, quota: Arc<Quota>) {
        if let Some(replication) = &mut self.replication {
            // Only a log with this error set asks `draw_quota`, so a database without replicas pays
            // nothing for it.
            self.disk_full = Some(quota.refusal());
            replication.quota = Some(quota);
        }
    }

    /// Whether the quota covers a put of `len` bytes. False if there is no quota.
    #[inline(never)]
    pub(super) fn draw_quota(&mut self, len: usize) -> bool {
        let Some(ReplicationState { quota: Some(quota), charged_to, .. }) = &mut self.replication else { return false };
        let appended = self.marks.appended();
        let end = appended.advance(len as u64);
        if end > *charged_to {
            if !quota.draw(end.bytes_since(appended.max(*charged_to))) {
                self.disk_full = Some(quota.refusal());
                return false;
            }
            *charged_to = end;
        }
        true
    }

    /// Whether puts are refused for lack of disk space.
    pub fn refuses_writes(&self) -> bool {
        let quota = self.replication.as_ref().and_then(|replication| replication.quota.as_ref());
        quota.map_or_else(|| self.space_error().is_some(), |quota| quota.refuses_all())
    }

    pub fn is_replicated(&self) -> bool {
        self.replication.is_some()
    }

    /// The LSN from which the next open reads the log's files, once tables hold everything before
    /// `applied`.
    pub fn replay_from(&self, applied: Lsn) -> Lsn {
        self.replication.as_ref().map_or(applied, |replication| replication.files_end)
    }

    /// Copies the records appended since the last entry into the next one, up to commit `up_to`.
    /// Returns the LSN reached.
    pub fn copy_to_entry(&mut self, up_to: CommitTs, proposal: &mut ProposalWriter) -> Lsn {
        let from = self.journaling;
        let sealed = self.sealed.iter().map(|SealedBatch { buf, header, .. }| {
            (header.lsn, header.end(), &buf[..BATCH_HEADER_LEN + header.payload_len as usize])
        });
        let open_batch = self.open_batch.iter().map(|open_batch| {
            let end = open_batch.lsn.advance(open_batch.used as u64);
            (open_batch.lsn, end, &open_batch.slot[SLOT_BATCH_AT..SLOT_BATCH_AT + open_batch.used])
        });
        let mut copied = from;
        'batches: for (lsn, end, batch) in sealed.chain(open_batch).filter(|(_, end, _)| *end > from) {
            let mut at = from.max(lsn.advance(BATCH_HEADER_LEN as u64));
            while let Some(frames) = batch.get(at.bytes_since(lsn) as usize..).filter(|frames| !frames.is_empty()) {
                let payload = decode_unverified(frames).expect("the batch holds complete frames");
                let record = RecordRef::decode(payload).expect("this log encoded the record");
                if record.commit_ts > up_to {
                    break 'batches;
                }
                proposal.push(&record);
                at = at.advance(frame_len(payload.len()) as u64);
                copied = at;
            }
            copied = end;
        }
        self.journaling = copied;
        if let Some(replication) = &mut self.replication {
            // The leader counts all quota drawn before a proposal as spent, so a write that still
            // waits draws again.
            replication.charged_to = Lsn::ZERO;
        }
        copied
    }

    /// Notes that a quorum has everything before `end`.
    pub fn mark_committed(&mut self, end: Lsn) {
        self.journaled = self.journaled.max(self.end_of_batch(end));
        self.release_batches();
    }

    /// Notes that this replica's Raft log has everything before `end`.
    pub fn mark_persisted(&mut self, end: Lsn) {
        if let Some(replication) = &mut self.replication {
            replication.persisted = replication.persisted.max(end);
        }
        self.release_batches();
    }

    /// Requests that everything before `end` become eligible for tables. Only whole batches are
    /// released, so the open batch is sealed.
    pub(super) fn want_persisted(&mut self, end: Lsn) {
        self.seal_batch();
        self.want_durable(end);
        self.release_batches();
    }

    /// Replicates writes of weaker durability levels at once too, because they exist only in
    /// memory.
    pub(super) fn want_all_committed(&mut self) {
        (self.sync_due_ns, self.write_due_ns) = (None, None);
        self.want_durable(self.marks.appended());
    }

    /// If `end` is the end of a batch's last frame, rounds it up to the start of the next batch.
    fn end_of_batch(&self, end: Lsn) -> Lsn {
        let batch = self.sealed.iter().find(|batch| batch.header.exact_end() == end);
        batch.map_or(end, |batch| batch.header.end())
    }

    /// Releases the batches that are eligible for tables.
    fn release_batches(&mut self) {
        let Some(replication) = &self.replication else { return };
        let upto = self.end_of_batch(replication.persisted).min(self.journaled);
        while self.sealed.front().is_some_and(|batch| batch.header.end() <= upto)
            && let Some(SealedBatch { buf, header, .. }) = self.sealed.pop_front()
        {
            self.marks.set_written(header.end());
            self.marks.set_durable(header.end());
            match buf.into_backing() {
                Backing::Slot(slot) => self.free_slots.push(slot),
                Backing::Heap(_) => self.heap_batches -= 1,
            }
        }
    }
}
