//! `corering cluster discard`: a node gives up some of its replicas, and keeps the others.

use corering_engine::replication::{INDEX_GAP, last_entry};
use corering_engine::runtime::Host as _;
use corering_engine::runtime::host::Machine;
use corering_resp::Value;

use crate::cluster_groups::{admin, expect, text};
use crate::cluster_membership::{copy_of, restore_from};
use crate::common::cluster::{Cluster, field};
use crate::common::{Client, corering, until};
use crate::group_failures::two_groups;
use crate::group_operations::{await_status, join, tool};

pub fn alone(cluster: &Cluster, node: usize, groups: &str) {
    tool(0, &["cluster", "alone", "--group", groups, "--discard-newer"], &[&cluster.dir(node)]);
}

pub fn discard(cluster: &Cluster, node: usize, groups: &str, status: i32) -> String {
    tool(status, &["cluster", "discard", "--group", groups], &[&cluster.dir(node)])
}

/// Node 0 runs a recovery of all groups, and the others are stopped.
pub fn recover_node_0(cluster: &mut Cluster) {
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    alone(cluster, 0, "all");
    cluster.start(0, &[]);
}

fn remove_the_others(cluster: &Cluster) {
    for node in ["1", "2"] {
        until("it is removed", || cluster.run(&["cluster", "remove", node]).is_ok());
    }
}

/// The log of a node that exits with status 1, at its start or later.
pub fn log_of_failure(cluster: &mut Cluster, node: usize) -> String {
    let (status, log) = cluster.launch(node, &[]).map_or_else(|it| it, |mut node| (node.wait(), node.log_text()));
    assert_eq!(status.code(), Some(1), "{log}");
    log
}

fn items<'a>(value: &'a Value, name: &str) -> &'a [Value] {
    field(value, name).as_array().unwrap_or_default()
}

pub fn reply(cluster: &Cluster, node: usize, command: &str) -> Option<String> {
    let words = Vec::from_iter(command.split(' '));
    let reply = Client::try_connect(cluster.port(node)).and_then(|mut client| client.try_call(&words));
    reply.ok().filter(|reply| !reply.is_error()).map(|reply| text(&reply))
}

pub fn run(cluster: &Cluster, node: usize, command: &str) {
    until(command, || reply(cluster, node, command).is_some());
}

#[test]
fn a_node_gives_up_its_recovery_of_root_and_keeps_the_last_replicas_of_the_data() {
    let mut cluster = two_groups(&[]);
    recover_node_0(&mut cluster);
    // Its catalog gets the higher version, and neither that nor the removal may spread later.
    for command in ["MSET a last b last", "ACL SETUSER lost", "ACL SETUSER lost on", "ACL SETUSER lost +get"] {
        run(&cluster, 0, command);
    }
    until("node 2 is removed", || cluster.run(&["cluster", "remove", "2"]).is_ok());
    cluster.stop(0);
    assert!(discard(&cluster, 0, "root", 5).contains("no running node knows another leader"));

    alone(&cluster, 1, "root");
    cluster.start(1, &[]);
    // Otherwise they count as started together, and node 0 would stay.
    std::thread::sleep(std::time::Duration::from_secs(1));
    let log = log_of_failure(&mut cluster, 0);
    let advice = format!("cluster discard {} --group root", cluster.dir(0).display());
    assert!(log.contains(&advice), "{log}");
    assert!(discard(&cluster, 0, "root,8192", 5).contains("group 8192"));
    assert!(discard(&cluster, 0, "7", 1).contains("only of: 0, 8192, root"));
    discard(&cluster, 0, "root", 0);

    [0, 2].into_iter().for_each(|node| cluster.start(node, &[]));
    await_status(&cluster, "1 of 3 voters can fail");
    run(&cluster, 1, "ACL SETUSER kept");
    for node in 0..3 {
        until("it has the users", || reply(&cluster, node, "ACL USERS").as_deref() == Some("default kept"));
        expect(&mut Client::connect(cluster.port(node)), "MGET a b => last last");
    }
}

