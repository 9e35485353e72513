//! Full, hanging and faulty disks in a cluster of processes.

use std::path::PathBuf;
use std::time::Duration;

use corering_proof::disk::{DiskSpec, SmallDisk};
use corering_resp::Value;

use crate::cluster_storage::{call, has_value, run_on, set, transfer_leadership};
use crate::common::cluster::{Cluster, NODES};
use crate::common::frozen::Frozen;
use crate::common::{Client, Server, corering, until};
use crate::group_operations::{await_status, metric, status};

/// The disks come first, so that they are dropped after the nodes.
fn on_small_disks(test: &str, shape: &DiskSpec) -> Option<(Vec<SmallDisk>, Cluster)> {
    let disks = (0..NODES).map(|_| SmallDisk::create(test, shape));
    let disks = disks.collect::<Option<Vec<_>>>()?;
    let cluster = Cluster::bootstrap_after(&["--metrics", "127.0.0.1:0"], |cluster| {
        cluster.stop(0);
        std::fs::remove_dir_all(cluster.dir(0)).unwrap();
        for (node, disk) in disks.iter().enumerate() {
            std::fs::create_dir(disk.path().join("data")).unwrap();
            std::os::unix::fs::symlink(disk.path().join("data"), cluster.dir(node)).unwrap();
        }
        cluster.start(0, &[]);
    });
    Some((disks, cluster))
}

#[test]
fn no_command_counts_on_a_disk_that_has_just_begun_to_hang() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
    for command in ["drain", "remove"] {
        let Some((disks, cluster)) = on_small_disks("no_command_counts_on_a_disk_that_has_just_begun_to_hang", &shape)
        else {
            return;
        };
        cluster.move_leader_to(0);
        until("the followers have everything", || [1, 2].map(|node| cluster.lag(node)) == [Some(0); 2]);
        let _frozen = Frozen::new(disks[1].path());
        // A busy machine may give another reason at first.
        until("node 1 is named", || {
            let refusal = cluster.run(&["cluster", command, "2"]).unwrap_err();
            refusal.contains("node 1 is unresponsive") || refusal.contains("node 1 has a faulty disk")
        });
    }
}

#[test]
fn full_disks_refuse_writes_and_nodes_restart_on_them() {
    const LEN: usize = 200_000;
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
    let Some((disks, mut cluster)) = on_small_disks("full_disks_refuse_writes_and_nodes_restart_on_them", &shape)
    else {
        return;
    };
    let mut stored = 0;
    // A refusal may be temporary: a memtable flush frees log space.
    for _ in 0..4 {
        let refusal = loop {
            match set(&cluster, stored, LEN) {
                Value::Error(text) => break String::from_utf8_lossy(&text).into_owned(),
                _ => stored += 1,
            }
        };
        assert!(refusal.starts_with("MISCONF no space left for the disk of node"), "{refusal}");
        std::thread::sleep(Duration::from_millis(500));
    }
    assert!(stored * LEN > 10 << 20, "only {stored} values fit\n{}", cluster.logs());
    assert!(cluster.nodes.iter_mut().flatten().all(Server::is_running), "{}", cluster.logs());

    cluster.nodes.iter_mut().filter_map(Option::take).for_each(|mut node| node.kill());
    (0..NODES).for_each(|node| cluster.start(node, &[]));
    assert!((0..stored).step_by(7).all(|n| has_value(&cluster, n, LEN)));
    until("node 2 has everything", || cluster.lag(2) == Some(0));
    cluster.stop(2);
    run_on(&["cluster", "alone"], &cluster.dir(2));
    let alone = Server::start_logging(&cluster.dir(2), disks[2].healthy_dir(), &[]).unwrap();
    assert_eq!(alone.client().integer("DBSIZE"), stored as i64);

    assert!(!call(&cluster, &["DEL", "key:0"]).is_error());
    assert!(!call(&cluster, &["FLUSHALL"]).is_error());
    for n in 0..stored / 2 {
        until("writes resume", || !set(&cluster, n, LEN).is_error());
    }
    assert!(cluster.nodes.iter_mut().flatten().all(Server::is_running), "{}", cluster.logs());
}

