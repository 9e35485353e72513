//! The k-way merge of cursors: selects the cursors that are at the next key.
//!
//! Guards: cursors at equal keys are selected together, newer sources first. An advanced cursor is
//! reinserted by comparing fences: linearly past a few cursors, and by binary search past many.

use std::cmp::Ordering;
use std::hint::select_unpredictable;

use super::position::Position;

/// The direction of iteration over keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Forward,
    Reverse,
}

impl Direction {
    /// Maps a fence to a number that ascends in this direction.
    #[inline]
    pub fn rising(self, fence: u128) -> u128 {
        match self {
            Direction::Forward => fence,
            Direction::Reverse => !fence,
        }
    }

    #[must_use]
    pub fn opposite(self) -> Direction {
        match self {
            Direction::Forward => Direction::Reverse,
            Direction::Reverse => Direction::Forward,
        }
    }

    /// Compares two keys by their order in this direction.
    pub fn cmp_keys(self, a: &[u8], b: &[u8]) -> Ordering {
        match self {
            Direction::Forward => a.cmp(b),
            Direction::Reverse => b.cmp(a),
        }
    }

    fn cmp(self, a: &Position, b: &Position) -> Ordering {
        match self {
            Direction::Forward => a.cmp_key(b),
            Direction::Reverse => b.cmp_key(a),
        }
    }
}

/// A cursor with a position in key order, or none once it is exhausted.
pub trait Positioned {
    fn position(&self) -> Option<&Position>;
}

/// A cursor that is not exhausted.
#[derive(Clone, Copy)]
struct Head {
    /// The fence of its key, mapped so that it ascends in the merge's direction.
    sort_key: u128,
    cursor: usize,
}

impl Head {
    /// Selects `other` if `is_other`, else `self`, without a branch.
    #[inline]
    fn select(self, is_other: bool, other: Head) -> Head {
        Head {
            sort_key: select_unpredictable(is_other, other.sort_key, self.sort_key),
            cursor: select_unpredictable(is_other, other.cursor, self.cursor),
        }
    }
}

/// Number of heads compared linearly before reinsertion switches to binary search.
const LINEAR_SEARCH_MAX: usize = 8;

/// Selects the next cursors of a k-way merge. The caller owns and advances the cursors.
pub struct MergePicker {
    direction: Direction,
    /// Ordered by key, then by source. The selected cursors, which the caller advances, are at the
    /// front.
    heads: Vec<Head>,
    /// The number of selected cursors, all at the same key.
    tied: usize,
}

impl MergePicker {
    /// The cursors must be positioned at their first keys.
    pub fn new<C: Positioned>(direction: Direction, cursors: &[C]) -> MergePicker {
        let heads = (0..cursors.len()).map(|cursor| Head { sort_key: 0, cursor }).collect();
        let mut picker = MergePicker { direction, heads, tied: cursors.len() };
        picker.reinsert_selected(cursors);
        picker
    }

    /// Starts again, after the cursors were repositioned.
    pub fn restart<C: Positioned>(&mut self, direction: Direction, cursors: &[C]) {
        self.heads.clear();
        self.heads.extend((0..cursors.len()).map(|cursor| Head { sort_key: 0, cursor }));
        (self.direction, self.tied) = (direction, cursors.len());
        self.reinsert_selected(cursors);
    }

    /// The cursor at the first key, whether it is selected or not.
    pub fn front(&self) -> Option<usize> {
        self.heads.first().map(|head| head.cursor)
    }

    /// Ends the merge: no more cursors are selected.
    pub fn finish(&mut self) {
        self.heads.clear();
        self.tied = 0;
    }

    /// The selected cursors.
    #[inline]
    pub fn tied(&self) -> impl ExactSizeIterator<Item = usize> {
        self.heads[..self.tied].iter().map(|head| head.cursor)
    }

    /// The selected cursor, if there is exactly one.
    #[inline]
    pub fn single(&self) -> Option<usize> {
        if self.tied == 1 { self.heads.first().map(|head| head.cursor) } else { None }
    }

