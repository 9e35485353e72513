//! Swarm testing: each seed runs the whole engine through several epochs with its own
//! configuration, and a model (the oracle) checks every result.
//!
//! An epoch opens the database with a random shard count, compares its contents with the model, and
//! runs the clients under fault injection. It ends with a clean close, a close under load, a kill,
//! or a crash at an operation that the seed selects. `check` verifies the files before each open,
//! and the cheap invariants are checked after every step of every task.

mod client;
mod config;
mod counters;
mod ephemeral;
mod invariants;
mod locks;
mod log_corruption;
pub mod model;
mod watches;
mod world;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::Host;
use corering_engine::{Engine, Error, Keyspace, Options, ScanRange, ShardId};
use corering_simulator::{CrashKind, Disk, FaultRule, Phase, Rng, Sim, Stop};

use self::client::SimClient;
use self::config::{EpochEnd, LOG_FILES, SwarmConfig, draw_faults, draw_silent_fault};
use self::counters::{Counter, Register};
use self::ephemeral::EphemeralOracle;
use self::invariants::InvariantChecker;
use self::locks::LockOracle;
use self::model::Model;
use self::watches::WatchOracle;
use self::world::{COUNTER_NAMES, COUNTERS, World};
use crate::stats::RunStats;
use crate::support::{Storage, check, check_closed, check_ignoring, text};

/// Runs one seed; a replay prints every event.
pub fn run(seed: u64, replay: Option<&str>) -> Result<RunStats, String> {
    run_on(Storage::Plain, seed, replay)
}

/// Like [`run`], with or without encryption.
pub fn run_on(storage: Storage, seed: u64, replay: Option<&str>) -> Result<RunStats, String> {
    let mut config = SwarmConfig::from_seed(seed);
    config.options.encryption_key = storage.key();
    config.machine.log = replay.is_some();
    let sim = Sim::with(seed, config.machine.clone(), Disk::new());
    let outcome = run_epochs(&sim, config, seed);
    sim.power_off();
    outcome
}

/// The open engine and its invariant checker. Kept outside the tasks, so that the last handle is
/// not dropped while they run.
type Slot = Rc<RefCell<Option<(Engine, InvariantChecker)>>>;

fn run_epochs(sim: &Sim, config: SwarmConfig, seed: u64) -> Result<RunStats, String> {
    let mut rng = Rng::stream(seed, "lives");
    let world = Rc::new(World {
        sim: sim.clone(),
        model: RefCell::new(Model::new(key_names(&config, &mut rng))),
        counters: RefCell::new(vec![Counter::default(); COUNTER_NAMES.len()]),
        locks: RefCell::new(LockOracle::default()),
        registers: RefCell::new(vec![Register::default(); locks::NAMES.len()]),
        ephemeral: RefCell::new(EphemeralOracle::default()),
        watches: RefCell::new(WatchOracle::default()),
        lost_holds: Arc::default(),
        stats: RefCell::new(RunStats::default()),
        next_number: Cell::new(1),
        faulty: Cell::new(false),
        full: Cell::new(false),
        closing: Cell::new(false),
        jumped_ms: Cell::new(0),
        behind_ms: 0,
        silent_faults_seen: Cell::new(0),
        damaged_files: RefCell::default(),
        config,
    });
    let slot: Slot = Rc::default();
    let watched = Rc::clone(&slot);
    sim.check_each_step(move || match &mut *watched.borrow_mut() {
        Some((engine, invariants)) => invariants.check(engine),
        None => Ok(()),
    });
    for number in 0..world.config.epochs {
        if let EpochOutcome::OpenFailed = run_epoch(&world, &slot, &mut rng, seed, number)? {
            return Ok(collect_stats(&world));
        }
    }
    // The guarantees are defined for only one corruption at a time.
    if world.damaged_files.borrow().is_empty() {
        log_corruption::corrupt_log(&world, seed)?;
    }
    sim.block_on(final_epoch(Rc::clone(&world), Rc::clone(&slot), rng)).map_err(text)??;
    Ok(collect_stats(&world))
}

/// How an epoch ended.
enum EpochOutcome {
    Continue,
    /// The open failed because the disk had lost a write, and the error names the affected file.
    OpenFailed,
}

fn collect_stats(world: &World) -> RunStats {
    let sim = &world.sim;
    let mut stats = world.stats.borrow().clone();
    stats.machine = sim.counters();
    stats.trace_hash = sim.trace_hash();
    stats
}

/// The keys of all clients, in two keyspaces. Some have a hash tag that ties them to one shard, and
/// some share prefixes.
fn key_names(config: &SwarmConfig, rng: &mut Rng) -> Vec<(Keyspace, Vec<u8>)> {
    let name = |client: usize, key: usize, style: u64| match style {
        0 => format!("{{{client}}}:{key}"),
        1 => format!("key:{key:02}:{client}"),
        _ => format!("{}{key}:{client}", "long/".repeat(key % 7)),
    };
    let each = (0..config.clients).flat_map(|client| (0..config.keys_per_client).map(move |key| (client, key)));
    each.map(|(client, key)| (Keyspace(rng.below(2) as u16), name(client, key, rng.below(3)).into_bytes())).collect()
}

