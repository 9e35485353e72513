//! Ephemeral and sequential keys on a real engine. Covers each row of the tables in
//! docs/internals/locks-and-watches.md.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use corering_engine::{
    Client, CommitTs, Condition, Durability, Engine, Error, Expiry, Guard, Keyspace, Kind, LockError, NewSession,
    Options, PutIf, ScanRange, SessionKey, WriteBatch, WriteOptions,
};
use tempfile::TempDir;

const KS: Keyspace = Keyspace(0);
const DAY: Duration = Duration::from_secs(86400);
/// Keys that are hard to co-locate with another key: empty, with every kind of braces, and long.
const KEYS: [&[u8]; 9] = [b"", b"plain", b"{tag}k", b"a}b", b"{}x", b"}", b"{open", &[0xff; 3], &[b'k'; 65534]];

struct Db {
    dir: TempDir,
    engine: Option<Engine>,
}

impl Db {
    fn new(shards: u16) -> Db {
        let mut db = Db { dir: TempDir::new().unwrap(), engine: None };
        db.open(shards);
        db
    }

    fn open(&mut self, shards: u16) {
        if let Some(engine) = self.engine.take() {
            engine.close().unwrap();
        }
        let options = Options { shards: Some(shards), ..Options::default() };
        self.engine = Some(Engine::open(self.dir.path(), options).unwrap());
    }

    fn client(&self) -> Client {
        self.engine.as_ref().unwrap().client()
    }

    fn session(&self, ttl: Duration) -> SessionKey {
        self.client().create_session(NewSession { ttl, label: b"test".to_vec() }).wait().unwrap()
    }

    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.client().get(KS, key).unwrap().map(|value| value.bytes)
    }

    fn put(&self, key: &[u8], value: &[u8], session: Option<SessionKey>) {
        self.client().put(KS, key, value, with_session(session)).wait().unwrap();
    }

    fn owner(&self, key: &[u8]) -> Option<SessionKey> {
        let id = self.client().ephemeral_owner(KS, key).wait().unwrap();
        id.map(|id| SessionKey { id, secret: 0 })
    }
}

fn with_session(session: Option<SessionKey>) -> WriteOptions {
    WriteOptions { durability: Some(Durability::None), session, ..WriteOptions::default() }
}

fn is_owned_by(db: &Db, key: &[u8], session: SessionKey) -> bool {
    db.owner(key).is_some_and(|owner| owner.id == session.id)
}

#[test]
fn ending_a_session_deletes_its_keys_and_no_others() {
    let db = Db::new(3);
    let (a, b) = (db.session(DAY), db.session(DAY));
    for key in KEYS {
        db.put(key, b"a", Some(a));
        assert!(is_owned_by(&db, key, a));
    }
    db.put(b"ordinary", b"o", None);
    db.put(b"of b", b"b", Some(b));
    db.client().end_session(a).wait().unwrap();
    for key in KEYS {
        assert_eq!(db.get(key), None, "{key:?}");
        assert!(db.owner(key).is_none());
    }
    assert_eq!(db.get(b"ordinary").unwrap(), b"o");
    assert_eq!(db.get(b"of b").unwrap(), b"b");
}

