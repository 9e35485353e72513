//! Simulation of forwarded batches on three replicas under crashes, pauses and partitions (laws 14
//! to 17). Senders repeat a batch at each new leader, and at the same one after losing its replies.
//! The links between the nodes are modelled; `daemon/tests/all/cluster_exactly_once.rs` has real ones.
//!
//! Each request increments its sender's counter, or changes its hold count. So the replies show any
//! request that was applied twice, never, or out of order.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use corering_engine::canary::Canary;
use corering_engine::receipts::{BatchId, Outcome, RECEIPT_TTL_MS, Receipt, RequestId};
use corering_engine::{
    Acquire, AskId, Client, Engine, Error, Expiry, Keys, Keyspace, Kind, LockHandle, Mode, NewSession, Options,
    Pending, Result, SessionKey, Wait, WriteOptions,
};
use corering_simulator::{Rng, Sim};

use crate::planted::assert_detected;
use crate::support::for_each_seed;

const SEEDS: u64 = 6;
const SENDERS: u64 = 3;
const BATCHES: u64 = 120;
const PIPELINE_LEN: u16 = 4;

/// A node that forwards one client's batches. It outlives the leaders.
struct Sender {
    batch: Cell<BatchId>,
    is_retry: Cell<bool>,
    /// Only the latest link is used.
    link: Cell<u64>,
    counter: Cell<u64>,
    session: Cell<Option<SessionKey>>,
    /// Results that came from receipts.
    replayed: Cell<u64>,
    violation: RefCell<Option<String>>,
}

/// Increments the lane's counter, or fails without effect, as a write does that finds no space.
fn increment(db: &Client, request: RequestId, fails: bool) -> Pending<u64> {
    let key = format!("counter{}", request.batch.lane).into_bytes();
    db.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| {
        let count = tx.get(Keyspace::DEFAULT, &key)?.map_or(0, |value| number(value.bytes)) + 1;
        tx.put(Keyspace::DEFAULT, &key, &count.to_le_bytes(), Kind::BYTES, Expiry::NEVER)?;
        tx.put_receipt(&Receipt::new(request, &count.to_le_bytes()));
        if fails { Err(Error::Overflow) } else { Ok(count) }
    })
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*bytes.first_chunk().unwrap())
}

impl Sender {
    fn is_done(&self) -> bool {
        self.batch.get().number >= BATCHES || self.violation.borrow().is_some()
    }

    /// The hold count that the current batch must report, if it is a lock operation.
    fn hold_count(&self) -> Option<u64> {
        [None, Some(1), Some(2), None, Some(1), Some(0)][self.batch.get().number as usize % 6]
    }

    fn submit(&self, db: &Client, request: RequestId, session: SessionKey, rng: &mut Rng) -> Pending<u64> {
        let name = &request.batch.lane.to_le_bytes();
        let acquire = Acquire { session, mode: Mode::Exclusive, wait: Wait::No, lease: None, durability: None };
        match request.batch.number % 6 {
            0 | 3 => increment(db, request, rng.one_in(5)),
            1 | 2 => db.acquire_for(Some(request), AskId(1), name, acquire).then(|grant| Ok(grant.count.into())),
            _ => db
                .release_for(Some(request), LockHandle { name, session, token: None }, None)
                .then(|it| Ok(it.count.into())),
        }
    }

    async fn attempt(&self, db: &Client, link: u64, rng: &mut Rng) -> Result<()> {
        let check_link = || if self.link.get() == link { Ok(()) } else { Err(Error::Closed) };
        db.let_in().await?;
        let Some(session) = self.session.get() else {
            let session = db.create_session(NewSession { ttl: Duration::from_secs(3600), label: Vec::new() }).await?;
            return check_link().map(|()| self.session.set(Some(session)));
        };
        check_link()?;
        let (batch, len) = (self.batch.get(), if self.hold_count().is_some() { 1 } else { PIPELINE_LEN });
        let outcomes = match self.is_retry.replace(true) {
            true => db.outcomes(batch, len, db.clock().wall_ms()).await?,
            false => vec![Outcome::NotApplied; len.into()],
        };
        let mut results = Vec::new();
        for (position, outcome) in (0..).zip(outcomes) {
            let result = match outcome {
                Outcome::NotApplied => self.submit(db, RequestId { batch, position }, session, rng),
                Outcome::Applied(stored) => {
                    self.replayed.update(|count| count + 1);
                    Pending::ready(Ok(stored.to_released().map_or(number(&stored.bytes), |it| it.count.into())))
                }
                Outcome::Overtaken | Outcome::Unknown => Pending::ready(Err(Error::Overflow)),
            };
            results.push(if result.has_place() { result } else { Pending::ready(result.await) });
            if rng.one_in(8) {
                // The link breaks while these are in flight.
                return Ok(());
            }
        }
        let mut counts = Vec::new();
        for result in results {
            match result.await {
                Err(Error::Overflow) => {}
                result => counts.push(result?),
            }
        }
        check_link().map(|()| self.acknowledge(&counts))
    }

