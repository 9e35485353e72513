//! Watches, ephemeral keys and sequential keys in the simulation, with a crash at every point. A
//! watcher that resumes from its position sees the committed history of every key, each change once
//! and in order. No key of an ended session remains, and no sequence number repeats.
//!
//! Clients put increasing numbers under a few keys, delete some, and create sessions with ephemeral
//! keys, which they may or may not end. A watcher records its events in the model across all
//! crashes, and resumes from its progress, also after it is cut off for lagging.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::{
    CommitTs, Durability, Engine, Error, Expiry, Keyspace, LockError, NewSession, Options, ScanRange, WatchEvent,
    WatchKeys, WatchOptions, What, WriteBatch, WriteOptions,
};
use corering_simulator::harness::{CrashPlan, RunContext, Summary, enumerate};
use corering_simulator::{Rng, SimConfig};

use crate::support::for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u64 = 5;
/// An expiry must be reported within this time.
const GRACE_MS: u64 = 3000;

#[derive(Clone, Default, Debug)]
struct Model {
    /// The last number attempted. Numbers increase across all keys, so each identifies one write.
    attempted: u64,
    /// Acknowledged writes: the key and commit of each number.
    acknowledged: BTreeMap<u64, (Vec<u8>, CommitTs)>,
    /// The last change of each key that the watcher received.
    last: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The expiry time of each key's last received value.
    expires_at: BTreeMap<Vec<u8>, u64>,
    /// Number of expiries received.
    expired: u64,
    received: BTreeMap<u64, (Vec<u8>, CommitTs)>,
    reached: CommitTs,
    /// The numbers of acknowledged sequential keys.
    sequence: BTreeSet<u64>,
    /// Sessions whose end was acknowledged.
    ended: BTreeSet<u64>,
    resumed: u64,
    cut_off: u64,
    events: u64,
}

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn number_of(value: &[u8]) -> u64 {
    value.get(..8).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes)
}

async fn open(host: &Arc<dyn Host>) -> Result<Engine, String> {
    let options = Options {
        shards: Some(2),
        segment_bytes: 64 << 10,
        memtable_bytes: 64 << 10,
        history_bytes: 16 << 20,
        inbox_len: 64,
        ..Options::default()
    };
    Engine::open_on(Arc::clone(host), options).await.map_err(error_text)
}

impl Model {
    fn next_number(&mut self) -> u64 {
        self.attempted += 1;
        self.attempted
    }

    fn record_event(&mut self, event: &WatchEvent) -> Result<(), String> {
        if event.at <= self.reached {
            return Err(format!("commit {} came after the watcher had reached {}", event.at, self.reached));
        }
        self.reached = event.at;
        self.events += 1;
        for change in &event.changes {
            let expires_at = self.expires_at.remove(&change.key);
            let value = match &change.what {
                What::Put { value, expiry, .. } => {
                    if let Some(at_ms) = expiry.unix_ms() {
                        self.expires_at.insert(change.key.clone(), at_ms);
                    }
                    Some(value.clone())
                }
                What::Deleted => {
                    // Only expiry deletes these keys. The clock restarts in each epoch, so the time
                    // of the expiry cannot be checked.
                    self.expired += u64::from(change.key.starts_with(b"t") && expires_at.is_some());
                    None
                }
            };
            if let Some(value) = &value {
                let number = number_of(value);
                if number == 0 || number > self.attempted {
                    return Err(format!("{:?} was reported with {number}, which was never written", change.key));
                }
                if let Some(before) = self.received.insert(number, (change.key.clone(), event.at)) {
                    return Err(format!("number {number} was delivered twice: {before:?}, and now at {}", event.at));
                }
            }
            self.last.insert(change.key.clone(), value);
        }
        Ok(())
    }
}