#[test]
fn a_node_whose_directory_was_deleted_is_not_relied_on() {
    let cluster = Cluster::new(&["--metrics", "127.0.0.1:0"]);
    transfer_leadership(&cluster, 0);
    await_status(&cluster, "1 of 3 voters can fail");
    // The node creates files meanwhile.
    until("the directory is gone", || std::fs::remove_dir_all(cluster.dir(2)).is_ok());
    await_status(&cluster, "the disk of node 2 is faulty: files cannot be created");
    let refusal = cluster.run(&["cluster", "drain", "1"]).unwrap_err();
    assert!(refusal.contains("writes would stop without node 1"), "{refusal}");

    until("no node reports stopped writes", || metric(&cluster, "refuses_writes") < 1.0);
    until("the next directory is gone", || std::fs::remove_dir_all(cluster.dir(1)).is_ok());
    await_status(&cluster, "writes have stopped");
    until("all nodes report stopped writes", || metric(&cluster, "refuses_writes") > 2.0);
}

#[test]
fn a_leader_that_cannot_write_tables_hands_over_and_stops() {
    let mut cluster = Cluster::new(&["--memtable-bytes", "1mb"]);
    transfer_leadership(&cluster, 0);
    await_status(&cluster, "1 of 3 voters can fail");
    let tables = cluster.dir(0).join("shard-0000/tables");
    std::fs::rename(&tables, tables.with_extension("moved")).unwrap();
    std::fs::write(&tables, "no directory").unwrap();
    let (mut faulty, mut keys) = (cluster.nodes[0].take().unwrap(), 0..);
    let mut client = Client::connect(cluster.port(1));
    let mut write = || client.cmd(&format!("SET {} {}", keys.next().unwrap(), "v".repeat(100_000)));
    until("the leader stops", || {
        write();
        !faulty.is_running()
    });
    assert!(faulty.log_text().contains("Not a directory"), "{}", faulty.log_text());
    assert!((0..20).all(|_| !write().is_error()));
}

#[test]
fn the_status_names_a_leader_that_cannot_write_tables_and_has_no_successor() {
    let cluster = crate::group_operations::first_node(&["--memtable-bytes", "1mb"], &[], |_| ());
    let tables = cluster.dir(0).join("shard-0000/tables");
    std::fs::rename(&tables, tables.with_extension("moved")).unwrap();
    std::fs::write(&tables, "no directory").unwrap();
    let mut client = Client::connect(cluster.port(0));
    client.ok("SET key value");
    client.cmd("BGSAVE");
    await_status(&cluster, "node 0 cannot write its tables");
}

#[test]
fn the_status_fails_while_full_disks_refuse_writes() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
    let Some((disks, cluster)) = on_small_disks("the_status_fails_while_full_disks_refuse_writes", &shape) else {
        return;
    };
    await_status(&cluster, "1 of 3 voters can fail");
    assert!(!set(&cluster, 0, 100).is_error());
    let fillers = Vec::from_iter(disks.iter().map(|disk| disk.path().join("filler")));
    for filler in &fillers {
        assert!(std::fs::write(filler, vec![1; 80 << 20]).is_err());
    }
    await_status(&cluster, "writes other than deletes are refused: the disk of node");
    assert_eq!(corering(&["cluster", "--port", &cluster.port(0).to_string()]).status.code(), Some(1));
    until("no voter is spare", || metric(&cluster, "cluster_spare_voters") == 0.0);

    fillers.iter().for_each(|filler| std::fs::remove_file(filler).unwrap());
    await_status(&cluster, "1 of 3 voters can fail");
    assert!(!set(&cluster, 1, 100).is_error() && has_value(&cluster, 0, 100));
}

#[test]
fn the_status_fails_at_a_follower_whose_new_leader_can_commit_nothing() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
    let test = "the_status_fails_at_a_follower_whose_new_leader_can_commit_nothing";
    let Some(disk) = SmallDisk::create(test, &shape) else { return };
    let mut cluster = with_one_small_disk(&disk, &[]);
    cluster.move_leader_to(2);
    cluster.stop(0);
    disk.fill();
    assert!(!set(&cluster, 0, 100).is_error());
    cluster.nodes[2] = None;
    cluster.start(0, &[]);
    for node in [1, 0] {
        until("the status fails, and says why", || {
            let output = corering(&["cluster", "--port", &cluster.port(node).to_string()]);
            output.status.code() == Some(1) && String::from_utf8_lossy(&output.stdout).contains("writes have stopped")
        });
    }
}

/// Takes all space but `left` bytes, as another program might. Returns the file.
fn fill_except(disk: &SmallDisk, left: u64) -> PathBuf {
    let (path, space) = (disk.path().join("other"), rustix::fs::statvfs(disk.path()).unwrap());
    let (file, len) = (std::fs::File::create(&path).unwrap(), space.f_bavail * space.f_frsize - left);
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, len).unwrap();
    path
}

