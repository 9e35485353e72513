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
pub struct ExpectedCommits {
    settled: CommitTs,
    /// Parts that the log has not declared settled yet.
    unsettled: Vec<(CommitTs, Vec<ShardId>)>,
    by_shard: BTreeMap<ShardId, CommitTs>,
}

/// A shard that lacks a commit which another shard knows it had.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissingCommit {
    pub shard: ShardId,
    pub reached: CommitTs,
    pub commit: CommitTs,
    /// The shard that has its own part of the commit.
    pub known_by: ShardId,
}

impl std::fmt::Display for MissingCommit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let MissingCommit { reached, commit, known_by, .. } = self;
        write!(
            f,
            "the log ends with commit {reached}, but the log of shard {} shows that commit {commit} was durable here",
            known_by.0
        )
    }
}

impl ExpectedCommits {
    /// Records that all commits up to `commit` are settled.
    pub fn settle(&mut self, commit: CommitTs) {
        self.settled = self.settled.max(commit);
        let settled = self.settled;
        let waiting = std::mem::take(&mut self.unsettled);
        let (committed, waiting): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|(at, _)| *at <= settled);
        self.unsettled = waiting;
        committed.into_iter().for_each(|(commit, shards)| self.expect_commit(commit, shards));
    }

    /// Records the log's part of a commit on these shards.
    pub fn record_part(&mut self, commit: CommitTs, shards: impl Iterator<Item = ShardId>) {
        if commit <= self.settled {
            self.expect_commit(commit, shards);
        } else {
            self.unsettled.push((commit, shards.collect()));
        }
    }

    /// Records that the commits logged so far are aborted, starting with `from`.
    pub fn abort_from(&mut self, from: CommitTs) {
        self.unsettled.retain(|(commit, _)| *commit < from);
    }

    fn expect_commit(&mut self, commit: CommitTs, shards: impl IntoIterator<Item = ShardId>) {
        for shard in shards {
            let by = self.by_shard.entry(shard).or_default();
            *by = commit.max(*by);
        }
    }
}

/// Returns the first shard that lacks a commit. Each shard comes with its last commit, if that was
/// readable, and what its log expects of the others.
pub fn find_missing(shards: &[(Option<CommitTs>, &ExpectedCommits)]) -> Option<MissingCommit> {
    shards.iter().zip(0..).find_map(|((_, expected), known_by)| {
        expected.by_shard.iter().find_map(|(shard, commit)| {
            let reached = shards.get(shard.index())?.0?;
            let known_by = ShardId(known_by);
            (reached < *commit).then_some(MissingCommit { shard: *shard, reached, commit: *commit, known_by })
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(settled: u64, parts: &[(u64, &[u16])]) -> ExpectedCommits {
        let mut expected = ExpectedCommits::default();
        for (commit, shards) in parts {
            expected.record_part(CommitTs(*commit), shards.iter().map(|n| ShardId(*n)));
        }
        expected.settle(CommitTs(settled));
        expected
    }

    fn missing(shards: &[(u64, &ExpectedCommits)]) -> Option<(u16, u64)> {
        let shards: Vec<_> = shards.iter().map(|(reached, expected)| (Some(CommitTs(*reached)), *expected)).collect();
        find_missing(&shards).map(|missing| (missing.shard.0, missing.commit.0))
    }

    #[test]
    fn a_lost_part_of_a_settled_commit_is_detected() {
        let (first, second) = (parts(7, &[(5, &[0, 1]), (7, &[0, 1])]), parts(5, &[(5, &[0, 1])]));
        assert_eq!(missing(&[(7, &first), (5, &second)]), Some((1, 7)));
        assert_eq!(missing(&[(7, &first), (7, &second)]), None);
    }

    #[test]
    fn unsettled_commits_are_not_expected() {
        let (first, second) = (parts(5, &[(5, &[0, 1]), (7, &[0, 1])]), parts(5, &[]));
        assert_eq!(missing(&[(7, &first), (5, &second)]), None);
    }

    #[test]
    fn aborted_commits_are_never_expected() {
        let mut first = parts(5, &[(5, &[0, 1]), (7, &[0, 1])]);
        first.abort_from(CommitTs(6));
        first.settle(CommitTs(20));
        assert_eq!(missing(&[(20, &first), (5, &ExpectedCommits::default())]), None);
    }

    #[test]
    fn an_unreadable_shard_is_not_reported() {
        let first = parts(7, &[(7, &[0, 1])]);
        assert_eq!(find_missing(&[(Some(CommitTs(7)), &first), (None, &ExpectedCommits::default())]), None);
    }
}
