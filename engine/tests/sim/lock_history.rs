//! Histories of lock acquires and releases, recorded in the simulation over several epochs on slow,
//! stalling and crashing machines. They must be linearizable as a register that is free or names
//! its holder, and grants must follow request order.
//!
//! Sessions survive restarts: clients continue with their sessions and holds. An acquire or release
//! in flight at the end of an epoch may or may not have taken effect. The lock's state is read
//! afterwards and must fit the history.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Executor, Host};
use corering_engine::{
    Acquire, Client, Durability, Engine, Error, FencingToken, Grant, Hold, LockError, LockHandle, Mode, NewSession,
    Options, SessionId, SessionKey, Wait,
};
use corering_proof::register::Condition;
use corering_proof::{CallResult, Client as Recording, History, Op, Ret, Ticks, linearizability};
use corering_simulator::{CrashKind, Disk, Fault, FaultRule, Faults, Rng, Sim, SimConfig, Trigger};
use futures_lite::FutureExt;

use crate::support::for_each_seed;

const CLIENTS: u32 = 4;
const NAMES: [&[u8]; 3] = [b"one", b"two", b"three"];
const EPOCHS: u64 = 4;
/// Maximum number of acquires and releases per client and epoch.
const CALLS_PER_CLIENT: u32 = 25;
/// The register value of a free lock. A held lock has its session's number.
const FREE: i64 = -1;
/// Long enough that no session expires.
const DAY: Duration = Duration::from_secs(86_400);

type Recorder = Rc<RefCell<Recording<Rc<Ticks>, Op, Ret>>>;

/// A grant as its holder sees it: the request time and the token.
type Granted = (u64, FencingToken);

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

/// What clients know, independent of crashes.
struct World {
    seed: u64,
    kind: CrashKind,
    ticks: Rc<Ticks>,
    /// The session of each client, and its number.
    sessions: RefCell<BTreeMap<u32, SessionKey>>,
    numbers: RefCell<BTreeMap<SessionId, i64>>,
    /// The session that is about to be killed, its number, and the lock that it requested.
    doomed: Cell<Option<(SessionKey, i64, usize)>>,
    /// The holder of each lock at the start of this epoch.
    initial_holds: RefCell<BTreeMap<usize, Hold>>,
    /// The grants of this epoch, by lock.
    granted: RefCell<BTreeMap<usize, Vec<Granted>>>,
    recorders: RefCell<Vec<Recorder>>,
    /// Number of waits that ended because their session was killed.
    killed_waiting: Cell<u64>,
    stop: Cell<bool>,
}

impl World {
    fn from_seed(seed: u64) -> World {
        let kind = if seed.is_multiple_of(2) { CrashKind::Process } else { CrashKind::Machine };
        World {
            seed,
            kind,
            ticks: Rc::default(),
            sessions: RefCell::default(),
            numbers: RefCell::default(),
            doomed: Cell::default(),
            initial_holds: RefCell::default(),
            granted: RefCell::default(),
            recorders: RefCell::default(),
            killed_waiting: Cell::default(),
            stop: Cell::default(),
        }
    }

    /// A process crash loses nothing at any durability level.
    fn level(&self, rng: &mut Rng) -> Durability {
        match self.kind {
            CrashKind::Machine => Durability::Sync,
            CrashKind::Process => *rng.pick(&[Durability::Sync, Durability::None]),
        }
    }

    fn recorder(&self) -> Recorder {
        let number = self.recorders.borrow().len() as u32;
        let recorder: Recorder = Rc::new(RefCell::new(Recording::new(Rc::clone(&self.ticks), number)));
        self.recorders.borrow_mut().push(Rc::clone(&recorder));
        recorder
    }

    /// Creates a session with a unique number.
    async fn new_session(&self, client: &Client) -> Option<(SessionKey, i64)> {
        let session = client.create_session(NewSession { ttl: DAY, label: Vec::new() }).await.ok()?;
        let number = corering_proof::Clock::now(&self.ticks) as i64;
        self.numbers.borrow_mut().insert(session.id, number);
        Some((session, number))
    }

    fn record_grant(&self, name: usize, requested_at: u64, grant: &Grant) {
        self.granted.borrow_mut().entry(name).or_default().push((requested_at, grant.token));
    }
}

async fn open(host: &Arc<dyn Host>, shards: u16) -> Result<Engine, String> {
    let options = Options {
        shards: Some(shards),
        segment_bytes: 64 << 10,
        memtable_bytes: 64 << 10,
        inbox_len: 3,
        ..Options::default()
    };
    Engine::open_on(Arc::clone(host), options).await.map_err(error_text)
}

