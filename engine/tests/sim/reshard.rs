//! Resharding in the simulation, with a crash at every point. Whichever ring is current afterwards,
//! every key exists exactly once.
//!
//! A database is filled, flushed, overwritten and partly deleted. It is then opened with another
//! shard count, written to, and opened with the first count again, so that keys return to shards
//! that held older versions of them. After each crash it is opened with one of the two counts, and
//! after the next crash with the other.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use corering_engine::ring::{Ring, VNODES};
use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::{Durability, Engine, Keyspace, Options, ScanRange, WriteOptions};
use corering_simulator::SimConfig;
use corering_simulator::harness::{CrashPlan, RunContext, SEEDS_VARIABLE, Summary, enumerate};

use crate::support::recovers_for_each_seed;

const KEYS: u64 = 36;
const KS: Keyspace = Keyspace::DEFAULT;

/// What clients know: each key's number. A deleted key is absent.
#[derive(Clone, Default, Debug)]
struct Model {
    keys: BTreeMap<u64, u64>,
    /// A write that was attempted but not acknowledged.
    pending: Option<(u64, Option<u64>)>,
    next: u64,
    opens: u64,
}

/// The shard counts of a seed: the initial one, the new one, and which of them the first open after
/// a crash uses.
#[derive(Clone, Copy)]
struct ShardCounts {
    from: u16,
    to: u16,
    turn: u64,
}

impl ShardCounts {
    fn from_seed(seed: u64) -> ShardCounts {
        let (from, to) = [(2, 3), (3, 2), (1, 4)][(seed % 3) as usize];
        ShardCounts { from, to, turn: seed / 3 }
    }

    fn for_open(self, open_count: u64) -> u16 {
        if (self.turn + open_count).is_multiple_of(2) { self.to } else { self.from }
    }
}

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn name(key: u64) -> Vec<u8> {
    format!("key:{key:04}").into_bytes()
}

async fn open(host: &Arc<dyn Host>, shards: u16) -> Result<Engine, String> {
    let options =
        Options { shards: Some(shards), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() };
    let engine = Engine::open_on(Arc::clone(host), options).await.map_err(error_text)?;
    if engine.shard_count() == shards { Ok(engine) } else { Err(format!("{} shards", engine.shard_count())) }
}

/// Puts a new number under the key, or deletes it.
async fn write(engine: &Engine, model: &Rc<RefCell<Model>>, key: u64, put: bool) -> Result<(), String> {
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    let number = {
        let mut model = model.borrow_mut();
        model.next += 1;
        let number = put.then_some(model.next);
        model.pending = Some((key, number));
        number
    };
    match number {
        Some(number) => {
            let mut value = vec![number as u8; 120];
            value[..8].copy_from_slice(&number.to_le_bytes());
            engine.client().put(KS, &name(key), &value, options).await.map(drop).map_err(error_text)?;
        }
        None => engine.client().delete(KS, &name(key), options).await.map(drop).map_err(error_text)?,
    }
    settle(model, key, number);
    Ok(())
}

/// Records the value that the key must have from now on.
fn settle(model: &Rc<RefCell<Model>>, key: u64, number: Option<u64>) {
    let mut model = model.borrow_mut();
    match number {
        Some(number) => drop(model.keys.insert(key, number)),
        None => drop(model.keys.remove(&key)),
    }
    model.pending = None;
}

fn number_of(value: &[u8]) -> Result<u64, String> {
    let head = value.get(..8).ok_or("a short value")?;
    let number = u64::from_le_bytes(head.try_into().map_err(error_text)?);
    if value[8..].iter().all(|b| *b == number as u8) { Ok(number) } else { Err("a mixed value".into()) }
}

/// Checks that every key exists exactly once, by `get` and by scans in both directions, and that no
/// other key does.
async fn verify(engine: &Engine, model: &Rc<RefCell<Model>>) -> Result<(), String> {
    let client = engine.client();
    let get = |key: u64| -> Result<Option<u64>, String> {
        let value = client.get(KS, &name(key)).map_err(error_text)?;
        value.map(|value| number_of(&value.bytes)).transpose()
    };
    let pending = model.borrow().pending;
    if let Some((key, attempted)) = pending {
        let found = get(key)?;
        let before = model.borrow().keys.get(&key).copied();
        if found != attempted && found != before {
            return Err(format!("key {key} has {found:?}, neither {before:?} nor {attempted:?}"));
        }
        settle(model, key, found);
    }
    let expected = model.borrow().keys.clone();
    for key in 0..KEYS {
        let found = get(key)?;
        if found != expected.get(&key).copied() {
            return Err(format!("key {key} has {found:?}, expected {:?}", expected.get(&key)));
        }
    }
    for reverse in [false, true] {
        let snapshot = client.snapshot_async().await.map_err(error_text)?;
        let range = ScanRange { reverse, ..ScanRange::all(KS) };
        let mut found = Vec::new();
        for entry in client.scan_async(&snapshot, range).await.map_err(error_text)? {
            let entry = entry.map_err(error_text)?;
            found.push((entry.key, number_of(&entry.value.bytes)?));
        }
        let mut expected_rows: Vec<_> = expected.iter().map(|(key, number)| (name(*key), *number)).collect();
        if reverse {
            expected_rows.reverse();
        }
        if found != expected_rows {
            return Err(format!("a scan (reverse: {reverse}) found {found:?}, expected {expected_rows:?}"));
        }
    }
    Ok(())
}

