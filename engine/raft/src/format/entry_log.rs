//! The on-disk format of the Raft log: segment files of batches, one batch per write.
//!
//! ```text
//!  the first block of a segment:
//!  0       8     12        14  16        24        32        40      48          56           64 ... 4096
//!  | magic | crc | version | 0 | cluster | replica | segment | batch | prev_term | prev_index | zeros
//!
//!  a batch, at the start of a block:
//!  0     4     8         16      24          32           40       48      52
//!  | crc | len | segment | batch | prev_term | prev_index | commit | count | entries (`entry.rs`) ... | zeros
//! ```
//!
//! Each `crc` covers what follows it; a batch's covers up to `len`, which counts from the start of
//! the batch. Batches are numbered across all segments, and a segment's header has the number of
//! its first batch. Stale data in a recycled file is therefore never taken for a batch, and a
//! missing batch is detected.
//!
//! The entries of a batch follow `prev`, and replace everything that the log had after it. In an
//! encrypted log they form one envelope, whose context is the header from `segment` on.

use std::ops::Range;

use corering_format::damage::Damage;
use corering_format::encrypted_record::NOT_AUTHENTIC;
use corering_format::le::{Reader, fixed_u16, fixed_u32, fixed_u64, is_zero};
use corering_runtime::cipher::{Cipher, Encryptor, Purpose, TRAILER_LEN};
use corering_runtime::{AlignedBuf, BLOCK, IoBuf};

use super::entry::{entry_len, put_entry, read_entry};
use crate::protocol::Entry;
use crate::{LogId, LogIndex, ReplicaId, Term};

const MAGIC: Range<usize> = 0..8;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const VERSION: Range<usize> = CRC.end..CRC.end + 2;
const CLUSTER: Range<usize> = VERSION.end + 2..VERSION.end + 10;
const REPLICA: Range<usize> = CLUSTER.end..CLUSTER.end + 8;
const SEGMENT: Range<usize> = REPLICA.end..REPLICA.end + 8;
const BATCH: Range<usize> = SEGMENT.end..SEGMENT.end + 8;
const PREV_TERM: Range<usize> = BATCH.end..BATCH.end + 8;
const PREV_INDEX: Range<usize> = PREV_TERM.end..PREV_TERM.end + 8;
const _: () = assert!(PREV_INDEX.end == 64);
const MAGIC_BYTES: [u8; 8] = *b"CRentseg";
const CURRENT_VERSION: u16 = 1;

const BATCH_CRC: Range<usize> = 0..4;
const BATCH_LEN: Range<usize> = BATCH_CRC.end..BATCH_CRC.end + 4;
const BATCH_SEGMENT: Range<usize> = BATCH_LEN.end..BATCH_LEN.end + 8;
const BATCH_NUMBER: Range<usize> = BATCH_SEGMENT.end..BATCH_SEGMENT.end + 8;
const BATCH_HEADER_LEN: usize = 52;
const _: () = assert!(BATCH_NUMBER.end == 24);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogSegmentHeader {
    pub cluster: u64,
    pub replica: ReplicaId,
    /// The number in the file's name.
    pub segment: u64,
    /// The number of the first batch.
    pub batch: u64,
    /// The entry that precedes the first one in this segment. Once earlier segments are removed,
    /// the log starts after it.
    pub prev: LogId,
}

impl LogSegmentHeader {
    /// Encodes the whole first block.
    pub fn encode(&self) -> IoBuf {
        let mut out = AlignedBuf::zeroed(BLOCK);
        out[MAGIC].copy_from_slice(&MAGIC_BYTES);
        out[VERSION].copy_from_slice(&CURRENT_VERSION.to_le_bytes());
        let numbers = [self.cluster, self.replica.0, self.segment, self.batch, self.prev.term.0, self.prev.index.0];
        for (range, number) in [CLUSTER, REPLICA, SEGMENT, BATCH, PREV_TERM, PREV_INDEX].into_iter().zip(numbers) {
            out[range].copy_from_slice(&number.to_le_bytes());
        }
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
        IoBuf::heap(out, BLOCK)
    }

    /// Returns `None` if the header is absent, torn or damaged.
    pub fn decode(block: &[u8]) -> Option<LogSegmentHeader> {
        let is_valid = block.len() == BLOCK
            && block[MAGIC] == MAGIC_BYTES
            && fixed_u16(block, VERSION) == CURRENT_VERSION
            && crc32fast::hash(&block[CRC.end..]) == fixed_u32(block, CRC)
            && is_zero(&block[PREV_INDEX.end..]);
        is_valid.then(|| LogSegmentHeader {
            cluster: fixed_u64(block, CLUSTER),
            replica: ReplicaId(fixed_u64(block, REPLICA)),
            segment: fixed_u64(block, SEGMENT),
            batch: fixed_u64(block, BATCH),
            prev: LogId { term: Term(fixed_u64(block, PREV_TERM)), index: LogIndex(fixed_u64(block, PREV_INDEX)) },
        })
    }
}

/// What one write adds to the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogBatch {
    pub segment: u64,
    pub number: u64,
    pub prev: LogId,
    /// The commit index at the time of the write.
    pub commit_index: LogIndex,
    pub entries: Vec<Entry>,
}

impl LogBatch {
    /// The length of a batch of these entries, rounded up to whole blocks.
    pub fn disk_len(entries: &[Entry]) -> usize {
        LogBatch::disk_len_with(entries, None)
    }

