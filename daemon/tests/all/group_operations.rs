//! Running a cluster with several groups (docs/groups-operations.md).

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use corering_proof::disk::{DiskSpec, SmallDisk};
use corering_resp::Value;

use crate::cluster_groups::{TAGS, admin, expect, grow, text};
use crate::common::cluster::Cluster;
use crate::common::{Client, Server, corering, until};
use crate::operations::{metrics_port, scrape};

/// A cluster of one node, which gets `own` besides the common `flags`.
pub fn first_node(flags: &[&'static str], own: &[&str], prepare: impl FnOnce(&Cluster)) -> Cluster {
    let failover: &str = std::env::var("CORERING_TEST_FAILOVER_MS").unwrap_or("1000".to_owned()).leak();
    let common = ["--metrics", "127.0.0.1:0", "--segment-bytes", "1mb", "--failover", failover];
    let mut cluster = Cluster::unstarted([flags, &common].concat().leak());
    prepare(&cluster);
    cluster.start(0, own);
    cluster.invitation("start");
    cluster
}

pub fn join(cluster: &mut Cluster, node: usize, flags: &[&str]) {
    let invitation = cluster.invitation("invite");
    cluster.nodes.resize_with(4, || None);
    cluster.start(node, &[&["--join", &invitation], flags].concat());
}

#[track_caller]
pub fn tool(status: i32, words: &[&str], paths: &[&Path]) -> String {
    let output = corering(&[words, &Vec::from_iter(paths.iter().map(|path| path.to_str().unwrap()))].concat());
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// The sum of a metric's series on all running nodes.
pub fn metric(cluster: &Cluster, name: &str) -> f64 {
    let pages = String::from_iter(cluster.nodes.iter().flatten().map(|node| scrape(metrics_port(node))));
    let series = pages.lines().filter_map(|line| line.strip_prefix("corering_")?.strip_prefix(name));
    series
        .filter(|rest| rest.starts_with([' ', '{']))
        .map(|rest| rest.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
        .sum()
}

/// The status table, whatever the exit status.
pub fn status(cluster: &Cluster) -> String {
    String::from_utf8(corering(&["cluster", "--port", &cluster.port(0).to_string()]).stdout).unwrap()
}

#[track_caller]
pub fn await_status(cluster: &Cluster, wanted: &str) {
    let mut last = String::new();
    until(wanted, || {
        let before = std::mem::replace(&mut last, status(cluster));
        if last != before {
            println!("{last}");
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
        last.contains(wanted)
    });
}

/// Writes 100 KB that do not compress.
pub fn set_random(client: &mut Client, number: u64) -> Value {
    let mut value = vec![0; 100_000];
    fastrand::Rng::with_seed(number).fill(&mut value);
    client.call(&[b"SET".to_vec(), format!("key:{number}").into_bytes(), value])
}

pub fn damage_largest_table(dir: &Path) {
    let tables = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let path = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[50_000] ^= 1;
    // The file may have other links.
    std::fs::remove_file(&path).unwrap();
    std::fs::write(path, bytes).unwrap();
}

pub fn shard_tables(cluster: &Cluster, node: usize) -> std::path::PathBuf {
    let shard = corering_engine::layout::ShardPaths::of(corering_engine::ShardId(0));
    cluster.dir(node).join("groups/00000").join(shard.tables)
}

#[test]
fn statistics_saves_and_settings_cover_all_groups() {
    let cluster = first_node(&["--groups-per-node", "4"], &[], |_| ());
    grow(&cluster);
    let mut client = Client::connect(cluster.port(0));
    expect(&mut client, "CONFIG SET maxmemory 40000000 slowlog-log-slower-than 0 => OK\nSESSION.OPEN TTL 600000 => …");
    for tag in TAGS {
        expect(&mut client, &format!("SET {tag} x EX 9999 => OK\nLOCK.ACQUIRE {tag} => …\nMQ.SEND {tag} x => …"));
    }
    assert!(text(&client.cmd("SLOWLOG GET 100")).contains("SET b x"));
    (0..20).for_each(|number| drop(set_random(&mut client, number)));
    until("all groups have the limit", || client.text("INFO cache").contains("limit_bytes=40000000,shared=1"));
    client.ok("SAVE");
    expect(&mut client, "MULTI => OK\nGET a => QUEUED\nINFO => QUEUED");
    for info in [text(&client.cmd("EXEC")), client.text("INFO")] {
        for line in [
            "db0:keys=24,expires=4,avg_ttl=9",
            "lock_sessions:1\r",
            "lock_holds:4\r",
            "table_bytes:2",
            "slots_unreported:0\r",
        ] {
            assert!(info.contains(line), "{line}: {info}");
        }
    }
    assert!(text(&client.cmd("MEMORY STATS")).contains("keys.count 24 "));
    let names =
        ["groups", "locks_held", "queue_messages", "groups_under_replicated", "lock_sessions", "cache_limit_bytes"];
    assert_eq!(names.map(|name| metric(&cluster, name) as u64), [4, 4, 4, 4, 1, 40_000_000]);
    assert!(metric(&cluster, "table_bytes") > 2e6);
    expect(&mut client, "FLUSHALL => OK\nBGREWRITEAOF => Background…");
    until("the compaction ends", || {
        client.text("INFO persistence").contains("progress:0\r\naof_last_bgrewrite_status:ok")
    });
    assert!(metric(&cluster, "table_bytes") < 3e5);
    assert!(admin(&cluster, &["lead", "0"]).contains("already the leader of the root group"));
}

/// Gives a complete backup the markers that a killed or failed coordinator leaves.
fn check_interrupted_backups(backup: &Path, target: &Path) {
    let mut names = backup.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let name = names.find(|name| name.starts_with("complete-")).unwrap();
    let (complete, later) = (backup.join(&name), backup.join(name.replace("complete-", "started-9")));
    std::fs::write(&later, "").unwrap();
    assert!(tool(0, &["check"], &[backup]).contains("the latest backup was interrupted"));
    for (removed, cause) in [(&complete, "the backup was interrupted"), (&later, "the backup has failed")] {
        std::fs::remove_file(removed).unwrap();
        for said in [tool(1, &["check"], &[backup]), tool(1, &["restore"], &[backup, target])] {
            assert!(said.contains(cause) && said.contains("Repeat the backup") && !said.contains("damaged"), "{said}");
        }
    }
    std::fs::write(complete, "").unwrap();
    assert!(!tool(0, &["check"], &[backup]).contains("the latest backup"));

    // Parts of `--per-node` were copied over an earlier backup, but not the coordinator's, which has the marker.
    let image = |prefix| backup.join("00000").join(name.replace("complete-", prefix));
    std::fs::copy(image("image-"), image("image-9")).unwrap();
    let salvaged = tool(0, &["salvage"], &[backup, &target.with_file_name("salvaged-earlier")]);
    for said in [tool(0, &["check"], &[backup]), tool(0, &["restore"], &[backup, target]), salvaged] {
        assert!(said.contains("a node's part of it is missing"), "{said}");
    }
    std::fs::remove_dir_all(target).unwrap();
    std::fs::remove_file(image("image-9")).unwrap();
}

#[test]
fn backups_go_on_after_a_cluster_has_grown_and_the_tools_see_all_groups() {
    let home = tempfile::tempdir().unwrap();
    let [backup, restored, salvaged] = ["backup", "restored", "salvaged"].map(|name| home.path().join(name));
    let mut cluster = first_node(&["--groups-per-node", "2"], &["--save-to", backup.to_str().unwrap()], |_| ());
    let mut client = Client::connect(cluster.port(0));
    (0..20).for_each(|number| drop(set_random(&mut client, number)));
    expect(&mut client, "CACHE.LIMIT 0 1gb allkeys-lru => OK\nSAVE => OK");
    let stranger = first_node(&["--groups-per-node", "1"], &[], |_| ());
    admin(&stranger, &["grow"]);
    let is_protected = || tool(4, &["backup"], &[&stranger.dir(0), &backup]).contains("a backup of another database");
    expect(&mut Client::connect(stranger.port(0)), "MSET a 1 b 1 => OK\nDEL a b => 2");
    assert!(is_protected());
    Client::connect(stranger.port(0)).ok("SET own 1");
    assert!(is_protected());
    client.ok("SAVE");
    assert!(cluster.run(&["cluster", "grow"]).unwrap_err().contains("node 0 makes backups"));
    admin(&cluster, &["grow", "--shared-backups"]);
    admin(&cluster, &["balance"]);
    expect(&mut client, "MSET a 1 b 1 => OK\nSAVE => OK");
    assert!(!backup.join("tables").exists() && is_protected());
    assert_eq!([metric(&cluster, "backups_total"), metric(&stranger, "backup_failing")].map(|it| it as u64), [3, 1]);
    let single = home.path().join("single");
    corering_engine::Engine::open(&single, Default::default()).unwrap().close().unwrap();
    assert!(tool(1, &["backup", "--replace"], &[&single, &backup]).contains("the backup of a grown cluster"));
    expect(&mut client, "MSET a 2 b 2 => OK\nCACHE.LIMIT 0 NONE => OK\nCACHE.LIMIT 3 7000000 volatile-ttl => OK");
    let assert_limits_are_current = |server: &Server| {
        let info = server.client().cmd("INFO everything");
        let info = String::from_utf8_lossy(info.as_bytes().unwrap()).into_owned();
        let limits = Vec::from_iter(info.lines().filter(|line| line.starts_with("cache_db")));
        let current = "cache_db3:policy=volatile-ttl,limit_bytes=7000000,";
        assert!(matches!(limits[..], [limit] if limit.starts_with(current)), "{limits:?}");
    };
    until("a backup is incremental", || {
        let report: serde_json::Value = tool(0, &["backup", "--json"], &[&cluster.dir(0), &backup]).parse().unwrap();
        report["bytes_there"].as_u64() > Some(2_000_000)
    });
    let beside_own_files = tempfile::tempdir().unwrap();
    ["image-2024-01", "complete-1-a"]
        .iter()
        .for_each(|it| std::fs::write(beside_own_files.path().join(it), "").unwrap());
    corering_engine::Engine::open(beside_own_files.path(), corering_engine::Options::default())
        .unwrap()
        .close()
        .unwrap();
    for dir in [backup.clone(), backup.join("root"), backup.join("08192")] {
        let refusal = corering_engine::Engine::open(&dir, corering_engine::Options::default()).err();
        assert!(refusal.is_some_and(|error| error.to_string().contains("is a backup, not a database")), "{dir:?}");
    }
    check_unsaved_writes(&mut client, &backup);
    check_interrupted_backups(&backup, &restored);
    tool(0, &["restore"], &[&backup, &restored]);
    let server = Server::start_in(&restored, &[]);
    expect(&mut server.client(), "DBSIZE => 22\nMGET a b => 2 2");
    assert_limits_are_current(&server);

    damage_largest_table(&backup.join("08192/tables"));
    assert!(tool(2, &["check"], &[&backup]).contains("08192/tables"));
    tool(2, &["restore"], &[&backup, &salvaged]);
    assert!(tool(2, &["salvage"], &[&backup, &salvaged]).contains("08192/tables"));
    tool(0, &["check"], &[&salvaged]);
    let server = Server::start_in(&salvaged, &[]);
    assert_limits_are_current(&server);
    let lengths = Vec::from_iter((0..20).map(|number| server.client().cmd(&format!("STRLEN key:{number}"))));
    let lost = Vec::from_iter(lengths.iter().filter(|it| **it != Value::Integer(100_000)));
    assert!(matches!(lost[..], [] | [Value::Integer(0)]), "{lengths:?}");
    std::fs::remove_dir_all(backup.join("08192")).unwrap();
    assert!(tool(2, &["check"], &[&backup]).contains("only the groups [00000, root]"));

    cluster.stop(0);
    assert!(tool(0, &["stat"], &[&cluster.dir(0)]).contains("group 8192: slots 8192-16383"));
    tool(0, &["check"], &[&cluster.dir(0)]);
    damage_largest_table(&shard_tables(&cluster, 0));
    assert!(tool(2, &["check"], &[&cluster.dir(0)]).contains("groups/00000"));
    assert!(corering_engine::destroy::destroy(&cluster.dir(0)).unwrap().kept.is_empty());
    assert_eq!(cluster.dir(0).read_dir().unwrap().count(), 0);
}

#[test]
fn a_node_that_has_just_died_is_removed_and_one_that_is_elected_while_it_stops_closes() {
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    admin(&cluster, &["grow"]);
    admin(&cluster, &["balance"]);
    let leader = cluster.leader();
    let [follower, dead] = [1, 2].map(|offset| (leader + offset) % 3);
    let mut client = Client::connect(cluster.port(leader));
    let refusal = cluster.run(&["cluster", "remove", &dead.to_string()]).unwrap_err();
    assert!(refusal.contains("add one first") && !status(&cluster).contains("drained"), "{refusal}");
    cluster.nodes[dead].take().unwrap().kill();
    until("the leader misses the node", || cluster.lag(dead).is_none());
    until("the node is removed", || {
        let reply = text(&client.cmd(&format!("CLUSTER REMOVE {dead}")));
        assert!(!reply.contains("drain it first") && !reply.contains("add one first"), "{reply}");
        cluster.roles().len() == 2
    });
    let refusal = cluster.run(&["cluster", "remove", &follower.to_string()]).unwrap_err();
    assert!(refusal.contains("would stop") && !refusal.contains("or stop node"), "{refusal}");

    // A client that does not read its reply delays the follower's stop.
    let mut slow = std::net::TcpStream::connect(("127.0.0.1", cluster.port(follower))).unwrap();
    slow.write_all(format!("*2\r\n$4\r\nECHO\r\n$16000000\r\n{}\r\n", "x".repeat(16_000_000)).as_bytes()).unwrap();
    slow.peek(&mut [0]).unwrap();
    let mut stopping = cluster.nodes[follower].take().unwrap();
    stopping.signal("TERM");
    until("the follower stops", || stopping.log_text().contains("stopping: "));
    client.cmd(&format!("CLUSTER LEAD {follower}"));
    assert!(stopping.wait().success() && !stopping.log_text().contains("not closed in time"), "{}", cluster.logs());
}

#[test]
fn a_stop_does_not_wait_for_the_library_clients_of_a_data_group() {
    let mut cluster = first_node(&["--groups-per-node", "0", "--shutdown-timeout", "3600"], &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    admin(&cluster, &["grow"]);
    admin(&cluster, &["split", "0"]);
    admin(&cluster, &["balance"]);
    let url = format!("corering://127.0.0.1:{}", cluster.port(cluster.leader()));
    let db = corering_connect::Connection::connect(&url, Default::default()).unwrap();
    let put = |key: &str| db.put(Default::default(), key.as_bytes(), b"", Default::default()).wait().unwrap();
    // Two groups on three nodes: one of the followers leads one.
    let leader = cluster.leader();
    for node in [1, 2].map(|offset| (leader + offset) % 3) {
        TAGS.into_iter().for_each(|key| _ = put(key));
        cluster.stop(node);
        cluster.start(node, &[]);
    }
}

#[test]
#[ignore = "slow; `make soak` runs it"]
fn a_lost_quorum_is_reported_and_recovered_from_one_replica() {
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    admin(&cluster, &["grow"]);
    admin(&cluster, &["split", "0"]);
    admin(&cluster, &["balance"]);
    expect(
        &mut Client::connect(cluster.port(0)),
        "MSET a 1 b 1 => OK\nREAD STALE 0 GET a => 1\nREAD STALE 0 GET b => 1",
    );
    await_status(&cluster, "1 of 3 voters can fail");
    until("a follower counts all keys", || {
        Client::connect(cluster.port(2)).text("INFO keyspace").contains("db0:keys=2,")
    });

    // Two of a data group's three replicas are lost, and the root group is whole.
    (1..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    (1..3).for_each(|node| std::fs::remove_dir_all(cluster.dir(node).join("groups/08192")).unwrap());
    (1..3).for_each(|node| cluster.start(node, &[]));
    await_status(&cluster, "group 8192 has no leader, so its keys are unavailable: ");
    assert!(cluster.run(&["cluster"]).unwrap_err().contains("CLUSTERDOWN"));
    assert!(metric(&cluster, "groups_leaderless") >= 1.0 && metric(&cluster, "cluster_spare_voters") < 1.0);
    until("INFO admits the gap", || {
        Client::connect(cluster.port(0)).text("INFO persistence").contains("slots_unreported:8192")
    });
    tool(5, &["cluster", "alone", "--group", "8192"], &[&cluster.dir(0)]);
    cluster.nodes[0].take().unwrap().kill();
    assert!(tool(1, &["cluster", "alone", "--group", "7"], &[&cluster.dir(0)]).contains("only of: 0, 8192, root"));
    tool(0, &["cluster", "alone", "--group", "8192"], &[&cluster.dir(0)]);
    cluster.start(0, &[]);
    await_status(&cluster, "1 of 3 voters can fail");
    expect(&mut Client::connect(cluster.port(1)), "MGET a b => 1 1");

    // The root group is recovered too. One other node has survived, and follows.
    cluster.nodes[0].take().unwrap().kill();
    for lost in ["ACL SETUSER lost", "ACL SETUSER lost on nopass"] {
        until("the others change a user", || !Client::connect(cluster.port(1)).cmd(lost).is_error());
    }
    (1..3).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    let recover_all = |node| tool(0, &["cluster", "alone", "--group", "all", "--discard-newer"], &[&cluster.dir(node)]);
    std::fs::remove_dir_all(cluster.dir(2).join("groups/08192")).unwrap();
    assert!(recover_all(2).contains("no replica of the slots 8192-16383") && !recover_all(0).contains("no replica"));
    (0..2).for_each(|node| cluster.start(node, &[]));
    until("the lost node is removed", || cluster.run(&["cluster", "remove", "2"]).is_ok());
    join(&mut cluster, 3, &[]);
    await_status(&cluster, "1 of 3 voters can fail");
    expect(&mut Client::connect(cluster.port(1)), "INCR a => 2\nMGET a b => 2 1");
    Client::connect(cluster.port(0)).ok("ACL SETUSER new");
    until("it has the recovered users", || text(&Client::connect(cluster.port(1)).cmd("ACL USERS")) == "default new");
}

#[test]
#[ignore = "slow; `make soak` runs it"]
fn replicas_and_root_votes_follow_zones_and_leave_a_node_that_has_lost_its_disk() {
    let flags = ["--groups-per-node", "0", "--move-rate", "1mb", "--rebuild-after", "1", "--chaos", "yes"];
    let mut cluster = first_node(&flags, &["--zone", "a"], |_| ());
    join(&mut cluster, 1, &["--zone", "a"]);
    join(&mut cluster, 2, &["--zone", "b"]);
    cluster.await_voters(3);
    (0..50).for_each(|number| drop(set_random(&mut Client::connect(cluster.port(0)), number)));
    admin(&cluster, &["grow"]);
    let started = Instant::now();
    join(&mut cluster, 3, &["--zone", "c", "--replicas", "5"]);
    until("the move is measured", || {
        metric(&cluster, "groups_moving") * metric(&cluster, "groups_move_remaining_bytes") > 0.0
    });
    await_status(&cluster, "1 of 1 groups have their quorum in a single zone");
    let progress = admin(&cluster, &["balance"]);
    assert!(progress.contains("node 3 has received") && started.elapsed().as_secs() >= 4, "{progress}");
    await_status(&cluster, "the setting replicas differs between nodes: node 3 has 5, and 3 applies");
    await_status(&cluster, " 1,2,3 ");
    assert!(!status(&cluster).contains("single zone"));
    let learners = |cluster: &Cluster| Vec::from_iter(cluster.roles().iter().map(|role| role == "follows"));
    until("each zone has one root voter", || learners(&cluster).ends_with(&[false; 2]));

    cluster.nodes[3].take().unwrap().kill();
    std::fs::remove_dir_all(cluster.dir(3)).unwrap();
    join(&mut cluster, 3, &["--zone", "c"]);
    await_status(&cluster, " 1,2,4 ");
    until("the new node has the root vote", || learners(&cluster).ends_with(&[false, true, false]));
    admin(&cluster, &["remove", "3"]);

    cluster.stop(2);
    damage_largest_table(&shard_tables(&cluster, 2));
    cluster.start(2, &["--zone", "b"]);
    until("the damaged replica is rebuilt", || {
        let mut client = Client::connect(cluster.port(2));
        (0..50).for_each(|number| drop(client.cmd(&format!("READ ANY GET key:{number}"))));
        status(&cluster).contains("node 2 has received")
    });
    admin(&cluster, &["balance"]);
    expect(&mut Client::connect(cluster.port(2)), "DBSIZE => 50");
    std::thread::scope(|scope| {
        scope.spawn(|| admin(&cluster, &["drain", "1"]));
        await_status(&cluster, "node 1 is still draining");
    });
    await_status(&cluster, "node 1 is drained");
    cluster.stop(2);
    tool(0, &["check"], &[&cluster.dir(2)]);
}

fn grown_on(disk: &SmallDisk) -> Cluster {
    let cluster = first_node(&[], &["--groups-per-node", "2"], |cluster| {
        std::fs::create_dir(disk.path().join("data")).unwrap();
        std::os::unix::fs::symlink(disk.path().join("data"), cluster.dir(0)).unwrap();
    });
    admin(&cluster, &["grow"]);
    admin(&cluster, &["balance"]);
    cluster
}

#[test]
#[ignore = "slow; `make soak` runs it"]
fn groups_on_a_full_disk_refuse_writes_and_splits_and_then_recover() {
    let Some(disk) = SmallDisk::create("groups_on_a_full_disk", &DiskSpec { tmpfs_mib: 150, ext4_mib: 128, mkfs: &[] })
    else {
        return;
    };
    let mut cluster = grown_on(&disk);
    admin(&cluster, &["split", "0"]);
    assert!(!status(&cluster).contains("is full"));
    let (mut client, mut stored) = (Client::connect(cluster.port(0)), 0);
    // A refusal may be temporary: a memtable flush frees log space.
    for _ in 0..30 {
        let refusal =
            (stored..).map(|number| (number, set_random(&mut client, number))).find(|(_, it)| it.is_error()).unwrap();
        assert!(text(&refusal.1).starts_with("MISCONF no space left for the disk of node 0"), "{}", text(&refusal.1));
        stored = refusal.0;
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    assert!(stored > 400 && metric(&cluster, "refuses_writes") > 0.0, "{stored}");
    await_status(&cluster, "the disk of node 0 is full");
    until("the status fails", || set_random(&mut client, stored - 1).is_error() && cluster.run(&["cluster"]).is_err());
    assert!(cluster.run(&["cluster", "split", "0"]).unwrap_err().contains("node 0 has too little free space"));
    cluster.nodes[0].take().unwrap().kill();
    cluster.start(0, &["--groups-per-node", "4"]);
    await_status(&cluster, "cannot split group 8192: node 0 has too little free space");
    assert!(metric(&cluster, "groups_short_of_space") > 0.0);
    let mut client = Client::connect(cluster.port(0));
    expect(&mut client, &format!("DBSIZE => {stored}\nFLUSHALL => OK"));
    (0..stored / 4).for_each(|number| until("writes resume", || !set_random(&mut client, number).is_error()));
    until("the alert ends", || !client.cmd("SET a x").is_error() && metric(&cluster, "refuses_writes") < 1.0);
    assert!(admin(&cluster, &["balance"]).contains("with 4 groups"));
}

#[test]
fn locks_are_read_and_released_on_a_full_disk_by_a_session_that_is_new_to_their_group() {
    let Some(disk) = SmallDisk::create("locks_on_a_full_disk", &DiskSpec { tmpfs_mib: 150, ext4_mib: 128, mkfs: &[] })
    else {
        return;
    };
    let cluster = grown_on(&disk);
    let (mut holder, mut other) = (Client::connect(cluster.port(0)), Client::connect(cluster.port(0)));
    let session = Vec::from_iter(holder.cmd("SESSION.OPEN TTL 300000").as_array().unwrap().iter().map(text)).join(" ");
    assert!(!holder.cmd("LOCK.ACQUIRE l").is_error() && !other.cmd("SESSION.OPEN TTL 300000").is_error());
    assert!(std::fs::write(disk.path().join("filler"), vec![1; 150 << 20]).is_err());
    until("writes are refused", || holder.cmd("SET l x").is_error());
    for command in ["LOCK.INFO l", "LOCK.LIST", "LOCK.SCAN 0", &format!("LOCK.RELEASE l SESSION {session}")] {
        let reply = other.cmd(command);
        assert!(!reply.is_error(), "{command}: {}", text(&reply));
    }
    for command in ["LOCK.ACQUIRE l", "KEY.PUT l x"] {
        let reply = text(&other.cmd(command));
        assert!(reply.starts_with("MISCONF no space left"), "{command}: {reply}");
    }
}

#[test]
fn a_group_does_not_split_while_a_half_would_exceed_its_share_of_a_limit() {
    let cluster = first_node(&["--groups-per-node", "4"], &[], |_| ());
    let mut client = Client::connect(cluster.port(0));
    expect(&mut client, "CACHE.LIMIT 0 800000 allkeys-lru => OK\nCONFIG SET maxmemory 800000 => OK");
    let element = "x".repeat(10_000);
    (0..25).for_each(|_| drop(client.cmd(&format!("RPUSH b {element}"))));
    client.ok("SELECT 1");
    (0..25).for_each(|number| client.ok(&format!("SET {{a}}{number} {element}")));
    admin(&cluster, &["grow"]);
    let said = admin(&cluster, &["balance"]);
    assert!(said.contains("with 2 groups") && said.contains("of the limit of database 0"), "{said}");
    await_status(&cluster, "group 8192 does not split, because the slots 12288-16383 hold 0.3 MB");
    assert!(cluster.run(&["cluster", "split", "8192"]).unwrap_err().contains("0.2 MB of maxmemory"));
    assert!(text(&client.cmd("CACHE.STATS")).contains("fullest-group 8192 fullest-group-percent 62"));
    expect(&mut client, "SET a 1 => OK\nSELECT 0 => OK\nLLEN b => 25\nCACHE.LIMIT 0 2mb allkeys-lru => OK");
    until("the group splits", || admin(&cluster, &["balance"]).contains("with 3 groups"));
    expect(&mut client, "LLEN b => 25");
}

#[test]
fn a_removal_that_counts_on_a_dead_node_drains_nothing() {
    let mut cluster = first_node(&["--groups-per-node", "0"], &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    admin(&cluster, &["grow"]);
    join(&mut cluster, 3, &[]);
    admin(&cluster, &["balance"]);
    cluster.nodes[3].take().unwrap().kill();
    let follower = ((cluster.leader() + 1) % 3).to_string();
    until("the refusal names the dead node", || {
        text(&Client::connect(cluster.port(0)).call(&["CLUSTER", "REMOVE", &follower])).contains("while node 3 is")
    });
    assert!(cluster.run(&["cluster", "remove", &follower]).is_err() && !status(&cluster).contains("drain"));
}

#[test]
fn growth_takes_open_files_from_idle_clients_and_ends_before_the_last() {
    let cluster = first_node(&["--groups-per-node", "2"], &[], |_| ());
    let pid = cluster.nodes[0].as_ref().unwrap().pid().cast_signed();
    cluster.await_voters(1);
    let open = || std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count() as u64;
    let set_limit = |limit| rlimit::prlimit(pid, rlimit::Resource::NOFILE, Some((limit, limit)), None).unwrap();
    set_limit(open() * 9 / 2);
    let mut clients = Vec::from_iter(std::iter::from_fn(|| {
        let mut client = Client::connect(cluster.port(0));
        client.try_call(&["PING"]).is_ok_and(|reply| !reply.is_error()).then_some(client)
    }));
    clients.truncate(clients.len() - 4);
    let log = || cluster.nodes[0].as_ref().unwrap().log_text();
    // The tool itself may lose its connection.
    until("the cluster grows", || cluster.run(&["cluster", "grow"]).is_ok() || log().contains("has given the slots"));
    until("a client is disconnected", || clients.iter_mut().any(|client| client.try_call(&["PING"]).is_err()));
    drop(clients);
    until("it is balanced", || cluster.run(&["cluster", "balance"]).is_ok());
    let mut client = Client::connect(cluster.port(0));
    until("the clients are gone", || client.text("CLIENT LIST").lines().count() == 1);
    set_limit(open() * 3 / 2);
    let mut split = std::process::Command::new(env!("CARGO_BIN_EXE_corering"));
    let mut split = split.args(["cluster", "split", "0", "--port", &cluster.port(0).to_string()]).spawn().unwrap();
    until("a split is refused", || log().contains("needs a higher limit of open files"));
    split.kill().and_then(|()| split.wait()).unwrap();
    until("it serves", || Client::connect(cluster.port(0)).try_call(&["SET", "a", "1"]).is_ok_and(|it| !it.is_error()));
}

#[test]
fn a_cluster_that_refuses_to_grow_does_not_grow() {
    // An attempt takes two sevenths of the failover timeout, and so outlasts the transaction below.
    let mut cluster = Cluster::unstarted(&["--groups-per-node", "1", "--failover", "4000"]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    cluster.await_voters(1);
    let (port, pause) = (cluster.port(0), |ms| std::thread::sleep(Duration::from_millis(ms)));
    until("the cluster grows", || {
        let result = std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut client = Client::connect(port);
                let id = client.text("TX.BEGIN");
                client.ok(&format!("TX.SET {id} a 1"));
                pause(300);
                // It fails if the cluster has grown by now.
                client.cmd(&format!("TX.PREPARE {id} t{id}"));
                pause(500);
                until("it is rolled back", || !client.cmd(&format!("TX.ROLLBACKPREPARED t{id}")).is_error());
            });
            pause(50);
            cluster.run(&["cluster", "grow"])
        });
        if let Err(refusal) = &result {
            pause(1500);
            assert!(!cluster.logs().contains("has given the slots"), "{refusal}");
        }
        result.is_ok()
    });
}

#[test]
fn grow_reports_its_flush_as_progress_which_has_no_timeout() {
    // After the flush, it waits a seventh of the failover timeout for the voters.
    let mut cluster = Cluster::unstarted(&["--groups-per-node", "1", "--failover", "14000"]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    cluster.await_voters(1);
    let output = cluster.run(&["cluster", "grow"]).unwrap();
    assert!(output.contains("in progress: writing the memtables to disk"), "{output}");
}

#[test]
fn the_status_of_one_group_names_a_node_with_another_number_of_replicas() {
    let mut cluster = first_node(&[], &[], |_| ());
    join(&mut cluster, 1, &["--replicas", "5"]);
    await_status(&cluster, "the setting replicas differs between nodes: node 1 has 5, and node 0 has 3");
}

#[test]
fn a_grown_cluster_shrinks_from_five_replicas_to_three() {
    let five = ["--replicas", "5"];
    let mut cluster = first_node(&["--groups-per-node", "0"], &five, |_| ());
    (1..4).for_each(|node| join(&mut cluster, node, &five));
    let mut fifth = Cluster::unstarted(cluster.flags);
    fifth.start(0, &["--join", &cluster.invitation("invite"), "--replicas", "5"]);
    await_status(&cluster, "2 of 5 voters can fail");
    ["grow", "balance"].into_iter().for_each(|step| _ = admin(&cluster, &[step]));
    expect(&mut Client::connect(cluster.port(0)), "SET k v => OK");
    drop(fifth);
    for node in 0..4 {
        cluster.stop(node);
        cluster.start(node, &[]);
    }
    for node in ["4", "3"] {
        until("it is removed", || {
            cluster.run(&["cluster", "lead", "0"]).and(cluster.run(&["cluster", "remove", node])).is_ok()
        });
    }
    await_status(&cluster, "1 of 3 voters can fail");
    cluster.nodes[2].take().unwrap().kill();
    until("two nodes serve", || text(&Client::connect(cluster.port(0)).cmd("GETSET k v")) == "v");
}

#[test]
fn the_status_names_a_node_without_the_backup_directory_of_the_others() {
    let (mut cluster, backup) = (first_node(&[], &[], |_| ()), tempfile::tempdir().unwrap());
    assert!(!status(&cluster).contains("save-to"));
    join(&mut cluster, 1, &["--save-to", backup.path().to_str().unwrap()]);
    await_status(&cluster, "node 0 has no `save-to`, unlike node 1");
}

#[test]
fn a_change_of_users_or_settings_or_a_kill_succeeds_only_if_every_group_has_it() {
    let mut cluster = first_node(&["--groups-per-node", "1"], &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    join(&mut cluster, 3, &[]);
    grow(&cluster);
    let mut client = Client::connect(cluster.port(0));
    cluster.stop(3);
    until("a change needs only quorums", || !client.cmd("ACL SETUSER u on >word +@all ~*").is_error());
    let session = text(&client.cmd("SESSION.OPEN TTL 600000"));
    let kill = format!("SESSION.KILL {}", session.split(' ').next().unwrap());
    // The root group keeps its quorum, and some other group does not.
    cluster.stop(2);
    // The second changes nothing more.
    for change in ["ACL DELUSER u", "ACL DELUSER u", "CONFIG SET maxmemory 1gb loglevel warning"] {
        expect(&mut client, &format!("{change} => UNKNOWN the change is stored, but is not confirmed by node…"));
    }
    expect(&mut client, "MULTI => OK\nSET k v => QUEUED\nACL SETUSER w on => QUEUED");
    expect(&mut client, "EXEC => EXECABORT Transaction discarded because of: CLUSTERDOWN other nodes do not answer;…");
    expect(&mut client, "CONFIG GET loglevel => loglevel warning");
    (0..2).for_each(|_| expect(&mut client, &format!("{kill} => UNKNOWN the session has ended, but…")));
    cluster.start(2, &[]);
    until("the kill is confirmed", || text(&client.cmd(&kill)).starts_with("NOSESSION"));
    until("the change succeeds", || client.cmd("ACL DELUSER u") == Value::Integer(0));
    assert!(Client::connect(cluster.port(2)).cmd("AUTH u word").is_error());
}

/// Only a backup counts as a save, although a failed one and a compaction also flush.
fn check_unsaved_writes(client: &mut Client, backup: &Path) {
    let unsaved = |client: &mut Client| {
        let info = client.text("INFO persistence");
        info.lines().find_map(|line| line.strip_prefix("rdb_changes_since_last_save:")).unwrap().parse::<u64>().unwrap()
    };
    (0..100).for_each(|_| client.ok("SET a 2"));
    std::fs::write(backup.join("foreign"), "").unwrap();
    assert!(client.cmd("SAVE").is_error());
    assert!(unsaved(client) >= 100);
    std::fs::remove_file(backup.join("foreign")).unwrap();
    client.ok("SAVE");
    assert!(unsaved(client) < 100);
}
