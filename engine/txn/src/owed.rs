//! Cross-checks the logs of a database: a committed cross-shard commit must have a part on each of
//! its shards.
//!
//! Guards: if a log has lost a durable tail, the other shards' parts of the lost commits reveal it.
//! No state that a crash can leave is reported.

use std::collections::BTreeMap;

use corering_base::ids::{CommitTs, ShardId};

/// For each shard, the commit that it must have reached according to the settled commits in one
/// shard's log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Owed {
    settled: CommitTs,
    /// Parts that the log has not declared settled yet.
    waiting: Vec<(CommitTs, Vec<ShardId>)>,
    by: BTreeMap<ShardId, CommitTs>,
}

/// A shard that lacks a commit which another shard knows it had.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Missing {
    pub shard: ShardId,
    pub reached: CommitTs,
    pub commit: CommitTs,
    /// The shard that has its own part of the commit.
    pub known_by: ShardId,
}

impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Missing { reached, commit, known_by, .. } = self;
        write!(
            f,
            "the log ends with commit {reached}, but the log of shard {} shows that commit {commit} was durable here",
            known_by.0
        )
    }
}

impl Owed {
    /// Records that all commits up to `commit` are settled.
    pub fn settle(&mut self, commit: CommitTs) {
        self.settled = self.settled.max(commit);
        let settled = self.settled;
        let waiting = std::mem::take(&mut self.waiting);
        let (happened, waiting): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|(at, _)| *at <= settled);
        self.waiting = waiting;
        happened.into_iter().for_each(|(commit, shards)| self.note(commit, shards));
    }

    /// Records the log's part of a commit on these shards.
    pub fn part(&mut self, commit: CommitTs, shards: impl Iterator<Item = ShardId>) {
        if commit <= self.settled {
            self.note(commit, shards);
        } else {
            self.waiting.push((commit, shards.collect()));
        }
    }

    /// Records that the commits logged so far are aborted, starting with `from`.
    pub fn void(&mut self, from: CommitTs) {
        self.waiting.retain(|(commit, _)| *commit < from);
    }

    fn note(&mut self, commit: CommitTs, shards: impl IntoIterator<Item = ShardId>) {
        for shard in shards {
            let by = self.by.entry(shard).or_default();
            *by = commit.max(*by);
        }
    }
}

/// Returns the first shard that lacks a commit. Each shard comes with its last commit, if that was
/// readable, and what its log expects of the others.
pub fn find_missing(shards: &[(Option<CommitTs>, &Owed)]) -> Option<Missing> {
    shards.iter().zip(0..).find_map(|((_, owed), known_by)| {
        owed.by.iter().find_map(|(shard, commit)| {
            let reached = shards.get(shard.index())?.0?;
            let known_by = ShardId(known_by);
            (reached < *commit).then_some(Missing { shard: *shard, reached, commit: *commit, known_by })
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(settled: u64, parts: &[(u64, &[u16])]) -> Owed {
        let mut owed = Owed::default();
        for (commit, shards) in parts {
            owed.part(CommitTs(*commit), shards.iter().map(|n| ShardId(*n)));
        }
        owed.settle(CommitTs(settled));
        owed
    }

    fn missing(shards: &[(u64, &Owed)]) -> Option<(u16, u64)> {
        let shards: Vec<_> = shards.iter().map(|(reached, owed)| (Some(CommitTs(*reached)), *owed)).collect();
        find_missing(&shards).map(|missing| (missing.shard.0, missing.commit.0))
    }

    #[test]
    fn a_shard_that_lost_its_part_of_what_happened_is_found() {
        let (first, second) = (parts(7, &[(5, &[0, 1]), (7, &[0, 1])]), parts(5, &[(5, &[0, 1])]));
        assert_eq!(missing(&[(7, &first), (5, &second)]), Some((1, 7)));
        assert_eq!(missing(&[(7, &first), (7, &second)]), None);
    }

    #[test]
    fn what_is_not_known_to_have_happened_is_not_owed() {
        let (first, second) = (parts(5, &[(5, &[0, 1]), (7, &[0, 1])]), parts(5, &[]));
        assert_eq!(missing(&[(7, &first), (5, &second)]), None);
    }

    #[test]
    fn what_was_declared_void_is_never_owed() {
        let mut first = parts(5, &[(5, &[0, 1]), (7, &[0, 1])]);
        first.void(CommitTs(6));
        first.settle(CommitTs(20));
        assert_eq!(missing(&[(20, &first), (5, &Owed::default())]), None);
    }

    #[test]
    fn of_a_shard_that_cannot_be_read_nothing_is_said() {
        let first = parts(7, &[(7, &[0, 1])]);
        assert_eq!(find_missing(&[(Some(CommitTs(7)), &first), (None, &Owed::default())]), None);
    }
}
