//! What a coordinator sends to the other groups.

use crate::engine::slots::SlotRange;
use crate::engine::{
    CacheLimit, CatalogCopy, Keyspace, Savepoint, ScanRange, SessionId, TransactionId, TransactionOptions, wire_structs,
};
use crate::protocol::{TxOp, message};
use crate::service::ServiceOp;

/// Accompanies each step.
pub struct StepContext {
    pub options: TransactionOptions,
    /// The latest savepoint that is not released, or zero.
    pub savepoint: u64,
    /// A new read must be unchanged since the group's snapshot.
    pub must_validate: bool,
    pub publishes_events: bool,
}

wire_structs!(StepContext { options, savepoint, must_validate, publishes_events });

message! {
    /// The tags tell these from the daemon's own commands. A group with other `slots` refuses them.
    pub enum Command<'a> {
        20 => Step { slots: SlotRange, context: StepContext, step: &'a [u8] },
        21 => Query { slots: SlotRange, query: &'a [u8] },
    }
}

impl Command<'_> {
    pub(super) fn is_one(bytes: &[u8]) -> bool {
        matches!(bytes, [20 | 21, ..])
    }
}

message! {
    /// A step of one group's part of a transaction.
    pub enum Step<'a> {
        /// Takes a snapshot of its own.
        0 => Pin,
        1 => Validate,
        /// Returns the values of the first keys, as many as fill a page.
        2 => Get { keyspace: Keyspace, keys: Vec<&'a [u8]> },
        3 => Scan { range: ScanRange, keys_only: bool, len: usize },
        4 => Count { range: ScanRange, strings_only: bool, limit: u64 },
        5 => Estimate { range: ScanRange },
        /// Returns the indexes of their results.
        6 => Writes { writes: &'a [u8] },
        7 => Op { op: TxOp<'a> },
        8 => Release { savepoint: Savepoint },
        9 => CallCommand { command: &'a [u8] },
        10 => ClaimName { name: &'a [u8] },
        11 => OpenKeyspace { name: &'a [u8], must_be_new: bool, occupied: Vec<Keyspace> },
        12 => DropKeyspace { name: &'a [u8] },
        13 => RevokeRefill { keyspace: Keyspace, key: &'a [u8] },
        /// Marks a part that an outside coordinator will decide.
        14 => Identify { id: TransactionId },
        /// Takes its part of a snapshot of all groups, and returns the version.
        15 => TakeSnapshot { token: u64, is_exact: bool },
        16 => SetCacheLimit { keyspace: Keyspace, limit: Option<CacheLimit> },
    }
}

message! {
    /// A call to each group, outside transactions. It may be repeated.
    pub enum Query<'a> {
        0 => Sync,
        1 => Stats { shard: Option<u32> },
        2 => Service { op: ServiceOp<'a> },
        3 => Fate { id: TransactionId },
        4 => Prepared,
        5 => CommitPrepared { name: &'a [u8], publishes_events: bool },
        6 => RollbackPrepared { name: &'a [u8] },
        7 => OccupiedKeyspaces,
        8 => AwaitSessionEnd { id: SessionId },
        9 => EnforceCacheLimit { keyspace: Keyspace },
        10 => Catalog,
        11 => AdoptCatalog { copy: CatalogCopy },
    }
}
