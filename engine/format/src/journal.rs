//! A journal record: the data that several shards' write-ahead logs need durable now, in one write.
//!
//! ```text
//!  0       8     12    16     24         32            40
//!  | magic | crc | len | salt | sequence | needed_from | parts ... | zeros
//!
//!  a part:
//!  0     4       6   8     16         24   32
//!  | len | shard | 0 | lsn | previous | at | frames: len bytes
//! ```
//!
//! `len` counts all bytes except the zeros that pad the last block, and `crc` covers bytes
//! 12..`len`. A part holds the frames from LSN `at` on of the batch that starts at `lsn`.
//! `previous` is that batch's value in the log buffer (`engine/wal/src/log_buffer.rs`). Frames also have their
//! own checksums.
//!
//! `salt` comes from the superblock. It is random for each open and never exposed, so a stored
//! value cannot be mistaken for a record. Records from sequence number `needed_from` on may hold
//! data that some log lacks.

use std::ops::Range;

use corering_base::ids::{Lsn, ShardId};
use corering_runtime::BLOCK;

use super::damage::Damage;
use super::le::{Reader, fixed_u16, fixed_u32, fixed_u64, is_zero};

const MAGIC: Range<usize> = 0..8;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const LEN: Range<usize> = CRC.end..CRC.end + 4;
const SALT: Range<usize> = LEN.end..LEN.end + 8;
const SEQUENCE: Range<usize> = SALT.end..SALT.end + 8;
const NEEDED_FROM: Range<usize> = SEQUENCE.end..SEQUENCE.end + 8;
const HEADER_LEN: usize = NEEDED_FROM.end;
const _: () = assert!(HEADER_LEN == 40);
const MAGIC_BYTES: [u8; 8] = *b"CRjourn1";

const PART_LEN: Range<usize> = 0..4;
const PART_SHARD: Range<usize> = PART_LEN.end..PART_LEN.end + 2;
const PART_LSN: Range<usize> = PART_SHARD.end + 2..PART_SHARD.end + 10;
const PART_PREVIOUS: Range<usize> = PART_LSN.end..PART_LSN.end + 8;
const PART_AT: Range<usize> = PART_PREVIOUS.end..PART_PREVIOUS.end + 8;
const PART_HEADER_LEN: usize = PART_AT.end;
const _: () = assert!(PART_HEADER_LEN == 32);

/// Consecutive frames of one batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournalPart<'a> {
    pub shard: ShardId,
    /// The LSN of the batch.
    pub lsn: Lsn,
    /// Exact end of the previous batch, or `lsn` for the first batch of the epoch.
    pub previous: Lsn,
    /// The LSN of the first frame.
    pub at: Lsn,
    pub frames: &'a [u8],
}

/// Size of a part with `frames` bytes of frames.
pub fn part_len(frames: usize) -> usize {
    PART_HEADER_LEN + frames
}

/// Builds a record in a dedicated buffer.
pub struct RecordWriter<'a> {
    out: &'a mut [u8],
    used: usize,
}

impl<'a> RecordWriter<'a> {
    pub fn new(out: &'a mut [u8]) -> RecordWriter<'a> {
        RecordWriter { out, used: HEADER_LEN }
    }

    pub fn remaining(&self) -> usize {
        self.out.len() - self.used
    }

    pub fn is_empty(&self) -> bool {
        self.used == HEADER_LEN
    }

    /// Appends a part. The caller has checked that it fits.
    pub fn push(&mut self, part: JournalPart<'_>) {
        let (header, frames) =
            self.out[self.used..self.used + part_len(part.frames.len())].split_at_mut(PART_HEADER_LEN);
        header.fill(0);
        header[PART_LEN].copy_from_slice(&(part.frames.len() as u32).to_le_bytes());
        header[PART_SHARD].copy_from_slice(&part.shard.0.to_le_bytes());
        header[PART_LSN].copy_from_slice(&part.lsn.0.to_le_bytes());
        header[PART_PREVIOUS].copy_from_slice(&part.previous.0.to_le_bytes());
        header[PART_AT].copy_from_slice(&part.at.0.to_le_bytes());
        frames.copy_from_slice(part.frames);
        self.used += part_len(part.frames.len());
    }

    /// Completes the record and returns its length, including padding.
    pub fn finish(self, salt: u64, sequence: u64, needed_from: u64) -> usize {
        let RecordWriter { out, used } = self;
        let header = &mut out[..HEADER_LEN];
        header[MAGIC].copy_from_slice(&MAGIC_BYTES);
        header[LEN].copy_from_slice(&(used as u32).to_le_bytes());
        header[SALT].copy_from_slice(&salt.to_le_bytes());
        header[SEQUENCE].copy_from_slice(&sequence.to_le_bytes());
        header[NEEDED_FROM].copy_from_slice(&needed_from.to_le_bytes());
        let crc = crc32fast::hash(&out[CRC.end..used]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
        let padded_len = used.next_multiple_of(BLOCK);
        out[used..padded_len].fill(0);
        padded_len
    }
}

/// A complete record with a valid checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournalRecord<'a> {
    pub sequence: u64,
    pub needed_from: u64,
    parts: &'a [u8],
}

/// Decodes the record with this salt at the start of `bytes`, if there is one.
pub fn decode(bytes: &[u8], salt: u64) -> Option<JournalRecord<'_>> {
    let header = bytes.get(..HEADER_LEN)?;
    let len = fixed_u32(header, LEN) as usize;
    if header[MAGIC] != MAGIC_BYTES || fixed_u64(header, SALT) != salt || len < HEADER_LEN {
        return None;
    }
    let record = bytes.get(..len)?;
    let (sequence, needed_from) = (fixed_u64(header, SEQUENCE), fixed_u64(header, NEEDED_FROM));
    let is_valid = crc32fast::hash(&record[CRC.end..]) == fixed_u32(header, CRC) && needed_from <= sequence;
    is_valid.then_some(JournalRecord { sequence, needed_from, parts: &record[HEADER_LEN..] })
}

