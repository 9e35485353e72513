//! Range deletes and named keyspaces against an ordered map, in the simulation: with snapshots,
//! flushes, compactions, backups, resharding, and a crash at every point.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use corering_engine::backup::restore_on;
use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::{
    Client, Engine, Expiry, Keys, Keyspace, Kind, Options, RestoreOptions, ScanRange, Snapshot, WriteOptions,
};
use corering_simulator::harness::{CrashPlan, RunContext, SEEDS_VARIABLE, Summary, enumerate};
use corering_simulator::{Rng, Sim, SimConfig};

use crate::support::{check_closed, check_crash_state, for_each_seed, recovers_for_each_seed};

const KEYS: u64 = 60;
/// The keyspaces in use. The last has a name, and is dropped now and then.
const SPACES: usize = 3;
const NAME: &str = "tenant";

type Contents = [BTreeMap<Vec<u8>, u64>; SPACES];

#[derive(Clone, Default)]
struct Model {
    acknowledged: Contents,
    /// The contents if the write in progress commits.
    attempted: Contents,
    writes: u64,
    opens: u64,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Half of the keys share a prefix that is longer than the fences of the indexes.
fn key(number: u64) -> Vec<u8> {
    let prefix = if number < KEYS / 2 { "k" } else { "long-prefix-of-a-key:" };
    format!("{prefix}{number:02}").into_bytes()
}

fn random_range(rng: &mut Rng, keyspace: Keyspace) -> ScanRange {
    let from = rng.below(KEYS);
    let to = (from + rng.below(KEYS / 2)).saturating_sub(2);
    let [lower, upper] = [from, to].map(|number| match rng.below(7) {
        0 => Bound::Unbounded,
        1..4 => Bound::Included(key(number)),
        _ => Bound::Excluded(key(number)),
    });
    ScanRange { keyspace, lower, upper, reverse: rng.below(2) == 0 }
}

fn contains(range: &ScanRange, key: &Vec<u8>) -> bool {
    RangeBounds::<Vec<u8>>::contains(&(range.lower.as_ref(), range.upper.as_ref()), key)
}

async fn keyspaces(client: &Client) -> Result<[Keyspace; SPACES], String> {
    Ok([Keyspace(0), Keyspace(1), client.keyspace(NAME).await.map_err(text)?])
}

fn number(value: &[u8]) -> u64 {
    u64::from_le_bytes(value.try_into().expect("eight bytes"))
}

async fn scan(client: &Client, snapshot: &Snapshot, range: ScanRange) -> Result<Vec<(Vec<u8>, u64)>, String> {
    let rows = client.scan_async(snapshot, range).await.map_err(text)?;
    rows.map(|row| row.map(|row| (row.key, number(&row.value.bytes))).map_err(text)).collect()
}

/// A snapshot, with what it must show.
struct View {
    snapshot: Snapshot,
    keyspaces: [Keyspace; SPACES],
    contents: Contents,
}

impl View {
    async fn take(client: &Client, contents: &Contents) -> Result<View, String> {
        let keyspaces = keyspaces(client).await?;
        Ok(View { snapshot: client.snapshot_async().await.map_err(text)?, keyspaces, contents: contents.clone() })
    }

    async fn verify(&self, client: &Client, rng: &mut Rng) -> Result<(), String> {
        for (keyspace, map) in self.keyspaces.into_iter().zip(&self.contents) {
            for key in (0..KEYS).map(key) {
                let found = client.get_at(&self.snapshot, keyspace, &key).map_err(text)?;
                compare("a get", found.map(|value| number(&value.bytes)), map.get(&key).copied())?;
            }
            for range in [ScanRange::all(keyspace), random_range(rng, keyspace), random_range(rng, keyspace)] {
                let mut expected: Vec<_> = map.clone().into_iter().filter(|(key, _)| contains(&range, key)).collect();
                if range.reverse {
                    expected.reverse();
                }
                compare("a scan", scan(client, &self.snapshot, range).await?, expected)?;
            }
        }
        Ok(())
    }
}

fn compare<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) -> Result<(), String> {
    if found == expected { Ok(()) } else { Err(format!("{what} found {found:?}, but the map has {expected:?}")) }
}

