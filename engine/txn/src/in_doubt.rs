//! The in-doubt tail of a log: the records whose outcome the log alone does not determine.
//!
//! Guards: a record is known to be committed once every commit that it may depend on is. A record
//! that the log declares aborted never stays in doubt.

use std::collections::VecDeque;

use corering_base::ids::{CommitTs, ShardId};
use corering_format::record::{RecordKind, RecordRef};

use super::expected::ExpectedCommits;
use super::outcome::{AbortFrom, CommitPart, UnsettledShard};

/// Tracks the in-doubt records of one log. It is fed the records in log order.
pub struct InDoubtTail {
    shard: ShardId,
    /// The highest timestamp found, whatever its outcome.
    pub max_commit: CommitTs,
    /// What the log expects of the other shards.
    pub expected: ExpectedCommits,
    /// The last commit that is in SSTables or known to be committed.
    last: CommitTs,
    /// All commits up to here are committed.
    settled: CommitTs,
    /// All records from the first part with an unknown outcome.
    waiting: VecDeque<InDoubtRecord>,
}

/// A record whose outcome is unknown.
pub struct InDoubtRecord {
    pub commit: CommitTs,
    /// The participants. Empty if only this shard matters.
    shards: Vec<ShardId>,
    pub payload: Vec<u8>,
}

/// What to do with a record now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordOutcome {
    /// It is committed, and so are all records before it.
    Committed,
    /// Its outcome is not known yet.
    InDoubt,
    /// It is an abort record, which changes no data.
    AbortMarker,
}

impl InDoubtRecord {
    fn part(&self) -> CommitPart {
        CommitPart { commit: self.commit, shards: self.shards.clone() }
    }
}

impl InDoubtTail {
    /// All commits up to `settled` are in SSTables.
    pub fn new(shard: ShardId, settled: CommitTs) -> InDoubtTail {
        let expected = ExpectedCommits::default();
        InDoubtTail { shard, max_commit: settled, expected, last: settled, settled, waiting: VecDeque::new() }
    }

    /// Records that all commits up to `commit` are committed. Returns the records that are no
    /// longer in doubt, in order.
    #[must_use]
    pub fn settle(&mut self, commit: CommitTs) -> Vec<InDoubtRecord> {
        self.settled = self.settled.max(commit);
        self.expected.settle(commit);
        let settled = self.settled;
        self.take_while(|next| next.shards.is_empty() || next.commit <= settled)
    }

    /// Processes the next record of the log.
    pub fn push_record(&mut self, record: &RecordRef<'_>, payload: &[u8]) -> RecordOutcome {
        let commit = record.commit_ts;
        let shards: Vec<ShardId> = match record.kind {
            RecordKind::Abort => {
                self.expected.abort_from(commit);
                while self.waiting.back().is_some_and(|last| last.commit >= commit) {
                    self.waiting.pop_back();
                }
                return RecordOutcome::AbortMarker;
            }
            RecordKind::Part(shards) => {
                self.expected.record_part(commit, shards.iter());
                if commit > self.settled { shards.iter().collect() } else { Vec::new() }
            }
            RecordKind::Write => Vec::new(),
        };
        self.max_commit = self.max_commit.max(commit);
        if shards.is_empty() && self.waiting.is_empty() {
            self.last = self.last.max(commit);
            return RecordOutcome::Committed;
        }
        self.waiting.push_back(InDoubtRecord { commit, shards, payload: payload.to_vec() });
        RecordOutcome::InDoubt
    }

    /// Commits the in-doubt records before `abort_from` and discards the rest. Returns the
    /// committed records in order.
    #[must_use]
    pub fn resolve(&mut self, abort_from: AbortFrom) -> Vec<InDoubtRecord> {
        let committed = self.take_while(|next| abort_from.is_none_or(|first| next.commit < first));
        self.waiting.clear();
        committed
    }

    fn take_while(&mut self, known: impl Fn(&InDoubtRecord) -> bool) -> Vec<InDoubtRecord> {
        let count = self.waiting.iter().take_while(|next| known(next)).count();
        let taken: Vec<InDoubtRecord> = self.waiting.drain(..count).collect();
        self.last = taken.last().map_or(self.last, |newest| newest.commit.max(self.last));
        taken
    }

    /// Returns the state that must be resolved together with the other shards.
    pub fn unsettled(&self) -> UnsettledShard {
        let parts = self.waiting.iter().filter(|next| !next.shards.is_empty()).map(InDoubtRecord::part).collect();
        UnsettledShard { shard: self.shard, settled: self.settled, last: self.last(), parts }
    }

    /// The last commit in the log or the SSTables.
    pub fn last(&self) -> CommitTs {
        self.waiting.back().map_or(self.last, |newest| newest.commit.max(self.last))
    }

    pub fn settled_up_to(&self) -> CommitTs {
        self.settled
    }
}
