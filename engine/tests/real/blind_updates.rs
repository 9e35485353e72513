//! Blind updates on the database, in batches and in transactions.

use std::collections::BTreeMap;
use std::sync::Barrier;
use std::time::Duration;

use corering_engine::{
    BATCH_BYTES_MAX, Client, CommitTs, Condition, DeleteIf, Durability, Engine, Error, Expiry, Fate, Isolation,
    KEY_LEN_MAX, Keyspace, Kind, NewSession, Options, ScanRange, Transaction, TransactionOptions, TxError, Update,
    UpdateResult, Value, WatchKeys, WatchOptions, What, WriteBatch, WriteOptions, parse_integer,
};
use corering_simulator::Rng;
use tempfile::TempDir;

const KS: Keyspace = Keyspace::DEFAULT;
const LATER: Expiry = Expiry(4_000_000_000_000);
const PAST: Expiry = Expiry(1);
const PLAIN: WriteOptions = WriteOptions { durability: None, expiry: Expiry::NEVER, session: None };

fn open_with_history(dir: &TempDir, history_bytes: u64) -> Engine {
    let options = Options { shards: Some(3), durability: Durability::None, history_bytes, ..Options::default() };
    Engine::open(dir.path(), options).unwrap()
}

fn open() -> (Engine, Client, TempDir) {
    let dir = TempDir::new().unwrap();
    let engine = open_with_history(&dir, 0);
    let client = engine.client();
    (engine, client, dir)
}

fn begin(client: &Client, isolation: Isolation) -> Transaction {
    client.begin(TransactionOptions { isolation, timeout: Duration::from_secs(3600), ..Default::default() }).unwrap()
}

fn put(client: &Client, key: &[u8], value: &[u8]) -> CommitTs {
    client.put(KS, key, value, PLAIN).wait().unwrap()
}

fn get(client: &Client, key: &[u8]) -> Option<Vec<u8>> {
    client.get(KS, key).unwrap().map(|value| value.bytes)
}

fn number(value: Option<Value>) -> i64 {
    value.map_or(0, |value| parse_integer(&value.bytes).unwrap())
}

fn put_collection(client: &Client, key: &'static [u8]) {
    let fill = client.run(key, PLAIN, move |tx| {
        tx.edit::<_, Error>(KS, key, Kind::FIRST_COLLECTION, 1, |edit| edit.insert_at(0, 0, b"entry")).map(drop)
    });
    fill.wait().unwrap();
}

type Model = BTreeMap<Vec<u8>, (Vec<u8>, Expiry)>;

fn contents(client: &Client) -> Model {
    let entries = client.scan(&client.snapshot().unwrap(), ScanRange::all(KS)).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.key, (entry.value.bytes, entry.value.expiry))).collect()
}

enum Step {
    Put(Vec<u8>),
    Delete,
    Update(Update),
}

/// Draws a write that succeeds, and applies it to the model. Some values are long enough for pieces.
fn draw(rng: &mut Rng, model: &mut Model, results: &mut Vec<UpdateResult>) -> (Vec<u8>, Step) {
    let key = vec![b'a' + rng.index(6) as u8];
    let expiry = [Expiry::NEVER, LATER][rng.index(2)];
    let bytes = match rng.index(5) {
        0 => vec![b'a' + rng.index(26) as u8; 16_000],
        _ => (1 + rng.index(9)).to_string().into_bytes(),
    };
    let old = model.remove(&key);
    let (old_bytes, kept_expiry) = old.clone().unwrap_or((Vec::new(), expiry));
    let counter = if old.is_some() { parse_integer(&old_bytes).filter(|n| n.abs() < 1 << 40) } else { Some(0) };
    let existed = UpdateResult::Existed(old.is_some());
    let (step, new) = match (rng.index(10), counter) {
        (0, _) => (Step::Put(bytes.clone()), Some((bytes, Expiry::NEVER))),
        (1, _) => (Step::Delete, None),
        (2, _) => {
            results.push(existed);
            let condition = old.map_or(Condition::Absent, |(bytes, _)| Condition::Equal(bytes));
            (Step::Update(Update::DeleteIf(condition)), None)
        }
        (3 | 4, _) => {
            results.push(existed);
            let expiry = if rng.index(5) == 0 { PAST } else { expiry };
            (Step::Update(Update::Expire(expiry)), old.filter(|_| expiry != PAST).map(|(bytes, _)| (bytes, expiry)))
        }
        (5..=7, Some(counter)) => {
            let by = rng.index(20) as i64 - 10;
            results.push(UpdateResult::Number(counter + by));
            (Step::Update(Update::Incr { by, expiry }), Some(((counter + by).to_string().into_bytes(), kept_expiry)))
        }
        _ => {
            let new = [&old_bytes[..], &bytes].concat();
            results.push(UpdateResult::Length(new.len()));
            (Step::Update(Update::Append { bytes, expiry }), Some((new, kept_expiry)))
        }
    };
    model.extend(new.map(|new| (key.clone(), new)));
    (key, step)
}

