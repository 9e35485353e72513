//! Maintenance of a live cluster of real processes: rolling restarts, draining, and chaos faults.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use corering_cluster::operator;
use corering_cluster::operator::Refusal;
use corering_resp::Value;
use serde_json::json;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, until};
use crate::group_operations::{await_status, status};
use crate::operations::{metrics_port, scrape};

/// One client per node, each of which increments a key and reads it back. After a disconnect a
/// client reconnects, to the next node if necessary.
struct CounterClients {
    shared: Arc<CounterState>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct CounterState {
    stop: AtomicBool,
    replies: AtomicU64,
    anomalies: Mutex<Anomalies>,
}

#[derive(Default, Debug, PartialEq)]
struct Anomalies {
    errors: Vec<String>,
    /// Number of increments that were applied but not acknowledged.
    unacknowledged: i64,
    /// Pairs of the previous value and a later reply that was too low.
    lost: Vec<(i64, i64)>,
}

impl CounterClients {
    fn start(cluster: &Cluster) -> CounterClients {
        let shared = Arc::<CounterState>::default();
        let spawn = |client_id| {
            let (shared, ports) = (Arc::clone(&shared), cluster.ports.clone());
            std::thread::spawn(move || run_counter(client_id, &ports, &shared))
        };
        CounterClients { threads: (0..NODES).map(spawn).collect(), shared }
    }

    fn await_replies(&self, cluster: &Cluster) {
        let before = self.shared.replies.load(Ordering::Relaxed);
        let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            until("clients get replies", || self.shared.replies.load(Ordering::Relaxed) > before + 30);
        }));
        assert!(waited.is_ok(), "{}", cluster.logs());
    }

    fn finish(mut self) -> Anomalies {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
        std::mem::take(&mut self.shared.anomalies.lock().unwrap())
    }
}

impl Drop for CounterClients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

