//! Crash point enumeration: runs a scenario once, captures the disk and the model at every crash
//! point, and recovers from each.
//!
//! A run with the same seed that crashed at a point would leave exactly that disk, so one run
//! serves for all crashes. After each crash, the check opens the surviving disk and compares it
//! with the model: what clients knew at that moment. Crashes are also injected during the check,
//! and during the recovery after that.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use corering_runtime::{Executor, Host, LocalFuture};

use super::crash_chain::{Failure, InjectedCrash, REPLAY_VARIABLE, parse};
use crate::rng::splitmix;
use crate::{Counters, CrashKind, CrashPoint, Disk, DiskImage, Faults, OpKind, Phase, Rng, Sim, SimConfig};

/// What to run and how many crashes to inject.
#[derive(Clone, Debug)]
pub struct CrashPlan {
    /// The name of the test, for the command that replays a failure.
    pub scenario: String,
    pub seed: u64,
    pub config: SimConfig,
    /// Faults injected during the scenario, but not during the checks.
    pub faults: Faults,
    pub kinds: Vec<CrashKind>,
    /// The number of damage variants tried for each crash.
    pub damages: u64,
    /// Crash at this many of the scenario's points, chosen by the seed. `None` means all.
    pub points_max: Option<usize>,
    /// Crash this many times during each recovery, and once in each recovery after that.
    pub recovery_crashes: usize,
}

impl CrashPlan {
    /// Every point, both crash kinds, three damage variants, and two crashes in each recovery.
    pub fn new(scenario: &str, seed: u64) -> CrashPlan {
        CrashPlan {
            scenario: scenario.to_string(),
            seed,
            config: SimConfig::of_seed(seed),
            faults: Faults::default(),
            kinds: vec![CrashKind::Process, CrashKind::Machine],
            damages: 3,
            points_max: None,
            recovery_crashes: 2,
        }
    }
}

/// The context of a scenario or a check: a machine and the model.
pub struct RunContext<M> {
    pub sim: Sim,
    pub host: Arc<dyn Host>,
    /// For the scenario's own timers and I/O.
    pub executor: Rc<dyn Executor>,
    /// What clients know. Borrow it only briefly, because it is cloned at every crash point.
    pub model: Rc<RefCell<M>>,
    /// How the previous run crashed, or `None` in the first run. A check must immediately record in
    /// the model what that crash may have lost: the next crash may come before the check ends, and
    /// be of the milder kind.
    pub previous_crash: Option<CrashKind>,
}

/// Coverage statistics of an enumeration.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Summary {
    /// Crash points of the scenario.
    pub points: u64,
    /// The number of distinct disks recovered after one, two and three crashes.
    pub recoveries: [u64; 3],
    pub counters: Counters,
}

impl Summary {
    pub fn merge(&mut self, other: &Summary) {
        self.points += other.points;
        for (mine, theirs) in self.recoveries.iter_mut().zip(other.recoveries) {
            *mine += theirs;
        }
        self.counters.merge(&other.counters);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second, third] = self.recoveries;
        write!(
            f,
            "{} crash points; {first} recoveries after one crash, {second} after two, {third} after three; ",
            self.points
        )?;
        write!(f, "{}", self.counters)
    }
}

/// The state captured at a crash point.
struct CrashState<M> {
    point: CrashPoint,
    phase: Phase,
    image: DiskImage,
    model: M,
}

/// Runs `scenario`, then `check` on the disk that each crash leaves. A check must update the model
/// to what clients then know: a later recovery must show again whatever it read.
pub fn enumerate<M, S, C>(plan: &CrashPlan, model: M, scenario: S, check: C) -> Result<Summary, Box<Failure>>
where
    M: Clone + 'static,
    S: Fn(RunContext<M>) -> LocalFuture<'static, Result<(), String>>,
    C: Fn(RunContext<M>) -> LocalFuture<'static, Result<(), String>>,
{
    let replay_text = std::env::var(REPLAY_VARIABLE).ok();
    match replay_text {
        None => run(plan, None, model, scenario, check),
        Some(text) => replay(plan, &text, model, scenario, check),
    }
}

