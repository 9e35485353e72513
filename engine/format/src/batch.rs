//! A write-ahead log batch: the frames of one write to the log, and the only unit that a crash
//! keeps or tears.
//!
//! ```text
//!  0       4       8   9   10    12           16      24      32     40        48       52        60     64
//!  | magic | crc   | v | 0 | shd | payload_len| db_id | epoch | lsn  | durable | frames | settled | tick | frames ... | zeros
//! ```
//!
//! `crc` covers bytes 8..64; each frame has its own checksum. `lsn` is the batch's own position.
//! Three fields are as of the time of the write: `durable` is the durable mark, `settled` a commit
//! up to which all outcomes were final (docs/internals/commits.md), and `tick` the copy detector's
//! counter (zero in version 1). The batch is padded with zeros to a multiple of [`BLOCK`]. The
//! first frame is at `lsn + 64`.

use std::ops::Range;

use corering_base::ids::{CommitTs, Epoch, Lsn, ShardId};
use corering_runtime::BLOCK;
use corering_runtime::cipher::TRAILER_LEN;

use super::frame;
use super::le::{fixed_u16, fixed_u32, fixed_u64, is_zero};

const MAGIC: Range<usize> = 0..4;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const VERSION: Range<usize> = CRC.end..CRC.end + 1;
const SHARD: Range<usize> = VERSION.end + 1..VERSION.end + 3;
const PAYLOAD_LEN: Range<usize> = SHARD.end..SHARD.end + 4;
const DB_ID: Range<usize> = PAYLOAD_LEN.end..PAYLOAD_LEN.end + 8;
const EPOCH: Range<usize> = DB_ID.end..DB_ID.end + 8;
const LSN: Range<usize> = EPOCH.end..EPOCH.end + 8;
const DURABLE: Range<usize> = LSN.end..LSN.end + 8;
const FRAMES: Range<usize> = DURABLE.end..DURABLE.end + 4;
const SETTLED: Range<usize> = FRAMES.end..FRAMES.end + 8;
const DETECTOR_TICK: Range<usize> = SETTLED.end..SETTLED.end + 4;
pub const BATCH_HEADER_LEN: usize = 64;
const _: () = assert!(DETECTOR_TICK.end == BATCH_HEADER_LEN);

const MAGIC_BYTES: [u8; 4] = *b"CRba";
const CURRENT_VERSION: u8 = 2;
const PREVIOUS_VERSION: u8 = 1;

/// The decoded header of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchHeader {
    pub db_id: u64,
    pub shard: ShardId,
    pub epoch: Epoch,
    pub lsn: Lsn,
    /// Everything before this LSN was durable when the batch was written.
    pub durable: Lsn,
    /// Bytes of frames after the header.
    pub payload_len: u32,
    pub frames: u32,
    /// When the batch was written, every commit of this shard up to this one was known to have
    /// committed.
    pub settled: CommitTs,
    /// The tick that all copy detector files had when the batch was written.
    pub detector_tick: u32,
}

/// Size in the log of a batch with `payload_len` bytes of frames.
pub fn batch_len(payload_len: usize) -> usize {
    (BATCH_HEADER_LEN + payload_len).next_multiple_of(BLOCK)
}

impl BatchHeader {
    pub fn encode(&self, out: &mut [u8]) {
        let out = &mut out[..BATCH_HEADER_LEN];
        out.fill(0);
        out[MAGIC].copy_from_slice(&MAGIC_BYTES);
        out[VERSION].copy_from_slice(&[CURRENT_VERSION]);
        out[SHARD].copy_from_slice(&self.shard.0.to_le_bytes());
        out[PAYLOAD_LEN].copy_from_slice(&self.payload_len.to_le_bytes());
        out[DB_ID].copy_from_slice(&self.db_id.to_le_bytes());
        out[EPOCH].copy_from_slice(&self.epoch.0.to_le_bytes());
        out[LSN].copy_from_slice(&self.lsn.0.to_le_bytes());
        out[DURABLE].copy_from_slice(&self.durable.0.to_le_bytes());
        out[FRAMES].copy_from_slice(&self.frames.to_le_bytes());
        out[SETTLED].copy_from_slice(&self.settled.0.to_le_bytes());
        out[DETECTOR_TICK].copy_from_slice(&self.detector_tick.to_le_bytes());
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
    }

    /// Size of the batch in the log, including padding.
    pub fn len(&self) -> usize {
        batch_len(self.payload_len as usize)
    }

    pub fn is_empty(&self) -> bool {
        self.frames == 0
    }

    /// The LSN at which its last frame ends.
    pub fn exact_end(&self) -> Lsn {
        self.lsn.advance(BATCH_HEADER_LEN as u64 + u64::from(self.payload_len))
    }

