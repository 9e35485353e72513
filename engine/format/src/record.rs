//! A write-ahead log record: the changes of one atomic operation to one shard, stored as a frame's
//! payload.
//!
//! ```text
//!  0      1      2        4         8          16
//!  | type | 0    | shards | op_count| commit_ts | a u16 for each shard ... | ops ...
//!
//!  an op:
//!  0       1
//!  | flags | the rest of the change (change.rs) ...
//! ```
//!
//! - `WRITE` is a single-shard commit and lists no shards.
//! - `PART` is one shard's part of a cross-shard commit and lists all its shards in ascending
//!   order. It takes effect only if each of them has its part (docs/internals/commits.md).
//! - `ABORT` has neither shards nor ops. It aborts the preceding records from `commit_ts` on.
//!
//! A reader rejects the log on an unknown type instead of skipping the record. The same holds for a
//! non-zero reserved byte, an unknown flag, and an encoding that is not the shortest.

use std::ops::Range;

use corering_base::ids::{CommitTs, Keyspace, ShardId};

use super::block::Op;
use super::change::{self, ChangeHeader};
use super::le::{fixed_u16, fixed_u32, fixed_u64, is_zero};

const TYPE: Range<usize> = 0..1;
const SHARDS: Range<usize> = 2..4;
const OP_COUNT: Range<usize> = SHARDS.end..SHARDS.end + 4;
const COMMIT_TS: Range<usize> = OP_COUNT.end..OP_COUNT.end + 8;
pub const RECORD_HEADER_LEN: usize = COMMIT_TS.end;

const _: () = assert!(RECORD_HEADER_LEN == 16);

const TYPE_WRITE: u8 = 1;
const TYPE_PART: u8 = 2;
const TYPE_ABORT: u8 = 3;
const SHARD_LEN: usize = 2;

/// A borrowed change to one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpRef<'a> {
    pub keyspace: Keyspace,
    pub key: &'a [u8],
    pub change: Op<'a>,
}

impl OpRef<'_> {
    #[inline(always)]
    pub fn encoded_len(&self) -> usize {
        1 + self.head().encoded_len() + self.byte_len()
    }

    #[inline(always)]
    fn head(&self) -> ChangeHeader {
        ChangeHeader::new(self.keyspace, self.key, &self.change)
    }

    /// Encodes the op at the front of `out`. Returns the rest of `out`.
    #[inline(always)]
    fn encode(self, out: &mut [u8]) -> &mut [u8] {
        let head = self.head();
        let out = head.put(change::put(out, &[head.flags]));
        change::put(change::put(out, self.key), self.change.value())
    }

    /// Length of its key plus its value.
    #[inline]
    pub fn byte_len(&self) -> usize {
        self.key.len() + self.change.value_len()
    }
}

/// The shard list of a single-shard record.
pub const SINGLE_SHARD: &[ShardId] = &[];

/// Bytes that [`encode`] writes for these ops.
#[inline(always)]
pub fn encoded_len<'a>(shards: &[ShardId], ops: impl Iterator<Item = OpRef<'a>>) -> usize {
    let mut len = RECORD_HEADER_LEN + shards.len() * SHARD_LEN;
    for op in ops {
        len += op.encoded_len();
    }
    len
}

#[inline]
fn encode_header(header: &mut [u8], kind: u8, shards: usize, op_count: u32, commit_ts: CommitTs) {
    header.fill(0);
    header[TYPE][0] = kind;
    header[SHARDS].copy_from_slice(&u16::try_from(shards).expect("shards are numbered in 16 bits").to_le_bytes());
    header[OP_COUNT].copy_from_slice(&op_count.to_le_bytes());
    header[COMMIT_TS].copy_from_slice(&commit_ts.0.to_le_bytes());
}

/// Encodes a record into `out`, which must have exactly the right length. `shards` lists all shards
/// of the commit in ascending order, or is [`SINGLE_SHARD`].
#[inline]
pub fn encode<'a>(out: &mut [u8], commit_ts: CommitTs, shards: &[ShardId], ops: impl Iterator<Item = OpRef<'a>>) {
    let (header, rest) = out.split_at_mut(RECORD_HEADER_LEN);
    let (shard_list, mut rest) = rest.split_at_mut(shards.len() * SHARD_LEN);
    for (out, shard) in shard_list.as_chunks_mut::<SHARD_LEN>().0.iter_mut().zip(shards) {
        *out = shard.0.to_le_bytes();
    }
    let mut count = 0u32;
    for op in ops {
        rest = op.encode(rest);
        count += 1;
    }
    assert!(rest.is_empty(), "the length was computed from the same ops");
    encode_header(header, if shards.is_empty() { TYPE_WRITE } else { TYPE_PART }, shards.len(), count, commit_ts);
}

/// Size of an abort record.
pub const ABORT_LEN: usize = RECORD_HEADER_LEN;

/// Encodes a record that aborts all preceding records from commit `first` on.
pub fn encode_abort(out: &mut [u8], first: CommitTs) {
    encode_header(&mut out[..ABORT_LEN], TYPE_ABORT, 0, 0, first);
}

