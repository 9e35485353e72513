//! The layout of a database directory: builds and parses every file name.
//!
//! ```text
//! LOCK                              locked while the database is open or being read offline
//! superblock                        the database's identity and settings
//! keyring                           the keys of an encrypted database, under its master key
//! creating                          present while the database is being created
//! journal                           small writes of all shards; `journal.new` during creation
//! pulse                             the copy detector: distinguishes a copy from the original
//! restoring                         present until a restore is complete
//! salvaging                         present until a salvage into this directory is complete
//! corering-destroying               the former superblock, until a destroy is complete
//! control                           a server's socket for backup requests
//! shared                            the socket of the owner of a shared directory
//! member                            a replica's persistent Raft state
//! entries/…016.seg                  the Raft log
//! entries/…009.old                  Raft log segments retained for other replicas
//! node                              a node's key, owned by the daemon; `node.new` while written
//! groups/08192/                     a node's replica of the group whose first slot is 8192
//! shard-0000/manifest               lists the shard's tables
//! shard-0000/stage                  the log buffer: batches that are not in the log yet
//! shard-0000/pulse
//! shard-0000/wal.begun              the segment marker: names the log's last segment
//! shard-0000/wal/…016.seg           a write-ahead log segment; `.new` during creation
//! shard-0000/tables/…010.table      an SSTable
//! ```
//!
//! Guards: names are built and parsed only here, and a parser accepts only names that are built
//! here. All paths are relative to the database directory. `corering_format` defines the files'
//! contents.

use std::path::{Path, PathBuf};

use crate::ids::ShardId;

pub const LOCK_FILE: &str = "LOCK";
pub const SUPERBLOCK_FILE: &str = "superblock";
/// Marks a database that is being created. It is removed once the superblock is durable.
pub const CREATING_FILE: &str = "creating";
/// The root file of a backup. A directory with this file is not a database.
pub const BACKUP_ROOT_FILE: &str = "image";
/// The keys of an encrypted database or backup.
pub const KEYRING_FILE: &str = "keyring";
pub const JOURNAL_FILE: &str = "journal";
/// A journal that is being created.
pub const UNFINISHED_JOURNAL_FILE: &str = "journal.new";
/// The copy detector's file. There is one in the database directory and one in each shard's.
pub const PULSE_FILE: &str = "pulse";
/// Marks a directory in which a restore is in progress.
pub const RESTORING_FILE: &str = "restoring";
/// Marks the target of a salvage in progress. Unlike that of a restore, it also counts beside a superblock.
pub const SALVAGING_FILE: &str = "salvaging";
/// Marks a database that is being destroyed. It is not a [`TopEntry`]: such a directory never opens.
pub const DESTROYING_FILE: &str = "corering-destroying";
/// A server's socket for backup requests. The engine only recognizes the name.
pub const CONTROL_FILE: &str = "control";
/// The socket on which the owner of a shared directory serves other processes.
pub const SHARED_FILE: &str = "shared";
/// Starts the name of each file in which a process lists its transient sessions in a shared directory.
pub const SESSION_LIST_PREFIX: &str = "shared-sessions-";
/// A replica's persistent Raft state.
pub const MEMBER_FILE: &str = "member";
/// The directory of the Raft log. Its files are named like write-ahead log segments.
pub const ENTRIES_DIR: &str = "entries";
/// The key that identifies a cluster node. The engine only recognizes the name.
pub const NODE_FILE: &str = "node";
pub const UNFINISHED_NODE_FILE: &str = "node.new";
/// Holds a database directory for each further group that has a replica on this node.
pub const GROUPS_DIR: &str = "groups";

/// The kinds of entries in the database directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TopEntry {
    Lock,
    Superblock,
    Keyring,
    Creating,
    Journal,
    UnfinishedJournal,
    CopyDetector,
    Restoring,
    Control,
    Member,
    Entries,
    Node,
    Groups,
    Shard(ShardId),
}

