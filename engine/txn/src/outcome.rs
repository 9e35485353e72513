//! Resolves the outcome of in-doubt cross-shard commits after a crash, by the rule in
//! docs/internals/commits.md.
//!
//! Guards: a commit survives on all its shards or on none. Each shard keeps a prefix of its commit
//! order. Every commit that was visible before the crash survives.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use corering_base::ids::{CommitTs, ShardId};

use super::expected::{ExpectedCommits, MissingCommit, find_missing};

/// One shard's part of a cross-shard commit, as found in its log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommitPart {
    pub commit: CommitTs,
    /// All participants, each of which must have a part.
    pub shards: Vec<ShardId>,
}

/// The state of one shard whose log tail it cannot resolve alone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnsettledShard {
    pub shard: ShardId,
    /// All commits of this shard up to here are known to be committed. Their parts may have been
    /// trimmed from the log.
    pub settled: CommitTs,
    /// The last commit in its log or SSTables, whatever its outcome.
    pub last: CommitTs,
    /// The parts after `settled`, in log order.
    pub parts: Vec<CommitPart>,
}

/// The outcome for one shard's log tail: all records from this commit on are aborted. `None` keeps
/// them all.
pub type AbortFrom = Option<CommitTs>;

/// An inconsistency between the logs that a crash cannot explain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogInconsistency {
    /// A log names a shard that does not exist, or disagrees with another log about a commit's
    /// participants.
    ParticipantsDiffer { shard: ShardId, commit: CommitTs },
    /// A shard has lost data, which would abort a commit that another shard knows to be committed.
    Missing(MissingCommit),
}

impl LogInconsistency {
    /// The shard whose log is at fault.
    pub fn shard(&self) -> ShardId {
        match self {
            LogInconsistency::ParticipantsDiffer { shard, .. }
            | LogInconsistency::Missing(MissingCommit { shard, .. }) => *shard,
        }
    }
}

impl fmt::Display for LogInconsistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LogInconsistency::ParticipantsDiffer { commit, .. } => {
                write!(f, "the log disagrees with the other shards' logs about the participants of commit {commit}")
            }
            LogInconsistency::Missing(missing) => missing.fmt(f),
        }
    }
}

/// Counts of the in-doubt cross-shard commits that recovery resolved.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Decided {
    /// Committed, because all their parts were present.
    pub stood: u64,
    /// Aborted, because they lacked a part or followed a commit that did.
    pub fell: u64,
}

impl Decided {
    pub fn of(shards: &[UnsettledShard], verdicts: &[AbortFrom]) -> Decided {
        let (mut stood, mut fell) = (BTreeSet::new(), BTreeSet::new());
        for (shard, abort_from) in shards.iter().zip(verdicts) {
            for part in &shard.parts {
                let is_aborted = abort_from.is_some_and(|first| part.commit >= first);
                if is_aborted { &mut fell } else { &mut stood }.insert(part.commit);
            }
        }
        Decided { stood: stood.len() as u64, fell: fell.len() as u64 }
    }
}

/// Like [`resolve`], but first checks that each shard has the commits that the others know it had.
/// The arguments give each shard's last commit, what its log expects of the others, and its log
/// tail, as far as they could be read.
pub fn check_and_resolve(
    expected: &[(Option<CommitTs>, &ExpectedCommits)],
    unsettled: Option<&[UnsettledShard]>,
) -> Result<Vec<AbortFrom>, LogInconsistency> {
    match find_missing(expected) {
        Some(missing) => Err(LogInconsistency::Missing(missing)),
        None => unsettled.map_or(Ok(Vec::new()), resolve),
    }
}

