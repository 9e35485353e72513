//! An SSTable data block: entries ordered by keyspace, key, and newest version first.
//!
//! Guards: bytes of another block, table or database are detected, and so is any flipped bit. The
//! entry decoder checks every length against the block, regardless of the checksum.
//! Does not: know where blocks are in the file (`table_index.rs`) or pad them to whole pages
//! (`engine/lsm/src/writer.rs`).
//!
//! Block, all numbers little-endian:
//!
//! ```text
//!  0     4     8       16         24       28      32      36    40
//!  | crc | len | db id | table id | number | count | flags | 0   | count × u8: tags | count × u16: offsets | entries …
//! ```
//!
//! `crc` covers the bytes from 4 to `len`; `len` counts from 0. An entry's offset counts from the
//! end of the offset array. Its tag is the lowest byte of its key's bloom filter hash. A point
//! lookup scans the contiguous tags and touches only likely matches. `flags` is zero unless the
//! block is compressed (`compressed.rs`).
//!
//! Entry:
//!
//! ```text
//!  0       1    9
//!  | flags | ts | the fields of a change after its flags (change.rs) …
//! ```

use std::cmp::Ordering;
use std::ops::Range;

use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
use corering_base::options::{KEY_LEN_MAX, VALUE_LEN_MAX};

use super::bloom;
use super::change::{self, ChangeHeader, HEAD_LEN_MAX};
use super::damage::Damage;
use super::le::{u32_at, u64_at};

/// The offset of an entry, counted from the end of the offset array.
pub type Offset = [u8; 2];

pub(super) const CRC: Range<usize> = 0..4;
pub(super) const LEN: Range<usize> = CRC.end..CRC.end + 4;
const DB: Range<usize> = LEN.end..LEN.end + 8;
const TABLE: Range<usize> = DB.end..DB.end + 8;
const NUMBER: Range<usize> = TABLE.end..TABLE.end + 4;
const COUNT: Range<usize> = NUMBER.end..NUMBER.end + 4;
pub(super) const FLAGS: Range<usize> = COUNT.end..COUNT.end + 4;
pub(super) const ZERO: Range<usize> = FLAGS.end..FLAGS.end + 4;
pub const HEADER_LEN: usize = ZERO.end;
const TAG_LEN: usize = 1;
const OFFSET_LEN: usize = size_of::<Offset>();

/// Flags and ts of an entry.
const FIRST_LEN: usize = 1 + 8;

/// The largest block: one entry of the largest key and value.
pub const BLOCK_LEN_MAX: usize =
    HEADER_LEN + TAG_LEN + OFFSET_LEN + FIRST_LEN + HEAD_LEN_MAX + KEY_LEN_MAX + VALUE_LEN_MAX;

const _: () = assert!(HEADER_LEN == 40);
const _: () = assert!(BLOCK_LEN_MAX < u32::MAX as usize);

/// The content of one version of a key: a value or a tombstone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Op<'a> {
    Put { kind: Kind, expiry: Expiry, value: &'a [u8] },
    Delete,
}

impl Op<'_> {
    pub fn value_len(&self) -> usize {
        self.value().len()
    }

    pub fn expires(&self) -> bool {
        matches!(self, Op::Put { expiry, .. } if !expiry.is_never())
    }
}

impl<'a> Op<'a> {
    /// The value; empty for a tombstone.
    pub fn value(&self) -> &'a [u8] {
        match *self {
            Op::Put { value, .. } => value,
            Op::Delete => &[],
        }
    }
}

/// One version of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryRef<'a> {
    pub keyspace: Keyspace,
    pub key: &'a [u8],
    pub ts: CommitTs,
    pub op: Op<'a>,
}

impl EntryRef<'_> {
    /// Decodes the entry at the start of `bytes`; `None` if it is corrupt.
    #[inline(always)]
    pub fn decode(bytes: &[u8]) -> Option<EntryRef<'_>> {
        let ([flags, ts @ ..], rest) = bytes.split_first_chunk::<FIRST_LEN>()?;
        let (keyspace, key, op, _) = change::split(*flags, rest)?;
        Some(EntryRef { keyspace, key, ts: CommitTs(u64::from_le_bytes(*ts)), op })
    }

    /// The entry's size in a block, including its tag and offset.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        TAG_LEN + OFFSET_LEN + self.body_len()
    }

    #[inline]
    fn body_len(&self) -> usize {
        FIRST_LEN + self.head().encoded_len() + self.key.len() + self.op.value_len()
    }

    #[inline]
    fn head(&self) -> ChangeHeader {
        ChangeHeader::new(self.keyspace, self.key, &self.op)
    }

    #[inline]
    fn encode_head(&self, out: &mut Vec<u8>) {
        let head = self.head();
        // Growing by a constant length and truncating avoids a call of `memcpy`.
        let start = out.len();
        out.extend_from_slice(&[0; FIRST_LEN + HEAD_LEN_MAX]);
        let rest = change::put(change::put(&mut out[start..], &[head.flags]), &self.ts.0.to_le_bytes());
        let free = head.put(rest).len();
        out.truncate(out.len() - free);
    }
}

