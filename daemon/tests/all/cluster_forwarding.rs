//! What a connection to a cluster node keeps over failovers, and what belongs to the node itself.

use std::time::{Duration, Instant};

use corering_resp::Value;

use crate::common::client::encode;
use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server, until};

fn connect(cluster: &Cluster, node: usize, setup: &[&str]) -> Client {
    let mut client = Client::connect(cluster.port(node));
    for line in setup {
        let reply = client.cmd(line);
        assert!(!matches!(reply, Value::Error(_)), "{line}: {reply:?}");
    }
    client
}

fn leader_and_follower(cluster: &Cluster) -> (usize, usize) {
    let leader = cluster.leader();
    (leader, (leader + 1) % NODES)
}

/// Acquires `door` in a new bound session. Returns the command that binds that on another connection.
fn acquire_door(client: &mut Client, ttl_ms: u64) -> String {
    let key = crate::dumps::flat(&client.cmd(&format!("SESSION.OPEN TTL {ttl_ms} BIND 0")));
    assert!(client.cmd("LOCK.ACQUIRE door").as_array().is_some());
    format!("SESSION.USE {key} BIND 0")
}

fn next(client: &mut Client) -> String {
    String::from_utf8_lossy(&client.raw_reply().unwrap()).replace("\r\n", " ")
}

#[track_caller]
fn assert_contains(text: String, part: &str) {
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}

#[test]
fn a_connection_keeps_its_state_while_its_node_changes_roles() {
    let mut cluster = Cluster::new(&[]);
    let mut writer = connect(&cluster, 1, &[]);
    let mut subscriber = connect(&cluster, 1, &["SUBSCRIBE news"]);
    let mut watcher = connect(&cluster, 1, &["KEY.WATCH watched"]);
    let mut tracker = connect(&cluster, 1, &["HELLO 3", "CLIENT TRACKING ON BCAST PREFIX watched"]);
    let mut holder = connect(&cluster, 1, &["SESSION.OPEN TTL 2000 BIND 0", "LOCK.ACQUIRE door"]);
    let mut unchanged = connect(&cluster, 1, &["SELECT 3", "SET n 1", "WATCH n", "MULTI", "INCR n"]);
    let mut changed = connect(&cluster, 1, &["WATCH watched", "MULTI", "INCR n"]);
    let (mut blocked, transaction) = (connect(&cluster, 1, &[]), writer.text("TX.BEGIN"));
    blocked.send(&["BLPOP", "jobs", "0"]).unwrap();
    let changes: [fn(&mut Cluster); 4] = [
        |cluster| cluster.move_leader_to(2),
        |cluster| cluster.move_leader_to(1),
        Cluster::depose_leader,
        |cluster| {
            cluster.move_leader_to(0);
            cluster.nodes[0].take().unwrap().kill();
        },
    ];
    for (round, change) in changes.into_iter().enumerate() {
        writer.ok(&format!("SET watched before{round}"));
        change(&mut cluster);
        writer.ok(&format!("SET watched after{round}"));
        assert_contains(next(&mut watcher), &format!("before{round}"));
        assert_contains(next(&mut watcher), &format!("after{round}"));
        assert_eq!(writer.integer(&format!("PUBLISH news issue{round}")), 1);
        assert_contains(next(&mut subscriber), &format!("issue{round}"));
        until("the cache is emptied", || next(&mut tracker).ends_with("invalidate _ "));
    }
    assert_eq!(unchanged.cmd("EXEC"), Value::Array(vec![Value::Integer(2)]));
    assert_eq!(changed.call_raw(&["EXEC"]), b"*-1\r\n");
    assert_contains(writer.text(&format!("TX.GET {transaction} n")), "CONFLICT");
    assert_eq!(writer.text(&format!("TX.BEGIN AGAIN {transaction}")).len(), transaction.len());
    writer.integer("RPUSH jobs job");
    assert_contains(next(&mut blocked), "job ");
    writer.ok("SET watched-last 1");
    until("tracking goes on", || next(&mut tracker).contains("watched-last"));
    writer.cmd("SESSION.OPEN");
    assert_contains(writer.text("LOCK.ACQUIRE door WAIT 2500"), "LOCKTIMEOUT");
    holder.integer("LOCK.RENEW door");
    drop(holder);
    assert!(writer.cmd("LOCK.ACQUIRE door BLOCK").as_array().is_some());
}

