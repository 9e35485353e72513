//! An input of a union, intersection or difference: a sorted set, or a plain set whose members all
//! have a score of 1.
//!
//! Guards: the cost of looking up members is proportional to their number, however large the input
//! is.

use corering_engine::{Direction, Error, Scratch, Tree};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::{CollectionType, KeyView, SET, SORTED_SET};

use super::sorted_sets::ScoredMembers;

/// One point lookup costs about as much as scanning this many members.
const LOOKUP_COST: u64 = 32;
/// The memory of one chunk of members.
const CHUNK_BYTES: usize = 4 << 20;

pub struct Operand<'a> {
    found: KeyView<'a>,
    value_type: CollectionType,
    pub len: u64,
}

fn score_of(value: &[u8]) -> f64 {
    value.try_into().map_or(1.0, f64::from_le_bytes)
}

impl<'a> Operand<'a> {
    pub fn new(found: KeyView<'a>) -> Result<Operand<'a>, CommandError> {
        let value_type = if found.has_other_type(SORTED_SET) { SET } else { SORTED_SET };
        let len = found.with_collection(value_type, |collection| Ok(collection.tree(0)?.len()))?;
        Ok(Operand { found, value_type, len })
    }

    fn with_tree<T>(&self, f: impl FnOnce(Tree<'_>) -> Result<T, Error>) -> Result<T, CommandError> {
        self.found.with_collection(self.value_type, |collection| Ok(f(collection.tree(0)?)?))
    }

    /// Returns all members with their scores, ordered by member.
    pub fn members(&self) -> Result<ScoredMembers, CommandError> {
        self.members_from(0, usize::MAX)
    }

    /// Passes the members to `f` in order, a few megabytes at a time, until it returns false.
    pub fn for_each_chunk(&self, mut f: impl FnMut(ScoredMembers) -> Result<bool, CommandError>) -> CommandResult {
        let mut rank = 0;
        while rank < self.len {
            let chunk = self.members_from(rank, CHUNK_BYTES)?;
            rank += chunk.len().max(1) as u64;
            if !f(chunk)? {
                break;
            }
        }
        Ok(())
    }

    fn members_from(&self, rank: u64, bytes_max: usize) -> Result<ScoredMembers, CommandError> {
        let (mut members, mut bytes) = (ScoredMembers::new(), 0);
        self.with_tree(|tree| {
            tree.walk(rank..self.len, Direction::Forward, |member, score| {
                members.push((member.to_vec(), score_of(score)));
                bytes += member.len() + size_of::<(Vec<u8>, f64)>();
                bytes < bytes_max
            })
        })?;
        Ok(members)
    }

    /// Keeps the `members` for which `keeps` returns true, given their score and their score in
    /// this input. `members` must be ordered by member.
    pub fn retain(
        &self,
        members: &mut ScoredMembers,
        mut keeps: impl FnMut(&mut f64, Option<f64>) -> bool,
    ) -> Result<(), CommandError> {
        let mut scores = self.with_tree(|tree| scores_in(tree, members))?.into_iter();
        members.retain_mut(|(_, score)| keeps(score, scores.next().flatten()));
        Ok(())
    }
}

/// Returns the score of each member in `tree`. Trailing members that have no score may be omitted.
fn scores_in(tree: Tree<'_>, members: &ScoredMembers) -> Result<Vec<Option<f64>>, Error> {
    let Some(((first, _), (last, _))) = members.first().zip(members.last()) else { return Ok(Vec::new()) };
    let ranks = tree.rank(first)?.0..tree.rank(last)?.0 + 1;
    if members.len() as u64 * LOOKUP_COST < ranks.end - ranks.start {
        return members.iter().map(|(member, _)| Ok(tree.get_in(member, &Scratch::default())?.map(score_of))).collect();
    }
    let mut scores = Vec::with_capacity(members.len());
    tree.walk(ranks, Direction::Forward, |current, score| {
        while let Some((member, _)) = members.get(scores.len()).filter(|(member, _)| member[..] <= *current) {
            scores.push((member == current).then(|| score_of(score)));
        }
        scores.len() < members.len()
    })?;
    Ok(scores)
}
