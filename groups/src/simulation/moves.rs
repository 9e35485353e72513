//! The balancer with real replicas: joins, drains, dead nodes, and the cost of a request.

use std::cell::Cell;
use std::rc::Rc;

use corering_engine::runtime::peers::NodeId;
use corering_simulator::{CrashKind, Link, OpKind};

use super::cluster::{Cluster, MS, with_cluster};
use super::for_each_seed;
use crate::frames::Frame;

fn replica_counts(cluster: &Cluster) -> Vec<usize> {
    (0..5).map(|node| cluster.view().replica_count(NodeId(node))).collect()
}

#[test]
fn a_new_node_takes_its_share_and_a_dead_or_drained_one_loses_it() {
    for_each_seed(0..1, |seed| {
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

/// The frames and the writes of log entries that each put adds to those of an idle cluster.
fn cost_of_a_put(nodes: u16) -> [f64; 2] {
    const PUTS: u16 = 400;
    let adjust = |config: &mut crate::Config| {
        (config.groups_per_node, config.raft.segment_bytes, config.options.segment_bytes) = (1, 1 << 20, 1 << 20)
    };
    with_cluster(0, nodes, Link::RELIABLE, adjust, |cluster| {
        *cluster.holders.lock() = (0..nodes).collect();
        cluster.split_into(1);
        cluster.settle();
        cluster.run_for(1000 * MS);
        let frames = Rc::new(Cell::new(0));
        let counted = Rc::clone(&frames);
        *cluster.drops.borrow_mut() = Box::new(move |_: Option<&Frame<'_>>| {
            counted.update(|frames| frames + 1);
            false
        });
        let writes = |node| cluster.world.machine(NodeId(node)).counters().op(OpKind::WriteDurable);
        let totals = || [frames.get(), (0..nodes).map(writes).sum::<u64>()];
        let (start_ns, start) = (cluster.world.now_ns(), totals());
        cluster.block_on(async |cluster| {
            for key in 0..PUTS {
                cluster.put(&key.to_le_bytes(), b"value").await;
            }
        });
        let busy = totals();
        cluster.run_for(std::time::Duration::from_nanos(cluster.world.now_ns() - start_ns));
        let idle = totals();
        [0, 1].map(|at| ((busy[at] - start[at]) as f64 - (idle[at] - busy[at]) as f64) / f64::from(PUTS))
    })
}

#[test]
fn messages_and_disk_writes_per_put_do_not_grow_from_3_to_12_nodes() {
    let [small, large] = [3, 12].map(cost_of_a_put);
    println!("frames and durable writes per put: {small:?} with 3 nodes, {large:?} with 12");
    assert!(small[0] >= 3.5 && small[1] >= 2.0, "the counts miss something");
    assert!(large[0] <= 1.1 * small[0] && large[1] <= 1.1 * small[1]);
}
