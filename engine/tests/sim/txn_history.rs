//! Strict serializability of transaction histories recorded in the simulation, according to two
//! checkers. The runs span several epochs, with process and machine crashes, pauses, slow and full
//! disks, and failing logs.
//!
//! The outcome of a transaction in flight at the end of an epoch is queried in the next one. Only
//! single atomic operations, which have no id, stay unknown. `SIM_SEEDS` selects the seeds; each
//! has about 150 transactions.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use corering_engine::runtime::{Executor, Host};
use corering_engine::{Durability, Engine, Keyspace, Options, ScanRange, TransactionOptions, WriteOptions};
use corering_proof::txn::workload::{CheckSummary, TxnRecorder, WorkloadInstance, check_history};
use corering_proof::txn::{Outcome, Txn};
use corering_simulator::{CrashKind, Disk, Fault, FaultRule, Faults, Rng, Sim, SimConfig, Trigger};

use crate::support::for_each_seed;
use crate::workload::{ClientRecord, WorkloadClient};

const CLIENTS: u32 = 6;
/// Maximum number of transactions per client and epoch.
const TXNS_PER_CLIENT: u32 = 9;
const EPOCHS: u64 = 4;

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

/// The parameters that a seed determines.
#[derive(Clone)]
struct World {
    seed: u64,
    kind: CrashKind,
    workload: WorkloadInstance,
    values: Rc<AtomicI64>,
    ticks: Rc<AtomicU64>,
}

impl World {
    fn from_seed(seed: u64) -> World {
        // Every workload meets each kind of crash and each fault.
        let kind = if (seed / 4).is_multiple_of(2) { CrashKind::Process } else { CrashKind::Machine };
        let (values, ticks) = (Rc::new(AtomicI64::new(1)), Rc::default());
        World { seed, kind, workload: WorkloadInstance::new(seed), values, ticks }
    }

    fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// A process crash loses nothing at any durability level.
    fn write_options(&self, rng: &mut Rng) -> WriteOptions {
        let durability = match self.kind {
            CrashKind::Machine => Durability::Sync,
            CrashKind::Process => *rng.pick(&[Durability::Sync, Durability::None]),
        };
        WriteOptions { durability: Some(durability), ..WriteOptions::default() }
    }

    /// The disk faults of one epoch.
    fn faults(&self, epoch: u64) -> Faults {
        let mut rng = Rng::stream(self.seed, &format!("faults of life {epoch}"));
        let one_log = format!("*shard-000{}/*.seg", rng.below(3));
        let rule = match rng.below(6) {
            0 => FaultRule::new("*", Fault::Slow, Trigger::Probability(20_000)),
            // One shard's log fails, and the others continue until they learn of it. Unsynced
            // writes may be lost in that case.
            1 | 2 if self.kind == CrashKind::Process => return Faults::default(),
            1 => FaultRule::new(one_log, Fault::SyncError, Trigger::Nth(rng.between(2, 40))),
            2 => FaultRule::new(one_log, Fault::WriteError, Trigger::Nth(rng.between(2, 40))),
            3 => FaultRule::new("*", Fault::NoSpace, Trigger::From(rng.between(4, 60))),
            _ => return Faults::default(),
        };
        Faults::new([rule])
    }
}

async fn open(host: &Arc<dyn Host>, shards: u16) -> Result<Engine, String> {
    let options = Options {
        shards: Some(shards),
        segment_bytes: 64 << 10,
        memtable_bytes: 64 << 10,
        inbox_len: 16,
        ..Options::default()
    };
    Engine::open_on(Arc::clone(host), options).await.map_err(error_text)
}

