//! Key counts are available without a full scan, and `random_key` can return any key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use corering_engine::{
    Client, Durability, Engine, Expiry, KeyCount, Keys, Keyspace, Options, ScanRange, WriteBatch, WriteOptions,
};
use corering_simulator::Rng;
use futures_lite::future::block_on;

const KEYSPACES: u16 = 3;

fn key_counts(client: &Client) -> Option<Vec<KeyCount>> {
    block_on(client.key_counts()).unwrap()
}

/// Runs the initial count of all keys.
fn count_all_keys(client: &Client) {
    let mut counting = client.count_keys(KEYSPACES).unwrap().expect("no other count is running");
    assert!(client.count_keys(KEYSPACES).unwrap().is_none(), "only one count may run at a time");
    while counting.pass(100).unwrap() {}
}

/// The number of keys that a full scan finds.
fn count_by_scan(client: &Client, keyspace: Keyspace) -> u64 {
    let snapshot = client.snapshot().unwrap();
    client.scan(&snapshot, ScanRange::all(keyspace)).unwrap().map(Result::unwrap).count() as u64
}

/// Runs the next operation of a seeded workload: a put, a delete, a batch, or a move to another
/// keyspace.
fn run_random_op(client: &Client, rng: &mut Rng) {
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    let keyspace = Keyspace(rng.below(u64::from(KEYSPACES) + 1) as u16);
    let key = format!("key{}", rng.below(3000));
    match rng.below(10) {
        0..4 => _ = client.put(keyspace, key.as_bytes(), &[7; 100], options).wait().unwrap(),
        4..7 => _ = client.delete(keyspace, key.as_bytes(), options).wait().unwrap(),
        7 => {
            let mut batch = WriteBatch::new();
            for at in 0..rng.between(1, 60) {
                let key = format!("{{{key}}}{}", at / 2);
                if rng.coin() {
                    batch.put(keyspace, key.as_bytes(), b"v");
                } else {
                    batch.delete(keyspace, key.as_bytes());
                }
            }
            client.write_batch(batch, options).wait().unwrap();
        }
        _ => {
            let into = Keyspace((keyspace.0 + 1) % KEYSPACES);
            let moved = client.run_over(Keys::All, Vec::new(), options, move |tx| {
                if tx.has(keyspace, key.as_bytes())? {
                    tx.delete(keyspace, key.as_bytes())?;
                    tx.put(into, key.as_bytes(), b"moved", corering_engine::Kind::BYTES, Expiry::NEVER)?;
                }
                tx.key_count(into)
            });
            let (counted, counts) = (moved.wait().unwrap(), key_counts(client));
            assert_eq!(
                counted,
                counts.map(|counts| counts[usize::from(into.0)].keys),
                "an atomic operation counts its own writes"
            );
        }
    }
}

#[test]
fn keys_are_counted_as_they_are_written() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { shards: Some(2), memtable_bytes: 64 << 10, ..Options::default() };
    let mut rng = Rng::new(5);
    for shards in [2, 3] {
        let engine = Engine::open(dir.path(), Options { shards: Some(shards), ..options.clone() }).unwrap();
        let client = engine.client();
        assert_eq!(key_counts(&client), None, "no count has been requested yet");
        (0..500).for_each(|_| run_random_op(&client, &mut rng));
        count_all_keys(&client);
        for round in 0..12 {
            (0..300).for_each(|_| run_random_op(&client, &mut rng));
            if round % 4 == 3 {
                engine.compact().unwrap();
            }
            let counts = key_counts(&client).expect("all data is in memory");
            for (keyspace, count) in counts.iter().enumerate() {
                assert_eq!(
                    count.keys,
                    count_by_scan(&client, Keyspace(keyspace as u16)),
                    "database {keyspace}, {round}"
                );
            }
        }
        engine.close().unwrap();
    }
}

#[test]
fn keys_are_counted_until_they_expire() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), Options { shards: Some(2), ..Options::default() }).unwrap();
    let client = engine.client();
    let soon = Expiry(client.clock().wall_ms() + 300);
    let put = |key: &str, expiry| {
        let options = WriteOptions { expiry, ..WriteOptions::default() };
        client.put(Keyspace(1), key.as_bytes(), b"v", options).wait().unwrap();
    };
    put("before", soon);
    count_all_keys(&client);
    put("after", soon);
    put("after", Expiry(soon.0 + 1));
    put("late", Expiry(soon.0 + 1_000_000));
    put("never", Expiry::NEVER);
    let counts = key_counts(&client).unwrap()[1];
    // On a slow disk, the first keys may have expired already.
    if client.clock().wall_ms() < soon.0 {
        assert_eq!((counts.keys, counts.expiring), (4, 3));
        assert!((1_000_000..1_001_000).contains(&counts.ttl_ms), "{counts:?}");
    }
    let start = Instant::now();
    while key_counts(&client).unwrap()[1].keys > 2 {
        assert!(start.elapsed() < Duration::from_secs(10), "{:?}", key_counts(&client));
        std::thread::sleep(Duration::from_millis(10));
    }
    put("before", Expiry::NEVER);
    assert_eq!(key_counts(&client).unwrap()[1].keys, 3);
}

#[test]
fn random_key_is_roughly_uniform() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), Options { shards: Some(2), ..Options::default() }).unwrap();
    let client = engine.client();
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    let mut rng = Rng::new(3);
    assert_eq!(client.random_key(Keyspace(0), |end| rng.below(end)).unwrap(), None);
    // Some keys are in tables, some in the memtable, some in both, and some are deleted.
    for half in 0..2 {
        for at in (half * 200)..(half * 200 + 400) {
            client.put(Keyspace(0), format!("key{at}").as_bytes(), &[1; 64], options).wait().unwrap();
            client.put(Keyspace(1), format!("other{at}").as_bytes(), b"", options).wait().unwrap();
        }
        if half == 0 {
            engine.compact().unwrap();
        }
    }
    let deleted: BTreeSet<String> = (0..300).map(|at| format!("key{}", at * 2)).collect();
    for key in &deleted {
        client.delete(Keyspace(0), key.as_bytes(), options).wait().unwrap();
    }
    let mut drawn: BTreeMap<String, u32> = BTreeMap::new();
    for _ in 0..30_000 {
        let key = client.random_key(Keyspace(0), |end| rng.below(end)).unwrap().expect("the keyspace is not empty");
        *drawn.entry(String::from_utf8(key).unwrap()).or_default() += 1;
    }
    assert_eq!(drawn.len(), 300, "every live key is drawn");
    assert!(drawn.keys().all(|key| !deleted.contains(key)));
    // About a hundred each, apart from random variation and blocks with more entries than others.
    assert!(drawn.values().all(|times| (50..200).contains(times)), "{drawn:?}");
}
