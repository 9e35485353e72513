//! Cursors and counts agree with an ordered map, over snapshots and over transactions.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use corering_engine::{
    Client, CommitTs, Compression, Cursor, Durability, Engine, Error, Expiry, Keyspace, Kind, Options, Result,
    ScanRange, Snapshot, Transaction, TransactionCursor, TransactionOptions, TxError, ValueRef, WriteBatch,
    WriteOptions,
};
use corering_simulator::Rng;
use tempfile::TempDir;

const KS: Keyspace = Keyspace(1);
const KEYS: u64 = 900;
const FAR_MS: u64 = 1 << 44;

type Model = BTreeMap<Vec<u8>, (Vec<u8>, Expiry)>;
type Found = Option<(Vec<u8>, Vec<u8>, Expiry)>;

fn open(dir: &TempDir, shards: u16, compression: Compression) -> Engine {
    let options = Options { shards: Some(shards), durability: Durability::None, compression, ..Options::default() };
    Engine::open(dir.path(), Options { memtable_bytes: 256 << 10, ..options }).unwrap()
}

fn begin(client: &Client) -> Transaction {
    client.begin(TransactionOptions { timeout: Duration::from_secs(3600), ..TransactionOptions::default() }).unwrap()
}

/// Short keys, keys that differ only after a long prefix, and the extremes.
fn key(n: u64) -> Vec<u8> {
    match n {
        0 => Vec::new(),
        1..4 => vec![0xff; 30 * n as usize],
        4..600 => format!("k{n:03}").into_bytes(),
        _ => format!("a prefix that is longer than a fence {n}").into_bytes(),
    }
}

/// A key, or a position between two keys.
fn probe(rng: &mut Rng) -> Vec<u8> {
    let mut key = key(if rng.one_in(10) { rng.below(5) } else { rng.below(KEYS) });
    match rng.below(4) {
        0 => key.push(0),
        1 => _ = key.pop(),
        _ => {}
    }
    key
}

fn random_range(rng: &mut Rng) -> ScanRange {
    let mut ends = [probe(rng), probe(rng)];
    if !rng.one_in(10) {
        ends.sort();
    }
    let [lower, upper] = ends.map(|key| match rng.below(3) {
        0 => Bound::Included(key),
        1 => Bound::Excluded(key),
        _ => Bound::Unbounded,
    });
    ScanRange { keyspace: KS, lower, upper, reverse: rng.coin() }
}

fn random_value(rng: &mut Rng) -> (Vec<u8>, Expiry) {
    let len = if rng.one_in(30) { 1500 } else { rng.index(20) };
    let expiry = if rng.one_in(5) { Expiry::at_ms(FAR_MS + rng.below(1000)) } else { Expiry::NEVER };
    (rng.next_u64().to_le_bytes().repeat(len), expiry)
}

fn in_range<'m>(model: &'m Model, range: &ScanRange) -> Vec<&'m Vec<u8>> {
    let mut keys: Vec<_> = model
        .keys()
        .filter(|key| RangeBounds::<Vec<u8>>::contains(&(range.lower.as_ref(), range.upper.as_ref()), *key))
        .collect();
    if range.reverse {
        keys.reverse();
    }
    keys
}

#[derive(Clone, Debug)]
enum Move {
    Seek(Vec<u8>),
    SeekBack(Vec<u8>),
    First,
    Last,
    Next,
    Prev,
}

/// A seek, or a run of steps.
fn random_moves(rng: &mut Rng) -> Vec<Move> {
    match rng.below(12) {
        0 | 1 => vec![Move::Seek(probe(rng))],
        2 | 3 => vec![Move::SeekBack(probe(rng))],
        4 => vec![Move::First],
        5 => vec![Move::Last],
        _ => vec![if rng.coin() { Move::Next } else { Move::Prev }; *rng.pick(&[1, 1, 2, 3, 120])],
    }
}

enum Position {
    BeforeFirst,
    On(Vec<u8>),
    AfterLast,
}

struct ModelCursor {
    range: ScanRange,
    keys_only: bool,
    position: Position,
}

