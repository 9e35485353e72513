//! A recovery that follows another: the recovered node is lost, damaged, or restored from a copy.

use corering_engine::raft::store::RaftStore;
use corering_engine::replication::{INDEX_GAP, TERM_GAP, last_entry};
use corering_engine::runtime::Host as _;
use corering_engine::runtime::host::Machine;

use crate::cluster_groups::expect;
use crate::cluster_membership::{copy_of, restore_from};
use crate::common::cluster::Cluster;
use crate::common::{Client, corering, until};
use crate::group_discard::{alone, discard, log_of_failure, recover_node_0, reply, run};
use crate::group_failures::two_groups;
use crate::group_operations::{await_status, set_random, tool};

fn last_index(cluster: &Cluster, node: usize, dir: &str) -> Option<u64> {
    let host = Machine::new(&cluster.dir(node).join(dir), false).ok()?;
    Some(last_entry(&host.fs()).ok()??.log_id.index.0)
}

/// Node 1 follows the recovery on node 0, and has a write that is newer than its snapshot.
fn follow_and_write(cluster: &mut Cluster) {
    cluster.start(1, &[]);
    for dir in ["", "groups/00000", "groups/08192"] {
        until("node 1 is rebuilt", || last_index(cluster, 1, dir) > Some(INDEX_GAP));
    }
    run(cluster, 0, "SET a recovered");
    for dir in ["", "groups/00000", "groups/08192"] {
        until("node 1 has the write", || last_index(cluster, 1, dir) == last_index(cluster, 0, dir));
    }
}

#[test]
fn a_survivor_keeps_its_replicas_until_the_snapshots_have_arrived() {
    let mut cluster = two_groups(&["--move-rate", "100kb"]);
    let mut client = Client::connect(cluster.port(0));
    (0..200).for_each(|number| drop(set_random(&mut client, number)));
    let keys = reply(&cluster, 0, "DBSIZE");
    for dir in ["groups/00000", "groups/08192"] {
        until("all have the keys", || (1..3).all(|it| last_index(&cluster, it, dir) == last_index(&cluster, 0, dir)));
    }
    recover_node_0(&mut cluster);
    cluster.start(1, &[]);
    until("a transfer runs", || {
        ["00000.new", "08192.new"].iter().any(|it| cluster.dir(1).join("groups").join(it).exists())
    });
    (0..2).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    tool(0, &["check"], &[&cluster.dir(1)]);
    alone(&cluster, 1, "all");
    assert_eq!(std::fs::read_dir(cluster.dir(1).join("groups")).unwrap().count(), 2);
    cluster.start(1, &[]);
    until("it has all keys", || reply(&cluster, 1, "DBSIZE") == keys);
}

#[test]
fn the_old_replicas_of_survivors_that_have_accepted_a_recovery_are_no_quorum() {
    let mut cluster = two_groups(&["--move-rate", "100kb"]);
    let mut client = Client::connect(cluster.port(0));
    (0..200).for_each(|number| drop(set_random(&mut client, number)));
    recover_node_0(&mut cluster);
    run(&cluster, 0, "MSET a new b new");
    // Together they would be the earlier quorum.
    for node in 1..3 {
        cluster.start(node, &[]);
        until("it has a new root replica", || last_index(&cluster, node, "") > Some(INDEX_GAP));
        for dir in ["groups/00000", "groups/08192"] {
            let fs = Machine::new(&cluster.dir(node).join(dir), false).unwrap().fs();
            until("it accepts", || RaftStore::peek_record(&fs).is_ok_and(|it| it.hard_state.term.0 > TERM_GAP));
        }
    }
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    (1..3).for_each(|node| cluster.start(node, &[]));
    until("the status names the cause", || {
        let status = corering(&["cluster", "--port", &cluster.port(1).to_string()]).stdout;
        String::from_utf8_lossy(&status).contains("so its old replicas do not vote")
    });
    assert_eq!(reply(&cluster, 1, "GET a"), None);
    cluster.start(0, &[]);
    until("it serves", || reply(&cluster, 1, "MGET a b").as_deref() == Some("new new"));
}

