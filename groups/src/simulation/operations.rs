//! An operator's work: repeated backups, the recovery of a lost quorum, and uneven load.

use std::rc::Rc;
use std::sync::mpsc::Receiver;

use corering_engine::backup::ClusterBackupOptions;
use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{FeatureLevel, Member, RaftGroup as _};
use corering_engine::replication::make_sole_voter_as;
use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;
use corering_engine::{BackupReport, Options};
use corering_simulator::{CrashKind, Link, Phase};

use super::backup::restore;
use super::cluster::{Cluster, FAILOVER, KEYS, MS, key_in, with_cluster};
use super::for_each_seed;
use crate::{CallResult, GroupId};

const FIRST: NodeId = NodeId(0);

pub fn per_node() -> ClusterBackupOptions {
    ClusterBackupOptions { is_per_node: true, ..shared() }
}

fn shared() -> ClusterBackupOptions {
    ClusterBackupOptions { dir: "backup".to_owned(), ..ClusterBackupOptions::default() }
}

fn keys() -> [Vec<u8>; 2] {
    SlotRange::ALL.halves().unwrap().map(|slots| key_in(slots, "key", 0))
}

fn write(cluster: &Rc<Cluster>, value: u8) {
    for key in keys() {
        cluster.block_on(async move |cluster| cluster.put(&key, &[value]).await);
    }
}

/// Returns `None` if the first node crashed.
fn back_up(cluster: &Rc<Cluster>) -> Option<CallResult<BackupReport>> {
    let (node, sim) = (cluster.nodes.borrow()[&FIRST].clone(), cluster.world.machine(FIRST));
    let (executor, crashes, (sender, receiver)) =
        (sim.executor("backup"), cluster.crashes.get(), std::sync::mpsc::channel());
    drop(sim.spawn("backup", async move { sender.send(node.back_up(shared(), &*executor).await) }));
    let mut result = None;
    cluster.wait_until("the backup", || {
        result = receiver.try_recv().ok();
        result.is_some() || cluster.crashes.get() > crashes
    });
    result.filter(|_| cluster.crashes.get() == crashes)
}

/// Returns the value that the backup has afterwards, or `None` if there was no crash.
fn repeat_backup_with_crash(seed: u64, point: u64) -> Option<u8> {
    with_cluster(
        seed,
        1,
        Link::RELIABLE,
        |config| config.raft.failover /= 4,
        |cluster| {
            cluster.split_into(2);
            write(cluster, 1);
            back_up(cluster).unwrap().unwrap();
            write(cluster, 2);
            let machine = cluster.world.machine(FIRST);
            machine.crash_at(machine.crash_points() + point, Phase::Before);
            let result = back_up(cluster);
            machine.clear_crash_point();
            let [one, other] =
                restore(cluster, |client| keys().map(|key| client.get(KEYS, &key).unwrap().unwrap().bytes[0])).unwrap();
            assert!(one == other && result.as_ref().is_none_or(|result| result.is_ok() && one == 2), "point {point}");
            cluster.settle();
            back_up(cluster).unwrap().unwrap();
            let names = machine.host().fs().list("backup/00000".as_ref()).unwrap();
            assert_eq!(names.iter().filter(|name| name.starts_with("image")).count(), 1, "point {point}");
            result.is_none().then_some(one)
        },
    )
}

#[test]
fn a_crash_at_each_write_of_a_backup_leaves_the_earlier_one_or_the_new_one() {
    for_each_seed(0..1, |seed| {
        let values = Vec::from_iter((0..).map_while(|point| repeat_backup_with_crash(seed, point)));
        println!("{} crash points", values.len());
        assert!(values.contains(&1) && values.contains(&2), "{values:?}");
    });
}

