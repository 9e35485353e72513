//! Watches on a real engine. Covers each row of the tables in docs/internals/locks-and-watches.md.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corering_engine::{
    Client, CommitTs, Durability, Engine, Error, Keyspace, NewSession, Options, ScanRange, Watch, WatchEvent,
    WatchKeys, WatchOptions, What, WriteBatch, WriteOptions,
};
use tempfile::TempDir;

const KS: Keyspace = Keyspace(0);
const SOON: Option<Duration> = Some(Duration::from_secs(20));
const BRIEF: Option<Duration> = Some(Duration::from_millis(50));

struct Db {
    dir: TempDir,
    engine: Option<Engine>,
    options: Options,
}

impl Db {
    fn new(options: Options) -> Db {
        let dir = TempDir::new().unwrap();
        let engine = Some(Engine::open(dir.path(), options.clone()).unwrap());
        Db { dir, engine, options }
    }

    fn reopen(&mut self, options: Options) {
        self.engine.take().unwrap().close().unwrap();
        self.options = options;
        self.engine = Some(Engine::open(self.dir.path(), self.options.clone()).unwrap());
    }

    fn client(&self) -> Client {
        self.engine.as_ref().unwrap().client()
    }

    fn put(&self, key: &[u8], value: &[u8]) -> CommitTs {
        self.client().put(KS, key, value, no_sync()).wait().unwrap()
    }

    fn watch(&self, keys: WatchKeys, from: Option<CommitTs>) -> Watch {
        self.client().watch(KS, keys, WatchOptions { from, ..WatchOptions::default() }).unwrap()
    }
}

fn shards(n: u16) -> Options {
    Options { shards: Some(n), ..Options::default() }
}

fn no_sync() -> WriteOptions {
    WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() }
}

fn all() -> WatchKeys {
    WatchKeys::Prefix(Vec::new())
}

#[track_caller]
fn next(watch: &Watch) -> WatchEvent {
    watch.wait(SOON).unwrap().expect("an event arrives before the timeout")
}

/// The key and value of each change; `None` for a delete.
fn changes_of(event: &WatchEvent) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let value = |what: &What| match what {
        What::Put { value, .. } => Some(value.clone()),
        What::Deleted => None,
    };
    event.changes.iter().map(|change| (change.key.clone(), value(&change.what))).collect()
}

fn put(key: &[u8], value: &[u8]) -> (Vec<u8>, Option<Vec<u8>>) {
    (key.to_vec(), Some(value.to_vec()))
}

#[test]
fn matching_changes_arrive_once_and_in_order() {
    let db = Db::new(shards(3));
    let client = db.client();
    db.put(b"a", b"before");
    let (one, prefix, everything) = (
        db.watch(WatchKeys::One(b"a".to_vec()), None),
        db.watch(WatchKeys::Prefix(b"a".to_vec()), None),
        db.watch(all(), None),
    );
    let mut expected = Vec::new();
    for n in 0..60u32 {
        let key = [b"a".to_vec(), format!("a{n}").into_bytes(), format!("b{n}").into_bytes()][n as usize % 3].clone();
        expected.push((db.put(&key, &n.to_le_bytes()), put(&key, &n.to_le_bytes())));
    }
    let mut batch = WriteBatch::new();
    batch.put(KS, b"{a", b"1").delete(KS, b"{a").put(KS, b"{a", b"2");
    let at = client.write_batch(batch, no_sync()).wait().unwrap();
    expected.push((at, put(b"{a", b"2")));
    assert!(client.delete(KS, b"a", no_sync()).wait().unwrap());
    client.put(Keyspace(1), b"a", b"elsewhere", no_sync()).wait().unwrap();
    for (at, change) in &expected {
        let event = next(&everything);
        assert_eq!((event.at, changes_of(&event)), (*at, vec![change.clone()]));
    }
    assert_eq!(changes_of(&next(&everything)), [(b"a".to_vec(), None)]);
    for (watch, matches) in [(&one, b"a".as_slice()), (&prefix, b"a")] {
        let exact = std::ptr::eq(watch, &one);
        let is_watched = |key: &Vec<u8>| if exact { key == matches } else { key.starts_with(matches) };
        for (at, change) in expected.iter().filter(|(_, (key, _))| is_watched(key)) {
            let event = next(watch);
            assert_eq!((event.at, changes_of(&event)), (*at, vec![change.clone()]));
        }
        assert_eq!(changes_of(&next(watch)), [(b"a".to_vec(), None)]);
        assert!(watch.wait(BRIEF).unwrap().is_none(), "no further event is expected");
    }
}

