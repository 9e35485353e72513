//! Tracks the proposals that may not be flushed to a replica's tables yet. The Raft log retains
//! them, in memory and on disk.
//!
//! Guards: their size is bounded. A shard with few writes never fills its memtable, and would
//! otherwise block log compaction for all shards.

use std::collections::VecDeque;

use corering_base::ids::CommitTs;
use corering_base::options::Options;
use corering_raft::Index;
use corering_runtime::BLOCK;

use super::space::Space;

struct Cut {
    last: Index,
    through: CommitTs,
    bytes: u64,
}

pub struct Unsaved {
    /// Oldest first.
    cuts: VecDeque<Cut>,
    bytes: u64,
    bytes_max: u64,
    /// A second limit, derived from the free disk space.
    disk_max: u64,
    /// Shards were ordered to flush their commits up to this one.
    ordered: CommitTs,
}

impl Unsaved {
    /// `options` must already be fitted to the machine. The limit is chosen so that evenly loaded
    /// shards flush on their own before they are ordered to.
    pub fn new(options: &Options, shards: usize) -> Unsaved {
        let bytes_max = options.memtable_bytes.saturating_mul(shards as u64).max(2 * options.segment_bytes);
        Unsaved { cuts: VecDeque::new(), bytes: 0, bytes_max, disk_max: u64::MAX, ordered: CommitTs::ZERO }
    }

    pub fn len(&self) -> usize {
        self.cuts.len()
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adapts the limit to the free space, and returns what is then
    /// [overdue](UnflushedProposals::overdue). With `may_flush_all`, everything is overdue if space
    /// is low.
    pub fn fit(&mut self, space: Space, may_flush_all: bool) -> Option<CommitTs> {
        self.disk_max = space.unflushed_max();
        if may_flush_all && space.is_low() {
            self.ordered = self.cuts.back()?.through;
            return Some(self.ordered);
        }
        self.overdue()
    }

    /// Records a proposal of `len` bytes that ends with the entry `last`. It counts as whole
    /// blocks, which it may take on disk.
    pub fn push(&mut self, last: Index, through: CommitTs, len: usize) {
        let bytes = len.next_multiple_of(BLOCK) as u64;
        self.bytes += bytes;
        self.cuts.push_back(Cut { last, through, bytes });
    }

    pub fn is_large(&self) -> bool {
        self.bytes > self.bytes_max.min(self.disk_max)
    }

    /// Records that the tables have every commit up to `in_tables`. Returns the index up to which
    /// this replica no longer needs the Raft log.
    pub fn saved(&mut self, in_tables: CommitTs) -> Option<Index> {
        let mut last = None;
        while self.cuts.front().is_some_and(|cut| cut.through <= in_tables)
            && let Some(cut) = self.cuts.pop_front()
        {
            self.bytes -= cut.bytes;
            last = Some(cut.last);
        }
        last
    }

    /// The commit up to which shards must now flush their memtables, if any. Each order is returned
    /// once.
    pub fn overdue(&mut self) -> Option<CommitTs> {
        self.cuts.front().filter(|oldest| self.is_large() && oldest.through > self.ordered)?;
        self.ordered = self.cuts[self.cuts.len() / 2].through;
        Some(self.ordered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(cuts: &[(u64, u64)]) -> Unsaved {
        let options = Options { memtable_bytes: 3 * BLOCK as u64, segment_bytes: 0, ..Options::default() };
        let mut unsaved = Unsaved::new(&options, 1);
        cuts.iter().for_each(|(last, through)| unsaved.push(Index(*last), CommitTs(*through), 100));
        unsaved
    }

    #[test]
    fn entries_go_once_tables_have_the_whole_cut() {
        let mut unsaved = of(&[(3, 10), (4, 20), (9, 30)]);
        assert_eq!(unsaved.saved(CommitTs(9)), None);
        assert_eq!(unsaved.saved(CommitTs(20)), Some(Index(4)));
        assert_eq!(unsaved.saved(CommitTs(29)), None);
        assert_eq!(unsaved.saved(CommitTs::MAX), Some(Index(9)));
    }

    #[test]
    fn tables_are_ordered_once_for_the_older_half() {
        assert_eq!(of(&[(1, 10), (2, 20), (3, 30)]).overdue(), None);
        let mut unsaved = of(&[(1, 10), (2, 20), (3, 30), (4, 40)]);
        assert_eq!([unsaved.overdue(), unsaved.overdue()], [Some(CommitTs(30)), None]);
        unsaved.saved(CommitTs(30));
        (5..8).for_each(|last| unsaved.push(Index(last), CommitTs(10 * last), 100));
        assert_eq!(unsaved.overdue(), Some(CommitTs(60)));
    }
}
