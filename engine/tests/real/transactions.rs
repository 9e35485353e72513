//! Transactions through the public API, on the real disk, clock and threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corering_engine::{
    Client, CommitTs, Condition, Durability, Engine, Error, Fate, FencingToken, Guard, Isolation, Keys, Keyspace,
    Options, Savepoint, ScanRange, Transaction, TransactionOptions, TxError, TxNumber, WriteOptions,
};
use corering_simulator::Rng;

const KS: Keyspace = Keyspace::DEFAULT;

fn open(dir: &tempfile::TempDir) -> Engine {
    let options = Options { shards: Some(4), segment_bytes: 1 << 20, memtable_bytes: 1 << 20, ..Options::default() };
    Engine::open(dir.path(), options).unwrap()
}

fn begin(client: &Client) -> Transaction {
    client.begin(TransactionOptions::default()).unwrap()
}

fn begin_with(client: &Client, change: impl FnOnce(&mut TransactionOptions)) -> Transaction {
    let mut options = TransactionOptions::default();
    change(&mut options);
    client.begin(options).unwrap()
}

fn put(client: &Client, key: &[u8], value: &[u8]) -> CommitTs {
    client.put(KS, key, value, WriteOptions::default()).wait().unwrap()
}

fn get_bytes(client: &Client, key: &[u8]) -> Option<Vec<u8>> {
    client.get(KS, key).unwrap().map(|value| value.bytes)
}

fn read(tx: &mut Transaction, key: &[u8]) -> Option<Vec<u8>> {
    tx.get(KS, key).unwrap().map(|value| value.bytes)
}

fn parse_number(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

fn scan_rows(tx: &mut Transaction, range: ScanRange, limit: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
    tx.scan(range, limit).unwrap().into_iter().map(|entry| (entry.key, entry.value.bytes)).collect()
}

/// One key on each shard.
fn key_per_shard(client: &Client) -> Vec<Vec<u8>> {
    (0..client.shard_count())
        .map(|shard| {
            let mut names = (0..).map(|i: u32| format!("k{i}").into_bytes());
            names.find(|name| client.shard_of(name).0 == shard).unwrap()
        })
        .collect()
}

#[track_caller]
fn assert_tx_error<T>(result: Result<T, Error>, is_expected: impl FnOnce(&TxError) -> bool) {
    match result.err() {
        Some(Error::Tx(error)) if is_expected(&error) => {}
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_cross_shard_commit_is_atomic_and_survives_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let (keys, id, commit) = {
        let engine = open(&dir);
        let client = engine.client();
        let keys = key_per_shard(&client);
        let mut tx = begin(&client);
        for key in &keys {
            assert_eq!(read(&mut tx, key), None);
            tx.put(KS, key, b"new").unwrap();
            assert_eq!(read(&mut tx, key), Some(b"new".to_vec()));
            assert_eq!(get_bytes(&client, key), None, "uncommitted writes are invisible to others");
        }
        let commit = tx.commit().wait().unwrap();
        for key in &keys {
            let found = client.get(KS, key).unwrap().unwrap();
            assert_eq!((&found.bytes[..], found.version), (&b"new"[..], commit));
        }
        assert_tx_error(tx.commit().wait(), |r| {
            matches!(r, TxError::Ended { how: "its commit was already requested" })
        });
        assert_tx_error(tx.put(KS, b"k", b"v"), |r| matches!(r, TxError::Ended { .. }));
        assert_tx_error(tx.rollback(), |r| matches!(r, TxError::Ended { .. }));
        assert_eq!(client.fate(tx.id()).wait().unwrap(), Fate::Committed(commit));
        let id = tx.id();
        engine.close().unwrap();
        (keys, id, commit)
    };
    let engine = open(&dir);
    let client = engine.client();
    for key in &keys {
        assert_eq!(get_bytes(&client, key), Some(b"new".to_vec()));
    }
    assert_eq!(client.fate(id).wait().unwrap(), Fate::Committed(commit));
    let mut other = begin(&client);
    assert_eq!(client.fate(other.id()).wait().unwrap(), Fate::NotCommitted);
    other.rollback().unwrap();
}

#[test]
fn reads_are_validated_at_commit() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let keys = key_per_shard(&client);
    put(&client, &keys[0], b"1");
    let mut tx = begin(&client);
    assert_eq!(read(&mut tx, &keys[0]), Some(b"1".to_vec()));
    tx.put(KS, &keys[1], b"from 1").unwrap();
    put(&client, &keys[0], b"2");
    let error = tx.commit().wait().unwrap_err();
    assert!(error.is_retryable() && !error.may_have_committed(), "{error}");
    assert_eq!(get_bytes(&client, &keys[1]), None);
    // A transaction that only reads keeps its snapshot and never aborts.
    let mut reader = begin(&client);
    assert_eq!(read(&mut reader, &keys[0]), Some(b"2".to_vec()));
    put(&client, &keys[0], b"3");
    assert_eq!(read(&mut reader, &keys[0]), Some(b"2".to_vec()));
    assert_eq!(reader.commit().wait().unwrap(), CommitTs::ZERO);
}

#[test]
fn a_change_in_a_scanned_range_aborts_the_commit() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    for i in 0..20 {
        put(&client, format!("row{i:02}").as_bytes(), b"x");
    }
    let range = || ScanRange::prefix(KS, b"row");
    // A write next to the range does not conflict.
    let mut tx = begin(&client);
    assert_eq!(scan_rows(&mut tx, range(), 100).len(), 20);
    tx.put(KS, b"sum", b"20").unwrap();
    put(&client, b"rox", b"beside");
    tx.commit().wait().unwrap();
    for change in [0, 1, 2] {
        let mut tx = begin(&client);
        assert!(scan_rows(&mut tx, range(), 100).len() >= 20);
        tx.put(KS, b"sum", b"?").unwrap();
        match change {
            0 => drop(put(&client, b"row55", b"a phantom")),
            1 => drop(put(&client, b"row05", b"changed")),
            _ => assert!(client.delete(KS, b"row06", WriteOptions::default()).wait().unwrap()),
        }
        assert_tx_error(tx.commit().wait(), |r| *r == TxError::RangeChanged);
    }
    // Only the part of the range that was read is validated.
    let mut tx = begin(&client);
    assert_eq!(scan_rows(&mut tx, range(), 3).last().unwrap().0, b"row02");
    tx.put(KS, b"sum", b"3").unwrap();
    put(&client, b"row03", b"behind");
    tx.commit().wait().unwrap();
    assert_eq!(get_bytes(&client, b"sum"), Some(b"3".to_vec()));
    // The conflict is found even if a flush has moved the change into a table.
    let mut tx = begin(&client);
    scan_rows(&mut tx, range(), 100);
    tx.put(KS, b"sum", b"?").unwrap();
    put(&client, b"row04", b"changed");
    engine.checkpoint().unwrap();
    assert_tx_error(tx.commit().wait(), |r| *r == TxError::RangeChanged);
}