#[test]
fn changes_of_one_batch_form_one_event() {
    let db = Db::new(shards(2));
    let watch = db.watch(WatchKeys::Prefix(b"{t}".to_vec()), None);
    let mut batch = WriteBatch::new();
    batch.put(KS, b"{t}1", b"x").put(KS, b"other{t}", b"x").delete(KS, b"{t}2").put(KS, b"{t}3", b"y");
    let at = db.client().write_batch(batch, no_sync()).wait().unwrap();
    let event = next(&watch);
    assert_eq!(event.at, at);
    assert_eq!(changes_of(&event), [put(b"{t}1", b"x"), (b"{t}2".to_vec(), None), put(b"{t}3", b"y")]);
}

#[test]
fn the_end_of_a_session_is_one_event() {
    let db = Db::new(shards(1));
    let client = db.client();
    let session =
        client.create_session(NewSession { ttl: Duration::from_secs(600), label: Vec::new() }).wait().unwrap();
    let ephemeral = WriteOptions { session: Some(session), ..no_sync() };
    for key in [b"m-1", b"m-2"] {
        client.put(KS, key, b"", ephemeral).wait().unwrap();
    }
    let watch = db.watch(WatchKeys::Prefix(b"m-".to_vec()), None);
    client.end_session(session).wait().unwrap();
    assert_eq!(changes_of(&next(&watch)), [(b"m-1".to_vec(), None), (b"m-2".to_vec(), None)]);
}

/// Several writers on several shards, at both durability levels, while new watches resume from
/// positions reached so far.
#[test]
fn every_watch_sees_the_same_history_from_its_position() {
    let db = Db::new(shards(4));
    let start = db.client().last_commit();
    let first = db.watch(all(), Some(start));
    let writers: Vec<_> = (0..4u64)
        .map(|writer| {
            let client = db.client();
            std::thread::spawn(move || {
                for n in 0..500u64 {
                    let level = if n % 16 == 0 { Durability::Sync } else { Durability::None };
                    let options = WriteOptions { durability: Some(level), ..WriteOptions::default() };
                    let key = format!("k{}", (writer * 7 + n) % 50);
                    client.put(KS, key.as_bytes(), &(writer * 1000 + n).to_le_bytes(), options).wait().unwrap();
                }
            })
        })
        .collect();
    let mut events = Vec::new();
    let mut resumed = Vec::new();
    while events.len() < 2000 {
        let event = next(&first);
        assert!(events.last().is_none_or(|last: &WatchEvent| last.at < event.at));
        assert!(first.progress() >= event.at);
        events.push(event);
        if events.len().is_multiple_of(250) {
            resumed.push((events.len(), db.watch(all(), events.last().map(|event| event.at))));
        }
    }
    writers.into_iter().for_each(|writer| writer.join().unwrap());
    for (from, watch) in &resumed {
        for event in &events[*from..] {
            assert_eq!(next(watch), *event);
        }
    }
    // A watch from the start reads the same history back from the log.
    let from = db.watch(all(), Some(start));
    events.iter().for_each(|event| assert_eq!(next(&from), *event));
    assert!(from.wait(BRIEF).unwrap().is_none());
    // The last change of each key matches its stored value.
    let mut last = BTreeMap::new();
    events.iter().flat_map(changes_of).for_each(|(key, value)| drop(last.insert(key, value)));
    let view = db.client().snapshot().unwrap();
    let stored: BTreeMap<_, _> = db
        .client()
        .scan(&view, ScanRange::prefix(KS, b"k"))
        .unwrap()
        .map(|entry| entry.map(|entry| (entry.key, Some(entry.value.bytes))).unwrap())
        .collect();
    assert_eq!(last, stored);
}

