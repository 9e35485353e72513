//! Cluster membership with real processes: which nodes may join, and which of them vote.

use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::cluster_groups::text;
use crate::common::cluster::{Cluster, NODES, field};
use crate::common::{Client, KillOnDrop, until};
use crate::group_failures::two_groups;
use crate::group_operations::{first_node, join, set_random, status};

#[test]
fn a_learner_joins_with_the_shared_secret_and_votes_only_after_promotion() {
    let home = tempfile::tempdir().unwrap();
    let [right, wrong] = ["right", "wrong"].map(|name| {
        let path = home.path().join(name);
        std::fs::write(&path, format!("{}\n", name.repeat(8))).unwrap();
        path.to_str().unwrap().to_owned()
    });
    let mut cluster = Cluster::new(&[]);
    Client::connect(cluster.port(0)).ok("SET greeting hello");
    // The seed node does not have to be the leader.
    cluster.stop(1);
    cluster.start(1, &["--cluster-secret-file", &right]);
    let seed = format!("127.0.0.1:{}", cluster.ports[1].1);
    cluster.nodes.push(None);
    for (flags, cause) in [
        (&["--cluster-secret-file", &wrong][..], "has a different cluster-secret-file"),
        (&[], "an address alone needs cluster-secret-file"),
    ] {
        let (_, log) = cluster.try_start(NODES, &[&["--join", &seed], flags].concat()).unwrap_err();
        assert!(log.contains(cause), "{log}");
    }
    cluster.start(NODES, &["--join", &seed, "--cluster-secret-file", &right, "--role", "reader"]);
    assert_eq!(Client::connect(cluster.port(NODES)).text("GET greeting"), "hello");
    until("the learner has caught up", || cluster.lag(NODES) == Some(0));

    let follower = 1 + cluster.leader() % 2;
    cluster.admin("drain", follower);
    assert_eq!(cluster.roles()[NODES], "follows");
    cluster.stop(follower);
    cluster.start(follower, &["--role", "reader"]);
    cluster.stop(NODES);
    cluster.start(NODES, &["--role", "copy"]);
    until("the vote has moved", || {
        let roles = cluster.roles();
        roles.len() > NODES && roles[follower] == "follows" && roles[NODES] != "follows"
    });
}

/// Overwrites files in place. They keep their inodes, as when a file system snapshot is rolled
/// back.
fn copy_in_place(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
}

#[test]
fn a_node_whose_directory_was_rolled_back_gets_a_snapshot() {
    // Avoid elections: only the current leader knows which entries the node had acknowledged.
    let mut cluster = Cluster::new(&["--failover", "5000"]);
    let (home, mut client) = (tempfile::tempdir().unwrap(), Client::connect(cluster.port(0)));
    cluster.stop(2);
    copy_in_place(&cluster.dir(2), home.path());
    cluster.start(2, &[]);
    client.ok("SET greeting hello");
    until("the node has it", || cluster.lag(2) == Some(0));
    cluster.stop(2);
    std::fs::remove_dir_all(cluster.dir(2).join("entries")).unwrap();
    copy_in_place(home.path(), &cluster.dir(2));
    cluster.start(2, &[]);
    until("the node gets a snapshot", || {
        cluster.nodes[2].as_ref().unwrap().log_text().matches("joined the cluster").count() == 2
    });
    until("it votes again", || cluster.roles() == ["leads", "votes", "votes"]);
    cluster.stop(1);
    client.ok("SET greeting again");
}

/// A copy has other inodes, so its node does not vote until it is rebuilt.
pub fn restore_from(copy: &Path, dir: &Path) {
    std::fs::remove_dir_all(dir).unwrap();
    copy_in_place(copy, dir);
}

pub fn copy_of(dir: &Path) -> PathBuf {
    let copy = dir.with_extension("copy");
    copy_in_place(dir, &copy);
    copy
}

