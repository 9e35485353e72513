//! Lock races over sockets: leases that expire while their holders write, holders and servers that
//! are paused beyond a lease and resumed, and histories of acquires and releases across server
//! crashes and pauses.
//!
//! `CORERING_TEST_FENCE_RACES` sets how many leases expire (default 2000).
//! `CORERING_TEST_HISTORY_ROUNDS` sets how often the history test restarts its server (default 5).

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corering_proof::{CallResult, Client as Recorder, Condition, History, Monotonic, Op, Ret, linearizability};
use corering_resp::Value;

use crate::common::server::KillOnDrop;
use crate::common::{Client, Server};

fn env_or(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn open_session(client: &mut Client, options: &str) -> (String, String) {
    let reply = client.cmd(&format!("SESSION.OPEN {options}"));
    let text = |i: usize| String::from_utf8(reply.as_array().unwrap()[i].as_bytes().unwrap().to_vec()).unwrap();
    (text(0), text(1))
}

/// Returns the fencing token of a grant, or the error code of a refusal.
fn token(reply: &Value) -> Result<i64, String> {
    match reply.as_array() {
        Some([token, _]) => Ok(token.as_integer().unwrap()),
        _ => Err(error_code(reply)),
    }
}

fn error_code(reply: &Value) -> String {
    assert!(reply.is_error(), "{reply:?}");
    String::from_utf8_lossy(reply.as_bytes().unwrap()).split(' ').next().unwrap().to_owned()
}

/// Builds a guarded write that appends the token to the lock's data key, a list in text form.
fn guarded_append(name: &str, token: i64) -> Vec<String> {
    ["GUARD", name, &token.to_string(), "APPEND", &format!("{{{name}}}data"), &format!("{token} ")]
        .map(str::to_owned)
        .to_vec()
}

const NAMES: u64 = 100;

/// Takes leases of a few milliseconds on many locks over one connection, and writes under them
/// while they expire. A rival then acquires each lock.
fn race_leases(port: u16, thread: u64, rounds: u64, fenced: &AtomicU64) {
    let (mut holder, mut rival) = (Client::connect(port), Client::connect(port));
    open_session(&mut holder, "TTL 600000 BIND 0");
    open_session(&mut rival, "TTL 600000 BIND 0");
    let mut random = fastrand::Rng::with_seed(thread);
    for round in 0..rounds {
        let level = if round.is_multiple_of(4) { "SYNC" } else { "NONE" };
        let names: Vec<String> = (0..NAMES).map(|n| format!("t{thread}:{n}")).collect();
        let lease = random.u32(1..20);
        for name in &names {
            holder.send(&["LOCK.ACQUIRE", name, "LEASE", &lease.to_string(), level]).unwrap();
        }
        let tokens: Vec<i64> = names.iter().map(|_| token(&holder.reply().unwrap()).unwrap()).collect();
        // The holder keeps writing while its leases expire. The rival then acquires the locks one
        // by one, and the old holder writes after each grant.
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(u64::from(lease) + 3) {
            let n = random.usize(..names.len());
            match holder.call(&guarded_append(&names[n], tokens[n])) {
                Value::Integer(_) => {}
                refusal => assert_eq!(error_code(&refusal), "FENCED"),
            }
        }
        for (name, stale) in names.iter().zip(&tokens) {
            rival.send(&["LOCK.ACQUIRE", name, "BLOCK", level]).unwrap();
            // Sent while the next grant is in progress.
            holder.send(&guarded_append(name, *stale)).unwrap();
            let next = token(&rival.reply().unwrap()).unwrap();
            assert!(next > *stale);
            let during = holder.reply().unwrap();
            assert!(matches!(during, Value::Integer(_)) || error_code(&during) == "FENCED", "{during:?}");
            // Sent after the grant was acknowledged.
            assert_eq!(error_code(&holder.call(&guarded_append(name, *stale))), "FENCED");
            fenced.fetch_add(1, Ordering::Relaxed);
            assert!(matches!(rival.call(&guarded_append(name, next)), Value::Integer(_)));
            assert_eq!(rival.call(&["LOCK.RELEASE", name, level]), Value::Integer(0));
        }
    }
    // No write with an older token follows a write with a newer one.
    for n in 0..NAMES {
        let data = holder.text(&format!("GET {{t{thread}:{n}}}data"));
        let written: Vec<i64> = data.split_whitespace().map(|token| token.parse().unwrap()).collect();
        assert!(written.len() as u64 >= rounds && written.is_sorted(), "{data}");
    }
}

#[test]
fn every_write_of_a_stale_holder_is_fenced() {
    let server = Server::start(&["--shards", "2"]);
    let (threads, races) = (2, env_or("CORERING_TEST_FENCE_RACES", 2_000));
    let (each, fenced) = (races.div_ceil(threads * NAMES), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let (port, fenced) = (server.port, &fenced);
            scope.spawn(move || race_leases(port, thread, each, fenced));
        }
    });
    println!("{} leases expired, and no stale write was accepted", fenced.load(Ordering::Relaxed));
    assert!(fenced.into_inner() >= races);
}

