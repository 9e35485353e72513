//! Mistakes that can be planted on purpose, so that the simulation can be shown to find each of them.
//!
//! Guards: without the feature `canaries`, which nothing but the tests turns on, [`planted`] is a constant and costs nothing.
//! The choice is one per thread, because a simulation is one thread: many of them can run at once, each with its own mistake.

/// One planted mistake; the names say what the engine then does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Canary {
    /// A write that asked to be durable is answered when it is in memory.
    AcknowledgeBeforeSync,
    /// The name of a new segment is not made durable.
    SkipDirectorySync,
    /// A write of the log that moved fewer bytes than it was given counts as whole.
    IgnoreShortWrite,
    /// A sync that failed is tried once more, and believed (`tests/sim/planted.rs`).
    RetryFailedSync,
    /// Recovery ends the log at damage below the durable mark as if nothing had been behind it.
    StopAtDamage,
    /// Recovery leaves out the last record of a log.
    CutOneRecordEarly,
    /// Recovery forgets when a value ceases to exist.
    ForgetExpiry,
    /// A read sees what is in memory, durable or not.
    ServeNotDurable,
    /// A guard looks at who holds the lock, and not at whether its lease still runs.
    GuardOutlivesLease,
    /// A commit over several shards is shown, and answered, once the first of its parts is durable.
    ShowCommitInPart,
    /// An opening keeps a part of a commit whose other parts are not there.
    KeepLonelyPart,
    /// A lock is granted whoever else holds it.
    GrantBesideHolder,
    /// An opening does not read back who holds a lock.
    ForgetHold,
    /// The ephemeral keys of a session that has ended stay.
    KeepKeysOfSession,
    /// Watches are not told of deletes.
    LeaveOutDeletes,
    /// Nothing that a transaction read or scanned is looked at again when it commits.
    SkipReadCheck,
    /// Blocks behind a cut are left readable, and recovery takes batches of an earlier life for the log's next (`tests/sim/planted.rs`).
    AcceptEarlierLife,
    /// Watches are told of what one shard shows without a look at what others have under way (`tests/sim/planted.rs`).
    HandOutEarly,
    /// A merge leaves out pages of collections that are there (`tests/sim/planted.rs`).
    DropLivePages,
    /// A commit may outlive what it came behind on a shard to which it wrote nothing (`tests/sim/planted.rs`).
    OutliveEarlier,
    /// The last in a line is served first (`tests/sim/planted.rs`).
    ServeOutOfTurn,
    /// No note is made of the segment in which a log goes on (`tests/sim/planted.rs`).
    ForgetSegment,
    /// An image is put in force before the names of its tables are durable (`tests/sim/planted.rs`).
    PublishEarly,
    /// The shards of an image are of one moment after the other (`tests/sim/planted.rs`).
    ShardByShard,
    /// The leader counts itself among those that have an entry before its own write has returned (`tests/sim/planted.rs`).
    CountSelfEarly,
    /// A copy says that it has entries before its disk does (`tests/sim/planted.rs`).
    HaveBeforeDisk,
    /// A copy votes before its disk has the vote (`tests/sim/planted.rs`).
    VoteBeforeDisk,
    /// A copy that was started again votes at once (`tests/sim/planted.rs`).
    VoteAtOnce,
    /// A leader's lease counts from the answers to its question (`tests/sim/planted.rs`).
    LeaseFromAnswer,
    /// A new copy goes on from a later place than its tables have come to (`tests/sim/planted.rs`).
    HoldLate,
    /// A copy that led answers reads whether it still leads or not (`tests/sim/planted.rs`).
    AnswerWithoutLease,
    /// A leader goes on under its lease while it hands over (`tests/sim/planted.rs`).
    LeaseWhileHandingOver,
    /// A copy keeps entries in whose place the leader has others (`tests/sim/planted.rs`).
    KeepConflict,
    /// A copy's leader answers once an entry is on its way (`tests/sim/planted.rs`).
    AnswerBeforeAgreement,
    /// An entry takes one shard's commits after the other's, without a last one (`tests/sim/planted.rs`).
    CutAtWork,
    /// An opening logs that edits of a collection are gone, while their pages are only in memory (`tests/sim/planted.rs`).
    ForgetEdits,
    /// A leader's tables get what its group has not agreed on (`tests/sim/planted.rs`).
    TablesBeforeAgreement,
    /// Who takes over gives out numbers that the leader before had reserved (`tests/sim/planted.rs`).
    ForgetReserved,
    /// A copy whose directory was put back stays a member under its id (`tests/sim/planted.rs`).
    KeepIdWhenPutBack,
    /// A copy that leads no more goes on with the memory that it has (`tests/sim/planted.rs`).
    KeepMemoryOfLead,
    /// Who takes over judges expiries by its own clock alone (`tests/sim/planted.rs`).
    ForgetGroupClock,
    /// A leader goes by its own clock, whatever those of the others say (`tests/sim/planted.rs`).
    TrustOwnClock,
    /// A replica opens its Raft log without comparing it with the recorded extent (`tests/sim/planted.rs`).
    TrustShortLog,
    /// A leader's lease ignores the timeouts of its followers (`tests/sim/planted.rs`).
    LeaseByOwnTimeout,
    /// A replica that restarts with a shorter timeout forgets the longer one (`tests/sim/planted.rs`).
    ForgetLongerTimeout,
    /// A leader with a slow disk transfers leadership to a replica that is as slow (`tests/sim/planted.rs`).
    TransferToSlowDisk,
    /// The election timeout ignores the time that it takes to write a vote (`tests/sim/planted.rs`).
    TimeOutDuringVote,
    /// A voter stops standing for election as soon as its demotion is in its log (`tests/sim/planted.rs`).
    RetireBeforeCommit,
}

impl Canary {
    /// Those that the scenarios of the crate `corering-sim` find; the others are found by tests that say so.
    pub const ALL: [Canary; 15] = [
        Canary::AcknowledgeBeforeSync,
        Canary::SkipDirectorySync,
        Canary::IgnoreShortWrite,
        Canary::StopAtDamage,
        Canary::CutOneRecordEarly,
        Canary::ForgetExpiry,
        Canary::ServeNotDurable,
        Canary::GuardOutlivesLease,
        Canary::ShowCommitInPart,
        Canary::KeepLonelyPart,
        Canary::GrantBesideHolder,
        Canary::ForgetHold,
        Canary::KeepKeysOfSession,
        Canary::LeaveOutDeletes,
        Canary::SkipReadCheck,
    ];
}

/// Whether this mistake is to be made now.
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

    /// Plant a mistake in all engines that run in this thread from now on, or none.
    pub fn plant(canary: Option<Canary>) {
        CHOSEN.set(canary);
    }

    /// Whether this mistake is to be made now.
    pub fn planted(canary: Canary) -> bool {
        CHOSEN.get() == Some(canary)
    }
}
