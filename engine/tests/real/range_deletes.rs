//! Range deletes in batches and transactions, their effect on disk space, and named keyspaces.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

use corering_engine::{
    Client, Compression, Durability, Engine, Error, Keyspace, Options, ScanRange, TransactionOptions, WriteBatch,
    WriteOptions,
};
use corering_simulator::Rng;

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u64 = 50;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn options() -> Options {
    Options { shards: Some(2), durability: Durability::None, compression: Compression::None, ..Options::default() }
}

fn open(dir: &Path) -> Engine {
    Engine::open(dir, options()).unwrap()
}

fn key(number: u64) -> Vec<u8> {
    format!("{number:06}").into_bytes()
}

fn range(from: u64, to: u64) -> ScanRange {
    ScanRange { lower: Bound::Included(key(from)), upper: Bound::Excluded(key(to)), ..ScanRange::all(KS) }
}

fn fill(db: &Client, keyspace: Keyspace, keys: u64, len: usize) {
    let mut batch = WriteBatch::new();
    (0..keys).for_each(|number| _ = batch.put(keyspace, &key(number), &vec![b'v'; len]));
    db.write_batch(batch, WriteOptions::default()).wait().unwrap();
}

fn contents(db: &Client) -> Map {
    let rows = db.scan(&db.view().unwrap(), ScanRange::all(KS)).unwrap();
    rows.map(|row| row.map(|row| (row.key, row.value.bytes)).unwrap()).collect()
}

fn table_bytes(engine: &Engine) -> u64 {
    engine.stats().sum(|shard| shard.table_bytes)
}

#[test]
fn batches_and_transactions_agree_with_an_ordered_map() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let (db, mut rng) = (engine.client(), Rng::stream(0, "range deletes"));
    for round in 0..300 {
        if round % 10 == 0 {
            fill(&db, KS, KEYS, 1);
        }
        if round % 40 == 20 {
            engine.checkpoint().unwrap();
        }
        let (mut map, mut batch, mut saved) = (contents(&db), WriteBatch::new(), Vec::new());
        let mut tx = db.begin(TransactionOptions::default()).unwrap();
        let (mut cursor, mut position) = (tx.cursor(ScanRange::all(KS)).unwrap(), None);
        for _ in 0..25 {
            let (number, value) = (rng.below(KEYS), rng.below(100).to_string().into_bytes());
            match rng.below(9) {
                0 => {
                    let deleted = range(number, number + rng.below(KEYS / 2));
                    map.retain(|key, _| {
                        !std::ops::RangeBounds::contains(&(deleted.lower.clone(), deleted.upper.clone()), key)
                    });
                    tx.delete_range(deleted.clone()).unwrap();
                    batch.delete_range(deleted);
                }
                1 | 2 => {
                    tx.put(KS, &key(number), &value).unwrap();
                    batch.put(KS, &key(number), &value);
                    map.insert(key(number), value);
                }
                3 | 4 => {
                    tx.append(KS, &key(number), &value).unwrap();
                    batch.append(KS, &key(number), &value);
                    map.entry(key(number)).or_default().extend(value);
                }
                5 if rng.coin() => saved.push((tx.savepoint().unwrap(), map.clone(), batch.clone())),
                5 => {
                    if let Some((savepoint, then, batch_then)) = saved.pop() {
                        tx.rollback_to(savepoint).unwrap();
                        (map, batch) = (then, batch_then);
                    }
                }
                6 => assert_eq!(tx.get(KS, &key(number)).unwrap().map(|v| v.bytes).as_ref(), map.get(&key(number))),
                _ => {
                    let (row, expected) = match position.take() {
                        None => (cursor.seek(&mut tx, &key(number)), map.range(key(number)..).next()),
                        Some(at) if rng.coin() => (cursor.prev(&mut tx), map.range(..at).next_back()),
                        Some(at) => (cursor.next(&mut tx), map.range((Bound::Excluded(at), Bound::Unbounded)).next()),
                    };
                    let row = row.unwrap().map(|(key, value)| (key.to_vec(), value.bytes.to_vec()));
                    assert_eq!(row.as_ref().map(|(key, value)| (key, value)), expected, "round {round}");
                    position = row.map(|(key, _)| key);
                }
            }
        }
        let reversed = tx.scan(ScanRange { reverse: true, ..ScanRange::all(KS) }, usize::MAX).unwrap();
        assert!(
            reversed.into_iter().map(|row| (row.key, row.value.bytes)).eq(map.clone().into_iter().rev()),
            "round {round}"
        );
        match round % 2 {
            0 => tx.commit().wait().unwrap(),
            _ => db.write_batch(batch, WriteOptions::default()).wait().unwrap(),
        };
        assert_eq!(contents(&db), map, "round {round}");
        assert_eq!(db.count(ScanRange::all(KS)).unwrap(), map.len() as u64, "round {round}");
    }
}

