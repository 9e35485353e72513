//! Elections, leases and the Raft log of real nodes.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;

use corering_resp::Value;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, KillOnDrop, Server, corering, flip_bit, until};

const KEYS: i64 = 20;
const QUARANTINED: &str = "this node does not vote";

fn call(cluster: &Cluster, at: usize, command: &[&str]) -> Option<Value> {
    Client::try_connect(cluster.port(at)).ok()?.try_call(command).ok()
}

/// Repeats a write until it is acknowledged: the machine may be busy enough for an election.
fn set(cluster: &Cluster, at: usize, key: &str, value: &str) {
    until("a write is acknowledged", || matches!(call(cluster, at, &["SET", key, value]), Some(Value::Simple(_))));
}

fn write_keys(cluster: &Cluster, at: usize) {
    (0..KEYS).for_each(|number| set(cluster, at, &format!("key:{number}"), &format!("value {number}.")));
}

fn count_keys(cluster: &Cluster, at: usize) -> i64 {
    let mut count = None;
    until("the cluster serves", || {
        count = call(cluster, at, &["DBSIZE"]).and_then(|reply| reply.as_integer());
        count.is_some()
    });
    count.unwrap()
}

fn kill(cluster: &mut Cluster, at: usize) {
    cluster.nodes[at].take().unwrap().kill();
}

fn log_of(cluster: &Cluster, at: usize) -> String {
    std::fs::read_to_string(cluster.dir(at).with_extension("log")).unwrap()
}

/// The segment of the Raft log with the last of the keys, and the offset of its value.
fn last_write(dir: &Path) -> (PathBuf, u64) {
    let value = format!("value {}.", KEYS - 1);
    let offset_in = |path: PathBuf| {
        let offset = std::fs::read(&path).ok()?.windows(value.len()).rposition(|bytes| bytes == value.as_bytes())?;
        Some((path, offset as u64))
    };
    let segments = std::fs::read_dir(dir.join("entries")).unwrap().map(|entry| entry.unwrap().path());
    segments.filter_map(offset_in).max().expect("the log has the last write")
}

/// Gives every file a new inode, as a move to another file system does.
fn move_by_copying(dir: &Path) {
    let old = dir.with_extension("old");
    std::fs::rename(dir, &old).unwrap();
    assert!(Command::new("cp").arg("-aT").args([&old, dir]).status().unwrap().success());
    std::fs::remove_dir_all(old).unwrap();
}

/// Waits until the node has received a snapshot and rejoined as a voter. Then checks that it counts
/// towards a quorum.
fn await_rejoin(cluster: &mut Cluster, at: usize, joins: usize) {
    until("the node gets a snapshot", || log_of(cluster, at).matches("joined the cluster").count() >= joins);
    until("it votes again", || {
        let roles = cluster.roles();
        roles.len() == NODES && roles.iter().all(|role| role != "follows") && cluster.lag(at) == Some(0)
    });
    kill(cluster, (at + 1) % NODES);
    assert_eq!(count_keys(cluster, at), KEYS);
    set(cluster, at, "one", "more");
}

#[test]
fn a_node_with_a_damaged_log_loses_no_acknowledged_write_and_gets_a_snapshot() {
    let mut cluster = Cluster::new(&[]);
    kill(&mut cluster, 2);
    write_keys(&cluster, 0);
    [1, 0].into_iter().for_each(|at| kill(&mut cluster, at));
    let (segment, _) = last_write(&cluster.dir(1));
    flip_bit(&segment, 19);

    [1, 2].into_iter().for_each(|at| cluster.start(at, &[]));
    let log = log_of(&cluster, 1);
    assert!(log.contains(QUARANTINED) && log.contains(segment.file_name().unwrap().to_str().unwrap()), "{log}");
    // The refusal comes after three election timeouts.
    let reply = call(&cluster, 2, &["DBSIZE"]);
    assert!(matches!(&reply, Some(Value::Error(text)) if text.starts_with(b"CLUSTERDOWN")), "{reply:?}");
    assert!(segment.exists(), "nothing is discarded without a leader");

    cluster.start(0, &[]);
    assert_eq!(count_keys(&cluster, 0), KEYS);
    await_rejoin(&mut cluster, 1, 2);
}

