//! Key expiry as watches report it: docs/watch.md, promise 5.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use corering_engine::{
    Client, CommitTs, Engine, Expiry, Keyspace, Options, Watch, WatchEvent, WatchKeys, WatchOptions, What, WriteOptions,
};
use tempfile::TempDir;

const KS: Keyspace = Keyspace(0);
const SOON: Option<Duration> = Some(Duration::from_secs(20));
const BRIEF: Option<Duration> = Some(Duration::from_millis(60));

struct Db {
    dir: TempDir,
    engine: Option<Engine>,
}

impl Db {
    fn new() -> Db {
        let mut db = Db { dir: TempDir::new().unwrap(), engine: None };
        db.reopen();
        db
    }

    fn reopen(&mut self) {
        if let Some(engine) = self.engine.take() {
            engine.close().unwrap();
        }
        let options = Options { shards: Some(2), ..Options::default() };
        self.engine = Some(Engine::open(self.dir.path(), options).unwrap());
    }

    fn client(&self) -> Client {
        self.engine.as_ref().unwrap().client()
    }

    fn put(&self, key: &[u8], ttl: Option<Duration>) -> CommitTs {
        let expiry = ttl.map_or(Expiry::NEVER, |ttl| Expiry::at_ms(now_ms() + ttl.as_millis() as u64));
        self.client().put(KS, key, b"v", WriteOptions { expiry, ..WriteOptions::default() }).wait().unwrap()
    }

