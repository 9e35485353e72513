//! Cluster operations: joins, removals, address changes and status.

use std::io::Write as _;
use std::net::TcpStream;

use corering_resp::Value;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server, corering, until};

/// Sends one request on a new connection. Returns `None` if the connection fails.
fn try_call(cluster: &Cluster, at: usize, request: &[&str]) -> Option<Value> {
    Client::try_connect(cluster.port(at)).ok()?.try_call(request).ok()
}

pub fn await_write(cluster: &Cluster, at: usize) {
    until("a write is acknowledged", || {
        try_call(cluster, at, &["SET", "k", "v"]) == Some(Value::Simple(b"OK".to_vec()))
    });
}

fn await_log(cluster: &Cluster, at: usize, text: &str) {
    until(text, || std::fs::read_to_string(cluster.dir(at).with_extension("log")).unwrap().contains(text));
}

fn leader_and_followers(cluster: &Cluster) -> (usize, usize, usize) {
    let leader = cluster.leader();
    (leader, (leader + 1) % NODES, (leader + 2) % NODES)
}

#[test]
fn a_node_that_joins_after_a_leadership_transfer_follows() {
    let mut cluster = Cluster::new(&[]);
    await_write(&cluster, 0);
    assert_eq!(cluster.run(&["cluster", "lead", "1"]).unwrap(), "node 1 is now the leader\n");
    Client::connect(cluster.port(1)).ok("SET at-once 1");
    await_write(&cluster, 0);
    cluster.add_spare();
    await_write(&cluster, NODES);
    until("the new node has caught up", || cluster.lag(NODES) == Some(0));
}

#[test]
fn a_node_that_missed_a_join_follows_the_new_node() {
    let mut cluster = Cluster::new(&[]);
    cluster.stop(2);
    await_write(&cluster, 0);
    cluster.add_spare();
    until("the new node has caught up", || cluster.lag(NODES) == Some(0));
    cluster.admin("drain", 1);
    until("the new node leads", || cluster.run(&["cluster", "lead", "3"]).is_ok());
    cluster.start(2, &[]);
    until("the old node has caught up", || cluster.lag(2) == Some(0));
}

#[test]
fn a_removal_that_would_lose_the_quorum_is_refused() {
    let mut cluster = Cluster::new(&[]);
    let (leader, healthy, dead) = leader_and_followers(&cluster);
    cluster.nodes[dead] = None;
    until("the leader notices the dead node", || cluster.status().is_some() && cluster.lag(dead).is_none());
    let refusal = cluster.run(&["cluster", "remove", &healthy.to_string()]).unwrap_err();
    assert!(refusal.contains(&format!("without node {healthy}: node {dead} is unresponsive")), "{refusal}");
    await_write(&cluster, leader);
}

#[test]
fn a_removal_that_leaves_one_voter_warns() {
    let cluster = Cluster::new(&["--failover", "2000"]);
    cluster.move_leader_to(0);
    for (node, warns) in [("2", false), ("1", true)] {
        let output = corering(&["cluster", "remove", node, "--port", &cluster.port(0).to_string()]);
        let has_warning = String::from_utf8_lossy(&output.stderr).contains("only one voter is left");
        assert!(output.status.success() && has_warning == warns, "{output:?}");
    }
}

#[test]
fn a_removed_node_logs_its_removal_and_exits() {
    let mut cluster = Cluster::new(&[]);
    let removed = 1 + cluster.leader() % 2;
    let output = cluster.run(&["cluster", "remove", &removed.to_string()]).unwrap();
    assert_eq!(output, format!("node {removed} was removed from the cluster\n"));
    let mut node = cluster.nodes[removed].take().unwrap();
    assert_eq!(node.wait().code(), Some(1));
    assert!(node.log_text().contains("this node was removed from its cluster"), "{}", node.log_text());
    assert_eq!(cluster.try_start(removed, &[]).unwrap_err().0.code(), Some(1));
    await_write(&cluster, 0);
    assert_lacks_new_secret(&cluster, removed);
}

/// Asserts that the remaining nodes have the secret that the removal generated, and that the
/// removed node does not.
fn assert_lacks_new_secret(cluster: &Cluster, removed: usize) {
    let identity = |at: usize| std::fs::read_to_string(cluster.dir(at).join("node")).unwrap();
    let secret = |at: usize| {
        let identity: serde_json::Value = serde_json::from_str(&identity(at)).unwrap();
        identity["removals"][0]["secret"].as_str().map(str::to_owned)
    };
    let [one, other] = [1, 2].map(|step| (removed + step) % NODES);
    until("the members share the new secret", || secret(one).is_some() && secret(one) == secret(other));
    assert!(!identity(removed).contains(&secret(one).unwrap()));
}