#[test]
fn a_scan_includes_own_writes_in_order_in_both_directions() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    for key in ["b", "d", "f"] {
        put(&client, key.as_bytes(), b"stored");
    }
    let mut tx = begin(&client);
    for key in ["a", "d", "e", "g"] {
        tx.put(KS, key.as_bytes(), b"own").unwrap();
    }
    tx.delete(KS, b"f").unwrap();
    tx.delete(KS, b"nothing").unwrap();
    let row = |key: &str, value: &str| (key.as_bytes().to_vec(), value.as_bytes().to_vec());
    let mut expected = vec![row("a", "own"), row("b", "stored"), row("d", "own"), row("e", "own"), row("g", "own")];
    assert_eq!(scan_rows(&mut tx, ScanRange::all(KS), 100), expected);
    assert_eq!(scan_rows(&mut tx, ScanRange::all(KS), 3), expected[..3]);
    expected.reverse();
    assert_eq!(scan_rows(&mut tx, ScanRange { reverse: true, ..ScanRange::all(KS) }, 100), expected);
    let middle = ScanRange {
        lower: std::ops::Bound::Excluded(b"a".to_vec()),
        upper: std::ops::Bound::Excluded(b"e".to_vec()),
        ..ScanRange::all(KS)
    };
    assert_eq!(scan_rows(&mut tx, middle, 100), [row("b", "stored"), row("d", "own")]);
    tx.commit().wait().unwrap();
}

