//! The moment by which expiries are judged.
//!
//! Guards: a key that had expired stays gone when the wall clock is set back. What was written before that is judged by the latest time that the
//! clock had shown as well, what is written later by the clock alone: so a clock that was ahead for a while has no effect on keys that
//! come after it.

use crate::ids::{CommitTs, Expiry};

/// The clock was set back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SetBack {
    /// Commits up to this one were made before.
    pub up_to: CommitTs,
    /// The latest time that the clock had shown, in milliseconds since 1970.
    pub latest_ms: u64,
}

/// So many set-backs are remembered while the clock has not come back to where it was before any of them.
pub const SET_BACKS_MAX: usize = 8;

/// The last times that the clock was set back, as far as they matter; the newest first. Zeros stand for none.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SetBacks([SetBack; SET_BACKS_MAX]);

impl Default for SetBacks {
    fn default() -> SetBacks {
        SetBacks::NONE
    }
}

/// Of the first [`SET_BACKS_MAX`].
impl FromIterator<SetBack> for SetBacks {
    fn from_iter<I: IntoIterator<Item = SetBack>>(backs: I) -> SetBacks {
        let mut all = SetBacks::NONE;
        all.0.iter_mut().zip(backs.into_iter().filter(|back| back.latest_ms != 0)).for_each(|(at, back)| *at = back);
        all
    }
}

impl SetBacks {
    pub const NONE: SetBacks = SetBacks([SetBack { up_to: CommitTs::ZERO, latest_ms: 0 }; SET_BACKS_MAX]);

    pub fn iter(&self) -> impl Iterator<Item = SetBack> + '_ {
        self.0.iter().copied().take_while(|back| back.latest_ms != 0)
    }

    fn is_past(&self, expiry: Expiry, written: CommitTs) -> bool {
        self.iter().any(|back| written <= back.up_to && expiry.is_past(back.latest_ms))
    }

    /// With another one, which is the newest. An older one matters only if the clock had shown a later time by then. Of too many, the one before
    /// the newest is forgotten: the oldest concerns all keys that there were.
    pub fn with(self, newest: SetBack) -> SetBacks {
        let older = || self.iter().filter(|older| older.latest_ms > newest.latest_ms);
        std::iter::once(newest).chain(older().skip(usize::from(older().count() == SET_BACKS_MAX))).collect()
    }

    /// Where there are no commits behind this one yet.
    pub fn up_to(self, last: CommitTs) -> SetBacks {
        self.iter().map(|back| SetBack { up_to: back.up_to.min(last), ..back }).collect()
    }
}

/// A moment by which expiries are judged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// Milliseconds since 1970.
    pub unix_ms: u64,
    pub set_backs: SetBacks,
}

impl Now {
    /// By a clock that was never set back.
    pub fn at_ms(unix_ms: u64) -> Now {
        Now { unix_ms, set_backs: SetBacks::default() }
    }

    /// Judges the commits up to `last` alike, without the set-backs that the clock has made up for.
    pub fn as_of(self, last: CommitTs) -> Now {
        let set_backs = self.set_backs.up_to(last).iter().filter(|back| back.latest_ms > self.unix_ms).collect();
        Now { set_backs, ..self }
    }

    /// Whether a value with this expiry, written by this commit, is gone.
    #[inline]
    pub fn is_past(&self, expiry: Expiry, written: CommitTs) -> bool {
        !expiry.is_never() && (expiry.is_past(self.unix_ms) || self.set_backs.is_past(expiry, written))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn back(up_to: u64, latest_ms: u64) -> SetBack {
        SetBack { up_to: CommitTs(up_to), latest_ms }
    }

    #[test]
    fn what_had_expired_before_the_clock_was_set_back_is_gone() {
        let now = Now { unix_ms: 100, set_backs: SetBacks::default().with(back(7, 500)) };
        let is_past = |expiry, written| now.is_past(Expiry(expiry), CommitTs(written));
        assert!(is_past(500, 7) && is_past(101, 1) && is_past(100, 8));
        assert!(!is_past(501, 7) && !is_past(101, 8) && !is_past(0, 1));
    }

    #[test]
    fn an_earlier_set_back_matters_if_it_was_from_later() {
        let once = SetBacks::default().with(back(1, 900));
        let all = |backs: SetBacks| backs.iter().collect::<Vec<_>>();
        assert_eq!(all(once.with(back(2, 500))), [back(2, 500), back(1, 900)]);
        assert_eq!(all(once.with(back(2, 900))), [back(2, 900)]);
        assert_eq!(all(once.with(back(2, 500)).with(back(3, 700))), [back(3, 700), back(1, 900)]);
        assert_eq!(all(once.with(back(2, 500)).with(back(3, 400))), [back(3, 400), back(2, 500), back(1, 900)]);
    }

    #[test]
    fn of_too_many_set_backs_the_oldest_and_the_newest_stay() {
        let backs = (1..=20).fold(SetBacks::NONE, |backs, nth| backs.with(back(nth, 1_000 - nth)));
        assert_eq!(backs.iter().map(|back| back.up_to.0).collect::<Vec<_>>(), [20, 7, 6, 5, 4, 3, 2, 1]);
    }

    #[test]
    fn what_the_clock_has_made_up_for_is_left_out() {
        let now = Now { unix_ms: 600, set_backs: [back(9, 500), back(7, 900)].into_iter().collect() };
        assert_eq!(now.as_of(CommitTs(5)), Now { unix_ms: 600, set_backs: [back(5, 900)].into_iter().collect() });
    }
}
