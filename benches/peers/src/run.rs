//! Runs the benchmark: measures all systems in turn, for several rounds, and writes the results.
//!
//! Guards: a run terminates. Each system runs in its own process with a timeout. A system that
//! fails or hangs is reported and skipped for the rest of the group, and the others continue.
//! Results are written as soon as a group finishes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::child::Condition;
use crate::results::{Results, Series};
use crate::selection;
use crate::spin::at_priority;
use crate::store::Outcome;
use crate::turns::{Step, SystemProcess, TurnResult};
use crate::work::{Group, Size, WORKLOADS, Workload};

pub struct Plan {
    pub size: Size,
    /// Names of workloads or groups. Empty means all that the size includes.
    pub names: Vec<String>,
    /// Skip workloads that already have results for this size and commit.
    pub resume: bool,
    pub results: PathBuf,
    /// The directory for the databases.
    pub data: PathBuf,
    /// Overrides the size's number of rounds.
    pub rounds: Option<u32>,
    /// Skip the measurements on busy processors.
    pub free_only: bool,
    /// Use the systems and rounds of [`selection`].
    pub is_core: bool,
}

impl Plan {
    fn systems(&self, group: Group) -> &'static [&'static str] {
        if self.is_core { selection::systems(group) } else { group.systems() }
    }

    fn rounds(&self, group: Group) -> u32 {
        let rounds_min = if self.is_core { selection::rounds_min(group) } else { 1 };
        self.rounds.unwrap_or(self.size.rounds(group).max(rounds_min))
    }

    /// The conditions that one process is measured under.
    fn conditions(&self, real_time: bool) -> &'static [Condition] {
        match (real_time, self.free_only) {
            (true, _) => &[Condition::RealTime],
            (false, true) => &[Condition::Free],
            (false, false) => &[Condition::Free, Condition::Busy],
        }
    }
}

/// One system's results in one group, by workload and condition.
type GroupSeries = BTreeMap<(String, String), Series>;

pub fn run(plan: &Plan) -> Outcome<Vec<Results>> {
    let began = Instant::now();
    let machine = crate::machine::facts(&plan.data);
    let mut all = Vec::new();
    for group in Group::ALL {
        let wanted = wanted(plan, group, &machine);
        if wanted.is_empty() {
            continue;
        }
        let mut found = vec![GroupSeries::new(); plan.systems(group).len()];
        let rounds = plan.rounds(group);
        measure(plan, group, &wanted, rounds, false, &mut found);
        // Only this group, where latency matters. For a server, the priority would have to exclude
        // the load generator.
        if group == Group::Durable && !plan.free_only {
            match may_be_real_time() {
                Ok(()) => measure(plan, group, &wanted, rounds, true, &mut found),
                Err(why) => eprintln!("peers: skipping real-time priority: {why}"),
            }
        }
        for workload in wanted {
            let mut results = Results::new(workload, plan.size, &machine);
            for (system, found) in plan.systems(group).iter().zip(&found) {
                for ((name, condition), series) in found {
                    if name == workload.name {
                        results.add(condition, system, series.clone());
                    }
                }
            }
            results.write(&plan.results)?;
            all.push(results);
        }
        eprintln!("peers: {} done after {:.0} s", group.name(), began.elapsed().as_secs_f64());
    }
    Ok(all)
}

fn wanted(plan: &Plan, group: Group, machine: &Value) -> Vec<&'static Workload> {
    let named = |workload: &Workload| plan.names.iter().any(|name| name == workload.name || name == group.name());
    let done = |workload: &Workload| {
        plan.resume && Results::read(&plan.results, workload.name).is_ok_and(|old| old.is_current(plan.size, machine))
    };
    let here = WORKLOADS.iter().filter(|workload| workload.group == group);
    here.filter(|workload| if plan.names.is_empty() { !plan.size.leaves_out(group) } else { named(workload) })
        .filter(|workload| !done(workload))
        .collect()
}

fn may_be_real_time() -> Outcome<()> {
    let tried = at_priority(true).arg("true").output().map_err(|error| format!("chrt: {error}"))?;
    if tried.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&tried.stderr).trim().to_owned()) }
}

fn measure(plan: &Plan, group: Group, wanted: &[&Workload], rounds: u32, real_time: bool, found: &mut [GroupSeries]) {
    let systems = plan.systems(group);
    let mut failed = vec![false; systems.len()];
    for round in 0..rounds {
        // Rotate the order each round, so that no system is always first.
        let order = (0..systems.len()).map(|turn| (turn + round as usize) % systems.len());
        let order: Vec<usize> = order.filter(|index| !failed[*index]).collect();
        let priority = if real_time { " at real-time priority" } else { "" };
        eprintln!("peers: {}{priority}, round {} of {rounds}", group.name(), round + 1);
        // Memory holds several small databases, but not several large ones.
        let at_once = if matches!(group, Group::Large | Group::Cold | Group::Overwrite) { 1 } else { systems.len() };
        for indexes in order.chunks(at_once) {
            for (index, why) in measure_interleaved(plan, group, wanted, indexes, real_time, found) {
                eprintln!("peers: skipping {}: {why}", systems[index]);
                failed[index] = true;
                for workload in wanted {
                    for condition in plan.conditions(real_time) {
                        let key = (workload.name.to_owned(), condition.name().to_owned());
                        found[index].entry(key).or_default().fail(&why);
                    }
                }
            }
        }
    }
    for system in systems {
        let _ = std::fs::remove_dir_all(dir_of(plan, group, system));
    }
}