#[test]
fn the_only_voter_refuses_a_log_whose_last_write_is_damaged() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("node");
    let cluster_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port().to_string();
    let flags = ["--shards", "1", "--cluster-port", &cluster_port];
    let mut server = Server::start_in(&dir, &flags);
    assert!(corering(&["cluster", "start", "--port", &server.port.to_string()]).status.success());
    let value = format!("value {}.", KEYS - 1);
    until("the node serves", || {
        let reply = Client::try_connect(server.port).and_then(|mut client| client.try_call(&["SET", "key", &value]));
        matches!(reply, Ok(Value::Simple(_)))
    });
    assert!(server.stop().success());
    let (segment, offset) = last_write(&dir);
    flip_bit(&segment, offset);

    let (status, log) = Server::try_start_in(&dir, &flags).err().expect("it does not start");
    assert_eq!(status.code(), Some(2), "{log}");
    assert!(log.contains(&format!("{} is damaged", segment.display())), "{log}");
}

#[test]
fn a_moved_replica_gets_a_snapshot_and_can_be_made_standalone() {
    let mut cluster = Cluster::new(&[]);
    write_keys(&cluster, 0);
    // A killed leader leaves its database marked as open.
    let leader = cluster.leader();
    kill(&mut cluster, leader);
    move_by_copying(&cluster.dir(leader));
    cluster.start(leader, &[]);
    assert!(log_of(&cluster, leader).contains(QUARANTINED), "{}", cluster.logs());
    await_rejoin(&mut cluster, leader, 1 + usize::from(leader > 0));

    kill(&mut cluster, leader);
    let dir = cluster.dir(leader);
    move_by_copying(&dir);
    let alone = corering(&["cluster", "alone", dir.to_str().unwrap()]);
    assert!(alone.status.success(), "{}", String::from_utf8_lossy(&alone.stderr));
    assert_eq!(Server::start_in(&dir, &[]).client().integer("DBSIZE"), KEYS + 1);
}

#[test]
fn a_copied_node_without_a_leader_shows_that_it_does_not_vote() {
    let mut cluster = Cluster::new(&[]);
    until("all nodes have the member list", || (0..NODES).all(|at| cluster.lag(at) == Some(0)));
    (0..NODES).for_each(|at| kill(&mut cluster, at));
    move_by_copying(&cluster.dir(0));
    // An existing member ignores `join`, whatever its value.
    cluster.start(0, &["--join", "stale"]);
    let table = corering(&["cluster", "--port", &cluster.port(0).to_string()]).stdout;
    let table = String::from_utf8_lossy(&table);
    let roles: Vec<&str> = table.lines().skip(1).take(NODES).filter_map(|row| row.split_whitespace().nth(3)).collect();
    assert_eq!(roles, ["follows", "votes", "votes"], "{table}");
    assert!(table.contains(QUARANTINED) && table.contains("was copied"), "{table}");
}

#[test]
fn a_learner_notifies_systemd_while_it_joins_follows_and_gets_a_snapshot() {
    let cluster = Cluster::new(&[]);
    let (dir, (port, cluster_port)) = (cluster.dir(NODES), cluster.ports[NODES]);
    let path = dir.with_extension("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_nonblocking(true).unwrap();
    let await_notification = |start: &str| {
        let mut buffer = [0; 4096];
        until(start, || socket.recv(&mut buffer).is_ok_and(|len| buffer[..len].starts_with(start.as_bytes())));
    };
    let mut serve = Command::new(env!("CARGO_BIN_EXE_corering"));
    serve.args(["serve", "--role", "learner", "--join", &cluster.invitation("invite")]).arg("--dir").arg(&dir);
    serve.args(["--port", &port.to_string(), "--cluster-port", &cluster_port.to_string()]);
    serve.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "400000").env_remove("WATCHDOG_PID");
    serve.stderr(std::fs::File::create(dir.with_extension("log")).unwrap());
    // The second start is of a copied directory, for which the node restarts itself to get a
    // snapshot.
    for _ in 0..2 {
        let mut node = KillOnDrop(serve.spawn().unwrap());
        for message in ["EXTEND_TIMEOUT_USEC=900000000\nWATCHDOG=1\n", "READY=1\n", "WATCHDOG=1\n", "WATCHDOG=1\n"] {
            await_notification(message);
        }
        let pid = node.0.id().to_string();
        assert_eq!(std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap(), "corering\n");
        assert!(Command::new("kill").arg(&pid).status().unwrap().success());
        await_notification("STOPPING=1\n");
        assert!(node.0.wait().unwrap().success());
        move_by_copying(&dir);
    }
}

