//! Polls that wait, and schedules under a wall clock that jumps.

use std::time::Duration;

use corering_engine::Error;
use corering_engine::services::queue::{NewMessage, Queue};
use corering_engine::services::saga::{Plan, Saga, Step};

use super::{MS, run_alone};
use crate::support::for_each_seed;

#[test]
fn waiters_are_served_in_order_and_end_by_timeout_cancellation_or_close() {
    for_each_seed(0..8, |seed| {
        run_alone(seed, async |sim, engine, user| {
            let queue = Queue::named("jobs").unwrap();
            let wait = |timeout| user.db.poll(queue.receive(1, None).unwrap(), timeout);
            let (dropped, short, (cancelled, cancel)) =
                (wait(Duration::MAX), wait(30 * MS), wait(Duration::MAX).into_parts());
            let (waiters, last): (Vec<_>, _) = ((0..200).map(|_| wait(Duration::MAX)).collect(), wait(Duration::MAX));
            drop(dropped);
            assert_eq!(short.await.unwrap(), []);
            cancel.cancel();
            assert_eq!(cancelled.await.unwrap(), []);
            assert!(user.db.queues(b"", 1).unwrap().is_empty(), "a receive creates no queue");
            let sent_ns = sim.now_ns();
            user.call(queue.send_many(vec![NewMessage::new("job"); 200])).await.unwrap();
            for (id, waiter) in (1..).zip(waiters) {
                assert_eq!(waiter.await.unwrap()[0].receipt.id, id);
            }
            assert!(sim.now_ns() - sent_ns < 500_000_000, "the send wakes the waiters, not the periodic retry");
            engine.close_async().await.unwrap();
            assert!(matches!(last.await, Err(Error::Closed)));
            Ok(())
        })
    });
}

#[test]
fn a_clock_that_is_set_back_postpones_no_delivery() {
    run_alone(0, async |sim, _, user| {
        let (queue, sent_ns) = (Queue::named("jobs").unwrap(), sim.now_ns());
        user.call(queue.send(NewMessage { delay: 300 * MS, ..NewMessage::new("job") })).await.unwrap();
        sim.jump_wall_ms(-3_600_000);
        assert_eq!(user.db.poll(queue.receive(1, None).unwrap(), 5000 * MS).await.unwrap().len(), 1);
        assert!((299..400).contains(&((sim.now_ns() - sent_ns) / 1_000_000)));
    });
}

#[test]
fn a_wait_that_times_out_returns_the_current_state() {
    run_alone(0, async |_, _, user| {
        let (saga, steps) = (Saga::named("order").unwrap(), vec![Step::named("a"), Step::named("b")]);
        user.call(saga.start(Some(b"7"), &Plan { steps, ..Plan::default() }, b"")).await.unwrap();
        let [_patient, hurried] = [Duration::MAX, 500 * MS].map(|time| user.db.poll(saga.outcome(b"7").unwrap(), time));
        let token = user.poll(saga.claim(1)).await.unwrap()[0].token;
        user.call(saga.complete(b"7", token, b"")).await.unwrap();
        assert_eq!(hurried.await.unwrap().unwrap().step, b"b");
    });
}