#[test]
fn without_a_leader_an_error_says_whether_the_command_may_have_happened() {
    let cluster = Cluster::new(&[]);
    cluster.move_leader_to(0);
    let (mut sent, mut unsent) = (connect(&cluster, 2, &["SET n 0"]), connect(&cluster, 2, &[]));
    let others = |signal| cluster.nodes[..2].iter().flatten().for_each(|node| node.signal(signal));
    others("STOP");
    sent.send_raw(b"INCR n\r\nGET n\r\n").unwrap();
    assert!(unsent.cmd("CLUSTER STATUS").as_array().is_some(), "the node reports its own view");

    // The node reads no more than one batch of a client that it cannot serve.
    let mut flood = connect(&cluster, 2, &[]);
    flood.stream().set_write_timeout(Some(Duration::from_millis(300))).unwrap();
    let request = encode(&[b"GET".as_slice(), &[b'k'; 1000]]).repeat(1000);
    assert!((0..64).any(|_| flood.send_raw(&request).is_err()));
    drop(flood);

    let started = Instant::now();
    unsent.send_raw(b"INCR never\r\nPING\r\nBLPOP jobs 0\r\n").unwrap();
    ["-CLUSTERDOWN", "+PONG", "-CLUSTERDOWN"].into_iter().for_each(|reply| assert_contains(next(&mut unsent), reply));
    assert!((5..10).contains(&started.elapsed().as_secs()), "a pipeline waits once: {:?}", started.elapsed());
    ["-UNKNOWN", "-CLUSTERDOWN"].into_iter().for_each(|reply| assert_contains(next(&mut sent), reply));
    others("CONT");
    cluster.leader();
    assert_eq!(unsent.integer("EXISTS never"), 0);
    assert!(sent.integer("INCR n") <= 2);
}

#[test]
fn the_leader_drops_the_clients_of_a_silent_node_and_takes_them_back() {
    let cluster = Cluster::new(&[]);
    let mut local = connect(&cluster, 0, &["SESSION.OPEN"]);
    let mut remote = connect(&cluster, 1, &["SESSION.OPEN TTL 2000 BIND 0", "LOCK.ACQUIRE door"]);
    remote.send(&["BLPOP", "jobs", "0"]).unwrap();
    let mut observer = connect(&cluster, 1, &[]);
    until("the client is blocked", || observer.text("INFO clients").contains("blocked_clients:1"));
    let follower = cluster.nodes[1].as_ref().unwrap();
    follower.signal("STOP");
    assert!(local.cmd("LOCK.ACQUIRE door WAIT 20000").as_array().is_some());
    local.integer("RPUSH jobs first second");
    assert_eq!(local.integer("LLEN jobs"), 2);
    follower.signal("CONT");
    assert_contains(next(&mut remote), "first");
    assert_eq!(local.integer("LLEN jobs"), 1);
}

#[test]
fn a_node_lists_its_own_clients() {
    let cluster = Cluster::new(&[]);
    let mut leader = connect(&cluster, 0, &[]);
    let mut follower = connect(&cluster, 1, &["CLIENT SETNAME here", "SET k v"]);
    let address = follower.stream().local_addr().unwrap();
    assert_contains(follower.text("CLIENT LIST"), &format!("addr={address} "));
    assert!(!leader.text("CLIENT LIST").contains("name=here"));
    assert_contains(follower.text("INFO everything"), &format!("tcp_port:{}", cluster.port(1)));
    assert_contains(follower.text("REPLICAOF NO ONE"), "corering cluster lead");
    assert_contains(follower.text("INFO"), "db0:keys=1");
}