const HOLDER_PORT_VAR: &str = "CORERING_TEST_HOLDER_PORT";

/// Not a test by itself: the child process that
/// [`a_holder_that_was_stopped_beyond_its_lease_is_fenced`] starts, pauses and resumes. It acquires
/// the lock, then runs each command from standard input and prints the outcome.
#[test]
fn holder_in_a_process_of_its_own() {
    let Some(port) = std::env::var(HOLDER_PORT_VAR).ok().and_then(|port| port.parse().ok()) else { return };
    let mut client = Client::connect(port);
    // The session is bound, so the server keeps it alive while the connection is open. The
    // connection stays open while this process is paused.
    open_session(&mut client, "TTL 600000 BIND 0");
    let held = token(&client.cmd("LOCK.ACQUIRE stopped LEASE 300")).unwrap();
    eprintln!("holds {held}");
    for line in std::io::stdin().lines() {
        let reply = match line.unwrap().as_str() {
            "write" => client.call(&guarded_append("stopped", held)),
            "release" => client.cmd(&format!("LOCK.RELEASE stopped TOKEN {held}")),
            "renew" => client.cmd("LOCK.RENEW stopped"),
            other => panic!("{other}"),
        };
        let text = if reply.is_error() { error_code(&reply) } else { "done".to_owned() };
        eprintln!("{text}");
    }
}

#[test]
fn a_holder_that_was_stopped_beyond_its_lease_is_fenced() {
    let server = Server::start(&["--shards", "2"]);
    let mut next = server.client();
    open_session(&mut next, "TTL 600000");
    for round in 0..3 {
        let mut holder = KillOnDrop(
            Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "lock_races::holder_in_a_process_of_its_own", "--nocapture"])
                .env(HOLDER_PORT_VAR, server.port.to_string())
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        let mut orders = holder.0.stdin.take().unwrap();
        let mut lines = BufReader::new(holder.0.stderr.take().unwrap()).lines();
        let stale: i64 = loop {
            let line = lines.next().unwrap().unwrap();
            if let Some(held) = line.strip_prefix("holds ") {
                break held.parse().unwrap();
            }
        };
        let mut run_in_holder = |order: &str| {
            writeln!(orders, "{order}").unwrap();
            lines.next().unwrap().unwrap()
        };
        // On a busy machine even the first write may come after the lease has expired.
        let first = run_in_holder("write");
        assert!(first == "done" || first == "FENCED", "{first}");
        let signal = |name: &str| {
            let done = Command::new("kill").args([&format!("-{name}"), &holder.0.id().to_string()]).status().unwrap();
            assert!(done.success());
        };
        signal("STOP");
        // Granted once the lease and the margin have passed, without a release or a disconnect.
        let fresh = token(&next.cmd("LOCK.ACQUIRE stopped BLOCK")).unwrap();
        assert!(fresh > stale);
        assert!(matches!(next.call(&guarded_append("stopped", fresh)), Value::Integer(_)));
        signal("CONT");
        // The holder resumes, unaware that it was paused.
        assert_eq!(run_in_holder("write"), "FENCED", "round {round}");
        assert_eq!(run_in_holder("renew"), "NOTHELD");
        assert_eq!(run_in_holder("release"), "NOTHELD");
        assert_eq!(next.integer("LOCK.RELEASE stopped"), 0);
        assert_eq!(run_in_holder("write"), "FENCED", "the token stays fenced while the lock is free");
    }
}

