//! Restoring the backup of a grown cluster onto several machines (docs/groups-operations.md).

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use corering_connect::Connection;
use corering_engine::Keyspace;
use corering_proof::disk::{DiskSpec, SmallDisk};

use crate::cluster_groups::{TAGS, admin, expect, grow};
use crate::cluster_library::incr;
use crate::cluster_storage::log;
use crate::common::cluster::Cluster;
use crate::common::{Client, until};
use crate::encryption::{leaks, new_key};
use crate::group_operations::{await_status, first_node, join, metric, set_random, tool};

fn back_up(cluster: &Cluster, name: &str) -> PathBuf {
    let dir = cluster.dir(0).with_file_name(name);
    admin(cluster, &["backup", dir.to_str().unwrap()]);
    dir
}

fn new_cluster(flags: &[&'static str]) -> Cluster {
    let failover: &str = std::env::var("CORERING_TEST_FAILOVER_MS").unwrap_or("1500".to_owned()).leak();
    Cluster::unstarted(
        [flags, &["--groups-per-node", "0", "--segment-bytes", "1mb", "--failover", failover]].concat().leak(),
    )
}

#[track_caller]
fn restore(backup: &Path, share: &str, dir: &Path, flags: &[&str]) {
    tool(0, &[&["restore", "--share", share], flags].concat(), &[backup, dir]);
}

#[track_caller]
fn assert_refused(cluster: &Cluster, node: usize, flags: &[&str], reason: &str) {
    let (_, log) = cluster.launch(node, flags).err().expect("it is refused");
    assert!(log.lines().last().unwrap().contains(reason), "{log}");
}

/// The fencing tokens of a lock in each quarter of the slots.
fn tokens(cluster: &Cluster, lock: &str) -> [i64; 4] {
    let mut client = Client::connect(cluster.port(0));
    client.cmd("SESSION.OPEN TTL 600000");
    TAGS.map(|tag| client.cmd(&format!("LOCK.ACQUIRE {{{tag}}}{lock}")).as_array().unwrap()[0].as_integer().unwrap())
}

/// Returns the invitation. Meanwhile a client retries a read of a key that exists, and must never miss it.
fn start_beside_eager_client(cluster: &Cluster) -> String {
    let read = |port| {
        let (mut stream, mut reply) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
        stream.set_read_timeout(Some(Duration::from_millis(10)))?;
        stream.write_all(b"GET a\r\n")?;
        BufReader::new(stream).read_line(&mut reply).map(|_| reply)
    };
    let port = cluster.port(0);
    std::thread::scope(|scope| {
        let start = scope.spawn(|| {
            let invitation = cluster.invitation("start");
            until("it has a catalog", || log(cluster, 0).contains("now apply to all nodes"));
            invitation
        });
        while !start.is_finished() {
            assert_ne!(read(port).unwrap_or_default(), "$-1\r\n");
            std::thread::sleep(Duration::from_millis(2));
        }
        start.join().unwrap()
    })
}

/// Starts nodes 1 and 2. `meanwhile` runs while node 1 waits for the last share.
fn join_both(cluster: &mut Cluster, invitation: &str, meanwhile: impl FnOnce(&Cluster)) {
    let nodes = std::thread::scope(|scope| {
        let second = scope.spawn(|| cluster.launch(1, &["--join", invitation]).unwrap());
        until("the share is offered", || admin(cluster, &["balance", "--dry"]).contains("to join: 3/3"));
        meanwhile(cluster);
        let third = cluster.launch(2, &["--join", invitation]).unwrap();
        [second.join().unwrap(), third]
    });
    cluster.nodes.splice(1..3, nodes.map(Some));
}

#[test]
fn encrypted_shares_become_one_cluster_and_wrong_ones_are_refused() {
    let home = tempfile::tempdir().unwrap();
    let key: &[&str] = &["--encryption-key-file", new_key(home.path(), "key").leak()];
    let old = first_node(&["--groups-per-node", "2"], key, |_| ());
    admin(&old, &["grow"]);
    admin(&old, &["balance"]);
    let earlier = back_up(&old, "earlier");
    Client::connect(old.port(0)).ok("MSET a TopSecret b 2");
    let (backup, issued) = (back_up(&old, "backup"), tokens(&old, "lock"));
    let mut new = new_cluster(key);

    // Without its own tables a restore stops halfway. It needs no others.
    let (tables, hidden) = (backup.join("08192/tables"), home.path().join("tables"));
    let fails =
        |status, share, node| tool(status, &[&["restore", "--share", share], key].concat(), &[&backup, &new.dir(node)]);
    std::fs::rename(&tables, &hidden).unwrap();
    fails(2, "2/2", 0);
    assert_refused(&new, 0, &[], "its restore was interrupted");
    restore(&backup, "1/2", &new.dir(0), key);
    std::fs::rename(&hidden, &tables).unwrap();
    assert!(fails(1, "2/2", 0).contains("is not empty") && fails(1, "1/3", 1).contains("has 2 groups"));
    assert!(tool(1, &["restore", "--share", "2/2"], &[&backup, &new.dir(1)]).contains("no key was given"));
    for (node, backup) in [(1, &backup), (2, &backup), (3, &earlier)] {
        restore(backup, "2/2", &new.dir(node), key);
    }
    assert_eq!([0, 1].map(|node| new.dir(node).join("groups").read_dir().unwrap().count()), [1, 1]);
    assert!(!tool(0, &[&["check"], key].concat(), &[&new.dir(1)]).contains("incomplete"));
    assert_refused(&new, 0, &["--join", &old.invitation("invite")], "serve it without `join`");
    assert_refused(&new, 1, &[], "serve it with `join`");
    assert_refused(&new, 1, &["--join", &old.invitation("invite")], "must name the node that has restored share 1");
    drop(old);

    new.start(0, &[]);
    let joining = ["--join", &start_beside_eager_client(&new)];
    assert_refused(&new, 3, &joining, "but the cluster is restored from");
    assert!(admin(&new, &["balance", "--dry"]).contains("shares to join: 2/2"));
    std::fs::remove_dir_all(new.dir(3)).unwrap();
    assert!(Command::new("cp").arg("-r").args([new.dir(1), new.dir(3)]).status().unwrap().success());
    new.start(1, &joining);
    admin(&new, &["balance"]);
    assert_refused(&new, 2, &joining, "already has share 2/2");
    assert_refused(&new, 3, &joining, "an old copy of a node");
    expect(&mut Client::connect(new.port(1)), "MGET a b => TopSecret 2\nMSET c 3 d 4 => OK\nDBSIZE => 4");
    assert!(tokens(&new, "lock").iter().min() > issued.iter().max());
    let refusal = tool(1, &["cluster", "drain", "1", "--port", &new.port(0).to_string()], &[]);
    assert!(refusal.contains("its only voter") && !admin(&new, &[]).contains("is drained"), "{refusal}");
    assert_eq!([0, 1].map(|node| leaks(new.dir(node))).concat(), "");
}

#[test]
#[ignore = "slow; `make soak` runs it"]
fn no_group_serves_before_all_shares_are_there_and_then_each_gets_its_replicas() {
    let mut old = first_node(&["--groups-per-node", "4"], &[], |_| ());
    (0..40).for_each(|number| drop(set_random(&mut Client::connect(old.port(0)), number)));
    grow(&old);
    // This puts one group's numbers far ahead of the clock and of the other groups.
    old.stop(0);
    (0..3).for_each(|_| drop(tool(0, &["cluster", "alone", "--group", "8192"], &[&old.dir(0)])));
    old.start(0, &[]);
    let (issued, mut client) = (tokens(&old, "old"), Client::connect(old.port(0)));
    expect(&mut client, "MSET a 1 b 2 c 3 d 4 => OK\nMQ.SEND a x => …\nMQ.SEND b x => …");
    let values = |client: &mut Client| Vec::from_iter((0..40).map(|number| client.cmd(&format!("GET key:{number}"))));
    let (stored, backup, mut new) = (values(&mut client), back_up(&old, "backup"), new_cluster(&[]));
    for (node, share) in ["1/3", "2/3", "3/3", "2/3"].into_iter().enumerate() {
        restore(&backup, share, &new.dir(node), &[]);
    }
    drop(old);
    new.start(0, &[]);
    let invitation = new.invitation("start");
    new.nodes[0].take().unwrap().kill();
    new.start(0, &[]);
    await_status(&new, "shares to join: 2/3, 3/3");
    expect(&mut Client::connect(new.port(0)), "GET b => CLUSTERDOWN…");
    let refuse_twin = |new: &Cluster| assert_refused(new, 3, &["--join", &invitation], "already has share 2/3");
    join_both(&mut new, &invitation, refuse_twin);
    (0..3).for_each(|node| new.nodes[node].take().unwrap().kill());
    (0..3).for_each(|node| new.start(node, &[]));
    refuse_twin(&new);
    assert_eq!(admin(&new, &["balance"]).lines().last(), Some("The cluster is balanced, with 4 groups."));
    assert!(tokens(&new, "new").iter().min() > issued.iter().max());

    // It is an ordinary cluster, which no longer needs its first node.
    std::fs::remove_dir_all(new.dir(3)).unwrap();
    join(&mut new, 3, &[]);
    admin(&new, &["split", "0"]);
    admin(&new, &["balance"]);
    await_status(&new, "1 of 3 voters can fail");
    new.nodes[0].take().unwrap().kill();
    until("all groups have a leader", || new.run(&["cluster"]).is_ok());
    let mut client = Client::connect(new.port(3));
    expect(&mut client, "MGET a b c d => 1 2 3 4\nMQ.LIST => a b\nDBSIZE => 44");
    assert!(values(&mut client) == stored);
    tool(0, &["check"], &[&back_up(&new, "backup")]);
}

#[test]
#[ignore = "slow; `make soak` runs it"]
fn a_backup_is_restored_onto_disks_that_are_each_too_small_for_it() {
    let disk = |node| {
        SmallDisk::create(&format!("restored_share_{node}"), &DiskSpec { tmpfs_mib: 150, ext4_mib: 128, mkfs: &[] })
    };
    let Some(disks) = (0..3).map(disk).collect::<Option<Vec<_>>>() else { return };
    let old = first_node(&["--groups-per-node", "4"], &[], |_| ());
    grow(&old);
    let mut client = Client::connect(old.port(0));
    (0..1300).for_each(|number| assert!(!set_random(&mut client, number).is_error()));
    let (backup, mut new) = (back_up(&old, "backup"), new_cluster(&[]));
    for (node, disk) in disks.iter().enumerate() {
        std::fs::create_dir(disk.path().join("data")).unwrap();
        std::os::unix::fs::symlink(disk.path().join("data"), new.dir(node)).unwrap();
    }
    tool(4, &["restore", "--share", "1/1"], &[&backup, &new.dir(0)]);
    (0..3).for_each(|node| restore(&backup, &format!("{}/3", node + 1), &new.dir(node), &[]));
    new.start(0, &[]);
    let invitation = new.invitation("start");
    join_both(&mut new, &invitation, |_| ());
    // Three such disks cannot hold three replicas of everything.
    await_status(&new, "has too little free space");
    expect(&mut Client::connect(new.port(1)), "DBSIZE => 1300\nSTRLEN key:7 => 100000");
}

#[test]
fn prepared_transactions_come_back_in_one_database_and_in_a_cluster() {
    let old = first_node(&["--groups-per-node", "4"], &[], |_| ());
    grow(&old);
    let mut client = Client::connect(old.port(0));
    client.ok("MSET a 0 b 0 c 0 d 0");
    for (name, [one, other]) in [("first", ["a", "b"]), ("second", ["c", "d"])] {
        let id = client.text("TX.BEGIN");
        let steps = format!("TX.SET {id} {one} 1 => OK\nTX.DEL {id} {other} => 1\nTX.CALL {id} MQ.SEND {name} x => OK");
        expect(&mut client, &format!("{steps}\nTX.PREPARE {id} {name} => OK"));
    }
    assert_eq!(metric(&old, "prepared_transactions"), 2.0);
    // A library's transaction has its outcome in the group of its first key.
    let db = Connection::connect(&format!("corering://127.0.0.1:{}", old.port(0)), Default::default()).unwrap();
    let ended = TAGS.map(|tag| format!("ended-{tag}"));
    for (name, tag) in ended.iter().zip(TAGS.iter().rev()) {
        let tx = db.begin(Default::default()).unwrap();
        tx.write(incr(&format!("{{{tag}}}n"), 1, Keyspace::DEFAULT)).unwrap();
        tx.prepare(name).wait().unwrap();
        db.commit_prepared(name).wait().unwrap();
        expect(&mut client, &format!("TX.ROLLBACKPREPARED {name} => WRONGSTATE…"));
    }
    let (backup, mut new) = (back_up(&old, "backup"), new_cluster(&[]));
    tool(0, &["check"], &[&backup]);
    let (part, salvaged) = (backup.join("00000"), backup.with_file_name("salvaged"));
    assert!(tool(1, &["check"], &[&part]).contains("one group's part"));
    for command in ["restore", "salvage"] {
        assert!(tool(1, &[command], &[&part, &salvaged]).contains("one group's part"));
    }
    assert!(tool(0, &["salvage"], &[&backup, &salvaged]).contains("TX.PREPARED"));
    let prepared = client.cmd("TX.PREPARED");
    let alone = backup.with_file_name("alone");
    let token = tokens(&old, "lock")[0] + (1 << 45);
    let above = ["--tokens-above", &token.to_string()];
    assert!(tool(0, &["restore", above[0], above[1]], &[&backup, &alone]).contains("TX.PREPARED"));
    let share = ["restore", "--share", "1/1", above[0], above[1]];
    assert!(tool(0, &share, &[&backup, &new.dir(0)]).contains("TX.PREPARED"));
    new.start(0, &[]);
    new.invitation("start");
    admin(&new, &["balance"]);
    let server = crate::common::Server::start_in(&alone, &[]);
    for mut client in [server.client(), Client::connect(new.port(0))] {
        let writes = |list: &corering_resp::Value| {
            Vec::from_iter(list.as_array().unwrap().iter().map(|it| it.as_array().unwrap().last().cloned()))
        };
        assert_eq!((writes(&client.cmd("TX.PREPARED")), writes(&prepared).len()), (writes(&prepared), 2));
        ended.iter().for_each(|name| expect(&mut client, &format!("TX.ROLLBACKPREPARED {name} => WRONGSTATE…")));
        client.integer("TX.COMMITPREPARED first");
        expect(&mut client, "TX.ROLLBACKPREPARED second => 1\nMGET a b c d => 1 Null 0 0\nMQ.LIST => first");
        client.cmd("SESSION.OPEN");
        assert!(client.cmd("LOCK.ACQUIRE l").as_array().unwrap()[0].as_integer() > Some(token));
    }
}