#[test]
fn a_copy_of_a_running_node_exits_wherever_that_has_moved() {
    for mut cluster in [Cluster::new(&[]), two_groups(&[])] {
        cluster.stop(2);
        copy_in_place(&cluster.dir(2), &cluster.dir(NODES));
        cluster.nodes.push(None);
        // The copy then replaces the stopped original, whose machine returns. Last, the move is taken back.
        for (first, second) in [(2, NODES), (NODES, 2), (2, NODES)] {
            cluster.start(first, &[]);
            until("it serves", || {
                let set = Client::try_connect(cluster.port(first)).and_then(|mut it| it.try_call(&["SET", "a", "1"]));
                set.is_ok_and(|reply| !reply.is_error())
            });
            until("all voters count", || can_lose_a_voter(&cluster));
            let announced = format!("127.0.0.1:{}", cluster.port(first));
            until("the others know its address", || cluster.run(&["cluster"]).is_ok_and(|it| it.contains(&announced)));
            let (status, log) = cluster.launch(second, &[]).map_or_else(|it| it, |mut it| (it.wait(), it.log_text()));
            let cause = format!("running as this node, node 2 at 127.0.0.1:{}", cluster.ports[first].1);
            assert!(status.code() == Some(1) && log.contains(&cause), "{status}: {log}");
            until("it serves", || !Client::connect(cluster.port(first)).cmd("MSET a 1 b 1").is_error());
            cluster.stop(first);
        }
    }
}

#[test]
fn a_copy_that_is_not_rebuilt_yet_exits_when_the_original_returns() {
    for mut cluster in [Cluster::new(&[]), two_groups(&[])] {
        cluster.stop(1);
        cluster.stop(2);
        copy_in_place(&cluster.dir(2), &cluster.dir(NODES));
        cluster.nodes.push(None);
        cluster.start(NODES, &[]);
        let mut copy = cluster.nodes[NODES].take().unwrap();
        cluster.start(2, &[]);
        let (status, log) = (copy.wait(), copy.log_text());
        assert!(!status.success() && log.contains("one directory is a copy of the other"), "{status}: {log}");
        cluster.start(1, &[]);
        until("all voters count", || can_lose_a_voter(&cluster));
    }
}

#[test]
fn a_replaced_original_exits_when_the_moved_node_returns() {
    let mut cluster = Cluster::new(&[]);
    cluster.stop(2);
    copy_in_place(&cluster.dir(2), &cluster.dir(NODES));
    cluster.nodes.push(None);
    cluster.start(NODES, &[]);
    until("the copy is rebuilt", || cluster.nodes[NODES].as_ref().unwrap().log_text().contains("joined the cluster"));
    until("the copy votes", || can_lose_a_voter(&cluster));
    // Node 0 then has the entry that removes the original.
    cluster.stop(1);
    crate::cluster_operations::await_write(&cluster, 0);
    // Without a leader, nothing rebuilds the original.
    cluster.stop(NODES);
    cluster.stop(0);
    [0, 2].into_iter().for_each(|node| cluster.start(node, &[]));
    let mut original = cluster.nodes[2].take().unwrap();
    let address = format!("127.0.0.1:{}", cluster.port(2));
    until("node 0 has met it", || status(&cluster).contains(&address));
    cluster.start(NODES, &[]);
    let (status, log) = (original.wait(), original.log_text());
    assert!(!status.success() && log.contains("one directory is a copy of the other"), "{status}: {log}");
    crate::cluster_operations::await_write(&cluster, 0);
}

#[test]
fn a_copy_of_a_running_node_gets_no_snapshot() {
    let mut cluster = Cluster::new(&[]);
    // A copy whose rebuild has begun has only this file.
    std::fs::create_dir_all(cluster.dir(NODES)).unwrap();
    std::fs::copy(cluster.dir(2).join("node"), cluster.dir(NODES).join("node")).unwrap();
    cluster.nodes.push(None);
    let (status, log) = cluster.launch(NODES, &[]).map_or_else(|it| it, |mut it| (it.wait(), it.log_text()));
    assert!(!status.success() && log.contains("join: another process is running as this node"), "{status}: {log}");
    until("all voters count", || can_lose_a_voter(&cluster));
}

