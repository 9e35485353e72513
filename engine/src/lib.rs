//! The thread-per-core storage engine behind Corering.
//!
//! Each core owns one shard ([`ShardId`]) of a hash ring, with its own write-ahead log and LSM
//! tree. Start with the [`prelude`], which lists the types that most programs need. `ARCHITECTURE.md`
//! describes the design.

#![deny(unsafe_code)]

pub mod backup;
pub mod check;
pub mod client;
mod copy_detector;
pub mod destroy;
pub mod encryption;
pub mod engine;
pub mod eviction;
mod open;
pub mod prelude;
pub mod prepared;
pub mod receipts;
mod released;
pub mod replication;
pub mod report;
pub mod root;
pub mod salvage;
pub mod services;
mod session_reaper;
pub mod shard;
pub mod tuple;
mod wall_clock;
pub mod watch;
#[doc(hidden)]
pub mod wire;
mod write_batch;

pub use corering_base::{canary, error, now, options, pending, queue, ring, slots, value};
#[doc(hidden)]
pub use corering_base::{event, mailbox};
#[cfg(feature = "simulator")]
pub use corering_simulator as simulator;
pub use released::{collection, format, ids, layout, lock, runtime, txn, wal};
pub use {corering_lsm as lsm, corering_raft as raft};
// Former names.
#[doc(hidden)]
pub use {
    corering_format::mirror_file as mirror,
    ids::Epoch as Life,
    released::{consensus, copy, table},
};

pub use backup::{BackupOptions, BackupReport, RestoreOptions, RestoreReport};
#[doc(hidden)]
pub use client::CatalogCopy;
pub use client::{
    Acquire, Client, Committed, Counting, Cursor, DeleteIf, Estimate, Fate, ForkedReader, Isolation, KEYSPACE_NAME_MAX,
    Keys, Load, LoadMonitor, LoadOrder, LoadPhase, LoadProgress, LockCursor, LockFilter, LockHandle, Look, Made,
    NAMED_KEYSPACES_MAX, NewSession, PinnedValue, PutIf, Savepoint, Scan, ScanRange, Snapshot, Transaction,
    TransactionCursor, TransactionId, TransactionOptions, UpdateResults, Usage, WriteOptions,
};
pub use collection::{Bytes, Collection, Edit, PagesOf, Tree, View};
pub use corering_base::wait_group::{Awaited, Wakes};
#[doc(hidden)]
pub use corering_lsm::Scratch;
pub use corering_runtime::messages::{MESSAGE_LEN_MAX, MESSAGES_MAX, Message, MessageLevel, Messages};
pub use encryption::EncryptionKey;
pub use engine::{Engine, Local};
pub use error::{Error, Poisoned, Result, Stage};
pub use eviction::{CacheLimit, CacheStats, EvictionPolicy};
pub use ids::{CommitTs, Epoch, Expiry, FencingToken, Keyspace, Kind, Lsn, SessionId, ShardId, Token};
pub use lock::inspect::{LockInfo, WaitInfo};
pub use lock::sessions::{LockLost, SessionInfo};
pub use lock::table::Hold;
pub use lock::{AskId, Grant, Guard, LockError, Mode, SessionKey};
pub use lsm::merge::Direction;
pub use lsm::{KeyCount, TOGETHER};
pub use open::reshard;
pub use options::{
    BATCH_BYTES_MAX, Compression, Durability, KEY_LEN_MAX, MEMTABLE_BYTES_MIN, Options, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, VALUE_LEN_MAX,
};
pub use pending::Pending;
pub use report::{OpenReport, ShardStats, Stats};
pub use shard::{
    After, Counters, Draft, NameFilter, OpenDraft, Prefetcher, Refused, Released, StageTimes, Stages, Tx, Update,
    UpdateResult, Wait,
};
pub use txn::stats::TxStats;
pub use txn::{TxError, TxNumber};
pub use value::{Condition, Entry, Value, ValueRef, parse_integer};
pub use watch::{
    Change, DeletedRange, Follower, Previous, Touched, Watch, WatchEvent, WatchKeys, WatchOptions, WatchSelection,
    WatchUpdate, What,
};
pub use write_batch::WriteBatch;
#[doc(hidden)]
pub use {
    client::{KeyRead, LoadQueue, Reads, Unplaced},
    corering_runtime::{ColdRange, OnMiss, read_without_blocking},
    shard::probing::Probing,
};

#[cfg(doctest)]
#[doc = include_str!("../../docs/rust.md")]
struct ManualPage;
