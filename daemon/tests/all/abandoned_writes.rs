//! A write that waits in a cluster is not tried again once its client has given up (docs/cluster.md).

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use crate::cluster_groups::{expect, grow, three_nodes};
use crate::common::Client;
use crate::common::cluster::{Cluster, NODES};

/// Sends the requests, gives up on them, and waits until the nodes have closed the connections.
fn give_up(requests: &[(u16, String)]) {
    let send = |(port, request): &(u16, String)| {
        let mut client = Client::connect(*port);
        expect(&mut client, "PING => PONG");
        client.send_raw(format!("{request}\r\n").as_bytes()).unwrap();
        client
    };
    let clients = Vec::from_iter(requests.iter().map(send));
    std::thread::sleep(Duration::from_secs(1));
    let started = Instant::now();
    clients.iter().for_each(Client::shutdown_write);
    for (mut client, (_, request)) in clients.into_iter().zip(requests) {
        // Unread requests turn the close into a reset.
        let end = client.read_to_end().map(drop).map_err(|error| error.kind());
        assert!(matches!(end, Ok(()) | Err(ErrorKind::ConnectionReset)), "{request:.40}: {end:?}");
        // The server's own limits end at least a second later.
        assert!(started.elapsed() < Duration::from_secs(3), "{request:.40}");
    }
}

#[test]
fn a_node_without_a_leader_drops_them_but_serves_a_half_closed_client() {
    let mut cluster = Cluster::new(&["--failover", "4000"]);
    let leader = cluster.leader();
    let [survivor, other] = [1, 2].map(|offset| (leader + offset) % NODES);
    let (port, mut patient) = (cluster.port(survivor), Client::connect(cluster.port(survivor)));
    patient.ok("SET k old");
    [leader, other].into_iter().for_each(|node| cluster.nodes[node].take().unwrap().kill());
    let beyond_the_window = "SET k new\r\n".repeat(20_000);
    let requests = [
        "SET k new",
        "MULTI\r\nSET k new\r\nEXEC",
        "PUBLISH channel x",
        "DBSIZE\r\nSET k new",
        "ACL SETUSER late on\r\nSET k new",
        "MULTI\r\nACL SETUSER late on\r\nCONFIG SET durability none\r\nEXEC",
        &beyond_the_window,
    ];
    give_up(&requests.map(|it| (port, it.to_owned())));

    // The node gets the request and the end of the input together.
    let node = cluster.nodes[survivor].as_ref().unwrap();
    node.signal("STOP");
    patient.send_raw(b"SET patient 1\r\n").unwrap();
    patient.shutdown_write();
    node.signal("CONT");
    let started = Instant::now();
    [leader, other].into_iter().for_each(|node| cluster.start(node, &[]));
    let reply = patient.reply().unwrap();
    assert!(!reply.is_error() || started.elapsed() > Duration::from_secs(11), "{reply:?}");
    cluster.leader();
    expect(&mut Client::connect(port), "GET k => old\nACL USERS => default\nCONFIG GET durability => durability sync");
}

#[test]
fn no_node_repeats_them_for_a_held_key() {
    let cluster = three_nodes();
    grow(&cluster);
    let mut client = Client::connect(cluster.port(0));
    client.ok("MSET a old b old");
    let id = client.text("TX.BEGIN");
    expect(&mut client, &format!("TX.SET {id} b held => OK\nTX.PREPARE {id} holder => OK"));
    let writes = [
        "SET b new",
        "MSET a new b new",
        "MULTI\r\nSET a new\r\nSET b new\r\nEXEC",
        r#"EVAL "return redis.call('SET', KEYS[2], 'new')" 2 a b"#,
    ];
    let at_each_node = (0..NODES).flat_map(|node| writes.map(|write| (cluster.port(node), write.to_owned())));
    give_up(&Vec::from_iter(at_each_node));
    expect(&mut client, "TX.ROLLBACKPREPARED holder => 1\nMGET a b => old old");
}
