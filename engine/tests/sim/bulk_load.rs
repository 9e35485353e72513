//! Bulk loads in the simulation. After a crash at any point, and for every concurrent reader and
//! backup, a load is complete or absent. It leaves no files behind if it fails.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::backup::restore_on;
use corering_engine::canary::Canary;
use corering_engine::check::check_on;
use corering_engine::raft::{Bootstrap, LogId, RaftNode};
use corering_engine::replication::{Promotion, Replica, convert_to_replica};
use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::{
    Client, CommitTs, Durability, Engine, Error, Expiry, Keyspace, Kind, Load, LoadOrder, LoadPhase, Options,
    ScanRange, Snapshot, Tx, WatchKeys, WatchOptions, WriteBatch, WriteOptions,
};
use corering_simulator::harness::{CrashPlan, RunContext, SEEDS_VARIABLE, Summary, enumerate};
use corering_simulator::{Fault, FaultRule, Link, Sim, SimConfig, Trigger, World};
use futures_lite::future::zip;

use crate::consensus;
use crate::planted::assert_detected;
use crate::support::{check_closed, check_crash_state, for_each_seed, recovers_for_each_seed};

pub const LOADED: Keyspace = Keyspace(1);
pub const KEYS: u64 = 120;
const COUNTER: &[u8] = b"counter";

