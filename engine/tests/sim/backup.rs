//! Backups and restores in the simulation, died at everywhere: an image is of one moment, and there is always a whole one once there was one.
//!
//! Each round writes one number under all keys, which lie on several shards, in one batch. So a state in which they differ never was. While rounds go on, two
//! images are made in one place, and a database is restored from them. After each death the image that is there is restored, over what an
//! interrupted restore left.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::backup::restore_on;
use corering_engine::runtime::{Executor, Host, LocalFuture};
use corering_engine::{Durability, Engine, Error, Keyspace, Options, RestoreOptions, WriteBatch, WriteOptions};
use corering_simulator::SimConfig;
use corering_simulator::harness::{Life, Plan, SEEDS_VARIABLE, Summary, enumerate, run_seeds, seeds_asked};

const KEYS: u32 = 6;
const KS: Keyspace = Keyspace::DEFAULT;
const IMAGE: &str = "image";
/// Between two rounds beside a backup.
const PAUSE: Duration = Duration::from_millis(1);
const BURST: usize = 8;

/// What the world outside knows.
#[derive(Clone, Default, Debug)]
struct Model {
    /// The last round that was begun, and the last that was answered.
    begun: u64,
    answered: u64,
    /// The image has at least this round; none before the first backup was answered.
    image: Option<u64>,
}

fn text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn options(shards: u16) -> Options {
    Options { shards: Some(shards), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() }
}

async fn write_round(engine: &Engine, model: &Rc<RefCell<Model>>) -> Result<(), String> {
    let round = {
        let mut model = model.borrow_mut();
        model.begun += 1;
        model.begun
    };
    let mut batch = WriteBatch::default();
    for key in 0..KEYS {
        batch.put(KS, format!("key:{key}").as_bytes(), &round.to_le_bytes());
    }
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    engine.client().write_batch(batch, options).await.map_err(text)?;
    model.borrow_mut().answered = round;
    Ok(())
}

/// The round that all keys have; zero if there are none.
fn round_of(engine: &Engine) -> Result<u64, String> {
    let client = engine.client();
    let mut rounds = Vec::new();
    for key in 0..KEYS {
        let value = client.get(KS, format!("key:{key}").as_bytes()).map_err(text)?;
        rounds.push(value.map_or(0, |value| u64::from_le_bytes(value.bytes[..8].try_into().expect("a round"))));
    }
    if rounds.iter().all(|round| *round == rounds[0]) {
        Ok(rounds[0])
    } else {
        Err(format!("this state never was: {rounds:?}"))
    }
}

/// Make an image while rounds go on beside it.
async fn back_up(life: &Life<Model>, engine: &Engine) -> Result<(), String> {
    let before = life.model.borrow().answered;
    let ended = Rc::new(Cell::new(false));
    let writer = {
        let (engine, model, ended) = (engine.clone(), Rc::clone(&life.model), Rc::clone(&ended));
        let executor = Rc::clone(&life.executor);
        life.sim.spawn("writer", async move {
            while !ended.get() {
                // In bursts, so that commits come as close to each other as they can.
                for _ in 0..BURST {
                    write_round(&engine, &model).await?;
                }
                executor.sleep(PAUSE).await;
            }
            Ok::<_, String>(())
        })
    };
    let made = engine.backup_async(IMAGE).await.map_err(|e| format!("the backup: {e}"));
    ended.set(true);
    writer.await?;
    let report = made?;
    if report.bytes != report.bytes_there + report.bytes_shared + report.bytes_copied {
        return Err(format!("the bytes do not add up: {report:?}"));
    }
    life.model.borrow_mut().image = Some(before);
    Ok(())
}

/// Open what a restore made, and say which round it has.
async fn look_at(host: &Arc<dyn Host>, shards: u16) -> Result<u64, Error> {
    let engine = Engine::open_on(Arc::clone(host), options(shards)).await?;
    let round = round_of(&engine);
    engine.close_async().await?;
    crate::support::check_closed(host).await.map_err(|what| Error::InvalidArgument { what })?;
    round.map_err(|what| Error::InvalidArgument { what })
}