/// Replays only the crashes from [`Failure::replay`] and logs the events to stderr. Does nothing
/// for another seed.
pub fn replay<M, S, C>(plan: &CrashPlan, text: &str, model: M, scenario: S, check: C) -> Result<Summary, Box<Failure>>
where
    M: Clone + 'static,
    S: Fn(RunContext<M>) -> LocalFuture<'static, Result<(), String>>,
    C: Fn(RunContext<M>) -> LocalFuture<'static, Result<(), String>>,
{
    let (seed, crashes) = parse(text).unwrap_or_else(|| panic!("{text} is not a valid replay string"));
    if seed != plan.seed {
        return Ok(Summary::default());
    }
    let crash_count = crashes.len();
    let summary = run(plan, Some(crashes), model, scenario, check)?;
    let reached = summary.recoveries.iter().filter(|n| **n > 0).count();
    assert_eq!(reached, crash_count, "the scenario does not reach the crash points in {text}");
    Ok(summary)
}

fn run<M, S, C>(
    plan: &CrashPlan,
    replay_chain: Option<Vec<InjectedCrash>>,
    model: M,
    scenario: S,
    check: C,
) -> Result<Summary, Box<Failure>>
where
    M: Clone + 'static,
    S: Fn(RunContext<M>) -> LocalFuture<'static, Result<(), String>>,
    C: Fn(RunContext<M>) -> LocalFuture<'static, Result<(), String>>,
{
    let mut run = Run { plan, check: &check, summary: Summary::default(), chain: Vec::new(), replay_chain };
    let states = run.run_once(Disk::new(), model, None, true, &scenario)?;
    run.summary.points = states.iter().filter(|m| m.phase == Phase::Before).count() as u64;
    let states = run.sample(states, plan.points_max.unwrap_or(usize::MAX), plan.seed);
    for state in states {
        for kind in &plan.kinds {
            run.crash_and_recover(&state, *kind, plan.damages)?;
        }
    }
    Ok(run.summary)
}

struct Run<'a, C> {
    plan: &'a CrashPlan,
    check: &'a C,
    summary: Summary,
    /// The crashes so far, with their descriptions.
    chain: Vec<(InjectedCrash, String)>,
    /// If set, only this chain is replayed.
    replay_chain: Option<Vec<InjectedCrash>>,
}

