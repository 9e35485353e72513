//! Fencing tokens under lease expiry: races a lease's expiry, or the next grant, against writes
//! guarded by its token.
//!
//! Guards: a guarded write takes effect only while its lease is valid, and never after a write with
//! a later token. Once a client has observed the next grant, no write of an earlier holder takes
//! effect. Tokens increase, and every waiter is granted the lock. All of this holds while the wall
//! clock jumps forward and back by days.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Clock, Executor};
use corering_engine::{
    Acquire, Client, Durability, Engine, Error, Expiry, FencingToken, Guard, Keyspace, Kind, LockError, LockHandle,
    Mode, NewSession, Options, SessionKey, TransactionOptions, Wait, WriteOptions,
};
use corering_simulator::{Disk, Rng, Sim, SimConfig};

use crate::stats::RunStats;
use crate::support::text;

const KS: Keyspace = Keyspace::DEFAULT;
/// Locks contended concurrently, and races per lock, in one seed.
const NAMES: u64 = 10;
const ROUNDS: u64 = 40;
pub const RACES_PER_SEED: u64 = NAMES * ROUNDS;
const DAY: Duration = Duration::from_secs(86_400);

/// One lock and the sessions that race for it.
struct LockRace {
    client: Client,
    executor: Rc<dyn Executor>,
    clock: Arc<dyn Clock>,
    stats: Rc<RefCell<RunStats>>,
    name: Vec<u8>,
    key: Vec<u8>,
    rng: Rng,
}

pub fn run(seed: u64, _replay: Option<&str>) -> Result<RunStats, String> {
    let config = SimConfig { step_budget: 40_000_000, ..SimConfig::of_seed(seed) };
    let sim = Sim::with(seed, config, Disk::new());
    let stats = Rc::new(RefCell::new(RunStats::default()));
    let ran = sim.block_on(races(sim.clone(), seed, Rc::clone(&stats)));
    ran.map_err(text)??;
    let mut stats = Rc::try_unwrap(stats).map_err(|_| "a race is still running after the end of the run")?.into_inner();
    stats.trace_hash = sim.trace_hash();
    Ok(stats)
}

async fn races(sim: Sim, seed: u64, stats: Rc<RefCell<RunStats>>) -> Result<(), String> {
    let host = sim.host();
    let options =
        Options { shards: Some(2), segment_bytes: 256 << 10, memtable_bytes: 256 << 10, ..Options::default() };
    let engine = Engine::open_on(Arc::clone(&host), options).await.map_err(text)?;
    let tasks: Vec<_> = (0..NAMES)
        .map(|n| {
            let lock_race = LockRace {
                client: engine.client(),
                executor: sim.executor("racer"),
                clock: host.clock(),
                stats: Rc::clone(&stats),
                // Some locks share a shard with their data; others are on the other shard.
                name: format!("lock {n}").into_bytes(),
                key: if n.is_multiple_of(2) { format!("{{lock {n}}}data") } else { format!("data {n}") }.into_bytes(),
                rng: Rng::stream(seed * NAMES + n, "fence"),
            };
            sim.spawn(&format!("course {n}"), lock_race.run())
        })
        .collect();
    let mut rng = Rng::stream(seed, "wall");
    let executor = sim.executor("wall");
    let mut outcome = Ok(());
    for task in tasks {
        sim.jump_wall_ms(*rng.pick(&[-90, -1, 1, 90]) * 86_400_000);
        executor.sleep(Duration::from_millis(rng.below(500))).await;
        outcome = outcome.and(task.await);
    }
    let closed = engine.close_async().await.map_err(text);
    outcome.and(closed)
}

impl LockRace {
    async fn run(mut self) -> Result<(), String> {
        let (mut holder, rival) = (self.session(DAY).await?, self.session(DAY).await?);
        let mut last = 0;
        for _ in 0..ROUNDS {
            if self.rng.one_in(8) {
                // The session expires instead of the lease.
                let ttl = Duration::from_millis(5 + self.rng.below(55));
                let short = self.session(ttl).await?;
                last = self.race(short, rival, None, ttl, last).await?;
                self.client.end_session(holder).await.map_err(text)?;
                holder = self.session(DAY).await?;
            } else {
                let lease = Duration::from_millis(1 + self.rng.below(60));
                last = self.race(holder, rival, Some(lease), lease, last).await?;
            }
        }
        Ok(())
    }

    async fn session(&self, ttl: Duration) -> Result<SessionKey, String> {
        self.client.create_session(NewSession { ttl, label: Vec::new() }).await.map_err(text)
    }

