//! Locks on a real engine, used from threads.

use std::time::{Duration, Instant};

use corering_engine::format::mirror::{self, DecodedCopy};
use corering_engine::format::superblock::Superblock;
use corering_engine::root::SUPERBLOCK_FILE;
use corering_engine::shard::lock_counts::LockCounts;
use corering_engine::{
    Acquire, AskId, Durability, Engine, Error, Expiry, FencingToken, Guard, Keys, Keyspace, Kind, LockError,
    LockHandle, LockLost, Mode, NewSession, Options, SessionKey, ShardId, Wait, WriteOptions,
};
use tempfile::TempDir;

const DAY: Duration = Duration::from_secs(86400);
/// For a session that is meant to expire, but not between two calls of its test.
const SHORT_TTL: Duration = Duration::from_secs(3);

struct Db {
    dir: TempDir,
    engine: Option<Engine>,
}

impl Db {
    fn new() -> Db {
        let mut db = Db { dir: TempDir::new().unwrap(), engine: None };
        db.open();
        db
    }

    fn open(&mut self) {
        self.engine = None;
        let options = Options { shards: Some(2), ..Options::default() };
        self.engine = Some(Engine::open(self.dir.path(), options).unwrap());
    }

    fn client(&self) -> corering_engine::Client {
        self.engine.as_ref().unwrap().client()
    }

    fn session(&self, ttl: Duration) -> SessionKey {
        let new = NewSession { ttl, label: b"test".to_vec() };
        self.client().create_session(new).wait().unwrap()
    }
}

fn try_exclusive(session: SessionKey) -> Acquire {
    Acquire { session, mode: Mode::Exclusive, wait: Wait::No, lease: None, durability: None }
}

fn handle(name: &[u8], session: SessionKey) -> LockHandle<'_> {
    LockHandle { name, session, token: None }
}

fn lock_error<T: std::fmt::Debug>(result: Result<T, Error>) -> LockError {
    match result {
        Err(Error::Lock(error)) => error,
        other => panic!("{other:?} is not a lock error"),
    }
}

#[test]
fn the_statistics_count_a_request_that_has_found_its_shard_busy() {
    let db = Db::new();
    let (client, holder, waiter) = (db.client(), db.session(DAY), db.session(DAY));
    client.acquire(b"lock", try_exclusive(holder)).wait().unwrap();
    let wait = Acquire { wait: Wait::AsLongAsTheSession, ..try_exclusive(waiter) };
    let mut waits = Vec::new();
    // The shard's thread may get to the request first, so one round would prove little.
    for count in 1..100 {
        waits.push(client.run_uncommitted(&[0, 1].map(ShardId), |_| client.acquire(b"lock", wait)).unwrap());
        assert_eq!(db.engine.as_ref().unwrap().stats().sum(|shard| shard.lock_waiters), count);
    }
}

#[test]
fn a_lock_has_one_holder_at_a_time_and_increasing_tokens() {
    let db = Db::new();
    let client = db.client();
    let (a, b) = (db.session(DAY), db.session(DAY));
    let mut last = 0;
    for name in [b"one".as_slice(), b"two", b"{tag}three", b"one"] {
        let first = client.acquire(name, try_exclusive(a)).wait().unwrap();
        assert!(first.token.0 > last && first.count == 1);
        assert_eq!(lock_error(client.acquire(name, try_exclusive(b)).wait()), LockError::Held);
        let again = client.acquire(name, try_exclusive(a)).wait().unwrap();
        assert_eq!((again.token, again.count), (first.token, 2));
        assert_eq!(client.release(handle(name, a), None).wait().unwrap().count, 1);
        assert_eq!(lock_error(client.acquire(name, try_exclusive(b)).wait()), LockError::Held);
        assert_eq!(client.release(handle(name, a), None).wait().unwrap().count, 0);
        assert_eq!(lock_error(client.release(handle(name, a), None).wait()), LockError::NotHeld);
        let second = client.acquire(name, try_exclusive(b)).wait().unwrap();
        assert!(second.token > first.token);
        client.release(LockHandle { token: Some(second.token), ..handle(name, b) }, None).wait().unwrap();
        last = second.token.0;
        assert!(client.lock_info(name).wait().unwrap().is_none(), "no state remains for the lock");
    }
}

