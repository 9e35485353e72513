//! Lasting faults of a minority. While a connected quorum of healthy nodes exists, the clients of
//! its nodes are served, and the status promises no more than the cluster can do.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::raft::RaftGroup as _;
use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::slot_of;
use corering_simulator::{CrashKind, Fault, FaultRule, Faults, Link, Trigger};

use super::cluster::{Cluster, FAILOVER, KEYS, MS, key_in, with_cluster};
use super::drafts::transact;
use super::{Bug, Canary, finds, for_each_seed};
use crate::{Findings, GroupId, Leader};

/// In failover timeouts: the time in which the cluster must adapt, and the time for which it must
/// then serve without a failure.
const ADAPTATION: u32 = 60;
const SERVICE: u32 = 10;
const GROUPS: u16 = 4;

#[derive(Clone, Copy, Debug)]
enum Trouble {
    BrokenLink,
    /// The frames of the troubled node do not reach the other.
    LostOutgoing,
    LostIncoming,
    Delay,
    HungDisk,
    FullDisk,
}

/// What a trouble leaves of the cluster.
#[derive(Clone)]
struct Remains {
    /// Their clients must be served.
    healthy: Vec<NodeId>,
    /// The ends of a link that carries no requests.
    cut: Option<[NodeId; 2]>,
}

/// Delays each direction of a node's links.
fn set_delay(cluster: &Cluster, node: NodeId, delay: Duration) {
    let delay_ns = delay.as_nanos() as u64;
    for (from, to) in cluster.node_ids().filter(|other| *other != node).flat_map(|other| [(node, other), (other, node)])
    {
        cluster.world.set_link(from, to, |link| link.delay_ns = (delay_ns, delay_ns));
    }
}

fn inject(cluster: &Cluster, trouble: Trouble, node: NodeId, other: NodeId) -> Remains {
    let (world, machine, all) = (&cluster.world, cluster.world.machine(node), Vec::from_iter(cluster.node_ids()));
    let others = Remains { healthy: all.iter().copied().filter(|it| *it != node).collect(), cut: None };
    let cut = |links: &[(NodeId, NodeId)]| {
        links.iter().for_each(|(from, to)| world.partition(*from, *to));
        Remains { healthy: all.clone(), cut: Some([node, other]) }
    };
    match trouble {
        Trouble::BrokenLink => cut(&[(node, other), (other, node)]),
        Trouble::LostOutgoing => cut(&[(node, other)]),
        Trouble::LostIncoming => cut(&[(other, node)]),
        Trouble::Delay => {
            set_delay(cluster, node, 50 * MS);
            Remains { healthy: all.clone(), cut: None }
        }
        Trouble::HungDisk => {
            machine.hang_disk(Duration::from_secs(3600));
            others
        }
        Trouble::FullDisk => {
            machine.set_capacity(Some(machine.disk(|disk| disk.bytes_used()) + (512 << 10)));
            others
        }
    }
}

/// One attempt of a client of `node` to write, at the leader that this node knows.
async fn write(cluster: &Cluster, remains: &Remains, node: NodeId, key: Option<Vec<u8>>) -> Result<(), String> {
    let groups = Arc::clone(&cluster.nodes.borrow()[&node]);
    let group = key.as_ref().map_or(Some(GroupId::ROOT), |key| groups.slot_map().group_of(key));
    let (at, _) = group.and_then(|group| groups.leader_of(group)).ok_or("it knows no leader")?;
    if remains.cut.is_some_and(|ends| ends == [node, at] || ends == [at, node]) {
        return Err(format!("it cannot reach the leader, node {at}"));
    }
    let (keyspace, name) = key.clone().map_or((crate::DecisionRecord::KEYSPACE, b"key".to_vec()), |key| (KEYS, key));
    let put = async move |served_by, leader: Arc<Leader>| {
        leader.client.put(keyspace, &name, &[7; 2000], Default::default()).await?;
        leader.client.delete(keyspace, &name, Default::default()).await.map(|_| served_by)
    };
    match cluster.try_request_at(key.as_deref(), put).await {
        Ok(served_by) if served_by == at => Ok(()),
        result => Err(format!("its leader is node {at}: {result:?}")),
    }
}

