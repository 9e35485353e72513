//! The superblock: a database's identity, epoch and ring layout. Saving it with a new shard count
//! and the next ring version is the single commit point of resharding
//! (docs/internals/resharding.md).
//!
//! ```text
//!  0         2        4   8       16      24             32       34  40                 48               56     64              72              80                   88             96              104         112         144
//!  | version | vnodes | 0 | db_id | epoch | ring_version | shards | 0 | reserved_commits | unsynced_lease | boot | history_after | sessions_lost | sessions_lost_boot | journal_salt | file_identity | latest_ms | set_backs |
//! ```
//!
//! `set_backs` (`set_backs.rs`) is zero-padded to two pairs; further pairs extend the record.
//! Version 4 marks a replica (`replication/`) and has the layout of version 3, so that builds
//! without replication reject it. Version 2 ends before `file_identity`; builds that wrote it made
//! no segment markers (`segment_marker.rs`). Versions 5 and 6 are 3 and 4 for a database that has
//! held [data which release 0.1.0 would misread](is_misread_by_0_1).
//!
//! In a cluster with several groups, bytes 34 to 40 are `| 1 | first slot | end slot |`, two bytes
//! each. Earlier builds require zeros there, and so reject the database.
//!
//! It is stored as a mirrored record (`engine/format/src/mirror.rs`), which provides the checksum.

use std::ops::Range;

use corering_base::ids::{CommitTs, Epoch, Keyspace};
use corering_base::now::SetBacks;
use corering_base::slots::SlotRange;

use super::commit_outcome::COMMIT_OUTCOMES;
use super::edits::EDITS;
use super::le::{fixed_u16, fixed_u64, is_zero};
use super::set_backs::{self, PAIR_LEN};

const VERSION: Range<usize> = 0..2;
const VNODES: Range<usize> = VERSION.end..VERSION.end + 2;
const DB_ID: Range<usize> = VNODES.end + 4..VNODES.end + 12;
const EPOCH: Range<usize> = DB_ID.end..DB_ID.end + 8;
const RING_VERSION: Range<usize> = EPOCH.end..EPOCH.end + 8;
const SHARDS: Range<usize> = RING_VERSION.end..RING_VERSION.end + 2;
const HAS_SLOTS: Range<usize> = SHARDS.end..SHARDS.end + 2;
const FIRST_SLOT: Range<usize> = HAS_SLOTS.end..HAS_SLOTS.end + 2;
const END_SLOT: Range<usize> = FIRST_SLOT.end..FIRST_SLOT.end + 2;
const RESERVED_COMMITS: Range<usize> = END_SLOT.end..END_SLOT.end + 8;
const UNSYNCED_LEASE: Range<usize> = RESERVED_COMMITS.end..RESERVED_COMMITS.end + 8;
const BOOT: Range<usize> = UNSYNCED_LEASE.end..UNSYNCED_LEASE.end + 8;
const HISTORY_AFTER: Range<usize> = BOOT.end..BOOT.end + 8;
const SESSIONS_LOST: Range<usize> = HISTORY_AFTER.end..HISTORY_AFTER.end + 8;
const SESSIONS_LOST_BOOT: Range<usize> = SESSIONS_LOST.end..SESSIONS_LOST.end + 8;
const JOURNAL_SALT: Range<usize> = SESSIONS_LOST_BOOT.end..SESSIONS_LOST_BOOT.end + 8;
const FILE_IDENTITY: Range<usize> = JOURNAL_SALT.end..JOURNAL_SALT.end + 8;
const LATEST_MS: Range<usize> = FILE_IDENTITY.end..FILE_IDENTITY.end + 8;
const SET_BACKS: Range<usize> = LATEST_MS.end..LATEST_MS.end + 2 * PAIR_LEN;
const SUPERBLOCK_LEN: usize = 144;
const _: () = assert!(SHARDS.end == 34 && HISTORY_AFTER.end == 72 && SET_BACKS.end == SUPERBLOCK_LEN);
const FORMAT_VERSION: u16 = 3;
/// The format version of a replica.
const REPLICA_VERSION: u16 = 4;
/// The same two for a database with [`Superblock::needs_0_2`].
const FORMAT_VERSION_0_2: u16 = 5;
const REPLICA_VERSION_0_2: u16 = 6;
/// A receipt that is ignored merely stays beyond its expiry.
pub const RECEIPTS: Keyspace = Keyspace(0xff12);
/// The previous format version, and its length.
const PREVIOUS_VERSION: u16 = 2;
const PREVIOUS_LEN: usize = JOURNAL_SALT.end;

