//! Calls as data, and the frames that carry them (docs/internals/remote-calls.md).

use std::time::Duration;

use crate::engine::replication::ReadLevel;
use crate::engine::services::saga::Phase;
use crate::engine::slots::SlotRange;
use crate::engine::wire::Wire;
use crate::engine::*;
use crate::op::Op;
use crate::service::{CacheOp, ServiceOp};
use crate::{Error, Result};

pub const VERSION: u32 = 1;
/// Enough for a conditional put that compares and writes values of the maximum size.
pub const FRAME_BYTES_MAX: usize = 2 * VALUE_LEN_MAX + (1 << 20);
/// The id of a request that gets no reply.
pub const NO_REPLY: u64 = 0;
/// The id of a reply that no request has asked for: the addresses of the nodes, as in the reply to `CALLS`,
/// after they have changed. A client of an earlier release ignores it.
pub const NODES_NOTICE: u64 = u64::MAX - 1;
/// The same for the server's failure domain, and whether the connection has unsynced writes there.
pub const UNSYNCED_NOTICE: u64 = u64::MAX - 2;
/// The same for the path of the log archive of a shared directory's owner. It is empty without one.
pub const ARCHIVE_NOTICE: u64 = u64::MAX - 3;
/// The same, without content, from an owner that lacks `verify_reads`.
pub const UNVERIFIED_NOTICE: u64 = u64::MAX - 4;
/// The same for the id of an owner's database, and the digest of its encryption key.
pub const IDENTITY_NOTICE: u64 = u64::MAX - 5;
/// Follows the [`Hello`] of a process that has opened a shared directory with `skip_damaged_blocks`.
pub const SKIPS_DAMAGE: u8 = 1;
/// The id of the reply to [`Hello`] from a server that resolves relative expiries. Earlier releases send
/// 1, and ignore that id.
pub const RESOLVES_TTLS: u64 = 2;
/// The id of that reply if an [`IDENTITY_NOTICE`] follows it at once.
pub const NAMES_IDENTITY: u64 = 3;
/// A wait without a limit.
pub const FOREVER: u64 = u64::MAX;
/// A page of a cursor, watch or load ends once it has this size.
pub const PAGE_BYTES: usize = 1 << 20;