    fn watch(&self, keys: WatchKeys, from: Option<CommitTs>) -> Watch {
        self.client().watch(KS, keys, WatchOptions { from, ..WatchOptions::default() }).unwrap()
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

fn ms(ms: u64) -> Option<Duration> {
    Some(Duration::from_millis(ms))
}

fn exact(key: &[u8]) -> WatchKeys {
    WatchKeys::One(key.to_vec())
}

fn with_prefix(prefix: &[u8]) -> WatchKeys {
    WatchKeys::Prefix(prefix.to_vec())
}

fn next(watch: &Watch) -> WatchEvent {
    watch.wait(SOON).unwrap().expect("an event arrives before the timeout")
}

/// Runs `set_up` on a new database, with a TTL that does not end before it returns. A slow machine
/// gets a longer one.
fn set_up_within_ttl<T>(ttl_ms: u64, set_up: impl Fn(&Db, u64) -> T) -> (Db, T) {
    let in_time = [ttl_ms, 4 * ttl_ms, 16 * ttl_ms].into_iter().find_map(|ttl_ms| {
        let (db, deadline) = (Db::new(), now_ms() + ttl_ms);
        let made = set_up(&db, ttl_ms);
        (now_ms() < deadline).then_some((db, made))
    });
    in_time.expect("the setup finishes within the longest TTL")
}

/// Asserts that the event deletes exactly this key.
fn assert_deletes(event: &WatchEvent, key: &[u8]) {
    assert_eq!(event.changes.len(), 1, "{event:?}");
    assert_eq!((event.changes[0].key.as_slice(), &event.changes[0].what), (key, &What::Deleted));
}

#[test]
fn an_expiry_is_reported_once_and_in_order() {
    let db = Db::new();
    let (key_watch, prefix_watch) = (db.watch(exact(b"k"), None), db.watch(with_prefix(b""), None));
    let deadline = now_ms() + 150;
    let put = db.put(b"k", ms(150));
    for watch in [&key_watch, &prefix_watch] {
        assert_eq!(next(watch).at, put);
        let end = next(watch);
        assert!(now_ms() >= deadline, "reported before the expiry time");
        assert_deletes(&end, b"k");
        assert!(end.at > put);
        assert!(watch.wait(BRIEF).unwrap().is_none(), "the expiry is reported once");
    }
    assert!(db.client().get(KS, b"k").unwrap().is_none());
    // A watch that resumes before the expiry receives it; one that resumes after it does not.
    let (before, after) = (db.watch(exact(b"k"), Some(put)), db.watch(exact(b"k"), Some(key_watch.progress())));
    assert_deletes(&next(&before), b"k");
    assert!(before.wait(BRIEF).unwrap().is_none() && after.wait(BRIEF).unwrap().is_none());
}

#[test]
fn expiry_of_a_preexisting_key_is_reported_from_memtable_or_table() {
    let (_db, (prefix, key)) = set_up_within_ttl(700, |db, ttl_ms| {
        db.put(b"a-table", ms(ttl_ms));
        db.put(b"a-for-ever", None);
        db.put(b"a-longer", ms(100_000));
        db.engine.as_ref().unwrap().checkpoint().unwrap();
        db.put(b"a-memory", ms(ttl_ms));
        db.put(b"b-elsewhere", ms(1));
        (db.watch(with_prefix(b"a-"), None), db.watch(exact(b"a-table"), None))
    });
    let mut ended = [next(&prefix), next(&prefix)];
    ended.sort_by_key(|event| event.changes[0].key.clone());
    assert_deletes(&ended[0], b"a-memory");
    assert_deletes(&ended[1], b"a-table");
    assert_deletes(&next(&key), b"a-table");
    assert!(prefix.wait(BRIEF).unwrap().is_none() && key.wait(BRIEF).unwrap().is_none());
}

#[test]
fn an_overwritten_key_expires_by_its_latest_ttl() {
    let (db, (watch, deadline)) = set_up_within_ttl(250, |db, ttl_ms| {
        let watch = db.watch(with_prefix(b""), None);
        db.put(b"stays", ms(ttl_ms));
        db.put(b"stays", None);
        db.put(b"later", ms(ttl_ms));
        let deadline = now_ms() + 4 * ttl_ms;
        db.put(b"later", ms(4 * ttl_ms));
        db.put(b"sooner", ms(100_000));
        db.put(b"sooner", ms(ttl_ms));
        db.put(b"gone", ms(ttl_ms));
        db.client().delete(KS, b"gone", WriteOptions::default()).wait().unwrap();
        (watch, deadline)
    });
    (0..8).for_each(|_| drop(next(&watch)));
    assert_deletes(&next(&watch), b"sooner");
    assert_deletes(&next(&watch), b"later");
    assert!(now_ms() >= deadline);
    assert!(watch.wait(BRIEF).unwrap().is_none());
    assert!(db.client().get(KS, b"stays").unwrap().is_some());
}

/// The keys expire after a reopen, with no watch open. A watch that resumes from before that
/// receives the expiries.
#[test]
fn an_unwatched_expiry_is_reported_only_to_resuming_watches() {
    // The keys must reach tables before they expire, however slow the machine is.
    let written = [50, 500, 5_000, 50_000].into_iter().find_map(|ttl_ms| {
        let (mut db, deadline) = (Db::new(), now_ms() + ttl_ms);
        db.put(b"k1", ms(ttl_ms));
        db.engine.as_ref().unwrap().checkpoint().unwrap();
        let last = db.put(b"k2", ms(ttl_ms));
        db.reopen();
        (now_ms() < deadline).then_some((db, last, ttl_ms))
    });
    let (mut db, last, ttl_ms) = written.expect("the setup finishes within the longest TTL");
    std::thread::sleep(Duration::from_millis(ttl_ms + 1));
    let fresh = db.watch(with_prefix(b"k"), None);
    assert!(fresh.wait(BRIEF).unwrap().is_none(), "the keys expired before this watch started");
    let resumed = db.watch(with_prefix(b"k"), Some(last));
    let mut ended = [next(&resumed), next(&resumed)];
    ended.sort_by_key(|event| event.changes[0].key.clone());
    assert_deletes(&ended[0], b"k1");
    assert_deletes(&ended[1], b"k2");
    assert!(resumed.wait(BRIEF).unwrap().is_none());
    // The deletes are ordinary commits, so a watch that resumes from before them reads them back.
    db.reopen();
    let again = db.watch(with_prefix(b"k"), Some(last));
    assert_eq!([next(&again).at, next(&again).at].iter().max(), ended.iter().map(|event| &event.at).max());
    assert!(again.wait(BRIEF).unwrap().is_none());
}

#[test]
fn thousands_of_simultaneous_expiries_are_all_reported() {
    let (_db, watch) = set_up_within_ttl(1000, |db, ttl_ms| {
        let watch = db.watch(with_prefix(b"n"), None);
        let fast = WriteOptions {
            durability: Some(corering_engine::Durability::None),
            expiry: Expiry::at_ms(now_ms() + ttl_ms),
            ..WriteOptions::default()
        };
        for n in 0..3000u32 {
            let key = [b"n".as_slice(), &n.to_be_bytes()].concat();
            db.client().put(KS, &key, b"v", fast).wait().unwrap();
        }
        watch
    });
    let mut alive = std::collections::BTreeSet::new();
    let (mut expired, mut last) = (0, CommitTs::ZERO);
    while expired < 3000 {
        let event = next(&watch);
        assert!(event.at > last);
        last = event.at;
        for change in &event.changes {
            match change.what {
                What::Put { .. } => assert!(alive.insert(change.key.clone())),
                What::Deleted => {
                    expired += 1;
                    assert!(alive.remove(&change.key), "{:?} expired twice, or before it was put", change.key);
                }
            }
        }
    }
    assert!(alive.is_empty() && watch.wait(BRIEF).unwrap().is_none());
}
