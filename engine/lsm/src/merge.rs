//! The k-way merge of cursors: selects the cursors that are at the next key.
//!
//! Guards: cursors at equal keys are selected together, newer sources first. An advanced cursor is
//! reinserted by comparing fences: linearly past a few cursors, and by binary search past many.

use std::cmp::Ordering;
use std::hint::select_unpredictable;

use super::place::Place;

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

    fn cmp(self, a: &Place, b: &Place) -> Ordering {
        match self {
            Direction::Forward => a.cmp_key(b),
            Direction::Reverse => b.cmp_key(a),
        }
    }
}

/// A cursor with a position in key order, or none once it is exhausted.
pub trait Placed {
    fn place(&self) -> Option<&Place>;
}

/// A cursor that is not exhausted.
#[derive(Clone, Copy)]
struct Head {
    /// The fence of its key, mapped so that it ascends in the merge's direction.
    rising: u128,
    cursor: usize,
}

impl Head {
    /// Selects `other` if `is_other`, else `self`, without a branch.
    #[inline]
    fn or_if(self, is_other: bool, other: Head) -> Head {
        Head {
            rising: select_unpredictable(is_other, other.rising, self.rising),
            cursor: select_unpredictable(is_other, other.cursor, self.cursor),
        }
    }
}

/// Number of heads compared linearly before reinsertion switches to binary search.
const NEAR: usize = 8;

/// Selects the next cursors of a k-way merge. The caller owns and advances the cursors.
pub struct Picker {
    direction: Direction,
    /// Ordered by key, then by source. The selected cursors, which the caller advances, are at the
    /// front.
    heads: Vec<Head>,
    /// The number of selected cursors, all at the same key.
    tied: usize,
}

impl Picker {
    /// The cursors must be positioned at their first keys.
    pub fn new<C: Placed>(direction: Direction, cursors: &[C]) -> Picker {
        let heads = (0..cursors.len()).map(|cursor| Head { rising: 0, cursor }).collect();
        let mut picker = Picker { direction, heads, tied: cursors.len() };
        picker.put_back(cursors);
        picker
    }

    /// Ends the merge: no more cursors are selected.
    pub fn end(&mut self) {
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
    pub fn alone(&self) -> Option<usize> {
        if self.tied == 1 { self.heads.first().map(|head| head.cursor) } else { None }
    }

    /// Fast path for forward merges, after the single selected cursor has advanced to `fence`.
    /// Selects the next cursor if no other has the same fence, and otherwise selects none.
    #[inline(always)]
    pub fn choose_alone<C: Placed>(&mut self, fence: u128, cursors: &[C]) -> Option<usize> {
        debug_assert_eq!((self.tied, self.direction), (1, Direction::Forward));
        self.put(0, Head { rising: fence, cursor: self.heads[0].cursor }, cursors);
        let first = self.heads[0];
        // An equality test would load 16 bytes that were just stored in two halves, which stalls
        // store forwarding.
        let is_alone = self.heads.get(1).is_none_or(|second| second.rising > first.rising);
        self.tied = usize::from(is_alone);
        is_alone.then_some(first.cursor)
    }

    /// Deselects the single selected cursor without advancing it, so that it is selected again.
    #[inline]
    pub fn choose_again(&mut self) {
        self.tied = 0;
    }

    /// Selects the next cursors after the previous selection has been advanced. Returns `None` when
    /// all are exhausted.
    #[inline]
    pub fn choose<'c, C: Placed>(&mut self, cursors: &'c [C]) -> Option<&'c Place> {
        self.put_back(cursors);
        let first = self.heads.first()?;
        let place = cursors[first.cursor].place()?;
        self.tied = match self.heads.get(1) {
            Some(second) if second.rising <= first.rising => self.count_tied(place, cursors),
            _ => 1,
        };
        Some(place)
    }

    /// Reinserts the selected cursors into the order.
    #[inline]
    pub fn put_back<C: Placed>(&mut self, cursors: &[C]) {
        // Start with the last, so that the heads after each one are already sorted.
        while self.tied > 0 {
            self.tied -= 1;
            let cursor = self.heads[self.tied].cursor;
            match cursors[cursor].place() {
                Some(place) => {
                    self.put(self.tied, Head { rising: self.direction.rising(place.fence), cursor }, cursors);
                }
                None => drop(self.heads.remove(self.tied)),
            }
        }
    }

    /// Overwrites the head at index `at`, and moves the new head back to its sorted position.
    #[inline]
    fn put<C: Placed>(&mut self, at: usize, head: Head, cursors: &[C]) {
        let heads = &mut self.heads[at..];
        match heads {
            [place, next, more @ ..] if next.rising != head.rising => {
                // Which of two shards has the next key is unpredictable, so avoid a branch.
                let is_behind = next.rising < head.rising;
                (*place, *next) = (head.or_if(is_behind, *next), next.or_if(is_behind, head));
                if more.first().is_some_and(|third| third.rising <= next.rising) {
                    self.put_behind(at + 1, self.heads[at + 1], cursors);
                }
            }
            [place] => *place = head,
            _ => self.put_behind(at, head, cursors),
        }
    }

    /// The general case of `sift`, past any number of heads.
    fn put_behind<C: Placed>(&mut self, at: usize, head: Head, cursors: &[C]) {
        let direction = self.direction;
        let is_before = |other: &Head| {
            other.rising < head.rising
                || (other.rising == head.rising && is_before_alike(direction, other.cursor, head.cursor, cursors))
        };
        let heads = &mut self.heads[at..];
        let mut before = 0;
        while let Some(next) = heads.get(before + 1).filter(|next| is_before(next)) {
            heads[before] = *next;
            before += 1;
            if before == NEAR {
                let more = heads[before + 1..].partition_point(is_before);
                heads.copy_within(before + 1..=before + more, before);
                before += more;
                break;
            }
        }
        heads[before] = head;
    }

    #[inline(never)]
    fn count_tied<C: Placed>(&self, first: &Place, cursors: &[C]) -> usize {
        let is_same = |head: &&Head| cursors[head.cursor].place().is_some_and(|place| place.is_same_key(first));
        1 + self.heads[1..].iter().take_while(is_same).count()
    }
}

/// Whether cursor `one` comes before `other`, given equal fences.
#[inline(never)]
fn is_before_alike<C: Placed>(direction: Direction, one: usize, other: usize, cursors: &[C]) -> bool {
    match (cursors[one].place(), cursors[other].place()) {
        (Some(a), Some(b)) => direction.cmp(a, b).then(one.cmp(&other)).is_lt(),
        (at, _) => at.is_some(),
    }
}