/// The type of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordKind<'a> {
    /// A single-shard commit.
    Write,
    /// One part of a cross-shard commit.
    Part(ShardList<'a>),
    /// Aborts the preceding records from its commit on.
    Abort,
}

/// The shards of a commit, ascending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardList<'a> {
    bytes: &'a [u8],
}

impl<'a> ShardList<'a> {
    pub fn iter(self) -> impl Iterator<Item = ShardId> + 'a {
        self.bytes.as_chunks::<SHARD_LEN>().0.iter().map(|bytes| ShardId(u16::from_le_bytes(*bytes)))
    }
}

/// A decoded record. Its ops are validated during iteration.
#[derive(Clone, Copy, Debug)]
pub struct RecordRef<'a> {
    pub commit_ts: CommitTs,
    pub kind: RecordKind<'a>,
    pub(super) op_count: u32,
    pub(super) ops: &'a [u8],
}

/// Why a payload is not a valid record. The frame's checksum matched, so this is not a torn write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BadRecord {
    TooShort,
    UnknownType(u8),
    UnknownOp(u8),
    /// A reserved byte is not zero.
    Reserved,
    /// A part of a cross-shard commit does not list several shards in ascending order.
    Shards,
    TrailingBytes,
    /// An encrypted record does not decrypt.
    NotAuthentic,
}

impl std::fmt::Display for BadRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            BadRecord::TooShort => f.write_str("a record is shorter than its length fields require"),
            BadRecord::UnknownType(t) => write!(f, "a record has the unknown type {t}; a newer version wrote it"),
            BadRecord::UnknownOp(op) => {
                write!(f, "a record holds the unknown operation {op}; a newer version wrote it")
            }
            BadRecord::Reserved => {
                f.write_str("a record sets bytes that this version does not know; a newer version wrote it")
            }
            BadRecord::Shards => f.write_str("a record does not list the shards of its commit in ascending order"),
            BadRecord::NotAuthentic => f.write_str(super::encrypted_record::NOT_AUTHENTIC),
            BadRecord::TrailingBytes => f.write_str("a record has trailing bytes after its last operation"),
        }
    }
}

