//! Range tombstones during a scan. A window is a span of keys in which no tombstone starts or ends,
//! so the scan looks the tombstones up once per window instead of once per key.

use corering_base::ids::{CommitTs, Keyspace};
use corering_format::range_tombstone::RangeTombstone;

use super::merge::Direction;
use super::position::Position;
use super::range_tombstones::{Fragment, RangeTombstones};

/// The tombstones of one shard.
struct Part {
    tombstones: RangeTombstones,
    at: CommitTs,
    deleted_below: CommitTs,
}

#[derive(Default)]
pub(super) struct ScanWindow {
    parts: Vec<Part>,
    /// The uncommitted range deletes of the scan's transaction. They hide every version.
    own: RangeTombstones,
    /// The fragment at whose start the window ends. `None` if it has no end, or is not `is_valid`.
    edge: Option<Fragment>,
    is_valid: bool,
    /// The window is in one of the ranges of `own`.
    is_own: bool,
    /// Deleted keys that the scan has met in this window.
    pub deleted_keys: u32,
}

impl ScanWindow {
    /// Adds the next shard, which is read at `at`.
    pub fn push(&mut self, tombstones: &RangeTombstones, at: CommitTs) {
        self.parts.push(Part { tombstones: tombstones.clone(), at, deleted_below: CommitTs::ZERO });
    }

    pub fn set_own(&mut self, own: RangeTombstones) {
        self.own = own;
    }

    /// Forgets the window, after the scan has jumped.
    pub fn reset(&mut self) {
        (self.edge, self.is_valid) = (None, false);
    }

    /// Every key whose direction-mapped fence is below this is in the window.
    pub fn end_fence(&self, direction: Direction) -> u128 {
        match &self.edge {
            Some(edge) => direction.rising(edge.fence),
            None if self.is_valid => u128::MAX,
            None => 0,
        }
    }

    /// The key at which the next window starts, or in a reverse scan, this one.
    pub fn edge(&self) -> Option<(Keyspace, &[u8])> {
        self.edge.as_ref().map(|edge| (edge.keyspace, &*edge.key))
    }

    /// Whether a position that is not before the window is in it.
    pub fn contains(&self, position: &Position, direction: Direction) -> bool {
        let is_inside =
            |edge: &Fragment| edge.starts_by((position.fence, position.key())) == (direction == Direction::Reverse);
        self.is_valid && self.edge.as_ref().is_none_or(is_inside)
    }

    /// Moves to the window of a position.
    pub fn enter(&mut self, position: &Position, direction: Direction) {
        let key = (position.keyspace, position.key());
        let (own, mut nearest) = self.own.span(key, CommitTs::MAX, direction);
        for Part { tombstones, at, deleted_below } in &mut self.parts {
            let edge;
            (*deleted_below, edge) = tombstones.span(key, *at, direction);
            let is_nearer = |edge: &&Fragment| {
                nearest
                    .is_none_or(|known| edge.starts_by((known.fence, &known.key)) == (direction == Direction::Forward))
            };
            nearest = edge.filter(is_nearer).or(nearest);
        }
        self.is_own = own > CommitTs::ZERO;
        (self.edge, self.is_valid, self.deleted_keys) = (nearest.cloned(), true, 0);
    }

    /// Whether tombstones delete every version up to `newest` of the keys of `range` in a shard.
    pub fn deletes(&self, part: usize, range: &RangeTombstone, newest: CommitTs) -> bool {
        self.own.deletes(range, CommitTs::ZERO, CommitTs::MAX)
            || self.parts.get(part).is_some_and(|part| part.tombstones.deletes(range, newest, part.at))
    }

    /// The versions before this commit are deleted in the window.
    pub fn deleted_below(&self, part: usize) -> CommitTs {
        if self.is_own { CommitTs::MAX } else { self.parts.get(part).map_or(CommitTs::ZERO, |part| part.deleted_below) }
    }
}