fn invoke_acquire(world: &World, recorder: &Recorder, name: usize, session_number: i64) -> u64 {
    recorder.borrow_mut().invoke(name as u64, Op::PutIf(Condition::Equal(FREE), session_number));
    corering_proof::Clock::now(&world.ticks)
}

fn invoke_release(recorder: &Recorder, name: usize, session_number: i64) {
    recorder.borrow_mut().invoke(name as u64, Op::PutIf(Condition::Equal(session_number), FREE));
}

/// Whether the error means that the lock was not acquired and the client can continue.
fn is_refusal(error: &Error) -> bool {
    matches!(
        error,
        Error::Lock(LockError::Held | LockError::TimedOut | LockError::Deadlock { .. }) | Error::Busy { .. }
    )
}

/// Reads the holder of each lock at the start of an epoch. Later this would not be a register read,
/// because it shows grants that are not yet durable.
async fn read_holders(client: &Client, world: &World) -> Result<(), String> {
    let recorder = world.recorder();
    world.initial_holds.borrow_mut().clear();
    for (name, bytes) in NAMES.iter().enumerate() {
        recorder.borrow_mut().invoke(name as u64, Op::Get);
        let hold = client.lock_info(bytes).await.map_err(error_text)?.and_then(|info| info.holds.first().copied());
        let number = hold.map_or(Ok(FREE), |hold| {
            let numbers = world.numbers.borrow();
            numbers.get(&hold.session).copied().ok_or_else(|| format!("unknown session {}", hold.session))
        })?;
        recorder.borrow_mut().complete(CallResult::Ok(Ret::Value(Some(number))));
        hold.and_then(|hold| world.initial_holds.borrow_mut().insert(name, hold));
    }
    Ok(())
}

/// Runs one client until its epoch ends, reusing its earlier session.
async fn run_client(engine: Engine, pause: Rc<dyn Executor>, world: Rc<World>, number: u32, epoch: u64) {
    let mut rng = Rng::stream(world.seed, &format!("client {number} of life {epoch}"));
    let client = engine.client();
    let recorder = world.recorder();
    let earlier = world.sessions.borrow().get(&number).copied();
    let (session, session_number) = match earlier {
        Some(session) => (session, world.numbers.borrow()[&session.id]),
        None => {
            let Some(new) = world.new_session(&client).await else { return };
            world.sessions.borrow_mut().insert(number, new.0);
            new
        }
    };
    let mut held: [Option<FencingToken>; NAMES.len()] = [None; NAMES.len()];
    let initial_holds = world.initial_holds.borrow().clone();
    for (name, hold) in initial_holds {
        held[name] = (hold.session == session.id).then_some(hold.token);
    }
    for _ in 0..CALLS_PER_CLIENT {
        let name = rng.below(NAMES.len() as u64) as usize;
        let level = Some(world.level(&mut rng));
        match held[name].take() {
            None => {
                let wait = *rng.pick(&[Wait::No, Wait::Ms(1), Wait::Ms(20), Wait::AsLongAsTheSession]);
                let request = Acquire { session, mode: Mode::Exclusive, wait, lease: None, durability: level };
                let requested_at = invoke_acquire(&world, &recorder, name, session_number);
                match client.acquire(NAMES[name], request).await {
                    Ok(grant) => {
                        held[name] = Some(grant.token);
                        world.record_grant(name, requested_at, &grant);
                        recorder.borrow_mut().complete(CallResult::Ok(Ret::Applied(true)));
                    }
                    Err(error) if is_refusal(&error) => recorder.borrow_mut().complete(CallResult::Failed),
                    Err(_) => return recorder.borrow_mut().complete(CallResult::Indeterminate),
                }
            }
            Some(token) => {
                invoke_release(&recorder, name, session_number);
                let lock = LockHandle { name: NAMES[name], session, token: Some(token) };
                match client.release(lock, level).await {
                    Ok(_) => recorder.borrow_mut().complete(CallResult::Ok(Ret::Applied(true))),
                    Err(Error::Busy { .. }) => {
                        recorder.borrow_mut().complete(CallResult::Failed);
                        held[name] = Some(token);
                    }
                    Err(_) => return recorder.borrow_mut().complete(CallResult::Indeterminate),
                }
            }
        }
        pause.sleep(Duration::from_nanos(rng.between(1_000, 300_000))).await;
    }
    for (name, token) in held.iter().enumerate().filter_map(|(name, token)| token.map(|token| (name, token))) {
        let lock = LockHandle { name: NAMES[name], session, token: Some(token) };
        loop {
            invoke_release(&recorder, name, session_number);
            let outcome = match client.release(lock, None).await {
                Ok(_) => CallResult::Ok(Ret::Applied(true)),
                Err(Error::Busy { .. }) => CallResult::Failed,
                Err(_) => CallResult::Indeterminate,
            };
            let again = outcome == CallResult::Failed;
            recorder.borrow_mut().complete(outcome);
            if !again {
                break;
            }
            pause.sleep(Duration::from_micros(100)).await;
        }
    }
}

