//! The encodings of the engine's types. Changing one needs a new version of the protocol.

use std::time::Duration;

use super::{Wire, wire_as};
use crate::backup::{Backup, LostRange};
use crate::replication::ReadLevel;
use crate::services::barrier::Verdict;
use crate::services::queue::{
    DeadLetter, DeadLetters, Message, NewMessage, QueueConfig, QueueSettings, QueueStats, Receipt, Retry, Sent,
    Undecided,
};
use crate::services::refill::{Lookup, LookupOptions, RefillStats};
use crate::services::saga::{
    Failure, Phase, Plan, Resume, Run, RunFilter, RunState, SagaStats, Started, Step, Task, Unfinished,
};
use crate::*;

wire_as!(Kind as u16, |kind| kind.0.into(), |number| number.try_into().ok().map(Kind));
wire_as!(EvictionPolicy as u16, |policy| *policy as u16, |at| EvictionPolicy::ALL.get(usize::from(at)).copied());
wire_as!(
    Durability as u32,
    |level| match level {
        Durability::Sync => 0,
        Durability::Interval(time) => time.as_millis().clamp(1, 3_600_000) as u32,
        Durability::None => u32::MAX,
    },
    |ms| match ms {
        0 => Some(Durability::Sync),
        1..=3_600_000 => Some(Durability::Interval(Duration::from_millis(ms.into()))),
        u32::MAX => Some(Durability::None),
        _ => None,
    }
);

wire_as!(slots::SlotRange as (u16, u16), |slots| (slots.start(), slots.end()), |ends| slots::SlotRange::new(
    ends.0, ends.1
));

/// One byte of flags. With only the first, it is the `bool` that earlier releases expect.
impl Wire<'_> for BackupOptions {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.replace_other) | u8::from(self.skip_damaged_blocks) << 1);
    }

    fn decode(input: &mut &[u8]) -> Option<BackupOptions> {
        let flags = input.split_off_first().filter(|flags| **flags < 4)?;
        Some(BackupOptions { replace_other: flags & 1 != 0, skip_damaged_blocks: flags & 2 != 0 })
    }
}

wire_structs! {
    runtime::peers::NodeId { 0 } raft::ReplicaId { 0 } raft::Term { 0 }
    CommitTs { 0 } Expiry { 0 } FencingToken { 0 } Keyspace { 0 } LockCursor { 0 } Savepoint { 0 }
    SessionId { 0 } TransactionId { 0 } TxNumber { 0 }

    Value { bytes, kind, expiry, version }
    Entry { key, value }
    WriteOptions { durability, expiry, session }
    Committed { version, results }
    ScanRange { keyspace, lower, upper, reverse }
    Estimate { keys, bytes }
    TransactionOptions { isolation, durability, read_only, timeout, remember, again }
    Usage { write_bytes, write_bytes_max, reads, reads_max, age_ms, age_ms_max }
    LoadProgress { phase, entries, bytes, written_bytes, merged_bytes }

    SessionKey { id, secret }
    NewSession { ttl, label }
    SessionInfo { id, label, ttl_ms, left_ms }
    Acquire { session, mode, wait, lease, durability }
    Guard { name, token }
    Grant { token, count }
    Released { count, expired }
    LockLost { name, session, token }
    LockInfo { name, holds, waiting, holders, waiters }
    Hold { session, mode, count, token, lease_ms, until_ms, since_unix_ms }
    WaitInfo { session, mode, waited_ms }

    WatchSelection { keys, lower, upper, wants_previous }
    WatchOptions { from, limit_bytes }
    WatchUpdate { event, previous, deleted_ranges }
    WatchEvent { at, changes }
    Change { keyspace, key, what }
    DeletedRange { keyspace, lower, upper }

    NewMessage { body, delay, dedup_id, ordering_key }
    Sent { id, is_duplicate }
    Receipt { id, token }
    Message { receipt, body, ordering_key, attempt, sent_ms }
    DeadLetter { id, body, ordering_key, attempts, sent_ms, reason }
    Undecided { transaction_id, body, check, prepared_ms }
    QueueConfig { visibility, max_attempts, backoff, backoff_max, dedup_window }
    QueueSettings { visibility_ms, max_attempts, backoff_ms, backoff_max_ms, dedup_window_ms }
    QueueStats {
        depth, ready, in_flight, delayed, blocked, prepared, dead, oldest_age_ms, lag_ms, sent, delivered,
        acknowledged, dead_lettered, settings,
    }

    Step { name, timeout, max_attempts }
    Plan { is_tcc, steps, backoff, backoff_max, park_after, timeout, retention }
    Started { id, is_duplicate }
    Run { id, state, step, phase, attempt, input, results, cause, last_error, started_ms }
    Task { run, token, timeout_ms, barrier_id }
    SagaStats { active, ready, claimed, parked, lag_ms, started, completed, compensated, failed_attempts }

    LookupOptions { lease, stale }
    RefillStats { granted, filled, refused, stale_hits }
    CacheLimit { bytes, policy }
    CacheStats { limit, is_shared, used_bytes, keys, evicted_keys, evicted_bytes, refused_writes, is_measuring }

    Backup { report, lost }
    BackupReport { at, wall_ms, tables, bytes, bytes_there, bytes_shared, bytes_copied, lost_ranges }
    LostRange { first, last }
}

wire_enums! {
    Condition { 0 => Always, 1 => Absent, 2 => Present, 3 => Equal(bytes), 4 => Version(version) }
    Update {
        0 => Incr { by, expiry }, 1 => Append { bytes, expiry }, 2 => DeleteIf(condition),
        3 => PutSequential { value, expiry }, 4 => Expire(expiry),
    }
    UpdateResult { 0 => Number(number), 1 => Length(len), 2 => Key(key), 3 => Existed(existed) }
    ReadLevel { 0 => Strong, 1 => Stale(bound), 2 => Own, 3 => Since(version), 4 => Any }
    Isolation { 0 => StrictSerializable, 1 => Snapshot }
    Fate { 0 => NotCommitted, 1 => Committed(version) }
    LoadOrder { 0 => Unsorted, 1 => Sorted }
    LoadPhase { 0 => Receiving, 1 => Merging, 2 => Committing, 3 => Committed, 4 => Failed }
    Mode { 0 => Exclusive, 1 => Shared, 2 => Semaphore { permits, units } }
    Wait { 0 => No, 1 => Ms(ms), 2 => AsLongAsTheSession }
    WatchKeys { 0 => One(key), 1 => Prefix(prefix) }
    What { 0 => Deleted, 1 => Put { value, kind, expiry } }
    Previous { 0 => Absent, 1 => Value(value), 2 => Unavailable }
    Retry { 0 => Backoff, 1 => After(delay), 2 => Never }
    DeadLetters { 0 => Oldest(count), 1 => Ids(ids) }
    Phase { 0 => Action, 1 => Confirm, 2 => Compensate }
    RunState { 0 => Running, 1 => Confirming, 2 => Compensating, 3 => Parked, 4 => Completed, 5 => Compensated }
    Failure { 0 => Transient, 1 => Permanent }
    Resume { 0 => Retry, 1 => Skip }
    RunFilter { 0 => Unfinished, 1 => Parked }
    Unfinished { 0 => Refuse, 1 => Abandon }
    Verdict { 0 => Proceed, 1 => Repeated, 2 => NothingToCompensate, 3 => AlreadyCompensated }
    Lookup { 0 => Hit(value), 1 => Load { token, stale }, 2 => Stale(value), 3 => Busy }
}
