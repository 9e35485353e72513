//! The root file of a backup: its tables and its point in time (docs/internals/backup.md).
//!
//! Guards: the file is decoded completely or not at all.
//!
//! ```text
//!  0       8     12        16       18  20               24       32        40
//!  | magic | crc | version | shards | 0 | superblock len | commit | wall ms | superblock | shards …
//! ```
//!
//! Each shard has the length of its manifest (u32), the manifest, and a fingerprint (u64) per table
//! in manifest order. `crc` covers all bytes after it. The superblock and the manifests have the
//! same layout as in a database. A backup has no journal, so `journal_salt` holds the id of its cluster.
//!
//! In an encrypted backup, `magic` and `crc` are followed by an encrypted record of the whole plain
//! file (`encrypted_record.rs`), which starts with a version too.

use std::ops::Range;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, ShardId};

use super::damage::Damage;
use super::encrypted_record;
use super::le::{Reader, fixed_u16, fixed_u32, fixed_u64};
use super::manifest::{Manifest, TableMeta};
use super::superblock::Superblock;

const MAGIC: Range<usize> = 0..8;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const VERSION: Range<usize> = CRC.end..CRC.end + 4;
const SHARDS: Range<usize> = VERSION.end..VERSION.end + 2;
const SUPERBLOCK_LEN: Range<usize> = SHARDS.end + 2..SHARDS.end + 6;
const AT: Range<usize> = SUPERBLOCK_LEN.end..SUPERBLOCK_LEN.end + 8;
const WALL_MS: Range<usize> = AT.end..AT.end + 8;
const HEADER_LEN: usize = WALL_MS.end;
const _: () = assert!(HEADER_LEN == 40);

const MAGIC_BYTES: [u8; 8] = *b"CRimage\n";
pub const BACKUP_VERSION: u32 = 1;

/// The contents of a backup's root file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupRoot {
    /// The backup holds exactly the commits up to this one.
    pub at: CommitTs,
    /// The time of that commit point, in Unix milliseconds.
    pub wall_ms: u64,
    /// The database's superblock at that time.
    pub superblock: Superblock,
    /// Zero for a standalone database, a snapshot, one of several groups, or a backup of an earlier release.
    pub cluster: u64,
    pub shards: Vec<BackupShard>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupShard {
    pub manifest: Manifest,
    /// One per table, in manifest order; see [`BackupTable::fingerprint`].
    pub fingerprints: Vec<u64>,
}

/// One table of a backup.
#[derive(Clone, Copy, Debug)]
pub struct BackupTable<'a> {
    /// The database that wrote it.
    pub db_id: u64,
    pub shard: ShardId,
    pub meta: &'a TableMeta,
    /// A hash of the table's footer, which distinguishes it from another table with the same
    /// number.
    pub fingerprint: u64,
}

impl BackupTable<'_> {
    /// The table's file name, which is unique across databases.
    pub fn file_name(&self) -> String {
        format!("{:016x}-{:04}-{:010}-{:016x}.table", self.db_id, self.shard.0, self.meta.id, self.fingerprint)
    }
}

impl BackupShard {
    pub fn tables(&self) -> impl Iterator<Item = BackupTable<'_>> {
        let manifest = &self.manifest;
        manifest.runs.iter().flatten().zip(&self.fingerprints).map(|(meta, fingerprint)| BackupTable {
            db_id: manifest.writer_of(meta.id),
            shard: manifest.shard,
            meta,
            fingerprint: *fingerprint,
        })
    }
}

impl BackupRoot {
    pub fn tables(&self) -> impl Iterator<Item = BackupTable<'_>> {
        self.shards.iter().flat_map(BackupShard::tables)
    }

    pub fn encode(&self) -> Result<Vec<u8>> {
        let superblock = Superblock { journal_salt: self.cluster, ..self.superblock }.encode();
        let mut out = vec![0; HEADER_LEN];
        out[MAGIC].copy_from_slice(&MAGIC_BYTES);
        out[VERSION].copy_from_slice(&BACKUP_VERSION.to_le_bytes());
        out[SHARDS].copy_from_slice(&(self.shards.len() as u16).to_le_bytes());
        out[SUPERBLOCK_LEN].copy_from_slice(&(superblock.len() as u32).to_le_bytes());
        out[AT].copy_from_slice(&self.at.0.to_le_bytes());
        out[WALL_MS].copy_from_slice(&self.wall_ms.to_le_bytes());
        out.extend(superblock);
        for shard in &self.shards {
            let manifest = shard.manifest.encode()?;
            out.extend((manifest.len() as u32).to_le_bytes());
            out.extend(manifest);
            shard.fingerprints.iter().for_each(|fingerprint| out.extend(fingerprint.to_le_bytes()));
        }
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
        Ok(out)
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<BackupRoot, Damage> {
        let mut reader = Reader::new(bytes);
        let head = reader.take(HEADER_LEN, "the backup header")?;
        if head[MAGIC] != MAGIC_BYTES {
            return Err(Damage::new(MAGIC.start, "not the root file of a backup"));
        }
        if crc32fast::hash(&bytes[CRC.end..]) != fixed_u32(head, CRC) {
            return Err(Damage::new(CRC.start, "checksum mismatch in the backup's root file"));
        }
        let version = fixed_u32(head, VERSION);
        if version != BACKUP_VERSION {
            let what = format!("a backup of version {version}; this program reads version {BACKUP_VERSION}");
            return Err(Damage::new(VERSION.start, what));
        }
        let at = reader.at();
        let superblock = reader.take(fixed_u32(head, SUPERBLOCK_LEN) as usize, "a superblock")?;
        let superblock = Superblock::decode(superblock).map_err(|error| Damage::new(at, error.to_string()))?;
        let mut shards = Vec::new();
        for number in 0..fixed_u16(head, SHARDS) {
            let len = reader.u32("a manifest's length")? as usize;
            let at = reader.at();
            let manifest = Manifest::decode(reader.take(len, "a manifest")?)
                .map_err(|damage| Damage::new(at + damage.at as usize, damage.what))?;
            if manifest.shard.0 != number || manifest.db_id != superblock.db_id {
                return Err(Damage::new(
                    at,
                    format!("found the manifest of shard {} where that of shard {number} was expected", manifest.shard),
                ));
            }
            let tables: usize = manifest.runs.iter().map(Vec::len).sum();
            let fingerprints = reader.take(tables * 8, "the fingerprints of a shard's tables")?;
            let fingerprints = fingerprints.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
            shards.push(BackupShard { manifest, fingerprints });
        }
        if shards.len() != usize::from(superblock.shards) || reader.remaining() != 0 {
            return Err(Damage::new(reader.at(), "the backup does not have the shards that its superblock lists"));
        }
        let (cluster, superblock) = (superblock.journal_salt, Superblock { journal_salt: 0, ..superblock });
        Ok(BackupRoot {
            at: CommitTs(fixed_u64(head, AT)),
            wall_ms: fixed_u64(head, WALL_MS),
            superblock,
            cluster,
            shards,
        })
    }
}

