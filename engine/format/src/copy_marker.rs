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

use corering_base::ids::{Epoch, Lsn};

use super::le::{fixed_u32, fixed_u64};

const MAGIC: Range<usize> = 0..8;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const IN_PROGRESS: Range<usize> = CRC.end..CRC.end + 4;
const EPOCH: Range<usize> = IN_PROGRESS.end..IN_PROGRESS.end + 8;
const COUNTER: Range<usize> = EPOCH.end..EPOCH.end + 8;
const DURABLE: Range<usize> = COUNTER.end..COUNTER.end + 8;
pub const COPY_MARKER_LEN: usize = DURABLE.end;
const _: () = assert!(COPY_MARKER_LEN == 40);
const MAGIC_BYTES: [u8; 8] = *b"CRpulse1";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyMarker {
    /// This counter value has not reached all markers yet. Set only in the database's marker.
    pub is_in_progress: bool,
    pub epoch: Epoch,
    pub counter: u64,
    /// The durable position of this shard's log. Zero in the database's marker.
    pub durable: Lsn,
}

impl CopyMarker {
    pub fn encode(&self) -> [u8; COPY_MARKER_LEN] {
        let mut out = [0; COPY_MARKER_LEN];
        out[MAGIC].copy_from_slice(&MAGIC_BYTES);
        out[IN_PROGRESS].copy_from_slice(&u32::from(self.is_in_progress).to_le_bytes());
        out[EPOCH].copy_from_slice(&self.epoch.0.to_le_bytes());
        out[COUNTER].copy_from_slice(&self.counter.to_le_bytes());
        out[DURABLE].copy_from_slice(&self.durable.0.to_le_bytes());
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Returns `None` if the bytes are not a valid marker.
    pub fn decode(bytes: &[u8]) -> Option<CopyMarker> {
        let bytes = bytes.get(..COPY_MARKER_LEN)?;
        let is_valid = bytes[MAGIC] == MAGIC_BYTES
            && crc32fast::hash(&bytes[CRC.end..]) == fixed_u32(bytes, CRC)
            && Lsn(fixed_u64(bytes, DURABLE)) <= Lsn::LIMIT;
        is_valid.then(|| CopyMarker {
            is_in_progress: fixed_u32(bytes, IN_PROGRESS) != 0,
            epoch: Epoch(fixed_u64(bytes, EPOCH)),
            counter: fixed_u64(bytes, COUNTER),
            durable: Lsn(fixed_u64(bytes, DURABLE)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_and_every_bit_flip() {
        let marker = CopyMarker { is_in_progress: true, epoch: Epoch(2), counter: 3, durable: Lsn(0x1000) };
        let bytes = marker.encode();
        assert_eq!(bytes[..8], *b"CRpulse1");
        assert_eq!(bytes[12..24], [1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[24..], [3, 0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0, 0, 0, 0]);
        assert_eq!(CopyMarker::decode(&bytes), Some(marker));
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(CopyMarker::decode(&bytes), None, "bit {bit}");
        }
    }
}
