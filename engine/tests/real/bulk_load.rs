//! Bulk loads on real files and threads, and how they meet the engine's other features.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_engine::backup::restore;
use corering_engine::runtime::Host;
use corering_engine::runtime::host::Machine;
use corering_engine::salvage::salvage;
use corering_engine::{
    Client, CommitTs, Durability, Engine, Error, Expiry, KEY_LEN_MAX, Keyspace, Load, LoadOrder, LoadPhase, NewSession,
    Options, RestoreOptions, ScanRange, TransactionOptions, Watch, WatchKeys, WatchOptions, WriteOptions,
};
use corering_format::manifest::Manifest;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;

const KS: Keyspace = Keyspace(2);
/// So many entries are too large for a batch.
const KEYS: u32 = 2000;

fn options() -> Options {
    Options { shards: Some(3), memtable_bytes: 64 << 10, durability: Durability::None, ..Options::default() }
}

fn key(number: u32) -> Vec<u8> {
    format!("{number:06}").into_bytes()
}

fn filled(client: &Client, fill: u8) -> Load {
    let mut load = client.load(LoadOrder::Sorted).unwrap();
    (0..KEYS).for_each(|number| load.put(KS, &key(number), &[fill; 100], Expiry::NEVER).unwrap());
    load
}

fn load_all(client: &Client, fill: u8) -> CommitTs {
    filled(client, fill).commit().wait().unwrap()
}

fn put(client: &Client, key: &[u8], value: &[u8]) -> CommitTs {
    client.put(KS, key, value, WriteOptions::default()).wait().unwrap()
}

fn contents(client: &Client, keyspace: Keyspace) -> BTreeMap<Vec<u8>, (Vec<u8>, Expiry)> {
    let scan = client.scan(&client.view().unwrap(), ScanRange::all(keyspace)).unwrap();
    scan.map(Result::unwrap).map(|entry| (entry.key, (entry.value.bytes, entry.value.expiry))).collect()
}

fn table_files(dir: &Path) -> usize {
    (0..3).map(|shard| std::fs::read_dir(dir.join(format!("shard-{shard:04}/tables"))).unwrap().count()).sum()
}

/// The input has over a hundred chunks per shard, so runs are merged on the way.
#[test]
fn unsorted_input_over_existing_data_equals_an_ordered_map() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 8 << 10, ..options() };
    let engine = Engine::open(dir.path(), options.clone()).unwrap();
    let (client, mut expected) = (engine.client(), [BTreeMap::new(), BTreeMap::new()]);
    for number in (0..9000).step_by(50) {
        put(&client, &key(number), b"old");
        expected[0].insert(key(number), (b"old".to_vec(), Expiry::NEVER));
    }
    let (mut load, later) = (client.load(LoadOrder::Unsorted).unwrap(), client.clock().wall_ms() + 3_600_000);
    for n in 0..12_000_u32 {
        let hash = n.wrapping_mul(0x9e37_79b9) >> 8;
        let (space, name) = (hash as usize % 2, if n % 1000 == 1 { Vec::new() } else { key(hash / 2 % 4000) });
        let value = n.to_le_bytes().repeat(if n == 5000 { 100_000 } else { n as usize % 40 });
        let expiry = [Expiry::NEVER, Expiry::at_ms(later), Expiry::at_ms(1)][n as usize % 3];
        load.put(Keyspace(KS.0 + space as u16), &name, &value, expiry).unwrap();
        match expiry == Expiry::at_ms(1) {
            true => expected[space].remove(&name),
            false => expected[space].insert(name, (value, expiry)),
        };
    }
    assert!(table_files(dir.path()) < 3 * 50, "{} files", table_files(dir.path()));
    let monitor = load.monitor();
    let buffered = monitor.progress().bytes - monitor.progress().written_bytes;
    assert!(buffered <= 3 * (options.memtable_bytes + 400), "{buffered} bytes are in memory");
    load.commit().wait().unwrap();
    assert_eq!((monitor.progress().phase, monitor.progress().entries), (LoadPhase::Committed, 12_000));
    assert!([contents(&client, KS), contents(&client, Keyspace(KS.0 + 1))] == expected);
    engine.compact().unwrap();
    engine.close().unwrap();
    let engine = Engine::open(dir.path(), Options { shards: Some(2), ..options }).unwrap();
    assert!([contents(&engine.client(), KS), contents(&engine.client(), Keyspace(KS.0 + 1))] == expected);
}

