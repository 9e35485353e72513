//! Lock races between real threads: leases that expire while their holders write, and
//! acquire/release histories checked as a linearizable register. `CORERING_TEST_WAITERS` sets the
//! length of one wait queue (default 100,000).
//!
//! `CORERING_TEST_FENCE_RACES` sets the number of lease expiries (default 4000). A million take a
//! few minutes:
//! `CORERING_TEST_FENCE_RACES=1000000 cargo test --release -p corering-engine --test real lock_races -- --nocapture`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corering_engine::{
    Acquire, AskId, Client, Durability, Engine, Error, Expiry, FencingToken, Grant, Guard, Keyspace, Kind, LockError,
    LockHandle, Mode, NewSession, Options, Pending, SessionKey, Wait, WriteOptions,
};
use corering_proof::register::Condition;
use corering_proof::{CallResult, Client as Recorder, Completion, History, Monotonic, Op, Ret, linearizability};

const KS: Keyspace = Keyspace::DEFAULT;
const DAY: Duration = Duration::from_secs(86_400);
const THREADS: u64 = 3;
/// Number of locks whose leases expire together.
const NAMES: u64 = 500;

fn env_or(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn session(client: &Client, ttl: Duration) -> SessionKey {
    client.create_session(NewSession { ttl, label: Vec::new() }).wait().unwrap()
}

fn open(dir: &tempfile::TempDir) -> Engine {
    Engine::open(dir.path(), Options { shards: Some(2), ..Options::default() }).unwrap()
}

/// One lock, with a holder whose lease expires and a rival that waits for it.
struct Race {
    name: Vec<u8>,
    key: Vec<u8>,
    token: u64,
    rival: Option<Pending<Grant>>,
}

/// A linear congruential generator, to vary the timing of writes.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *state >> 33
}

#[derive(Default)]
struct Counts {
    races: AtomicU64,
    in_time: AtomicU64,
    fenced: AtomicU64,
}

/// Writes `token`, guarded by that token. Yields the previous value, or fails if the write was
/// fenced.
fn write(client: &Client, race: &Race, token: u64) -> Pending<u64> {
    let guards = vec![Guard { name: race.name.clone(), token: FencingToken(token) }];
    let key = race.key.clone();
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    client.run_guarded(&race.key, guards, options, move |tx| {
        let before = tx.get(KS, &key)?.map_or(0, |value| value.bytes.try_into().map_or(u64::MAX, u64::from_le_bytes));
        tx.put(KS, &key, &token.to_le_bytes(), Kind::BYTES, Expiry::NEVER)?;
        Ok(before)
    })
}

fn check_write(counts: &Counts, token: u64, written: Result<u64, Error>, may_succeed: bool) {
    match written {
        Ok(before) => {
            assert!(before <= token, "a write with token {token} committed after one with {before}");
            assert!(may_succeed, "a write with token {token} committed after the next grant");
            counts.in_time.fetch_add(1, Ordering::Relaxed);
        }
        Err(Error::Lock(LockError::Fenced { .. })) => {
            counts.fenced.fetch_add(1, Ordering::Relaxed);
        }
        Err(error) => panic!("{error}"),
    }
}

