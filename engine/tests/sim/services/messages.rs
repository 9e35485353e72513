//! Producers repeat their sends, and consumers stall, reject and forget messages. Each effect must
//! still be applied once, and those of an ordering key in order.

use std::cell::Cell;

use corering_engine::canary::Canary;
use corering_engine::services::queue::{DeadLetters, Message, NewMessage, Queue, QueueConfig, Retry};
use corering_engine::{Condition, Result, TransactionOptions, WriteBatch, WriteOptions, parse_integer};

use super::{KS, MS, User, Verdict, Workload, run_with_faults};
use crate::planted::assert_detected;
use crate::support::for_each_seed;

const SEEDS: u64 = 8;
const PRODUCERS: u64 = 5;
const MESSAGES: u64 = 1000;
const VISIBILITY_MS: u64 = 60;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    Delayed,
    Ordered,
    /// Sent in a transaction, without a deduplication id.
    Outbox,
    /// Has one attempt, so that it often passes through the dead-letter queue.
    Fragile,
    Prepared {
        commits: bool,
        is_left_to_checker: bool,
    },
}

fn kind_of(number: u64) -> Kind {
    match number / PRODUCERS % 40 {
        0..4 => Kind::Delayed,
        4..8 => Kind::Ordered,
        8..12 => Kind::Outbox,
        12..16 => Kind::Fragile,
        at @ 16..20 => Kind::Prepared { commits: at < 18, is_left_to_checker: at % 2 == 0 },
        _ => Kind::Plain,
    }
}

fn is_sent(number: u64) -> bool {
    !matches!(kind_of(number), Kind::Prepared { commits: false, .. })
}

fn number_in(text: &[u8]) -> u64 {
    parse_integer(text).unwrap() as u64
}

struct Messages {
    main: Queue,
    fragile: Queue,
    /// The next number of each producer.
    next: [Cell<u64>; PRODUCERS as usize],
    verdict: Verdict,
}

impl Messages {
    async fn produce(&self, next: &Cell<u64>, user: &mut User) -> Result<()> {
        let number = next.get();
        if number >= MESSAGES {
            return std::future::pending().await;
        }
        if number < PRODUCERS {
            let config =
                QueueConfig { visibility: Some(MS * VISIBILITY_MS as u32), backoff: Some(MS), ..Default::default() };
            user.call(self.main.configure(QueueConfig { max_attempts: Some(0), ..config })).await?;
            user.call(self.fragile.configure(QueueConfig { max_attempts: Some(1), ..config })).await?;
        }
        self.send(number, user).await?;
        // Otherwise the reply is lost, and the producer sends again.
        if !user.rng.one_in(10) {
            next.set(next.get().max(number + PRODUCERS));
        }
        Ok(())
    }

    async fn send(&self, number: u64, user: &User) -> Result<()> {
        let id = number.to_string().into_bytes();
        let message = NewMessage { dedup_id: Some(id.clone()), ..NewMessage::new(&id[..]) };
        let send = match kind_of(number) {
            Kind::Plain => self.main.send(message),
            Kind::Delayed => self.main.send(NewMessage { delay: 20 * MS, ..message }),
            Kind::Ordered => {
                self.main.send(NewMessage { ordering_key: Some(vec![(number % PRODUCERS) as u8]), ..message })
            }
            Kind::Fragile => self.fragile.send(message),
            Kind::Outbox => {
                let mut tx = user.db.begin(TransactionOptions::default())?;
                if tx.put_if(KS, &id, b"", &Condition::Absent)? {
                    tx.call(self.main.send(NewMessage::new(id))?)?;
                }
                return tx.commit().await.map(drop);
            }
            Kind::Prepared { commits, is_left_to_checker } => {
                return match user.call(self.main.prepare(&id, NewMessage::new(&id[..]), None)).await {
                    Err(error) if !commits && error.refusal().is_some() => Ok(()),
                    Ok(_) if !is_left_to_checker => self.decide(&id, user).await,
                    prepared => prepared.map(drop),
                };
            }
        };
        user.call(send).await.map(drop)
    }

    async fn decide(&self, id: &[u8], user: &User) -> Result<()> {
        match is_sent(number_in(id)) {
            true => user.call(self.main.commit(id)).await.map(drop),
            false => user.call(self.main.rollback(id)).await.map(drop),
        }
    }