/// The order of versions in a table: by keyspace, key, and then the newest first.
pub fn cmp_versions(a: (Keyspace, &[u8], CommitTs), b: (Keyspace, &[u8], CommitTs)) -> Ordering {
    a.0.cmp(&b.0).then_with(|| a.1.cmp(b.1)).then_with(|| b.2.cmp(&a.2))
}

/// Identifies a block. It is stored in every block, so that misdirected writes are detected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockId {
    pub db_id: u64,
    pub table_id: u64,
    pub number: u32,
}

fn header(id: BlockId, len: usize, count: usize) -> [u8; HEADER_LEN] {
    let mut head = [0; HEADER_LEN];
    head[LEN].copy_from_slice(&(len as u32).to_le_bytes());
    head[DB].copy_from_slice(&id.db_id.to_le_bytes());
    head[TABLE].copy_from_slice(&id.table_id.to_le_bytes());
    head[NUMBER].copy_from_slice(&id.number.to_le_bytes());
    head[COUNT].copy_from_slice(&(count as u32).to_le_bytes());
    head
}

/// Checks a header's length and identity. Returns the other fields: count, flags, and the following
/// word.
#[inline(always)]
pub(super) fn check_frame(bytes: &[u8], len: u32, id: BlockId) -> Result<(usize, u32, u32), Damage> {
    let short = || Damage::new(0, format!("block {}: {} bytes are too short for a header", id.number, bytes.len()));
    let stored_len = u32_at(bytes, LEN).ok_or_else(short)?;
    let db_id = u64_at(bytes, DB).ok_or_else(short)?;
    let table_id = u64_at(bytes, TABLE).ok_or_else(short)?;
    let number = u32_at(bytes, NUMBER).ok_or_else(short)?;
    let count = u32_at(bytes, COUNT).ok_or_else(short)? as usize;
    let flags = u32_at(bytes, FLAGS).ok_or_else(short)?;
    let zero = u32_at(bytes, ZERO).ok_or_else(short)?;
    if stored_len != len {
        return Err(Damage::new(LEN.start, format!("block {}: length {stored_len}, the index says {len}", id.number)));
    }
    if (db_id, table_id, number) != (id.db_id, id.table_id, id.number) {
        return Err(Damage::new(
            DB.start,
            format!(
                "found block {number} of table {table_id} of database {db_id:016x}, expected block {} of table {} of database {:016x}",
                id.number, id.table_id, id.db_id
            ),
        ));
    }
    Ok((count, flags, zero))
}

/// Writes the checksum of a complete block.
pub fn seal(block: &mut [u8]) {
    let crc = crc32fast::hash(&block[LEN.start..]);
    block[CRC].copy_from_slice(&crc.to_le_bytes());
}

/// Gives a stored block that is not encrypted another identity, and writes its checksum.
pub fn relabel(block: &mut [u8], id: BlockId) {
    block[DB.start..NUMBER.end].copy_from_slice(&header(id, 0, 0)[DB.start..NUMBER.end]);
    seal(block);
}

pub(super) fn verify_crc(block: &[u8]) -> Result<(), Damage> {
    let stored = u32_at(block, CRC).unwrap_or_default();
    let found = crc32fast::hash(block.get(LEN.start..).unwrap_or_default());
    if stored != found {
        return Err(Damage::new(CRC.start, format!("checksum {found:08x}, {stored:08x} is stored")));
    }
    Ok(())
}

/// The tag of a key with this bloom filter hash ([`super::bloom::hash`]).
pub fn tag_of(hash: u64) -> u8 {
    hash as u8
}

/// Builds a block from entries pushed in order. Reusable.
#[derive(Default)]
pub struct BlockBuilder {
    tags: Vec<u8>,
    offsets: Vec<Offset>,
    entries: Vec<u8>,
    bytes: Vec<u8>,
}

impl BlockBuilder {
    pub fn new() -> BlockBuilder {
        BlockBuilder::default()
    }

    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    pub fn count(&self) -> usize {
        self.offsets.len()
    }

