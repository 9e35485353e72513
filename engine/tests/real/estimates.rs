//! Estimates of a range are within 20 % of what a scan finds, wherever its versions are stored.

use std::ops::Bound;

use corering_engine::{Client, Compression, Durability, Engine, Expiry, Keyspace, Kind, Options, ScanRange};
use corering_engine::{WriteBatch, WriteOptions};
use tempfile::TempDir;

const KS: Keyspace = Keyspace(1);
const KEYS: u32 = 60_000;

fn open(dir: &TempDir, shards: u16, compression: Compression) -> Engine {
    let options = Options { shards: Some(shards), durability: Durability::None, compression, ..Options::default() };
    Engine::open(dir.path(), options).unwrap()
}

fn write(client: &Client, keys: impl Iterator<Item = u32>, add: impl Fn(&mut WriteBatch, &[u8], u32)) {
    for keys in keys.collect::<Vec<_>>().chunks(2000) {
        let mut batch = WriteBatch::new();
        keys.iter().for_each(|n| add(&mut batch, &n.to_be_bytes(), *n));
        client.write_batch(batch, WriteOptions::default()).wait().unwrap();
    }
}

/// Checks ranges of all sizes. Returns how many results were sampled rather than exact.
fn check(client: &Client, stage: &str) -> usize {
    let bound = |n: u32| n.to_be_bytes().to_vec();
    let ranges =
        [(0, KEYS), (1000, 45_000), (25_000, 40_000), (55_000, 55_700), (9, 12), (7, 7), (9, 3), (KEYS, 2 * KEYS)];
    let is_sampled = |(from, to): &(u32, u32)| {
        let range = ScanRange {
            lower: Bound::Excluded(bound(*from)),
            upper: Bound::Included(bound(*to)),
            ..ScanRange::all(KS)
        };
        let scan = client.scan(&client.view().unwrap(), range.clone()).unwrap().map(Result::unwrap);
        let sizes: Vec<u64> = scan.map(|entry| (entry.key.len() + entry.value.bytes.len()) as u64).collect();
        let (exact, estimate) = ([sizes.len() as u64, sizes.iter().sum()], client.estimate(range).unwrap());
        let found = [estimate.keys, estimate.bytes];
        println!("{stage}, {from}..{to}: {found:?} for {exact:?}");
        let is_close = found.iter().zip(exact).all(|(found, exact)| found.abs_diff(exact) <= exact / 5);
        assert!(if to.saturating_sub(*from) <= 1000 { found == exact } else { is_close }, "{stage}, {from}..{to}");
        found != exact
    };
    ranges.into_iter().filter(is_sampled).count()
}

#[test]
fn estimates_follow_overwrites_deletes_expiry_compression_and_resharding() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, 2, Compression::Lz4);
    let client = engine.client();
    write(&client, 0..KEYS, |batch, key, n| _ = batch.put(KS, key, &vec![7; 50 + n as usize % 100]));
    write(&client, 0..5000, |batch, key, _| _ = batch.put(Keyspace(0), key, b"other").put(Keyspace(2), key, b"other"));
    assert!(check(&client, "unsorted memtables") > 0, "large ranges are not scanned");
    engine.compact().unwrap();
    assert!(check(&client, "tables") > 0, "large ranges are not scanned");
    let (before, all) = (client.view().unwrap(), client.estimate(ScanRange::all(KS)).unwrap());
    write(&client, 0..KEYS / 2, |batch, key, _| _ = batch.put(KS, key, &[1; 20]));
    assert!(check(&client, "overwritten in skip lists") > 0, "large ranges are not scanned");
    write(&client, (0..KEYS).step_by(4), |batch, key, _| _ = batch.delete(KS, key));
    write(&client, (1..KEYS).step_by(4), |batch, key, _| {
        _ = batch.put_full(KS, key, b"", Kind::BYTES, Expiry::at_ms(1))
    });
    engine.checkpoint().unwrap();
    check(&client, "half deleted or expired");
    let earlier = client.estimate_at(&before, ScanRange::all(KS)).unwrap();
    assert!(earlier.keys.abs_diff(u64::from(KEYS)) < all.keys / 5, "{earlier:?}");
    drop(before);
    engine.close().unwrap();

    let engine = open(&dir, 3, Compression::None);
    let client = engine.client();
    check(&client, "resharded");
    write(&client, 0..KEYS, |batch, key, _| _ = batch.put(KS, key, &[5; 200]));
    write(&client, [30_002].into_iter(), |batch, key, _| _ = batch.put(KS, key, &vec![3; 8 << 20]));
    engine.compact().unwrap();
    check(&client, "one large value");
    write(&client, (2..50_000).step_by(10_000), |batch, key, _| _ = batch.put(KS, key, &vec![3; 2 << 20]));
    engine.compact().unwrap();
    check(&client, "a few large values");
    write(&client, 0..57_000, |batch, key, _| _ = batch.delete(KS, key));
    check(&client, "nearly all deleted");
}
