//! Ordering of pipelined writes across shards, in the simulation with a crash at every point. Other
//! clients see the writes in submission order, and no crash keeps a later write without an earlier
//! one.
//!
//! Each client numbers its writes. The number selects a shard, and the write goes to the client's
//! key there, so the stored numbers show which writes are visible. A write with earlier writes in
//! flight on other shards runs as an atomic operation over those shards too (`Keys::On`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Executor, Host, LocalFuture};
use corering_engine::{Client, Engine, Expiry, Keys, Keyspace, Kind, Options, ShardId, WriteOptions};
use corering_simulator::harness::{Life, Plan, Summary, enumerate};
use corering_simulator::{Rng, SimConfig};

use crate::support::recovers_for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const SHARDS: u16 = 3;
const CLIENTS: usize = 2;
/// Maximum number of writes that a client submits before it waits for their results.
const IN_A_ROW: u64 = 5;

/// The submitted and acknowledged writes of each client.
#[derive(Clone, Default, Debug)]
struct Model {
    asked: [u64; CLIENTS],
    answered: [u64; CLIENTS],
}

fn text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

async fn open(host: &Arc<dyn Host>) -> Result<Engine, String> {
    let options = Options {
        shards: Some(SHARDS),
        segment_bytes: 64 << 10,
        memtable_bytes: 64 << 10,
        inbox_len: 64,
        ..Options::default()
    };
    Engine::open_on(Arc::clone(host), options).await.map_err(text)
}

/// The shard of a client's write with this number.
fn place(client: usize, number: u64) -> ShardId {
    let mixed = (number * 31 + client as u64 * 7).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    ShardId((mixed % u64::from(SHARDS)) as u16)
}

/// The client's last write on `shard` with a number of at most `upto`.
fn last_on(client: usize, shard: ShardId, upto: u64) -> u64 {
    (1..=upto).rev().find(|number| place(client, *number) == shard).unwrap_or(0)
}

/// The client's key on each shard.
fn keys(engine: &Client, client: usize) -> Vec<Vec<u8>> {
    let on = |shard| {
        let mut names = (0..).map(|i: u32| format!("client{client}.{i}").into_bytes());
        names.find(|name| engine.shard_of(name).0 == shard).expect("some name maps to the shard")
    };
    (0..SHARDS).map(on).collect()
}

fn found(engine: &Client, key: &[u8]) -> Result<u64, String> {
    let value = engine.get(KS, key).map_err(text)?;
    Ok(value.map_or(0, |value| u64::from_le_bytes(value.bytes[..8].try_into().expect("eight bytes"))))
}

async fn pipeline(
    engine: Engine,
    model: Rc<RefCell<Model>>,
    client: usize,
    rounds: u64,
    seed: u64,
) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "pipeline");
    let own = keys(&engine.client(), client);
    let engine = engine.client();
    for _ in 0..rounds {
        let mut under_way = BTreeSet::new();
        let mut answers = Vec::new();
        for _ in 0..=rng.below(IN_A_ROW) {
            let number = {
                let mut model = model.borrow_mut();
                model.asked[client] += 1;
                model.asked[client]
            };
            let shard = place(client, number);
            let key = own[shard.index()].clone();
            // A long value goes to its shard's own log, and may become durable after a later short
            // one.
            let value = [&number.to_le_bytes()[..], &vec![0; *rng.pick(&[0, 0, 9000])]].concat();
            under_way.insert(shard);
            if under_way.len() == 1 {
                answers.push(engine.put(KS, &key, &value, WriteOptions::default()));
            } else {
                let all: Vec<ShardId> = under_way.iter().copied().collect();
                let put = engine.run_over(Keys::On(&all), Vec::new(), WriteOptions::default(), move |tx| {
                    tx.put(KS, &key, &value, Kind::BYTES, Expiry::NEVER)
                });
                let comes_again = !put.has_place();
                answers.push(put.then(|()| Ok(corering_engine::CommitTs::ZERO)));
                if comes_again {
                    // A write submitted now might overtake the retry.
                    break;
                }
            }
        }
        for answer in answers {
            answer.await.map_err(text)?;
        }
        let mut model = model.borrow_mut();
        model.answered[client] = model.asked[client];
    }
    Ok(())
}

/// Reads the client's keys one by one. If a write is visible, all earlier ones must be too.
fn look(engine: &Client, client: usize) -> Result<u64, String> {
    let own = keys(engine, client);
    let mut newest = 0;
    // Two passes, so that each key is read after every other.
    for (key, shard) in own.iter().chain(&own).zip((0..SHARDS).chain(0..SHARDS).map(ShardId)) {
        let there = found(engine, key)?;
        let needed = last_on(client, shard, newest);
        if there < needed {
            return Err(format!(
                "write {newest} of client {client} is visible, but the earlier write {needed} is not; found {there}"
            ));
        }
        newest = newest.max(there);
    }
    Ok(newest)
}

async fn reader(engine: Engine, over: Rc<Cell<bool>>, pause: Rc<dyn Executor>) -> Result<(), String> {
    let engine = engine.client();
    while !over.get() {
        for client in 0..CLIENTS {
            look(&engine, client)?;
        }
        // Reads take no simulated time. Without this sleep, time would never advance.
        pause.sleep(Duration::from_micros(20)).await;
    }
    Ok(())
}

async fn work(life: &Life<Model>, engine: &Engine, rounds: u64, seed: u64) -> Result<(), String> {
    let over = Rc::new(Cell::new(false));
    let pause = life.sim.executor("reader");
    let watching = life.sim.spawn("reader", reader(engine.clone(), Rc::clone(&over), pause));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| {
            let work = pipeline(engine.clone(), Rc::clone(&life.model), client, rounds, seed * 5 + client as u64);
            life.sim.spawn("client", work)
        })
        .collect();
    let mut first = Ok(());
    for client in clients {
        first = first.and(client.await);
    }
    over.set(true);
    first.and(watching.await)
}

async fn scenario(life: Life<Model>, seed: u64) -> Result<(), String> {
    let engine = open(&life.host).await?;
    work(&life, &engine, 8, seed).await?;
    engine.checkpoint_async().await.map_err(text)?;
    work(&life, &engine, 6, seed + 1_000_000).await?;
    engine.close_async().await.map_err(text)
}

async fn check(life: Life<Model>, seed: u64) -> Result<(), String> {
    let engine = open(&life.host).await?;
    let outcome = async {
        for client in 0..CLIENTS {
            let newest = look(&engine.client(), client)?;
            let mut model = life.model.borrow_mut();
            let (asked, answered) = (model.asked[client], model.answered[client]);
            if !(answered..=asked).contains(&newest) {
                return Err(format!("client {client}: {answered} of {asked} writes were acknowledged, but the last visible is {newest}"));
            }
            // A value that was read once must never be lost.
            (model.asked[client], model.answered[client]) = (newest, newest);
        }
        work(&life, &engine, 1, seed + 2_000_000).await
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(text);
    outcome.and(closed)
}

pub fn run(seed: u64) -> Result<Summary, String> {
    let mut plan = Plan::new("pipelines_keep_their_order", seed);
    plan.config = SimConfig { step_budget: 600_000, ..plan.config };
    plan.points_max = Some(24);
    plan.damages = 2;
    plan.recovery_deaths = 1;
    let scenario = move |life: Life<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(life, seed)) };
    let check = move |life: Life<Model>| -> LocalFuture<'static, _> { Box::pin(check(life, seed)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn pipelines_keep_their_order() {
    recovers_for_each_seed(0..4, run);
}
