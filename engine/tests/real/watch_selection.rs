//! Watches on a key range, and the values before changes.

use std::collections::BTreeMap;
use std::time::Duration;

use corering_engine::{
    Client, CommitTs, Durability, Engine, Error, Expiry, Keyspace, Options, Previous, Watch, WatchKeys, WatchOptions,
    WatchSelection, WatchUpdate, What, WriteBatch, WriteOptions,
};
use corering_simulator::Rng;
use tempfile::TempDir;

const KS: Keyspace = Keyspace::DEFAULT;

fn open() -> (TempDir, Engine, Client) {
    let dir = TempDir::new().unwrap();
    let options =
        Options { shards: Some(3), durability: Durability::None, history_bytes: 1 << 20, ..Options::default() };
    let engine = Engine::open(dir.path(), options).unwrap();
    let client = engine.client();
    (dir, engine, client)
}

fn put(client: &Client, key: &[u8], value: &[u8]) {
    client.put(KS, key, value, WriteOptions::default()).wait().unwrap();
}

fn watch(client: &Client, keys: WatchSelection, from: Option<CommitTs>) -> Watch {
    client.watch_selection(KS, keys, WatchOptions { from, ..WatchOptions::default() }).unwrap()
}

fn next(watch: &Watch) -> WatchUpdate {
    watch.wait_update(Some(Duration::from_secs(60))).unwrap().expect("an event arrives")
}

fn bytes_of(previous: &Previous) -> Option<Vec<u8>> {
    match previous {
        Previous::Value(value) => Some(value.bytes.clone()),
        Previous::Absent => None,
        Previous::Unavailable => panic!("the previous value is unavailable"),
    }
}

#[test]
fn a_range_watch_gets_exactly_its_keys_from_the_log_from_memory_and_live() {
    let (_dir, _engine, client) = open();
    let keys = ["", "k", "kb", "kb\0", "kc", "kd", "kd\0", "z"];
    let write_all = || keys.iter().for_each(|key| put(&client, key.as_bytes(), b"v"));
    let bounded = WatchSelection::range(b"kb", Some(b"kd")).unwrap();
    write_all();
    let (live, middle) = (watch(&client, bounded.clone(), None), client.last_commit());
    let from_log = watch(&client, bounded.clone().with_previous(), Some(CommitTs::ZERO));
    let open_ended = watch(&client, WatchSelection::range(b"kd", None).unwrap(), None);
    write_all();
    let expect = |watch: &Watch, keys: &[&str]| {
        for key in keys {
            assert_eq!(next(watch).event.changes[0].key, key.as_bytes());
        }
    };
    expect(&live, &keys[2..5]);
    expect(&open_ended, &keys[5..]);
    let from_memory = watch(&client, bounded, Some(middle));
    write_all();
    assert_eq!(next(&from_log).previous, [Previous::Unavailable]);
    expect(&from_log, &[&keys[3..5], &keys[2..5], &keys[2..5]].concat());
    expect(&from_memory, &keys[2..5].repeat(2));
    assert!(next(&live).previous.is_empty());
    assert!(WatchSelection::range(b"b", Some(b"b")).is_err() && WatchSelection::range(b"b", Some(b"a")).is_err());
}

#[test]
fn previous_values_match_a_model_across_shards_and_flushes() {
    let (_dir, engine, client) = open();
    let (mut rng, mut model) = (Rng::new(7), BTreeMap::from([(vec![1], b"before".to_vec())]));
    put(&client, &[1], b"before");
    let watch = watch(&client, WatchSelection::from(WatchKeys::Prefix(Vec::new())).with_previous(), None);
    for round in 0..300u32 {
        let mut batch = WriteBatch::new();
        batch.put(KS, &[rng.below(8) as u8], &round.to_be_bytes());
        batch.put(KS, &[rng.below(8) as u8], b"second").delete(KS, &[rng.below(8) as u8]);
        client.write_batch(batch, WriteOptions::default()).wait().unwrap();
        if round % 100 == 0 {
            engine.checkpoint().unwrap();
        }
    }
    for _ in 0..300 {
        let (update, before) = (next(&watch), model.clone());
        assert_eq!(update.previous.len(), update.event.changes.len());
        for (change, previous) in update.event.changes.iter().zip(&update.previous) {
            assert_eq!(bytes_of(previous).as_ref(), before.get(&change.key));
            match &change.what {
                What::Put { value, .. } => model.insert(change.key.clone(), value.clone()),
                What::Deleted => model.remove(&change.key),
            };
        }
    }
}

#[test]
fn an_expiry_and_a_partial_update_have_the_whole_previous_value() {
    let (_dir, _engine, client) = open();
    let patch = |byte: u8| {
        client.run(b"long", WriteOptions::default(), move |tx| tx.patch(KS, b"long", &[(50_000, &[byte])])).wait()
    };
    patch(1).unwrap();
    let watch = watch(&client, WatchSelection::range(b"a", Some(b"z")).unwrap().with_previous(), None);
    patch(2).unwrap();
    assert!(bytes_of(&next(&watch).previous[0]) == Some([&[0; 50_000][..], &[1]].concat()));
    let expiry = Expiry(client.clock().wall_ms() + 1000);
    client.put(KS, b"brief", b"value", WriteOptions { expiry, ..WriteOptions::default() }).wait().unwrap();
    assert_eq!(next(&watch).previous, [Previous::Absent]);
    let expired = next(&watch);
    assert_eq!(
        (&expired.event.changes[0].what, bytes_of(&expired.previous[0])),
        (&What::Deleted, Some(b"value".to_vec()))
    );
}

#[test]
fn previous_values_count_towards_the_limit() {
    let (_dir, _engine, client) = open();
    (0..3).for_each(|key| put(&client, &[key], &[0; 10_000]));
    let all = WatchSelection::from(WatchKeys::Prefix(Vec::new()));
    let options = WatchOptions { limit_bytes: 15_000, ..WatchOptions::default() };
    let [heavy, light] =
        [all.clone().with_previous(), all].map(|keys| client.watch_selection(KS, keys, options).unwrap());
    (0..3).for_each(|key| put(&client, &[key], b""));
    (0..3).for_each(|_| drop(next(&light)));
    assert!(matches!(heavy.try_next(), Err(Error::Lagged { .. })));
}
