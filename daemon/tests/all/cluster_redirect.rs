//! `CLIENT TRACKING ... REDIRECT` with the two connections at any two nodes of a cluster.

use std::time::Duration;

use crate::cluster_groups::admin;
use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, until};

struct Pair {
    name: String,
    nodes: [usize; 2],
    reader: Client,
    target: Client,
}

impl Pair {
    fn connect(cluster: &Cluster, nodes: [usize; 2], is_subscriber: bool) -> Pair {
        let [mut reader, mut target] = nodes.map(|node| Client::connect(cluster.port(node)));
        let id = target.integer("CLIENT ID");
        let setup: &[&str] =
            if is_subscriber { &["SUBSCRIBE __redis__:invalidate"] } else { &["HELLO 3", "PUBLISH a b"] };
        setup.iter().for_each(|line| assert!(!target.cmd(line).is_error(), "{line}"));
        reader.ok(&format!("CLIENT TRACKING ON REDIRECT {id}"));
        Pair { name: format!("{nodes:?}, subscriber: {is_subscriber}"), nodes, reader, target }
    }

    fn next(&mut self) -> String {
        let message = self.target.raw_reply().unwrap_or_else(|error| panic!("{}: {error}", self.name));
        String::from_utf8_lossy(&message).into_owned()
    }

    /// Reads a key, and skips the earlier messages. A read may precede the target's new session.
    fn cache(&mut self, key: &str) {
        let marker = format!("marker {}", self.name);
        until("the target gets invalidations", || {
            self.reader.call(&["GET", &marker]);
            self.reader.call(&["INCR", &marker]);
            self.next().contains(&marker)
        });
        self.target.send(&["PING"]).unwrap();
        while !self.next().to_lowercase().contains("pong") {}
        self.reader.cmd(&format!("GET {key}"));
    }

    fn await_invalidation(&mut self, key: &str) {
        let is_for_key =
            |message: &str| message.contains(key) || ["-1\r\n", "_\r\n"].iter().any(|it| message.ends_with(it));
        while !is_for_key(&self.next()) {}
    }
}

fn check_all_pairs(mut cluster: Cluster) {
    let all =
        (0..NODES).flat_map(|reader| (0..NODES).flat_map(move |target| [true, false].map(|it| ([reader, target], it))));
    let mut pairs = Vec::from_iter(all.map(|(nodes, is_subscriber)| Pair::connect(&cluster, nodes, is_subscriber)));
    let signal = |cluster: &Cluster, name| cluster.nodes[2].as_ref().unwrap().signal(name);
    for (round, key) in ["transfer", "silent-node", "stopped-node"].into_iter().enumerate() {
        pairs.iter_mut().for_each(|pair| pair.cache(key));
        match round {
            0 => cluster.move_leader_to(1),
            1 => {
                signal(&cluster, "STOP");
                // The leader ends the sessions of a node after 3 s of silence.
                std::thread::sleep(Duration::from_millis(3500));
            }
            _ => {
                cluster.stop(2);
                pairs.retain(|pair| pair.nodes[1] != 2);
            }
        }
        Client::connect(cluster.port(0)).ok(&format!("SET {key} 1"));
        pairs.iter_mut().filter(|pair| pair.nodes[1] != 2).for_each(|pair| pair.await_invalidation(key));
        if round == 1 {
            signal(&cluster, "CONT");
        }
        pairs.iter_mut().filter(|pair| pair.nodes[1] == 2).for_each(|pair| pair.await_invalidation(key));
    }
}

#[test]
fn a_target_at_any_node_misses_no_change() {
    let cluster = Cluster::new(&[]);
    cluster.move_leader_to(0);
    check_all_pairs(cluster);
}

#[test]
fn a_target_at_any_node_of_a_grown_cluster_misses_no_change() {
    let cluster = Cluster::new(&["--groups-per-node", "1"]);
    admin(&cluster, &["grow"]);
    cluster.move_leader_to(0);
    check_all_pairs(cluster);
}

#[test]
fn a_restarted_node_does_not_repeat_its_client_ids() {
    let mut cluster = Cluster::new(&[]);
    let served_id = |cluster: &Cluster| {
        Client::connect(cluster.port(1)).ok("SET k 1");
        Client::connect(cluster.port(1)).integer("CLIENT ID")
    };
    let before = served_id(&cluster);
    cluster.stop(1);
    cluster.start(1, &[]);
    assert!(served_id(&cluster).abs_diff(before) > 100_000);
}

#[test]
fn a_node_without_a_leader_keeps_emptying_the_caches_that_other_nodes_fill() {
    let cluster = Cluster::new(&[]);
    cluster.move_leader_to(0);
    let mut pair = Pair::connect(&cluster, [1, 2], true);
    pair.cache("key");
    let mut broadcast = Client::connect(cluster.port(2));
    broadcast.cmd("HELLO 3");
    broadcast.ok("CLIENT TRACKING ON BCAST");
    cluster.nodes[..2].iter().flatten().for_each(|node| node.signal("STOP"));
    for _ in 0..3 {
        pair.await_invalidation("key");
        assert!(broadcast.raw_reply().unwrap().ends_with(b"invalidate\r\n_\r\n"));
    }
}
