//! Storage in a cluster of processes: corrupt tables, large values, long commands, and `cluster alone`.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use corering_engine::format::footer::FOOTER_LEN;
use corering_resp::Value;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server, SetOnDrop, corering, flip_bit, until};
use crate::group_operations::{await_status, tool};

/// Returns `len` incompressible bytes.
pub fn value(n: usize, len: usize) -> Vec<u8> {
    let mut state = n as u64 + 1;
    let mut word = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state ^ (state >> 32)).to_le_bytes()
    };
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        bytes.extend_from_slice(&word());
    }
    bytes
}

/// Sends a request to the current leader and returns the reply. Retries after a failover, which a
/// busy machine can cause.
pub fn call<A: AsRef<[u8]>>(cluster: &Cluster, args: &[A]) -> Value {
    let mut reply = None;
    until("a leader answers", || {
        let response = Client::try_connect(cluster.port(cluster.leader())).and_then(|mut client| client.try_call(args));
        let is_final = |response: &Value| match response {
            Value::Error(text) => text.starts_with(b"MISCONF") || String::from_utf8_lossy(text).contains("damaged"),
            _ => true,
        };
        reply = response.ok().filter(is_final);
        reply.is_some()
    });
    reply.unwrap()
}

pub fn set(cluster: &Cluster, n: usize, len: usize) -> Value {
    call(cluster, &[b"SET".to_vec(), format!("key:{n}").into_bytes(), value(n, len)])
}

pub fn has_value(cluster: &Cluster, n: usize, len: usize) -> bool {
    call(cluster, &["GET", &format!("key:{n}")]) == Value::Bulk(value(n, len))
}

fn term(cluster: &Cluster) -> String {
    let info = String::from_utf8_lossy(call(cluster, &["CLUSTER", "INFO"]).as_bytes().unwrap()).into_owned();
    info.lines().find(|line| line.starts_with("cluster_current_epoch")).unwrap().to_owned()
}

pub fn transfer_leadership(cluster: &Cluster, node: usize) {
    until("the node leads", || {
        let _ = cluster.run(&["cluster", "lead", &node.to_string()]);
        cluster.leader() == node
    });
}

pub fn log(cluster: &Cluster, node: usize) -> String {
    cluster.nodes[node].as_ref().unwrap().log_text()
}

pub fn run_on(words: &[&str], dir: &Path) -> String {
    let output = corering(&[words, &[dir.to_str().unwrap()]].concat());
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_only_replica_outlives_an_empty_member_file_or_superblock() {
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    (0..20).for_each(|n| assert!(!set(&cluster, n, 100).is_error()));
    cluster.run(&["cluster", "grow"]).unwrap();
    cluster.run(&["cluster", "balance"]).unwrap();
    cluster.stop(0);
    let is_record = |path: &PathBuf| path.ends_with("member") || path.ends_with("superblock");
    let records = Vec::from_iter(files_in(&cluster.dir(0)).into_iter().filter(is_record));
    assert!(records.len() >= 4, "{records:?}");
    // Those of the root group and of one data group.
    let groups = cluster.dir(0).join("groups");
    let first = std::fs::read_dir(&groups).unwrap().next().unwrap().unwrap().path();
    for path in records.iter().filter(|path| path.starts_with(&first) || !path.starts_with(&groups)) {
        let bytes = std::fs::read(path).unwrap();
        std::fs::write(path, []).unwrap();
        std::fs::write(cluster.dir(0).with_extension("log"), []).unwrap();
        if let Ok(mut node) = cluster.launch(0, &[]) {
            until("the node ends or warns", || !node.is_running() || node.log_text().contains("its files are kept"));
        }
        assert!(std::fs::read(path).is_ok_and(|bytes| bytes.is_empty()), "{} was replaced", path.display());
        std::fs::write(path, bytes).unwrap();
    }
    cluster.start(0, &[]);
    assert!((0..20).all(|n| has_value(&cluster, n, 100)));
}

pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

/// The other nodes get the keys as tables. Also returns the largest table of node 1, which is stopped.
fn with_keys_in_tables(keys: usize, len: usize) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::bootstrap_after(&[], |cluster| {
        let mut client = Client::connect(cluster.port(0));
        (0..keys).for_each(|n| drop(client.call(&[b"SET".to_vec(), format!("key:{n}").into_bytes(), value(n, len)])));
    });
    cluster.stop(1);
    let tables =
        files_in(&cluster.dir(1)).into_iter().filter(|path| path.extension().is_some_and(|end| end == "table"));
    let table = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    (cluster, table)
}

