//! Backup and restore in the simulation, with a crash at every point. A backup is a consistent
//! point in time, and once a complete backup has existed, one always does.
//!
//! Each round writes one number to all keys, which span several shards, in one batch. A state in
//! which they differ therefore never existed. While rounds continue, two backups are made to the
//! same directory and a database is restored from them. After each crash the current backup is
//! restored, over whatever an interrupted restore left.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::backup::restore_on;
use corering_engine::runtime::{Executor, Host, LocalFuture};
use corering_engine::{Durability, Engine, Error, Keyspace, Options, RestoreOptions, WriteBatch, WriteOptions};
use corering_simulator::SimConfig;
use corering_simulator::harness::{
    CrashPlan, RunContext, SEEDS_VARIABLE, Summary, enumerate, run_seeds, seeds_from_env,
};

const KEYS: u32 = 6;
const KS: Keyspace = Keyspace::DEFAULT;
const BACKUP_DIR: &str = "image";
/// Pause between bursts of rounds during a backup.
const PAUSE: Duration = Duration::from_millis(1);
const BURST: usize = 8;

/// What clients know, independent of crashes.
#[derive(Clone, Default, Debug)]
struct Model {
    /// The last round that was started, and the last that was acknowledged.
    started: u64,
    acknowledged: u64,
    /// The backup has at least this round. `None` until the first backup is acknowledged.
    backup_round: Option<u64>,
}

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn options(shards: u16) -> Options {
    Options { shards: Some(shards), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() }
}

async fn write_round(engine: &Engine, model: &Rc<RefCell<Model>>) -> Result<(), String> {
    let round = {
        let mut model = model.borrow_mut();
        model.started += 1;
        model.started
    };
    let mut batch = WriteBatch::default();
    for key in 0..KEYS {
        batch.put(KS, format!("key:{key}").as_bytes(), &round.to_le_bytes());
    }
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    engine.client().write_batch(batch, options).await.map_err(error_text)?;
    model.borrow_mut().acknowledged = round;
    Ok(())
}

/// The round that all keys hold; zero if there are no keys.
fn round_of(engine: &Engine) -> Result<u64, String> {
    let client = engine.client();
    let mut rounds = Vec::new();
    for key in 0..KEYS {
        let value = client.get(KS, format!("key:{key}").as_bytes()).map_err(error_text)?;
        rounds.push(value.map_or(0, |value| u64::from_le_bytes(value.bytes[..8].try_into().expect("a round"))));
    }
    if rounds.iter().all(|round| *round == rounds[0]) {
        Ok(rounds[0])
    } else {
        Err(format!("inconsistent state: {rounds:?}"))
    }
}

/// Makes a backup while rounds continue concurrently.
async fn back_up(ctx: &RunContext<Model>, engine: &Engine) -> Result<(), String> {
    let before = ctx.model.borrow().acknowledged;
    let done = Rc::new(Cell::new(false));
    let writer = {
        let (engine, model, done) = (engine.clone(), Rc::clone(&ctx.model), Rc::clone(&done));
        let executor = Rc::clone(&ctx.executor);
        ctx.sim.spawn("writer", async move {
            while !done.get() {
                // Write in bursts, so that commits are as close together as possible.
                for _ in 0..BURST {
                    write_round(&engine, &model).await?;
                }
                executor.sleep(PAUSE).await;
            }
            Ok::<_, String>(())
        })
    };
    let backup_result = engine.backup_async(BACKUP_DIR).await.map_err(|e| format!("the backup: {e}"));
    done.set(true);
    writer.await?;
    let report = backup_result?;
    if report.bytes != report.bytes_there + report.bytes_shared + report.bytes_copied {
        return Err(format!("the bytes do not add up: {report:?}"));
    }
    ctx.model.borrow_mut().backup_round = Some(before);
    Ok(())
}

/// Opens a restored database and returns its round.
async fn restored_round(host: &Arc<dyn Host>, shards: u16) -> Result<u64, Error> {
    let engine = Engine::open_on(Arc::clone(host), options(shards)).await?;
    let round = round_of(&engine);
    engine.close_async().await?;
    crate::support::check_closed(host).await.map_err(|what| Error::InvalidArgument { what })?;
    round.map_err(|what| Error::InvalidArgument { what })
}

