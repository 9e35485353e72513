//! Cache limits in the simulation: exact sizes, the choice of victims, and what crashes, resharding
//! and failovers keep. Each test also plants the bugs that it must find.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use corering_engine::canary::Canary;
use corering_engine::eviction::EvictionPolicy::{self, *};
use corering_engine::runtime::{Executor, LocalFuture};
use corering_engine::{
    CacheLimit, CacheStats, Client, Durability, Engine, Error, Expiry, Keys, Keyspace, Kind, LoadOrder, NewSession,
    Options, ScanRange, Tx, WriteBatch, WriteOptions,
};
use corering_simulator::harness::{CrashPlan, RunContext, SEEDS_VARIABLE, Summary, enumerate};
use corering_simulator::{CrashKind, Rng, Sim};

use crate::bulk_load::{simulate, with_engine};
use crate::joining::{ClusterState, MS, NODES, TestCluster, run_with, text};
use crate::logged_load::{has_three_current_voters, on_leader};
use crate::planted::assert_detected;
use crate::support::{for_each_seed, recovers_for_each_seed};

const CACHE: Keyspace = Keyspace(7);
const DURABLE: Keyspace = Keyspace(8);
/// The size of a [`key`] with [`VALUE`].
const ENTRY: u64 = 50;
const VALUE: &[u8] = &[b'v'; 44];
const HOUR_MS: u64 = 3_600_000;

type Outcome<T = ()> = Result<T, String>;

macro_rules! ensure {
    ($holds:expr, $($message:tt)*) => {
        if !$holds {
            return Err(format!($($message)*));
        }
    };
}

fn key(number: u64) -> Vec<u8> {
    format!("{number:06}").into_bytes()
}

fn limit(keys: u64, policy: EvictionPolicy) -> Option<CacheLimit> {
    Some(CacheLimit { bytes: keys * ENTRY, policy })
}

fn options(seed: u64, durability: Durability) -> Options {
    let shards = Some(1 + (seed % 3) as u16);
    Options { shards, durability, segment_bytes: 256 << 10, memtable_bytes: 256 << 10, ..Options::default() }
}

/// Finds the existing keys without accessing them.
fn present(client: &Client, keyspace: Keyspace, numbers: Range<u64>) -> BTreeSet<u64> {
    numbers.filter(|number| client.expiry_of(keyspace, &key(*number)).unwrap().is_some()).collect()
}

async fn put(client: &Client, keyspace: Keyspace, numbers: Range<u64>, options: WriteOptions) -> Outcome {
    let puts: Vec<_> = numbers.map(|number| client.put(keyspace, &key(number), VALUE, options)).collect();
    for put in puts {
        put.await.map_err(text)?;
    }
    Ok(())
}

struct Cache {
    engine: Engine,
    client: Client,
    timer: Rc<dyn Executor>,
}

impl Cache {
    async fn limit(&self, limit: Option<CacheLimit>) -> Outcome {
        self.client.set_cache_limit(CACHE, limit).await.map_err(text)
    }

    fn stats(&self) -> CacheStats {
        self.client.cache_stats(CACHE).unwrap()
    }

    async fn until(&self, what: &str, holds: impl Fn(CacheStats) -> bool) -> Outcome<CacheStats> {
        for _ in 0..1000 {
            match self.stats() {
                stats if !stats.is_measuring && holds(stats) => return Ok(stats),
                _ => self.timer.sleep(10 * MS).await,
            }
        }
        Err(format!("{what}: {:?}", self.stats()))
    }

    async fn settle(&self) -> Outcome<CacheStats> {
        self.until("the cache stays over its limit", |stats| {
            Some(stats.used_bytes) <= stats.limit.map(|limit| limit.bytes)
        })
        .await
    }

    fn expiring_in(&self, ms: u64) -> WriteOptions {
        WriteOptions { expiry: Expiry::at_ms(self.client.clock().wall_ms() + ms), ..WriteOptions::default() }
    }

