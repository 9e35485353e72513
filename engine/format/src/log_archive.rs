//! The log archive, kept beside a database for point-in-time recovery: it rolls a backup forward to
//! any second (docs/internals/backup.md).
//!
//! Guards: a file is complete up to each seal. Data after its last seal is ignored.
//!
//! A file is a sequence of frames:
//!
//! ```text
//!  0       4     8      12    16
//!  | magic | crc | kind | len | payload …
//! ```
//!
//! `crc` covers the bytes after it, including the payload. In the archive of an encrypted database,
//! the payload of a records frame is an envelope, whose context is its offset and its file's name.
//!
//! | kind | payload |
//! |---|---|
//! | 1, begin | database id (u64); the commit after which the file has all commits (u64); flags (u64; absent in older files). Bit 0: the writer seals every second, even without commits |
//! | 2, records | records of one shard, in order: each as its length (u32) and the record (`record.rs`) |
//! | 3, seal | the commit up to which the file is complete (u64); its time in Unix ms (u64); the ring version (u64); for each shard, the LSN from which to read its log next (u64). A heartbeat repeats the previous seal's commit and omits the LSNs |

use std::borrow::Cow;
use std::ops::Range;
use std::path::Path;

use corering_base::ids::{CommitTs, Lsn};
use corering_runtime::cipher::{Cipher, Purpose};

use super::damage::Damage;
use super::encrypted_record::NOT_AUTHENTIC;
use super::le::{Reader, fixed_u32, u64_at};

const MAGIC: Range<usize> = 0..4;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const KIND: Range<usize> = CRC.end..CRC.end + 4;
const LEN: Range<usize> = KIND.end..KIND.end + 4;
pub const ARCHIVE_HEADER_LEN: usize = LEN.end;
const _: () = assert!(ARCHIVE_HEADER_LEN == 16);
const MAGIC_BYTES: [u8; 4] = *b"CRkl";

const BEGIN: u32 = 1;
const RECORDS: u32 = 2;
const SEAL: u32 = 3;
const HAS_HEARTBEATS: u64 = 1;
/// Three numbers, plus one per shard.
const SEAL_LEN_MAX: usize = 8 * (3 + u16::MAX as usize);

/// A seal: the archive is complete up to a commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Seal {
    pub upto: CommitTs,
    pub wall_ms: u64,
    pub ring_version: u64,
    /// The next LSN to read, by shard.
    pub next: Vec<Lsn>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ArchiveFrame<'a> {
    Begin { db_id: u64, after: CommitTs },
    Records(Records<'a>),
    Seal(Seal),
}

/// The records of one frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Records<'a>(&'a [u8]);

impl<'a> Iterator for Records<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (len, rest) = self.0.split_at_checked(4)?;
        let (record, rest) = rest.split_at_checked(fixed_u32(len, 0..4) as usize)?;
        self.0 = rest;
        Some(record)
    }
}

/// The name of the file with the commits after `after`. One database's names sort in commit order.
pub fn file_name(db_id: u64, after: CommitTs) -> String {
    format!("{db_id:016x}-{:020}.kept", after.0)
}

/// The name of a new file until its first seal is durable.
pub fn unsealed_file_name(db_id: u64) -> String {
    format!("{db_id:016x}.unsealed")
}

/// Parses a file name into the database id and the commit.
pub fn parse_file_name(name: &str) -> Option<(u64, CommitTs)> {
    let (db_id, after) = name.strip_suffix(".kept")?.split_once('-')?;
    let (db_id, after) = (u64::from_str_radix(db_id, 16).ok()?, CommitTs(after.parse().ok()?));
    (file_name(db_id, after) == name).then_some((db_id, after))
}

/// The name of the empty file that stands for a gap between two commits, until a backup has made up for it.
pub fn gap_file_name(db_id: u64, after: CommitTs, upto: CommitTs) -> String {
    format!("{db_id:016x}-{}-{}.gap", after.0, upto.0)
}

