//! What a cluster reports about its followers, and the backups that they make.

use corering_resp::Value;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server, corering, until};
use crate::group_operations::metric;

#[test]
fn wait_counts_the_followers_that_have_the_writes() {
    let mut cluster = Cluster::new(&["--durability", "none"]);
    let leader = cluster.leader();
    let (stopped, mut client) = ((leader + 1) % NODES, Client::connect(cluster.port(leader)));
    let counts = |local, followers| Value::Array(vec![Value::Integer(local), Value::Integer(followers)]);
    client.ok("SET k 1");
    assert_eq!([client.integer("WAIT 2 0"), client.integer("WAIT 9 0")], [2, 2]);
    assert_eq!(client.cmd("WAITAOF 1 2 0"), counts(1, 2));
    let info = client.text("INFO replication");
    assert!(
        info.contains("connected_slaves:2") && info.contains(&format!("port={},", cluster.port(stopped))),
        "{info}"
    );

    cluster.stop(stopped);
    client.ok("SET k 2");
    assert_eq!([client.integer("WAIT 1 0"), client.integer("WAIT 2 200")], [1, 1]);
    assert_eq!(client.cmd("WAITAOF 1 2 200"), counts(1, 1));
    client.ok("MULTI");
    client.cmd("WAIT 2 0");
    assert_eq!(client.cmd("EXEC"), Value::Array(vec![Value::Integer(1)]));
    until("ROLE lists one follower", || client.cmd("ROLE").as_array().unwrap()[2].as_array().unwrap().len() == 1);

    client.send(&["WAIT", "2", "0"]).unwrap();
    cluster.start(stopped, &[]);
    assert_eq!(client.reply().unwrap(), Value::Integer(2));
}

#[test]
fn a_follower_makes_a_current_backup_or_none() {
    let (mut cluster, home) = (Cluster::new(&["--metrics", "127.0.0.1:0"]), tempfile::tempdir().unwrap());
    let leader = cluster.leader();
    let (follower, mut client) = ((leader + 1) % NODES, Client::connect(cluster.port(leader)));
    let (dir, backup, restored) = (cluster.dir(follower), home.path().join("backup"), home.path().join("restored"));
    let back_up = || corering(&["backup", dir.to_str().unwrap(), backup.to_str().unwrap()]);
    for round in 0..2 {
        for field in 0..100 {
            client.integer(&format!("HSET hash {round}:{field} {field:050}"));
        }
        let output = back_up();
        assert!(output.status.success(), "{output:?}");
    }
    (0..NODES).filter(|node| *node != follower).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    assert_eq!(back_up().status.code(), Some(5));
    assert_eq!(["backups_total", "backup_failing"].map(|name| metric(&cluster, name) as u64), [3, 1]);
    assert!(metric(&cluster, "backup_last_success_timestamp_seconds") > 0.0);
    let output = corering(&["restore", backup.to_str().unwrap(), restored.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    let server = Server::start_in(&restored, &[]);
    assert_eq!(server.client().cmd("HVALS hash").as_array().unwrap().len(), 200);
}