/// Returns the root file that holds this encrypted record.
pub fn frame_encrypted_root(record: &[u8]) -> Vec<u8> {
    [&MAGIC_BYTES[..], &crc32fast::hash(record).to_le_bytes(), record].concat()
}

/// Returns the encrypted record of a root file, if it has one and its checksum matches.
pub fn encrypted_root(file: &[u8]) -> Option<&[u8]> {
    let record = file.get(CRC.end..).filter(|record| encrypted_record::is_encrypted(record))?;
    (file[MAGIC] == MAGIC_BYTES && crc32fast::hash(record) == fixed_u32(file, CRC)).then_some(record)
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{Epoch, Keyspace, Lsn};
    use corering_base::now::SetBacks;

    use super::*;
    use crate::manifest::{ForeignWriter, KeyBound};

    fn sample() -> BackupRoot {
        let superblock = Superblock {
            db_id: 7,
            epoch: Epoch(3),
            ring_version: 1,
            vnodes: 512,
            shards: 1,
            reserved_commits: CommitTs(90),
            unsynced_lease_ms: 0,
            boot: 6,
            history_after: CommitTs(0),
            sessions_lost: CommitTs(0),
            sessions_lost_boot: 0,
            journal_salt: 0,
            file_identity: 0,
            latest_ms: 0,
            set_backs: SetBacks::default(),
            has_segment_markers: true,
            needs_0_2: false,
            is_replica: false,
            slots: None,
        };
        let key = KeyBound::new(Keyspace::DEFAULT, b"k");
        let table = |id| TableMeta {
            role: crate::manifest::TableRole::Keys,
            id,
            bytes: 8192,
            entries: 1,
            keys: 1,
            deletes: 0,
            min_ts: CommitTs(5),
            max_ts: CommitTs(5),
            ring_version: 1,
            lower: key.clone(),
            upper: key.clone(),
        };
        let manifest = Manifest {
            db_id: 7,
            shard: ShardId(0),
            ring_version: 1,
            next_file: 5,
            replay_from: Lsn::ZERO,
            max_ts: CommitTs(9),
            runs: vec![vec![table(4)], vec![table(2)]],
            writers: vec![ForeignWriter { db_id: 3, below: 4 }],
        };
        let shards = vec![BackupShard { manifest, fingerprints: vec![0x0102, 0x0304] }];
        BackupRoot { at: CommitTs(0x0a0b), wall_ms: 0x0c0d, superblock, cluster: 0, shards }
    }

    #[test]
    fn golden_bytes_of_the_header() {
        let bytes = sample().encode().unwrap();
        assert_eq!(bytes[..8], *b"CRimage\n");
        let expected =
            [1, 0, 0, 0, 1, 0, 0, 0, 144, 0, 0, 0, 0x0b, 0x0a, 0, 0, 0, 0, 0, 0, 0x0d, 0x0c, 0, 0, 0, 0, 0, 0];
        assert_eq!(bytes[12..40], expected);
        assert_eq!(bytes[bytes.len() - 16..], [2, 1, 0, 0, 0, 0, 0, 0, 4, 3, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn a_backup_root_is_decoded_completely_or_not_at_all() {
        let backup = sample();
        let bytes = backup.encode().unwrap();
        assert_eq!(BackupRoot::decode(&bytes), Ok(backup));
        for offset in 0..bytes.len() {
            assert!(BackupRoot::decode(&bytes[..offset]).is_err(), "truncated at {offset}");
            let mut flipped = bytes.clone();
            flipped[offset] ^= 1;
            assert!(BackupRoot::decode(&flipped).is_err(), "a bit of byte {offset}");
        }
    }

    #[test]
    fn a_table_is_named_by_the_database_that_wrote_it() {
        let backup = sample();
        let names: Vec<String> = backup.tables().map(|table| table.file_name()).collect();
        let expected = [
            "0000000000000007-0000-0000000004-0000000000000102.table",
            "0000000000000003-0000-0000000002-0000000000000304.table",
        ];
        assert_eq!(names, expected);
    }
}