#[test]
fn rollback_to_a_savepoint_undoes_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let mut tx = begin(&client);
    tx.put(KS, b"a", b"1").unwrap();
    let first = tx.savepoint().unwrap();
    tx.put(KS, b"a", b"2").unwrap();
    tx.put(KS, b"b", b"2").unwrap();
    let second = tx.savepoint().unwrap();
    tx.delete(KS, b"a").unwrap();
    tx.rollback_to(second).unwrap();
    assert_eq!(read(&mut tx, b"a"), Some(b"2".to_vec()));
    // Two bytes each for "a" and "b", plus the state before the first savepoint: "a" with its key,
    // and the key "b", which was absent.
    assert_eq!(tx.usage().write_bytes, 2 + 2 + 3 + 1);
    tx.rollback_to(first).unwrap();
    assert_tx_error(tx.rollback_to(second), |r| *r == TxError::NoSavepoint { number: second.0 });
    assert_eq!((read(&mut tx, b"a"), read(&mut tx, b"b")), (Some(b"1".to_vec()), None));
    assert_eq!(tx.usage().write_bytes, 2);
    tx.put(KS, b"c", b"3").unwrap();
    tx.release(first).unwrap();
    assert_tx_error(tx.rollback_to(first), |r| matches!(r, TxError::NoSavepoint { .. }));
    tx.commit().wait().unwrap();
    assert_eq!((get_bytes(&client, b"a"), get_bytes(&client, b"b")), (Some(b"1".to_vec()), None));
    assert_eq!(get_bytes(&client, b"c"), Some(b"3".to_vec()));
}

#[test]
fn a_put_condition_is_validated_at_commit() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let mut tx = begin(&client);
    assert!(tx.put_if(KS, b"k", b"1", &Condition::Absent).unwrap());
    assert!(!tx.put_if(KS, b"k", b"2", &Condition::Absent).unwrap());
    assert!(tx.put_if(KS, b"k", b"2", &Condition::Equal(b"1".to_vec())).unwrap());
    put(&client, b"k", b"another's");
    assert_tx_error(tx.commit().wait(), |r| matches!(r, TxError::Changed { .. }));
}

#[test]
fn write_skew_aborts_except_under_snapshot_isolation() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let keys = key_per_shard(&client);
    for (isolation, both) in [(Isolation::StrictSerializable, false), (Isolation::Snapshot, true)] {
        let mut one = begin_with(&client, |options| options.isolation = isolation);
        let mut other = begin_with(&client, |options| options.isolation = isolation);
        for tx in [&mut one, &mut other] {
            read(tx, &keys[0]);
            read(tx, &keys[1]);
        }
        one.put(KS, &keys[0], b"one").unwrap();
        other.put(KS, &keys[1], b"other").unwrap();
        one.commit().wait().unwrap();
        assert_eq!(other.commit().wait().is_ok(), both, "{isolation:?}");
    }
    // Under snapshot isolation, too, the first committer of a key wins.
    let mut one = begin_with(&client, |options| options.isolation = Isolation::Snapshot);
    let mut other = begin_with(&client, |options| options.isolation = Isolation::Snapshot);
    for tx in [&mut one, &mut other] {
        read(tx, &keys[0]);
        tx.put(KS, &keys[0], b"x").unwrap();
    }
    one.commit().wait().unwrap();
    assert_tx_error(other.commit().wait(), |r| matches!(r, TxError::Changed { .. }));
}

#[test]
fn a_locked_key_excludes_other_transactions_and_the_younger_waits() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    put(&client, b"k", b"0");
    let mut old = begin(&client);
    assert_eq!(old.get_for_update(KS, b"k").unwrap().unwrap().bytes, b"0");
    let mut blind = begin(&client);
    blind.put(KS, b"k", b"blind").unwrap();
    assert_tx_error(blind.commit().wait(), |r| matches!(r, TxError::Kept { .. }));
    let client2 = client.clone();
    let young = std::thread::spawn(move || {
        let mut young = begin(&client2);
        let seen = young.get_for_update(KS, b"k").unwrap().unwrap().bytes;
        young.put(KS, b"k", b"young").unwrap();
        young.commit().wait().unwrap();
        seen
    });
    while engine.stats().transactions.waits == 0 && !young.is_finished() {
        std::thread::sleep(Duration::from_millis(1));
    }
    old.put(KS, b"k", b"old").unwrap();
    old.commit().wait().unwrap();
    assert_eq!(young.join().unwrap(), b"old");
    assert_eq!(get_bytes(&client, b"k"), Some(b"young".to_vec()));
    assert_eq!(engine.stats().transactions.waits, 1);
}

