//! The header of a write-ahead log segment, which fills its first block.
//!
//! ```text
//!  0       8      12     14    16      24         32         40      48            ... 4096
//!  | magic | crc  | ver  | shd | db_id | sequence | base_lsn | epoch | zeros
//! ```
//!
//! `crc` covers bytes 12..4096. A header whose `sequence` differs from the file name's is left from
//! an earlier use of the file: the segment is preallocated and not yet started.

use std::ops::Range;

use corering_base::ids::{Epoch, Lsn, ShardId};

use super::le::{fixed_u16, fixed_u32, fixed_u64, is_zero};
pub use corering_base::layout::{parse_segment_name as parse_name, segment_name as file_name};
use corering_runtime::BLOCK;

const MAGIC: Range<usize> = 0..8;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const VERSION: Range<usize> = CRC.end..CRC.end + 2;
const SHARD: Range<usize> = VERSION.end..VERSION.end + 2;
const DB_ID: Range<usize> = SHARD.end..SHARD.end + 8;
const SEQUENCE: Range<usize> = DB_ID.end..DB_ID.end + 8;
const BASE_LSN: Range<usize> = SEQUENCE.end..SEQUENCE.end + 8;
const EPOCH: Range<usize> = BASE_LSN.end..BASE_LSN.end + 8;
const _: () = assert!(EPOCH.end == 48);

/// Batches start after the header.
pub const SEGMENT_HEADER_LEN: usize = BLOCK;
const MAGIC_BYTES: [u8; 8] = *b"CRsegmnt";
const CURRENT_VERSION: u16 = 1;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    pub db_id: u64,
    pub shard: ShardId,
    pub sequence: u64,
    /// The LSN of the first batch.
    pub base_lsn: Lsn,
    pub epoch: Epoch,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DecodedSegmentHeader {
    NeverWritten,
    Valid(SegmentHeader),
    Unreadable,
}

impl SegmentHeader {
    /// Encodes the header into the whole first block.
    pub fn encode(&self, out: &mut [u8]) {
        let out = &mut out[..SEGMENT_HEADER_LEN];
        out.fill(0);
        out[MAGIC].copy_from_slice(&MAGIC_BYTES);
        out[VERSION].copy_from_slice(&CURRENT_VERSION.to_le_bytes());
        out[SHARD].copy_from_slice(&self.shard.0.to_le_bytes());
        out[DB_ID].copy_from_slice(&self.db_id.to_le_bytes());
        out[SEQUENCE].copy_from_slice(&self.sequence.to_le_bytes());
        out[BASE_LSN].copy_from_slice(&self.base_lsn.0.to_le_bytes());
        out[EPOCH].copy_from_slice(&self.epoch.0.to_le_bytes());
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
    }
}

pub fn decode(bytes: &[u8]) -> DecodedSegmentHeader {
    let Some(bytes) = bytes.get(..SEGMENT_HEADER_LEN) else { return DecodedSegmentHeader::Unreadable };
    if is_zero(bytes) {
        return DecodedSegmentHeader::NeverWritten;
    }
    if bytes[MAGIC] != MAGIC_BYTES
        || fixed_u16(bytes, VERSION) != CURRENT_VERSION
        || crc32fast::hash(&bytes[CRC.end..]) != fixed_u32(bytes, CRC)
        || !is_zero(&bytes[EPOCH.end..])
        || Lsn(fixed_u64(bytes, BASE_LSN)) > Lsn::LIMIT
    {
        return DecodedSegmentHeader::Unreadable;
    }
    DecodedSegmentHeader::Valid(SegmentHeader {
        db_id: fixed_u64(bytes, DB_ID),
        shard: ShardId(fixed_u16(bytes, SHARD)),
        sequence: fixed_u64(bytes, SEQUENCE),
        base_lsn: Lsn(fixed_u64(bytes, BASE_LSN)),
        epoch: Epoch(fixed_u64(bytes, EPOCH)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SegmentHeader {
        SegmentHeader { db_id: 0xabcd, shard: ShardId(1), sequence: 3, base_lsn: Lsn(1 << 20), epoch: Epoch(2) }
    }

    #[test]
    fn golden_bytes_of_a_header() {
        let mut out = [0xffu8; SEGMENT_HEADER_LEN];
        header().encode(&mut out);
        assert_eq!(out[..8], *b"CRsegmnt");
        assert_eq!(out[12..24], [1, 0, 1, 0, 0xcd, 0xab, 0, 0, 0, 0, 0, 0]);
        assert_eq!(out[24..48], [3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert!(is_zero(&out[48..]));
        assert_eq!(decode(&out), DecodedSegmentHeader::Valid(header()));
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let mut good = [0u8; SEGMENT_HEADER_LEN];
        assert_eq!(decode(&good), DecodedSegmentHeader::NeverWritten);
        header().encode(&mut good);
        for bit in 0..good.len() * 8 {
            let mut bytes = good;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes), DecodedSegmentHeader::Unreadable, "bit {bit}");
        }
    }
}