impl TopEntry {
    /// Returns `None` if the name does not belong to a database.
    pub fn parse(name: &str) -> Option<TopEntry> {
        match name {
            LOCK_FILE => Some(TopEntry::Lock),
            SUPERBLOCK_FILE => Some(TopEntry::Superblock),
            KEYRING_FILE => Some(TopEntry::Keyring),
            CREATING_FILE => Some(TopEntry::Creating),
            JOURNAL_FILE => Some(TopEntry::Journal),
            UNFINISHED_JOURNAL_FILE => Some(TopEntry::UnfinishedJournal),
            PULSE_FILE => Some(TopEntry::CopyDetector),
            RESTORING_FILE | SALVAGING_FILE => Some(TopEntry::Restoring),
            CONTROL_FILE | SHARED_FILE => Some(TopEntry::Control),
            MEMBER_FILE => Some(TopEntry::Member),
            ENTRIES_DIR => Some(TopEntry::Entries),
            GROUPS_DIR => Some(TopEntry::Groups),
            NODE_FILE | UNFINISHED_NODE_FILE => Some(TopEntry::Node),
            other if other.starts_with(SESSION_LIST_PREFIX) => Some(TopEntry::Control),
            other => parse_shard_dir(other).map(TopEntry::Shard),
        }
    }
}

/// Whether a file system, a NAS or a file manager creates this name on its own. A directory that
/// holds only such names counts as empty.
pub fn is_file_system_name(name: &str) -> bool {
    const NAMES: [&str; 14] = [
        "lost+found",
        ".snapshot",
        ".snapshots",
        "~snapshot",
        ".snap",
        ".zfs",
        "@eaDir",
        "#recycle",
        "#snapshot",
        "@Recycle",
        "@Recently-Snapshot",
        ".DS_Store",
        "$RECYCLE.BIN",
        "System Volume Information",
    ];
    // An NFS client renames an open file to `.nfs…` instead of removing it.
    NAMES.contains(&name) || [".nfs", ".Trash-"].iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the directory of a shard.
pub fn shard_dir(shard: ShardId) -> PathBuf {
    PathBuf::from(format!("shard-{:04}", shard.0))
}

/// Parses the name of a shard directory.
pub fn parse_shard_dir(name: &str) -> Option<ShardId> {
    let digits = name.strip_prefix("shard-")?;
    (digits.len() == 4 && digits.bytes().all(|b| b.is_ascii_digit())).then(|| digits.parse().ok().map(ShardId))?
}

/// Paths inside a shard's directory.
#[derive(Clone)]
pub struct ShardPaths {
    pub dir: PathBuf,
    pub wal: PathBuf,
    pub tables: PathBuf,
    pub manifest: PathBuf,
    pub log_buffer: PathBuf,
    /// The marker that names the log's most recently started segment.
    pub segment_marker: PathBuf,
    pub copy_detector: PathBuf,
}

impl ShardPaths {
    pub fn of(shard: ShardId) -> ShardPaths {
        let dir = shard_dir(shard);
        let wal = dir.join("wal");
        ShardPaths {
            segment_marker: segment_marker_path(&wal),
            wal,
            tables: dir.join("tables"),
            manifest: dir.join("manifest"),
            log_buffer: dir.join("stage"),
            copy_detector: dir.join(PULSE_FILE),
            dir,
        }
    }

    /// Returns the path of the table with this number.
    pub fn table(&self, id: u64) -> PathBuf {
        self.tables.join(table_name(id))
    }

    /// Returns the path of the log segment with this sequence number.
    pub fn segment(&self, sequence: u64) -> PathBuf {
        self.wal.join(segment_name(sequence))
    }
}

/// Returns the path of a log's segment marker. The marker is next to the log's directory, so that a
/// copy that was interrupted inside that directory still has it.
pub fn segment_marker_path(wal: &Path) -> PathBuf {
    wal.with_extension("begun")
}

/// Returns the file name of the table with this number.
pub fn table_name(id: u64) -> String {
    format!("{id:010}.table")
}

/// Parses the table number from a file name.
pub fn parse_table_name(name: &str) -> Option<u64> {
    let id = name.strip_suffix(".table")?.parse().ok()?;
    (table_name(id) == name).then_some(id)
}

/// Returns the file name of the segment with this sequence number.
pub fn segment_name(sequence: u64) -> String {
    format!("{sequence:016}.seg")
}

/// Parses the sequence number from a segment's file name.
pub fn parse_segment_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".seg")?;
    (digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_digit())).then(|| digits.parse().ok())?
}

