//! Crash recovery of the whole engine in the simulation, with a crash at every point. Every
//! acknowledged write survives, and nothing appears that was not attempted.
//!
//! Two clients write increasing numbers, each to its own keys. Some writes are acknowledged once
//! durable, others immediately. A memtable flush runs in between. A process crash must lose no
//! acknowledged write, and a machine crash none that was acknowledged as durable.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::{Durability, Engine, Keyspace, Options, WriteOptions};
use corering_simulator::harness::{CrashPlan, RunContext, Summary, enumerate};
use corering_simulator::{CrashKind, Rng, SimConfig};

use crate::support::recovers_for_each_seed;

/// The value sizes and durability levels that clients use.
#[derive(Clone, Copy)]
struct WriteMix {
    lens: &'static [usize],
    /// One in this many writes is acknowledged without a sync.
    unsynced_one_in: u64,
}

const MIXED: WriteMix = WriteMix { lens: &[8, 200, 3_000, 9_000], unsynced_one_in: 2 };
/// Most of these writes go to the journal, which holds only a few dozen.
const SHORT: WriteMix = WriteMix { lens: &[8, 8, 200, 200, 200, 3_000], unsynced_one_in: 12 };

/// What clients know about one key.
#[derive(Clone, Copy, Default, Debug)]
struct KeyState {
    attempted: u64,
    acknowledged: u64,
    durable: u64,
}

#[derive(Clone, Default, Debug)]
struct Model(BTreeMap<u64, KeyState>);

const KEYS: u64 = 8;

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

async fn open(host: &Arc<dyn Host>) -> Result<Engine, String> {
    let options = Options {
        shards: Some(2),
        segment_bytes: 64 << 10,
        memtable_bytes: 64 << 10,
        inbox_len: 4,
        ..Options::default()
    };
    Engine::open_on(Arc::clone(host), options).await.map_err(error_text)
}

/// Puts the next number to one of its own keys, `rounds` times.
async fn run_client(
    engine: Engine,
    model: Rc<RefCell<Model>>,
    keys: Vec<u64>,
    (mix, rounds): (WriteMix, u64),
    seed: u64,
) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "client");
    let client = engine.client();
    for _ in 0..rounds {
        let key = *rng.pick(&keys);
        let durable = !rng.one_in(mix.unsynced_one_in);
        let number = {
            let mut model = model.borrow_mut();
            let state = model.0.entry(key).or_default();
            state.attempted += 1;
            state.attempted
        };
        let mut value = vec![number as u8; *rng.pick(mix.lens)];
        value[..8].copy_from_slice(&number.to_le_bytes());
        let durability = if durable { Durability::Sync } else { Durability::None };
        let options = WriteOptions { durability: Some(durability), ..WriteOptions::default() };
        client.put(Keyspace::DEFAULT, &key.to_le_bytes(), &value, options).await.map_err(error_text)?;
        let mut model = model.borrow_mut();
        let state = model.0.entry(key).or_default();
        state.acknowledged = number;
        if durable {
            state.durable = number;
        }
    }
    Ok(())
}

async fn run_clients(ctx: &RunContext<Model>, engine: &Engine, load: (WriteMix, u64), seed: u64) -> Result<(), String> {
    let clients: Vec<_> = (0..2)
        .map(|n| {
            let keys = (0..KEYS).filter(|key| key % 2 == n).collect();
            let task = run_client(engine.clone(), Rc::clone(&ctx.model), keys, load, seed * 2 + n);
            ctx.sim.spawn(&format!("client {n}"), task)
        })
        .collect();
    for client in clients {
        client.await?;
    }
    Ok(())
}

async fn scenario(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let engine = open(&ctx.host).await?;
    run_clients(&ctx, &engine, (MIXED, 6), seed).await?;
    engine.checkpoint_async().await.map_err(error_text)?;
    run_clients(&ctx, &engine, (MIXED, 4), seed + 1_000_000).await?;
    engine.close_async().await.map_err(error_text)
}

async fn short_writes(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let engine = open(&ctx.host).await?;
    run_clients(&ctx, &engine, (SHORT, 50), seed).await?;
    engine.close_async().await.map_err(error_text)
}

async fn check(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    if ctx.previous_crash == Some(CrashKind::Machine) {
        // Record this immediately: a process crash may interrupt this recovery.
        ctx.model.borrow_mut().0.values_mut().for_each(|state| state.acknowledged = state.durable);
    }
    crate::support::check_crash_state(&ctx.host).await?;
    let engine = open(&ctx.host).await?;
    let outcome = async {
        let client = engine.client();
        for key in 0..KEYS {
            let value = client.get(Keyspace::DEFAULT, &key.to_le_bytes()).map_err(error_text)?;
            let state = ctx.model.borrow().0.get(&key).copied().unwrap_or_default();
            let found = match &value {
                None => 0,
                Some(value) => u64::from_le_bytes(value.bytes[..8].try_into().map_err(error_text)?),
            };
            if !(state.acknowledged..=state.attempted).contains(&found) {
                return Err(format!("key {key} has {found}; {state:?}"));
            }
            // A value that was read once must never be lost.
            ctx.model.borrow_mut().0.insert(key, KeyState { attempted: found, acknowledged: found, durable: found });
        }
        run_clients(&ctx, &engine, (MIXED, 1), seed + 2_000_000).await
    };
    let outcome = outcome.await;
    // Close after a failure too: the last handle must not be dropped inside a task while the shards
    // run.
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)?;
    crate::support::check_closed(&ctx.host).await
}

type Scenario = fn(RunContext<Model>, u64) -> LocalFuture<'static, Result<(), String>>;

fn run(name: &'static str, scenario: Scenario, seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new(name, seed);
    plan.config = SimConfig { step_budget: 300_000, ..plan.config };
    plan.points_max = Some(40);
    plan.damages = 2;
    let scenario = move |ctx: RunContext<Model>| scenario(ctx, seed);
    let check = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx, seed)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

fn assert_survives(name: &'static str, scenario: Scenario) {
    recovers_for_each_seed(0..4, |seed| run(name, scenario, seed));
}

#[test]
fn the_engine_survives_every_crash() {
    assert_survives("the_engine_survives_every_crash", |ctx, seed| Box::pin(scenario(ctx, seed)));
}

#[test]
fn short_writes_survive_every_crash() {
    assert_survives("short_writes_survive_every_crash", |ctx, seed| Box::pin(short_writes(ctx, seed)));
}
