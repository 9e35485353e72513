//! The session reaper keeps working while shards are overloaded or have failed.

use std::sync::Arc;
use std::time::Duration;

use corering_engine::{
    Acquire, Durability, Engine, Error, Keyspace, LockError, Mode, NewSession, Options, Wait, WriteOptions,
};
use corering_simulator::{Fault, FaultRule, Sim, Trigger};

const TTL: Duration = Duration::from_millis(300);
/// The time around the first deadlock check.
const OVERLOAD_MS: std::ops::Range<u64> = 195..215;

/// One session holds a lock and is not kept alive, and another waits for it. A writer fills the
/// inboxes around the first deadlock check.
async fn wait_for_expired_holder(sim: Sim) -> Result<bool, corering_engine::Error> {
    let (segment_bytes, memtable_bytes) = (64 << 10, 64 << 10);
    let options = Options { shards: Some(2), inbox_len: 2, segment_bytes, memtable_bytes, ..Options::default() };
    let engine = Engine::open_on(Arc::clone(&sim.host()), options).await?;
    let client = engine.client();
    let expiring = client.create_session(NewSession { ttl: TTL, label: Vec::new() }).await?;
    let session = client.create_session(NewSession { ttl: 20 * TTL, label: Vec::new() }).await?;
    let request = |session, wait| Acquire { session, mode: Mode::Exclusive, wait, lease: None, durability: None };
    client.acquire(b"lock", request(expiring, Wait::No)).await?;
    let (executor, clock, writer) = (sim.executor("writer"), sim.host().clock(), engine.client());
    let load = sim.spawn("writer", async move {
        executor.sleep(Duration::from_millis(OVERLOAD_MS.start)).await;
        let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
        let mut refused = 0;
        while clock.monotonic_ms() < OVERLOAD_MS.end {
            let put = |n: u32| writer.put(Keyspace::DEFAULT, &n.to_be_bytes(), &[7; 3_000], options);
            // The writes are not awaited, so the logs have no time to drain.
            let puts: Vec<_> = (0..60).map(put).collect();
            executor.sleep(Duration::from_micros(500)).await;
            for put in puts {
                refused += u64::from(put.await.is_err());
            }
        }
        refused
    });
    let granted = client.acquire(b"lock", request(session, Wait::Ms(2 * TTL.as_millis() as u64))).await;
    let refused = load.await;
    engine.close_async().await?;
    granted.map(|_| refused > 0)
}

#[test]
fn a_session_expires_although_a_deadlock_check_was_rejected() {
    let mut overloaded = 0;
    for seed in 0..20 {
        let sim = Sim::new(seed);
        let outcome = sim.block_on(wait_for_expired_holder(sim.clone()));
        sim.power_off();
        match outcome {
            Ok(Ok(refused)) => overloaded += u64::from(refused),
            other => panic!("seed {seed}: {other:?}"),
        }
    }
    assert!(overloaded > 0, "no inbox was ever full");
}

/// Poisons a shard, possibly the one that stores the session, which then cannot be deleted. Its
/// waits on the other shard must still end with it. Returns how many did.
async fn wait_with_a_poisoned_shard(sim: Sim, stopped: u16) -> Result<usize, Error> {
    let options = Options { shards: Some(2), ..Options::default() };
    let engine = Engine::open_on(Arc::clone(&sim.host()), options).await?;
    let client = engine.client();
    let session = |ttl| client.create_session(NewSession { ttl, label: Vec::new() });
    let (holder, waiter) = (session(1000 * TTL).await?, session(TTL).await?);
    let request = |session, wait| Acquire { session, mode: Mode::Exclusive, wait, lease: None, durability: None };
    let names: Vec<Vec<u8>> = (0..16).map(|n| format!("lock {n}").into_bytes()).collect();
    for name in &names {
        client.acquire(name, request(holder, Wait::No)).await?;
    }
    let waits: Vec<_> =
        names.iter().map(|name| client.acquire(name, request(waiter, Wait::AsLongAsTheSession))).collect();
    sim.add_fault(FaultRule::new(format!("*shard-000{stopped}/*.seg"), Fault::WriteError, Trigger::From(1)));
    // Too long for the journal.
    for n in 0..16u32 {
        let _ = client.put(Keyspace::DEFAULT, &n.to_be_bytes(), &[7; 140_000], WriteOptions::default()).await;
    }
    let mut ended = 0;
    for wait in waits {
        match wait.await {
            Err(Error::Poisoned(_)) => {}
            Err(Error::Lock(LockError::NoSession { id })) if id == waiter.id => ended += 1,
            other => panic!("{other:?}"),
        }
    }
    let _ = engine.close_async().await;
    Ok(ended)
}

#[test]
fn waits_end_with_their_session_despite_a_poisoned_shard() {
    for seed in 0..6 {
        for stopped in 0..2 {
            let sim = Sim::new(seed);
            let ended = sim.block_on(wait_with_a_poisoned_shard(sim.clone(), stopped));
            sim.power_off();
            assert!(matches!(ended, Ok(Ok(1..=15))), "seed {seed}: {ended:?}");
        }
    }
}
