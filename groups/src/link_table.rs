//! What each node says of its links, which of them are broken, and how well a node is connected. No I/O.
//!
//! Guards: a node's rank depends only on its own state and the group's voters. All nodes therefore
//! agree on it, and transfers to a higher rank come to an end.

use std::collections::{BTreeMap, BTreeSet};

use corering_engine::runtime::peers::NodeId;
use corering_engine::wire_structs;

/// The first node misses the second.
pub(crate) type Link = (NodeId, NodeId);

/// Nodes notice a death or a return at different times, which is no broken link. Health checks differ by less than this.
const CHECKS_AGREE_NS: u64 = 5_000_000_000;

/// The peers with which one node has trouble, including those that have stopped.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LinkState {
    /// Their reports do not arrive.
    pub unheard: Vec<NodeId>,
    /// Its health checks of them fail, or have yet to pass. Older connections may still work.
    pub unreachable: Vec<NodeId>,
    /// They have either trouble with this node, or cannot tell it.
    pub missed_by: Vec<NodeId>,
}

wire_structs! {
    LinkState { unheard, unreachable, missed_by }
}

impl LinkState {
    fn misses(&self, node: &NodeId) -> bool {
        self.unheard.contains(node) || self.unreachable.contains(node)
    }
}

/// How well a node could lead a group. Higher is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Rank {
    has_quorum: bool,
    /// The number of nodes with working links in both directions.
    linked: usize,
    /// The number of nodes that can forward their clients' commands to it.
    reached_by: usize,
}

#[derive(Default)]
pub(crate) struct LinkTable {
    nodes: Vec<NodeId>,
    /// The last state of each node, and when it expires.
    states: BTreeMap<NodeId, (LinkState, u64)>,
    /// The failing links between running nodes, and from when each counts as broken.
    broken_from_ns: BTreeMap<Link, u64>,
}

impl LinkTable {
    pub fn record(&mut self, node: NodeId, state: LinkState, expires_ns: u64) {
        self.states.insert(node, (state, expires_ns));
    }

    /// Forgets the states that have expired, or whose nodes were removed.
    pub fn retain(&mut self, nodes: &[NodeId], now_ns: u64) {
        nodes.clone_into(&mut self.nodes);
        self.states.retain(|node, (_, expires_ns)| now_ns < *expires_ns && nodes.contains(node));
    }

    pub fn has_trouble(&self) -> bool {
        self.states.values().any(|(state, _)| *state != LinkState::default())
    }

    pub fn misses(&self, (node, other): Link) -> bool {
        self.states.get(&node).is_some_and(|(state, _)| state.misses(&other))
    }

    fn running(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().copied().filter(|node| self.states.values().any(|(state, _)| !state.misses(node))).collect()
    }

    /// Starts and ends the timers of failing links. Nodes agree on missing reports within `reports_agree_ns`.
    pub fn update_timers(&mut self, now_ns: u64, reports_agree_ns: u64) {
        let (before, running) = (std::mem::take(&mut self.broken_from_ns), self.running());
        for (&node, (state, _)) in &self.states {
            let unheard = state.unheard.iter().map(|other| ((node, *other), reports_agree_ns));
            let unreachable = state.unreachable.iter().map(|other| ((node, *other), CHECKS_AGREE_NS));
            let missed_by = state.missed_by.iter().map(|other| ((*other, node), CHECKS_AGREE_NS));
            for (link, wait_ns) in unheard.chain(unreachable).chain(missed_by) {
                if running.contains(&link.0) && running.contains(&link.1) {
                    let from_ns = self.broken_from_ns.entry(link).or_insert(*before.get(&link).unwrap_or(&u64::MAX));
                    *from_ns = (now_ns + wait_ns).min(*from_ns);
                }
            }
        }
    }

    fn lasting(&self, now_ns: u64) -> impl Iterator<Item = Link> {
        self.broken_from_ns.iter().filter(move |(_, from_ns)| now_ns >= **from_ns).map(|(link, _)| *link)
    }

    /// The links that fail by their first node's own account, but not for long enough to count as broken.
    pub fn unconfirmed(&self, now_ns: u64) -> Vec<Link> {
        let recent = self.broken_from_ns.iter().filter(|(link, from_ns)| now_ns < **from_ns && self.misses(**link));
        recent.map(|(link, _)| *link).collect()
    }

    pub fn is_at_broken_link(&self, node: NodeId, now_ns: u64) -> bool {
        self.lasting(now_ns).any(|link| node == link.0 || node == link.1)
    }