#[test]
fn wait_counts_no_replica_for_writes_that_a_failover_may_have_lost() {
    let mut cluster = Cluster::new(&["--durability", "none"]);
    let (leader, follower) = leader_and_follower(&cluster);
    let mut client = connect(&cluster, follower, &["SET k first"]);
    let mut confirmed = connect(&cluster, follower, &["SET k first", "WAIT 1 0"]);
    // After RESET, as after a move to another thread, it has no session at the leader.
    let mut unlinked = connect(&cluster, follower, &["SET k first", "RESET"]);
    cluster.nodes[leader].take().unwrap().kill();
    assert_eq!(client.integer("WAIT 1 0"), 0);
    assert_eq!(unlinked.integer("WAIT 1 0"), 0);
    assert_eq!(confirmed.integer("WAIT 1 0"), 1);
    client.ok("SET k second");
    assert_eq!(client.integer("WAIT 1 0"), 1);
}

#[test]
fn a_large_reply_that_a_failover_loses_is_reported_and_not_repeated() {
    let mut cluster = Cluster::new(&[]);
    let (leader, follower) = leader_and_follower(&cluster);
    let (mut local, mut remote) = (connect(&cluster, leader, &[]), connect(&cluster, follower, &[]));
    // More than the socket of a stopped node takes.
    local.call(&["RPUSH", "staged", &"x".repeat(3 << 20), "second"]);
    remote.send(&["BLPOP", "jobs", "0"]).unwrap();
    until("the client is blocked", || {
        connect(&cluster, follower, &[]).text("INFO clients").contains("blocked_clients:1")
    });
    cluster.nodes[follower].as_ref().unwrap().signal("STOP");
    local.ok("RENAME staged jobs");
    until("the element is popped", || local.integer("LLEN jobs") == 1);
    cluster.nodes[leader].take().unwrap().kill();
    cluster.nodes[follower].as_ref().unwrap().signal("CONT");
    assert!(next(&mut remote).starts_with("-REPLYLOST"));
    assert_eq!(remote.text("LPOP jobs"), "second");
}

/// Law 28.
#[test]
fn a_node_that_has_missed_a_new_password_gets_no_command_run_with_the_old_one() {
    let cluster = Cluster::new(&["--user", "app on >old ~* +@all"]);
    let (leader, follower) = leader_and_follower(&cluster);
    let (mut admin, mut client) = (connect(&cluster, leader, &[]), connect(&cluster, follower, &["PING"]));
    let follower = cluster.nodes[follower].as_ref().unwrap();
    follower.signal("STOP");
    admin.ok("ACL SETUSER app resetpass >new");
    admin.ok("ACL SETUSER default -set");
    client.send_raw(b"AUTH app old\r\nSET k v\r\n").unwrap();
    follower.signal("CONT");
    let reply = client.reply().and_then(|_| client.reply());
    assert!(matches!(reply, Err(_) | Ok(Value::Error(_))), "{reply:?}");
    assert_eq!(admin.integer("EXISTS k"), 0);
}

#[test]
fn no_second_process_enters_the_directory_of_a_node_that_has_saved_a_change() {
    let cluster = Cluster::new(&[]);
    connect(&cluster, 0, &["ACL SETUSER app on"]);
    let spare_port = cluster.ports[NODES].1.to_string();
    for dir in (0..NODES).map(|node| cluster.dir(node)) {
        let (status, log) = Server::try_start_in(&dir, &["--cluster-port", &spare_port]).err().expect("no start");
        assert_eq!(status.code(), Some(5), "{log}");
        assert_contains(log, "is in use by a running node");
    }
}

