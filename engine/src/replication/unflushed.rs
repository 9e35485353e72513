//! Tracks the proposals that may not be flushed to a replica's tables yet. The Raft log retains
//! them, in memory and on disk.
//!
//! Guards: their size is bounded. A shard with few writes never fills its memtable, and would
//! otherwise block log compaction for all shards.

use std::collections::VecDeque;

use corering_base::ids::CommitTs;
use corering_base::options::Options;
use corering_raft::LogIndex;
use corering_runtime::BLOCK;

use super::space::SpaceBudget;

struct UnflushedProposal {
    last: LogIndex,
    through: CommitTs,
    bytes: u64,
}

pub struct UnflushedProposals {
    /// Oldest first.
    proposals: VecDeque<UnflushedProposal>,
    bytes: u64,
    bytes_max: u64,
    /// A second limit, derived from the free disk space.
    disk_max: u64,
    /// Shards were ordered to flush their commits up to this one.
    flush_ordered: CommitTs,
}

impl UnflushedProposals {
    /// `options` must already be fitted to the machine. The limit is chosen so that evenly loaded
    /// shards flush on their own before they are ordered to.
    pub fn new(options: &Options, shards: usize) -> UnflushedProposals {
        let bytes_max = options.memtable_bytes.saturating_mul(shards as u64).max(2 * options.segment_bytes);
        UnflushedProposals {
            proposals: VecDeque::new(),
            bytes: 0,
            bytes_max,
            disk_max: u64::MAX,
            flush_ordered: CommitTs::ZERO,
        }
    }

    pub fn len(&self) -> usize {
        self.proposals.len()
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adapts the limit to the free space, and returns what is then
    /// [overdue](UnflushedProposals::overdue). With `may_flush_all`, everything is overdue if space
    /// is low.
    pub fn fit_to_space(&mut self, space: SpaceBudget, may_flush_all: bool) -> Option<CommitTs> {
        self.disk_max = space.unflushed_max();
        if may_flush_all && space.is_low() {
            self.flush_ordered = self.proposals.back()?.through;
            return Some(self.flush_ordered);
        }
        self.overdue()
    }

    /// Records a proposal of `len` bytes that ends with the entry `last`. It counts as whole
    /// blocks, which it may take on disk.
    pub fn push(&mut self, last: LogIndex, through: CommitTs, len: usize) {
        let bytes = len.next_multiple_of(BLOCK) as u64;
        self.bytes += bytes;
        self.proposals.push_back(UnflushedProposal { last, through, bytes });
    }

    pub fn exceeds_limit(&self) -> bool {
        self.bytes > self.bytes_max.min(self.disk_max)
    }

    /// Whether a flush that was ordered is not known to have finished.
    pub fn awaits_flush(&self) -> bool {
        self.proposals.front().is_some_and(|oldest| oldest.through <= self.flush_ordered)
    }

    /// Records that the tables have every commit up to `in_tables`. Returns the index up to which
    /// this replica no longer needs the Raft log.
    pub fn mark_flushed(&mut self, in_tables: CommitTs) -> Option<LogIndex> {
        let mut last = None;
        while self.proposals.front().is_some_and(|proposal| proposal.through <= in_tables)
            && let Some(proposal) = self.proposals.pop_front()
        {
            self.bytes -= proposal.bytes;
            last = Some(proposal.last);
        }
        last
    }

    /// The commit up to which shards must now flush their memtables, if any. Each order is returned
    /// once.
    pub fn overdue(&mut self) -> Option<CommitTs> {
        self.proposals.front().filter(|oldest| self.exceeds_limit() && oldest.through > self.flush_ordered)?;
        self.flush_ordered = self.proposals[self.proposals.len() / 2].through;
        Some(self.flush_ordered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unflushed_of(proposals: &[(u64, u64)]) -> UnflushedProposals {
        let options = Options { memtable_bytes: 3 * BLOCK as u64, segment_bytes: 0, ..Options::default() };
        let mut unflushed = UnflushedProposals::new(&options, 1);
        proposals.iter().for_each(|(last, through)| unflushed.push(LogIndex(*last), CommitTs(*through), 100));
        unflushed
    }

    #[test]
    fn entries_are_released_once_the_whole_proposal_is_flushed() {
        let mut unflushed = unflushed_of(&[(3, 10), (4, 20), (9, 30)]);
        assert_eq!(unflushed.mark_flushed(CommitTs(9)), None);
        assert_eq!(unflushed.mark_flushed(CommitTs(20)), Some(LogIndex(4)));
        assert_eq!(unflushed.mark_flushed(CommitTs(29)), None);
        assert_eq!(unflushed.mark_flushed(CommitTs::MAX), Some(LogIndex(9)));
    }

    #[test]
    fn a_flush_is_ordered_once_for_the_older_half() {
        assert_eq!(unflushed_of(&[(1, 10), (2, 20), (3, 30)]).overdue(), None);
        let mut unflushed = unflushed_of(&[(1, 10), (2, 20), (3, 30), (4, 40)]);
        assert_eq!([unflushed.overdue(), unflushed.overdue()], [Some(CommitTs(30)), None]);
        unflushed.mark_flushed(CommitTs(30));
        (5..8).for_each(|last| unflushed.push(LogIndex(last), CommitTs(10 * last), 100));
        assert_eq!(unflushed.overdue(), Some(CommitTs(60)));
    }
}
