//! A replica that misses a split, or is damaged around one, is rebuilt in both halves. A leader
//! whose shard has stopped is replaced.

use std::collections::BTreeSet;
use std::rc::Rc;

use corering_engine::raft::RaftGroup as _;
use corering_engine::raft::store::RaftStore;
use corering_engine::runtime::peers::NodeId;
use corering_simulator::{CrashKind, Fault, FaultRule, Link, Trigger};

use super::cluster::{Cluster, FAILOVER, MS, with_cluster};
use super::for_each_seed;
use super::splits::{check_keys, check_replicas_on, write_keys};
use crate::report::Order;
use crate::{Config, GroupId};

fn retain_nothing(config: &mut Config) {
    (config.raft.retained_memory_bytes, config.raft.retained_disk_bytes) = (0, 0);
}

/// Splits while a follower is down. `spoil` must make its replica unusable.
fn check_rebuilt(seed: u64, spoil: fn(&Rc<Cluster>, NodeId)) {
    with_cluster(seed, 3, Link::RELIABLE, retain_nothing, |cluster| {
        write_keys(cluster, 1);
        cluster.split_into(1);
        cluster.settle();
        let node = NodeId((cluster.view().groups[&GroupId(0)].leader.unwrap().0 + 1) % 3);
        split_without(cluster, node);
        let voters_on_node = || {
            let leaders = cluster.leaders().into_iter().filter(|(_, leader)| !leader.group.is_root());
            let members = leaders.flat_map(|(_, leader)| leader.raft.status().members);
            BTreeSet::from_iter(members.filter(|it| it.node == node && it.is_voter).map(|it| it.id))
        };
        cluster.wait_until("both leaders", || voters_on_node().len() == 2);
        let old = voters_on_node();
        spoil(cluster, node);
        cluster.start(node);
        cluster.wait_until("two new replicas", || voters_on_node().difference(&old).count() == 2);
        cluster.run_for(2 * FAILOVER);
        cluster.settle();
        assert!(cluster.view().groups.values().map(|group| group.members.voters.len()).eq([3, 3]));
        check_replicas_on(cluster, node, &check_keys(cluster, 1));
    });
}

#[test]
fn a_disputed_replica_is_neither_replaced_nor_deleted() {
    for_each_seed(0..2, |seed| {
        for is_removed in [false, true] {
            with_cluster(seed, 4, Link::RELIABLE, retain_nothing, |cluster| {
                write_keys(cluster, 1);
                cluster.split_into(1);
                cluster.settle();
                let node = NodeId((cluster.view().groups[&GroupId(0)].leader.unwrap().0 + 1) % 3);
                let stored_id = || {
                    let fs = cluster.world.machine(node).host().fs_at(&GroupId(0).dir()).ok()?;
                    RaftStore::peek_record(&fs).ok().map(|record| record.id)
                };
                let old = stored_id().unwrap();
                cluster.disputing.lock().insert(node);
                if is_removed {
                    *cluster.holders.lock() = (0..4).filter(|it| *it != node.0).collect();
                    cluster.wait_until("the move", || !cluster.view().groups[&GroupId(0)].members.contains(node));
                } else {
                    cluster.crash(node, CrashKind::Machine);
                    damage(cluster, node, "entries");
                    cluster.start(node);
                }
                cluster.run_for(20 * FAILOVER);
                assert_eq!(stored_id(), Some(old));
                cluster.disputing.lock().clear();
                cluster.wait_until("it gives way", || stored_id() != Some(old));
            });
        }
    });
}

/// Flips a bit near the start of each file of the first group whose path has `part`.
fn damage(cluster: &Cluster, node: NodeId, part: &str) {
    cluster.world.machine(node).disk(|disk| {
        let mut files = disk.files();
        files.retain(|(path, len)| path.starts_with("groups/00000/") && path.contains(part) && *len > 0);
        assert!(!files.is_empty(), "no {part} in {:?}", disk.files());
        files.iter().for_each(|(path, _)| disk.flip_bit(path, 20, 0).unwrap());
    });
}