#[test]
fn the_last_write_decides_the_owner_of_a_key() {
    let db = Db::new(2);
    let (a, b) = (db.session(DAY), db.session(DAY));
    let client = db.client();
    for key in [b"to ordinary".as_slice(), b"to b", b"deleted", b"again", b"batch", b"if", b"counted", b"9"] {
        db.put(key, b"1", Some(a));
    }
    db.put(b"to ordinary", b"2", None);
    db.put(b"to b", b"2", Some(b));
    assert!(client.delete(KS, b"deleted", with_session(None)).wait().unwrap());
    db.put(b"deleted", b"2", None);
    db.put(b"again", b"2", Some(a));
    let mut batch = WriteBatch::new();
    batch.put(KS, b"batch", b"2");
    client.write_batch(batch, with_session(None)).wait().unwrap();
    let done = client.put_if(KS, b"if", b"2", Condition::Present, with_session(None)).wait().unwrap();
    assert!(matches!(done, PutIf::Done(_)));
    assert_eq!(client.incr(KS, b"counted", 1, with_session(None)).wait().unwrap(), 2);
    assert_eq!(client.incr(KS, b"9", 1, with_session(Some(b))).wait().unwrap(), 2);
    for (key, owner) in [(b"to ordinary".as_slice(), None), (b"to b", Some(b)), (b"deleted", None), (b"again", Some(a))]
    {
        assert_eq!(db.owner(key).map(|owner| owner.id), owner.map(|owner| owner.id), "{key:?}");
    }
    client.end_session(a).wait().unwrap();
    let remaining: Vec<&[u8]> = vec![b"to ordinary", b"to b", b"deleted", b"batch", b"if", b"9"];
    for key in remaining {
        assert_eq!(db.get(key).as_deref(), Some(b"2".as_slice()), "{}", String::from_utf8_lossy(key));
    }
    for key in [b"again".as_slice(), b"counted"] {
        assert_eq!(db.get(key), None);
    }
    client.end_session(b).wait().unwrap();
    assert_eq!((db.get(b"to b"), db.get(b"9")), (None, None));
}

#[test]
fn batches_and_atomic_operations_create_ephemeral_keys() {
    let db = Db::new(2);
    let a = db.session(DAY);
    let client = db.client();
    let mut batch = WriteBatch::new();
    batch.put(KS, b"{t}1", b"x").put(KS, b"{t}2", b"x").delete(KS, b"{t}3");
    client.write_batch(batch, with_session(Some(a))).wait().unwrap();
    let op = move |tx: &mut corering_engine::Tx<'_>| {
        tx.put_as(KS, b"{t}4", b"x", Kind::BYTES, Expiry::NEVER, Some(a.id))?;
        assert_eq!(tx.owner(KS, b"{t}4")?, Some(a.id));
        tx.put_as(KS, b"{t}5", b"x", Kind::BYTES, Expiry::NEVER, Some(a.id))?;
        tx.put(KS, b"{t}5", b"y", Kind::BYTES, Expiry::NEVER)?;
        assert_eq!(tx.owner(KS, b"{t}5")?, None);
        tx.update(KS, b"{t}2", b"y", Kind::BYTES, Expiry::NEVER)?;
        tx.delete(KS, b"{t}1")
    };
    client.run(b"{t}", with_session(None), op).wait().unwrap();
    assert!(is_owned_by(&db, b"{t}2", a) && is_owned_by(&db, b"{t}4", a));
    assert_eq!(db.get(b"{t}2").unwrap(), b"y");
    client.kill_session(a.id).wait().unwrap();
    let remaining: Vec<bool> = (1..=5).map(|n| db.get(format!("{{t}}{n}").as_bytes()).is_some()).collect();
    assert_eq!(remaining, [false, false, false, false, true]);
}

#[test]
fn the_first_ephemeral_key_stays_ephemeral_when_its_operation_updates_it() {
    let db = Db::new(2);
    let a = db.session(DAY);
    let op = move |tx: &mut corering_engine::Tx<'_>| {
        tx.put_as(KS, b"k", b"x", Kind::BYTES, Expiry::NEVER, Some(a.id))?;
        tx.update(KS, b"k", b"y", Kind::BYTES, Expiry::NEVER)
    };
    db.client().run(b"k", with_session(None), op).wait().unwrap();
    assert!(is_owned_by(&db, b"k", a));
    assert_eq!(db.get(b"k").unwrap(), b"y");
}

