//! Law 27: a backup is one moment of all groups, although calls are late.

use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use corering_engine::backup::restore_on;
use corering_engine::prepared::Decision;
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Fs, OpenMode};
use corering_engine::{Client, Engine, Options, Result};
use corering_simulator::Link;

use super::cluster::{Cluster, FAILOVER, KEYS, key_in, with_cluster};
use super::drafts::transact;
use super::{Bug, Canary, finds, for_each_seed, outside};
use crate::GroupId;
use crate::frames::{Call, Frame, Message};

const FIRST: NodeId = NodeId(0);

fn copy_tree(from: &dyn Fs, to: &dyn Fs, path: &Path) {
    if let Ok(names) = from.list(path) {
        let _ = to.create_dir(path);
        return names.iter().for_each(|name| copy_tree(from, to, &path.join(name)));
    }
    let _ = to.remove_file(path);
    let file = from.open(path, OpenMode::Read).unwrap();
    let mut bytes = vec![0; file.size().unwrap() as usize];
    file.read_all_blocking(0, &mut bytes).unwrap();
    to.open(path, OpenMode::CreateNew).unwrap().write_blocking(0, &bytes).unwrap();
}

pub fn back_up(cluster: &Rc<Cluster>) {
    cluster.nodes.borrow().values().for_each(|node| node.root.host.fs().create_dir("backup".as_ref()).unwrap());
    let root = cluster.root_leader().unwrap();
    let sim = cluster.world.machine(root.own_node().unwrap());
    let executor = sim.executor("backup");
    cluster
        .block_on(async move |_| {
            sim.spawn("backup", async move { root.back_up(super::operations::per_node(), &*executor).await }).await
        })
        .unwrap();
}

pub fn gather(cluster: &Cluster) {
    gather_from(cluster, "backup");
}

pub fn gather_from(cluster: &Cluster, dir: &str) {
    let to = cluster.world.machine(FIRST).host().fs();
    let others = cluster.node_ids().skip(1).map(|node| cluster.world.machine(node).host().fs());
    others.filter(|fs| fs.exists(dir.as_ref()).unwrap()).for_each(|fs| copy_tree(&*fs, &*to, dir.as_ref()));
}

pub fn restore<T: 'static>(cluster: &Rc<Cluster>, read: impl FnOnce(&Client) -> T + 'static) -> Result<T> {
    restore_from(cluster, "backup".to_owned(), Decision::Commit, read)
}

/// `decision` applies to the prepared transactions of the backup.
pub fn restore_from<T: 'static>(
    cluster: &Rc<Cluster>,
    dir: String,
    decision: Decision,
    read: impl FnOnce(&Client) -> T + 'static,
) -> Result<T> {
    let (sim, target) = (cluster.world.machine(FIRST), format!("restored-{dir}"));
    let (executor, host) = (sim.executor("restore"), sim.host_at(&target));
    let restored = sim.spawn("restore", async move {
        host.fs_at(target.as_ref())?;
        restore_on(&executor, &host.fs_at(dir.as_ref())?, None, &host, &Default::default()).await?;
        let engine = Engine::open_on(host, Options { segment_bytes: 64 << 10, ..Options::default() }).await?;
        let client = engine.client();
        for prepared in client.prepared().await? {
            client.resolve(prepared.name, decision, |_| Ok(())).await?;
        }
        let found = read(&client);
        engine.close_async().await.map(|()| found)
    });
    cluster.block_on(async move |_| restored.await)
}

/// Holds back the first `Capture` between two nodes until the pauses have timed out.
fn delay_one_capture(cluster: &Rc<Cluster>) {
    let this = std::cell::Cell::new(Some(Rc::clone(cluster)));
    *cluster.drops.borrow_mut() = Box::new(move |frame| {
        let Some(Frame::Message(message @ Message::Call { group, call: Call::Capture(_), .. })) = frame else {
            return false;
        };
        let (Some(cluster), group, message) = (this.take(), *group, message.clone()) else { return false };
        cluster.spawn(async move |cluster| {
            cluster.executor.sleep(FAILOVER * 4 / 5).await;
            let root = cluster.root_leader().unwrap();
            root.send(root.leader_of(group).unwrap().0, message);
        });
        true
    });
}

fn run(seed: u64) {
    with_cluster(
        seed,
        3,
        Link::RELIABLE,
        |_| (),
        |cluster| {
            cluster.split_into(4);
            cluster.settle();
            let keys = Vec::from_iter(cluster.view().groups.values().map(|group| key_in(group.slots, "key", 0)));
            let written = keys.clone();
            cluster.spawn(async move |cluster| {
                for (number, key) in (0_u64..).zip(written.iter().cycle()) {
                    cluster.put(key, &number.to_le_bytes()).await;
                    cluster.executor.sleep(FAILOVER / 100).await;
                }
            });
            let lists = Vec::from_iter(cluster.view().groups.values().map(|group| key_in(group.slots, "list", 0)));
            let mut steps = Vec::from_iter(lists.iter().map(|key| (key.clone(), vec![1])));
            cluster.spawn(async move |cluster| {
                loop {
                    let _ = transact(&cluster, steps.clone(), false).await;
                    steps.rotate_left(1);
                    cluster.executor.sleep(FAILOVER / 30).await;
                }
            });
            cluster.run_for(FAILOVER);
            delay_one_capture(cluster);
            back_up(cluster);
            assert!(restore(cluster, |_| ()).is_err_and(|error| error.to_string().contains("not a complete backup")));
            gather(cluster);
            let number = |client: &Client, key: &[u8]| {
                u64::from_le_bytes(client.get(KEYS, key).unwrap().unwrap().bytes.try_into().unwrap())
            };
            let read = move |client: &Client| {
                let lists = lists.iter().map(|key| client.get(KEYS, key).unwrap().unwrap().bytes.len());
                (Vec::from_iter(keys.iter().map(|key| number(client, key))), Vec::from_iter(lists))
            };
            let (numbers, lens) = restore(cluster, read).unwrap();
            assert_eq!(lens, [lens[0]; 4], "not one moment");
            assert_eq!(numbers.iter().max().unwrap() - numbers.iter().min().unwrap(), 3, "not one moment: {numbers:?}");
        },
    );
}

