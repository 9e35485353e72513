//! Large compactions run in parts. Reads are right between any two parts, and after a crash there.

use std::collections::BTreeMap;
use std::ops::Bound;

use corering_engine::{Client, Compression, Engine, Keyspace, Options, ScanRange, Snapshot, WriteOptions};
use corering_simulator::harness::{run_seeds, seeds_from_env};
use corering_simulator::{CrashKind, Disk, Rng, Sim, SimConfig};

const KS: Keyspace = Keyspace::DEFAULT;
/// Ample for the data, and small enough for tables of 256 KiB.
const CAPACITY: u64 = 64 << 20;
const KEYS: u64 = 1500;
const CRASHES: u64 = 6;
/// Several times the writes between two large compactions.
const WRITES_MAX: u64 = 20_000;

/// Each value repeats its number.
type Model = BTreeMap<u64, u64>;

fn value(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(500)
}

fn verify(client: &Client, snapshot: &Snapshot, model: &Model) {
    let mut scan = client.scan(snapshot, ScanRange::all(KS)).unwrap();
    for key in 0..KEYS {
        let expected = model.get(&key).copied().map(value);
        let found = client.get_at(snapshot, KS, &key.to_be_bytes()).unwrap();
        assert!(found.map(|found| found.bytes.to_vec()) == expected, "a get of key {key}");
        if let Some(expected) = expected {
            let (row_key, row) = scan.next_ref().unwrap().unwrap();
            assert!(row_key == key.to_be_bytes() && row.bytes == expected, "the scan at key {key}");
        }
    }
    assert!(scan.next_ref().unwrap().is_none());
}

async fn delete_range(client: &Client, model: &mut Model, key: u64) {
    let [lower, upper] = [key, key + 100].map(|end| Bound::Included(end.to_be_bytes().to_vec()));
    client.delete_range(ScanRange { lower, upper, ..ScanRange::all(KS) }, WriteOptions::default()).await.unwrap();
    model.retain(|other, _| !(key..=key + 100).contains(other));
}

async fn write(client: &Client, model: &mut Model, rng: &mut Rng) {
    let (key, options) = (rng.below(KEYS), WriteOptions::default());
    if rng.one_in(30) {
        client.delete(KS, &key.to_be_bytes(), options).await.unwrap();
        model.remove(&key);
    } else {
        let number = rng.below(u64::MAX);
        client.put(KS, &key.to_be_bytes(), &value(number), options).await.unwrap();
        model.insert(key, number);
    }
}

/// Writes until `parts` parts have been installed that did not complete their compactions.
async fn write_through_parts(engine: &Engine, model: &mut Model, rng: &mut Rng, mut parts: u64, deletes_ranges: bool) {
    let client = engine.client();
    let progress = || {
        let stats = engine.stats();
        (stats.sum(|shard| shard.counters.merges + shard.counters.checkpoints), stats.sum(|shard| shard.table_bytes))
    };
    let mut old = (client.snapshot_async().await.unwrap(), model.clone());
    for _ in 0..WRITES_MAX {
        let before = progress();
        write(&client, model, rng).await;
        if progress().0 == before.0 && progress().1 != before.1 {
            // Only now: a compaction that starts with a range tombstone to drop is not split.
            if deletes_ranges {
                delete_range(&client, model, rng.below(KEYS)).await;
            }
            verify(&client, &old.0, &old.1);
            old = (client.snapshot_async().await.unwrap(), model.clone());
            verify(&client, &old.0, model);
            parts -= 1;
            if parts == 0 {
                return;
            }
        }
    }
    panic!("no compaction ran in parts");
}

fn crash_between_parts(seed: u64) -> Result<(), String> {
    let config = SimConfig { step_budget: 50_000_000, capacity: Some(CAPACITY), ..SimConfig::of_seed(seed) };
    let sim = Sim::with(seed, config, Disk::new());
    let mut state = (Model::new(), Rng::stream(seed, "writes"));
    for round in 0..=CRASHES {
        let (host, (mut model, mut rng)) = (sim.host(), state);
        let options = Options {
            shards: Some(1),
            segment_bytes: 256 << 10,
            memtable_bytes: 256 << 10,
            compression: Compression::None,
            ..Options::default()
        };
        let result = sim.block_on(async move {
            let engine = Engine::open_on(host, options).await.unwrap();
            let client = engine.client();
            client.in_order().await.unwrap();
            verify(&client, &client.snapshot_async().await.unwrap(), &model);
            write_through_parts(&engine, &mut model, &mut rng, 1 + round, seed % 2 == 1).await;
            // The last handle must not be dropped while its shards run.
            std::mem::forget(engine);
            (model, rng)
        });
        state = result.map_err(|error| error.to_string())?;
        sim.crash(if round.is_multiple_of(2) { CrashKind::Machine } else { CrashKind::Process });
    }
    sim.power_off();
    Ok(())
}

#[test]
fn reads_match_the_model_between_the_parts_of_a_compaction_and_after_crashes_there() {
    let (_, failures) = run_seeds(seeds_from_env(0..4), 1, 1, crash_between_parts, |_, _| ());
    if let Some(failure) = failures.first() {
        panic!("seed {}: {}; run it again with SIM_SEEDS={}", failure.seed, failure.message, failure.seed);
    }
}
