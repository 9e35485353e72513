//! A small part of a table cannot be read, or its reads hang, while the rest of the disk works.

use std::ops::Range;
use std::path::{Path, PathBuf};

use corering_engine::ShardId;
use corering_engine::layout::{ShardPaths, parse_segment_name};
use corering_proof::bad_sector::BadSector;
use corering_resp::Value;

use crate::backup_integrity::{compact, metric};
use crate::cluster_storage::{files_in, has_value, log, set, transfer_leadership, value};
use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server, corering, until};
use crate::group_operations::{await_status, tool};
use crate::operations::is_ready;

const KEYS: usize = 1000;
const LEN: usize = 500;
/// In the middle of the table's blocks.
const BAD: u64 = (KEYS * LEN / 2) as u64;
const FLAGS: &[&str] = &["--shards", "1", "--groups-per-node", "0", "--metrics", "127.0.0.1:0"];

fn key(n: usize) -> Vec<u8> {
    format!("key:{n}").into_bytes()
}

fn fill(client: &mut Client) {
    set_all(client, 0..KEYS);
}

fn set_all(client: &mut Client, keys: Range<usize>) {
    let pairs = keys.flat_map(|n| [key(n), value(n, LEN)]);
    assert!(!client.call(&Vec::from_iter([b"MSET".to_vec()].into_iter().chain(pairs))).is_error());
}

fn largest_table(dir: &Path) -> PathBuf {
    let tables = files_in(dir).into_iter().filter(|path| path.extension().is_some_and(|end| end == "table"));
    tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap()
}

/// The number of keys whose reads fail. The others must have their values.
fn failed_reads(client: &mut Client) -> usize {
    let fails = |n: &usize| {
        let reply = client.call(&[b"GET".to_vec(), key(*n)]);
        assert!(reply.is_error() || reply == Value::Bulk(value(*n, LEN)), "key {n}: {reply:?}");
        reply.is_error()
    };
    (0..KEYS).filter(fails).count()
}