/// Decides the outcome of all log tails.
///
/// A part survives if each participant has a surviving part of that commit, or had settled it. An
/// aborted part aborts everything after it on its shard, which may cascade to other shards. The
/// loop terminates because each round aborts more. After a crash without data loss no settled
/// commit is aborted, because everything before it was durable on all shards.
pub fn resolve(shards: &[UnsettledShard]) -> Result<Vec<AbortFrom>, LogInconsistency> {
    let found: Vec<BTreeMap<CommitTs, &CommitPart>> =
        shards.iter().map(|shard| shard.parts.iter().map(|part| (part.commit, part)).collect()).collect();
    for shard in shards {
        for part in &shard.parts {
            let agrees = |other: &ShardId| {
                let parts = found.get(other.index())?;
                parts.get(&part.commit).is_none_or(|other| other.shards == part.shards).then_some(())
            };
            if !part.shards.contains(&shard.shard) || part.shards.iter().any(|other| agrees(other).is_none()) {
                return Err(LogInconsistency::ParticipantsDiffer { shard: shard.shard, commit: part.commit });
            }
        }
    }
    let mut aborted_from: Vec<Option<CommitTs>> = vec![None; shards.len()];
    loop {
        let mut changed = false;
        for (at, shard) in shards.iter().enumerate() {
            let survives = |aborted_from: &[Option<CommitTs>], commit: CommitTs, on: &ShardId| {
                let i = on.index();
                commit <= shards[i].settled
                    || (found[i].contains_key(&commit) && aborted_from[i].is_none_or(|first| commit < first))
            };
            let first = shard
                .parts
                .iter()
                .take_while(|part| aborted_from[at].is_none_or(|first| part.commit < first))
                .find(|part| !part.shards.iter().all(|on| survives(&aborted_from, part.commit, on)));
            if let Some(part) = first {
                aborted_from[at] = Some(part.commit);
                changed = true;
            }
        }
        if !changed {
            return match find_lost_commit(shards, &found, &aborted_from) {
                Some(missing) => Err(LogInconsistency::Missing(missing)),
                None => Ok(aborted_from),
            };
        }
    }
}