#[test]
fn newer_entries_of_root_and_of_data_groups_are_kept() {
    let mut cluster = two_groups(&[]);
    cluster.stop(2);
    run(&cluster, 0, "MSET a new b new");
    run(&cluster, 0, "ACL SETUSER newer");
    (0..2).for_each(|node| cluster.stop(node));
    tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(2)]);
    [2, 0].into_iter().for_each(|node| cluster.start(node, &[]));
    run(&cluster, 2, "MSET a outdated b outdated");
    until("node 0 objects", || cluster.logs().contains("node 0 has newer entries"));

    [2, 0].into_iter().for_each(|node| cluster.stop(node));
    // By mistake the outdated node starts first, and the newer one is to be discarded, before and after its recovery.
    cluster.start(2, &[]);
    run(&cluster, 2, "MGET a b");
    assert!(discard(&cluster, 0, "8192", 5).contains("it has newer entries"));
    cluster.stop(2);
    // Node 1 may have a later term's first entry.
    alone(&cluster, 0, "root,0,8192");
    cluster.start(2, &[]);
    run(&cluster, 2, "MGET a b");
    assert!(discard(&cluster, 0, "8192", 5).contains("it has newer entries"));
    cluster.start(0, &[]);
    let mut outdated = cluster.nodes[2].take().unwrap();
    let (status, log) = (outdated.wait(), outdated.log_text());
    assert!(status.code() == Some(1) && log.contains("and had newer entries"), "{status}: {log}");
    run(&cluster, 0, "MGET a b");
    discard(&cluster, 2, "root,00000,08192", 0);
    assert!(discard(&cluster, 2, "0,8192", 0).contains("has no replica of those groups"));
    (1..3).for_each(|node| cluster.start(node, &[]));
    await_status(&cluster, "1 of 3 voters can fail");
    expect(&mut Client::connect(cluster.port(2)), "MGET a b => new new\nACL USERS => default newer");
}

#[test]
fn every_status_names_all_groups_in_which_a_node_has_newer_entries() {
    let mut cluster = two_groups(&[]);
    // Each of the nodes 1 and 2 misses a write to one group.
    for (node, command) in [(1, "SET b new"), (2, "SET a new")] {
        cluster.stop(node);
        copy_of(&cluster.dir(node));
        run(&cluster, 0, command);
        cluster.start(node, &[]);
        await_status(&cluster, "1 of 3 voters can fail");
    }
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    for (node, group) in [(1, "0"), (2, "8192")] {
        restore_from(&cluster.dir(node).with_extension("copy"), &cluster.dir(node));
        tool(0, &["cluster", "alone", "--group", group], &[&cluster.dir(node)]);
    }
    (0..3).for_each(|node| cluster.start(node, &[]));
    for node in 0..3 {
        until("it names both groups", || {
            let status = corering(&["cluster", "--port", &cluster.port(node).to_string()]).stdout;
            String::from_utf8_lossy(&status)
                .contains("node 0 has newer entries than the recovered replica, in the groups 0,8192.")
        });
    }
}

