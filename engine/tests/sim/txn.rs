//! Atomicity of cross-shard commits in the simulation, with a crash at every point. A commit is
//! complete or absent, whichever of its parts a crash leaves, and nothing survives that depends on
//! a lost commit.
//!
//! Writers put the same increasing number under one key on each shard. Movers transfer money
//! between accounts on different shards. Shadows copy the values that they find, durable or not, in
//! one atomic operation and sometimes without a sync. Readers check all keys, both one by one and
//! at one snapshot.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Executor, Host, LocalFuture};
use corering_engine::{
    Client, Durability, Engine, Error, Expiry, Fate, Keys, Keyspace, Kind, Options, ScanRange, TransactionId,
    TransactionOptions, WriteOptions,
};
use corering_simulator::harness::{CrashPlan, RunContext, Summary, enumerate};
use corering_simulator::{Rng, SimConfig};

use crate::support::recovers_for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const SHARDS: u16 = 3;
const ACCOUNTS: u64 = 6;
const INITIAL_BALANCE: i64 = 100;

#[derive(Clone, Default, Debug)]
struct Model {
    accounts_created: bool,
    attempted: u64,
    acknowledged: u64,
    /// Transactions with a reported outcome, and whether each committed.
    outcomes: Vec<(TransactionId, bool)>,
    /// Every epoch of a seed draws the same ids, so a transaction's outcome is queried only if its
    /// id is new.
    seen_ids: BTreeSet<TransactionId>,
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

/// One key on each shard, with the prefix `stem`.
fn key_per_shard(client: &Client, stem: &str) -> Vec<Vec<u8>> {
    (0..SHARDS)
        .map(|shard| {
            let mut names = (0..).map(|i: u32| format!("{stem}{i}").into_bytes());
            names.find(|name| client.shard_of(name).0 == shard).expect("some name maps to the shard")
        })
        .collect()
}

fn account(i: u64) -> Vec<u8> {
    format!("account{i}").into_bytes()
}

fn number(bytes: &[u8]) -> i64 {
    i64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"))
}

fn read_number(client: &Client, key: &[u8]) -> Result<i64, String> {
    Ok(client.get(KS, key).map_err(error_text)?.map_or(0, |value| number(&value.bytes)))
}

/// Puts the next number under one key on every shard, in one commit.
async fn writer(engine: Engine, model: Rc<RefCell<Model>>, rounds: u64) -> Result<(), String> {
    let client = engine.client();
    let keys = key_per_shard(&client, "pair");
    for _ in 0..rounds {
        let next = {
            let mut model = model.borrow_mut();
            model.attempted += 1;
            model.attempted
        };
        let names: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let owned_keys = keys.clone();
        let put = client.run_over(Keys::Of(&names), Vec::new(), WriteOptions::default(), move |tx| {
            owned_keys.iter().try_for_each(|key| tx.put(KS, key, &next.to_le_bytes(), Kind::BYTES, Expiry::NEVER))
        });
        put.await.map_err(error_text)?;
        model.borrow_mut().acknowledged = next;
    }
    Ok(())
}

/// Copies a shard's number to another key, possibly before it is durable.
async fn shadow(engine: Engine, rounds: u64, seed: u64) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "shadow");
    let client = engine.client();
    let (pairs, shadows) = (key_per_shard(&client, "pair"), key_per_shard(&client, "shadow"));
    for _ in 0..rounds {
        let shard = rng.below(u64::from(SHARDS)) as usize;
        let level = *rng.pick(&[Durability::None, Durability::Sync]);
        let options = WriteOptions { durability: Some(level), ..WriteOptions::default() };
        if rng.coin() {
            let (from, to) = (pairs[shard].clone(), shadows[shard].clone());
            let copied = client.run(&to.clone(), options, move |tx| {
                let seen = tx.get(KS, &from)?.map_or(0, |value| number(value.bytes));
                tx.put(KS, &to, &seen.to_le_bytes(), Kind::BYTES, Expiry::NEVER)
            });
            copied.await.map_err(error_text)?;
        } else {
            // Read on one shard and write only to another.
            let from = pairs[shard].clone();
            let to = key_per_shard(&client, "far")[(shard + 1) % usize::from(SHARDS)].clone();
            let names = [&from[..], &to[..]];
            let (own_from, own_to) = (from.clone(), to.clone());
            let copied = client.run_over(Keys::Of(&names), Vec::new(), options, move |tx| {
                let seen = tx.get(KS, &own_from)?.map_or(0, |value| number(value.bytes));
                tx.put(KS, &own_to, &seen.to_le_bytes(), Kind::BYTES, Expiry::NEVER)
            });
            copied.await.map_err(error_text)?;
        }
    }
    Ok(())
}