#[test]
fn waiters_are_granted_in_fifo_order() {
    let db = Db::new();
    let client = db.client();
    let holder = db.session(DAY);
    client.acquire(b"line", try_exclusive(holder)).wait().unwrap();
    let waiters: Vec<_> = (0..20)
        .map(|_| {
            let session = db.session(DAY);
            (session, client.acquire(b"line", Acquire { wait: Wait::AsLongAsTheSession, ..try_exclusive(session) }))
        })
        .collect();
    assert_eq!(client.lock_info(b"line").wait().unwrap().unwrap().waiting.len(), 20);
    client.release(handle(b"line", holder), None).wait().unwrap();
    let mut token = 0;
    for (session, waiting) in waiters {
        let grant = waiting.wait().unwrap();
        assert!(grant.token.0 > token);
        token = grant.token.0;
        client.release(handle(b"line", session), None).wait().unwrap();
    }
}

#[test]
fn a_wait_times_out_and_leaves_no_state() {
    let db = Db::new();
    let client = db.client();
    let (a, b) = (db.session(DAY), db.session(DAY));
    client.acquire(b"l", try_exclusive(a)).wait().unwrap();
    let start = Instant::now();
    let waited = client.acquire(b"l", Acquire { wait: Wait::Ms(100), ..try_exclusive(b) }).wait();
    assert_eq!(lock_error(waited), LockError::TimedOut);
    assert!(start.elapsed() >= Duration::from_millis(99), "{:?}", start.elapsed());
    assert_eq!(client.lock_info(b"l").wait().unwrap().unwrap().waiting, []);
}

#[test]
fn cancel_removes_only_that_waiter_from_the_queue() {
    let db = Db::new();
    let client = db.client();
    let (a, b, c) = (db.session(DAY), db.session(DAY), db.session(DAY));
    client.acquire(b"l", try_exclusive(a)).wait().unwrap();
    let blocking = |session| Acquire { wait: Wait::AsLongAsTheSession, ..try_exclusive(session) };
    let first = client.acquire_as(AskId(1), b"l", blocking(b));
    let second = client.acquire_as(AskId(2), b"l", blocking(b));
    let behind = client.acquire_as(AskId(1), b"l", Acquire { mode: Mode::Shared, ..blocking(c) });
    assert!(!client.cancel(AskId(3), b"l", b.id).wait().unwrap());
    assert!(client.cancel(AskId(1), b"l", b.id).wait().unwrap());
    assert!(!client.cancel(AskId(1), b"l", b.id).wait().unwrap(), "already cancelled");
    assert_eq!(lock_error(first.wait()), LockError::TimedOut);
    assert_eq!(client.lock_info(b"l").wait().unwrap().unwrap().waiting.len(), 2);
    // A waiter behind a cancelled one is granted as if that one had never been queued.
    client.downgrade(handle(b"l", a), None).wait().unwrap();
    assert!(client.cancel(AskId(2), b"l", b.id).wait().unwrap());
    assert_eq!(lock_error(second.wait()), LockError::TimedOut);
    behind.wait().unwrap();
    assert!(!client.cancel(AskId(1), b"l", c.id).wait().unwrap(), "granted");
}