    /// The entry pushed last.
    pub fn last(&self) -> Option<EntryRef<'_>> {
        Entries { offsets: &self.offsets, bytes: &self.entries }.get(self.count().checked_sub(1)?)
    }

    /// The size of the block if it were finished now.
    pub fn len(&self) -> usize {
        HEADER_LEN + self.offsets.len() * (TAG_LEN + OFFSET_LEN) + self.entries.len()
    }

    /// `hash` is the bloom filter hash of the entry's key.
    #[inline]
    pub fn push(&mut self, entry: &EntryRef<'_>, hash: u64) {
        self.tags.push(tag_of(hash));
        let offset = u16::try_from(self.entries.len()).expect("a block with several entries is short");
        self.offsets.push(offset.to_le_bytes());
        entry.encode_head(&mut self.entries);
        self.entries.extend_from_slice(entry.key);
        self.entries.extend_from_slice(entry.op.value());
    }

    /// Returns the finished block. Call `clear` before starting the next.
    pub fn finish(&mut self, id: BlockId) -> &[u8] {
        seal(self.finish_unsealed(id));
        &self.bytes
    }

    /// Like [`BlockBuilder::finish`], but leaves the checksum to [`seal`]. A block that is
    /// compressed gets another.
    pub fn finish_unsealed(&mut self, id: BlockId) -> &mut [u8] {
        let head = header(id, self.len(), self.offsets.len());
        self.bytes.clear();
        self.bytes.extend_from_slice(&head);
        self.bytes.extend_from_slice(&self.tags);
        self.bytes.extend_from_slice(self.offsets.as_flattened());
        self.bytes.extend_from_slice(&self.entries);
        &mut self.bytes
    }

    pub fn clear(&mut self) {
        self.tags.clear();
        self.offsets.clear();
        self.entries.clear();
    }
}

/// Encodes everything before the value in a single-entry block, so that a large value can be
/// written without a copy. The value follows and ends the block. `crc_of_value` adds the value's
/// bytes to the given checksum.
pub fn large_block_head(
    id: BlockId,
    entry: &EntryRef<'_>,
    hash: u64,
    crc_of_value: impl FnOnce(&mut crc32fast::Hasher),
) -> Vec<u8> {
    let len = HEADER_LEN + entry.encoded_len();
    let mut head = header(id, len, 1).to_vec();
    head.push(tag_of(hash));
    head.extend_from_slice(&[0; OFFSET_LEN]);
    entry.encode_head(&mut head);
    head.extend_from_slice(entry.key);
    let mut crc = crc32fast::Hasher::new();
    crc.update(&head[LEN.start..]);
    crc_of_value(&mut crc);
    head[CRC].copy_from_slice(&crc.finalize().to_le_bytes());
    head
}

/// The entries of a block.
#[derive(Clone, Copy)]
pub struct Entries<'a> {
    /// The offset of each entry in `bytes`.
    pub offsets: &'a [Offset],
    pub bytes: &'a [u8],
}

impl<'a> Entries<'a> {
    /// The undecoded bytes from the start of entry `i`.
    #[inline]
    pub fn bytes_from(&self, i: usize) -> Option<&'a [u8]> {
        self.bytes.get(usize::from(u16::from_le_bytes(*self.offsets.get(i)?))..)
    }

    /// Entry `i`; `None` if it is corrupt or past the end.
    #[inline]
    pub fn get(&self, i: usize) -> Option<EntryRef<'a>> {
        EntryRef::decode(self.bytes_from(i)?)
    }

    /// The index of the first entry at or after `(keyspace, key, ts)`, or the entry count if there
    /// is none.
    pub fn lower_bound(&self, keyspace: Keyspace, key: &[u8], ts: CommitTs) -> Result<usize, Damage> {
        let (mut low, mut high) = (0, self.offsets.len());
        while low < high {
            let middle = low + (high - low) / 2;
            let found = self.get(middle).ok_or_else(|| self.entry_damage(middle))?;
            match cmp_versions((found.keyspace, found.key, found.ts), (keyspace, key, ts)) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal | Ordering::Greater => high = middle,
            }
        }
        Ok(low)
    }

    pub fn entry_damage(&self, i: usize) -> Damage {
        Damage::new(HEADER_LEN, format!("entry {i} of {} does not fit its block", self.offsets.len()))
    }
}

/// A block whose frame (length, identity, count) has been checked. `verify_crc` checks its
/// checksum.
#[derive(Clone, Copy)]
pub struct BlockRef<'a> {
    /// Exactly the block, header included.
    bytes: &'a [u8],
    tags: &'a [u8],
    entries: Entries<'a>,
}

