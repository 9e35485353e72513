//! Maintenance of a live cluster of real processes: rolling restarts, draining, and chaos faults.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use corering_cluster::orders;
use corering_cluster::orders::Refusal;
use corering_resp::Value;
use serde_json::json;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, until};
use crate::operators::{metrics_port, scrape};

/// One client per node, each of which increments a key and reads it back. After a disconnect a
/// client reconnects, to the next node if necessary.
struct Counters {
    shared: Arc<Counted>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Counted {
    is_over: AtomicBool,
    answered: AtomicU64,
    seen: Mutex<Seen>,
}

#[derive(Default, Debug, PartialEq)]
struct Seen {
    errors: Vec<String>,
    /// Number of increments that were applied but not acknowledged.
    unanswered: i64,
    /// Pairs of the previous value and a later reply that was too low.
    lost: Vec<(i64, i64)>,
}

impl Counters {
    fn start(cluster: &Cluster) -> Counters {
        let shared = Arc::<Counted>::default();
        let spawn = |who| {
            let (shared, ports) = (Arc::clone(&shared), cluster.ports.clone());
            std::thread::spawn(move || count(who, &ports, &shared))
        };
        Counters { threads: (0..NODES).map(spawn).collect(), shared }
    }

    fn await_answers(&self, cluster: &Cluster) {
        let before = self.shared.answered.load(Ordering::Relaxed);
        let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            until("clients get replies", || self.shared.answered.load(Ordering::Relaxed) > before + 30);
        }));
        assert!(waited.is_ok(), "{}", cluster.logs());
    }

    fn end(mut self) -> Seen {
        self.shared.is_over.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
        std::mem::take(&mut self.shared.seen.lock().unwrap())
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
    }
}