async fn mover(engine: Engine, model: Rc<RefCell<Model>>, rounds: u64, seed: u64) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "mover");
    let client = engine.client();
    for _ in 0..rounds {
        let (from, to) = (account(rng.below(ACCOUNTS)), account(rng.below(ACCOUNTS)));
        if from == to {
            continue;
        }
        let lock_keys = rng.coin();
        let mut tx = client.begin(TransactionOptions::default()).map_err(error_text)?;
        let is_new = model.borrow_mut().seen_ids.insert(tx.id());
        let moved = async {
            let mut balances = [0; 2];
            for (balance, key) in balances.iter_mut().zip([&from, &to]) {
                let found = if lock_keys { tx.get_for_update_async(KS, key).await? } else { tx.get(KS, key)? };
                *balance = found.map_or(0, |value| number(&value.bytes));
            }
            tx.put(KS, &from, &(balances[0] - 1).to_le_bytes())?;
            tx.put(KS, &to, &(balances[1] + 1).to_le_bytes())?;
            tx.commit().await
        };
        let outcome = moved.await;
        let committed = match outcome {
            Ok(_) => true,
            Err(Error::Tx(error)) if error.is_retryable() => false,
            Err(error) => return Err(error_text(error)),
        };
        if is_new {
            model.borrow_mut().outcomes.push((tx.id(), committed));
        }
    }
    Ok(())
}

fn check_latest(client: &Client) -> Result<(), String> {
    let pairs = key_per_shard(client, "pair");
    let mut last = 0;
    for key in pairs.iter().chain(&pairs) {
        let now = read_number(client, key)?;
        if now < last {
            return Err(format!("a commit was seen on one shard and not on another: {now} after {last}"));
        }
        last = now;
    }
    for (pair, stem) in pairs.iter().enumerate().flat_map(|(i, _)| [(i, "shadow"), (i, "far")]) {
        let on = if stem == "far" { (pair + 1) % usize::from(SHARDS) } else { pair };
        let (copied, now) =
            (read_number(client, &key_per_shard(client, stem)[on])?, read_number(client, &pairs[pair])?);
        if copied > now {
            return Err(format!("{stem} has {copied}, copied from a lost commit; the source has {now}"));
        }
    }
    Ok(())
}

async fn check_snapshot(client: &Client) -> Result<(), String> {
    let options = TransactionOptions { read_only: true, ..TransactionOptions::default() };
    let mut tx = client.begin(options).map_err(error_text)?;
    let pairs: Vec<i64> = key_per_shard(client, "pair")
        .iter()
        .map(|key| Ok(tx.get(KS, key).map_err(error_text)?.map_or(0, |value| number(&value.bytes))))
        .collect::<Result<_, String>>()?;
    if pairs.iter().any(|n| *n != pairs[0]) {
        return Err(format!("a snapshot sees a partial commit: {pairs:?}"));
    }
    let rows = tx.scan_async(ScanRange::prefix(KS, b"account"), 100).await.map_err(error_text)?;
    let sum: i64 = rows.iter().map(|row| number(&row.value.bytes)).sum();
    if sum != INITIAL_BALANCE * ACCOUNTS as i64 {
        return Err(format!("the accounts hold {sum}"));
    }
    Ok(())
}