/// Whether release 0.1.0 would ignore the meaning of this internal keyspace: range tombstones, prepared
/// transactions, named keyspaces, queues and so on.
#[inline]
pub fn is_misread_by_0_1(keyspace: Keyspace) -> bool {
    keyspace > EDITS && keyspace != COMMIT_OUTCOMES && keyspace != RECEIPTS
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    pub db_id: u64,
    pub epoch: Epoch,
    pub ring_version: u64,
    pub vnodes: u16,
    pub shards: u16,
    /// Commit numbers up to this one may have been assigned without being durable.
    pub reserved_commits: CommitTs,
    /// The longest lease, in milliseconds, of a lock whose grant may not be durable. Zero if there
    /// can be none.
    pub unsynced_lease_ms: u64,
    /// The machine's boot id at that time.
    pub boot: u64,
    /// Watches cannot replay commits up to this one from the logs, because they were made under
    /// another ring or precede a bulk load. Setting it is the commit point of such a load.
    pub history_after: CommitTs,
    /// Sessions created up to this commit may have been granted locks that a machine crash lost.
    /// Zero if there are none.
    pub sessions_lost: CommitTs,
    /// The boot id under which that loss was detected.
    pub sessions_lost_boot: u64,
    /// The salt of journal records that may hold data that the logs lack. Zero if there can be
    /// none.
    pub journal_salt: u64,
    /// Distinguishes the superblock's file from any copy of it. Zero after a clean close, or where
    /// the file has no such identity.
    pub file_identity: u64,
    /// The latest wall clock time seen when this was written, in Unix milliseconds.
    pub latest_ms: u64,
    pub set_backs: SetBacks,
    /// Each log has a marker for the last segment that it started.
    pub has_segment_markers: bool,
    /// The database is a replica: data not in its tables is in the Raft log, and its own logs are
    /// not written. Implies `has_segment_markers`.
    pub is_replica: bool,
    /// Release 0.1.0 must refuse the database. Implies `has_segment_markers`.
    pub needs_0_2: bool,
    /// Set if the database is one of several groups. Saving a smaller range is the commit point of
    /// a split.
    pub slots: Option<SlotRange>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BadSuperblock {
    Length(usize),
    Version(u16),
    Fields(&'static str),
}

impl std::fmt::Display for BadSuperblock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            BadSuperblock::Length(len) => write!(f, "a superblock of {len} bytes; {SUPERBLOCK_LEN} expected"),
            BadSuperblock::Version(v) => {
                write!(f, "format version {v}; this program reads versions {PREVIOUS_VERSION} to {REPLICA_VERSION_0_2}")
            }
            BadSuperblock::Fields(what) => f.write_str(what),
        }
    }
}

impl Superblock {
    /// Whether the database was copied file by file without having been closed. `file_identity` is
    /// that of the file that was read.
    pub fn is_copied_to(&self, file_identity: u64) -> bool {
        self.file_identity != 0 && file_identity != 0 && self.file_identity != file_identity
    }

