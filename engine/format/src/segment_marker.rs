//! The segment marker: names the last segment that a write-ahead log started, so that the loss of
//! that file is detected.
//!
//! ```text
//!  0       8     12  14    16      24         32         40    ... 4096
//!  | magic | crc | 0 | shd | db_id | sequence | base_lsn | zeros
//! ```
//!
//! `crc` covers bytes 12..4096. The file has two markers, written alternately, so that a torn write
//! leaves the previous one.

use std::ops::Range;

use corering_base::ids::{Lsn, ShardId};
use corering_runtime::BLOCK;

use super::le::{fixed_u16, fixed_u32, fixed_u64, is_zero};

const MAGIC: Range<usize> = 0..8;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const SHARD: Range<usize> = CRC.end + 2..CRC.end + 4;
const DB_ID: Range<usize> = SHARD.end..SHARD.end + 8;
const SEQUENCE: Range<usize> = DB_ID.end..DB_ID.end + 8;
const BASE_LSN: Range<usize> = SEQUENCE.end..SEQUENCE.end + 8;
const _: () = assert!(BASE_LSN.end == 40);
const MAGIC_BYTES: [u8; 8] = *b"CRbegun1";

/// Size of one marker, and of the file.
pub const MARKER_LEN: usize = BLOCK;
pub const MARKER_FILE_LEN: usize = 2 * MARKER_LEN;

/// Names a started segment, whose header was durable before this was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentMarker {
    pub db_id: u64,
    pub shard: ShardId,
    pub sequence: u64,
    pub base_lsn: Lsn,
}

impl SegmentMarker {
    /// The marker's offset in the file.
    pub fn offset(&self) -> u64 {
        self.sequence % 2 * MARKER_LEN as u64
    }

    /// Encodes the marker into a whole block.
    pub fn encode(&self, out: &mut [u8]) {
        let out = &mut out[..MARKER_LEN];
        out.fill(0);
        out[MAGIC].copy_from_slice(&MAGIC_BYTES);
        out[SHARD].copy_from_slice(&self.shard.0.to_le_bytes());
        out[DB_ID].copy_from_slice(&self.db_id.to_le_bytes());
        out[SEQUENCE].copy_from_slice(&self.sequence.to_le_bytes());
        out[BASE_LSN].copy_from_slice(&self.base_lsn.0.to_le_bytes());
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
    }
}

/// The decoded contents of the marker file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LastSegment {
    /// No marker yet, or the first one is torn.
    Nothing,
    Segment(SegmentMarker),
    Unreadable,
}

/// Decodes the file and returns the newer marker.
pub fn decode(bytes: &[u8]) -> LastSegment {
    let mut markers = bytes.chunks(MARKER_LEN).filter(|marker| !is_zero(marker)).map(decode_marker);
    match (markers.next(), markers.next()) {
        (None, _) | (Some(None), None) => LastSegment::Nothing,
        (Some(None), Some(None)) => LastSegment::Unreadable,
        (Some(one), other) => match (one, other.flatten()) {
            (Some(one), Some(other)) if one.sequence < other.sequence => LastSegment::Segment(other),
            (Some(one), _) | (None, Some(one)) => LastSegment::Segment(one),
            (None, None) => LastSegment::Unreadable,
        },
    }
}

fn decode_marker(marker: &[u8]) -> Option<SegmentMarker> {
    let is_valid = marker.len() == MARKER_LEN
        && marker[MAGIC] == MAGIC_BYTES
        && crc32fast::hash(&marker[CRC.end..]) == fixed_u32(marker, CRC)
        && Lsn(fixed_u64(marker, BASE_LSN)) <= Lsn::LIMIT;
    is_valid.then(|| SegmentMarker {
        db_id: fixed_u64(marker, DB_ID),
        shard: ShardId(fixed_u16(marker, SHARD)),
        sequence: fixed_u64(marker, SEQUENCE),
        base_lsn: Lsn(fixed_u64(marker, BASE_LSN)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marker(sequence: u64) -> SegmentMarker {
        SegmentMarker { db_id: 0x0102, shard: ShardId(3), sequence, base_lsn: Lsn(0x1000) }
    }

    fn file(markers: &[SegmentMarker]) -> Vec<u8> {
        let mut bytes = vec![0; MARKER_FILE_LEN];
        markers.iter().for_each(|marker| marker.encode(&mut bytes[marker.offset() as usize..]));
        bytes
    }

    #[test]
    fn golden_bytes() {
        let bytes = file(&[marker(4)]);
        assert_eq!(bytes[..8], *b"CRbegun1");
        assert_eq!(bytes[12..24], [0, 0, 3, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[24..40], [4, 0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0, 0, 0, 0]);
        assert!(is_zero(&bytes[40..]));
    }

    #[test]
    fn newer_marker_wins_and_a_torn_one_falls_back_to_the_previous() {
        assert_eq!(decode(&file(&[])), LastSegment::Nothing);
        assert_eq!(decode(&file(&[marker(1)])), LastSegment::Segment(marker(1)));
        for (older, newer) in [(1, 2), (2, 3)] {
            let mut bytes = file(&[marker(older), marker(newer)]);
            assert_eq!(decode(&bytes), LastSegment::Segment(marker(newer)));
            bytes[marker(newer).offset() as usize + 30] ^= 1;
            assert_eq!(decode(&bytes), LastSegment::Segment(marker(older)));
            bytes[marker(older).offset() as usize + 4000] ^= 1;
            assert_eq!(decode(&bytes), LastSegment::Unreadable);
        }
        let mut torn = file(&[marker(1)]);
        torn[MARKER_LEN + 9] ^= 1;
        assert_eq!(decode(&torn), LastSegment::Nothing);
    }
}