    /// The holder lets its lease expire and writes around that time, while the rival waits for the
    /// lock. Returns the rival's token.
    async fn race(
        &mut self,
        holder: SessionKey,
        rival: SessionKey,
        lease: Option<Duration>,
        time: Duration,
        last: u64,
    ) -> Result<u64, String> {
        self.stats.borrow_mut().record_op("races of an expiry against a guarded write");
        let level = if self.rng.coin() { Durability::Sync } else { Durability::None };
        let request =
            |session, lease, wait| Acquire { session, mode: Mode::Exclusive, wait, lease, durability: Some(level) };
        let token = match self.client.acquire(&self.name, request(holder, lease, Wait::No)).await {
            Ok(grant) => grant.token.0,
            // A short session may expire before the grant.
            Err(Error::Lock(LockError::NoSession { .. })) if lease.is_none() => return Ok(last),
            Err(error) => return Err(text(error)),
        };
        if token <= last {
            return Err(format!("{}: token {token} came after {last}", self.lock_name()));
        }
        // The lease started before the reply arrived.
        let mut ends_ns = self.clock.monotonic_ns() + time.as_nanos() as u64;
        let mut waiting = self.client.acquire(&self.name, request(rival, None, Wait::AsLongAsTheSession));
        if lease.is_some() && self.rng.one_in(4) {
            let before_ns = self.rng.below(3_000_000);
            self.sleep_until(ends_ns.saturating_sub(before_ns)).await;
            let lock = LockHandle { name: &self.name, session: holder, token: Some(FencingToken(token)) };
            if self.client.renew(lock).await.is_ok() {
                self.stats.borrow_mut().record_op("renewed at the last moment");
                ends_ns = self.clock.monotonic_ns() + time.as_nanos() as u64;
            }
        }
        let gone_ns = ends_ns + 50_000_000;
        let around = |rng: &mut Rng, at: u64| at.saturating_sub(2_000_000) + rng.below(4_000_000);
        let mut write_times = vec![
            around(&mut self.rng, ends_ns),
            around(&mut self.rng, ends_ns),
            around(&mut self.rng, gone_ns),
            ends_ns.saturating_sub(self.rng.below(time.as_nanos() as u64)),
            ends_ns + self.rng.below(60_000_000),
        ];
        write_times.sort_unstable();
        for at in write_times {
            self.sleep_until(at).await;
            let grant_observed = waiting.is_ready();
            let written = self.write(token, Some(ends_ns)).await?;
            if grant_observed && written {
                return Err(format!("{}: a write with token {token} succeeded after the next grant", self.lock_name()));
            }
            self.stats.borrow_mut().record_op(if written { "writes in time" } else { "writes refused as fenced" });
        }
        let next = (&mut waiting).await.map_err(text)?.token.0;
        if next <= token {
            return Err(format!("{}: token {next} came after {token}", self.lock_name()));
        }
        if !self.write(next, None).await? {
            return Err(format!("{}: the holder of {next} was fenced", self.lock_name()));
        }
        if self.write(token, None).await? {
            return Err(format!(
                "{}: a write with token {token} succeeded after one with token {next}",
                self.lock_name()
            ));
        }
        let lock = LockHandle { name: &self.name, session: rival, token: Some(FencingToken(next)) };
        self.client.release(lock, Some(level)).await.map_err(text)?;
        Ok(next)
    }

    /// Writes `token`, guarded by itself, in a transaction or a program. Returns whether the write
    /// succeeded.
    async fn write(&mut self, token: u64, ends_ns: Option<u64>) -> Result<bool, String> {
        let guard = Guard { name: self.name.clone(), token: FencingToken(token) };
        if self.rng.one_in(4) { self.commit(token, guard).await } else { self.run_program(token, guard, ends_ns).await }
    }

    /// Detects a write after a later token from the value read, which the commit validates.
    async fn commit(&self, token: u64, guard: Guard) -> Result<bool, String> {
        loop {
            let mut tx = self.client.begin(TransactionOptions::default()).map_err(text)?;
            let read = tx.get_for_update_async(KS, &self.key).await.map_err(text)?;
            let before = read.map_or(0, |value| decode_token(&value.bytes));
            tx.guard(guard.clone()).map_err(text)?;
            tx.put(KS, &self.key, &token.to_le_bytes()).map_err(text)?;
            // The second key may be on the other shard.
            tx.put(KS, &[&self.key[..], b"+"].concat(), &token.to_le_bytes()).map_err(text)?;
            match tx.commit().await {
                Ok(_) if before > token => return Err(self.stale_write_message(token, before)),
                Ok(_) => return Ok(true),
                Err(Error::Lock(LockError::Fenced { .. })) => return Ok(false),
                Err(error) if error.is_retryable() => {}
                Err(error) => return Err(text(error)),
            }
        }
    }

    fn stale_write_message(&self, token: u64, before: u64) -> String {
        format!("{}: a write with token {token} succeeded after one with token {before}", self.lock_name())
    }

    /// Checks token order and lease validity at the point where the write takes effect.
    async fn run_program(&self, token: u64, guard: Guard, ends_ns: Option<u64>) -> Result<bool, String> {
        let guards = vec![guard];
        let (key, clock) = (self.key.clone(), Arc::clone(&self.clock));
        let write = self.client.run_guarded(&self.key, guards, WriteOptions::default(), move |tx| {
            let before = tx.get(KS, &key)?.map_or(0, |value| decode_token(value.bytes));
            tx.put(KS, &key, &token.to_le_bytes(), Kind::BYTES, Expiry::NEVER)?;
            Ok((before, clock.monotonic_ns()))
        });
        match write.await {
            Ok((before, _)) if before > token => Err(self.stale_write_message(token, before)),
            Ok((_, at)) if ends_ns.is_some_and(|ends| at >= ends) => {
                let late = at - ends_ns.unwrap_or(at);
                Err(format!(
                    "{}: a write with token {token} took effect {late} ns after its lease expired",
                    self.lock_name()
                ))
            }
            Ok(_) => Ok(true),
            Err(Error::Lock(LockError::Fenced { .. })) => Ok(false),
            Err(error) => Err(text(error)),
        }
    }

    async fn sleep_until(&self, at_ns: u64) {
        let left = at_ns.saturating_sub(self.clock.monotonic_ns());
        self.executor.sleep(Duration::from_nanos(left)).await;
    }

    fn lock_name(&self) -> String {
        String::from_utf8_lossy(&self.name).into_owned()
    }
}

fn decode_token(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(u64::MAX, u64::from_le_bytes)
}