#[test]
fn every_lock_event_is_counted() {
    let db = Db::new();
    let client = db.client();
    let (a, b) = (db.session(DAY), db.session(DAY));
    let counts = || db.engine.as_ref().unwrap().stats().lock_counts();
    let holds = || db.engine.as_ref().unwrap().stats().sum(|shard| shard.lock_holds);
    let blocking = |session| Acquire { wait: Wait::AsLongAsTheSession, ..try_exclusive(session) };
    assert_eq!((counts(), holds()), (LockCounts::default(), 0));

    client.acquire(b"a", try_exclusive(a)).wait().unwrap();
    client.acquire(b"a", Acquire { durability: Some(Durability::None), ..try_exclusive(a) }).wait().unwrap();
    client.acquire(b"b", try_exclusive(b)).wait().unwrap();
    lock_error(client.acquire(b"a", try_exclusive(b)).wait());
    lock_error(client.acquire(b"a", Acquire { wait: Wait::Ms(5), ..try_exclusive(b) }).wait());
    let cancelled = client.acquire_as(AskId(1), b"a", blocking(b));
    assert!(client.cancel(AskId(1), b"a", b.id).wait().unwrap());
    lock_error(cancelled.wait());
    let mut expected = LockCounts { grants: 3, refused: 1, timeouts: 1, cancelled: 1, ..LockCounts::default() };
    assert_eq!((counts(), holds()), (expected, 2));

    let first = client.acquire(b"b", blocking(a));
    // The younger wait is the deadlock victim. Ages are compared in milliseconds.
    std::thread::sleep(Duration::from_millis(5));
    let second = client.acquire(b"a", blocking(b));
    assert!(matches!(lock_error(second.wait()), LockError::Deadlock { .. }));
    client.release(handle(b"b", b), None).wait().unwrap();
    first.wait().unwrap();
    expected = LockCounts { deadlocks: 1, grants: 4, ..expected };
    assert_eq!((counts(), holds()), (expected, 2));

    let guard = Guard { name: b"a".to_vec(), token: FencingToken(1) };
    let write = |guard| client.run_over(Keys::Of(&[b"k"]), vec![guard], WriteOptions::default(), |_| Ok(()));
    lock_error(write(guard).wait());
    // The lease is not renewed. Its expiry is detected once by its own release and once by the
    // shard.
    let leased = Acquire { lease: Some(Duration::from_millis(1)), ..try_exclusive(b) };
    let mut leases = 1;
    loop {
        client.acquire(b"c", leased).wait().unwrap();
        leases += 1;
        std::thread::sleep(Duration::from_millis(5));
        match client.release(handle(b"c", b), None).wait() {
            Ok(released) => break assert!(released.expired),
            // The shard's tick came first.
            refused => assert!(lock_error(refused) == LockError::NotHeld && leases < 100),
        }
    }
    client.acquire(b"c", leased).wait().unwrap();
    while client.lock_info(b"c").wait().unwrap().is_some() {
        std::thread::sleep(Duration::from_millis(5));
    }
    client.end_session(a).wait().unwrap();
    expected = LockCounts { fenced: 1, grants: 4 + leases, expired: leases, orphaned: 2, ..expected };
    assert_eq!((counts(), holds()), (expected, 0));
}

#[test]
fn lost_holds_are_reported_and_released_ones_are_not() {
    let db = Db::new();
    let client = db.client();
    let (sender, receiver) = std::sync::mpsc::channel();
    client.on_lock_lost(move |lost| sender.send(lost.clone()).unwrap());
    let a = db.session(DAY);
    client.acquire(b"released", try_exclusive(a)).wait().unwrap();
    client.release(handle(b"released", a), None).wait().unwrap();
    let lease = client
        .acquire(b"lease", Acquire { lease: Some(Duration::from_millis(500)), ..try_exclusive(a) })
        .wait()
        .unwrap();
    let b = db.session(SHORT_TTL);
    let session = client.acquire(b"session", try_exclusive(b)).wait().unwrap();
    let mut lost: Vec<LockLost> =
        (0..2).map(|_| receiver.recv_timeout(Duration::from_secs(30)).expect("two holds are lost")).collect();
    lost.sort_by(|x, y| x.name.cmp(&y.name));
    let expected =
        |name: &[u8], session: SessionKey, token| LockLost { name: name.to_vec(), session: session.id, token };
    assert_eq!(lost, [expected(b"lease", a, lease.token), expected(b"session", b, session.token)]);
}