fn count(who: usize, ports: &[(u16, u16)], shared: &Counted) {
    let (key, mut last) = (format!("counter:{who}"), 0);
    while !shared.is_over.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(1));
        let Some(mut client) = (who..who + NODES).find_map(|at| Client::try_connect(ports[at % NODES].0).ok()) else {
            continue;
        };
        for (command, step) in [("INCR", 1), ("GET", 0)].into_iter().cycle() {
            if shared.is_over.load(Ordering::Relaxed) {
                return;
            }
            let Ok(answer) = client.try_call(&[command, &key]) else { break };
            let mut seen = shared.seen.lock().unwrap();
            let value = match answer {
                Value::Integer(value) => value,
                Value::Bulk(text) => String::from_utf8(text).unwrap().parse().unwrap(),
                Value::Null => 0,
                error => {
                    seen.errors.push(String::from_utf8_lossy(error.as_bytes().unwrap()).into_owned());
                    break;
                }
            };
            if value < last + step {
                seen.lost.push((last, value));
            }
            seen.unanswered += (value - last - step).max(0);
            last = value;
            shared.answered.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Sends an admin order to the leader as the command line does, but in process: a debug build of
/// the CLI takes a third of a second to start.
fn give(cluster: &Cluster, order: &serde_json::Value) -> Result<String, Refusal> {
    match Client::try_connect(cluster.port(0))?.try_call(&["CLUSTER", "INVITE"])? {
        Value::Bulk(invitation) => orders::give(&String::from_utf8_lossy(&invitation), order),
        other => Err(Refusal::Wait(format!("{other:?}"))),
    }
}

/// A failover timeout so long that no stall on a busy machine expires a lease or starts an
/// election.
const PATIENT: &[&str] = &["--failover", "5000"];

#[test]
fn a_rolling_restart_gives_clients_no_error_and_answers_every_write() {
    let mut cluster = Cluster::new(PATIENT);
    let counters = Counters::start(&cluster);
    // Restart a follower, the leader, and then its successor.
    for steps_from_leader in [1, 0, 0] {
        counters.await_answers(&cluster);
        let at = (cluster.leader() + steps_from_leader) % NODES;
        cluster.stop(at);
        counters.await_answers(&cluster);
        cluster.start(at, &[]);
        until("the node has caught up", || cluster.behind(at).is_some_and(|entries| entries <= NODES as i64));
    }
    assert_eq!(counters.end(), Seen::default(), "{}", cluster.logs());
    let log_of = |at: usize| cluster.nodes[at].as_ref().unwrap().log_text();
    let hand_overs: usize = (0..NODES).map(|at| log_of(at).matches("another node has taken over leadership").count()).sum();
    assert_eq!(hand_overs, 2, "{}", cluster.logs());
}

#[test]
fn a_drained_node_gives_up_lead_and_vote_and_no_second_one_is_drained() {
    let mut cluster = Cluster::new(PATIENT);
    let counters = Counters::start(&cluster);
    let is_any_drained = |cluster: &Cluster| cluster.run(&["cluster"]).map(|table| table.contains("is drained"));
    counters.await_answers(&cluster);
    cluster.order("drain", 0);
    assert_ne!(cluster.leader(), 0);
    assert_eq!(cluster.does()[0], "votes", "there is no spare node");
    assert_eq!(is_any_drained(&cluster), Ok(true));
    for order in [["cluster", "drain", "1"], ["cluster", "lead", "0"]] {
        let refused = cluster.run(&order).unwrap_err();
        assert!(refused.contains("node 0 is drained"), "{order:?}: {refused}");
    }
    cluster.stop(0);
    cluster.start(0, &[]);
    until("the restart ends the drain", || is_any_drained(&cluster) == Ok(false));

    cluster.add_spare();
    until("the spare node follows", || cluster.behind(NODES).is_some());
    let follower = 1 + cluster.leader() % 2;
    cluster.order("drain", follower);
    let does = cluster.does();
    assert_eq!([&does[follower], &does[NODES]], ["follows", "votes"]);
    cluster.order("resume", follower);
    assert_eq!(is_any_drained(&cluster), Ok(false));
    counters.await_answers(&cluster);
    let seen = counters.end();
    assert!(seen.errors.is_empty() && seen.lost.is_empty(), "{seen:?}\n{}", cluster.logs());

    let mut forged = Client::connect(cluster.port(0)).text("CLUSTER INVITE");
    let last = forged.pop();
    forged.push(if last == Some('0') { '1' } else { '0' });
    let refused = orders::give(&forged, &json!({ "do": "drain", "node": "0" }));
    assert!(matches!(&refused, Err(Refusal::Refused(why)) if why.contains("needs an invitation")), "{refused:?}");
}

#[test]
fn each_fault_of_chaos_deposes_a_leader_loses_nothing_and_ends_by_itself() {
    let mut cluster = Cluster::new(&["--chaos", "yes", "--failover", "400", "--metrics", "127.0.0.1:0"]);
    let counters = Counters::start(&cluster);
    for (fault, for_ms) in [("kill", 100), ("stop", 600), ("cut", 600), ("lead", 1), ("slow-disk", 1200)] {
        let (leader, mut has_begun) = (cluster.leader(), false);
        let order = json!({ "do": "chaos", "faults": [fault], "for_ms": for_ms, "node": leader.to_string() });
        // On a busy machine a fault may end before it takes effect. It is then injected again.
        until(fault, || {
            let is_deposed = has_begun && cluster.leader() != leader;
            if !is_deposed {
                has_begun |= match fault {
                    "lead" => cluster.run(&["chaos", fault, "--count", "1", "--for", "1ms"]).is_ok(),
                    _ => give(&cluster, &order).is_ok(),
                };
            }
            is_deposed
        });
        counters.await_answers(&cluster);
        for node in cluster.nodes.iter().flatten() {
            assert!(node.log_text().contains(&format!("chaos: {fault} at node")), "{fault}:\n{}", cluster.logs());
        }
    }
    assert_eq!(counters.end().lost, []);
    for node in cluster.nodes.iter_mut().flatten() {
        assert!(node.is_running(), "{}", node.story());
        let metrics = scrape(metrics_port(node));
        let (_, count) = metrics.split_once("corering_chaos_faults_total{fault=\"slow-disk\"} ").unwrap();
        assert!(!count.starts_with('0'), "{metrics}");
    }

    let order = json!({ "do": "chaos", "faults": ["cut"], "for_ms": 0 });
    let is_refused = |cluster: &Cluster, cause: &str| {
        format!("{:?}", give(cluster, &order).expect_err("a fault began")).contains(cause)
    };
    cluster.nodes[2].take().unwrap().kill();
    until("no fault while a node is lost", || is_refused(&cluster, "Wait(\"node 2 is unresponsive"));
    cluster.flags = &["--failover", "400"];
    cluster.start(2, &[]);
    until("no fault unless all allow it", || is_refused(&cluster, "Refused(\"node 2: it was not started with"));
}
