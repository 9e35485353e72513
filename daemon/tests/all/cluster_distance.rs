//! Links between voters whose round trips are too long for `failover`.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, until};

const RELAY_HOST: &str = "127.0.0.2";

/// Copies one direction of a connection, with the delay that is set when the bytes arrive.
fn carry(mut from: TcpStream, mut to: TcpStream, delay_ms: Arc<AtomicU64>) {
    let (sender, chunks) = mpsc::channel::<(Instant, Vec<u8>)>();
    to.set_nodelay(true).unwrap();
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            let due = Instant::now() + Duration::from_millis(delay_ms.load(Ordering::SeqCst));
            let _ = sender.send((due, buffer[..len].to_vec()));
        }
    });
    std::thread::spawn(move || {
        let _ = chunks.iter().try_for_each(|(due, bytes)| {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        let _ = to.shutdown(Shutdown::Write);
    });
}

/// Relays a port of [`RELAY_HOST`] to the same port of 127.0.0.1. Each connection keeps the delay that
/// was in the returned slot when it began.
fn relay(port: u16) -> Arc<Mutex<Arc<AtomicU64>>> {
    let listener = TcpListener::bind((RELAY_HOST, port)).unwrap();
    let delay_ms = Arc::new(Mutex::new(Arc::new(AtomicU64::new(0))));
    let shared = Arc::clone(&delay_ms);
    std::thread::spawn(move || {
        for caller in listener.incoming().flatten() {
            let Ok(node) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            carry(caller.try_clone().unwrap(), node.try_clone().unwrap(), Arc::clone(&shared.lock().unwrap()));
            carry(node, caller, Arc::default());
        }
    });
    delay_ms
}

#[test]
fn no_command_counts_on_a_slow_link() {
    let mut cluster = Cluster::unstarted(&["--failover", "1500"]);
    cluster.start(0, &[]);
    let invitation = cluster.invitation("start");
    let for_new_connections = relay(cluster.ports[1].1);
    let delay_ms = Arc::clone(&for_new_connections.lock().unwrap());
    cluster.start(1, &["--join", &invitation, "--announce", RELAY_HOST]);
    cluster.start(2, &["--join", &invitation]);
    cluster.await_voters(NODES);
    cluster.move_leader_to(0);
    let await_status = |text: &str| until(text, || cluster.run(&["cluster"]).is_ok_and(|it| it.contains(text)));
    await_status("1 of 3 voters can fail");

    delay_ms.store(600, Ordering::SeqCst);
    await_status("node 1 has a round trip");
    await_status("writes stop if another one fails");
    for [command, node] in [["drain", "0"], ["drain", "2"], ["remove", "2"], ["lead", "1"]] {
        let refusal = cluster.run(&["cluster", command, node]).unwrap_err();
        assert!(refusal.contains("node 1") && refusal.contains("round trip"), "{command} {node}: {refusal}");
    }

    delay_ms.store(0, Ordering::SeqCst);
    await_status("1 of 3 voters can fail");

    // The leader's heartbeats use an older connection. A check's time covers two round trips, of which the relay delays one.
    let handshake_ms = Arc::new(AtomicU64::new(1100));
    *for_new_connections.lock().unwrap() = Arc::clone(&handshake_ms);
    await_status("the link of nodes 1 and 2 has a round trip");
    await_status("writes stop if another one fails");
    let refusal = cluster.run(&["cluster", "drain", "0"]).unwrap_err();
    assert!(refusal.contains("the link of nodes 1 and 2"), "{refusal}");

    handshake_ms.store(0, Ordering::SeqCst);
    await_status("1 of 3 voters can fail");
    cluster.admin("drain", 0);
}

#[test]
fn distant_nodes_that_join_a_server_vote_only_once_they_are_near() {
    let mut cluster = Cluster::unstarted(&["--failover", "1500"]);
    cluster.start(0, &[]);
    let (invitation, delay_ms) = (cluster.invitation("start"), Arc::new(AtomicU64::new(550)));
    for node in 1..NODES {
        *relay(cluster.ports[node].1).lock().unwrap() = Arc::clone(&delay_ms);
        cluster.start(node, &["--join", &invitation, "--announce", RELAY_HOST]);
    }
    until("the status names both", || {
        let status = cluster.run(&["cluster"]).unwrap_or_default();
        status.contains("node 1 has a round trip") && status.contains("node 2 has a round trip")
    });
    until("both have the log", || (1..NODES).all(|node| cluster.lag(node) == Some(0)));
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(cluster.roles(), ["leads", "follows", "follows"]);
    Client::connect(cluster.port(0)).ok("SET a 1");

    delay_ms.store(0, Ordering::SeqCst);
    cluster.await_voters(NODES);
}