/// What clients know. Each generation overwrites all keys; generation zero has none.
#[derive(Clone, Default, Debug)]
pub struct Model {
    pub generation: u8,
    /// A generation whose commit has begun and was not acknowledged.
    pub pending: Option<u8>,
    /// The last acknowledged value of a counter that is incremented during the loads.
    pub counter: i64,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

pub fn key(number: u64) -> Vec<u8> {
    format!("key:{number:06}").into_bytes()
}

pub fn options(shards: u16) -> Options {
    Options { shards: Some(shards), segment_bytes: 64 << 10, memtable_bytes: 8 << 10, ..Options::default() }
}

/// Opens the database, runs `body`, and closes it even after a failure.
pub async fn with_engine<T>(
    host: &Arc<dyn Host>,
    options: Options,
    body: impl AsyncFnOnce(&Engine) -> Result<T, String>,
) -> Result<T, String> {
    let engine = Engine::open_on(Arc::clone(host), options).await.map_err(text)?;
    let outcome = body(&engine).await;
    let closed = engine.close_async().await.map_err(text);
    let value = outcome?;
    closed?;
    check_closed(host).await.map(|()| value)
}

/// Checks that the closed database has only listed tables. Its close must not have interrupted a
/// compaction.
async fn check_no_leftovers(host: &Arc<dyn Host>) -> Result<(), String> {
    let report = check_on(Arc::clone(host), &mut |_| ()).await.map_err(text)?.to_string();
    if report.contains("no manifest lists") { Err(format!("files were left behind:\n{report}")) } else { Ok(()) }
}

/// Puts all keys with the generation's value. Odd generations are sorted. The others first put a
/// wrong value under some keys.
pub async fn fill(client: &Client, generation: u8) -> Result<Load, Error> {
    let is_sorted = generation % 2 == 1;
    let mut load = client.load(if is_sorted { LoadOrder::Sorted } else { LoadOrder::Unsorted })?;
    for number in (0..KEYS).step_by(4).filter(|_| !is_sorted) {
        load.put_async(LOADED, &key(number), b"superseded", Expiry::NEVER).await?;
    }
    for n in 0..KEYS {
        let number = if is_sorted { n } else { n * 77 % KEYS };
        load.put_async(LOADED, &key(number), &[generation; 100], Expiry::NEVER).await?;
    }
    Ok(load)
}

/// Returns the generation that all these values have.
fn generation_of(what: &str, values: &[Option<Vec<u8>>]) -> Result<u8, String> {
    let generations: Vec<u8> = values.iter().map(|value| value.as_ref().map_or(0, |value| value[0])).collect();
    let is_whole = generations.len() as u64 == KEYS && generations.iter().all(|other| *other == generations[0]);
    if is_whole { Ok(generations[0]) } else { Err(format!("{what} has part of a load: {generations:?}")) }
}

/// Reads all keys in a snapshot, by gets and by a scan.
async fn read_snapshot(client: &Client, snapshot: &Snapshot) -> Result<u8, String> {
    let get = |number| Ok(client.get_at(snapshot, LOADED, &key(number))?.map(|value| value.bytes));
    let values = (0..KEYS).map(get).collect::<Result<Vec<_>, Error>>().map_err(text)?;
    let generation = generation_of("a snapshot", &values)?;
    let scan = client.scan_async(snapshot, ScanRange::all(LOADED)).await.map_err(text)?;
    let scanned = scan.map(|entry| Ok(Some(entry?.value.bytes))).collect::<Result<Vec<_>, Error>>().map_err(text)?;
    if values.iter().flatten().eq(scanned.iter().flatten()) {
        Ok(generation)
    } else {
        Err(format!("a scan of generation {generation} differs from the gets: {} rows", scanned.len()))
    }
}

/// Reads all keys by gets and in both kinds of snapshot, none of which may go back in time.
pub async fn read_generation(client: &Client) -> Result<u8, String> {
    let get = |number| Ok(client.get(LOADED, &key(number))?.map(|value| value.bytes));
    let by_gets =
        generation_of("a series of gets", &(0..KEYS).map(get).collect::<Result<Vec<_>, Error>>().map_err(text)?)?;
    let in_view = read_snapshot(client, &client.view().map_err(text)?).await?;
    let in_snapshot = read_snapshot(client, &client.snapshot_async().await.map_err(text)?).await?;
    let seen = [by_gets, in_view, in_snapshot];
    if seen.is_sorted() { Ok(in_snapshot) } else { Err(format!("readers saw generations {seen:?}")) }
}

pub async fn expect_generation(client: &Client, expected: u8) -> Result<(), String> {
    let found = read_generation(client).await?;
    if found == expected { Ok(()) } else { Err(format!("found generation {found}, expected {expected}")) }
}

/// Loads the next generation beside a reader and a writer.
pub async fn load_next(ctx: &RunContext<Model>, client: &Client) -> Result<(), String> {
    let (generation, is_done) = (ctx.model.borrow().generation + 1, Cell::new(false));
    let before = client.view().map_err(text)?;
    let loader = async {
        let committed = async {
            let load = fill(client, generation).await?;
            ctx.model.borrow_mut().pending = Some(generation);
            load.commit().await
        };
        let committed = committed.await.map_err(text);
        is_done.set(true);
        committed?;
        let mut model = ctx.model.borrow_mut();
        (model.generation, model.pending) = (generation, None);
        Ok::<_, String>(())
    };
    let reader = async {
        while !is_done.get() {
            let seen = read_generation(client).await?;
            ctx.model.borrow_mut().generation = seen;
            ctx.executor.sleep(Duration::from_millis(2)).await;
        }
        Ok::<_, String>(())
    };
    let writer = async {
        while !is_done.get() {
            let counter = client.incr(Keyspace::DEFAULT, COUNTER, 1, WriteOptions::default()).await.map_err(text)?;
            ctx.model.borrow_mut().counter = counter;
            ctx.executor.sleep(Duration::from_millis(5)).await;
        }
        Ok::<_, String>(())
    };
    let (loaded, (read, written)) = zip(loader, zip(reader, writer)).await;
    read.and(written).and(loaded)?;
    expect_generation(client, generation).await?;
    let old = read_snapshot(client, &before).await?;
    if old + 1 == generation { Ok(()) } else { Err(format!("an older snapshot sees generation {old}")) }
}

/// Writes the next generation as a cross-shard batch, which stays in the memtables and the logs.
pub async fn write_next(ctx: &RunContext<Model>, client: &Client) -> Result<(), String> {
    let (generation, mut batch) = (ctx.model.borrow().generation + 1, WriteBatch::new());
    for number in 0..KEYS {
        batch.put(LOADED, &key(number), &[generation]);
    }
    ctx.model.borrow_mut().pending = Some(generation);
    client.write_batch(batch, WriteOptions::default()).await.map_err(text)?;
    let mut model = ctx.model.borrow_mut();
    (model.generation, model.pending) = (generation, None);
    Ok(())
}

async fn scenario(ctx: RunContext<Model>, shards: u16) -> Result<(), String> {
    let body = async |engine: &Engine| {
        let client = engine.client();
        load_next(&ctx, &client).await?;
        load_next(&ctx, &client).await?;
        write_next(&ctx, &client).await?;
        load_next(&ctx, &client).await?;
        write_next(&ctx, &client).await?;
        engine.compact_async().await.map_err(text)?;
        drop(fill(&client, 100).await.map_err(text)?);
        Ok(())
    };
    with_engine(&ctx.host, options(shards), body).await?;
    check_no_leftovers(&ctx.host).await
}

async fn recover(ctx: RunContext<Model>, shards: u16, loads_again: bool) -> Result<(), String> {
    check_crash_state(&ctx.host).await?;
    let body = async |engine: &Engine| {
        let (client, model) = (engine.client(), ctx.model.borrow().clone());
        let found = read_generation(&client).await?;
        if found != model.generation && Some(found) != model.pending {
            return Err(format!("recovered generation {found}, but clients know {model:?}"));
        }
        *ctx.model.borrow_mut() = Model { generation: found, pending: None, ..model };
        let counter = client.incr(Keyspace::DEFAULT, COUNTER, 0, WriteOptions::default()).await.map_err(text)?;
        if counter < model.counter {
            return Err(format!("the counter is {counter}, but {} was acknowledged", model.counter));
        }
        if loads_again {
            // A later load must not commit what an aborted one left.
            load_next(&ctx, &client).await?;
        }
        engine.compact_async().await.map_err(text)
    };
    with_engine(&ctx.host, options(shards), body).await?;
    check_no_leftovers(&ctx.host).await
}

fn run_crashes(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("a_load_is_complete_or_absent_after_every_crash", seed);
    plan.config = SimConfig { step_budget: 2_000_000, ..plan.config };
    // Use all crash points when seeds are set explicitly.
    plan.points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(10);
    (plan.damages, plan.recovery_crashes) = (1, 1);
    // Some recoveries also change the shard count.
    let (before, after) = [(3, 3), (2, 3), (3, 1)][(seed % 3) as usize];
    let scenario = move |ctx| -> LocalFuture<'static, _> { Box::pin(scenario(ctx, before)) };
    let recover = move |ctx| -> LocalFuture<'static, _> { Box::pin(recover(ctx, after, true)) };
    enumerate(&plan, Model::default(), scenario, recover).map_err(text)
}

/// Crashes at every point of a single load.
fn run_commit_crashes(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("every_step_of_a_commit_survives_a_crash", seed);
    (plan.damages, plan.recovery_crashes) = (1, 0);
    let scenario = async |ctx: RunContext<Model>| {
        let body = async |engine: &Engine| {
            let load = fill(&engine.client(), 1).await.map_err(text)?;
            ctx.model.borrow_mut().pending = Some(1);
            load.commit().await.map_err(text)?;
            *ctx.model.borrow_mut() = Model { generation: 1, ..Model::default() };
            Ok(())
        };
        with_engine(&ctx.host, options(2), body).await
    };
    let scenario = move |ctx| -> LocalFuture<'static, _> { Box::pin(scenario(ctx)) };
    let recover = |ctx| -> LocalFuture<'static, _> { Box::pin(recover(ctx, 2, false)) };
    enumerate(&plan, Model::default(), scenario, recover).map_err(text)
}

#[test]
fn a_load_is_complete_or_absent_after_every_crash() {
    recovers_for_each_seed(0..3, run_crashes);
}

#[test]
fn every_step_of_a_commit_survives_a_crash() {
    recovers_for_each_seed(0..2, run_commit_crashes);
}

#[test]
fn a_load_that_is_half_recovered_is_detected() {
    assert_detected(Canary::KeepUncommittedLoad, 2, run_commit_crashes, &["has part of a load"]);
}

#[test]
fn a_load_that_is_half_visible_is_detected() {
    assert_detected(Canary::PublishPartialLoad, 8, run_overtaken, &["has part of a load"]);
}

pub fn simulate<T>(seed: u64, test: impl AsyncFnOnce(&Sim, Arc<dyn Host>) -> Result<T, String>) -> Result<T, String> {
    let sim = Sim::new(seed);
    sim.block_on(test(&sim, sim.host())).map_err(text)?
}

/// A load whose commit number another load has passed is rewritten with a later one.
fn run_overtaken(seed: u64) -> Result<(), String> {
    simulate(seed, async |_, host| {
        let body = async |engine: &Engine| {
            let client = engine.client();
            let (first, second) = (fill(&client, 3).await.map_err(text)?, fill(&client, 1).await.map_err(text)?);
            let earlier = second.commit().await.map_err(text)?;
            expect_generation(&client, 1).await?;
            let later = first.commit().await.map_err(text)?;
            assert!(later > earlier);
            expect_generation(&client, 3).await?;
            let (first, second) = (fill(&client, 4).await.map_err(text)?, fill(&client, 5).await.map_err(text)?);
            let (first, second) = zip(first.commit(), second.commit()).await;
            let (first, second) = (first.map_err(text)?, second.map_err(text)?);
            assert_ne!(first, second);
            expect_generation(&client, if first > second { 4 } else { 5 }).await
        };
        with_engine(&host, options(3), body).await
    })
}

#[test]
fn concurrent_loads_commit_one_after_the_other() {
    for_each_seed(0..8, run_overtaken);
}

#[test]
fn an_increment_beside_a_load_is_ordered_before_or_after_it() {
    const BASE: i64 = 1_000_000;
    let run = |seed| {
        simulate(seed, async |_, host| {
            let body = async |engine: &Engine| {
                let (client, version) = (engine.client(), Cell::new(None));
                let mut load = fill(&client, 1).await.map_err(text)?;
                let loaded = BASE.to_string();
                load.put_async(Keyspace::DEFAULT, COUNTER, loaded.as_bytes(), Expiry::NEVER).await.map_err(text)?;
                let commit = async { version.set(Some(load.commit().await)) };
                let increments = async {
                    let mut seen = Vec::new();
                    while seen.last().is_none_or(|(sum, _)| *sum < BASE) && seen.len() < 5000 {
                        // The padding fills the log, so that some increments stall.
                        let increment = |tx: &mut Tx<'_>| {
                            tx.put(Keyspace(2), COUNTER, &[0; 3000], Kind::BYTES, Expiry::NEVER)?;
                            tx.incr(Keyspace::DEFAULT, COUNTER, 1, Expiry::NEVER, None)
                        };
                        let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
                        seen.push(client.run_commit(COUNTER, options, increment, |sum, at| (sum, at)).await?);
                    }
                    Ok::<Vec<(i64, CommitTs)>, Error>(seen)
                };
                let ((), seen) = zip(commit, increments).await;
                let version = version.take().expect("the commit has ended").map_err(text)?;
                let seen = seen.map_err(text)?;
                assert_eq!(seen.last().map(|(sum, _)| *sum), Some(BASE + 1));
                assert!(seen.iter().all(|(sum, at)| (*sum > BASE) == (*at > version)), "{seen:?} beside {version}");
                Ok(())
            };
            with_engine(&host, Options { segment_bytes: 8 << 10, ..options(2) }, body).await
        })
    };
    for_each_seed(0..8, run);
}