    async fn consume(&self, queue: &Queue, user: &mut User) -> Result<()> {
        let (count, mut batch) = (user.rng.between(1, 8) as usize, WriteBatch::new());
        for Message { receipt, body, ordering_key, .. } in user.poll(queue.receive(count, None)).await? {
            match user.rng.below(100) {
                0..5 => continue,
                5..10 => {
                    batch.call(queue.reject(receipt, Retry::Backoff, b"")?);
                    continue;
                }
                10 => user.sleep(2 * VISIBILITY_MS).await,
                _ => {}
            }
            batch.incr(KS, &[b"effect ", &body[..]].concat(), 1).call(queue.ack(vec![receipt])?);
            if let Some(key) = ordering_key {
                batch.append(KS, &key, &number_in(&body).to_be_bytes());
            }
        }
        user.db.write_batch(batch, WriteOptions::default()).await.map(drop)
    }

    async fn audit(&self, user: &User) -> Result<()> {
        user.sleep(20).await;
        user.call(self.fragile.redrive(DeadLetters::Oldest(100))).await?;
        if self.next.iter().any(|next| next.get() < MESSAGES) {
            return Ok(());
        }
        for queue in [&self.main, &self.fragile] {
            if user.call(Ok(queue.stats())).await?.is_some_and(|stats| stats.depth + stats.dead + stats.prepared > 0) {
                return Ok(());
            }
        }
        assert_eq!(user.db.queues(b"", 10)?, [self.fragile.name(), self.main.name()]);
        for number in 0..MESSAGES {
            let count = user.counter(&format!("effect {number}"))?;
            if count != i64::from(is_sent(number)) {
                self.report(Err(format!("message {number} took effect {count} times")));
            }
        }
        for key in 0..PRODUCERS as u8 {
            if !user.db.get(KS, &[key])?.is_some_and(|log| log.bytes.chunks(8).is_sorted()) {
                self.report(Err(format!("the effects of key {key} are out of order")));
            }
        }
        self.report(Ok(()));
        Ok(())
    }
}

impl Workload for Messages {
    const ROLES: usize = 12;

    fn verdict(&self) -> &Verdict {
        &self.verdict
    }

    async fn step(&self, role: usize, user: &mut User) -> Result<()> {
        match role {
            0..5 => self.produce(&self.next[role], user).await,
            5..9 => self.consume(&self.main, user).await,
            9 => self.consume(&self.fragile, user).await,
            10 => match user.poll(self.main.check(1, None)).await?.pop() {
                Some(undecided) if !user.rng.one_in(4) => self.decide(&undecided.transaction_id, user).await,
                _ => Ok(()),
            },
            _ => self.audit(user).await,
        }
    }
}

fn run(seed: u64) -> std::result::Result<u64, String> {
    let [main, fragile] = ["main", "fragile"].map(|name| Queue::named(name).unwrap());
    let next = std::array::from_fn(|producer| Cell::new(producer as u64));
    run_with_faults(seed, Messages { main, fragile, next, verdict: Verdict::default() })
}

#[test]
fn no_message_is_lost_and_each_effect_is_applied_once() {
    let runs = for_each_seed(0..SEEDS, run);
    let [crashes, failovers] =
        [0, 1].map(|odd| runs.iter().filter(|(seed, _)| *seed % 2 == odd).map(|(_, count)| count).sum::<u64>());
    let sent = (0..MESSAGES).filter(|number| is_sent(*number)).count() * runs.len();
    println!("{sent} messages, {crashes} crashes, {failovers} failovers");
    assert!(crashes + failovers >= runs.len() as u64);
}

#[test]
fn each_broken_rule_of_a_queue_is_detected() {
    for (canary, expected) in [
        (Canary::AcceptStaleReceipt, "took effect 2 times"),
        (Canary::IgnoreDeduplication, "took effect 2 times"),
        (Canary::IgnoreOrderingKey, "out of order"),
        (Canary::DropDeadLetter, "took effect 0 times"),
        (Canary::ForgetPrepared, "took effect 0 times"),
        (Canary::SendRolledBack, "took effect 1 times"),
    ] {
        assert_detected(canary, SEEDS, run, &[expected]);
    }
}