#[test]
fn locking_a_key_that_changed_since_it_was_read_aborts() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    put(&client, b"k", b"1");
    let mut tx = begin(&client);
    assert_eq!(read(&mut tx, b"k"), Some(b"1".to_vec()));
    put(&client, b"k", b"2");
    assert_tx_error(tx.get_for_update(KS, b"k"), |r| matches!(r, TxError::Changed { .. }));
    assert_tx_error(tx.commit().wait(), |r| matches!(r, TxError::Ended { .. }));
}

#[test]
fn an_older_transaction_wounds_the_younger_holder_of_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let keys = key_per_shard(&client);
    let mut old = begin(&client);
    let mut young = begin(&client);
    old.get_for_update(KS, &keys[0]).unwrap();
    young.get_for_update(KS, &keys[1]).unwrap();
    // The older transaction takes the key without waiting for the younger one's client.
    old.get_for_update(KS, &keys[1]).unwrap();
    assert_tx_error(young.get(KS, b"anything"), |r| *r == TxError::Wounded);
    assert_tx_error(young.commit().wait(), |r| matches!(r, TxError::Ended { .. }));
    old.put(KS, &keys[1], b"old").unwrap();
    old.commit().wait().unwrap();
    assert_eq!(engine.stats().transactions.aborted_wounded, 1);
}

#[test]
fn an_abandoned_transaction_times_out() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let mut abandoned = begin_with(&client, |options| options.timeout = Duration::from_secs(2));
    abandoned.get_for_update(KS, b"k").unwrap();
    abandoned.put(KS, b"k", b"left").unwrap();
    let mut next = begin(&client);
    next.get_for_update(KS, b"k").unwrap();
    next.put(KS, b"k", b"next").unwrap();
    next.commit().wait().unwrap();
    assert_tx_error(abandoned.commit().wait(), |r| matches!(r, TxError::TooOld { .. }));
    assert_eq!(get_bytes(&client, b"k"), Some(b"next".to_vec()));
}

#[test]
fn a_rejected_commit_releases_its_key_locks() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let mut fenced = begin(&client);
    fenced.get_for_update(KS, b"k").unwrap();
    fenced.put(KS, b"k", b"fenced").unwrap();
    fenced.guard(Guard { name: b"nobody holds it".to_vec(), token: FencingToken(7) }).unwrap();
    assert!(matches!(fenced.commit().wait(), Err(Error::Lock(_))));
    // The fenced transaction's handle still exists, and it is the older one.
    let start = Instant::now();
    let mut next = begin(&client);
    next.get_for_update(KS, b"k").unwrap();
    next.put(KS, b"k", b"next").unwrap();
    next.commit().wait().unwrap();
    assert!(start.elapsed() < Duration::from_secs(20), "it waited for the previous transaction's timeout");
}

#[test]
fn limits_and_invalid_calls_have_clear_errors() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let mut reader = begin_with(&client, |options| options.read_only = true);
    assert_tx_error(reader.put(KS, b"k", b"v"), |r| *r == TxError::ReadOnly);
    assert_tx_error(reader.get_for_update(KS, b"k"), |r| *r == TxError::ReadOnly);
    assert_eq!(reader.commit().wait().unwrap(), CommitTs::ZERO);
    let mut large = begin(&client);
    let value = vec![0; 60 << 20];
    large.put(KS, b"a", &value).unwrap();
    large.put(KS, b"b", &value).unwrap();
    assert_tx_error(large.put(KS, b"c", &value), |r| matches!(r, TxError::TooLarge { .. }));
    assert!(large.is_open());
    // A key that is written again counts once.
    large.put(KS, b"b", &value).unwrap();
    large.rollback().unwrap();
    assert!(client.begin(TransactionOptions { timeout: Duration::ZERO, ..Default::default() }).is_err());
    let mut open = begin(&client);
    open.put(KS, b"k", b"v").unwrap();
    engine.close().unwrap();
    assert!(matches!(open.commit().wait(), Err(Error::Closed)));
}