#[test]
fn a_start_and_the_tools_complete_the_replacement_of_a_replica() {
    for is_started in [true, false] {
        let mut cluster = two_groups(&[]);
        run(&cluster, 0, "MSET a 1 b 1");
        await_status(&cluster, "1 of 3 voters can fail");
        recover_node_0(&mut cluster);
        cluster.stop(0);
        // As after a crash, when only the log has moved.
        for (replica, ready) in [("", "groups/root.ready"), ("groups/08192", "groups/08192.ready")] {
            let (replica, ready) = (cluster.dir(0).join(replica), cluster.dir(0).join(ready));
            std::fs::create_dir(&ready).unwrap();
            for name in ["member", "superblock", "shard-0000"] {
                std::fs::rename(replica.join(name), ready.join(name)).unwrap();
            }
        }
        for command in ["stat", "check"] {
            assert!(tool(1, &[command], &[&cluster.dir(0)]).contains("while it replaced a replica"));
        }
        if !is_started {
            alone(&cluster, 0, "all");
        }
        cluster.start(0, &[]);
        until("it serves", || reply(&cluster, 0, "MGET a b").as_deref() == Some("1 1"));
        until("it leads the root group", || cluster.run(&["cluster", "invite"]).is_ok());
    }
}

#[test]
fn a_recovery_from_a_copy_of_the_same_node_does_not_overwrite_the_followers_of_the_first() {
    let mut cluster = two_groups(&[]);
    (0..3).for_each(|node| cluster.stop(node));
    copy_of(&cluster.dir(0));
    alone(&cluster, 0, "all");
    cluster.start(0, &[]);
    follow_and_write(&mut cluster);
    [1, 0].into_iter().for_each(|node| cluster.stop(node));
    restore_from(&cluster.dir(0).with_extension("copy"), &cluster.dir(0));
    tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(0)]);
    (0..2).for_each(|node| cluster.start(node, &[]));
    await_status(&cluster, "was recovered twice on node 0");

    (0..2).for_each(|node| cluster.stop(node));
    tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(1)]);
    cluster.start(1, &[]);
    run(&cluster, 1, "MGET a b");
    discard(&cluster, 0, "root,0,8192", 0);
    cluster.start(0, &[]);
    until("it has the write", || reply(&cluster, 0, "GET a").as_deref() == Some("recovered"));
}

#[test]
fn a_recovery_without_its_log_overwrites_a_follower_only_on_request() {
    let mut cluster = two_groups(&[]);
    recover_node_0(&mut cluster);
    follow_and_write(&mut cluster);
    cluster.nodes[0].take().unwrap().kill();
    let (dir, log) = (cluster.dir(0), cluster.dir(0).join("groups/08192/entries"));
    log.read_dir().unwrap().for_each(|entry| std::fs::remove_file(entry.unwrap().path()).unwrap());
    let recover = ["cluster", "alone", "--group", "8192", "--skip-damaged-blocks"];
    until("the running follower is named", || tool(5, &recover, &[&dir]).contains("node 1 has newer entries"));
    cluster.stop(1);
    tool(0, &recover, &[&dir]);
    (0..2).for_each(|node| cluster.start(node, &[]));
    await_status(&cluster, "node 1 has newer entries");

    cluster.stop(0);
    tool(0, &["cluster", "alone", "--group", "8192", "--discard-newer"], &[&dir]);
    cluster.start(0, &[]);
    until("node 1 is rebuilt", || last_index(&cluster, 1, "groups/08192") > Some(3 * INDEX_GAP));
    run(&cluster, 1, "SET a again");
}

#[test]
fn a_refused_recovery_overwrites_the_other_side_as_its_message_says() {
    let mut cluster = two_groups(&[]);
    recover_node_0(&mut cluster);
    follow_and_write(&mut cluster);
    (0..2).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(1)]);
    cluster.start(1, &[]);
    run(&cluster, 1, "SET a second");
    cluster.stop(1);
    cluster.start(0, &[]);
    run(&cluster, 0, "MGET a b");
    let log = log_of_failure(&mut cluster, 1);
    let groups = log.split("--group ").nth(1).and_then(|rest| rest.split('`').next()).expect(&log);

    cluster.stop(0);
    alone(&cluster, 1, groups);
    cluster.start(1, &[]);
    run(&cluster, 1, "MGET a b");
    run(&cluster, 1, "ACL SETUSER second");
    tool(0, &["cluster", "discard", "--group", groups, "--discard-newer"], &[&cluster.dir(0)]);
    cluster.start(0, &[]);
    until("node 0 follows", || last_index(&cluster, 0, "groups/08192") > Some(3 * INDEX_GAP));
    expect(&mut Client::connect(cluster.port(0)), "GET a => second");
}
