//! Checks client histories across failovers, with clients on all nodes: each key is linearizable,
//! and transactions are strictly serializable.
//!
//! With `CORERING_TEST_NODES=10.0.0.1:6380,…` the clients run against an external cluster until
//! standard input closes, and another process injects the faults. `benches/server/losses.py` uses
//! this mode.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use corering_proof::txn::workload::{CheckSummary, WorkloadInstance, check_history};
use corering_proof::{Monotonic, linearizability};

use crate::common::SetOnDrop;
use crate::common::cluster::{Cluster, NODES};
use crate::common::endpoint::Endpoint;
use crate::history::{CLIENTS, run_client};
use crate::txn_history::record_history;

/// Length of one round of register operations. Each round uses new keys, so that operations with an
/// unknown outcome do not accumulate. A round's number is its seed.
const ROUND: Duration = Duration::from_secs(3);

/// Checks register histories until `stop` is set. Returns the number of operations that got a
/// reply.
fn check_registers(endpoint: Endpoint<'_>, stop: &AtomicBool) -> u32 {
    let completed = AtomicU32::new(0);
    for round in (0..).take_while(|_| !stop.load(Ordering::SeqCst)) {
        let (prefix, clock) = (format!("register:{round}"), Monotonic::start());
        let (numbers, stop_round) = (AtomicU32::new(0), AtomicBool::new(false));
        let call = || {
            let mut history = Vec::new();
            while !stop_round.load(Ordering::Relaxed) {
                let number = numbers.fetch_add(1, Ordering::Relaxed);
                history.extend(run_client(endpoint, &prefix, round, clock, number, &completed, &stop_round));
                std::thread::sleep(Duration::from_millis(10));
            }
            history
        };
        let history = std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(call)).collect();
            std::thread::sleep(ROUND);
            stop_round.store(true, Ordering::Relaxed);
            clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
        });
        linearizability::check(history).unwrap_or_else(|violation| panic!("round {round}: {violation}"));
    }
    completed.into_inner()
}

fn check_transactions(endpoint: Endpoint<'_>, stop: &AtomicBool) -> CheckSummary {
    let mut total = CheckSummary::default();
    while !stop.load(Ordering::SeqCst) {
        let workload = WorkloadInstance::new(total.histories);
        total.add(
            &check_history(&record_history(endpoint, workload)).unwrap_or_else(|why| panic!("{workload:?}: {why}")),
        );
    }
    total
}

/// Records and checks histories while `inject_faults` runs.
fn check_during(endpoint: Endpoint<'_>, inject_faults: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let registers = scope.spawn(|| check_registers(endpoint, &stop));
        let transactions = scope.spawn(|| check_transactions(endpoint, &stop));
        let stop_guard = SetOnDrop(&stop);
        inject_faults();
        drop(stop_guard);
        let (calls, totals) = (registers.join().unwrap(), transactions.join().unwrap());
        println!("judged: {calls} calls on registers; {totals}");
        assert!(calls > 0 && totals.committed * 2 > totals.transactions, "{calls} calls; {totals}");
    });
}

#[test]
fn histories_across_failovers_are_linearizable_and_strictly_serializable() {
    if let Ok(nodes) = std::env::var("CORERING_TEST_NODES") {
        let nodes: Vec<SocketAddr> = nodes.split(',').map(|node| node.parse().unwrap()).collect();
        let wait = || drop(std::io::read_to_string(std::io::stdin()));
        return check_during(Endpoint::Cluster(&nodes, Duration::from_millis(30)), wait);
    }
    let mut cluster = Cluster::new(&["--chaos", "yes"]);
    let nodes: Vec<SocketAddr> = (0..NODES).map(|at| ([127, 0, 0, 1], cluster.port(at)).into()).collect();
    check_during(Endpoint::Cluster(&nodes, Duration::from_millis(3)), || {
        for fault in ["cut", "stop", "lead", "kill"] {
            std::thread::sleep(Duration::from_millis(300));
            let leader = cluster.leader();
            if fault == "kill" {
                cluster.nodes[leader].take().unwrap().kill();
                std::thread::sleep(Duration::from_secs(1));
                cluster.start(leader, &[]);
            } else {
                cluster.run(&["chaos", "--count", "1", "--for", "1s", "--node", &leader.to_string(), fault]).unwrap();
                std::thread::sleep(Duration::from_secs(1));
            }
        }
    });
}
