//! A voter whose round trip is too long for `failover`.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, NODES};
use crate::common::until;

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

/// Relays a port of [`RELAY_HOST`] to the same port of 127.0.0.1. Returns the delay towards that.
fn relay(port: u16) -> Arc<AtomicU64> {
    let listener = TcpListener::bind((RELAY_HOST, port)).unwrap();
    let delay_ms = Arc::new(AtomicU64::new(0));
    let shared = Arc::clone(&delay_ms);
    std::thread::spawn(move || {
        for caller in listener.incoming().flatten() {
            let Ok(node) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            carry(caller.try_clone().unwrap(), node.try_clone().unwrap(), Arc::clone(&shared));
            carry(node, caller, Arc::default());
        }
    });
    delay_ms
}

#[test]
fn no_command_counts_on_a_distant_voter() {
    let mut cluster = Cluster::unstarted(&["--failover", "2100"]);
    cluster.start(0, &[]);
    let invitation = cluster.invitation("start");
    let delay_ms = relay(cluster.ports[1].1);
    cluster.start(1, &["--join", &invitation, "--announce", RELAY_HOST]);
    cluster.start(2, &["--join", &invitation]);
    cluster.await_voters(NODES);
    cluster.move_leader_to(0);
    let await_status = |text: &str| until(text, || cluster.run(&["cluster"]).is_ok_and(|it| it.contains(text)));
    await_status("1 of 3 voters can fail");

    delay_ms.store(800, Ordering::SeqCst);
    await_status("the round trip to node 1 takes");
    await_status("writes stop if another one fails");
    for [command, node] in [["drain", "0"], ["drain", "2"], ["remove", "2"], ["lead", "1"]] {
        let refusal = cluster.run(&["cluster", command, node]).unwrap_err();
        assert!(refusal.contains("node 1") && refusal.contains("round trip"), "{command} {node}: {refusal}");
    }

    delay_ms.store(0, Ordering::SeqCst);
    await_status("1 of 3 voters can fail");
    cluster.admin("drain", 2);
}
