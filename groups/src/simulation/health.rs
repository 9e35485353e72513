//! Replicas that run, but that no quorum can rely on.

use std::rc::Rc;

use corering_engine::runtime::peers::NodeId;
use corering_simulator::Link;

use super::cluster::{Cluster, FAILOVER, with_cluster};
use super::for_each_seed;

fn with_one_group(seed: u64, nodes: u16, test: impl FnOnce(&Rc<Cluster>)) {
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(1);
        cluster.settle();
        test(cluster);
    };
    with_cluster(seed, nodes, Link::RELIABLE, |_| (), run);
}

#[test]
fn a_full_disk_stops_the_root_group_only_at_a_voter() {
    for_each_seed(0..1, |seed| {
        with_one_group(seed, 4, |cluster| {
            let leader = cluster.root_leader().unwrap().own_node().unwrap();
            for (node, is_accepted) in [(NodeId(3), true), (NodeId((leader.0 + 1) % 3), false)] {
                let machine = cluster.world.machine(node);
                machine.set_capacity(Some(1 << 40));
                let space = machine.host().fs().space().unwrap();
                machine.set_capacity(Some(space.total - space.free + (512 << 10)));
                cluster.run_for(5 * FAILOVER);
                let put = cluster.block_on(async |cluster| {
                    let put = async |leader: std::sync::Arc<crate::Leader>| {
                        let keyspace = crate::DecisionRecord::KEYSPACE;
                        leader.client.put(keyspace, b"key", b"value", Default::default()).await
                    };
                    cluster.request(None, put).await
                });
                assert_eq!(put.is_ok(), is_accepted, "node {node}: {put:?}");
            }
        });
    });
}
