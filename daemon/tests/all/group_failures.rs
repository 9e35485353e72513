//! What a cluster with several groups says and serves while a part of it has failed.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use crate::cluster_groups::{admin, expect, text};
use crate::cluster_membership::{copy_of, restore_from};
use crate::common::cluster::Cluster;
use crate::common::{Client, Server, until};
use crate::group_operations::{await_status, damage_largest_table, first_node, join, metric, set_random, tool};

/// Three nodes with the groups 0 and 8192, which have the keys `b` and `a`.
pub fn two_groups(flags: &[&'static str]) -> Cluster {
    let mut cluster = first_node(&[&["--groups-per-node", "0"], flags].concat(), &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    for step in [&["grow"][..], &["split", "0"], &["balance"]] {
        admin(&cluster, step);
    }
    await_status(&cluster, "1 of 3 voters can fail");
    cluster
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
    tool(0, &["cluster", "alone", "--group", "0", "--discard-newer"], &[&cluster.dir(0)]);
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

#[test]
fn a_split_names_a_drained_voter_that_does_not_respond() {
    let mut cluster = two_groups(&[]);
    admin(&cluster, &["drain", "2"]);
    cluster.nodes[2].take().unwrap().kill();
    let refusal = cluster.run(&["cluster", "split", "0"]).unwrap_err();
    assert!(refusal.contains("node 2 is silent"), "{refusal}");
}
