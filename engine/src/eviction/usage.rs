//! The number and size of live keys. Expired keys vanish without a write, so sizes are grouped by
//! expiry time.
//!
//! Guards: a value is counted until the horizon passes its expiry, whenever it is added or removed.

use std::collections::BTreeMap;
use std::ops::{AddAssign, Neg};

use corering_base::ids::{CommitTs, Expiry};
use corering_base::now::Now;

/// Beyond this many groups, adjacent ones are merged.
const GROUPS_MAX: usize = if cfg!(test) { 8 } else { 64 << 10 };
/// A smaller step back of the clock hides only values that expire within this time.
const SET_BACK_TOLERANCE_MS: u64 = 1000;

/// It may be negative until the stored keys have been measured.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Size {
    pub keys: i64,
    pub bytes: i64,
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Size) {
        self.keys += other.keys;
        self.bytes += other.bytes;
    }
}

impl Neg for Size {
    type Output = Size;

    fn neg(self) -> Size {
        Size { keys: -self.keys, bytes: -self.bytes }
    }
}

#[derive(Default)]
pub(super) struct Usage {
    pub total: Size,
    /// The part that has an expiry.
    pub expiring: Size,
    groups: BTreeMap<u64, Size>,
    /// Log2 of a group's width in milliseconds.
    width_log2: u32,
    horizon: Now,
}

impl Usage {
    pub fn new(now: Now) -> Usage {
        Usage { horizon: now, ..Usage::default() }
    }

    pub fn counts(&self, expiry: Expiry, version: CommitTs) -> bool {
        !self.horizon.is_past(expiry, version)
    }

    pub fn add(&mut self, expiry: Expiry, version: CommitTs, size: Size) {
        if !self.counts(expiry, version) {
            return;
        }
        self.total += size;
        let Some(number) = expiry.unix_ms().map(|ms| ms >> self.width_log2) else { return };
        self.expiring += size;
        let group = self.groups.entry(number).or_default();
        *group += size;
        if *group == Size::default() {
            self.groups.remove(&number);
        }
        while self.groups.len() > GROUPS_MAX {
            self.width_log2 += 1;
            for (number, size) in std::mem::take(&mut self.groups) {
                *self.groups.entry(number / 2).or_default() += size;
            }
        }
    }

    /// Subtracts the groups that have expired. Returns false if the clock was set back, so that live
    /// values may be missing, or expired ones counted.
    pub fn advance(&mut self, now: Now) -> bool {
        let first_live = (now.unix_ms + 1) >> self.width_log2;
        self.horizon.unix_ms = self.horizon.unix_ms.max((first_live << self.width_log2).saturating_sub(1));
        while let Some(group) = self.groups.first_entry().filter(|group| *group.key() < first_live) {
            let expired = group.remove();
            self.total += -expired;
            self.expiring += -expired;
        }
        // The clock may have jumped ahead and back since the last call.
        let is_new = |ms: &u64| self.horizon.set_backs.iter().all(|known| known.latest_ms != *ms);
        let shown = now.set_backs.iter().map(|back| back.latest_ms).filter(is_new);
        shown.fold(self.horizon.unix_ms, u64::max) <= now.unix_ms + SET_BACK_TOLERANCE_MS
    }
}

#[cfg(test)]
mod tests {
    use corering_base::now::{SetBack, SetBacks};

    use super::*;

    #[test]
    fn a_jump_ahead_and_back_needs_one_new_measurement() {
        let now = Now { unix_ms: 100, set_backs: SetBacks::NONE.with(SetBack { up_to: CommitTs(1), latest_ms: 9000 }) };
        assert!(!Usage::new(Now::at_ms(100)).advance(now));
        assert!(Usage::new(now).advance(now));
    }

    #[test]
    fn a_value_is_subtracted_once_whether_it_expires_or_is_deleted() {
        let (mut usage, size) = (Usage::default(), Size { keys: 1, bytes: 10 });
        (0..100).for_each(|ms| usage.add(Expiry(ms), CommitTs(1), size));
        assert!(usage.advance(Now::at_ms(70)) && usage.groups.len() <= GROUPS_MAX);
        assert_eq!(usage.total.keys, 1 + 36, "the group from 64 ms on has not expired as a whole");
        (1..80).for_each(|ms| usage.add(Expiry(ms), CommitTs(1), -size));
        assert_eq!(usage.total.keys, 1 + 20);
        assert!(usage.advance(Now::at_ms(5000)) && !usage.advance(Now::at_ms(100)));
        assert_eq!((usage.total, usage.expiring), (size, Size::default()));
    }
}