/// Lets leases of a few milliseconds expire together on many locks, and times writes to hit the
/// expiries and the following grants.
fn rounds(client: &Client, thread: u64, rounds: u64, counts: &Counts) {
    let (holder, rival) = (session(client, DAY), session(client, DAY));
    let mut random = thread + 1;
    for round in 0..rounds {
        let level = if round.is_multiple_of(8) { Durability::Sync } else { Durability::None };
        let request =
            |session, lease, wait| Acquire { session, mode: Mode::Exclusive, wait, lease, durability: Some(level) };
        let lease = Duration::from_millis(1 + next_random(&mut random) % 4);
        let names: Vec<Vec<u8>> = (0..NAMES).map(|n| format!("lock {thread} {n}").into_bytes()).collect();
        let grants: Vec<_> =
            names.iter().map(|name| client.acquire(name, request(holder, Some(lease), Wait::No))).collect();
        let mut races: Vec<Race> = names
            .into_iter()
            .zip(grants)
            .map(|(name, grant)| {
                let token = grant.wait().unwrap().token.0;
                let rival = Some(client.acquire(&name, request(rival, None, Wait::AsLongAsTheSession)));
                Race { key: [b"data of ", name.as_slice()].concat(), name, token, rival }
            })
            .collect();
        counts.races.fetch_add(NAMES, Ordering::Relaxed);
        // Write around the lease expiries, then around the next grants, until all grants have
        // arrived.
        let start = Instant::now();
        while races.iter().any(|race| race.rival.is_some()) {
            let near = start.elapsed() < Duration::from_millis(8) || start.elapsed() > Duration::from_millis(48);
            if !near {
                std::thread::sleep(Duration::from_micros(next_random(&mut random) % 1000));
            }
            for race in &mut races {
                if next_random(&mut random).is_multiple_of(2) {
                    // Whether the next grant was observed before this write was submitted.
                    let next_granted = race.rival.as_ref().is_none_or(Pending::is_ready);
                    check_write(counts, race.token, write(client, race, race.token).wait(), !next_granted);
                }
                if race.rival.as_ref().is_some_and(Pending::is_ready) {
                    let next = race.rival.take().unwrap().wait().unwrap().token.0;
                    assert!(next > race.token, "token {next} came after {}", race.token);
                    let stale = write(client, race, race.token);
                    check_write(counts, next, write(client, race, next).wait(), true);
                    check_write(counts, race.token, stale.wait(), false);
                    check_write(counts, race.token, write(client, race, race.token).wait(), false);
                    let lock = LockHandle { name: &race.name, session: rival, token: Some(FencingToken(next)) };
                    client.release(lock, Some(level)).wait().unwrap();
                }
            }
        }
    }
}

#[test]
fn every_write_of_a_stale_holder_is_fenced() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let counts = Counts::default();
    let races = env_or("CORERING_TEST_FENCE_RACES", 4_000);
    let each = races.div_ceil(THREADS * NAMES);
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let (client, counts) = (engine.client(), &counts);
            scope.spawn(move || rounds(&client, thread, each, counts));
        }
    });
    let [done, in_time, fenced] = [&counts.races, &counts.in_time, &counts.fenced].map(|n| n.load(Ordering::Relaxed));
    println!("{done} leases expired; {in_time} writes in time, {fenced} fenced, no stale write committed");
    assert!(done >= races && in_time > 0 && fenced > done);
    engine.close().unwrap();
}

/// The register value of a free lock. A held lock has its holder's number.
const FREE: i64 = -1;

/// Records acquires and releases of a few locks as conditional puts: from `FREE` to the client's
/// number, and back.
fn run_client(engine: &Engine, clock: Monotonic, number: u32, calls: u32) -> History<Op, Ret> {
    let client = engine.client();
    let mut recorder = Recorder::new(clock, number);
    let mut random = u64::from(number) * 7 + 1;
    let mut own_session = session(&client, DAY);
    let client_value = i64::from(number);
    let mut held: Vec<Option<FencingToken>> = vec![None; 3];
    for _ in 0..calls {
        let key = next_random(&mut random) as usize % held.len();
        let name = format!("register {key}").into_bytes();
        let level = if next_random(&mut random).is_multiple_of(3) { Durability::Sync } else { Durability::None };
        let lock = |token| LockHandle { name: &name, session: own_session, token: Some(token) };
        match held[key] {
            None => {
                // Neither a timed-out wait nor a failed try has acquired the lock.
                let wait = if next_random(&mut random).is_multiple_of(2) { Wait::No } else { Wait::Ms(1) };
                let request =
                    Acquire { session: own_session, mode: Mode::Exclusive, wait, lease: None, durability: Some(level) };
                recorder.invoke(key as u64, Op::PutIf(Condition::Equal(FREE), client_value));
                match client.acquire(&name, request).wait() {
                    Ok(grant) => {
                        held[key] = Some(grant.token);
                        recorder.complete(CallResult::Ok(Ret::Applied(true)));
                    }
                    // The lock may have been free for a moment while a waiter was queued, so this
                    // refusal says nothing about the register.
                    Err(Error::Lock(LockError::Held | LockError::TimedOut | LockError::Deadlock { .. })) => {
                        recorder.complete(CallResult::Failed)
                    }
                    Err(error) => panic!("{error}"),
                }
            }
            Some(token) => {
                held[key] = None;
                recorder.invoke(key as u64, Op::PutIf(Condition::Equal(client_value), FREE));
                if next_random(&mut random).is_multiple_of(16) && held.iter().all(Option::is_none) {
                    // Ending the session releases the hold.
                    client.kill_session(own_session.id).wait().unwrap();
                    own_session = session(&client, DAY);
                } else {
                    client.release(lock(token), Some(level)).wait().unwrap();
                }
                recorder.complete(CallResult::Ok(Ret::Applied(true)));
            }
        }
    }
    // Release the remaining holds, so that the next epoch starts with free locks.
    for (key, token) in held.iter().enumerate().filter_map(|(key, token)| token.map(|token| (key, token))) {
        recorder.invoke(key as u64, Op::PutIf(Condition::Equal(client_value), FREE));
        let name = format!("register {key}").into_bytes();
        client.release(LockHandle { name: &name, session: own_session, token: Some(token) }, None).wait().unwrap();
        recorder.complete(CallResult::Ok(Ret::Applied(true)));
    }
    recorder.into_calls()
}