/// Each healthy node's client writes to every group. Then a transaction spans all groups.
async fn serve_all(cluster: &Rc<Cluster>, remains: &Remains, keys: &[Vec<u8>]) -> Result<(), String> {
    for node in &remains.healthy {
        for key in keys.iter().cloned().map(Some).chain([None]) {
            let slot = key.as_deref().map(slot_of);
            write(cluster, remains, *node, key).await.map_err(|why| format!("node {node}, slot {slot:?}: {why}"))?;
        }
    }
    let steps = keys.iter().map(|key| ([b"{", &key[..], b"}"].concat(), vec![1])).collect();
    match transact(cluster, steps, false).await {
        Ok(Some(_)) => Ok(()),
        result => Err(format!("a transaction: {result:?}")),
    }
}

fn expect_service(cluster: &Rc<Cluster>, remains: &Remains, keys: &[Vec<u8>], context: &str) {
    let (remains, keys) = (remains.clone(), keys.to_vec());
    let failure = cluster.block_on(async move |cluster| {
        let now = || Duration::from_nanos(cluster.world.now_ns());
        let (began, mut served_since) = (now(), now());
        while now() < served_since + SERVICE * FAILOVER {
            match serve_all(&cluster, &remains, &keys).await {
                Ok(()) => {}
                Err(why) if now() > began + ADAPTATION * FAILOVER => return Some(why),
                Err(_) => served_since = now() + FAILOVER,
            }
            cluster.executor.sleep(FAILOVER - MS).await;
        }
        None
    });
    assert!(failure.is_none(), "{context}: not served: {failure:?}\n{}", cluster.describe());
}

/// What the status promises for the root group, and for each data group.
fn spare_voters(cluster: &Cluster) -> Option<Vec<usize>> {
    let leader = cluster.root_leader()?;
    let findings = Findings { faulty_disks: leader.nodes_with_faulty_disks(), ..Findings::default() };
    let of_root = leader.root_health(&leader.root.raft.status(), &findings).spare_voters;
    Some([of_root].into_iter().chain(leader.health(&leader.view(), &[]).iter().map(|it| it.spare_voters)).collect())
}

/// Such a voter stores every entry and is never silent, but no leader can last with it alone.
#[test]
fn a_voter_counts_only_if_its_round_trip_keeps_a_leader_in_office() {
    for (one_way, spare) in [(FAILOVER / 7, 1), (FAILOVER / 5, 0), (FAILOVER / 3, 0)] {
        for_each_seed(0..2, |seed| {
            let scenario = |cluster: &Rc<Cluster>| {
                cluster.split_into(1);
                cluster.settle();
                let leaders = Vec::from_iter(cluster.leaders().into_iter().map(|(node, _)| node));
                let far = cluster.node_ids().find(|node| !leaders.contains(node)).unwrap();
                set_delay(cluster, far, one_way);
                cluster.run_for(20 * FAILOVER);
                assert_eq!(spare_voters(cluster), Some(vec![spare; 2]), "{one_way:?}\n{}", cluster.describe());
                set_delay(cluster, far, MS);
                cluster.wait_until("the voter counts", || spare_voters(cluster) == Some(vec![1; 2]));
            };
            with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario);
        });
    }
}

#[test]
fn a_distant_node_gets_no_replica_until_its_link_is_fast() {
    for_each_seed(0..2, |seed| {
        let scenario = |cluster: &Rc<Cluster>| {
            cluster.split_into(GROUPS);
            cluster.settle();
            let far = NodeId(3);
            set_delay(cluster, far, FAILOVER / 5);
            cluster.run_for(10 * FAILOVER);
            cluster.holders.lock().insert(far.0);
            cluster.run_for(60 * FAILOVER);
            assert_eq!(cluster.view().replica_count(far), 0, "{}", cluster.describe());
            set_delay(cluster, far, MS);
            cluster.wait_until("it gets a replica", || cluster.view().replica_count(far) > 0);
        };
        with_cluster(seed, 4, Link::RELIABLE, |_| (), scenario);
    });
}