impl<'a> JournalRecord<'a> {
    /// Its size in the file.
    pub fn len(&self) -> usize {
        (HEADER_LEN + self.parts.len()).next_multiple_of(BLOCK)
    }

    /// Whether it has no parts and only updates `needed_from`.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Decodes its parts. Error offsets count from the start of the record.
    pub fn parts(&self) -> Result<Vec<JournalPart<'a>>, Damage> {
        let mut parts = Vec::new();
        let mut reader = Reader::new(self.parts);
        while reader.remaining() > 0 {
            let at = HEADER_LEN + reader.at();
            let bad = |damage: Damage| Damage { at: damage.at + HEADER_LEN as u64, ..damage };
            let header = reader.take(PART_HEADER_LEN, "the header of a part").map_err(bad)?;
            let frames = reader.take(fixed_u32(header, PART_LEN) as usize, "the frames of a part").map_err(bad)?;
            let lsns = [PART_LSN, PART_PREVIOUS, PART_AT].map(|field| Lsn(fixed_u64(header, field)));
            let [lsn, previous, first] = lsns;
            let has_reserved_bits = !is_zero(&header[PART_SHARD.end..PART_LSN.start]);
            if has_reserved_bits
                || lsns.iter().any(|lsn| *lsn > Lsn::LIMIT)
                || previous > lsn
                || first <= lsn
                || frames.is_empty()
            {
                return Err(Damage::new(at, "invalid part in a journal record"));
            }
            parts.push(JournalPart { shard: ShardId(fixed_u16(header, PART_SHARD)), lsn, previous, at: first, frames });
        }
        Ok(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_SALT: u64 = 0x0102_0304_0506_0708;

    fn part(shard: u16, lsn: u64, frames: &[u8]) -> JournalPart<'_> {
        JournalPart { shard: ShardId(shard), lsn: Lsn(lsn), previous: Lsn(lsn - 100), at: Lsn(lsn + 64), frames }
    }

    fn record() -> Vec<u8> {
        let mut out = vec![0xff; 2 * BLOCK];
        let mut record = RecordWriter::new(&mut out);
        assert!(record.is_empty());
        record.push(part(1, 4096, b"ab"));
        record.push(part(3, 8192, b"cdefg"));
        let len = record.finish(TEST_SALT, 9, 7);
        out.truncate(len);
        out
    }

    #[test]
    fn golden_bytes() {
        let bytes = record();
        assert_eq!(bytes.len(), BLOCK);
        assert_eq!(bytes[..8], *b"CRjourn1");
        assert_eq!(bytes[12..24], [111, 0, 0, 0, 8, 7, 6, 5, 4, 3, 2, 1]);
        assert_eq!(bytes[24..40], [9, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[40..56], [2, 0, 0, 0, 1, 0, 0, 0, 0, 16, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[56..74], [156, 15, 0, 0, 0, 0, 0, 0, 64, 16, 0, 0, 0, 0, 0, 0, b'a', b'b']);
        assert!(bytes[111..].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn records_round_trip_and_altered_ones_are_rejected() {
        let bytes = record();
        let found = decode(&bytes, TEST_SALT).unwrap();
        assert_eq!((found.sequence, found.needed_from, found.len()), (9, 7, BLOCK));
        assert_eq!(found.parts().unwrap(), [part(1, 4096, b"ab"), part(3, 8192, b"cdefg")]);
        assert_eq!(decode(&bytes, TEST_SALT + 1), None);
        assert_eq!(decode(&bytes[..110], TEST_SALT), None);
        for bit in 0..111 * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes, TEST_SALT), None, "bit {bit}");
        }
    }

    /// The checksum is valid, but no log could have written these parts.
    #[test]
    fn impossible_parts_are_reported_as_corruption() {
        let valid = part(1, 4096, b"ab");
        let far = Lsn(Lsn::LIMIT.0 + 1);
        let wrong = [
            JournalPart { frames: b"", ..valid },
            JournalPart { at: valid.lsn, ..valid },
            JournalPart { previous: Lsn(4097), ..valid },
            JournalPart { at: far, ..valid },
            JournalPart { lsn: far, at: Lsn(u64::MAX), ..valid },
        ];
        for part in wrong {
            let mut out = vec![0; BLOCK];
            let mut record = RecordWriter::new(&mut out);
            record.push(valid);
            record.push(part);
            record.finish(TEST_SALT, 1, 1);
            let damage = decode(&out, TEST_SALT).unwrap().parts().unwrap_err();
            assert_eq!(damage.at, 40 + 34, "{part:?}");
        }
    }
}