#[test]
fn a_failover_skips_no_stream_entry_and_keeps_no_lock_of_a_closed_connection() {
    let mut cluster = Cluster::new(&[]);
    let (leader, follower) = leader_and_follower(&cluster);
    let other = (follower + 1) % NODES;
    let mut writer = connect(&cluster, other, &["XADD events 1-1 old 1", "SESSION.OPEN TTL 600000"]);
    let (mut reader, _probe) = (connect(&cluster, follower, &[]), connect(&cluster, follower, &["SUBSCRIBE probe"]));
    reader.send(&["XREAD", "BLOCK", "0", "STREAMS", "events", "missing", "$", "$"]).unwrap();
    until("it is blocked", || connect(&cluster, follower, &[]).text("INFO clients").contains("blocked_clients:1"));
    // The entry is added while the reader has no session at the leader.
    cluster.nodes[follower].as_ref().unwrap().signal("STOP");
    until("the link is closed", || writer.integer("PUBLISH probe x") == 0);
    writer.cmd("XADD events 2-1 new 1");
    cluster.nodes[follower].as_ref().unwrap().signal("CONT");
    let entries = next(&mut reader);
    assert!(entries.contains("new") && !entries.contains("old"), "{entries}");

    cluster.move_leader_to(leader);
    let holder = connect(&cluster, follower, &["SESSION.OPEN TTL 600000 BIND 0", "LOCK.ACQUIRE door LEASE 600000"]);
    cluster.nodes[leader].take().unwrap().kill();
    // Its reply follows the end of the link.
    reader.cmd("INFO keyspace");
    drop(holder);
    assert!(writer.cmd("LOCK.ACQUIRE door WAIT 20000").as_array().is_some());
}

#[test]
fn a_client_whose_node_was_silent_learns_of_the_lock_that_it_has_lost() {
    let cluster = Cluster::new(&["--failover", "2000"]);
    let (leader, follower) = leader_and_follower(&cluster);
    let mut holder = connect(&cluster, follower, &["HELLO 3", "SESSION.OPEN TTL 2000 BIND 0", "LOCK.ACQUIRE name"]);
    let node = cluster.nodes[follower].as_ref().unwrap();
    node.signal("STOP");
    let _rival = connect(&cluster, leader, &["SESSION.OPEN BIND 0", "LOCK.ACQUIRE name WAIT 60000"]);
    node.signal("CONT");
    assert!(holder.raw_reply().unwrap().starts_with(b">3\r\n$9\r\nlock-lost\r\n$4\r\nname\r\n"));
}

#[test]
fn a_connection_of_a_silent_node_does_not_take_its_session_back() {
    let cluster = Cluster::new(&["--failover", "2000"]);
    let (leader, follower) = leader_and_follower(&cluster);
    let (mut old, mut new) = (connect(&cluster, follower, &["HELLO 3"]), connect(&cluster, leader, &[]));
    let bind = acquire_door(&mut old, 600_000);
    old.send_raw(b"SUBSCRIBE probe\r\n").unwrap();
    let subscribers = |count| {
        let mut client = connect(&cluster, leader, &[]);
        until("the leader has noticed", || client.integer("PUBLISH probe x") == count);
    };
    subscribers(1);
    let node = cluster.nodes[follower].as_ref().unwrap();
    node.signal("STOP");
    subscribers(0);
    new.ok(&bind);
    node.signal("CONT");
    subscribers(1);
    drop(old);
    subscribers(0);
    let mut rival = connect(&cluster, leader, &["SESSION.OPEN BIND 0"]);
    assert_contains(crate::dumps::flat(&rival.cmd("LOCK.ACQUIRE door WAIT 300")), "LOCKTIMEOUT");
    drop(new);
    assert!(rival.cmd("LOCK.ACQUIRE door WAIT 20000").as_array().is_some());
}