async fn reader(engine: Engine, stop: Rc<Cell<bool>>, pause: Rc<dyn Executor>) -> Result<(), String> {
    let client = engine.client();
    while !stop.get() {
        check_latest(&client)?;
        check_snapshot(&client).await?;
        // Reads take no simulated time. Without this sleep, time would never advance.
        pause.sleep(Duration::from_micros(30)).await;
    }
    Ok(())
}

async fn run_clients(ctx: &RunContext<Model>, engine: &Engine, rounds: u64, seed: u64) -> Result<(), String> {
    let stop = Rc::new(Cell::new(false));
    let model = || Rc::clone(&ctx.model);
    let pause = ctx.sim.executor("reader");
    let watching = ctx.sim.spawn("reader", reader(engine.clone(), Rc::clone(&stop), pause));
    let tasks = [
        ctx.sim.spawn("writer", writer(engine.clone(), model(), rounds)),
        ctx.sim.spawn("shadow", shadow(engine.clone(), rounds * 2, seed)),
        ctx.sim.spawn("mover a", mover(engine.clone(), model(), rounds, seed * 3)),
        ctx.sim.spawn("mover b", mover(engine.clone(), model(), rounds, seed * 3 + 1)),
    ];
    let mut first = Ok(());
    for task in tasks {
        first = first.and(task.await);
    }
    stop.set(true);
    first.and(watching.await)
}

async fn create_accounts(ctx: &RunContext<Model>, engine: &Engine) -> Result<(), String> {
    let client = engine.client();
    if client.get(KS, &account(0)).map_err(error_text)?.is_none() {
        if ctx.model.borrow().accounts_created {
            return Err("the accounts are gone".into());
        }
        let mut batch = corering_engine::WriteBatch::new();
        for i in 0..ACCOUNTS {
            batch.put(KS, &account(i), &INITIAL_BALANCE.to_le_bytes());
        }
        client.write_batch(batch, WriteOptions::default()).await.map_err(error_text)?;
    }
    ctx.model.borrow_mut().accounts_created = true;
    Ok(())
}

async fn scenario(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let engine = open(&ctx.host).await?;
    create_accounts(&ctx, &engine).await?;
    run_clients(&ctx, &engine, 4, seed).await?;
    engine.checkpoint_async().await.map_err(error_text)?;
    run_clients(&ctx, &engine, 3, seed + 1_000_000).await?;
    engine.close_async().await.map_err(error_text)
}

async fn check(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    crate::support::check_crash_state(&ctx.host).await?;
    let engine = open(&ctx.host).await?;
    let outcome = async {
        let client = engine.client();
        let found: Vec<i64> = key_per_shard(&client, "pair")
            .iter()
            .map(|key| read_number(&client, key))
            .collect::<Result<_, String>>()?;
        let expected = ctx.model.borrow().clone();
        if found.iter().any(|n| *n != found[0])
            || !(expected.acknowledged as i64..=expected.attempted as i64).contains(&found[0])
        {
            return Err(format!("pairs have {found:?}; {expected:?}"));
        }
        {
            let mut model = ctx.model.borrow_mut();
            // A value that was read once must never be lost.
            (model.attempted, model.acknowledged) = (found[0] as u64, found[0] as u64);
        }
        check_latest(&client)?;
        for (id, committed) in &expected.outcomes {
            let fate = client.fate(*id).await.map_err(error_text)?;
            if *committed != matches!(fate, Fate::Committed(_)) {
                return Err(format!(
                    "transaction {id} was reported as committed: {committed}, but its outcome is {fate:?}"
                ));
            }
        }
        ctx.model.borrow_mut().outcomes.clear();
        create_accounts(&ctx, &engine).await?;
        check_snapshot(&client).await?;
        run_clients(&ctx, &engine, 1, seed + 2_000_000).await
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)?;
    crate::support::check_closed(&ctx.host).await
}

fn run(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("cross_shard_commits_are_atomic_after_every_crash", seed);
    plan.config = SimConfig { step_budget: 600_000, ..plan.config };
    plan.points_max = Some(20);
    plan.damages = 2;
    let scenario = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx, seed)) };
    let check = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx, seed)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn cross_shard_commits_are_atomic_after_every_crash() {
    recovers_for_each_seed(0..3, run);
}
