//! Scans skip runs of tombstones without visiting each key, and miss no key that is later put into
//! a deleted range.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};

use corering_engine::{Client, Durability, Engine, Keyspace, Options, ScanRange, Snapshot, WriteOptions};
use corering_simulator::Rng;

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u64 = 4000;

fn no_sync() -> WriteOptions {
    WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() }
}

fn open(dir: &tempfile::TempDir) -> Engine {
    Engine::open(dir.path(), Options { shards: Some(2), memtable_bytes: 256 << 10, ..Options::default() }).unwrap()
}

fn put(client: &Client, key: u64, value: u8) {
    client.put(KS, &key.to_be_bytes(), &[value], no_sync()).wait().unwrap();
}

fn delete(client: &Client, key: u64) {
    client.delete(KS, &key.to_be_bytes(), no_sync()).wait().unwrap();
}

/// The first `limit` entries starting at `from`.
fn scan_from(client: &Client, view: &Snapshot, from: u64, limit: usize) -> Vec<(u64, u8)> {
    let range = ScanRange { lower: Bound::Included(from.to_be_bytes().to_vec()), ..ScanRange::all(KS) };
    let scan = client.scan(view, range).unwrap().take(limit).map(Result::unwrap);
    scan.map(|entry| (u64::from_be_bytes(entry.key.try_into().unwrap()), entry.value.bytes[0])).collect()
}

/// Long runs of deleted keys, some put again, in memtables and tables, read at the latest and at
/// older snapshots.
#[test]
fn scans_match_a_model() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let (mut rng, mut model) = (Rng::new(11), BTreeMap::new());
    let mut views: Vec<(Snapshot, BTreeMap<u64, u8>)> = Vec::new();
    for round in 0..1500_u32 {
        let (from, value) = (rng.below(KEYS), round as u8);
        match rng.below(10) {
            0..3 => {
                for key in from..(from + rng.below(600)).min(KEYS) {
                    delete(&client, key);
                    model.remove(&key);
                }
            }
            3 => {
                for key in from..(from + rng.below(60)).min(KEYS) {
                    put(&client, key, value);
                    model.insert(key, value);
                }
            }
            4 if rng.one_in(20) => engine.compact().unwrap(),
            5 if views.len() < 3 => views.push((client.snapshot().unwrap(), model.clone())),
            5 => drop(views.remove(0)),
            _ => {
                put(&client, from, value);
                model.insert(from, value);
            }
        }
        let latest = (client.snapshot().unwrap(), model.clone());
        let (view, expected) = if rng.one_in(3) { views.first().unwrap_or(&latest) } else { &latest };
        let (from, limit) = (rng.below(KEYS), *rng.pick(&[1, 1, 3, 10_000]));
        let expected: Vec<(u64, u8)> = expected.range(from..).take(limit).map(|(key, value)| (*key, *value)).collect();
        assert_eq!(scan_from(&client, view, from, limit), expected, "round {round}, from {from}");
    }
    drop(views);
    engine.close().unwrap();
}

/// Two threads keep seeking the first key, while others put keys among the tombstones and scan for
/// them.
#[test]
fn a_key_put_among_tombstones_is_found_by_the_next_scan() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    (0..KEYS).for_each(|key| put(&client, key, 0));
    (0..KEYS).for_each(|key| delete(&client, key));
    put(&client, KEYS, 1);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    assert!(
                        !scan_from(&client, &client.snapshot().unwrap(), 0, 1).is_empty(),
                        "the last key is never deleted"
                    );
                }
            });
        }
        let writers: Vec<_> = (0..2_u64)
            .map(|writer| {
                let client = client.clone();
                scope.spawn(move || {
                    let mut rng = Rng::new(writer);
                    for _ in 0..2000 {
                        let key = rng.below(KEYS / 2) * 2 + writer;
                        put(&client, key, 2);
                        let seen =
                            scan_from(&client, &client.snapshot().unwrap(), key.saturating_sub(rng.below(300)), 2);
                        delete(&client, key);
                        assert!(seen.iter().any(|(seen, _)| *seen == key) || seen.iter().all(|(seen, _)| *seen < key));
                    }
                })
            })
            .collect();
        let results: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
        done.store(true, Ordering::Relaxed);
        results.into_iter().for_each(|result| result.unwrap());
    });
    engine.close().unwrap();
}