#[test]
fn a_leader_that_cannot_read_a_table_hands_over_and_is_rebuilt() {
    const KEYS: usize = 20;
    const LEN: usize = 100_000;
    let (mut cluster, table) = with_keys_in_tables(KEYS, LEN);
    cluster.start(1, &[]);
    let has_failed_read = |cluster: &Cluster| log(cluster, 1).contains("an SSTable cannot be read");
    transfer_leadership(&cluster, 1);
    let file = std::fs::File::options().write(true).open(&table).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
    until("node 1 has read the table, and the keys are readable", || {
        // A busy machine may have caused a failover.
        if !has_failed_read(&cluster) {
            let _ = cluster.run(&["cluster", "lead", "1"]);
        }
        (0..KEYS).all(|n| has_value(&cluster, n, LEN)) && has_failed_read(&cluster)
    });
    until("node 1 gets a snapshot", || log(&cluster, 1).matches("joined the cluster").count() == 2);
}

#[test]
fn a_replica_with_a_corrupt_table_is_rebuilt_from_a_healthy_one() {
    const KEYS: usize = 20;
    const LEN: usize = 100_000;
    let ((mut cluster, table), offset) = (with_keys_in_tables(KEYS, LEN), LEN / 2);
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[offset] ^= 4;
    std::fs::write(&table, bytes).unwrap();
    cluster.start(1, &[]);
    let is_rebuilt = |cluster: &Cluster| log(cluster, 1).matches("joined the cluster").count() == 2;
    // The node may hand over its leadership before the client sees the failed read.
    until("node 1 reads the damage", || {
        transfer_leadership(&cluster, 1);
        !(0..KEYS).all(|n| has_value(&cluster, n, LEN)) || is_rebuilt(&cluster)
    });
    until("node 1 gets a snapshot", || is_rebuilt(&cluster));
    cluster.await_voters(NODES);
    transfer_leadership(&cluster, 1);
    assert!((0..KEYS).all(|n| has_value(&cluster, n, LEN)), "{}", cluster.logs());
}

/// Flips a bit in the filter, or else in the footer, of each table.
fn damage_table_ends(dir: &Path, in_filter: bool) {
    let tables =
        Vec::from_iter(files_in(dir).into_iter().filter(|it| it.extension().is_some_and(|end| end == "table")));
    assert!(!tables.is_empty());
    for table in tables {
        let bytes = std::fs::read(&table).unwrap();
        let footer = bytes.len() - FOOTER_LEN;
        let at = if in_filter { bytes[..footer].iter().rposition(|byte| *byte != 0).unwrap() } else { footer + 40 };
        flip_bit(&table, at as u64);
    }
}

fn standalone_with_a_table() -> Cluster {
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &[]);
    assert!(!Client::connect(cluster.port(0)).call(&[b"SET".to_vec(), b"key:0".to_vec(), value(0, 100)]).is_error());
    cluster.stop(0);
    cluster.start(0, &[]);
    cluster
}

#[test]
fn a_damaged_filter_stops_neither_cluster_start_nor_the_only_node() {
    let mut cluster = standalone_with_a_table();
    damage_table_ends(&cluster.dir(0), true);
    cluster.invitation("start");
    until("the node serves", || has_value(&cluster, 0, 100));
    cluster.stop(0);
    damage_table_ends(&cluster.dir(0), true);
    cluster.start(0, &[]);
    until("the node serves again", || has_value(&cluster, 0, 100));
}

