//! Sustained writes: the sorted runs, the tables and the garbage stay within their bounds, and a
//! shard at its size limit refuses writes cleanly.

use std::collections::BTreeMap;
use std::time::Duration;

use corering_engine::report::ShardStats;
use corering_engine::{Compression, Durability, Engine, Keyspace, Options, Result, WriteOptions};
use corering_simulator::{Disk, Rng, Sim, SimConfig};

use crate::support::{check_closed, for_each_seed};

const KS: Keyspace = Keyspace::DEFAULT;
/// Tables have 512 KiB on a disk of this size.
const CAPACITY: u64 = 128 << 20;
const SMALL: usize = 2_000;
const LARGE: usize = 20_000;

struct Writer<'a> {
    sim: &'a Sim,
    engine: Engine,
    rng: Rng,
    /// The byte that each key's value repeats, and its length.
    model: BTreeMap<u64, (u8, usize)>,
}

impl Writer<'_> {
    async fn put(&mut self, key: u64, len: usize) -> Result<ShardStats> {
        let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
        let fill = self.rng.below(256) as u8;
        self.engine.client().put(KS, &key.to_be_bytes(), &vec![fill; len], options).await?;
        self.model.insert(key, (fill, len));
        Ok(self.engine.stats().shards.remove(0))
    }
}

/// Runs `test`, and then checks the data and the files.
fn with_writer(
    seeds: u64,
    adjust: fn(&mut Options),
    test: impl AsyncFn(&mut Writer<'_>) + Sync + std::panic::RefUnwindSafe,
) {
    for_each_seed(0..seeds, |seed| {
        let config = SimConfig { step_budget: 100_000_000, capacity: Some(CAPACITY), ..SimConfig::of_seed(seed) };
        let sim = Sim::with(seed, config, Disk::new());
        let mut options = Options {
            shards: Some(1),
            segment_bytes: 256 << 10,
            memtable_bytes: 128 << 10,
            compression: Compression::None,
            ..Options::default()
        };
        // Every other seed reads its new tables back past the page cache.
        options.limits.machine_memory = seed % 2;
        adjust(&mut options);
        let outcome = sim.block_on(async {
            let engine = Engine::open_on(sim.host(), options).await.unwrap();
            let mut writer = Writer { sim: &sim, engine, rng: Rng::stream(seed, "writes"), model: BTreeMap::new() };
            test(&mut writer).await;
            for (key, (fill, len)) in &writer.model {
                let found = writer.engine.client().get(KS, &key.to_be_bytes()).unwrap();
                assert!(found.is_some_and(|found| found.bytes == vec![*fill; *len]), "key {key}");
            }
            writer.engine.close_async().await.unwrap();
            check_closed(&sim.host()).await
        });
        outcome.map_err(|stop| stop.to_string())?
    });
}

#[test]
fn a_writer_that_outruns_compaction_leaves_at_most_24_runs() {
    with_writer(
        4,
        |options| options.memtable_bytes = 64 << 10,
        async |writer| {
            for _ in 0..12_000 {
                let key = writer.rng.below(u64::MAX);
                let runs = writer.put(key, SMALL).await.unwrap().runs;
                assert!(runs <= 24, "{runs} runs");
            }
        },
    );
}

#[test]
fn ascending_keys_are_written_to_tables_only_once() {
    with_writer(
        2,
        |_| (),
        async |writer| {
            for key in 0..5_000 {
                writer.put(key, SMALL).await.unwrap();
            }
            let shard = writer.engine.stats().shards.remove(0);
            assert!(shard.counters.merges > 5 && shard.tables >= shard.counters.checkpoints, "{shard:?}");
        },
    );
}

#[test]
fn overwritten_large_values_are_collected_while_writes_go_on() {
    const KEYS: u64 = 400;
    with_writer(
        4,
        |_| (),
        async |writer| {
            let mut peak = 0;
            for _ in 0..8 * KEYS {
                let key = writer.rng.below(KEYS);
                peak = peak.max(writer.put(key, LARGE).await.unwrap().table_bytes);
            }
            // A sweep starts at 1.54 times the live values, and flushes are slowest at 1.32 times that. The
            // keys and the padding of tables add a tenth.
            assert!(peak < 225 * KEYS * LARGE as u64 / 100, "{peak} bytes");
        },
    );
}

#[test]
fn a_shard_grows_its_tables_up_to_its_limit_and_then_accepts_only_deletes() {
    const TABLES: u64 = 64;
    const BYTES: u64 = 32 << 20;
    let limit = |options: &mut Options| (options.limits.tables, options.limits.shard_bytes) = (TABLES, BYTES);
    with_writer(4, limit, async |writer| {
        let len = if writer.sim.seed() < 2 { SMALL } else { LARGE };
        let error = loop {
            let key = writer.rng.below(u64::MAX);
            match writer.put(key, len).await {
                Ok(shard) => assert!(shard.tables <= TABLES, "{shard:?}"),
                Err(error) => break error,
            }
        };
        assert!(error.is_no_space() && error.to_string().contains(&format!("its limit of {BYTES} bytes")), "{error}");
        assert!((writer.model.len() * len) as u64 > BYTES / 2);
        for (key, _) in writer.model.extract_if(.., |key, _| key % 3 == 0) {
            let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
            assert!(writer.engine.client().delete(KS, &key.to_be_bytes(), options).await.unwrap());
        }
        writer.sim.executor("timer").sleep(Duration::from_secs(60)).await;
        writer.put(1, len).await.unwrap();
    });
}

#[test]
fn a_write_burst_defers_flushes_and_compactions_only_while_it_lasts() {
    let adjust = |options: &mut Options| (options.memtable_bytes, options.segment_bytes) = (1 << 20, 1 << 20);
    with_writer(1, adjust, async |writer| {
        let (mut runs_max, mut last) = (0, None);
        for key in 0..12_000 {
            let shard = writer.put(key % 500, 10_000).await.unwrap();
            (runs_max, last) = (runs_max.max(shard.runs), Some(shard));
        }
        let busy = last.unwrap();
        writer.sim.executor("timer").sleep(Duration::from_secs(5)).await;
        let idle = writer.engine.stats().shards.remove(0);
        assert!(runs_max > 13 && busy.counters.checkpoints < 100, "{runs_max} runs; {busy:?}");
        assert!(idle.runs <= 6 && idle.sealed_memtables == 0, "{idle:?}");
    });
}
