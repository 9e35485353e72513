//! Nodes that have stored much more of the log than they have applied.

use std::time::Duration;

use corering_resp::Value;

use crate::cluster_storage::{has_value, log, run_on, value};
use crate::common::cluster::Cluster;
use crate::common::{Client, corering, until};
use crate::group_operations::status;

const LEN: usize = 60_000;
/// The sizes of the backlog. A fast disk applies the first before a test has seen its effect.
const KEYS: [usize; 3] = [1_200, 3_600, 7_200];
/// Each value then takes a flush.
const SLOW: [&str; 2] = ["--memtable-bytes", "64kb"];

fn fill(cluster: &Cluster, keys: usize) {
    let mut client = Client::connect(cluster.port(0));
    for n in 0..keys {
        let set = [b"SET".to_vec(), format!("key:{n}").into_bytes(), value(n, LEN)];
        until("it is stored", || !client.call(&set).is_error());
    }
}

/// Node 2 is the one with the backlog.
fn with_lagging_voter(keys: usize) -> Cluster {
    let mut cluster = Cluster::new(&["--groups-per-node", "1"]);
    cluster.stop(2);
    fill(&cluster, keys);
    cluster.start(2, &SLOW);
    until("it has stored the log", || cluster.lag(2) == Some(0));
    cluster
}

#[test]
fn a_drained_node_leads_while_the_only_other_voter_applies_its_log() {
    let drained_node_leads = |keys| {
        let mut cluster = with_lagging_voter(keys);
        cluster.move_leader_to(0);
        cluster.admin("drain", 1);
        cluster.stop(0);
        assert!(has_value(&cluster, keys - 1, LEN));
        let status = corering(&["cluster", "--port", &cluster.port(1).to_string()]).stdout;
        log(&cluster, 1).contains("serving clients")
            && !log(&cluster, 2).contains("serving clients")
            && String::from_utf8_lossy(&status).contains("node 1 is still draining, so do not stop it")
    };
    assert!(KEYS.into_iter().any(drained_node_leads));
}

#[test]
fn the_status_and_the_error_name_a_leader_that_applies_its_log() {
    let cause = "the leader, node 0, is still applying its log";
    let both_name_it = |keys| {
        let mut cluster = Cluster::unstarted(&["--shards", "1"]);
        cluster.start(0, &["--memtable-bytes", "1gb"]);
        cluster.invitation("start");
        fill(&cluster, keys);
        cluster.nodes[0] = None;
        cluster.start(0, &SLOW);
        let port = cluster.port(0);
        let status = std::thread::spawn(move || corering(&["cluster", "--port", &port.to_string()]));
        let (reply, status) = (Client::connect(port).cmd("GET a"), status.join().unwrap());
        reply == Value::Error(format!("CLUSTERDOWN {cause}").into_bytes())
            && status.status.code() == Some(1)
            && String::from_utf8_lossy(&status.stdout).contains(cause)
    };
    assert!(KEYS.into_iter().any(both_name_it));
}

#[test]
fn the_status_names_a_follower_that_applies_its_log_and_a_failover_by_command_avoids_it() {
    let is_named_and_avoided = |keys| {
        let cluster = with_lagging_voter(keys);
        let is_named = || status(&cluster).contains("node 2 is still applying its log");
        cluster.move_leader_to(0);
        std::thread::sleep(Duration::from_secs(2));
        if !is_named() {
            return false;
        }
        Client::connect(cluster.port(0)).ok("SENTINEL FAILOVER corering");
        until("another node leads", || cluster.leader() != 0);
        cluster.leader() == 1
    };
    assert!(KEYS.into_iter().any(is_named_and_avoided));
}

#[test]
fn the_status_names_a_follower_that_applies_the_log_of_a_data_group() {
    let is_named = |keys| {
        let mut cluster = Cluster::new(&["--groups-per-node", "1"]);
        cluster.run(&["cluster", "grow"]).unwrap();
        cluster.run(&["cluster", "balance"]).unwrap();
        cluster.stop(2);
        fill(&cluster, keys);
        cluster.start(2, &SLOW);
        (0..50).any(|_| {
            std::thread::sleep(Duration::from_millis(200));
            status(&cluster).contains("node 2 is still applying its log")
        })
    };
    assert!(KEYS.into_iter().any(is_named));
}

#[test]
fn the_status_does_not_say_that_an_unreachable_node_applies_its_log() {
    let mut cluster = Cluster::new(&["--failover", "2000"]);
    cluster.nodes[2] = None;
    for _ in 0..20 {
        fill(&cluster, 1);
        let said = status(&cluster);
        assert!(!said.contains("is unreachable") || !said.contains("node 2 is still applying"), "{said}");
        std::thread::sleep(Duration::from_millis(150));
    }
}

#[test]
fn growth_waits_until_every_voter_has_applied_its_log() {
    let waits = |keys| {
        let mut cluster = with_lagging_voter(keys);
        let port = cluster.port(0).to_string();
        let grow = std::thread::spawn(move || corering(&["cluster", "grow", "--port", &port]));
        std::thread::sleep(Duration::from_secs(2));
        let has_waited = !log(&cluster, 0).contains("has given the slots");
        // With its usual memtables, it is soon done.
        cluster.nodes[2] = None;
        cluster.start(2, &[]);
        grow.join().unwrap();
        until("the cluster grows", || cluster.run(&["cluster", "grow"]).is_ok());
        has_waited
    };
    assert!(KEYS.into_iter().any(waits));
}

#[test]
fn a_node_that_has_stored_the_growth_but_not_applied_it_is_recovered_as_a_grown_one() {
    let mut cluster = Cluster::unstarted(&["--groups-per-node", "1"]);
    cluster.start(0, &[]);
    // The second node is a learner, for which growth does not wait.
    let invitation = cluster.invitation("start");
    cluster.start(1, &["--join", &invitation]);
    until("it follows", || cluster.roles().len() == 2 && cluster.lag(1) == Some(0));
    cluster.stop(1);
    fill(&cluster, KEYS[0]);
    cluster.start(1, &SLOW);
    cluster.run(&["cluster", "grow"]).unwrap();
    until("it has stored the log", || cluster.lag(1) == Some(0));
    cluster.nodes.iter_mut().for_each(|node| *node = None);
    let dir = cluster.dir(1);
    let refusal = String::from_utf8(corering(&["cluster", "alone", dir.to_str().unwrap()]).stderr).unwrap();
    assert!(refusal.contains("cluster alone --group"), "{refusal}");
    run_on(&["cluster", "alone", "--group", "all"], &dir);
}