#[test]
fn acquires_and_releases_are_linearizable() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Monotonic::start();
    let calls = env_or("CORERING_TEST_HISTORY_CALLS", 600) as u32;
    let mut history = Vec::new();
    let mut first = Recorder::new(clock, 99);
    for key in 0..3 {
        first.invoke(key, Op::Put(FREE));
        first.complete(CallResult::Ok(Ret::Done));
    }
    history.extend(first.into_calls());
    for epoch in 0..3u32 {
        let engine = open(&dir);
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..5)
                .map(|n| {
                    let engine = &engine;
                    scope.spawn(move || run_client(engine, clock, epoch * 5 + n, calls))
                })
                .collect();
            clients.into_iter().for_each(|client| history.extend(client.join().unwrap()));
        });
        engine.close().unwrap();
    }
    let taken = history
        .iter()
        .filter(|call| matches!(call.completion, Completion::Returned { ret: Ret::Applied(true), .. }))
        .count();
    let accepted = linearizability::check(history).unwrap_or_else(|violation| panic!("{violation}"));
    println!("{accepted:?}, {taken} acquires and releases");
    assert!(taken > calls as usize, "{taken}");
}

/// A queued request, and whether it was cancelled.
struct Waiter {
    session: SessionKey,
    pending: Pending<Grant>,
    cancelled: bool,
}

/// Queues of shared and exclusive waiters. Some are cancelled, and another thread kills the
/// sessions of others. The remaining waiters are granted in request order, the removed ones never,
/// and no state is left behind.
#[test]
fn grants_are_fifo_and_skip_cancelled_and_killed_waiters() {
    const QUEUE_LEN: usize = 60;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let (mut random, mut granted, mut killed_waiting) = (11, 0, 0);
    let first = session(&client, DAY);
    let mut sessions: Vec<SessionKey> = (0..QUEUE_LEN).map(|_| session(&client, DAY)).collect();
    for round in 0..env_or("CORERING_TEST_LINES", 40) {
        let name = format!("line {round}").into_bytes();
        let request =
            |session, mode, wait| Acquire { session, mode, wait, lease: None, durability: Some(Durability::None) };
        let mut last = client.acquire(&name, request(first, Mode::Exclusive, Wait::No)).wait().unwrap().token;
        // The timeout exposes a waiter that was skipped.
        let mut queue: Vec<Waiter> = (0..QUEUE_LEN)
            .map(|at| {
                let mode = if next_random(&mut random).is_multiple_of(3) { Mode::Exclusive } else { Mode::Shared };
                let id = AskId(at as u64);
                let pending = client.acquire_as(id, &name, request(sessions[at], mode, Wait::Ms(60_000)));
                Waiter { session: sessions[at], pending, cancelled: false }
            })
            .collect();
        for (at, waiter) in queue.iter_mut().enumerate().filter(|(at, _)| at % 7 == 3) {
            let id = AskId(at as u64);
            waiter.cancelled = client.cancel(id, &name, waiter.session.id).wait().unwrap();
            assert!(waiter.cancelled, "the request was queued");
        }
        let killed: Vec<usize> =
            (0..QUEUE_LEN).filter(|at| at % 7 != 3 && next_random(&mut random).is_multiple_of(5)).collect();
        let doomed: Vec<_> = killed.iter().map(|at| sessions[*at].id).collect();
        let killer = {
            let client = client.clone();
            std::thread::spawn(move || doomed.into_iter().for_each(|id| client.kill_session(id).wait().unwrap()))
        };
        client.release(LockHandle { name: &name, session: first, token: None }, None).wait().unwrap();
        for (at, Waiter { session, pending, cancelled }) in queue.into_iter().enumerate() {
            match pending.wait() {
                Ok(grant) => {
                    assert!(!cancelled && grant.token > last, "waiter {at}: {grant:?} after {last:?}");
                    last = grant.token;
                    granted += 1;
                    let lock = LockHandle { name: &name, session, token: Some(grant.token) };
                    match client.release(lock, Some(Durability::None)).wait() {
                        Err(Error::Lock(LockError::NoSession { .. } | LockError::NotHeld)) if killed.contains(&at) => {}
                        released => assert!(!released.unwrap().expired),
                    }
                }
                Err(Error::Lock(LockError::TimedOut)) => assert!(cancelled, "waiter {at} was skipped"),
                Err(Error::Lock(LockError::NoSession { .. })) => {
                    assert!(killed.contains(&at), "the session of waiter {at} is alive");
                    killed_waiting += 1;
                }
                Err(error) => panic!("waiter {at}: {error}"),
            }
        }
        killer.join().unwrap();
        assert!(client.lock_info(&name).wait().unwrap().is_none(), "no holder or waiter remains");
        killed.iter().for_each(|at| sessions[*at] = session(&client, DAY));
    }
    println!("{granted} granted in order, {killed_waiting} killed while waiting");
    assert!(granted > 0 && killed_waiting > 0);
    engine.close().unwrap();
}