fn run_counter(client_id: usize, ports: &[(u16, u16)], shared: &CounterState) {
    let (key, mut last) = (format!("counter:{client_id}"), 0);
    while !shared.stop.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(1));
        let Some(mut client) =
            (client_id..client_id + NODES).find_map(|at| Client::try_connect(ports[at % NODES].0).ok())
        else {
            continue;
        };
        for (command, step) in [("INCR", 1), ("GET", 0)].into_iter().cycle() {
            if shared.stop.load(Ordering::Relaxed) {
                return;
            }
            let Ok(reply) = client.try_call(&[command, &key]) else { break };
            let mut anomalies = shared.anomalies.lock().unwrap();
            let value = match reply {
                Value::Integer(value) => value,
                Value::Bulk(text) => String::from_utf8(text).unwrap().parse().unwrap(),
                Value::Null => 0,
                error => {
                    anomalies.errors.push(String::from_utf8_lossy(error.as_bytes().unwrap()).into_owned());
                    break;
                }
            };
            if value < last + step {
                anomalies.lost.push((last, value));
            }
            anomalies.unacknowledged += (value - last - step).max(0);
            last = value;
            shared.replies.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Sends an admin order to the leader as the command line does, but in process: a debug build of
/// the CLI takes a third of a second to start.
fn send_order(cluster: &Cluster, order: &serde_json::Value) -> Result<String, Refusal> {
    match Client::try_connect(cluster.port(0))?.try_call(&["CLUSTER", "INVITE"])? {
        Value::Bulk(invitation) => operator::send_command(&String::from_utf8_lossy(&invitation), order),
        other => Err(Refusal::Wait(format!("{other:?}"))),
    }
}

/// A failover timeout so long that no stall on a busy machine expires a lease or starts an
/// election.
const LONG_FAILOVER: &[&str] = &["--failover", "5000"];

#[test]
fn a_rolling_restart_causes_no_client_error_and_acknowledges_every_write() {
    let mut cluster = Cluster::new(LONG_FAILOVER);
    let counters = CounterClients::start(&cluster);
    // Restart a follower, the leader, and then its successor.
    for steps_from_leader in [1, 0, 0] {
        counters.await_replies(&cluster);
        let at = (cluster.leader() + steps_from_leader) % NODES;
        cluster.stop(at);
        counters.await_replies(&cluster);
        cluster.start(at, &[]);
        until("the node has caught up", || cluster.lag(at).is_some_and(|entries| entries <= NODES as i64));
    }
    assert_eq!(counters.finish(), Anomalies::default(), "{}", cluster.logs());
    let log_of = |at: usize| cluster.nodes[at].as_ref().unwrap().log_text();
    let transfers: usize =
        (0..NODES).map(|at| log_of(at).matches("another node has taken over leadership").count()).sum();
    assert_eq!(transfers, 2, "{}", cluster.logs());
}

#[test]
fn no_command_counts_on_a_node_that_is_shutting_down() {
    let cluster = Cluster::new(&["--shutdown-timeout", "3600", "--failover", "2000"]);
    cluster.move_leader_to(0);
    // A client that reads no replies delays the shutdown.
    let mut client = Client::connect(cluster.port(1));
    client.call(&["SET", "big", &"x".repeat(2 << 20)]);
    client.send_raw(&b"GET big\r\n".repeat(40)).unwrap();
    assert_eq!(client.stream().peek(&mut [0]).unwrap(), 1, "the replies have begun");
    let node = cluster.nodes[1].as_ref().unwrap();
    node.signal("TERM");
    until("the shutdown begins", || node.log_text().contains("stopping: "));
    await_status(&cluster, "node 1 is shutting down");
    assert!(status(&cluster).contains("writes stop if another one fails"), "{}", status(&cluster));
    for command in ["drain", "remove"] {
        // A busy machine may give another reason at first.
        until(command, || cluster.run(&["cluster", command, "2"]).unwrap_err().contains("node 1 is shutting down"));
    }
}

#[test]
fn a_drained_node_gives_up_leadership_and_vote_and_blocks_a_second_drain() {
    let mut cluster = Cluster::new(LONG_FAILOVER);
    let counters = CounterClients::start(&cluster);
    let is_any_drained = |cluster: &Cluster| cluster.run(&["cluster"]).map(|table| table.contains("is drained"));
    counters.await_replies(&cluster);
    cluster.admin("drain", 0);
    assert_ne!(cluster.leader(), 0);
    assert_eq!(cluster.roles()[0], "votes", "there is no spare node");
    assert_eq!(is_any_drained(&cluster), Ok(true));
    for order in [["cluster", "drain", "1"], ["cluster", "lead", "0"]] {
        let refused = cluster.run(&order).unwrap_err();
        assert!(refused.contains("node 0 is drained"), "{order:?}: {refused}");
    }
    cluster.stop(0);
    cluster.start(0, &[]);
    until("the restart ends the drain", || is_any_drained(&cluster) == Ok(false));

    cluster.add_spare();
    until("the spare node follows", || cluster.lag(NODES).is_some());
    let follower = 1 + cluster.leader() % 2;
    cluster.admin("drain", follower);
    let roles = cluster.roles();
    assert_eq!([&roles[follower], &roles[NODES]], ["follows", "votes"]);
    cluster.admin("resume", follower);
    assert_eq!(is_any_drained(&cluster), Ok(false));
    counters.await_replies(&cluster);
    let anomalies = counters.finish();
    assert!(anomalies.errors.is_empty() && anomalies.lost.is_empty(), "{anomalies:?}\n{}", cluster.logs());

    let mut forged = Client::connect(cluster.port(0)).text("CLUSTER INVITE");
    let last = forged.pop();
    forged.push(if last == Some('0') { '1' } else { '0' });
    let refused = operator::send_command(&forged, &json!({ "do": "drain", "node": "0" }));
    assert!(matches!(&refused, Err(Refusal::Refused(why)) if why.contains("needs an invitation")), "{refused:?}");
}

#[test]
fn every_chaos_fault_causes_a_failover_loses_nothing_and_ends_by_itself() {
    let mut cluster = Cluster::new(&["--chaos", "yes", "--failover", "400", "--metrics", "127.0.0.1:0"]);
    let counters = CounterClients::start(&cluster);
    for (fault, for_ms) in [("kill", 100), ("stop", 600), ("cut", 600), ("lead", 1), ("slow-disk", 1200)] {
        let (leader, mut has_begun) = (cluster.leader(), false);
        let order = json!({ "do": "chaos", "faults": [fault], "for_ms": for_ms, "node": leader.to_string() });
        // On a busy machine a fault may end before it takes effect. It is then injected again.
        until(fault, || {
            let is_deposed = has_begun && cluster.leader() != leader;
            if !is_deposed {
                has_begun |= match fault {
                    "lead" => cluster.run(&["chaos", fault, "--count", "1", "--for", "1ms"]).is_ok(),
                    _ => send_order(&cluster, &order).is_ok(),
                };
            }
            is_deposed
        });
        counters.await_replies(&cluster);
        for node in cluster.nodes.iter().flatten() {
            assert!(node.log_text().contains(&format!("chaos: {fault} at node")), "{fault}:\n{}", cluster.logs());
        }
    }
    assert_eq!(counters.finish().lost, []);
    for node in cluster.nodes.iter_mut().flatten() {
        assert!(node.is_running(), "{}", node.diagnostics());
        let metrics = scrape(metrics_port(node));
        let (_, count) = metrics.split_once("corering_chaos_faults_total{fault=\"slow-disk\"} ").unwrap();
        assert!(!count.starts_with('0'), "{metrics}");
    }

    let order = json!({ "do": "chaos", "faults": ["cut"], "for_ms": 0 });
    let is_refused = |cluster: &Cluster, cause: &str| {
        format!("{:?}", send_order(cluster, &order).expect_err("a fault began")).contains(cause)
    };
    cluster.nodes[2].take().unwrap().kill();
    until("no fault while a node is lost", || is_refused(&cluster, "Wait(\"node 2 is unresponsive"));
    cluster.flags = &["--failover", "400"];
    cluster.start(2, &[]);
    until("no fault unless all allow it", || is_refused(&cluster, "Refused(\"node 2: it was not started with"));
}