/// Consumes events until the run stops. Sometimes it is slow, and sometimes it drops the watch and
/// resumes.
async fn watcher(engine: Engine, ctx: Rc<RunContext<Model>>, stop: Rc<Cell<bool>>, seed: u64) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "watcher");
    let client = engine.client();
    loop {
        let from = Some(ctx.model.borrow().reached);
        let options = WatchOptions { from, limit_bytes: *rng.pick(&[300, 3000, 1 << 20]) };
        let watch = client.watch(KS, WatchKeys::Prefix(Vec::new()), options).map_err(error_text)?;
        loop {
            if rng.one_in(8) {
                ctx.executor.sleep(Duration::from_micros(*rng.pick(&[10, 200, 5000]))).await;
            }
            match watch.try_next() {
                Ok(Some(event)) => ctx.model.borrow_mut().record_event(&event)?,
                Ok(None) => {
                    // Progress advances the position just as an event does.
                    let progress = watch.progress();
                    let before = std::mem::replace(&mut ctx.model.borrow_mut().reached, progress);
                    if progress < before {
                        return Err(format!("progress went back from {before} to {progress}"));
                    }
                    if stop.get() && progress >= client.last_commit() {
                        let status = expiry_status(&ctx.model.borrow(), client.clock().wall_ms());
                        match status {
                            ExpiryStatus::NonePending => return Ok(()),
                            ExpiryStatus::Pending => ctx.executor.sleep(Duration::from_millis(5)).await,
                            ExpiryStatus::Unreported(key) => {
                                return Err(format!("the expiry of {key:?} was never reported"));
                            }
                        }
                    }
                    ctx.executor.sleep(Duration::from_micros(100)).await;
                }
                Err(Error::Lagged { resume }) => {
                    let mut model = ctx.model.borrow_mut();
                    model.cut_off += 1;
                    if resume < model.reached {
                        return Err(format!("cut off with {resume} after {} was reached", model.reached));
                    }
                    break;
                }
                Err(error) => return Err(error_text(error)),
            }
            if rng.one_in(20) {
                ctx.model.borrow_mut().resumed += 1;
                break;
            }
        }
    }
}

/// The state of the expiries that the watcher still expects.
enum ExpiryStatus {
    NonePending,
    /// A key expires soon, or expired a moment ago.
    Pending,
    Unreported(Vec<u8>),
}

fn expiry_status(model: &Model, now_ms: u64) -> ExpiryStatus {
    match model.expires_at.iter().min_by_key(|(_, at_ms)| **at_ms) {
        None => ExpiryStatus::NonePending,
        Some((key, at_ms)) if *at_ms + GRACE_MS < now_ms => ExpiryStatus::Unreported(key.clone()),
        Some(_) => ExpiryStatus::Pending,
    }
}

async fn run_client(engine: Engine, ctx: Rc<RunContext<Model>>, rounds: u64, seed: u64) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "client");
    let client = engine.client();
    let sync = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    let model = &ctx.model;
    let new = NewSession { ttl: Duration::from_millis(*rng.pick(&[20, 400, 100_000])), label: Vec::new() };
    let session = client.create_session(new).await.map_err(error_text)?;
    // Every epoch of a seed draws the same ids.
    model.borrow_mut().ended.remove(&session.id.0);
    let ephemeral = WriteOptions { session: Some(session), ..sync };
    for _ in 0..rounds {
        let key = rng.below(KEYS).to_le_bytes().to_vec();
        let number = model.borrow_mut().next_number();
        let mut value = number.to_le_bytes().to_vec();
        let size = *rng.pick(&[8, 100, 2000]);
        match rng.below(7) {
            0 => {
                client.delete(KS, &key, sync).await.map_err(error_text)?;
            }
            1 => {
                let other = model.borrow_mut().next_number();
                let mut batch = WriteBatch::new();
                batch.put(KS, b"{b}1", &value).put(KS, b"{b}2", &other.to_le_bytes());
                let at = client.write_batch(batch, sync).await.map_err(error_text)?;
                let mut model = model.borrow_mut();
                model.acknowledged.insert(number, (b"{b}1".to_vec(), at));
                model.acknowledged.insert(other, (b"{b}2".to_vec(), at));
            }
            2 => {
                value.extend_from_slice(&session.id.0.to_le_bytes());
                let before = model.borrow().sequence.last().copied();
                match client.put_sequential(KS, b"e-", &value, ephemeral).await {
                    Ok(created) => {
                        let digits = std::str::from_utf8(&created.key[2..]).map_err(error_text)?;
                        let in_key: u64 = digits.parse().map_err(error_text)?;
                        let mut model = model.borrow_mut();
                        if before.is_some_and(|before| in_key <= before) || !model.sequence.insert(in_key) {
                            return Err(format!("the sequence number {in_key} was assigned after {before:?}"));
                        }
                        model.acknowledged.insert(number, (created.key, created.version));
                    }
                    Err(Error::Lock(LockError::NoSession { .. })) => return Ok(()),
                    Err(error) => return Err(error_text(error)),
                }
            }
            3 => {
                value.extend_from_slice(&session.id.0.to_le_bytes());
                let key = [b"e".as_slice(), &key].concat();
                match client.put(KS, &key, &value, ephemeral).await {
                    Ok(at) => drop(model.borrow_mut().acknowledged.insert(number, (key, at))),
                    Err(Error::Lock(LockError::NoSession { .. })) => return Ok(()),
                    Err(error) => return Err(error_text(error)),
                }
            }
            4 => {
                let key = [b"t".as_slice(), &key].concat();
                let ttl_ms = *rng.pick(&[1, 20, 200]);
                let expiry = Expiry::at_ms(client.clock().wall_ms() + ttl_ms);
                let at = client.put(KS, &key, &value, WriteOptions { expiry, ..sync }).await.map_err(error_text)?;
                model.borrow_mut().acknowledged.insert(number, (key, at));
            }
            _ => {
                value.resize(size, 0);
                let at = client.put(KS, &key, &value, sync).await.map_err(error_text)?;
                model.borrow_mut().acknowledged.insert(number, (key, at));
            }
        }
        if rng.one_in(4) {
            ctx.executor.sleep(Duration::from_millis(*rng.pick(&[1, 30]))).await;
        }
    }
    if rng.coin() {
        match client.end_session(session).await {
            Ok(()) => drop(model.borrow_mut().ended.insert(session.id.0)),
            Err(Error::Lock(LockError::NoSession { .. })) => {}
            Err(error) => return Err(error_text(error)),
        }
    }
    Ok(())
}

