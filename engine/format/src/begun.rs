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
pub const NOTE_LEN: usize = BLOCK;
pub const BEGUN_LEN: usize = 2 * NOTE_LEN;

/// Names a started segment, whose header was durable before this was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Begun {
    pub db_id: u64,
    pub shard: ShardId,
    pub sequence: u64,
    pub base_lsn: Lsn,
}

impl Begun {
    /// The marker's offset in the file.
    pub fn offset(&self) -> u64 {
        self.sequence % 2 * NOTE_LEN as u64
    }

    /// Encodes the marker into a whole block.
    pub fn encode(&self, out: &mut [u8]) {
        let out = &mut out[..NOTE_LEN];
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
pub enum LastBegun {
    /// No marker yet, or the first one is torn.
    Nothing,
    Segment(Begun),
    Unreadable,
}

/// Decodes the file and returns the newer marker.
pub fn decode(bytes: &[u8]) -> LastBegun {
    let mut notes = bytes.chunks(NOTE_LEN).filter(|note| !is_zero(note)).map(decode_note);
    match (notes.next(), notes.next()) {
        (None, _) | (Some(None), None) => LastBegun::Nothing,
        (Some(None), Some(None)) => LastBegun::Unreadable,
        (Some(one), other) => match (one, other.flatten()) {
            (Some(one), Some(other)) if one.sequence < other.sequence => LastBegun::Segment(other),
            (Some(one), _) | (None, Some(one)) => LastBegun::Segment(one),
            (None, None) => LastBegun::Unreadable,
        },
    }
}

fn decode_note(note: &[u8]) -> Option<Begun> {
    let is_right = note.len() == NOTE_LEN
        && note[MAGIC] == MAGIC_BYTES
        && crc32fast::hash(&note[CRC.end..]) == fixed_u32(note, CRC)
        && Lsn(fixed_u64(note, BASE_LSN)) <= Lsn::LIMIT;
    is_right.then(|| Begun {
        db_id: fixed_u64(note, DB_ID),
        shard: ShardId(fixed_u16(note, SHARD)),
        sequence: fixed_u64(note, SEQUENCE),
        base_lsn: Lsn(fixed_u64(note, BASE_LSN)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begun(sequence: u64) -> Begun {
        Begun { db_id: 0x0102, shard: ShardId(3), sequence, base_lsn: Lsn(0x1000) }
    }

    fn file(notes: &[Begun]) -> Vec<u8> {
        let mut bytes = vec![0; BEGUN_LEN];
        notes.iter().for_each(|note| note.encode(&mut bytes[note.offset() as usize..]));
        bytes
    }

    #[test]
    fn golden_bytes() {
        let bytes = file(&[begun(4)]);
        assert_eq!(bytes[..8], *b"CRbegun1");
        assert_eq!(bytes[12..24], [0, 0, 3, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[24..40], [4, 0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0, 0, 0, 0]);
        assert!(is_zero(&bytes[40..]));
    }

    #[test]
    fn the_later_note_counts_and_a_torn_one_leaves_the_one_before() {
        assert_eq!(decode(&file(&[])), LastBegun::Nothing);
        assert_eq!(decode(&file(&[begun(1)])), LastBegun::Segment(begun(1)));
        for (older, newer) in [(1, 2), (2, 3)] {
            let mut bytes = file(&[begun(older), begun(newer)]);
            assert_eq!(decode(&bytes), LastBegun::Segment(begun(newer)));
            bytes[begun(newer).offset() as usize + 30] ^= 1;
            assert_eq!(decode(&bytes), LastBegun::Segment(begun(older)));
            bytes[begun(older).offset() as usize + 4000] ^= 1;
            assert_eq!(decode(&bytes), LastBegun::Unreadable);
        }
        let mut torn = file(&[begun(1)]);
        torn[NOTE_LEN + 9] ^= 1;
        assert_eq!(decode(&torn), LastBegun::Nothing);
    }
}