#[test]
fn cluster_start_names_a_table_that_does_not_open() {
    let mut cluster = standalone_with_a_table();
    damage_table_ends(&cluster.dir(0), false);
    assert!(!Client::connect(cluster.port(0)).cmd("CLUSTER START").is_error());
    let mut node = cluster.nodes[0].take().unwrap();
    assert!(node.wait().code() == Some(2) && node.log_text().contains(".table"), "{}", node.log_text());
}

#[test]
fn a_second_cluster_start_does_not_hold_up_the_first() {
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &[]);
    let mut streams = [(); 8].map(|()| std::net::TcpStream::connect(("127.0.0.1", cluster.port(0))).unwrap());
    streams.iter_mut().for_each(|stream| drop(std::io::Write::write_all(stream, b"CLUSTER START\r\n")));
    until("it leads", || log(&cluster, 0).contains("serving clients"));
    assert!(!log(&cluster, 0).contains("did not read their replies"));
}

#[test]
fn all_nodes_know_a_script_that_was_loaded_before_the_cluster_started() {
    let load = |cluster: &mut Cluster| drop(Client::connect(cluster.port(0)).text("SCRIPT LOAD return(7)"));
    let (cluster, sha) = (Cluster::bootstrap_after(&[], load), corering_lua::Sha::of(b"return(7)").hex());
    cluster.move_leader_to(1);
    for node in 0..3 {
        assert_eq!(Client::connect(cluster.port(node)).integer(&format!("EVALSHA {sha} 0")), 7);
    }
}

#[test]
fn drain_does_not_count_on_a_node_that_has_just_restarted_with_damage() {
    for in_filter in [false, true] {
        let mut cluster = Cluster::bootstrap_after(&[], |cluster| Client::connect(cluster.port(0)).ok("SET key value"));
        cluster.stop(1);
        damage_table_ends(&cluster.dir(1), in_filter);
        cluster.start(1, &[]);
        until("node 2 may be stopped", || cluster.run(&["cluster", "drain", "2"]).is_ok());
        cluster.stop(2);
        until("node 1 is rebuilt", || log(&cluster, 1).matches("joined the cluster").count() == 2);
        until("writes go on", || !set(&cluster, 0, 100).is_error());
    }
}

#[test]
fn a_repair_does_not_count_on_a_drained_node() {
    for is_grown in [false, true] {
        let mut cluster = Cluster::bootstrap_after(&["--groups-per-node", "1"], |cluster| {
            Client::connect(cluster.port(0)).ok("SET key value");
        });
        if is_grown {
            crate::cluster_groups::grow(&cluster);
        }
        until("node 2 may be stopped", || cluster.run(&["cluster", "drain", "2"]).is_ok());
        cluster.stop(1);
        damage_table_ends(&cluster.dir(1).join(if is_grown { "groups" } else { "" }), true);
        cluster.start(1, &[]);
        until("node 1 finds the damage", || log(&cluster, 1).contains("this replica has a damaged table"));
        std::thread::sleep(Duration::from_secs(2));
        let is_repairing =
            |cluster: &Cluster| (0..NODES).any(|at| log(cluster, at).contains("no vote until it is rebuilt"));
        assert!(!is_repairing(&cluster), "{}", cluster.logs());
        await_status(&cluster, "a repair waits if its quorum needs the drained node 2");
        cluster.stop(2);
        until("writes go on", || {
            Client::connect(cluster.port(0)).try_call(&["SET", "key", "new"]).is_ok_and(|it| !it.is_error())
        });
        cluster.start(2, &[]);
        until("the repair starts", || is_repairing(&cluster));
    }
}