fn split_without(cluster: &Rc<Cluster>, node: NodeId) {
    cluster.closing.lock().clear();
    cluster.wait_for("the split", 50 * FAILOVER, || {
        cluster.run_for(MS);
        cluster.urge_splits(2) || !cluster.closing.lock().is_empty()
    });
    cluster.crash(node, CrashKind::Machine);
    assert!(!cluster.world.machine(node).host().fs().exists(&GroupId(8192).dir()).unwrap());
    cluster.split_into(2);
}

#[test]
fn a_replica_that_misses_a_split_gets_both_halves_by_snapshots() {
    for_each_seed(0..3, |seed| check_rebuilt(seed, |cluster, _| (0..30).for_each(|_| write_keys(cluster, 1))));
}

#[test]
fn a_replica_whose_log_is_damaged_during_a_split_is_rebuilt() {
    for_each_seed(0..3, |seed| check_rebuilt(seed, |cluster, node| damage(cluster, node, "/entries/")));
}

#[test]
fn a_damaged_table_that_both_halves_share_is_replaced() {
    for_each_seed(0..3, |seed| check_rebuilt(seed, |cluster, node| damage(cluster, node, "/tables/")));
}

/// The balancer may order the transfer before it hears of the damage.
#[test]
fn an_order_to_lead_does_not_delay_the_repair_of_a_replica() {
    let scenario = |cluster: &Rc<Cluster>| {
        write_keys(cluster, 1);
        cluster.split_into(2);
        cluster.settle();
        let (group, node) = (GroupId(0), NodeId((cluster.view().groups[&GroupId(0)].leader.unwrap().0 + 1) % 3));
        let replica = || cluster.nodes.borrow().get(&node).and_then(|groups| groups.replica(group));
        let (old, term) = replica().map(|local| local.raft.status()).map(|it| (it.id, it.term)).unwrap();
        let files = || cluster.world.machine(node).disk(|disk| disk.files());
        let table =
            || files().into_iter().find(|(path, _)| path.starts_with("groups/00000/") && path.ends_with(".table"));
        cluster.crash(node, CrashKind::Process);
        let (path, len) = table().expect("the follower has a table");
        cluster.world.machine(node).disk(|disk| disk.flip_bit(&path, len - 5, 0).unwrap());
        cluster.start(node);
        cluster.wait_until("a new replica", || {
            let status = replica().map(|local| local.raft.status());
            let root = cluster.root_leader().filter(|_| status.as_ref().is_some_and(|it| it.id == old));
            root.inspect(|root| root.balancer.lock().insist_on(Order::Lead { group, to: node }, root.now_ns()));
            assert!(status.as_ref().is_none_or(|it| it.term.0 <= term.0 + 2), "the leadership goes back and forth");
            status.is_some_and(|it| it.id != old)
        });
        cluster.settle();
        check_replicas_on(cluster, node, &check_keys(cluster, 1));
    };
    for_each_seed(0..3, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario));
}

/// Its Raft log is intact, and no client's command reports the error.
#[test]
fn a_leader_whose_shard_has_stopped_is_replaced() {
    let fail_flush = |cluster: &Rc<Cluster>| {
        cluster.split_into(1);
        cluster.settle();
        write_keys(cluster, 1);
        let machine = cluster.world.machine(cluster.view().groups[&GroupId(0)].leader.unwrap());
        machine.add_fault(FaultRule::new("groups/*manifest*", Fault::SyncError, Trigger::Nth(0)));
        let flushed = cluster.block_on(async |cluster| {
            cluster.try_request(Some(b"key"), async |leader| leader.client.flush_memtables().await).await
        });
        assert!(flushed.is_err());
        cluster.wait_until("the failure of the node", || cluster.counted("faults: power losses") == 1);
        write_keys(cluster, 2);
        check_keys(cluster, 2);
    };
    for_each_seed(0..1, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), fail_flush));
}