#[test]
fn take_loss_reports_the_lost_holds_and_the_end_of_a_session() {
    let db = Db::new();
    let client = db.client();
    let a = db.session(DAY);
    let leased = |session| Acquire { lease: Some(Duration::from_millis(100)), ..try_exclusive(session) };
    let soon = Some(Duration::from_secs(20));
    assert_eq!(client.take_loss(a, Some(Duration::ZERO)).unwrap(), None);
    let ready = client.loss_ready(a);
    let lease = client.acquire(b"lease", leased(a)).wait().unwrap();
    client.acquire(b"given", Acquire { lease: Some(DAY / 24), ..leased(a) }).wait().unwrap();
    client.release(handle(b"given", a), None).wait().unwrap();
    ready.wait().unwrap();
    let lost = client.take_loss(a, Some(Duration::ZERO)).unwrap().expect("a loss is ready");
    assert_eq!((lost.name.as_slice(), lost.session, lost.token), (&b"lease"[..], a.id, lease.token));
    assert_eq!(client.take_loss(a, Some(Duration::from_millis(50))).unwrap(), None, "a released hold is not lost");
    // Dropping the future consumes no loss, and a later call replaces an earlier one.
    let (dropped, replaced) = (client.loss_ready(a), client.loss_ready(a));
    drop(dropped);
    let ready = client.loss_ready(a);
    assert!(matches!(replaced.wait(), Err(Error::Closed)));
    let second = client.acquire(b"second", leased(a)).wait().unwrap();
    ready.wait().unwrap();
    assert_eq!(client.take_loss(a, soon).unwrap().map(|lost| lost.token), Some(second.token));
    // An expiring session reports its lost holds first, if they are polled in time, and then its
    // end.
    let b = db.session(SHORT_TTL);
    client.acquire(b"of b", try_exclusive(b)).wait().unwrap();
    let end = loop {
        match client.take_loss(b, soon) {
            Ok(lost) => assert_eq!(lost.expect("the session expires").name, b"of b"),
            Err(error) => break error,
        }
    };
    assert!(matches!(end, Error::Lock(LockError::NoSession { id }) if id == b.id), "{end}");
    let wrong = SessionKey { secret: a.secret ^ 1, ..a };
    assert_eq!(lock_error(client.take_loss(wrong, soon)), LockError::WrongSecret { id: a.id });
    // Closing the engine wakes the waiter.
    let waiting = {
        let client = client.clone();
        std::thread::spawn(move || client.take_loss(a, None))
    };
    std::thread::sleep(Duration::from_millis(20));
    db.engine.as_ref().unwrap().close().unwrap();
    assert!(matches!(waiting.join().unwrap(), Err(Error::Closed)));
}

#[test]
fn shared_holds_coexist_and_a_writer_is_not_starved() {
    let db = Db::new();
    let client = db.client();
    let (a, b, writer, late) = (db.session(DAY), db.session(DAY), db.session(DAY), db.session(DAY));
    let shared = |session| Acquire { mode: Mode::Shared, ..try_exclusive(session) };
    client.acquire(b"l", shared(a)).wait().unwrap();
    client.acquire(b"l", shared(b)).wait().unwrap();
    let waiting = client.acquire(b"l", Acquire { wait: Wait::AsLongAsTheSession, ..try_exclusive(writer) });
    assert_eq!(lock_error(client.acquire(b"l", shared(late)).wait()), LockError::Held, "the writer came first");
    client.release(handle(b"l", a), None).wait().unwrap();
    client.release(handle(b"l", b), None).wait().unwrap();
    let grant = waiting.wait().unwrap();
    let down = client.downgrade(handle(b"l", writer), None).wait().unwrap();
    assert_eq!(down.token, grant.token);
    client.acquire(b"l", shared(late)).wait().unwrap();
}

#[test]
fn an_upgrade_waits_for_the_other_readers_and_a_second_one_is_a_deadlock() {
    let db = Db::new();
    let client = db.client();
    let (a, b) = (db.session(DAY), db.session(DAY));
    for session in [a, b] {
        client.acquire(b"l", Acquire { mode: Mode::Shared, ..try_exclusive(session) }).wait().unwrap();
    }
    let first = client.acquire(b"l", Acquire { wait: Wait::AsLongAsTheSession, ..try_exclusive(a) });
    let second = client.acquire(b"l", Acquire { wait: Wait::AsLongAsTheSession, ..try_exclusive(b) }).wait();
    assert!(matches!(lock_error(second), LockError::Deadlock { .. }));
    client.release(handle(b"l", b), None).wait().unwrap();
    assert_eq!(first.wait().unwrap().count, 2);
}