#[test]
fn a_lease_expires_while_the_server_is_paused() {
    let server = Server::start(&["--shards", "2"]);
    let (mut old, mut next) = (server.client(), server.client());
    open_session(&mut old, "TTL 600000");
    open_session(&mut next, "TTL 600000");
    for _ in 0..5 {
        let stale = token(&old.cmd("LOCK.ACQUIRE l LEASE 100")).unwrap();
        next.send(&["LOCK.ACQUIRE", "l", "BLOCK"]).unwrap();
        server.signal("STOP");
        // Both requests are in the socket when the server resumes. The write is too late, and the
        // renewal must not revive the lease.
        old.send(&guarded_append("l", stale)).unwrap();
        old.send(&["LOCK.RENEW", "l"]).unwrap();
        std::thread::sleep(Duration::from_millis(250));
        server.signal("CONT");
        assert_eq!(error_code(&old.reply().unwrap()), "FENCED");
        let renewed = error_code(&old.reply().unwrap());
        assert!(renewed == "LEASEEXPIRED" || renewed == "NOTHELD", "{renewed}");
        let fresh = token(&next.reply().unwrap()).unwrap();
        assert!(fresh > stale);
        assert_eq!(next.integer("LOCK.RELEASE l"), 0);
    }
}

/// The register value of a free lock.
const FREE: i64 = -1;
const LOCKS: u64 = 3;

/// Acquires and releases locks until the connection fails. Each session has a unique number and is
/// added to `leftover_sessions`, to be killed after the restart.
fn run_lock_client(
    port: u16,
    clock: Monotonic,
    client_number: u32,
    sessions: &AtomicU64,
    stop: &AtomicBool,
    leftover_sessions: &mut Vec<(String, i64)>,
) -> History<Op, Ret> {
    let mut recorder = Recorder::new(clock, client_number);
    let mut random = fastrand::Rng::with_seed(u64::from(client_number));
    let Ok(mut client) = Client::try_connect(port) else { return Vec::new() };
    let number = sessions.fetch_add(1, Ordering::Relaxed) as i64;
    let Ok(reply) = client.try_call(&["SESSION.OPEN", "TTL", "600000"]) else { return Vec::new() };
    let id = String::from_utf8(reply.as_array().unwrap()[0].as_bytes().unwrap().to_vec()).unwrap();
    leftover_sessions.push((id, number));
    let mut held = [false; LOCKS as usize];
    while !stop.load(Ordering::Relaxed) {
        let key = random.u64(..LOCKS);
        let (op, words) = if std::mem::take(&mut held[key as usize]) {
            (Op::PutIf(Condition::Equal(number), FREE), format!("LOCK.RELEASE lock:{key}"))
        } else {
            let wait = ["", " WAIT 5", " WAIT 100"][random.usize(..3)];
            (Op::PutIf(Condition::Equal(FREE), number), format!("LOCK.ACQUIRE lock:{key}{wait}"))
        };
        recorder.invoke(key, op);
        let outcome = match client.try_call(&words.split(' ').collect::<Vec<_>>()) {
            Err(_) => CallResult::Indeterminate,
            Ok(Value::Integer(0)) => CallResult::Ok(Ret::Applied(true)),
            Ok(reply) => match token(&reply) {
                Ok(_) => {
                    held[key as usize] = true;
                    CallResult::Ok(Ret::Applied(true))
                }
                // A refusal can be due to queued waiters, so it says nothing about the holder.
                Err(code) if ["LOCKED", "LOCKTIMEOUT", "DEADLOCK", "TRYAGAIN"].contains(&code.as_str()) => {
                    CallResult::Failed
                }
                Err(_) => panic!("{words}: {reply:?}"),
            },
        };
        let is_disconnected = outcome == CallResult::Indeterminate;
        recorder.complete(outcome);
        if is_disconnected {
            break;
        }
    }
    recorder.into_calls()
}