#[test]
fn a_close_during_the_commit_keeps_exactly_an_acknowledged_load() {
    let outcomes = for_each_seed(0..32, |seed| {
        let is_committed = Rc::new(Cell::new(false));
        simulate(seed, async |sim, host| {
            let timer = sim.executor("timer");
            let start = async |engine: &Engine| {
                let load = fill(&engine.client(), 2).await.map_err(text)?;
                let (monitor, commit) = (load.monitor(), load.commit());
                while monitor.progress().phase == LoadPhase::Merging && seed % 32 > 2 {
                    timer.sleep(Duration::from_micros(50)).await;
                }
                timer.sleep(Duration::from_micros((seed % 32).pow(3))).await;
                Ok(commit)
            };
            match with_engine(&host, options(3), start).await?.await {
                Ok(_) => is_committed.set(true),
                Err(Error::Closed) => {}
                Err(error) => return Err(text(error)),
            }
            check_no_leftovers(&host).await?;
            let expected = if is_committed.get() { 2 } else { 0 };
            with_engine(&host, options(3), async |engine| expect_generation(&engine.client(), expected).await).await
        })?;
        Ok(is_committed.get())
    });
    assert!(outcomes.values().any(|kept| *kept) && outcomes.values().any(|kept| !kept), "{outcomes:?}");
}

