//! Behaviour that programs embedding the engine rely on.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use corering_engine::{
    Acquire, Client, Engine, Error, Expiry, Keyspace, Kind, LockError, Mode, NewSession, Options, ScanRange,
    SessionKey, TransactionOptions, View, Wait, WriteBatch, WriteOptions,
};
use corering_simulator::{CrashKind, Sim};

const KS: Keyspace = Keyspace::DEFAULT;

fn small_options() -> Options {
    Options { shards: Some(2), segment_bytes: 1 << 20, memtable_bytes: 1 << 20, ..Options::default() }
}

/// Runs `test` against a database on a simulated machine, whose clock the test controls.
fn simulated<T: 'static>(sim: &Rc<Sim>, test: impl AsyncFnOnce(&Sim, Engine) -> T + 'static) -> T {
    let inner = Rc::clone(sim);
    let ran =
        sim.block_on(async move { test(&inner, Engine::open_on(inner.host(), small_options()).await.unwrap()).await });
    ran.unwrap_or_else(|stop| panic!("{stop}"))
}

fn new_session() -> NewSession {
    NewSession { ttl: Duration::from_secs(3600), label: Vec::new() }
}

async fn put_expiring(client: &Client, keys: [&str; 2], ttl_ms: u64) {
    let mut batch = WriteBatch::new();
    for key in keys {
        batch.put_full(KS, key.as_bytes(), b"1", Kind::BYTES, Expiry::at_ms(client.clock().wall_ms() + ttl_ms));
    }
    client.write_batch(batch, WriteOptions::default()).await.unwrap();
}

#[test]
fn a_snapshot_keeps_values_that_expire_while_it_is_open_across_compactions() {
    // Whether the values are in tables before the view is taken, and whether the clock is set back
    // meanwhile.
    for (flushed, set_back) in [(false, false), (true, false), (false, true), (true, true)] {
        let sim = Rc::new(Sim::new(0));
        simulated(&sim, async move |sim, engine| {
            let client = engine.client();
            put_expiring(&client, ["head", "body"], 20_000).await;
            if flushed {
                engine.checkpoint_async().await.unwrap();
            }
            let snapshot = client.snapshot_async().await.unwrap();
            let reading = TransactionOptions { read_only: true, ..TransactionOptions::default() };
            let mut tx = client.begin(reading).unwrap();
            assert!(tx.get(KS, b"head").unwrap().is_some());
            sim.jump_wall_ms(30_000);
            assert!(client.get(KS, b"body").unwrap().is_none());
            if set_back {
                sim.jump_wall_ms(-3_600_000);
            }
            for _ in 0..2 {
                assert!(client.get_at(&snapshot, KS, b"body").unwrap().is_some());
                assert!(client.look_at(&snapshot, b"body", |look| look.value(KS, b"body").unwrap().is_some()).unwrap());
                assert_eq!(client.scan_async(&snapshot, ScanRange::all(KS)).await.unwrap().count(), 2);
                assert!(tx.get(KS, b"body").unwrap().is_some());
                assert_eq!(tx.scan_async(ScanRange::all(KS), 10).await.unwrap().len(), 2);
                let later = client.view().unwrap();
                assert_eq!(client.scan_async(&later, ScanRange::all(KS)).await.unwrap().count(), 0);
                engine.compact_async().await.unwrap();
            }
            drop((snapshot, tx));
            engine.compact_async().await.unwrap();
            assert!(engine.stats().shards.iter().all(|shard| shard.tables == 0), "the space is reclaimed afterwards");
            engine.close_async().await.unwrap();
        });
        sim.power_off();
    }
}

#[test]
fn a_transaction_that_read_a_since_expired_value_aborts() {
    let sim = Rc::new(Sim::new(0));
    simulated(&sim, async |sim, engine| {
        let client = engine.client();
        put_expiring(&client, ["head", "body"], 20_000).await;
        let mut tx = client.begin(TransactionOptions::default()).unwrap();
        assert!(tx.get(KS, b"other").unwrap().is_none());
        sim.jump_wall_ms(30_000);
        assert!(tx.get(KS, b"body").unwrap().is_some());
        tx.put(KS, b"other", b"1").unwrap();
        assert!(tx.commit().await.unwrap_err().is_lost_race());
        engine.close_async().await.unwrap();
    });
    sim.power_off();
}

async fn try_lock(client: &Client, session: SessionKey, name: &str) -> Result<u64, Error> {
    let acquire = Acquire { session, mode: Mode::Exclusive, wait: Wait::No, lease: None, durability: None };
    client.acquire(name.as_bytes(), acquire).await.map(|grant| grant.token.0)
}

#[test]
fn a_transient_session_ends_on_reopen_unless_it_was_persisted() {
    for crash in [None, Some(CrashKind::Process), Some(CrashKind::Machine)] {
        let sim = Rc::new(Sim::new(0));
        let closes = crash.is_none();
        let (transient, persisted, token) = simulated(&sim, async move |_, engine| {
            let client = engine.client();
            let [transient, persisted, ended] =
                [(); 3].map(|()| client.create_transient_session(new_session()).unwrap());
            let mut token = 0;
            for (session, name) in [(persisted, "persisted"), (transient, "transient")] {
                token = try_lock(&client, session, name).await.unwrap();
                let options = WriteOptions { session: Some(session), ..WriteOptions::default() };
                client.put(KS, name.as_bytes(), b"", options).await.unwrap();
            }
            client.persist_session(persisted).await.unwrap();
            client.end_session(ended).await.unwrap();
            assert!(matches!(client.persist_session(ended).await, Err(Error::Lock(LockError::NoSession { .. }))));
            if closes {
                engine.close_async().await.unwrap();
            } else {
                std::mem::forget(engine);
            }
            (transient, persisted, token)
        });
        if let Some(kind) = crash {
            sim.crash(kind);
        }
        simulated(&sim, async move |_, engine| {
            let client = engine.client();
            assert_eq!(client.sessions().iter().map(|session| session.id).collect::<Vec<_>>(), [persisted.id]);
            assert!(client.keep_alive(transient).is_err() && client.keep_alive(persisted).is_ok());
            assert!(client.get(KS, b"transient").unwrap().is_none() && client.get(KS, b"persisted").unwrap().is_some());
            let next = client.create_transient_session(new_session()).unwrap();
            assert!(try_lock(&client, next, "transient").await.unwrap() > token);
            assert!(matches!(try_lock(&client, next, "persisted").await, Err(Error::Lock(LockError::Held))));
            engine.close_async().await.unwrap();
        });
        sim.power_off();
    }
}