#[test]
fn a_semaphore_grants_no_more_than_its_permits() {
    let db = Db::new();
    let client = db.client();
    let sessions: Vec<_> = (0..4).map(|_| db.session(DAY)).collect();
    let take = |session, units| Acquire { mode: Mode::Semaphore { permits: 5, units }, ..try_exclusive(session) };
    client.acquire(b"s", take(sessions[0], 2)).wait().unwrap();
    client.acquire(b"s", take(sessions[1], 2)).wait().unwrap();
    assert_eq!(lock_error(client.acquire(b"s", take(sessions[2], 2)).wait()), LockError::Held);
    client.acquire(b"s", take(sessions[2], 1)).wait().unwrap();
    let other = Acquire { mode: Mode::Semaphore { permits: 6, units: 1 }, ..try_exclusive(sessions[3]) };
    assert_eq!(lock_error(client.acquire(b"s", other).wait()), LockError::OtherPermits { permits: 5 });
    let waiting = client.acquire(b"s", Acquire { wait: Wait::AsLongAsTheSession, ..take(sessions[3], 3) });
    client.release(handle(b"s", sessions[0]), None).wait().unwrap();
    client.release(handle(b"s", sessions[2]), None).wait().unwrap();
    waiting.wait().unwrap();
}

#[test]
fn an_expired_session_loses_its_locks_and_its_writes_are_fenced() {
    let db = Db::new();
    let client = db.client();
    let (other, short) = (db.session(DAY), db.session(SHORT_TTL));
    let names: Vec<Vec<u8>> = (0..10).map(|i| format!("lock {i}").into_bytes()).collect();
    let acquire = |name: &Vec<u8>| {
        client.keep_alive(short).unwrap();
        client.acquire(name, try_exclusive(short)).wait().unwrap().token
    };
    let tokens: Vec<_> = names.iter().map(acquire).collect();
    let put = |name: &[u8], token| {
        let guards = vec![Guard { name: name.to_vec(), token }];
        let write = client.run_guarded(b"data", guards, WriteOptions::default(), |tx| {
            tx.put(Keyspace(0), b"data", b"x", Kind::BYTES, Expiry::NEVER)
        });
        write.wait()
    };
    for (name, token) in names.iter().zip(&tokens) {
        client.keep_alive(short).unwrap();
        put(name, *token).unwrap();
    }
    for name in &names {
        let waiting = client.acquire(name, Acquire { wait: Wait::Ms(20_000), ..try_exclusive(other) });
        let grant = waiting.wait().unwrap();
        let at = names.iter().position(|own| own == name).unwrap();
        assert!(grant.token > tokens[at]);
        let fenced = LockError::Fenced { token: tokens[at], current: Some(grant.token) };
        assert_eq!(lock_error(put(name, tokens[at])), fenced);
        put(name, grant.token).unwrap();
    }
    assert_eq!(lock_error(client.keep_alive(short).map(|()| 0)), LockError::NoSession { id: short.id });
    assert_eq!(client.sessions().len(), 1);
}

#[test]
fn an_expired_lease_cannot_be_renewed() {
    let db = Db::new();
    let client = db.client();
    let (a, b) = (db.session(DAY), db.session(DAY));
    let leased = |lease| Acquire { lease: Some(lease), ..try_exclusive(a) };
    let grant = client.acquire(b"live", leased(DAY / 24)).wait().unwrap();
    assert_eq!(client.renew(handle(b"live", a)).wait().unwrap(), grant.token);
    client.acquire(b"l", leased(Duration::from_millis(20))).wait().unwrap();
    std::thread::sleep(Duration::from_millis(30));
    let late = lock_error(client.renew(handle(b"l", a)).wait());
    assert!(matches!(late, LockError::Expired | LockError::NotHeld), "{late:?}");
    client.acquire(b"l", Acquire { wait: Wait::Ms(20_000), ..try_exclusive(b) }).wait().unwrap();
}

