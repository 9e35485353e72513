//! Bugs that the simulation plants in this crate and must find. The engine has further ones.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Canary {
    /// Law 18: the leader goes on serving after it has proposed the split.
    ServeDuringSplit,
    /// Law 20: the parent's replicas move before the child has committed an entry.
    MoveBeforeChildCommits,
    /// Law 22: guests end when the root group does not answer.
    EndGuestsOnSilence,
    /// Law 27: a capture counts although its pause has timed out.
    CountLapsedPause,
    /// Law 27: a request for a snapshot shares the pause that was running when it arrived.
    ShareEarlierCapture,
    /// A pause that has delayed requests is followed by the next at once.
    PauseWithoutGap,
    /// A pause fails whenever a transaction has reserved a group.
    YieldToReservations,
    /// Laws 18 and 27: splits and backups do not wait until the prepared transactions are resolved.
    IgnorePrepared,
    /// Law 23: a transaction without a decision counts as aborted while it is still running.
    AbortWhileRunning,
    /// Law 24: the decision is deleted although a participant has not answered.
    ForgetDecisionEarly,
    /// Law 25: a transaction that only reads does not check its reads.
    SkipValidation,
    /// Law 27: a capture counts although a prepared transaction was resolved since the groups were compared.
    CaptureChangedPrepared,
    /// A leader stays although it cannot reach a running node.
    LeadAtBrokenLink,
    /// Only the writes of a Raft log show that a disk hangs.
    SkipDiskProbe,
    /// Law 27: the simulated client takes the snapshots of the groups while they serve.
    #[cfg(test)]
    SnapshotWithoutPause,
}

#[cfg(not(test))]
pub const fn planted(_: Canary) -> bool {
    false
}

#[cfg(test)]
thread_local! {
    pub static PLANTED: std::cell::Cell<Option<Canary>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub fn planted(canary: Canary) -> bool {
    PLANTED.get() == Some(canary)
}