    /// Like [`LogBatch::disk_len`], for a log that may be encrypted.
    pub fn disk_len_with(entries: &[Entry], cipher: Option<&Cipher>) -> usize {
        (BATCH_HEADER_LEN + cipher.map_or(0, |_| TRAILER_LEN) + entries.iter().map(entry_len).sum::<usize>())
            .next_multiple_of(BLOCK)
    }

    /// Encodes the batch, padded to whole blocks.
    pub fn encode(&self) -> IoBuf {
        self.encode_with(None)
    }

    /// Like [`LogBatch::encode`], for a log that may be encrypted.
    pub fn encode_with(&self, encryptor: Option<&mut Encryptor>) -> IoBuf {
        let mut out = vec![0; 8];
        let numbers = [self.segment, self.number, self.prev.term.0, self.prev.index.0, self.commit_index.0];
        numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
        out.extend_from_slice(&(self.entries.len() as u32).to_le_bytes());
        self.entries.iter().for_each(|entry| put_entry(&mut out, entry));
        if let Some(encryptor) = encryptor {
            out.extend_from_slice(&[0; TRAILER_LEN]);
            let (header, entries) = out.split_at_mut(BATCH_HEADER_LEN);
            encryptor.renewed().encrypt_in_place(Purpose::RaftBatch, &header[BATCH_LEN.end..], entries);
        }
        let len = out.len() as u32;
        out[BATCH_LEN].copy_from_slice(&len.to_le_bytes());
        let crc = crc32fast::hash(&out[BATCH_CRC.end..]);
        out[BATCH_CRC].copy_from_slice(&crc.to_le_bytes());
        let mut blocks = AlignedBuf::zeroed(out.len());
        blocks[..out.len()].copy_from_slice(&out);
        let len = blocks.len();
        IoBuf::heap(blocks, len)
    }

    /// Decodes the batch at the start of `bytes`, and returns it with its padded length. `None`: no
    /// batch of that segment with a valid checksum starts there.
    pub fn decode(bytes: &[u8], segment: u64) -> Option<Result<(LogBatch, usize), Damage>> {
        LogBatch::decode_with(bytes, segment, None)
    }

    /// Like [`LogBatch::decode`], for a log that may be encrypted.
    pub fn decode_with(
        bytes: &[u8],
        segment: u64,
        cipher: Option<&Cipher>,
    ) -> Option<Result<(LogBatch, usize), Damage>> {
        let header = bytes.get(..BATCH_HEADER_LEN)?;
        let len = fixed_u32(header, BATCH_LEN) as usize;
        if len < BATCH_HEADER_LEN || fixed_u64(header, BATCH_SEGMENT) != segment {
            return None;
        }
        let checked = bytes.get(BATCH_CRC.end..len)?;
        if crc32fast::hash(checked) != fixed_u32(header, BATCH_CRC) {
            return None;
        }
        let batch = match cipher {
            None => read_batch(&bytes[..len]),
            Some(cipher) => cipher
                .decrypt(Purpose::RaftBatch, &header[BATCH_LEN.end..], &bytes[BATCH_HEADER_LEN..len])
                .ok_or_else(|| Damage::new(0, NOT_AUTHENTIC))
                .and_then(|entries| read_batch(&[header, &entries].concat())),
        };
        Some(batch.map(|batch| (batch, len.next_multiple_of(BLOCK))))
    }
}

fn read_batch(bytes: &[u8]) -> Result<LogBatch, Damage> {
    let mut reader = Reader::new(bytes);
    reader.take(BATCH_LEN.end, "a checksum")?;
    let (segment, number) = (reader.u64("the segment")?, reader.u64("the batch's number")?);
    let prev = LogId { term: Term(reader.u64("a term")?), index: LogIndex(reader.u64("an index")?) };
    let commit_index = LogIndex(reader.u64("the commit index")?);
    let count = reader.u32("the entry count")?;
    let mut entries = Vec::new();
    for _ in 0..count {
        entries.push(read_entry(&mut reader)?);
    }
    Ok(LogBatch { segment, number, prev, commit_index, entries })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Payload;

    const PREV: LogId = LogId { term: Term(5), index: LogIndex(6) };

    #[test]
    fn golden_bytes_of_a_segment_and_every_bit_flip() {
        let header = LogSegmentHeader { cluster: 1, replica: ReplicaId(2), segment: 3, batch: 4, prev: PREV };
        let block = header.encode();
        assert_eq!(block[..8], *b"CRentseg");
        assert_eq!(block[12..32], [1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(block[32..48], [3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(block[48..64], [5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(LogSegmentHeader::decode(&block), Some(header));
        for bit in 0..block.len() * 8 {
            let mut bytes = block.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(LogSegmentHeader::decode(&bytes), None, "bit {bit}");
        }
    }

    #[test]
    fn golden_bytes_of_a_batch_and_every_bit_flip() {
        let entries = vec![Entry { term: Term(7), payload: Payload::Data(b"hi".as_slice().into()) }];
        let batch = LogBatch { segment: 3, number: 4, prev: PREV, commit_index: LogIndex(2), entries };
        let blocks = batch.encode();
        assert_eq!((blocks.len(), LogBatch::disk_len(&batch.entries)), (BLOCK, BLOCK));
        assert_eq!(blocks[4..24], [70, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(blocks[24..40], [5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(blocks[40..52], [2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(blocks[52..70], [7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, b'h', b'i']);
        assert_eq!(LogBatch::decode(&blocks, 3), Some(Ok((batch, BLOCK))));
        assert_eq!(LogBatch::decode(&blocks, 2), None);
        for bit in 0..70 * 8 {
            let mut bytes = blocks.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(LogBatch::decode(&bytes, 3), None, "bit {bit}");
        }
    }
}