#[test]
fn a_backup_beside_a_commit_has_all_of_the_load_or_nothing() {
    let run = |seed: u64| {
        simulate(seed, async |sim, host| {
            let timer = sim.executor("timer");
            let body = async |engine: &Engine| {
                let commit = fill(&engine.client(), 1).await.map_err(text)?.commit();
                timer.sleep(Duration::from_micros((seed % 32).pow(2) * 20)).await;
                let backup = engine.backup_async("backup").await.map_err(text)?;
                Ok(backup.at >= commit.await.map_err(text)?)
            };
            let has_load = with_engine(&host, options(3), body).await?;
            let restored = sim.host_at("restored");
            let backup = host.fs_at("backup".as_ref()).map_err(text)?;
            host.fs_at("restored".as_ref()).map_err(text)?;
            restore_on(&timer, &backup, None, &restored, &Default::default()).await.map_err(text)?;
            let expected = u8::from(has_load);
            with_engine(&restored, options(3), async |engine| expect_generation(&engine.client(), expected).await).await
        })
    };
    for_each_seed(0..32, run);
}

#[test]
fn a_full_disk_fails_the_load_and_not_the_database() {
    let run = |seed: u64| {
        simulate(seed, async |sim, host| {
            let body = async |engine: &Engine| {
                let client = engine.client();
                fill(&client, 1).await.map_err(text)?.commit().await.map_err(text)?;
                let used = sim.disk(|disk| disk.bytes_used());
                sim.set_capacity(Some(used + (3 << 20) + seed % 4 * (100 << 10)));
                let order = if seed.is_multiple_of(2) { LoadOrder::Sorted } else { LoadOrder::Unsorted };
                let (mut load, mut rng) = (client.load(order).map_err(text)?, seed);
                let mut refusal = None;
                for number in 0..2000 {
                    let noise = (0..1000).flat_map(|_| {
                        rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                        ((rng >> 32) as u32).to_le_bytes()
                    });
                    let number = if order == LoadOrder::Sorted { number } else { number * 77 % 2000 };
                    refusal =
                        load.put_async(LOADED, &key(number), &noise.collect::<Vec<_>>(), Expiry::NEVER).await.err();
                    if refusal.is_some() {
                        break;
                    }
                }
                assert!(matches!(refusal, Some(Error::NoSpace { .. })), "{refusal:?}");
                assert!(matches!(load.commit().await, Err(Error::NoSpace { .. })));
                assert!(sim.disk(|disk| disk.bytes_used()) < used + (300 << 10), "the load's files are removed");
                client.put(Keyspace::DEFAULT, b"key", b"value", WriteOptions::default()).await.map_err(text)?;
                expect_generation(&client, 1).await?;
                fill(&client, 2).await.map_err(text)?.commit().await.map_err(text)?;
                expect_generation(&client, 2).await
            };
            with_engine(&host, options(2), body).await
        })
    };
    for_each_seed(0..4, run);
}