    pub fn encode(&self) -> Vec<u8> {
        let version = match (self.has_segment_markers, self.is_replica, self.needs_0_2) {
            (true, false, false) => FORMAT_VERSION,
            (true, true, false) => REPLICA_VERSION,
            (true, false, true) => FORMAT_VERSION_0_2,
            (true, true, true) => REPLICA_VERSION_0_2,
            (false, ..) => PREVIOUS_VERSION,
        };
        let mut out = vec![0; SET_BACKS.start];
        out[VERSION].copy_from_slice(&version.to_le_bytes());
        out[VNODES].copy_from_slice(&self.vnodes.to_le_bytes());
        out[DB_ID].copy_from_slice(&self.db_id.to_le_bytes());
        out[EPOCH].copy_from_slice(&self.epoch.0.to_le_bytes());
        out[RING_VERSION].copy_from_slice(&self.ring_version.to_le_bytes());
        out[SHARDS].copy_from_slice(&self.shards.to_le_bytes());
        if let Some(slots) = self.slots {
            out[HAS_SLOTS.start..END_SLOT.end]
                .copy_from_slice([1, slots.start(), slots.end()].map(u16::to_le_bytes).as_flattened());
        }
        out[RESERVED_COMMITS].copy_from_slice(&self.reserved_commits.0.to_le_bytes());
        out[UNSYNCED_LEASE].copy_from_slice(&self.unsynced_lease_ms.to_le_bytes());
        out[BOOT].copy_from_slice(&self.boot.to_le_bytes());
        out[HISTORY_AFTER].copy_from_slice(&self.history_after.0.to_le_bytes());
        out[SESSIONS_LOST].copy_from_slice(&self.sessions_lost.0.to_le_bytes());
        out[SESSIONS_LOST_BOOT].copy_from_slice(&self.sessions_lost_boot.to_le_bytes());
        out[JOURNAL_SALT].copy_from_slice(&self.journal_salt.to_le_bytes());
        out[FILE_IDENTITY].copy_from_slice(&self.file_identity.to_le_bytes());
        out[LATEST_MS].copy_from_slice(&self.latest_ms.to_le_bytes());
        out.extend(set_backs::encode(&self.set_backs));
        out.resize(if self.has_segment_markers { out.len().max(SUPERBLOCK_LEN) } else { PREVIOUS_LEN }, 0);
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Superblock, BadSuperblock> {
        if bytes.len() < PREVIOUS_LEN {
            return Err(BadSuperblock::Length(bytes.len()));
        }
        let version = fixed_u16(bytes, VERSION);
        let set_backs = match version {
            FORMAT_VERSION..=REPLICA_VERSION_0_2 if bytes.len() < SUPERBLOCK_LEN => None,
            FORMAT_VERSION..=REPLICA_VERSION_0_2 => set_backs::decode(&bytes[SET_BACKS.start..]),
            PREVIOUS_VERSION => (bytes.len() == PREVIOUS_LEN).then_some(SetBacks::NONE),
            _ => return Err(BadSuperblock::Version(version)),
        };
        let set_backs = set_backs.ok_or(BadSuperblock::Length(bytes.len()))?;
        let has_segment_markers = version != PREVIOUS_VERSION;
        let slots = match [HAS_SLOTS, FIRST_SLOT, END_SLOT].map(|field| fixed_u16(bytes, field)) {
            [0, 0, 0] => None,
            [1, start, end] => Some(SlotRange::new(start, end).ok_or(BadSuperblock::Fields("invalid range of slots"))?),
            _ => return Err(BadSuperblock::Fields("reserved bytes are not zero")),
        };
        let found = Superblock {
            db_id: fixed_u64(bytes, DB_ID),
            epoch: Epoch(fixed_u64(bytes, EPOCH)),
            ring_version: fixed_u64(bytes, RING_VERSION),
            vnodes: fixed_u16(bytes, VNODES),
            shards: fixed_u16(bytes, SHARDS),
            reserved_commits: CommitTs(fixed_u64(bytes, RESERVED_COMMITS)),
            unsynced_lease_ms: fixed_u64(bytes, UNSYNCED_LEASE),
            boot: fixed_u64(bytes, BOOT),
            history_after: CommitTs(fixed_u64(bytes, HISTORY_AFTER)),
            sessions_lost: CommitTs(fixed_u64(bytes, SESSIONS_LOST)),
            sessions_lost_boot: fixed_u64(bytes, SESSIONS_LOST_BOOT),
            journal_salt: fixed_u64(bytes, JOURNAL_SALT),
            file_identity: if has_segment_markers { fixed_u64(bytes, FILE_IDENTITY) } else { 0 },
            latest_ms: if has_segment_markers { fixed_u64(bytes, LATEST_MS) } else { 0 },
            set_backs,
            has_segment_markers,
            is_replica: matches!(version, REPLICA_VERSION | REPLICA_VERSION_0_2),
            needs_0_2: version >= FORMAT_VERSION_0_2,
            slots,
        };
        if found.shards == 0 || found.vnodes == 0 {
            return Err(BadSuperblock::Fields("the ring has no shards or no virtual nodes"));
        }
        if !is_zero(&bytes[VNODES.end..DB_ID.start]) {
            return Err(BadSuperblock::Fields("reserved bytes are not zero"));
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use corering_base::now::SetBack;

    use super::*;

    #[test]
    fn golden_bytes() {
        let superblock = Superblock {
            db_id: 0x0807_0605_0403_0201,
            epoch: Epoch(3),
            ring_version: 2,
            vnodes: 512,
            shards: 4,
            reserved_commits: CommitTs(0x0a0b),
            unsynced_lease_ms: 5,
            boot: 6,
            history_after: CommitTs(7),
            sessions_lost: CommitTs(8),
            sessions_lost_boot: 9,
            journal_salt: 0x0c0b,
            file_identity: 0x0e0d,
            latest_ms: 0x0f,
            set_backs: SetBacks::from_iter([
                SetBack { up_to: CommitTs(0x10), latest_ms: 0x11 },
                SetBack { up_to: CommitTs(0x12), latest_ms: 0x13 },
            ]),
            has_segment_markers: true,
            is_replica: false,
            needs_0_2: false,
            slots: None,
        };
        let mut expected = vec![3, 0, 0, 2, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 3, 0, 0, 0, 0, 0, 0, 0];
        expected.extend([2, 0, 0, 0, 0, 0, 0, 0, 4, 0]);
        expected.resize(40, 0);
        expected.extend([0x0b, 0x0a, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        expected.extend([7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0x0b, 0x0c]);
        expected.resize(96, 0);
        expected.extend([0x0d, 0x0e, 0, 0, 0, 0, 0, 0]);
        expected.extend([0x0f, 0x10, 0x11, 0x12, 0x13].into_iter().flat_map(u64::to_le_bytes));
        assert_eq!(superblock.encode(), expected);
        assert_eq!(Superblock::decode(&expected), Ok(superblock));
        for len in 0..144 {
            assert_eq!(Superblock::decode(&expected[..len]), Err(BadSuperblock::Length(len)));
        }
        let third = SetBack { up_to: CommitTs(0x14), latest_ms: 0x15 };
        let longer = Superblock { set_backs: superblock.set_backs.iter().chain([third]).collect(), ..superblock };
        assert_eq!(longer.encode(), [&expected[..], &0x14_u64.to_le_bytes(), &0x15_u64.to_le_bytes()].concat());
        assert_eq!(Superblock::decode(&longer.encode()), Ok(longer));
        assert_eq!(Superblock::decode(&longer.encode()[..150]), Err(BadSuperblock::Length(150)));
        let mut before = expected[..96].to_vec();
        before[0] = 2;
        let superblock = Superblock {
            file_identity: 0,
            latest_ms: 0,
            set_backs: SetBacks::default(),
            has_segment_markers: false,
            ..superblock
        };
        assert_eq!(Superblock::decode(&before), Ok(superblock));
        assert_eq!(superblock.encode(), before);
        expected[0] = 4;
        let superblock = Superblock { is_replica: true, ..Superblock::decode(&expected).unwrap() };
        assert_eq!((Superblock::decode(&expected), superblock.encode()), (Ok(superblock), expected.clone()));
        expected[34..40].copy_from_slice(&[1, 0, 0, 0x20, 0, 0x40]);
        let superblock = Superblock { slots: SlotRange::new(8192, 16_384), ..superblock };
        assert_eq!((Superblock::decode(&expected), superblock.encode()), (Ok(superblock), expected.clone()));
        for (version, is_replica) in [(5, false), (6, true)] {
            expected[0] = version;
            let superblock = Superblock { is_replica, needs_0_2: true, ..superblock };
            assert_eq!((Superblock::decode(&expected), superblock.encode()), (Ok(superblock), expected.clone()));
        }
        expected[0] = 9;
        assert_eq!(Superblock::decode(&expected), Err(BadSuperblock::Version(9)));
    }
}