#[test]
fn a_node_corrects_an_entry_that_its_log_brings_after_its_start() {
    let mut cluster = Cluster::new(&["--failover", "1500"]);
    // It announces a cluster address at which nothing listens, and so never stores that entry.
    cluster.stop(2);
    cluster.start(2, &["--announce", "127.0.0.2"]);
    until("the entry has changed", || cluster.run(&["cluster"]).is_ok_and(|it| it.contains("127.0.0.2:")));
    cluster.nodes[2].take().unwrap().kill();
    cluster.start(2, &[]);
    until("the entry is right again", || cluster.run(&["cluster"]).is_ok_and(|it| !it.contains("127.0.0.2:")));
}

#[test]
fn a_node_warns_of_another_clusters_invitation() {
    let (mut cluster, other) = (Cluster::new(&[]), first_node(&[], &[], |_| ()));
    for (invitation, warns) in [(cluster.invitation("invite"), false), (other.invitation("invite"), true)] {
        cluster.stop(2);
        cluster.start(2, &["--join", &invitation]);
        assert_eq!(cluster.nodes[2].as_ref().unwrap().log_text().contains("ignoring the invitation"), warns);
    }
}

fn can_lose_a_voter(cluster: &Cluster) -> bool {
    cluster.status().is_some_and(|status| text(field(&status, "advice")).starts_with("1 of 3 voters can fail"))
}

#[test]
fn the_leader_can_fail_as_soon_as_the_status_counts_a_restored_node() {
    let mut cluster = Cluster::new(&["--failover", "1500"]);
    let leader = cluster.leader();
    let [restored, other] = [1, 2].map(|offset| (leader + offset) % NODES);
    until("all voters count", || can_lose_a_voter(&cluster));
    cluster.nodes[restored].take().unwrap().kill();
    restore_from(&copy_of(&cluster.dir(restored)), &cluster.dir(restored));
    cluster.start(restored, &[]);
    // The status is then requested through another node.
    let node = cluster.nodes[restored].take();
    until("all voters count again", || can_lose_a_voter(&cluster));
    cluster.nodes[leader].take().unwrap().kill();
    until("a write succeeds", || !Client::connect(cluster.port(other)).cmd("SET k 1").is_error());
    drop(node);
}

#[test]
fn a_copy_from_before_the_last_rebuild_is_rebuilt_too() {
    let mut cluster = Cluster::new(&["--failover", "1500"]);
    cluster.stop(2);
    let copy = copy_of(&cluster.dir(2));
    for rebuilds in 1..3 {
        cluster.nodes[2] = None;
        restore_from(&copy, &cluster.dir(2));
        cluster.start(2, &[]);
        let log = || cluster.nodes[2].as_ref().unwrap().log_text();
        until("the node is rebuilt", || log().matches("rebuilding it from a snapshot").count() == rebuilds);
        until("it votes", || can_lose_a_voter(&cluster));
    }
}

#[test]
fn nodes_that_take_each_others_addresses_find_each_other() {
    let mut cluster = Cluster::new(&["--failover", "1500"]);
    cluster.nodes.iter_mut().for_each(|node| *node = None);
    cluster.ports[..NODES].rotate_left(1);
    (0..NODES).for_each(|node| cluster.start(node, &[]));
    until("all voters count", || can_lose_a_voter(&cluster));
}

#[test]
fn two_nodes_find_each_other_without_the_third_if_one_takes_the_others_address() {
    // The other takes the first one's address, or an unused one.
    for next in [1, NODES] {
        let mut cluster = Cluster::new(&["--failover", "1500"]);
        cluster.nodes.iter_mut().for_each(|node| *node = None);
        (cluster.ports[1], cluster.ports[2]) = (cluster.ports[2], cluster.ports[next]);
        (1..NODES).for_each(|node| cluster.start(node, &[]));
        crate::cluster_operations::await_write(&cluster, 1);
    }
}