/// Returns the two commits, if this is the name of a gap of that database.
pub fn parse_gap_file_name(db_id: u64, name: &str) -> Option<(CommitTs, CommitTs)> {
    let (after, upto) = name.strip_suffix(".gap")?.split_once('-')?.1.split_once('-')?;
    let (after, upto) = (CommitTs(after.parse().ok()?), CommitTs(upto.parse().ok()?));
    (gap_file_name(db_id, after, upto) == name).then_some((after, upto))
}

/// A records frame under construction.
pub struct RecordsFrame(Vec<u8>);

impl Default for RecordsFrame {
    fn default() -> RecordsFrame {
        RecordsFrame(vec![0; ARCHIVE_HEADER_LEN])
    }
}

impl RecordsFrame {
    pub fn push(&mut self, record: &[u8]) {
        self.0.extend((record.len() as u32).to_le_bytes());
        self.0.extend_from_slice(record);
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.len() == ARCHIVE_HEADER_LEN
    }

    pub fn finish(self) -> Vec<u8> {
        finish(self.0, RECORDS)
    }
}

pub fn encode_begin(db_id: u64, after: CommitTs) -> Vec<u8> {
    let mut out = vec![0; ARCHIVE_HEADER_LEN];
    out.extend(db_id.to_le_bytes());
    out.extend(after.0.to_le_bytes());
    out.extend(HAS_HEARTBEATS.to_le_bytes());
    finish(out, BEGIN)
}

/// Whether the file with this begin frame has a seal for every second in which it was written.
pub fn has_heartbeats(begin: &[u8]) -> bool {
    u64_at(begin, ARCHIVE_HEADER_LEN + 16..ARCHIVE_HEADER_LEN + 24).is_some_and(|flags| flags & HAS_HEARTBEATS != 0)
}

/// Whether these bytes begin like a seal. Its checksum is not verified.
pub fn may_be_seal(head: &[u8]) -> bool {
    payload_len(head).is_some_and(|len| len <= SEAL_LEN_MAX && fixed_u32(head, KIND) == SEAL)
}

impl Seal {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; ARCHIVE_HEADER_LEN];
        for number in [self.upto.0, self.wall_ms, self.ring_version] {
            out.extend(number.to_le_bytes());
        }
        self.next.iter().for_each(|next| out.extend(next.0.to_le_bytes()));
        finish(out, SEAL)
    }
}

fn finish(mut frame: Vec<u8>, kind: u32) -> Vec<u8> {
    let len = (frame.len() - ARCHIVE_HEADER_LEN) as u32;
    frame[MAGIC].copy_from_slice(&MAGIC_BYTES);
    frame[KIND].copy_from_slice(&kind.to_le_bytes());
    frame[LEN].copy_from_slice(&len.to_le_bytes());
    let crc = crc32fast::hash(&frame[CRC.end..]);
    frame[CRC].copy_from_slice(&crc.to_le_bytes());
    frame
}

/// The payload length in this frame header; `None` if no frame starts here.
pub fn payload_len(head: &[u8]) -> Option<usize> {
    let head = head.get(..ARCHIVE_HEADER_LEN)?;
    (head[MAGIC] == MAGIC_BYTES).then(|| fixed_u32(head, LEN) as usize)
}