/// Fails each write and sync of a load in turn.
#[test]
fn a_disk_fault_leaves_the_load_complete_or_absent_as_reported() {
    const FAULTS: [(&str, Fault); 8] = [
        ("*superblock", Fault::WriteError),
        ("*superblock", Fault::SyncError),
        ("*manifest", Fault::NoSpace),
        ("*manifest", Fault::SyncError),
        ("*tables*", Fault::SyncDirError),
        ("*.table", Fault::NoSpace),
        ("*.table", Fault::SyncError),
        ("*.table", Fault::LostWrite),
    ];
    let run = |seed: u64| {
        let (files, fault) = FAULTS[seed as usize % FAULTS.len()];
        simulate(seed, async |sim, host| {
            let engine = Engine::open_on(Arc::clone(&host), options(2)).await.map_err(text)?;
            let client = engine.client();
            let outcome = async {
                fill(&client, 1).await.map_err(text)?.commit().await.map_err(text)?;
                sim.add_fault(FaultRule::new(files, fault, Trigger::Nth(seed % 64 / FAULTS.len() as u64)));
                let committed = async { fill(&client, 3).await?.commit().await }.await;
                sim.set_faults_enabled(false);
                expect_generation(&client, if committed.is_ok() { 3 } else { 1 }).await?;
                if committed.is_err() && files == "*.table" || fault == Fault::NoSpace {
                    client.put(Keyspace::DEFAULT, b"key", b"value", WriteOptions::default()).await.map_err(text)?;
                }
                Ok::<_, String>(committed)
            };
            let outcome = outcome.await;
            // A shard that has stopped reports that again.
            let _ = engine.close_async().await;
            drop((client, engine));
            let committed = outcome?;
            let found = with_engine(&host, options(2), async |engine| read_generation(&engine.client()).await).await?;
            match &committed {
                Ok(_) if found == 3 => Ok("committed"),
                Err(error) if error.may_have_committed() => Ok("unknown"),
                Err(_) if found == 1 => Ok("failed"),
                _ => Err(format!("{fault:?} in {files}: found generation {found} after {committed:?}")),
            }
        })
    };
    let outcomes: BTreeSet<&str> = for_each_seed(0..64, run).into_values().collect();
    assert_eq!(outcomes, BTreeSet::from(["committed", "failed", "unknown"]));
}