/// Kills a session, retrying while a shard is busy.
async fn kill(client: &Client, pause: &Rc<dyn Executor>, session: SessionId) -> Result<(), Error> {
    loop {
        match client.kill_session(session).await {
            Err(Error::Busy { .. }) => pause.sleep(Duration::from_micros(100)).await,
            other => return other,
        }
    }
}

/// Runs sessions that are killed while they wait, or as soon as they hold the lock.
async fn run_doomed(engine: Engine, pause: Rc<dyn Executor>, world: Rc<World>, epoch: u64) {
    let mut rng = Rng::stream(world.seed, &format!("the doomed of life {epoch}"));
    let client = engine.client();
    // A session from an earlier epoch may still hold the lock.
    if let Some((session, session_number, name)) = world.doomed.get() {
        let release_recorder = world.recorder();
        invoke_release(&release_recorder, name, session_number);
        if kill(&client, &pause, session.id).await.is_err_and(|error| !matches!(error, Error::Lock(_))) {
            return;
        }
    }
    while !world.stop.get() {
        let (acquire_recorder, release_recorder) = (world.recorder(), world.recorder());
        let Some((session, session_number)) = world.new_session(&client).await else { return };
        let name = rng.below(NAMES.len() as u64) as usize;
        world.doomed.set(Some((session, session_number, name)));
        let wait = Wait::AsLongAsTheSession;
        let level = Some(world.level(&mut rng));
        let requested_at = invoke_acquire(&world, &acquire_recorder, name, session_number);
        let mut reply = client
            .acquire(NAMES[name], Acquire { session, mode: Mode::Exclusive, wait, lease: None, durability: level });
        let time = Duration::from_nanos(rng.between(1_000, 2_000_000));
        let early = async { Some((&mut reply).await) };
        let early = early.or(async {
            pause.sleep(time).await;
            None
        });
        let early = early.await;
        if let Some(Ok(grant)) = &early {
            world.record_grant(name, requested_at, grant);
            acquire_recorder.borrow_mut().complete(CallResult::Ok(Ret::Applied(true)));
        }
        invoke_release(&release_recorder, name, session_number);
        let killed = kill(&client, &pause, session.id).await;
        let (reply, taken_before) = match early {
            Some(reply) => (reply, true),
            None => (reply.await, false),
        };
        match reply {
            Ok(grant) if !taken_before => {
                world.record_grant(name, requested_at, &grant);
                acquire_recorder.borrow_mut().complete(CallResult::Ok(Ret::Applied(true)));
            }
            Ok(_) => {}
            Err(Error::Lock(LockError::NoSession { .. })) => {
                acquire_recorder.borrow_mut().complete(CallResult::Failed);
                release_recorder.borrow_mut().complete(CallResult::Failed);
                world.killed_waiting.set(world.killed_waiting.get() + 1);
                continue;
            }
            Err(error) => {
                acquire_recorder.borrow_mut().complete(if is_refusal(&error) {
                    CallResult::Failed
                } else {
                    CallResult::Indeterminate
                });
                release_recorder.borrow_mut().complete(if is_refusal(&error) {
                    CallResult::Failed
                } else {
                    CallResult::Indeterminate
                });
                if is_refusal(&error) {
                    continue;
                }
                return;
            }
        }
        release_recorder.borrow_mut().complete(if killed.is_ok() {
            CallResult::Ok(Ret::Applied(true))
        } else {
            CallResult::Indeterminate
        });
        if killed.is_err() {
            return;
        }
    }
}

/// Runs one epoch. The caller keeps the engine, so that dropping the last handle does not close it
/// before the crash.
async fn run_epoch(sim: Sim, world: Rc<World>, epoch: u64) -> Result<Engine, String> {
    let mut rng = Rng::stream(world.seed, &format!("life {epoch}"));
    let engine = open(&sim.host(), *rng.pick(&[1, 2, 3])).await?;
    world.granted.borrow_mut().clear();
    read_holders(&engine.client(), &world).await?;
    let clients: Vec<_> = (0..CLIENTS)
        .map(|n| {
            let name = format!("client {n}");
            sim.spawn(&name, run_client(engine.clone(), sim.executor(&name), Rc::clone(&world), n, epoch))
        })
        .collect();
    let doomed = sim.spawn("doomed", run_doomed(engine.clone(), sim.executor("doomed"), Rc::clone(&world), epoch));
    let executor = sim.executor("life");
    if epoch + 1 < EPOCHS {
        executor.sleep(Duration::from_micros(rng.between(200, 40_000))).await;
        // The engine is either killed, or closed with calls in flight.
        if rng.one_in(3) {
            engine.close_async().await.map_err(error_text)?;
        }
        return Ok(engine);
    }
    for client in clients {
        client.await;
    }
    world.stop.set(true);
    doomed.await;
    let numbers = world.numbers.borrow().clone();
    for session in numbers.keys() {
        let _ = engine.client().kill_session(*session).await;
    }
    for name in NAMES {
        if let Some(info) = engine.client().lock_info(name).await.map_err(error_text)? {
            return Err(format!("all sessions have ended, but lock {} still has {info:?}", name.escape_ascii()));
        }
    }
    engine.close_async().await.map_err(error_text)?;
    Ok(engine)
}

