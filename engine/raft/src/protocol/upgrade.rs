//! Raft while some members may still run release 0.1.0.
//!
//! That release applies a membership when its entry is appended, and raft-rs when it is committed.
//! During a change of voters an old replica may therefore count only the new voters, while an
//! upgraded one counts only the old.
//!
//! Guards: two such quorums never both decide. An upgraded leader starts no such change. An old
//! leader cannot be prevented from it, so an upgraded replica does not campaign until it knows that
//! the joint membership is committed.

use super::Consensus;
use crate::{FeatureLevel, Member};

/// Why a membership change is refused during a rolling upgrade.
pub const UPGRADE_IN_PROGRESS: &str = "members cannot change until every node is upgraded from release 0.1.0; \
    upgrade the remaining nodes, or remove those that are lost";

/// Whether `after` has the replicas and votes of `before`, except for at most one that is removed.
/// Any majority of one then intersects any majority of the other.
fn removes_at_most_one(before: &[Member], after: &[Member]) -> bool {
    let is_kept = |new: &Member| before.iter().any(|old| (old.id, old.is_voter) == (new.id, new.is_voter));
    after.iter().all(is_kept) && before.len() <= after.len() + 1
}

impl Consensus {
    /// The level that all members are known to have.
    pub fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    pub fn raise_feature_level(&mut self, level: FeatureLevel) {
        self.feature_level = self.feature_level.max(level);
    }

    /// A removal stays possible, or a lost node would block the upgrade for ever.
    pub(super) fn upgrade_allows(&self, members: &[Member]) -> bool {
        self.feature_level >= FeatureLevel::RAFT_RS || removes_at_most_one(&self.config().members, members)
    }

    /// Whether old replicas may be using a quorum that does not intersect this replica's.
    pub(super) fn has_ambiguous_quorum(&self) -> bool {
        self.config().outgoing.is_some()
            && self.feature_level < FeatureLevel::RAFT_RS
            && !removes_at_most_one(&self.quorum_config().members, &self.config().members)
    }

    /// Whether a log that release 0.1.0 wrote ends in a change that upgraded replicas may be unable
    /// to finish.
    pub fn has_change_that_blocks_upgrade(&self) -> bool {
        self.has_ambiguous_quorum() || !self.quorum_config().is_quorum(|id| self.config().member(id).is_some())
    }
}
