//! `corering cluster alone --group`: the recovery of groups that have lost their quorums.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use corering_connect::Connection;
use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{Bootstrap, ReplicaId};
use corering_engine::replication::TERM_GAP;
use corering_engine::runtime::Host as _;
use corering_engine::runtime::host::Machine;
use corering_engine::{Engine, Keyspace};

use crate::cluster_groups::{admin, expect, text};
use crate::common::cluster::Cluster;
use crate::common::{Client, Server, corering, flip_bit, until};
use crate::group_failures::two_groups;
use crate::group_operations::{await_status, damage_largest_table, first_node, join, set_random, shard_tables, tool};

#[test]
fn a_node_that_could_not_ask_the_others_does_not_overwrite_their_quorum() {
    for groups in ["all", "8192"] {
        let mut cluster = two_groups(&[]);
        cluster.stop(2);
        until("a write succeeds", || !Client::connect(cluster.port(0)).cmd("MSET a new b new").is_error());
        (0..2).for_each(|node| cluster.stop(node));
        let said = tool(0, &["cluster", "alone", "--group", groups], &[&cluster.dir(2)]);
        assert!(said.contains("node 0, node 1 could not be asked"), "{said}");
        (0..2).for_each(|node| cluster.start(node, &[]));
        for node in 0..2 {
            until("it knows the leaders", || !Client::connect(cluster.port(node)).cmd("MGET a b").is_error());
        }
        let (status, log) = cluster.launch(2, &[]).map_or_else(|it| it, |mut node| (node.wait(), node.log_text()));
        assert!(status.code() == Some(1) && log.contains("has not lost its quorum"), "{status}: {log}");
        for node in 0..2 {
            until("it serves", || !Client::connect(cluster.port(node)).cmd("SET c 1").is_error());
            expect(&mut Client::connect(cluster.port(node)), "MGET a b => new new");
        }
    }
}

#[test]
fn a_voter_that_meets_the_recovered_node_first_waits_for_the_rest_of_its_quorum() {
    for groups in ["all", "8192"] {
        let mut cluster = two_groups(&[]);
        cluster.stop(2);
        until("a write succeeds", || !Client::connect(cluster.port(0)).cmd("MSET a new b new").is_error());
        (0..2).for_each(|node| cluster.stop(node));
        tool(0, &["cluster", "alone", "--group", groups, "--discard-newer"], &[&cluster.dir(2)]);
        // Node 0 then waits for 16 s, in case the others start slowly.
        let flags = std::mem::replace(&mut cluster.flags, &["--groups-per-node", "0", "--failover", "4000"]);
        cluster.start(0, &[]);
        cluster.flags = flags;
        cluster.start(2, &[]);
        let mut recovered = cluster.nodes[2].take().unwrap();
        until("node 0 puts node 2 off", || recovered.log_text().contains("to elect a leader first"));
        cluster.start(1, &[]);
        let (status, log) = (recovered.wait(), recovered.log_text());
        assert!(status.code() == Some(1) && log.contains("has not lost its quorum"), "{status}: {log}");
        for node in 0..2 {
            until("it has the write", || text(&Client::connect(cluster.port(node)).cmd("MGET a b")) == "new new");
        }
        if groups == "8192" {
            assert!(log.contains(&format!("cluster discard {} --group 8192", cluster.dir(2).display())), "{log}");
            tool(0, &["cluster", "discard", "--group", "8192"], &[&cluster.dir(2)]);
            cluster.start(2, &[]);
            await_status(&cluster, "1 of 3 voters can fail");
        } else {
            // As after a power loss, when the refused node starts first.
            (0..2).for_each(|node| cluster.stop(node));
            let (status, log) = cluster.launch(2, &[]).err().expect("it does not start");
            assert!(status.code() == Some(1) && log.contains("has refused this node's recovery"), "{status}: {log}");
            assert!(tool(0, &["stat"], &[&cluster.dir(2)]).contains("has refused this node's recovery"));
            tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(2)]);
            [2, 0].into_iter().for_each(|node| cluster.start(node, &[]));
            until("node 0 keeps its entries", || {
                cluster.nodes[2].as_ref().unwrap().log_text().contains("node 0 has newer entries")
            });
        }
    }
}