fn run(seed: u64, trouble: Trouble) {
    let scenario = |cluster: &Rc<Cluster>| {
        cluster.split_into(GROUPS);
        cluster.settle();
        let keys = Vec::from_iter(cluster.view().groups.values().map(|group| key_in(group.slots, "key", 0)));
        // Of two consecutive seeds, one strikes the root group's leader.
        let root = cluster.root_leader().unwrap().own_node().unwrap().0;
        let [node, other] = [0, 1].map(|offset| NodeId((root + (seed % 2) as u16 + offset) % 3));
        let context = format!("{trouble:?} at node {node}, with the root group's leader at node {root}");
        let mut remains = inject(cluster, trouble, node, other);
        expect_service(cluster, &remains, &keys, &context);

        let (spares, may_lose_one) = (spare_voters(cluster).unwrap(), matches!(trouble, Trouble::Delay));
        assert_eq!(spares, [usize::from(may_lose_one); 1 + GROUPS as usize], "{context}\n{}", cluster.describe());
        if may_lose_one {
            let victim = remains.healthy.remove(cluster.below(3) as usize);
            cluster.crash(victim, CrashKind::Machine);
            expect_service(cluster, &remains, &keys, &format!("{context}, without node {victim}"));
            cluster.start(victim);
        }

        cluster.world.heal();
        cluster.world.machine(node).set_capacity(None);
        if let Trouble::HungDisk = trouble {
            cluster.world.machine(node).hang_disk(Duration::ZERO);
            cluster.crash(node, CrashKind::Machine);
            cluster.start(node);
        }
        cluster.wait_until("every group has a spare voter again", || {
            spare_voters(cluster).is_some_and(|spares| !spares.contains(&0))
        });
    };
    with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario);
}

#[test]
fn five_voters_survive_the_failures_that_the_status_allows_beside_any_trouble() {
    use Trouble::*;
    for trouble in [BrokenLink, LostOutgoing, Delay, HungDisk, FullDisk] {
        let scenario = |cluster: &Rc<Cluster>| {
            cluster.holders.lock().extend([3, 4]);
            cluster.split_into(1);
            cluster.wait_until("five voters", || spare_voters(cluster) == Some(vec![2, 2]));
            let first = cluster.below(5) as u16;
            let (keys, context) = ([b"key".to_vec()], format!("{trouble:?} at node {first}"));
            let mut remains = inject(cluster, trouble, NodeId(first), NodeId((first + 1) % 5));
            expect_service(cluster, &remains, &keys, &context);
            cluster.run_for(2 * crate::UNRESPONSIVE_AFTER);
            let promised = spare_voters(cluster).unwrap().into_iter().min().unwrap();
            for _ in 0..promised {
                let victim = remains.healthy.remove(cluster.below(remains.healthy.len() as u64) as usize);
                cluster.crash(victim, CrashKind::Machine);
            }
            expect_service(cluster, &remains, &keys, &format!("{context}, with only {:?}", remains.healthy));
            assert!(promised > 0, "{context}");
        };
        for_each_seed(0..2, |seed| with_cluster(seed, 5, Link::RELIABLE, |config| config.replicas = 5, scenario));
    }
}

#[test]
fn all_nodes_serve_beside_a_broken_link() {
    for trouble in [Trouble::BrokenLink, Trouble::LostOutgoing, Trouble::LostIncoming] {
        for_each_seed(0..2, |seed| run(seed, trouble));
    }
    finds(Bug::Own(Canary::LeadAtBrokenLink), "not served", 0..2, |seed| run(seed, Trouble::BrokenLink));
}

/// No voter of the root group reaches all nodes, and the orders of its leader miss one of them.
#[test]
fn the_others_serve_beside_a_node_that_is_cut_off_from_two_of_four() {
    let run = |seed: u64| {
        let scenario = |cluster: &Rc<Cluster>| {
            cluster.split_into(2 * GROUPS);
            cluster.holders.lock().extend([3, 4]);
            cluster.settle();
            let root = cluster.root_leader().unwrap().root.raft.status();
            let mut voters = Vec::from_iter(root.members.iter().filter(|it| it.is_voter));
            voters.sort_by_key(|it| (it.id == root.id) == seed.is_multiple_of(2));
            let [node, one, other] = Vec::from_iter(voters.iter().map(|it| it.node))[..] else { panic!("{voters:?}") };
            for (from, to) in [(node, one), (one, node), (node, other), (other, node)] {
                cluster.world.partition(from, to);
            }
            let keys = Vec::from_iter(cluster.view().groups.values().map(|group| key_in(group.slots, "key", 0)));
            let remains = Remains { healthy: cluster.node_ids().filter(|it| *it != node).collect(), cut: None };
            expect_service(cluster, &remains, &keys, &format!("node {node} is cut off from {one} and {other}"));
        };
        // The rebuild of its replicas on other nodes would end the trouble too, but much later.
        with_cluster(seed, 5, Link::RELIABLE, |config| config.rebuild_after = 1000 * FAILOVER, scenario);
    };
    for_each_seed(0..2, run);
    finds(Bug::Own(Canary::LeadAtBrokenLink), "not served", 0..2, run);
}

#[test]
fn all_nodes_serve_beside_a_distant_one() {
    for_each_seed(0..2, |seed| run(seed, Trouble::Delay));
}