async fn run_client(
    engine: Engine,
    pause: Rc<dyn Executor>,
    record: Rc<RefCell<ClientRecord>>,
    world: World,
    number: u32,
) {
    let mut rng = Rng::stream(world.seed, &format!("client {number}"));
    for _ in 0..TXNS_PER_CLIENT {
        let tick = || world.tick();
        let write = world.write_options(&mut rng);
        let workload_client = WorkloadClient {
            client: engine.client(),
            number,
            workload: world.workload,
            values: &world.values,
            tick: &tick,
            is_blocking: false,
            write_options: write,
        };
        if !workload_client.run_transaction(&mut |n| rng.below(n), &record).await {
            return;
        }
        pause.sleep(Duration::from_nanos(rng.between(1_000, 200_000))).await;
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

/// Runs one epoch. The caller keeps the records, because the tasks are stopped mid-transaction. It
/// also keeps the engine, so that dropping the last handle does not close it before the crash.
async fn run_epoch(
    sim: Sim,
    world: World,
    epoch: u64,
    previous: Vec<Rc<RefCell<ClientRecord>>>,
    records: Vec<Rc<RefCell<ClientRecord>>>,
) -> Result<Engine, String> {
    let mut rng = Rng::stream(world.seed, &format!("life {epoch}"));
    let engine = open(&sim.host(), *rng.pick(&[2, 3, 3, 3])).await?;
    let client = engine.client();
    for record in previous {
        ClientRecord::resolve_in_flight(&record, &client, &|| world.tick()).await.map_err(error_text)?;
    }
    sim.set_faults(if epoch + 1 == EPOCHS { Faults::default() } else { world.faults(epoch) });
    for (n, record) in records.iter().enumerate() {
        let number = epoch as u32 * CLIENTS + n as u32;
        let name = format!("client {number}");
        let task = run_client(engine.clone(), sim.executor(&name), Rc::clone(record), world.clone(), number);
        drop(sim.spawn(&name, task));
    }
    drop(sim.spawn("ballast", run_ballast(engine.clone(), sim.executor("ballast"), world.seed + epoch)));
    let executor = sim.executor("life");
    executor.sleep(Duration::from_micros(rng.between(300, 6_000))).await;
    if epoch + 1 == EPOCHS {
        executor.sleep(Duration::from_millis(20)).await;
        let options = TransactionOptions { read_only: true, ..TransactionOptions::default() };
        let invoked_at = world.tick();
        let mut tx = client.begin(options).map_err(error_text)?;
        let rows = tx
            .scan_async(ScanRange::prefix(Keyspace::DEFAULT, &world.workload.prefix()), 1000)
            .await
            .map_err(error_text)?;
        let mut execution = TxnRecorder::new(world.workload);
        execution.record_read_all(rows.iter().map(|row| (&row.key[..], &row.value.bytes[..])))?;
        let outcome = Outcome::Committed { at: world.tick() };
        let txn = Txn { client: u32::MAX, actions: execution.actions, invoked: invoked_at, outcome };
        records[0].borrow_mut().done.push(txn);
    }
    // The engine is either killed, or closed with transactions in flight.
    if epoch + 1 == EPOCHS || rng.one_in(4) {
        let closed = engine.close_async().await.map_err(error_text);
        if epoch + 1 == EPOCHS {
            closed?;
        }
    }
    Ok(engine)
}

fn record(seed: u64) -> Result<Vec<Txn>, String> {
    let world = World::from_seed(seed);
    let sim = Sim::with(seed, SimConfig { step_budget: 8_000_000, ..SimConfig::of_seed(seed) }, Disk::new());
    let mut history = Vec::new();
    let mut previous: Vec<Rc<RefCell<ClientRecord>>> = Vec::new();
    for epoch in 0..EPOCHS {
        let records: Vec<Rc<RefCell<ClientRecord>>> = (0..CLIENTS).map(|_| Rc::default()).collect();
        let engine = sim
            .block_on(run_epoch(sim.clone(), world.clone(), epoch, previous.clone(), records.clone()))
            .map_err(error_text)??;
        for record in previous {
            history.append(&mut record.borrow_mut().done);
        }
        sim.set_faults(Faults::default());
        sim.crash(world.kind);
        drop(engine);
        sim.block_on({
            let host = sim.host();
            async move { crate::support::check_crash_state(&host).await }
        })
        .map_err(error_text)??;
        if let Some(violation) = records.iter().find_map(|record| record.borrow_mut().violation.take()) {
            return Err(violation);
        }
        previous = records;
    }
    for record in previous {
        let mut record = record.borrow_mut();
        history.append(&mut record.done);
        history.extend(record.in_flight.take().map(|in_flight| in_flight.txn));
    }
    sim.power_off();
    Ok(history)
}

fn run(seed: u64) -> Result<CheckSummary, String> {
    check_history(&record(seed)?)
}

#[test]
fn transactions_in_the_simulation_are_strictly_serializable() {
    let stats = for_each_seed(0..40, run);
    let mut total = CheckSummary::default();
    stats.values().for_each(|one| total.add(one));
    println!("{} seeds: {total}", stats.len());
    assert!(total.committed * 2 > total.transactions, "{total}");
    assert!(total.unknown > 0 || stats.len() < 20, "no epoch ended with an atomic operation in flight: {total}");
}

/// A commit that recovery aborted during a resharding open must not reappear on one of its shards
/// at the next open. The risk is that resharding records a commit number above it.
#[test]
fn a_commit_aborted_by_recovery_stays_aborted_after_resharding() {
    for seed in [126, 254, 382] {
        run(seed).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    }
}

/// Canary: one read is made stale, and both checkers must report it.
#[test]
fn a_recorded_history_with_one_stale_read_is_rejected() {
    use corering_proof::txn::{Action, check, cross_check};
    let mut history = record(0).unwrap();
    let lists = history
        .iter_mut()
        .filter(|txn| matches!(txn.outcome, Outcome::Committed { .. }))
        .flat_map(|txn| &mut txn.actions)
        .filter_map(|action| match action {
            Action::ReadList { values, .. } => Some(values),
            _ => None,
        });
    let list = lists.max_by_key(|values| values.len()).expect("a list was read");
    assert!(list.len() > 3, "{list:?}");
    list.truncate(1);
    assert!(!check(&history).is_empty());
    assert!(matches!(cross_check::strictly_serializable(&history), cross_check::Verdict::Invalid(_)));
}
