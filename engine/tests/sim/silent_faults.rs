//! Silent disk faults: a write to an SSTable is lost or misdirected, but reported as successful.
//! The table is read back before anything depends on it, and is rewritten.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::ids::{CommitTs, Kind, ShardId};
use corering_engine::runtime::Host;
use corering_engine::{Compression, Durability, Engine, Error, Expiry, Keyspace, LoadOrder, Options, WriteOptions};
use corering_format::block::{EntryRef, Op};
use corering_lsm::file::TableIdentity;
use corering_lsm::writer::{TableWriter, WriteBuffers};
use corering_simulator::{CrashKind, Disk, Fault, FaultRule, Faults, Sim, SimConfig, Trigger};

const KS: Keyspace = Keyspace::DEFAULT;
const VALUE_LEN: usize = 40_000;
/// Enough for a shard's table to need several writes.
const KEYS: u64 = 90;

type Model = Rc<RefCell<BTreeMap<u64, u8>>>;

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

/// Without compression, which would shrink each table to a single write.
fn options(shards: u16) -> Options {
    Options {
        shards: Some(shards),
        segment_bytes: 1 << 20,
        memtable_bytes: 16 << 20,
        compression: Compression::None,
        ..Options::default()
    }
}

async fn put_all(engine: &Engine, model: &Model, fill: u8) -> Result<(), String> {
    // The flush or the close makes them durable.
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    for key in 0..KEYS {
        let value = vec![fill; VALUE_LEN];
        engine.client().put(KS, &key.to_be_bytes(), &value, options).await.map_err(error_text)?;
        model.borrow_mut().insert(key, fill);
    }
    Ok(())
}

fn verify(engine: &Engine, model: &Model) -> Result<(), String> {
    for (key, fill) in &*model.borrow() {
        let found = engine.client().get(KS, &key.to_be_bytes()).map_err(error_text)?;
        let is_right = found.is_some_and(|v| v.bytes == vec![*fill; VALUE_LEN]);
        if !is_right {
            return Err(format!("key {key} is not {fill}"));
        }
    }
    Ok(())
}

async fn verify_reopened(host: Arc<dyn Host>, shards: u16, model: Model) -> Result<(), String> {
    let engine = Engine::open_on(Arc::clone(&host), options(shards)).await.map_err(error_text)?;
    let outcome = verify(&engine, &model);
    engine.close_async().await.map_err(error_text)?;
    outcome?;
    crate::support::check_closed(&host).await
}

fn is_table_corruption(error: &Error) -> bool {
    matches!(error, Error::Corrupt { .. }) && error.to_string().contains(".table")
}

type Workload = Pin<Box<dyn Future<Output = Result<(), String>>>>;

/// Runs a workload on a machine whose silent fault the workload arms, then crashes the machine and
/// verifies the data. Returns whether the fault was injected.
fn run_with_silent_fault(nth: u64, fault: Fault, workload: fn(FaultyMachine) -> Workload) -> Result<bool, String> {
    // The machine crashes only at the end.
    let sim = Sim::with(
        nth,
        SimConfig { step_budget: 4_000_000, region_points: false, ..SimConfig::of_seed(nth) },
        Disk::new(),
    );
    let model = Model::default();
    let rule = FaultRule::new("*.table", fault, Trigger::Nth(nth));
    sim.block_on(workload(FaultyMachine { sim: sim.clone(), model: Rc::clone(&model), rule }))
        .map_err(error_text)??;
    let was_injected = !sim.silent_faults(0).is_empty();
    // The log has been trimmed up to what the tables hold.
    sim.crash(CrashKind::Machine);
    sim.set_faults(Faults::default());
    sim.block_on(verify_reopened(sim.host(), 2, model)).map_err(error_text)??;
    sim.power_off();
    Ok(was_injected)
}

struct FaultyMachine {
    sim: Sim,
    model: Model,
    rule: FaultRule,
}

impl FaultyMachine {
    fn arm_fault(&self) {
        self.sim.set_faults(Faults::new([self.rule.clone()]));
    }
}

/// The faulty write belongs to a flush or a compaction. The engine is killed at the end.
async fn flush_and_compact(machine: FaultyMachine) -> Result<(), String> {
    let engine = Engine::open_on(machine.sim.host(), options(2)).await.map_err(error_text)?;
    machine.arm_fault();
    for fill in 1..=5 {
        put_all(&engine, &machine.model, fill).await?;
        // The flush reports the corruption, and a retry rewrites the table.
        match engine.checkpoint_async().await {
            Ok(()) => {}
            Err(error) if is_table_corruption(&error) => {
                engine.checkpoint_async().await.map_err(|e| format!("the retried flush: {e}"))?;
            }
            Err(error) => return Err(error.to_string()),
        }
    }
    verify(&engine, &machine.model)
}