#[test]
fn a_cross_shard_deadlock_is_broken() {
    let db = Db::new();
    let client = db.client();
    let names: Vec<Vec<u8>> = (0..3).map(|i| format!("circle {i}").into_bytes()).collect();
    let sessions: Vec<_> = names.iter().map(|_| db.session(DAY)).collect();
    for (name, session) in names.iter().zip(&sessions) {
        client.acquire(name, try_exclusive(*session)).wait().unwrap();
    }
    let waits: Vec<_> = (0..3)
        .map(|i| {
            std::thread::sleep(Duration::from_millis(5));
            client
                .acquire(&names[(i + 1) % 3], Acquire { wait: Wait::AsLongAsTheSession, ..try_exclusive(sessions[i]) })
        })
        .collect();
    let mut waits = waits.into_iter();
    let (first, second, last) = (waits.next().unwrap(), waits.next().unwrap(), waits.next().unwrap());
    match lock_error(last.wait()) {
        LockError::Deadlock { cycle } => assert_eq!(cycle.len(), 3),
        other => panic!("{other:?}"),
    }
    // The victim releases its lock, and the others are granted.
    client.release(handle(&names[2], sessions[2]), None).wait().unwrap();
    second.wait().unwrap();
    client.release(handle(&names[1], sessions[1]), None).wait().unwrap();
    first.wait().unwrap();
}

#[test]
fn locks_and_sessions_survive_a_restart_with_resharding() {
    let mut db = Db::new();
    let (a, b) = (db.session(DAY), db.session(DAY));
    let names: Vec<Vec<u8>> = (0..50).map(|i| format!("lock {i}").into_bytes()).collect();
    let client = db.client();
    let tokens: Vec<_> =
        names.iter().map(|name| client.acquire(name, try_exclusive(a)).wait().unwrap().token).collect();
    for name in &names[40..] {
        client.release(handle(name, a), None).wait().unwrap();
    }
    for shards in [2, 3, 1] {
        db.engine = None;
        let options = Options { shards: Some(shards), ..Options::default() };
        db.engine = Some(Engine::open(db.dir.path(), options).unwrap());
        let client = db.client();
        for (name, token) in names.iter().zip(&tokens).take(40) {
            assert_eq!(lock_error(client.acquire(name, try_exclusive(b)).wait()), LockError::Held);
            let again = client.acquire(name, try_exclusive(a)).wait().unwrap();
            assert_eq!((again.token, again.count), (*token, 2));
            client.release(handle(name, a), Some(Durability::None)).wait().unwrap();
        }
        for name in &names[40..] {
            let grant = client.acquire(name, try_exclusive(b)).wait().unwrap();
            assert!(grant.token > *tokens.last().unwrap());
            client.release(handle(name, b), None).wait().unwrap();
        }
    }
    db.client().end_session(a).wait().unwrap();
    db.open();
    for name in &names {
        db.client().acquire(name, try_exclusive(b)).wait().unwrap();
    }
}

/// Fakes a machine crash while a lease of up to `lease_ms` was held but not yet on disk.
fn fake_machine_crash(db: &mut Db, lease_ms: u64) {
    db.engine = None;
    let path = db.dir.path().join(SUPERBLOCK_FILE);
    let mut bytes = std::fs::read(&path).unwrap();
    let DecodedCopy::Valid { sequence, payload } = mirror::decode(&bytes) else { panic!("{}", path.display()) };
    let mut record = Superblock::decode(&payload).unwrap();
    (record.boot, record.unsynced_lease_ms) = (record.boot ^ 1, lease_ms);
    let copy = mirror::encode(sequence + 1, &record.encode());
    for at in [0, mirror::COPY_LEN] {
        bytes[at..at + copy.len()].copy_from_slice(&copy);
    }
    std::fs::write(&path, bytes).unwrap();
    db.open();
}