impl ModelCursor {
    fn new(rng: &mut Rng) -> ModelCursor {
        ModelCursor { range: random_range(rng), keys_only: rng.one_in(4), position: Position::BeforeFirst }
    }

    /// `keys` are those of the range, in its order.
    fn apply(&mut self, model: &Model, keys: &[&Vec<u8>], to: &Move) -> Found {
        let is_before = |a: &[u8], b: &[u8]| if self.range.reverse { a > b } else { a < b };
        let before = |key: &[u8]| keys.partition_point(|other| is_before(other, key));
        let up_to = |key: &[u8]| keys.partition_point(|other| !is_before(key, other));
        let index = match (to, &self.position) {
            (Move::Seek(key), _) => Some(before(key)),
            (Move::SeekBack(key), _) => up_to(key).checked_sub(1),
            (Move::First, _) | (Move::Next, Position::BeforeFirst) => Some(0),
            (Move::Last, _) | (Move::Prev, Position::AfterLast) => keys.len().checked_sub(1),
            (Move::Next, Position::On(key)) => Some(up_to(key)),
            (Move::Prev, Position::On(key)) => before(key).checked_sub(1),
            (Move::Next, Position::AfterLast) => Some(keys.len()),
            (Move::Prev, Position::BeforeFirst) => None,
        };
        self.position = match index.map(|index| keys.get(index)) {
            None => Position::BeforeFirst,
            Some(None) => Position::AfterLast,
            Some(Some(key)) => Position::On(key.to_vec()),
        };
        let Position::On(key) = &self.position else { return None };
        let (value, expiry) = &model[key];
        Some((key.clone(), if self.keys_only { Vec::new() } else { value.clone() }, *expiry))
    }
}

