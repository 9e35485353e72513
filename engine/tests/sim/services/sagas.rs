//! Workers repeat, delay, lose and fail their calls to participants. Each run must still end fully
//! done or fully compensated.

use std::cell::{Cell, RefCell};

use corering_engine::canary::Canary;
use corering_engine::services::barrier::{self, Barrier};
use corering_engine::services::saga::{Failure, Phase, Plan, Resume, RunFilter, RunState, Saga, Step, Task};
use corering_engine::{Result, TransactionOptions};

use super::{KS, MS, User, Verdict, Workload, run_with_faults};
use crate::planted::assert_detected;
use crate::support::for_each_seed;

const SEEDS: u64 = 8;
const RUNS: u64 = 100;
const STEPS: [&str; 3] = ["reserve", "charge", "ship"];
const TIMEOUT_MS: u64 = 50;

struct Sagas {
    saga: Saga,
    next: Cell<u64>,
    /// Calls to participants that the network delivers much later.
    delayed: RefCell<Vec<Task>>,
    verdict: Verdict,
}

fn is_tcc(run: u64) -> bool {
    run.is_multiple_of(2)
}

async fn call_participant(Task { run, barrier_id, .. }: &Task, user: &User) -> Result<()> {
    let mut tx = user.db.begin(TransactionOptions::default())?;
    if tx.barrier(&Barrier::new(barrier_id, run.phase, None)?)? == barrier::Verdict::Proceed {
        tx.incr(KS, &[&run.id, &run.step, run.phase.as_str().as_bytes()].join(&b' '), 1)?;
    }
    tx.commit().await.map(drop)
}

impl Sagas {
    async fn start(&self, user: &mut User) -> Result<()> {
        let run = self.next.get();
        if run >= RUNS {
            return std::future::pending().await;
        }
        let steps = STEPS.map(|name| Step { timeout: MS * TIMEOUT_MS as u32, max_attempts: 2, ..Step::named(name) });
        let timeout = run.is_multiple_of(7).then_some(100 * MS);
        let plan =
            Plan { is_tcc: is_tcc(run), steps: steps.into(), backoff: MS, park_after: 2, timeout, ..Plan::default() };
        user.call(self.saga.start(Some(run.to_string().as_bytes()), &plan, b"input")).await?;
        self.next.set(self.next.get().max(run + user.rng.below(2)));
        user.sleep(2).await;
        Ok(())
    }

    async fn work(&self, user: &mut User) -> Result<()> {
        let Some(task) = user.poll(self.saga.claim(1)).await?.pop() else { return Ok(()) };
        let Task { run, token, .. } = &task;
        let is_passed_on = run.results.iter().all(|(step, result)| step == result)
            && (run.phase != Phase::Action || run.step == STEPS[run.results.len()].as_bytes());
        if !is_passed_on {
            self.report(Err(format!("a task has the wrong results: {run:?}")));
        }
        let fail = |failure| self.saga.fail(&run.id, *token, failure, b"no");
        match user.rng.below(40) {
            0..3 => return user.call(fail(Failure::Transient)).await,
            3 => return user.call(fail(Failure::Permanent)).await,
            4..7 => {
                self.delayed.borrow_mut().push(task);
                return Ok(());
            }
            _ => call_participant(&task, user).await?,
        }
        match user.rng.below(40) {
            0..3 => return user.call(fail(Failure::Transient)).await,
            3..6 => user.sleep(TIMEOUT_MS + *token % TIMEOUT_MS).await,
            _ => {}
        }
        user.call(self.saga.complete(&run.id, *token, &run.step)).await
    }

    async fn audit(&self, user: &User) -> Result<()> {
        user.sleep(20).await;
        for parked in user.call(self.saga.runs(RunFilter::Parked, b"", 100)).await? {
            user.call(self.saga.resume(&parked.id, Resume::Retry)).await?;
        }
        if self.next.get() < RUNS || !user.call(self.saga.runs(RunFilter::Unfinished, b"", 1)).await?.is_empty() {
            return Ok(());
        }
        for task in self.delayed.take() {
            call_participant(&task, user).await?;
        }
        let mut completed = 0;
        for run in 0..RUNS {
            let state = user.db.call(self.saga.run(run.to_string().as_bytes())?).await?.map(|run| run.state);
            completed += u64::from(state == Some(RunState::Completed));
            for step in STEPS {
                let count = |phase| user.counter(&format!("{run} {step} {phase}"));
                match (state, [count("action")?, count("confirm")?, count("compensate")?]) {
                    (Some(RunState::Completed), [1, confirms, 0]) if confirms == i64::from(is_tcc(run)) => {}
                    (Some(RunState::Compensated), [0, 0, 0] | [1, 0, 1]) => {}
                    (_, counts) => self.report(Err(format!("run {run} is {state:?}, but {step} has {counts:?}"))),
                }
            }
        }
        let stats = user.db.saga_stats(&self.saga)?.unwrap();
        assert_eq!((stats.started, stats.completed, stats.compensated), (RUNS, completed, RUNS - completed));
        self.report(if (1..RUNS).contains(&completed) { Ok(()) } else { Err("all runs ended alike".to_owned()) });
        Ok(())
    }
}

impl Workload for Sagas {
    const ROLES: usize = 10;

    fn verdict(&self) -> &Verdict {
        &self.verdict
    }

    async fn step(&self, role: usize, user: &mut User) -> Result<()> {
        match role {
            0 => self.start(user).await,
            1 => self.audit(user).await,
            _ => self.work(user).await,
        }
    }
}

fn run(seed: u64) -> std::result::Result<u64, String> {
    let saga = Saga::named("order").unwrap();
    run_with_faults(seed, Sagas { saga, next: Cell::new(0), delayed: RefCell::default(), verdict: Verdict::default() })
}

#[test]
fn each_run_ends_fully_done_or_fully_compensated() {
    let runs = for_each_seed(0..SEEDS, run);
    let recoveries: u64 = runs.values().sum();
    println!("{} runs, {recoveries} crashes and failovers", runs.len() as u64 * RUNS);
    assert!(recoveries >= runs.len() as u64);
}

#[test]
fn each_broken_rule_of_a_saga_is_detected() {
    for (canary, expected) in [
        (Canary::SkipFailedStep, "[1, 0, 0]"),
        (Canary::DropFailedCompensation, "[1, 0, 0]"),
        (Canary::AcceptStaleTask, "wrong results"),
        (Canary::RepeatThroughBarrier, "[2, "),
        (Canary::CompensateWithoutStep, "[0, 0, 1]"),
        (Canary::StepAfterCompensation, "is Some(Compensated), but"),
    ] {
        assert_detected(canary, SEEDS, run, &[expected]);
    }
}