#[test]
fn until_lost_leases_expire_a_try_reports_the_delay_and_a_wait_blocks() {
    let mut db = Db::new();
    let kept = db.session(DAY);
    db.client().acquire(b"kept", try_exclusive(kept)).wait().unwrap();
    fake_machine_crash(&mut db, 3_600_000);
    let client = db.client();
    let session = db.session(DAY);
    for durability in [None, Some(Durability::None)] {
        match lock_error(client.acquire(b"l", Acquire { durability, ..try_exclusive(session) }).wait()) {
            LockError::NotYet { left_ms } => assert!((3_000_000..=3_600_000).contains(&left_ms), "{left_ms}"),
            other => panic!("{other:?}"),
        }
    }
    assert!(client.lock_info(b"l").wait().unwrap().is_none());
    assert_eq!(
        lock_error(client.acquire(b"kept", try_exclusive(session)).wait()),
        LockError::Held,
        "this lock has a holder"
    );

    let mut db = Db::new();
    let crashed = Instant::now();
    fake_machine_crash(&mut db, 1500);
    let (client, session) = (db.client(), db.session(DAY));
    client.acquire(b"l", Acquire { wait: Wait::Ms(20_000), ..try_exclusive(session) }).wait().unwrap();
    assert!(crashed.elapsed() >= Duration::from_millis(1499), "{:?}", crashed.elapsed());
    client.acquire(b"m", try_exclusive(session)).wait().unwrap();
}

#[test]
fn tokens_keep_increasing_after_an_old_copy_is_restored() {
    let mut db = Db::new();
    let take = |db: &Db| {
        let client = db.client();
        let session = db.session(DAY);
        let grants =
            (0..100).map(|n| client.acquire(format!("lock {n}").as_bytes(), try_exclusive(session)).wait().unwrap());
        let last = grants.map(|grant| grant.token).max().unwrap();
        client.end_session(session).wait().unwrap();
        last
    };
    let copy = TempDir::new().unwrap();
    let first = take(&db);
    db.engine.take().unwrap().close().unwrap();
    corering_proof::files::copy(db.dir.path(), copy.path());
    db.open();
    let lost = take(&db);
    assert!(lost > first);
    db.engine = None;
    db.dir = copy;
    db.open();
    let client = db.client();
    let session = db.session(DAY);
    let next = client.acquire(b"lock 1", try_exclusive(session)).wait().unwrap().token;
    assert!(next > lost, "{next:?} after {lost:?}");
}

#[test]
fn invalid_requests_fail_with_specific_errors() {
    let db = Db::new();
    let client = db.client();
    let (a, b) = (db.session(DAY), db.session(DAY));
    let wrong = SessionKey { secret: b.secret, ..a };
    assert_eq!(lock_error(client.acquire(b"l", try_exclusive(wrong)).wait()), LockError::WrongSecret { id: a.id });
    assert_eq!(lock_error(client.end_session(wrong).wait()), LockError::WrongSecret { id: a.id });
    assert_eq!(lock_error(client.release(handle(b"l", a), None).wait()), LockError::NotHeld);
    let grant = client.acquire(b"l", try_exclusive(a)).wait().unwrap();
    assert_eq!(lock_error(client.release(handle(b"l", b), None).wait()), LockError::NotHeld);
    let stale = LockHandle { token: Some(corering_engine::FencingToken(grant.token.0 - 1)), ..handle(b"l", a) };
    assert_eq!(lock_error(client.release(stale, None).wait()), LockError::WrongToken { current: grant.token });
    for name in [b"".to_vec(), vec![b'x'; 1025]] {
        assert!(matches!(client.acquire(&name, try_exclusive(a)).wait(), Err(Error::InvalidArgument { .. })));
    }
    let none = Acquire { mode: Mode::Semaphore { permits: 1, units: 2 }, ..try_exclusive(a) };
    assert!(matches!(client.acquire(b"s", none).wait(), Err(Error::InvalidArgument { .. })));
    let zero = Acquire { lease: Some(Duration::ZERO), ..try_exclusive(a) };
    assert!(matches!(client.acquire(b"s", zero).wait(), Err(Error::InvalidArgument { .. })));
    client.end_session(a).wait().unwrap();
    assert_eq!(lock_error(client.end_session(a).wait()), LockError::NoSession { id: a.id });
    client.acquire(b"l", try_exclusive(b)).wait().unwrap();
}
