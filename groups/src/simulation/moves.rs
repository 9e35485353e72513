//! The balancer with real replicas: joins, drains and dead nodes.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use corering_engine::runtime::chunks::ChunkStream as _;
use corering_engine::runtime::peers::NodeId;
use corering_simulator::{CrashKind, Link, Phase};

use super::cluster::{Cluster, FAILOVER, MS, with_cluster};
use super::for_each_seed;
use super::splits::{check_keys, check_replicas_on, crash_at_points, write_keys};
use crate::GroupId;
use crate::frames::{Call, Frame, Message, StreamEvent};
use crate::tasks::timeout;

fn replica_counts(cluster: &Cluster) -> Vec<usize> {
    (0..5).map(|node| cluster.view().replica_count(NodeId(node))).collect()
}

#[test]
fn a_new_node_takes_its_share_and_a_dead_or_drained_one_loses_it() {
    for_each_seed(0..3, |seed| {
        with_cluster(
            seed,
            5,
            Link::RELIABLE,
            |config| config.groups_per_node = 1,
            |cluster| {
                cluster.block_on(async |cluster| {
                    for key in 0..40 {
                        cluster.put(&[key], &[key; 500]).await;
                    }
                });
                cluster.split_into(1);
                cluster.settle();
                assert_eq!(replica_counts(cluster), [4, 4, 4, 0, 0]);
                cluster.holders.lock().insert(3);
                cluster.settle();
                assert_eq!(replica_counts(cluster), [3, 3, 3, 3, 0]);
                let before = cluster.view();
                cluster.holders.lock().insert(4);
                cluster.settle();
                assert_eq!(replica_counts(cluster), [5, 5, 5, 5, 4]);
                for (id, group) in cluster.view().groups {
                    let (_, parent) = before.groups.range(..=id).next_back().unwrap();
                    assert!(group.members.voters.iter().all(|node| node.0 == 4 || parent.members.contains(*node)));
                }
                let leaderships = cluster.root_leader().unwrap().layout(&cluster.view()).leaderships();
                assert!(leaderships.values().all(|count| (1..=2).contains(count)), "{leaderships:?}");
                cluster.crash(NodeId(1), CrashKind::Machine);
                cluster.settle();
                assert_eq!(replica_counts(cluster), [6, 0, 6, 6, 6]);
                *cluster.holders.lock() = [2, 3, 4].into();
                cluster.start(NodeId(1));
                cluster.settle();
                assert_eq!(replica_counts(cluster), [0, 0, 8, 8, 8]);
                for node in [0, 1].map(NodeId) {
                    assert_eq!(cluster.world.machine(node).host().fs().list("groups".as_ref()).unwrap(), [""; 0]);
                }
                cluster.block_on(async |cluster| {
                    for key in 0..40 {
                        assert_eq!(cluster.get(&[key]).await.unwrap(), Some(vec![key; 500]));
                    }
                });
            },
        );
    });
}

#[test]
fn with_a_lower_setting_the_voters_of_drained_and_dead_nodes_are_dropped() {
    let shrink = |cluster: &Rc<Cluster>| {
        *cluster.holders.lock() = (0..5).collect();
        cluster.split_into(2);
        cluster.settle();
        write_keys(cluster, 1);
        cluster.replicas.set(3);
        for node in cluster.node_ids() {
            cluster.crash(node, CrashKind::Machine);
            cluster.start(node);
        }
        cluster.settle();
        assert_eq!(replica_counts(cluster), [2; 5]);
        cluster.holders.lock().remove(&3);
        cluster.crash(NodeId(4), CrashKind::Machine);
        cluster.wait_until("three voters", || replica_counts(cluster) == [2, 2, 2, 0, 0]);
        cluster.holders.lock().remove(&2);
        cluster.settle();
        assert_eq!(replica_counts(cluster), [2, 2, 2, 0, 0]);
        cluster.crash(NodeId(2), CrashKind::Machine);
        check_keys(cluster, 1);
    };
    for_each_seed(0..3, |seed| with_cluster(seed, 5, Link::RELIABLE, |config| config.replicas = 5, shrink));
}

#[test]
fn leaders_move_without_a_pause_when_a_node_is_drained_and_resumed_again() {
    let drain_and_resume = |cluster: &Rc<Cluster>| {
        cluster.split_into(1);
        cluster.settle();
        let root = cluster.root_leader().unwrap();
        for holders in [2, 3, 2, 3, 2, 3] {
            let start_ns = root.now_ns();
            *cluster.holders.lock() = (0..holders).collect();
            cluster.settle();
            let leads = cluster.view().groups.values().any(|group| group.leader == Some(NodeId(2)));
            assert_eq!(leads, holders == 3);
            let failovers = (root.now_ns() - start_ns) / root.failover_ns();
            assert!(failovers < 10, "{failovers} failover timeouts");
        }
    };
    for_each_seed(0..2, |seed| {
        with_cluster(seed, 3, Link::RELIABLE, |config| config.groups_per_node = 1, drain_and_resume)
    });
}