/// Checks that resharding copied only the keys whose owner changed.
fn check_minimal_move(engine: &Engine, model: &Rc<RefCell<Model>>) -> Result<(), String> {
    let Some(moved) = engine.report().resharded else { return Ok(()) };
    let (before, after) = (Ring::new(moved.from, VNODES), Ring::new(moved.to, VNODES));
    let model = model.borrow();
    let changed = model.keys.keys().filter(|key| before.owner_of_key(&name(**key)) != after.owner_of_key(&name(**key)));
    let changed = changed.count() as u64;
    if moved.keys_moved == changed { Ok(()) } else { Err(format!("{moved:?}, but {changed} keys have another owner")) }
}

/// Opens with a shard count, verifies all keys, runs `writes`, and closes.
async fn open_and_write<F>(ctx: &RunContext<Model>, shards: u16, writes: impl FnOnce(Engine) -> F) -> Result<(), String>
where
    F: Future<Output = Result<(), String>>,
{
    let engine = open(&ctx.host, shards).await?;
    let outcome = async {
        verify(&engine, &ctx.model).await.map_err(|e| format!("after opening: {e}"))?;
        check_minimal_move(&engine, &ctx.model)?;
        writes(engine.clone()).await?;
        verify(&engine, &ctx.model).await.map_err(|e| format!("after writing: {e}"))
    };
    let outcome = outcome.await.map_err(|e| format!("{e}; {}", engine.report()));
    // Close after a failure too: the last handle must not be dropped inside a task while the shards
    // run.
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)?;
    crate::support::check_closed(&ctx.host).await
}

async fn fill(engine: Engine, model: Rc<RefCell<Model>>) -> Result<(), String> {
    for key in 0..KEYS {
        write(&engine, &model, key, true).await?;
    }
    engine.checkpoint_async().await.map_err(error_text)?;
    for key in (0..KEYS).step_by(3) {
        write(&engine, &model, key, key % 2 == 0).await?;
    }
    Ok(())
}

async fn change(engine: Engine, model: Rc<RefCell<Model>>, from: u64) -> Result<(), String> {
    for key in (from..KEYS).step_by(5) {
        write(&engine, &model, key, key % 3 != 0).await?;
    }
    Ok(())
}

async fn scenario(ctx: RunContext<Model>, counts: ShardCounts) -> Result<(), String> {
    let model = || Rc::clone(&ctx.model);
    open_and_write(&ctx, counts.from, |engine| fill(engine, model())).await?;
    open_and_write(&ctx, counts.to, |engine| change(engine, model(), 0)).await?;
    open_and_write(&ctx, counts.from, |engine| change(engine, model(), 1)).await?;
    open_and_write(&ctx, counts.to, |engine| change(engine, model(), 2)).await
}

async fn check(ctx: RunContext<Model>, counts: ShardCounts) -> Result<(), String> {
    let open_count = {
        let mut model = ctx.model.borrow_mut();
        model.opens += 1;
        model.opens
    };
    crate::support::check_crash_state(&ctx.host).await?;
    let model = Rc::clone(&ctx.model);
    open_and_write(&ctx, counts.for_open(open_count), |engine| change(engine, model, open_count % 7)).await
}

fn run(seed: u64, points_max: Option<usize>) -> Result<Summary, String> {
    let counts = ShardCounts::from_seed(seed);
    let mut plan = CrashPlan::new("every_key_exists_once_after_every_crash", seed);
    plan.config = SimConfig { step_budget: 300_000, ..plan.config };
    plan.points_max = points_max;
    plan.damages = 1;
    plan.recovery_crashes = 1;
    let scenario = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx, counts)) };
    let check = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx, counts)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn every_key_exists_once_after_every_crash() {
    // Use all crash points when seeds are set explicitly.
    let points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(10);
    let run = |seed| run(seed, points_max);
    recovers_for_each_seed(0..6, run);
}