    /// Fast path after the single selected cursor has advanced to `fence`, which is mapped by
    /// [`Direction::rising`]. Selects the next cursor if no other has the same fence, and otherwise
    /// selects none.
    #[inline(always)]
    pub fn choose_single<C: Positioned>(&mut self, fence: u128, cursors: &[C]) -> Option<usize> {
        debug_assert_eq!(self.tied, 1);
        if let [only] = &mut self.heads[..] {
            only.sort_key = fence;
            return Some(only.cursor);
        }
        self.sift(0, Head { sort_key: fence, cursor: self.heads[0].cursor }, cursors);
        let first = self.heads[0];
        // An equality test would load 16 bytes that were just stored in two halves, which stalls
        // store forwarding.
        let is_single = self.heads.get(1).is_none_or(|second| second.sort_key > first.sort_key);
        self.tied = usize::from(is_single);
        is_single.then_some(first.cursor)
    }

    /// Deselects the selected cursors without advancing them, so that they are selected again.
    #[inline]
    pub fn choose_again(&mut self) {
        self.tied = 0;
    }

    /// Selects the next cursors after the previous selection has been advanced. Returns `None` when
    /// all are exhausted.
    #[inline]
    pub fn choose<'c, C: Positioned>(&mut self, cursors: &'c [C]) -> Option<&'c Position> {
        self.reinsert_selected(cursors);
        let first = self.heads.first()?;
        let position = cursors[first.cursor].position()?;
        self.tied = match self.heads.get(1) {
            Some(second) if second.sort_key <= first.sort_key => self.count_tied(position, cursors),
            _ => 1,
        };
        Some(position)
    }

    /// Reinserts the selected cursors into the order.
    #[inline]
    pub fn reinsert_selected<C: Positioned>(&mut self, cursors: &[C]) {
        // Start with the last, so that the heads after each one are already sorted.
        while self.tied > 0 {
            self.tied -= 1;
            let cursor = self.heads[self.tied].cursor;
            match cursors[cursor].position() {
                Some(position) => {
                    self.sift(self.tied, Head { sort_key: self.direction.rising(position.fence), cursor }, cursors);
                }
                None => drop(self.heads.remove(self.tied)),
            }
        }
    }

    /// Overwrites the head at index `at`, and moves the new head back to its sorted position.
    #[inline(always)]
    fn sift<C: Positioned>(&mut self, at: usize, head: Head, cursors: &[C]) {
        let heads = &mut self.heads[at..];
        match heads {
            [slot, next, more @ ..] if next.sort_key != head.sort_key => {
                // Which of two shards has the next key is unpredictable, so avoid a branch.
                let is_after = next.sort_key < head.sort_key;
                (*slot, *next) = (head.select(is_after, *next), next.select(is_after, head));
                if more.first().is_some_and(|third| third.sort_key <= next.sort_key) {
                    self.sift_far(at + 1, self.heads[at + 1], cursors);
                }
            }
            [slot] => *slot = head,
            _ => self.sift_far(at, head, cursors),
        }
    }

    /// The general case of `sift`, past any number of heads.
    fn sift_far<C: Positioned>(&mut self, at: usize, head: Head, cursors: &[C]) {
        let direction = self.direction;
        let is_before = |other: &Head| {
            other.sort_key < head.sort_key
                || (other.sort_key == head.sort_key
                    && is_before_with_equal_fence(direction, other.cursor, head.cursor, cursors))
        };
        let heads = &mut self.heads[at..];
        let mut before = 0;
        while let Some(next) = heads.get(before + 1).filter(|next| is_before(next)) {
            heads[before] = *next;
            before += 1;
            if before == LINEAR_SEARCH_MAX {
                let more = heads[before + 1..].partition_point(is_before);
                heads.copy_within(before + 1..=before + more, before);
                before += more;
                break;
            }
        }
        heads[before] = head;
    }

    #[inline(never)]
    fn count_tied<C: Positioned>(&self, first: &Position, cursors: &[C]) -> usize {
        let is_same =
            |head: &&Head| cursors[head.cursor].position().is_some_and(|position| position.is_same_key(first));
        1 + self.heads[1..].iter().take_while(is_same).count()
    }
}

/// Whether cursor `one` comes before `other`, given equal fences.
#[inline(never)]
fn is_before_with_equal_fence<C: Positioned>(direction: Direction, one: usize, other: usize, cursors: &[C]) -> bool {
    match (cursors[one].position(), cursors[other].position()) {
        (Some(a), Some(b)) => direction.cmp(a, b).then(one.cmp(&other)).is_lt(),
        (at, _) => at.is_some(),
    }
}
