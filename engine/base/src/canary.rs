//! Canaries: bugs that tests plant on purpose, to prove that the simulation finds each of them.
//!
//! Guards: only tests enable the feature `canaries`. Without it, [`planted`] is a constant and
//! costs nothing. The canary is selected per thread, because a simulation runs on one thread. Many
//! simulations can run at once, each with its own bug.

/// A planted bug. Each variant describes what the engine does wrong.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Canary {
    /// A durable write is acknowledged while it is only in memory.
    AcknowledgeBeforeSync,
    /// The directory entry of a new segment is not synced.
    SkipDirectorySync,
    /// A short write to the log counts as complete.
    IgnoreShortWrite,
    /// A failed sync is retried, and the retry's success is trusted (`tests/sim/planted.rs`).
    RetryFailedSync,
    /// Recovery treats damage below the durable watermark as the end of the log.
    StopAtDamage,
    /// Recovery drops the last record of a log.
    TruncateOneRecordEarly,
    /// Recovery drops the expiry of a value.
    ForgetExpiry,
    /// A read sees writes that are not durable yet.
    ServeNotDurable,
    /// A guard checks the lock's holder, but not whether its lease has expired.
    GuardOutlivesLease,
    /// A cross-shard commit is visible and acknowledged once its first part is durable.
    PublishPartialCommit,
    /// Recovery keeps one part of a cross-shard commit whose other parts are missing.
    KeepOrphanedPart,
    /// A lock is granted regardless of its current holders.
    GrantConflictingLock,
    /// Recovery does not restore the holders of locks.
    ForgetLockHolder,
    /// The ephemeral keys of an ended session are not deleted.
    KeepEphemeralKeys,
    /// Watches are not notified of deletes.
    OmitDeleteEvents,
    /// A commit does not validate the transaction's reads and scans.
    SkipReadCheck,
    /// Blocks after a truncation point stay readable, and recovery accepts batches of an earlier
    /// epoch as the continuation of the log (`tests/sim/planted.rs`).
    AcceptEarlierEpoch,
    /// Watches receive one shard's changes regardless of commits in flight on other shards
    /// (`tests/sim/planted.rs`).
    DeliverEventsEarly,
    /// A flush drops an expired value whose watches have not been told (`tests/sim/watch_expiry.rs`).
    DropUnreportedExpiry,
    /// Compaction drops a range tombstone but keeps what it deleted (`tests/sim/planted.rs`).
    ForgetRangeDelete,
    /// Compaction drops pages of live collections (`tests/sim/planted.rs`).
    DropLivePages,
    /// Garbage collection keeps only the values of the newest versions, although a snapshot reads
    /// an older one (`tests/sim/large_values.rs`).
    DropSnapshotValues,
    /// Garbage collection removes its inputs before the manifest lists its output
    /// (`tests/sim/large_values.rs`).
    RemoveValuesEarly,
    /// A commit may survive a crash without the earlier commits that it depends on, on a shard to
    /// which it wrote nothing (`tests/sim/planted.rs`).
    OutliveDependency,
    /// The last waiter in a wait queue is served first (`tests/sim/planted.rs`).
    ServeLastWaiterFirst,
    /// The segment marker is not written when the log starts a segment (`tests/sim/planted.rs`).
    SkipSegmentMarker,
    /// A backup is published before the directory entries of its tables are durable
    /// (`tests/sim/planted.rs`).
    PublishBackupEarly,
    /// A backup captures its shards at different times (`tests/sim/planted.rs`).
    BackUpShardByShard,
    /// The leader counts itself toward an entry's quorum before its own write has completed
    /// (`tests/sim/planted.rs`).
    CountSelfEarly,
    /// A replica acknowledges entries before they are on disk (`tests/sim/planted.rs`).
    AcceptAppendBeforeDisk,
    /// A replica sends its vote before the vote is on disk (`tests/sim/planted.rs`).
    VoteBeforeDisk,
    /// A replica votes immediately after a restart (`tests/sim/planted.rs`).
    VoteRightAfterRestart,
    /// A leader's lease starts when heartbeat replies arrive, not when the heartbeat was sent
    /// (`tests/sim/planted.rs`).
    LeaseFromReply,
    /// A new replica resumes from a later log position than its snapshot covers
    /// (`tests/sim/planted.rs`).
    PinLogLate,
    /// A leader serves reads without checking that it is still the leader (`tests/sim/planted.rs`).
    ServeWithoutLease,
    /// A leader keeps using its lease during a leadership transfer (`tests/sim/planted.rs`).
    LeaseDuringTransfer,
    /// A replica keeps entries that conflict with the leader's (`tests/sim/planted.rs`).
    KeepConflict,
    /// The leader acknowledges a write as soon as its entry is proposed (`tests/sim/planted.rs`).
    AcknowledgeBeforeQuorum,
    /// A proposal collects commits shard by shard, without a common upper bound
    /// (`tests/sim/planted.rs`).
    ProposeWithoutBound,
    /// Recovery logs the deletion of a collection's edits while their pages are only in memory
    /// (`tests/sim/planted.rs`).
    ForgetEdits,
    /// A leader flushes writes to tables before Raft has committed them (`tests/sim/planted.rs`).
    FlushBeforeQuorum,
    /// A new leader issues commit numbers that the previous leader had reserved
    /// (`tests/sim/planted.rs`).
    ForgetReserved,
    /// A replica whose directory was rolled back stays a member under its id
    /// (`tests/sim/planted.rs`).
    KeepIdAfterRollback,
    /// A deposed leader keeps its in-memory state (`tests/sim/planted.rs`).
    KeepLeaderMemory,
    /// A new leader evaluates expiries by its own clock alone (`tests/sim/planted.rs`).
    ForgetGroupClock,
    /// A follower flushes the proposals that follow a clock set-back by the time before it.
    FlushByTimeBeforeSetBack,
    /// A leader trusts its own clock even if the other replicas' clocks disagree
    /// (`tests/sim/planted.rs`).
    TrustOwnClock,
    /// A replica opens its Raft log without comparing it with the recorded extent
    /// (`tests/sim/planted.rs`).
    TrustShortLog,
    /// A leader's lease ignores the timeouts of its followers (`tests/sim/planted.rs`).
    LeaseByOwnTimeout,
    /// A replica that restarts with a shorter timeout forgets the longer one
    /// (`tests/sim/planted.rs`).
    ForgetLongerTimeout,
    /// A leader with a slow disk transfers leadership to a replica that is as slow
    /// (`tests/sim/planted.rs`).
    TransferToSlowDisk,
    /// The election timeout ignores the time that it takes to write a vote
    /// (`tests/sim/planted.rs`).
    TimeOutDuringVote,
    /// A voter stops standing for election as soon as its demotion is in its log
    /// (`tests/sim/planted.rs`).
    RetireBeforeCommit,
    /// A follower shows commits that its leader does not show yet (`tests/sim/follower_reads/`).
    ShowBeforeLeader,
    /// A follower's watermark moves shard by shard (`tests/sim/follower_reads/`).
    ShowShardByShard,
    /// A follower shows a collection before it has redone its edits (`tests/sim/follower_reads/`).
    ShowWithoutEdits,
    /// A follower's flushes drop the versions at its watermark (`tests/sim/follower_reads/`).
    FlushWithoutWatermark,
    /// A reopened follower shows tables of different ages (`tests/sim/follower_reads/`).
    ShowUnevenTables,
    /// Freshness counts from the arrival of the read index (`tests/sim/follower_reads/`).
    FreshFromReply,
    /// A leader gives a read index without a lease (`tests/sim/follower_reads/`).
    ReadIndexWithoutLease,
    /// A read of own writes ignores what the leader has replied (`tests/sim/follower_reads/`).
    ForgetOwnWrites,
    /// A read since a version does not wait for that version (`tests/sim/follower_reads/`).
    IgnoreSinceVersion,
    /// A Paxos candidate leads with its own log, although a promise reported a better one.
    KeepOwnLog,
    /// A Paxos candidate counts promises by the members that it knew before it adopted a log.
    CountOldMembers,
    /// Raft's vote messages do not carry the commit index.
    VoteWithoutCommit,
    /// An acknowledgement with a stale receipt succeeds (`tests/sim/services/`).
    AcceptStaleReceipt,
    /// A message whose visibility timeout has passed is never delivered again
    /// (`tests/sim/services/`).
    ForgetRedelivery,
    /// A message does not wait for the earlier ones of its ordering key (`tests/sim/services/`).
    IgnoreOrderingKey,
    /// A repeated deduplication id sends the message again (`tests/sim/services/`).
    IgnoreDeduplication,
    /// A delayed message is deliverable at once (`tests/sim/services/`).
    IgnoreDelay,
    /// A message that has used up its attempts is dropped (`tests/sim/services/`).
    DropDeadLetter,
    /// A rollback sends the prepared message (`tests/sim/services/`).
    SendRolledBack,
    /// An undecided prepared message is handed to a checker only once (`tests/sim/services/`).
    ForgetPrepared,
    /// A run does not compensate the step that failed (`tests/sim/services/`).
    SkipFailedStep,
    /// A compensation that keeps failing counts as done (`tests/sim/services/`).
    DropFailedCompensation,
    /// A stale task token is accepted (`tests/sim/services/`).
    AcceptStaleTask,
    /// A barrier lets a repeated call through (`tests/sim/services/`).
    RepeatThroughBarrier,
    /// A barrier lets a compensation without its step through (`tests/sim/services/`).
    CompensateWithoutStep,
    /// A barrier lets a step after its compensation through (`tests/sim/services/`).
    StepAfterCompensation,
    /// A write or delete leaves the key's refill lease valid (`tests/sim/services/`).
    KeepRefillLease,
    /// Every client that misses a key gets a refill lease (`tests/sim/services/`).
    GrantEveryRefill,
    /// Recovery keeps the pending run of a bulk load that did not commit (`tests/sim/bulk_load.rs`).
    KeepUncommittedLoad,
    /// A bulk load does not become visible on the first shard (`tests/sim/bulk_load.rs`).
    PublishPartialLoad,
    /// The first shard of a follower or a recovery ignores the commit marker of a bulk load
    /// (`tests/sim/logged_load.rs`).
    SkipLoadMarker,
    /// Eviction deletes ephemeral keys (`tests/sim/eviction.rs`).
    EvictEphemeralKey,
    /// A volatile policy evicts keys without an expiry (`tests/sim/eviction.rs`).
    EvictPersistentKey,
    /// An eviction is visible before it is durable (`tests/sim/eviction.rs`).
    EvictWithoutSync,
    /// An eviction is neither logged nor replicated (`tests/sim/eviction.rs`).
    EvictWithoutLog,
    /// Recovery and failover do not load the cache limits (`tests/sim/eviction.rs`).
    ForgetCacheLimits,
    /// Writes to the pages of collections do not count as usage (`tests/sim/eviction.rs`).
    SkipCollectionPages,
    /// Writers leave all eviction to the background task (`tests/sim/eviction.rs`).
    SkipWriterEviction,
    /// Reads do not count as accesses (`tests/sim/eviction.rs`).
    IgnoreCacheReads,
    /// A write is accepted although the cache is full (`tests/sim/eviction.rs`).
    AdmitOverLimit,
    /// Law 24: a name that was resolved is prepared again (`tests/sim/prepared/`).
    PrepareTwice,
    /// Law 25: an open forgets the intents of reads (`tests/sim/prepared/`).
    ForgetReadIntents,
    /// Law 25: a lock that guards a prepared transaction is granted anew (`tests/sim/prepared/`).
    GrantGuardedLock,
    /// Law 25: a follower reads past an intent (`tests/sim/prepared/`).
    FollowerIgnoresIntents,
    /// Law 26: a collection expires under a prepare that extends it (`tests/sim/prepared/`).
    ExpireUnderPrepare,
    /// Law 26: a full disk refuses a resolve (`tests/sim/prepared/`).
    RefuseResolveForSpace,
    /// Law 14: a lock operation writes no receipt (`tests/sim/receipts.rs`).
    OmitLockReceipt,
    /// Law 15: a retry reads receipts while commits are in flight (`tests/sim/receipts.rs`).
    ReadReceiptsTooEarly,
    /// Law 16: the receipt of a lane's earlier batch counts (`tests/sim/receipts.rs`).
    AcceptEarlierReceipt,
    /// Law 16: a request whose receipt has expired runs again (`tests/sim/receipts.rs`).
    IgnoreReceiptExpiry,
    /// Law 17: a request that failed runs again after later ones (`tests/sim/receipts.rs`).
    RunOvertakenRequest,
    /// Law 19: a split's commit point precedes the child's directory (`groups/src/simulation/`).
    CommitSplitBeforeChild,
    /// Law 21: lock holds and pages go by the slot of their stored key (`groups/src/simulation/`).
    SplitByStoredKey,
    /// Law 21: a child gets only what was in tables already (`groups/src/simulation/`).
    SplitWithoutFlush,
    /// Law 22: a group expires the sessions of the root group (`groups/src/simulation/`).
    TimeGuestSessions,
}