#[test]
fn a_node_that_was_removed_while_stopped_gets_no_new_secret() {
    let mut cluster = Cluster::new(&[]);
    let removed = 1 + cluster.leader() % 2;
    cluster.stop(removed);
    until("the node is removed", || cluster.run(&["cluster", "remove", &removed.to_string()]).is_ok());
    let status = match cluster.try_start(removed, &[]) {
        Ok(()) => cluster.nodes[removed].take().unwrap().wait(),
        Err((status, _)) => status,
    };
    assert_eq!(status.code(), Some(1));
    await_log(&cluster, removed, "this node was removed from its cluster");
    assert_lacks_new_secret(&cluster, removed);
}

#[test]
fn a_standalone_server_points_to_cluster_start() {
    let server = Server::standalone(&[]);
    for words in [&["cluster"][..], &["cluster", "invite"], &["cluster", "lead", "1"], &["cluster", "drain", "1"]] {
        let output = corering(&[words, &["--port", &server.port.to_string()]].concat());
        assert!(String::from_utf8_lossy(&output.stderr).contains("`corering cluster start`"), "{output:?}");
        assert_eq!(output.status.code(), Some(1));
    }
}

#[test]
fn the_server_accepts_writes_when_cluster_start_returns() {
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    assert_eq!(try_call(&cluster, 0, &["SET", "k", "v"]), Some(Value::Simple(b"OK".to_vec())));
}

#[test]
fn two_nodes_that_change_address_at_once_find_the_third() {
    let mut cluster = Cluster::new(&[]);
    cluster.stop(1);
    cluster.stop(2);
    cluster.ports.swap(1, NODES);
    cluster.ports[2] = cluster.ports[NODES];
    cluster.start(1, &[]);
    cluster.start(2, &[]);
    (0..NODES).for_each(|at| await_write(&cluster, at));
}

#[test]
fn a_node_without_a_leader_reports_the_missing_nodes() {
    let mut cluster = Cluster::new(&[]);
    cluster.nodes[1] = None;
    cluster.nodes[2] = None;
    await_log(&cluster, 0, "the cluster has no leader");
    let output = corering(&["cluster", "--port", &cluster.port(0).to_string()]);
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success(), "{output:?}");
    assert!((0..NODES).all(|at| table.contains(&format!(":{}", cluster.port(at)))), "{output:?}");
    cluster.start(1, &[]);
    await_log(&cluster, 0, "the cluster has a leader again");
}

#[test]
fn shutdown_stops_the_node_that_was_called() {
    let mut cluster = Cluster::new(&[]);
    let (leader, called, other) = leader_and_followers(&cluster);
    await_write(&cluster, called);
    let mut restricted = Client::connect(cluster.port(called));
    restricted.ok("ACL SETUSER guest on nopass +@all -shutdown");
    restricted.cmd("HELLO 3 AUTH guest any SETNAME corering-cluster");
    assert!(restricted.text("SHUTDOWN").starts_with("NOPERM"));
    try_call(&cluster, called, &["SHUTDOWN"]);
    assert!(cluster.nodes[called].take().unwrap().wait().success());
    await_write(&cluster, other);
    assert!(cluster.nodes[leader].as_mut().unwrap().is_running());
}

#[test]
fn a_node_without_the_password_of_the_cluster_cannot_join() {
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &["--requirepass", "secret"]);
    let mut client = Client::connect(cluster.port(0));
    client.ok("AUTH secret");
    let invitation = client.text("CLUSTER START");
    let (status, log) = cluster.try_start(1, &["--join", &invitation]).unwrap_err();
    assert!(status.code() == Some(1) && log.contains("password"), "{status}: {log}");
    cluster.start(1, &["--join", &invitation, "--requirepass", "secret"]);
}

#[test]
fn a_server_with_the_shared_secret_and_no_data_waits_for_a_cluster() {
    let home = tempfile::tempdir().unwrap();
    let secret = home.path().join("secret");
    std::fs::write(&secret, "s".repeat(40)).unwrap();
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &["--cluster-secret-file", secret.to_str().unwrap()]);
    let refusal = try_call(&cluster, 0, &["SET", "k", "v"]).unwrap();
    assert!(refusal.is_error() && refusal.as_bytes().unwrap().starts_with(b"CLUSTERDOWN"), "{refusal:?}");
    cluster.run(&["cluster", "start"]).unwrap();
    await_write(&cluster, 0);
}

