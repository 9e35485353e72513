//! Hash slots: which Raft group of a cluster owns a key (docs/internals/groups.md).
//!
//! Guards: [`slot_of`] is frozen. It decides where a key is stored, and equals Redis Cluster's.

use std::fmt;

use crate::ring::hash_tag;

/// The number of hash slots.
pub const SLOTS: u16 = 16_384;

const CRC16_TABLE: [u16; 256] = {
    let (mut table, mut byte) = ([0; 256], 0);
    while byte < 256 {
        let (mut crc, mut bit) = ((byte as u16) << 8, 0);
        while bit < 8 {
            crc = (crc << 1) ^ if crc & 0x8000 == 0 { 0 } else { 0x1021 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

/// Returns the CRC-16/XMODEM of the key's hash tag, modulo [`SLOTS`].
pub fn slot_of(key: &[u8]) -> u16 {
    hash_tag(key).iter().fold(0u16, |crc, byte| (crc << 8) ^ CRC16_TABLE[usize::from((crc >> 8) as u8 ^ byte)]) % SLOTS
}

/// A half-open range of slots.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct SlotRange {
    start: u16,
    end: u16,
}

impl SlotRange {
    pub const ALL: SlotRange = SlotRange { start: 0, end: SLOTS };
    /// The range of the root group. It is the only empty range.
    pub const EMPTY: SlotRange = SlotRange { start: 0, end: 0 };

    pub fn new(start: u16, end: u16) -> Option<SlotRange> {
        (start < end && end <= SLOTS || (start, end) == (0, 0)).then_some(SlotRange { start, end })
    }

    pub fn start(self) -> u16 {
        self.start
    }

    pub fn end(self) -> u16 {
        self.end
    }

    pub fn len(self) -> u16 {
        self.end - self.start
    }

    pub fn is_empty(self) -> bool {
        self.start == self.end
    }

    pub fn contains(self, slot: u16) -> bool {
        (self.start..self.end).contains(&slot)
    }

    /// Returns the lower and the upper half, if there are at least two slots.
    pub fn halves(self) -> Option<[SlotRange; 2]> {
        let middle = self.start.midpoint(self.end);
        (self.len() > 1).then_some([SlotRange { end: middle, ..self }, SlotRange { start: middle, ..self }])
    }

    /// Whether the ranges, in this order, have each slot exactly once. Empty ones are ignored.
    pub fn cover_all(ranges: impl IntoIterator<Item = SlotRange>) -> bool {
        let mut ranges = ranges.into_iter().filter(|range| !range.is_empty());
        ranges.try_fold(0, |next, range| (range.start == next).then_some(range.end)) == Some(SLOTS)
    }
}

impl fmt::Display for SlotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() { f.write_str("none") } else { write!(f, "{}-{}", self.start, self.end - 1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_equal_those_of_redis_cluster() {
        let keys: [&[u8]; 5] = [b"", b"123456789", b"foo", b"bar", b"x{foo}y"];
        assert_eq!(keys.map(slot_of), [0, 0x31c3, 12_182, 5061, 12_182]);
    }

    #[test]
    fn a_cover_has_no_gap_and_no_overlap() {
        let [lower, upper] = SlotRange::ALL.halves().unwrap();
        assert!(SlotRange::cover_all([lower, upper, SlotRange::EMPTY]));
        assert!(!SlotRange::cover_all([lower]) && !SlotRange::cover_all([upper]));
        assert!(!SlotRange::cover_all([SlotRange::ALL, upper]));
        assert_eq!(SlotRange::new(7, 8).unwrap().halves(), None);
    }
}