#[test]
fn the_others_serve_beside_a_hung_disk() {
    for_each_seed(0..2, |seed| run(seed, Trouble::HungDisk));
}

/// The groups are idle, so no write to their logs shows that the disk hangs.
#[test]
fn the_others_serve_after_a_node_with_a_hung_disk_has_resigned() {
    let run = |seed: u64| {
        let scenario = |cluster: &Rc<Cluster>| {
            cluster.split_into(GROUPS);
            cluster.settle();
            let keys = Vec::from_iter(cluster.view().groups.values().map(|group| key_in(group.slots, "key", 0)));
            let node = NodeId(seed as u16 % 3);
            let remains = inject(cluster, Trouble::HungDisk, node, node);
            cluster.blocked_for.lock().insert(node, Duration::from_secs(3600));
            cluster.nodes.borrow()[&node].resign_all();
            cluster.run_for(FAILOVER);
            expect_service(cluster, &remains, &keys, &format!("node {node} has resigned"));
        };
        with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario);
    };
    for_each_seed(0..3, run);
    finds(Bug::Own(Canary::SkipDiskProbe), "not served", 0..3, run);
}

/// A leader that waits for its superblock proposes nothing, just as an idle one.
#[test]
fn an_idle_node_with_a_hung_disk_loses_its_leaderships_and_gets_none_back() {
    let run = |seed: u64| {
        let scenario = |cluster: &Rc<Cluster>| {
            if seed.is_multiple_of(2) {
                cluster.split_into(GROUPS);
                cluster.settle();
            }
            cluster.wait_until("the root group has a leader", || cluster.root_leader().is_some());
            cluster.run_for(10 * FAILOVER);
            let node = cluster.root_leader().unwrap().own_node().unwrap();
            inject(cluster, Trouble::HungDisk, node, node);
            cluster.run_for(Duration::from_secs(3) + 3 * FAILOVER);
            let root = cluster.root_leader().filter(|root| root.own_node() != Some(node));
            assert_eq!(root.expect("the node has kept its leadership").nodes_with_faulty_disks(), [node]);

            for other in cluster.node_ids().filter(|other| *other != node) {
                let replicas = cluster.nodes.borrow()[&other].replicas();
                for replica in replicas.iter().filter(|replica| replica.leader().is_some()) {
                    let before = replica.raft.status();
                    replica.raft.transfer_leadership(before.term, None).unwrap();
                    // A transfer that times out takes longer. The balancer may already have undone this one.
                    cluster.run_for(FAILOVER / 3);
                    let after = replica.raft.status();
                    assert!(after.term > before.term && after.leader.is_some(), "{before:?}, then {after:?}");
                }
            }
            cluster.run_for(10 * FAILOVER);
            for group in cluster.root_leader().unwrap().health(&cluster.view(), &[]) {
                assert!(group.leader.is_some_and(|leader| leader != node) && !group.are_writes_stopped, "{group:?}");
                assert_eq!(
                    (group.spare_voters, group.problems),
                    (0, vec![format!("the disk of node {node} is faulty")])
                );
            }
        };
        with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario);
    };
    for_each_seed(0..6, run);
    finds(Bug::Own(Canary::SkipDiskProbe), "has kept its leadership", 0..2, run);
}

#[test]
fn an_idle_node_stops_if_its_disk_fails_but_not_if_only_its_probe_does() {
    let scenario = |cluster: &Rc<Cluster>| {
        cluster.split_into(GROUPS);
        cluster.settle();
        cluster.run_for(Duration::from_secs(3));
        let node = NodeId(cluster.below(3) as u16);
        for (files, fault, stops) in
            [("*probe", Fault::NoSpace, false), ("*probe", Fault::WriteError, false), ("*", Fault::WriteError, true)]
        {
            let (machine, process) = (cluster.world.machine(node), Arc::clone(&cluster.nodes.borrow()[&node]));
            let before = machine.counters().fault(fault);
            machine.set_faults(Faults::new([FaultRule::new(files, fault, Trigger::From(0))]));
            cluster.run_for(Duration::from_secs(3));
            machine.set_faults(Faults::default());
            let runs = cluster.nodes.borrow().get(&node).is_some_and(|now| Arc::ptr_eq(now, &process));
            assert!(machine.counters().fault(fault) > before && runs != stops, "{fault:?} in {files}");
        }
    };
    for_each_seed(0..3, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario));
}