    pub fn end(&self) -> Lsn {
        self.lsn.advance(self.len() as u64)
    }
}

/// The result of decoding the start of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DecodedHeader {
    /// Zeros: never written, or erased by recovery.
    NeverWritten,
    Valid(BatchHeader),
    /// Anything else.
    Unreadable,
}

pub fn decode_header(bytes: &[u8]) -> DecodedHeader {
    let Some(bytes) = bytes.get(..BATCH_HEADER_LEN) else { return DecodedHeader::Unreadable };
    if is_zero(bytes) {
        return DecodedHeader::NeverWritten;
    }
    let detector_tick = fixed_u32(bytes, DETECTOR_TICK);
    let is_known = bytes[VERSION] == [CURRENT_VERSION] || bytes[VERSION] == [PREVIOUS_VERSION] && detector_tick == 0;
    if bytes[MAGIC] != MAGIC_BYTES
        || !is_known
        || crc32fast::hash(&bytes[CRC.end..]) != fixed_u32(bytes, CRC)
        || !is_zero(&bytes[VERSION.end..SHARD.start])
    {
        return DecodedHeader::Unreadable;
    }
    let header = BatchHeader {
        db_id: fixed_u64(bytes, DB_ID),
        shard: ShardId(fixed_u16(bytes, SHARD)),
        epoch: Epoch(fixed_u64(bytes, EPOCH)),
        lsn: Lsn(fixed_u64(bytes, LSN)),
        durable: Lsn(fixed_u64(bytes, DURABLE)),
        payload_len: fixed_u32(bytes, PAYLOAD_LEN),
        frames: fixed_u32(bytes, FRAMES),
        settled: CommitTs(fixed_u64(bytes, SETTLED)),
        detector_tick,
    };
    if header.lsn.max(header.durable) > Lsn::LIMIT { DecodedHeader::Unreadable } else { DecodedHeader::Valid(header) }
}

/// Iterates over the frames in bytes that start at `lsn`. Stops at the first incomplete or corrupt
/// frame.
#[derive(Clone)]
pub struct Frames<'a> {
    bytes: &'a [u8],
    at: usize,
    lsn: Lsn,
    /// The epoch that the checksums must match; `None` if all frames were verified before.
    epoch: Option<Epoch>,
    settled: CommitTs,
    /// Bytes at the end of each payload that are not part of the record.
    trailer_len: usize,
}