fn take_all_inodes(disk: &SmallDisk) {
    // The node may just hold one for a probe.
    for _ in 0..5 {
        while tempfile::NamedTempFile::new_in(disk.path()).is_ok_and(|file| file.keep().is_ok()) {}
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Only node 0 is on the small disk.
fn with_one_small_disk(disk: &SmallDisk, flags: &'static [&'static str]) -> Cluster {
    Cluster::bootstrap_after(flags, |cluster| {
        cluster.stop(0);
        std::fs::remove_dir_all(cluster.dir(0)).unwrap();
        std::fs::create_dir(disk.path().join("data")).unwrap();
        std::os::unix::fs::symlink(disk.path().join("data"), cluster.dir(0)).unwrap();
        cluster.start(0, &[]);
    })
}

#[test]
fn no_command_counts_on_a_full_disk() {
    for is_grown in [false, true] {
        let shape = DiskSpec { tmpfs_mib: 150, ext4_mib: 128, mkfs: &[] };
        let Some(disk) = SmallDisk::create("no_command_counts_on_a_full_disk", &shape) else { return };
        let cluster = with_one_small_disk(&disk, &["--groups-per-node", "0"]);
        if is_grown {
            cluster.run(&["cluster", "grow"]).unwrap();
        }
        // A busy machine may give another reason at first.
        let await_refusal = |command: &str, cause: &str| {
            until(cause, || cluster.run(&["cluster", command, "2"]).unwrap_err().contains(cause));
        };
        let accepts = |words: &[&str]| Client::connect(cluster.port(1)).try_call(words).is_ok_and(|it| !it.is_error());
        let are_writes_accepted = || accepts(&["SET", "key", "new"]) && accepts(&["ACL", "SETUSER", "user"]);

        // The leader has no report of the disk yet.
        cluster.move_leader_to(1);
        let filler = fill_except(&disk, 1 << 20);
        await_refusal("drain", "node 0 has a full disk");
        until("writes go on", are_writes_accepted);
        std::fs::remove_file(filler).unwrap();

        // The full node keeps its vote, because the drained one may stop at any time.
        until("node 2 may be stopped", || cluster.run(&["cluster", "drain", "2"]).is_ok());
        fill_except(&disk, 1 << 20);
        await_status(&cluster, "a full node keeps its vote if its quorum needs the drained node 2");
        await_refusal("remove", if is_grown { "no node can take the replicas" } else { "node 0 has a full disk" });
        await_refusal("drain", "node 0 has a full disk");
        cluster.admin("resume", 2);
        until("writes resume", are_writes_accepted);
    }
}

#[test]
fn no_command_counts_on_a_disk_that_has_just_run_out_of_inodes() {
    for (command, leader) in [("drain", 1), ("drain", 0), ("remove", 1)] {
        let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &["-N", "256"] };
        let Some(disk) = SmallDisk::create("no_command_counts_on_a_disk_that_has_just_run_out_of_inodes", &shape)
        else {
            return;
        };
        let cluster = with_one_small_disk(&disk, &[]);
        cluster.move_leader_to(leader);
        // A busy machine may give another reason at first.
        until("the disk is named", || {
            take_all_inodes(&disk);
            cluster.run(&["cluster", command, "2"]).unwrap_err().contains("node 0 has a faulty disk")
        });
    }
}

#[test]
fn a_restart_ends_the_drain_of_a_node_whose_disk_was_full() {
    for is_grown in [false, true] {
        let shape = DiskSpec { tmpfs_mib: 150, ext4_mib: 128, mkfs: &[] };
        let Some(disk) = SmallDisk::create("a_restart_ends_the_drain_of_a_node_whose_disk_was_full", &shape) else {
            return;
        };
        let mut cluster = with_one_small_disk(&disk, &["--groups-per-node", "0"]);
        if is_grown {
            cluster.run(&["cluster", "grow"]).unwrap();
        }
        cluster.move_leader_to(1);
        let filler = fill_except(&disk, 1 << 20);
        await_status(&cluster, "two voters");
        until("node 0 may be stopped", || cluster.run(&["cluster", "drain", "0"]).is_ok());
        cluster.stop(0);
        std::fs::remove_file(filler).unwrap();
        cluster.start(0, &[]);
        await_status(&cluster, "1 of 3 voters can fail");
        until("the drain has ended", || !status(&cluster).contains("drain"));
    }
}

