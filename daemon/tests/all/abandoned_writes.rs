//! A write that waits in a cluster is not tried again once its client has given up (docs/cluster.md).

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use crate::cluster_groups::{expect, grow, three_nodes};
use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server};

/// Sends the requests, and gives up on them after a second.
fn abandon(requests: &[(u16, String)]) -> Vec<Client> {
    let send = |(port, request): &(u16, String)| {
        let mut client = Client::connect(*port);
        expect(&mut client, "PING => PONG");
        client.send_raw(format!("{request}\r\n").as_bytes()).unwrap();
        client
    };
    let clients = Vec::from_iter(requests.iter().map(send));
    std::thread::sleep(Duration::from_secs(1));
    clients.iter().for_each(Client::shutdown_write);
    clients
}

/// Abandons the requests, and waits until the nodes have closed the connections.
fn give_up(requests: &[(u16, String)]) {
    let (clients, started) = (abandon(requests), Instant::now());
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
fn changes_that_queue_behind_a_patient_clients_are_dropped_too() {
    let mut cluster = Cluster::new(&["--failover", "1000"]);
    let leader = cluster.leader();
    let [survivor, other] = [1, 2].map(|offset| (leader + offset) % NODES);
    let (port, mut patient) = (cluster.port(survivor), Client::connect(cluster.port(survivor)));
    patient.ok("CONFIG SET maxmemory-policy volatile-ttl");
    [leader, other].into_iter().for_each(|node| cluster.nodes[node].take().unwrap().kill());
    patient.send_raw(b"ACL SETUSER patient\r\n").unwrap();
    std::thread::sleep(Duration::from_millis(200));
    let requests = [
        "ACL SETUSER late on",
        "CONFIG SET maxmemory-policy allkeys-lru",
        r##"FUNCTION LOAD "#!lua name=late\nredis.register_function('f', function() end)""##,
        "MULTI\r\nSET k new\r\nACL SETUSER late on\r\nEXEC",
    ];
    let clients = abandon(&requests.map(|it| (port, it.to_owned())));
    std::thread::sleep(Duration::from_millis(500));
    [leader, other].into_iter().for_each(|node| cluster.start(node, &[]));
    patient.reply().unwrap();
    for mut client in clients {
        client.read_to_end().unwrap();
    }
    cluster.leader();
    expect(
        &mut patient,
        "EXISTS k => 0\nACL DELUSER late => 0\nCONFIG GET maxmemory-policy => maxmemory-policy volatile-ttl",
    );
    expect(&mut patient, "FUNCTION DELETE late => ERR Library not found");
}

/// Writes a held key as `nc -N` does, at each port.
fn check_half_closed_clients(ports: &[u16], send: impl Fn(usize, &mut dyn FnMut())) {
    let mut holder = Client::connect(ports[0]);
    let id = holder.text("TX.BEGIN");
    expect(&mut holder, &format!("TX.SET {id} b 0 => OK\nTX.PREPARE {id} t{id} => OK"));
    let mut clients = Vec::new();
    for (at, port) in ports.iter().enumerate() {
        let mut own = ["INCR b", "DBSIZE", "CACHE.GET b"].map(|request| (request, Client::connect(*port)));
        own.iter_mut().for_each(|(_, client)| expect(client, "PING => PONG"));
        send(at, &mut || {
            for (request, client) in &mut own {
                client.send_raw(format!("{request}\r\n").as_bytes()).unwrap();
                client.shutdown_write();
            }
        });
        clients.extend(own);
    }
    std::thread::sleep(Duration::from_millis(300));
    assert!(!holder.cmd(&format!("TX.COMMITPREPARED t{id}")).is_error());
    for (request, mut client) in clients {
        assert!(client.reply().is_ok_and(|reply| !reply.is_error()), "{request}");
    }
    expect(&mut holder, &format!("GET b => {}", ports.len()));
}

/// The server gets the requests and the ends of their input together.
fn while_stopped(server: &Server, send: &mut dyn FnMut()) {
    server.signal("STOP");
    send();
    server.signal("CONT");
}

#[test]
fn a_half_closed_client_waits_for_a_held_key() {
    let server = Server::start(&[]);
    check_half_closed_clients(&[server.port], |_, send| while_stopped(&server, send));
    let cluster = three_nodes();
    let ports = Vec::from_iter((0..NODES).map(|node| cluster.port(node)));
    let send = |node: usize, send: &mut dyn FnMut()| while_stopped(cluster.nodes[node].as_ref().unwrap(), send);
    check_half_closed_clients(&ports, send);
    grow(&cluster);
    check_half_closed_clients(&ports, send);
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
        "GET b\r\nSET {b}behind new",
        "INCR b\r\nSET {b}behind new",
        "MULTI\r\nSET a new\r\nSET b new\r\nEXEC",
        r#"EVAL "return redis.call('SET', KEYS[2], 'new')" 2 a b"#,
    ];
    let at_each_node = (0..NODES).flat_map(|node| writes.map(|write| (cluster.port(node), write.to_owned())));
    give_up(&Vec::from_iter(at_each_node));
    expect(&mut client, "TX.ROLLBACKPREPARED holder => 1\nMGET a b {b}behind => old old Null");
}
