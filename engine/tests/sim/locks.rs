//! Mutual exclusion of locks in the simulation, with a crash at every point. Two clients never
//! believe at once that they hold conflicting locks, fencing tokens always increase, and no write
//! of a stale holder commits.
//!
//! Clients acquire two locks, exclusive or shared, at both durability levels. They hold them for a
//! while, sometimes beyond the lease, write to a register guarded by their token, and usually
//! release. The model records what was acknowledged to each client. A client believes that it holds
//! a lock from the grant until its lease ends, counted from before the request, and only while its
//! session is kept alive. Across a crash, the remaining time of both carries over. Some clients
//! resume their sessions after a crash, if these are still alive.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Clock, Host, LocalFuture};
use corering_engine::{
    Acquire, Durability, Engine, Error, Expiry, Guard, Keyspace, Kind, LockError, LockHandle, Mode, NewSession,
    Options, SessionId, SessionKey, Wait, WriteOptions,
};
use corering_simulator::harness::{CrashPlan, RunContext, Summary, enumerate};
use corering_simulator::{JoinHandle, Rng, SimConfig};

use crate::support::for_each_seed;

const NAMES: [&[u8]; 2] = [b"one", b"other"];
const REGISTER: &[u8] = b"register";

/// A client's belief that it holds a lock.
#[derive(Clone, Copy, Debug)]
struct Belief {
    token: u64,
    shared: bool,
    session: SessionId,
    /// The end of the lease, by this epoch's clock. `u64::MAX` if the hold ends only with its
    /// session.
    lease_until_ns: u64,
}

#[derive(Clone, Copy, Debug)]
struct KnownSession {
    key: SessionKey,
    ttl: Duration,
    /// The time until which the client knows the session to be alive.
    until_ns: u64,
}

/// Moves a deadline to the new epoch's clock. Past deadlines stay past, and `u64::MAX` stays
/// unbounded.
fn rebase_deadline(at_ns: u64, updated_ns: u64, now_ns: u64) -> u64 {
    if at_ns == u64::MAX { at_ns } else { now_ns + at_ns.saturating_sub(updated_ns) }
}

#[derive(Clone, Default, Debug)]
struct Model {
    /// When the model was last updated, by the previous epoch's clock.
    updated_ns: u64,
    beliefs: BTreeMap<usize, Vec<Belief>>,
    /// The sessions that clients may resume after a crash, each with its TTL and keep-alive
    /// deadline.
    sessions: BTreeMap<SessionId, KnownSession>,
    /// The largest token granted for each lock.
    tokens: BTreeMap<usize, u64>,
    /// For each lock, the largest token of an acknowledged guarded write, and of an attempted one.
    written: BTreeMap<usize, (u64, u64)>,
    refused: u64,
    grants: u64,
    /// Number of sessions that were resumed after a crash, and that no longer existed.
    resumed: u64,
    lost: u64,
}

impl Model {
    fn until_ns(&self, belief: &Belief) -> u64 {
        belief.lease_until_ns.min(self.sessions.get(&belief.session).map_or(0, |session| session.until_ns))
    }
}

struct World {
    model: Rc<RefCell<Model>>,
    clock: Arc<dyn Clock>,
    stop: Cell<bool>,
    /// Sessions used by clients of this epoch.
    in_use: RefCell<BTreeSet<SessionId>>,
}

/// The precision to which the time of a crash is known. Less than the margin that the server adds
/// to a lease.
const TICK: Duration = Duration::from_millis(10);

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

impl World {
    fn now(&self) -> u64 {
        self.clock.monotonic_ns()
    }

    /// Starts an epoch. The time that remained of each belief at the last update counts from now.
    fn start_epoch(ctx: &RunContext<Model>) -> World {
        let (clock, in_use) = (ctx.host.clock(), RefCell::default());
        let world = World { model: Rc::clone(&ctx.model), clock, stop: Cell::new(false), in_use };
        let now = world.now();
        let mut model = ctx.model.borrow_mut();
        let updated = std::mem::replace(&mut model.updated_ns, now);
        for belief in model.beliefs.values_mut().flatten() {
            belief.lease_until_ns = rebase_deadline(belief.lease_until_ns, updated, now);
        }
        for session in model.sessions.values_mut() {
            session.until_ns = rebase_deadline(session.until_ns, updated, now);
        }
        drop(model);
        world
    }

    fn record_time(&self) {
        self.model.borrow_mut().updated_ns = self.now();
    }

    fn last_token(&self, name: usize) -> u64 {
        self.model.borrow().tokens.get(&name).copied().unwrap_or_default()
    }

