//! The child process that measures one group of one system and prints a JSON line for each result.
//!
//! Guards: a failed workload is reported and the next one runs. Lines are flushed at once, so a
//! hang does not lose earlier results.

use std::io::Write as _;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::measure::Measurement;
use crate::spin::Spinners;
use crate::store::{Outcome, System};
use crate::work::{Group, Size, counter, limits, recovery, store, transactions};
use crate::{python, server};

/// Whether other programs compete for the processors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    Free,
    Busy,
    /// Busy, with the measured system at real-time priority.
    RealTime,
}

impl Condition {
    pub const ALL: [Condition; 3] = [Condition::Free, Condition::Busy, Condition::RealTime];

    pub fn parse(name: &str) -> Option<Condition> {
        Condition::ALL.into_iter().find(|condition| condition.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Condition::Free => "free",
            Condition::Busy => "busy",
            Condition::RealTime => "real-time",
        }
    }
}

/// The workloads and the system that a child process measures.
pub struct Job {
    pub group: Group,
    pub system: String,
    pub size: Size,
    pub dir: PathBuf,
    /// Workload names. Empty means the whole group.
    pub only: Vec<String>,
    /// The parent starts the process at the priority that these need.
    pub conditions: Vec<Condition>,
}

/// Prints results.
pub struct Reporter {
    only: Vec<String>,
    conditions: Vec<Condition>,
}

impl Reporter {
    pub fn wants(&self, workload: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == workload)
    }

    /// Measures a workload under each condition, if it is selected. `measure` returns `None` if the
    /// system does not support it.
    pub fn measure(&mut self, workload: &str, mut measure: impl FnMut() -> Outcome<Option<Measurement>>) {
        self.measure_phases([workload], || Ok(measure()?.map(|measured| [measured])));
    }

    /// Like [`Reporter::measure`], for workloads that depend on each other. All of them run, in one
    /// turn, if any is selected.
    pub fn measure_phases<const N: usize>(
        &mut self,
        workloads: [&str; N],
        mut measure: impl FnMut() -> Outcome<Option<[Measurement; N]>>,
    ) {
        if !workloads.iter().any(|workload| self.wants(workload)) {
            return;
        }
        for &condition in &self.conditions {
            await_turn(workloads[0], condition);
            let spinners = (condition != Condition::Free).then(Spinners::start).transpose();
            let lines = match spinners.and_then(|_spinning| measure()) {
                Ok(Some(phases)) => phases.map(|measured| measured.to_json()),
                Ok(None) => return,
                Err(why) => workloads.map(|_| json!({ "failed": why })),
            };
            for (workload, mut line) in workloads.into_iter().zip(lines) {
                line["workload"] = json!(workload);
                line["condition"] = json!(condition.name());
                print(&line);
            }
        }
    }

    pub fn settings(&mut self, settings: String) {
        print(&json!({ "settings": settings }));
    }
}

/// Announces the next workload and waits for a line on stdin. Returns at once if stdin is closed.
fn await_turn(workload: &str, condition: Condition) {
    print(&json!({ "next": workload, "condition": condition.name() }));
    let _ = std::io::stdin().read_line(&mut String::new());
}

fn print(line: &Value) {
    let mut out = std::io::stdout().lock();
    // Errors are ignored: the parent may have stopped reading.
    let _ = writeln!(out, "{line}");
    let _ = out.flush();
}

pub fn run(job: Job) -> Outcome<()> {
    let Job { group, system, size, dir, only, conditions } = job;
    let mut reporter = Reporter { only, conditions };
    match (group, system.as_str()) {
        (Group::Server, _) => server::measure(&system, size, &dir, &mut reporter),
        (Group::Python | Group::PythonPool, _) => python::measure(&system, group, size, &dir, &mut reporter),
        (Group::Transactions, name) => transactions::measure(name, size, &dir, &mut reporter),
        (Group::Counter, name) => counter::measure(name, size, &dir, &mut reporter),
        (_, "disk") => limits::disk(group, size, &dir, &mut reporter),
        (_, "memory") => limits::memory(group, size, &mut reporter),
        (Group::Recovery, name) => recovery::measure(System::parse(name)?, size, &dir, &mut reporter),
        (_, name) => store::measure(System::parse(name)?, group, size, &dir, &mut reporter),
    }
}