#[test]
fn a_transaction_that_read_a_deleted_key_or_range_conflicts() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let db = engine.client();
    for (scans, first, conflicts) in [(false, 15, true), (true, 19, true), (false, 20, false), (true, 20, false)] {
        fill(&db, KS, KEYS, 1);
        let mut tx = db.begin(TransactionOptions::default()).unwrap();
        match scans {
            true => drop(tx.scan(range(first, first + 5), 10).unwrap()),
            false => drop(tx.get(KS, &key(first)).unwrap()),
        }
        tx.put(KS, b"result", b"").unwrap();
        db.delete_range(range(10, 20), WriteOptions::default()).wait().unwrap();
        engine.compact().unwrap();
        assert_eq!(tx.commit().wait().is_err_and(|error| error.is_lost_race()), conflicts, "{scans} {first}");
    }
}

#[test]
fn one_small_record_deletes_a_range_and_compaction_frees_its_space() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let db = engine.client();
    fill(&db, KS, 10_000, 200);
    engine.checkpoint().unwrap();
    let logged = || engine.stats().sum(|shard| shard.counters.write_bytes);
    let (full, before, snapshot) = (table_bytes(&engine), logged(), db.snapshot().unwrap());
    db.delete_range(range(0, 9_000), WriteOptions::default()).wait().unwrap();
    assert!(logged() - before < 200);
    engine.compact().unwrap();
    assert_eq!(db.count_at(&snapshot, ScanRange::all(KS)).unwrap(), 10_000);
    assert_eq!(db.count(ScanRange::all(KS)).unwrap(), 1_000);
    drop(snapshot);
    engine.compact().unwrap();
    assert!(table_bytes(&engine) < full / 8, "{} of {full}", table_bytes(&engine));
}

#[test]
fn a_damaged_range_tombstone_does_not_bring_keys_back_silently() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("db");
    let engine = open(&dir);
    fill(&engine.client(), KS, KEYS, 1);
    engine.checkpoint().unwrap();
    engine.client().delete_range(ScanRange::prefix(KS, b"00000"), WriteOptions::default()).wait().unwrap();
    engine.checkpoint().unwrap();
    engine.close().unwrap();
    let tables = dir.join(corering_engine::layout::ShardPaths::of(corering_engine::ShardId(0)).tables);
    let newest = tables.read_dir().unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let mut bytes = std::fs::read(&newest).unwrap();
    let bounds = memchr::memmem::find(&bytes, b"0000000001").unwrap();
    bytes[bounds] ^= 1;
    std::fs::write(&newest, bytes).unwrap();
    let error = Engine::open(&dir, options()).err().unwrap();
    assert!(matches!(error, Error::Corrupt { .. }) && error.to_string().contains("range deletes"), "{error}");
    let report = corering_engine::salvage::salvage(&dir, &home.path().join("new"), &mut |_| ()).unwrap();
    assert!(report.losses.iter().any(|loss| loss.what.contains("may reappear")), "{report:?}");
}

#[test]
fn compaction_forgets_a_damaged_block_once_a_range_delete_covers_it_for_every_reader() {
    for (end, has_snapshot, is_clean) in [(1000, false, true), (1000, true, false), (20, false, false)] {
        let home = tempfile::tempdir().unwrap();
        let engine = open(home.path());
        fill(&engine.client(), KS, 500, 1000);
        engine.checkpoint().unwrap();
        engine.close().unwrap();
        let tables = home.path().join(corering_engine::layout::ShardPaths::of(corering_engine::ShardId(0)).tables);
        let table = tables.read_dir().unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
        let mut bytes = std::fs::read(&table).unwrap();
        bytes[100_000..100_000 + 4096].fill(7);
        std::fs::write(&table, bytes).unwrap();

        let engine = open(home.path());
        let db = engine.client();
        let snapshot = has_snapshot.then(|| db.snapshot().unwrap());
        db.delete_range(range(0, end), WriteOptions::default()).wait().unwrap();
        engine.compact().unwrap();
        assert_eq!((0..500).all(|number| db.get(KS, &key(number)).is_ok()), end == 1000, "up to {end}");
        drop((db, snapshot));
        engine.close().unwrap();
        let report = corering_engine::check::check(home.path(), &mut |_| {}).unwrap();
        assert_eq!(report.is_clean(), is_clean, "up to {end}, snapshot: {has_snapshot}");
    }
}

