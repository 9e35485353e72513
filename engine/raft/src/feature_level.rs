//! Feature levels: how a group learns that all of its members understand something new.
//!
//! Every frame carries the level of its sender's build, and the group's level as the sender knows
//! it. The leader raises the group's level to the lowest that its members report.
//!
//! Guards: the group's level never falls, so a member that is down does not turn a feature off. A
//! replica saves the level before any entry that was sent under it. Frames of a build below the
//! group's level are rejected.

/// What a build understands. Each level includes the lower ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct FeatureLevel(pub u8);

impl FeatureLevel {
    /// Release 0.1.0, whose Raft applies a membership when its entry is appended.
    pub const RELEASE_0_1: FeatureLevel = FeatureLevel(0);
    /// Raft applies a membership when its entry is committed.
    pub const RAFT_RS: FeatureLevel = FeatureLevel(1);
    /// Followers serve clients themselves, and every leader answers their requests.
    pub const EVERY_NODE_SERVES: FeatureLevel = FeatureLevel(2);
    /// Replicas honour the intents of prepared transactions.
    pub const PREPARED_TRANSACTIONS: FeatureLevel = FeatureLevel(3);
    /// A cluster may have several groups.
    pub const GROUPS: FeatureLevel = FeatureLevel(4);
    /// Snapshots may have value tables.
    pub const VALUE_TABLES: FeatureLevel = FeatureLevel(5);
    /// The level of this build.
    pub const CURRENT: FeatureLevel = FeatureLevel::VALUE_TABLES;
}