/// The read that exceeds the limit fails, and the transaction stays open. A read-only transaction
/// has no such limit.
#[test]
fn reads_have_a_limit() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let key = |n: u64| format!("none{n}").into_bytes();
    let mut many = begin(&client);
    let max = many.usage().reads_max;
    for n in 0..max {
        assert!(many.get(KS, &key(n)).unwrap().is_none());
    }
    let full =
        |r: &TxError| matches!(r, TxError::TooLarge { what: "reads", used, max: of } if *used == max + 1 && *of == max);
    assert_tx_error(many.get(KS, &key(max)), full);
    assert_tx_error(many.scan(ScanRange::prefix(KS, b"none"), 1), full);
    assert!(many.get(KS, &key(0)).unwrap().is_none(), "a repeated read does not count");
    assert!(many.is_open());
    assert_eq!(many.usage().reads, max);
    many.put(KS, b"k", b"v").unwrap();
    many.commit().wait().unwrap();
    assert_eq!(get_bytes(&client, b"k"), Some(b"v".to_vec()));
    let mut reader = begin_with(&client, |options| options.read_only = true);
    for n in 0..=max {
        assert!(reader.get(KS, &key(n)).unwrap().is_none());
    }
    assert_eq!(reader.usage().reads, 0);
}

#[test]
fn concurrent_transfers_preserve_the_total_balance() {
    const ACCOUNTS: u64 = 8;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let account = |i: u64| format!("account{i}").into_bytes();
    for i in 0..ACCOUNTS {
        put(&client, &account(i), b"100");
    }
    let stop = Arc::new(AtomicBool::new(false));
    let seen = Arc::new(AtomicU64::new(0));
    let workers: Vec<_> = (0..4u64)
        .map(|n| {
            let client = client.clone();
            std::thread::spawn(move || {
                for i in 0..150u64 {
                    let (from, to) = (account((n * 31 + i * 7) % ACCOUNTS), account((n * 17 + i * 5 + 1) % ACCOUNTS));
                    if from == to {
                        continue;
                    }
                    let move_one = |tx: &mut Transaction| {
                        let balance = |tx: &mut Transaction, key: &[u8]| {
                            let found = if n == 0 { tx.get_for_update(KS, key)? } else { tx.get(KS, key)? };
                            Ok::<i64, Error>(parse_number(&found.unwrap().bytes))
                        };
                        let (a, b) = (balance(tx, &from)?, balance(tx, &to)?);
                        tx.put(KS, &from, (a - 1).to_string().as_bytes())?;
                        tx.put(KS, &to, (b + 1).to_string().as_bytes())
                    };
                    client.transact(TransactionOptions::default(), move_one).unwrap();
                }
            })
        })
        .collect();
    let readers: Vec<_> = (0..2)
        .map(|n| {
            let (client, stop, seen) = (client.clone(), Arc::clone(&stop), Arc::clone(&seen));
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let mut tx = begin_with(&client, |options| options.read_only = true);
                    let sum: i64 = if n == 0 {
                        (0..ACCOUNTS).map(|i| parse_number(&read(&mut tx, &account(i)).unwrap())).sum()
                    } else {
                        scan_rows(&mut tx, ScanRange::prefix(KS, b"account"), 100)
                            .iter()
                            .map(|row| parse_number(&row.1))
                            .sum()
                    };
                    assert_eq!(sum, 100 * ACCOUNTS as i64);
                    tx.commit().wait().unwrap();
                    seen.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    workers.into_iter().for_each(|worker| worker.join().unwrap());
    stop.store(true, Ordering::Relaxed);
    readers.into_iter().for_each(|reader| reader.join().unwrap());
    let stats = engine.stats().transactions;
    assert!(stats.committed >= 500 && seen.load(Ordering::Relaxed) > 0, "{stats:?}");
    assert_eq!(stats.open, 0);
}

#[test]
fn a_commit_seen_on_one_shard_is_visible_on_all() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let keys = key_per_shard(&client);
    let stop = Arc::new(AtomicBool::new(false));
    let watcher = {
        let (client, keys, stop) = (client.clone(), keys.clone(), Arc::clone(&stop));
        std::thread::spawn(move || {
            let number = |key: &[u8]| get_bytes(&client, key).map_or(0, |v| u64::from_le_bytes(v.try_into().unwrap()));
            let (mut last, mut reads) = (0, 0u64);
            while !stop.load(Ordering::Relaxed) {
                for key in keys.iter().chain(keys.iter().rev()) {
                    let now = number(key);
                    assert!(now >= last, "{now} on {key:?} after {last}");
                    last = now;
                    reads += 1;
                }
            }
            reads
        })
    };
    for number in 1..=400u64 {
        let names: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let owned_keys = keys.clone();
        let written = client.run_over(Keys::Of(&names), Vec::new(), WriteOptions::default(), move |tx| {
            for key in &owned_keys {
                tx.put(KS, key, &number.to_le_bytes(), corering_engine::Kind::BYTES, corering_engine::Expiry::NEVER)?;
            }
            Ok(())
        });
        written.wait().unwrap();
    }
    stop.store(true, Ordering::Relaxed);
    assert!(watcher.join().unwrap() > 400);
}

#[test]
fn a_batch_over_idle_shards_is_durable_at_every_level_and_with_one_flush() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let flushes = || engine.stats().shards.iter().map(|shard| shard.counters.flushes).collect::<Vec<_>>();
    let sum = |flushes: &[u64]| flushes.iter().sum::<u64>();
    let mut single_flush = 0;
    for n in 0..50u64 {
        let before = flushes();
        let mut batch = corering_engine::WriteBatch::new();
        for key in &key_per_shard(&client) {
            batch.put(KS, key, &n.to_le_bytes());
        }
        let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
        client.write_batch(batch, options).wait().unwrap();
        let new_flushes = sum(&flushes()) - sum(&before);
        assert!(new_flushes >= 1, "the batch was acknowledged before anything was durable");
        single_flush += u64::from(new_flushes == 1);
    }
    // Occasionally a log writes out what the journal holds, which adds flushes.
    assert!(single_flush >= 3, "{single_flush} of 50 were durable with one flush");
}