/// Starts to make the node's replica the only voter of the first group.
fn start_recovery(cluster: &Cluster, node: NodeId) -> Receiver<corering_engine::Result<()>> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let sim = cluster.world.machine(node);
    let dir = GroupId(0).dir();
    let host = sim.host_at(dir.to_str().unwrap());
    let executor = sim.executor("tool");
    let options = Options { segment_bytes: 64 << 10, ..Options::default() };
    drop(sim.spawn("tool", async move {
        let id = RaftStore::peek_record(&host.fs()).unwrap().id;
        let own = Member { id, node, is_voter: true, metadata: [].into() };
        sender.send(make_sole_voter_as(&host, &dir, options, &executor, &|_| unreachable!(), Some(&own)).await)
    }));
    receiver
}

/// Returns whether the tool crashed. It is then run again.
fn recover_with_crash(seed: u64, point: u64) -> bool {
    with_cluster(
        seed,
        3,
        Link::RELIABLE,
        |_| (),
        |cluster| {
            cluster.split_into(1);
            write(cluster, 1);
            let status = |node| cluster.nodes.borrow()[&node].replica(GroupId(0)).unwrap().raft.status();
            let committed = (0..3).map(|node| status(NodeId(node)).commit_index).max().unwrap();
            // The quorum of the write need not include the first node.
            cluster.wait_until("it has the write", || status(FIRST).durable_index >= committed);
            let before = cluster.view().groups[&GroupId(0)].term;
            (0..3).for_each(|node| cluster.crash(NodeId(node), CrashKind::Machine));
            let (sim, mut has_crashed) = (cluster.world.machine(FIRST), false);
            sim.crash_at(sim.crash_points() + point, Phase::Before);
            let mut result = start_recovery(cluster, FIRST);
            if cluster.world.run_for(5000 * MS).is_err() {
                has_crashed = true;
                cluster.crash(FIRST, CrashKind::Machine);
                result = start_recovery(cluster, FIRST);
                assert!(cluster.world.run_for(5000 * MS).is_ok());
            }
            sim.clear_crash_point();
            result.try_recv().unwrap().unwrap_or_else(|error| panic!("point {point}: {error}"));
            cluster.crash(FIRST, CrashKind::Machine);
            cluster.start(FIRST);
            assert_eq!(cluster.block_on(async |cluster| cluster.get(&keys()[1]).await).unwrap(), Some(vec![1]));
            if !has_crashed {
                // The other replicas are rebuilt, and can then go on without this one.
                write(cluster, 2);
                (1..3).for_each(|node| cluster.start(NodeId(node)));
                cluster.wait_until("three voters", || {
                    cluster.view().groups.get(&GroupId(0)).is_some_and(|group| {
                        group.term.0 > before.0 + 1000
                            && group.members.voters.len() == 3
                            && group.members.unready.is_empty()
                    })
                });
                cluster.crash(FIRST, CrashKind::Machine);
                assert_eq!(cluster.block_on(async |cluster| cluster.get(&keys()[1]).await).unwrap(), Some(vec![2]));
            }
            has_crashed
        },
    )
}

#[test]
fn one_replica_recovers_its_group_despite_a_crash_at_each_write() {
    for_each_seed(0..3, |seed| assert!(!recover_with_crash(seed, 1 << 30)));
    let points = for_each_seed(0..1, |seed| (0..).take_while(|point| recover_with_crash(seed, *point)).count());
    println!("crash points: {points:?}");
    assert!(points.iter().all(|points| *points > 20));
}

