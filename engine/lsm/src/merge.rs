//! Which of several cursors in key order come next.
//!
//! Guards: cursors at equal keys are named together, those of newer sources first. A cursor that was moved is compared by a number with the
//! few that it falls behind, and finds its place by halving where they are many.

use std::cmp::Ordering;
use std::hint::select_unpredictable;

use super::place::Place;

/// The way through the keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Forward,
    Reverse,
}

impl Direction {
    /// Numbers that rise on the way, from fences.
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

/// Has a place in key order, or none behind its last key.
pub trait Placed {
    fn place(&self) -> Option<&Place>;
}

/// A cursor that is not at its end.
#[derive(Clone, Copy)]
struct Head {
    /// Its key's fence, as it rises on the way.
    rising: u128,
    cursor: usize,
}

impl Head {
    /// This one, or the other if `is_other`, without a guess at which.
    #[inline]
    fn or_if(self, is_other: bool, other: Head) -> Head {
        Head {
            rising: select_unpredictable(is_other, other.rising, self.rising),
            cursor: select_unpredictable(is_other, other.cursor, self.cursor),
        }
    }
}

/// So many others are looked at one by one before a cursor finds its place by halving.
const NEAR: usize = 8;

/// Chooses among cursors, which their owner moves.
pub struct Picker {
    direction: Direction,
    /// By their keys and then as their sources come. Those chosen last, which their owner moves, stand at the front.
    heads: Vec<Head>,
    /// How many were chosen last: at the next key, together.
    tied: usize,
}

impl Picker {
    /// For cursors that are at the first keys of theirs.
    pub fn new<C: Placed>(direction: Direction, cursors: &[C]) -> Picker {
        let heads = (0..cursors.len()).map(|cursor| Head { rising: 0, cursor }).collect();
        let mut picker = Picker { direction, heads, tied: cursors.len() };
        picker.put_back(cursors);
        picker
    }

    /// None will be chosen any more.
    pub fn end(&mut self) {
        self.heads.clear();
        self.tied = 0;
    }

    /// What was chosen last.
    #[inline]
    pub fn tied(&self) -> impl ExactSizeIterator<Item = usize> {
        self.heads[..self.tied].iter().map(|head| head.cursor)
    }

    /// The cursor that was chosen last, if it was one alone.
    #[inline]
    pub fn alone(&self) -> Option<usize> {
        if self.tied == 1 { self.heads.first().map(|head| head.cursor) } else { None }
    }

    /// The cursor that was chosen last, alone, was moved to a key with this fence, on a way forward. Chooses the one that comes next, if no other has a key with
    /// the same fence; else none is chosen.
    #[inline(always)]
    pub fn choose_alone<C: Placed>(&mut self, fence: u128, cursors: &[C]) -> Option<usize> {
        debug_assert_eq!((self.tied, self.direction), (1, Direction::Forward));
        self.put(0, Head { rising: fence, cursor: self.heads[0].cursor }, cursors);
        let first = self.heads[0];
        // Asked for equality, the processor would read 16 bytes at once of what was just written in two parts, and wait.
        let is_alone = self.heads.get(1).is_none_or(|second| second.rising > first.rising);
        self.tied = usize::from(is_alone);
        is_alone.then_some(first.cursor)
    }

    /// The cursor that was chosen last, alone, stays where it is, and is chosen again.
    #[inline]
    pub fn choose_again(&mut self) {
        self.tied = 0;
    }

    /// Chooses the cursors that come next, after those chosen last were moved on. None: all are at their end.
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

    /// Those chosen last are among the others again.
    #[inline]
    pub fn put_back<C: Placed>(&mut self, cursors: &[C]) {
        // From the last one on, so that what is behind each is in order.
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

    /// Puts a head where it belongs: at this place, the content of which goes, or behind some of those that follow.
    #[inline]
    fn put<C: Placed>(&mut self, at: usize, head: Head, cursors: &[C]) {
        let heads = &mut self.heads[at..];
        match heads {
            [place, next, more @ ..] if next.rising != head.rising => {
                // Which of two shards has the next key cannot be guessed.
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

    /// As `put`, behind as many as there are.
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

/// Whether a cursor comes before another, at a key with the same fence.
#[inline(never)]
fn is_before_alike<C: Placed>(direction: Direction, one: usize, other: usize, cursors: &[C]) -> bool {
    match (cursors[one].place(), cursors[other].place()) {
        (Some(a), Some(b)) => direction.cmp(a, b).then(one.cmp(&other)).is_lt(),
        (at, _) => at.is_some(),
    }
}
