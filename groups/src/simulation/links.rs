//! Where the leaders go when links break, or only open no new connections.

use std::collections::BTreeSet;
use std::rc::Rc;

use corering_engine::raft::RaftGroup as _;
use corering_engine::runtime::peers::NodeId;
use corering_simulator::Link;

use super::cluster::{Cluster, FAILOVER, with_cluster};
use super::health::spare_voters;
use super::{Bug, Canary, finds, for_each_seed};
use crate::GroupId;

/// Frames still arrive, as they do over older connections.
fn fail_checks(cluster: &Cluster, fails: impl Fn(NodeId, NodeId) -> bool) {
    for (&node, groups) in cluster.nodes.borrow().iter() {
        let peers = || cluster.node_ids().filter(|peer| *peer != node);
        let unreachable = peers().filter(|peer| fails(node, *peer)).collect();
        groups.note_health_checks(unreachable, peers().filter(|peer| fails(*peer, node)).collect());
    }
}

#[test]
fn leaders_leave_both_ends_of_a_broken_link_and_return_after_its_repair() {
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(4);
        cluster.settle();
        let root = cluster.root_leader().unwrap();
        let [middle, one, other] = [0, 1, 2].map(|offset| NodeId((root.own_node().unwrap().0 + offset) % 3));
        cluster.world.partition(one, other);
        cluster.world.partition(other, one);
        cluster.wait_until("all nodes know all leaders", || {
            let knows_all = |node: &crate::Groups| node.view().groups.values().all(|it| it.leader == Some(middle));
            cluster.nodes.borrow().values().all(|node| knows_all(node))
        });
        cluster.run_for(30 * FAILOVER);
        assert!(root.broken_links().contains(&(one, other)));
        assert!(cluster.leaders().iter().all(|(node, _)| *node == middle));
        cluster.world.heal();
        cluster.wait_until("even leaders", || {
            [one, other].iter().all(|node| cluster.leaders().iter().any(|it| it.0 == *node))
        });
    };
    for_each_seed(0..1, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), run));
}

#[test]
fn a_drained_node_leads_only_while_no_other_is_reached_by_all() {
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(4);
        let root = cluster.root_leader().unwrap().own_node().unwrap();
        let [one, other, drained] = [0, 1, 2].map(|offset| NodeId((root.0 + offset) % 3));
        cluster.holders.lock().remove(&drained.0);
        cluster.settle();
        let leaders = || Vec::from_iter(cluster.leaders().iter().map(|(node, it)| (*node, it.term)));
        let cut = || [(one, other), (other, one)].into_iter().for_each(|(from, to)| cluster.world.partition(from, to));
        let await_rest_at_drained = || {
            cluster.wait_until("the drained node leads all groups", || {
                let knows_all = |node: &crate::Groups| node.view().groups.values().all(|it| it.leader == Some(drained));
                cluster.nodes.borrow().values().all(|node| knows_all(node))
            });
            let before = leaders();
            cluster.run_for(40 * FAILOVER);
            assert_eq!(leaders(), before);
        };
        cut();
        await_rest_at_drained();
        cluster.world.heal();
        cluster.wait_until("it hands the groups back", || {
            cluster.view().groups.values().all(|it| it.leader.is_some_and(|node| node != drained))
        });
        cut();
        await_rest_at_drained();
        // A node that can hold data replaces it, and leads in its place.
        cluster.holders.lock().insert(3);
        cluster.wait_until("the new node leads all groups", || {
            let is_moved = |it: &crate::GroupView| it.leader == Some(NodeId(3)) && !it.members.contains(drained);
            cluster.view().groups.values().all(is_moved)
        });
    };
    for_each_seed(0..2, |seed| with_cluster(seed, 4, Link::RELIABLE, |_| (), run));
}

#[test]
fn a_node_that_accepts_no_connections_leads_nothing_until_it_does_again() {
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(4);
        cluster.settle();
        let node = cluster.root_leader().unwrap();
        let closed = node.own_node().unwrap();
        let leads_data = || cluster.leaders().iter().any(|(node, _)| *node == closed);
        assert!(leads_data());
        fail_checks(cluster, |_, to| to == closed);
        cluster.run_for(60 * FAILOVER);
        assert!(!leads_data() && cluster.root_leader().unwrap().own_node() != Some(closed));
        assert_eq!(spare_voters(cluster), 0);
        assert_eq!(node.broken_links(), [(closed, closed)]);
        fail_checks(cluster, |_, _| false);
        cluster.wait_until("it leads again", leads_data);
    };
    for_each_seed(0..1, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), run));
}