#[test]
fn acquires_and_releases_are_linearizable_across_crashes_and_pauses() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let clock = Monotonic::start();
    let mut random = fastrand::Rng::with_seed(5);
    let mut recorder = Recorder::new(clock, 999);
    for key in 0..LOCKS {
        recorder.invoke(key, Op::Put(FREE));
        recorder.complete(CallResult::Ok(Ret::Done));
    }
    let sessions = AtomicU64::new(1);
    let mut history = Vec::new();
    let mut leftover_sessions: Vec<(String, i64)> = Vec::new();
    let rounds = env_or("CORERING_TEST_HISTORY_ROUNDS", 5) as u32;
    for round in 0..=rounds {
        let mut server = Server::start_in(&dir, &["--shards", "2"]);
        // Release whatever the previous round's sessions still hold. Record one operation per lock.
        let mut killer = server.client();
        for (id, number) in leftover_sessions.drain(..) {
            let mut pending: Vec<_> = (0..LOCKS).map(|_| Recorder::new(clock, 1000)).collect();
            for (key, recorder) in (0..).zip(&mut pending) {
                recorder.invoke(key, Op::PutIf(Condition::Equal(number), FREE));
            }
            killer.ok(&format!("SESSION.KILL {id}"));
            // The outcomes stay unknown. Later operations show whether the session held the locks.
            pending.into_iter().for_each(|recorder| history.extend(recorder.into_calls()));
        }
        if round == rounds {
            // All locks are free now, so each can be acquired immediately.
            open_session(&mut killer, "");
            for key in 0..LOCKS {
                recorder.invoke(key, Op::PutIf(Condition::Equal(FREE), 0));
                token(&killer.cmd(&format!("LOCK.ACQUIRE lock:{key}"))).unwrap();
                recorder.complete(CallResult::Ok(Ret::Applied(true)));
            }
            break;
        }
        let stop = AtomicBool::new(false);
        let port = server.port;
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..5)
                .map(|n| {
                    let (sessions, stop) = (&sessions, &stop);
                    scope.spawn(move || {
                        let mut leftover_sessions = Vec::new();
                        (
                            run_lock_client(port, clock, round * 5 + n, sessions, stop, &mut leftover_sessions),
                            leftover_sessions,
                        )
                    })
                })
                .collect();
            for _ in 0..3 {
                std::thread::sleep(Duration::from_millis(random.u64(10..120)));
                server.signal("STOP");
                std::thread::sleep(Duration::from_millis(random.u64(5..60)));
                server.signal("CONT");
            }
            match random.u32(..4) {
                0 => assert!(server.stop().success()),
                1 => {
                    server.signal("STOP");
                    server.kill();
                }
                _ => server.kill(),
            }
            stop.store(true, Ordering::Relaxed);
            for client in clients {
                let (calls, own) = client.join().unwrap();
                history.extend(calls);
                leftover_sessions.extend(own);
            }
        });
    }
    history.extend(recorder.into_calls());
    let accepted = linearizability::check(history).unwrap_or_else(|violation| panic!("{violation}"));
    println!("{accepted:?}");
    assert!(accepted.calls > 20 * rounds as usize, "{accepted:?}");
}