/// Checks that an earlier request has a smaller token.
fn check_order(world: &World) -> Result<u64, String> {
    let mut count = 0;
    for (name, granted) in &mut *world.granted.borrow_mut() {
        granted.sort_unstable();
        count += granted.len() as u64;
        if let Some(pair) = granted.windows(2).find(|pair| pair[0].1 >= pair[1].1) {
            return Err(format!(
                "lock {name}: granted out of order: requested at {} and {}, tokens {:?} and {:?}",
                pair[0].0, pair[1].0, pair[0].1, pair[1].1
            ));
        }
    }
    Ok(count)
}

#[derive(Clone, Copy, Default, Debug)]
pub struct Counts {
    grants: u64,
    killed_waiting: u64,
    calls: usize,
    in_doubt: usize,
}

fn record(seed: u64) -> Result<(History<Op, Ret>, Counts), String> {
    let world = Rc::new(World::from_seed(seed));
    let sim = Sim::with(seed, SimConfig { step_budget: 5_000_000, ..SimConfig::of_seed(seed) }, Disk::new());
    if seed.is_multiple_of(3) {
        sim.set_faults(Faults::new([FaultRule::new("*", Fault::Slow, Trigger::Probability(20_000))]));
    }
    let first = world.recorder();
    for name in 0..NAMES.len() {
        first.borrow_mut().invoke(name as u64, Op::Put(FREE));
        first.borrow_mut().complete(CallResult::Ok(Ret::Done));
    }
    let mut counts = Counts::default();
    for epoch in 0..EPOCHS {
        let engine = sim.block_on(run_epoch(sim.clone(), Rc::clone(&world), epoch)).map_err(error_text)??;
        sim.crash(world.kind);
        drop(engine);
        counts.grants += check_order(&world)?;
    }
    sim.power_off();
    counts.killed_waiting = world.killed_waiting.get();
    let history = world.recorders.borrow().iter().flat_map(|recorder| recorder.borrow().calls().to_vec()).collect();
    Ok((history, counts))
}

pub fn run(seed: u64) -> Result<Counts, String> {
    let (history, mut counts) = record(seed)?;
    let accepted = linearizability::check(history).map_err(error_text)?;
    (counts.calls, counts.in_doubt) = (accepted.calls, accepted.indeterminate);
    Ok(counts)
}

#[test]
fn acquires_and_releases_are_linearizable_and_fifo() {
    let counted = for_each_seed(0..48, run);
    let sum = |of: fn(&Counts) -> u64| counted.values().map(of).sum::<u64>();
    let (grants, killed_waiting) = (sum(|one| one.grants), sum(|one| one.killed_waiting));
    let (calls, in_doubt) = (sum(|one| one.calls as u64), sum(|one| one.in_doubt as u64));
    println!(
        "{} seeds: {grants} grants, {killed_waiting} killed while waiting; {calls} calls, {in_doubt} without a reply",
        counted.len()
    );
    assert!(grants > 0 && killed_waiting > 0 && in_doubt > 0);
}

/// Canary: the checker must reject a recorded history in which one acquire is duplicated for
/// another client.
#[test]
fn a_recorded_history_with_a_lock_granted_twice_is_rejected() {
    let (mut history, _) = record(1).unwrap();
    let is_acquire = |op: &Op| matches!(op, Op::PutIf(Condition::Equal(FREE), _));
    let mut acquires: Vec<usize> =
        (0..history.len()).filter(|n| is_acquire(&history[*n].op) && history[*n].key == 0).collect();
    acquires.sort_unstable_by_key(|n| history[*n].invoked);
    let mut twice = history[acquires[acquires.len() / 2]].clone();
    twice.client += 1000;
    twice.op = Op::PutIf(Condition::Equal(FREE), i64::MAX - 1);
    history.push(twice);
    assert!(linearizability::check(history).is_err());
}