/// Decodes a frame and its payload.
pub fn decode(frame: &[u8]) -> Result<ArchiveFrame<'_>, Damage> {
    let mut reader = Reader::new(frame);
    let head = reader.take(ARCHIVE_HEADER_LEN, "a frame")?;
    if head[MAGIC] != MAGIC_BYTES || crc32fast::hash(&frame[CRC.end..]) != fixed_u32(head, CRC) {
        return Err(Damage::new(0, "incomplete or corrupt frame in the log archive"));
    }
    let payload = reader.take(fixed_u32(head, LEN) as usize, "a frame's payload")?;
    let mut numbers = payload.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    let mut number =
        || numbers.next().ok_or_else(|| Damage::new(ARCHIVE_HEADER_LEN, "the frame's payload is too short"));
    match fixed_u32(head, KIND) {
        BEGIN => Ok(ArchiveFrame::Begin { db_id: number()?, after: CommitTs(number()?) }),
        RECORDS => Ok(ArchiveFrame::Records(Records(payload))),
        SEAL => {
            let (upto, wall_ms, ring_version) = (CommitTs(number()?), number()?, number()?);
            Ok(ArchiveFrame::Seal(Seal { upto, wall_ms, ring_version, next: numbers.map(Lsn).collect() }))
        }
        kind => Err(Damage::new(KIND.start, format!("a frame of the unknown kind {kind}; a newer version wrote it"))),
    }
}

fn context(name: &Path, offset: u64) -> Vec<u8> {
    [&offset.to_le_bytes(), name.as_os_str().as_encoded_bytes()].concat()
}

/// Returns the bytes to store for a frame at `offset` in the file `name`.
pub fn encrypt_frame<'a>(cipher: Option<&Cipher>, name: &Path, offset: u64, frame: &'a [u8]) -> Cow<'a, [u8]> {
    let Some(cipher) = cipher.filter(|_| fixed_u32(frame, KIND) == RECORDS) else { return frame.into() };
    let (header, records) = frame.split_at(ARCHIVE_HEADER_LEN);
    let envelope = cipher.encryptor().encrypt(Purpose::ArchiveFrame, &context(name, offset), records);
    finish([header, &envelope].concat(), RECORDS).into()
}

impl<'a> Records<'a> {
    /// Reverses [`encrypt_frame`]. With a cipher, the returned records are in `buffer`.
    pub fn decrypt(
        self,
        cipher: Option<&Cipher>,
        name: &Path,
        offset: u64,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Records<'a>, Damage> {
        let Some(cipher) = cipher else { return Ok(self) };
        let records = cipher.decrypt(Purpose::ArchiveFrame, &context(name, offset), self.0);
        *buffer = records.ok_or_else(|| Damage::new(0, NOT_AUTHENTIC))?;
        Ok(Records(buffer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_a_seal() {
        let seal = Seal { upto: CommitTs(2), wall_ms: 3, ring_version: 4, next: vec![Lsn(4096)] };
        let bytes = seal.encode();
        let mut expected = vec![3, 0, 0, 0, 32, 0, 0, 0];
        for number in [2u64, 3, 4, 4096] {
            expected.extend(number.to_le_bytes());
        }
        assert_eq!(bytes[..4], *b"CRkl");
        assert_eq!(bytes[8..], expected);
        assert_eq!(decode(&bytes), Ok(ArchiveFrame::Seal(seal)));
    }

    #[test]
    fn records_round_trip_in_order_and_a_torn_frame_is_rejected() {
        let mut frame = RecordsFrame::default();
        assert!(frame.is_empty());
        for record in [&b"one"[..], b"", b"three"] {
            frame.push(record);
        }
        let bytes = frame.finish();
        let Ok(ArchiveFrame::Records(records)) = decode(&bytes) else { panic!("expected a records frame") };
        assert_eq!(records.collect::<Vec<_>>(), [&b"one"[..], b"", b"three"]);
        assert_eq!(payload_len(&bytes), Some(bytes.len() - ARCHIVE_HEADER_LEN));
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "truncated at {len}");
        }
    }

    #[test]
    fn names_are_in_the_order_of_commits() {
        let names = [CommitTs(9), CommitTs(10), CommitTs(u64::MAX)].map(|after| file_name(7, after));
        assert!(names.is_sorted());
        assert_eq!(parse_file_name(&names[1]), Some((7, CommitTs(10))));
        assert_eq!(parse_file_name("0000000000000007-10.kept"), None);
    }
}
