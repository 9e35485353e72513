//! Compaction of SSTables that a reader is still using.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use corering_engine::check::stat;
use corering_engine::{Durability, Engine, Expiry, Keyspace, Options, ScanRange, WriteOptions};

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u32 = 4000;
const VALUE_LEN: usize = 500;

fn options() -> Options {
    Options { shards: Some(1), ..Options::default() }
}

fn put_all(engine: &Engine, fill: u8) {
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    for key in 0..KEYS {
        engine.client().put(KS, &key.to_be_bytes(), &[fill; VALUE_LEN], options).wait().unwrap();
    }
    engine.checkpoint().unwrap();
}

fn table_files(dir: &Path) -> BTreeSet<PathBuf> {
    let paths = std::fs::read_dir(dir.join("shard-0000/tables")).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|end| end == "table")).collect()
}

fn table_file_count(dir: &Path) -> usize {
    table_files(dir).len()
}

fn table_count(engine: &Engine) -> usize {
    engine.stats().sum(|shard| shard.tables) as usize
}

fn wait_until(engine: &Engine, dir: &Path, condition: impl Fn(usize, usize) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition(table_file_count(dir), table_count(engine)) {
        assert!(Instant::now() < deadline, "{} files, {} tables", table_file_count(dir), table_count(engine));
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits until a compaction has finished while its input files still exist.
fn wait_for_compaction(engine: &Engine, dir: &Path) {
    // Six runs or fewer do not trigger a compaction.
    wait_until(engine, dir, |files, tables| tables <= 6 && files > tables);
}

#[test]
fn a_scan_keeps_reading_compacted_tables_and_their_files_are_removed_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), options()).unwrap();
    for fill in 0..4 {
        put_all(&engine, fill);
    }
    let snapshot = engine.client().snapshot().unwrap();
    let mut scan = engine.client().scan(&snapshot, ScanRange::all(KS)).unwrap();
    let first = scan.next().unwrap().unwrap();
    assert_eq!(first.value.bytes, [3; VALUE_LEN]);
    let before = engine.stats().sum(|shard| shard.counters.merges);
    for fill in 4..12 {
        put_all(&engine, fill);
    }
    wait_for_compaction(&engine, dir.path());
    assert!(engine.stats().sum(|shard| shard.counters.merges) > before);
    // The removal of a later table, which has no reader, shows that the scan's were passed over.
    engine.compact().unwrap();
    let earlier = table_files(dir.path());
    put_all(&engine, 11);
    let unread = &table_files(dir.path()) - &earlier;
    engine.compact().unwrap();
    assert!(!unread.is_empty());
    wait_until(&engine, dir.path(), |_, _| table_files(dir.path()).is_disjoint(&unread));
    let rest: Vec<_> = scan.by_ref().map(Result::unwrap).collect();
    assert_eq!(rest.len(), KEYS as usize - 1);
    assert!(rest.iter().all(|entry| entry.value.bytes == [3; VALUE_LEN]));
    assert!(table_file_count(dir.path()) > table_count(&engine));
    drop(scan);
    wait_until(&engine, dir.path(), |files, tables| files == tables);
    // Files that are still being read are removed when the engine closes.
    let scan = engine.client().scan(&snapshot, ScanRange::all(KS)).unwrap();
    for fill in 12..20 {
        put_all(&engine, fill);
    }
    // A compaction that is still running would leave unfinished tables. None follows a full one.
    engine.compact().unwrap();
    assert!(table_file_count(dir.path()) > table_count(&engine));
    drop(snapshot);
    engine.close().unwrap();
    assert_eq!(table_file_count(dir.path()) as u64, stat(dir.path()).unwrap().shards[0].tables);
    drop(scan);
}

#[test]
fn a_full_compaction_leaves_one_run_without_invisible_versions() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), Options { shards: Some(2), ..Options::default() }).unwrap();
    let client = engine.client();
    engine.compact().unwrap();
    assert_eq!(table_count(&engine), 0, "there is nothing to compact");
    for fill in 0..3 {
        put_all(&engine, fill);
    }
    let bytes = || engine.stats().sum(|shard| shard.table_bytes);
    let three_times = bytes();
    for key in 0..KEYS / 2 {
        client.delete(KS, &key.to_be_bytes(), WriteOptions::default()).wait().unwrap();
    }
    engine.compact().unwrap();
    assert!(engine.stats().shards.iter().all(|shard| shard.runs == 1));
    let half = bytes();
    assert!(half < three_times / 5, "{half} of {three_times} bytes");
    let get = |key: u32| client.get(KS, &key.to_be_bytes()).unwrap().map(|value| value.bytes);
    assert_eq!((get(KEYS / 2 - 1), get(KEYS / 2)), (None, Some(vec![2; VALUE_LEN])));

    // Expired values are dropped even when there is only one run.
    let soon = WriteOptions { expiry: Expiry::at_ms(client.clock().wall_ms() + 1), ..WriteOptions::default() };
    for key in KEYS / 2..KEYS * 3 / 4 {
        client.put(KS, &key.to_be_bytes(), &[4; VALUE_LEN], soon).wait().unwrap();
    }
    engine.compact().unwrap();
    std::thread::sleep(Duration::from_millis(5));
    engine.compact().unwrap();
    assert!(bytes() < half * 2 / 3, "{} of {half} bytes", bytes());
    assert_eq!((get(KEYS / 2), get(KEYS - 1)), (None, Some(vec![2; VALUE_LEN])));
    engine.close().unwrap();
    assert!(engine.compact().is_err());
}