#[test]
fn sorted_input_is_written_once_and_bypasses_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), options()).unwrap();
    let version = load_all(&engine.client(), 1);
    assert_eq!(engine.client().get(KS, &key(7)).unwrap().unwrap().version, version);
    assert_eq!(engine.stats().sum(|shard| shard.counters.write_bytes), 0);
    // A merge would have used further file numbers.
    assert!(dir.path().join("shard-0000/tables/0000000001.table").exists());
    assert_eq!(table_files(dir.path()), 3);
    assert!(put(&engine.client(), b"next", b"") > version);
}

/// The writer's memory grows with the keys of a table, so many small entries need several tables.
#[test]
fn a_load_of_many_small_entries_is_split_into_tables() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), Options { shards: Some(1), ..options() }).unwrap();
    let (client, numbers) = (engine.client(), 0..300_000_u32);
    let mut load = client.load(LoadOrder::Sorted).unwrap();
    numbers.clone().for_each(|number| load.put(KS, &number.to_be_bytes(), b"", Expiry::NEVER).unwrap());
    load.commit().wait().unwrap();
    assert_eq!(engine.stats().sum(|shard| shard.tables), 3);
    let scan = client.scan(&client.view().unwrap(), ScanRange::all(KS)).unwrap();
    assert!(scan.map(|entry| entry.unwrap().key).eq(numbers.map(u32::to_be_bytes)));
}

#[test]
fn input_that_is_not_sorted_as_declared_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), options()).unwrap();
    for (bad, how) in [(KEYS - 1, "repeats"), (5, "sorts before")] {
        let mut load = filled(&engine.client(), 1);
        load.put(Keyspace(0), b"", b"another keyspace has its own order", Expiry::NEVER).unwrap();
        let error = load.put(KS, &key(bad), b"", Expiry::NEVER).unwrap_err().to_string();
        assert!(error.contains(&format!("entry {} {how}", KEYS + 2)), "{error}");
        assert_eq!((load.progress().phase, table_files(dir.path())), (LoadPhase::Failed, 0));
        assert_eq!(load.put(KS, b"z", b"", Expiry::NEVER).unwrap_err().to_string(), error);
        assert_eq!(load.commit().wait().unwrap_err().to_string(), error);
    }
    assert!(contents(&engine.client(), KS).is_empty());
}

#[test]
fn an_invalid_entry_is_refused_and_the_load_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), options()).unwrap();
    let mut load = filled(&engine.client(), 1);
    assert!(matches!(load.put(KS, &vec![b'z'; KEY_LEN_MAX + 1], b"", Expiry::NEVER), Err(Error::KeyTooLarge { .. })));
    assert!(matches!(load.put(Keyspace::FIRST_INTERNAL, b"z", b"", Expiry::NEVER), Err(Error::InvalidArgument { .. })));
    load.commit().wait().unwrap();
    engine.close().unwrap();
    let engine = Engine::open(dir.path(), Options { read_only: true, ..Options::default() }).unwrap();
    assert_eq!(contents(&engine.client(), KS).len(), KEYS as usize);
    assert!(engine.client().load(LoadOrder::Sorted).is_err_and(|error| error.is_read_only()));
}

#[test]
fn no_reader_sees_part_of_a_load() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), options()).unwrap();
    let (client, is_done) = (engine.client(), AtomicBool::new(false));
    load_all(&client, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut newest = 0;
            for number in (0..KEYS).cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let fill = client.get(KS, &key(number)).unwrap().unwrap().bytes[0];
                assert!(fill >= newest, "a get saw load {fill} after load {newest}");
                newest = fill;
            }
        });
        let written = scope.spawn(|| {
            let increments = (0..).take_while(|_| !is_done.load(Ordering::Relaxed));
            increments.fold(0, |count, _| {
                let sum = client.incr(Keyspace(0), b"n", 1, WriteOptions::default()).wait().unwrap();
                assert_eq!(sum, count + 1);
                sum
            })
        });
        // More loads than a shard may have runs, so that compactions take part.
        let loaded = scope.spawn(|| (1..=12).for_each(|fill| _ = load_all(&client, fill))).join();
        is_done.store(true, Ordering::Relaxed);
        loaded.unwrap();
        let count = written.join().unwrap();
        assert_eq!(client.incr(Keyspace(0), b"n", 0, WriteOptions::default()).wait().unwrap(), count);
    });
}

#[test]
fn a_transaction_that_read_a_loaded_key_conflicts() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), options()).unwrap();
    let client = engine.client();
    let read = |name: &[u8]| {
        let mut transaction = client.begin(TransactionOptions::default()).unwrap();
        assert!(transaction.get(KS, name).unwrap().is_none());
        transaction.put(Keyspace(0), name, b"written").unwrap();
        transaction
    };
    let (mut loaded, mut other) = (read(&key(1)), read(b"other"));
    load_all(&client, 1);
    assert!(loaded.get(KS, &key(2)).unwrap().is_none());
    assert!(loaded.commit().wait().is_err_and(|error| error.is_lost_race()));
    other.commit().wait().unwrap();
}