#[test]
fn a_backup_is_one_moment_of_all_groups() {
    for_each_seed(0..3, run);
    finds(Bug::Own(Canary::CountLapsedPause), "not one moment", 0..3, run);
}

#[test]
fn the_pause_of_a_snapshot_holds_every_group_and_counts_only_if_it_lasted() {
    with_cluster(
        0,
        3,
        Link::RELIABLE,
        |_| (),
        |cluster| {
            cluster.split_into(2);
            cluster.settle();
            for (owner, time, lasts) in [(1, FAILOVER / 100, true), (2, FAILOVER, false)] {
                cluster.block_on(async move |cluster| {
                    let (root, groups) =
                        (cluster.root_leader().unwrap(), Vec::from_iter(cluster.view().groups.into_keys()));
                    let held = || cluster.leaders().iter().filter(|(_, leader)| !leader.is_open_to(0)).count();
                    let capture = async {
                        cluster.executor.sleep(time).await;
                        held()
                    };
                    assert_eq!(root.pause(owner, &groups, &*cluster.executor, capture).await.ok(), lasts.then_some(2));
                    assert_eq!(held(), 0);
                });
            }
        },
    );
}

#[test]
fn a_backup_starts_again_when_a_leader_changes_before_it_is_written() {
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(2);
        cluster.settle();
        cluster.block_on(async |cluster| cluster.put(b"key", b"value").await);
        let root = cluster.root_leader().unwrap().own_node().unwrap();
        let (_, leader) = cluster.leaders().into_iter().find(|(node, _)| *node != root).unwrap();
        let (group, resigning) = (leader.group, Rc::new(std::cell::Cell::new(Some(leader))));
        let unused = Rc::clone(&resigning);
        *cluster.drops.borrow_mut() = Box::new(move |frame| {
            matches!(frame, Some(Frame::Message(Message::Call { group: to, call: Call::WriteBackup { .. }, .. })) if *to == group)
                && resigning.take().map(|leader| leader.maintenance.must_resign.store(true, Relaxed)).is_some()
        });
        back_up(cluster);
        assert!(unused.take().is_none());
        gather(cluster);
        assert!(restore(cluster, |client| client.get(KEYS, b"key").unwrap().is_some()).unwrap());
    };
    for_each_seed(0..2, |seed| with_cluster(seed, 3, Link::RELIABLE, |_| (), run));
}

/// Odd seeds have the root group coordinate. From seed 2 on, the transaction is committed between the
/// captures of two groups.
fn back_up_beside_prepared(seed: u64) {
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(4);
        cluster.settle();
        let keys = Vec::from_iter(cluster.view().groups.values().map(|group| key_in(group.slots, "key", 0)));
        let root = cluster.root_leader().unwrap().own_node().unwrap();
        let own =
            cluster.leaders().into_iter().find(|(node, it)| *node == root && !it.group.is_root()).unwrap().1.group;
        let home = if seed % 2 == 1 { GroupId::ROOT } else { own };
        let steps = keys.iter().map(|key| (key.clone(), vec![1])).collect();
        cluster.block_on(async move |cluster| outside::prepare(&cluster, home, b"name".to_vec(), steps).await).unwrap();
        let this = std::cell::Cell::new((seed >= 2).then(|| Rc::clone(cluster)));
        *cluster.drops.borrow_mut() = Box::new(move |frame| {
            let Some(Frame::Message(message @ Message::Call { group, call: Call::Capture(_), .. })) = frame else {
                return false;
            };
            let (Some(cluster), group, message) = (this.take(), *group, message.clone()) else { return false };
            cluster.spawn(async move |cluster| {
                outside::resolve(&cluster, home, b"name".to_vec(), Decision::Commit).await;
                cluster.executor.sleep(FAILOVER / 10).await;
                let root = cluster.root_leader().unwrap();
                root.send(root.leader_of(group).unwrap().0, message);
            });
            true
        });
        back_up(cluster);
        gather(cluster);
        let count = move |client: &Client| keys.iter().filter(|key| client.get(KEYS, key).unwrap().is_some()).count();
        // A backup from after the commit has nothing left to roll back.
        let decision = if seed >= 2 { Decision::Rollback } else { Decision::Commit };
        assert_eq!(restore_from(cluster, "backup".to_owned(), decision, count).expect("torn"), 4, "torn");
    };
    with_cluster(seed, 3, Link::RELIABLE, |_| (), run);
}

#[test]
fn a_backup_has_all_parts_of_a_prepared_transaction() {
    for_each_seed(0..4, back_up_beside_prepared);
    finds(Bug::Own(Canary::CaptureChangedPrepared), "torn", 0..4, back_up_beside_prepared);
}
