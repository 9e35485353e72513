//! The thread-per-core storage engine behind Corering.
//!
//! Each core owns one shard ([`ShardId`]) of a hash ring, with its own write-ahead log and LSM
//! tree. Start with [`Engine::open`], then read and write through a [`Client`]. `ARCHITECTURE.md`
//! describes the design.

#![deny(unsafe_code)]

pub mod backup;
pub mod canary;
pub mod check;
pub mod client;
pub mod collection;
pub mod consensus;
pub mod copy;
mod crowd;
pub mod engine;
pub mod error;
mod event;
pub mod format;
pub mod ids;
pub mod layout;
pub mod lock;
mod mailbox;
pub mod mirror;
pub mod now;
mod open;
pub mod options;
pub mod pending;
mod prefetch;
mod pulse;
pub mod queue;
pub mod report;
pub mod ring;
pub mod root;
pub mod runtime;
pub mod salvage;
pub mod shard;
mod sync;
pub mod table;
pub mod txn;
pub mod value;
pub mod wal;
mod wall;
mod warden;
pub mod watch;
mod write_batch;

pub use backup::{BackupOptions, BackupReport, RestoreOptions, RestoreReport};
pub use client::{
    Acquire, Client, Counting, Fate, Isolation, Keys, LockCursor, LockFilter, LockHandle, Look, Made, NewSession,
    PutIf, Savepoint, Scan, ScanRange, Snapshot, Transaction, TransactionId, TransactionOptions, Usage, WriteOptions,
};
pub use collection::{Bytes, Collection, Edit, PagesOf, Tree, View};
pub use crowd::{Awaited, Wakes};
pub use engine::{Engine, Local};
pub use error::{Error, Poisoned, Result, Stage};
pub use ids::{CommitTs, Expiry, FencingToken, Keyspace, Kind, Life, Lsn, SessionId, ShardId, Token};
pub use lock::look::{LockInfo, WaitInfo};
pub use lock::sessions::{LockLost, SessionInfo};
pub use lock::table::Hold;
pub use lock::{AskId, Grant, Guard, LockError, Mode, SessionKey};
pub use open::reshard;
pub use options::{
    BATCH_BYTES_MAX, Compression, Durability, KEY_LEN_MAX, MEMTABLE_BYTES_MIN, Options, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, VALUE_LEN_MAX,
};
pub use pending::Pending;
pub use report::{OpenReport, ShardStats, Stats};
pub use shard::{After, Counters, Draft, NameFilter, Refused, Released, StageTimes, Stages, Tx, Wait};
pub use table::merge::Direction;
pub use table::{KeyCount, TOGETHER};
pub use txn::stats::TxStats;
pub use txn::{TxError, TxNumber};
pub use value::{Condition, Entry, Value, ValueRef, parse_integer};
pub use watch::{Change, Follower, Touched, Watch, WatchEvent, WatchKeys, WatchOptions, What};
pub use write_batch::WriteBatch;