    fn count(&self, numbers: Range<u64>) -> u64 {
        present(&self.client, CACHE, numbers).len() as u64
    }
}

async fn open(sim: &Sim, options: Options, body: impl AsyncFnOnce(&Cache) -> Outcome) -> Outcome {
    let body = async |engine: &Engine| {
        body(&Cache { engine: engine.clone(), client: engine.client(), timer: sim.executor("timer") }).await
    };
    with_engine(&sim.host(), options, body).await
}

fn with_cache(seed: u64, body: impl AsyncFnOnce(&Cache) -> Outcome) -> Outcome {
    simulate(seed, async |sim, _| open(sim, options(seed, Durability::None), body).await)
}

fn random_write(tx: &mut Tx<'_>, rng: &mut Rng) -> Result<(), Error> {
    const LIST: Kind = Kind::FIRST_COLLECTION;
    let (name, other, value) = (key(rng.below(14)), key(rng.below(14)), vec![1; rng.index(200)]);
    // Keys expire on the hour, which the test reaches only by setting the clock.
    let expiry = if rng.coin() { Expiry::NEVER } else { Expiry::at_ms((tx.now_ms() / HOUR_MS + 2) * HOUR_MS) };
    match (rng.below(24), tx.kind(CACHE, &name)?) {
        (0, _) => tx.delete_range(ScanRange::prefix(CACHE, &name[..[0, 5, 6, 6][rng.index(4)]])),
        (1 | 2, _) => tx.delete(CACHE, &name),
        (3 | 4, _) => tx.put(CACHE, &name, &value, Kind::BYTES, expiry),
        (5..8, _) => tx.expire(CACHE, &name, expiry).map(drop),
        (8 | 9, _) if name != other => tx.copy((CACHE, &name), (CACHE, &other)).map(drop),
        (10..15, Some(LIST)) => {
            let edited = tx.edit(CACHE, &name, LIST, 1, |edit| {
                edit.remove_range(0, rng.below(2)..1 + rng.below(edit.tree(0).len()))
            });
            edited.map(drop)
        }
        (_, None | Some(LIST)) => tx
            .edit(CACHE, &name, LIST, 1, |edit| (0..rng.below(90)).try_for_each(|_| edit.insert_at(0, 0, &value)))
            .map(drop),
        _ => tx.patch(CACHE, &name, &[(rng.index(30_000), &value)]).map(drop),
    }
}

fn run_sizes(seed: u64) -> Outcome {
    let unreached = limit(1 << 40, AllKeysLru);
    let mut rng = Rng::stream(seed, "sizes");
    let mut session = async |sim: &Sim, cache: &Cache| {
        cache.limit(unreached).await?;
        for _ in 0..4 {
            for _ in 0..25 {
                match rng.below(30) {
                    0 => cache.engine.compact_async().await.map_err(text)?,
                    1 => sim.jump_wall_ms(HOUR_MS as i64 * [1, 2, -3][rng.index(3)]),
                    2 => {
                        let mut load = cache.client.load(LoadOrder::Sorted).map_err(text)?;
                        load.put_async(CACHE, &key(rng.below(14)), VALUE, Expiry::NEVER).await.map_err(text)?;
                        load.commit().await.map_err(text)?;
                    }
                    _ => {
                        let mut rng = Rng::stream(rng.below(u64::MAX), "writes");
                        let writes =
                            move |tx: &mut Tx<'_>| (0..=rng.below(4)).try_for_each(|_| random_write(tx, &mut rng));
                        cache
                            .client
                            .run_over(Keys::All, Vec::new(), WriteOptions::default(), writes)
                            .await
                            .map_err(text)?;
                    }
                }
            }
            let kept = cache.settle().await?;
            cache.limit(None).await?;
            cache.limit(unreached).await?;
            ensure!(
                kept == cache.stats() && kept.keys == cache.count(0..14),
                "the size has drifted: {kept:?}, not {:?}",
                cache.stats()
            );
        }
        Ok(())
    };
    simulate(seed, async |sim, _| {
        for shards in seed..seed + 2 {
            open(sim, options(shards, Durability::Sync), async |cache| session(sim, cache).await).await?;
        }
        Ok(())
    })
}

