//! What a cluster with several groups says and serves while a part of it has failed.

use crate::cluster_groups::{admin, expect};
use crate::common::cluster::Cluster;
use crate::common::{Client, until};
use crate::group_operations::{await_status, first_node, join, tool};

/// Three nodes with the groups 0 and 8192, which have the keys `b` and `a`.
fn two_groups(flags: &[&'static str]) -> Cluster {
    let mut cluster = first_node(&[&["--groups-per-node", "0"], flags].concat(), &[], |_| ());
    (1..3).for_each(|node| join(&mut cluster, node, &[]));
    cluster.await_voters(3);
    for step in [&["grow"][..], &["split", "0"], &["balance"]] {
        admin(&cluster, step);
    }
    await_status(&cluster, "1 of 3 voters can fail");
    cluster
}

#[test]
fn an_outdated_node_cannot_make_itself_the_only_voter_beside_newer_replicas() {
    let mut cluster = two_groups(&[]);
    cluster.stop(2);
    until("a write succeeds", || !Client::connect(cluster.port(0)).cmd("MSET a new b new").is_error());
    let dir = cluster.dir(2);
    let alone = |groups| tool(5, &["cluster", "alone", "--group", groups], &[&dir]);
    for groups in ["8192", "root", "all"] {
        assert!(alone(groups).contains("refusing to overwrite"));
    }
    cluster.stop(1);
    until("no leader is left", || alone("8192").contains("node 0 has newer entries"));
    cluster.start(2, &[]);
    until("the write is there", || !Client::connect(cluster.port(2)).cmd("MGET a b").is_error());
    expect(&mut Client::connect(cluster.port(2)), "MGET a b => new new");
}
