//! Pinned values, and the reader of a forked child. `bindings/c/tests/fork.c` does the forking.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use corering_engine::{Compression, Durability, Engine, Keyspace, Options, ScanRange, WriteOptions};

const KS: Keyspace = Keyspace::DEFAULT;

fn open(dir: &Path, compression: Compression) -> Engine {
    let options = Options { shards: Some(1), durability: Durability::None, compression, ..Options::default() };
    Engine::open(dir, options).unwrap()
}

fn put(engine: &Engine, key: &[u8], value: &[u8]) {
    engine.client().put(KS, key, value, WriteOptions::default()).wait().unwrap();
}

#[test]
fn a_pinned_value_is_not_copied_and_outlives_its_database_and_its_file() {
    for compression in [Compression::None, Compression::Lz4] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), compression);
        let pin = |key: &[u8]| engine.client().get_pinned(KS, key).unwrap().unwrap();
        put(&engine, b"table", &[1; 3000]);
        engine.checkpoint().unwrap();
        put(&engine, b"memory", &[2; 3000]);
        let (in_table, in_memory) = (pin(b"table"), pin(b"memory"));
        assert_eq!((in_table.as_ptr(), in_memory.as_ptr()), (pin(b"table").as_ptr(), pin(b"memory").as_ptr()));
        let snapshot = engine.client().snapshot().unwrap();
        put(&engine, b"memory", b"new");
        assert_eq!(*engine.client().get_pinned_at(&snapshot, KS, b"memory").unwrap().unwrap(), [2; 3000]);
        assert!(engine.client().get_pinned(KS, b"none").unwrap().is_none());
        let table = fs::read_dir(dir.path().join("shard-0000/tables")).unwrap().next().unwrap().unwrap().path();
        let old_file = fs::File::open(&table).unwrap();
        drop((snapshot, engine));

        let engine = open(dir.path(), compression);
        put(&engine, b"table", b"new");
        engine.compact().unwrap();
        let start = Instant::now();
        while table.exists() {
            assert!(start.elapsed() < Duration::from_secs(60), "the old table is never removed");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(old_file.metadata().unwrap().len() > 0, "a mapped table was truncated");
        assert!(*in_table == [1; 3000] && *in_memory == [2; 3000]);
    }
}

#[test]
fn the_statistics_count_the_memtable_that_a_pinned_value_keeps() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Compression::None);
    let memory = || engine.stats().sum(|shard| shard.memory_bytes);
    (0..200).for_each(|key| put(&engine, &[key], &[key; 10_000]));
    let pinned = engine.client().get_pinned(KS, &[7]).unwrap();
    engine.checkpoint().unwrap();
    assert!(memory() > 2_000_000, "{}", memory());
    drop(pinned);
    let deadline = Instant::now() + Duration::from_secs(60);
    while memory() > 1_000_000 {
        assert!(Instant::now() < deadline, "{}", memory());
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_short_pinned_value_is_a_copy() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Compression::None);
    put(&engine, b"key", b"12345678");
    let [one, other] = [(); 2].map(|()| engine.client().get_pinned(KS, b"key").unwrap().unwrap());
    assert!(*one == *b"12345678" && one.as_ptr() != other.as_ptr());
}

#[test]
fn a_table_that_no_other_open_maps_is_still_truncated_before_its_removal() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Compression::None);
    put(&engine, b"key", b"old");
    engine.checkpoint().unwrap();
    let table = fs::read_dir(dir.path().join("shard-0000/tables")).unwrap().next().unwrap().unwrap().path();
    let old_file = fs::File::open(&table).unwrap();
    put(&engine, b"key", b"new");
    engine.compact().unwrap();
    let start = Instant::now();
    while old_file.metadata().unwrap().len() > 0 {
        assert!(start.elapsed() < Duration::from_secs(60), "the old table is never truncated");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_value_in_pieces_is_pinned_whole() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Compression::None);
    let client = engine.client();
    client.run(b"long", WriteOptions::default(), |tx| tx.patch(KS, b"long", &[(50_000, b"x")])).wait().unwrap();
    assert!(*client.get_pinned(KS, b"long").unwrap().unwrap() == [&[0; 50_000][..], b"x"].concat());
}

#[test]
fn the_reader_of_a_child_sees_the_replayed_log_and_bounds_its_cache() {
    const KEYS: u32 = 12_000;
    const MEMORY: u64 = 8 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (live, killed) = (dir.path().join("live"), dir.path().join("killed"));
    let engine = open(&live, Compression::Lz4);
    (0..KEYS).for_each(|key| put(&engine, &key.to_be_bytes(), &[key as u8; 1000]));
    engine.checkpoint().unwrap();
    // These are only in the log.
    (0..500u32).for_each(|key| drop(engine.client().delete(KS, &key.to_be_bytes(), WriteOptions::default()).wait()));
    engine.client().sync().wait().unwrap();
    corering_proof::files::copy_as_killed(&live, &killed);
    assert!(engine.reader_after_fork().is_err(), "the database is writable");

    let read_only = Options { read_only: true, memory: Some(MEMORY), ..Options::default() };
    let engine = Engine::open(&killed, read_only.clone()).unwrap();
    let reader = engine.reader_after_fork().unwrap();
    let snapshot = reader.snapshot().unwrap();
    for _ in 0..2 {
        assert_eq!(reader.scan(&snapshot, ScanRange::all(KS)).unwrap().count(), KEYS as usize - 500);
    }
    // Without a fork, the engine's threads could replace the reader's caches. Use a database with
    // nothing to flush.
    drop((snapshot, reader, engine));
    open(&killed, Compression::Lz4).close().unwrap();
    let engine = Engine::open(&killed, read_only).unwrap();
    let reader = engine.reader_after_fork().unwrap();
    let mut peak = 0;
    for key in (500..KEYS).chain(500..KEYS) {
        assert_eq!(reader.get(KS, &key.to_be_bytes()).unwrap().unwrap().bytes, [key as u8; 1000]);
        peak = peak.max(reader.cached_bytes());
    }
    assert!(peak > MEMORY / 16 && peak < MEMORY * 2 / 3, "{peak} bytes cached");
}
