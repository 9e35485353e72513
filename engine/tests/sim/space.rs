//! Full disks that are emptied by deletes alone. Space is reclaimed without outside help, and a
//! crash preserves every acknowledged write.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Executor, Host};
use corering_engine::services::queue::{NewMessage, Queue};
use corering_engine::{
    CacheLimit, Compression, Durability, Engine, Error, EvictionPolicy, Keyspace, Options, WriteOptions,
};
use corering_simulator::harness::{run_seeds, seeds_from_env};
use corering_simulator::{CrashKind, Disk, Rng, Sim, SimConfig};

const KS: Keyspace = Keyspace::DEFAULT;
const CAPACITY: u64 = 24 << 20;
const VALUE: usize = 30_000;
/// Writes must succeed again within this many simulated seconds.
const RECOVERY_TIMEOUT_S: u64 = 60;
/// The disk counts as full once writes have failed for this many seconds.
const FULL_S: u64 = 10;

/// Without compression: each value repeats one byte, and compressed values would never fill the
/// disk.
fn options() -> Options {
    Options {
        shards: Some(2),
        segment_bytes: 1 << 20,
        memtable_bytes: 1 << 20,
        compression: Compression::None,
        ..Options::default()
    }
}

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

async fn put(engine: &Engine, key: u64, round: u8) -> Result<(), Error> {
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    engine.client().put(KS, &key.to_be_bytes(), &vec![round; VALUE], options).await.map(drop)
}

/// Puts new keys until `NoSpace` persists for `FULL_S` seconds. Returns how many fit.
async fn fill(
    engine: &Engine,
    executor: &Rc<dyn Executor>,
    model: &mut BTreeMap<u64, u8>,
    round: u8,
) -> Result<u64, String> {
    let mut waited = 0;
    let mut n = 0;
    while n < 4 * CAPACITY / VALUE as u64 {
        let key = u64::from(round) << 32 | n;
        match put(engine, key, round).await {
            Ok(()) => {
                model.insert(key, round);
                (n, waited) = (n + 1, 0);
            }
            Err(Error::NoSpace { .. }) if waited == FULL_S => return Ok(n),
            Err(Error::NoSpace { .. }) => {
                waited += 1;
                executor.sleep(Duration::from_secs(1)).await;
            }
            Err(error) => return Err(format!("write {n}: {error}")),
        }
    }
    Err("the disk never became full".into())
}

fn verify(engine: &Engine, model: &BTreeMap<u64, u8>, rounds: u8) -> Result<(), String> {
    for round in 0..rounds {
        for n in 0..CAPACITY / VALUE as u64 {
            let key = u64::from(round) << 32 | n;
            let found = engine.client().get(KS, &key.to_be_bytes()).map_err(error_text)?.map(|value| value.bytes[0]);
            if found != model.get(&key).copied() {
                return Err(format!("key {key:x} is {found:?}"));
            }
        }
    }
    Ok(())
}

/// Runs three rounds of filling the disk and deleting most or all keys, then crashes.
fn fill_and_delete(seed: u64) -> Result<u64, String> {
    let config = SimConfig { step_budget: 20_000_000, capacity: Some(CAPACITY), ..SimConfig::of_seed(seed) };
    let sim = Sim::with(seed, config, Disk::new());
    let host = sim.host();
    let executor = sim.executor("timer");
    let kept_one_in = [0, 10, 3][seed as usize % 3];
    let result = sim.block_on(async move {
        let engine = Engine::open_on(host, options()).await.map_err(error_text)?;
        let (mut model, mut rng) = (BTreeMap::new(), Rng::stream(seed, "keys"));
        let mut first = 0;
        for round in 0..3 {
            let fitted = fill(&engine, &executor, &mut model, round).await?;
            if round == 0 {
                first = fitted;
            }
            if fitted < first / 3 {
                return Err(format!("round {round}: {fitted} values fit, but {first} in the first round"));
            }
            verify(&engine, &model, round + 1)?;
            let to_delete: Vec<u64> =
                model.keys().copied().filter(|_| kept_one_in == 0 || !rng.one_in(kept_one_in)).collect();
            for key in to_delete {
                let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
                engine.client().delete(KS, &key.to_be_bytes(), options).await.map_err(|e| format!("deleting: {e}"))?;
                model.remove(&key);
            }
            let mut waited = 0;
            while let Err(error) = put(&engine, u64::MAX, round).await {
                if waited == RECOVERY_TIMEOUT_S {
                    return Err(format!("round {round}: {RECOVERY_TIMEOUT_S} s after the deletes: {error}"));
                }
                waited += 1;
                executor.sleep(Duration::from_secs(1)).await;
            }
            verify(&engine, &model, round + 1)?;
        }
        // The last handle must not be dropped while its shards run.
        std::mem::forget(engine);
        Ok((model, first))
    });
    let file_listing =
        || sim.disk(|disk| disk.files().iter().map(|(name, len)| format!("\n  {len:>9} {name}")).collect::<String>());
    let (model, first) = result.map_err(error_text).flatten().map_err(|error| error + &file_listing())?;
    sim.crash(if seed.is_multiple_of(2) { CrashKind::Machine } else { CrashKind::Process });
    let host: Arc<dyn Host> = sim.host();
    let reopened = sim.block_on(async move {
        let engine = Engine::open_on(host, options()).await.map_err(|e| format!("reopening: {e}"))?;
        let verified = verify(&engine, &model, 3);
        engine.close_async().await.map_err(error_text)?;
        verified
    });
    reopened.map_err(error_text)??;
    sim.power_off();
    Ok(first)
}

