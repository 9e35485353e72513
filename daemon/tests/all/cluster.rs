//! Failover in a three-node cluster of local processes: clients can use any node, and losing a node
//! loses no acknowledged write.
//!
//! `CORERING_TEST_TAKE_OVERS=300` runs 300 failovers instead of three. The test prints how long
//! clients of the other nodes could not write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corering_resp::Value;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server, corering, until};

const WRITERS: usize = 3;
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct WriterControl {
    stop: AtomicBool,
    /// Number of acknowledged writes.
    acked: AtomicU64,
    /// Index plus one of the node that is about to fail, or 0. Writers move off that node.
    failing_node: AtomicU64,
}

/// A writer's acknowledged writes, and its pauses of more than 100 ms without an acknowledgement.
struct WriterReport {
    acked: Vec<u64>,
    pauses: Vec<Duration>,
}

/// Writes consecutive keys through a live node until the test stops.
fn write(writer_id: usize, ports: &[(u16, u16)], shared: &WriterControl) -> WriterReport {
    let (mut node, mut client, mut written) = (writer_id, None, WriterReport { acked: Vec::new(), pauses: Vec::new() });
    let mut last = Instant::now();
    for number in 0.. {
        if shared.stop.load(Ordering::Relaxed) {
            return written;
        }
        if shared.failing_node.load(Ordering::Relaxed) == node as u64 + 1 {
            // Each writer stays on its own node where possible.
            node = if node == writer_id { (writer_id + 1) % NODES } else { writer_id };
            (client, last) = (None, Instant::now());
        }
        if client.is_none() {
            client = Client::try_connect(ports[node].0).ok();
            if let Some(client) = &client {
                // A request to a paused leader gets no reply until the leader resumes.
                client.stream().set_read_timeout(Some(Duration::from_secs(1))).unwrap();
            }
        }
        let text = number.to_string();
        let reply = client.as_mut().map(|client| client.try_call(&["SET", &format!("{writer_id}:{number}"), &text]));
        if let Some(Ok(Value::Simple(_))) = reply {
            written.acked.push(number);
            shared.acked.fetch_add(1, Ordering::Relaxed);
            let pause = last.elapsed();
            if pause > Duration::from_millis(100) {
                written.pauses.push(pause);
            }
            last = Instant::now();
        } else {
            client = None;
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    written
}

#[test]
fn failover_loses_no_acknowledged_write() {
    let failovers = std::env::var("CORERING_TEST_TAKE_OVERS").ok().map_or(3, |text| text.parse().unwrap());
    let mut cluster = Cluster::new(&[]);
    let ports = cluster.ports.clone();
    let shared = WriterControl::default();
    let written: Vec<WriterReport> = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer_id| {
                scope.spawn({
                    let (ports, shared) = (&ports, &shared);
                    move || write(writer_id, ports, shared)
                })
            })
            .collect();
        for round in 0..failovers {
            let leader = cluster.leader();
            shared.failing_node.store(leader as u64 + 1, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(50));
            let is_paused = round % 3 == 2;
            if is_paused {
                cluster.nodes[leader].as_ref().unwrap().signal("STOP");
            } else {
                cluster.nodes[leader].take().unwrap().kill();
            }
            let before = shared.acked.load(Ordering::Relaxed);
            let started = Instant::now();
            while shared.acked.load(Ordering::Relaxed) <= before + 10 {
                if started.elapsed() > FAILOVER_TIMEOUT {
                    shared.stop.store(true, Ordering::Relaxed);
                    panic!("round {round}: no writes since node {leader} was lost:\n{}", cluster.logs());
                }
                std::thread::sleep(Duration::from_millis(5));
            }
            if is_paused {
                cluster.nodes[leader].as_ref().unwrap().signal("CONT");
            } else {
                cluster.start(leader, &[]);
            }
            std::thread::sleep(Duration::from_millis(200));
            shared.failing_node.store(0, Ordering::Relaxed);
        }
        shared.stop.store(true, Ordering::Relaxed);
        writers.into_iter().map(|writer| writer.join().unwrap()).collect()
    });
    let leader = cluster.leader();
    let lost = find_lost_writes(&mut Client::connect(cluster.port(leader)), &written);
    let acked: usize = written.iter().map(|written| written.acked.len()).sum();
    let mut pauses: Vec<Duration> = written.iter().flat_map(|written| written.pauses.iter().copied()).collect();
    pauses.sort_unstable();
    let percentile = |percent: usize| pauses.get(pauses.len() * percent / 100).copied().unwrap_or_default();
    println!(
        "{failovers} failovers, {acked} acknowledged writes, {} lost; without writes p50 {:?}, p99 {:?}, max {:?}",
        lost.len(),
        percentile(50),
        percentile(99),
        pauses.last()
    );
    assert!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
    assert!(acked > 0);

    let (other, leader) = (leader, (leader + 1) % NODES);
    cluster.admin("lead", leader);
    until("leadership is transferred", || cluster.roles().get(leader).is_some_and(|role| role == "leads"));
    let gone = (leader + 1) % NODES;
    cluster.stop(gone);
    cluster.admin("remove", gone);
    until("the node is removed", || cluster.roles().len() == NODES - 1);

    // The last node to stop has all the data, also when it is reopened standalone.
    cluster.stop(other);
    cluster.stop(leader);
    let dir = cluster.dir(leader);
    let made = corering(&["cluster", "alone", dir.to_str().unwrap()]);
    assert!(made.status.success() && String::from_utf8_lossy(&made.stderr).contains("users"), "{made:?}");
    let alone = Server::start_in(&dir, &[]);
    assert_eq!(find_lost_writes(&mut alone.client(), &written), []);
}

