//! A TTL counts from the call's arrival at the server.

use std::time::{Duration, SystemTime};

use corering_connect::op::{Action, Op};
use corering_connect::{Batch, Connection, Write, expiry_after};
use corering_engine::*;

use crate::proxy::{Fault, Proxy};

const KEYS: Keyspace = Keyspace::DEFAULT;
const TTL_MS: u64 = 600_000;

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// Writes `key` in the `way`th way. `None` after the last.
fn write(db: &Connection, key: &[u8], way: usize) -> Option<()> {
    let (expiry, options, value) = (expiry_after(TTL_MS), WriteOptions::default(), || b"1".to_vec());
    let apply =
        |action| _ = db.apply(Op { keyspace: KEYS, key: key.into(), action }, Vec::new(), options).wait().unwrap();
    let batch = |write| _ = db.write_batch(Batch::default().push(&write), Vec::new(), options).wait().unwrap();
    let update = |update| Write::Update { keyspace: KEYS, key, update, session: None };
    let put = || Write::Put { keyspace: KEYS, key, value: b"1", expiry, session: None };
    if way < 2 {
        db.put(KEYS, key, b"", options).wait().unwrap();
    }
    match way {
        0 => apply(Action::Expire { expiry }),
        1 => batch(update(Update::Expire(expiry))),
        2 => apply(Action::Put { value: value(), expiry }),
        3 => apply(Action::PutIf { value: value(), expiry, condition: Condition::Absent }),
        4 => apply(Action::Incr { by: 1, expiry }),
        5 => apply(Action::Append { value: value(), expiry }),
        6 => batch(put()),
        7 => batch(update(Update::Incr { by: 1, expiry })),
        8 => batch(update(Update::Append { bytes: value(), expiry })),
        9 => _ = db.transact(TransactionOptions::default(), |tx| tx.write(put())).unwrap(),
        10 => {
            let mut load = db.load(LoadOrder::Sorted).unwrap();
            load.put(KEYS, key, b"1", expiry).unwrap();
            load.commit().unwrap();
        }
        _ => return None,
    }
    Some(())
}

fn assert_ttl_began(db: &Connection, key: &[u8], from_ms: u64, to_ms: u64) {
    let began_ms = db.get(KEYS, key).unwrap().unwrap().expiry.0 - TTL_MS;
    // Two clocks are each rounded down.
    assert!((from_ms - 2..=to_ms + 2).contains(&began_ms), "{key:?}: {began_ms} is outside {from_ms}..={to_ms}");
}

#[test]
fn every_write_gets_its_ttl_whatever_time_the_server_has_reported() {
    for (is_released_server, clock_error_ms) in [(false, 60_000), (true, 0)] {
        Proxy::run(|proxy, db| {
            let mut plan = proxy.plan.lock().unwrap();
            (plan.is_released_server, plan.clock_error_ms) = (is_released_server, clock_error_ms);
            drop(plan);
            proxy.inject(Fault::LoseRequest, 0);
            db.get(KEYS, b"reconnects").unwrap();
            for way in 0.. {
                let (key, from_ms) = ([way as u8], now_ms());
                let Some(()) = write(db, &key, way) else { break };
                assert_ttl_began(db, &key, from_ms, now_ms());
            }
        });
    }
}

#[test]
fn a_ttl_runs_in_a_batch_but_not_while_its_call_is_under_way() {
    Proxy::run(|proxy, db| {
        let (mut batch, pause) = (Batch::default(), Duration::from_millis(200));
        let from_ms = now_ms();
        batch.push(&Write::Put { keyspace: KEYS, key: b"k", value: b"", expiry: expiry_after(TTL_MS), session: None });
        std::thread::sleep(pause);
        proxy.inject(Fault::LoseRequest, 0);
        let stalled = proxy.plan.lock().unwrap();
        let call = db.write_batch(&batch, Vec::new(), WriteOptions::default());
        std::thread::sleep(pause);
        drop(stalled);
        call.wait().unwrap();
        assert_ttl_began(db, b"k", from_ms + 200, now_ms() - 200);
    });
}