#[test]
fn a_voter_whose_disk_fills_during_a_drain_is_not_demoted() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
    let Some(disk) = SmallDisk::create("a_voter_whose_disk_fills_during_a_drain_is_not_demoted", &shape) else {
        return;
    };
    let cluster = with_one_small_disk(&disk, &[]);
    cluster.move_leader_to(1);
    // The leader decides every 100 ms, so the rounds start at different phases.
    for round in 0..20 {
        std::thread::sleep(Duration::from_millis(5 * round));
        until("node 2 may be stopped", || cluster.run(&["cluster", "drain", "2"]).is_ok());
        let filler = fill_except(&disk, 1 << 20);
        await_status(&cluster, "a full node keeps its vote");
        std::thread::sleep(Duration::from_millis(200));
        assert_eq!(cluster.roles()[0], "votes", "round {round}\n{}", cluster.logs());
        std::fs::remove_file(filler).unwrap();
        until("the space is noticed", || !status(&cluster).contains("a full node keeps its vote"));
        cluster.admin("resume", 2);
    }
}

#[test]
fn a_full_voter_is_not_demoted_beside_one_that_has_just_died() {
    for is_drained in [false, true] {
        let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
        let Some(disk) = SmallDisk::create("a_full_voter_is_not_demoted_beside_one_that_has_just_died", &shape) else {
            return;
        };
        let mut cluster = with_one_small_disk(&disk, &[]);
        cluster.move_leader_to(1);
        if is_drained {
            until("node 2 may be stopped", || cluster.run(&["cluster", "drain", "2"]).is_ok());
        }
        cluster.nodes[2] = None;
        let filler = fill_except(&disk, 1 << 20);
        if is_drained {
            cluster.admin("resume", 2);
        }
        await_status(&cluster, "the disk of node 0 is full");
        std::thread::sleep(Duration::from_millis(500));
        std::fs::remove_file(filler).unwrap();
        until("writes go on", || !set(&cluster, 0, 100).is_error());
    }
}

#[test]
fn a_full_voter_is_not_demoted_beside_a_faulty_disk() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &["-N", "256"] };
    for hangs in [true, false] {
        let Some((disks, cluster)) = on_small_disks("a_full_voter_is_not_demoted_beside_a_faulty_disk", &shape) else {
            return;
        };
        cluster.move_leader_to(1);
        until("the followers have everything", || [0, 2].map(|node| cluster.lag(node)) == [Some(0); 2]);
        let _frozen = hangs.then(|| Frozen::new(disks[2].path()));
        if !hangs {
            until("the fault is known", || {
                take_all_inodes(&disks[2]);
                status(&cluster).contains("the disk of node 2 is faulty")
            });
        }
        let filler = fill_except(&disks[0], 1 << 20);
        await_status(&cluster, "the disk of node 0 is full");
        std::thread::sleep(Duration::from_millis(500));
        assert_eq!(cluster.roles()[0], "votes", "{}", cluster.logs());
        std::fs::remove_file(filler).unwrap();
        // These need new log files.
        (0..10).for_each(|n| until("writes go on", || !set(&cluster, n, 200_000).is_error()));
    }
}

#[test]
fn writes_go_on_beside_the_full_disk_of_the_leader() {
    const LEN: usize = 200_000;
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
    let Some(disk) = SmallDisk::create("writes_go_on_beside_the_full_disk_of_the_leader", &shape) else { return };
    let mut cluster = with_one_small_disk(&disk, &[]);
    let other_program = fill_except(&disk, 8 << 20);
    (0..60).for_each(|n| until("the write is accepted", || !set(&cluster, n, LEN).is_error()));
    ["two voters", "the disk of node 0 is full"].iter().for_each(|text| await_status(&cluster, text));
    assert!(cluster.nodes.iter_mut().flatten().all(Server::is_running), "{}", cluster.logs());

    // Node 0 cannot store the entry that adds the new node.
    cluster.add_spare();
    transfer_leadership(&cluster, NODES);
    until("the full node finds the leader", || !Client::connect(cluster.port(0)).cmd("GET key:0").is_error());
    await_status(&cluster, "the disk of node 0 is full");
    for order in ["drain", "resume"] {
        cluster.run(&["cluster", order, "0"]).unwrap();
    }
    transfer_leadership(&cluster, 1);
    cluster.run(&["cluster", "remove", &NODES.to_string()]).unwrap();
    cluster.nodes[NODES] = None;

    std::fs::remove_file(other_program).unwrap();
    cluster.await_voters(NODES);
    transfer_leadership(&cluster, 0);
    assert!((0..60).step_by(7).all(|n| has_value(&cluster, n, LEN)));
}
