//! Linearizability of histories recorded in the simulation. Concurrent clients run on slow,
//! stalling and crashing machines over several epochs, and each key must behave as a register.
//!
//! A call in flight at the end of an epoch may or may not have taken effect; the checker in
//! `corering-proof` tries both. A process crash preserves acknowledged writes at every durability
//! level. Runs with machine crashes use only `Sync`.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Executor, Host};
use corering_engine::{Durability, Engine, Keyspace, Options, WriteOptions};
use corering_proof::workload::OpGenerator;
use corering_proof::{CallResult, Client, History, Op, Ret, Ticks, linearizability};
use corering_simulator::{CrashKind, Disk, Fault, FaultRule, Faults, Rng, Sim, SimConfig, Trigger};

use crate::support::for_each_seed;

const CLIENTS: u32 = 5;
const KEYS: u64 = 4;
const EPOCHS: u64 = 4;

type Recorder = Rc<RefCell<Client<Rc<Ticks>, Op, Ret>>>;

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

/// The parameters that a seed determines.
#[derive(Clone, Copy)]
struct World {
    seed: u64,
    kind: CrashKind,
}

impl World {
    fn from_seed(seed: u64) -> World {
        World { seed, kind: if seed.is_multiple_of(2) { CrashKind::Process } else { CrashKind::Machine } }
    }

    fn level(self, rng: &mut Rng) -> Durability {
        match self.kind {
            CrashKind::Machine => Durability::Sync,
            CrashKind::Process => {
                *rng.pick(&[Durability::Sync, Durability::Interval(Duration::from_millis(2)), Durability::None])
            }
        }
    }
}

async fn open(host: &Arc<dyn Host>, shards: u16) -> Result<Engine, String> {
    let options = Options {
        shards: Some(shards),
        segment_bytes: 64 << 10,
        memtable_bytes: 64 << 10,
        inbox_len: 3,
        ..Options::default()
    };
    Engine::open_on(Arc::clone(host), options).await.map_err(error_text)
}

/// Runs one client until its epoch ends.
async fn run_client(engine: Engine, pause: Rc<dyn Executor>, recorder: Recorder, world: World, number: u32) {
    let mut rng = Rng::stream(world.seed, &format!("levels of client {number}"));
    let mut load = OpGenerator::new(world.seed, number, KEYS);
    let client = engine.client();
    loop {
        let (key, op) = load.next_op();
        let options = WriteOptions { durability: Some(world.level(&mut rng)), ..WriteOptions::default() };
        recorder.borrow_mut().invoke(key, op);
        let outcome = crate::register::submit(&client, key, op, options).finish().await;
        if let CallResult::Ok(Ret::Value(value)) = outcome {
            load.record_read(value);
        }
        let is_closed = outcome == CallResult::Indeterminate;
        recorder.borrow_mut().complete(outcome);
        if is_closed {
            // The engine was closed.
            return;
        }
        // A read may take no simulated time. Without this sleep, a client could keep time from
        // advancing.
        pause.sleep(Duration::from_nanos(rng.between(1_000, 300_000))).await;
    }
}

/// Fills memtables and segments, so that flushes, compactions and segment rotation happen while the
/// clients run.
async fn run_ballast(engine: Engine, pause: Rc<dyn Executor>, seed: u64) {
    let mut rng = Rng::stream(seed, "ballast");
    let client = engine.client();
    loop {
        let value = vec![7; *rng.pick(&[100, 3_000, 12_000])];
        let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
        let key = rng.below(50).to_be_bytes();
        if client.put(Keyspace(1), &key, &value, options).await.is_err_and(|error| !error.is_retryable()) {
            return;
        }
        pause.sleep(Duration::from_nanos(rng.between(1_000, 200_000))).await;
        if rng.one_in(40) {
            let _ = engine.checkpoint_async().await;
        }
    }
}

