//! Checks client histories across failovers, with clients on all nodes: each key is linearizable,
//! and transactions are strictly serializable.
//!
//! With `CORERING_TEST_NODES=10.0.0.1:6380,…` the clients run against an external cluster until
//! standard input closes, and another process injects the faults. `benches/server/losses.py` uses
//! this mode.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use corering_proof::txn::load::{Course, Judged, judge};
use corering_proof::{Monotonic, linear};

use crate::common::SetAtEnd;
use crate::common::cluster::{Cluster, NODES};
use crate::common::door::Door;
use crate::history::{CLIENTS, run_client};
use crate::txn_history::played;

/// Length of one round of register operations. Each round uses new keys, so that operations with an
/// unknown outcome do not accumulate.
const ROUND: Duration = Duration::from_secs(3);

/// Checks register histories until `stop` is set. Returns the number of operations that got a
/// reply.
fn judge_registers(door: Door<'_>, over: &AtomicBool) -> u32 {
    let answered = AtomicU32::new(0);
    for round in (0..).take_while(|_| !over.load(Ordering::SeqCst)) {
        let (prefix, clock) = (format!("register:{round}"), Monotonic::start());
        let (numbers, is_round_over) = (AtomicU32::new(0), AtomicBool::new(false));
        let call = || {
            let mut history = Vec::new();
            while !is_round_over.load(Ordering::Relaxed) {
                let number = numbers.fetch_add(1, Ordering::Relaxed);
                history.extend(run_client(door, &prefix, clock, number, &answered, &is_round_over));
                std::thread::sleep(Duration::from_millis(10));
            }
            history
        };
        let history = std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(call)).collect();
            std::thread::sleep(ROUND);
            is_round_over.store(true, Ordering::Relaxed);
            clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
        });
        linear::check(history).unwrap_or_else(|refusal| panic!("round {round}: {refusal}"));
    }
    answered.into_inner()
}

fn judge_transactions(door: Door<'_>, over: &AtomicBool) -> Judged {
    let mut total = Judged::default();
    while !over.load(Ordering::SeqCst) {
        let course = Course::of(total.courses);
        total.add(&judge(&played(door, course)).unwrap_or_else(|why| panic!("{course:?}: {why}")));
    }
    total
}

/// Records and checks histories while `inject_faults` runs.
fn judge_during(door: Door<'_>, disturb: impl FnOnce()) {
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let registers = scope.spawn(|| judge_registers(door, &over));
        let transactions = scope.spawn(|| judge_transactions(door, &over));
        let ends = SetAtEnd(&over);
        disturb();
        drop(ends);
        let (calls, judged) = (registers.join().unwrap(), transactions.join().unwrap());
        println!("judged: {calls} calls on registers; {judged}");
        assert!(calls > 0 && judged.committed * 2 > judged.transactions, "{calls} calls; {judged}");
    });
}

#[test]
fn what_clients_see_over_take_overs_is_linearizable_and_strictly_serializable() {
    if let Ok(nodes) = std::env::var("CORERING_TEST_NODES") {
        let nodes: Vec<SocketAddr> = nodes.split(',').map(|node| node.parse().unwrap()).collect();
        let wait = || drop(std::io::read_to_string(std::io::stdin()));
        return judge_during(Door::Nodes(&nodes, Duration::from_millis(30)), wait);
    }
    let mut cluster = Cluster::new(&["--chaos", "yes"]);
    let nodes: Vec<SocketAddr> = (0..NODES).map(|at| ([127, 0, 0, 1], cluster.port(at)).into()).collect();
    judge_during(Door::Nodes(&nodes, Duration::from_millis(3)), || {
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