/// Returns the acknowledged writes that the server does not have.
fn find_lost_writes(client: &mut Client, written: &[WriterReport]) -> Vec<(usize, u64)> {
    let mut missing = Vec::new();
    for (writer_id, written) in written.iter().enumerate() {
        for numbers in written.acked.chunks(500) {
            let keys = numbers.iter().map(|number| format!("{writer_id}:{number}"));
            let found = client.call(&[vec!["MGET".to_owned()], keys.collect()].concat());
            let found = found.as_array().unwrap_or_else(|| panic!("{found:?}")).to_vec();
            let is_missing = |(number, value): &(&u64, Value)| value.as_bytes() != Some(number.to_string().as_bytes());
            missing.extend(numbers.iter().zip(found).filter(is_missing).map(|(number, _)| (writer_id, *number)));
        }
    }
    missing
}

/// For large collections, a standalone server logs edits and a cluster logs pages.
#[test]
fn a_large_collection_survives_conversion_to_a_cluster_and_back() {
    let members = |to: usize| (0..to).map(|n| Value::Bulk(format!("member-{n}").into_bytes())).collect();
    let grow = |client: &mut Client, from: usize| {
        assert_eq!(client.cmd("ZRANGE board 0 -1"), Value::Array(members(from)));
        for n in from..from + 100 {
            assert_eq!(client.integer(&format!("ZADD board {n} member-{n}")), 1);
        }
    };
    let mut cluster = Cluster::bootstrap_after(&[], |cluster| {
        grow(&mut Client::connect(cluster.port(0)), 0);
        cluster.nodes[0].take().unwrap().kill();
        cluster.start(0, &[]);
        grow(&mut Client::connect(cluster.port(0)), 100);
    });
    let first = cluster.leader();
    grow(&mut Client::connect(cluster.port(first)), 200);
    cluster.nodes[first].take().unwrap().kill();
    until("another node leads", || {
        cluster.roles().iter().enumerate().any(|(index, role)| index != first && role == "leads")
    });
    let second = cluster.leader();
    grow(&mut Client::connect(cluster.port(second)), 300);
    cluster.nodes.iter_mut().filter_map(Option::take).for_each(|mut node| node.kill());
    let dir = cluster.dir(second);
    assert!(corering(&["cluster", "alone", dir.to_str().unwrap()]).status.success());
    for from in [400, 500] {
        let mut alone = Server::start_in(&dir, &[]);
        grow(&mut alone.client(), from);
        alone.kill();
    }
}