fn run_epoch(world: &Rc<World>, slot: &Slot, rng: &mut Rng, seed: u64, number: u64) -> Result<EpochOutcome, String> {
    let sim = &world.sim;
    world.closing.set(false);
    world.full.set(false);
    let faults = draw_faults(&world.config, rng);
    world.faulty.set(faults.is_some());
    sim.set_faults(faults.unwrap_or_default());
    let silent_fault = draw_silent_fault(&world.config, rng);
    let (late, early): (Vec<_>, Vec<_>) = silent_fault.into_iter().partition(|rule| rule.files == LOG_FILES);
    early.into_iter().for_each(|rule| sim.add_fault(rule));
    if !rng.one_in(3) {
        let phase = if rng.coin() { Phase::Before } else { Phase::After };
        sim.crash_at(sim.crash_points() + rng.below(world.config.crash_within), phase);
    }
    let end = *rng.pick(&world.config.ends);
    let epoch_rng = Rng::stream(seed ^ (number << 48), "life");
    let ran = sim.block_on(epoch_task(Rc::clone(world), Rc::clone(slot), epoch_rng, end, late));
    let crashed = match ran {
        Ok(done) => {
            if let EpochOutcome::OpenFailed = done.map_err(|e| format!("epoch {number}: {e}"))? {
                return Ok(EpochOutcome::OpenFailed);
            }
            end == EpochEnd::Kill || rng.one_in(3)
        }
        Err(Stop::Crashed { .. }) => true,
        Err(stop) => return Err(format!("epoch {number}: {stop}")),
    };
    sim.clear_crash_point();
    world.poll_silent_faults();
    let crash = crashed.then(|| if rng.coin() { CrashKind::Machine } else { CrashKind::Process });
    if let Some(kind) = crash {
        let mut stats = world.stats.borrow_mut();
        stats.crash_points += sim.crash_points();
        stats.record_crash(kind);
        sim.crash(kind);
    }
    world.on_epoch_end(crash);
    sim.set_faults(Default::default());
    sim.set_capacity(None);
    // The engine's tasks are gone by now, or it was closed.
    drop(slot.borrow_mut().take());
    Ok(EpochOutcome::Continue)
}

/// Runs one epoch. The `late` faults are armed only after the database is open.
async fn epoch_task(
    world: Rc<World>,
    slot: Slot,
    mut rng: Rng,
    end: EpochEnd,
    late: Vec<FaultRule>,
) -> Result<EpochOutcome, String> {
    let host = world.sim.host();
    world.sim.set_faults_enabled(false);
    check_before_open(&world, &host).await?;
    world.sim.set_faults_enabled(true);
    let Some(engine) = open(&world, &host, &mut rng).await? else { return Ok(EpochOutcome::OpenFailed) };
    world.track_lost_holds(&engine);
    *slot.borrow_mut() = Some((engine.clone(), InvariantChecker::default()));
    verify(&world, &engine).await?;
    late.into_iter().for_each(|rule| world.sim.add_fault(rule));
    if rng.one_in(world.config.full_one_in) {
        limit_disk_space(&world, &mut rng);
    }
    let clients: Vec<_> = (0..world.config.clients)
        .map(|number| {
            let sim_client = SimClient::new(&world, &engine, number, Rng::new(rng.next_u64()));
            world.sim.spawn(&format!("client {number}"), sim_client.run_workload())
        })
        .collect();
    if end == EpochEnd::CloseUnderLoad {
        let us = *rng.pick(&[1, 100, 2_000, 50_000]);
        world.sim.executor("closer").sleep(Duration::from_micros(us)).await;
        world.closing.set(true);
        close(&world, &slot, &engine).await?;
    }
    for client in clients {
        client.await?;
    }
    record_background_work(&world, &engine);
    match end {
        EpochEnd::Kill | EpochEnd::CloseUnderLoad => {}
        EpochEnd::Close => {
            world.closing.set(true);
            close(&world, &slot, &engine).await?;
            if !world.faulty.get() && !world.full.get() && world.damaged_files.borrow().is_empty() {
                check_closed(&host).await?;
            }
        }
    }
    Ok(EpochOutcome::Continue)
}

async fn check_before_open(world: &World, host: &Arc<dyn Host>) -> Result<(), String> {
    let damaged_files = world.damaged_files.borrow().clone();
    check_ignoring(host, &|message| damaged_files.iter().any(|damaged| message.contains(&damaged.path_fragment))).await
}

/// Runs a final epoch without faults: all data must be present, and the database must be intact
/// after the close.
async fn final_epoch(world: Rc<World>, slot: Slot, mut rng: Rng) -> Result<(), String> {
    world.faulty.set(false);
    world.full.set(false);
    world.closing.set(false);
    let host = world.sim.host();
    check_before_open(&world, &host).await?;
    let Some(engine) = open(&world, &host, &mut rng).await? else { return Ok(()) };
    *slot.borrow_mut() = Some((engine.clone(), InvariantChecker::default()));
    verify(&world, &engine).await.map_err(|e| format!("final epoch: {e}"))?;
    world.closing.set(true);
    close(&world, &slot, &engine).await?;
    if world.damaged_files.borrow().is_empty() {
        check_closed(&host).await
    } else {
        check_before_open(&world, &host).await
    }
}