fn owned(row: Result<Option<(&[u8], ValueRef<'_>)>>) -> Found {
    row.unwrap().map(|(key, value)| (key.to_vec(), value.bytes.to_vec(), value.expiry))
}

fn move_cursor(cursor: &mut Cursor, to: &Move) -> Found {
    owned(match to {
        Move::Seek(key) => cursor.seek(key),
        Move::SeekBack(key) => cursor.seek_back(key),
        Move::First => cursor.first(),
        Move::Last => cursor.last(),
        Move::Next => cursor.next(),
        Move::Prev => cursor.prev(),
    })
}

fn move_in(tx: &mut Transaction, cursor: &mut TransactionCursor, to: &Move) -> Found {
    owned(match to {
        Move::Seek(key) => cursor.seek(tx, key),
        Move::SeekBack(key) => cursor.seek_back(tx, key),
        Move::First => cursor.first(tx),
        Move::Last => cursor.last(tx),
        Move::Next => cursor.next(tx),
        Move::Prev => cursor.prev(tx),
    })
}

/// A cursor that stays open while the database changes.
struct Reader {
    snapshot: Snapshot,
    model: Model,
    cursor: Cursor,
    expected: ModelCursor,
}

impl Reader {
    fn new(client: &Client, snapshot: Snapshot, model: Model, rng: &mut Rng) -> Reader {
        let expected = ModelCursor::new(rng);
        let cursor = client.cursor(&snapshot, expected.range.clone()).unwrap();
        Reader { snapshot, model, cursor: if expected.keys_only { cursor.keys_only() } else { cursor }, expected }
    }

    fn check(&mut self, client: &Client, rng: &mut Rng, at: &str) {
        let range = self.expected.range.clone();
        let keys = in_range(&self.model, &range);
        for to in (0..12).flat_map(|_| random_moves(rng)) {
            let expected = self.expected.apply(&self.model, &keys, &to);
            assert_eq!(move_cursor(&mut self.cursor, &to), expected, "{at}: {to:?} in {range:?}");
        }
        assert_eq!(client.count_at(&self.snapshot, range).unwrap(), keys.len() as u64, "{at}");
    }
}

fn write_some(client: &Client, model: &mut Model, rng: &mut Rng) {
    let (mut batch, from, kind) = (WriteBatch::new(), rng.below(KEYS), rng.below(6));
    for nth in 0..rng.below(200) {
        let key = key(if kind < 3 { (from + nth) % KEYS } else { rng.below(KEYS) });
        let (value, expiry) = random_value(rng);
        if kind == 0 || rng.one_in(10) {
            batch.delete(KS, &key);
            model.remove(&key);
        } else if rng.one_in(20) {
            batch.put_full(KS, &key, &value, Kind::BYTES, Expiry::at_ms(1));
            model.remove(&key);
        } else if rng.one_in(10) {
            batch.put(*rng.pick(&[Keyspace(0), Keyspace(2)]), &key, &value);
        } else {
            batch.put_full(KS, &key, &value, Kind::BYTES, expiry);
            model.insert(key, (value, expiry));
        }
    }
    client.write_batch(batch, WriteOptions::default()).wait().unwrap();
}

/// Lets a key expire. Returns a reader that still has it, if its snapshot was taken in time.
fn expire_one(client: &Client, model: &mut Model, rng: &mut Rng) -> Option<Reader> {
    let (key, until) = (key(rng.below(KEYS)), client.clock().wall_ms() + 20);
    let options = WriteOptions { expiry: Expiry::at_ms(until), ..WriteOptions::default() };
    client.put(KS, &key, b"brief", options).wait().unwrap();
    let (snapshot, is_in_time) = (client.view().unwrap(), client.clock().wall_ms() < until);
    model.insert(key.clone(), (b"brief".to_vec(), Expiry::at_ms(until)));
    let reader = Reader::new(client, snapshot, model.clone(), rng);
    model.remove(&key);
    while client.clock().wall_ms() <= until {
        std::thread::sleep(Duration::from_millis(5));
    }
    is_in_time.then_some(reader)
}

/// Moves a cursor between the transaction's writes and rollbacks to a savepoint.
fn run_transaction(client: &Client, committed: &mut Model, rng: &mut Rng, at: &str) {
    let (mut tx, mut model, mut expected) = (begin(client), committed.clone(), ModelCursor::new(rng));
    let range = expected.range.clone();
    let cursor = tx.cursor(range.clone()).unwrap();
    let mut cursor = if expected.keys_only { cursor.keys_only() } else { cursor };
    tx.put(Keyspace(0), b"z", b"before").unwrap();
    tx.put(Keyspace(2), b"", b"after").unwrap();
    let mut saved = None;
    for _ in 0..25 {
        for _ in 0..*rng.pick(&[0, 1, 1, 30]) {
            let key = match &expected.position {
                Position::On(key) if rng.coin() => [&key[..], &b"\0"[..rng.index(2)]].concat(),
                _ => key(rng.below(KEYS)),
            };
            if rng.coin() {
                tx.delete(KS, &key).unwrap();
                model.remove(&key);
            } else {
                let (value, expiry) = random_value(rng);
                tx.put_full(KS, &key, &value, Kind::BYTES, expiry).unwrap();
                model.insert(key, (value, expiry));
            }
        }
        if rng.one_in(5) {
            match saved.take() {
                None => saved = Some((tx.savepoint().unwrap(), model.clone())),
                Some((savepoint, before)) => {
                    tx.rollback_to(savepoint).unwrap();
                    model = before;
                }
            }
        }
        let keys = in_range(&model, &range);
        for to in random_moves(rng) {
            assert_eq!(
                move_in(&mut tx, &mut cursor, &to),
                expected.apply(&model, &keys, &to),
                "{at}: {to:?} in {range:?}"
            );
        }
    }
    assert_eq!(tx.count(range.clone()).unwrap(), in_range(&model, &range).len() as u64, "{at}");
    if rng.coin() {
        tx.commit().wait().unwrap();
        *committed = model;
    }
}

#[test]
fn cursors_match_an_ordered_map() {
    for (seed, compression) in [(1, Compression::None), (2, Compression::Lz4), (3, Compression::None)] {
        let (dir, mut rng, mut model) = (TempDir::new().unwrap(), Rng::new(seed), Model::new());
        let rng = &mut rng;
        for shards in [1 + seed as u16 % 3, 4, 2] {
            let engine = open(&dir, shards, compression);
            let (client, mut readers) = (&engine.client(), Vec::<Reader>::new());
            // These writes precede the first scan, so their memtable has no skip list.
            (0..5).for_each(|_| write_some(client, &mut model, rng));
            for round in 0..60 {
                let at = &format!("seed {seed}, {shards} shards, round {round}");
                match rng.below(20) {
                    0 | 1 => engine.checkpoint().unwrap(),
                    2 => engine.compact().unwrap(),
                    3 => readers.extend(expire_one(client, &mut model, rng)),
                    4..9 => run_transaction(client, &mut model, rng, at),
                    _ => write_some(client, &mut model, rng),
                }
                readers.push(Reader::new(client, client.view().unwrap(), model.clone(), rng));
                readers.iter_mut().for_each(|reader| reader.check(client, rng, at));
                if readers.len() > 3 {
                    // Read an old snapshot from the current tables, which hold newer versions too.
                    let Reader { snapshot, model, .. } = readers.remove(rng.index(readers.len()));
                    Reader::new(client, snapshot, model, rng).check(client, rng, at);
                }
            }
            drop(readers);
            engine.close().unwrap();
        }
    }
}

/// Each case lists moves among the keys 10, 20, ... 90, and the lowest and highest key read.
#[test]
fn exactly_the_keys_that_a_cursor_moved_over_conflict() {
    use Move::*;
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, 2, Compression::None);
    let client = engine.client();
    let put = |key: u8| client.put(KS, &[key], b"", WriteOptions::default()).wait().unwrap();
    (1..10).for_each(|n| _ = put(10 * n));
    type Case = (Vec<Move>, &'static [(u8, u8)]);
    let cases: [Case; 8] = [
        (vec![Seek(vec![25]), Next], &[(25, 40)]),
        (vec![SeekBack(vec![45]), Prev], &[(30, 45)]),
        (vec![Seek(vec![35]), Prev, Next, Next], &[(30, 50)]),
        (vec![Next], &[(5, 10)]),
        (vec![Prev], &[]),
        (vec![Last, Next, Prev, Prev], &[(80, 95)]),
        (vec![Seek(vec![99]), Prev], &[(90, 95)]),
        (vec![Seek(vec![15]), SeekBack(vec![75])], &[(15, 20), (70, 75)]),
    ];
    let range = ScanRange { lower: Bound::Included(vec![5]), upper: Bound::Included(vec![95]), ..ScanRange::all(KS) };
    for (moves, read) in cases {
        let edges = read.iter().flat_map(|(low, high)| [low - 1, *low, *high, high + 1]);
        for written in edges.chain([55]) {
            let mut tx = begin(&client);
            let mut cursor = tx.cursor(range.clone()).unwrap();
            moves.iter().for_each(|to| _ = move_in(&mut tx, &mut cursor, to));
            assert_eq!(tx.usage().reads, read.len() as u64, "steps extend the range of their seek");
            tx.put(Keyspace(2), b"result", b"").unwrap();
            put(written);
            let conflicts = match tx.commit().wait() {
                Err(Error::Tx(TxError::RangeChanged)) => true,
                other => other.map(|_| false).unwrap(),
            };
            assert_eq!(
                conflicts,
                read.iter().any(|(low, high)| (low..=high).contains(&&written)),
                "{moves:?}, {written}"
            );
            if written % 10 != 0 {
                client.delete(KS, &[written], WriteOptions::default()).wait().unwrap();
            }
        }
    }
    let mut tx = begin(&client);
    assert_eq!(tx.count(range).unwrap(), 9);
    tx.put(Keyspace(2), b"count", b"9").unwrap();
    put(95);
    assert!(matches!(tx.commit().wait(), Err(Error::Tx(TxError::RangeChanged))));
}

#[test]
fn a_cursor_works_only_in_its_own_open_transaction() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, 1, Compression::None);
    let (mut tx, mut other) = (begin(&engine.client()), begin(&engine.client()));
    tx.put(KS, b"k", b"v").unwrap();
    let mut cursor = tx.cursor(ScanRange::all(KS)).unwrap();
    assert!(cursor.first(&mut other).unwrap_err().to_string().contains("another transaction"));
    assert_eq!(cursor.next(&mut tx).unwrap().unwrap().1.version, CommitTs::MAX);
    tx.commit().wait().unwrap();
    let is_ended = |row: Result<Option<(&[u8], ValueRef<'_>)>>| matches!(row, Err(Error::Tx(TxError::Ended { .. })));
    assert!(is_ended(cursor.next(&mut tx)) && is_ended(cursor.prev(&mut tx)) && is_ended(cursor.seek(&mut tx, b"k")));
}