impl<C> Run<'_, C> {
    /// Runs `body` once on `disk`. Returns its crash points if `may_crash`, or its failure.
    fn run_once<M: Clone + 'static>(
        &mut self,
        disk: Disk,
        model: M,
        previous_crash: Option<CrashKind>,
        may_crash: bool,
        body: impl Fn(RunContext<M>) -> LocalFuture<'static, Result<(), String>>,
    ) -> Result<Vec<CrashState<M>>, Box<Failure>> {
        let mut config = self.plan.config.clone();
        config.log |= self.replay_chain.is_some();
        let sim = Sim::with(self.plan.seed, config, disk);
        if previous_crash.is_none() {
            sim.set_faults(self.plan.faults.clone());
        }
        let model = Rc::new(RefCell::new(model));
        let states: Rc<RefCell<Vec<CrashState<M>>>> = Rc::default();
        if may_crash {
            let (states, model) = (Rc::clone(&states), Rc::clone(&model));
            sim.on_crash_point(move |point, phase, image| {
                let model = model.try_borrow().expect("the model is not borrowed across an operation").clone();
                states.borrow_mut().push(CrashState { point: point.clone(), phase, image, model });
            });
        }
        let ctx = RunContext {
            sim: sim.clone(),
            host: sim.host(),
            executor: sim.executor("scenario"),
            model: Rc::clone(&model),
            previous_crash,
        };
        let ended = sim.block_on(body(ctx));
        self.summary.counters.merge(&sim.counters());
        let ended = ended.map_err(|stop| stop.to_string()).and_then(|result| result);
        if may_crash && ended.is_ok() {
            let point = CrashPoint {
                index: sim.crash_points(),
                kind: OpKind::End,
                path: Default::default(),
                offset: 0,
                len: 0,
            };
            let model = model.borrow().clone();
            states.borrow_mut().push(CrashState { point, phase: Phase::After, image: sim.disk_image(), model });
        }
        sim.power_off();
        ended.map_err(|message| self.failure(message))?;
        Ok(std::mem::take(&mut *states.borrow_mut()))
    }

    /// Recovers from each distinct disk that a crash of this kind may leave at this point.
    fn crash_and_recover<M: Clone + 'static>(
        &mut self,
        state: &CrashState<M>,
        kind: CrashKind,
        damages: u64,
    ) -> Result<(), Box<Failure>>
    where
        C: Fn(RunContext<M>) -> LocalFuture<'static, Result<(), String>>,
    {
        let mut seen = BTreeSet::new();
        let depth = self.chain.len();
        for damage in 0..damages {
            let crash = InjectedCrash { point: state.point.index, phase: state.phase, kind, damage };
            if self.replay_chain.as_ref().is_some_and(|replay_chain| replay_chain.get(depth) != Some(&crash)) {
                continue;
            }
            let damage_seed = splitmix(self.plan.seed ^ splitmix(state.point.index ^ splitmix(damage)));
            let disk = state.image.after_crash(kind, damage_seed);
            if !seen.insert(disk.fingerprint()) {
                continue;
            }
            let description = format!("crashed at {}, {:?}; {kind:?} crash, damage {damage}", state.point, state.phase);
            self.chain.push((crash, description));
            self.recover(disk, state.model.clone(), kind, damage_seed)?;
            self.chain.pop();
        }
        Ok(())
    }

    fn recover<M: Clone + 'static>(
        &mut self,
        disk: Disk,
        model: M,
        kind: CrashKind,
        damage_seed: u64,
    ) -> Result<(), Box<Failure>>
    where
        C: Fn(RunContext<M>) -> LocalFuture<'static, Result<(), String>>,
    {
        let depth = self.chain.len();
        self.summary.recoveries[depth - 1] += 1;
        let check = self.check;
        let crashes = match depth {
            1 => self.plan.recovery_crashes,
            2 => self.plan.recovery_crashes.min(1),
            _ => 0,
        };
        let states = self.run_once(disk, model, Some(kind), crashes > 0, check)?;
        for state in self.sample(states, crashes, damage_seed) {
            let kind = *Rng::stream(damage_seed ^ state.point.index, "kind").pick(&self.plan.kinds);
            self.crash_and_recover(&state, kind, 1)?;
        }
        Ok(())
    }

    /// Samples at most `max` states, in order. A replay gets all of them and picks its own.
    fn sample<M>(&self, states: Vec<CrashState<M>>, max: usize, seed: u64) -> Vec<CrashState<M>> {
        if self.replay_chain.is_some() || states.len() <= max {
            return states;
        }
        let mut rng = Rng::stream(seed, "sample");
        let mut chosen = BTreeSet::new();
        while chosen.len() < max {
            chosen.insert(rng.index(states.len()));
        }
        states.into_iter().enumerate().filter(|(i, _)| chosen.contains(i)).map(|(_, state)| state).collect()
    }

    fn failure(&self, message: String) -> Box<Failure> {
        Box::new(Failure {
            scenario: self.plan.scenario.clone(),
            seed: self.plan.seed,
            crashes: self.chain.iter().map(|(crash, _)| *crash).collect(),
            descriptions: self.chain.iter().map(|(_, description)| description.clone()).collect(),
            message,
        })
    }
}