/// A very long wait queue. The head is granted in turn, a waiter in the middle can cancel, other
/// locks are served meanwhile, and nothing remains once the sessions end.
#[test]
fn a_long_wait_queue_advances_and_leaves_no_state() {
    const SESSIONS: usize = 100;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let waiters = env_or("CORERING_TEST_WAITERS", 100_000) as usize;
    let sessions: Vec<SessionKey> = (0..SESSIONS).map(|_| session(&client, DAY)).collect();
    let first = session(&client, DAY);
    let request = |session, wait| Acquire {
        session,
        mode: Mode::Exclusive,
        wait,
        lease: None,
        durability: Some(Durability::None),
    };
    let mut last = client.acquire(b"line", request(first, Wait::No)).wait().unwrap().token;
    let mut queue: std::collections::VecDeque<_> = (0..waiters)
        .map(|at| {
            let session = sessions[at % SESSIONS];
            // The requests exceed what the shard accepts at once, so retry on `Busy`.
            loop {
                let pending = client.acquire_as(AskId(at as u64), b"line", request(session, Wait::AsLongAsTheSession));
                if !pending.is_ready() {
                    break (session, pending);
                }
                let refused = pending.wait();
                assert!(matches!(refused, Err(Error::Busy { .. })), "{refused:?}");
                std::thread::sleep(Duration::from_millis(1));
            }
        })
        .collect();
    let info = client.lock_info(b"line").wait().unwrap().unwrap();
    assert_eq!((info.holders, info.waiters), (1, waiters));
    let middle = waiters / 2;
    assert!(client.cancel(AskId(middle as u64), b"line", queue[middle].0.id).wait().unwrap());
    let cancelled = queue.remove(middle).unwrap().1.wait();
    assert!(matches!(cancelled, Err(Error::Lock(LockError::TimedOut))), "{cancelled:?}");
    let mut holder = first;
    for turn in 0..1000 {
        let release = LockHandle { name: b"line", session: holder, token: Some(last) };
        client.release(release, Some(Durability::None)).wait().unwrap();
        let (session, pending) = queue.pop_front().unwrap();
        let token = pending.wait().unwrap().token;
        assert!(token > last, "turn {turn}");
        (holder, last) = (session, token);
        let other = client.acquire(b"other", request(first, Wait::No)).wait().unwrap().token;
        let other = LockHandle { name: b"other", session: first, token: Some(other) };
        client.release(other, Some(Durability::None)).wait().unwrap();
    }
    let ends: Vec<_> = sessions.iter().map(|session| client.end_session(*session)).collect();
    ends.into_iter().for_each(|end| end.wait().unwrap());
    for (_, pending) in queue {
        let ended = pending.wait();
        assert!(matches!(ended, Err(Error::Lock(LockError::NoSession { .. }))), "{ended:?}");
    }
    assert!(client.lock_info(b"line").wait().unwrap().is_none(), "no holder or waiter remains");
    engine.close().unwrap();
}