#[test]
fn a_full_disk_accepts_writes_again_after_deletes() {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let (_, failures) = run_seeds(seeds_from_env(0..3), threads, 1, fill_and_delete, |_, _| ());
    if let Some(failure) = failures.first() {
        panic!("seed {}: {}; run it again with SIM_SEEDS={}", failure.seed, failure.message, failure.seed);
    }
}

#[test]
fn consumers_can_drain_a_queue_that_has_filled_the_disk() {
    let config = SimConfig { step_budget: 20_000_000, capacity: Some(CAPACITY), ..SimConfig::of_seed(0) };
    let sim = Sim::with(0, config, Disk::new());
    let ended = sim.block_on(async {
        let engine = Engine::open_on(sim.host(), options()).await.unwrap();
        let (db, queue, executor) = (engine.client(), Queue::named("jobs").unwrap(), sim.executor("timer"));
        let sends_within = async |seconds| {
            for _ in 0..seconds {
                match db.call(queue.send(NewMessage::new(vec![7; VALUE])).unwrap()).await {
                    Err(Error::NoSpace { .. }) => executor.sleep(Duration::from_secs(1)).await,
                    sent => return sent.map(|_| true).unwrap(),
                }
            }
            false
        };
        // A receive ends within a bundle of these.
        db.call(queue.send_many(vec![NewMessage::new("small"); 80]).unwrap()).await.unwrap();
        while sends_within(FULL_S).await {}
        while db.queue_stats(&queue).unwrap().unwrap().depth > 0 {
            let messages = db.call(queue.receive(50, None).unwrap().once()).await.unwrap();
            db.call(queue.ack(messages.iter().map(|message| message.receipt).collect()).unwrap()).await.unwrap();
        }
        assert!(sends_within(RECOVERY_TIMEOUT_S).await);
        engine.close_async().await.unwrap();
    });
    ended.unwrap();
}

#[test]
fn a_limit_can_be_set_on_a_full_disk_and_frees_it() {
    let config = SimConfig { step_budget: 20_000_000, capacity: Some(CAPACITY), ..SimConfig::of_seed(0) };
    let sim = Sim::with(0, config, Disk::new());
    let ended = sim.block_on(async {
        let (engine, executor) = (Engine::open_on(sim.host(), options()).await.unwrap(), sim.executor("timer"));
        fill(&engine, &executor, &mut BTreeMap::new(), 0).await.unwrap();
        let limit = CacheLimit { bytes: 1 << 20, policy: EvictionPolicy::AllKeysLru };
        engine.client().set_cache_limit(KS, Some(limit)).await.unwrap();
        executor.sleep(Duration::from_secs(RECOVERY_TIMEOUT_S)).await;
        put(&engine, 0, 1).await.unwrap();
        engine.close_async().await.unwrap();
    });
    ended.unwrap();
}

/// Returns the size of the logs after `rounds` of overwriting the same 1 MB, with a restart halfway.
fn overwrite(capacity: u64, options: &Options, rounds: u8) -> u64 {
    let config = SimConfig { step_budget: 20_000_000, capacity: Some(capacity), ..SimConfig::of_seed(0) };
    let sim = Sim::with(0, config, Disk::new());
    for _ in 0..2 {
        let ended = sim.block_on(async {
            let (engine, timer) = (Engine::open_on(sim.host(), options.clone()).await.unwrap(), sim.executor("timer"));
            for round in 0..rounds / 2 {
                for key in 0..34 {
                    put(&engine, key, round).await.unwrap();
                }
                timer.sleep(Duration::from_millis(150)).await;
            }
            timer.sleep(Duration::from_secs(2)).await;
            assert_eq!(engine.stats().backups.archive.and_then(|archive| archive.gap), None);
            engine.close_async().await.unwrap();
        });
        ended.unwrap();
    }
    sim.disk(|disk| disk.files().iter().filter(|(name, _)| name.contains("/wal/")).map(|(_, len)| len).sum())
}

#[test]
fn history_does_not_fill_a_small_disk() {
    let kept = overwrite(CAPACITY, &Options { history_bytes: 1 << 30, ..options() }, 40);
    assert!(kept > overwrite(CAPACITY, &options(), 4), "some history fits, but the logs have {kept} bytes");
}

/// The archive takes half of the same disk.
#[test]
fn archived_history_does_not_fill_a_small_disk_and_the_rest_is_kept() {
    overwrite(3 * CAPACITY, &Options { keep_log: Some("kept".into()), ..options() }, 36);
}

#[test]
fn the_segments_of_one_shard_leave_space_for_the_others() {
    let options = Options { segment_bytes: 64 << 20, ..options() };
    let (tight, roomy) = (overwrite(3 * CAPACITY, &options, 20), overwrite(1 << 40, &options, 20));
    assert!(tight < roomy && tight < 3 * CAPACITY / 2, "logs of {tight} and {roomy} bytes");
}
