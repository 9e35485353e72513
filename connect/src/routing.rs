//! Which group serves a call, in a cluster that has several. The client routes by this, and the
//! server checks the same (law 18).

use std::ops::Bound;

use crate::engine::ring::hash_tag;
use crate::engine::slots::{SLOTS, slot_of};
use crate::engine::{Keyspace, LockCursor, ScanRange, SessionKey, Update};
use crate::protocol::{Request, Source, TxOp, Write, decode_writes};
use crate::service::{CacheOp, QueueOp, SagaOp, ServiceOp};

/// An engine's lock cursor has this many bits. The first slot of its group is above them.
const LOCK_CURSOR_BITS: u32 = 48;

pub fn split_lock_cursor(LockCursor(number): LockCursor) -> (u16, LockCursor) {
    ((number >> LOCK_CURSOR_BITS) as u16 % SLOTS, LockCursor(number % (1 << LOCK_CURSOR_BITS)))
}

pub fn join_lock_cursor(slot: u16, in_group: LockCursor) -> LockCursor {
    LockCursor(u64::from(slot) << LOCK_CURSOR_BITS | in_group.0)
}

/// Returns a prefix of all keys of the range.
pub fn common_prefix(range: &ScanRange) -> &[u8] {
    let (Bound::Included(lower) | Bound::Excluded(lower)) = &range.lower else { return &[] };
    let (Bound::Included(upper) | Bound::Excluded(upper)) = &range.upper else { return &[] };
    let common = lower.iter().zip(upper).take_while(|(a, b)| a == b).count();
    let longer = lower.get(..=common).filter(|prefix| ScanRange::prefix(range.keyspace, prefix).upper == range.upper);
    longer.unwrap_or(&lower[..common])
}

/// The slot of all keys with this prefix, if it has a whole hash tag.
pub fn slot_of_prefix(prefix: &[u8]) -> Option<u16> {
    (hash_tag(prefix).len() < prefix.len()).then(|| slot_of(prefix))
}

pub fn slot_of_range(range: &ScanRange) -> Option<u16> {
    slot_of_prefix(common_prefix(range))
}

impl ServiceOp<'_> {
    /// `None` if it concerns all groups.
    pub(crate) fn slot(&self) -> Option<u16> {
        match self {
            Self::Queue { op: QueueOp::List { .. }, .. }
            | Self::Saga { op: SagaOp::List { .. } | SagaOp::Barriers { .. }, .. }
            | Self::Cache { op: CacheOp::Revoke | CacheOp::SetLimit { .. } | CacheOp::Stats, .. } => None,
            Self::Queue { name, .. } | Self::Saga { name, .. } | Self::Cache { key: name, .. } => Some(slot_of(name)),
        }
    }
}

impl Write<'_> {
    /// The keyspace, the key and the bytes that it stores there.
    pub(crate) fn stored_value(&self) -> Option<(Keyspace, &[u8], &[u8])> {
        match self {
            Self::Put { keyspace, key, value, .. } => Some((*keyspace, key, value)),
            Self::Update {
                keyspace,
                key,
                update: Update::Append { bytes: value, .. } | Update::PutSequential { value, .. },
                ..
            } => Some((*keyspace, key, value)),
            _ => None,
        }
    }

    /// `None` if it concerns all groups.
    pub(crate) fn slot(&self) -> Option<u16> {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } | Self::Update { key, .. } => Some(slot_of(key)),
            Self::DeleteRange { range } => slot_of_range(range),
            Self::Service { op } => op.slot(),
        }
    }

    pub(crate) fn session(&self) -> Option<SessionKey> {
        if let Self::Put { session, .. } | Self::Update { session, .. } = self { *session } else { None }
    }

    pub(crate) fn has_result(&self) -> bool {
        matches!(self, Self::Update { .. } | Self::Service { .. })
    }
}

impl TxOp<'_> {
    pub(crate) fn slot(&self) -> Option<u16> {
        match self {
            Self::Write { write } => write.slot(),
            Self::GetForUpdate { key, .. } | Self::MayPut { key, .. } | Self::Barrier { id: key, .. } => {
                Some(slot_of(key))
            }
            Self::Guard { guard } => Some(slot_of(&guard.name)),
            _ => None,
        }
    }
}

impl Request<'_> {
    pub(crate) fn source(&self) -> Option<Source> {
        use Request::*;
        match self {
            Get { source, .. }
            | MultiGet { source, .. }
            | KindOf { source, .. }
            | Cursor { source, .. }
            | Count { source, .. }
            | Estimate { source, .. } => Some(*source),
            _ => None,
        }
    }

    /// The slot whose group runs or coordinates the call. A call without one goes to the connection
    /// of its object, or else to the root group.
    pub(crate) fn slot(&self) -> Option<u16> {
        use Request::*;
        if let Some(Source::Snapshot { .. } | Source::Transaction { .. }) = self.source() {
            return None;
        }
        match self {
            Get { key, .. } | KindOf { key, .. } | OwnerOf { key, .. } | Lock { name: key, .. } => Some(slot_of(key)),
            MultiGet { keys, .. } => keys.first().map(|key| slot_of(key)),
            Cursor { options, .. } | Count { options, .. } => Some(slot_of(common_prefix(&options.range))),
            Estimate { range, .. } => Some(slot_of(common_prefix(range))),
            Op { op, .. } => Some(slot_of(&op.key)),
            Batch { writes, .. } => decode_writes(writes).map_while(Result::ok).find_map(|write| write.slot()),
            Service { op, .. } => op.slot(),
            Snapshot { slot } | Load { slot, .. } => Some(*slot),
            Watch { slot, .. } | Pause { slot, .. } => *slot,
            Begin { late, .. } => late.as_ref().map(|late| late.slot),
            Locks { from, .. } => Some(split_lock_cursor(*from).0),
            Ping
            | Cancel { .. }
            | Free { .. }
            | Close
            | Page { .. }
            | Sync
            | Tx { .. }
            | Fate { .. }
            | Prepared
            | CommitPrepared { .. }
            | RollbackPrepared { .. }
            | Session { .. }
            | LoadPut { .. }
            | LoadPrepare { .. }
            | LoadProgress { .. }
            | LoadCommit { .. }
            | Keyspace { .. }
            | Keyspaces
            | Stats { .. }
            | Directory { .. } => None,
        }
    }
}
