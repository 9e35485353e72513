//! Guarantees for clients across a failover or leadership transfer, tested with real processes.

use corering_resp::Value;

use crate::common::cluster::Cluster;
use crate::common::{Client, until};

/// Waits until a node other than `former` leads. Returns a client of that node, and its index.
pub fn connect_to_next_leader(cluster: &Cluster, former: usize) -> (Client, usize) {
    let mut next = None;
    until("another node leads", || {
        next = cluster.roles().iter().position(|role| role == "leads").filter(|at| *at != former);
        next.is_some()
    });
    (Client::connect(cluster.port(next.unwrap())), next.unwrap())
}

#[test]
fn a_paused_leader_serves_no_stale_read() {
    for flags in [&["--failover-reads", "lease"], &["--failover-reads", "check"]] {
        let mut cluster = Cluster::new(flags);
        let first = cluster.leader();
        let mut reader = Client::connect(cluster.port(first));
        reader.ok("SET greeting old");
        assert_eq!(reader.text("GET greeting"), "old");
        let stopped = cluster.nodes[first].take().unwrap();
        stopped.signal("STOP");
        connect_to_next_leader(&cluster, first).0.ok("SET greeting new");
        reader.send(&["GET", "greeting"]).unwrap();
        stopped.signal("CONT");
        assert_eq!(reader.reply().unwrap(), Value::Bulk(b"new".to_vec()), "{flags:?}");
    }
}

#[test]
fn a_watch_resumes_on_the_new_leader() {
    let mut cluster = Cluster::new(&[]);
    let first = cluster.leader();
    let mut client = Client::connect(cluster.port(first));
    let from = client.cmd("KEY.WATCH k").as_array().unwrap()[1].as_integer().unwrap();
    client.integer("KEY.UNWATCH");
    (0..50).for_each(|n| client.ok(&format!("SET k {n}")));
    cluster.nodes[first].take().unwrap().kill();
    let (mut writer, next) = connect_to_next_leader(&cluster, first);
    writer.ok("SET k 50");
    let mut watcher = Client::connect(cluster.port(next));
    watcher.cmd(&format!("KEY.WATCH k FROM {from}"));
    for n in 0..52 {
        if n == 51 {
            writer.ok("SET k 51");
        }
        let shown = String::from_utf8_lossy(&watcher.raw_reply().unwrap()).replace("\r\n", " ");
        assert!(shown.contains(&format!("put $1 k ${} {n} ", n.to_string().len())), "{shown}");
    }
}

/// A restart starts a log segment, and a new leader compacts the log.
#[test]
fn a_watch_resumes_after_a_rolling_restart() {
    let mut cluster = Cluster::new(&[]);
    let mut client = Client::connect(cluster.port(cluster.leader()));
    let from = client.cmd("KEY.WATCH k").as_array().unwrap()[1].as_integer().unwrap();
    client.integer("KEY.UNWATCH");
    client.ok("SET k before");
    for node in 0..3 {
        cluster.stop(node);
        cluster.start(node, &[]);
        Client::connect(cluster.port(cluster.leader())).ok("SET other 1");
    }
    for node in 0..3 {
        cluster.move_leader_to(node);
        let mut watcher = Client::connect(cluster.port(node));
        watcher.cmd(&format!("KEY.WATCH k FROM {from}"));
        let shown = String::from_utf8_lossy(&watcher.raw_reply().unwrap()).into_owned();
        assert!(shown.contains("before"), "node {node}: {shown}");
    }
}

#[test]
fn writes_at_durability_none_need_no_quorum_and_survive_a_leadership_transfer() {
    // The lease lasts 3.5 s.
    let cluster = Cluster::new(&["--durability", "none", "--failover", "10000"]);
    let mut client = Client::connect(cluster.port(0));
    let followers = |signal| cluster.nodes[1..].iter().flatten().for_each(|node| node.signal(signal));
    // A new node records its configuration at `sync`, and later writes wait for that.
    until("the nodes are registered", || {
        cluster.nodes.iter().flatten().all(|node| node.log_text().contains("using the cluster's users and settings"))
    });
    client.ok("SET before 1");
    followers("STOP");
    client.ok("SET alone 1");
    followers("CONT");
    (1..=200).for_each(|n| assert_eq!(client.integer("INCR count"), n));
    cluster.admin("lead", 1);
    let values = ["1", "200"].map(|value| Value::Bulk(value.into()));
    assert_eq!(connect_to_next_leader(&cluster, 0).0.cmd("MGET alone count"), Value::Array(values.into()));
}
