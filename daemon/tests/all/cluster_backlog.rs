//! Nodes that have stored much more of the log than they have applied.

use corering_resp::Value;

use crate::cluster_storage::{has_value, log, run_on, value};
use crate::common::cluster::Cluster;
use crate::common::{Client, corering, until};
use crate::group_operations::await_status;

const LEN: usize = 60_000;
const KEYS: usize = 800;
/// Each value then takes a flush, so that the log takes many seconds to apply.
const SLOW: [&str; 2] = ["--memtable-bytes", "64kb"];

fn fill(cluster: &Cluster) {
    let mut client = Client::connect(cluster.port(0));
    for n in 0..KEYS {
        let set = [b"SET".to_vec(), format!("key:{n}").into_bytes(), value(n, LEN)];
        until("it is stored", || !client.call(&set).is_error());
    }
}

#[test]
fn a_drained_node_leads_while_the_only_other_voter_applies_its_log() {
    let mut cluster = Cluster::new(&[]);
    cluster.stop(2);
    fill(&cluster);
    cluster.start(2, &SLOW);
    until("it has stored the log", || cluster.lag(2) == Some(0));
    cluster.move_leader_to(0);
    cluster.admin("drain", 1);
    cluster.stop(0);
    assert!(has_value(&cluster, KEYS - 1, LEN));
    assert!(!log(&cluster, 2).contains("serving clients"), "{}", cluster.logs());
    assert_eq!(cluster.leader(), 1);
}

#[test]
fn the_status_and_the_error_name_a_leader_that_applies_its_log() {
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    fill(&cluster);
    cluster.nodes[0] = None;
    cluster.start(0, &SLOW);
    let cause = "the leader, node 0, is still applying its log";
    let reply = Client::connect(cluster.port(0)).cmd("GET a");
    assert_eq!(reply, Value::Error(format!("CLUSTERDOWN {cause}").into_bytes()));
    await_status(&cluster, cause);
}

#[test]
fn growth_waits_until_every_voter_has_applied_its_log() {
    let mut cluster = Cluster::new(&["--groups-per-node", "1"]);
    cluster.stop(2);
    fill(&cluster);
    cluster.start(2, &SLOW);
    until("it has stored the log", || cluster.lag(2) == Some(0));
    std::thread::scope(|scope| {
        let port = cluster.port(0).to_string();
        let grow = scope.spawn(move || corering(&["cluster", "grow", "--port", &port]));
        std::thread::sleep(std::time::Duration::from_secs(2));
        assert!(!cluster.logs().contains("has given the slots"), "{}", cluster.logs());
        // With its usual memtables, it is soon done.
        cluster.nodes[2] = None;
        cluster.start(2, &[]);
        grow.join().unwrap();
    });
    until("the cluster grows", || cluster.run(&["cluster", "grow"]).is_ok());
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
    fill(&cluster);
    cluster.start(1, &SLOW);
    cluster.run(&["cluster", "grow"]).unwrap();
    until("it has stored the log", || cluster.lag(1) == Some(0));
    cluster.nodes.iter_mut().for_each(|node| *node = None);
    let dir = cluster.dir(1);
    let refusal = String::from_utf8(corering(&["cluster", "alone", dir.to_str().unwrap()]).stderr).unwrap();
    assert!(refusal.contains("cluster alone --group"), "{refusal}");
    run_on(&["cluster", "alone", "--group", "all"], &dir);
}
