//! Broken links between running nodes, learned from their health checks. With several groups, each
//! node learns them from the nodes' reports, except for those that refuse only new connections.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use corering_engine::runtime::peers::NodeId;

/// Nodes notice at different times that another one has stopped or returned.
pub const BROKEN_AFTER: Duration = Duration::from_secs(5);

/// Some nodes, each with the time since which it is one of them.
#[derive(Clone, Default)]
pub struct NodesSince(BTreeMap<NodeId, Instant>);

impl NodesSince {
    pub fn update(&mut self, nodes: &[NodeId], except: &[NodeId], now: Instant) {
        let nodes = nodes.iter().filter(|node| !except.contains(node));
        self.0 = nodes.map(|node| (*node, self.0.get(node).copied().unwrap_or(now))).collect();
    }

    pub fn lasting(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(move |(_, since)| now >= **since + BROKEN_AFTER).map(|(node, _)| *node)
    }
}

/// How the links of a peer differ from those of this node.
#[derive(Clone, Default)]
pub struct PeerLinks {
    /// The nodes that the peer cannot reach although this node can.
    missed: NodesSince,
    /// The nodes that the peer reaches although this node cannot.
    reached: NodesSince,
    updated_at: Option<Instant>,
}

impl PeerLinks {
    pub fn update(&mut self, unreachable_there: &[NodeId], unreachable_here: &[NodeId], now: Instant) {
        self.missed.update(unreachable_there, unreachable_here, now);
        self.reached.update(unreachable_here, unreachable_there, now);
        self.updated_at = Some(now);
    }

    /// Whether a health check has lately succeeded, in either direction.
    pub fn is_current(&self, now: Instant) -> bool {
        self.updated_at.is_some_and(|at| now < at + BROKEN_AFTER)
    }
}

/// The broken links between these voters, each with its lower node first.
pub fn between(voters: &BTreeMap<NodeId, PeerLinks>, now: Instant) -> Vec<(NodeId, NodeId)> {
    let mut links = Vec::new();
    for (voter, PeerLinks { missed, .. }) in voters {
        let lasting = missed.lasting(now).filter(|node| voters.contains_key(node));
        links.extend(lasting.map(|node| (node.min(*voter), node.max(*voter))));
    }
    links.sort_unstable();
    links.dedup();
    links
}

/// The peers that cannot connect to this node, or just this node if none can. `peers` are those that it reaches.
fn cannot_connect(own: NodeId, peers: &BTreeMap<NodeId, PeerLinks>, now: Instant) -> Vec<NodeId> {
    let failing = peers.iter().filter(|(_, links)| links.missed.lasting(now).any(|node| node == own));
    let failing = Vec::from_iter(failing.map(|(peer, _)| *peer));
    if !failing.is_empty() && failing.len() == peers.len() { vec![own] } else { failing }
}

/// The nodes to which one of `peers` can connect, although this node cannot.
fn cut_off(peers: &BTreeMap<NodeId, PeerLinks>, now: Instant) -> BTreeSet<NodeId> {
    peers.values().flat_map(|links| links.reached.lasting(now)).collect()
}

/// The running nodes with which new connections fail in either direction. A closed port names this node.
pub fn unconnectable(own: NodeId, peers: &BTreeMap<NodeId, PeerLinks>, now: Instant) -> Vec<NodeId> {
    cannot_connect(own, peers, now).into_iter().chain(cut_off(peers, now)).collect()
}

/// Ranks how well a node is connected: by whether it forms a quorum with those that it reaches, then by their number.
pub fn rank(own: Option<NodeId>, reached: &[NodeId], voters: &[NodeId]) -> u16 {
    let votes = voters.iter().filter(|voter| own == Some(**voter) || reached.contains(voter)).count();
    u16::from(2 * votes > voters.len()) << 15 | reached.len() as u16
}