fn damaged_blocks(server: &Server) -> f64 {
    metric(server, r#"corering_damaged_blocks{shard="0"}"#)
}

/// A stopped database with all keys in one table.
fn database(home: &Path) -> Option<(PathBuf, BadSector)> {
    let dir = home.join("data");
    let mut server = Server::start_logging(&dir, home, FLAGS).unwrap();
    fill(&mut server.client());
    assert!(server.stop().success());
    BadSector::in_file(&largest_table(&dir)).map(|sector| (dir, sector))
}

/// Node 1 is stopped, and has the bad sector. That comes last, so that it is dropped first.
fn cluster() -> Option<(Cluster, BadSector)> {
    let mut cluster = Cluster::bootstrap_after(FLAGS, |cluster| fill(&mut Client::connect(cluster.port(0))));
    cluster.stop(1);
    BadSector::in_file(&largest_table(&cluster.dir(1))).map(|sector| (cluster, sector))
}

fn await_rebuild(cluster: &Cluster) {
    until("node 1 gets a snapshot", || log(cluster, 1).matches("joined the cluster").count() == 2);
    cluster.await_voters(NODES);
    transfer_leadership(cluster, 1);
    assert!((0..KEYS).step_by(3).all(|n| has_value(cluster, n, LEN)));
}

/// Sends the requests that read the whole table. Returns the connection without their replies.
fn start_reads(port: u16, how: &str) -> Client {
    let mut client = Client::connect(port);
    match how {
        "GET" | "tracked" => {
            if how == "tracked" {
                client.ok("CLIENT TRACKING ON");
            }
            (0..KEYS).for_each(|n| client.send(&[b"STRLEN".to_vec(), key(n)]).unwrap());
        }
        "EXEC" => client.send_raw(b"MULTI\r\nKEYS *\r\nEXEC\r\n").unwrap(),
        "limit" => client.send_raw(b"CONFIG SET maxmemory 1gb\r\nSET key:1000 0\r\n").unwrap(),
        command => client.send(&[command]).unwrap(),
    }
    client
}

#[test]
fn a_leader_whose_read_hangs_hands_over_until_it_returns() {
    // The first only suspends its request. The second blocks the clients' thread, and the third the engine's.
    for how in ["GET", "EXEC", "limit"] {
        let Some((mut cluster, mut sector)) = cluster() else { return };
        cluster.start(1, &[]);
        transfer_leadership(&cluster, 1);
        sector.hang(BAD);
        let mut idle = Client::connect(cluster.port(1));
        idle.ok("CLIENT TRACKING ON");
        let _reader = start_reads(cluster.port(1), how);
        await_status(&cluster, "the disk of node 1 is faulty: a read hangs");
        until("another node leads", || cluster.leader() != 1);
        assert!(!set(&cluster, KEYS, LEN).is_error() && (0..KEYS).step_by(3).all(|n| has_value(&cluster, n, LEN)));
        assert!(!is_ready(cluster.nodes[1].as_ref().unwrap()), "{how}");
        assert!(cluster.run(&["cluster", "drain", "2"]).is_err(), "{how}");
        if how == "GET" {
            assert_eq!(idle.integer("DBSIZE"), KEYS as i64 + 1);
        } else {
            assert_eq!(idle.read_to_end().unwrap(), b"", "{how}: it would miss invalidations");
        }

        sector.heal();
        await_status(&cluster, "1 of 3 voters can fail");
        transfer_leadership(&cluster, 1);
        assert!(has_value(&cluster, KEYS, LEN));
    }
}

#[test]
fn a_joining_node_leaves_a_leader_whose_read_hangs() {
    let Some((mut cluster, mut sector)) = cluster() else { return };
    cluster.start(1, &[]);
    transfer_leadership(&cluster, 1);
    sector.hang(BAD);
    cluster.add_spare();
    assert!(log(&cluster, 1).contains("a read hangs"));
    assert_eq!(Client::connect(cluster.port(NODES)).integer("DBSIZE"), KEYS as i64);
}

#[test]
fn a_follower_that_cannot_read_a_table_is_rebuilt() {
    for when in ["start", "compaction", "backup"] {
        let Some((mut cluster, mut sector)) = cluster() else { return };
        let footer = largest_table(&cluster.dir(1)).metadata().unwrap().len() - 1;
        if when == "start" {
            sector.fail(footer);
        }
        cluster.start(1, &["--memtable-bytes", "1mb"]);
        // Not earlier, or the garbage estimate at the start would meet it first.
        sector.fail(BAD);
        let (dir, backup) = (cluster.dir(1), cluster.dir(1).with_extension("backup"));
        until("the read fails", || {
            match when {
                "compaction" => fill(&mut Client::connect(cluster.port(0))),
                "backup" => drop(corering(&["backup", dir.to_str().unwrap(), backup.to_str().unwrap()])),
                _ => {}
            }
            log(&cluster, 1).contains("this replica has a damaged table")
        });
        await_rebuild(&cluster);
    }
}

#[test]
fn a_server_outlives_a_block_that_it_has_read_before() {
    let home = tempfile::tempdir().unwrap();
    let Some((dir, mut sector)) = database(home.path()) else { return };
    let server = Server::start_logging(&dir, home.path(), FLAGS).unwrap();
    let mut client = server.client();
    // A single scan verifies the blocks, but leaves them out of the block cache.
    assert_eq!(client.cmd("KEYS *").as_array().unwrap().len(), KEYS);
    sector.fail(BAD);
    assert!(client.cmd("DBSIZE").is_error() && client.cmd("KEYS *").is_error());
    assert!(client.text("INFO").contains("The keys cannot be counted"));
    assert!(client.call(&Vec::from_iter([b"MGET".to_vec()].into_iter().chain((0..KEYS).map(key)))).is_error());
    assert!((1..50).contains(&failed_reads(&mut client)));
    until("the table is counted", || damaged_blocks(&server) == 1.0);

    sector.heal();
    assert_eq!(failed_reads(&mut client), 0);
    until("the table is no longer counted", || damaged_blocks(&server) == 0.0);
}

#[test]
fn a_server_whose_read_hangs_serves_other_keys_but_is_not_ready() {
    for how in ["tracked", "INFO", "DBSIZE"] {
        let home = tempfile::tempdir().unwrap();
        let Some((dir, mut sector)) = database(home.path()) else { return };
        sector.hang(BAD);
        // The sector is dropped first.
        let (server, mut sector) = (Server::start_logging(&dir, home.path(), FLAGS).unwrap(), sector);
        let mut reader = start_reads(server.port, how);
        until("the hang is logged", || server.log_text().contains("the data disk is faulty: a read hangs"));
        assert!(!is_ready(&server), "{how}");
        server.client().ok("SET other key");
        sector.heal();
        assert!(!reader.reply().unwrap().is_error(), "{how}");
        until("the server is ready", || is_ready(&server));
    }
}

#[test]
fn a_blocked_server_disconnects_only_the_clients_with_caches() {
    let home = tempfile::tempdir().unwrap();
    let Some((dir, sector)) = database(home.path()) else { return };
    // The sector is dropped first.
    let (server, mut sector) = (Server::start_logging(&dir, home.path(), &["--shards", "1"]).unwrap(), sector);
    let [mut caching, mut target, mut plain] = [(); 3].map(|()| server.client());
    caching.ok(&format!("CLIENT TRACKING ON REDIRECT {}", target.integer("CLIENT ID")));
    plain.ok("SET other key");
    sector.hang(BAD);
    let _reader = start_reads(server.port, "EXEC");
    assert_eq!([caching, target].map(|mut client| client.read_to_end().unwrap()), [b""; 2]);
    sector.heal();
    assert_eq!(plain.text("GET other"), "key");
}

#[test]
fn clients_are_served_while_a_cache_is_measured_on_a_slow_disk() {
    let home = tempfile::tempdir().unwrap();
    let Some((dir, sector)) = database(home.path()) else { return };
    let (server, mut sector) = (Server::start_logging(&dir, home.path(), &["--shards", "1"]).unwrap(), sector);
    let mut client = server.client();
    sector.delay(50);
    client.ok("CONFIG SET maxmemory 1gb");
    let served =
        std::iter::repeat_with(|| client.text("INFO cache")).take_while(|info| info.contains("measuring=1")).count();
    assert!(served >= 10, "{served}");
}

#[test]
fn the_readable_keys_can_be_copied_past_a_bad_sector() {
    let home = tempfile::tempdir().unwrap();
    let Some((dir, mut sector)) = database(home.path()) else { return };
    let [backup, dump, copy] = ["backup", "dump.rdb", "copy"].map(|name| home.path().join(name));
    let [dir_name, backup, dump, copy] = [&dir, &backup, &dump, &copy].map(|path| path.to_str().unwrap());
    let run = |words: &[&str], status| {
        let output = corering(words);
        assert_eq!(output.status.code(), Some(status), "{words:?}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let lost_in_copy = || {
        let server = Server::start_logging(Path::new(copy), home.path(), &[]).unwrap();
        let mut client = server.client();
        let is_lost = |n: &usize| client.call(&[b"GET".to_vec(), key(*n)]) != Value::Bulk(value(*n, LEN));
        let lost = (0..KEYS).filter(is_lost).count();
        drop(server);
        std::fs::remove_dir_all(copy).unwrap();
        lost
    };
    sector.fail(BAD);
    run(&["check", dir_name], 2);
    run(&["salvage", dir_name, copy], 2);
    assert!((1..50).contains(&lost_in_copy()));

    run(&["export", dump, "--dir", dir_name], 4);
    assert!(run(&["export", dump, "--dir", dir_name, "--skip-damaged-blocks", "yes"], 0).contains("lacks the keys"));
    run(&["import", dump, "--dir", copy], 0);
    assert!((1..50).contains(&lost_in_copy()));

    let mut server = Server::start_logging(&dir, home.path(), FLAGS).unwrap();
    run(&["backup", dir_name, backup], 4);
    until("the table is counted", || damaged_blocks(&server) == 1.0);
    run(&["backup", dir_name, backup, "--skip-damaged-blocks"], 0);
    run(&["restore", backup, copy], 0);
    assert!((1..50).contains(&lost_in_copy()));
    sector.heal();
    assert_eq!(failed_reads(&mut server.client()), 0, "the database itself has lost nothing");
    assert!(server.stop().success());

    sector.fail(largest_table(&dir).metadata().unwrap().len() - 1);
    run(&["salvage", dir_name, copy], 2);
    assert_eq!(lost_in_copy(), 0, "the footer has no keys");
}

#[test]
fn salvage_reads_a_log_past_a_bad_sector() {
    let home = tempfile::tempdir().unwrap();
    let [dir, copy] = ["data", "copy"].map(|name| home.path().join(name));
    let server = Server::start_logging(&dir, home.path(), FLAGS).unwrap();
    (0..KEYS).step_by(10).for_each(|n| set_all(&mut server.client(), n..n + 10));
    // This kills it.
    drop(server);
    let segments = files_in(&dir.join(ShardPaths::of(ShardId(0)).wal));
    let first =
        segments.iter().filter(|path| parse_segment_name(path.file_name().unwrap().to_str().unwrap()).is_some());
    let Some(mut sector) = BadSector::in_file(first.min().unwrap()) else { return };
    sector.fail(64 << 10);
    assert!(tool(2, &["salvage"], &[&dir, &copy]).contains("the disk cannot read this page"));
    let server = Server::start_logging(&copy, home.path(), &[]).unwrap();
    assert!((KEYS - 50..=KEYS).contains(&(server.client().integer("DBSIZE") as usize)));
}

#[test]
fn compactions_go_on_beside_a_bad_sector_and_drop_it_after_a_flush() {
    let home = tempfile::tempdir().unwrap();
    let Some((dir, mut sector)) = database(home.path()) else { return };
    let table = largest_table(&dir);
    sector.fail(BAD);
    let server = Server::start_logging(&dir, home.path(), &[FLAGS, &["--memtable-bytes", "1mb"]].concat()).unwrap();
    let mut client = server.client();
    for _ in 0..40 {
        set_all(&mut client, KEYS..2 * KEYS);
    }
    until("a compaction fails", || damaged_blocks(&server) == 1.0);
    until("the newer runs are compacted", || metric(&server, r#"corering_table_runs{shard="0"}"#) <= 8.0);
    assert!((1..50).contains(&failed_reads(&mut client)));

    client.ok("FLUSHALL");
    compact(&mut client);
    until("the table is removed", || !table.is_symlink() && damaged_blocks(&server) == 0.0);
    assert_eq!(client.integer("DBSIZE"), 0);
}