/// A follower of the recovered replica crashes at this write. Returns false if it was rebuilt before that.
fn rebuild_after_recovery_with_crash(seed: u64, point: u64) -> bool {
    let scenario = |cluster: &Rc<Cluster>| {
        cluster.split_into(1);
        write(cluster, 1);
        cluster.settle();
        cluster.run_for(FAILOVER);
        cluster.node_ids().for_each(|node| cluster.crash(node, CrashKind::Machine));
        let recover = |node| {
            let result = start_recovery(cluster, node);
            assert!(cluster.world.run_for(5000 * MS).is_ok());
            result.try_recv().unwrap().unwrap_or_else(|error| panic!("point {point}: {error}"));
            cluster.crash(node, CrashKind::Machine);
        };
        recover(FIRST);
        let (follower, sim) = (NodeId(1), cluster.world.machine(NodeId(1)));
        let stored_id = || RaftStore::peek_record(&sim.host_at("groups/00000").fs()).ok().map(|record| record.id);
        let old = stored_id();
        [FIRST, follower].into_iter().for_each(|node| cluster.start(node));
        let is_fetching = || sim.host().fs().exists(&GroupId(0).staging_dir()).unwrap();
        cluster.wait_for("the transfer", 50 * FAILOVER, || cluster.world.run_for(MS / 20).is_ok() && is_fetching());
        sim.crash_at(sim.crash_points() + point, Phase::Before);
        let mut has_crashed = false;
        cluster.wait_for("the rebuild", 50 * FAILOVER, || {
            has_crashed = cluster.world.run_for(MS).is_err();
            let runs = || cluster.nodes.borrow()[&follower].replica(GroupId(0)).is_some();
            has_crashed || runs()
        });
        sim.clear_crash_point();
        cluster.crash(follower, if seed.is_multiple_of(2) { CrashKind::Machine } else { CrashKind::Process });
        cluster.crash(FIRST, CrashKind::Machine);
        crate::recover_staged(&*sim.host().fs()).unwrap();
        cluster.crash(follower, CrashKind::Machine);
        assert!(has_crashed || stored_id() != old);
        // The recovered node is lost. Either replica has the keys.
        recover(follower);
        [follower, NodeId(2)].into_iter().for_each(|node| cluster.start(node));
        for key in keys() {
            assert_eq!(cluster.block_on(async move |cluster| cluster.get(&key).await).unwrap(), Some(vec![1]));
        }
        assert_eq!(sim.host().fs().list("groups".as_ref()).unwrap(), ["00000"], "point {point}");
        has_crashed
    };
    with_cluster(seed, 3, Link::RELIABLE, |_| (), scenario)
}

#[test]
fn a_follower_of_a_recovery_has_a_whole_replica_at_each_write_of_its_rebuild() {
    let count = |seed| (0..).take_while(|point| rebuild_after_recovery_with_crash(seed, *point)).count();
    let points = for_each_seed(0..2, count);
    println!("crash points: {points:?}");
    assert!(points.iter().all(|points| *points > 40));
}

#[test]
fn a_recovered_group_neither_gains_voters_nor_splits_while_a_node_is_down() {
    for_each_seed(0..3, |seed| {
        with_cluster(
            seed,
            4,
            Link::RELIABLE,
            |config| config.rebuild_after = FAILOVER,
            |cluster| {
                cluster.split_into(1);
                cluster.settle();
                let group = || cluster.view().groups.get(&GroupId(0)).cloned();
                let voters = group().unwrap().members.voters;
                let down = cluster.node_ids().find(|node| !voters.contains(node)).unwrap();
                cluster.node_ids().for_each(|node| cluster.crash(node, CrashKind::Machine));
                let result = start_recovery(cluster, FIRST);
                assert!(cluster.world.run_for(5000 * MS).is_ok());
                result.try_recv().unwrap().unwrap();
                cluster.crash(FIRST, CrashKind::Machine);
                voters.iter().for_each(|node| cluster.start(*node));
                cluster.wait_until("it is recovered", || group().is_some_and(|it| it.members.voters == [FIRST]));
                cluster.wait_until("the split is refused", || {
                    let refusal = cluster.root_leader().and_then(|root| root.request_split(SlotRange::ALL).err());
                    refusal.is_some_and(|it| it.contains(&format!("start node {down},")))
                });
                cluster.run_for(60 * FAILOVER);
                let members = group().unwrap().members;
                assert_eq!((members.voters, members.learners.len()), (vec![FIRST], 2));
                cluster.start(down);
                cluster.wait_until("three voters", || group().is_some_and(|it| it.members.voters.len() == 3));
                cluster.wait_until("the refusal ends", || cluster.view().split_refusal(SlotRange::ALL).is_none());
                cluster.split_into(2);
            },
        )
    });
}