/// Restore the image into the first directory without a whole database, and say which round that has.
async fn restore_somewhere(life: &Life<Model>, shards: u16) -> Result<u64, String> {
    let image = life.host.fs_at(Path::new(IMAGE)).map_err(text)?;
    let executor: &Rc<dyn Executor> = &life.executor;
    for place in 0.. {
        let dir = format!("restored-{place}");
        let is_there = life.host.fs().exists(Path::new(&dir)).map_err(text)?;
        let at = life.host.fs_at(Path::new(&dir)).map_err(text)?;
        let host = life.sim.host_at(&dir);
        if is_there && at.list(Path::new("")).map_err(text)?.iter().any(|name| name != "LOCK") {
            match look_at(&host, shards).await {
                Ok(0) => return Err(format!("{dir} was not restored whole, and opened")),
                Ok(_) => continue,
                Err(Error::Incompatible { .. }) => {}
                Err(error) => return Err(format!("{dir}, which a death left: {error}")),
            }
        }
        restore_on(executor, &image, None, &host, &RestoreOptions::default()).await.map_err(text)?;
        return look_at(&host, shards).await.map_err(text);
    }
    unreachable!("there is always another place")
}

async fn scenario(life: Life<Model>) -> Result<(), String> {
    let engine = Engine::open_on(Arc::clone(&life.host), options(2)).await.map_err(text)?;
    let outcome = async {
        write_round(&engine, &life.model).await?;
        back_up(&life, &engine).await?;
        write_round(&engine, &life.model).await?;
        back_up(&life, &engine).await?;
        let (round, model) = (restore_somewhere(&life, 3).await?, life.model.borrow().clone());
        if Some(round) < model.image { Err(format!("round {round} was restored of {model:?}")) } else { Ok(()) }
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(text);
    outcome.and(closed)
}

async fn check(life: Life<Model>) -> Result<(), String> {
    let model = life.model.borrow().clone();
    let has_image = life.host.fs().exists(&Path::new(IMAGE).join("image")).map_err(text)?;
    if has_image {
        let round = restore_somewhere(&life, 1).await?;
        if !(model.image.unwrap_or(1)..=model.begun).contains(&round) {
            return Err(format!("the image has round {round}, {model:?}"));
        }
    } else if model.image.is_some() {
        return Err(format!("the image is gone: {model:?}"));
    }
    let engine = Engine::open_on(Arc::clone(&life.host), options(2)).await.map_err(text)?;
    let outcome = async {
        let found = round_of(&engine)?;
        if !(model.answered..=model.begun).contains(&found) {
            return Err(format!("the database has round {found}, {model:?}"));
        }
        life.model.borrow_mut().answered = found;
        // The next backup goes on where the one before died.
        back_up(&life, &engine).await
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(text);
    outcome.and(closed)
}

pub fn run(seed: u64) -> Result<Summary, String> {
    let mut plan = Plan::new("an_image_is_of_one_moment_after_every_death", seed);
    plan.config = SimConfig { step_budget: 1_000_000, ..plan.config };
    // All of them when seeds were asked for.
    plan.points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(8);
    plan.damages = 1;
    plan.recovery_deaths = 1;
    let scenario = |life: Life<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(life)) };
    let check = |life: Life<Model>| -> LocalFuture<'static, _> { Box::pin(check(life)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn an_image_is_of_one_moment_after_every_death() {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let (summaries, failures) = run_seeds(seeds_asked(0..4), threads, 1, run, |_, _| ());
    if let Some(failure) = failures.first() {
        panic!("{}", failure.message);
    }
    let mut total = Summary::default();
    summaries.values().for_each(|summary| total.absorb(summary));
    println!("{} seeds: {total}", summaries.len());
    assert!(total.recoveries[0] > 0, "{total}");
}