/// Reads the latest contents with point reads, which leaves the memtables unsorted.
async fn read_latest(client: &Client) -> Result<Contents, String> {
    let keys: Vec<Vec<u8>> = (0..KEYS).map(key).collect();
    let mut contents = Contents::default();
    for (keyspace, map) in keyspaces(client).await?.into_iter().zip(&mut contents) {
        let values = client.multi_get(keyspace, &Vec::from_iter(keys.iter().map(Vec::as_slice))).map_err(text)?;
        for (key, value) in keys.iter().zip(values) {
            compare("a get", &client.get(keyspace, key).map_err(text)?, &value)?;
            map.extend(value.map(|value| (key.clone(), number(&value.bytes))));
        }
    }
    Ok(contents)
}

enum Write {
    Put(Keyspace, Vec<u8>),
    Delete(Keyspace, Vec<u8>),
    DeleteRange(ScanRange),
}

/// Commits some random writes atomically, or drops the named keyspace.
async fn write(client: &Client, model: &std::cell::RefCell<Model>, rng: &mut Rng) -> Result<(), String> {
    let keyspaces = keyspaces(client).await?;
    let value = model.borrow().writes + 1;
    let mut contents = model.borrow().acknowledged.clone();
    let mut writes = Vec::new();
    for _ in 0..rng.below(12) {
        let space = rng.below(SPACES as u64) as usize;
        let (keyspace, map, first) = (keyspaces[space], &mut contents[space], rng.below(KEYS));
        match rng.below(8) {
            0 => {
                let range = random_range(rng, keyspace);
                map.retain(|key, _| !contains(&range, key));
                writes.push(Write::DeleteRange(range));
            }
            1 => {
                map.remove(&key(first));
                writes.push(Write::Delete(keyspace, key(first)));
            }
            _ => {
                for key in (first..KEYS.min(first + 1 + rng.below(20))).map(key) {
                    map.insert(key.clone(), value);
                    writes.push(Write::Put(keyspace, key));
                }
            }
        }
    }
    if writes.is_empty() {
        contents[SPACES - 1].clear();
    }
    model.borrow_mut().writes = value;
    model.borrow_mut().attempted = contents.clone();
    if writes.is_empty() {
        compare("a drop", client.drop_keyspace(NAME).await.map_err(text)?, true)?;
        let late = client.put(keyspaces[SPACES - 1], b"late", b"", WriteOptions::default()).await;
        compare("a put after a drop", late.is_err_and(|error| error.to_string().contains("was dropped")), true)?;
    } else {
        let written = client.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| {
            writes.iter().try_for_each(|write| match write {
                Write::Put(keyspace, key) => tx.put(*keyspace, key, &value.to_le_bytes(), Kind::BYTES, Expiry::NEVER),
                Write::Delete(keyspace, key) => tx.delete(*keyspace, key),
                Write::DeleteRange(range) => tx.delete_range(range.clone()),
            })
        });
        written.await.map_err(text)?;
    }
    model.borrow_mut().acknowledged = contents;
    Ok(())
}

async fn run_steps(
    engine: &Engine,
    model: &std::cell::RefCell<Model>,
    rng: &mut Rng,
    steps: u64,
) -> Result<(), String> {
    let client = engine.client();
    let found = read_latest(&client).await?;
    if found != model.borrow().attempted {
        compare("the open", &found, &model.borrow().acknowledged)?;
    }
    model.borrow_mut().acknowledged = found.clone();
    model.borrow_mut().attempted = found;
    let mut views: Vec<View> = Vec::new();
    for _ in 0..steps {
        let contents = model.borrow().acknowledged.clone();
        match rng.below(12) {
            0 => views.push(View::take(&client, &contents).await?),
            1 if !views.is_empty() => drop(views.remove(rng.below(views.len() as u64) as usize)),
            2 | 3 => engine.checkpoint_async().await.map_err(text)?,
            4 => engine.compact_async().await.map_err(text)?,
            5 => View::take(&client, &contents).await?.verify(&client, rng).await?,
            _ => write(&client, model, rng).await?,
        }
        compare("the latest state", &read_latest(&client).await?, &model.borrow().acknowledged)?;
        for view in &views {
            view.verify(&client, rng).await?;
        }
    }
    Ok(())
}