#[test]
fn a_watch_resumes_after_restarts_and_from_before_the_first_watch() {
    let mut db = Db::new(shards(2));
    let mut expected: Vec<(CommitTs, Vec<u8>)> = Vec::new();
    let start = db.client().last_commit();
    for round in 0..4u32 {
        for n in 0..50u32 {
            let value = (round * 100 + n).to_le_bytes();
            expected.push((db.put(format!("k{n}").as_bytes(), &value), value.to_vec()));
        }
        if round == 1 {
            db.engine.as_ref().unwrap().checkpoint().unwrap();
        }
        db.reopen(shards(2));
        for from in [0, 1, expected.len() / 2, expected.len() - 1, expected.len()] {
            let at = if from == 0 { start } else { expected[from - 1].0 };
            let watch = db.watch(all(), Some(at));
            for (at, value) in &expected[from..] {
                let event = next(&watch);
                assert_eq!((event.at, changes_of(&event)[0].1.as_ref()), (*at, Some(value)));
            }
            assert!(watch.wait(Some(Duration::from_millis(5))).unwrap().is_none());
            assert!(watch.progress() >= expected.last().unwrap().0);
        }
    }
    let live = db.watch(all(), Some(start));
    for _ in &expected {
        next(&live);
    }
    let at = db.put(b"live", b"now");
    assert_eq!(next(&live).at, at);
}

#[test]
fn a_version_of_another_history_is_compacted() {
    let (mut db, copy) = (Db::new(shards(2)), TempDir::new().unwrap());
    let kept = db.put(b"kept", b"");
    db.engine.take().unwrap().close().unwrap();
    crate::encryption::copy_dir(&db.dir.path().join("."), copy.path());
    let reader = Engine::open(db.dir.path(), Options { read_only: true, ..Options::default() }).unwrap();
    let read = reader.client().last_commit();
    reader.close().unwrap();
    db.engine = Some(Engine::open(db.dir.path(), shards(2)).unwrap());
    let (idle, later) = (db.client().last_commit(), db.put(b"later", b""));
    // Versions of two opens differ only if the clock does.
    std::thread::sleep(Duration::from_millis(5));
    let earlier = Db { engine: Some(Engine::open(copy.path(), shards(2)).unwrap()), dir: copy, options: shards(2) };
    for other in [&earlier, &Db::new(shards(2))] {
        let own = other.put(b"own", b"");
        for foreign in [idle, later] {
            let Err(Error::Compacted { oldest }) = other.watch(all(), Some(foreign)).wait(SOON) else { panic!() };
            assert_eq!(next(&other.watch(all(), Some(oldest))).at, own);
        }
        assert!(next(&other.watch(all(), Some(CommitTs(1)))).at <= own);
    }
    assert!(next(&earlier.watch(all(), Some(kept))).at > later);
    assert_eq!([kept, read, idle].map(|from| next(&db.watch(all(), Some(from))).at), [later; 3]);
}

