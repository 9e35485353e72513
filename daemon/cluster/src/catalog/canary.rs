//! Bugs that `simulation.rs` plants, to prove that it finds them.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Canary {
    /// The leader ignores the catalog version by which a request was admitted.
    IgnoreVersion,
    /// The leader applies a proposal that was made from an older version.
    IgnoreProposalBase,
    /// The leader does not recognize the retry of a proposal that was applied.
    IgnoreReceipt,
    /// A node accepts the older catalog of a deposed leader.
    InstallOlderVersion,
    /// A node replaces its catalog with the part of the same version that a restarted peer has.
    InstallPartialCopy,
    /// A node keeps the logins that it accepted while its catalog was out of date.
    KeepStaleLogins,
}

#[cfg(test)]
thread_local! {
    pub static PLANTED: std::cell::Cell<Option<Canary>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub fn planted(canary: Canary) -> bool {
    PLANTED.get() == Some(canary)
}

#[cfg(not(test))]
pub const fn planted(_: Canary) -> bool {
    false
}
