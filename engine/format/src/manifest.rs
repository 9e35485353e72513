//! The manifest: a shard's live SSTables, and the log position from which to replay on top of them.
//!
//! Guards: a manifest is decoded completely or not at all. The mirrored file that stores it handles
//! checksums and the choice between its two slots. Every length is still checked here, because
//! another version may have written the bytes.
//!
//! Manifest, all numbers little-endian:
//!
//! ```text
//!  0         4     6       8       16             24          32            40         48     52
//!  | version | 0   | shard | db id | ring version | next file | replay from | max ts   | runs | runs …
//! ```
//!
//! From version 2 on, the runs are followed by `writers u32`. Each writer is a database ID (u64)
//! and a file number (u64). That database wrote the tables numbered below this number and not below
//! the previous writer's.
//!
//! Run: `tables u32`, then its tables in key order. In version 3, the highest bit of `tables` marks a
//! run of value tables. Table (its bounds: see [`KeyBound`]):
//!
//! ```text
//!  0    8       16        24     32        40       48       56             64          66        68          70        72
//!  | id | bytes | entries | keys | deletes | min ts | max ts | ring version | lower len | lower ks | upper len | upper ks | lower | upper
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Lsn, ShardId};

use super::damage::Damage;
use super::le::{Reader, u16_at, u32_at, u64_at};
use super::mirror::MIRROR_PAYLOAD_MAX;

const VERSION: Range<usize> = 0..4;
const ZERO: Range<usize> = VERSION.end..VERSION.end + 2;
const SHARD: Range<usize> = ZERO.end..ZERO.end + 2;
const DB: Range<usize> = SHARD.end..SHARD.end + 8;
const RING: Range<usize> = DB.end..DB.end + 8;
const NEXT_FILE: Range<usize> = RING.end..RING.end + 8;
const REPLAY: Range<usize> = NEXT_FILE.end..NEXT_FILE.end + 8;
const MAX_TS: Range<usize> = REPLAY.end..REPLAY.end + 8;
const RUNS: Range<usize> = MAX_TS.end..MAX_TS.end + 4;
const HEADER_LEN: usize = RUNS.end;

const T_ID: Range<usize> = 0..8;
const T_BYTES: Range<usize> = T_ID.end..T_ID.end + 8;
const T_ENTRIES: Range<usize> = T_BYTES.end..T_BYTES.end + 8;
const T_KEYS: Range<usize> = T_ENTRIES.end..T_ENTRIES.end + 8;
const T_DELETES: Range<usize> = T_KEYS.end..T_KEYS.end + 8;
const T_MIN_TS: Range<usize> = T_DELETES.end..T_DELETES.end + 8;
const T_MAX_TS: Range<usize> = T_MIN_TS.end..T_MIN_TS.end + 8;
const T_RING: Range<usize> = T_MAX_TS.end..T_MAX_TS.end + 8;
const T_LOWER_LEN: Range<usize> = T_RING.end..T_RING.end + 2;
const T_LOWER_KS: Range<usize> = T_LOWER_LEN.end..T_LOWER_LEN.end + 2;
const T_UPPER_LEN: Range<usize> = T_LOWER_KS.end..T_LOWER_KS.end + 2;
const T_UPPER_KS: Range<usize> = T_UPPER_LEN.end..T_UPPER_LEN.end + 2;
const T_LEN: usize = T_UPPER_KS.end;

/// The layout's version, raised when an older program could not read it.
pub const MANIFEST_VERSION: u32 = 3;
/// The version of a manifest without value tables.
const VERSION_WITHOUT_VALUES: u32 = 2;
/// Set in the table count of a run of value tables.
const VALUE_RUN: u32 = 1 << 31;
/// The version of a manifest whose tables were all written by its own database.
const VERSION_WITHOUT_WRITERS: u32 = 1;
/// A larger manifest is refused: it is rewritten in full at each flush, and its slots have this
/// size.
pub const MANIFEST_LEN_MAX: usize = MIRROR_PAYLOAD_MAX;
/// Maximum key bytes stored in a bound.
pub const BOUND_LEN_MAX: usize = 256;

const _: () = assert!(HEADER_LEN == 52);
const _: () = assert!(T_LEN == 72);
const _: () = assert!(BOUND_LEN_MAX <= u16::MAX as usize);

/// A keyspace and the first [`BOUND_LEN_MAX`] bytes of a key. Keys are truncated to that length for
/// comparison, so bounds of long keys stay short but never exclude a key in range.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct KeyBound {
    pub keyspace: Keyspace,
    prefix: Vec<u8>,
}

impl KeyBound {
    pub fn new(keyspace: Keyspace, key: &[u8]) -> KeyBound {
        KeyBound { keyspace, prefix: truncate_key(key).to_vec() }
    }

    /// The key, truncated to the bound's maximum length.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Compares the bound with a key truncated in the same way.
    pub fn cmp_key(&self, keyspace: Keyspace, key: &[u8]) -> std::cmp::Ordering {
        (self.keyspace, &self.prefix[..]).cmp(&(keyspace, truncate_key(key)))
    }
}