#[test]
fn the_maintained_size_equals_a_new_measurement() {
    for_each_seed(0..12, run_sizes);
    assert_detected(Canary::SkipCollectionPages, 12, run_sizes, &["has drifted"]);
}

/// The larger cache has too many keys for the candidate lists, until its limit is lowered.
fn run_sustained(seed: u64) -> Outcome {
    with_cache(seed, async |cache| {
        let keys = [500, 4000][seed as usize % 2];
        cache.limit(limit(keys, AllKeysLru)).await?;
        put(&cache.client, DURABLE, 0..100, WriteOptions::default()).await?;
        for number in 0..3 * keys {
            put(&cache.client, CACHE, number..number + 1, WriteOptions::default()).await?;
            let used = cache.stats().used_bytes / ENTRY;
            ensure!(number < keys || used.abs_diff(keys) <= keys / 20, "{used} keys are not within 5 % of {keys}");
        }
        for keys in [keys, 50] {
            cache.limit(limit(keys, AllKeysLru)).await?;
            let stats = cache.settle().await?;
            ensure!(
                stats.keys >= keys * 95 / 100 && stats.keys == cache.count(0..stats.keys + stats.evicted_keys),
                "{stats:?}"
            );
        }
        ensure!(present(&cache.client, DURABLE, 0..100).len() == 100, "a keyspace without a limit lost keys");
        Ok(())
    })
}

#[test]
fn a_cache_stays_near_its_limit_under_sustained_writes() {
    for_each_seed(0..6, run_sustained);
    assert_detected(Canary::SkipWriterEviction, 6, run_sustained, &["not within 5 %"]);
}

/// Each policy has a quarter of the keys as its victims, and must evict a tenth.
fn run_policies(seed: u64) -> Outcome {
    let policy = EvictionPolicy::ALL[1 + seed as usize % 9];
    with_cache(seed / 9, async |cache| {
        let quarter = |nth: u64| nth * 400..(nth + 1) * 400;
        cache.limit(limit(2000, policy)).await?;
        for nth in 0..4 {
            put(&cache.client, CACHE, quarter(nth), cache.expiring_in(HOUR_MS * (9 - nth))).await?;
        }
        let commit = cache.client.last_commit();
        for nth in [1, 1, 0, 0, 2, 3, 3] {
            cache.timer.sleep(200 * MS).await;
            quarter(nth).for_each(|number| drop(cache.client.get(CACHE, &key(number))));
        }
        ensure!(cache.client.last_commit() == commit, "reads were logged");
        cache.limit(limit(1440, policy)).await?;
        cache.settle().await?;
        let evicted = [0, 1, 2, 3].map(|nth| 400 - cache.count(quarter(nth)));
        let is_expected = match policy {
            AllKeysLrm | VolatileLrm => evicted[0] > 80,
            AllKeysLru | VolatileLru => evicted[1] > 80,
            AllKeysLfu | VolatileLfu => evicted[2] > 80,
            VolatileTtl => evicted[3] > 80,
            _ => evicted.iter().all(|keys| *keys > 0),
        };
        ensure!(is_expected, "{policy} chose the wrong victims: {evicted:?}");
        Ok(())
    })
}

#[test]
fn each_policy_chooses_its_victims() {
    for_each_seed(0..27, run_policies);
    assert_detected(Canary::IgnoreCacheReads, 27, run_policies, &["wrong victims"]);
}

