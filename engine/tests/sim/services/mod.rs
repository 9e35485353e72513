//! Queues, sagas and refill leases: against models, and under crashes, resharding and failovers.

mod messages;
mod queue_model;
mod refills;
mod sagas;
mod waiting;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use corering_engine::runtime::Executor;
use corering_engine::services::{Call, Poll, Refusal};
use corering_engine::{Client, Engine, Error, Keyspace, Options, Result, parse_integer};
use corering_simulator::{CrashKind, Phase, Rng, Sim, Stop};

const MS: Duration = Duration::from_millis(1);
const KS: Keyspace = Keyspace::DEFAULT;

/// The result of a workload, once it has finished or found a violation.
type Verdict = RefCell<Option<std::result::Result<(), String>>>;

/// Clients whose progress outlives the processes on which they run.
trait Workload: 'static {
    const ROLES: usize;
    fn verdict(&self) -> &Verdict;
    /// Does one step of a role's work.
    async fn step(&self, role: usize, user: &mut User) -> Result<()>;

    fn report(&self, verdict: std::result::Result<(), String>) {
        self.verdict().borrow_mut().get_or_insert(verdict);
    }
}

struct User {
    db: Client,
    executor: Rc<dyn Executor>,
    rng: Rng,
}

impl User {
    async fn call<T: Send + 'static>(&self, call: Result<Call<T>>) -> Result<T> {
        self.db.let_in().await?;
        self.db.call(call?).await
    }

    async fn poll<T: Send + 'static>(&self, poll: Result<Poll<T>>) -> Result<T> {
        self.db.poll(poll?, 100 * MS).await
    }

    async fn sleep(&self, ms: u64) {
        self.executor.sleep(Duration::from_millis(ms)).await;
    }

    fn counter(&self, key: &str) -> Result<i64> {
        Ok(self.db.get(KS, key.as_bytes())?.map_or(0, |value| parse_integer(&value.bytes).unwrap()))
    }
}

fn is_stale(error: &Error) -> bool {
    matches!(error.refusal(), Some((Refusal::Stale, _)))
}

fn spawn_clients<W: Workload>(workload: &Rc<W>, sim: &Sim, engine: &Engine) {
    for role in 0..W::ROLES {
        let rng = Rng::stream(sim.seed() ^ sim.now_ns(), &role.to_string());
        let (workload, mut user) =
            (Rc::clone(workload), User { db: engine.client(), executor: sim.executor("user"), rng });
        drop(sim.spawn("user", async move {
            loop {
                match workload.step(role, &mut user).await {
                    Ok(()) => user.executor.yield_now().await,
                    Err(Error::Closed | Error::Poisoned(_)) => return,
                    Err(error) if is_stale(&error) || error.is_retryable() => user.sleep(1).await,
                    Err(error) => return workload.report(Err(format!("role {role}: {error}"))),
                }
            }
        }));
    }
}

/// Even seeds run on one machine, and odd ones on three replicas. Returns the number of recoveries.
fn run_with_faults<W: Workload>(seed: u64, workload: W) -> std::result::Result<u64, String> {
    let workload = Rc::new(workload);
    let (owned, is_done) = (Rc::clone(&workload), || workload.verdict().borrow().is_some());
    let clients = move |sim: &Sim, engine: &Engine| spawn_clients(&owned, sim, engine);
    let recoveries = match seed % 2 {
        0 => run_with_crashes(seed, clients, is_done)?,
        _ => crate::replication::run_with_clients(seed, Box::new(clients), is_done)?,
    };
    workload.verdict().take().unwrap_or(Err("the work is never finished".to_owned())).map(|()| recoveries)
}

/// Crashes at random writes and syncs, and reopens with another number of shards.
fn run_with_crashes(
    seed: u64,
    clients: impl Fn(&Sim, &Engine),
    is_done: impl Fn() -> bool,
) -> std::result::Result<u64, String> {
    const CRASHES_MAX: u64 = 12;
    let (sim, mut rng, mut crashes) = (Sim::new(seed), Rng::stream(seed, "crashes"), 0);
    loop {
        let shards = Some(rng.between(1, 3) as u16);
        let options = Options { shards, segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() };
        let engine = sim.block_on(Engine::open_on(sim.host(), options)).unwrap().map_err(|error| error.to_string())?;
        if crashes < CRASHES_MAX {
            sim.crash_at(
                sim.crash_points() + rng.between(1, 100),
                if rng.coin() { Phase::Before } else { Phase::After },
            );
        }
        clients(&sim, &engine);
        let ran = (0..2000).take_while(|_| !is_done()).try_for_each(|_| sim.run_for(10_000_000));
        if !matches!(ran, Err(Stop::Crashed { .. })) {
            sim.power_off();
            return ran.map(|()| crashes).map_err(|stop| stop.to_string());
        }
        sim.crash(if rng.coin() { CrashKind::Process } else { CrashKind::Machine });
        sim.clear_crash_point();
        crashes += 1;
    }
}

/// Runs `test` on a new database without faults.
fn run_alone<T>(seed: u64, test: impl AsyncFnOnce(&Sim, &Engine, User) -> T) -> T {
    let sim = Sim::new(seed);
    let result = sim.block_on(async {
        let options =
            Options { shards: Some(2), segment_bytes: 256 << 10, memtable_bytes: 64 << 10, ..Options::default() };
        let engine = Engine::open_on(sim.host(), options).await.unwrap();
        let user = User { db: engine.client(), executor: sim.executor("user"), rng: Rng::stream(seed, "user") };
        let result = test(&sim, &engine, user).await;
        engine.close_async().await.unwrap();
        result
    });
    sim.power_off();
    result.unwrap()
}