#[test]
fn a_receiver_waits_for_a_silent_sender_only_while_that_leads() {
    let receive = async |cluster: Rc<Cluster>| {
        let (leader, executor) = (cluster.view().groups[&GroupId(0)].leader.unwrap(), &*cluster.executor);
        let [follower, receiver] = [1, 2].map(|offset| NodeId((leader.0 + offset) % 3));
        for (id, sender) in [(1, leader), (2, follower)] {
            let [from, to] = [sender, receiver].map(|node| Arc::clone(&cluster.nodes.borrow()[&node]));
            let (_silent, mut stream) =
                (from.open_stream(executor, receiver, id), to.open_stream(executor, sender, id));
            stream.sender_leads = Some(GroupId(0));
            let has_failed = timeout(executor, 10 * FAILOVER, stream.receive()).await.is_some();
            assert_eq!(has_failed, sender != leader);
        }
    };
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(1);
        cluster.settle();
        cluster.block_on(receive);
    };
    for_each_seed(0..2, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| {}, run));
}

/// The seed selects the target, the source or the leader, and the kind of crash.
fn move_with_crash(seed: u64, point: u64) -> bool {
    let move_replica = |cluster: &Rc<Cluster>| {
        write_keys(cluster, 1);
        cluster.split_into(1);
        let (leader, target) = (cluster.view().groups[&GroupId(0)].leader.unwrap(), NodeId(3));
        let (source, before) = (NodeId((leader.0 + 1) % 3), check_keys(cluster, 1));
        // Not by the remainder alone, which selects Paxos.
        let machine = cluster.world.machine([target, source, leader][((seed + seed / 3) % 3) as usize]);
        cluster.crash_kind.set(if seed % 8 < 4 { CrashKind::Machine } else { CrashKind::Process });
        machine.crash_at(machine.crash_points() + point, Phase::Before);
        *cluster.holders.lock() = (0..4).filter(|node| *node != source.0).collect();
        cluster.settle();
        machine.clear_crash_point();
        cluster.run_for(FAILOVER);
        cluster.settle();
        assert_eq!([source, target].map(|node| cluster.view().replica_count(node)), [0, 1]);
        assert_eq!(cluster.world.machine(source).host().fs().list("groups".as_ref()).unwrap(), [""; 0]);
        check_replicas_on(cluster, target, &before);
        cluster.crashes.get() > 0
    };
    with_cluster(seed, 4, Link::RELIABLE, |_| (), move_replica)
}

#[test]
fn a_move_survives_crashes_of_its_target_source_and_leader() {
    let points = for_each_seed(0..3, |seed| crash_at_points(seed, move_with_crash));
    println!("crash points: {points:?}");
    assert!(points.iter().all(|points| *points > 1));
}

/// The leader's end of the stream is gone, and the target has not noticed yet.
#[test]
fn a_late_duplicate_of_the_request_for_a_snapshot_does_not_stall_a_move() {
    let move_replica = |cluster: &Rc<Cluster>| {
        write_keys(cluster, 1);
        cluster.split_into(1);
        let (leader, target) = (cluster.view().groups[&GroupId(0)].leader.unwrap(), NodeId(3));
        let (this, request) = (Cell::new(Some(Rc::clone(cluster))), Cell::new(None));
        *cluster.drops.borrow_mut() = Box::new(move |frame| {
            let Some(Frame::Message(message)) = frame else { return false };
            if matches!(message, Message::Call { call: Call::Snapshot, .. }) {
                request.set(Some(message.clone()));
            }
            let Message::Stream { id, event: StreamEvent::Chunk { number: 1, .. } } = *message else { return false };
            let Some((cluster, request)) = this.take().zip(request.take()) else { return false };
            cluster.spawn(async move |cluster| {
                for message in [Message::Stream { id, event: StreamEvent::Closed }, request] {
                    cluster.nodes.borrow()[&target].send(leader, message);
                    cluster.executor.sleep(10 * MS).await;
                }
                cluster.count("duplicates", 1);
            });
            true
        });
        *cluster.holders.lock() = (0..4).filter(|node| *node != (leader.0 + 1) % 3).collect();
        cluster.settle();
        assert_eq!((cluster.counted("duplicates"), cluster.view().replica_count(target)), (1, 1));
        cluster.wait_until("the end of all streams", || cluster.nodes.borrow()[&leader].streams.lock().is_empty());
    };
    for_each_seed(0..1, |seed| with_cluster(seed, 4, Link::RELIABLE, |_| (), move_replica));
}