#[test]
fn names_keep_their_numbers_and_avoid_those_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let (db, top) = (engine.client(), Keyspace::FIRST_INTERNAL.0 - 1);
    fill(&db, Keyspace(top), 1, 1);
    engine.checkpoint().unwrap();
    fill(&db, Keyspace(top - 1), 1, 1);
    let [users, gone] = ["users", "gone"].map(|name| db.keyspace(name).wait().unwrap());
    assert_eq!([users, gone], [Keyspace(top - 2), Keyspace(top - 3)]);
    assert!(db.create_keyspace("users").wait().is_err() && db.keyspace("").wait().is_err());
    let mut open_tx = db.begin(TransactionOptions::default()).unwrap();
    open_tx.put(gone, b"late", b"").unwrap();
    assert!(db.drop_keyspace("gone").wait().unwrap() && !db.drop_keyspace("gone").wait().unwrap());
    assert!(open_tx.commit().wait().unwrap_err().to_string().contains("was dropped"));
    engine.close().unwrap();

    let engine = Engine::open(dir.path(), Options { shards: Some(3), ..options() }).unwrap();
    let db = engine.client();
    assert_eq!(db.keyspaces().unwrap(), [(b"users".to_vec(), users)]);
    assert!(db.put(gone, b"late", b"", WriteOptions::default()).wait().is_err());
    assert_eq!(db.keyspace("gone").wait().unwrap(), Keyspace(top - 4));
}

#[test]
fn watches_see_a_range_delete_live_and_from_the_log() {
    use corering_engine::{DeletedRange, WatchKeys, WatchOptions, What};

    let dir = tempfile::tempdir().unwrap();
    let options = || Options { history_bytes: 1 << 20, ..options() };
    let engine = Engine::open(dir.path(), options()).unwrap();
    fill(&engine.client(), KS, KEYS, 1);
    let from = Some(engine.client().last_commit());
    let watch = |engine: &Engine| {
        let keys = [b"00001", b"00001", b"00003"].map(|prefix| WatchKeys::Prefix(prefix.to_vec()));
        let keys = keys.into_iter().chain([12, 13].map(|number| WatchKeys::One(key(number))));
        Vec::from_iter(
            keys.map(|keys| engine.client().watch(KS, keys, WatchOptions { from, ..Default::default() }).unwrap()),
        )
    };
    let check = |watches: Vec<corering_engine::Watch>| {
        let next = |nth: usize| watches[nth].wait_update(Some(std::time::Duration::from_secs(60))).unwrap().unwrap();
        let update = next(0);
        assert_eq!(
            update.deleted_ranges,
            [DeletedRange { keyspace: KS, lower: key(12), upper: Some(b"00002".to_vec()) }]
        );
        assert_eq!(Vec::from_iter(update.event.changes.iter().map(|change| &change.key)), [&key(13)]);
        assert!(watches[1].wait(None).unwrap_err().to_string().contains("next_update"));
        assert_eq!(next(2).event.changes[0].key, key(30), "the range ends before these keys");
        assert_eq!(next(3).event.changes[0].what, What::Deleted);
        assert!(matches!(&next(4).event.changes[..], [change] if change.what != What::Deleted));
    };
    let (db, live, mut batch) = (engine.client(), watch(&engine), WriteBatch::new());
    batch.delete_range(range(12, 25)).put(KS, &key(13), b"again");
    db.write_batch(batch, WriteOptions::default()).wait().unwrap();
    db.put(KS, &key(30), b"", WriteOptions::default()).wait().unwrap();
    check(live);
    check(watch(&engine));
    engine.close().unwrap();
    check(watch(&Engine::open(dir.path(), options()).unwrap()));
}

#[test]
fn one_compaction_frees_the_pages_of_a_range_that_no_snapshot_sees() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let db = engine.client();
    fill(&db, KS, KEYS, 15_500);
    // This stores the values in pages.
    (0..KEYS).for_each(|number| _ = db.append(KS, &key(number), b"v", WriteOptions::default()).wait().unwrap());
    engine.compact().unwrap();
    let (full, snapshot) = (table_bytes(&engine), db.snapshot().unwrap());
    db.delete_range(range(1, KEYS), WriteOptions::default()).wait().unwrap();
    engine.compact().unwrap();
    assert_eq!(db.get_at(&snapshot, KS, &key(1)).unwrap().unwrap().bytes.len(), 15_501);
    drop(snapshot);
    engine.compact().unwrap();
    assert!(table_bytes(&engine) < full / 8, "{} of {full}", table_bytes(&engine));
    assert!(contents(&db) == Map::from([(key(0), vec![b'v'; 15_501])]));
}
