//! What a cluster with several groups says and serves while a part of it has failed.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use corering_connect::Connection;
use corering_engine::raft::store::RaftStore;
use corering_engine::runtime::Host as _;
use corering_engine::runtime::host::Machine;

use crate::cluster_groups::{admin, expect, text};
use crate::cluster_membership::{copy_of, restore_from};
use crate::common::cluster::Cluster;
use crate::common::{Client, Server, corering, flip_bit, until};
use crate::group_operations::{await_status, damage_largest_table, first_node, join, metric, set_random, tool};

/// Three nodes with the groups 0 and 8192, which have the keys `b` and `a`.
fn two_groups(flags: &[&'static str]) -> Cluster {
    let mut cluster = first_node(&[&["--groups-per-node", "0"], flags].concat(), &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    for step in [&["grow"][..], &["split", "0"], &["balance"]] {
        admin(&cluster, step);
    }
    await_status(&cluster, "1 of 3 voters can fail");
    cluster
}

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
fn a_follower_of_such_a_node_does_not_disturb_that_quorum_either() {
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    join(&mut cluster, 3, &["--role", "learner"]);
    for step in ["grow", "balance"] {
        admin(&cluster, &[step]);
    }
    (0..4).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(2)]);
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
    tool(0, &["cluster", "alone", "--group", "root"], &[&cluster.dir(1)]);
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
        tool(0, &["cluster", "alone", "--group", stale], &[&cluster.dir(2)]);
        (0..3).rev().for_each(|node| cluster.start(node, &[]));
        await_status(&cluster, "1 of 3 voters can fail");

        let db = connect();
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
fn of_two_nodes_that_were_made_the_only_voter_the_later_one_stops() {
    let mut cluster = two_groups(&[]);
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    (0..2).for_each(|node| _ = tool(0, &["cluster", "alone", "--group", "all"], &[&cluster.dir(node)]));
    for (first, later) in [(0, 1), (1, 0)] {
        cluster.start(first, &[]);
        let port = cluster.port(first);
        until("it serves", || !Client::connect(port).cmd("MSET a 1 b 1").is_error());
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
    tool(0, &["cluster", "alone", "--group", "root"], &[&cluster.dir(0)]);
    tool(0, &["cluster", "alone", "--group", "0,8192"], &[&cluster.dir(1)]);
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

/// Leaves group 8192 with one replica, on node 0. All nodes run.
fn lose_the_quorum_of_a(cluster: &mut Cluster) {
    (1..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    (1..3).for_each(|node| std::fs::remove_dir_all(cluster.dir(node).join("groups/08192")).unwrap());
    (1..3).for_each(|node| cluster.start(node, &[]));
    await_status(cluster, "group 8192 has no leader");
    until("the other group serves", || !Client::connect(cluster.port(0)).cmd("GET b").is_error());
}

#[test]
fn a_cache_limit_changes_in_all_groups_or_none_and_a_partial_flush_says_so() {
    let mut cluster = two_groups(&[]);
    let mut client = Client::connect(cluster.port(0));
    for database in 1..16 {
        std::thread::scope(|scope| {
            for (node, bytes) in [(1, 1_000_000), (2, 8_000_000)] {
                let mut client = Client::connect(cluster.port(node));
                scope.spawn(move || client.ok(&format!("CACHE.LIMIT {database} {bytes} noeviction")));
            }
        });
        let stats = text(&client.cmd("CACHE.STATS"));
        let limits = Vec::from_iter(stats.split("limit-bytes ").skip(1).filter_map(|rest| rest.split(' ').next()));
        assert!(limits.len() == database && limits.iter().all(|it| ["1000000", "8000000"].contains(it)), "{stats}");
    }
    lose_the_quorum_of_a(&mut cluster);
    until("a write succeeds", || !client.cmd("SET b 1").is_error());
    expect(&mut client, "CACHE.LIMIT 0 2 noeviction => CLUSTERDOWN…\nSET b longer => OK");
    expect(&mut client, "FLUSHDB => UNKNOWN the command was executed only for the slots below 8192…\nEXISTS b => 0");
}

#[test]
fn wait_and_since_go_by_the_groups_of_the_keys() {
    let mut cluster = two_groups(&[]);
    for (node, key) in (0..3).flat_map(|node| [(node, "a"), (node, "b")]) {
        let lines = format!("SET {key} 1 => OK\nWAIT 2 0 => 2\nWAITAOF 1 2 0 => 1 2");
        expect(&mut Client::connect(cluster.port(node)), &lines);
    }
    let mut client = Client::connect(cluster.port(0));
    expect(&mut client, "MSET a 2 b 2 => OK");
    let version = client.integer("READ.VERSION");
    cluster.nodes[2].take().unwrap().kill();
    until("the others have the write", || text(&client.cmd("WAIT 2 200")) == "1");
    until("both groups have leaders", || !client.cmd("MSET {a}1 2 {b}1 2").is_error());
    // The root group's log has not grown, so it still counts the dead node.
    for (wait, counts) in [("WAIT 2 0", "1"), ("WAIT 0 0", "1"), ("WAITAOF 0 2 0", "1 1")] {
        expect(&mut client, &format!("MULTI => OK\n{wait} => QUEUED\nEXEC => {counts}"));
    }

    // A node without a leader cannot know whether it has a version.
    cluster.nodes[1].take().unwrap().kill();
    await_status(&cluster, "(2 of 2 groups)");
    until("the metric shows it", || metric(&cluster, "refuses_writes") > 0.0);
    // WAIT counts logs, so a replica may not show the last write yet. One whose group has just had a
    // failover may serve nothing until it has a leader again. Node 2 led at most one of the groups.
    let mut serves = |key: &&str| ["1", "2"].contains(&&*text(&client.cmd(&format!("READ ANY GET {key}"))));
    let key = ["a", "b"].into_iter().cycle().take(4).find(&mut serves).expect("a replica serves");
    for since in [version, 1] {
        expect(&mut client, &format!("READ SINCE {since} GET {key} => CLUSTERDOWN…"));
    }
}

#[test]
fn a_group_without_a_leader_is_named_and_keeps_no_other_busy() {
    let mut cluster = two_groups(&["--busy-reply-threshold", "2000"]);
    lose_the_quorum_of_a(&mut cluster);
    let mut balance = Command::new(env!("CARGO_BIN_EXE_corering"));
    balance.args(["cluster", "balance", "--port", &cluster.port(0).to_string()]).stdout(Stdio::piped());
    let mut balance = balance.stderr(Stdio::null()).spawn().unwrap();
    let [mut client, mut other] = [0, 1].map(|node| Client::connect(cluster.port(node)));
    std::thread::scope(|scope| {
        let script = scope.spawn(|| {
            let script = "EVAL return{redis.call('incr','{b}1'),redis.call('incr','a')} 2 {b}1 a";
            expect(&mut client, &format!("{script} => CLUSTERDOWN group 8192 has no leader…"));
        });
        while !script.is_finished() {
            assert!(!text(&other.cmd("GET b")).starts_with("BUSY"));
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    });
    expect(&mut client, "GET a => CLUSTERDOWN group 8192 has no leader…");
    until("the Sentinel says so", || text(&client.cmd("SENTINEL CKQUORUM mymaster")).contains("NOQUORUM the group"));
    let mut said = BufReader::new(balance.stdout.take().unwrap()).lines();
    assert!(said.any(|line| line.unwrap().starts_with("waiting: group 8192 has no leader")));
    balance.kill().and_then(|()| balance.wait()).unwrap();

    // WAIT needs only the groups that may have the connection's writes.
    for (write, reply) in
        [("SET b 1 => OK", "2"), ("EVAL return(redis.call('del','b')) 1 b => 1", "UNKNOWN|CLUSTERDOWN")]
    {
        let mut client = Client::connect(cluster.port(0));
        // For `lock-lost`, it listens to all groups.
        assert!(!client.cmd("HELLO 3").is_error() && !client.cmd("SESSION.OPEN").is_error());
        expect(&mut client, write);
        let waited = text(&client.cmd("WAIT 2 0"));
        assert!(reply.split('|').any(|start| waited.starts_with(start)), "{waited}");
    }
}

/// A coordinator would turn an error within a group's array into a missing key.
#[test]
fn a_damaged_key_fails_the_whole_of_an_mget() {
    let home = tempfile::tempdir().unwrap();
    let (dir, flags) = (home.path().join("data"), ["--shards", "1"]);
    let mut server = Server::start_in(&dir, &flags);
    (0..20).for_each(|number| drop(set_random(&mut server.client(), number)));
    server.client().ok("SAVE");
    assert!(server.stop().success());
    damage_largest_table(&dir.join(corering_engine::layout::ShardPaths::of(corering_engine::ShardId(0)).tables));
    let server = Server::start_in(&dir, &flags);
    let mut client = server.client();
    let (damaged, intact): (Vec<_>, Vec<_>) =
        (0..20).map(|number| format!("key:{number}")).partition(|key| client.cmd(&format!("GET {key}")).is_error());
    // The last reply is too long to be held back.
    for before in [0, 1, intact.len()] {
        let keys = format!("{} {}", intact[..before].join(" "), damaged[0]);
        assert!(client.cmd(&format!("MGET {}", keys.trim())).is_error(), "after {before} keys");
    }
    assert_eq!(client.cmd(&format!("MGET {}", intact.join(" "))).as_array().unwrap().len(), intact.len());
}

#[test]
fn a_node_that_restarts_without_a_root_quorum_serves_a_healthy_group() {
    let mut cluster = two_groups(&[]);
    // Group 0 needs only node 0 from now on, and the root group needs node 1 too.
    (0..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    tool(0, &["cluster", "alone", "--group", "0"], &[&cluster.dir(0)]);
    (0..2).for_each(|node| cluster.start(node, &[]));
    until("a write succeeds", || !Client::connect(cluster.port(1)).cmd("SET b 1").is_error());
    let (node_file, library) =
        (cluster.dir(1).join("node"), "#!lua name=a\nredis.register_function('f', function() end)");
    let outdated = std::fs::read(&node_file).unwrap();
    until("the catalog changes", || {
        !Client::connect(cluster.port(1)).call(&["FUNCTION", "LOAD", "REPLACE", library]).is_error()
    });
    cluster.nodes[1] = None;
    restore_from(&copy_of(&cluster.dir(1)), &cluster.dir(1));
    await_status(&cluster, "no leader: ");
    for source in ["its own file", "a running peer", "a restarted peer"] {
        if source == "a restarted peer" {
            cluster.nodes[0] = None;
            cluster.start(0, &[]);
        }
        cluster.start(1, &[]);
        let mut client = Client::connect(cluster.port(1));
        until(&format!("it has the catalog from {source}"), || text(&client.cmd("GET b")) == "1");
        expect(&mut client, "PING => PONG");
        cluster.nodes[1] = None;
        std::fs::write(&node_file, &outdated).unwrap();
    }
}

#[test]
fn a_session_holds_nothing_in_any_group_once_its_end_is_acknowledged() {
    let cluster = two_groups(&[]);
    let [mut holder, mut operator] = [0, 1].map(|node| Client::connect(cluster.port(node)));
    for (end, words) in [("SESSION.KILL", 1), ("SESSION.CLOSE", 2)].repeat(4) {
        let session = text(&holder.cmd("SESSION.OPEN TTL 600000"));
        let grant = text(&holder.cmd("LOCK.ACQUIRE a"));
        let guarded = format!("GUARD a {} SET a 1", grant.split(' ').next().unwrap());
        expect(&mut holder, &format!("KEY.PUT b 1 => …\nEXISTS b => 1\n{guarded} => OK"));
        operator.ok(&format!("{end} {}", Vec::from_iter(session.split(' ').take(words)).join(" ")));
        expect(&mut holder, &format!("{guarded} => FENCED…\nEXISTS b => 0"));
    }
}

#[test]
fn a_change_of_users_counts_only_the_nodes_that_have_saved_it() {
    let cluster = two_groups(&[]);
    let obstacles = [0, 1].map(|node| cluster.dir(node).join("node.new"));
    obstacles.iter().for_each(|path| until("no save is running", || std::fs::create_dir(path).is_ok()));
    let mut client = Client::connect(cluster.port(0));
    expect(&mut client, "ACL SETUSER u => UNKNOWN the change is stored, but is not confirmed by node…");
    obstacles.iter().for_each(|path| std::fs::remove_dir(path).unwrap());
    until("the saves are repeated", || !client.cmd("ACL SETUSER u").is_error());
}

#[test]
fn a_blocked_command_holds_back_no_redirected_invalidation() {
    let cluster = two_groups(&[]);
    let [mut target, mut reader, mut writer] = [(); 3].map(|()| Client::connect(cluster.port(0)));
    let id = target.integer("CLIENT ID");
    target.cmd("SUBSCRIBE __redis__:invalidate");
    reader.ok(&format!("CLIENT TRACKING on REDIRECT {id}"));
    reader.cmd("GET {a}cached");
    reader.send(&["BLPOP", "a", "0"]).unwrap();
    until("it blocks", || writer.text("CLIENT LIST").contains("cmd=blpop"));
    writer.ok("SET {a}cached 1");
    assert!(text(&target.reply().unwrap()).contains("__redis__:invalidate"));
}

#[test]
fn neither_a_reset_nor_a_failed_wait_hides_a_possible_loss() {
    let mut cluster = two_groups(&["--durability", "none"]);
    let mut clients = ["RESET", "WAIT 1 0.5"].map(|line| (Client::connect(cluster.port(0)), line));
    clients.iter_mut().for_each(|(client, _)| client.ok("SET a 1"));
    (1..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    await_status(&cluster, "(2 of 2 groups)");
    cluster.start(1, &[]);
    until("a write succeeds", || !Client::connect(cluster.port(0)).cmd("SET a 2").is_error());
    for (mut client, line) in clients {
        client.cmd(line);
        expect(&mut client, "WAIT 1 0 => 0");
    }
}
