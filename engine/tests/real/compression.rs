//! Compressed SSTables: the space that they save and the memory needed to read them.

use std::time::{Duration, Instant};

use corering_engine::{Compression, Durability, Engine, Keyspace, Options, ScanRange, WriteOptions};
use tempfile::TempDir;

const KS: Keyspace = Keyspace(0);
const MEMORY: u64 = 8 << 20;

fn value(n: u32) -> Vec<u8> {
    let line = |i: u32| format!(r#"{{"order":{n},"item":{},"state":"shipped"}},"#, n.wrapping_mul(i + 77) % 1000);
    (0..24).map(line).collect::<String>().into_bytes()
}

fn open(dir: &TempDir, compression: Compression) -> Engine {
    let options = Options { shards: Some(1), durability: Durability::None, compression, ..Options::default() };
    Engine::open(dir.path(), Options { memory: Some(MEMORY), ..options }).unwrap()
}

fn fill(engine: &Engine, keys: u32) {
    let client = engine.client();
    (0..keys).for_each(|n| _ = client.put(KS, &n.to_be_bytes(), &value(n), WriteOptions::default()).wait().unwrap());
    engine.compact().unwrap();
}

fn read(engine: &Engine, keys: impl Iterator<Item = u32>) {
    keys.for_each(|n| assert_eq!(engine.client().get(KS, &n.to_be_bytes()).unwrap().unwrap().bytes, value(n)));
}

#[test]
fn tables_of_every_codec_are_readable_and_compaction_writes_the_configured_one() {
    let dir = TempDir::new().unwrap();
    fill(&open(&dir, Compression::Lz4), 2000);
    let [none, zstd, lz4] = [Compression::None, Compression::Zstd, Compression::Lz4].map(|compression| {
        let engine = open(&dir, compression);
        read(&engine, 0..2000);
        engine.compact().unwrap();
        engine.stats().sum(|shard| shard.table_bytes)
    });
    assert!(zstd < lz4 && lz4 < none / 3, "none {none}, lz4 {lz4}, zstd {zstd}");
}

#[test]
fn the_block_cache_stays_within_its_budget_and_open_scans_survive_eviction() {
    const KEYS: u32 = 16_000;
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, Compression::Lz4);
    fill(&engine, KEYS);
    let (client, cached_bytes) = (engine.client(), || engine.stats().sum(|shard| shard.unpacked_bytes));
    let scan = || client.scan(&client.view().unwrap(), ScanRange::all(KS)).unwrap();
    assert_eq!(scan().count(), KEYS as usize);
    assert!(cached_bytes() < 256 << 10, "a single scan must not fill the block cache: {}", cached_bytes());

    read(&engine, 0..100);
    let earlier_scan = scan();
    std::thread::scope(|scope| {
        scope.spawn(|| read(&engine, (0..KEYS).rev()));
        scope.spawn(|| engine.compact().unwrap());
    });
    read(&engine, 0..KEYS);
    let start = Instant::now();
    while cached_bytes() > MEMORY / 8 {
        assert!(start.elapsed() < Duration::from_secs(30), "{} bytes remain in the block cache", cached_bytes());
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(earlier_scan.map(|entry| entry.unwrap().value.bytes).eq((0..KEYS).map(value)));
}
