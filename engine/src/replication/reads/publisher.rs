//! Advances a follower's watermark over the proposals that it has applied.
//!
//! Guards: the watermark is at the end of a proposal that all shards have applied (law 11). A
//! snapshot retains the versions at the watermark, and at each candidate for it (law 12).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::canary::{Canary, planted};
use corering_base::ids::CommitTs;
use corering_base::now::Now;
use corering_raft::LogIndex;
use corering_txn::snapshots::RegisteredSnapshot;

use super::{FollowerReader, IDLE_TICK, ReadClock, ReadIndexServer, ReplicaReads, nanos};
use crate::engine::Engine;
use crate::open::follower::FollowerDb;

const CANDIDATES_MAX: usize = 16;

pub struct Publisher {
    reads: Arc<ReplicaReads>,
    reader: Arc<FollowerReader>,
    _watermark: Option<RegisteredSnapshot>,
    /// Applied states that the leader has not announced yet, oldest first.
    candidates: VecDeque<(RegisteredSnapshot, Now)>,
    newest: CommitTs,
    /// Without readers, the next candidate is taken at this time.
    due_ns: u64,
}

impl Publisher {
    pub fn new(reads: Arc<ReplicaReads>, db: &FollowerDb, clock: Arc<ReadClock>, engine: Engine) -> Publisher {
        let reader = Arc::new(FollowerReader::new(&reads, engine, clock, Arc::clone(db.requests())));
        reads.following.store(Some(Arc::clone(&reader)));
        Publisher { reads, reader, _watermark: None, candidates: VecDeque::new(), newest: CommitTs::ZERO, due_ns: 0 }
    }

    /// Whether the queued proposals should now be applied and [published](Publisher::publish).
    pub fn is_due(&self, db: &FollowerDb) -> bool {
        let through = db.consistent_through();
        self.reader.has_unpublished.store(through != Some(self.newest), Ordering::Relaxed);
        through > Some(self.newest) && (self.reader.has_readers() || self.reads.now_ns() >= self.due_ns)
    }

    /// Offers the applied state to readers. All its edits must have been redone.
    pub fn publish(&mut self, db: &FollowerDb) {
        let snapshot = db.snapshot();
        (self.newest, self.due_ns) = (snapshot.newest(), self.reads.now_ns() + nanos(IDLE_TICK));
        self.candidates.truncate(CANDIDATES_MAX - 1);
        self.candidates.push_back((snapshot, db.leader_time()));
        self.advance(db);
    }

    /// Acts on the leader's announcements. `db` has received the log up to `applied`.
    pub fn on_wake(&mut self, db: &mut FollowerDb, applied: LogIndex) {
        // If the log has no proposal left, only the leader can tell that the tables are complete.
        if db.consistent_through().is_none()
            && let Some((shown, index)) = self.reader.announced()
            && applied.max(self.reads.group.status().compacted_index()) >= index
        {
            db.note_received(shown);
        }
        self.advance(db);
    }

    fn advance(&mut self, db: &FollowerDb) {
        let chosen = self.reader.choose_watermark(self.candidates.iter().map(|(snapshot, _)| snapshot.newest()));
        let Some((snapshot, now)) = chosen.and_then(|last| self.candidates.drain(..=last).next_back()) else { return };
        db.advance_watermark(snapshot.newest());
        self._watermark = (!planted(Canary::FlushWithoutWatermark)).then_some(snapshot);
        self.reader.on_watermark(now);
    }

    pub fn server(&self) -> Arc<ReadIndexServer> {
        Arc::clone(&self.reads.server)
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.reads.following.store(None);
        self.reader.retire();
    }
}