fn run_protected(seed: u64) -> Outcome {
    with_cache(seed, async |cache| {
        let (client, plain) = (&cache.client, WriteOptions::default());
        let session = client
            .create_session(NewSession { ttl: Duration::from_secs(600), label: Vec::new() })
            .await
            .map_err(text)?;
        put(client, CACHE, 0..20, WriteOptions { session: Some(session), ..plain }).await?;
        put(client, CACHE, 20..40, plain).await?;
        cache.limit(limit(60, VolatileLru)).await?;
        put(client, CACHE, 40..300, cache.expiring_in(HOUR_MS)).await?;
        cache.settle().await?;
        ensure!(cache.count(20..40) == 20, "a key without an expiry was evicted");
        cache.limit(limit(10, AllKeysRandom)).await?;
        cache.until("it is not full", |stats| stats.keys < 20 || !client.cache_admits(CACHE, 0)).await?;
        ensure!(present(client, CACHE, 0..300) == (0..20).collect(), "an ephemeral key was evicted");
        ensure!(
            client.put(CACHE, b"more", b"", plain).await.is_err_and(|error| error.is_cache_full()),
            "a put was admitted"
        );
        ensure!(
            client.set_cache_limit(Keyspace::FIRST_INTERNAL, limit(1, AllKeysLru)).await.is_err(),
            "locks got a limit"
        );
        Ok(())
    })
}

#[test]
fn protected_keys_are_never_evicted() {
    for_each_seed(0..6, run_protected);
    assert_detected(Canary::EvictPersistentKey, 6, run_protected, &["without an expiry"]);
    assert_detected(Canary::EvictEphemeralKey, 6, run_protected, &["ephemeral key"]);
}

fn run_full(seed: u64) -> Outcome {
    with_cache(seed, async |cache| {
        let (client, plain) = (&cache.client, WriteOptions::default());
        let exchange = |old: Range<u64>, new: Range<u64>| {
            let mut batch = WriteBatch::new();
            for number in old {
                batch.delete(CACHE, &key(number));
            }
            for number in new {
                batch.put(CACHE, &key(number), VALUE);
            }
            client.write_batch(batch, plain)
        };
        cache.limit(limit(20, NoEviction)).await?;
        put(client, CACHE, 0..20, cache.expiring_in(5000)).await?;
        for refused in [exchange(0..0, 20..21), exchange(0..9, 20..30)] {
            ensure!(refused.await.is_err_and(|error| error.is_cache_full()), "a write was admitted");
        }
        ensure!(
            present(client, CACHE, 0..30) == (0..20).collect() && cache.stats().refused_writes == 2,
            "{:?}",
            cache.stats()
        );
        exchange(0..10, 19..30).await.map_err(text)?;
        cache.until("expired keys are counted", |stats| stats.keys == 11).await?;
        put(client, CACHE, 0..9, plain).await?;

        let named = client.keyspace("named").await.map_err(text)?;
        client.set_cache_limit(named, limit(1, AllKeysLru)).await.map_err(text)?;
        ensure!(client.put(named, VALUE, VALUE, plain).await.is_err(), "a value larger than the cache was admitted");
        client.drop_keyspace("named").await.map_err(text)?;
        cache.until("a dropped keyspace keeps its limit", |_| client.cache_limit(named).is_none()).await.map(drop)
    })
}

#[test]
fn a_full_cache_refuses_only_writes_that_grow_it() {
    for_each_seed(0..6, run_full);
    assert_detected(Canary::AdmitOverLimit, 6, run_full, &["was admitted"]);
}

/// What clients know, independent of crashes.
#[derive(Clone, Default)]
struct Model {
    has_limit: bool,
    /// Keys that were written, and later found missing.
    evicted: BTreeSet<u64>,
}