#[test]
fn a_follower_answers_on_its_unix_socket() {
    let home = tempfile::tempdir().unwrap();
    let socket = home.path().join("socket");
    let mut cluster = Cluster::new(&[]);
    let (_, follower, _) = leader_and_followers(&cluster);
    cluster.stop(follower);
    cluster.start(follower, &["--unixsocket", socket.to_str().unwrap()]);
    until("the socket answers", || corering(&["cluster", "--socket", socket.to_str().unwrap()]).status.success());
}

#[test]
fn an_invalid_acl_file_does_not_stop_a_new_leader() {
    let home = tempfile::tempdir().unwrap();
    let users = home.path().join("users.acl");
    std::fs::write(&users, "user default on nopass ~* &* +@all\n").unwrap();
    let mut cluster = Cluster::new(&[]);
    let (_, successor, _) = leader_and_followers(&cluster);
    cluster.stop(successor);
    cluster.start(successor, &["--aclfile", users.to_str().unwrap()]);
    std::fs::write(&users, "user app on +pingg\n").unwrap();
    until("it leads", || cluster.run(&["cluster", "lead", &successor.to_string()]).is_ok());
    await_write(&cluster, successor);
    assert!(cluster.nodes[successor].as_mut().unwrap().is_running());
}

#[test]
fn slow_unauthenticated_peers_do_not_block_the_cluster_port() {
    let mut cluster = Cluster::new(&[]);
    let (leader, restarted, other) = leader_and_followers(&cluster);
    cluster.stop(restarted);
    let connect = |at: usize| TcpStream::connect(("127.0.0.1", cluster.ports[at].1)).unwrap();
    let mut slow_peers: Vec<TcpStream> = [leader, other].repeat(80).into_iter().map(connect).collect();
    // Send the header of a long TLS record. Its bytes then arrive one at a time.
    slow_peers.iter_mut().for_each(|peer| _ = peer.write(&[22, 3, 1, 60, 0]));
    cluster.start(restarted, &[]);
    until("the member reconnects", || {
        slow_peers.iter_mut().for_each(|peer| _ = peer.write(&[0]));
        try_call(&cluster, restarted, &["PING"]).is_some_and(|reply| !reply.is_error())
    });
}

#[test]
fn a_connection_reset_before_accept_logs_no_error() {
    let server = Server::start(&["--shards", "1"]);
    server.signal("STOP");
    for _ in 0..30 {
        let stream = TcpStream::connect(("127.0.0.1", server.port)).unwrap();
        socket2::SockRef::from(&stream).set_linger(Some(std::time::Duration::ZERO)).unwrap();
    }
    server.signal("CONT");
    assert_eq!(server.client().text("PING"), "PONG");
    assert!(!server.log_text().contains("accept"), "{}", server.log_text());
}

#[test]
fn nodes_that_are_stopped_together_exit_with_zero() {
    let mut cluster = Cluster::new(&[]);
    for _ in 0..4 {
        await_write(&cluster, 1);
        let mut nodes: Vec<Server> = cluster.nodes.iter_mut().filter_map(Option::take).collect();
        nodes.iter().for_each(|node| node.signal("TERM"));
        for node in &mut nodes {
            let status = node.wait();
            assert!(status.success(), "{status}:\n{}", node.log_text());
        }
        (0..NODES).for_each(|at| cluster.start(at, &[]));
    }
}

#[test]
fn a_failover_is_announced_under_the_name_that_a_client_asked_for() {
    let mut cluster = Cluster::new(&[]);
    let leader = cluster.leader();
    let mut client = Client::connect(cluster.port((leader + 1) % NODES));
    assert!(!client.cmd("SENTINEL GET-MASTER-ADDR-BY-NAME asked").is_error());
    client.cmd("SUBSCRIBE +switch-master");
    cluster.stop(leader);
    let Value::Array(message) = client.reply().unwrap() else { panic!("no message") };
    assert!(matches!(&message[2], Value::Bulk(text) if text.starts_with(b"asked ")), "{message:?}");
}

#[test]
fn the_status_names_the_node_of_an_endless_script() {
    let mut cluster = crate::group_operations::first_node(&["--busy-reply-threshold", "10"], &[], |_| ());
    crate::group_operations::join(&mut cluster, 1, &[]);
    let (mut endless, mut other) = (Client::connect(cluster.port(1)), Client::connect(cluster.port(1)));
    endless.send(&["EVAL", "while true do end", "0"]).unwrap();
    until("the server is busy", || other.cmd("GET key").is_error());
    let status = |node| corering(&["cluster", "--port", &cluster.port(node).to_string()]);
    for output in [0, 1].map(status) {
        let is_named = String::from_utf8_lossy(&output.stdout).contains("BUSY from a script at node 0");
        assert!(is_named && output.status.code() == Some(1), "{output:?}");
    }
    other.ok("SCRIPT KILL");
    until("the status is clean", || status(1).status.success());
}