#[test]
fn scans_and_counts_include_keys_loaded_into_a_deleted_range() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), Options { memtable_bytes: 512 << 10, ..options() }).unwrap();
    let client = engine.client();
    load_all(&client, 1);
    for number in 0..KEYS {
        client.delete(KS, &key(number), WriteOptions::default()).wait().unwrap();
    }
    (0..20).for_each(|number| _ = put(&client, &key(KEYS + number), b"beyond"));
    let count = || {
        let known = || futures_lite::future::block_on(client.key_counts()).unwrap();
        if known().is_none() {
            let mut counting = client.count_keys(3).unwrap().unwrap();
            while counting.pass(1000).unwrap() {}
        }
        known().unwrap()[usize::from(KS.0)].keys
    };
    assert_eq!((count(), contents(&client, KS).len(), contents(&client, KS).len()), (20, 20, 20));
    load_all(&client, 2);
    assert_eq!((count(), contents(&client, KS).len()), (u64::from(KEYS) + 20, KEYS as usize + 20));
}

#[test]
fn a_range_delete_covers_only_the_loads_that_committed_before_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), options()).unwrap();
    let client = engine.client();
    let delete = |prefix: &[u8]| client.delete_range(ScanRange::prefix(KS, prefix), WriteOptions::default()).wait();
    let load = filled(&client, 1);
    delete(b"").unwrap();
    load.commit().wait().unwrap();
    delete(b"001").unwrap();
    assert!(contents(&client, KS).into_keys().eq((0..1000).map(key)));
    engine.compact().unwrap();
    assert!(contents(&client, KS).into_keys().eq((0..1000).map(key)));
}

#[test]
fn a_load_into_a_keyspace_that_was_dropped_fails() {
    for keys in [1, KEYS] {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), options()).unwrap();
        let client = engine.client();
        let (users, mut load) = (client.keyspace("users").wait().unwrap(), client.load(LoadOrder::Sorted).unwrap());
        (0..keys).for_each(|number| load.put(users, &key(number), &[1; 100], Expiry::NEVER).unwrap());
        client.drop_keyspace("users").wait().unwrap();
        assert!(load.put(users, b"z", b"", Expiry::NEVER).unwrap_err().to_string().contains("was dropped"));
        assert!(load.commit().wait().unwrap_err().to_string().contains("was dropped"));
        assert!(contents(&client, users).is_empty());
        put(&client, b"writes", b"resume");
    }
}

/// Edits the metadata into what a crash just before or after the commit point leaves.
#[test]
fn salvage_keeps_a_pending_run_only_if_its_load_committed() {
    for is_committed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (db, salvaged) = (dir.path().join("db"), dir.path().join("salvaged"));
        let engine = Engine::open(&db, options()).unwrap();
        let version = load_all(&engine.client(), 1);
        engine.close().unwrap();
        let fs = Machine::new(&db, false).unwrap().fs();
        let edit = |path: &str, change: &dyn Fn(&[u8]) -> Vec<u8>| {
            let (mut mirror, bytes) = MirrorFile::load(&fs, Path::new(path)).unwrap();
            mirror.save(&change(&bytes.unwrap())).unwrap();
        };
        let before = CommitTs(version.0 - 1);
        for shard in 0..3 {
            let pending =
                |bytes: &[u8]| Manifest { max_ts: before, ..Manifest::decode(bytes).unwrap() }.encode().unwrap();
            edit(&format!("shard-{shard:04}/manifest"), &pending);
        }
        let history_after = if is_committed { version } else { before };
        edit("superblock", &|bytes| Superblock { history_after, ..Superblock::decode(bytes).unwrap() }.encode());
        salvage(&db, &salvaged, &mut |_| ()).unwrap();
        for dir in [&db, &salvaged] {
            let engine = Engine::open(dir, options()).unwrap();
            assert_eq!(contents(&engine.client(), KS).len(), if is_committed { KEYS as usize } else { 0 });
        }
    }
}