/// Runs one epoch. The caller keeps the recorders, because the tasks are stopped mid-call. It also
/// keeps the engine, so that dropping the last handle does not close it before the crash.
async fn run_epoch(sim: Sim, world: World, epoch: u64, recorders: Vec<Recorder>) -> Result<Engine, String> {
    let mut rng = Rng::stream(world.seed, &format!("life {epoch}"));
    let engine = open(&sim.host(), *rng.pick(&[1, 2, 3])).await?;
    for (n, recorder) in recorders.into_iter().enumerate() {
        let number = epoch as u32 * CLIENTS + n as u32;
        let name = format!("client {number}");
        drop(sim.spawn(&name, run_client(engine.clone(), sim.executor(&name), recorder, world, number)));
    }
    drop(sim.spawn("ballast", run_ballast(engine.clone(), sim.executor("ballast"), world.seed + epoch)));
    let executor = sim.executor("life");
    executor.sleep(Duration::from_micros(rng.between(200, 40_000))).await;
    // The engine is either killed, or closed with calls in flight.
    if epoch + 1 == EPOCHS || rng.one_in(3) {
        engine.close_async().await.map_err(error_text)?;
    }
    Ok(engine)
}

fn record(seed: u64) -> Result<History<Op, Ret>, String> {
    let world = World::from_seed(seed);
    let sim = Sim::with(seed, SimConfig { step_budget: 5_000_000, ..SimConfig::of_seed(seed) }, Disk::new());
    if seed.is_multiple_of(3) {
        sim.set_faults(Faults::new([FaultRule::new("*", Fault::Slow, Trigger::Probability(20_000))]));
    }
    let ticks = Rc::new(Ticks::default());
    let mut history = Vec::new();
    for epoch in 0..EPOCHS {
        let recorders: Vec<Recorder> =
            (0..CLIENTS).map(|n| Rc::new(RefCell::new(Client::new(Rc::clone(&ticks), n)))).collect();
        let engine = sim.block_on(run_epoch(sim.clone(), world, epoch, recorders.clone())).map_err(error_text)??;
        sim.crash(world.kind);
        drop(engine);
        for recorder in recorders {
            history.extend(recorder.borrow().calls().iter().cloned());
        }
    }
    sim.power_off();
    Ok(history)
}

fn run(seed: u64) -> Result<linearizability::Accepted, String> {
    linearizability::check(record(seed)?).map_err(|violation| violation.to_string())
}

#[test]
fn simulated_histories_are_linearizable() {
    let accepted = for_each_seed(0..48, run);
    let (calls, in_doubt, sets) =
        accepted.values().fold((0, 0, 0), |sum, one| (sum.0 + one.calls, sum.1 + one.indeterminate, sum.2 + one.sets));
    println!("{} seeds: {calls} calls, {in_doubt} without a reply, {sets} sets examined", accepted.len());
    assert!(in_doubt > 0, "no epoch ended with a call in flight");
}

/// Canary: the checker must reject a recorded history in which one read is made stale.
#[test]
fn a_recorded_history_with_one_stale_read_is_rejected() {
    let mut history = record(1).unwrap();
    history.sort_by_key(|call| call.invoked);
    // Replace the value of the last read with that of the first.
    let reads: Vec<usize> = (0..history.len())
        .filter(|n| {
            matches!(&history[*n].completion, corering_proof::Completion::Returned { ret: Ret::Value(Some(_)), .. })
        })
        .filter(|n| history[*n].key == 0)
        .collect();
    let (first, last) = (reads[0], *reads.last().unwrap());
    let old = history[first].completion.clone();
    let (corering_proof::Completion::Returned { ret: stale, .. }, corering_proof::Completion::Returned { ret, .. }) =
        (old, &mut history[last].completion)
    else {
        unreachable!("both calls have a reply")
    };
    assert_ne!(*ret, stale, "the key never changed");
    *ret = stale;
    let violation = linearizability::check(history).unwrap_err();
    assert!(!violation.undecided, "{violation}");
}