/// Restores the backup into the first directory that has no complete database, and returns its
/// round.
async fn restore_to_free_dir(ctx: &RunContext<Model>, shards: u16) -> Result<u64, String> {
    let backup_fs = ctx.host.fs_at(Path::new(BACKUP_DIR)).map_err(error_text)?;
    let executor: &Rc<dyn Executor> = &ctx.executor;
    for attempt in 0.. {
        let dir = format!("restored-{attempt}");
        let exists = ctx.host.fs().exists(Path::new(&dir)).map_err(error_text)?;
        let dir_fs = ctx.host.fs_at(Path::new(&dir)).map_err(error_text)?;
        let host = ctx.sim.host_at(&dir);
        if exists && dir_fs.list(Path::new("")).map_err(error_text)?.iter().any(|name| name != "LOCK") {
            match restored_round(&host, shards).await {
                Ok(0) => return Err(format!("{dir} opened although its restore was incomplete")),
                Ok(_) => continue,
                Err(Error::Incompatible { .. }) => {}
                Err(error) => return Err(format!("{dir}, left by a crash: {error}")),
            }
        }
        restore_on(executor, &backup_fs, None, &host, &RestoreOptions::default()).await.map_err(error_text)?;
        return restored_round(&host, shards).await.map_err(error_text);
    }
    unreachable!("the range is unbounded")
}

async fn scenario(ctx: RunContext<Model>) -> Result<(), String> {
    let engine = Engine::open_on(Arc::clone(&ctx.host), options(2)).await.map_err(error_text)?;
    let outcome = async {
        write_round(&engine, &ctx.model).await?;
        back_up(&ctx, &engine).await?;
        write_round(&engine, &ctx.model).await?;
        back_up(&ctx, &engine).await?;
        let (round, model) = (restore_to_free_dir(&ctx, 3).await?, ctx.model.borrow().clone());
        if Some(round) < model.backup_round {
            Err(format!("round {round} was restored; model: {model:?}"))
        } else {
            Ok(())
        }
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)
}

async fn check(ctx: RunContext<Model>) -> Result<(), String> {
    let model = ctx.model.borrow().clone();
    let has_backup = ctx.host.fs().exists(&Path::new(BACKUP_DIR).join("image")).map_err(error_text)?;
    if has_backup {
        let round = restore_to_free_dir(&ctx, 1).await?;
        if !(model.backup_round.unwrap_or(1)..=model.started).contains(&round) {
            return Err(format!("the backup has round {round}, {model:?}"));
        }
    } else if model.backup_round.is_some() {
        return Err(format!("the backup has disappeared: {model:?}"));
    }
    let engine = Engine::open_on(Arc::clone(&ctx.host), options(2)).await.map_err(error_text)?;
    let outcome = async {
        let found = round_of(&engine)?;
        if !(model.acknowledged..=model.started).contains(&found) {
            return Err(format!("the database has round {found}, {model:?}"));
        }
        ctx.model.borrow_mut().acknowledged = found;
        if found == 0 {
            // The backup of an empty database would look like an incomplete one.
            write_round(&engine, &ctx.model).await?;
        }
        // The next backup resumes where the crashed one stopped.
        back_up(&ctx, &engine).await
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)
}

pub fn run(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("a_backup_is_consistent_after_every_crash", seed);
    plan.config = SimConfig { step_budget: 1_000_000, ..plan.config };
    // Use all crash points when seeds are set explicitly.
    plan.points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(8);
    plan.damages = 1;
    plan.recovery_crashes = 1;
    let scenario = |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx)) };
    let check = |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn a_backup_is_consistent_after_every_crash() {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let (summaries, failures) = run_seeds(seeds_from_env(0..4), threads, 1, run, |_, _| ());
    if let Some(failure) = failures.first() {
        panic!("{}", failure.message);
    }
    let mut total = Summary::default();
    summaries.values().for_each(|summary| total.merge(summary));
    println!("{} seeds: {total}", summaries.len());
    assert!(total.recoveries[0] > 0, "{total}");
}