#[test]
fn batches_and_transactions_put_ephemeral_keys() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), small_options()).unwrap();
    let client = engine.client();
    let session = client.create_session(new_session()).wait().unwrap();
    let keys = || -> Vec<Vec<u8>> {
        client.scan(&client.view().unwrap(), ScanRange::all(KS)).unwrap().map(|entry| entry.unwrap().key).collect()
    };
    let mut batch = WriteBatch::new();
    batch.put(KS, b"a", b"").put(KS, b"b", b"").put(KS, b"c", b"").put(KS, b"c", b"the later put has no session");
    let sessions = BTreeMap::from([(0, session), (2, session)]);
    let write =
        || client.write_batch_with_sessions(batch.clone(), sessions.clone(), Vec::new(), WriteOptions::default());
    write().wait().unwrap();
    let mut tx = client.begin(TransactionOptions::default()).unwrap();
    tx.put_ephemeral(KS, b"d", b"", Expiry::NEVER, session).unwrap();
    tx.put(KS, b"e", b"").unwrap();
    let savepoint = tx.savepoint().unwrap();
    tx.put(KS, b"d", b"").unwrap();
    tx.put_ephemeral(KS, b"e", b"", Expiry::NEVER, session).unwrap();
    tx.rollback_to(savepoint).unwrap();
    tx.commit().wait().unwrap();
    let mut late = client.begin(TransactionOptions::default()).unwrap();
    late.put(KS, b"f", b"").unwrap();
    late.put_ephemeral(KS, b"g", b"", Expiry::NEVER, session).unwrap();
    assert_eq!(keys(), [b"a", b"b", b"c", b"d", b"e"]);

    client.end_session(session).wait().unwrap();
    for refused in [late.commit().wait(), write().wait()] {
        assert!(matches!(refused, Err(Error::Lock(LockError::NoSession { .. }))), "{refused:?}");
    }
    assert_eq!(keys(), [b"b", b"c", b"e"]);
}

#[test]
fn transaction_scan_pages_respect_the_byte_limit_and_include_own_writes() {
    use std::ops::RangeBounds;
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), small_options()).unwrap();
    let client = engine.client();
    for key in [1, 3, 4] {
        client.put(Keyspace(1), &[key], &[0; 99], WriteOptions::default()).wait().unwrap();
    }
    let mut tx = client.begin(TransactionOptions::default()).unwrap();
    for (keyspace, key) in [(0, 9), (1, 0), (1, 2), (1, 3), (1, 5), (2, 0)] {
        tx.put(Keyspace(keyspace), &[key], &[0; 99]).unwrap();
    }
    tx.delete(Keyspace(1), &[4]).unwrap();
    let bounds =
        (0..6).flat_map(|key| [Bound::Included(vec![key]), Bound::Excluded(vec![key])]).chain([Bound::Unbounded]);
    for (lower, upper) in bounds.clone().flat_map(|lower| bounds.clone().map(move |upper| (lower.clone(), upper))) {
        for reverse in [false, true] {
            let within = (lower.clone(), upper.clone());
            let mut expected: Vec<_> =
                [0, 1, 2, 3, 5].map(|key| vec![key]).into_iter().filter(|key| within.contains(key)).collect();
            if reverse {
                expected.reverse();
            }
            let range = ScanRange { keyspace: Keyspace(1), lower: lower.clone(), upper: upper.clone(), reverse };
            let (page, is_full) = tx.scan_page(range.clone(), 100, 300).unwrap();
            assert_eq!(is_full, expected.len() >= 3, "{range:?}");
            expected.truncate(3);
            assert_eq!(page.into_iter().map(|entry| entry.key).collect::<Vec<_>>(), expected, "{range:?}");
        }
    }
}

#[test]
fn a_failed_open_reports_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let (path, backup) = (dir.path().join("db"), dir.path().join("backup"));
    let read_only = || Options { read_only: true, ..Options::default() };
    let open_error =
        |path: &std::path::Path, options| Engine::open(path, options).err().expect("the open fails").to_string();
    let text = open_error(dir.path(), Options { create_if_missing: false, ..small_options() });
    assert!(text.contains("must_exist"), "{text}");

    let engine = Engine::open(&path, small_options()).unwrap();
    engine.backup(&backup).unwrap();
    engine.close().unwrap();
    assert_eq!(open_error(&backup, read_only()), open_error(&backup, small_options()));

    let reader = Engine::open(&path, read_only()).unwrap();
    let text = open_error(&path, small_options());
    assert!(text.contains("in this process"), "{text}");
    assert!(reader.client().put(KS, b"k", b"v", WriteOptions::default()).wait().unwrap_err().is_read_only());
    assert!(!Error::invalid("anything else").is_read_only());
}
