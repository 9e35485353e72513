//! The table of failures in docs/internals/remote-calls.md.

use std::time::{Duration, Instant};

use corering_connect::op::{Action, Applied, Op};
use corering_connect::service::{QueueOp, Reply, ServiceOp};
use corering_connect::status::corering_status::*;
use corering_connect::{Batch, Connection, Write, set_deadline};
use corering_engine::services::queue::NewMessage;
use corering_engine::*;

use crate::proxy::{Fault, Proxy, until};

const KEYS: Keyspace = Keyspace::DEFAULT;
const LONG: Duration = Duration::from_secs(600);
const FAULTS: [Fault; 4] = [Fault::LoseRequest, Fault::LoseReply, Fault::DelayRequest, Fault::LoseReplyAndOwner];

fn new_acquire(db: &Connection) -> Acquire {
    let session = db.create_session(NewSession { ttl: LONG, label: Vec::new() }).wait().unwrap();
    Acquire { session, mode: Mode::Exclusive, wait: Wait::AsLongAsTheSession, lease: None, durability: None }
}

/// Makes each kind of write, and checks that it took effect once.
fn workload(db: &Connection, key: &[u8]) {
    let (options, one) = (WriteOptions::default(), || Update::Incr { by: 1, expiry: Expiry::NEVER });
    let put = db.put_if(KEYS, key, b"0", Condition::Absent, options).wait().unwrap();
    assert_eq!(put, PutIf::Done(db.get(KEYS, key).unwrap().unwrap().version), "applied twice");
    let incr = || Op { keyspace: KEYS, key: key.into(), action: Action::Incr { by: 1, expiry: Expiry::NEVER } };
    let calls = [1, 2, 3].map(|_| db.pipeline(incr(), Vec::new(), options));
    assert_eq!(calls.map(|call| call.wait().unwrap()), [1, 2, 3].map(Applied::Number), "applied twice");
    let update = Write::Update { keyspace: KEYS, key, update: one(), session: None };
    let committed = db.write_batch(Batch::default().push(&update), Vec::new(), options).wait().unwrap();
    assert_eq!(committed.results, [UpdateResult::Number(4)]);
    let (_, version) = db.transact(TransactionOptions::default(), |tx| tx.update(KEYS, key, one(), None)).unwrap();
    assert_eq!(db.get(KEYS, key).unwrap().map(|value| (value.bytes, value.version)), Some(("5".into(), version)));

    let acquire = new_acquire(db);
    let Grant { token, count: 1 } = db.acquire(key, acquire).wait().unwrap() else { panic!("granted twice") };
    let guards = vec![Guard { name: key.into(), token }];
    assert_eq!(db.apply(incr(), guards, options).wait().unwrap(), Applied::Number(6));
    let lock = LockHandle { name: key, session: acquire.session, token: Some(token) };
    assert_eq!(db.release(lock, None).wait().unwrap().count, 0);
    db.end_session(acquire.session).wait().unwrap();

    let queue = |op| db.service(ServiceOp::Queue { name: key, op }, Duration::ZERO, None).wait().unwrap();
    queue(QueueOp::Send { messages: vec![NewMessage::new("job")] });
    let Reply::Messages(received) = queue(QueueOp::Receive { count: 9, visibility: Some(LONG) }) else { panic!() };
    assert_eq!(received.iter().map(|message| message.attempt).collect::<Vec<_>>(), [1]);
    queue(QueueOp::Ack { receipts: vec![received[0].receipt] });
    assert!(db.delete(KEYS, key, options).wait().unwrap());
}

fn enumerate_faults(proxy: &Proxy, db: &Connection) {
    for fault in FAULTS {
        let calls = (0..).take_while(|call| {
            proxy.inject(fault.clone(), *call);
            println!("{fault:?} at call {call}");
            workload(db, format!("{fault:?}{call}").as_bytes());
            proxy.plan.lock().unwrap().fault.take().is_none()
        });
        assert_eq!(calls.count(), 19);
    }
}

