//! Refill leases: one load for many misses, and no refill after an invalidation.

use std::time::Duration;

use corering_engine::canary::Canary;
use corering_engine::services::refill::{CacheKey, Lookup, LookupOptions};
use corering_engine::{Condition, Keyspace, ScanRange, WriteOptions};

use super::{KS, MS, User, run_alone};
use crate::planted::assert_detected;
use crate::support::for_each_seed;

const SEEDS: u64 = 2;
const OPTIONS: LookupOptions = LookupOptions { lease: Duration::from_secs(5), stale: Duration::from_secs(2) };

fn key() -> CacheKey {
    CacheKey::new(KS, b"key").unwrap()
}

async fn look_up(user: &User) -> Lookup {
    user.db.cache_lookup(&key(), OPTIONS, Duration::ZERO).await.unwrap()
}

fn token_of(lookup: Lookup) -> u64 {
    let Lookup::Load { token, .. } = lookup else { panic!("expected a lease, not {lookup:?}") };
    token
}

fn stampede(seed: u64) -> Result<(), String> {
    run_alone(seed, async |_, engine, user| {
        let writes = || engine.stats().shards.iter().map(|shard| shard.counters.writes).sum::<u64>();
        let (before, token) = (writes(), token_of(look_up(&user).await));
        let others: Vec<_> = (1..10_000).map(|_| user.db.cache_lookup(&key(), OPTIONS, Duration::MAX)).collect();
        user.sleep(1500).await;
        assert!(user.call(key().fill(token, b"value", None)).await.unwrap());
        for other in others {
            assert_eq!(other.await.unwrap(), Lookup::Hit(b"value".into()), "a second client loads");
        }
        assert_eq!(writes(), before + 1);
        Ok(())
    })
}

fn invalidations(seed: u64) -> Result<(), String> {
    run_alone(seed, async |_, engine, user| {
        let (db, options) = (&user.db, WriteOptions::default());
        for way in 0..6 {
            let token = token_of(look_up(&user).await);
            match way {
                0 => _ = db.delete(KS, b"key", options).await.unwrap(),
                1 => _ = db.delete_if(KS, b"key", Condition::Always, options).await.unwrap(),
                2 => _ = db.delete_range(ScanRange::prefix(KS, b"k"), options).await.unwrap(),
                3 => _ = user.call(key().invalidate(Duration::ZERO)).await.unwrap(),
                4 => _ = user.call(key().invalidate(OPTIONS.stale)).await.unwrap(),
                _ => {
                    db.put(KS, b"key", b"new", options).await.unwrap();
                    db.delete(KS, b"key", options).await.unwrap();
                }
            }
            // This removes the traces of the delete.
            engine.compact_async().await.unwrap();
            assert!(!user.call(key().fill(token, b"old", None)).await.unwrap(), "an outdated refill is stored: {way}");
        }
        let token = token_of(look_up(&user).await);
        db.delete_range(ScanRange::prefix(KS, b"other"), options).await.unwrap();
        db.put(Keyspace(1), b"key", b"", options).await.unwrap();
        assert!(user.call(key().fill(token, b"value", None)).await.unwrap());
        Ok(())
    })
}

#[test]
fn ten_thousand_misses_cause_one_load_and_one_write() {
    for_each_seed(0..SEEDS, stampede);
    assert_detected(Canary::GrantEveryRefill, SEEDS, stampede, &["a second client loads"]);
}

#[test]
fn a_refill_that_began_before_an_invalidation_is_refused() {
    for_each_seed(0..SEEDS, invalidations);
    assert_detected(Canary::KeepRefillLease, SEEDS, invalidations, &["an outdated refill is stored"]);
}

#[test]
fn a_waiter_takes_over_from_a_loader_that_fails_or_hangs() {
    run_alone(0, async |sim, _, user| {
        let failed = token_of(look_up(&user).await);
        let [second, third] = [(); 2].map(|()| user.db.cache_lookup(&key(), OPTIONS, Duration::MAX));
        assert_eq!(look_up(&user).await, Lookup::Busy);
        assert!(user.db.call(key().abandon(failed)).await.unwrap());
        let (slow, granted_ns) = (token_of(second.await.unwrap()), sim.now_ns());
        let successor = token_of(third.await.unwrap());
        assert!(Duration::from_nanos(sim.now_ns() - granted_ns).abs_diff(OPTIONS.lease) < 50 * MS);
        for (token, is_stored) in [(failed, false), (slow, true), (successor, false)] {
            assert_eq!(user.call(key().fill(token, b"value", None)).await.unwrap(), is_stored);
        }
    });
}

#[test]
fn waiters_load_together_after_two_leases_that_left_no_value() {
    run_alone(0, async |sim, _, user| {
        let wait = || user.db.cache_lookup(&key(), OPTIONS, Duration::MAX);
        let end = |token| [key().abandon(token), key().invalidate(Duration::ZERO).unwrap()];
        for way in 0..2 {
            let first = token_of(look_up(&user).await);
            let [successor, others @ ..] = [(); 100].map(|()| wait());
            user.db.call(end(first)[way].clone()).await.unwrap();
            let second = token_of(successor.await.unwrap());
            let (late, began_ns) = (wait(), sim.now_ns());
            user.db.call(end(second)[way].clone()).await.unwrap();
            let mut shared = 0;
            for other in others {
                shared = token_of(other.await.unwrap());
            }
            assert!(Duration::from_nanos(sim.now_ns() - began_ns) < OPTIONS.lease, "they load one after another");
            assert_eq!(look_up(&user).await, Lookup::Busy);
            assert!(user.call(key().fill(shared, b"value", None)).await.unwrap());
            assert_eq!(late.await.unwrap(), Lookup::Hit(b"value".into()));
            user.call(key().invalidate(Duration::ZERO)).await.unwrap();
        }
    });
}

#[test]
fn a_stale_value_is_served_while_one_client_reloads_it() {
    run_alone(0, async |_, _, user| {
        let mut token = token_of(look_up(&user).await);
        for is_invalidated in [false, true] {
            assert!(user.call(key().fill(token, b"old", Some(3000 * MS))).await.unwrap());
            assert_eq!(look_up(&user).await, Lookup::Hit(b"old".into()));
            match is_invalidated {
                true => assert!(user.call(key().invalidate(OPTIONS.stale)).await.unwrap()),
                false => user.sleep(1100).await,
            }
            token = token_of(look_up(&user).await);
            assert_eq!(look_up(&user).await, Lookup::Stale(b"old".into()));
        }
    });
}