#[test]
fn compacted_history_is_reported_and_the_oldest_position_works() {
    let mut db = Db::new(Options { segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..shards(2) });
    let value = vec![7; 3000];
    let mut last = CommitTs::ZERO;
    for n in 0..600u32 {
        last = db.put(&n.to_le_bytes(), &value);
    }
    db.engine.as_ref().unwrap().checkpoint().unwrap();
    let watch = db.watch(all(), Some(CommitTs::ZERO));
    let oldest = match watch.wait(SOON) {
        Err(Error::Compacted { oldest }) => oldest,
        other => panic!("{other:?}"),
    };
    assert!(oldest > CommitTs::ZERO && oldest < last);
    let watch = db.watch(all(), Some(oldest));
    let mut seen = 0;
    while watch.progress() < last {
        if let Some(event) = watch.wait(BRIEF).unwrap() {
            assert!(event.at > oldest);
            seen += 1;
        }
    }
    assert!(seen > 0 && seen < 600);
    // After resharding, earlier history is unavailable to watches.
    db.reopen(Options { segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..shards(3) });
    let watch = db.watch(all(), Some(oldest));
    assert!(matches!(watch.wait(SOON), Err(Error::Compacted { oldest }) if oldest >= last));
    let after = db.watch(all(), Some(db.client().last_commit()));
    let at = db.put(b"k", b"v");
    assert_eq!(next(&after).at, at);
    let future = WatchOptions { from: Some(CommitTs(u64::MAX / 2)), ..WatchOptions::default() };
    assert!(matches!(db.client().watch(KS, all(), future), Err(Error::InvalidArgument { .. })));
}

#[test]
fn a_lagging_watcher_is_cut_off_and_resumes_without_loss() {
    let db = Db::new(shards(2));
    let options = WatchOptions { limit_bytes: 20_000, ..WatchOptions::default() };
    let slow = db.client().watch(KS, all(), options).unwrap();
    let quick = db.watch(all(), None);
    let mut events = Vec::new();
    for n in 0..200u32 {
        db.put(&n.to_le_bytes(), &[0; 500]);
        events.push(next(&quick));
    }
    let resume = match slow.wait(SOON) {
        Err(Error::Lagged { resume }) => resume,
        other => panic!("{other:?}"),
    };
    assert_eq!(slow.progress(), resume);
    let again = db.watch(all(), Some(resume));
    events.iter().for_each(|event| assert_eq!(next(&again), *event));
}

#[test]
fn progress_advances_without_changes_but_never_past_an_unread_one() {
    let db = Db::new(shards(2));
    let watch = db.watch(WatchKeys::One(b"rare".to_vec()), None);
    let mut last = CommitTs::ZERO;
    for n in 0..20u32 {
        last = db.put(&n.to_le_bytes(), b"");
    }
    while watch.progress() < last {
        std::thread::sleep(Duration::from_millis(1));
    }
    let rare = db.put(b"rare", b"");
    let after = db.put(b"other", b"");
    std::thread::sleep(Duration::from_millis(20));
    assert!(watch.progress() < rare, "the event has not been consumed");
    assert_eq!(next(&watch).at, rare);
    while watch.progress() < after {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// A node resumes its clients' watches at the next leader from there.
#[test]
fn an_idle_watch_keeps_its_progress_when_it_ends() {
    let mut db = Db::new(shards(2));
    let [stopped, closed] = [(); 2].map(|()| db.watch(WatchKeys::One(b"rare".to_vec()), None));
    let last = db.put(b"other", b"");
    while stopped.progress() < last {
        std::thread::sleep(Duration::from_millis(1));
    }
    stopped.stop();
    db.reopen(shards(2));
    assert!(stopped.progress() >= last && closed.progress() >= last);
}

#[test]
fn close_is_delivered_after_queued_events_and_wakes_waiters() {
    let mut db = Db::new(shards(2));
    let (waits, reads) = (db.watch(all(), None), db.watch(all(), None));
    let notified = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&notified);
    reads.on_ready(move || {
        count.fetch_add(1, Ordering::Relaxed);
    });
    let at = db.put(b"k", b"v");
    let waiter = std::thread::spawn(move || {
        assert_eq!(next(&waits).at, at);
        waits.wait(None)
    });
    while notified.load(Ordering::Relaxed) == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
    db.reopen(shards(2));
    assert!(matches!(waiter.join().unwrap(), Err(Error::Closed)));
    assert_eq!(reads.try_next().unwrap().unwrap().at, at);
    assert!(matches!(reads.try_next(), Err(Error::Closed)));
    assert!(matches!(futures_lite::future::block_on(reads.next()), Err(Error::Closed)));
}
