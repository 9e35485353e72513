//! An idle log releases its files. Values that are served from memory stay there.

use std::collections::BTreeMap;
use std::time::Duration;

use corering_engine::{Compression, Durability, Engine, Keyspace, Options, WriteBatch, WriteOptions};
use corering_simulator::{Disk, Sim, SimConfig};

const KS: Keyspace = Keyspace::DEFAULT;
const MB: u64 = 1 << 20;
const VALUE: usize = 32 << 10;
/// These keys fill segments that grow to 32 MB, and a quarter of the last one.
const KEYS: u64 = 40 * MB / VALUE as u64;
/// The largest segment beside a memtable of the default size.
const SHORT: u64 = 16 * MB;
/// The disk usage of a shard with two such segments and little else.
const SMALL: u64 = 2 * SHORT + 4 * MB;

struct Db {
    sim: Sim,
    engine: Engine,
}

impl Db {
    fn open() -> Db {
        Db::with_memtables(256 * MB)
    }

    fn with_memtables(memtable_bytes: u64) -> Db {
        let sim = Sim::with(1, SimConfig { step_budget: 20_000_000, ..SimConfig::of_seed(1) }, Disk::new());
        let options = Options { shards: Some(1), memtable_bytes, compression: Compression::None, ..Options::default() };
        let engine = sim.block_on(Engine::open_on(sim.host(), options)).unwrap().unwrap();
        Db { sim, engine }
    }

    fn write(&self, keys: impl Iterator<Item = u64>, change: impl Fn(&mut WriteBatch, &[u8])) {
        let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        for key in keys {
            let mut batch = WriteBatch::new();
            change(&mut batch, &key.to_be_bytes());
            self.sim.block_on(async { self.engine.client().write_batch(batch, options).await }).unwrap().unwrap();
        }
    }

    fn put(&self, keys: impl Iterator<Item = u64>) {
        self.write(keys, |batch, key| _ = batch.put(KS, key, &vec![7; VALUE]));
    }

    /// The number of tables and the bytes on disk after two idle minutes.
    fn idle(&self) -> (u64, u64) {
        self.sim.block_on(self.sim.executor("timer").sleep(Duration::from_secs(120))).unwrap();
        (self.engine.stats().sum(|shard| shard.tables), self.bytes())
    }

    fn bytes(&self) -> u64 {
        self.sim.disk(|disk| disk.bytes_used())
    }

    /// Whether the active segment and the preallocated one are both short.
    fn uses_short_segments(&self) -> bool {
        let files = self.sim.disk(|disk| disk.files());
        let segments: BTreeMap<_, _> = files.into_iter().filter(|(name, _)| name.contains(".seg")).collect();
        segments.values().rev().take(2).all(|bytes| *bytes <= SHORT)
    }

    fn close(self) {
        self.sim.block_on(self.engine.close_async()).unwrap().unwrap();
        self.sim.power_off();
    }
}

#[test]
fn values_stay_in_memory_until_they_are_deleted() {
    for overwrites in [0, 800] {
        let db = Db::open();
        db.put(0..KEYS);
        let loaded = db.bytes();
        let (tables, after_idle) = db.idle();
        assert_eq!(tables, 0);
        assert!(
            after_idle + 32 * MB < loaded,
            "the large preallocated segment is removed: {loaded} bytes, then {after_idle}"
        );
        db.put(0..overwrites);
        db.write(0..KEYS, |batch, key| _ = batch.delete(KS, key));
        assert_eq!(db.uses_short_segments(), overwrites > 0, "{:?}", db.sim.disk(|disk| disk.files()));
        let (_, emptied) = db.idle();
        assert!(emptied < SMALL, "{emptied} bytes after {overwrites} overwrites");
        db.close();
    }
}

#[test]
fn default_memtables_have_short_segments_which_an_idle_log_releases_too() {
    let db = Db::with_memtables(64 * MB);
    db.put((0..KEYS).map(|key| key % 10));
    assert!(db.uses_short_segments(), "{:?}", db.sim.disk(|disk| disk.files()));
    let (tables, bytes) = db.idle();
    assert!(tables > 0 && bytes < SMALL / 2, "{tables} tables, {bytes} bytes");
    db.close();
}

#[test]
fn an_idle_log_of_mostly_overwritten_values_is_flushed_and_trimmed() {
    let db = Db::open();
    db.put((0..KEYS).map(|key| key % 10));
    let (tables, bytes) = db.idle();
    assert!(tables > 0 && bytes < SMALL, "{tables} tables, {bytes} bytes");
    assert_eq!(db.engine.client().get(KS, &9_u64.to_be_bytes()).unwrap().unwrap().bytes, vec![7; VALUE]);
    db.close();
}