#[test]
fn an_invalid_session_creates_no_keys() {
    let db = Db::new(2);
    let client = db.client();
    let a = db.session(DAY);
    let wrong_secret = SessionKey { secret: a.secret ^ 1, ..a };
    let refused = |session: SessionKey| match client.put(KS, b"k", b"v", with_session(Some(session))).wait() {
        Err(Error::Lock(error)) => error,
        other => panic!("{other:?}"),
    };
    assert_eq!(refused(wrong_secret), LockError::WrongSecret { id: a.id });
    client.end_session(a).wait().unwrap();
    assert_eq!(refused(a), LockError::NoSession { id: a.id });
    // The atomic operation checks again, so a write that passed the first check cannot commit after
    // the session ends.
    let late = client.run(b"k", with_session(None), move |tx| {
        tx.put(KS, b"other", b"v", Kind::BYTES, Expiry::NEVER).ok();
        tx.put_as(KS, b"k", b"v", Kind::BYTES, Expiry::NEVER, Some(a.id))
    });
    assert!(matches!(late.wait(), Err(Error::Lock(LockError::NoSession { .. }))));
    let batch = {
        let mut batch = WriteBatch::new();
        batch.put(KS, b"k", b"v");
        client.write_batch(batch, with_session(Some(a))).wait()
    };
    assert!(batch.is_err());
    let guarded = client.run_guarded(b"k", Vec::<Guard>::new(), with_session(Some(a)), |_| Ok(())).wait();
    assert!(guarded.is_err());
    assert_eq!(db.get(b"k"), None);
    let long = vec![b'x'; 65535];
    let b = db.session(DAY);
    assert!(matches!(
        client.put(KS, &long, b"", with_session(Some(b))).wait(),
        Err(Error::KeyTooLarge { max: 65534, .. })
    ));
}