#[test]
fn newer_entries_protect_their_replica_until_they_are_discarded() {
    let mut cluster = two_groups(&[]);
    cluster.stop(2);
    until("a write succeeds", || !Client::connect(cluster.port(0)).cmd("SET a new").is_error());
    (0..2).for_each(|node| cluster.stop(node));
    let dir = cluster.dir(2);
    let recover = |flags: &[&str]| tool(0, &[&["cluster", "alone", "--group", "8192"], flags].concat(), &[&dir]);
    // Neither an earlier permission counts, nor a repetition.
    for flags in [&["--discard-newer"][..], &[], &[]] {
        recover(flags);
    }
    for node in [2, 0] {
        cluster.start(node, &[]);
    }
    let log = |cluster: &Cluster, node: usize| cluster.nodes[node].as_ref().unwrap().log_text();
    let objection = "node 0 has newer entries than the recovered replica, in the groups 8192.";
    until("node 0 puts node 2 off", || log(&cluster, 2).contains(objection));

    cluster.stop(2);
    recover(&["--discard-newer"]);
    cluster.start(2, &[]);
    until("node 0 is rebuilt", || log(&cluster, 0).contains("by a snapshot"));
}

#[test]
fn a_follower_of_a_recovered_replica_does_not_overwrite_newer_entries_either() {
    let mut cluster = two_groups(&[]);
    cluster.stop(2);
    until("a write succeeds", || !Client::connect(cluster.port(0)).cmd("SET a new").is_error());
    (0..2).for_each(|node| cluster.stop(node));
    tool(0, &["cluster", "alone", "--group", "8192"], &[&cluster.dir(2)]);
    std::fs::remove_dir_all(cluster.dir(1).join("groups/08192")).unwrap();
    (1..3).for_each(|node| cluster.start(node, &[]));
    let knows = || std::fs::read_to_string(cluster.dir(1).join("node")).unwrap().contains(r#""last":[[8192,"#);
    until("node 1 follows", knows);
    let term = || RaftStore::peek_record(&Machine::new(&cluster.dir(1).join("groups/08192"), false).ok()?.fs()).ok();
    until("it has the replica", || term().is_some_and(|record| record.hard_state.term.0 >= TERM_GAP));
    (1..3).for_each(|node| cluster.stop(node));
    (0..2).for_each(|node| cluster.start(node, &[]));
    until("node 0 puts node 1 off", || {
        cluster.nodes[1].as_ref().unwrap().log_text().contains("node 0 has newer entries")
    });
}

#[test]
fn a_follower_of_such_a_node_does_not_disturb_that_quorum_either() {
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    join(&mut cluster, 3, &["--role", "learner"]);
    for step in ["grow", "balance"] {
        admin(&cluster, &[step]);
    }
    (0..4).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    tool(0, &["cluster", "alone", "--group", "all", "--discard-newer"], &[&cluster.dir(2)]);
    (2..4).for_each(|node| cluster.start(node, &[]));
    until("a user is added", || !Client::connect(cluster.port(2)).cmd("ACL SETUSER minority").is_error());
    until("the learner follows", || {
        let users = Client::try_connect(cluster.port(3)).and_then(|mut client| client.try_call(&["ACL", "USERS"]));
        cluster.lag(3) == Some(0) && users.is_ok_and(|users| text(&users).contains("minority"))
    });
    (2..4).for_each(|node| cluster.nodes[node].take().unwrap().kill());

    (0..2).for_each(|node| cluster.start(node, &[]));
    for node in 0..2 {
        until("it knows the leader", || !Client::connect(cluster.port(node)).cmd("ACL SETUSER majority").is_error());
    }
    let (status, log) = cluster.launch(3, &[]).map_or_else(|it| it, |mut node| (node.wait(), node.log_text()));
    assert!(status.code() == Some(1) && log.contains("has not lost its quorum"), "{status}: {log}");
    until("it serves", || !Client::connect(cluster.port(0)).cmd("SET a 1").is_error());
    expect(&mut Client::connect(cluster.port(0)), "ACL USERS => default majority");
}

#[test]
fn the_root_group_is_recovered_on_a_node_without_the_first_group() {
    let mut cluster = two_groups(&[]);
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    std::fs::remove_dir_all(cluster.dir(1).join("groups/00000")).unwrap();
    // Both survivors wait to be rebuilt, so node 2 cannot report group 0.
    for identity in [1, 2].map(|node| cluster.dir(node).join("node")) {
        let before = std::fs::read_to_string(&identity).unwrap();
        assert!(before.contains(r#""is_left_behind":false"#), "{before}");
        std::fs::write(identity, before.replace(r#""is_left_behind":false"#, r#""is_left_behind":true"#)).unwrap();
    }
    tool(0, &["cluster", "alone", "--group", "root", "--discard-newer"], &[&cluster.dir(1)]);
    cluster.start(1, &[]);
    cluster.start(2, &[]);
    until("it gives group 8192 a quorum again", || {
        Client::try_connect(cluster.port(2))
            .and_then(|mut it| it.try_call(&["SET", "a", "1"]))
            .is_ok_and(|it| !it.is_error())
    });
}

#[test]
fn an_outdated_node_cannot_make_itself_the_only_voter_beside_newer_replicas() {
    let mut cluster = two_groups(&[]);
    cluster.stop(2);
    until("a write succeeds", || !Client::connect(cluster.port(0)).cmd("MSET a new b new").is_error());
    let dir = cluster.dir(2);
    let alone = |groups| tool(5, &["cluster", "alone", "--group", groups], &[&dir]);
    for groups in ["8192", "root", "all"] {
        assert!(alone(groups).contains("refusing to overwrite"));
    }
    cluster.stop(1);
    until("no leader is left", || alone("8192").contains("node 0 has newer entries"));
    // A broken connection does not show that a node is stopped.
    let drops = std::net::TcpListener::bind(("127.0.0.1", cluster.ports[1].1)).unwrap();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| drops.incoming().any(|_| is_done.load(Relaxed)));
        let refusal = corering(&["cluster", "alone", "--group", "root", dir.to_str().unwrap()]);
        is_done.store(true, Relaxed);
        std::net::TcpStream::connect(drops.local_addr().unwrap()).ok();
        assert_eq!(refusal.status.code(), Some(5), "{refusal:?}");
    });
    drop(drops);
    cluster.start(2, &[]);
    until("the write is there", || !Client::connect(cluster.port(2)).cmd("MGET a b").is_error());
    expect(&mut Client::connect(cluster.port(2)), "MGET a b => new new");
}

#[test]
fn a_recovered_group_gets_the_keyspaces_that_it_has_missed() {
    for stale in ["8192", "root"] {
        let mut cluster = two_groups(&[]);
        let url = format!("corering://127.0.0.1:{}", cluster.port(0));
        let connect = || Connection::connect(&url, Default::default()).unwrap();
        let open = |db: &Connection, name: &str| db.keyspace(name).wait().unwrap();
        let put =
            |db: &Connection, keyspace, key: &[u8]| db.put(keyspace, key, b"v", Default::default()).wait().is_ok();
        let db = connect();
        let (dropped, again) = (open(&db, "dropped"), open(&db, "again"));
        assert!(put(&db, dropped, b"a") && put(&db, again, b"a"));
        Client::connect(cluster.port(0)).ok("CACHE.LIMIT 0 1000000 allkeys-lru");
        until("node 2 has them", || cluster.lag(2) == Some(0));
        cluster.stop(2);
        for name in ["dropped", "again"] {
            until("it is dropped", || db.drop_keyspace(name).wait().is_ok());
        }
        let (created, again) = (open(&db, "created"), open(&db, "again"));
        assert!(put(&db, created, b"b"));
        Client::connect(cluster.port(0)).ok("CACHE.LIMIT 0 NONE");
        (0..2).for_each(|node| cluster.stop(node));
        tool(0, &["cluster", "alone", "--group", stale, "--discard-newer"], &[&cluster.dir(2)]);
        (1..3).rev().for_each(|node| cluster.start(node, &[]));
        // Otherwise nodes 0 and 1 would be a quorum.
        until("node 1 is rebuilt", || {
            let log = cluster.nodes[1].as_ref().unwrap().log_text();
            log.contains("by a snapshot") || log.contains("from a snapshot")
        });
        cluster.start(0, &[]);
        await_status(&cluster, "1 of 3 voters can fail");

        let db = connect();
        assert_eq!(db.keyspaces().unwrap().len(), 2, "{stale}");
        until("a keyspace is created", || db.keyspace("next").wait().is_ok());
        let next = open(&db, "next");
        let names = [("again", again), ("created", created), ("next", next)].map(|(name, it)| (name.into(), it));
        assert_eq!(db.keyspaces().unwrap(), names, "{stale}");
        assert!(put(&db, open(&db, "created"), b"a") && !put(&db, dropped, b"a"), "{stale}");
        assert!(db.drop_keyspace("next").wait().unwrap());
        let keys = [created, again].map(|it| db.multi_get(None, it, &[b"a", b"b"]).unwrap().iter().flatten().count());
        assert_eq!(keys, [2, 0], "{stale}");
        until("the limit is gone", || text(&Client::connect(cluster.port(0)).cmd("CACHE.STATS")).is_empty());
    }
}

#[test]
fn a_recovered_group_evicts_nothing_until_its_limit_is_confirmed() {
    let mut cluster = two_groups(&[]);
    let client = |cluster: &Cluster| Client::connect(cluster.port(0));
    client(&cluster).ok("CACHE.LIMIT 0 200000 allkeys-lru");
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    for (groups, is_confirmed) in [("8192", false), ("root,0", true)] {
        tool(0, &["cluster", "alone", "--group", groups], &[&cluster.dir(0)]);
        cluster.start(0, &[]);
        let keys = Vec::from_iter((0..300).map(|number| format!("{{a}}{number}")));
        for key in keys.iter().filter(|_| !is_confirmed) {
            until("it is stored", || !client(&cluster).cmd(&format!("SET {key} {}", "x".repeat(1000))).is_error());
        }
        let count = || text(&client(&cluster).cmd(&format!("EXISTS {}", keys.join(" ")))).parse::<u32>();
        match is_confirmed {
            false => assert_eq!(count(), Ok(300)),
            true => until("it evicts again", || count().is_ok_and(|count| count < 150)),
        }
        cluster.nodes[0].take().unwrap().kill();
    }
}

#[test]
fn a_backup_right_after_a_recovery_has_the_cache_limits() {
    let mut cluster = two_groups(&[]);
    Client::connect(cluster.port(0)).ok("CACHE.LIMIT 0 200000 allkeys-lru");
    until("node 0 has it", || cluster.lag(0) == Some(0));
    (0..3).for_each(|node| cluster.stop(node));
    tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(0)]);
    cluster.start(0, &[]);
    let [backup, restored] = ["backup", "restored"].map(|name| cluster.dir(0).with_file_name(name));
    until("it is backed up", || cluster.run(&["cluster", "backup", backup.to_str().unwrap()]).is_ok());
    tool(0, &["restore"], &[&backup, &restored]);
    let engine = Engine::open(&restored, Default::default()).unwrap();
    assert_eq!(engine.client().cache_limit(Keyspace(0)).map(|limit| limit.bytes), Some(200_000));
    engine.close().unwrap();
}