/// Finds an ephemeral key whose session no longer exists.
async fn find_orphan(engine: &Engine, model: &Model) -> Result<Option<String>, String> {
    let client = engine.client();
    let view = client.snapshot_async().await.map_err(error_text)?;
    let entries = client.scan_async(&view, ScanRange::prefix(KS, b"e")).await.map_err(error_text)?;
    for entry in entries {
        let entry = entry.map_err(error_text)?;
        let id = number_of(&entry.value.bytes[8..]);
        let session = client.get_at(&view, Keyspace(0xff01), &id.to_be_bytes()).map_err(error_text)?;
        if model.ended.contains(&id) {
            return Err(format!("{:?} exists, but the end of its session {id:016x} was acknowledged", entry.key));
        }
        if session.is_none() {
            return Ok(Some(format!("{:?} exists, but its session {id:016x} does not", entry.key)));
        }
    }
    Ok(None)
}

/// Checks that orphaned ephemeral keys are deleted promptly.
async fn check_ephemerals(engine: &Engine, ctx: &RunContext<Model>) -> Result<(), String> {
    for _ in 0..100 {
        let model = ctx.model.borrow().clone();
        if find_orphan(engine, &model).await?.is_none() {
            return Ok(());
        }
        ctx.executor.sleep(Duration::from_millis(20)).await;
    }
    let model = ctx.model.borrow().clone();
    find_orphan(engine, &model).await?.map_or(Ok(()), Err)
}

/// Checks that the watcher's state matches the stored data, and that it received every acknowledged
/// write with the acknowledged key and commit.
async fn compare(engine: &Engine, model: &Model) -> Result<(), String> {
    let client = engine.client();
    let view = client.snapshot_async().await.map_err(error_text)?;
    let entries = client.scan_async(&view, ScanRange::prefix(KS, b"")).await.map_err(error_text)?;
    let mut stored = BTreeMap::new();
    for entry in entries {
        let entry = entry.map_err(error_text)?;
        if entry.value.version <= model.reached {
            stored.insert(entry.key, entry.value.bytes);
        }
    }
    let received: BTreeMap<_, _> =
        model.last.iter().filter_map(|(key, value)| value.clone().map(|value| (key.clone(), value))).collect();
    let keys: BTreeSet<_> = stored.keys().chain(received.keys()).collect();
    for key in keys {
        let (stored_number, received_number) =
            (stored.get(key).map(|v| number_of(v)), received.get(key).map(|v| number_of(v)));
        // The key's session may have ended since, or the key may have expired.
        if stored_number != received_number
            && !(key.starts_with(b"e") && stored_number.is_none() || key.starts_with(b"t") && stored_number.is_none())
        {
            return Err(format!("{key:?} has {stored_number:?}, but the watcher received {received_number:?}"));
        }
    }
    for (number, acknowledged) in &model.acknowledged {
        if acknowledged.1 <= model.reached && model.received.get(number) != Some(acknowledged) {
            return Err(format!("{number}: acknowledged {acknowledged:?}, received {:?}", model.received.get(number)));
        }
    }
    Ok(())
}

