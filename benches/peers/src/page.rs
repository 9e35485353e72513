//! Generates benches/results/REPORT.md from the results and from the goals and remarks in
//! `benches/peers/remarks.toml`.

use std::fmt::Write as _;
use std::path::Path;

use serde::Deserialize;

use crate::child::Condition;
use crate::figures::{self, Figure};
use crate::results::{OUTDATED, Results, Series};
use crate::store::Outcome;
use crate::text::{rate, ratio, time};
use crate::work::WORKLOADS;

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
pub struct Remarks {
    /// Text before the summary table.
    #[serde(default)]
    intro: String,
    /// Text at the end of the report.
    #[serde(default)]
    outro: String,
    #[serde(default)]
    workload: std::collections::BTreeMap<String, Remark>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
struct Remark {
    #[serde(default)]
    goals: Vec<Goal>,
    /// Explains the result.
    #[serde(default)]
    text: String,
}

/// A performance target.
#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
enum Goal {
    /// Corering's rate as a multiple of the best peer's or a named peer's, possibly in another
    /// workload.
    Rate {
        at_least: f64,
        of: Option<String>,
        beside: Option<String>,
    },
    /// Corering's median latency as a multiple of the machine's limit.
    P50OfLimit {
        at_most: f64,
    },
    /// Corering's rate as a fraction of the machine's limit.
    RateOfLimit {
        at_least: f64,
    },
    /// p99.9 latency with all processors busy: this at normal priority, the next at real-time
    /// priority.
    P999BusyUs {
        at_most: f64,
    },
    P999RealTimeUs {
        at_most: f64,
    },
    /// Corering's median latency.
    P50Us {
        at_most: f64,
    },
    /// A bound on one of Corering's other figures.
    Figure {
        name: Figure,
        at_most: f64,
    },
    /// Corering's rate as a multiple of its rate with one thread.
    Speedup {
        at_least: f64,
    },
    /// Corering's p99 latency as a multiple of the best peer's.
    P99OfPeer {
        at_most: f64,
    },
    /// Throughput in GB/s.
    GigabytesPerSecond {
        at_least: f64,
    },
}

impl Remarks {
    pub fn read(path: &Path) -> Outcome<Remarks> {
        let text = std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let remarks: Remarks = toml::from_str(&text).map_err(|error| format!("{}: {error}", path.display()))?;
        for name in remarks.workload.keys() {
            crate::work::find(name).ok_or_else(|| format!("{}: unknown workload {name}", path.display()))?;
        }
        Ok(remarks)
    }
}

/// A goal's target, the measured value, and the verdict.
struct GoalStatus {
    target: String,
    actual: String,
    verdict: Verdict,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Met,
    NotMet,
    /// The machine's limit, measured in the same run, also misses the goal.
    BeyondTheLimit,
}

impl Verdict {
    const ALL: [Verdict; 3] = [Verdict::Met, Verdict::NotMet, Verdict::BeyondTheLimit];