#[test]
fn of_two_nodes_that_were_made_the_only_voter_the_later_one_stops() {
    let mut cluster = two_groups(&[]);
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    for (first, later) in [(0, 1), (1, 0)] {
        // The logs may differ by an entry. A refusal ends the permission.
        (0..2).for_each(|node| {
            _ = tool(0, &["cluster", "alone", "--group", "all", "--discard-newer"], &[&cluster.dir(node)])
        });
        cluster.start(first, &[]);
        let port = cluster.port(first);
        until("it serves", || !Client::connect(port).cmd("MSET a 1 b 1").is_error());
        // Otherwise they count as started together.
        std::thread::sleep(std::time::Duration::from_secs(1));
        let (status, log) = cluster.launch(later, &[]).map_or_else(|it| it, |mut node| (node.wait(), node.log_text()));
        assert!(status.code() == Some(1) && log.contains("is its only voter too"), "{status}: {log}");
        expect(&mut Client::connect(port), "MSET a 2 b 2 => OK");
        cluster.stop(first);
    }
}

#[test]
fn a_recovered_node_outlasts_the_rebuild_of_its_root_replica_and_the_move_of_its_group() {
    let mut cluster = two_groups(&[]);
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    tool(0, &["cluster", "alone", "--group", "root", "--discard-newer"], &[&cluster.dir(0)]);
    tool(0, &["cluster", "alone", "--group", "0,8192", "--discard-newer"], &[&cluster.dir(1)]);
    (0..2).for_each(|node| cluster.start(node, &[]));
    until("the lost node is removed", || cluster.run(&["cluster", "remove", "2"]).is_ok());
    std::fs::remove_dir_all(cluster.dir(2)).unwrap();
    (2..4).for_each(|node| join(&mut cluster, node, &[]));
    await_status(&cluster, "1 of 3 voters can fail");
    admin(&cluster, &["drain", "1"]);
    until("its replicas are gone", || std::fs::read_dir(cluster.dir(1).join("groups")).unwrap().count() == 0);
    admin(&cluster, &["resume", "1"]);
    admin(&cluster, &["balance"]);
    expect(&mut Client::connect(cluster.port(1)), "MSET a 1 b 1 => OK");
    assert!(!cluster.logs().contains("refusing node"), "{}", cluster.logs());
}