async fn run_clients(ctx: &Rc<RunContext<Model>>, engine: &Engine, rounds: u64, seed: u64) -> Result<(), String> {
    let stop = Rc::new(Cell::new(false));
    let watching = ctx.sim.spawn("watcher", watcher(engine.clone(), Rc::clone(ctx), Rc::clone(&stop), seed));
    let clients: Vec<_> = (0..3)
        .map(|n| {
            ctx.sim.spawn(&format!("client {n}"), run_client(engine.clone(), Rc::clone(ctx), rounds, seed * 3 + n))
        })
        .collect();
    let mut outcome = Ok(());
    for client in clients {
        outcome = outcome.and(client.await);
    }
    stop.set(true);
    outcome.and(watching.await)?;
    check_ephemerals(engine, ctx).await?;
    let model = ctx.model.borrow().clone();
    compare(engine, &model).await
}

async fn scenario(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let ctx = Rc::new(ctx);
    let engine = open(&ctx.host).await?;
    let result = async {
        run_clients(&ctx, &engine, 6, seed).await?;
        engine.checkpoint_async().await.map_err(error_text)?;
        run_clients(&ctx, &engine, 4, seed + 500_000).await
    };
    let result = result.await;
    let closed = engine.close_async().await.map_err(error_text);
    result.and(closed)
}

async fn check(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let ctx = Rc::new(ctx);
    crate::support::check_crash_state(&ctx.host).await?;
    let engine = open(&ctx.host).await?;
    let outcome = async {
        let model = ctx.model.borrow().clone();
        find_orphan(&engine, &model).await?.map_or(Ok(()), Err)?;
        run_clients(&ctx, &engine, 2, seed + 1_000_000).await
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)?;
    crate::support::check_closed(&ctx.host).await
}

pub fn run(seed: u64) -> Result<(Summary, [u64; 4]), String> {
    let mut plan = CrashPlan::new("a_watcher_sees_the_complete_history_across_any_crash", seed);
    plan.config = SimConfig { step_budget: 600_000, ..plan.config };
    plan.points_max = Some(12);
    plan.damages = 2;
    let counts = Rc::new(RefCell::new([0u64; 4]));
    let counted = Rc::clone(&counts);
    let scenario = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx, seed)) };
    let check = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> {
        let counted = Rc::clone(&counted);
        let model = Rc::clone(&ctx.model);
        Box::pin(async move {
            check(ctx, seed).await?;
            let model = model.borrow();
            let mut counted = counted.borrow_mut();
            for (sum, more) in counted.iter_mut().zip([model.events, model.resumed, model.cut_off, model.expired]) {
                *sum += more;
            }
            Ok(())
        })
    };
    let summary = enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())?;
    let counts = *counts.borrow();
    Ok((summary, counts))
}

#[test]
fn a_watcher_sees_the_complete_history_across_any_crash() {
    let summaries = for_each_seed(0..4, run);
    let mut total = Summary::default();
    let mut sums = [0; 4];
    for (summary, counts) in summaries.values() {
        total.merge(summary);
        sums.iter_mut().zip(counts).for_each(|(sum, more)| *sum += more);
    }
    let [events, resumed, cut_off, expired] = sums;
    println!(
        "{} seeds: {total}; {events} events, {resumed} resumed, {cut_off} cut off, {expired} expired",
        summaries.len()
    );
    assert!(total.recoveries[0] > 0 && events > 0 && resumed > 0 && cut_off > 0 && expired > 0, "{total}");
}
