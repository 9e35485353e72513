//! Partial updates of long values: every read path returns the complete value, and an update writes
//! few bytes.

use std::time::Duration;

use corering_engine::{
    Bytes, Client, CommitTs, Durability, Engine, Error, Expiry, KEY_LEN_MAX, Keyspace, Kind, Options, ScanRange,
    VALUE_LEN_MAX, View, WatchKeys, WatchOptions, What, WriteOptions,
};
use corering_simulator::Rng;
use tempfile::TempDir;

const KS: Keyspace = Keyspace(0);
const KEY: &[u8] = b"long";

fn open(dir: &TempDir, shards: u16, history_bytes: u64) -> Engine {
    let options = Options { shards: Some(shards), durability: Durability::None, history_bytes, ..Options::default() };
    Engine::open(dir.path(), options).unwrap()
}

fn patch(client: &Client, key: &[u8], at: usize, bytes: &[u8]) -> Result<usize, Error> {
    let (own, bytes) = (key.to_vec(), bytes.to_vec());
    client.run(key, WriteOptions::default(), move |tx| tx.patch(KS, &own, &[(at, &bytes)])).wait()
}

fn stored_kind(client: &Client, key: &[u8]) -> Kind {
    client.look(key, |look| look.value(KS, key).unwrap().unwrap().kind).unwrap()
}

#[track_caller]
fn assert_all_readers_get(client: &Client, bytes: &[u8]) {
    let view = client.view().unwrap();
    let scanned = client.scan(&view, ScanRange::all(KS)).unwrap().next().map(|entry| entry.unwrap().value);
    let in_op = client.run(KEY, WriteOptions::default(), |tx| {
        let mut both = [tx.get(KS, KEY)?.map(|value| value.to_value()), None];
        tx.scan(ScanRange::all(KS), |_, value| both[1].replace(value.to_value()).is_none())?;
        Ok(both)
    });
    let got = [client.get(KS, KEY).unwrap(), client.get_at(&view, KS, KEY).unwrap(), scanned];
    let all = got.into_iter().chain(client.multi_get(KS, &[KEY]).unwrap()).chain(in_op.wait().unwrap());
    for (nth, value) in all.enumerate() {
        assert!(value.is_some_and(|value| value.kind == Kind::BYTES && value.bytes == bytes), "reader {nth}");
    }
}

#[test]
fn every_reader_gets_the_value_across_compactions_snapshots_and_resharding() {
    let (dir, mut rng, mut model) = (TempDir::new().unwrap(), Rng::new(1), Vec::new());
    for shards in [1, 3, 2] {
        let engine = open(&dir, shards, 0);
        let client = engine.client();
        let (snapshot, old_model) = (client.view().unwrap(), model.clone());
        for round in 0..100 {
            let (at, len_max) = (rng.index(model.len() + 9000), [3, 100, 9000][round % 3]);
            let part = vec![rng.index(4) as u8; rng.index(len_max)];
            model.resize(model.len().max(at + part.len()), 0);
            model[at..at + part.len()].copy_from_slice(&part);
            assert_eq!(patch(&client, KEY, at, &part).unwrap(), model.len());
            if round % 40 == 39 {
                engine.compact().unwrap();
            }
            assert_all_readers_get(&client, &model);
            let (from, len) = (rng.index(model.len()), rng.index(6000));
            let read = client.look(KEY, |look| {
                let bytes = Bytes::of(look, KS, KEY, look.value(KS, KEY).unwrap().unwrap()).unwrap();
                bytes.read(from..from + len).unwrap().into_owned()
            });
            assert!(read.unwrap() == model[from..model.len().min(from + len)], "{len} bytes from {from}");
        }
        assert_eq!(stored_kind(&client, KEY), Kind::PIECES);
        assert!(client.get_at(&snapshot, KS, KEY).unwrap().map_or(Vec::new(), |value| value.bytes) == old_model);
    }
    let engine = open(&dir, 2, 0);
    engine.client().delete(KS, KEY, WriteOptions::default()).wait().unwrap();
    engine.compact().unwrap();
    assert_eq!(engine.stats().sum(|shard| shard.table_bytes), 0, "the pieces are deleted with the value");
}

#[test]
fn a_patch_writes_only_its_piece_and_keeps_the_expiry() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, 1, 0);
    let (client, written) = (engine.client(), || engine.stats().sum(|shard| shard.counters.write_bytes));
    let expiry = Expiry::at_ms(4_000_000_000_000);
    client.put(KS, KEY, &vec![1; 10 << 20], WriteOptions { expiry, ..WriteOptions::default() }).wait().unwrap();
    patch(&client, KEY, 0, b"first").unwrap();
    for at in [5 << 20, 10 << 20, VALUE_LEN_MAX - 1] {
        let before = written();
        patch(&client, KEY, at, b"x").unwrap();
        assert!(written() - before < 6000, "{} bytes for one at {at}", written() - before);
    }
    assert_eq!(client.expiry_of(KS, KEY).unwrap(), Some(expiry));
    assert!(matches!(patch(&client, KEY, VALUE_LEN_MAX, b"x"), Err(Error::ValueTooLarge { .. })));
    let longest = vec![b'k'; KEY_LEN_MAX];
    assert_eq!(patch(&client, &longest, 100_000, b"x").unwrap(), 100_001);
    assert_eq!(stored_kind(&client, &longest), Kind::BYTES);
}

#[test]
fn watchers_get_complete_values_or_a_compacted_error() {
    let expected = What::Put { value: [&[0; 50_000][..], b"x"].concat(), kind: Kind::BYTES, expiry: Expiry::NEVER };
    for history_bytes in [0, 1 << 20] {
        let dir = TempDir::new().unwrap();
        let engine = open(&dir, 1, history_bytes);
        let client = engine.client();
        let watch = |from| client.watch(KS, WatchKeys::One(KEY.to_vec()), WatchOptions { from, ..Default::default() });
        patch(&client, KEY, 50_000, b"x").unwrap();
        client.sync().wait().unwrap();
        let (past, live) = (watch(Some(CommitTs::ZERO)).unwrap(), watch(None).unwrap());
        patch(&client, KEY, 50_000, b"x").unwrap();
        let [past, live] = [past, live].map(|watch| watch.wait(Some(Duration::from_secs(20))));
        assert!(live.unwrap().unwrap().changes[0].what == expected);
        match history_bytes {
            0 => assert!(matches!(past, Err(Error::Compacted { .. }))),
            _ => assert!(past.unwrap().unwrap().changes[0].what == expected),
        }
    }
}