fn dir_of(plan: &Plan, group: Group, system: &str) -> PathBuf {
    plan.data.join(format!("{}-{system}", group.name()))
}

/// One of the systems that are measured side by side.
struct Runner {
    index: usize,
    turns: SystemProcess,
    next: TurnResult,
    settings: String,
}

/// Runs each workload on all of these systems before the next workload, so that drift in the
/// machine's speed affects them equally. Returns the systems that failed.
fn measure_interleaved(
    plan: &Plan,
    group: Group,
    wanted: &[&Workload],
    indexes: &[usize],
    real_time: bool,
    found: &mut [GroupSeries],
) -> Vec<(usize, String)> {
    let (mut failed, mut runners) = (Vec::new(), Vec::new());
    for index in indexes {
        match start_runner(plan, group, wanted, *index, real_time, &mut found[*index]) {
            Ok(runner) => runners.push(runner),
            Err(why) => failed.push((*index, why)),
        }
    }
    while let Some(step) = runners.iter().filter_map(Runner::step).min_by_key(|step| order_of(step)).cloned() {
        for mut runner in std::mem::take(&mut runners) {
            if runner.step() != Some(&step) {
                runners.push(runner);
                continue;
            }
            let Runner { index, turns, settings, .. } = &mut runner;
            match turns.resume(&mut |line| record_line(line, settings, &mut found[*index])) {
                Ok(next) => {
                    runner.next = next;
                    runners.push(runner);
                }
                Err(why) => {
                    failed.push((*index, why));
                    runner.turns.kill();
                }
            }
        }
    }
    for Runner { index, turns, settings, .. } in runners {
        found[index].values_mut().for_each(|series| series.set_settings(&settings));
        if let Err(why) = turns.finish() {
            failed.push((index, why));
        }
    }
    failed
}

impl Runner {
    /// The step that the process waits to run, or `None` once it has exited.
    fn step(&self) -> Option<&Step> {
        match &self.next {
            TurnResult::Next(step) => Some(step),
            TurnResult::Ended => None,
        }
    }
}

/// Sort key: workloads in listed order, free processors first.
fn order_of(step: &Step) -> (Option<usize>, bool) {
    (WORKLOADS.iter().position(|workload| workload.name == step.workload), step.condition != "free")
}

fn start_runner(
    plan: &Plan,
    group: Group,
    wanted: &[&Workload],
    index: usize,
    is_real_time: bool,
    found: &mut GroupSeries,
) -> Outcome<Runner> {
    let system = plan.systems(group)[index];
    let dir = dir_of(plan, group, system);
    if matches!(group, Group::Durable | Group::NoWait | Group::Ycsb) {
        let _ = std::fs::remove_dir_all(&dir);
    }
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = at_priority(is_real_time);
    command.arg(program).args(["child", group.name(), system, plan.size.name()]).arg(&dir);
    for condition in plan.conditions(is_real_time) {
        command.args(["--condition", condition.name()]);
    }
    command.args(wanted.iter().map(|workload| workload.name));
    let mut turns = SystemProcess::start(&mut command, plan.size.timeout(group))?;
    let mut settings = String::new();
    match turns.run_until_next_step(&mut |line| record_line(line, &mut settings, found)) {
        Ok(next) => Ok(Runner { index, turns, next, settings }),
        Err(why) => {
            turns.kill();
            Err(why)
        }
    }
}

fn record_line(line: Value, settings: &mut String, found: &mut GroupSeries) {
    if let Some(reported) = line["settings"].as_str() {
        return reported.clone_into(settings);
    }
    let text = |name: &str| line[name].as_str().unwrap_or_default().to_owned();
    let series = found.entry((text("workload"), text("condition"))).or_default();
    series.set_settings(settings);
    match line["failed"].as_str() {
        Some(why) => series.fail(why),
        None => series.push(&line),
    }
}

/// Estimates the duration of a run.
pub fn estimate(plan: &Plan) -> Duration {
    let times = plan.size.times();
    let groups = Group::ALL.into_iter().map(|group| {
        let workloads = wanted(plan, group, &Value::Null).len() as u32;
        if workloads == 0 {
            return Duration::ZERO;
        }
        let loading = match (group, plan.size) {
            (Group::Large, _) => 8.0,
            (Group::Overwrite, Size::Quick | Size::Full) => 60.0 * plan.conditions(false).len() as f64,
            (Group::Cold, _) => 4.0,
            (Group::Ycsb | Group::Recovery, Size::Full) => 12.0,
            (Group::Python | Group::PythonPool | Group::Ranges | Group::BulkLoad, _) => 4.0,
            _ => 1.0,
        };
        let conditions = plan.conditions(false).len() as u32 + u32::from(group == Group::Durable && !plan.free_only);
        let each = (times.warm + times.count) * conditions * workloads + Duration::from_secs_f64(loading);
        each * plan.systems(group).len() as u32 * plan.rounds(group)
    });
    groups.sum()
}