    fn of(met: bool, by_the_limit: Option<bool>) -> Verdict {
        match (met, by_the_limit) {
            (true, _) => Verdict::Met,
            (false, Some(false)) => Verdict::BeyondTheLimit,
            (false, _) => Verdict::NotMet,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Verdict::Met => "met",
            Verdict::NotMet => "not met",
            Verdict::BeyondTheLimit => "beyond the limit",
        }
    }
}

impl Goal {
    fn evaluate(&self, here: &Results, all: &[Results]) -> Option<GoalStatus> {
        // Goals are for default settings.
        let (_, ours) = here.ours("free").filter(|_| !here.is_outdated())?;
        Some(match self {
            Goal::Rate { at_least, of, beside } => {
                let there = match beside {
                    Some(name) => all.iter().find(|results| results.workload.name == name && !results.is_outdated())?,
                    None => here,
                };
                let (peer, series) = match of {
                    Some(name) => (name.as_str(), there.series("free", name)?),
                    None => there.best_peer("free")?,
                };
                let actual = ours.ratio("per_second", series)?;
                let workload_suffix = beside.as_ref().map_or(String::new(), |name| format!(" in {name}"));
                let limit =
                    here.limit("free").and_then(|(name, limit)| Some((name, limit.ratio("per_second", series)?)));
                GoalStatus {
                    target: format!("{at_least} x {peer}{workload_suffix}"),
                    actual: ratio(actual) + &limit_suffix(limit, ratio),
                    verdict: Verdict::of(actual >= *at_least, limit.map(|(_, limit)| limit >= *at_least)),
                }
            }
            Goal::P50OfLimit { at_most } => {
                let (limit, series) = here.limit("free")?;
                let actual = ours.ratio("p50_ns", series)?;
                let target = format!("p50 at most {at_most} x {limit} limit");
                GoalStatus { target, actual: ratio(actual), verdict: Verdict::of(actual <= *at_most, None) }
            }
            Goal::RateOfLimit { at_least } => {
                let (limit, series) = here.limit("free")?;
                let actual = ours.ratio("per_second", series)?;
                let target = format!("rate at least {at_least} x {limit} limit");
                GoalStatus { target, actual: ratio(actual), verdict: Verdict::of(actual >= *at_least, None) }
            }
            Goal::P999BusyUs { at_most } => p999_under(Condition::Busy, here, *at_most)?,
            Goal::P999RealTimeUs { at_most } => p999_under(Condition::RealTime, here, *at_most)?,
            Goal::P50Us { at_most } => {
                let (actual, at_most) = (ours.median("p50_ns")?, at_most * 1e3);
                let target = format!("p50 at most {}", time(at_most));
                GoalStatus { target, actual: time(actual), verdict: Verdict::of(actual <= at_most, None) }
            }
            Goal::Figure { name, at_most } => {
                let (actual, target) = (name.of(ours)?, format!("at most {}", name.format(*at_most)));
                GoalStatus { target, actual: name.format(actual), verdict: Verdict::of(actual <= *at_most, None) }
            }
            Goal::Speedup { at_least } => {
                let actual = Figure::Speedup.of(ours)?;
                let limit = here.limit("free").and_then(|(name, limit)| Some((name, Figure::Speedup.of(limit)?)));
                GoalStatus {
                    target: Figure::Speedup.format(*at_least),
                    actual: ratio(actual) + &limit_suffix(limit, ratio),
                    verdict: Verdict::of(actual >= *at_least, limit.map(|(_, limit)| limit >= *at_least)),
                }
            }
            Goal::P99OfPeer { at_most } => {
                let (peer, series) = here.best_peer("free")?;
                let (actual, target) = (ours.ratio("p99_ns", series)?, format!("p99 at most {at_most} x {peer}"));
                GoalStatus { target, actual: ratio(actual), verdict: Verdict::of(actual <= *at_most, None) }
            }
            Goal::GigabytesPerSecond { at_least } => {
                let gigabytes = |series: &Series| Some(series.median("per_second")? / 1e9);
                let actual = gigabytes(ours)?;
                let limit = here.limit("free").and_then(|(name, limit)| Some((name, gigabytes(limit)?)));
                let text = |rate| format!("{rate:.2} GB/s");
                GoalStatus {
                    target: format!("{at_least} GB/s"),
                    actual: text(actual) + &limit_suffix(limit, text),
                    verdict: Verdict::of(actual >= *at_least, limit.map(|(_, limit)| limit >= *at_least)),
                }
            }
        })
    }
}

fn p999_under(condition: Condition, here: &Results, at_most_us: f64) -> Option<GoalStatus> {
    let (_, ours) = here.ours(condition.name())?;
    let actual = ours.median("p999_ns")?;
    let target = format!("{}: p99.9 at most {}", condition.name(), time(at_most_us * 1e3));
    let limit = here.limit(condition.name()).and_then(|(name, series)| Some((name, series.median("p999_ns")?)));
    let is_met = |ns: f64| ns <= at_most_us * 1e3;
    let verdict = Verdict::of(is_met(actual), limit.map(|(_, limit)| is_met(limit)));
    Some(GoalStatus { target, actual: time(actual) + &limit_suffix(limit, time), verdict })
}

/// Formats the machine's limit, to follow Corering's figure.
fn limit_suffix(limit: Option<(&str, f64)>, text: impl Fn(f64) -> String) -> String {
    limit.map_or(String::new(), |(name, value)| format!("; {name} limit {}", text(value)))
}

/// Renders the report. The output depends only on the results and the remarks.
pub fn page(all: &[Results], remarks: &Remarks) -> String {
    let mut page = String::new();
    let _ = writeln!(
        page,
        "# Full benchmark results\n\n<!-- Generated by `make bench` from benches/results/*.json and benches/peers/remarks.toml. Do not edit. -->\n\n{}",
        remarks.intro.trim()
    );
    machine(&mut page, all);
    overview(&mut page, all, remarks);
    goals(&mut page, all, remarks);
    for results in all {
        details(&mut page, results, &all[0], remarks.workload.get(results.workload.name));
    }
    settings(&mut page, all);
    let _ = writeln!(page, "\n{}", remarks.outro.trim());
    page
}

fn machine(page: &mut String, all: &[Results]) {
    let Some(first) = all.first() else { return };
    let _ = writeln!(page, "\n{}.", machine_of(first));
    let version =
        |name: &str| first.machine["versions"][name].as_str().filter(|it| !it.is_empty()).unwrap_or("(not measured)");
    let _ = writeln!(
        page,
        "Peers: RocksDB {}, LMDB {}, redb {}, fjall {}, Redis {}, Valkey {}.",
        version("rocksdb"),
        version("lmdb"),
        version("redb"),
        version("fjall"),
        version("redis"),
        version("valkey")
    );
}

pub fn machine_of(results: &Results) -> String {
    let fact = |name: &str| match &results.machine[name] {
        serde_json::Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    format!(
        "{} processors ({}), {} MiB, Linux {}, {}; {}",
        fact("processors"),
        fact("processor"),
        fact("memory_mib"),
        fact("kernel"),
        fact("file_system"),
        fact("rustc")
    )
}

fn overview(page: &mut String, all: &[Results], remarks: &Remarks) {
    let _ = writeln!(
        page,
        "\n## Summary\n\nEach figure is the median of its rounds. *Ratio* is Corering's rate divided by the best peer's. \
         Each workload's section names its machine if it differs.\n\n\
         | workload | processors | Corering, per second | p50 | p99.9 | best peer, per second | ratio | the machine's limit: per second, p50, p99.9 | goals |\n|---|---|---|---|---|---|---|---|---|"
    );
    for results in all {
        for (condition, _) in results.conditions() {
            let Some((_, ours)) = results.ours(condition) else { continue };
            let median = |series: &Series, field| series.median(field).unwrap_or_default();
            let peer = results.best_peer(condition);
            let limit = results.limit(condition);
            let name = if condition == "free" {
                format!("[{0}](#{0}){1}", results.workload.name, results.footnote_mark())
            } else {
                String::new()
            };
            let goal = if condition == "free" { summarize_goals(results, all, remarks) } else { String::new() };
            let _ = writeln!(
                page,
                "| {name} | {condition} | {} | {} | {} | {} | {} | {} | {goal} |",
                rate(median(ours, "per_second")),
                time(median(ours, "p50_ns")),
                time(median(ours, "p999_ns")),
                peer.map_or("–".to_owned(), |(name, it)| format!("{name} {}", rate(median(it, "per_second")))),
                peer.and_then(|(_, it)| ours.ratio("per_second", it)).map_or("–".to_owned(), ratio),
                limit.map_or("–".to_owned(), |(name, it)| format!(
                    "{name} {}, {}, {}",
                    rate(median(it, "per_second")),
                    time(median(it, "p50_ns")),
                    time(median(it, "p999_ns"))
                )),
            );
        }
    }
    if all.iter().any(Results::is_outdated) {
        let _ = writeln!(page, "\n{OUTDATED} Their goals are not judged.");
    }
}

/// Summarises the verdicts on a workload's goals.
fn summarize_goals(results: &Results, all: &[Results], remarks: &Remarks) -> String {
    let goals = remarks.workload.get(results.workload.name).map_or(&[][..], |remark| &remark.goals);
    let verdicts: Vec<Verdict> =
        goals.iter().filter_map(|goal| goal.evaluate(results, all)).map(|it| it.verdict).collect();
    let count = |verdict| verdicts.iter().filter(|it| **it == verdict).count();
    let counted = |verdict: Verdict| match count(verdict) {
        0 => None,
        n if n == verdicts.len() => Some(verdict.name().to_owned()),
        n => Some(format!("{n} {}", verdict.name())),
    };
    Verdict::ALL.into_iter().filter_map(counted).collect::<Vec<_>>().join(", ")
}

fn goals(page: &mut String, all: &[Results], remarks: &Remarks) {
    let _ = writeln!(page, "\n## Goals\n\n| workload | goal | measured | verdict |\n|---|---|---|---|");
    for results in all {
        let Some(remark) = remarks.workload.get(results.workload.name) else { continue };
        for status in remark.goals.iter().filter_map(|goal| goal.evaluate(results, all)) {
            let verdict = match status.verdict {
                Verdict::NotMet => "**not met**",
                other => other.name(),
            };
            let _ = writeln!(page, "| {} | {} | {} | {verdict} |", results.workload.name, status.target, status.actual);
        }
    }
}

fn details(page: &mut String, results: &Results, first: &Results, remark: Option<&Remark>) {
    let workload = results.workload;
    let machine = machine_of(results);
    let elsewhere =
        if machine == machine_of(first) { String::new() } else { format!(" On another machine: {machine}.") };
    let _ = writeln!(page, "\n## {}\n\n{}. Size: {}.{elsewhere}\n", workload.name, workload.what, results.size.name());
    if results.is_outdated() {
        let _ = writeln!(page, "{OUTDATED}\n");
    }
    let _ = writeln!(
        page,
        "| processors | system | {} per second (runs: min–max) | p50 | p99 | p99.9 | max | CPU per operation |\n|---|---|---|---|---|---|---|---|",
        workload.unit
    );
    for (condition, systems) in results.conditions() {
        for (system, series) in systems {
            let Some(spread) = series.of("per_second") else {
                let why = series.failed().unwrap_or("not measured");
                let _ = writeln!(page, "| {condition} | {system} | failed: {why} | | | | | |");
                continue;
            };
            let latency = |field| series.of(field).map_or(String::new(), |it| time(it.median));
            let _ = writeln!(
                page,
                "| {condition} | {system} | {} ({}: {}–{}) | {} | {} | {} | {} | {} |",
                rate(spread.median),
                series.len(),
                rate(spread.min),
                rate(spread.max),
                latency("p50_ns"),
                latency("p99_ns"),
                latency("p999_ns"),
                latency("max_ns"),
                series.of("cpu_us").map_or(String::new(), |it| time(it.median * 1e3)),
            );
        }
    }
    for (condition, systems) in results.conditions() {
        let figures = figures::describe_all(systems);
        if !figures.is_empty() {
            let _ = writeln!(page, "\nOther figures ({condition}): {}.", figures.join("; "));
        }
    }
    if let Some(remark) = remark.filter(|remark| !remark.text.trim().is_empty()) {
        let _ = writeln!(page, "\n{}", remark.text.trim());
    }
}

/// Writes each system's settings, by group.
fn settings(page: &mut String, all: &[Results]) {
    let _ = writeln!(page, "\n## Settings\n\n| workloads | system | settings |\n|---|---|---|");
    let mut seen = std::collections::BTreeSet::new();
    for results in all {
        for (system, series) in results.conditions().flat_map(|(_, systems)| systems) {
            let group = format!("{}{}", results.workload.group.name(), results.footnote_mark());
            if !series.settings().is_empty() && seen.insert((group.clone(), system.clone())) {
                let _ = writeln!(page, "| {group} | {system} | {} |", series.settings());
            }
        }
    }
}

/// The workloads that have no results.
pub fn missing(all: &[Results]) -> Vec<&'static str> {
    let has_results = |name: &str| all.iter().any(|results| results.workload.name == name);
    WORKLOADS.iter().map(|workload| workload.name).filter(|name| !has_results(name)).collect()
}