#[test]
fn a_batch_applies_its_writes_and_updates_in_order() {
    let (dir, mut rng, mut model) = (TempDir::new().unwrap(), Rng::new(1), Model::new());
    for history_bytes in [0, 1 << 20, 0] {
        let engine = open_with_history(&dir, history_bytes);
        let client = engine.client();
        assert!(contents(&client) == model, "after reopening");
        for round in 0..60 {
            let (mut batch, mut results) = (WriteBatch::new(), Vec::new());
            for _ in 0..rng.index(20) {
                match draw(&mut rng, &mut model, &mut results) {
                    (key, Step::Put(value)) => batch.put(KS, &key, &value),
                    (key, Step::Delete) => batch.delete(KS, &key),
                    (key, Step::Update(update)) => batch.update(KS, &key, update),
                };
            }
            match round % 2 {
                0 => assert_eq!(client.write_batch_with_results(batch, PLAIN).wait().unwrap().results, results),
                _ => drop(client.write_batch(batch, PLAIN).wait().unwrap()),
            }
            assert!(contents(&client) == model, "round {round}");
        }
        engine.compact().unwrap();
        assert!(contents(&client) == model, "after compaction");
    }
}

#[test]
fn reads_scans_and_savepoints_of_a_transaction_agree_with_a_model() {
    let ((_engine, client, _dir), mut rng, mut model) = (open(), Rng::new(2), Model::new());
    for round in 0..120 {
        let mut tx = begin(&client, [Isolation::StrictSerializable, Isolation::Snapshot][round % 2]);
        let (mut results, mut savepoints) = (Vec::new(), Vec::new());
        for _ in 0..rng.index(40) {
            match rng.index(12) {
                0 => savepoints.push((tx.savepoint().unwrap(), model.clone(), results.clone())),
                1 if !savepoints.is_empty() => {
                    savepoints.truncate(1 + rng.index(savepoints.len()));
                    let savepoint;
                    (savepoint, model, results) = savepoints.last().unwrap().clone();
                    tx.rollback_to(savepoint).unwrap();
                }
                2 if !savepoints.is_empty() => tx.release(savepoints.pop().unwrap().0).unwrap(),
                3 | 4 => {
                    let key = [b'a' + rng.index(6) as u8];
                    let found = if rng.index(3) == 0 { tx.get_for_update(KS, &key) } else { tx.get(KS, &key) };
                    let found = found.unwrap().map(|value| (value.bytes, value.expiry));
                    assert!(found.as_ref() == model.get(&key[..]), "round {round}");
                }
                5 => {
                    let (reverse, limit) = (rng.index(2) == 0, 1 + rng.index(6));
                    let mut expected: Vec<_> = model.clone().into_iter().collect();
                    if reverse {
                        expected.reverse();
                    }
                    let mut cursor = tx.cursor(ScanRange { reverse: !reverse, ..ScanRange::all(KS) }).unwrap();
                    let last = cursor.last(&mut tx).unwrap().map(|(key, value)| (key, value.bytes));
                    assert!(last == expected.first().map(|(key, (bytes, _))| (&key[..], &bytes[..])), "round {round}");
                    if limit == 1 {
                        assert_eq!(tx.count(ScanRange::all(KS)).unwrap(), expected.len() as u64, "round {round}");
                    }
                    expected.truncate(limit);
                    let page = tx.scan(ScanRange { reverse, ..ScanRange::all(KS) }, limit).unwrap();
                    let page = page.into_iter().map(|entry| (entry.key, (entry.value.bytes, entry.value.expiry)));
                    assert!(page.eq(expected), "round {round}");
                }
                _ => match draw(&mut rng, &mut model, &mut results) {
                    (key, Step::Put(value)) => tx.put(KS, &key, &value).unwrap(),
                    (key, Step::Delete) => tx.delete(KS, &key).unwrap(),
                    (key, Step::Update(update)) => {
                        assert_eq!(tx.update(KS, &key, update, None).unwrap(), results.len() - 1);
                    }
                },
            }
        }
        tx.commit().wait().unwrap();
        assert_eq!(tx.update_results().get(), results, "round {round}");
        assert!(contents(&client) == model, "round {round}");
    }
}