#[test]
fn a_node_that_cannot_create_files_is_not_counted_until_it_can() {
    let scenario = |cluster: &Rc<Cluster>| {
        cluster.split_into(GROUPS);
        let spare_voters = || {
            let health = cluster.root_leader().map(|root| root.health(&root.view(), &[]));
            BTreeSet::from_iter(health.into_iter().flatten().map(|group| (group.leader.is_some(), group.spare_voters)))
        };
        for (fault, cause) in [(Fault::NameError, "cannot be created"), (Fault::NoSpace, "no inodes")] {
            cluster.settle();
            let node = cluster.root_leader().unwrap().own_node().unwrap();
            let (machine, groups) = (cluster.world.machine(node), Arc::clone(&cluster.nodes.borrow()[&node]));
            machine.set_faults(Faults::new([FaultRule::new("*probe", fault, Trigger::From(0))]));
            cluster.run_for(Duration::from_secs(4) + 20 * FAILOVER);
            assert!(groups.disk_fault().is_some_and(|text| text.contains(cause)), "{fault:?}");
            assert!(groups.replicas().iter().all(|replica| replica.leader().is_none()), "{}", cluster.describe());
            assert_eq!(spare_voters(), [(true, 0)].into());

            machine.set_faults(Faults::default());
            cluster.wait_until("the node counts again", || spare_voters() == [(true, 1)].into());
            assert_eq!(groups.disk_fault(), None);
        }
        // The health reports deal with a disk that is just full, and let deletes through.
        let (machine, groups) = (cluster.world.machine(NodeId(0)), Arc::clone(&cluster.nodes.borrow()[&NodeId(0)]));
        machine.set_capacity(Some(1));
        cluster.run_for(Duration::from_secs(5));
        assert_eq!(groups.disk_fault(), None);
    };
    for_each_seed(0..3, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario));
}

#[test]
fn the_status_shows_that_a_hung_disk_and_a_dead_node_stop_writes() {
    let scenario = |cluster: &Rc<Cluster>| {
        cluster.split_into(GROUPS);
        cluster.settle();
        let root = cluster.root_leader().unwrap();
        let [hung, dead] = [1, 2].map(|offset| NodeId((root.own_node().unwrap().0 + offset) % 3));
        inject(cluster, Trouble::HungDisk, hung, hung);
        cluster.run_for(Duration::from_secs(5));
        cluster.crash(dead, CrashKind::Machine);
        cluster.run_for(Duration::from_secs(3));
        let health = root.health(&root.view(), &[]);
        assert!(health.iter().all(|group| group.are_writes_stopped == group.leader.is_some()), "{health:?}");
        assert!(health.iter().any(|group| group.are_writes_stopped), "{health:?}");
    };
    for_each_seed(0..3, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario));
}

#[test]
fn the_replicas_on_a_disk_that_hangs_for_long_are_rebuilt_on_another_node() {
    let scenario = |cluster: &Rc<Cluster>| {
        cluster.split_into(GROUPS);
        cluster.holders.lock().insert(3);
        cluster.settle();
        let node = NodeId(cluster.below(4) as u16);
        assert!(cluster.view().replica_count(node) > 0);
        inject(cluster, Trouble::HungDisk, node, node);
        cluster.wait_until("all groups have three voters elsewhere", || {
            let health = cluster.root_leader().map(|root| root.health(&root.view(), &[]));
            cluster.view().replica_count(node) == 0
                && health.is_some_and(|all| all.iter().all(|it| it.spare_voters > 0))
        });
    };
    for_each_seed(0..3, |seed| {
        with_cluster(seed, 4, Link::RELIABLE, |config| config.rebuild_after = 30 * FAILOVER, scenario)
    });
}

#[test]
fn replicas_that_are_all_slow_to_open_get_a_leader() {
    let scenario = |cluster: &Rc<Cluster>| {
        cluster.split_into(1);
        cluster.settle();
        let (node, _) = cluster.leaders().into_iter().find(|(_, leader)| !leader.group.is_root()).unwrap();
        cluster.blocked_for.lock().extend(cluster.node_ids().map(|node| (node, 10 * FAILOVER)));
        cluster.nodes.borrow()[&node].resign_all();
        cluster.run_for(20 * FAILOVER);
        let remains = Remains { healthy: cluster.node_ids().collect(), cut: None };
        expect_service(cluster, &remains, &[b"key".to_vec()], "all nodes are slow");
    };
    for_each_seed(0..2, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario));
}

#[test]
fn the_others_serve_beside_a_full_disk() {
    for_each_seed(0..3, |seed| run(seed, Trouble::FullDisk));
}