/// Defines an enum together with its encoding.
macro_rules! message {
    ($(#[$meta:meta])* pub enum $name:ident $(<$life:lifetime>)? {
        $($(#[$doc:meta])* $tag:literal => $variant:ident $({ $($field:ident: $type:ty),* $(,)? })?,)*
    }) => {
        $(#[$meta])*
        pub enum $name $(<$life>)? {
            $($(#[$doc])* $variant $({ $($field: $type),* })?,)*
        }

        impl<'a> $crate::engine::wire::Wire<'a> for $name $(<$life>)? {
            fn encode(&self, out: &mut Vec<u8>) {
                match self {$(
                    Self::$variant $({ $($field),* })? => {
                        out.push($tag);
                        $($($crate::engine::wire::Wire::encode($field, out);)*)?
                    }
                )*}
            }

            fn decode(input: &mut &'a [u8]) -> Option<Self> {
                match *input.split_off_first()? {
                    $($tag => Some(Self::$variant $({ $($field: $crate::engine::wire::Wire::decode(input)?),* })?),)*
                    _ => None,
                }
            }
        }
    };
}
pub(crate) use message;

/// Precedes the cluster's id, in hexadecimal, in the reply to `CALLS`. A client of an earlier release
/// ignores this word, because it is not an address.
pub const CLUSTER_ID: &str = "cluster=";
/// The same for the id of the database of a single server, or of the one on which a cluster was started.
pub const DATABASE_ID: &str = "database=";
/// The same for a random id of a single server's process, for the last commit that it found at its start, and
/// for the number after which its own commits begin.
pub const RUN_ID: &str = "run=";
pub const RECOVERED: &str = "recovered=";
pub const START: &str = "start=";

/// The first frame of a connection.
pub struct Hello {
    pub version: u32,
    pub client: u128,
    /// Counts the client's connections.
    pub generation: u64,
    /// Replaces the host's default.
    pub durability: Option<Durability>,
    /// The named keyspaces that the client opened on earlier connections.
    pub keyspaces: Vec<(Keyspace, Vec<u8>)>,
}

#[derive(Clone)]
pub struct Welcome {
    pub shards: u16,
    pub durability: Durability,
    pub request_bytes_max: usize,
    /// The slots that this connection serves, if the cluster has several groups.
    pub slots: Option<SlotRange>,
    /// The first slots of the groups that the server knows of.
    pub groups: Vec<u16>,
}

/// With several groups, a transaction begins at its first call, in the group of that call's key.
pub struct LateBegin {
    pub slot: u16,
    pub id: TransactionId,
    pub age: Duration,
}

/// A point in the history of one group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct GroupVersion {
    /// The group's slots at that point. `None`: the cluster has not grown.
    pub slots: Option<SlotRange>,
    /// `None`: the split that created the group.
    pub version: Option<CommitTs>,
}

pub type Versions = Vec<GroupVersion>;

/// The part of a request that may differ between its attempts.
#[derive(Clone, Copy, Default)]
pub struct Header {
    pub id: u64,
    /// How long the call may wait for a lock, a message or a change.
    pub wait_ms: u64,
    /// Names the receipt, together with `id`.
    pub lane: u64,
    /// For a repeated call: it had no effect earlier than this long ago.
    pub repeat_age_ms: Option<u64>,
    /// Later calls may depend on this one, so even a refused write needs a receipt.
    pub is_pipelined: bool,
}

/// What a cursor returns.
#[derive(Clone, Debug)]
pub struct CursorOptions {
    pub range: ScanRange,
    pub keys_only: bool,
    /// Skips the collections of Redis clients.
    pub strings_only: bool,
}

impl From<ScanRange> for CursorOptions {
    fn from(range: ScanRange) -> CursorOptions {
        CursorOptions { range, keys_only: false, strings_only: false }
    }
}

/// Asks a cursor for up to `len` entries.
#[derive(Clone, Debug)]
pub struct PageRequest {
    pub from: Position,
    /// Moves against the order of the range.
    pub is_backward: bool,
    pub len: usize,
}

pub struct WatchSpec {
    pub keyspace: Keyspace,
    pub keys: WatchSelection,
    pub options: WatchOptions,
}

pub struct WatchPage {
    pub updates: Vec<WatchUpdate>,
    /// Where a new watch would continue after these updates.
    pub progress: CommitTs,
    pub end: Option<Error>,
    pub slots: Option<SlotRange>,
    /// No later page has a change of the keys that the group has given away.
    pub is_past_splits: bool,
}

wire_structs! {
    Hello { version, client, generation, durability, keyspaces }
    Welcome { shards, durability, request_bytes_max, slots, groups }
    GroupVersion { slots, version }
    LateBegin { slot, id, age }
    Header { id, wait_ms, lane, repeat_age_ms, is_pipelined }
    CursorOptions { range, keys_only, strings_only }
    PageRequest { from, is_backward, len }
    WatchSpec { keyspace, keys, options }
    WatchPage { updates, progress, end, slots, is_past_splits }
}

message! {
    /// Where a page starts, in the direction of its request.
    #[derive(Clone, Debug)]
    pub enum Position {
        /// After the last entry that the cursor returned.
        0 => Current,
        /// At the first entry of the range.
        1 => Edge,
        /// At this key, or else the next.
        2 => At { key: Vec<u8> },
        /// After this key, which the cursor has returned before.
        3 => After { key: Vec<u8> },
    }
}

message! {
    /// The state that a read sees.
    #[derive(Clone, Copy)]
    pub enum Source {
        0 => Latest,
        1 => Snapshot { object: u64 },
        2 => Transaction { object: u64 },
        3 => Replica { level: ReadLevel },
    }
}

message! {
    /// A write of a batch or transaction.
    pub enum Write<'a> {
        0 => Put { keyspace: Keyspace, key: &'a [u8], value: &'a [u8], expiry: Expiry, session: Option<SessionKey> },
        1 => Delete { keyspace: Keyspace, key: &'a [u8] },
        2 => Update { keyspace: Keyspace, key: &'a [u8], update: Update, session: Option<SessionKey> },
        3 => DeleteRange { range: ScanRange },
        4 => Service { op: ServiceOp<'a> },
    }
}

message! {
    pub enum TxOp<'a> {
        0 => Write { write: Write<'a> },
        1 => GetForUpdate { keyspace: Keyspace, key: &'a [u8] },
        2 => MayPut { keyspace: Keyspace, key: &'a [u8], condition: Condition },
        3 => Guard { guard: Guard },
        4 => Barrier { id: &'a [u8], phase: Phase, retention: Option<Duration> },
        5 => Savepoint,
        6 => RollbackTo { savepoint: Savepoint },
        7 => Release { savepoint: Savepoint },
        8 => Usage,
        9 => WaitTurn,
        10 => Commit,
        11 => Rollback,
        12 => Prepare { name: &'a [u8] },
    }
}

message! {
    pub enum LockOp {
        0 => Acquire { acquire: Acquire },
        1 => Release { session: SessionKey, token: Option<FencingToken>, level: Option<Durability> },
        2 => Downgrade { session: SessionKey, token: Option<FencingToken>, level: Option<Durability> },
        3 => Renew { session: SessionKey, token: Option<FencingToken> },
        4 => Info { shown_max: usize },
    }
}

message! {
    pub enum SessionOp {
        0 => Open { new: NewSession },
        1 => Persist { session: SessionKey },
        2 => KeepAlive { session: SessionKey },
        3 => End { session: SessionKey },
        4 => Kill { id: SessionId },
        5 => List,
        6 => TakeLoss { session: SessionKey },
        7 => AwaitLoss { session: SessionKey },
    }
}

message! {
    pub enum KeyspaceOp {
        0 => Open,
        1 => Find,
        2 => Create,
        3 => Drop,
    }
}

message! {
    pub enum DirectoryOp<'a> {
        0 => Checkpoint,
        1 => Compact,
        2 => Backup { dest: &'a [u8], options: BackupOptions },
        3 => Report,
        /// Opens a cursor on the latest state. With `since`, the range must be unchanged since that commit.
        4 => Cursor { options: CursorOptions, since: Option<CommitTs> },
    }
}

message! {
    /// `writes` are encoded [`Write`]s, one after the other.
    pub enum Request<'a> {
        0 => Ping,
        /// Ends the wait of an earlier call.
        1 => Cancel { call: u64 },
        2 => Free { object: u64 },
        /// Ends all waits, because the client is closing.
        3 => Close,

        10 => Get { source: Source, keyspace: Keyspace, key: &'a [u8] },
        11 => MultiGet { source: Source, keyspace: Keyspace, keys: Vec<&'a [u8]> },
        12 => KindOf { source: Source, keyspace: Keyspace, key: &'a [u8] },
        13 => OwnerOf { keyspace: Keyspace, key: &'a [u8] },
        14 => Snapshot { slot: u16 },
        15 => Cursor { source: Source, options: CursorOptions },
        16 => Page { object: u64, page: PageRequest },
        17 => Count { source: Source, options: CursorOptions, limit: u64 },
        18 => Estimate { source: Source, range: ScanRange },
        /// Opens the watch if the connection does not have it, and takes its next changes.
        19 => Watch { object: u64, slot: Option<u16>, starts_at_split: bool, spec: WatchSpec },

        20 => Op { op: Op, guards: Vec<Guard>, options: WriteOptions },
        21 => Batch { writes: &'a [u8], guards: Vec<Guard>, options: WriteOptions },
        22 => Service { op: ServiceOp<'a>, level: Option<Durability> },
        23 => Sync,

        30 => Begin { options: TransactionOptions, late: Option<LateBegin> },
        31 => Tx { object: u64, op: TxOp<'a> },
        32 => Fate { id: TransactionId },
        33 => Pause { number: Option<TxNumber>, attempt: u32, slot: Option<u16> },
        34 => Prepared,
        35 => CommitPrepared { name: &'a [u8] },
        36 => RollbackPrepared { name: &'a [u8] },

        40 => Lock { name: &'a [u8], op: LockOp },
        41 => Locks { from: LockCursor, at_most: usize, shown_max: usize },
        42 => Session { op: SessionOp },

        50 => Load { slot: u16, order: LoadOrder },
        51 => LoadPut { object: u64, writes: &'a [u8] },
        52 => LoadProgress { object: u64 },
        53 => LoadCommit { object: u64 },
        54 => LoadPrepare { object: u64 },

        60 => Keyspace { name: &'a [u8], op: KeyspaceOp },
        61 => Keyspaces,
        62 => Stats { shard: Option<u32> },
        63 => Directory { op: DirectoryOp<'a> },
    }
}

/// What a second attempt of a call would do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The call changes no stored data.
    Read,
    Idempotent,
    /// The call's commit stores a receipt.
    Receipted,
    /// The call must not be repeated.
    AtMostOnce,
}

impl Request<'_> {
    /// Whether a read-only handle refuses it. A transaction without writes may commit.
    pub fn writes(&self) -> bool {
        use Request::*;
        match self {
            Tx { op: TxOp::Commit, .. } | Keyspace { op: KeyspaceOp::Open, .. } => false,
            Tx {
                op: TxOp::Write { .. } | TxOp::GetForUpdate { .. } | TxOp::MayPut { .. } | TxOp::Barrier { .. },
                ..
            }
            | Load { .. }
            | Directory { op: DirectoryOp::Checkpoint | DirectoryOp::Compact }
            | Service { op: ServiceOp::Cache { op: CacheOp::Lookup { .. } | CacheOp::Revoke, .. }, .. } => true,
            Lock { op, .. } => !matches!(op, LockOp::Info { .. }),
            Session { op } => !matches!(op, SessionOp::List),
            other => other.effect() != Effect::Read,
        }
    }

    pub fn effect(&self) -> Effect {
        use Request::*;
        match self {
            Op { op, .. } if op.is_read() => Effect::Read,
            Op { .. }
            | Batch { .. }
            | Tx { op: TxOp::Commit | TxOp::Prepare { .. }, .. }
            | Lock { op: LockOp::Acquire { .. } | LockOp::Release { .. } | LockOp::Downgrade { .. }, .. } => {
                Effect::Receipted
            }
            Service { op, .. } => op.effect(),
            Session { op: SessionOp::End { .. } | SessionOp::Kill { .. } } | Keyspace { op: KeyspaceOp::Open, .. } => {
                Effect::Idempotent
            }
            CommitPrepared { .. } | RollbackPrepared { .. } => Effect::Idempotent,
            LoadCommit { .. } | Keyspace { op: KeyspaceOp::Create | KeyspaceOp::Drop, .. } => Effect::AtMostOnce,
            // A session whose key nobody received expires.
            Ping
            | Cancel { .. }
            | Free { .. }
            | Close
            | Get { .. }
            | MultiGet { .. }
            | KindOf { .. }
            | OwnerOf { .. }
            | Snapshot { .. }
            | Cursor { .. }
            | Page { .. }
            | Count { .. }
            | Estimate { .. }
            | Watch { .. }
            | Sync
            | Begin { .. }
            | Tx { .. }
            | Fate { .. }
            | Prepared
            | Pause { .. }
            | Lock { .. }
            | Locks { .. }
            | Session { .. }
            | Load { .. }
            | LoadPut { .. }
            | LoadPrepare { .. }
            | LoadProgress { .. }
            | Keyspace { .. }
            | Keyspaces
            | Stats { .. }
            | Directory { .. } => Effect::Read,
        }
    }

    /// Whether it gives back something that others may be waiting for.
    pub fn is_release(&self) -> bool {
        match self {
            Request::Lock { op, .. } => matches!(op, LockOp::Release { .. }),
            Request::Session { op } => matches!(op, SessionOp::End { .. }),
            Request::Service { op, .. } => op.is_release(),
            _ => false,
        }
    }

    /// Programs make these calls because a deadline has passed, so that must not refuse them.
    pub fn cleans_up(&self) -> bool {
        self.is_release()
            || matches!(self, Request::Tx { op: TxOp::Rollback | TxOp::RollbackTo { .. } | TxOp::Release { .. }, .. })
    }

    /// The object whose state is unknown if this call gets no reply.
    pub fn changed_object(&self) -> Option<u64> {
        match self {
            Request::Page { object, .. }
            | Request::Tx { object, .. }
            | Request::LoadPut { object, .. }
            | Request::LoadPrepare { object } => Some(*object),
            _ => None,
        }
    }
}

/// Appends a frame whose content `write` appends.
pub fn write_frame(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    0_u32.encode(out);
    write(out);
    let len = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
}

/// Takes a frame off the front of `input`, if it is complete.
pub fn take_frame<'a>(input: &mut &'a [u8], bytes_max: usize) -> Result<Option<&'a [u8]>> {
    let mut rest = *input;
    let Some(len) = u32::decode(&mut rest) else { return Ok(None) };
    if len as usize > bytes_max {
        return Err(Error::malformed());
    }
    Ok(rest.split_off(..len as usize).inspect(|_| *input = rest))
}

/// A reply, whose result is still encoded.
pub struct ReplyFrame<'a> {
    pub id: u64,
    pub wall_ms: u64,
    pub result: Result<&'a [u8]>,
}

impl<'a> ReplyFrame<'a> {
    pub fn write(self, out: &mut Vec<u8>) {
        write_frame(out, |out| ((self.id, self.wall_ms), self.result).encode(out));
    }

    pub fn take(input: &mut &'a [u8]) -> Result<Option<ReplyFrame<'a>>> {
        let Some(frame) = take_frame(input, FRAME_BYTES_MAX)? else { return Ok(None) };
        let ((id, wall_ms), result) = Wire::from_wire(frame).ok_or_else(Error::malformed)?;
        Ok(Some(ReplyFrame { id, wall_ms, result }))
    }
}

/// Decodes the `writes` of a request.
pub fn decode_writes(mut writes: &[u8]) -> impl Iterator<Item = Result<Write<'_>>> {
    std::iter::from_fn(move || (!writes.is_empty()).then(|| Write::decode(&mut writes).ok_or_else(Error::malformed)))
}
