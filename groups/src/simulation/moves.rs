//! The balancer with real replicas: joins, drains, dead nodes, and the cost of a request.

use std::rc::Rc;
use std::time::Duration;

use corering_engine::runtime::peers::NodeId;
use corering_simulator::{CrashKind, Latency, Link, OpKind, Phase, SimConfig, StepTiming};

use super::cluster::{Cluster, FAILOVER, MS, key_in, with_cluster, with_machines};
use super::drafts::transact;
use super::for_each_seed;
use super::splits::{check_keys, check_replicas_on, crash_at_points, write_keys};
use crate::GroupId;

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

/// The frames sent and the disk writes of all nodes in one second, in which `work` runs. All periodic
/// messages recur within that time.
fn measure(cluster: &Rc<Cluster>, work: impl FnOnce()) -> [f64; 2] {
    let totals = || {
        let counters = cluster.node_ids().map(|node| cluster.world.machine(node).counters());
        let writes = counters.map(|it| it.op(OpKind::Write) + it.op(OpKind::WriteDurable)).sum();
        [cluster.world.network_stats().sent, writes]
    };
    let (start_ns, start) = (cluster.world.now_ns(), totals());
    work();
    cluster.run_for(1000 * MS - Duration::from_nanos(cluster.world.now_ns() - start_ns));
    [0, 1].map(|at| (totals()[at] - start[at]) as f64)
}

/// What a put and a commit over two groups add to the frames and disk writes of an idle cluster.
/// The two groups have their leaders on different nodes. Each group gets the same load in all clusters,
/// because a busy group also has costs that depend on time alone.
fn costs(seed: u64, nodes: u16) -> [[f64; 2]; 2] {
    const ROUNDS: usize = 40;
    let adjust = |config: &mut crate::Config| {
        (config.groups_per_node, config.raft.segment_bytes, config.options.segment_bytes) = (1, 1 << 20, 1 << 20)
    };
    // A slow machine would batch its entries, and so make one cluster look cheaper.
    let time_ns = (20_000, 20_000);
    let latency = Latency { transfer_ns: time_ns, sync_ns: time_ns, name_ns: time_ns, tail_one_in: u64::MAX };
    let machine = SimConfig { latency, pace: StepTiming::Steady, ..SimConfig::of_seed(seed) };
    with_machines(seed, nodes, Some(machine), Link::RELIABLE, adjust, |cluster| {
        *cluster.holders.lock() = (0..nodes).collect();
        cluster.split_into(1);
        cluster.settle();
        cluster.run_for(FAILOVER);
        let idle = measure(cluster, || ());
        let costs = [1, 2].map(|width| {
            let groups = Vec::from_iter(cluster.view().groups.into_values());
            let count = ROUNDS * groups.len();
            let requests = async move |cluster: Rc<Cluster>| {
                for (at, first) in groups.iter().cycle().take(count).enumerate() {
                    let turn = cluster.executor.sleep(900 * MS / count as u32);
                    let second = groups.iter().cycle().skip(at).find(|it| it.leader != first.leader).unwrap();
                    let steps = [first, second].map(|group| (key_in(group.slots, &format!("{at}:"), 0), vec![1]));
                    match width {
                        1 => cluster.put(&steps[0].0, b"value").await,
                        _ => assert!(transact(&cluster, steps.to_vec(), false).await.unwrap().is_some()),
                    }
                    turn.await;
                }
            };
            let busy = measure(cluster, || cluster.block_on(requests));
            [0, 1].map(|at| (busy[at] - idle[at]) / count as f64)
        });
        let ([put, commit], idle) = (costs, idle.map(|count| count / f64::from(nodes)));
        println!("{nodes} nodes, frames and writes: put {put:.1?}, commit {commit:.1?}, idle node {idle:.0?}/s");
        costs
    })
}

#[test]
fn messages_and_disk_writes_per_request_do_not_grow_from_3_to_12_nodes() {
    for_each_seed(0..1, |seed| {
        for (small, large) in costs(seed, 3).into_iter().zip(costs(seed, 12)) {
            assert!(small[0] >= 3.5 && small[1] >= 2.0, "the counts miss something");
            assert!(large[0] <= 1.1 * small[0] && large[1] <= 1.1 * small[1], "{small:?}, {large:?}");
        }
    });
}