impl<'a> RecordRef<'a> {
    #[inline]
    pub fn decode(payload: &'a [u8]) -> Result<RecordRef<'a>, BadRecord> {
        let header = payload.get(..RECORD_HEADER_LEN).ok_or(BadRecord::TooShort)?;
        let (kind, shards) = (header[TYPE][0], usize::from(fixed_u16(header, SHARDS)));
        if !matches!(kind, TYPE_WRITE | TYPE_PART | TYPE_ABORT) {
            return Err(BadRecord::UnknownType(kind));
        }
        if !is_zero(&header[TYPE.end..SHARDS.start]) || (kind != TYPE_PART && shards > 0) {
            return Err(BadRecord::Reserved);
        }
        let op_count = fixed_u32(header, OP_COUNT);
        let rest = &payload[RECORD_HEADER_LEN..];
        let (shard_list, ops) = rest.split_at_checked(shards * SHARD_LEN).ok_or(BadRecord::TooShort)?;
        let shard_list = ShardList { bytes: shard_list };
        let kind = match kind {
            TYPE_WRITE => RecordKind::Write,
            TYPE_PART if shards < 2 || !shard_list.iter().is_sorted_by(|a, b| a < b) => return Err(BadRecord::Shards),
            TYPE_PART => RecordKind::Part(shard_list),
            _ if op_count == 0 => RecordKind::Abort,
            _ => return Err(BadRecord::Reserved),
        };
        Ok(RecordRef { commit_ts: CommitTs(fixed_u64(header, COMMIT_TS)), kind, op_count, ops })
    }

    /// Calls `visit` with each op in order. Stops at the first invalid one.
    pub fn for_each(&self, mut visit: impl FnMut(OpRef<'a>)) -> Result<(), BadRecord> {
        let mut bytes = self.ops;
        for _ in 0..self.op_count {
            let (flags, rest) = bytes.split_first().ok_or(BadRecord::TooShort)?;
            if !change::are_flags_known(*flags) {
                return Err(BadRecord::UnknownOp(*flags));
            }
            let (keyspace, key, change, rest) = change::split(*flags, rest).ok_or(BadRecord::TooShort)?;
            let op = OpRef { keyspace, key, change };
            if op.head().flags != *flags {
                return Err(BadRecord::Reserved);
            }
            bytes = rest;
            visit(op);
        }
        if bytes.is_empty() { Ok(()) } else { Err(BadRecord::TrailingBytes) }
    }

    /// Checks that every op can be decoded.
    pub fn check(&self) -> Result<(), BadRecord> {
        self.for_each(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{Expiry, Kind};
    use proptest::prelude::*;

    use super::*;

    fn encoded(ts: u64, shards: &[ShardId], ops: &[OpRef<'_>]) -> Vec<u8> {
        let mut out = vec![0xff; encoded_len(shards, ops.iter().copied())];
        encode(&mut out, CommitTs(ts), shards, ops.iter().copied());
        out
    }

    #[test]
    fn golden_bytes_of_a_put_and_a_delete() {
        let put = OpRef {
            keyspace: Keyspace(2),
            key: b"k",
            change: Op::Put { value: b"vv", kind: Kind(3), expiry: Expiry(9) },
        };
        let delete = OpRef { keyspace: Keyspace(0), key: b"d", change: Op::Delete };
        let expected: &[u8] = &[
            1, 0, 0, 0, 3, 0, 0, 0, 77, 0, 0, 0, 0, 0, 0, 0, // record: type, ops, commit
            14, 3, 2, 0, 9, 0, 0, 0, 0, 0, 0, 0, 1, 2, b'k', b'v', b'v', // put
            0, 1, 0, b'p', // plain put
            1, 1, b'd', // delete
        ];
        let plain = OpRef {
            keyspace: Keyspace(0),
            key: b"p",
            change: Op::Put { value: b"", kind: Kind(0), expiry: Expiry(0) },
        };
        assert_eq!(encoded(77, &[], &[put, plain, delete]), expected);
    }

    #[test]
    fn golden_bytes_of_a_part_and_an_abort() {
        let delete = OpRef { keyspace: Keyspace(0), key: b"d", change: Op::Delete };
        let expected: &[u8] = &[
            2, 0, 2, 0, 1, 0, 0, 0, 78, 0, 0, 0, 0, 0, 0, 0, // record: type, shards, ops, commit
            1, 0, 4, 1, // shards
            1, 1, b'd', // delete
        ];
        assert_eq!(encoded(78, &[ShardId(1), ShardId(260)], &[delete]), expected);
        let mut abort = [0xff; ABORT_LEN];
        encode_abort(&mut abort, CommitTs(78));
        assert_eq!(abort, [3, 0, 0, 0, 0, 0, 0, 0, 78, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(RecordRef::decode(&abort).unwrap().kind, RecordKind::Abort);
    }

    #[test]
    fn invalid_shard_lists_are_rejected() {
        for shards in [&[3][..], &[3, 3], &[4, 3], &[]] {
            let shards: Vec<ShardId> = shards.iter().map(|n| ShardId(*n)).collect();
            let mut bytes = encoded(1, &shards, &[]);
            bytes[0] = TYPE_PART;
            assert_eq!(RecordRef::decode(&bytes).unwrap_err(), BadRecord::Shards, "{shards:?}");
        }
        let mut write = encoded(1, &[ShardId(1), ShardId(2)], &[]);
        write[0] = TYPE_WRITE;
        assert_eq!(RecordRef::decode(&write).unwrap_err(), BadRecord::Reserved);
    }

    proptest! {
        #[test]
        fn encode_and_decode_agree(ops in proptest::collection::vec(
            (any::<u16>(), proptest::collection::vec(any::<u8>(), 0..40),
             proptest::option::of((proptest::collection::vec(any::<u8>(), 0..60), any::<u8>(), any::<u64>()))), 0..8),
            shards in proptest::collection::btree_set(any::<u16>(), 2..6), is_single_shard in any::<bool>()) {
            let refs: Vec<OpRef<'_>> = ops.iter().map(|(ks, key, put)| OpRef {
                keyspace: Keyspace(*ks),
                key,
                change: match put {
                    Some((value, kind, expiry)) => Op::Put { value, kind: Kind(*kind), expiry: Expiry(*expiry) },
                    None => Op::Delete,
                },
            }).collect();
            let shards: Vec<ShardId> = if is_single_shard { Vec::new() } else { shards.into_iter().map(ShardId).collect() };
            let bytes = encoded(5, &shards, &refs);
            let record = RecordRef::decode(&bytes).unwrap();
            match record.kind {
                RecordKind::Write => prop_assert!(is_single_shard),
                RecordKind::Part(shard_list) => prop_assert!(shard_list.iter().eq(shards.iter().copied())),
                RecordKind::Abort => prop_assert!(false),
            }
            prop_assert_eq!(record.commit_ts, CommitTs(5));
            let mut seen = Vec::new();
            record.for_each(|op| seen.push(op)).unwrap();
            prop_assert_eq!(seen, refs);
        }

        #[test]
        fn altered_bytes_are_rejected_or_round_trip(at in 0usize..60, byte in any::<u8>(), key in 0usize..3, expiry in 0u64..2) {
            let ops = [
                OpRef { keyspace: Keyspace(0), key: &[7; 3][..key], change: Op::Delete },
                OpRef { keyspace: Keyspace(1), key: b"k", change: Op::Put { value: b"vv", kind: Kind(1), expiry: Expiry(expiry) } },
                OpRef { keyspace: Keyspace(0), key: b"", change: Op::Put { value: &[1; 5], kind: Kind(0), expiry: Expiry(0) } },
            ];
            let mut bytes = encoded(5, &[], &ops);
            let at = at % bytes.len();
            bytes[at] = byte;
            let mut seen = Vec::new();
            if let Ok(record) = RecordRef::decode(&bytes) && record.for_each(|op| seen.push(op)).is_ok() {
                prop_assert_eq!(encoded(record.commit_ts.0, &[], &seen), bytes);
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(record) = RecordRef::decode(&bytes) {
                let _ = record.check();
            }
        }
    }
}