    fn acknowledge(&self, counts: &[u64]) {
        let (batch, next) = (self.batch.get(), self.counter.get() + 1);
        let (what, expected) = match self.hold_count() {
            Some(count) => ("hold count", vec![count]),
            None => {
                self.counter.update(|counter| counter + counts.len() as u64);
                ("counter", (next..=self.counter.get()).collect())
            }
        };
        if counts != expected {
            self.violation.replace(Some(format!("{batch:?}: the {what} is {counts:?} instead of {expected:?}")));
        }
        self.batch.set(BatchId { number: batch.number + 1, ..batch });
        self.is_retry.set(false);
    }
}

fn link_to(sim: &Sim, engine: &Engine, sender: Rc<Sender>) {
    let (db, executor, seed) = (engine.client(), sim.executor("link"), sim.seed());
    drop(sim.spawn("link", async move {
        // A deposed leader may open its engine after its successor.
        while db.let_in().await.is_ok() && !sender.is_done() {
            let link = sender.link.get() + 1;
            sender.link.set(link);
            let mut rng = Rng::stream(seed ^ link << 32 ^ sender.batch.get().lane << 16, "link");
            match sender.attempt(&db, link, &mut rng).await {
                Ok(()) if sender.is_retry.get() => {}
                Ok(()) | Err(Error::Closed | Error::Poisoned(_) | Error::Busy { .. }) => {
                    executor.sleep(Duration::from_millis(2)).await
                }
                Err(error) if sender.link.get() == link => drop(sender.violation.replace(Some(error.to_string()))),
                Err(_) => {}
            }
        }
    }));
}

/// Returns the number of failovers, and of results that came from receipts.
fn run(seed: u64) -> std::result::Result<(u64, u64), String> {
    let new_sender = |lane| Sender {
        batch: Cell::new(BatchId { lane, number: 0 }),
        is_retry: Cell::new(false),
        link: Cell::new(0),
        counter: Cell::new(0),
        session: Cell::new(None),
        replayed: Cell::new(0),
        violation: RefCell::default(),
    };
    let senders: Vec<Rc<Sender>> = (0..SENDERS).map(new_sender).map(Rc::new).collect();
    let linked = senders.clone();
    let clients = move |sim: &Sim, engine: &Engine| linked.iter().for_each(|it| link_to(sim, engine, Rc::clone(it)));
    let is_done = || senders.iter().all(|sender| sender.is_done());
    let failovers = crate::replication::run_with_clients(seed, Box::new(clients), is_done)?;
    let unfinished = (!is_done()).then(|| "the work is never finished".to_owned());
    let violation = senders.iter().find_map(|sender| sender.violation.take()).or(unfinished);
    violation.map_or(Ok((failovers, senders.iter().map(|sender| sender.replayed.get()).sum())), Err)
}

fn run_late_retry(seed: u64) -> std::result::Result<(), String> {
    let sim = Sim::new(seed);
    let own = sim.clone();
    let outcomes = sim.spawn("sender", async move {
        let engine = Engine::open_on(own.host(), Options::default()).await?;
        let (db, batch) = (engine.client(), BatchId::default());
        let since_ms = db.clock().wall_ms();
        increment(&db, RequestId { batch, position: 0 }, false).await?;
        own.jump_wall_ms(2 * RECEIPT_TTL_MS as i64);
        let outcomes = db.outcomes(batch, 1, since_ms).await;
        engine.close_async().await.and(outcomes)
    });
    match sim.block_on(outcomes).map_err(|stop| stop.to_string())?.as_deref() {
        Ok([Outcome::Unknown]) => Ok(()),
        other => Err(format!("an applied request is reported as {other:?}")),
    }
}

#[test]
fn repeated_batches_take_effect_once_and_in_order() {
    let totals = for_each_seed(0..SEEDS, run);
    let (failovers, replayed) = totals.values().fold((0, 0), |sum, run| (sum.0 + run.0, sum.1 + run.1));
    assert!(failovers.min(replayed) >= totals.len() as u64, "{failovers} failovers, {replayed} stored results");
}

#[test]
fn planted_bugs_in_receipts_are_detected() {
    assert_detected(Canary::OmitLockReceipt, SEEDS, run, &["the hold count is"]);
    assert_detected(Canary::ReadReceiptsTooEarly, SEEDS, run, &["instead of"]);
    assert_detected(Canary::AcceptEarlierReceipt, SEEDS, run, &["instead of"]);
    assert_detected(Canary::RunOvertakenRequest, SEEDS, run, &["the counter is"]);
    assert_detected(Canary::IgnoreReceiptExpiry, 1, run_late_retry, &["NotApplied"]);
}