impl<'a> BlockRef<'a> {
    /// `bytes` starts with the block and may extend past it; `len` comes from the index.
    pub fn open(bytes: &'a [u8], len: u32, id: BlockId) -> Result<BlockRef<'a>, Damage> {
        let (count, flags, zero) = check_frame(bytes, len, id)?;
        let number = id.number;
        if flags != 0 || zero != 0 {
            return Err(Damage::new(FLAGS.start, format!("block {number}: unknown flags {flags:#x}, {zero:#x}")));
        }
        let opened = bytes.get(..len as usize).and_then(|bytes| BlockRef::reopen(bytes, count));
        opened.ok_or_else(|| {
            Damage::new(
                LEN.start,
                format!("block {number}: {len} bytes cannot hold {count} entries, or {} bytes are left", bytes.len()),
            )
        })
    }

    /// The block number and length from a header, unchecked. For readers without an index.
    pub fn peek_number_and_len(bytes: &[u8]) -> Option<(u32, u32)> {
        Some((u32_at(bytes, NUMBER)?, u32_at(bytes, LEN)?))
    }

    /// The database and table IDs from a block's header.
    pub fn owner(bytes: &[u8]) -> Option<(u64, u64)> {
        Some((u64_at(bytes, DB)?, u64_at(bytes, TABLE)?))
    }

    /// Reopens a block that [`BlockRef::open`] has checked. `bytes` must be exactly the block.
    #[inline]
    pub fn reopen(bytes: &'a [u8], count: usize) -> Option<BlockRef<'a>> {
        let (tags, rest) = bytes.get(HEADER_LEN..)?.split_at_checked(count)?;
        let (offsets, entries) = rest.split_at_checked(count.checked_mul(OFFSET_LEN)?)?;
        Some(BlockRef { bytes, tags, entries: Entries { offsets: offsets.as_chunks().0, bytes: entries } })
    }

    /// Same as [`BlockRef::reopen`], with the count taken from the header.
    pub fn reopen_from_header(bytes: &'a [u8]) -> Option<BlockRef<'a>> {
        BlockRef::reopen(bytes, u32_at(bytes, COUNT)? as usize)
    }

    /// The first entry whose tag matches this hash, and the bytes of its offset.
    pub fn offset_of(&self, hash: u64) -> Option<(usize, &'a [u8])> {
        let entry = memchr::memchr(tag_of(hash), self.tags)?;
        Some((entry, self.entries.offsets.get(entry)?))
    }

    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    pub fn verify_crc(&self) -> Result<(), Damage> {
        verify_crc(self.bytes)
    }

    pub fn count(&self) -> usize {
        self.tags.len()
    }

    pub fn entries(&self) -> Entries<'a> {
        self.entries
    }

    /// Entry `i`; `None` if it is corrupt or past the end.
    pub fn entry(&self, i: usize) -> Option<EntryRef<'a>> {
        self.entries.get(i)
    }

    /// The newest version of the key at or before `at`, found by its hash; `None` if this block has
    /// none.
    pub fn find(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        at: CommitTs,
    ) -> Result<Option<EntryRef<'a>>, Damage> {
        for i in memchr::memchr_iter(tag_of(hash), self.tags) {
            let found = self.entry(i).ok_or_else(|| self.entries.entry_damage(i))?;
            if (found.keyspace, found.key) == (keyspace, key) && found.ts <= at {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Verifies what reads assume: entries are in order, contiguous and canonically encoded, and
    /// have the right tags.
    pub fn verify_entries(&self) -> Result<(), Damage> {
        let entries_at = self.bytes.len() - self.entries.bytes.len();
        let mut end = entries_at;
        let mut previous: Option<(Keyspace, &[u8], CommitTs)> = None;
        let mut head = Vec::with_capacity(FIRST_LEN + HEAD_LEN_MAX);
        for (i, offset) in self.entries.offsets.iter().enumerate() {
            let entry = self.entry(i).ok_or_else(|| self.entries.entry_damage(i))?;
            let start = entries_at + usize::from(u16::from_le_bytes(*offset));
            head.clear();
            entry.encode_head(&mut head);
            if self.bytes.get(start..start + head.len()) != Some(&head[..]) {
                return Err(Damage::new(start, format!("entry {i} is not canonically encoded")));
            }
            if start != end {
                return Err(Damage::new(
                    start,
                    format!("entry {i} starts here, but the previous entry ended at {end}"),
                ));
            }
            end = start + entry.body_len();
            let key = (entry.keyspace, entry.key, entry.ts);
            if previous.is_some_and(|previous| cmp_versions(previous, key) != Ordering::Less) {
                return Err(Damage::new(start, format!("entry {i} is not in order")));
            }
            if self.tags.get(i) != Some(&tag_of(bloom::hash(entry.keyspace, entry.key))) {
                return Err(Damage::new(HEADER_LEN + i, format!("the tag of entry {i} does not match its key")));
            }
            previous = Some(key);
        }
        if end != self.bytes.len() {
            return Err(Damage::new(end, "trailing bytes after the last entry"));
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "block_tests.rs"]
mod tests;
