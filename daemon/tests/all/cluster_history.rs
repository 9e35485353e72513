//! Histories of clients at all nodes of a cluster, whose leaders are lost: each key is linearizable, and transactions are strictly
//! serializable.
//!
//! With `CORERING_TEST_NODES=10.0.0.1:6380,…` the clients use a cluster that somebody else disturbs, until the standard input ends.
//! `benches/server/losses.py` does that.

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

/// Of calls on registers. Each round has keys of its own, so that calls without an answer do not add up.
const ROUND: Duration = Duration::from_secs(3);

/// Gives how many calls were answered.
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

/// Judges for as long as `disturb` runs.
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