#[test]
fn a_given_up_bind_does_not_end_a_session_whose_holder_is_cut_off() {
    for leader in [0, 1] {
        let cluster = Cluster::new(&["--failover", "20000"]);
        let mut holder = connect(&cluster, 2, &["HELLO 3"]);
        let bind = acquire_door(&mut holder, 600_000);
        holder.send_raw(b"SUBSCRIBE probe\r\n").unwrap();
        next(&mut holder);
        let node = cluster.nodes[2].as_ref().unwrap();
        node.signal("STOP");
        // Node 0 sees the holder's link end. Node 1 has never seen the holder.
        cluster.move_leader_to(leader);
        let mut rival = connect(&cluster, leader, &["SESSION.OPEN BIND 0"]);
        until("the holder is cut off", || rival.integer("PUBLISH probe x") == 0);
        drop(connect(&cluster, leader, &[&bind, "SESSION.OPEN TTL 600000 BIND 0", "LOCK.ACQUIRE closed"]));
        // A session that was opened at this leader waits for nobody.
        assert!(rival.cmd("LOCK.ACQUIRE closed WAIT 10000").as_array().is_some());
        assert_contains(crate::dumps::flat(&rival.cmd("LOCK.ACQUIRE door WAIT 300")), "LOCKTIMEOUT");
        node.signal("CONT");
        until("the holder is back", || rival.integer("PUBLISH probe x") == 1);
        assert_contains(crate::dumps::flat(&rival.cmd("LOCK.ACQUIRE door")), "LOCKED");
        if leader == 0 {
            // The wait for its return, of a minute, is over.
            drop(holder);
            assert!(rival.cmd("LOCK.ACQUIRE door WAIT 20000").as_array().is_some());
        }
    }
}

#[test]
fn a_new_leader_waits_for_the_bound_connections_of_the_former_one() {
    let mut cluster = Cluster::new(&[]);
    let (leader, follower) = leader_and_follower(&cluster);
    let mut holder = connect(&cluster, leader, &[]);
    let bind = acquire_door(&mut holder, 600_000);
    let paused = cluster.nodes[leader].take().unwrap();
    let started = Instant::now();
    paused.signal("STOP");
    until("another node leads", || cluster.leader() != leader);
    drop(connect(&cluster, follower, &[&bind]));
    connect(&cluster, follower, &["SESSION.OPEN BIND 0", "LOCK.ACQUIRE door WAIT 20000"]);
    assert!(started.elapsed() > Duration::from_secs(5), "{:?}", started.elapsed());
}

#[test]
fn a_binding_survives_the_expiry_of_its_session_at_a_paused_leader() {
    let mut cluster = Cluster::new(&["--failover", "2000"]);
    let (leader, follower) = leader_and_follower(&cluster);
    let mut holder = connect(&cluster, leader, &[]);
    let bind = acquire_door(&mut holder, 5000);
    let second = connect(&cluster, follower, &[&bind]);
    let paused = cluster.nodes[leader].take().unwrap();
    paused.signal("STOP");
    std::thread::sleep(Duration::from_millis(5500));
    until("another node leads", || cluster.leader() != leader);
    paused.signal("CONT");
    holder.ok("SET reaches leader");
    drop(second);
    let mut rival = connect(&cluster, follower, &["SESSION.OPEN BIND 0"]);
    // This outlasts the new leader's wait for other connections.
    assert_contains(crate::dumps::flat(&rival.cmd("LOCK.ACQUIRE door WAIT 6500")), "LOCKTIMEOUT");
}

#[test]
fn the_status_names_a_node_with_another_failover_timeout() {
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &["--failover", "2000"]);
    let invitation = cluster.invitation("start");
    cluster.start(1, &["--failover", "9000", "--join", &invitation]);
    until("the warning", || cluster.run(&["cluster"]).is_ok_and(|text| text.contains("the setting failover differs")));
}

#[test]
fn a_runaway_script_ends_with_its_leader() {
    let mut cluster = Cluster::new(&["--busy-reply-threshold", "300"]);
    let (leader, follower) = leader_and_follower(&cluster);
    let (mut runaway, mut other) = (connect(&cluster, follower, &[]), connect(&cluster, follower, &[]));
    runaway.send(&["EVAL", "redis.call('set', 'k', 1) while true do end", "0"]).unwrap();
    until("the leader is busy", || other.cmd("SET other 1").is_error());
    cluster.nodes[leader].take().unwrap().kill();
    assert_contains(next(&mut runaway), "busy-reply-threshold after a failover");
    assert_eq!(other.integer("EXISTS k"), 0);
}