#[test]
fn leaders_come_to_rest_at_a_quorum_whichever_health_checks_fail() {
    fn scenario(cluster: &Rc<Cluster>) {
        cluster.split_into(4);
        cluster.holders.lock().extend([3, 4]);
        cluster.settle();
        let statuses = || Vec::from_iter(cluster.leaders().into_iter().map(|(node, it)| (node, it.raft.status())));
        let terms = || Vec::from_iter(statuses().into_iter().map(|(node, status)| (node, status.term)));
        for round in 0..4 {
            // First the other voters of a group are cut off from its leader and all other nodes.
            let (leader, status) = statuses().pop().unwrap();
            let follows = |node| node != leader && status.members.iter().any(|it| it.is_voter && it.node == node);
            let pairs = cluster.node_ids().flat_map(|from| cluster.node_ids().map(move |to| (from, to)));
            let failing = BTreeSet::from_iter(pairs.filter(|&(from, to)| match round {
                0 => follows(from) != follows(to),
                _ => from != to && cluster.below(6) < round,
            }));
            fail_checks(cluster, |from, to| failing.contains(&(from, to)));
            cluster.run_for(30 * FAILOVER);
            for (leader, status) in statuses() {
                let voters = Vec::from_iter(status.members.iter().filter(|it| it.is_voter).map(|it| it.node));
                let has_quorum = |&node: &NodeId| {
                    let is_linked = |&&it: &&NodeId| !failing.contains(&(node, it)) && !failing.contains(&(it, node));
                    2 * voters.iter().filter(is_linked).count() > voters.len()
                };
                assert!(has_quorum(&leader) || !voters.iter().any(has_quorum), "no quorum at {leader}: {failing:?}");
            }
            let before = terms();
            cluster.run_for(25 * FAILOVER);
            assert!(before.len() >= 4 && terms() == before, "{failing:?}: {before:?}, then {:?}", terms());
        }
    }
    let run = |seed| with_cluster(seed, 5, Link::RELIABLE, |_| (), scenario);
    for_each_seed(0..2, run);
    finds(Bug::Own(Canary::LeadAtBrokenLink), "no quorum", 0..1, run);
}

#[test]
fn the_leader_of_the_only_group_finds_the_voter_between_the_ends_of_a_broken_link() {
    let run = |cluster: &Rc<Cluster>| {
        let root = cluster.root_leader().unwrap();
        let [own, far, middle] = [0, 1, 2].map(|offset| NodeId((root.own_node().unwrap().0 + offset) % 3));
        let successor_after = |failovers: u32| {
            // A node's clock stands still between its events, so each pause must be outlasted by 25 ms.
            cluster.run_for(failovers * FAILOVER * 104 / 100);
            root.successor_at_broken_link(GroupId::ROOT, |_| true)
        };
        fail_checks(cluster, |_, _| true);
        assert_eq!(successor_after(20), None);
        fail_checks(cluster, |_, _| false);
        assert_eq!((successor_after(1), root.broken_links()), (None, Vec::new()));
        fail_checks(cluster, |from, to| (from, to) == (far, own));
        assert_eq!(successor_after(10), None);
        let best = Some(cluster.nodes.borrow()[&middle].root.raft.status().id);
        assert_eq!(successor_after(10), best);
        // The transfer does not happen, so it is retried: soon at first, and again after a quiet time.
        let pause = || (1..30).find(|_| successor_after(1) == best);
        assert_eq!([(); 6].map(|()| pause()), [2, 4, 8, 16, 20, 20].map(Some));
        assert_eq!(successor_after(40), best);
        assert_eq!(pause(), Some(2));
        // If the leadership comes back, each of the others is tried once.
        fail_checks(cluster, |from, to| from == own || to == own);
        let tried = [30, 0, 0].map(successor_after);
        assert!(matches!(tried, [Some(first), Some(second), None] if first != second), "{tried:?}");
    };
    for_each_seed(0..2, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), run));
}

#[test]
fn a_broken_link_does_not_count_while_one_of_its_ends_returns() {
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(2);
        cluster.settle();
        let own = cluster.root_leader().unwrap().own_node().unwrap();
        let away = NodeId((own.0 + 1) % 3);
        assert_eq!(spare_voters(cluster), 1);
        for is_away in [false, true, false] {
            fail_checks(cluster, |from, to| [from, to].contains(&away) && (is_away || ![from, to].contains(&own)));
            for _ in 0..5 {
                cluster.run_for(FAILOVER / 2);
                assert_eq!(spare_voters(cluster), 0);
            }
        }
        fail_checks(cluster, |_, _| false);
        cluster.wait_until("a voter can fail", || spare_voters(cluster) == 1);
    };
    for_each_seed(0..1, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), run));
}