#[test]
fn a_node_that_has_joined_under_a_wrong_address_can_correct_it() {
    let mut cluster = first_node(&[], &[], |_| ());
    let _wrong = TcpListener::bind(("127.0.0.2", cluster.ports[1].1)).unwrap();
    join(&mut cluster, 1, &["--announce", "127.0.0.2"]);
    until("the node is listed", || cluster.roles().len() == 2);
    cluster.nodes[1] = None;
    cluster.start(1, &[]);
    until("it has the log", || cluster.lag(1) == Some(0) && !status(&cluster).contains("127.0.0.2"));
}

#[test]
fn a_node_that_is_being_rebuilt_finds_moved_nodes_by_join() {
    let mut cluster = first_node(&[], &[], |_| ());
    join(&mut cluster, 1, &[]);
    cluster.nodes.iter_mut().for_each(|node| *node = None);
    let node_file = cluster.dir(1).join("node");
    let identity = std::fs::read_to_string(&node_file).unwrap();
    std::fs::write(node_file, identity.replace(r#""is_left_behind":false"#, r#""is_left_behind":true"#)).unwrap();
    cluster.ports.swap(0, NODES);
    cluster.start(0, &[]);
    until("the new address is listed", || status(&cluster).contains(&format!(":{} ", cluster.port(0))));
    join(&mut cluster, 1, &[]);
    assert_eq!(cluster.nodes[1].as_ref().unwrap().log_text().matches("joined the cluster").count(), 2);
}

#[test]
fn a_node_stops_in_the_middle_of_a_stalled_snapshot() {
    let cluster = first_node(&[], &[], |_| ());
    (0..10).for_each(|number| drop(set_random(&mut Client::connect(cluster.port(0)), number)));
    // A snapshot consists of tables.
    Client::connect(cluster.port(0)).ok("SAVE");
    until("the cluster accepts joins", || cluster.logs().contains("now apply to all nodes"));
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let invitation = cluster.invitation("invite");
    let (leader, rest) = invitation.split_once('/').unwrap();
    let (port, cluster_port) = cluster.ports[1];
    let mut node = Command::new(env!("CARGO_BIN_EXE_corering"));
    node.args(["serve", "--port", &port.to_string(), "--cluster-port", &cluster_port.to_string(), "--dir"]);
    node.arg(cluster.dir(1)).args(["--join", &format!("{}/{rest}", proxy.local_addr().unwrap())]);
    let mut node = KillOnDrop(node.stderr(Stdio::null()).spawn().unwrap());
    let (near, far) = (proxy.accept().unwrap().0, TcpStream::connect(leader).unwrap());
    let mut upstream = (near.try_clone().unwrap(), far.try_clone().unwrap());
    std::thread::spawn(move || std::io::copy(&mut upstream.0, &mut upstream.1));
    assert_eq!(std::io::copy(&mut (&far).take(300_000), &mut &near).unwrap(), 300_000);
    assert!(Command::new("kill").arg(node.0.id().to_string()).status().unwrap().success());
    until("the node has stopped", || node.0.try_wait().unwrap().is_some_and(|status| status.success()));
}

#[test]
fn slips_in_the_settings_of_a_voter_are_named() {
    let mut cluster = Cluster::new(&[]);
    cluster.stop(2);
    for address in ["127.0.0.1:7000", "[::1]:7000"] {
        let (status, log) = cluster.try_start(2, &["--announce", address]).unwrap_err();
        assert!(status.code() == Some(1) && log.contains("give only the host"), "{log}");
    }
    cluster.start(2, &["--role", "learner"]);
    crate::group_operations::await_status(&cluster, "node 2 has `role learner`, but votes");
}

#[test]
fn a_new_leader_does_not_reuse_the_number_of_a_removed_node() {
    let mut cluster = first_node(&[], &[], |_| ());
    join(&mut cluster, 1, &[]);
    until("it is removed", || cluster.run(&["cluster", "remove", "1"]).is_ok());
    cluster.nodes[1] = None;
    cluster.stop(0);
    cluster.start(0, &[]);
    until("it leads", || cluster.run(&["cluster", "invite"]).is_ok());
    join(&mut cluster, 2, &[]);
    until("the new node is listed", || cluster.roles().len() == 2);
    assert!(cluster.run(&["cluster", "remove", "1"]).is_err() && cluster.roles().len() == 2);
}
