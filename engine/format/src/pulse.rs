//! The format of the copy detector's marker files, which are named `pulse` (see
//! `copy_detector.rs`).
//!
//! ```text
//!  0       8     12            16      24        32        40
//!  | magic | crc | in progress | epoch | counter | durable |
//! ```
//!
//! `crc` covers bytes 12..40.

use std::ops::Range;

use corering_base::ids::{Life, Lsn};

use super::le::{fixed_u32, fixed_u64};

const MAGIC: Range<usize> = 0..8;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const UNDER_WAY: Range<usize> = CRC.end..CRC.end + 4;
const LIFE: Range<usize> = UNDER_WAY.end..UNDER_WAY.end + 8;
const BEAT: Range<usize> = LIFE.end..LIFE.end + 8;
const DURABLE: Range<usize> = BEAT.end..BEAT.end + 8;
pub const PULSE_LEN: usize = DURABLE.end;
const _: () = assert!(PULSE_LEN == 40);
const MAGIC_BYTES: [u8; 8] = *b"CRpulse1";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PulseAt {
    /// This counter value has not reached all markers yet. Set only in the database's marker.
    pub is_under_way: bool,
    pub life: Life,
    pub beat: u64,
    /// The durable position of this shard's log. Zero in the database's marker.
    pub durable: Lsn,
}

impl PulseAt {
    pub fn encode(&self) -> [u8; PULSE_LEN] {
        let mut out = [0; PULSE_LEN];
        out[MAGIC].copy_from_slice(&MAGIC_BYTES);
        out[UNDER_WAY].copy_from_slice(&u32::from(self.is_under_way).to_le_bytes());
        out[LIFE].copy_from_slice(&self.life.0.to_le_bytes());
        out[BEAT].copy_from_slice(&self.beat.to_le_bytes());
        out[DURABLE].copy_from_slice(&self.durable.0.to_le_bytes());
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Returns `None` if the bytes are not a valid marker.
    pub fn decode(bytes: &[u8]) -> Option<PulseAt> {
        let bytes = bytes.get(..PULSE_LEN)?;
        let is_right = bytes[MAGIC] == MAGIC_BYTES
            && crc32fast::hash(&bytes[CRC.end..]) == fixed_u32(bytes, CRC)
            && Lsn(fixed_u64(bytes, DURABLE)) <= Lsn::LIMIT;
        is_right.then(|| PulseAt {
            is_under_way: fixed_u32(bytes, UNDER_WAY) != 0,
            life: Life(fixed_u64(bytes, LIFE)),
            beat: fixed_u64(bytes, BEAT),
            durable: Lsn(fixed_u64(bytes, DURABLE)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_and_every_bit_flip() {
        let pulse = PulseAt { is_under_way: true, life: Life(2), beat: 3, durable: Lsn(0x1000) };
        let bytes = pulse.encode();
        assert_eq!(bytes[..8], *b"CRpulse1");
        assert_eq!(bytes[12..24], [1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[24..], [3, 0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0, 0, 0, 0]);
        assert_eq!(PulseAt::decode(&bytes), Some(pulse));
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(PulseAt::decode(&bytes), None, "bit {bit}");
        }
    }
}
