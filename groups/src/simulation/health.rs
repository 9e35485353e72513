//! Replicas that run, but that no quorum can rely on.

use std::rc::Rc;

use corering_engine::raft::RaftGroup as _;
use corering_engine::raft::format::peer::Frame as RaftFrame;
use corering_engine::raft::protocol::Message;
use corering_engine::runtime::peers::NodeId;
use corering_simulator::Link;

use super::cluster::{Cluster, FAILOVER, with_cluster};
use super::for_each_seed;
use crate::frames::Frame;
use crate::{GroupId, UNRESPONSIVE_AFTER};

fn with_one_group(seed: u64, nodes: u16, test: impl FnOnce(&Rc<Cluster>)) {
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(1);
        cluster.settle();
        test(cluster);
    };
    with_cluster(seed, nodes, Link::RELIABLE, |_| (), run);
}

#[test]
fn the_full_disk_of_a_learner_does_not_stop_the_root_group() {
    for_each_seed(0..1, |seed| {
        with_one_group(seed, 4, |cluster| {
            let machine = cluster.world.machine(NodeId(3));
            machine.set_capacity(Some(machine.disk(|disk| disk.bytes_used()) + (512 << 10)));
            cluster.run_for(5 * FAILOVER);
            // Twice as much as fits there. The run fails if that node does.
            for _ in 0..100 {
                let put = async |leader: std::sync::Arc<crate::Leader>| {
                    leader.client.put(crate::DecisionRecord::KEYSPACE, b"key", &[7; 10_000], Default::default()).await
                };
                cluster.block_on(async move |cluster| cluster.request(None, put).await).unwrap();
            }
        });
    });
}

#[test]
fn a_new_node_replaces_every_replica_that_a_full_disk_has_cost_its_vote() {
    for_each_seed(0..2, |seed| {
        let scenario = |cluster: &Rc<Cluster>| {
            cluster.split_into(4);
            cluster.settle();
            let voters = || Vec::from_iter(cluster.view().groups.into_values().map(|group| group.members.voters));
            let (full, new) = (NodeId(1), NodeId(3));
            let machine = cluster.world.machine(full);
            machine.set_capacity(Some(machine.disk(|disk| disk.bytes_used()) + (512 << 10)));
            cluster.wait_until("the demotions", || voters().iter().all(|voters| voters.len() == 2));
            cluster.holders.lock().insert(new.0);
            cluster.wait_until("the repairs", || voters().iter().all(|it| *it == [NodeId(0), NodeId(2), new]));
        };
        with_cluster(seed, 4, Link::RELIABLE, |_| (), scenario);
    });
}

pub fn spare_voters(cluster: &Cluster) -> usize {
    cluster.root_leader().unwrap().health(&cluster.view(), &[])[0].spare_voters
}

fn follower(cluster: &Cluster) -> NodeId {
    let leaders = Vec::from_iter(cluster.leaders().into_iter().map(|(node, _)| node));
    cluster.node_ids().find(|node| !leaders.contains(node)).unwrap()
}

/// With a hung disk, a replica still answers heartbeats.
#[test]
fn a_voter_that_acknowledges_no_entries_does_not_count() {
    for_each_seed(1..3, |seed| {
        with_one_group(seed, 3, |cluster| {
            let id = cluster.nodes.borrow()[&follower(cluster)].replica(GroupId(0)).unwrap().raft.status().id;
            *cluster.drops.borrow_mut() = Box::new(move |frame| {
                let Some(Frame::OfGroup(_, bytes)) = frame else { return false };
                RaftFrame::decode(bytes)
                    .is_ok_and(|it| it.from == id && !matches!(it.message, Message::HeartbeatReply { .. }))
            });
            assert_eq!(spare_voters(cluster), 1);
            cluster.block_on(async |cluster| cluster.put(b"key", b"value").await);
            cluster.run_for(UNRESPONSIVE_AFTER + 2 * FAILOVER);
            assert_eq!(spare_voters(cluster), 0);
            *cluster.drops.borrow_mut() = Box::new(|_| false);
            cluster.wait_until("the voter counts again", || spare_voters(cluster) == 1);
        });
    });
}

#[test]
fn a_voter_that_has_restarted_counts_only_once_it_has_responded() {
    for_each_seed(1..3, |seed| {
        with_one_group(seed, 3, |cluster| {
            let node = follower(cluster);
            let id = cluster.nodes.borrow()[&node].replica(GroupId(0)).unwrap().raft.status().id;
            let run = cluster.view().nodes[&node].0.run;
            *cluster.drops.borrow_mut() = Box::new(
                move |frame| matches!(frame, Some(Frame::OfGroup(_, bytes)) if RaftFrame::decode(bytes).is_ok_and(|it| it.from == id)),
            );
            cluster.crash(node, corering_simulator::CrashKind::Process);
            cluster.start(node);
            cluster.wait_until("its replica runs", || {
                let view = cluster.view();
                view.nodes[&node].0.run != run && view.replica(node, GroupId(0)).is_some()
            });
            cluster.run_for(FAILOVER);
            assert_eq!(spare_voters(cluster), 0);
        });
    });
}