fn truncate_key(key: &[u8]) -> &[u8] {
    &key[..key.len().min(BOUND_LEN_MAX)]
}

/// What a table holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TableRole {
    /// Versions of keys. It belongs to a sorted run.
    Keys,
    /// Large values, one in each block, which are found through [references](super::value_reference).
    Values,
}

/// The metadata of a table, available without opening it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableMeta {
    /// The file number within the shard, which determines the file name.
    pub id: u64,
    pub role: TableRole,
    /// Length of its file.
    pub bytes: u64,
    /// The numbers of versions, distinct keys and tombstones.
    pub entries: u64,
    pub keys: u64,
    pub deletes: u64,
    pub min_ts: CommitTs,
    pub max_ts: CommitTs,
    /// The ring version that assigned its keys to the shard.
    pub ring_version: u64,
    pub lower: KeyBound,
    pub upper: KeyBound,
}

impl TableMeta {
    /// Returns false only if the key is outside the table's bounds.
    #[inline]
    pub fn may_hold(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.lower.cmp_key(keyspace, key).is_le() && self.upper.cmp_key(keyspace, key).is_ge()
    }

    pub fn has_values(&self) -> bool {
        self.role == TableRole::Values
    }

    /// The bytes that the table takes in a manifest.
    pub fn encoded_len(&self) -> usize {
        T_LEN + self.lower.prefix.len() + self.upper.prefix.len()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        for number in [
            self.id,
            self.bytes,
            self.entries,
            self.keys,
            self.deletes,
            self.min_ts.0,
            self.max_ts.0,
            self.ring_version,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for bound in [&self.lower, &self.upper] {
            out.extend_from_slice(&(bound.prefix.len() as u16).to_le_bytes());
            out.extend_from_slice(&bound.keyspace.0.to_le_bytes());
        }
        out.extend_from_slice(&self.lower.prefix);
        out.extend_from_slice(&self.upper.prefix);
    }

    fn decode(reader: &mut Reader<'_>, role: TableRole) -> std::result::Result<TableMeta, Damage> {
        let at = reader.at();
        let head = reader.take(T_LEN, "a table")?;
        let number = |range: Range<usize>| u64_at(head, range).expect("the length was checked");
        let read_u16 = |range: Range<usize>| u16_at(head, range).expect("the length was checked");
        let mut bound = |len: Range<usize>, keyspace: Range<usize>| {
            let len = usize::from(read_u16(len));
            if len > BOUND_LEN_MAX {
                return Err(Damage::new(at, format!("a key bound is too long: {len} bytes")));
            }
            Ok(KeyBound { keyspace: Keyspace(read_u16(keyspace)), prefix: reader.take(len, "a bound")?.to_vec() })
        };
        let lower = bound(T_LOWER_LEN, T_LOWER_KS)?;
        let upper = bound(T_UPPER_LEN, T_UPPER_KS)?;
        if lower > upper {
            return Err(Damage::new(at, "a table's lower bound is above its upper bound"));
        }
        Ok(TableMeta {
            id: number(T_ID),
            role,
            bytes: number(T_BYTES),
            entries: number(T_ENTRIES),
            keys: number(T_KEYS),
            deletes: number(T_DELETES),
            min_ts: CommitTs(number(T_MIN_TS)),
            max_ts: CommitTs(number(T_MAX_TS)),
            ring_version: number(T_RING),
            lower,
            upper,
        })
    }
}

/// Another database that wrote some of the tables. This database was restored from a backup of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ForeignWriter {
    pub db_id: u64,
    /// Its tables have numbers below this one, and not below that of the previous writer.
    pub below: u64,
}

/// The tables of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Manifest {
    pub db_id: u64,
    pub shard: ShardId,
    /// The ring version that assigned this shard's keys.
    pub ring_version: u64,
    /// Greater than the number of every file ever created.
    pub next_file: u64,
    /// Everything logged before this position is in the tables.
    pub replay_from: Lsn,
    /// The last commit that the tables cover.
    pub max_ts: CommitTs,
    /// Newest first; the tables of a run are in key order and do not overlap. Each value table is a
    /// run of its own, whose position means nothing.
    pub runs: Vec<Vec<TableMeta>>,
    /// Empty unless the database was restored and still has tables from the backup.
    pub writers: Vec<ForeignWriter>,
}

impl ForeignWriter {
    /// Computes the foreign writers of these tables, each given as database ID and file number.
    pub fn from_tables(own_db_id: u64, tables: impl Iterator<Item = (u64, u64)>) -> Vec<ForeignWriter> {
        let mut ends: BTreeMap<u64, u64> = BTreeMap::new();
        for (db_id, id) in tables.filter(|(db_id, _)| *db_id != own_db_id) {
            let below = ends.entry(db_id).or_default();
            *below = (*below).max(id + 1);
        }
        let mut writers: Vec<ForeignWriter> =
            ends.into_iter().map(|(db_id, below)| ForeignWriter { db_id, below }).collect();
        writers.sort_by_key(|writer| writer.below);
        writers
    }
}