#[test]
fn a_damaged_log_is_recovered_only_on_request_and_up_to_the_damage() {
    for (damage, expected) in
        [("entry", "flushed before Null"), ("header", "flushed Null Null"), ("files", "flushed Null Null")]
    {
        let mut cluster = first_node(&["--groups-per-node", "0", "--compression", "none"], &[], |_| ());
        for step in [&["grow"][..], &["split", "0"], &["balance"]] {
            admin(&cluster, step);
        }
        let writes =
            "SET {a}1 flushed => OK\nSAVE => OK\nSET {a}2 before => OK\nSET {a}3 MARKED => OK\nSET {a}4 after => OK";
        expect(&mut Client::connect(cluster.port(0)), writes);
        cluster.nodes[0].take().unwrap().kill();
        let (dir, log) = (cluster.dir(0), cluster.dir(0).join("groups/08192/entries"));
        for segment in std::fs::read_dir(&log).unwrap().map(|entry| entry.unwrap().path()) {
            let marked = std::fs::read(&segment).unwrap().windows(6).position(|it| it == b"MARKED");
            marked.into_iter().for_each(|at| flip_bit(&segment, if damage == "header" { 19 } else { at as u64 }));
        }
        if damage == "files" {
            std::fs::remove_dir_all(&log).unwrap();
        }
        let first_group = || std::fs::read(dir.join("groups/00000/member")).unwrap();
        let before = first_group();
        assert!(tool(2, &["cluster", "alone", "--group", "all"], &[&dir]).contains("nothing was changed"));
        assert!(first_group() == before);
        let said = tool(0, &["cluster", "alone", "--group", "all", "--skip-damaged-blocks"], &[&dir]);
        assert!(said.contains("group 8192 loses the later writes"), "{said}");
        cluster.start(0, &[]);
        until("it serves", || !Client::connect(cluster.port(0)).cmd("MSET a 1 b 1").is_error());
        expect(&mut Client::connect(cluster.port(0)), &format!("MGET {{a}}1 {{a}}2 {{a}}3 => {expected}"));
    }
}

