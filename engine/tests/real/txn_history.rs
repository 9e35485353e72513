//! Cross-shard transactions from real threads are strictly serializable, according to two
//! independent checkers.
//!
//! Clients append to lists, write registers, transfer money and add to a set, on a few keys on
//! different shards. They use optimistic transactions, key locks, single atomic operations, plain
//! calls and scans, while memtable flushes run. Each workload has fresh keys, so lists stay short
//! and each workload is checked separately. `CORERING_TEST_TXNS` sets the total number of
//! transactions.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use crate::workload::{ClientRecord, WorkloadClient};
use corering_engine::{Client, Engine, Options, WriteOptions};
use corering_proof::txn::cross_check::{Verdict, strictly_serializable};
use corering_proof::txn::workload::{CheckSummary, WorkloadInstance, check_history};
use corering_proof::txn::{Action, Outcome, Txn, check};

const CLIENTS: u32 = 6;
/// Transactions per client and workload.
const TXNS_PER_CLIENT: u64 = 40;

/// A xorshift generator, which needs no crate. Only the seeds matter.
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n
    }
}

fn run_workload(client: &Client, workload: WorkloadInstance) -> Vec<Txn> {
    let (ticks, values) = (AtomicU64::new(0), AtomicI64::new(1));
    std::thread::scope(|scope| {
        let spawn_client = |number: u32| {
            let (ticks, values, client) = (&ticks, &values, client.clone());
            scope.spawn(move || {
                let mut rng =
                    XorShift((workload.number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (u64::from(number + 1) << 32));
                let tick = || ticks.fetch_add(1, Ordering::SeqCst);
                let write = WriteOptions::default();
                let workload_client = WorkloadClient {
                    client,
                    number,
                    workload,
                    values,
                    tick: &tick,
                    is_blocking: true,
                    write_options: write,
                };
                let record = RefCell::new(ClientRecord::default());
                for _ in 0..TXNS_PER_CLIENT {
                    let can_continue =
                        futures_lite::future::block_on(workload_client.run_transaction(&mut |n| rng.below(n), &record));
                    assert!(can_continue, "workload {}: the engine failed", workload.number);
                }
                let ClientRecord { done, violation, .. } = record.into_inner();
                assert_eq!(violation, None, "workload {}", workload.number);
                done
            })
        };
        let clients: Vec<_> = (0..CLIENTS).map(spawn_client).collect();
        clients.into_iter().flat_map(|client| client.join().expect("a client")).collect()
    })
}

#[test]
fn transactions_of_many_threads_are_strictly_serializable() {
    let target = std::env::var("CORERING_TEST_TXNS").map_or(6_000, |n| n.parse().expect("a number"));
    let dir = tempfile::tempdir().unwrap();
    let options = Options { shards: Some(3), segment_bytes: 1 << 20, memtable_bytes: 256 << 10, ..Options::default() };
    let engine = Engine::open(dir.path(), options).unwrap();
    let client = engine.client();
    let stop = Arc::new(AtomicBool::new(false));
    let checkpoints = {
        let (engine, stop) = (engine.clone(), Arc::clone(&stop));
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                engine.checkpoint().unwrap();
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
        })
    };
    let mut total = CheckSummary::default();
    while total.transactions < target {
        let workload = WorkloadInstance::new(total.histories);
        let stats =
            check_history(&run_workload(&client, workload)).unwrap_or_else(|reason| panic!("{workload:?}: {reason}"));
        total.add(&stats);
    }
    stop.store(true, Ordering::Relaxed);
    checkpoints.join().unwrap();
    println!("{total}");
    assert!(total.committed * 2 > total.transactions, "{total}");
}

/// Canary: one read is made stale, and both checkers must report it.
#[test]
fn a_planted_stale_read_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { shards: Some(3), segment_bytes: 1 << 20, memtable_bytes: 256 << 10, ..Options::default() };
    let engine = Engine::open(dir.path(), options).unwrap();
    let mut history = run_workload(&engine.client(), WorkloadInstance::new(0));
    let longest = history
        .iter_mut()
        .filter(|txn| matches!(txn.outcome, Outcome::Committed { .. }))
        .flat_map(|txn| &mut txn.actions);
    let list = longest.filter_map(|action| match action {
        Action::ReadList { values, .. } => Some(values),
        _ => None,
    });
    let list = list.max_by_key(|values| values.len()).expect("a list was read");
    assert!(list.len() > 3, "{list:?}");
    list.truncate(1);
    assert!(!check(&history).is_empty());
    assert!(matches!(strictly_serializable(&history), Verdict::Invalid(_)));
}