#[test]
fn values_in_pieces_are_assembled_unless_only_keys_are_wanted() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, 2, Compression::None);
    let client = engine.client();
    client.run(b"long", WriteOptions::default(), |tx| tx.patch(KS, b"long", &[(1 << 20, b"x")])).wait().unwrap();
    let shape =
        |row: Result<Option<(&[u8], ValueRef<'_>)>>| row.unwrap().map(|(_, value)| (value.kind, value.bytes.len()));
    let (whole, empty) = (Some((Kind::BYTES, (1 << 20) + 1)), Some((Kind::BYTES, 0)));
    let mut cursor = client.cursor(&client.view().unwrap(), ScanRange::all(KS)).unwrap();
    assert_eq!((shape(cursor.last()), shape(cursor.keys_only().last())), (whole, empty));
    let mut tx = begin(&client);
    let mut cursor = tx.cursor(ScanRange::all(KS)).unwrap();
    assert_eq!((shape(cursor.last(&mut tx)), shape(cursor.keys_only().last(&mut tx))), (whole, empty));
    assert_eq!(client.estimate(ScanRange::all(KS)).unwrap().bytes, 4 + (1 << 20) + 1);
}

#[test]
fn a_whole_keyspace_is_counted_by_maintained_counts_where_they_are_exact() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, 2, Compression::None);
    let (client, zero) = (engine.client(), Keyspace::DEFAULT);
    let put = |keyspace, n, expiry| {
        client.put(keyspace, &key(n), b"", WriteOptions { expiry, ..WriteOptions::default() }).wait().unwrap();
    };
    let maintained = || futures_lite::future::block_on(client.key_counts()).unwrap().map(|counts| counts[0].keys);
    (0..100).for_each(|n| put(Keyspace(n as u16 % 2), n, Expiry::NEVER));
    assert_eq!((client.count(ScanRange::all(KS)).unwrap(), maintained()), (50, None));
    assert_eq!((client.count(ScanRange::all(zero)).unwrap(), maintained()), (50, Some(50)));
    put(zero, 1, Expiry::NEVER);
    put(zero, 2, Expiry::at_ms(1));
    put(zero, 3, Expiry::NEVER);
    assert_eq!(client.count(ScanRange::prefix(zero, b"")).unwrap(), 51);
    let without_empty_key = ScanRange { lower: Bound::Excluded(Vec::new()), ..ScanRange::all(zero) };
    assert_eq!(client.count(without_empty_key).unwrap(), 50);
    put(zero, 5, Expiry::at_ms(FAR_MS));
    assert_eq!((client.count(ScanRange::all(zero)).unwrap(), client.count(ScanRange::all(KS)).unwrap()), (52, 50));
}