    /// If all miss a node that misses none, its link to itself stands for theirs.
    pub fn broken(&self, now_ns: u64) -> Vec<Link> {
        let (links, running) = (BTreeSet::from_iter(self.lasting(now_ns)), self.running());
        let is_closed = |node: NodeId| {
            running.iter().all(|&it| it == node || links.contains(&(it, node)) && !links.contains(&(node, it)))
        };
        let merged = links.iter().map(|&(node, missed)| (if is_closed(missed) { missed } else { node }, missed));
        Vec::from_iter(BTreeSet::from_iter(merged))
    }

    /// `None` if the node's state is unknown.
    pub fn rank(&self, node: NodeId, voters: &[NodeId]) -> Option<Rank> {
        let (state, _) = self.states.get(&node)?;
        let reaches_it = |other: &&NodeId| !state.unheard.contains(other) && !state.missed_by.contains(other);
        let is_linked = |other: &&NodeId| reaches_it(other) && !state.unreachable.contains(other);
        Some(Rank {
            has_quorum: 2 * voters.iter().filter(is_linked).count() > voters.len(),
            linked: self.nodes.iter().filter(is_linked).count(),
            reached_by: self.nodes.iter().filter(reaches_it).count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table of five nodes of which the first `running` run, when the health checks in `failing` begin to fail.
    fn table(running: u16, failing: &[(u16, u16)]) -> LinkTable {
        let (mut table, nodes) = (LinkTable::default(), [0, 1, 2, 3, 4].map(NodeId));
        let fails = |from: u16, to: u16| from.max(to) >= running || failing.contains(&(from, to));
        for node in 0..running {
            let unreachable = nodes.into_iter().filter(|other| fails(node, other.0)).collect();
            let missed_by = nodes.into_iter().filter(|other| fails(other.0, node)).collect();
            table.record(NodeId(node), LinkState { unheard: Vec::new(), unreachable, missed_by }, 1);
        }
        table.retain(&nodes, 0);
        table.update_timers(0, 0);
        table
    }

    #[test]
    fn a_link_is_broken_once_it_has_failed_for_long_between_running_nodes() {
        for (failing, broken) in [
            (&[][..], &[][..]),
            (&[(1, 0)], &[(1, 0)]),
            (&[(1, 0), (2, 0)], &[(0, 0)]),
            (&[(0, 1), (1, 0), (2, 0)], &[(0, 1), (1, 0), (2, 0)]),
        ] {
            let mut table = table(3, failing);
            table.update_timers(CHECKS_AGREE_NS - 1, 0);
            assert_eq!(table.broken(CHECKS_AGREE_NS - 1), []);
            assert_eq!(Vec::from_iter(table.unconfirmed(0).iter().map(|it| (it.0.0, it.1.0))), failing);
            assert_eq!(Vec::from_iter(table.broken(CHECKS_AGREE_NS).iter().map(|it| (it.0.0, it.1.0))), broken);
        }
    }

    #[test]
    fn a_node_that_returns_is_behind_no_broken_link_while_the_others_notice_it() {
        let mut table = table(3, &[]);
        table.record(NodeId(1), LinkState::default(), u64::MAX);
        table.update_timers(10 * CHECKS_AGREE_NS, 0);
        assert_eq!(table.broken(11 * CHECKS_AGREE_NS - 1), []);
    }

    #[test]
    fn only_better_connected_voters_outrank_node_0() {
        let voters = [0, 1, 2].map(NodeId);
        for (case, running, failing, better) in [
            ("a stopped voter", 2, &[][..], &[][..]),
            ("between the others", 3, &[(1, 2), (2, 1)], &[]),
            ("from it", 3, &[(0, 1)], &[2]),
            ("to it", 3, &[(1, 0)], &[1, 2]),
            ("a closed port", 3, &[(1, 0), (2, 0)], &[1, 2]),
            ("a closed port beside a stopped voter", 2, &[(1, 0)], &[1]),
            ("from it to all", 3, &[(0, 1), (0, 2)], &[1, 2]),
            ("in a ring", 3, &[(0, 1), (1, 2), (2, 0)], &[]),
            ("everywhere", 3, &[(0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)], &[]),
            ("to learners", 5, &[(0, 3), (0, 4), (1, 3), (2, 3), (2, 4)], &[1]),
            ("between the quorum and the rest", 5, &[(0, 1), (0, 2), (3, 1), (3, 2), (4, 1), (4, 2)], &[1, 2]),
        ] {
            let rank = |node| table(running, failing).rank(NodeId(node), &voters);
            assert_eq!(Vec::from_iter((1..3).filter(|node| rank(*node) > rank(0))), better, "{case}");
        }
    }
}