#[test]
fn a_node_that_cannot_open_a_table_keeps_voting_while_another_is_drained() {
    let mut cluster = Cluster::bootstrap_after(&[], |cluster| Client::connect(cluster.port(0)).ok("SET key value"));
    until("node 2 may be stopped", || cluster.run(&["cluster", "drain", "2"]).is_ok());
    cluster.stop(1);
    damage_table_ends(&cluster.dir(1), false);
    cluster.start(1, &[]);
    await_status(&cluster, "node 1 has a damaged table");
    cluster.stop(1);
    cluster.start(1, &[]);
    assert!(!log(&cluster, 1).contains("has not closed in time"), "{}", log(&cluster, 1));
    // Longer than it would otherwise wait for its repair.
    std::thread::sleep(Duration::from_secs(33));
    cluster.stop(2);
    until("writes go on", || !set(&cluster, 0, 100).is_error());
    cluster.start(2, &[]);
    until("node 1 is rebuilt", || log(&cluster, 1).matches("joined the cluster").count() == 2);
}

/// Damages the blocks that have the word `MARKED`. The tables must not be compressed.
fn damage_marked_blocks(dir: &Path) {
    damage_blocks_with(dir, "MARKED");
}

fn damage_blocks_with(dir: &Path, word: &str) {
    let mut count = 0;
    for table in files_in(dir).into_iter().filter(|path| path.extension().is_some_and(|end| end == "table")) {
        if let Some(at) = std::fs::read(&table).unwrap().windows(word.len()).position(|it| it == word.as_bytes()) {
            std::fs::File::options().write(true).open(&table).unwrap().write_all_at(b"X", at as u64).unwrap();
            count += 1;
        }
    }
    assert!(count > 0, "no table has the word");
}

const HOLD_LOCK: [&str; 2] = ["SESSION.OPEN TTL 3000000", "LOCK.ACQUIRE MARKED LEASE 3000000"];