#[test]
fn backward_steps_find_the_newest_version_at_every_edge_of_a_block() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, 1, Compression::Lz4);
    let (client, mut model, mut snapshots) = (engine.client(), BTreeMap::new(), Vec::new());
    for round in 1..=3 {
        for key in (0..KEYS).step_by(round).map(key) {
            client.put(KS, &key, &[round as u8; 60], WriteOptions::default()).wait().unwrap();
            model.insert(key, round as u8);
        }
        snapshots.push(client.snapshot().unwrap());
    }
    engine.compact().unwrap();
    let mut cursor = client.cursor(&snapshots[2], ScanRange::all(KS)).unwrap();
    // The length of one scan decides the batch sizes of the next.
    for (from, steps) in model.keys().zip([100, 100, 2].into_iter().cycle()) {
        let mut row = cursor.seek_back(from).unwrap();
        for (key, round) in model.range(..=from.clone()).rev().take(steps) {
            assert_eq!(row.map(|(key, value)| (key, value.bytes[0])), Some((&key[..], *round)));
            row = cursor.prev().unwrap();
        }
    }
}

/// Each step takes the first key of a range with a new cursor, beside writes that bring keys back.
#[test]
fn a_transaction_that_drains_ranges_agrees_with_a_map() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, 2, Compression::None);
    let client = engine.client();
    let stored = std::collections::BTreeSet::from_iter((0..KEYS).step_by(3).map(key));
    stored.iter().for_each(|key| _ = client.put(KS, key, b"1", WriteOptions::default()).wait().unwrap());
    for seed in 0..20 {
        let (mut rng, mut tx, mut model) = (Rng::stream(seed, "drain"), begin(&client), stored.clone());
        let bounds =
            [Bound::Unbounded, Bound::Included(key(100)), Bound::Excluded(key(150)), Bound::Included(key(180))];
        let mut saved = (tx.savepoint().unwrap(), model.clone());
        for step in 0..300 {
            let other = key(if rng.one_in(2) { 90 + rng.below(100) } else { rng.below(KEYS) });
            match rng.below(40) {
                0 => _ = (tx.put(KS, &other, b"1").unwrap(), model.insert(other)),
                1 => _ = (tx.incr(KS, &other, 1).unwrap(), model.insert(other)),
                2 => saved = (tx.savepoint().unwrap(), model.clone()),
                3 => (_, model) = (tx.rollback_to(saved.0).unwrap(), saved.1.clone()),
                _ => {
                    let (lower, upper) = (rng.pick(&bounds[..3]).clone(), bounds[3 * rng.index(2)].clone());
                    let range = ScanRange { keyspace: KS, lower, upper, reverse: rng.one_in(2) };
                    let mut keys = model.range((range.lower.clone(), range.upper.clone()));
                    let expected = if range.reverse { keys.next_back() } else { keys.next() }.cloned();
                    let mut cursor = tx.cursor(range).unwrap();
                    let found = cursor.next(&mut tx).unwrap().map(|(key, _)| key.to_vec());
                    assert_eq!(found, expected, "seed {seed}, step {step}");
                    found.iter().for_each(|key| _ = (tx.delete(KS, key).unwrap(), model.remove(key)));
                }
            }
        }
    }
}

