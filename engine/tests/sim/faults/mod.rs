//! Disk fault injection: disks that fail, fill up, slow down or corrupt data. Acknowledged writes
//! survive the next open, other writes fail with the errors that docs/internals/recovery.md
//! specifies, and no read returns data that was never written.

pub mod failing;
mod full;
mod mixed;
mod unreadable;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{DurableWay, Host};
use corering_engine::{
    Acquire, Durability, Engine, Error, Keyspace, LockHandle, Mode, NewSession, Options, ScanRange, Wait, WriteOptions,
};
use corering_simulator::harness::seeds_from_env;
use corering_simulator::{CrashKind, Disk, Fault, FaultRow, FaultRule, Faults, Rng, Sim, SimConfig, Trigger, faults};

use crate::support::for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u64 = 12;

/// What clients know about one key: the last acknowledged value, and those attempted since.
#[derive(Clone, Default, Debug)]
struct KeyState {
    acknowledged: Option<u64>,
    attempted: Vec<Option<u64>>,
}

type Model = Rc<RefCell<BTreeMap<u64, KeyState>>>;

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn options() -> Options {
    Options { shards: Some(2), segment_bytes: 64 << 10, memtable_bytes: 1 << 20, ..Options::default() }
}

/// Options with segments that hold many of the values written here.
fn large_options() -> Options {
    Options { segment_bytes: 1 << 20, memtable_bytes: 8 << 20, ..options() }
}

async fn open(host: &Arc<dyn Host>) -> corering_engine::Result<Engine> {
    Engine::open_on(Arc::clone(host), options()).await
}

fn name(key: u64) -> Vec<u8> {
    format!("key:{key:04}").into_bytes()
}

fn value(number: u64, len: usize) -> Vec<u8> {
    let mut value = vec![number as u8; len.max(8)];
    value[..8].copy_from_slice(&number.to_le_bytes());
    value
}

fn number_of(value: &[u8]) -> Result<u64, String> {
    let head = value.get(..8).ok_or("a short value")?;
    let number = u64::from_le_bytes(head.try_into().map_err(error_text)?);
    if value[8..].iter().all(|b| *b == number as u8) { Ok(number) } else { Err(format!("a mixed value {number}")) }
}

/// Puts a number or deletes the key, and records the outcome in the model.
async fn write(engine: &Engine, model: &Model, key: u64, number: Option<u64>, len: usize) -> Result<(), Error> {
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    model.borrow_mut().entry(key).or_default().attempted.push(number);
    let outcome = match number {
        Some(number) => engine.client().put(KS, &name(key), &value(number, len), options).await.map(drop),
        None => engine.client().delete(KS, &name(key), options).await.map(drop),
    };
    let mut model = model.borrow_mut();
    let state = model.entry(key).or_default();
    match &outcome {
        Ok(()) => *state = KeyState { acknowledged: number, attempted: Vec::new() },
        // The write had no effect.
        Err(error) if !error.may_have_committed() => drop(state.attempted.pop()),
        Err(_) => {}
    }
    outcome
}

fn read(engine: &Engine, key: u64) -> Result<Option<u64>, String> {
    let value = engine.client().get(KS, &name(key)).map_err(error_text)?;
    value.map(|value| number_of(&value.bytes)).transpose()
}

/// Checks that each key has its acknowledged value, or a later one that may have committed.
fn verify(engine: &Engine, model: &Model) -> Result<(), String> {
    for (key, state) in &*model.borrow() {
        let found = read(engine, *key)?;
        if found != state.acknowledged && !state.attempted.contains(&found) {
            return Err(format!("key {key} has {found:?}; {state:?}"));
        }
    }
    Ok(())
}

/// Checks that each key has exactly its acknowledged value, as it must while the engine runs.
fn verify_strictly(engine: &Engine, model: &Model) -> Result<(), String> {
    for (key, state) in &*model.borrow() {
        let found = read(engine, *key)?;
        if found != state.acknowledged {
            return Err(format!("key {key} reads {found:?} on the running engine; {state:?}"));
        }
    }
    Ok(())
}

/// Checks that a scan matches point reads. Rescuing the data of a failed database may be its first
/// scan.
async fn scan_agrees_with_gets(engine: &Engine) -> Result<(), String> {
    let client = engine.client();
    let snapshot = client.snapshot_async().await.map_err(|e| format!("a snapshot: {e}"))?;
    let scan = client.scan_async(&snapshot, ScanRange::all(KS)).await.map_err(|e| format!("a scan: {e}"))?;
    let scanned: BTreeMap<_, _> =
        scan.map(|row| row.map(|row| (row.key, row.value.bytes))).collect::<Result<_, _>>().map_err(error_text)?;
    for key in (0..KEYS).map(name) {
        if scanned.get(&key) != client.get(KS, &key).map_err(error_text)?.map(|value| value.bytes).as_ref() {
            return Err(format!("a scan and a get differ in {}", key.escape_ascii()));
        }
    }
    Ok(())
}

/// Opens without faults, compares with the model, closes, and runs the integrity check.
async fn verify_reopened(host: &Arc<dyn Host>, model: &Model) -> Result<(), String> {
    let engine = open(host).await.map_err(|e| format!("reopening: {e}"))?;
    let outcome = verify(&engine, model);
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)?;
    crate::support::check_closed(host).await
}

fn sim_with(seed: u64, disk: Disk) -> Sim {
    Sim::with(seed, SimConfig { step_budget: 1_000_000, ..SimConfig::of_seed(seed) }, disk)
}

/// Runs the scenario for each seed and sums the results.
fn for_seeds(default_seeds: std::ops::Range<u64>, run: fn(u64) -> Result<u64, String>) -> u64 {
    let counts = for_each_seed(default_seeds, run);
    counts.values().sum()
}

async fn fill(engine: &Engine, model: &Model) -> Result<(), String> {
    for key in 0..KEYS {
        write(engine, model, key, Some(key + 1), 200).await.map_err(error_text)?;
    }
    engine.checkpoint_async().await.map_err(error_text)?;
    for key in 0..KEYS / 2 {
        write(engine, model, key, Some(key + 100), 200).await.map_err(error_text)?;
    }
    Ok(())
}