#[test]
fn a_replica_with_a_damaged_table_is_recovered_only_on_request() {
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    admin(&cluster, &["grow"]);
    (0..20).for_each(|number| drop(set_random(&mut Client::connect(cluster.port(0)), number)));
    Client::connect(cluster.port(0)).ok("SAVE");
    cluster.stop(0);
    damage_largest_table(&shard_tables(&cluster, 0));
    let said = tool(2, &["cluster", "alone", "--group", "all"], &[&cluster.dir(0)]);
    assert!(said.contains("group 0 has a damaged table") && said.contains("nothing was changed"), "{said}");
    let said = tool(0, &["cluster", "alone", "--group", "all", "--skip-damaged-blocks"], &[&cluster.dir(0)]);
    assert!(said.contains("its keys stay unreadable"), "{said}");
}

#[test]
fn a_replica_that_its_group_does_not_list_yet_is_recovered() {
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    admin(&cluster, &["grow"]);
    Client::connect(cluster.port(0)).ok("SET a kept");
    cluster.stop(0);
    let recover = || tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(0)]);
    recover();
    // As after a snapshot: the log is empty, and the members have only the node's earlier replica.
    for dir in [cluster.dir(0), cluster.dir(0).join("groups/00000")] {
        let fs = Machine::new(&dir, false).unwrap().fs();
        let (record, last_included) = (RaftStore::peek_record(&fs).unwrap(), RaftStore::peek_log(&fs).unwrap().last());
        std::fs::remove_file(dir.join("member")).and_then(|()| std::fs::remove_dir_all(dir.join("entries"))).unwrap();
        let (id, members) = (ReplicaId(record.id.0 ^ 1), record.config.1.all_members().cloned().collect());
        Bootstrap { cluster: record.cluster, id, members, last_included }.create_with(&fs, record.algorithm).unwrap();
    }
    recover();
    cluster.start(0, &[]);
    until("it serves", || text(&Client::connect(cluster.port(0)).cmd("GET a")) == "kept");
    until("it leads the root group", || cluster.run(&["cluster", "invite"]).is_ok());
}

