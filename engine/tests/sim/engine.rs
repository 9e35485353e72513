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
use corering_simulator::harness::{Life, Plan, Summary, enumerate};
use corering_simulator::{CrashKind, Rng, SimConfig};

use crate::support::recovers_for_each_seed;

/// The value sizes and durability levels that clients use.
#[derive(Clone, Copy)]
struct Habit {
    lens: &'static [usize],
    /// One in this many writes is acknowledged without a sync.
    weak: u64,
}

const MIXED: Habit = Habit { lens: &[8, 200, 3_000, 9_000], weak: 2 };
/// Most of these writes go to the journal, which holds only a few dozen.
const SHORT: Habit = Habit { lens: &[8, 8, 200, 200, 200, 3_000], weak: 12 };

/// What clients know about one key.
#[derive(Clone, Copy, Default, Debug)]
struct Known {
    tried: u64,
    answered: u64,
    durable: u64,
}

#[derive(Clone, Default, Debug)]
struct Model(BTreeMap<u64, Known>);

const KEYS: u64 = 8;

fn text(e: impl std::fmt::Display) -> String {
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
    Engine::open_on(Arc::clone(host), options).await.map_err(text)
}

/// Puts the next number to one of its own keys, `rounds` times.
async fn client(
    engine: Engine,
    model: Rc<RefCell<Model>>,
    keys: Vec<u64>,
    (habit, rounds): (Habit, u64),
    seed: u64,
) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "client");
    let client = engine.client();
    for _ in 0..rounds {
        let key = *rng.pick(&keys);
        let durable = !rng.one_in(habit.weak);
        let number = {
            let mut model = model.borrow_mut();
            let known = model.0.entry(key).or_default();
            known.tried += 1;
            known.tried
        };
        let mut value = vec![number as u8; *rng.pick(habit.lens)];
        value[..8].copy_from_slice(&number.to_le_bytes());
        let durability = if durable { Durability::Sync } else { Durability::None };
        let options = WriteOptions { durability: Some(durability), ..WriteOptions::default() };
        client.put(Keyspace::DEFAULT, &key.to_le_bytes(), &value, options).await.map_err(text)?;
        let mut model = model.borrow_mut();
        let known = model.0.entry(key).or_default();
        known.answered = number;
        if durable {
            known.durable = number;
        }
    }
    Ok(())
}

async fn work(life: &Life<Model>, engine: &Engine, load: (Habit, u64), seed: u64) -> Result<(), String> {
    let clients: Vec<_> = (0..2)
        .map(|n| {
            let keys = (0..KEYS).filter(|key| key % 2 == n).collect();
            let task = client(engine.clone(), Rc::clone(&life.model), keys, load, seed * 2 + n);
            life.sim.spawn(&format!("client {n}"), task)
        })
        .collect();
    for client in clients {
        client.await?;
    }
    Ok(())
}

async fn scenario(life: Life<Model>, seed: u64) -> Result<(), String> {
    let engine = open(&life.host).await?;
    work(&life, &engine, (MIXED, 6), seed).await?;
    engine.checkpoint_async().await.map_err(text)?;
    work(&life, &engine, (MIXED, 4), seed + 1_000_000).await?;
    engine.close_async().await.map_err(text)
}

async fn short_writes(life: Life<Model>, seed: u64) -> Result<(), String> {
    let engine = open(&life.host).await?;
    work(&life, &engine, (SHORT, 50), seed).await?;
    engine.close_async().await.map_err(text)
}

async fn check(life: Life<Model>, seed: u64) -> Result<(), String> {
    if life.died_of == Some(CrashKind::Machine) {
        // Record this immediately: a process crash may interrupt this recovery.
        life.model.borrow_mut().0.values_mut().for_each(|known| known.answered = known.durable);
    }
    crate::support::check_what_a_crash_left(&life.host).await?;
    let engine = open(&life.host).await?;
    let outcome = async {
        let client = engine.client();
        for key in 0..KEYS {
            let value = client.get(Keyspace::DEFAULT, &key.to_le_bytes()).map_err(text)?;
            let known = life.model.borrow().0.get(&key).copied().unwrap_or_default();
            let found = match &value {
                None => 0,
                Some(value) => u64::from_le_bytes(value.bytes[..8].try_into().map_err(text)?),
            };
            if !(known.answered..=known.tried).contains(&found) {
                return Err(format!("key {key} has {found}; {known:?}"));
            }
            // A value that was read once must never be lost.
            life.model.borrow_mut().0.insert(key, Known { tried: found, answered: found, durable: found });
        }
        work(&life, &engine, (MIXED, 1), seed + 2_000_000).await
    };
    let outcome = outcome.await;
    // Close after a failure too: the last handle must not be dropped inside a task while the shards
    // run.
    let closed = engine.close_async().await.map_err(text);
    outcome.and(closed)?;
    crate::support::check_closed(&life.host).await
}

type Scenario = fn(Life<Model>, u64) -> LocalFuture<'static, Result<(), String>>;

fn run(name: &'static str, scenario: Scenario, seed: u64) -> Result<Summary, String> {
    let mut plan = Plan::new(name, seed);
    plan.config = SimConfig { step_budget: 300_000, ..plan.config };
    plan.points_max = Some(40);
    plan.damages = 2;
    let scenario = move |life: Life<Model>| scenario(life, seed);
    let check = move |life: Life<Model>| -> LocalFuture<'static, _> { Box::pin(check(life, seed)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

fn survives(name: &'static str, scenario: Scenario) {
    recovers_for_each_seed(0..4, |seed| run(name, scenario, seed));
}

#[test]
fn the_engine_survives_every_death() {
    survives("the_engine_survives_every_crash", |life, seed| Box::pin(scenario(life, seed)));
}

#[test]
fn short_writes_survive_every_death() {
    survives("short_writes_survive_every_crash", |life, seed| Box::pin(short_writes(life, seed)));
}
