//! Linearizability of histories recorded from threads of one process, across reopens with different
//! shard counts. Some clients block on their results and flush the log themselves; others are async
//! tasks. Memtable flushes, scans and snapshots run concurrently.
//!
//! `CORERING_TEST_HISTORY_CALLS` sets the number of calls per client and epoch (default 600).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_engine::{Durability, Engine, Keyspace, Options, ScanRange, WriteOptions};
use corering_proof::workload::OpGenerator;
use corering_proof::{CallResult, Client, History, Monotonic, Op, Ret, linearizability};

const CLIENTS: u32 = 6;
const KEYS: u64 = 5;
const LEVELS: [Durability; 3] = [Durability::Sync, Durability::Interval(Duration::from_millis(3)), Durability::None];

fn calls_per_client() -> u32 {
    std::env::var("CORERING_TEST_HISTORY_CALLS").ok().and_then(|text| text.parse().ok()).unwrap_or(600)
}

fn run_client(engine: &Engine, clock: Monotonic, number: u32, calls: u32) -> History<Op, Ret> {
    let mut load = OpGenerator::new(1, number, KEYS);
    let mut recorder = Client::new(clock, number);
    let client = engine.client();
    let mut refused = 0;
    for n in 0..calls {
        let (key, op) = load.next_op();
        let level = LEVELS[(n / 7 % 3) as usize];
        let options = WriteOptions { durability: Some(level), ..WriteOptions::default() };
        recorder.invoke(key, op);
        let call = crate::register::submit(&client, key, op, options);
        let outcome =
            if number.is_multiple_of(2) { call.wait() } else { futures_lite::future::block_on(call.finish()) };
        match outcome {
            CallResult::Ok(Ret::Value(value)) => load.record_read(value),
            CallResult::Ok(_) => {}
            CallResult::Failed => refused += 1,
            CallResult::Indeterminate => panic!("a healthy engine left a call's outcome unknown"),
        }
        recorder.complete(outcome);
    }
    assert!(refused < calls / 2, "{refused} of {calls} calls were refused");
    recorder.into_calls()
}

/// Rotates memtables and segments while the clients run.
fn run_background_load(engine: &Engine, done: &AtomicBool) {
    let client = engine.client();
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    for n in 0u64.. {
        if done.load(Ordering::Relaxed) {
            return;
        }
        // A small inbox is sometimes full.
        let put = client.put(Keyspace(1), &(n % 64).to_be_bytes(), &[7; 3_000], options).wait();
        assert!(put.as_ref().err().is_none_or(|error| error.is_retryable()), "{put:?}");
        if n % 100 == 50 {
            let checkpoint = engine.checkpoint();
            assert!(checkpoint.as_ref().err().is_none_or(|error| error.is_retryable()), "{checkpoint:?}");
            if let Ok(snapshot) = client.snapshot()
                && let Ok(entries) = client.scan(&snapshot, ScanRange::all(Keyspace::DEFAULT))
            {
                assert!(entries.count() <= KEYS as usize);
            }
        }
    }
}

#[test]
fn histories_of_threads_are_linearizable() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Monotonic::start();
    let mut history = Vec::new();
    for (epoch, shards) in [2, 3, 1].into_iter().enumerate() {
        let options = Options {
            shards: Some(shards),
            segment_bytes: 256 << 10,
            memtable_bytes: 64 << 10,
            inbox_len: 16,
            ..Options::default()
        };
        let engine = Engine::open(dir.path(), options).unwrap();
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| run_background_load(&engine, &done));
            let clients: Vec<_> = (0..CLIENTS)
                .map(|n| {
                    let (engine, number) = (&engine, epoch as u32 * CLIENTS + n);
                    scope.spawn(move || run_client(engine, clock, number, calls_per_client()))
                })
                .collect();
            // Join all clients before propagating a failure, so that the scope can end.
            let results: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
            done.store(true, Ordering::Relaxed);
            results.into_iter().for_each(|calls| history.extend(calls.unwrap()));
        });
        engine.close().unwrap();
    }
    let accepted = linearizability::check(history).unwrap_or_else(|violation| panic!("{violation}"));
    println!("{accepted:?}");
    assert!(accepted.calls > 3 * (CLIENTS * calls_per_client()) as usize / 2);
}
