//! An input of a union, intersection or difference: a sorted set, or a plain set whose members all
//! have a score of 1.
//!
//! Guards: the cost of looking up members is proportional to their number, however large the input
//! is.

use corering_engine::{Direction, Error, Tree};
use corering_exec::errors::CommandError;
use corering_exec::found::{Found, SET, SORTED_SET, Type};

use super::sorted_sets::Scored;

/// One point lookup costs about as much as scanning this many members.
const WALKED: u64 = 32;

pub struct Operand<'a> {
    found: Found<'a>,
    of: Type,
    pub len: u64,
}

fn score_of(value: &[u8]) -> f64 {
    value.try_into().map_or(1.0, f64::from_le_bytes)
}

impl<'a> Operand<'a> {
    pub fn of(found: Found<'a>) -> Result<Operand<'a>, CommandError> {
        let of = if found.is_another(SORTED_SET) { SET } else { SORTED_SET };
        let len = found.with(of, |collection| Ok(collection.tree(0)?.len()))?;
        Ok(Operand { found, of, len })
    }

    fn with<T>(&self, f: impl FnOnce(Tree<'_>) -> Result<T, Error>) -> Result<T, CommandError> {
        self.found.with(self.of, |collection| Ok(f(collection.tree(0)?)?))
    }

    /// Returns all members with their scores, ordered by member.
    pub fn members(&self) -> Result<Scored, CommandError> {
        let mut all = Scored::new();
        self.with(|tree| {
            tree.walk(0..self.len, Direction::Forward, |member, score| {
                all.push((member.to_vec(), score_of(score)));
                true
            })
        })?;
        Ok(all)
    }

    /// Keeps the `members` for which `keeps` returns true, given their score and their score in
    /// this input. `members` must be ordered by member.
    pub fn retain(
        &self,
        members: &mut Scored,
        mut keeps: impl FnMut(&mut f64, Option<f64>) -> bool,
    ) -> Result<(), CommandError> {
        let mut scores = self.with(|tree| scores_in(tree, members))?.into_iter();
        members.retain_mut(|(_, score)| keeps(score, scores.next().flatten()));
        Ok(())
    }
}

/// Returns the score of each member in `tree`. Trailing members that have no score may be omitted.
fn scores_in(tree: Tree<'_>, members: &Scored) -> Result<Vec<Option<f64>>, Error> {
    if members.len() as u64 * WALKED < tree.len() {
        return members.iter().map(|(member, _)| Ok(tree.get(member)?.map(score_of))).collect();
    }
    let mut scores = Vec::with_capacity(members.len());
    tree.walk(0..tree.len(), Direction::Forward, |here, score| {
        while let Some((member, _)) = members.get(scores.len()).filter(|(member, _)| member[..] <= *here) {
            scores.push((member == here).then(|| score_of(score)));
        }
        scores.len() < members.len()
    })?;
    Ok(scores)
}