#[test]
fn a_recovery_names_the_group_that_a_split_in_the_log_adds() {
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    admin(&cluster, &["grow"]);
    let (dir, port) = (cluster.dir(0), cluster.port(0).to_string());
    // A file in the place of the new replica keeps the node from applying the split.
    let obstacle = dir.join("groups/08192");
    std::fs::write(&obstacle, "").unwrap();
    let mut split = Command::new(env!("CARGO_BIN_EXE_corering"));
    let mut split = split.args(["cluster", "split", "0", "--port", &port]).stderr(Stdio::null()).spawn().unwrap();
    until("the split fails", || cluster.nodes[0].as_ref().unwrap().log_text().contains("groups/08192"));
    split.kill().and_then(|()| split.wait()).unwrap();
    cluster.nodes[0] = None;
    std::fs::remove_file(obstacle).unwrap();
    let alone = |groups| tool(0, &["cluster", "alone", "--group", groups], &[&dir]);
    assert!(alone("0").contains("has added a replica of group 8192"));
    assert!(!alone("8192").contains("has added"));
}

#[test]
fn a_start_names_an_interrupted_recovery() {
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    admin(&cluster, &["grow"]);
    cluster.stop(0);
    let dir = cluster.dir(0).join("groups/00000");
    let record = RaftStore::peek_record(&Machine::new(&dir, false).unwrap().fs()).unwrap();
    let staging = dir.join(format!("alone-{}-{}", record.hard_state.term, record.epoch));
    std::fs::create_dir(&staging).unwrap();
    std::fs::copy(dir.join("member"), staging.join("member")).unwrap();
    let log = cluster.launch(0, &[]).map_or_else(|(_, log)| log, |node| node.log_text());
    assert!(log.contains("was interrupted for group 0"), "{log}");
}

#[test]
fn a_restore_issues_higher_tokens_than_the_recoveries_after_its_backup() {
    let token = |port| {
        let mut client = Client::connect(port);
        until("a session opens", || !client.cmd("SESSION.OPEN TTL 600000").is_error());
        client.cmd("LOCK.ACQUIRE lock").as_array().unwrap()[0].as_integer().unwrap()
    };
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    let [backup, restored] = ["backup", "restored"].map(|name| cluster.dir(0).with_file_name(name));
    admin(&cluster, &["grow"]);
    admin(&cluster, &["backup", backup.to_str().unwrap()]);
    cluster.stop(0);
    (0..7).for_each(|_| _ = tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(0)]));
    cluster.start(0, &[]);
    until("it serves", || !Client::connect(cluster.port(0)).cmd("SET lock 1").is_error());
    tool(0, &["restore"], &[&backup, &restored]);
    let server = Server::start_in(&restored, &[]);
    let (recovered, restored) = (token(cluster.port(0)), token(server.port));
    assert!(recovered < restored, "{recovered}, then {restored}");
}