impl<'a> Frames<'a> {
    pub fn new(bytes: &'a [u8], lsn: Lsn, epoch: Epoch) -> Frames<'a> {
        Frames { bytes, at: 0, lsn, epoch: Some(epoch), settled: CommitTs::ZERO, trailer_len: 0 }
    }

    /// The frames of a batch that passed [`verify_body`].
    pub fn from_verified_batch(header: &BatchHeader, batch: &'a [u8]) -> Frames<'a> {
        let bytes = &batch[BATCH_HEADER_LEN..BATCH_HEADER_LEN + header.payload_len as usize];
        Frames::from_verified_bytes(header.lsn.advance(BATCH_HEADER_LEN as u64), bytes, header.settled)
    }

    /// Frames that were verified before, the first at `lsn`, with their batch's `settled` commit.
    pub fn from_verified_bytes(lsn: Lsn, bytes: &'a [u8], settled: CommitTs) -> Frames<'a> {
        Frames { bytes, at: 0, lsn, epoch: None, settled, trailer_len: 0 }
    }

    /// Decrypts the remaining frames into `buffer`, where they keep their LSNs. `decrypt` receives
    /// each LSN, envelope, and the space for its record. The error is the LSN at which it failed.
    pub fn decrypt(
        self,
        buffer: &mut Vec<u8>,
        mut decrypt: impl FnMut(Lsn, &[u8], &mut [u8]) -> Option<()>,
    ) -> Result<Frames<'_>, Lsn> {
        let (first, settled, mut end) = (self.lsn.advance(self.at as u64), self.settled, 0);
        self.bytes[self.at..].clone_into(buffer);
        for (lsn, envelope) in self {
            let len = envelope.len().checked_sub(TRAILER_LEN).ok_or(lsn)?;
            decrypt(lsn, envelope, &mut buffer[end + frame::FRAME_HEADER_LEN..][..len]).ok_or(lsn)?;
            end += frame::frame_len(envelope.len());
        }
        Ok(Frames { trailer_len: TRAILER_LEN, ..Frames::from_verified_bytes(first, &buffer[..end], settled) })
    }

    /// The commit that was settled when their batch was written; zero if unknown.
    pub fn settled(&self) -> CommitTs {
        self.settled
    }

    /// The LSN of the first frame, and the bytes of all frames.
    pub fn raw(&self) -> (Lsn, &'a [u8]) {
        (self.lsn, self.bytes)
    }

    /// Bytes of valid frames seen so far.
    pub fn consumed(&self) -> usize {
        self.at
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = (Lsn, &'a [u8]);

    fn next(&mut self) -> Option<(Lsn, &'a [u8])> {
        let lsn = self.lsn.advance(self.at as u64);
        let bytes = &self.bytes[self.at..];
        let payload = match self.epoch {
            Some(epoch) => frame::decode(bytes, lsn, epoch)?,
            None => frame::decode_unverified(bytes)?,
        };
        self.at += frame::frame_len(payload.len());
        Some((lsn, &payload[..payload.len() - self.trailer_len]))
    }
}

/// Whether `bytes`, a batch with this header, holds exactly the declared frames followed by zeros.
pub fn verify_body(header: &BatchHeader, bytes: &[u8]) -> bool {
    let end = BATCH_HEADER_LEN + header.payload_len as usize;
    if bytes.len() != header.len() || end > bytes.len() {
        return false;
    }
    let mut frames =
        Frames::new(&bytes[BATCH_HEADER_LEN..end], header.lsn.advance(BATCH_HEADER_LEN as u64), header.epoch);
    let count = frames.by_ref().count();
    count == header.frames as usize && frames.consumed() == header.payload_len as usize && is_zero(&bytes[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> BatchHeader {
        BatchHeader {
            db_id: 0x1122_3344_5566_7788,
            shard: ShardId(5),
            epoch: Epoch(9),
            lsn: Lsn(8192),
            durable: Lsn(4096),
            payload_len: 11,
            frames: 1,
            settled: CommitTs(0x0203),
            detector_tick: 7,
        }
    }

    fn batch() -> Vec<u8> {
        let mut bytes = vec![0; header().len()];
        header().encode(&mut bytes);
        bytes[BATCH_HEADER_LEN + 8..BATCH_HEADER_LEN + 11].copy_from_slice(b"abc");
        frame::finish(&mut bytes[BATCH_HEADER_LEN..], 3, Lsn(8192 + 64), Epoch(9));
        bytes
    }

    #[test]
    fn golden_bytes_of_a_header() {
        let mut out = [0xffu8; BATCH_HEADER_LEN];
        header().encode(&mut out);
        assert_eq!(out[..4], *b"CRba");
        assert_eq!(out[8..16], [2, 0, 5, 0, 11, 0, 0, 0]);
        assert_eq!(out[16..24], [0x88, 0x77, 0x66, 0x55, 0x44, 0x33, 0x22, 0x11]);
        assert_eq!(out[24..48], [9, 0, 0, 0, 0, 0, 0, 0, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0, 0, 0, 0]);
        assert_eq!(out[48..], [1, 0, 0, 0, 3, 2, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0]);
        assert_eq!(decode_header(&out), DecodedHeader::Valid(header()));
        out[VERSION].copy_from_slice(&[1]);
        out[DETECTOR_TICK].fill(0);
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(decode_header(&out), DecodedHeader::Valid(BatchHeader { detector_tick: 0, ..header() }));
    }

    /// Out-of-range LSNs would overflow later arithmetic.
    #[test]
    fn invalid_fields_are_unreadable_despite_a_valid_checksum() {
        let mut bytes = [0; BATCH_HEADER_LEN];
        for far in [Lsn(u64::MAX), Lsn(Lsn::LIMIT.0 + 1)] {
            for header in [BatchHeader { lsn: far, ..header() }, BatchHeader { durable: far, ..header() }] {
                header.encode(&mut bytes);
                assert_eq!(decode_header(&bytes), DecodedHeader::Unreadable);
            }
        }
        for reserved in VERSION.end..SHARD.start {
            header().encode(&mut bytes);
            bytes[reserved] = 1;
            let crc = crc32fast::hash(&bytes[CRC.end..]);
            bytes[CRC].copy_from_slice(&crc.to_le_bytes());
            assert_eq!(decode_header(&bytes), DecodedHeader::Unreadable, "byte {reserved}");
        }
    }

    #[test]
    fn zeros_decode_as_never_written_and_every_bit_flip_is_detected() {
        assert_eq!(decode_header(&[0; 64]), DecodedHeader::NeverWritten);
        let good = batch();
        assert!(verify_body(&header(), &good));
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let detected = match decode_header(&bytes) {
                DecodedHeader::Valid(found) => !verify_body(&found, &bytes),
                DecodedHeader::NeverWritten | DecodedHeader::Unreadable => true,
            };
            assert!(detected, "bit {bit}");
        }
    }
}