#[test]
fn an_isolated_leader_with_a_longer_failover_timeout_serves_no_stale_read() {
    let mut cluster = Cluster::new(&[]);
    cluster.stop(0);
    // Its lease would last 21 s.
    cluster.start(0, &["--failover", "60000"]);
    set(&cluster, 1, "key", "old");
    let mut reader = None;
    until("the node leads", || {
        let _ = cluster.run(&["cluster", "lead", "0"]);
        reader = Client::try_connect(cluster.port(0)).ok();
        let reply = reader.as_mut().and_then(|reader| reader.try_call(&["GET", "key"]).ok());
        reply.is_some_and(|reply| reply.as_bytes() == Some(b"old")) && cluster.leader() == 0
    });
    assert!(log_of(&cluster, 0).contains("`failover` differs between nodes"), "{}", cluster.logs());

    // The others elect a leader while node 0 is paused, and are killed before it can learn of that.
    cluster.nodes[0].as_ref().unwrap().signal("STOP");
    let serves = |at| log_of(&cluster, at).matches("this node is now the leader").count();
    let before = serves(1) + serves(2);
    until("another node leads", || serves(1) + serves(2) > before);
    set(&cluster, 1, "key", "new");
    [1, 2].into_iter().for_each(|at| kill(&mut cluster, at));
    let mut reader = reader.unwrap();
    reader.send(&["GET", "key"]).unwrap();
    reader.stream().set_read_timeout(Some(std::time::Duration::from_secs(2))).unwrap();
    cluster.nodes[0].as_ref().unwrap().signal("CONT");
    let reply = reader.reply();
    assert!(matches!(reply, Err(_) | Ok(Value::Error(_))), "{reply:?}");
}

#[test]
fn a_cluster_keeps_its_algorithm_through_joins_failovers_and_removals() {
    for (chosen, name) in [(None, "raft"), (Some("paxos"), "paxos")] {
        let mut cluster = Cluster::bootstrap_after(&[], |cluster| {
            for arguments in [&["CONSENSUS", "zab"][..], &["CONSENSUS"], &["ALGORITHM", "paxos"]] {
                let reply = call(cluster, 0, &[&["CLUSTER", "START"], arguments].concat());
                assert!(matches!(reply, Some(Value::Error(_))), "{reply:?}");
            }
            cluster.consensus = chosen.map(str::to_owned);
        });
        write_keys(&cluster, 0);
        let first = cluster.leader();
        kill(&mut cluster, first);
        let last = crate::cluster_failover::connect_to_next_leader(&cluster, first).1;
        // No write follows the removals, and the last node must still know that they are committed.
        for node in [first, NODES - first - last] {
            let reply = call(&cluster, last, &["CLUSTER", "REMOVE", &node.to_string()]);
            assert!(matches!(reply, Some(Value::Simple(_))), "{reply:?}");
            cluster.nodes[node] = None;
        }
        kill(&mut cluster, last);
        cluster.start(last, &[]);
        assert_eq!(count_keys(&cluster, last), KEYS);
        let status = cluster.run(&["cluster"]).unwrap();
        assert!(status.contains(&format!("consensus: {name}\n")), "{status}");
    }
}

#[test]
fn the_log_gets_the_edit_of_a_large_collection_and_no_page() {
    let cluster = Cluster::new(&[]);
    let fill = "for i = 1, 2000 do redis.call('hset', 'large', i, 'untouched') end return 1";
    until("the hash is filled", || call(&cluster, cluster.leader(), &["EVAL", fill, "0"]) == Some(Value::Integer(1)));
    let occurrences = |node: usize, text: &str| {
        let found = Command::new("grep").args(["-rahoF", text]).arg(cluster.dir(node).join("entries")).output();
        found.unwrap().stdout.len() / (text.len() + 1)
    };
    // Pages, which repeat a field's neighbours, are logged until the leader knows that all members redo edits.
    let mut round = 0;
    until("a change is logged without its neighbours", || {
        round += 1;
        let (leader, value) = (cluster.leader(), format!("round {round}."));
        let before = occurrences(leader, "untouched");
        call(&cluster, leader, &["HSET", "large", "1000", &value]);
        before > 0 && occurrences(leader, &value) > 0 && occurrences(leader, "untouched") == before
    });
}