#[test]
fn a_loaded_key_is_no_longer_ephemeral() {
    for reopens in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut engine = Engine::open(dir.path(), options()).unwrap();
        let session = engine
            .client()
            .create_session(NewSession { ttl: Duration::from_secs(3600), label: Vec::new() })
            .wait()
            .unwrap();
        for name in [&key(1)[..], &key(10), &key(100), b"not loaded"] {
            let options = WriteOptions { session: Some(session), ..WriteOptions::default() };
            engine.client().put(KS, name, b"ephemeral", options).wait().unwrap();
        }
        load_all(&engine.client(), 1);
        if reopens {
            engine.close().unwrap();
            engine = Engine::open(dir.path(), options()).unwrap();
        }
        engine.client().end_session(session).wait().unwrap();
        assert!(contents(&engine.client(), KS).into_keys().eq((0..KEYS).map(key)));
    }
}

#[test]
fn a_watch_gets_the_loaded_keys_or_learns_that_it_missed_them() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), Options { history_bytes: 1 << 20, ..options() }).unwrap();
    let client = engine.client();
    let watch = |prefix: &[u8], from| {
        client.watch(KS, WatchKeys::Prefix(prefix.to_vec()), WatchOptions { from, limit_bytes: 10_000 }).unwrap()
    };
    let next = |watch: &Watch| watch.wait(Some(Duration::from_secs(60))).map(Option::unwrap);
    let (few, all, none) = (watch(b"00001", None), watch(b"", None), watch(b"x", None));
    let before = put(&client, &key(10), b"before");
    let version = load_all(&client, 1);
    let after = put(&client, b"x", b"after");
    assert_eq!((next(&few).unwrap().at, next(&all).unwrap().at), (before, before));
    let event = next(&few).unwrap();
    assert!(event.at == version && event.changes.iter().map(|change| change.key.clone()).eq((10..20).map(key)));
    assert!(matches!(next(&all), Err(Error::Compacted { oldest }) if oldest == version));
    assert_eq!(next(&none).unwrap().at, after);
    assert!(matches!(next(&watch(b"", Some(before))), Err(Error::Compacted { oldest }) if oldest == version));
    assert_eq!(next(&watch(b"", Some(version))).unwrap().at, after);
    engine.close().unwrap();
    let engine = Engine::open(dir.path(), Options { history_bytes: 1 << 20, ..options() }).unwrap();
    let from = |from| WatchOptions { from: Some(from), ..WatchOptions::default() };
    let resume = |at| next(&engine.client().watch(KS, WatchKeys::Prefix(Vec::new()), from(at)).unwrap());
    assert!(matches!(resume(before), Err(Error::Compacted { oldest }) if oldest == version));
    assert_eq!(resume(version).unwrap().at, after);
}

#[test]
fn the_log_archive_has_a_load_or_reports_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let [db, backup, archive, restored] = ["db", "backup", "archive", "restored"].map(|name| dir.path().join(name));
    let archived = Options { keep_log: Some(archive.clone()), ..options() };
    let engine = Engine::open(&db, archived.clone()).unwrap();
    engine.backup(&backup).unwrap();
    load_all(&engine.client(), 1);
    let (mut large, value) = (engine.client().load(LoadOrder::Unsorted).unwrap(), vec![0; 1 << 20]);
    // The keys share a shard, so that the load has to wait for the archiver.
    let large_key = |number: u32| format!("{{shard}}{number}").into_bytes();
    (0..140).for_each(|number| large.put(Keyspace::DEFAULT, &large_key(number), &value, Expiry::NEVER).unwrap());
    let version = large.commit().wait().unwrap();
    engine.close().unwrap();
    restore(&backup, Some(&archive), &restored, &RestoreOptions::default()).unwrap();
    let copy = Engine::open(&restored, options()).unwrap();
    assert!(contents(&copy.client(), KS).into_iter().eq((0..KEYS).map(|n| (key(n), (vec![1; 100], Expiry::NEVER)))));
    for number in 0..140 {
        let found = copy.client().get(Keyspace::DEFAULT, &large_key(number)).unwrap().unwrap();
        assert!(found.version == version && found.bytes == value);
    }

    let engine = Engine::open(&db, Options { history_bytes: 1 << 30, ..options() }).unwrap();
    load_all(&engine.client(), 2);
    engine.close().unwrap();
    assert!(Engine::open(&db, archived).unwrap().report().archive_gap.is_some());
}

#[test]
fn a_sorted_load_may_return_to_a_lower_keyspace() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), options()).unwrap();
    let (client, lower) = (engine.client(), Keyspace(KS.0 - 1));
    let mut load = filled(&client, 1);
    (0..KEYS).for_each(|number| load.put(lower, &key(number), &[1; 100], Expiry::NEVER).unwrap());
    load.commit().wait().unwrap();
    assert_eq!([lower, KS].map(|keyspace| contents(&client, keyspace).len()), [KEYS as usize; 2]);
}