#[test]
fn a_watch_cannot_catch_up_across_a_load_in_the_raft_log() {
    let world = World::with(0, Link::RELIABLE);
    let at = world.add_machine();
    let (sim, peers) = (world.machine(at), world.peers(at));
    let (host, executor) = (sim.host(), sim.executor("replica"));
    let outcome = Rc::new(Cell::new(None));
    let test = async move {
        convert_to_replica(&host, options(2)).await?;
        let members = consensus::members()[..1].to_vec();
        let (cluster, id) = (consensus::CLUSTER, consensus::id(0));
        Bootstrap { cluster, id, members, last_included: LogId::default() }.create(&host.fs())?;
        let group = Arc::new(RaftNode::open(&host, peers, &executor, consensus::options())?);
        let mut replica = Replica::open(Arc::clone(&host), options(2), group).await?;
        let term = replica.follow().await?;
        let Promotion::Leader(engine, _) = replica.promote(term, executor).await? else {
            panic!("it is the only voter")
        };
        let (client, before) = (engine.client(), engine.client().last_commit());
        let version = fill(&client, 2).await?.commit().await?;
        // No watch was open, so this one reads the Raft log.
        let options = WatchOptions { from: Some(before), ..WatchOptions::default() };
        let event = client.watch(LOADED, WatchKeys::Prefix(Vec::new()), options)?.next().await;
        engine.close_async().await?;
        Ok::<_, Error>(matches!(event, Err(Error::Compacted { oldest }) if oldest == version))
    };
    let result = Rc::clone(&outcome);
    drop(sim.spawn("test", async move { result.set(Some(test.await.map_err(text))) }));
    world.run_for(10_000 * consensus::MS).unwrap();
    world.power_off();
    assert_eq!(outcome.take(), Some(Ok(true)));
}