/// In quadratic time, this would outlast the transaction's timeout many times over.
#[test]
fn a_transaction_drains_many_keys() {
    let dir = TempDir::new().unwrap();
    let (engine, mut batch) = (open(&dir, 2, Compression::None), WriteBatch::default());
    let client = engine.client();
    (0..50_000u32).for_each(|n| _ = batch.put(KS, &n.to_be_bytes(), b""));
    client.write_batch(batch, WriteOptions::default()).wait().unwrap();
    let mut tx = client.begin(TransactionOptions { timeout: Duration::from_secs(300), ..Default::default() }).unwrap();
    for n in 0..50_000u32 {
        let mut cursor = tx.cursor(ScanRange::all(KS)).unwrap();
        assert_eq!(cursor.next(&mut tx).unwrap().unwrap().0, n.to_be_bytes());
        tx.delete(KS, &n.to_be_bytes()).unwrap();
    }
    tx.commit().wait().unwrap();
    assert_eq!(client.count(ScanRange::all(KS)).unwrap(), 0);
}

#[test]
fn a_transaction_does_not_see_its_own_expired_put() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, 1, Compression::None);
    engine.client().put(KS, b"n", b"9", WriteOptions::default()).wait().unwrap();
    let mut tx = begin(&engine.client());
    tx.put_full(KS, b"n", b"5", Kind::BYTES, Expiry::at_ms(1000)).unwrap();
    let mut cursor = tx.cursor(ScanRange::all(KS)).unwrap();
    assert!(tx.get(KS, b"n").unwrap().is_none() && cursor.next(&mut tx).unwrap().is_none());
    tx.incr(KS, b"n", 1).unwrap();
    assert_eq!(tx.get(KS, b"n").unwrap().unwrap().bytes, b"1");
}