    /// Records and checks a grant. `before` is the largest token granted when it was requested;
    /// `None` if the session already held the lock.
    fn record_grant(&self, name: usize, mut belief: Belief, before: Option<u64>) -> Result<(), String> {
        self.record_time();
        let now = self.now();
        let model = &mut *self.model.borrow_mut();
        model.grants += 1;
        let last = model.tokens.entry(name).or_default();
        if let Some(before) = before.filter(|before| belief.token <= *before) {
            return Err(format!("lock {name}: token {} was granted after {before}", belief.token));
        }
        *last = belief.token.max(*last);
        let mut beliefs = model.beliefs.remove(&name).unwrap_or_default();
        beliefs.retain(|other| model.until_ns(other) > now);
        if let Some(own) = beliefs.iter().position(|other| other.session == belief.session) {
            // A reentrant acquire keeps the longer lease and the stronger mode.
            let own = beliefs.swap_remove(own);
            belief.lease_until_ns = belief.lease_until_ns.max(own.lease_until_ns);
            belief.shared &= own.shared;
        }
        let believes = model.until_ns(&belief) > now;
        let beliefs = model.beliefs.entry(name).or_insert(beliefs);
        if !believes {
            return Ok(());
        }
        if let Some(other) = beliefs.iter().find(|other| !(other.shared && belief.shared)) {
            return Err(format!("lock {name} at {now}: {belief:?} was granted while {other:?} is still held"));
        }
        beliefs.push(belief);
        Ok(())
    }

    /// Records a keep-alive that was requested at `requested_ns`.
    fn record_keep_alive(&self, session: SessionKey, ttl: Duration, requested_ns: u64) {
        self.record_time();
        let until_ns = requested_ns + ttl.as_nanos() as u64;
        self.model.borrow_mut().sessions.insert(session.id, KnownSession { key: session, ttl, until_ns });
    }

    /// Records that the client no longer relies on the session.
    fn forget(&self, session: SessionId) {
        self.record_time();
        let model = &mut *self.model.borrow_mut();
        model.sessions.remove(&session);
        model.beliefs.values_mut().for_each(|beliefs| beliefs.retain(|belief| belief.session != session));
    }

    /// May resume a session that another client had in an earlier epoch.
    fn resume_session(&self, engine: &Engine, rng: &mut Rng) -> Option<(SessionKey, Duration)> {
        let known: Vec<KnownSession> = self.model.borrow().sessions.values().copied().collect();
        // The id of an expired session may have been reused, because random streams restart in each
        // epoch.
        let now = self.now();
        let in_use = self.in_use.borrow();
        let free: Vec<KnownSession> =
            known.into_iter().filter(|one| one.until_ns > now && !in_use.contains(&one.key.id)).collect();
        drop(in_use);
        if free.is_empty() || rng.coin() {
            return None;
        }
        let KnownSession { key: session, ttl, .. } = *rng.pick(&free);
        let requested_ns = self.now();
        if engine.client().keep_alive(session).is_err() {
            self.forget(session.id);
            self.model.borrow_mut().lost += 1;
            return None;
        }
        self.in_use.borrow_mut().insert(session.id);
        self.model.borrow_mut().resumed += 1;
        self.record_keep_alive(session, ttl, requested_ns);
        Some((session, ttl))
    }

    /// Called before the release is requested. From then on the client no longer believes that it
    /// holds the lock.
    fn record_release(&self, name: usize, token: u64) {
        self.record_time();
        self.model.borrow_mut().beliefs.entry(name).or_default().retain(|belief| belief.token != token);
    }
}

async fn open(host: &Arc<dyn Host>) -> Result<Engine, String> {
    let options = Options {
        shards: Some(2),
        segment_bytes: 64 << 10,
        memtable_bytes: 64 << 10,
        inbox_len: 4,
        ..Options::default()
    };
    Engine::open_on(Arc::clone(host), options).await.map_err(error_text)
}