impl Canary {
    /// The canaries that the scenarios of the crate `corering-sim` find. Each other variant names
    /// the test that finds it.
    pub const ALL: [Canary; 15] = [
        Canary::AcknowledgeBeforeSync,
        Canary::SkipDirectorySync,
        Canary::IgnoreShortWrite,
        Canary::StopAtDamage,
        Canary::TruncateOneRecordEarly,
        Canary::ForgetExpiry,
        Canary::ServeNotDurable,
        Canary::GuardOutlivesLease,
        Canary::PublishPartialCommit,
        Canary::KeepOrphanedPart,
        Canary::GrantConflictingLock,
        Canary::ForgetLockHolder,
        Canary::KeepEphemeralKeys,
        Canary::OmitDeleteEvents,
        Canary::SkipReadCheck,
    ];
}

/// Returns whether this bug is planted.
#[cfg(not(feature = "canaries"))]
#[inline(always)]
pub const fn planted(_: Canary) -> bool {
    false
}

#[cfg(feature = "canaries")]
pub use chosen::{plant, planted};

#[cfg(feature = "canaries")]
mod chosen {
    use std::cell::Cell;

    use super::Canary;

    thread_local! {
        static CHOSEN: Cell<Option<Canary>> = const { Cell::new(None) };
    }

    /// Plants a bug in all engines that run on this thread from now on. `None` removes it.
    pub fn plant(canary: Option<Canary>) {
        CHOSEN.set(canary);
    }

    /// Returns whether this bug is planted.
    pub fn planted(canary: Canary) -> bool {
        CHOSEN.get() == Some(canary)
    }
}
