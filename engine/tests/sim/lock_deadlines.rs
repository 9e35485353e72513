//! The deadlines of locks, on the simulated clock: how soon a deadlock is broken or a waiter is
//! served, and how long a lease lasts.

use std::sync::mpsc::channel;
use std::time::Duration;

use corering_engine::{
    Acquire, Client, Durability, Engine, Error, Keyspace, LockError, LockHandle, Mode, NewSession, SessionKey, Wait,
    WriteOptions,
};
use corering_simulator::Sim;
use futures_lite::future::or;

use crate::bulk_load::{options, simulate, with_engine};
use crate::support::for_each_seed;

const MOMENT: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

async fn new_session(client: &Client, ttl: Duration) -> SessionKey {
    client.create_session(NewSession { ttl, label: Vec::new() }).await.unwrap()
}

fn request(session: SessionKey, wait: Wait) -> Acquire {
    Acquire { session, mode: Mode::Exclusive, wait, lease: None, durability: None }
}

async fn break_a_deadlock(sim: &Sim, client: Client) -> Result<(), String> {
    let (timer, clock) = (sim.executor("timer"), sim.host().clock());
    let name = |at: usize| format!("circle {}", at % 3).into_bytes();
    let mut sessions = Vec::new();
    for at in 0..3 {
        let session = new_session(&client, HOUR).await;
        client.acquire(&name(at), request(session, Wait::No)).await.unwrap();
        sessions.push(session);
    }
    let mut waits = Vec::new();
    for (at, session) in sessions.into_iter().enumerate() {
        // The seed moves the last wait relative to the periodic check.
        timer.sleep(Duration::from_millis(20 + sim.seed() % 8 * 40)).await;
        waits.push(client.acquire(&name(at + 1), request(session, Wait::AsLongAsTheSession)));
    }
    let began_ms = clock.monotonic_ms();
    let outcome = waits.pop().unwrap().await;
    let waited_ms = clock.monotonic_ms() - began_ms;
    assert!(matches!(outcome, Err(Error::Lock(LockError::Deadlock { .. }))), "{outcome:?}");
    assert!(waited_ms < 1000, "the deadlock lasted {waited_ms} ms");
    Ok(())
}

#[test]
fn a_deadlock_is_broken_within_a_second() {
    for_each_seed(0..8, |seed| {
        simulate(seed, async |sim, host| {
            with_engine(&host, options(2), async |engine: &Engine| break_a_deadlock(sim, engine.client()).await).await
        })
    });
}

async fn renew_and_release_leases(sim: &Sim, client: Client) -> Result<(), String> {
    let (timer, (sender, losses)) = (sim.executor("timer"), channel());
    client.on_lock_lost(move |lost| drop(sender.send(lost.name.clone())));
    let (session, other) = (new_session(&client, HOUR).await, new_session(&client, HOUR).await);
    let leased = Acquire { lease: Some(SECOND), ..request(session, Wait::No) };
    client.acquire(b"released", leased).await.unwrap();
    client.release(LockHandle { name: b"released", session, token: None }, None).await.unwrap();
    let token = client.acquire(b"renewed", leased).await.unwrap().token;
    let renew = || client.renew(LockHandle { name: b"renewed", session, token: None });
    for _ in 0..4 {
        timer.sleep(SECOND * 7 / 10).await;
        assert_eq!(renew().await.unwrap(), token);
    }
    let refused = client.acquire(b"renewed", request(other, Wait::No)).await;
    assert!(matches!(refused, Err(Error::Lock(LockError::Held))), "{refused:?}");
    timer.sleep(SECOND * 101 / 100).await;
    let late = renew().await;
    assert!(matches!(late, Err(Error::Lock(LockError::Expired | LockError::NotHeld))), "{late:?}");
    client.acquire(b"renewed", request(other, Wait::Ms(1000))).await.unwrap();
    timer.sleep(SECOND).await;
    assert_eq!(losses.try_iter().collect::<Vec<_>>(), [b"renewed".to_vec()]);
    Ok(())
}

#[test]
fn a_lease_lasts_from_its_last_renewal_and_a_released_one_is_never_lost() {
    for_each_seed(0..4, |seed| {
        simulate(seed, async |sim, host| {
            let body = async |engine: &Engine| renew_and_release_leases(sim, engine.client()).await;
            with_engine(&host, options(2), body).await
        })
    });
}

/// What lets a waiter have its lock. None of these asks for a sync of its own.
#[derive(Clone, Copy, Debug)]
enum Cause {
    Release(Durability),
    LeaseEnds,
    WaiterAheadTimesOut,
}

async fn hand_over(sim: &Sim, client: Client, cause: Cause) -> Result<(), String> {
    const FREE_AFTER_MS: u64 = 1500;
    let (timer, clock, free_after) = (sim.executor("timer"), sim.host().clock(), Duration::from_millis(FREE_AFTER_MS));
    let mut sessions = Vec::new();
    for _ in 0..3 {
        sessions.push(new_session(&client, HOUR).await);
    }
    let [holder, ahead, waiter] = sessions[..] else { unreachable!() };
    let shared = |session, wait| Acquire { mode: Mode::Shared, ..request(session, wait) };
    let hold = match cause {
        Cause::Release(_) => request(holder, Wait::No),
        Cause::LeaseEnds => Acquire { lease: Some(free_after), ..request(holder, Wait::No) },
        Cause::WaiterAheadTimesOut => shared(holder, Wait::No),
    };
    client.acquire(b"lock", hold).await.unwrap();
    let began_ms = clock.monotonic_ms();
    let _ahead = matches!(cause, Cause::WaiterAheadTimesOut)
        .then(|| client.acquire(b"lock", request(ahead, Wait::Ms(FREE_AFTER_MS))));
    let granted = client.acquire(b"lock", shared(waiter, Wait::AsLongAsTheSession));
    let release = async {
        // The first unsynced write wakes the shard's flusher, and those in the next second do not.
        timer.sleep(free_after - MOMENT).await;
        let unsynced = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
        client.put(Keyspace(0), b"lock", b"in the same shard", unsynced).await.unwrap();
        timer.sleep(MOMENT).await;
        if let Cause::Release(level) = cause {
            client.release(LockHandle { name: b"lock", session: holder, token: None }, Some(level)).await.unwrap();
        }
        timer.sleep(3 * MOMENT).await;
        panic!("{cause:?}: no grant {} ms after the lock became free", clock.monotonic_ms() - began_ms - FREE_AFTER_MS)
    };
    or(granted, release).await.unwrap();
    Ok(())
}

#[test]
fn a_waiter_gets_its_lock_at_once_whatever_frees_it() {
    let releases = [Durability::None, Durability::Interval(HOUR)].map(Cause::Release);
    for cause in [Cause::LeaseEnds, Cause::WaiterAheadTimesOut].into_iter().chain(releases) {
        for_each_seed(0..2, |seed| {
            simulate(seed, async |sim, host| {
                with_engine(&host, options(2), async |engine: &Engine| hand_over(sim, engine.client(), cause).await)
                    .await
            })
        });
    }
}