/// Opens the database with a random shard count.
async fn open_once(world: &World, host: &Arc<dyn Host>, rng: &mut Rng) -> Result<Engine, Error> {
    let options = Options { shards: Some(*rng.pick(&world.config.shard_counts)), ..world.config.options.clone() };
    let engine = Engine::open_on(Arc::clone(host), options).await?;
    // Mimics a server that serves all connections on one thread.
    if rng.one_in(3) {
        engine.make_durable_on(Some(ShardId(rng.below(engine.shard_count().into()) as u16)));
    }
    Ok(engine)
}

/// Like [`open_once`], but retries without faults if they made the open fail. Returns `None` if the
/// open fails permanently with an error that names a file affected by a lost write.
async fn open(world: &World, host: &Arc<dyn Host>, rng: &mut Rng) -> Result<Option<Engine>, String> {
    match open_once(world, host, rng).await {
        Ok(engine) => return Ok(Some(engine)),
        Err(Error::Io { .. } | Error::NoSpace { .. }) if world.faulty.get() => {}
        // The engine detected that a table it just wrote is corrupt, or the failure is permanent,
        // which the retry will show.
        Err(error) if world.names_silent_fault(&error, false) => {}
        Err(error) => return Err(format!("opening: {error}")),
    }
    world.stats.borrow_mut().failed_opens += 1;
    world.sim.set_faults(Default::default());
    match open_once(world, host, rng).await {
        Ok(engine) => Ok(Some(engine)),
        Err(error) if world.names_silent_fault(&error, true) => {
            let report = check(host).await;
            if report.is_ok_and(|report| report.is_clean()) {
                return Err(format!("the open failed with '{error}', but the check finds no damage"));
            }
            world.stats.borrow_mut().record_op("silent fault detected at open");
            Ok(None)
        }
        Err(error) => Err(format!("opening again, with no faults: {error}")),
    }
}

/// Checks by key and by scans in both directions that the database matches the model.
async fn verify(world: &Rc<World>, engine: &Engine) -> Result<(), String> {
    let client = engine.client();
    let names = world.model.borrow().names().to_vec();
    let found = names.iter().map(|(keyspace, name)| client.get(*keyspace, name));
    let found = found.collect::<Result<Vec<_>, _>>().map_err(text)?;
    let now_ms = client.clock().wall_ms();
    world.model.borrow_mut().check_recovered(found, now_ms).map_err(|e| format!("{e}\n{}", engine.report()))?;
    for (counter, name) in world.counters.borrow_mut().iter_mut().zip(COUNTER_NAMES) {
        let found = client.get(COUNTERS, name).map_err(text)?;
        counter.check_recovered(found.as_ref())?;
    }
    let mut sim_client = SimClient::new(world, engine, 0, Rng::new(0));
    sim_client.verify_locks().await?;
    sim_client.verify_ephemeral()?;
    world.stats.borrow_mut().epochs += 1;
    world.stats.borrow_mut().resharded += u64::from(engine.report().resharded.is_some());
    for (keyspace, reverse) in [(0, false), (0, true), (1, false), (1, true)] {
        sim_client.scan_all(ScanRange { reverse, ..ScanRange::all(Keyspace(keyspace)) }).await?;
    }
    Ok(())
}

/// Leaves the disk little free space, and lifts the limit after a random delay.
fn limit_disk_space(world: &Rc<World>, rng: &mut Rng) {
    let used = world.sim.disk(|disk| disk.bytes_used());
    world.full.set(true);
    world.sim.set_capacity(Some(used + rng.below(200_000)));
    let (executor, sim, us) = (world.sim.executor("janitor"), world.sim.clone(), rng.between(1_000, 3_000_000));
    drop(world.sim.spawn("janitor", async move {
        executor.sleep(Duration::from_micros(us)).await;
        sim.set_capacity(None);
    }));
}

async fn close(world: &Rc<World>, slot: &Slot, engine: &Engine) -> Result<(), String> {
    record_background_work(world, engine);
    // The shards' counters go with their threads.
    drop(slot.borrow_mut().take());
    let sync_point = world.begin_sync();
    let closed = engine.close_async().await;
    world.poll_silent_faults();
    match closed {
        Ok(()) => {
            world.stats.borrow_mut().closes += 1;
            world.finish_sync(sync_point);
            Ok(())
        }
        Err(Error::Poisoned(_)) if world.faulty.get() => Ok(()),
        Err(error) => Err(format!("closing: {error}")),
    }
}

fn record_background_work(world: &World, engine: &Engine) {
    let engine_stats = engine.stats();
    let mut stats = world.stats.borrow_mut();
    stats.checkpoints += engine_stats.sum(|shard| shard.counters.checkpoints);
    stats.compactions += engine_stats.sum(|shard| shard.counters.merges);
    stats.stalls += engine_stats.sum(|shard| shard.counters.stalls);
}