#[test]
fn a_follower_of_one_recovery_does_not_mix_with_another() {
    for group in ["8192", "root"] {
        let mut cluster = two_groups(&[]);
        (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
        alone(&cluster, 2, group);
        (1..3).for_each(|node| cluster.start(node, &[]));
        let (change, query) = if group == "root" { ("ACL SETUSER lost", "ACL USERS") } else { ("SET a lost", "GET a") };
        run(&cluster, 2, change);
        until("node 1 follows", || {
            let replica = cluster.dir(1).join(if group == "root" { "" } else { "groups/08192" });
            let last = Machine::new(&replica, false).ok().and_then(|host| last_entry(&host.fs()).ok()?);
            let identity = std::fs::read_to_string(cluster.dir(1).join("node")).unwrap();
            last.is_some_and(|last| last.log_id.index.0 > INDEX_GAP)
                && identity.contains(r#""origins":[["#)
                && identity.contains(r#""is_left_behind":false"#)
                && reply(&cluster, 1, query).is_some_and(|it| it.contains("lost"))
        });
        (1..3).for_each(|node| cluster.stop(node));

        alone(&cluster, 0, group);
        (0..2).for_each(|node| cluster.start(node, &[]));
        let conflict = format!("group {group} was recovered on both");
        until("they put each other off", || cluster.logs().contains(&conflict));
        await_status(&cluster, &conflict);
        cluster.stop(1);
        for node in 1..3 {
            discard(&cluster, node, group, 0);
        }
        (1..3).for_each(|node| cluster.start(node, &[]));
        await_status(&cluster, "1 of 3 voters can fail");
        for node in 0..3 {
            until("the change is gone", || reply(&cluster, node, query).is_some_and(|it| !it.contains("lost")));
        }
    }
}

#[test]
fn the_users_of_another_recovery_neither_spread_nor_outlast_the_leaders() {
    for (kept, given_up) in [(0, 2), (2, 0)] {
        let mut cluster = two_groups(&[]);
        (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
        alone(&cluster, given_up, "all");
        cluster.start(given_up, &[]);
        for command in ["ACL SETUSER lost", "ACL SETUSER lost on"] {
            run(&cluster, given_up, command);
        }
        cluster.stop(given_up);
        // As if the others had saved that catalog, and had stopped before their replicas followed.
        let file = |node| cluster.dir(node).join("node");
        let read = |node| serde_json::from_slice::<serde_json::Value>(&std::fs::read(file(node)).unwrap()).unwrap();
        for node in [kept, 1] {
            let mut identity = read(node);
            identity["catalog"] = read(given_up)["catalog"].take();
            std::fs::write(file(node), identity.to_string()).unwrap();
        }
        alone(&cluster, kept, "all");
        cluster.start(kept, &[]);
        until("the leader's users apply", || reply(&cluster, kept, "ACL USERS").as_deref() == Some("default"));
        cluster.start(1, &[]);
        run(&cluster, kept, "ACL SETUSER kept");
        for node in [1, kept] {
            until("it has them", || reply(&cluster, node, "ACL USERS").as_deref() == Some("default kept"));
        }
    }
}

#[test]
fn a_recovery_is_given_up_for_nodes_that_it_has_removed() {
    let mut cluster = two_groups(&[]);
    recover_node_0(&mut cluster);
    remove_the_others(&cluster);
    cluster.stop(0);
    (1..3).for_each(|node| cluster.start(node, &[]));
    for command in ["MSET a 1 b 1", "ACL SETUSER kept"] {
        run(&cluster, 1, command);
    }
    discard(&cluster, 0, "root,0,8192", 0);
    cluster.start(0, &[]);
    await_status(&cluster, "1 of 3 voters can fail");
    expect(&mut Client::connect(cluster.port(0)), "MGET a b => 1 1\nACL USERS => default kept");
}

#[test]
fn a_group_that_has_split_from_a_recovered_one_is_given_up_with_it() {
    let mut cluster = two_groups(&[]);
    // Slot 15495 is in the upper half of group 8192.
    run(&cluster, 0, "SET a old");
    recover_node_0(&mut cluster);
    remove_the_others(&cluster);
    admin(&cluster, &["split", "8192"]);
    cluster.stop(0);
    (1..3).for_each(|node| cluster.start(node, &[]));
    for command in ["MSET a new b new", "ACL SETUSER kept"] {
        run(&cluster, 1, command);
    }
    let said = discard(&cluster, 0, "root,0,8192", 0);
    assert!(said.contains("groups 12288, 0, 8192, root"), "{said}");
    cluster.start(0, &[]);
    await_status(&cluster, "1 of 3 voters can fail");
    expect(&mut Client::connect(cluster.port(0)), "GET a => new");
}

#[test]
fn a_group_that_is_left_of_a_recovery_stops_its_node_and_takes_no_slots() {
    let mut cluster = two_groups(&[]);
    recover_node_0(&mut cluster);
    remove_the_others(&cluster);
    admin(&cluster, &["split", "8192"]);
    run(&cluster, 0, "SET a given-up");
    cluster.stop(0);
    let child = cluster.dir(0).join("groups/12288");
    let kept = cluster.dir(0).with_extension("child");
    std::fs::rename(&child, &kept).unwrap();
    (1..3).for_each(|node| cluster.start(node, &[]));
    for command in ["MSET a new b new", "ACL SETUSER kept"] {
        run(&cluster, 1, command);
    }
    discard(&cluster, 0, "root,0,8192", 0);
    // As on a node that has only this half.
    std::fs::rename(&kept, &child).unwrap();
    cluster.start(0, &[]);
    until("it stops", || {
        let value = reply(&cluster, 1, "GET a");
        assert!(value.as_deref().is_none_or(|value| value == "new"), "{value:?}");
        cluster.logs().contains("has split from a recovery of group 8192")
    });
    assert_eq!(cluster.nodes[0].take().unwrap().wait().code(), Some(1));
    assert!(discard(&cluster, 0, "8192", 0).contains("12288"));
    cluster.start(0, &[]);
    await_status(&cluster, "1 of 3 voters can fail");
    (0..3).for_each(|node| expect(&mut Client::connect(cluster.port(node)), "GET a => new"));
}

#[test]
fn a_group_whose_split_a_recovery_has_missed_is_discarded_only_on_request() {
    let mut cluster = two_groups(&[]);
    cluster.stop(2);
    copy_of(&cluster.dir(2));
    cluster.start(2, &[]);
    admin(&cluster, &["split", "8192"]);
    run(&cluster, 0, "SET a new");
    await_status(&cluster, "1 of 3 voters can fail");
    (0..3).for_each(|node| cluster.stop(node));
    restore_from(&cluster.dir(2).with_extension("copy"), &cluster.dir(2));
    tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(2)]);
    cluster.start(2, &[]);
    run(&cluster, 2, "MGET a b");

    assert!(discard(&cluster, 0, "8192", 5).contains("it has newer entries"));
    std::fs::remove_dir_all(cluster.dir(0).join("groups/08192")).unwrap();
    assert!(discard(&cluster, 0, "8192", 5).contains("lacks this split"));
    assert!(tool(5, &["cluster", "alone", "--group", "12288"], &[&cluster.dir(0)]).contains("lacks this split"));
    assert!(cluster.dir(0).join("groups/12288/member").exists());

    // The other half is recovered too, while nobody can be asked.
    cluster.stop(2);
    alone(&cluster, 0, "12288");
    cluster.start(0, &[]);
    let log = log_of_failure(&mut cluster, 2);
    assert!(log.contains("group 8192 has missed the split of group 12288"), "{log}");
    assert!(log_of_failure(&mut cluster, 2).contains("has refused this node's recovery"));
    let refusal = tool(5, &["cluster", "alone", "--group", "8192", "--discard-newer"], &[&cluster.dir(2)]);
    assert!(refusal.contains("has missed the split of group 12288"), "{refusal}");
    cluster.stop(0);
    cluster.start(2, &[]);
    run(&cluster, 2, "SET a kept");
    assert!(
        tool(0, &["cluster", "discard", "--group", "root,0,8192", "--discard-newer"], &[&cluster.dir(0)])
            .contains("12288")
    );
    cluster.start(0, &[]);
    until("it follows", || reply(&cluster, 0, "GET a").inspect(|it| assert_eq!(it, "kept")).is_some());
}

/// Node 0 has recovered all groups, and two nodes have joined it. The second is the first of the returned set.
fn recovery_with_two_learners() -> (Cluster, Cluster) {
    let mut cluster = two_groups(&["--rebuild-after", "2"]);
    run(&cluster, 0, "MSET a old b old");
    recover_node_0(&mut cluster);
    run(&cluster, 0, "MSET a recovered b recovered");
    join(&mut cluster, 3, &[]);
    let mut fifth = Cluster::unstarted(cluster.flags);
    fifth.start(0, &["--join", &cluster.invitation("invite")]);
    for dir in [cluster.dir(3), fifth.dir(0)] {
        until("it has both groups", || {
            ["00000", "08192"].iter().all(|it| dir.join("groups").join(it).join("member").exists())
        });
    }
    await_status(&cluster, "the recovered groups 0,8192,root keep one voter");
    (cluster, fifth)
}

#[test]
fn a_recovery_keeps_one_voter_until_the_lost_nodes_are_removed_and_is_then_final() {
    let (mut cluster, mut fifth) = recovery_with_two_learners();
    let refusal = cluster.run(&["cluster", "split", "0"]).unwrap_err();
    assert!(refusal.contains("start node 1, node 2, or run `corering cluster remove`"), "{refusal}");
    until("node 1 is removed", || cluster.run(&["cluster", "remove", "1"]).is_ok());
    await_status(&cluster, "start node 2, or");
    // Learners are promoted within a second.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let status = cluster.status().unwrap();
    assert_eq!(Vec::from_iter(items(&status, "groups").iter().map(|it| items(it, "voters").len())), [1, 1]);
    assert_eq!(cluster.roles().iter().filter(|role| *role != "follows").count(), 1, "{:?}", cluster.roles());
    until("node 2 is removed", || cluster.run(&["cluster", "remove", "2"]).is_ok());
    await_status(&cluster, "1 of 3 voters can fail");

    // A removed node stops, but is not marked.
    assert!(log_of_failure(&mut cluster, 1).contains("no longer lists it"));
    fifth.nodes[0].take().unwrap().kill();
    [0, 3].into_iter().for_each(|node| cluster.nodes[node].take().unwrap().kill());
    (1..3).for_each(|node| cluster.start(node, &[]));
    for command in ["MSET a 1 b 1", "ACL SETUSER removed"] {
        run(&cluster, 1, command);
    }
    for group in ["0", "root"] {
        assert!(discard(&cluster, 0, group, 5).contains("its recovery is final"), "{group}");
    }
}

#[test]
fn the_learners_of_a_recovery_that_was_given_up_do_not_replace_the_earlier_quorum() {
    let (mut cluster, mut fifth) = recovery_with_two_learners();
    fifth.nodes[0].take().unwrap().kill();
    [0, 3].into_iter().for_each(|node| cluster.nodes[node].take().unwrap().kill());
    (1..3).for_each(|node| cluster.start(node, &[]));
    for command in ["MSET a kept b kept", "ACL SETUSER kept"] {
        run(&cluster, 1, command);
    }
    discard(&cluster, 0, "root,0,8192", 0);
    cluster.start(0, &[]);
    await_status(&cluster, "1 of 3 voters can fail");
    // Both have missed the command.
    let _running = fifth.launch(0, &[]);
    let log = log_of_failure(&mut cluster, 3);
    assert!(log.contains("has not lost its quorum"), "{log}");
    (0..3).for_each(|node| expect(&mut Client::connect(cluster.port(node)), "MGET a b => kept kept"));
}

#[test]
fn a_node_that_joined_after_the_recovered_replica_has_a_say() {
    let mut cluster = two_groups(&[]);
    cluster.nodes[0].take().unwrap().kill();
    let invitation = cluster.invitation("invite");
    cluster.start(3, &["--join", &invitation]);
    until("node 3 follows", || cluster.lag(3) == Some(0));
    (1..4).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(0)]);
    [0, 3].into_iter().for_each(|node| cluster.start(node, &[]));
    await_status(&cluster, "does not accept it: it replied: node 3 has newer entries");

    // The steps of "Keeping newer entries", but with the outdated node started too soon.
    [3, 0].into_iter().for_each(|node| cluster.stop(node));
    tool(0, &["cluster", "alone", "--group", "root"], &[&cluster.dir(3)]);
    cluster.start(3, &[]);
    let log = log_of_failure(&mut cluster, 0);
    assert!(log.contains("node 3 is its only voter too, and had newer entries"), "{log}");
    discard(&cluster, 0, "root", 0);
    cluster.start(0, &[]);
    run(&cluster, 3, "MSET a 1 b 1");
}

