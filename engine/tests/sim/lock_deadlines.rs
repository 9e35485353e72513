//! The deadlines of locks, on the simulated clock: how soon a deadlock is broken, and how long a
//! lease lasts.

use std::sync::mpsc::channel;
use std::time::Duration;

use corering_engine::{Acquire, Client, Engine, Error, LockError, LockHandle, Mode, NewSession, SessionKey, Wait};
use corering_simulator::Sim;

use crate::bulk_load::{options, simulate, with_engine};
use crate::support::for_each_seed;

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