/// A higher level would lock out the nodes that have yet to be upgraded.
#[test]
fn a_recovered_group_keeps_its_feature_level() {
    with_cluster(
        0,
        3,
        Link::RELIABLE,
        |_| (),
        |cluster| {
            cluster.split_into(1);
            (0..3).for_each(|node| cluster.crash(NodeId(node), CrashKind::Machine));
            let fs = cluster.world.machine(FIRST).host_at(GroupId(0).dir().to_str().unwrap()).fs();
            let mut store = RaftStore::open(&fs, 64 << 10).unwrap().store;
            assert!(store.set_group_level(FeatureLevel::GROUPS));
            // This saves the record.
            store.record_no_vote_period(store.record().no_vote_ns + 1).unwrap();
            drop(store);
            let result = start_recovery(cluster, FIRST);
            assert!(cluster.world.run_for(5000 * MS).is_ok());
            result.try_recv().unwrap().unwrap();
            assert_eq!(RaftStore::peek_record(&fs).unwrap().group_level, FeatureLevel::GROUPS);
        },
    );
}

#[test]
fn the_leader_can_fail_as_soon_as_a_rebuilt_replica_counts() {
    for_each_seed(0..3, |seed| {
        with_cluster(
            seed,
            3,
            Link::RELIABLE,
            |_| (),
            |cluster| {
                cluster.split_into(1);
                cluster.settle();
                let leader = cluster.view().groups[&GroupId(0)].leader.unwrap();
                let (rebuilt, replica) =
                    (NodeId((leader.0 + 1) % 3), cluster.nodes.borrow()[&leader].replica(GroupId(0)).unwrap());
                cluster.crash(rebuilt, CrashKind::Process);
                cluster.world.machine(rebuilt).host().fs().remove_file(&GroupId(0).dir().join("member")).unwrap();
                cluster.start(rebuilt);
                for expected in [&[rebuilt][..], &[]] {
                    let is_reached = |_| {
                        cluster.run_for(MS / 50);
                        replica.unready_voters() == expected
                    };
                    assert!((0..500_000).any(is_reached));
                }
                // Frames in flight are lost with it.
                *cluster.drops.borrow_mut() = Box::new(|_| true);
                cluster.crash(leader, CrashKind::Machine);
                cluster.run_for(50 * MS);
                *cluster.drops.borrow_mut() = Box::new(|_| false);
                write(cluster, 1);
            },
        );
    });
}

#[test]
fn two_busy_leaders_on_one_node_are_parted_once() {
    with_cluster(
        0,
        3,
        Link::RELIABLE,
        |_| (),
        |cluster| {
            cluster.split_into(4);
            cluster.settle();
            assert!(back_up(cluster).unwrap().unwrap_err().to_string().contains("the nodes do not share"));
            let before = cluster.view().groups;
            let has_company = |id: &GroupId| before.values().filter(|it| it.leader == before[id].leader).count() == 2;
            let busy = Vec::from_iter(before.keys().copied().filter(has_company));
            let run = |periods: u32| {
                for _ in 0..30 * periods {
                    cluster
                        .leaders()
                        .iter()
                        .filter(|(_, it)| busy.contains(&it.group))
                        .for_each(|(_, it)| it.count_commands(5000));
                    cluster.run_for(FAILOVER);
                }
                Vec::from_iter(
                    busy.iter().map(|id| cluster.view().groups[id].clone()).map(|it| (it.leader.unwrap(), it.term)),
                )
            };
            let parted = run(4);
            assert_ne!(parted[0].0, parted[1].0);
            assert_eq!(run(3), parted);
        },
    );
}