/// Runs one client: a session and a few lock acquisitions.
async fn run_client(
    engine: Engine,
    ctx: Rc<RunContext<Model>>,
    world: Rc<World>,
    rounds: u64,
    seed: u64,
) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "locker");
    let client = engine.client();
    let (session, ttl) = match world.resume_session(&engine, &mut rng) {
        Some(earlier) => {
            check_still_holds(&engine, &world, earlier.0.id).await?;
            earlier
        }
        None => {
            let ttl = Duration::from_millis(*rng.pick(&[300, 1000, 5000]));
            let new = NewSession { ttl, label: Vec::new() };
            let requested_ns = world.now();
            let session = client.create_session(new).await.map_err(error_text)?;
            // Random streams restart in each epoch, so an ended session may have had this id.
            world.forget(session.id);
            world.in_use.borrow_mut().insert(session.id);
            world.record_keep_alive(session, ttl, requested_ns);
            (session, ttl)
        }
    };
    for _ in 0..rounds {
        let requested_ns = world.now();
        if client.keep_alive(session).is_err() {
            return Ok(());
        }
        world.record_keep_alive(session, ttl, requested_ns);
        let name = *rng.pick(&[0, 1]);
        let before = world.last_token(name);
        let shared = rng.one_in(3);
        let lease = rng.coin().then(|| Duration::from_millis(*rng.pick(&[50, 200, 2000])));
        let request = Acquire {
            session,
            mode: if shared { Mode::Shared } else { Mode::Exclusive },
            wait: *rng.pick(&[Wait::No, Wait::Ms(100), Wait::Ms(3000)]),
            lease,
            durability: Some(if rng.coin() { Durability::Sync } else { Durability::None }),
        };
        let grant = match client.acquire(NAMES[name], request).await {
            Ok(grant) => grant,
            Err(Error::Lock(LockError::NoSession { .. })) => return Ok(()),
            Err(
                Error::Lock(
                    LockError::Held
                    | LockError::NotYet { .. }
                    | LockError::TimedOut
                    | LockError::Expired
                    | LockError::Deadlock { .. },
                )
                | Error::Busy { .. },
            ) => {
                world.model.borrow_mut().refused += 1;
                continue;
            }
            Err(error) => return Err(error_text(error)),
        };
        let lease_until_ns = lease.map_or(u64::MAX, |lease| requested_ns + lease.as_nanos() as u64);
        let belief = Belief { token: grant.token.0, shared, session: session.id, lease_until_ns };
        world.record_grant(name, belief, (grant.count == 1).then_some(before))?;
        let pause = *rng.pick(&[0, 0, 30, 60, 400]);
        if pause > 0 {
            ctx.executor.sleep(Duration::from_millis(pause)).await;
        }
        // A shared holder does not modify the protected data.
        if !shared {
            guarded_write(&engine, &world, name, grant.token.0).await?;
        }
        if !rng.one_in(5) {
            world.record_release(name, grant.token.0);
            let lock = LockHandle { name: NAMES[name], session, token: Some(grant.token) };
            match client.release(lock, None).await {
                Ok(_) | Err(Error::Lock(LockError::NotHeld | LockError::NoSession { .. }) | Error::Busy { .. }) => {}
                Err(error) => return Err(error_text(error)),
            }
        }
    }
    if rng.coin() {
        // A client that ends its session gives up all its holds.
        world.forget(session.id);
        return end_session(&engine, session).await;
    }
    Ok(())
}

/// A session that is still alive must have every hold that was granted to it. The mode may be
/// stronger if a crash interrupted an upgrade.
async fn check_still_holds(engine: &Engine, world: &World, session: SessionId) -> Result<(), String> {
    let believed = || {
        let (model, now) = (world.model.borrow(), world.now());
        let of = |(name, beliefs): (&usize, &Vec<Belief>)| {
            let own = beliefs.iter().find(|belief| belief.session == session && model.until_ns(belief) > now);
            own.map(|own| (*name, own.token))
        };
        model.beliefs.iter().filter_map(of).collect::<BTreeMap<usize, u64>>()
    };
    for (name, token) in believed() {
        let info = engine.client().lock_info(NAMES[name]).await.map_err(error_text)?;
        let holds =
            info.is_some_and(|info| info.holds.iter().any(|hold| hold.session == session && hold.token.0 >= token));
        if !holds && believed().get(&name) == Some(&token) {
            return Err(format!("session {session} is alive, but its lock {name} with token {token} is gone"));
        }
    }
    Ok(())
}

async fn end_session(engine: &Engine, session: SessionKey) -> Result<(), String> {
    match engine.client().end_session(session).await {
        Ok(()) | Err(Error::Lock(LockError::NoSession { .. }) | Error::Busy { .. }) => Ok(()),
        Err(error) => Err(error_text(error)),
    }
}

