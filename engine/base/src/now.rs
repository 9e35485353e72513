//! The time against which expiries (TTLs) are evaluated.
//!
//! Guards: an expired key stays expired when the wall clock is set back. Values written before the
//! set-back are also checked against the latest time that the clock had shown. Values written after
//! it are checked against the clock alone. A clock that ran ahead for a while therefore does not
//! affect later writes.

use crate::ids::{CommitTs, Expiry};

/// A backward jump of the wall clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SetBack {
    /// The last commit before the jump.
    pub up_to: CommitTs,
    /// The latest time that the clock had shown, in Unix milliseconds.
    pub latest_ms: u64,
}

/// Maximum number of set-backs remembered while the clock has not caught up with any of them.
pub const SET_BACKS_MAX: usize = 8;

/// The recent set-backs that still matter, newest first. Unused slots are zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SetBacks([SetBack; SET_BACKS_MAX]);

impl Default for SetBacks {
    fn default() -> SetBacks {
        SetBacks::NONE
    }
}

/// Collects the first [`SET_BACKS_MAX`] set-backs.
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

    #[inline]
    fn is_past(&self, expiry: Expiry, written: CommitTs) -> bool {
        self.iter().any(|back| written <= back.up_to && expiry.is_past(back.latest_ms))
    }

    /// Adds the newest set-back. An older one still matters only if the clock had shown a later
    /// time before it. If there are too many, the second newest is dropped, because the oldest
    /// covers all keys that existed then.
    pub fn with(self, newest: SetBack) -> SetBacks {
        let older = || self.iter().filter(|older| older.latest_ms > newest.latest_ms);
        std::iter::once(newest).chain(older().skip(usize::from(older().count() == SET_BACKS_MAX))).collect()
    }

    /// Caps the commit number of each set-back at `last`, the last commit so far.
    pub fn up_to(self, last: CommitTs) -> SetBacks {
        self.iter().map(|back| SetBack { up_to: back.up_to.min(last), ..back }).collect()
    }
}

/// A point in time against which expiries are evaluated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// Milliseconds since the Unix epoch.
    pub unix_ms: u64,
    pub set_backs: SetBacks,
}

impl Now {
    /// Returns the time of a clock that was never set back.
    pub fn at_ms(unix_ms: u64) -> Now {
        Now { unix_ms, set_backs: SetBacks::default() }
    }

    /// Returns a time that is equivalent for commits up to `last`, without the set-backs that the
    /// clock has caught up with.
    pub fn as_of(self, last: CommitTs) -> Now {
        let set_backs = self.set_backs.up_to(last).iter().filter(|back| back.latest_ms > self.unix_ms).collect();
        Now { set_backs, ..self }
    }

    /// Returns a time by which only those values have expired that did so `ms` or more before this one.
    pub fn earlier_by(self, ms: u64) -> Now {
        let earlier = |back: SetBack| SetBack { latest_ms: back.latest_ms.saturating_sub(ms), ..back };
        Now { unix_ms: self.unix_ms.saturating_sub(ms), set_backs: self.set_backs.iter().map(earlier).collect() }
    }

    /// The latest time that the clock has shown. Older values may have expired by it.
    pub fn latest_ms(&self) -> u64 {
        self.set_backs.iter().fold(self.unix_ms, |latest, back| latest.max(back.latest_ms))
    }

    /// Returns whether a value with this expiry, written by commit `written`, has expired.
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
    fn an_expired_value_stays_expired_after_the_clock_is_set_back() {
        let now = Now { unix_ms: 100, set_backs: SetBacks::default().with(back(7, 500)) };
        let is_past = |expiry, written| now.is_past(Expiry(expiry), CommitTs(written));
        assert!(is_past(500, 7) && is_past(101, 1) && is_past(100, 8));
        assert!(!is_past(501, 7) && !is_past(101, 8) && !is_past(0, 1));
    }

    #[test]
    fn an_older_set_back_is_kept_only_if_it_started_from_a_later_time() {
        let once = SetBacks::default().with(back(1, 900));
        let all = |backs: SetBacks| backs.iter().collect::<Vec<_>>();
        assert_eq!(all(once.with(back(2, 500))), [back(2, 500), back(1, 900)]);
        assert_eq!(all(once.with(back(2, 900))), [back(2, 900)]);
        assert_eq!(all(once.with(back(2, 500)).with(back(3, 700))), [back(3, 700), back(1, 900)]);
        assert_eq!(all(once.with(back(2, 500)).with(back(3, 400))), [back(3, 400), back(2, 500), back(1, 900)]);
    }

    #[test]
    fn the_oldest_and_newest_set_backs_survive_overflow() {
        let backs = (1..=20).fold(SetBacks::NONE, |backs, nth| backs.with(back(nth, 1_000 - nth)));
        assert_eq!(backs.iter().map(|back| back.up_to.0).collect::<Vec<_>>(), [20, 7, 6, 5, 4, 3, 2, 1]);
    }

    #[test]
    fn set_backs_that_the_clock_has_caught_up_with_are_dropped() {
        let now = Now { unix_ms: 600, set_backs: [back(9, 500), back(7, 900)].into_iter().collect() };
        assert_eq!(now.as_of(CommitTs(5)), Now { unix_ms: 600, set_backs: [back(5, 900)].into_iter().collect() });
    }
}