#[test]
fn a_server_that_has_lost_its_own_records_starts_only_if_told_to() {
    let library = "#!lua name=MARKED\nredis.register_function('f', function() return 7 end)";
    let source = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let words = |lines: &[&'static str]| Vec::from_iter(lines.iter().map(|line| Vec::from_iter(line.split(' '))));
    for requests in [
        words(&HOLD_LOCK),
        words(&["TX.BEGIN", "TX.SET ID key MARKED", "TX.PREPARE ID name"]),
        words(&["MQ.SEND MARKED body"]),
        words(&["SAGA.START MARKED input STEP a"]),
        vec![vec!["FUNCTION", "LOAD", library]],
        words(&["SET key MARKED", &*format!("REPLICAOF 127.0.0.1 {}", source.local_addr().unwrap().port()).leak()]),
    ] {
        let home = tempfile::tempdir().unwrap();
        let start = |flags: &[&str]| Server::start_logging(&home.path().join("data"), home.path(), flags);
        let mut server = start(&["--shards", "1", "--compression", "none"]).unwrap();
        let mut client = server.client();
        let mut first = None;
        for words in &requests {
            let id = String::from_utf8_lossy(first.as_ref().and_then(Value::as_bytes).unwrap_or_default());
            let reply = client.call(&Vec::from_iter(words.iter().map(|word| word.replace("ID", &id))));
            assert!(!reply.is_error(), "{words:?}: {reply:?}");
            first.get_or_insert(reply);
        }
        assert!(server.stop().success());
        damage_marked_blocks(server.dir());
        let (status, log) = start(&[]).err().unwrap_or_else(|| panic!("{requests:?}: the server has started"));
        assert!(status.code() == Some(2) && log.contains("set `skip-damaged-blocks`"), "{requests:?}: {status}: {log}");
        start(&["--skip-damaged-blocks", "yes"]).unwrap().client().ok("SET key value");
    }
}

#[test]
fn a_compaction_notices_damage_to_a_block_that_was_read_before() {
    let home = tempfile::tempdir().unwrap();
    // With verified reads, the compaction would use the block cache's intact copy.
    let flags = ["--shards", "1", "--compression", "none", "--verify-reads", "no"];
    let start = || Server::start_in(&home.path().join("data"), &flags);
    let mut server = start();
    server.client().ok("SET key MARKED");
    assert!(server.stop().success());
    let server = start();
    let mut client = server.client();
    assert_eq!(client.text("GET key"), "MARKED");
    damage_marked_blocks(server.dir());
    client.ok("SET another key");
    assert!(!client.cmd("BGREWRITEAOF").is_error());
    until("the read fails", || client.cmd("GET key").is_error());
}

#[test]
fn the_last_replica_can_be_made_standalone_without_its_lost_locks() {
    let mut cluster = Cluster::unstarted(&["--compression", "none"]);
    cluster.start(0, &[]);
    let mut client = Client::connect(cluster.port(0));
    HOLD_LOCK.iter().for_each(|line| assert!(!client.cmd(line).is_error(), "{line}"));
    cluster.invitation("start");
    assert!(!set(&cluster, 0, 100).is_error());
    cluster.nodes[0] = None;
    let dir = cluster.dir(0);
    damage_marked_blocks(&dir);
    let alone = |flags: &[&str]| corering(&[&["cluster", "alone", dir.to_str().unwrap()], flags].concat());
    assert_eq!(alone(&[]).status.code(), Some(2));
    let output = alone(&["--skip-damaged-blocks"]);
    assert!(output.status.success(), "{output:?}");
    cluster.start(0, &["--skip-damaged-blocks", "yes"]);
    assert_eq!(Client::connect(cluster.port(0)).cmd("GET key:0"), Value::Bulk(value(0, 100)));
}

#[test]
fn a_replica_that_has_lost_a_lock_is_rebuilt_instead_of_leading() {
    let mut cluster = Cluster::bootstrap_after(&["--compression", "none"], |cluster| {
        let mut client = Client::connect(cluster.port(0));
        HOLD_LOCK.iter().for_each(|line| assert!(!client.cmd(line).is_error(), "{line}"));
    });
    cluster.stop(1);
    damage_marked_blocks(&cluster.dir(1));
    let before = std::fs::read(cluster.dir(1).with_extension("log")).unwrap().len();
    cluster.start(1, &[]);
    until("node 1 gets a snapshot", || {
        // `corering cluster lead` would wait 20 s whenever the leadership stays or comes back.
        Client::connect(cluster.port(0)).cmd("CLUSTER LEAD 1");
        std::thread::sleep(std::time::Duration::from_millis(500));
        log(&cluster, 1).matches("joined the cluster").count() == 2
    });
    let text = log(&cluster, 1);
    assert!(!text[before..text.rfind("joined the cluster").unwrap()].contains("serving clients"), "{text}");
    cluster.await_voters(NODES);
    transfer_leadership(&cluster, 1);
    let info = call(&cluster, &["LOCK.INFO", "MARKED"]);
    assert_eq!(info.as_array().unwrap()[2..4], [Value::Bulk(b"holder-count".to_vec()), Value::Integer(1)]);
}

#[test]
fn a_leader_commits_no_loss_of_what_another_voter_has() {
    let calls = [
        ("MQ.SEND q SENT#BODY", "MQ.RECEIVE q COUNT 5"),
        ("MQ.PREPARE p # PREPARED#BODY CHECKAFTER 1", "MQ.CHECK p COUNT 5"),
        ("SAGA.START s STARTED#BODY ID # STEP a", "SAGA.CLAIM s COUNT 5"),
    ];
    // A compressed block is verified when it is read, and still has the first word of its value.
    let cluster = Cluster::new(&["--compression", "lz4"]);
    transfer_leadership(&cluster, 1);
    let mut client = Client::connect(cluster.port(1));
    for ((write, _), number) in calls.iter().flat_map(|call| ["0", "1", "2", "3", "4"].map(|it| (call, it))) {
        assert!(!client.cmd(&write.replace('#', number).replace("BODY", &"x".repeat(20_000))).is_error());
    }
    client.ok("SAVE");
    ["SENT2", "PREPARED2", "STARTED2"].iter().for_each(|word| damage_blocks_with(&cluster.dir(1), word));
    let first = calls.each_ref().map(|(_, take)| client.cmd(take));
    assert!(first[0].is_error() || cluster.leader() != 1);
    for ((_, take), mut reply) in calls.iter().zip(first) {
        until("an intact replica leads", || {
            if reply.is_error() {
                reply = call(&cluster, &Vec::from_iter(take.split(' ')));
            }
            !reply.is_error()
        });
        assert_eq!(reply.as_array().map(<[Value]>::len), Some(5), "{take}");
    }
}

#[test]
fn the_only_voter_skips_a_lost_message() {
    let mut cluster = Cluster::unstarted(&["--compression", "lz4"]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    for write in ["MQ.SEND q SENT#", "MQ.PREPARE p order-7 PREPARED# CHECKAFTER 1", "SAVE"] {
        assert!(!Client::connect(cluster.port(0)).cmd(&write.replace('#', &"x".repeat(20_000))).is_error());
    }
    ["SENTx", "PREPAREDx"].iter().for_each(|word| damage_blocks_with(&cluster.dir(0), word));
    for (take, queue, reason) in [("MQ.RECEIVE", "q", "is damaged"), ("MQ.CHECK", "p", "prepared as order-7")] {
        until("it is skipped", || call(&cluster, &[take, queue]).as_array().is_some_and(<[Value]>::is_empty));
        let letters = crate::cluster_groups::text(&call(&cluster, &["MQ.DEAD", queue]));
        assert!(letters.contains(reason), "{queue}: {letters:?}");
    }
}

#[test]
fn a_leader_with_lost_keys_says_so_and_admits_nodes_once_they_are_deleted() {
    let mut cluster = Cluster::unstarted(&["--compression", "none"]);
    cluster.start(0, &[]);
    Client::connect(cluster.port(0)).ok("SET key MARKED");
    cluster.stop(0);
    damage_marked_blocks(&cluster.dir(0));
    cluster.start(0, &[]);
    let invitation = cluster.invitation("start");
    assert!(call(&cluster, &["GET", "key"]).is_error());
    let status = |cluster: &Cluster| cluster.run(&["cluster"]).unwrap();
    until("the status names the damage", || status(&cluster).contains("node 0 has a damaged table"));
    let joined = std::thread::scope(|scope| {
        let joiner = scope.spawn(|| cluster.launch(1, &["--join", &invitation]));
        until("the joiner names the cause", || {
            let log = std::fs::read_to_string(cluster.dir(1).with_extension("log")).unwrap_or_default();
            log.contains("cannot send a snapshot: on node 0")
        });
        assert!(!call(&cluster, &["FLUSHALL"]).is_error() && !call(&cluster, &["BGREWRITEAOF"]).is_error());
        joiner.join().unwrap()
    });
    cluster.nodes[1] = Some(joined.unwrap());
    until("the warning ends", || !status(&cluster).contains("damaged"));
}

fn one_grown_node() -> Cluster {
    let mut cluster = Cluster::unstarted(&["--compression", "none", "--groups-per-node", "0"]);
    cluster.start(0, &[]);
    Client::connect(cluster.port(0)).ok("SET key MARKED");
    cluster.invitation("start");
    for order in ["grow", "balance"] {
        cluster.run(&["cluster", order]).unwrap();
    }
    cluster
}

#[test]
fn a_backup_of_groups_that_meets_damage_has_its_exit_status() {
    let (cluster, home) = (one_grown_node(), tempfile::tempdir().unwrap());
    let (dir, backup, port) = (cluster.dir(0), home.path().join("backup"), cluster.port(0).to_string());
    damage_marked_blocks(&dir.join("groups"));
    assert!(tool(2, &["backup"], &[&dir, &backup]).contains("is damaged"));
    assert!(tool(2, &["cluster", "backup", "--port", &port], &[&backup]).contains("is damaged"));
}

#[test]
fn the_status_names_a_damaged_replica_of_a_data_group() {
    let mut cluster = one_grown_node();
    cluster.stop(0);
    damage_marked_blocks(&cluster.dir(0).join("groups"));
    cluster.start(0, &[]);
    until("the status names the damage", || {
        Client::connect(cluster.port(0)).cmd("GET key");
        let status = cluster.run(&["cluster"]).unwrap_or_default();
        let is_named = status.contains("node 0 has a damaged table in group 0");
        let is_discounted = ["node 0 is not ready", "node 0 runs no replica", "node 0 is silent", "no leader"]
            .iter()
            .any(|it| status.contains(it));
        assert!(is_discounted || !is_named, "{status}");
        is_named
    });
}

#[test]
fn a_node_that_has_lost_its_identity_says_so() {
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    cluster.stop(0);
    let (dir, cause) = (cluster.dir(0), "has lost its file `node` or `member`");
    let identity = std::fs::read(dir.join("node")).unwrap();
    std::fs::remove_file(dir.join("node")).unwrap();
    let output = corering(&["check", dir.to_str().unwrap()]);
    assert!(output.status.code() == Some(2) && String::from_utf8_lossy(&output.stdout).contains(cause), "{output:?}");
    std::fs::write(dir.join("node"), identity).unwrap();
    std::fs::write(dir.join("member"), "").unwrap();
    let (status, log) = cluster.try_start(0, &[]).unwrap_err();
    assert!(status.code() == Some(2) && log.contains(cause), "{status}: {log}");
}

#[test]
fn check_finds_a_flipped_bit_in_the_raft_log() {
    let mut cluster = Cluster::new(&[]);
    call(&cluster, &["SET", "key", "a value to look for"]);
    let node = cluster.leader();
    cluster.stop(node);
    let check = || corering(&["check", cluster.dir(node).to_str().unwrap()]);
    assert_eq!(check().status.code(), Some(0), "{:?}", check());
    for segment in files_in(&cluster.dir(node).join("entries")) {
        let mut bytes = std::fs::read(&segment).unwrap();
        if let Some(at) = bytes.windows(8).position(|window| window == b"look for") {
            bytes[at] ^= 4;
            std::fs::write(&segment, bytes).unwrap();
        }
    }
    let output = check();
    assert!(
        output.status.code() == Some(2) && String::from_utf8_lossy(&output.stdout).contains("entries"),
        "{output:?}"
    );
}

/// Whether `work` finishes in the term in which it started, in one of three attempts. A busy
/// machine can cause an election by itself.
fn keeps_the_leadership(cluster: &Cluster, mut work: impl FnMut(Client) -> bool) -> bool {
    (0..3).any(|_| {
        let before = term(cluster);
        work(Client::connect(cluster.port(cluster.leader()))) && term(cluster) == before
    })
}

#[test]
fn a_large_value_is_replicated_without_an_election() {
    let cluster = Cluster::new(&["--memory", "2gb"]);
    let large = value(0, 1 << 20).repeat(100);
    let write =
        |mut client: Client| client.try_call(&[b"SET", b"large".as_slice(), &large]).is_ok_and(|ok| !ok.is_error());
    assert!(keeps_the_leadership(&cluster, write), "{}", cluster.logs());
    transfer_leadership(&cluster, (cluster.leader() + 1) % NODES);
    assert!(call(&cluster, &["GET", "large"]) == Value::Bulk(large));
}

#[test]
fn a_long_transaction_beside_other_writers_causes_no_election() {
    let cluster = Cluster::new(&[]);
    set(&cluster, 0, 4 << 20);
    let mut commands = 16;
    let long_exec = |mut client: Client| {
        let (stop, port) = (AtomicBool::new(false), cluster.port(cluster.leader()));
        std::thread::scope(|scope| {
            let _end = SetOnDrop(&stop);
            for n in 0..8 {
                let (mut writer, key, stop) = (Client::connect(port), format!("other:{n}"), &stop);
                scope.spawn(move || while !stop.load(Ordering::Relaxed) && writer.try_call(&["INCR", &key]).is_ok() {});
            }
            // Double the transaction until it holds its shard for three times the `failover`
            // timeout.
            loop {
                let mut queue =
                    [&["MULTI"][..]].into_iter().chain(std::iter::repeat_n(&["BITCOUNT", "key:0"][..], commands));
                let is_queued = queue.all(|command| client.try_call(command).is_ok());
                let started = Instant::now();
                if !is_queued || !client.try_call(&["EXEC"]).is_ok_and(|reply| !reply.is_error()) {
                    return false;
                }
                if started.elapsed() > Duration::from_millis(2100) {
                    return true;
                }
                commands *= 2;
            }
        })
    };
    assert!(keeps_the_leadership(&cluster, long_exec), "{}", cluster.logs());
}

fn acquire_token(mut client: Client) -> Option<i64> {
    client.try_call(&["SESSION.OPEN"]).ok()?;
    client.try_call(&["LOCK.ACQUIRE", "door"]).ok()?.as_array()?[0].as_integer()
}

#[test]
fn a_stale_replica_made_standalone_shows_its_last_entry_and_reuses_no_token() {
    let now_ms = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64;
    let mut cluster = Cluster::new(&[]);
    cluster.stop(2);
    let stopped_ms = now_ms();
    [1, 0, 1].into_iter().for_each(|node| transfer_leadership(&cluster, node));
    let mut before = None;
    until("the lock is granted", || {
        before = acquire_token(Client::connect(cluster.port(cluster.leader())));
        before.is_some()
    });
    cluster.nodes.iter_mut().filter_map(Option::take).for_each(|mut node| node.kill());

    let [latest, stale] = [1, 2].map(|node| {
        let stat: serde_json::Value = serde_json::from_str(&run_on(&["stat", "--json"], &cluster.dir(node))).unwrap();
        ["term", "index", "unix_ms"].map(|name| stat["last_entry"][name].as_u64().unwrap())
    });
    assert!(stale[0] < latest[0] && stale[1] < latest[1], "{stale:?}, {latest:?}");
    assert!(stale[2] <= stopped_ms && (stopped_ms..=now_ms()).contains(&latest[2]), "{stale:?}, {latest:?}");
    let line = format!("last log entry: term {}, index {}; last write at 2", stale[0], stale[1]);
    assert!(run_on(&["stat"], &cluster.dir(2)).contains(&line));
    assert!(run_on(&["cluster", "alone"], &cluster.dir(2)).contains(&line));

    let alone = Server::start_in(&cluster.dir(2), &[]);
    let after = acquire_token(alone.client()).unwrap();
    // The clock alone would put the new token above the old one. The margin covers a cluster whose
    // tokens ran ahead of its clock.
    assert!(after > before.unwrap() + (1 << 39), "{after} after {before:?}");
}

#[test]
fn losing_leadership_under_write_load_logs_no_error() {
    let cluster = Cluster::new(&[]);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _end = SetOnDrop(&stop);
        for _ in 0..4 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let Ok(mut client) = Client::try_connect(cluster.port(0)) else { continue };
                    let keys = ["MSET", "a", "1", "b", "1", "c", "1", "d", "1", "e", "1", "f", "1"];
                    while client.try_call(&keys).is_ok_and(|ok| !ok.is_error()) && !stop.load(Ordering::Relaxed) {
                        std::thread::yield_now();
                    }
                }
            });
        }
        transfer_leadership(&cluster, 0);
        call(&cluster, &["DEL", "a"]);
        until("clients write", || call(&cluster, &["EXISTS", "a"]) == Value::Integer(1));
        let followers = |signal| cluster.nodes[1..].iter().flatten().for_each(|node| node.signal(signal));
        followers("STOP");
        until("node 0 steps down", || {
            Client::try_connect(cluster.port(0))
                .is_ok_and(|mut client| client.try_call(&["GET", "a"]).is_ok_and(|reply| reply.is_error()))
        });
        followers("CONT");
    });
    assert!(!log(&cluster, 0).contains("the shard stops"), "{}", log(&cluster, 0));
}
