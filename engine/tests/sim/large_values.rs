//! Large values in value tables, with a crash at every write of a flush and of garbage collection.

use std::collections::BTreeMap;

use corering_engine::canary::Canary;
use corering_engine::runtime::LocalFuture;
use corering_engine::{Client, Compression, Engine, Keyspace, Options, ScanRange, WriteOptions};
use corering_simulator::Rng;
use corering_simulator::harness::{CrashPlan, RunContext, Summary, enumerate};

use crate::planted::assert_detected;
use crate::support::{check_closed, check_crash_state, recovers_for_each_seed};

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u8 = 6;
const VALUE_LEN: usize = 16_100;

/// For each key, the round of its acknowledged write and of its last attempt. Zero stands for none.
type Model = BTreeMap<u8, [u8; 2]>;

/// Half of it can be compressed.
fn value(key: u8, round: u8) -> Vec<u8> {
    let mut rng = Rng::stream(u64::from(key) << 8 | u64::from(round), "value");
    (0..VALUE_LEN).map(|at| if at < VALUE_LEN / 2 { round } else { rng.below(256) as u8 }).collect()
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

async fn open(ctx: &RunContext<Model>) -> Result<Engine, String> {
    let compression = if ctx.sim.seed().is_multiple_of(2) { Compression::default() } else { Compression::None };
    let options = Options { shards: Some(1), segment_bytes: 256 << 10, compression, ..Options::default() };
    Engine::open_on(ctx.host.clone(), options).await.map_err(text)
}

async fn write(ctx: &RunContext<Model>, client: &Client, keys: &[u8], round: u8) -> Result<(), String> {
    let mut writes = Vec::new();
    for key in keys {
        ctx.model.borrow_mut().entry(*key).or_default()[1] = round;
        writes.push(match round {
            0 => client.delete(KS, &[*key], WriteOptions::default()).then(|_| Ok(())),
            _ => client.put(KS, &[*key], &value(*key, round), WriteOptions::default()).then(|_| Ok(())),
        });
    }
    for (key, written) in keys.iter().zip(writes) {
        written.await.map_err(text)?;
        ctx.model.borrow_mut().insert(*key, [round; 2]);
    }
    Ok(())
}

/// Checks gets and a scan against the model. Returns the number of keys.
async fn verify(ctx: &RunContext<Model>, client: &Client) -> Result<usize, String> {
    let mut rows = Vec::new();
    for key in 0..KEYS {
        let found = client.get(KS, &[key]).map_err(text)?.map(|found| found.bytes);
        let (round, rounds) = (found.as_ref().map_or(0, |bytes| bytes[0]), ctx.model.borrow().get(&key).copied());
        if !rounds.unwrap_or_default().contains(&round) || found.as_ref().is_some_and(|it| *it != value(key, round)) {
            return Err(format!("key {key} has a value of round {round}; the model has {rounds:?}"));
        }
        ctx.model.borrow_mut().insert(key, [round; 2]);
        rows.extend(found);
    }
    let scan = client.scan_async(&client.view().map_err(text)?, ScanRange::all(KS)).await.map_err(text)?;
    let scanned = scan.map(|entry| entry.map(|entry| entry.value.bytes)).collect::<Result<Vec<_>, _>>();
    if scanned.map_err(text)? == rows { Ok(rows.len()) } else { Err("a scan differs from the gets".into()) }
}

/// Compacts, and checks that only the live values take space.
async fn collect_garbage(ctx: &RunContext<Model>, engine: &Engine) -> Result<(), String> {
    engine.compact_async().await.map_err(text)?;
    let (keys, shard) = (verify(ctx, &engine.client()).await?, engine.stats().shards.remove(0));
    let is_tight = shard.table_bytes <= keys as u64 * (16 << 10) + shard.tables * (12 << 10);
    if is_tight && shard.runs <= 1 { Ok(()) } else { Err(format!("{keys} keys take {} bytes", shard.table_bytes)) }
}

async fn scenario(ctx: &RunContext<Model>, engine: &Engine) -> Result<(), String> {
    let client = engine.client();
    write(ctx, &client, &[0, 1, 2, 3, 4, 5], 1).await?;
    engine.checkpoint_async().await.map_err(text)?;
    write(ctx, &client, &[0], 2).await?;
    let snapshot = client.snapshot_async().await.map_err(text)?;
    write(ctx, &client, &[1, 2], 3).await?;
    write(ctx, &client, &[3], 0).await?;
    engine.compact_async().await.map_err(text)?;
    for key in 1..KEYS {
        let found = client.get_at(&snapshot, KS, &[key]).map_err(|error| format!("in the snapshot: {error}"))?;
        if found.map(|found| found.bytes) != Some(value(key, 1)) {
            return Err(format!("in the snapshot: key {key} has changed"));
        }
    }
    drop(snapshot);
    collect_garbage(ctx, engine).await
}

async fn with_engine(
    ctx: &RunContext<Model>,
    run: impl AsyncFnOnce(&RunContext<Model>, &Engine) -> Result<(), String>,
) -> Result<(), String> {
    let engine = open(ctx).await?;
    let outcome = run(ctx, &engine).await;
    outcome.and(engine.close_async().await.map_err(text))
}

fn run(seed: u64, points_max: Option<usize>) -> Result<Summary, String> {
    let plan = CrashPlan { damages: 1, recovery_crashes: 0, points_max, ..CrashPlan::new("large_values", seed) };
    let first = |ctx| -> LocalFuture<'static, _> { Box::pin(async move { with_engine(&ctx, scenario).await }) };
    let check = |ctx: RunContext<Model>| -> LocalFuture<'static, _> {
        Box::pin(async move {
            check_crash_state(&ctx.host).await?;
            with_engine(&ctx, collect_garbage).await?;
            check_closed(&ctx.host).await
        })
    };
    enumerate(&plan, Model::default(), first, check).map_err(|failure| failure.to_string())
}

#[test]
fn large_values_survive_a_crash_at_every_write() {
    recovers_for_each_seed(0..2, |seed| run(seed, None));
}

#[test]
fn a_collection_that_drops_the_values_of_a_snapshot_is_detected() {
    assert_detected(Canary::DropSnapshotValues, 1, |seed| run(seed, Some(1)), &["in the snapshot"]);
}

#[test]
fn removing_value_tables_before_their_replacement_is_listed_is_detected() {
    assert_detected(Canary::RemoveValuesEarly, 2, |seed| run(seed, None), &["the file is not there"]);
}