/// Returns the lost data if an aborted commit is one that some shard had settled.
fn find_lost_commit(
    shards: &[UnsettledShard],
    found: &[BTreeMap<CommitTs, &CommitPart>],
    aborted_from: &[Option<CommitTs>],
) -> Option<MissingCommit> {
    let is_aborted = |at: usize, commit: CommitTs| aborted_from[at].is_some_and(|first| first <= commit);
    let known = shards.iter().enumerate().find_map(|(at, shard)| {
        let mut aborted_parts = shard.parts.iter().skip_while(|part| !is_aborted(at, part.commit));
        aborted_parts.find_map(|part| {
            let known_by = part.shards.iter().find(|on| part.commit <= shards[on.index()].settled)?;
            Some((at, *known_by))
        })
    });
    let (mut at, known_by) = known?;
    // The first aborted commit on a shard lacks a part, or depends on an earlier abort on another
    // shard.
    loop {
        let commit = aborted_from[at].expect("this shard has an aborted commit");
        let others = || found[at][&commit].shards.iter().map(|on| on.index());
        let lacks = |on: &usize| !found[*on].contains_key(&commit) && commit > shards[*on].settled;
        let aborted_earlier = |on: &usize| is_aborted(*on, CommitTs(commit.0 - 1));
        if let Some(on) = others().find(|on| lacks(on) && !aborted_earlier(on)) {
            let UnsettledShard { shard, last, .. } = shards[on];
            return Some(MissingCommit { shard, reached: last, commit, known_by });
        }
        at = others().find(aborted_earlier).expect("otherwise the commit would survive");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(n: u16, settled: u64, parts: &[(u64, &[u16])]) -> UnsettledShard {
        let part = |(commit, shards): &(u64, &[u16])| CommitPart {
            commit: CommitTs(*commit),
            shards: shards.iter().map(|n| ShardId(*n)).collect(),
        };
        let last = parts.last().map_or(settled, |(commit, _)| *commit).max(settled);
        UnsettledShard {
            shard: ShardId(n),
            settled: CommitTs(settled),
            last: CommitTs(last),
            parts: parts.iter().map(part).collect(),
        }
    }

    fn decided(shards: &[UnsettledShard]) -> Vec<Option<u64>> {
        resolve(shards).unwrap().into_iter().map(|abort_from| abort_from.map(|commit| commit.0)).collect()
    }

    #[test]
    fn a_commit_with_all_its_parts_survives() {
        assert_eq!(decided(&[shard(0, 0, &[(5, &[0, 1])]), shard(1, 0, &[(5, &[0, 1])])]), [None, None]);
    }

    #[test]
    fn a_part_that_another_shard_settled_and_trimmed_survives() {
        assert_eq!(decided(&[shard(0, 0, &[(5, &[0, 1])]), shard(1, 5, &[])]), [None, None]);
        assert_eq!(decided(&[shard(0, 0, &[(5, &[0, 1])]), shard(1, 4, &[])]), [Some(5), None]);
    }

    #[test]
    fn an_abort_cascades_to_later_commits_on_all_shards() {
        // 5 lacks a part on shard 1. That aborts 7 on shard 0, hence on shard 2, and then 9.
        let shards = [
            shard(0, 0, &[(4, &[0, 2]), (5, &[0, 1]), (7, &[0, 2])]),
            shard(1, 0, &[(9, &[1, 2])]),
            shard(2, 0, &[(4, &[0, 2]), (7, &[0, 2]), (9, &[1, 2])]),
        ];
        assert_eq!(decided(&shards), [Some(5), Some(9), Some(7)]);
        let counted = Decided::of(&shards, &resolve(&shards).unwrap());
        assert_eq!(counted, Decided { stood: 1, fell: 3 });
    }

    /// Returns the shard that lost data, the first commit that this aborts, and the shard that had
    /// settled an aborted commit.
    fn missing(shards: &[UnsettledShard]) -> Option<(u16, u64, u16)> {
        match resolve(shards) {
            Err(LogInconsistency::Missing(MissingCommit { shard, commit, known_by, .. })) => {
                Some((shard.0, commit.0, known_by.0))
            }
            Err(differs) => panic!("{differs}"),
            Ok(_) => None,
        }
    }

    #[test]
    fn a_commit_that_another_shard_settled_is_never_aborted() {
        // 5 lacks a part on shard 1. That would abort 7 on shard 0, which shard 2 had settled.
        let parts: [(u64, &[u16]); 2] = [(5, &[0, 1]), (7, &[0, 2])];
        let lost = |settled| [shard(0, 0, &parts), shard(1, 0, &[]), shard(2, settled, &[])];
        assert_eq!(missing(&lost(7)), Some((1, 5, 2)));
        assert_eq!(missing(&lost(6)), None);
    }

    #[test]
    fn the_error_names_the_root_of_the_cascade() {
        // 3 lacks a part on shard 3. That would abort 5 on shard 1, 7 on shard 0, and 8, which
        // shard 4 had settled.
        let shards = [
            shard(0, 0, &[(5, &[0, 1]), (7, &[0, 2]), (8, &[0, 4])]),
            shard(1, 0, &[(3, &[1, 3]), (5, &[0, 1])]),
            shard(2, 0, &[(7, &[0, 2])]),
            shard(3, 2, &[]),
            shard(4, 9, &[]),
        ];
        assert_eq!(missing(&shards), Some((3, 3, 4)));
    }

    #[test]
    fn logs_that_contradict_each_other_are_refused() {
        let refused = |shards: &[UnsettledShard]| match resolve(shards).unwrap_err() {
            LogInconsistency::ParticipantsDiffer { commit, .. } => commit.0,
            LogInconsistency::Missing(missing) => panic!("{missing}"),
        };
        assert_eq!(refused(&[shard(0, 0, &[(5, &[0, 9])]), shard(1, 0, &[])]), 5);
        assert_eq!(refused(&[shard(0, 0, &[(5, &[1, 2])]), shard(1, 0, &[]), shard(2, 0, &[])]), 5);
        let differ = [shard(0, 0, &[(6, &[0, 1])]), shard(1, 0, &[(6, &[0, 1, 2])]), shard(2, 0, &[])];
        assert_eq!(refused(&differ), 6);
    }
}