fn options(rng: &mut Rng) -> Options {
    let shards = Some(1 + rng.below(3) as u16);
    Options { shards, segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() }
}

async fn open_and_run(ctx: RunContext<Model>, steps: u64) -> Result<(), String> {
    ctx.model.borrow_mut().opens += 1;
    let mut rng = Rng::stream(ctx.sim.seed() ^ (ctx.model.borrow().opens << 32), "range deletes");
    let engine = Engine::open_on(Arc::clone(&ctx.host), options(&mut rng)).await.map_err(text)?;
    let outcome = run_steps(&engine, &ctx.model, &mut rng, steps).await;
    outcome.and(engine.close_async().await.map_err(text))?;
    check_closed(&ctx.host).await
}

pub fn run(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("range_deletes_agree_with_an_ordered_map", seed);
    plan.config = SimConfig { step_budget: 1_000_000, ..plan.config };
    // Use all crash points when seeds are set explicitly.
    plan.points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(4);
    (plan.damages, plan.recovery_crashes) = (1, 0);
    let scenario = |ctx: RunContext<Model>| -> LocalFuture<'static, _> {
        Box::pin(async move {
            for _ in 0..3 {
                let RunContext { sim, host, executor, model, .. } = &ctx;
                let (sim, host, executor, model) = (sim.clone(), host.clone(), executor.clone(), model.clone());
                open_and_run(RunContext { sim, host, executor, model, ..ctx }, 20).await?;
            }
            Ok(())
        })
    };
    let check = |ctx: RunContext<Model>| -> LocalFuture<'static, _> {
        Box::pin(async move {
            check_crash_state(&ctx.host).await?;
            open_and_run(ctx, 6).await
        })
    };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn range_deletes_agree_with_an_ordered_map() {
    recovers_for_each_seed(0..12, run);
}

/// Restores a backup alone, and then with the archived log of an open with another shard count.
async fn back_up_and_restore(sim: &Sim) -> Result<(), String> {
    let (host, model, mut rng) = (sim.host(), Default::default(), Rng::stream(sim.seed(), "range deletes"));
    let mut backed_up = None;
    for _ in 0..2 {
        let options = Options { keep_log: Some("archive".into()), ..options(&mut rng) };
        let engine = Engine::open_on(Arc::clone(&host), options).await.map_err(text)?;
        run_steps(&engine, &model, &mut rng, 15).await?;
        if backed_up.is_none() {
            engine.backup_async("backup").await.map_err(text)?;
            backed_up = Some(model.borrow().acknowledged.clone());
        }
        run_steps(&engine, &model, &mut rng, 15).await?;
        engine.close_async().await.map_err(text)?;
    }
    let [backup, archive, ..] = ["backup", "archive", "old", "new"].map(|dir| host.fs_at(Path::new(dir)).unwrap());
    let latest = model.borrow().acknowledged.clone();
    for (dir, log, expected) in [("old", None, backed_up.unwrap()), ("new", Some(&archive), latest)] {
        let restored: Arc<dyn Host> = sim.host_at(dir);
        restore_on(&sim.executor("restore"), &backup, log, &restored, &RestoreOptions::default())
            .await
            .map_err(text)?;
        let engine = Engine::open_on(restored, options(&mut rng)).await.map_err(text)?;
        for _ in 0..2 {
            compare(dir, &read_latest(&engine.client()).await?, &expected)?;
            engine.compact_async().await.map_err(text)?;
        }
        engine.close_async().await.map_err(text)?;
    }
    Ok(())
}

#[test]
fn backups_and_the_log_archive_keep_range_deletes() {
    for_each_seed(0..12, |seed| {
        let sim = Sim::new(seed);
        sim.block_on(back_up_and_restore(&sim)).map_err(text)?
    });
}
