//! Linearizability: clients record histories over sockets while the daemon crashes, restarts and
//! pauses. The replies must be consistent with one register per key, at every durability level.
//!
//! An operation that is in flight at a crash has an unknown outcome: it may take effect later, but
//! only once and never before its invocation. `CORERING_TEST_HISTORY_ROUNDS` sets how often the
//! daemon is started (default 5 per level).

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering};
use std::time::Duration;

use corering_proof::workload::OpGenerator;
use corering_proof::{CallResult, Client as Recorder, Condition, History, Monotonic, Op, Ret, linearizability};
use corering_resp::Value;

use crate::common::endpoint::Endpoint;
use crate::common::{Server, until};

pub const CLIENTS: u32 = 5;
const KEYS: u64 = 6;

fn rounds() -> u32 {
    std::env::var("CORERING_TEST_HISTORY_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(5)
}

/// Returns the Redis command for an operation.
fn command(prefix: &str, key: u64, op: Op) -> Vec<String> {
    let key = format!("{prefix}:{key}");
    let words: Vec<String> = match op {
        Op::Get => vec!["GET".into(), key],
        Op::Put(value) => vec!["SET".into(), key, value.to_string()],
        Op::Delete => vec!["DEL".into(), key],
        Op::PutIf(Condition::Absent, value) => vec!["SET".into(), key, value.to_string(), "NX".into()],
        Op::PutIf(Condition::Present, value) => vec!["SET".into(), key, value.to_string(), "XX".into()],
        Op::PutIf(Condition::Equal(_), _) => unreachable!("the workload has no comparisons"),
        Op::Incr(by) => vec!["INCRBY".into(), key, by.to_string()],
    };
    words
}

fn parse_outcome(op: Op, reply: std::io::Result<Value>) -> CallResult<Ret> {
    let Ok(reply) = reply else { return CallResult::Indeterminate };
    CallResult::Ok(match (op, &reply) {
        (Op::Get, Value::Null) => Ret::Value(None),
        (Op::Get, Value::Bulk(bytes)) => {
            Ret::Value(Some(std::str::from_utf8(bytes).unwrap().parse().expect("only integers are written")))
        }
        (Op::Put(_), Value::Simple(_)) => Ret::Done,
        (Op::PutIf(..), Value::Simple(_)) => Ret::Applied(true),
        (Op::PutIf(..), Value::Null) => Ret::Applied(false),
        (Op::Delete, Value::Integer(n)) => Ret::Existed(*n == 1),
        (Op::Incr(_), Value::Integer(n)) => Ret::Sum(*n),
        (_, Value::Error(text)) if text.starts_with(b"TRYAGAIN") => return CallResult::Failed,
        _ => panic!("unexpected reply to {op}: {reply:?}"),
    })
}

/// Runs operations until the connection fails or `stop` is set. The keys start with `prefix`.
pub fn run_client(
    endpoint: Endpoint<'_>,
    prefix: &str,
    seed: u64,
    clock: Monotonic,
    number: u32,
    completed: &AtomicU32,
    stop: &AtomicBool,
) -> History<Op, Ret> {
    let mut recorder = Recorder::new(clock, number);
    let mut load = OpGenerator::new(seed, number, KEYS).without_comparisons();
    let mut random = fastrand::Rng::with_seed(seed << 32 | u64::from(number));
    let Some(mut client) = endpoint.connect(&mut random) else { return Vec::new() };
    while !stop.load(Ordering::Relaxed) {
        endpoint.pause(&mut random);
        let (key, op) = load.next_op();
        recorder.invoke(key, op);
        let outcome = parse_outcome(op, endpoint.check_reply(client.try_call(&command(prefix, key, op))));
        let is_disconnected = outcome == CallResult::Indeterminate;
        recorder.complete(outcome);
        if is_disconnected {
            break;
        }
        completed.fetch_add(1, Ordering::Relaxed);
    }
    recorder.into_calls()
}

/// Pauses the daemon with SIGSTOP for a short time, then resumes it.
fn pause(server: &Server, random: &mut fastrand::Rng) {
    server.signal("STOP");
    std::thread::sleep(Duration::from_millis(random.u64(5..60)));
    server.signal("CONT");
}

fn run(flags: &[&str], seed: u64) {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let clock = Monotonic::start();
    let mut random = fastrand::Rng::with_seed(seed);
    let mut history = Vec::new();
    for round in 0..rounds() {
        let mut server = Server::start_in(&dir, flags);
        let (completed, stop) = (AtomicU32::new(0), AtomicBool::new(false));
        let port = AtomicU16::new(server.port);
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|n| {
                    let (endpoint, completed, stop, number) =
                        (Endpoint::Standalone(&port), &completed, &stop, round * CLIENTS + n);
                    scope.spawn(move || run_client(endpoint, "register", seed, clock, number, completed, stop))
                })
                .collect();
            for _ in 0..3 {
                std::thread::sleep(Duration::from_millis(random.u64(10..120)));
                pause(&server, &mut random);
            }
            until("an operation completes", || completed.load(Ordering::Relaxed) > 0);
            // Shut down cleanly, crash while paused, or crash while running.
            match random.u32(..4) {
                0 => assert!(server.stop().success()),
                1 => {
                    server.signal("STOP");
                    server.kill();
                }
                _ => server.kill(),
            }
            stop.store(true, Ordering::Relaxed);
            clients.into_iter().for_each(|client| history.extend(client.join().unwrap()));
        });
    }
    // The final state is part of the history.
    let server = Server::start_in(&dir, flags);
    let mut client = server.client();
    let mut recorder = Recorder::new(clock, rounds() * CLIENTS);
    for key in 0..KEYS {
        recorder.invoke(key, Op::Get);
        recorder.complete(parse_outcome(Op::Get, client.try_call(&command("register", key, Op::Get))));
    }
    history.extend(recorder.into_calls());
    let accepted =
        linearizability::check(history).unwrap_or_else(|violation| panic!("{flags:?}, seed {seed}: {violation}"));
    println!("{flags:?}: {accepted:?}");
}

#[test]
fn client_histories_are_linearizable_at_sync() {
    run(&["--durability", "sync", "--shards", "2"], 1);
}

#[test]
fn client_histories_are_linearizable_at_interval() {
    run(&["--durability", "interval:20", "--shards", "2"], 2);
}

#[test]
fn client_histories_are_linearizable_at_none() {
    run(&["--durability", "none", "--shards", "2", "--memtable-bytes", "256kb", "--segment-bytes", "256kb"], 3);
}