/// The faulty write belongs to a flush, a compaction or a garbage collection, whose writer reads it back.
async fn collect_beyond_memory(machine: FaultyMachine) -> Result<(), String> {
    let mut options = options(2);
    options.limits.machine_memory = 1;
    let engine = Engine::open_on(machine.sim.host(), options).await.map_err(error_text)?;
    put_all(&engine, &machine.model, 1).await?;
    engine.checkpoint_async().await.map_err(error_text)?;
    machine.arm_fault();
    for key in (0..KEYS).filter(|key| key % 5 != 0) {
        engine.client().delete(KS, &key.to_be_bytes(), WriteOptions::default()).await.map_err(error_text)?;
        machine.model.borrow_mut().remove(&key);
    }
    match engine.compact_async().await {
        Err(error) if is_table_corruption(&error) => {
            engine.compact_async().await.map_err(|e| format!("the retry: {e}"))?
        }
        compacted => compacted.map_err(error_text)?,
    }
    let bytes: u64 = engine.stats().shards.iter().map(|shard| shard.table_bytes).sum();
    if bytes > KEYS * VALUE_LEN as u64 / 3 {
        return Err(format!("the tables have kept their garbage: {bytes} bytes"));
    }
    verify(&engine, &machine.model)
}

/// The faulty write belongs to a resharding open, which copies keys to another shard. That open
/// fails and can be retried.
async fn reshard(machine: FaultyMachine) -> Result<(), String> {
    let engine = Engine::open_on(machine.sim.host(), options(1)).await.map_err(error_text)?;
    put_all(&engine, &machine.model, 1).await?;
    engine.close_async().await.map_err(error_text)?;
    drop(engine);
    machine.arm_fault();
    match Engine::open_on(machine.sim.host(), options(2)).await {
        Ok(engine) => engine.close_async().await.map_err(error_text),
        Err(error) if is_table_corruption(&error) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// The faulty write belongs to a bulk load, which fails and can be repeated. Each shard gets three
/// tables of several writes, so some are read back while the next is written.
async fn bulk_load(machine: FaultyMachine) -> Result<(), String> {
    machine.sim.set_capacity(Some(160 << 20));
    let options = Options { memtable_bytes: 1 << 20, ..options(2) };
    let engine = Engine::open_on(machine.sim.host(), options).await.map_err(error_text)?;
    let load_all = async || {
        let mut load = engine.client().load(LoadOrder::Sorted)?;
        for key in 0..KEYS {
            load.put_async(KS, &key.to_be_bytes(), &vec![1; VALUE_LEN], Expiry::NEVER).await?;
        }
        load.commit().await
    };
    machine.arm_fault();
    let mut loaded = load_all().await;
    if loaded.as_ref().is_err_and(is_table_corruption) {
        loaded = load_all().await;
    }
    loaded.map_err(error_text)?;
    machine.model.borrow_mut().extend((0..KEYS).map(|key| (key, 1)));
    verify(&engine, &machine.model)
}

/// Loses or misdirects each table write in turn. There must be `at_least` such writes.
fn fault_each_write(at_least: u64, workload: fn(FaultyMachine) -> Workload) {
    for fault in [Fault::LostWrite, Fault::MisdirectedWrite] {
        let injects = |nth| {
            run_with_silent_fault(nth, fault, workload)
                .unwrap_or_else(|reason| panic!("write {nth}, {fault:?}: {reason}"))
        };
        let writes = (0..).find(|nth| !injects(*nth)).expect("a workload is finite");
        println!("{writes} writes, each {fault:?}");
        assert!(writes >= at_least, "{writes} writes");
    }
}

#[test]
fn a_table_with_a_lost_or_misdirected_write_is_rewritten() {
    fault_each_write(10, |machine| Box::pin(flush_and_compact(machine)));
}

#[test]
fn a_table_that_is_read_back_past_the_page_cache_is_rewritten_too() {
    fault_each_write(6, |machine| Box::pin(collect_beyond_memory(machine)));
}

#[test]
fn a_long_table_is_read_back_while_it_is_written() {
    for (lost_write, fails_before_its_end) in [(1, true), (46, false)] {
        let sim = Sim::new(lost_write);
        sim.set_faults(Faults::new([FaultRule::new("*.table", Fault::LostWrite, Trigger::Nth(lost_write))]));
        let (fs, executor) = (sim.host().fs(), sim.executor("writer"));
        let write = async move {
            let (identity, buffers) =
                (TableIdentity { db_id: 1, shard: ShardId(0), id: 1 }, WriteBuffers::reading_back());
            let dir = Path::new("");
            let mut table =
                TableWriter::with_buffers(executor, &*fs, dir, identity, 0, Compression::None, buffers).unwrap();
            let op = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: &vec![1; 1 << 20] };
            for key in 0..12 {
                let entry = EntryRef { keyspace: KS, key: &[key], ts: CommitTs(1), op };
                table.add(&entry, true).await.map_err(|error| (error, true))?;
            }
            table.finish().await.map(drop).map_err(|error| (error, false))
        };
        let (error, is_early) = sim.block_on(sim.spawn("writer", write)).unwrap().unwrap_err();
        assert!(is_table_corruption(&error) && is_early == fails_before_its_end, "{error}, {is_early}");
    }
}

#[test]
fn a_load_into_a_corrupt_table_fails_and_can_be_repeated() {
    fault_each_write(15, |machine| Box::pin(bulk_load(machine)));
}

#[test]
fn resharding_into_a_corrupt_table_fails_and_can_be_retried() {
    fault_each_write(2, |machine| Box::pin(reshard(machine)));
}