#[test]
fn a_node_that_has_joined_a_recovery_is_not_removed_when_the_old_quorum_returns() {
    let mut cluster = two_groups(&[]);
    recover_node_0(&mut cluster);
    run(&cluster, 0, "MSET a 1 b 1");
    join(&mut cluster, 3, &[]);
    until("node 3 follows", || cluster.lag(3) == Some(0));
    [3, 0].into_iter().for_each(|node| cluster.nodes[node].take().unwrap().kill());
    (1..3).for_each(|node| cluster.start(node, &[]));
    run(&cluster, 1, "ACL SETUSER old");

    let log = log_of_failure(&mut cluster, 3);
    assert!(log.contains("has not lost its quorum"), "{log}");
    (1..3).for_each(|node| cluster.stop(node));
    [0, 3].into_iter().for_each(|node| cluster.start(node, &[]));
    until("it serves again", || reply(&cluster, 3, "MGET a b").as_deref() == Some("1 1"));
}

#[test]
fn a_root_replica_is_rebuilt_although_no_node_has_the_first_group() {
    let mut cluster = two_groups(&[]);
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    (0..2).for_each(|node| std::fs::remove_dir_all(cluster.dir(node).join("groups/00000")).unwrap());
    alone(&cluster, 0, "root");
    cluster.start(0, &[]);
    until("it leads", || cluster.run(&["cluster", "invite"]).is_ok());
    discard(&cluster, 1, "root", 0);
    cluster.start(1, &[]);
    run(&cluster, 1, "SET a 1");
}
