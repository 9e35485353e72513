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
use corering_simulator::harness::{CrashPlan, RunContext, Summary, enumerate};
use corering_simulator::{Rng, SimConfig};

use crate::support::recovers_for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const SHARDS: u16 = 3;
const CLIENTS: usize = 2;
/// Maximum number of writes that a client submits before it waits for their results.
const PIPELINE_DEPTH: u64 = 5;

/// The submitted and acknowledged writes of each client.
#[derive(Clone, Default, Debug)]
struct Model {
    submitted: [u64; CLIENTS],
    acknowledged: [u64; CLIENTS],
}

fn error_text(e: impl std::fmt::Display) -> String {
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
    Engine::open_on(Arc::clone(host), options).await.map_err(error_text)
}

/// The shard of a client's write with this number.
fn shard_of_write(client: usize, number: u64) -> ShardId {
    let mixed = (number * 31 + client as u64 * 7).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    ShardId((mixed % u64::from(SHARDS)) as u16)
}

/// The client's last write on `shard` with a number of at most `upto`.
fn last_on(client: usize, shard: ShardId, upto: u64) -> u64 {
    (1..=upto).rev().find(|number| shard_of_write(client, *number) == shard).unwrap_or(0)
}

/// The client's key on each shard.
fn keys(engine: &Client, client: usize) -> Vec<Vec<u8>> {
    let on = |shard| {
        let mut names = (0..).map(|i: u32| format!("client{client}.{i}").into_bytes());
        names.find(|name| engine.shard_of(name).0 == shard).expect("some name maps to the shard")
    };
    (0..SHARDS).map(on).collect()
}

fn read_number(engine: &Client, key: &[u8]) -> Result<u64, String> {
    let value = engine.get(KS, key).map_err(error_text)?;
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
    let own_keys = keys(&engine.client(), client);
    let engine = engine.client();
    for _ in 0..rounds {
        let mut in_flight = BTreeSet::new();
        let mut results = Vec::new();
        for _ in 0..=rng.below(PIPELINE_DEPTH) {
            let number = {
                let mut model = model.borrow_mut();
                model.submitted[client] += 1;
                model.submitted[client]
            };
            let shard = shard_of_write(client, number);
            let key = own_keys[shard.index()].clone();
            // A long value goes to its shard's own log, and may become durable after a later short
            // one.
            let value = [&number.to_le_bytes()[..], &vec![0; *rng.pick(&[0, 0, 9000])]].concat();
            in_flight.insert(shard);
            if in_flight.len() == 1 {
                results.push(engine.put(KS, &key, &value, WriteOptions::default()));
            } else {
                let all: Vec<ShardId> = in_flight.iter().copied().collect();
                let put = engine.run_over(Keys::On(&all), Vec::new(), WriteOptions::default(), move |tx| {
                    tx.put(KS, &key, &value, Kind::BYTES, Expiry::NEVER)
                });
                let will_retry = !put.has_place();
                results.push(put.then(|()| Ok(corering_engine::CommitTs::ZERO)));
                if will_retry {
                    // A write submitted now might overtake the retry.
                    break;
                }
            }
        }
        for result in results {
            result.await.map_err(error_text)?;
        }
        let mut model = model.borrow_mut();
        model.acknowledged[client] = model.submitted[client];
    }
    Ok(())
}

/// Reads the client's keys one by one. If a write is visible, all earlier ones must be too.
fn check_prefix(engine: &Client, client: usize) -> Result<u64, String> {
    let own_keys = keys(engine, client);
    let mut newest = 0;
    // Two passes, so that each key is read after every other.
    for (key, shard) in own_keys.iter().chain(&own_keys).zip((0..SHARDS).chain(0..SHARDS).map(ShardId)) {
        let stored = read_number(engine, key)?;
        let needed = last_on(client, shard, newest);
        if stored < needed {
            return Err(format!(
                "write {newest} of client {client} is visible, but the earlier write {needed} is not; found {stored}"
            ));
        }
        newest = newest.max(stored);
    }
    Ok(newest)
}

async fn reader(engine: Engine, stop: Rc<Cell<bool>>, pause: Rc<dyn Executor>) -> Result<(), String> {
    let engine = engine.client();
    while !stop.get() {
        for client in 0..CLIENTS {
            check_prefix(&engine, client)?;
        }
        // Reads take no simulated time. Without this sleep, time would never advance.
        pause.sleep(Duration::from_micros(20)).await;
    }
    Ok(())
}

async fn run_clients(ctx: &RunContext<Model>, engine: &Engine, rounds: u64, seed: u64) -> Result<(), String> {
    let stop = Rc::new(Cell::new(false));
    let pause = ctx.sim.executor("reader");
    let watching = ctx.sim.spawn("reader", reader(engine.clone(), Rc::clone(&stop), pause));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| {
            let work = pipeline(engine.clone(), Rc::clone(&ctx.model), client, rounds, seed * 5 + client as u64);
            ctx.sim.spawn("client", work)
        })
        .collect();
    let mut first = Ok(());
    for client in clients {
        first = first.and(client.await);
    }
    stop.set(true);
    first.and(watching.await)
}

async fn scenario(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let engine = open(&ctx.host).await?;
    run_clients(&ctx, &engine, 8, seed).await?;
    engine.checkpoint_async().await.map_err(error_text)?;
    run_clients(&ctx, &engine, 6, seed + 1_000_000).await?;
    engine.close_async().await.map_err(error_text)
}

async fn check(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let engine = open(&ctx.host).await?;
    let outcome = async {
        for client in 0..CLIENTS {
            let newest = check_prefix(&engine.client(), client)?;
            let mut model = ctx.model.borrow_mut();
            let (submitted, acknowledged) = (model.submitted[client], model.acknowledged[client]);
            if !(acknowledged..=submitted).contains(&newest) {
                return Err(format!(
                    "client {client}: {acknowledged} of {submitted} writes were acknowledged, but the last visible is {newest}"
                ));
            }
            // A value that was read once must never be lost.
            (model.submitted[client], model.acknowledged[client]) = (newest, newest);
        }
        run_clients(&ctx, &engine, 1, seed + 2_000_000).await
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)
}

pub fn run(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("pipelines_keep_their_order", seed);
    plan.config = SimConfig { step_budget: 600_000, ..plan.config };
    plan.points_max = Some(24);
    plan.damages = 2;
    plan.recovery_crashes = 1;
    let scenario = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx, seed)) };
    let check = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx, seed)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn pipelines_keep_their_order() {
    recovers_for_each_seed(0..4, run);
}