impl Manifest {
    /// The database that wrote a table of this number.
    pub fn writer_of(&self, id: u64) -> u64 {
        self.writers.iter().find(|writer| id < writer.below).map_or(self.db_id, |writer| writer.db_id)
    }

    /// Encodes the manifest. Fails if it would exceed [`MANIFEST_LEN_MAX`].
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut out = vec![0; HEADER_LEN];
        let has_values = |run: &Vec<TableMeta>| run.first().is_some_and(TableMeta::has_values);
        let version = match (self.runs.iter().any(has_values), self.writers.is_empty()) {
            (true, _) => MANIFEST_VERSION,
            (false, false) => VERSION_WITHOUT_VALUES,
            (false, true) => VERSION_WITHOUT_WRITERS,
        };
        out[VERSION].copy_from_slice(&version.to_le_bytes());
        out[SHARD].copy_from_slice(&self.shard.0.to_le_bytes());
        out[DB].copy_from_slice(&self.db_id.to_le_bytes());
        out[RING].copy_from_slice(&self.ring_version.to_le_bytes());
        out[NEXT_FILE].copy_from_slice(&self.next_file.to_le_bytes());
        out[REPLAY].copy_from_slice(&self.replay_from.0.to_le_bytes());
        out[MAX_TS].copy_from_slice(&self.max_ts.0.to_le_bytes());
        out[RUNS].copy_from_slice(&(self.runs.len() as u32).to_le_bytes());
        for run in &self.runs {
            out.extend_from_slice(&(run.len() as u32 | if has_values(run) { VALUE_RUN } else { 0 }).to_le_bytes());
            run.iter().for_each(|table| table.encode(&mut out));
        }
        if version != VERSION_WITHOUT_WRITERS {
            out.extend_from_slice(&(self.writers.len() as u32).to_le_bytes());
            for ForeignWriter { db_id, below } in &self.writers {
                out.extend_from_slice(&db_id.to_le_bytes());
                out.extend_from_slice(&below.to_le_bytes());
            }
        }
        if out.len() > MANIFEST_LEN_MAX {
            let tables: usize = self.runs.iter().map(Vec::len).sum();
            return Err(Error::invalid(format!(
                "the manifest of shard {} takes {} bytes for {tables} tables; at most {MANIFEST_LEN_MAX} are allowed; use more shards",
                self.shard,
                out.len()
            )));
        }
        Ok(out)
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<Manifest, Damage> {
        if bytes.len() > MANIFEST_LEN_MAX {
            return Err(Damage::new(0, format!("the manifest is too long: {} bytes", bytes.len())));
        }
        let mut reader = Reader::new(bytes);
        let head = reader.take(HEADER_LEN, "a manifest")?;
        let number = |range: Range<usize>| u64_at(head, range).expect("the length was checked");
        let version = u32_at(head, VERSION).expect("the length was checked");
        if !(VERSION_WITHOUT_WRITERS..=MANIFEST_VERSION).contains(&version) {
            return Err(Damage::new(
                VERSION.start,
                format!("a manifest of version {version}; this program reads {MANIFEST_VERSION}"),
            ));
        }
        if u16_at(head, ZERO) != Some(0) {
            return Err(Damage::new(ZERO.start, "a byte that should be zero is not"));
        }
        if Lsn(number(REPLAY)) > Lsn::LIMIT {
            return Err(Damage::new(REPLAY.start, format!("log position {} is out of range", number(REPLAY))));
        }
        let run_count = u32_at(head, RUNS).expect("the length was checked");
        let mut runs = Vec::new();
        for _ in 0..run_count {
            let (table_count, role) = match reader.u32("a run")? {
                count if count > VALUE_RUN && version == MANIFEST_VERSION => (count - VALUE_RUN, TableRole::Values),
                count => (count, TableRole::Keys),
            };
            let mut run: Vec<TableMeta> = Vec::new();
            for _ in 0..table_count {
                let at = reader.at();
                let table = TableMeta::decode(&mut reader, role)?;
                if run.last().is_some_and(|before| before.upper > table.lower) {
                    return Err(Damage::new(at, format!("table {} overlaps the one before it in its run", table.id)));
                }
                run.push(table);
            }
            runs.push(run);
        }
        let mut writers = Vec::new();
        if version != VERSION_WITHOUT_WRITERS {
            for _ in 0..reader.u32("the writers of tables")? {
                let writer = reader.take(16, "a writer of tables")?;
                let field = |range| u64_at(writer, range).expect("the length was checked");
                writers.push(ForeignWriter { db_id: field(0..8), below: field(8..16) });
            }
        }
        if reader.remaining() != 0 {
            return Err(Damage::new(reader.at(), format!("{} trailing bytes after the last run", reader.remaining())));
        }
        Ok(Manifest {
            db_id: number(DB),
            shard: ShardId(u16_at(head, SHARD).expect("the length was checked")),
            ring_version: number(RING),
            next_file: number(NEXT_FILE),
            replay_from: Lsn(number(REPLAY)),
            max_ts: CommitTs(number(MAX_TS)),
            runs,
            writers,
        })
    }
}

#[cfg(test)]
#[path = "manifest_tests.rs"]
mod tests;
