//! Broken links between two other nodes, learned from their health checks. With several groups, the
//! balancer learns them from the nodes' reports instead.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use corering_engine::runtime::peers::NodeId;

/// Nodes notice at different times that another one has stopped or returned.
const BROKEN_AFTER: Duration = Duration::from_secs(5);

/// The nodes that a peer cannot reach although this node can, and since when.
#[derive(Clone, Default)]
pub struct MissedNodes(BTreeMap<NodeId, Instant>);

impl MissedNodes {
    pub fn update(&mut self, missed: impl IntoIterator<Item = NodeId>, now: Instant) {
        self.0 = missed.into_iter().map(|node| (node, self.0.get(&node).copied().unwrap_or(now))).collect();
    }
}

/// The broken links between these voters, each with its lower node first.
pub fn between(voters: &BTreeMap<NodeId, MissedNodes>, now: Instant) -> Vec<(NodeId, NodeId)> {
    let mut links = Vec::new();
    for (voter, missed) in voters {
        let lasting =
            missed.0.iter().filter(|(node, since)| voters.contains_key(node) && now >= **since + BROKEN_AFTER);
        links.extend(lasting.map(|(node, _)| (*voter.min(node), *voter.max(node))));
    }
    links.sort_unstable();
    links.dedup();
    links
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_broken_while_one_voter_has_missed_another_for_long() {
        let (start, [one, two, learner]) = (Instant::now(), [1, 2, 3].map(NodeId));
        let mut voters = BTreeMap::from([one, two].map(|node| (node, MissedNodes::default())));
        for (seconds, reporter, missed, links) in [
            (0, two, vec![one, learner], vec![]),
            (4, two, vec![one, learner], vec![]),
            (5, one, vec![two], vec![(one, two)]),
            (10, two, vec![one], vec![(one, two)]),
            (11, two, vec![], vec![(one, two)]),
            (12, one, vec![], vec![]),
            (13, two, vec![one], vec![]),
        ] {
            let now = start + Duration::from_secs(seconds);
            voters.get_mut(&reporter).unwrap().update(missed, now);
            assert_eq!(between(&voters, now), links, "after {seconds} s");
        }
    }
}
