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

use super::deaths::{Death, Failure, REPLAY_VARIABLE, parse};
use crate::rng::splitmix;
use crate::{Counters, CrashKind, CrashPoint, Disk, DiskImage, Faults, OpKind, Phase, Rng, Sim, SimConfig};

/// What to run and how many crashes to inject.
#[derive(Clone, Debug)]
pub struct Plan {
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
    pub recovery_deaths: usize,
}

impl Plan {
    /// Every point, both crash kinds, three damage variants, and two crashes in each recovery.
    pub fn new(scenario: &str, seed: u64) -> Plan {
        Plan {
            scenario: scenario.to_string(),
            seed,
            config: SimConfig::of_seed(seed),
            faults: Faults::default(),
            kinds: vec![CrashKind::Process, CrashKind::Machine],
            damages: 3,
            points_max: None,
            recovery_deaths: 2,
        }
    }
}

/// The context of a scenario or a check: a machine and the model.
pub struct Life<M> {
    pub sim: Sim,
    pub host: Arc<dyn Host>,
    /// For the scenario's own timers and I/O.
    pub executor: Rc<dyn Executor>,
    /// What clients know. Borrow it only briefly, because it is cloned at every crash point.
    pub model: Rc<RefCell<M>>,
    /// How the previous run crashed, or `None` in the first run. A check must immediately record in
    /// the model what that crash may have lost: the next crash may come before the check ends, and
    /// be of the milder kind.
    pub died_of: Option<CrashKind>,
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
    pub fn absorb(&mut self, other: &Summary) {
        self.points += other.points;
        for (mine, theirs) in self.recoveries.iter_mut().zip(other.recoveries) {
            *mine += theirs;
        }
        self.counters.absorb(&other.counters);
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
struct Moment<M> {
    point: CrashPoint,
    phase: Phase,
    image: DiskImage,
    model: M,
}

/// Runs `scenario`, then `check` on the disk that each crash leaves. A check must update the model
/// to what clients then know: a later recovery must show again whatever it read.
pub fn enumerate<M, S, C>(plan: &Plan, model: M, scenario: S, check: C) -> Result<Summary, Box<Failure>>
where
    M: Clone + 'static,
    S: Fn(Life<M>) -> LocalFuture<'static, Result<(), String>>,
    C: Fn(Life<M>) -> LocalFuture<'static, Result<(), String>>,
{
    let asked = std::env::var(REPLAY_VARIABLE).ok();
    match asked {
        None => run(plan, None, model, scenario, check),
        Some(text) => replay(plan, &text, model, scenario, check),
    }
}

/// Replays only the crashes from [`Failure::replay`] and logs the events to stderr. Does nothing
/// for another seed.
pub fn replay<M, S, C>(plan: &Plan, text: &str, model: M, scenario: S, check: C) -> Result<Summary, Box<Failure>>
where
    M: Clone + 'static,
    S: Fn(Life<M>) -> LocalFuture<'static, Result<(), String>>,
    C: Fn(Life<M>) -> LocalFuture<'static, Result<(), String>>,
{
    let (seed, deaths) = parse(text).unwrap_or_else(|| panic!("{text} is not a valid replay string"));
    if seed != plan.seed {
        return Ok(Summary::default());
    }
    let died = deaths.len();
    let summary = run(plan, Some(deaths), model, scenario, check)?;
    let reached = summary.recoveries.iter().filter(|n| **n > 0).count();
    assert_eq!(reached, died, "the scenario does not reach the crash points in {text}");
    Ok(summary)
}

fn run<M, S, C>(plan: &Plan, only: Option<Vec<Death>>, model: M, scenario: S, check: C) -> Result<Summary, Box<Failure>>
where
    M: Clone + 'static,
    S: Fn(Life<M>) -> LocalFuture<'static, Result<(), String>>,
    C: Fn(Life<M>) -> LocalFuture<'static, Result<(), String>>,
{
    let mut run = Run { plan, check: &check, summary: Summary::default(), chain: Vec::new(), only };
    let moments = run.live(Disk::new(), model, None, true, &scenario)?;
    run.summary.points = moments.iter().filter(|m| m.phase == Phase::Before).count() as u64;
    let moments = run.sample(moments, plan.points_max.unwrap_or(usize::MAX), plan.seed);
    for moment in moments {
        for kind in &plan.kinds {
            run.die(&moment, *kind, plan.damages)?;
        }
    }
    Ok(run.summary)
}

struct Run<'a, C> {
    plan: &'a Plan,
    check: &'a C,
    summary: Summary,
    /// The crashes so far, with their descriptions.
    chain: Vec<(Death, String)>,
    /// If set, only this chain is replayed.
    only: Option<Vec<Death>>,
}

impl<C> Run<'_, C> {
    /// Runs `body` once on `disk`. Returns its crash points if `may_crash`, or its failure.
    fn live<M: Clone + 'static>(
        &mut self,
        disk: Disk,
        model: M,
        died_of: Option<CrashKind>,
        may_die: bool,
        body: impl Fn(Life<M>) -> LocalFuture<'static, Result<(), String>>,
    ) -> Result<Vec<Moment<M>>, Box<Failure>> {
        let mut config = self.plan.config.clone();
        config.log |= self.only.is_some();
        let sim = Sim::with(self.plan.seed, config, disk);
        if died_of.is_none() {
            sim.set_faults(self.plan.faults.clone());
        }
        let model = Rc::new(RefCell::new(model));
        let moments: Rc<RefCell<Vec<Moment<M>>>> = Rc::default();
        if may_die {
            let (moments, model) = (Rc::clone(&moments), Rc::clone(&model));
            sim.watch_points(move |point, phase, image| {
                let model = model.try_borrow().expect("the model is not borrowed across an operation").clone();
                moments.borrow_mut().push(Moment { point: point.clone(), phase, image, model });
            });
        }
        let life = Life {
            sim: sim.clone(),
            host: sim.host(),
            executor: sim.executor("scenario"),
            model: Rc::clone(&model),
            died_of,
        };
        let ended = sim.block_on(body(life));
        self.summary.counters.absorb(&sim.counters());
        let ended = ended.map_err(|stop| stop.to_string()).and_then(|result| result);
        if may_die && ended.is_ok() {
            let point = CrashPoint {
                index: sim.crash_points(),
                kind: OpKind::End,
                path: Default::default(),
                offset: 0,
                len: 0,
            };
            let model = model.borrow().clone();
            moments.borrow_mut().push(Moment { point, phase: Phase::After, image: sim.image(), model });
        }
        sim.power_off();
        ended.map_err(|message| self.failure(message))?;
        Ok(std::mem::take(&mut *moments.borrow_mut()))
    }

    /// Recovers from each distinct disk that a crash of this kind may leave at this point.
    fn die<M: Clone + 'static>(&mut self, moment: &Moment<M>, kind: CrashKind, damages: u64) -> Result<(), Box<Failure>>
    where
        C: Fn(Life<M>) -> LocalFuture<'static, Result<(), String>>,
    {
        let mut seen = BTreeSet::new();
        let depth = self.chain.len();
        for damage in 0..damages {
            let death = Death { point: moment.point.index, phase: moment.phase, kind, damage };
            if self.only.as_ref().is_some_and(|only| only.get(depth) != Some(&death)) {
                continue;
            }
            let damage_seed = splitmix(self.plan.seed ^ splitmix(moment.point.index ^ splitmix(damage)));
            let disk = moment.image.after_crash(kind, damage_seed);
            if !seen.insert(disk.fingerprint()) {
                continue;
            }
            let words = format!("crashed at {}, {:?}; {kind:?} crash, damage {damage}", moment.point, moment.phase);
            self.chain.push((death, words));
            self.recover(disk, moment.model.clone(), kind, damage_seed)?;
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
        C: Fn(Life<M>) -> LocalFuture<'static, Result<(), String>>,
    {
        let depth = self.chain.len();
        self.summary.recoveries[depth - 1] += 1;
        let check = self.check;
        let deaths = match depth {
            1 => self.plan.recovery_deaths,
            2 => self.plan.recovery_deaths.min(1),
            _ => 0,
        };
        let moments = self.live(disk, model, Some(kind), deaths > 0, check)?;
        for moment in self.sample(moments, deaths, damage_seed) {
            let kind = *Rng::stream(damage_seed ^ moment.point.index, "kind").pick(&self.plan.kinds);
            self.die(&moment, kind, 1)?;
        }
        Ok(())
    }

    /// Samples at most `max` states, in order. A replay gets all of them and picks its own.
    fn sample<M>(&self, moments: Vec<Moment<M>>, max: usize, seed: u64) -> Vec<Moment<M>> {
        if self.only.is_some() || moments.len() <= max {
            return moments;
        }
        let mut rng = Rng::stream(seed, "sample");
        let mut chosen = BTreeSet::new();
        while chosen.len() < max {
            chosen.insert(rng.index(moments.len()));
        }
        moments.into_iter().enumerate().filter(|(i, _)| chosen.contains(i)).map(|(_, moment)| moment).collect()
    }

    fn failure(&self, message: String) -> Box<Failure> {
        Box::new(Failure {
            scenario: self.plan.scenario.clone(),
            seed: self.plan.seed,
            deaths: self.chain.iter().map(|(death, _)| *death).collect(),
            story: self.chain.iter().map(|(_, words)| words.clone()).collect(),
            message,
        })
    }
}