/// The peers that have fewer broken links than the leader, and so could serve the clients of more nodes.
/// The best comes first. `peers` are those whose links are current.
pub fn better_leaders(leader: NodeId, peers: &BTreeMap<NodeId, PeerLinks>, now: Instant) -> Vec<NodeId> {
    let cut_off = cut_off(peers, now);
    let failing = cannot_connect(leader, peers, now);
    let is_closed = failing == [leader];
    let failing = peers.keys().filter(|peer| is_closed || failing.contains(peer));
    let own_count = BTreeSet::from_iter(failing.chain(&cut_off)).len();
    let count = |(peer, links): (&NodeId, &PeerLinks)| {
        let mut ends = BTreeSet::from_iter(links.missed.0.keys().filter(|node| **node != leader || !is_closed));
        ends.extend(cut_off.iter().filter(|node| !links.reached.0.contains_key(node)));
        ends.extend(peers.iter().filter(|(_, other)| other.missed.0.contains_key(peer)).map(|(node, _)| node));
        (ends.len(), *peer)
    };
    let reached = peers.iter().filter(|(peer, links)| !links.reached.0.contains_key(peer));
    let better = BTreeSet::from_iter(reached.map(count).filter(|(count, _)| *count < own_count));
    better.into_iter().map(|(_, peer)| peer).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_broken_while_one_voter_has_missed_another_for_long() {
        let (start, [one, two, learner]) = (Instant::now(), [1, 2, 3].map(NodeId));
        let mut voters = BTreeMap::from([one, two].map(|node| (node, PeerLinks::default())));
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
            voters.get_mut(&reporter).unwrap().update(&missed, &[], now);
            assert_eq!(between(&voters, now), links, "after {seconds} s");
        }
    }

    #[test]
    fn a_node_blames_itself_only_if_no_peer_can_connect_to_it() {
        let (start, [own, one, two]) = (Instant::now(), [0, 1, 2].map(NodeId));
        let mut peers = BTreeMap::from([one, two].map(|node| (node, PeerLinks::default())));
        for (reporter, missed, blamed) in [(one, two, vec![]), (one, own, vec![one]), (two, own, vec![own])] {
            peers.get_mut(&reporter).unwrap().update(&[missed], &[], start);
            assert_eq!(cannot_connect(own, &peers, start + BROKEN_AFTER / 2), []);
            assert_eq!(cannot_connect(own, &peers, start + BROKEN_AFTER), blamed);
        }
        assert_eq!(cannot_connect(own, &BTreeMap::new(), start + BROKEN_AFTER), []);
    }

    #[test]
    fn a_third_node_tells_a_link_without_new_connections_from_a_stopped_node() {
        let (start, [own, third, far]) = (Instant::now(), [0, 1, 2].map(NodeId));
        for (missed_by_third, failing) in [(vec![], vec![far]), (vec![far], vec![])] {
            let mut peers = BTreeMap::from([(third, PeerLinks::default())]);
            peers.get_mut(&third).unwrap().update(&missed_by_third, &[far], start);
            assert_eq!(unconnectable(own, &peers, start + BROKEN_AFTER / 2), []);
            assert_eq!(unconnectable(own, &peers, start + BROKEN_AFTER), failing);
        }
    }

    #[test]
    fn a_quorum_ranks_above_any_number_of_learners() {
        let nodes = [0, 1, 2, 3, 4].map(NodeId);
        let ranks = [3..3, 3..5, 2..3, 2..4].map(|reached| rank(Some(nodes[0]), &nodes[reached], &nodes[..3]));
        assert!(ranks.is_sorted_by(|lower, higher| lower < higher), "{ranks:?}");
    }

    #[test]
    fn transfers_among_three_nodes_end_whichever_checks_fail() {
        const SUCCEEDS: u32 = 0;
        // The third outcome is that only the reply is lost.
        const DOES_NOT_ARRIVE: u32 = 1;
        let (start, nodes) = (Instant::now(), [0, 1, 2].map(NodeId));
        let others = |own: NodeId| nodes.into_iter().filter(move |node| *node != own);
        for case in 0..3_u32.pow(6) {
            let check = |from: NodeId, to: NodeId| case / 3_u32.pow((2 * from.0 + (to.0 + 2 - from.0) % 3).into()) % 3;
            let unreachable = |own| Vec::from_iter(others(own).filter(|node| check(own, *node) != SUCCEEDS));
            let successor = |&leader: &NodeId| {
                let mut peers = BTreeMap::<NodeId, PeerLinks>::new();
                for peer in
                    others(leader).filter(|it| check(leader, *it) == SUCCEEDS || check(*it, leader) != DOES_NOT_ARRIVE)
                {
                    peers.entry(peer).or_default().update(&unreachable(peer), &unreachable(leader), start);
                }
                better_leaders(leader, &peers, start + BROKEN_AFTER).first().copied()
            };
            assert_eq!(std::iter::successors(Some(nodes[0]), successor).nth(3), None, "case {case}");
        }
    }

    #[test]
    fn a_leader_at_a_broken_link_makes_way_only_for_a_node_at_fewer() {
        let (start, [leader, one, two, three, four]) = (Instant::now(), [0, 1, 2, 3, 4].map(NodeId));
        for (case, unreachable_here, reports, better) in [
            ("whole", vec![], vec![(one, vec![]), (two, vec![])], vec![]),
            ("a stopped node", vec![one], vec![(two, vec![one])], vec![]),
            ("between the others", vec![], vec![(one, vec![two]), (two, vec![one])], vec![]),
            ("from the leader", vec![one], vec![(two, vec![])], vec![two]),
            ("to the leader", vec![], vec![(one, vec![leader]), (two, vec![])], vec![two]),
            ("a closed port", vec![], vec![(one, vec![leader]), (two, vec![leader])], vec![one, two]),
            ("to all", vec![], vec![(one, vec![leader, two]), (two, vec![])], vec![]),
            ("in a ring", vec![one], vec![(one, vec![two]), (two, vec![leader])], vec![]),
            ("from the leader to all", vec![one, two], vec![(one, vec![]), (two, vec![])], vec![]),
            ("at every node", vec![three, four], vec![(one, vec![three]), (two, vec![four])], vec![one, two]),
            ("the fewest first", vec![three, four], vec![(one, vec![three]), (two, vec![])], vec![two, one]),
        ] {
            let mut peers = BTreeMap::<NodeId, PeerLinks>::new();
            for (peer, unreachable_there) in reports {
                peers.entry(peer).or_default().update(&unreachable_there, &unreachable_here, start);
            }
            assert_eq!(better_leaders(leader, &peers, start + BROKEN_AFTER / 2), [], "{case}");
            assert_eq!(better_leaders(leader, &peers, start + BROKEN_AFTER), better, "{case}");
        }
    }
}