#[test]
fn keys_of_an_expired_session_are_deleted_automatically() {
    let db = Db::new(2);
    let a = db.session(Duration::from_secs(3));
    for n in 0..300u32 {
        db.client().keep_alive(a).unwrap();
        db.put(&n.to_le_bytes(), b"v", Some(a));
    }
    let start = Instant::now();
    while (0..300u32).any(|n| db.get(&n.to_le_bytes()).is_some()) {
        assert!(start.elapsed() < Duration::from_secs(20), "the keys still exist");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn sessions_and_their_keys_survive_restarts_and_resharding() {
    let mut db = Db::new(2);
    let (a, b) = (db.session(DAY), db.session(DAY));
    let key = |n: u32| if n < KEYS.len() as u32 { KEYS[n as usize].to_vec() } else { format!("key {n}").into_bytes() };
    for n in 0..100 {
        db.put(&key(n), b"v", Some(if n % 3 == 0 { b } else { a }));
    }
    db.put(&key(50), b"ordinary", None);
    for shards in [2, 5, 1, 3] {
        db.open(shards);
        for n in (0..100).filter(|n| *n != 50) {
            assert!(is_owned_by(&db, &key(n), if n % 3 == 0 { b } else { a }), "key {n} with {shards} shards");
        }
        assert!(db.owner(&key(50)).is_none());
        let report = {
            db.engine.take().unwrap().close().unwrap();
            corering_engine::check::check(db.dir.path(), &mut |_| ()).unwrap()
        };
        assert!(report.is_clean(), "{report}");
        db.open(shards);
    }
    db.client().end_session(a).wait().unwrap();
    db.open(4);
    for n in (0..100).filter(|n| *n != 50) {
        assert_eq!(db.get(&key(n)).is_some(), n % 3 == 0, "key {n}");
    }
    db.client().end_session(b).wait().unwrap();
    assert_eq!(db.get(&key(50)).unwrap(), b"ordinary");
    assert!((0..100).filter(|n| *n != 50).all(|n| db.get(&key(n)).is_none()));
}

/// Models a crash after the session's end was logged but before its keys were deleted: the session
/// record is gone, and the entries remain.
#[test]
fn keys_of_an_ended_session_are_deleted_before_the_first_read() {
    let mut db = Db::new(2);
    let a = db.session(DAY);
    (0..200u32).for_each(|n| db.put(&n.to_be_bytes(), b"v", Some(a)));
    let sessions = Keyspace(0xff01);
    assert!(db.client().delete(sessions, &a.id.0.to_be_bytes(), with_session(None)).wait().unwrap());
    assert!(db.get(&0u32.to_be_bytes()).is_some());
    db.open(2);
    assert!((0..200u32).all(|n| db.get(&n.to_be_bytes()).is_none()));
    assert!(db.client().sessions().is_empty());
}

#[test]
fn an_expired_key_has_no_owner() {
    let db = Db::new(1);
    let a = db.session(DAY);
    let now = db.client().clock().wall_ms();
    let options = WriteOptions { expiry: Expiry::at_ms(now + 30), ..with_session(Some(a)) };
    db.client().put(KS, b"k", b"v", options).wait().unwrap();
    assert!(is_owned_by(&db, b"k", a) || db.client().clock().wall_ms() >= now + 30);
    std::thread::sleep(Duration::from_millis(40));
    assert!(db.owner(b"k").is_none());
    assert_eq!(db.client().incr(KS, b"k", 1, with_session(None)).wait().unwrap(), 1);
    db.client().end_session(a).wait().unwrap();
    assert_eq!(db.get(b"k").unwrap(), b"1");
}

#[test]
fn sequential_keys_increase_and_never_repeat() {
    let mut db = Db::new(3);
    let mut seen = BTreeSet::new();
    let mut last: Vec<Vec<u8>> = vec![Vec::new(); 5];
    let prefixes: [&[u8]; 5] = [b"", b"job-", b"{tag}-", b"a}b{", &[0xff, 0]];
    for round in 0..4 {
        let client = db.client();
        for _ in 0..30 {
            for (prefix, last) in prefixes.iter().zip(&mut last) {
                let created = client.put_sequential(KS, prefix, b"v", with_session(None)).wait().unwrap();
                assert!(created.key.starts_with(prefix) && created.key.len() == prefix.len() + 20);
                let digits = std::str::from_utf8(&created.key[prefix.len()..]).unwrap();
                let number: u64 = digits.parse().unwrap();
                assert!(CommitTs(number) < created.version);
                assert!(seen.insert(number), "{number} was assigned twice");
                assert!(created.key > *last);
                let found = client.get(KS, &created.key).unwrap().unwrap();
                assert_eq!((found.bytes.as_slice(), found.version), (b"v".as_slice(), created.version));
                if number.is_multiple_of(2) {
                    client.delete(KS, &created.key, with_session(None)).wait().unwrap();
                }
                *last = created.key;
            }
        }
        // Resharding moves the prefixes, and the numbers keep increasing.
        db.open([3, 2, 5, 1][round]);
    }
    let long = vec![b'x'; 65517];
    assert!(matches!(
        db.client().put_sequential(KS, &long, b"", with_session(None)).wait(),
        Err(Error::KeyTooLarge { .. })
    ));
}

#[test]
fn the_lowest_sequential_key_that_a_creator_sees_stays_the_lowest() {
    let db = Db::new(4);
    let threads: Vec<_> = (0..4)
        .map(|_| {
            let client = db.client();
            std::thread::spawn(move || {
                let mut firsts = Vec::new();
                for _ in 0..40 {
                    let created = client.put_sequential(KS, b"candidate-", b"", with_session(None)).wait().unwrap();
                    let view = client.snapshot().unwrap();
                    let range = ScanRange::prefix(KS, b"candidate-");
                    let keys: Vec<Vec<u8>> =
                        client.scan(&view, range).unwrap().map(|entry| entry.unwrap().key).collect();
                    assert!(keys.contains(&created.key));
                    firsts.push((created.key, keys[0].clone()));
                }
                firsts
            })
        })
        .collect();
    let seen: Vec<_> = threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
    let lowest = seen.iter().map(|(created, _)| created).min().unwrap();
    assert!(seen.iter().all(|(_, first)| first == lowest));
}

#[test]
fn ephemeral_sequential_keys_are_deleted_with_their_session() {
    let db = Db::new(3);
    let (a, b) = (db.session(DAY), db.session(DAY));
    let client = db.client();
    let create = |session| client.put_sequential(KS, b"m-", b"v", with_session(Some(session))).wait().unwrap().key;
    let (of_a, of_b) = (create(a), create(b));
    assert!(of_a < of_b && is_owned_by(&db, &of_a, a));
    client.end_session(a).wait().unwrap();
    assert_eq!((db.get(&of_a), db.get(&of_b).as_deref()), (None, Some(b"v".as_slice())));
    assert!(client.put_sequential(KS, b"m-", b"v", with_session(Some(a))).wait().is_err());
}