/// Returns the temporary name of a segment that is being created.
pub fn unfinished_segment_name(sequence: u64) -> String {
    format!("{sequence:016}.new")
}

/// Returns whether `name` has the form of [`unfinished_segment_name`].
pub fn is_unfinished_segment(name: &str) -> bool {
    is_numbered(name, ".new")
}

/// Returns the name of a Raft log segment that is retained only for other replicas.
pub fn old_segment_name(sequence: u64) -> String {
    format!("{sequence:016}.old")
}

/// Returns whether `name` has the form of [`old_segment_name`].
pub fn is_old_segment(name: &str) -> bool {
    is_numbered(name, ".old")
}

fn is_numbered(name: &str, suffix: &str) -> bool {
    name.strip_suffix(suffix).is_some_and(|digits| parse_segment_name(&format!("{digits}.seg")).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_of_released_databases_are_unchanged() {
        let paths = ShardPaths::of(ShardId(7));
        let all = [
            &paths.dir,
            &paths.wal,
            &paths.tables,
            &paths.manifest,
            &paths.log_buffer,
            &paths.segment_marker,
            &paths.copy_detector,
        ];
        let inside = ["", "/wal", "/tables", "/manifest", "/stage", "/wal.begun", "/pulse"];
        assert_eq!(all.map(|path| path.display().to_string()), inside.map(|name| format!("shard-0007{name}")));
        assert_eq!(paths.table(42), Path::new("shard-0007/tables/0000000042.table"));
        assert_eq!(paths.segment(42), Path::new("shard-0007/wal/0000000000000042.seg"));
        let top =
            ["LOCK", "superblock", "creating", "journal", "journal.new", "pulse", "restoring", "control", "shard-0007"];
        let entries = [
            TopEntry::Lock,
            TopEntry::Superblock,
            TopEntry::Creating,
            TopEntry::Journal,
            TopEntry::UnfinishedJournal,
            TopEntry::CopyDetector,
            TopEntry::Restoring,
            TopEntry::Control,
            TopEntry::Shard(ShardId(7)),
        ];
        assert_eq!(top.map(TopEntry::parse), entries.map(Some));
    }

    #[test]
    fn only_canonical_names_are_parsed() {
        assert_eq!(parse_segment_name("0000000000000042.seg"), Some(42));
        assert!(is_unfinished_segment(&unfinished_segment_name(42)));
        assert_eq!(parse_table_name("0000000042.table"), Some(42));
        for bad in ["42.seg", "000000000000004x.seg", "0000000000000042.tbl", "+000000000000042.seg"] {
            assert_eq!(parse_segment_name(bad), None, "{bad}");
        }
        for bad in ["42.new", "0000000000000042.seg", "+000000000000042.new"] {
            assert!(!is_unfinished_segment(bad), "{bad}");
        }
        for bad in ["42.table", "00000000042.table", "+000000042.table", "0000000042"] {
            assert_eq!(parse_table_name(bad), None, "{bad}");
        }
        for bad in ["shard-7", "shard-00007", "shard-+007", "shard-", "Superblock", ""] {
            assert_eq!(TopEntry::parse(bad), None, "{bad}");
        }
    }
}
