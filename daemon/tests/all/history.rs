//! Linearizability: clients record histories over sockets while the daemon crashes, restarts and
//! pauses. The replies must be consistent with one register per key, at every durability level.
//!
//! An operation that is in flight at a crash has an unknown outcome: it may take effect later, but
//! only once and never before its invocation. `CORERING_TEST_HISTORY_ROUNDS` sets how often the
//! daemon is started (default 5 per level).

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering};
use std::time::Duration;

use corering_proof::load::Load;
use corering_proof::{Client as Recorder, Condition, History, Monotonic, Op, Ret, Told, linear};
use corering_resp::Value;

use crate::common::Server;
use crate::common::door::Door;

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

fn told(op: Op, reply: std::io::Result<Value>) -> Told<Ret> {
    let Ok(reply) = reply else { return Told::Nothing };
    Told::Answer(match (op, &reply) {
        (Op::Get, Value::Null) => Ret::Value(None),
        (Op::Get, Value::Bulk(bytes)) => {
            Ret::Value(Some(std::str::from_utf8(bytes).unwrap().parse().expect("only integers are written")))
        }
        (Op::Put(_), Value::Simple(_)) => Ret::Done,
        (Op::PutIf(..), Value::Simple(_)) => Ret::Taken(true),
        (Op::PutIf(..), Value::Null) => Ret::Taken(false),
        (Op::Delete, Value::Integer(n)) => Ret::Existed(*n == 1),
        (Op::Incr(_), Value::Integer(n)) => Ret::Sum(*n),
        (_, Value::Error(text)) if text.starts_with(b"TRYAGAIN") => return Told::Refused,
        _ => panic!("unexpected reply to {op}: {reply:?}"),
    })
}

/// Runs operations until the connection fails or `stop` is set. The keys start with `prefix`.
pub fn run_client(
    door: Door<'_>,
    prefix: &str,
    clock: Monotonic,
    number: u32,
    answered: &AtomicU32,
    over: &AtomicBool,
) -> History<Op, Ret> {
    let mut recorder = Recorder::new(clock, number);
    let mut load = Load::new(fastrand::u64(..), number, KEYS).without_comparisons();
    let Some(mut client) = door.connect() else { return Vec::new() };
    while !over.load(Ordering::Relaxed) {
        door.pause();
        let (key, op) = load.draw();
        recorder.ask(key, op);
        let told = told(op, door.heard(client.try_call(&command(prefix, key, op))));
        let gone = told == Told::Nothing;
        recorder.told(told);
        if gone {
            break;
        }
        answered.fetch_add(1, Ordering::Relaxed);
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
        let (answered, over) = (AtomicU32::new(0), AtomicBool::new(false));
        let port = AtomicU16::new(server.port);
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|n| {
                    let (door, answered, over, number) = (Door::Alone(&port), &answered, &over, round * CLIENTS + n);
                    scope.spawn(move || run_client(door, "register", clock, number, answered, over))
                })
                .collect();
            for _ in 0..3 {
                std::thread::sleep(Duration::from_millis(random.u64(10..120)));
                pause(&server, &mut random);
            }
            // Shut down cleanly, crash while paused, or crash while running.
            match random.u32(..4) {
                0 => assert!(server.stop().success()),
                1 => {
                    server.signal("STOP");
                    server.kill();
                }
                _ => server.kill(),
            }
            over.store(true, Ordering::Relaxed);
            clients.into_iter().for_each(|client| history.extend(client.join().unwrap()));
        });
        assert!(answered.into_inner() > 0, "{flags:?}, seed {seed}, round {round}: no operation completed");
    }
    // The final state is part of the history.
    let server = Server::start_in(&dir, flags);
    let mut client = server.client();
    let mut recorder = Recorder::new(clock, rounds() * CLIENTS);
    for key in 0..KEYS {
        recorder.ask(key, Op::Get);
        recorder.told(told(Op::Get, client.try_call(&command("register", key, Op::Get))));
    }
    history.extend(recorder.into_calls());
    let accepted = linear::check(history).unwrap_or_else(|refusal| panic!("{flags:?}, seed {seed}: {refusal}"));
    println!("{flags:?}: {accepted:?}");
}

#[test]
fn what_clients_of_the_daemon_see_is_linearizable_at_sync() {
    run(&["--durability", "sync", "--shards", "2"], 1);
}

#[test]
fn what_clients_of_the_daemon_see_is_linearizable_at_interval() {
    run(&["--durability", "interval:20", "--shards", "2"], 2);
}

#[test]
fn what_clients_of_the_daemon_see_is_linearizable_at_none() {
    run(&["--durability", "none", "--shards", "2", "--memtable-bytes", "256kb", "--segment-bytes", "256kb"], 3);
}