#[test]
fn a_close_connects_for_the_writes_that_it_has_accepted() {
    Proxy::run(|_, db| {
        let (unconnected, options) = (db.after_fork().unwrap(), WriteOptions::default());
        let update = Write::Update {
            keyspace: KEYS,
            key: b"n",
            update: Update::Incr { by: 1, expiry: Expiry::NEVER },
            session: None,
        };
        let incr = || Op { keyspace: KEYS, key: b"n".into(), action: Action::Incr { by: 1, expiry: Expiry::NEVER } };
        (0..20).for_each(|_| unconnected.pipeline(incr(), Vec::new(), options).on_ready(drop));
        unconnected.close().unwrap();
        let unconnected = db.after_fork().unwrap();
        unconnected.write_batch(Batch::default().push(&update), Vec::new(), options).on_ready(drop);
        unconnected.close().unwrap();
        assert_eq!(db.get(KEYS, b"n").unwrap().map(|value| value.bytes), Some("21".into()));
    });
}

#[test]
fn each_write_takes_effect_once_whichever_call_meets_a_fault() {
    Proxy::run(enumerate_faults);
}

#[test]
#[should_panic(expected = "applied twice")]
fn a_server_that_ignores_receipts_is_found() {
    Proxy::run(|proxy, db| {
        proxy.plan.lock().unwrap().hides_repeats = true;
        enumerate_faults(proxy, db);
    });
}

#[test]
fn a_watch_reports_each_change_once_over_faults() {
    Proxy::run(|proxy, db| {
        let watch = db.watch_selection(KEYS, WatchKeys::Prefix(Vec::new()).into(), WatchOptions::default()).unwrap();
        for (fault, after) in FAULTS.into_iter().flat_map(|fault| [0, 1, 2].map(|after| (fault.clone(), after))) {
            proxy.inject(fault, after);
            for _ in 0..4 {
                let version = db.put(KEYS, b"key", b"", WriteOptions::default()).wait().unwrap();
                assert_eq!(watch.wait_update(Some(LONG)).unwrap().unwrap().event.at, version);
            }
        }
    });
}

#[test]
fn a_wait_goes_on_and_views_end_when_the_connection_breaks() {
    Proxy::run(|proxy, db| {
        for fault in FAULTS {
            let (holder, waiter) = (new_acquire(db), new_acquire(db));
            db.acquire(b"lock", holder).wait().unwrap();
            let (waiting, snapshot) = (db.acquire(b"lock", waiter), db.snapshot().unwrap());
            let tx = db.begin(TransactionOptions::default()).unwrap();
            proxy.inject(fault, 0);
            db.end_session(holder.session).wait().unwrap();
            assert_eq!(waiting.wait().unwrap().count, 1);
            assert_eq!(db.get_at(Some(&snapshot), KEYS, b"key").unwrap_err().status, CORERING_ERROR_DISCONNECTED);
            assert_eq!(tx.commit().wait().unwrap_err().status, CORERING_ERROR_CONFLICT);
            db.end_session(waiter.session).wait().unwrap();
        }
    });
}

#[test]
fn a_write_without_a_receipt_is_not_repeated() {
    Proxy::run(|proxy, db| {
        proxy.inject(Fault::LoseReply, 0);
        assert!(db.create_keyspace("new").wait().unwrap_err().may_have_committed());
    });
}

#[test]
fn a_deadline_leaves_no_lock_behind() {
    Proxy::run(|proxy, db| {
        let (acquire, is_free) = (new_acquire(db), || db.lock_info_of(b"lock", 0).wait().unwrap().is_none());
        proxy.inject(Fault::HoldReply, 0);
        set_deadline(Some(Instant::now() + Duration::from_millis(200)));
        assert!(db.acquire(b"lock", acquire).wait().unwrap_err().may_have_committed());
        assert!(db.acquire(b"lock", acquire).wait().unwrap_err().is_retryable());
        set_deadline(None);
        until(|| !is_free());
        proxy.release_reply();
        until(is_free);

        db.acquire(b"lock", acquire).wait().unwrap();
        set_deadline(Some(Instant::now()));
        let _ = db.release(LockHandle { name: b"lock", session: acquire.session, token: None }, None).wait();
        set_deadline(None);
        until(is_free);
    });
}

#[test]
fn a_call_can_be_awaited() {
    Proxy::run(|_, db| {
        let sum = futures_lite::future::block_on(async { db.incr(KEYS, b"n", 7, WriteOptions::default()).await });
        assert_eq!(sum.unwrap(), 7);
        let keys = db.cursor(None, ScanRange::all(KEYS)).unwrap().entries().map(|entry| entry.unwrap().key);
        assert_eq!(keys.collect::<Vec<_>>(), [b"n"]);
    });
}