/// Writes the token to the lock's register, whose value must never decrease.
async fn guarded_write(engine: &Engine, world: &World, name: usize, token: u64) -> Result<(), String> {
    world.record_time();
    {
        let mut model = world.model.borrow_mut();
        let (_, attempted) = model.written.entry(name).or_default();
        *attempted = token.max(*attempted);
    }
    let key = [REGISTER, NAMES[name]].concat();
    let guards = vec![Guard { name: NAMES[name].to_vec(), token: corering_engine::FencingToken(token) }];
    let owned_key = key.clone();
    let write = engine.client().run_guarded(&key, guards, WriteOptions::default(), move |tx| {
        let before = tx.get(Keyspace(0), &owned_key)?.map_or(0, |value| number(value.bytes));
        tx.put(Keyspace(0), &owned_key, &token.to_le_bytes(), Kind::BYTES, Expiry::NEVER)?;
        Ok(before)
    });
    match write.await {
        Ok(before) if before > token => {
            Err(format!("lock {name}: the write with token {token} committed after the one with {before}"))
        }
        Ok(_) => {
            let mut model = world.model.borrow_mut();
            let (acknowledged, _) = model.written.entry(name).or_default();
            *acknowledged = token.max(*acknowledged);
            Ok(())
        }
        Err(Error::Lock(LockError::Fenced { .. }) | Error::Busy { .. }) => Ok(()),
        Err(error) => Err(error_text(error)),
    }
}

fn number(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(u64::MAX, u64::from_le_bytes)
}

/// Records the time periodically until the run stops.
fn ticker(ctx: &Rc<RunContext<Model>>, world: &Rc<World>) -> JoinHandle<Result<(), String>> {
    let (ticking, executor) = (Rc::clone(world), Rc::clone(&ctx.executor));
    ctx.sim.spawn("ticker", async move {
        while !ticking.stop.get() {
            ticking.record_time();
            executor.sleep(TICK).await;
        }
        Ok::<(), String>(())
    })
}

async fn run_clients(
    ctx: &Rc<RunContext<Model>>,
    world: &Rc<World>,
    engine: &Engine,
    rounds: u64,
    seed: u64,
) -> Result<(), String> {
    let ticker = ticker(ctx, world);
    let clients: Vec<_> = (0..3)
        .map(|n| {
            let task = run_client(engine.clone(), Rc::clone(ctx), Rc::clone(world), rounds, seed * 3 + n);
            ctx.sim.spawn(&format!("client {n}"), task)
        })
        .collect();
    let mut outcome = Ok(());
    for client in clients {
        outcome = outcome.and(client.await);
    }
    world.stop.set(true);
    outcome.and(ticker.await)
}

async fn scenario(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let ctx = Rc::new(ctx);
    let world = Rc::new(World::start_epoch(&ctx));
    let engine = open(&ctx.host).await?;
    let worked = run_clients(&ctx, &world, &engine, 5, seed).await;
    let closed = engine.close_async().await.map_err(error_text);
    worked.and(closed)
}

async fn check(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let ctx = Rc::new(ctx);
    let world = Rc::new(World::start_epoch(&ctx));
    crate::support::check_crash_state(&ctx.host).await?;
    let engine = open(&ctx.host).await?;
    let outcome = async {
        for (name, (acknowledged, attempted)) in ctx.model.borrow().written.clone() {
            let key = [REGISTER, NAMES[name]].concat();
            let found =
                engine.client().get(Keyspace(0), &key).map_err(error_text)?.map_or(0, |value| number(&value.bytes));
            if !(acknowledged..=attempted).contains(&found) {
                return Err(format!(
                    "the register of lock {name} has {found}; {acknowledged} was acknowledged, {attempted} attempted"
                ));
            }
        }
        run_clients(&ctx, &world, &engine, 2, seed + 1_000_000).await
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)?;
    crate::support::check_closed(&ctx.host).await
}

/// Acquires a lock and writes under it, as one step of [`script`].
async fn acquire_and_write(
    engine: &Engine,
    world: &World,
    request: Acquire,
    name: usize,
) -> Result<Option<corering_engine::FencingToken>, String> {
    let (requested_ns, before) = (world.now(), world.last_token(name));
    let grant = match engine.client().acquire(NAMES[name], request).await {
        Ok(grant) => grant,
        Err(Error::Lock(
            LockError::Held | LockError::NotYet { .. } | LockError::TimedOut | LockError::NoSession { .. },
        )) => return Ok(None),
        Err(error) => return Err(error_text(error)),
    };
    let lease_until_ns = request.lease.map_or(u64::MAX, |lease| requested_ns + lease.as_nanos() as u64);
    let belief = Belief { token: grant.token.0, shared: false, session: request.session.id, lease_until_ns };
    world.record_grant(name, belief, Some(before))?;
    guarded_write(engine, world, name, grant.token.0).await?;
    Ok(Some(grant.token))
}

const SCRIPT_TTL: Duration = Duration::from_secs(5);