#[test]
fn a_wait_for_a_key_ends_with_its_transaction_and_with_the_engine() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let (mut old, mut young, mut youngest) = (begin(&client), begin(&client), begin(&client));
    old.get_for_update(KS, b"k").unwrap();
    let (rolled_back, closed) = (youngest.keep(KS, b"k").unwrap(), young.keep(KS, b"k").unwrap());
    youngest.rollback().unwrap();
    assert!(matches!(rolled_back.wait(), Err(Error::Closed)));
    assert!(!closed.is_ready());
    engine.close().unwrap();
    assert!(matches!(closed.wait(), Err(Error::Closed)));
}

#[test]
fn a_retry_inherits_its_age_only_from_a_finished_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let again = |number| client.begin(TransactionOptions { again: Some(number), ..TransactionOptions::default() });
    let mut first = begin(&client);
    let number = first.number();
    assert!(matches!(again(number).err(), Some(Error::InvalidArgument { .. })));
    assert!(matches!(again(TxNumber(u64::MAX)).err(), Some(Error::InvalidArgument { .. })));
    first.rollback().unwrap();
    assert_eq!(again(number).unwrap().number(), number);
    assert_eq!(engine.stats().transactions.open, 0);
    engine.close().unwrap();
}

#[test]
fn a_retried_transaction_gets_its_turn_on_the_conflicting_key() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let again =
        |number| client.begin(TransactionOptions { again: Some(number), ..TransactionOptions::default() }).unwrap();
    put(&client, b"k", b"0");
    let lose_conflict = || {
        let mut tx = begin(&client);
        read(&mut tx, b"k");
        tx.put(KS, b"k", b"lost").unwrap();
        put(&client, b"k", b"between");
        assert_tx_error(tx.commit().wait(), |error| matches!(error, TxError::Changed { .. }));
        tx.number()
    };
    let (older, younger) = (lose_conflict(), lose_conflict());
    assert_eq!(client.pause(Some(older), 40), Duration::ZERO);
    let mut second = again(younger);
    second.wait_turn().unwrap();
    // The older transaction goes first, regardless of request order.
    let mut first = again(older);
    first.wait_turn().unwrap();
    assert_tx_error(second.commit().wait(), |error| *error == TxError::Wounded);
    drop(second);
    let mut second = again(younger);
    let turn = second.turn().unwrap();
    assert!(turn.iter().any(|key_lock| !key_lock.is_ready()));
    // No other transaction can commit in between now.
    let mut third = begin(&client);
    third.put(KS, b"k", b"third").unwrap();
    assert_tx_error(third.commit().wait(), |error| matches!(error, TxError::Kept { .. }));
    assert_eq!(read(&mut first, b"k").unwrap(), b"between");
    first.put(KS, b"k", b"first").unwrap();
    first.commit().wait().unwrap();
    turn.into_iter().for_each(|key_lock| key_lock.wait().unwrap());
    assert_eq!(read(&mut second, b"k").unwrap(), b"first");
    second.put(KS, b"k", b"second").unwrap();
    second.commit().wait().unwrap();
    // A committed transaction has no conflicts to wait on, and a read-only one never waits.
    assert!(again(older).turn().unwrap().is_empty());
    let reads = TransactionOptions { again: Some(third.number()), read_only: true, ..TransactionOptions::default() };
    assert!(client.begin(reads).unwrap().turn().unwrap().is_empty());
    assert_eq!(get_bytes(&client, b"k").unwrap(), b"second");
    engine.close().unwrap();
}