#[test]
fn a_failed_update_fails_the_whole_commit() {
    let (_engine, client, _dir) = open();
    let version = put(&client, b"text", b"abc");
    put(&client, b"max", i64::MAX.to_string().as_bytes());
    put_collection(&client, b"list");
    let before = contents(&client);
    type Case = (&'static [u8], Update, fn(&Error) -> bool);
    let incr = Update::Incr { by: 1, expiry: Expiry::NEVER };
    let cases: [Case; 7] = [
        (b"text", incr.clone(), |error| matches!(error, Error::NotAnInteger)),
        (b"list", incr.clone(), |error| matches!(error, Error::NotAnInteger)),
        (b"max", incr, |error| matches!(error, Error::Overflow)),
        (b"list", Update::Append { bytes: vec![1], expiry: LATER }, |error| error.to_string().contains("not a string")),
        (b"none", Update::DeleteIf(Condition::Present), Error::is_condition_failed),
        (b"text", Update::DeleteIf(Condition::Equal(b"ab".to_vec())), |error| error.to_string().contains("\"text\"")),
        (b"text", Update::DeleteIf(Condition::Version(CommitTs(version.0 + 1))), Error::is_condition_failed),
    ];
    for (key, update, is_expected) in cases {
        let mut batch = WriteBatch::new();
        batch.put(KS, b"first", b"1").incr(KS, b"n", 1).update(KS, key, update.clone()).delete(KS, key);
        let in_batch = client.write_batch(batch, PLAIN).wait().unwrap_err();

        let mut tx = begin(&client, Isolation::StrictSerializable);
        tx.put(KS, b"first", b"1").unwrap();
        tx.put_sequential(KS, b"job-", b"").unwrap();
        tx.update(KS, key, update, None).unwrap();
        let errors = [in_batch, tx.get(KS, key).unwrap_err(), tx.commit().wait().unwrap_err()];
        assert!(errors.iter().all(|error| is_expected(error) && !error.is_retryable()), "{errors:?}");
        assert!(tx.update_results().get().is_empty());
        assert_eq!(contents(&client), before);
    }
}

#[test]
fn transactions_that_only_increment_a_counter_do_not_conflict() {
    let (_engine, client, _dir) = open();
    let all_open = Barrier::new(64);
    let increment = |nth: usize| {
        let mut tx = begin(&client, [Isolation::StrictSerializable, Isolation::Snapshot][nth % 2]);
        let own = nth.to_string();
        tx.get(KS, own.as_bytes()).unwrap();
        tx.put(KS, own.as_bytes(), b"").unwrap();
        let index = tx.incr(KS, b"counter", 1).unwrap();
        all_open.wait();
        let version = tx.commit().wait().unwrap();
        (version, tx.update_results().get()[index].to_integer())
    };
    let mut seen: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..64).map(|nth| scope.spawn(move || increment(nth))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    seen.sort_unstable();
    assert!(seen.iter().map(|(_, counter)| *counter).eq(1..=64), "{seen:?}");
    assert_eq!(get(&client, b"counter").unwrap(), b"64");
}

#[test]
fn no_increment_is_lost_beside_transactions_that_lock_the_counter() {
    let (_engine, client, _dir) = open();
    let increment = |nth: usize, tx: &mut Transaction| {
        if !nth.is_multiple_of(8) {
            return tx.incr(KS, b"counter", 1).map(drop);
        }
        let counter = number(tx.get_for_update(KS, b"counter")?);
        tx.put(KS, b"counter", (counter + 1).to_string().as_bytes())
    };
    std::thread::scope(|scope| {
        for nth in 0..64 {
            let client = &client;
            let isolation = if nth < 32 { Isolation::StrictSerializable } else { Isolation::Snapshot };
            let options = TransactionOptions { isolation, ..Default::default() };
            scope.spawn(move || {
                for _ in 0..3 {
                    client.transact(options.clone(), |tx| increment(nth, tx)).unwrap();
                }
            });
        }
    });
    assert_eq!(get(&client, b"counter").unwrap(), b"192");
}

#[test]
fn the_older_of_a_blind_writer_and_a_lock_holder_wins() {
    let (_engine, client, _dir) = open();
    for isolation in [Isolation::StrictSerializable, Isolation::Snapshot] {
        put(&client, b"n", b"0");
        let [mut older, mut holder, mut younger] = [(); 3].map(|()| begin(&client, isolation));
        holder.get_for_update(KS, b"n").unwrap();
        holder.put(KS, b"n", b"100").unwrap();
        younger.incr(KS, b"n", 1).unwrap();
        assert!(matches!(younger.commit().wait(), Err(Error::Tx(TxError::Kept { .. }))));
        let mut retry =
            client.begin(TransactionOptions { again: Some(younger.number()), ..Default::default() }).unwrap();
        assert!(retry.turn().unwrap().is_empty(), "a retry that locked the key would block other increments");
        older.incr(KS, b"n", 1).unwrap();
        older.commit().wait().unwrap();
        assert!(matches!(holder.commit().wait(), Err(Error::Tx(TxError::Changed { .. }))));
        assert_eq!(get(&client, b"n").unwrap(), b"1");
    }
}

#[test]
fn reading_an_updated_key_makes_the_transaction_depend_on_it() {
    let (_engine, client, _dir) = open();
    for isolation in [Isolation::StrictSerializable, Isolation::Snapshot] {
        for by_scan in [false, true] {
            put(&client, b"n", b"5");
            let mut tx = begin(&client, isolation);
            tx.incr(KS, b"n", 1).unwrap();
            let seen = match by_scan {
                true => tx.scan(ScanRange::all(KS), 1).unwrap().pop().map(|entry| entry.value),
                false => tx.get(KS, b"n").unwrap(),
            };
            assert_eq!(number(seen), 6);
            client.incr(KS, b"n", 10, PLAIN).wait().unwrap();
            assert!(tx.commit().wait().unwrap_err().is_lost_race());
            assert_eq!(get(&client, b"n").unwrap(), b"15");
        }
        // A scan that ends before the key does not.
        put(&client, b"first", b"");
        let mut tx = begin(&client, isolation);
        tx.incr(KS, b"n", 1).unwrap();
        assert_eq!(tx.scan(ScanRange::all(KS), 1).unwrap()[0].key, b"first");
        client.incr(KS, b"n", 10, PLAIN).wait().unwrap();
        tx.commit().wait().unwrap();
        assert_eq!(get(&client, b"n").unwrap(), b"26");
        client.delete(KS, b"first", PLAIN).wait().unwrap();
    }
}

#[test]
fn sequential_keys_increase_and_watches_see_ordinary_writes() {
    let (_engine, client, _dir) = open();
    let first = client.put_sequential(KS, b"job-", b"0", PLAIN).wait().unwrap().key;
    let watch = client.watch(KS, WatchKeys::Prefix(Vec::new()), WatchOptions::default()).unwrap();
    let mut batch = WriteBatch::new();
    batch.put_sequential(KS, b"job-", b"1").incr(KS, b"n", 2).incr(KS, b"n", 3).put_sequential(KS, b"job-", b"2");
    let committed = client.write_batch_with_results(batch, PLAIN).wait().unwrap();
    let outbox = |tx: &mut Transaction| tx.put_sequential(KS, b"job-", b"3").map(|_| (tx.update_results(), tx.id()));
    let ((results, id), version) = client.transact(TransactionOptions::default(), outbox).unwrap();
    assert_eq!(client.fate(id).wait().unwrap(), Fate::Committed(version));

    let mut keys = vec![first];
    for result in [&committed.results[0], &committed.results[3], &results.get()[0]] {
        let key = format!("job-{:020}", result.to_integer()).into_bytes();
        assert_eq!(*result, UpdateResult::Key(key.clone()));
        assert_eq!(get(&client, &key).unwrap(), keys.len().to_string().as_bytes());
        keys.push(key);
    }
    assert!(keys.is_sorted());
    let event = watch.wait(Some(Duration::from_secs(60))).unwrap().unwrap();
    assert_eq!(event.changes.len(), 3);
    let counter = event.changes.iter().find(|change| change.key == b"n").unwrap();
    assert_eq!(counter.what, What::Put { value: b"5".to_vec(), kind: Kind::BYTES, expiry: Expiry::NEVER });
}

#[test]
fn append_and_expire_do_not_log_a_long_value_again() {
    let (engine, client, dir) = open();
    let logged = || engine.stats().sum(|shard| shard.counters.write_bytes);
    let mut expected = vec![7; 1 << 20];
    put(&client, b"long", &expected);
    let later = WriteOptions { expiry: LATER, ..PLAIN };
    // The first change splits the value into pieces.
    assert!(client.expire(KS, b"long", later).wait().unwrap());
    client.sync().wait().unwrap();
    let watch = client.watch(KS, WatchKeys::One(b"long".to_vec()), WatchOptions::default()).unwrap();
    let before = logged();
    assert!(client.expire(KS, b"long", PLAIN).wait().unwrap());
    let event = watch.wait(Some(Duration::from_secs(60))).unwrap().unwrap();
    assert!(event.changes[0].what == What::Put { value: expected.clone(), kind: Kind::BYTES, expiry: Expiry::NEVER });
    drop(watch);
    assert_eq!(client.append(KS, b"long", b"a", PLAIN).wait().unwrap(), expected.len() + 1);
    let mut batch = WriteBatch::new();
    batch.append(KS, b"long", b"b").expire(KS, b"long", Expiry(LATER.0 + 1)).append(KS, b"long", b"c");
    client.write_batch(batch, PLAIN).wait().unwrap();
    expected.extend(b"abcd");
    let mut tx = begin(&client, Isolation::StrictSerializable);
    tx.append(KS, b"long", b"d").unwrap();
    tx.expire(KS, b"long", LATER).unwrap();
    assert!(tx.get(KS, b"long").unwrap().unwrap().bytes == expected);
    tx.commit().wait().unwrap();
    assert!(logged() - before < 40_000, "{} bytes were logged", logged() - before);
    engine.close().unwrap();
    let engine = open_with_history(&dir, 0);
    assert!(contents(&engine.client())[&b"long"[..]] == (expected, LATER));
}

#[test]
fn updates_keep_the_type_and_the_owner_of_a_key() {
    let (_engine, client, _dir) = open();
    put_collection(&client, b"list");
    let list = client.get(KS, b"list").unwrap().unwrap();
    let session =
        client.create_session(NewSession { ttl: Duration::from_secs(3600), label: Vec::new() }).wait().unwrap();
    let owned = WriteOptions { session: Some(session), ..PLAIN };
    client.append(KS, b"long", &[1; 20_000], owned).wait().unwrap();
    let mut tx = begin(&client, Isolation::StrictSerializable);
    tx.put_ephemeral(KS, b"n", b"1", Expiry::NEVER, session).unwrap();
    tx.incr(KS, b"n", 1).unwrap();
    tx.expire(KS, b"long", LATER).unwrap();
    tx.append(KS, b"long", b"x").unwrap();
    tx.expire(KS, b"list", LATER).unwrap();
    let job =
        tx.update(KS, b"job-", Update::PutSequential { value: Vec::new(), expiry: LATER }, Some(session)).unwrap();
    assert_eq!(tx.scan(ScanRange::all(KS), 10).unwrap().len(), 3);
    let version = tx.commit().wait().unwrap();
    let UpdateResult::Key(job) = tx.update_results().get()[job].clone() else { panic!("not a key") };
    for key in [&b"n"[..], b"long", &job] {
        assert_eq!(client.ephemeral_owner(KS, key).wait().unwrap(), Some(session.id));
    }
    assert_eq!(client.get(KS, b"list").unwrap(), Some(Value { expiry: LATER, version, ..list }));
}

#[test]
fn single_updates_report_what_they_found() {
    let (_engine, client, _dir) = open();
    let delete_if = |condition| client.delete_if(KS, b"k", condition, PLAIN).wait().unwrap();
    let expire = |expiry| client.expire(KS, b"k", WriteOptions { expiry, ..PLAIN }).wait().unwrap();
    assert_eq!(delete_if(Condition::Present), DeleteIf::Refused { current: None });
    assert_eq!(delete_if(Condition::Absent), DeleteIf::Done { existed: false });
    assert_eq!((expire(LATER), expire(PAST), get(&client, b"k")), (false, false, None));
    let version = put(&client, b"k", b"v");
    assert_eq!(delete_if(Condition::Equal(b"w".to_vec())), DeleteIf::Refused { current: Some(version) });
    assert_eq!(delete_if(Condition::Version(version)), DeleteIf::Done { existed: true });
    assert_eq!(client.append(KS, b"k", b"new", PLAIN).wait().unwrap(), 3);
    assert_eq!((expire(PAST), get(&client, b"k")), (true, None));
}

#[test]
fn updates_count_towards_the_limits() {
    let (_engine, client, _dir) = open();
    let mut batch = WriteBatch::new();
    batch.put(KS, b"key", b"value").delete(KS, b"gone").append(KS, b"log", b"line");
    assert_eq!((batch.len(), batch.bytes()), (3, 8 + 4 + 27));
    batch.append(KS, b"log", &vec![0; BATCH_BYTES_MAX]);
    assert!(matches!(client.write_batch(batch.clone(), PLAIN).wait(), Err(Error::BatchTooLarge { .. })));
    batch.clear();
    assert!(batch.is_empty() && batch.bytes() == 0 && !batch.has_updates());
    let prefix = vec![b'p'; KEY_LEN_MAX - 19];
    batch.put_sequential(KS, &prefix, b"");
    assert!(matches!(client.write_batch(batch, PLAIN).wait(), Err(Error::KeyTooLarge { .. })));

    let mut tx = begin(&client, Isolation::StrictSerializable);
    tx.put(KS, b"log", b"a").unwrap();
    let savepoint = tx.savepoint().unwrap();
    assert!(matches!(tx.put_sequential(KS, &prefix, b""), Err(Error::KeyTooLarge { .. })));
    assert!(matches!(tx.append(KS, b"log", &vec![0; BATCH_BYTES_MAX]), Err(Error::Tx(TxError::TooLarge { .. }))));
    tx.append(KS, b"log", b"line").unwrap();
    assert!(tx.usage().write_bytes >= 4 + 27);
    tx.rollback_to(savepoint).unwrap();
    assert_eq!(tx.usage().write_bytes, 4);

    let mut reader = client.begin(TransactionOptions { read_only: true, ..Default::default() }).unwrap();
    assert!(matches!(reader.incr(KS, b"n", 1), Err(Error::Tx(TxError::ReadOnly))));
}

/// Runs `prepare` with an expiry until it has finished before that time, and then waits for it to pass.
fn outlive<T>(client: &Client, mut prepare: impl FnMut(Expiry) -> T) -> T {
    let mut ttl_ms = 20;
    loop {
        let expiry = Expiry::at_ms(client.clock().wall_ms() + ttl_ms);
        let prepared = prepare(expiry);
        if !expiry.is_past(client.clock().wall_ms()) {
            while !expiry.is_past(client.clock().wall_ms()) {
                std::thread::sleep(Duration::from_millis(2));
            }
            return prepared;
        }
        ttl_ms *= 2;
    }
}

type Action = fn(&mut Transaction) -> corering_engine::Result<()>;

#[test]
fn any_write_of_a_key_that_was_read_conflicts_with_its_change_or_expiry() {
    let (_engine, client, _dir) = open();
    let reads: [Action; 4] = [
        |tx| tx.get(KS, b"n").map(drop),
        |tx| tx.scan(ScanRange::all(KS), 1).map(drop),
        |tx| tx.count(ScanRange::prefix(KS, b"n")).map(drop),
        |tx| tx.cursor(ScanRange::all(KS))?.seek_back(tx, b"n").map(drop),
    ];
    let writes: [Action; 7] = [
        |tx| tx.delete_range(ScanRange::all(KS)),
        |tx| tx.put(KS, b"n", b"1"),
        |tx| tx.delete(KS, b"n"),
        |tx| tx.incr(KS, b"n", -100).map(drop),
        |tx| tx.append(KS, b"n", b"1").map(drop),
        |tx| tx.expire(KS, b"n", LATER).map(drop),
        |tx| tx.delete_if(KS, b"n", Condition::Always).map(drop),
    ];
    for isolation in [Isolation::StrictSerializable, Isolation::Snapshot] {
        for case @ (read, write) in (0..reads.len()).flat_map(|read| (0..writes.len()).map(move |write| (read, write)))
        {
            let prepare = |expiry| {
                client.put(KS, b"n", b"100", WriteOptions { expiry, ..PLAIN }).wait().unwrap();
                let mut tx = begin(&client, isolation);
                reads[read](&mut tx).and_then(|()| writes[write](&mut tx)).unwrap();
                tx
            };
            let conflicts = |mut tx: Transaction| tx.commit().wait().map_err(|it| assert!(it.is_lost_race())).is_err();
            for changed in [b"n", b"z"] {
                let tx = prepare(LATER);
                put(&client, changed, b"0");
                assert_eq!(conflicts(tx), changed == b"n", "{isolation:?} {case:?}");
            }
            // A range delete has the same effect whether its keys have expired or not.
            assert!(write == 0 || conflicts(outlive(&client, prepare)), "{isolation:?} {case:?}");
        }
    }
}

#[test]
fn an_update_builds_on_the_own_value_that_was_live_when_it_was_made() {
    let (_engine, client, _dir) = open();
    let setters: [fn(&mut Transaction, Expiry); 3] = [
        |tx, expiry| tx.put_full(KS, b"n", b"100", Kind::BYTES, expiry).unwrap(),
        |tx, expiry| _ = tx.put(KS, b"n", b"100").and_then(|()| tx.expire(KS, b"n", expiry)).unwrap(),
        |tx, expiry| _ = tx.update(KS, b"n", Update::Incr { by: 100, expiry }, None).unwrap(),
    ];
    let (nothing, withdraw): (Action, Action) = (|_| Ok(()), |tx| tx.incr(KS, b"n", -30).map(drop));
    let cases: [(Action, Action, Option<&[u8]>); 4] = [
        (withdraw, nothing, None),
        (|tx| tx.append(KS, b"n", &[0; 20_000]).map(drop), nothing, None),
        (|tx| tx.expire(KS, b"n", Expiry::NEVER).map(drop), withdraw, Some(b"70")),
        (nothing, withdraw, Some(b"-30")),
    ];
    for (set, (before, after, expected)) in setters.into_iter().flat_map(|set| cases.map(|case| (set, case))) {
        client.delete(KS, b"n", PLAIN).wait().unwrap();
        let mut tx = outlive(&client, |expiry| {
            let mut tx = begin(&client, Isolation::StrictSerializable);
            set(&mut tx, expiry);
            before(&mut tx).unwrap();
            tx
        });
        after(&mut tx).unwrap();
        assert_eq!(tx.get(KS, b"n").unwrap().map(|value| value.bytes).as_deref(), expected);
        tx.commit().wait().unwrap();
        assert_eq!(get(&client, b"n").as_deref(), expected);
    }
}
