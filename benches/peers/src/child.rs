//! One process for one group of one system: measures, and prints a line of JSON for each result.
//!
//! Guards: a failure of one workload is told and the next one goes on; what was measured before a hang is not lost, because lines are
//! written as they come.

use std::io::Write as _;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::measure::Measurement;
use crate::spin::Spinners;
use crate::store::{Outcome, System};
use crate::work::{Group, Size, limits, recovery, store, transactions};
use crate::{python, server};

/// Whether other programs want the processors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    Free,
    Busy,
    /// Busy as well, but what is measured goes first.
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

/// What is to be measured.
pub struct Job {
    pub group: Group,
    pub system: String,
    pub size: Size,
    pub dir: PathBuf,
    /// Names of workloads; all of the group if there are none.
    pub only: Vec<String>,
    /// The priority that they need is given when the process starts.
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

    /// Measure a workload under each condition, if it is wanted. `None`: the system cannot do it.
    pub fn measure(&mut self, workload: &str, mut measure: impl FnMut() -> Outcome<Option<Measurement>>) {
        if !self.wants(workload) {
            return;
        }
        for &condition in &self.conditions {
            await_turn(workload, condition);
            let spinners = (condition != Condition::Free).then(Spinners::start).transpose();
            let result = spinners.and_then(|_spinning| measure());
            let mut line = match result {
                Ok(Some(measured)) => measured.to_json(),
                Ok(None) => return,
                Err(why) => json!({ "failed": why }),
            };
            line["workload"] = json!(workload);
            line["condition"] = json!(condition.name());
            print(&line);
        }
    }

    pub fn settings(&mut self, settings: String) {
        print(&json!({ "settings": settings }));
    }
}

/// Say what comes next, and wait to be told to begin. Whoever does not tell is not waited for.
fn await_turn(workload: &str, condition: Condition) {
    print(&json!({ "next": workload, "condition": condition.name() }));
    let _ = std::io::stdin().read_line(&mut String::new());
}

fn print(line: &Value) {
    let mut out = std::io::stdout().lock();
    // The parent may have given up; then nobody needs it.
    let _ = writeln!(out, "{line}");
    let _ = out.flush();
}

pub fn run(job: Job) -> Outcome<()> {
    let Job { group, system, size, dir, only, conditions } = job;
    let mut reporter = Reporter { only, conditions };
    match (group, system.as_str()) {
        (Group::Server, _) => server::measure(&system, size, &dir, &mut reporter),
        (Group::Python, _) => python::measure(&system, size, &dir, &mut reporter),
        (Group::Transactions, name) => transactions::measure(name, size, &dir, &mut reporter),
        (_, "disk") => limits::disk(group, size, &dir, &mut reporter),
        (_, "memory") => limits::memory(group, size, &mut reporter),
        (Group::Recovery, name) => recovery::measure(System::parse(name)?, size, &dir, &mut reporter),
        (_, name) => store::measure(System::parse(name)?, group, size, &dir, &mut reporter),
    }
}