/// A grant and its release, a lease that expires while another session waits, and the end of a
/// session with a hold. They run alone and at both durability levels, so that every crash point can
/// be tried.
async fn script(ctx: RunContext<Model>) -> Result<(), String> {
    let ctx = Rc::new(ctx);
    let world = Rc::new(World::start_epoch(&ctx));
    let engine = open(&ctx.host).await?;
    let ticker = ticker(&ctx, &world);
    let outcome = steps(&engine, &world).await;
    world.stop.set(true);
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(ticker.await).and(closed)
}

async fn steps(engine: &Engine, world: &World) -> Result<(), String> {
    let client = engine.client();
    let new = || client.create_session(NewSession { ttl: SCRIPT_TTL, label: Vec::new() });
    let requested_ns = world.now();
    let (a, b) = (new().await.map_err(error_text)?, new().await.map_err(error_text)?);
    [a, b].into_iter().for_each(|session| world.record_keep_alive(session, SCRIPT_TTL, requested_ns));
    for level in [Durability::Sync, Durability::None] {
        let request =
            |session, lease, wait| Acquire { session, mode: Mode::Exclusive, wait, lease, durability: Some(level) };
        if let Some(token) = acquire_and_write(engine, world, request(a, None, Wait::No), 0).await? {
            world.record_release(0, token.0);
            client
                .release(LockHandle { name: NAMES[0], session: a, token: Some(token) }, Some(level))
                .await
                .map_err(error_text)?;
        }
        let stale = acquire_and_write(engine, world, request(a, Some(Duration::from_millis(50)), Wait::No), 1).await?;
        let next = acquire_and_write(engine, world, request(b, None, Wait::Ms(3000)), 1).await?;
        if let (Some(stale), Some(next)) = (stale, next) {
            guarded_write(engine, world, 1, stale.0).await?;
            world.record_release(1, next.0);
            client
                .release(LockHandle { name: NAMES[1], session: b, token: Some(next) }, Some(level))
                .await
                .map_err(error_text)?;
        }
    }
    let held = acquire_and_write(
        engine,
        world,
        Acquire { session: a, mode: Mode::Exclusive, wait: Wait::No, lease: None, durability: None },
        0,
    );
    if let Some(token) = held.await? {
        world.record_release(0, token.0);
    }
    world.forget(a.id);
    end_session(engine, a).await
}

fn run_script(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("grant_release_and_expiry_survive_a_crash_at_every_point", seed);
    plan.config = SimConfig { step_budget: 300_000, ..plan.config };
    plan.damages = 2;
    plan.recovery_crashes = 0;
    let scenario = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(script(ctx)) };
    let check = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx, seed)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn grant_release_and_expiry_survive_a_crash_at_every_point() {
    let summaries = for_each_seed(0..1, run_script);
    for (seed, summary) in &summaries {
        println!("seed {seed}: {summary}");
        assert!(summary.points > 40 && summary.recoveries[0] > summary.points, "{summary}");
    }
}

/// Grants, refusals, sessions resumed after a crash, and sessions lost in one.
type Counts = [u64; 4];

fn run(seed: u64) -> Result<(Summary, Counts), String> {
    let mut plan = CrashPlan::new("mutual_exclusion_holds_after_any_crash", seed);
    plan.config = SimConfig { step_budget: 300_000, ..plan.config };
    plan.points_max = Some(12);
    plan.damages = 2;
    let counts = Rc::new(RefCell::new(Counts::default()));
    let counted = Rc::clone(&counts);
    let scenario = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx, seed)) };
    let check = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> {
        let counted = Rc::clone(&counted);
        let model = Rc::clone(&ctx.model);
        Box::pin(async move {
            check(ctx, seed).await?;
            let Model { grants, refused, resumed, lost, .. } = *model.borrow();
            add(&mut counted.borrow_mut(), [grants, refused, resumed, lost]);
            Ok(())
        })
    };
    let summary = enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())?;
    let counts = *counts.borrow();
    Ok((summary, counts))
}

fn add(counts: &mut Counts, more: Counts) {
    counts.iter_mut().zip(more).for_each(|(count, more)| *count += more);
}

#[test]
fn mutual_exclusion_holds_after_any_crash() {
    let summaries = for_each_seed(0..4, run);
    let mut total = Summary::default();
    let mut counts = Counts::default();
    for (summary, of_seed) in summaries.values() {
        total.merge(summary);
        add(&mut counts, *of_seed);
    }
    let [grants, refused, resumed, lost] = counts;
    println!(
        "{} seeds: {total}; {grants} grants, {refused} refusals, {resumed} sessions resumed, {lost} lost",
        summaries.len()
    );
    assert!(total.recoveries[0] > 0 && counts.iter().all(|count| *count > 0), "{total}; {counts:?}");
}