fn run_crashes(seed: u64) -> Outcome<Summary> {
    let mut plan = CrashPlan::new("limits_and_evictions_survive_crashes_and_resharding", seed);
    plan.points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(24);
    (plan.damages, plan.recovery_crashes) = (1, 0);
    let scenario = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> {
        Box::pin(async move {
            let body = async |cache: &Cache| {
                cache.limit(limit(20, AllKeysLru)).await?;
                ctx.model.borrow_mut().has_limit = true;
                for end in (10..200).step_by(10) {
                    put(&cache.client, CACHE, end - 10..end, WriteOptions::default()).await?;
                    cache.settle().await?;
                    ctx.model.borrow_mut().evicted = &(0..end).collect() - &present(&cache.client, CACHE, 0..end);
                }
                Ok(())
            };
            open(&ctx.sim, options(seed, Durability::Sync), body).await
        })
    };
    let check = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> {
        Box::pin(async move {
            let Model { has_limit, evicted } = ctx.model.borrow().clone();
            let body = async |cache: &Cache| {
                ensure!(present(&cache.client, CACHE, 0..200).is_disjoint(&evicted), "an evicted key is back");
                if has_limit {
                    ensure!(cache.stats().limit == limit(20, AllKeysLru), "the limit is lost");
                    put(&cache.client, CACHE, 200..230, WriteOptions::default()).await?;
                    cache
                        .until("the size is wrong", |stats| stats.keys <= 20 && stats.keys == cache.count(0..230))
                        .await?;
                }
                Ok(())
            };
            open(&ctx.sim, options(seed + seed % 2, Durability::Sync), body).await
        })
    };
    enumerate(&plan, Model::default(), scenario, check).map_err(text)
}

#[test]
fn limits_and_evictions_survive_crashes_and_resharding() {
    recovers_for_each_seed(0..4, run_crashes);
    assert_detected(Canary::EvictWithoutSync, 4, run_crashes, &["is back"]);
    assert_detected(Canary::ForgetCacheLimits, 4, run_crashes, &["limit is lost"]);
}

fn evict_through_failovers(group: &TestCluster, _: &mut Rng) -> Outcome {
    group.shared.oracle.stop.set(true);
    (0..NODES).for_each(|at| group.start_node(at));
    on_leader(group, async |client| client.set_cache_limit(CACHE, limit(40, AllKeysLfu)).await.map_err(text))?;
    let contents = async |client: Client| Ok(present(&client, CACHE, 0..300));
    let mut kept = BTreeSet::new();
    for round in 0..3 {
        group.wait_until("not all nodes are voters", has_three_current_voters)?;
        on_leader(group, async move |client| {
            ensure!(client.cache_limit(CACHE) == limit(40, AllKeysLfu), "the limit is lost");
            let mut batch = WriteBatch::new();
            for number in round * 100..(round + 1) * 100 {
                batch.put(CACHE, &key(number), VALUE);
                if batch.len() == 20 {
                    client.write_batch(std::mem::take(&mut batch), WriteOptions::default()).await.map_err(text)?;
                }
            }
            Ok(())
        })?;
        let is_within = |client: &Client| client.cache_stats(CACHE).is_ok_and(|stats| stats.keys <= 40);
        group
            .wait_until("the leader does not evict", |shared| shared.client.borrow().as_ref().is_some_and(is_within))?;
        kept = on_leader(group, async move |client| client.sync().await.map_err(text).and(contents(client).await))?;
        let leader = group.shared.leader().ok_or("the leader is gone")?.0;
        group.crash(leader, CrashKind::Machine);
        group.shared.client.take();
        group.start_node(leader);
        ensure!(
            (38..=40).contains(&kept.len()) && on_leader(group, contents)? == kept,
            "the next leader has other keys"
        );
    }
    group.wait_until("the replicas do not converge", ClusterState::has_converged)?;
    for at in 0..NODES {
        ensure!(group.inspect(at, contents)? == kept, "node {at} has other keys");
    }
    Ok(())
}

#[test]
fn replicas_follow_the_evictions_of_each_leader() {
    let run = |seed| run_with(seed, evict_through_failovers).map(drop);
    for_each_seed(0..4, run);
    assert_detected(Canary::EvictWithoutLog, 4, run, &["other keys"]);
    assert_detected(Canary::ForgetCacheLimits, 4, run, &["limit is lost"]);
}