#[test]
fn snapshot_isolation_detects_write_conflicts_on_a_shard_that_was_not_read() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let keys = key_per_shard(&client);
    let snapshot = || begin_with(&client, |options| options.isolation = Isolation::Snapshot);
    // The read is on a shard that the commit does not involve.
    let mut tx = snapshot();
    read(&mut tx, &keys[0]);
    tx.put(KS, &keys[1], b"lost").unwrap();
    put(&client, &keys[1], b"between");
    assert_tx_error(tx.commit().wait(), |error| matches!(error, TxError::Changed { .. }));
    // The key is written, changed by another client, and only then locked.
    let mut tx = snapshot();
    read(&mut tx, &keys[0]);
    tx.put(KS, &keys[1], b"lost").unwrap();
    put(&client, &keys[1], b"between again");
    assert_eq!(tx.get_for_update(KS, &keys[1]).unwrap().unwrap().bytes, b"lost");
    assert_tx_error(tx.commit().wait(), |error| matches!(error, TxError::Changed { .. }));
    assert_eq!(get_bytes(&client, &keys[1]).unwrap(), b"between again");
    engine.close().unwrap();
}

#[test]
fn retries_under_contention_are_bounded() {
    const EACH: u64 = 40;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    put(&client, b"k", b"0");
    let adders: Vec<_> = (0..12)
        .map(|_| {
            let client = client.clone();
            std::thread::spawn(move || {
                for _ in 0..EACH {
                    let add = |tx: &mut Transaction| {
                        let sum = parse_number(&tx.get(KS, b"k")?.unwrap().bytes);
                        tx.put(KS, b"k", (sum + 1).to_string().as_bytes())
                    };
                    client.transact(TransactionOptions::default(), add).unwrap();
                }
            })
        })
        .collect();
    adders.into_iter().for_each(|adder| adder.join().unwrap());
    assert_eq!(parse_number(&get_bytes(&client, b"k").unwrap()), 12 * EACH as i64);
    let stats = engine.stats().transactions;
    println!("{stats:?}");
    assert!(stats.retried <= 2 * 12 * EACH, "{stats:?}");
    engine.close().unwrap();
}

type Writes = BTreeMap<u64, Option<Vec<u8>>>;

/// Compares with a model that copies all writes at each savepoint.
#[test]
fn random_savepoint_operations_match_a_model_and_leak_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    for seed in 0..60u64 {
        let mut rng = Rng::stream(seed, "savepoints");
        let mut tx = begin(&client);
        let mut model = Writes::new();
        let mut points: Vec<(Savepoint, Writes)> = Vec::new();
        for step in 0..200u64 {
            let key = rng.below(8);
            match rng.below(10) {
                0..=4 => {
                    let value = vec![step as u8; rng.below(400) as usize];
                    tx.put(KS, &key.to_be_bytes(), &value).unwrap();
                    model.insert(key, Some(value));
                }
                5 => {
                    tx.delete(KS, &key.to_be_bytes()).unwrap();
                    model.insert(key, None);
                }
                6 | 7 => points.push((tx.savepoint().unwrap(), model.clone())),
                other if !points.is_empty() => {
                    let at = rng.below(points.len() as u64) as usize;
                    let (point, before) = points[at].clone();
                    if other == 8 {
                        tx.rollback_to(point).unwrap();
                        points.truncate(at + 1);
                        model = before;
                    } else {
                        tx.release(point).unwrap();
                        points.truncate(at);
                    }
                }
                _ => {}
            }
            if let Some((key, expected)) = model.iter().nth(rng.below(8) as usize) {
                assert_eq!(read(&mut tx, &key.to_be_bytes()), *expected, "seed {seed}, step {step}, key {key}");
            }
        }
        if let Some((first, _)) = points.first() {
            tx.release(*first).unwrap();
        }
        let bytes: usize = model.values().map(|value| 8 + value.as_ref().map_or(0, Vec::len)).sum();
        assert_eq!(tx.usage().write_bytes, bytes as u64, "seed {seed}: the usage counts bytes that are no longer held");
        tx.rollback().unwrap();
    }
}

