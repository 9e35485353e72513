//! The recent objections to recoveries after which both nodes go on. No I/O.
//!
//! Guards: an objection outlasts a pause of this process, whose first acts rest on frames from the past.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use corering_engine::runtime::peers::NodeId;
use corering_groups::GroupId;

use super::leader_history::LeaderHistory;
use crate::node_info::NodeInfo;

/// A running node sends several health checks in this time.
const TTL: Duration = Duration::from_secs(5);

/// Each entry has the time at which it was last confirmed.
#[derive(Default)]
pub(super) struct Disputes {
    /// The groups in which a recovery lacks entries of this node.
    newer: BTreeMap<GroupId, Instant>,
    /// The objections after which both nodes go on.
    objections: BTreeMap<GroupId, (String, Instant)>,
    /// The nodes that may object to this node's own recoveries, although it does not list them.
    unlisted: BTreeMap<NodeId, (NodeInfo, Instant)>,
}

impl Disputes {
    /// Must be called regularly.
    pub fn expire(&mut self, history: &LeaderHistory) {
        self.newer.retain(|_, at| history.is_recent(*at, TTL));
        self.objections.retain(|_, (_, at)| history.is_recent(*at, TTL));
        self.unlisted.retain(|_, (_, at)| history.is_recent(*at, TTL));
    }

    pub fn note_newer(&mut self, group: GroupId, now: Instant) {
        self.newer.insert(group, now);
    }

    pub fn note_objection(&mut self, groups: impl Iterator<Item = GroupId>, objection: &str, now: Instant) {
        self.objections.extend(groups.map(|group| (group, (objection.to_owned(), now))));
    }

    pub fn note_unlisted(&mut self, node: NodeId, info: NodeInfo, now: Instant) {
        self.unlisted.insert(node, (info, now));
    }

    pub fn unlisted_nodes(&self) -> Vec<(NodeId, NodeInfo)> {
        self.unlisted.iter().map(|(node, (info, _))| (*node, info.clone())).collect()
    }

    pub fn contains(&self, group: GroupId) -> bool {
        self.newer.contains_key(&group) || self.objections.contains_key(&group)
    }

    pub fn newer_groups(&self) -> impl Iterator<Item = GroupId> {
        self.newer.keys().copied()
    }

    pub fn first_objection(&self) -> Option<String> {
        self.objections.values().next().map(|(objection, _)| objection.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_objection_expires_only_while_the_process_runs() {
        for (pause_s, running_s, is_kept) in [(0, 4, true), (0, 6, false), (60, 4, true), (60, 6, false)] {
            let (start, mut disputes) = (Instant::now(), Disputes::default());
            let mut history = LeaderHistory::new([].into_iter(), TTL, start);
            disputes.note_newer(GroupId(0), start);
            for second in pause_s..=pause_s + running_s {
                history.note_time(start + Duration::from_secs(second));
                disputes.expire(&history);
            }
            assert_eq!(disputes.contains(GroupId(0)), is_kept, "{pause_s}, {running_s}");
        }
    }
}