#[test]
fn savepoint_undo_data_counts_toward_the_limit_and_is_stored_once() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let mut tx = begin(&client);
    let value = vec![7; 1 << 20];
    tx.put(KS, b"k", &value).unwrap();
    tx.savepoint().unwrap();
    (0..300).for_each(|_| tx.put(KS, b"k", &value).unwrap());
    let used = tx.usage().write_bytes;
    assert!((2 << 20..3 << 20).contains(&used), "{used}");
    // Each savepoint retains one more copy of the value.
    let error = (0..1000).find_map(|_| {
        tx.savepoint().unwrap();
        tx.put(KS, b"k", &value).err()
    });
    let error = error.expect("the undo data is bounded");
    assert!(matches!(error, Error::Tx(TxError::TooLarge { what: "bytes of writes", .. })), "{error}");
    assert!(tx.is_open());
    let more = (0..20_000).find_map(|_| tx.savepoint().err()).expect("the number of savepoints is bounded");
    assert!(matches!(more, Error::Tx(TxError::TooLarge { what: "savepoints", .. })), "{more}");
    tx.rollback().unwrap();
}

#[test]
fn a_transaction_filled_to_its_limit_commits() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let mut tx = begin_with(&client, |options| options.timeout = Duration::from_secs(600));
    let value = vec![7; 8 << 20];
    let mut last = 0u64;
    while tx.put(KS, &last.to_be_bytes(), &value).is_ok() {
        last += 1;
    }
    let usage = tx.usage();
    let remaining = (usage.write_bytes_max - usage.write_bytes) as usize;
    tx.put(KS, &last.to_be_bytes(), &value[..remaining - 8]).unwrap();
    let usage = tx.usage();
    assert_eq!(usage.write_bytes, usage.write_bytes_max);
    assert_tx_error(tx.put(KS, b"one more", b""), |error| matches!(error, TxError::TooLarge { .. }));
    let commit = tx.commit().wait().unwrap();
    assert_eq!(client.fate(tx.id()).wait().unwrap(), Fate::Committed(commit));
    assert_eq!(get_bytes(&client, &last.to_be_bytes()).unwrap().len(), remaining - 8);
}

#[test]
fn a_forgotten_commit_outcome_is_not_reported_as_not_committed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let mut short = begin_with(&client, |options| options.remember = Duration::from_millis(30));
    let mut never = begin_with(&client, |options| options.remember = Duration::ZERO);
    let mut open = begin_with(&client, |_| ());
    for tx in [&mut short, &mut never, &mut open] {
        tx.put(KS, b"k", b"v").unwrap();
    }
    let commit = short.commit().wait().unwrap();
    match client.fate(short.id()).wait() {
        Ok(fate) => assert_eq!(fate, Fate::Committed(commit)),
        Err(error) => assert!(client.clock().wall_ms() >= short.id().until_ms(), "{error}"),
    }
    std::thread::sleep(Duration::from_millis(60));
    let forgotten = |error: &TxError| matches!(error, TxError::Forgotten { .. });
    assert_tx_error(client.fate(short.id()).wait(), forgotten);
    open.rollback().unwrap();
    assert_eq!(client.fate(open.id()).wait().unwrap(), Fate::NotCommitted);
    never.commit().wait().unwrap();
    assert_tx_error(client.fate(never.id()).wait(), forgotten);
}

#[test]
fn transact_does_not_retry_a_closure_that_committed_itself() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let client = engine.client();
    let mut runs = 0;
    let done = client.transact(TransactionOptions::default(), |tx| {
        runs += 1;
        tx.put(KS, b"k", &[runs])?;
        tx.commit().wait()?;
        Err::<(), _>(Error::Tx(TxError::RangeChanged))
    });
    assert!(matches!(done, Err(Error::Tx(TxError::RangeChanged))), "{done:?}");
    assert_eq!((runs, get_bytes(&client, b"k")), (1, Some(vec![1])));
}
